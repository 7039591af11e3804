//! Tracks the witness's health: consecutive unsuccessful calls, the last error, and write permission.
//!
//! See `docs/design/group.md#witness-calls`.

use super::call::Call;
use super::plan::{Misses, Step};
use crate::base::Instant;
use alloc::string::String;

/// Number of consecutive unsuccessful calls after which a leader hands over, or refused swaps count as a
/// failure.
const MAX_MISSES: u32 = 3;
/// Maximum number of characters to keep of a witness error. An error may include statements to run.
const MAX_ERROR_LEN: usize = 1000;

#[derive(Debug)]
struct Failure {
    error: String,
    since: Instant,
    /// Whether a write or a check has failed. A successful read then proves nothing, because the node may
    /// lack write permission.
    is_of_write: bool,
}

/// Whether the witness works for this node and for its leader, and if not, why and since when.
#[derive(Debug, Default)]
pub(super) struct Failures {
    /// Whether a check or a write has succeeded since one last failed.
    may_write: bool,
    /// When a write last failed, unless a later write has succeeded or a later read has failed.
    write_failed_at: Option<Instant>,
    /// Number of consecutive unsuccessful calls.
    misses: u32,
    /// When the last unsuccessful call ended.
    missed_at: Instant,
    /// The ongoing failure, if there is one.
    present: Option<Failure>,
    /// Whether the witness has failed for a leader, with no sign of a successful write since.
    has_leader_failed: bool,
}

impl Failures {
    /// Returns the witness's error while it is failing for this node.
    pub(super) fn error(&self) -> Option<&str> {
        self.present.as_ref().map(|failure| failure.error.as_str())
    }

    pub(super) const fn may_write(&self) -> bool {
        self.may_write
    }

    pub(super) const fn write_failed_at(&self) -> Option<Instant> {
        self.write_failed_at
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

    /// Records whether the witness is failing for the leader that this node hears of.
    pub(super) const fn set_leader_failed(&mut self, has_failed: bool) {
        self.has_leader_failed = has_failed;
    }

    /// Counts this node's failure as a leader's failure. A successor inherits its predecessor's failure until
    /// its own write is confirmed.
    pub(super) const fn on_leading(&mut self) {
        self.has_leader_failed |= self.misses > 0 && self.present.is_some();
    }

    pub(super) const fn on_elected(&mut self) {
        self.misses = 0;
    }

    /// Records a successful call.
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

        if call.is_overdue {
            // The failure stays, because the next call may be just as slow.
            if let Some(failure) = &mut self.present {
                failure.is_of_write &= is_read;
            }
        } else {
            // A read cannot end the failure of a write.
            self.present.take_if(|failure| !is_read || !failure.is_of_write);
        }
    }

    /// Records that a read has shown no reason to write, so no write will come along to end an earlier
    /// failure.
    pub(super) const fn on_nothing_to_write(&mut self) {
        if self.may_write {
            self.misses = 0;
            if let Some(failure) = &mut self.present {
                failure.is_of_write = false;
            }
        }
    }

    /// Records an unsuccessful call, which either failed with `error` or found a different record.
    pub(super) fn on_miss(&mut self, now: Instant, step: Step, error: Option<&str>) {
        self.misses = self.misses.saturating_add(1);
        self.missed_at = now;
        let is_of_write = step != Step::Read;

        // A refused swap is normally just a lost race, and only counts as a failure if it keeps happening.
        let Some(error) = error else {
            if self.has_many_misses() {
                let error = "writes keep conflicting: reads are stale, or another program is writing to the \
                    record";
                self.fail(now, error, is_of_write);
            } else {
                self.present = None;
            }
            return;
        };

        self.may_write &= !is_of_write;
        match step {
            Step::Read => self.write_failed_at = None,
            Step::Check => {}
            Step::Write(_) => self.write_failed_at = Some(now),
        }
        self.fail(now, error, is_of_write);
    }

    /// Records that the call in flight is overdue.
    pub(super) fn on_overdue(&mut self, now: Instant, error: &str) {
        self.fail(now, error, false);
    }

    /// Starts a failure, or replaces the error of the ongoing one.
    fn fail(&mut self, now: Instant, error: &str, is_of_write: bool) {
        let error = error
            .chars()
            .take(MAX_ERROR_LEN)
            .map(|char| if char.is_control() { ' ' } else { char })
            .collect();

        if let Some(failure) = &mut self.present {
            failure.error = error;
            failure.is_of_write |= is_of_write;
        } else {
            self.present = Some(Failure {
                error,
                since: now,
                is_of_write,
            });
        }
    }
}
