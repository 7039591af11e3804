//! Spreads the calls that are due together over time.
//!
//! A full queue on the way drops the end of a burst. If the whole burst were repeated in the same order, the same calls
//! would be lost each time. So the calls that have been due longest go first, and the others follow in small groups.

use crate::base::Duration;

/// Number of calls in a group. Each call, and each reply, can fill a datagram.
const GROUP: usize = 32;
/// Time between two groups. The renewals of 65,536 locks take 0.26 s.
const PAUSE: Duration = Duration::from_millis(10);

/// Returns how long a call waits if this number of calls of its kind is due before it.
pub(super) fn delay(calls_before: usize) -> Duration {
    PAUSE * u32::try_from(calls_before / GROUP).unwrap_or(u32::MAX)
}
