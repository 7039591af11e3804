//! How ids, durations and other types look when serde writes them.

use crate::base::{Duration, GroupId, KeyId, NodeId, RaftId, WallTime};
use alloc::string::String;
use core::fmt::Display;
use serde::{Serialize, Serializer};

macro_rules! as_text {
    ($($ty:ty),+) => {
        $(impl Serialize for $ty {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                text(self, serializer)
            }
        })+
    };
}

as_text!(NodeId, RaftId, GroupId, KeyId, WallTime);

/// Writes a value as text. Tokens need it too: many readers of JSON round numbers above 2^53.
///
/// # Errors
/// The errors of the serializer.
pub fn text<S: Serializer>(value: &impl Display, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(value)
}

/// Writes a date and time as text.
///
/// # Errors
/// The errors of the serializer.
#[cfg(feature = "std")]
pub fn time<S: Serializer>(value: &std::time::SystemTime, serializer: S) -> Result<S::Ok, S::Error> {
    text(&WallTime::from(*value), serializer)
}

/// Writes a duration in the form of a setting, such as `15s` or `1500ms`. Fractions of a millisecond are cut off.
///
/// # Errors
/// The errors of the serializer.
pub fn duration<S: Serializer>(
    value: &(impl Copy + Into<Option<Duration>>),
    serializer: S,
) -> Result<S::Ok, S::Error> {
    match (*value).into() {
        None => serializer.serialize_none(),
        Some(time) if time.as_millis() % 1000 == 0 => text(&format_args!("{}s", time.as_secs()), serializer),
        Some(time) => text(&format_args!("{}ms", time.as_millis()), serializer),
    }
}

/// Writes metadata as text. Bytes that are not UTF-8 become U+FFFD.
pub(crate) fn metadata<S: Serializer>(value: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    text(&String::from_utf8_lossy(value), serializer)
}
