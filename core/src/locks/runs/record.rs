//! The record of one job: its last finished run, and how its latest attempts ended.

use crate::base::WallTime;
use crate::locks::key::Key;
use core::fmt;

/// How an attempt at a run ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum RunOutcome {
    /// The work is done. The run has finished, and is not repeated.
    Succeeded,
    /// The work returned an error or exceeded its time limit.
    Failed {
        /// Whether the next replica retries the run. If not, the run counts as finished.
        retry: bool,
    },
    /// The lock was lost, or the replica had to stop. The next replica retries the run.
    Interrupted,
}

impl RunOutcome {
    /// Returns whether the run has finished, so that it is not repeated.
    pub const fn is_final(self) -> bool {
        matches!(self, Self::Succeeded | Self::Failed { retry: false })
    }
}

/// Prints `succeeded`, `failed` or `interrupted`.
impl fmt::Display for RunOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Succeeded => "succeeded",
            Self::Failed { .. } => "failed",
            Self::Interrupted => "interrupted",
        })
    }
}

/// A completed attempt at a run.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Attempt {
    /// When the run was planned.
    pub due: WallTime,
    /// When the attempt ended, by its node's clock.
    pub ended: Option<WallTime>,
    /// How it ended.
    pub outcome: RunOutcome,
    /// The `name` of the node that made the attempt.
    pub host: Option<Key>,
    /// Its duration in milliseconds.
    pub took_ms: Option<u32>,
}

impl Attempt {
    /// Returns an attempt about which nothing else is known.
    pub const fn new(due: WallTime, outcome: RunOutcome) -> Self {
        Self {
            due,
            ended: None,
            outcome,
            host: None,
            took_ms: None,
        }
    }
}

/// A job's record, or a marker that the record was removed.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
pub struct RunRecord {
    /// When the last finished run was planned. `None` if no run has finished since the last removal.
    pub due: Option<WallTime>,
    /// The token of the lock under which that run finished or the record was removed. If tokens have
    /// decreased, this is the previous record's token.
    pub token: u64,
    /// The highest token cancelled by the last removal before this record, or 0 if there was no removal.
    pub removal: u64,
    /// The last successful attempt.
    pub success: Option<Attempt>,
    /// The last attempt that failed or was interrupted, unless its run or a later run has succeeded.
    pub setback: Option<Attempt>,
}

impl RunRecord {
    /// Returns the record that the holder of `token` writes. `last` is the record that it has read. Without
    /// an attempt, the result is a removal.
    pub(in crate::locks) fn after(last: Option<&Self>, token: u64, attempt: Option<&Attempt>) -> Self {
        let mut record = last.cloned().unwrap_or_default();

        // Tokens can fall from one group to the next, and a removal has to cancel all earlier records.
        let token = token.max(record.token);
        let Some(attempt) = attempt else {
            return Self {
                token,
                removal: token.max(record.removal.saturating_add(1)),
                ..Self::default()
            };
        };

        // Only a final attempt updates the token. Any other would shield the earlier run from a removal that
        // this holder does not know about.
        if attempt.outcome.is_final() {
            record.due = record.due.max(Some(attempt.due));
            record.token = token;
        }
        record.add(attempt);
        record
    }

    /// Returns the latest attempt. `None` for a removal.
    pub fn last_attempt(&self) -> Option<&Attempt> {
        self.setback.as_ref().or(self.success.as_ref())
    }

    fn attempts(&self) -> impl Iterator<Item = &Attempt> {
        self.success.iter().chain(&self.setback)
    }

    /// Returns the length of the names in this record, in bytes.
    pub(super) fn name_bytes(&self) -> usize {
        self.attempts()
            .filter_map(|attempt| attempt.host.as_ref())
            .map(|host| host.len())
            .sum()
    }

    fn add(&mut self, attempt: &Attempt) {
        let slot = match attempt.outcome {
            RunOutcome::Succeeded => &mut self.success,
            RunOutcome::Failed { .. } | RunOutcome::Interrupted => &mut self.setback,
        };

        // The attempt that finished a run counts as its last, even if the hosts' clocks disagree.
        let rank = |attempt: &Attempt| (attempt.due, attempt.outcome.is_final());
        if slot
            .as_ref()
            .is_none_or(|known| (rank(known), known) < (rank(attempt), attempt))
        {
            *slot = Some(attempt.clone());
        }

        // A setback is obsolete once its run, or a later one, has succeeded.
        if let Some(success) = &self.success
            && let Some(setback) = &self.setback
            && setback.due <= success.due
        {
            self.setback = None;
        }
    }

    /// Returns the record with the later `due`, and with the latest attempts of both. A removal cancels a
    /// record with a lower token, unless that record's writer knew of the removal.
    pub(super) fn merge(&self, other: &Self) -> Self {
        let removal = self.removal.max(other.removal);
        let is_valid = |record: &Self| record.removal == removal || record.token > removal;
        let rank = |record: &&Self| (is_valid(record), record.due, record.token);
        let (loser, winner) = if rank(&self) <= rank(&other) {
            (self, other)
        } else {
            (other, self)
        };

        let mut merged = Self {
            removal,
            ..winner.clone()
        };
        if is_valid(loser) {
            for attempt in loser.attempts() {
                merged.add(attempt);
            }
        }
        merged
    }
}
