//! What the cluster remembers of a job. Only [`step`](super::step) changes it.

mod codec;

use quorate_core::WallTime;
use std::fmt;

/// Maximum length of the error in a record, in bytes.
const MAX_ERROR: usize = 255;

/// A job's record. The core keeps it as a [`RunRecord`](quorate_core::internal::RunRecord), and of two records
/// the one with the higher `until` and `seq`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Record {
    /// Rises with each finished run and each removal, to at least that run's `due` or that removal's time.
    pub(super) until: WallTime,
    /// The number of writes since `until` rose.
    pub(super) seq: u64,
    /// When the last finished run was due.
    pub(super) finished: Option<WallTime>,
    /// When the last successful run was due.
    pub(super) succeeded: Option<WallTime>,
    /// When that run ended, in whole seconds. No rule reads it.
    pub(super) succeeded_at: Option<WallTime>,
    /// Whether the record was removed, and has had no run since.
    pub(super) is_removed: bool,
    /// Scheduled runs are owed from this time on. `None` until a loop has had a turn.
    pub(super) next: Option<WallTime>,
    /// The number of attempts since the last success that never reported their end.
    pub(super) deaths: u32,
    /// No scheduled attempt starts before this time.
    pub(super) not_before: Option<WallTime>,
    /// The latest run.
    pub(super) run: Option<Run>,
    pub(super) note: Note,
}

impl Record {
    /// Returns a record that was removed, and has not been written since.
    pub(super) fn removed(until: WallTime, seq: u64) -> Self {
        Self {
            until,
            seq,
            is_removed: true,
            ..Self::default()
        }
    }

    /// Returns the last finished run, as far as the other fields describe it.
    pub(super) fn finished_run(&self) -> Option<Run> {
        let state = if self.succeeded == self.finished {
            State::Succeeded
        } else {
            State::Failed
        };
        Some(Run::single(self.finished?, state, 1))
    }
}

/// One run of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Run {
    pub(super) due: WallTime,
    pub(super) state: State,
    /// The number of attempts that have started, on all replicas.
    pub(super) attempts: u32,
    /// How many of them have returned an error.
    pub(super) failures: u32,
    /// `max_delay` counts from this time. `None` for a single run, whose callers own its retries.
    pub(super) since: Option<WallTime>,
}

impl Run {
    pub(super) const fn scheduled(due: WallTime) -> Self {
        Self {
            due,
            state: State::Ready,
            attempts: 0,
            failures: 0,
            since: Some(due),
        }
    }

    pub(super) const fn single(due: WallTime, state: State, attempts: u32) -> Self {
        Self {
            due,
            state,
            attempts,
            failures: 0,
            since: None,
        }
    }

    /// Returns whether the job's loops have yet to finish this run, or to give it up.
    pub(super) const fn is_open(&self) -> bool {
        let is_over = matches!(self.state, State::Succeeded | State::Failed | State::Missed);
        self.since.is_some() && !is_over
    }
}

/// The state of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// The run is due, or its last attempt was stopped cleanly.
    Ready,
    /// An attempt has started. Whoever reads this under the job's lock knows that it has died.
    Running,
    /// The last attempt has returned an error.
    Retrying,
    /// The last attempt has died, or lost the lock.
    Crashed,
    Succeeded,
    /// The last attempt has failed, and forbidden another one.
    Failed,
    /// No further attempt starts, unless somebody asks for it.
    Missed,
}

/// What [`LastRun`](super::LastRun) shows beyond the rest of the record. No rule reads it, and it stays out of the
/// witness.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Note {
    /// The last attempt that has ended.
    pub(super) last: Option<Ending>,
    /// When the latest missed run was due, until that run or a later one has succeeded.
    pub(super) missed: Option<WallTime>,
    /// When the loops try again after `last`.
    pub(super) next_attempt: Option<WallTime>,
    /// The name of the replica that is making an attempt.
    pub(super) runner: String,
}

/// How an attempt has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Ending {
    pub(super) due: WallTime,
    pub(super) outcome: RunOutcome,
    /// The attempt's number, counting from 1.
    pub(super) number: u32,
    /// When it ended, by its own node's clock.
    pub(super) at: Option<WallTime>,
    pub(super) took_ms: Option<u32>,
    /// The name of its node, if that is known.
    pub(super) host: String,
    /// See [`set_error`](Self::set_error).
    pub(super) error: String,
}

impl Ending {
    /// Returns the end of an attempt about which nothing else is known.
    pub(super) const fn new(due: WallTime, outcome: RunOutcome, number: u32) -> Self {
        Self {
            due,
            outcome,
            number,
            at: None,
            took_ms: None,
            host: String::new(),
            error: String::new(),
        }
    }

    /// Keeps as much of an error's text as a record has room for.
    pub(super) fn set_error(&mut self, text: &str) {
        self.error = text[..text.floor_char_boundary(MAX_ERROR)].into();
    }
}

/// How an attempt at a run ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum RunOutcome {
    /// The work is done. The run has finished, and is not repeated.
    Succeeded,
    /// The work returned an error, panicked or exceeded its time limit.
    Failed {
        /// Whether the run is retried. If not, it counts as finished.
        retry: bool,
    },
    /// The lock was lost, or the replica had to stop. The run is retried.
    Interrupted,
    /// The work did not start: the run was too late, or may have finished before the cluster restarted.
    Missed,
}

impl RunOutcome {
    /// Returns whether the run has finished, so that it is not repeated.
    pub const fn is_final(self) -> bool {
        matches!(self, Self::Succeeded | Self::Failed { retry: false })
    }
}

/// Prints `succeeded`, `failed`, `interrupted` or `missed`.
impl fmt::Display for RunOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Succeeded => "succeeded",
            Self::Failed { .. } => "failed",
            Self::Interrupted => "interrupted",
            Self::Missed => "missed",
        })
    }
}
