//! Restarts the wait for a takeover when an unchanged record is no evidence that its leader has stopped.
//!
//! A later takeover is always safe, so the proof needs none of this.

use crate::base::Instant;
use crate::locks::Service;

/// Maximum number of restarts after failed reads, per record. Without a limit, a witness that fails every few
/// seconds would prevent any takeover.
const MAX_BLIND_RESTARTS: u8 = 2;

/// Maximum number of restarts for a leader that is alive but cannot write. It may be unable to hand over.
const MAX_POSTPONEMENTS: u8 = 2;

/// The restarts of the wait for this node's current record. Reset with each new record.
#[derive(Debug, Default)]
pub(super) struct TakeoverWait {
    restarted_at: Option<Instant>,
    blind_restarts: u8,
    postponements: u8,
    has_read_failed: bool,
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

    pub(super) fn on_read_failed(&mut self) {
        self.has_read_failed = true;
    }

    /// Records a read of the same record, and restarts the wait if reads were failing. During that time, the
    /// leader may have written to a server that is now gone.
    pub(super) const fn on_read(&mut self, now: Instant) {
        if self.has_read_failed && self.blind_restarts < MAX_BLIND_RESTARTS {
            self.blind_restarts += 1;
            self.restarted_at = Some(now);
        }
        self.has_read_failed = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_reads_restart_wait_only_twice() {
        let mut wait = TakeoverWait::default();
        let restarts = [false, true, false, true, true]
            .into_iter()
            .zip(1..)
            .map(|(has_failed, millis)| {
                if has_failed {
                    wait.on_read_failed();
                }
                wait.on_read(Instant::from_millis(millis));
                wait.restarted_at
            });
        assert!(
            restarts.eq([None, Some(2), Some(2), Some(4), Some(4)].map(|at| at.map(Instant::from_millis)))
        );
    }
}
