//! Debounces the warning that more voters are alive than the settings allow.
//!
//! See `docs/design/group.md#with-fixed-seats`.

use crate::base::{Duration, Instant};

/// How long a surplus of voters goes unreported. After a restart, the old process still counts as a member
/// for a few seconds.
const PATIENCE: Duration = Duration::from_secs(60);

/// Whether there are too many voters, and for how long.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Surplus {
    #[default]
    None,
    /// There have been too many voters since this instant, but not for long.
    Since(Instant),
    /// There have been too many voters for at least [`PATIENCE`].
    Lasting,
}

impl Surplus {
    /// Records whether there are too many voters now. Returns `true` when the surplus becomes lasting.
    pub(super) fn update(&mut self, now: Instant, has_surplus: bool) -> bool {
        let before = *self;
        *self = match before {
            _ if !has_surplus => Self::None,
            Self::None => Self::Since(now),
            Self::Since(since) if now - since < PATIENCE => before,
            Self::Since(_) | Self::Lasting => Self::Lasting,
        };
        *self == Self::Lasting && before != Self::Lasting
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn surplus_is_reported_once_when_it_lasts_a_minute() {
        let mut surplus = Surplus::default();
        let mut update =
            |secs: u64, has_surplus| surplus.update(Instant::from_millis(secs * 1000), has_surplus);
        assert!(!update(0, true) && !update(59, true));
        // An interruption restarts the wait.
        assert!(!update(59, false) && !update(60, true) && !update(119, true));
        assert!(update(120, true) && !update(200, true));
        assert!(!update(201, false) && !update(202, true) && update(262, true));
    }
}
