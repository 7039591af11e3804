//! Decides what one turn of a schedule reports and attempts, and when the next turn starts. It reads no
//! clock.

#[cfg(test)]
mod tests;

use crate::error::JobError;
use crate::jobs::schedule::{Schedule, before, system_time};
use quorate_core::LockError as Refusal;
use quorate_core::{Backoff, ClusterEvent, Duration, Instant, RunState, WallTime};
use std::iter::successors;
use std::time::SystemTime;

/// The minimum for a job's period, `max_delay` and backoff.
pub(super) const MIN_DURATION: Duration = Duration::from_millis(1);
/// Smallest difference between two wall times.
const TICK: Duration = Duration::from_micros(1);
/// Maximum time between two turns, because the voters' clocks can jump without this node's clocks jumping.
const MAX_PAUSE: Duration = Duration::from_secs(600);
/// Maximum number of missed runs that one turn counts. A clock jump can skip millions of runs.
const MAX_MISSED: u32 = 1000;

/// What a turn knows once it holds the job's lock.
pub(super) struct TurnFacts<'a> {
    pub(super) key: &'a str,
    pub(super) schedule: &'a Schedule,
    /// How long after its planned time a run may still start.
    pub(super) max_delay: Duration,
    /// The wait after failed attempts.
    pub(super) backoff: Backoff,
    /// The job's record, and the cluster time.
    pub(super) state: RunState,
    /// When this node received `state`.
    pub(super) began: Instant,
}

/// The steps of one turn.
#[derive(Debug)]
pub(super) struct Turn {
    /// The events to report first.
    pub(super) events: Vec<ClusterEvent>,
    /// The attempt to make, if a run may start.
    pub(super) attempt: Option<Attempt>,
    /// The time from the start of this turn to the next turn. A failed attempt can shorten it.
    pub(super) pause: Duration,
}

/// One of this node's attempts at a run.
#[derive(Clone, Copy, Debug)]
pub(super) struct Attempt {
    pub(super) due: WallTime,
    /// `due` in the form that is passed to the work.
    pub(super) planned: SystemTime,
    /// Counts the attempts at each run, from 1.
    pub(super) number: u32,
}

/// A failed attempt, and the end of its backoff.
#[derive(Clone, Copy, Debug)]
struct FailedAttempt {
    attempt: Attempt,
    retry_at: Instant,
}

/// The state that the loop keeps from turn to turn.
#[derive(Debug)]
pub(super) struct Progress {
    /// When the loop started.
    started: Instant,
    /// Runs up to this time have finished, or were reported as missed. `None` before the first turn.
    settled: Option<WallTime>,
    /// The most recent failed attempt.
    failed: Option<FailedAttempt>,
}

impl Progress {
    pub(super) const fn new(started: Instant) -> Self {
        Self {
            started,
            settled: None,
            failed: None,
        }
    }

    /// Plans a turn. The caller reports the result of an attempt with [`Self::finish`] or [`Self::fail`].
    pub(super) fn plan_turn(&mut self, facts: &TurnFacts<'_>) -> Turn {
        let state = facts.state;
        let mut turn = Turn {
            events: Vec::new(),
            attempt: None,
            pause: MAX_PAUSE,
        };
        if let Some(next) = facts.schedule.after(state.now) {
            turn.pause = turn.pause.min(next.saturating_since(state.now));
        }

        // Only the latest due run can start.
        let Some(due) = facts.schedule.latest(state.now) else {
            return turn;
        };
        let Some(planned) = system_time(due) else {
            return turn;
        };
        let mut attempt = Attempt {
            due,
            planned,
            number: 1,
        };

        // The run may have finished without success. Report that once: this turn settles it.
        if self.settled < Some(due) && state.finished == Some(due) && state.succeeded < Some(due) {
            let event = facts.failure(attempt, &JobError::FailedBefore { due: planned });
            turn.events.push(event);
        }

        // A run is settled once it has finished or is too late. All runs before it are settled in any case.
        let permission = state.check(due, facts.max_delay);
        let is_too_late = state.now.saturating_since(due) > facts.max_delay;
        let is_settled = is_too_late || permission == Err(Refusal::RunFinished);
        let settled = if is_settled { due } else { before(due, TICK) };

        // Report the newly settled runs that did not finish. If no earlier run is known, count only those
        // since the loop started.
        let known = self.settled.max(state.finished);
        self.settled = Some(settled);
        let started = before(state.now, facts.began - self.started);
        if let Some(event) = facts.missed(known.unwrap_or(started), settled) {
            turn.events.push(event);
        }
        if is_settled {
            return turn;
        }

        // A retry has to wait out its backoff.
        if let Some(failed) = self.failed
            && failed.attempt.due == due
        {
            if failed.retry_at > facts.began {
                turn.pause = turn.pause.min(facts.pause_until(failed.retry_at, due));
                return turn;
            }
            attempt.number = failed.attempt.number.saturating_add(1);
        }

        match permission {
            Ok(()) => turn.attempt = Some(attempt),
            Err(refusal) => {
                // A refusal counts as a failed attempt, so it is retried with the same backoff.
                let event = facts.failure(attempt, &JobError::of_run(refusal));
                turn.events.push(event);
                let until_retry = self.fail(facts, attempt, facts.began);
                turn.pause = turn.pause.min(until_retry);
            }
        }
        turn
    }

    /// Records that an attempt has finished its run.
    pub(super) fn finish(&mut self, attempt: Attempt) {
        debug_assert!(self.settled <= Some(attempt.due));
        self.settled = Some(attempt.due);
    }

    /// Records that an attempt failed at `now`. Returns an upper bound for its turn's pause.
    pub(super) fn fail(&mut self, facts: &TurnFacts<'_>, attempt: Attempt, now: Instant) -> Duration {
        let retry_at = now + facts.backoff_after(attempt.number);
        self.failed = Some(FailedAttempt { attempt, retry_at });
        facts.pause_until(retry_at, attempt.due)
    }
}

impl TurnFacts<'_> {
    /// Returns the wait after this many failed attempts at a run, counting from 1.
    fn backoff_after(&self, attempts: u32) -> Duration {
        self.backoff.delay_after(attempts - 1)
    }

    /// Returns the pause before the next attempt at the run for `due`. If the backoff is too long, the pause
    /// ends just after `max_delay`, so that a turn reports the missed run.
    fn pause_until(&self, retry_at: Instant, due: WallTime) -> Duration {
        // The subtraction cannot underflow, because a run that is too late gets no attempt.
        let left = self.max_delay - self.state.now.saturating_since(due);
        (retry_at - self.began).min(left.saturating_add(MIN_DURATION))
    }

    /// Returns the event that reports a failed attempt.
    fn failure(&self, attempt: Attempt, error: &JobError<&str>) -> ClusterEvent {
        ClusterEvent::run_failed(
            self.key.into(),
            attempt.planned,
            attempt.number,
            error.to_string(),
        )
    }

    /// Returns the event that reports the runs after `known` and up to `until` as missed, if there are any.
    fn missed(&self, known: WallTime, until: WallTime) -> Option<ClusterEvent> {
        let last = self.schedule.latest(until)?;
        if last <= known {
            return None;
        }

        let runs = successors(self.schedule.after(known), |&run| self.schedule.after(run));
        let counted = runs.take_while(|&run| run <= last).zip(1..=MAX_MISSED).last();
        Some(ClusterEvent::runs_missed(
            self.key.into(),
            system_time(last)?,
            counted.map_or(1, |(_, count)| count),
        ))
    }
}
