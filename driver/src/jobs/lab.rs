//! The rules for jobs, for the simulator's checkers and for workloads that drive the core themselves.

use super::record::{Ending, Record, State};
use super::step::{self, Action, Event, Settings, Step};
use super::{LastRun, Reading, RunOutcome};
use crate::error::JobError;
use quorate_core::internal::{Backoff, RunRecord, RunState};
use quorate_core::{Duration, Instant, WallTime};

/// How long before its `due` a run may begin.
pub const MAX_EARLY_START: Duration = step::MAX_EARLY_START;

/// Returns when the last finished run in a record was due.
pub fn finished_run(record: &RunRecord) -> Option<WallTime> {
    Record::decode(record).finished
}

/// Returns the most recent attempt in a record.
pub fn last_run_in(record: &RunRecord) -> Option<LastRun> {
    super::last_run_in(record)
}

/// Returns the planned time of the run that is being attempted, or else of the last one that was.
pub fn attempted_run(record: &RunRecord) -> Option<WallTime> {
    let Record { run, note, .. } = Record::decode(record);
    let running = run.filter(|run| run.state == State::Running);
    let ended = note.last.filter(|last| last.outcome != RunOutcome::Missed);
    running.map(|run| run.due).or(ended.map(|last| last.due))
}

/// Returns whether a single run may start. It ignores the mark, which would hide a record that a group has lost.
///
/// # Errors
/// Those of [`Job::once`](crate::Job::once) that depend on the record.
pub fn start_single_run(state: &RunState, due: WallTime) -> Result<bool, JobError> {
    match apply(state, Event::Once { earliest: due, due }).action {
        Action::Nothing => Ok(false),
        Action::Start(_) => Ok(true),
        Action::Refuse(error) => Err(error),
    }
}

/// Returns the record after an attempt at a single run has ended, or after a removal for `None`.
pub fn record_after(state: &RunState, ending: Option<(WallTime, RunOutcome)>) -> RunRecord {
    let end = |(due, outcome)| {
        Event::End(Ending {
            at: Some(state.now),
            ..Ending::new(due, outcome, 1)
        })
    };
    let record = apply(state, ending.map_or(Event::Remove, end)).record;
    record.map_or_else(|| state.record.clone(), |record| record.encode())
}

fn apply(state: &RunState, event: Event<'_>) -> Step {
    let Reading { record, view, .. } = Reading::new(state, Instant::ZERO);
    let settings = Settings {
        max_delay: Duration::MAX,
        backoff: Backoff::default(),
        catches_up: true,
    };
    step::step(&record, settings, view, event)
}
