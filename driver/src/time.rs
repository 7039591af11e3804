//! Arithmetic and conversions for wall-clock times.

use quorate_core::{Duration, WallTime};
use std::time::SystemTime;

/// The smallest difference between two wall times.
pub(crate) const TICK: Duration = Duration::from_micros(1);

pub(crate) fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

/// Converts a time for the application. Returns `None` if the system cannot represent it.
pub(crate) fn system_time(time: WallTime) -> Option<SystemTime> {
    SystemTime::UNIX_EPOCH.checked_add(Duration::from_micros(time.as_unix_micros()))
}

/// Like [`system_time`], for a time that is only reported.
pub(crate) fn reported(time: WallTime) -> SystemTime {
    system_time(time).unwrap_or(SystemTime::UNIX_EPOCH)
}

/// Returns the time that is `span` before `time`, but not before 1970.
pub(crate) fn before(time: WallTime, span: Duration) -> WallTime {
    WallTime::from_unix_micros(time.as_unix_micros().saturating_sub(micros(span)))
}

/// Returns the time that is `span` after `time`.
pub(crate) fn later(time: WallTime, span: Duration) -> WallTime {
    WallTime::from_unix_micros(time.as_unix_micros().saturating_add(micros(span)))
}
