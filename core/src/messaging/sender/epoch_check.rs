//! Checks that the peer still knows the epoch, while requests wait for their replies.
//!
//! A peer that declares this node failed drops its requests and their replies. This node learns that only from STALE,
//! the answer to a frame of the old epoch. A sender whose requests are all acknowledged may have no such frame to send.

use crate::base::{Duration, Instant};

/// Time from the acknowledgement of a request, or from a check, to the next check.
const INTERVAL: Duration = Duration::from_secs(1);

/// The next check of the epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EpochCheck {
    None,
    At(Instant),
    Due,
}

impl EpochCheck {
    pub(super) fn after(now: Instant) -> Self {
        Self::At(now + INTERVAL)
    }

    pub(super) const fn timer(self) -> Option<Instant> {
        match self {
            Self::At(at) => Some(at),
            Self::None | Self::Due => None,
        }
    }

    pub(super) fn handle_timeout(&mut self, now: Instant) {
        if self.timer().is_some_and(|at| at <= now) {
            *self = Self::Due;
        }
    }
}
