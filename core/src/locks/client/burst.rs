//! Paces the renewals and keepalives that fall due at the same time, because they bypass the window.
//!
//! A full queue along the path drops the tail of a burst. If the whole burst were retried in the same order,
//! the same calls would be lost every time. So the most overdue calls go first, and the others follow in
//! small groups.

use crate::base::Duration;

/// Number of calls in a group. Each call, and each reply, can fill a datagram.
pub(super) const GROUP: usize = 32;
/// Time between two groups. Renewing 65,536 locks takes 0.26 s.
const PAUSE: Duration = Duration::from_millis(10);

/// Returns how long a call waits when `calls_before` calls of its kind are ahead of it.
pub(super) fn delay(calls_before: usize) -> Duration {
    PAUSE * u32::try_from(calls_before / GROUP).unwrap_or(u32::MAX)
}
