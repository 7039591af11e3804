//! The calls to the witness that had no success.

use super::call::Call;
use super::plan::{Misses, Step};
use crate::base::Instant;
use alloc::string::String;

/// Number of calls in a row without success after which a leader hands over, or counts refused swaps as a failure.
const MAX_MISSES: u32 = 3;
/// Maximum length of an error of the witness that is kept, in characters. An error can have statements to run.
const MAX_ERROR_LEN: usize = 1000;

#[derive(Debug)]
struct Failure {
    error: String,
    since: Instant,
    /// Whether a write or a check has failed. A successful read then proves nothing, because the node may lack rights.
    is_of_write: bool,
}

/// Whether the witness works for this node and for its leader, and if not, why and since when.
#[derive(Debug, Default)]
pub(super) struct Failures {
    /// Whether a check or a write has succeeded since the last failure of a check or a write.
    may_write: bool,
    /// When a write last failed, unless a later write has succeeded or a later read has failed.
    write_failed_at: Option<Instant>,
    /// Number of calls in a row without success, and the end of the last such call.
    misses: u32,
    missed_at: Instant,
    present: Option<Failure>,
    /// When a call last ended with an error, or was given up.
    failed_at: Option<Instant>,
    /// Whether the witness has failed for a leader, and there was no sign of a successful write since.
    has_leader_failed: bool,
}

impl Failures {
    /// Returns the error of the witness while it fails for this node.
    pub(super) fn error(&self) -> Option<&str> {
        self.present.as_ref().map(|failure| failure.error.as_str())
    }

    pub(super) const fn may_write(&self) -> bool {
        self.may_write
    }

    pub(super) const fn write_failed_at(&self) -> Option<Instant> {
        self.write_failed_at
    }

    pub(super) fn has_failed_since(&self, since: Instant) -> bool {
        self.failed_at >= Some(since)
    }

    pub(super) fn misses(&self) -> Misses {
        Misses {
            count: self.misses,
            last_at: self.missed_at,
            failing_since: self.present.as_ref().map(|failure| failure.since),
        }
    }

    pub(super) const fn has_many_misses(&self) -> bool {
        self.misses >= MAX_MISSES
    }

    pub(super) const fn has_leader_failed(&self) -> bool {
        self.has_leader_failed
    }

    /// Records whether the witness fails for the leader that this node hears of.
    pub(super) const fn set_leader_failed(&mut self, has_failed: bool) {
        self.has_leader_failed = has_failed;
    }

    /// Counts the failure of this node as that of a leader. A successor keeps the failure of the leader before it, until
    /// its own write is confirmed.
    pub(super) const fn on_leading(&mut self) {
        self.has_leader_failed |= self.misses > 0 && self.present.is_some();
    }

    pub(super) const fn on_elected(&mut self) {
        self.misses = 0;
    }

    /// Records a successful call. A call that was overdue leaves its failure, because the next call may be as slow.
    pub(super) fn on_success(&mut self, call: Call) {
        let is_read = call.step == Step::Read;
        if !is_read {
            self.may_write = true;
            self.misses = 0;
        }
        if let Step::Write(_) = call.step {
            self.has_leader_failed = false;
            self.write_failed_at = None;
        }
        if !call.is_overdue {
            self.present.take_if(|failure| !is_read || !failure.is_of_write);
        } else if let Some(failure) = &mut self.present {
            failure.is_of_write &= is_read;
        }
    }

    /// Records that a read has shown no reason to write. No further write can then end the failure of an earlier write.
    pub(super) const fn on_nothing_to_write(&mut self) {
        if self.may_write {
            self.misses = 0;
            if let Some(failure) = &mut self.present {
                failure.is_of_write = false;
            }
        }
    }

    /// Records a call without success: it has failed with `error`, or the witness had another record.
    pub(super) fn on_miss(&mut self, now: Instant, step: Step, error: Option<&str>) {
        self.misses = self.misses.saturating_add(1);
        self.missed_at = now;
        let is_of_write = step != Step::Read;
        let Some(error) = error else {
            if self.has_many_misses() {
                let error = "each write finds another record: reads are stale, or another program writes";
                self.fail(now, error, is_of_write);
            } else {
                self.present = None;
            }
            return;
        };
        self.failed_at = Some(now);
        self.may_write &= !is_of_write;
        match step {
            Step::Read => self.write_failed_at = None,
            Step::Check => {}
            Step::Write(_) => self.write_failed_at = Some(now),
        }
        self.fail(now, error, is_of_write);
    }

    /// Begins a failure, or replaces its error.
    pub(super) fn fail(&mut self, now: Instant, error: &str, is_of_write: bool) {
        let replace = |char: char| if char.is_control() { ' ' } else { char };
        let before = self.present.take();
        self.present = Some(Failure {
            error: error.chars().take(MAX_ERROR_LEN).map(replace).collect(),
            since: before.as_ref().map_or(now, |before| before.since),
            is_of_write: is_of_write || before.is_some_and(|before| before.is_of_write),
        });
    }
}
