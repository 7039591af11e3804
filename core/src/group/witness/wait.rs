//! Extends the wait for the previous leader's mandate to expire, when an unchanged record is no evidence that
//! this leader has stopped.
//!
//! A later takeover is always safe, so the proof needs none of this.
//!
//! See `docs/design/group.md#with-a-witness`.

use crate::base::Instant;
use crate::locks::Service;

/// Maximum number of restarts for a leader that is alive but cannot write. It may be unable to hand over.
const MAX_POSTPONEMENTS: u8 = 2;

/// The restarts of the wait for this node's current record. Reset with each new record.
#[derive(Debug, Default)]
pub(super) struct TakeoverWait {
    restarted_at: Option<Instant>,
    postponements: u8,
}

impl TakeoverWait {
    /// Returns when the wait ends, or `None` if this node has no record to replace.
    pub(super) fn end(&self, locks: &Service) -> Option<Instant> {
        let arrived = locks.witness().arrived()?;
        let delay = self.restarted_at.unwrap_or(arrived) - arrived;
        Some(locks.takeover_at()? + delay)
    }

    pub(super) const fn has_restarted(&self) -> bool {
        self.restarted_at.is_some()
    }

    /// Restarts the wait, for example because another node knows of a later write.
    pub(super) const fn restart(&mut self, now: Instant) {
        self.restarted_at = Some(now);
    }

    /// Restarts the wait because the record's leader is alive.
    ///
    /// A takeover that hangs in the witness would otherwise land at the end of an outage, and end a group
    /// that could have gone on.
    pub(super) const fn postpone(&mut self, now: Instant) {
        if self.postponements < MAX_POSTPONEMENTS {
            self.postponements += 1;
            self.restarted_at = Some(now);
        }
    }
}
