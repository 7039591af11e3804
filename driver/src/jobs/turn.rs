//! Decides what one turn of a schedule reports and attempts, and when the next turn starts. It reads no clock.

#[cfg(test)]
mod tests;

use crate::error::JobError;
use crate::jobs::schedule::{Schedule, before, system_time};
use quorate_core::LockError as Refusal;
use quorate_core::{ClusterEvent, Duration, Instant, RunState, WallTime};
use std::iter::successors;
use std::time::SystemTime;

/// Minimum of all durations of a job.
pub(super) const SHORTEST: Duration = Duration::from_millis(1);
/// Smallest difference between two wall times.
const TICK: Duration = Duration::from_micros(1);
/// Maximum time between two turns. The voters' clocks can jump while the clocks of this node do not.
const MAX_PAUSE: Duration = Duration::from_secs(600);
/// Maximum number of missed runs that one turn counts. A jump of the clocks can pass millions of runs.
const MAX_MISSED: u32 = 1000;

/// The knowledge of a turn that has the lock of its job.
pub(super) struct Facts<'a> {
    pub(super) key: &'a str,
    pub(super) schedule: &'a Schedule,
    /// How long after its planned time a run may still start.
    pub(super) max_delay: Duration,
    /// The first and the longest backoff.
    pub(super) backoff: (Duration, Duration),
    /// The record of the job, and the time of the cluster.
    pub(super) state: RunState,
    /// When this node has received `state`.
    pub(super) began: Instant,
}

/// The steps of one turn.
#[derive(Debug)]
pub(super) struct Turn {
    /// The events to report first.
    pub(super) events: Vec<ClusterEvent>,
    pub(super) attempt: Option<Attempt>,
    /// The time from the beginning of this turn to the next turn. An attempt that fails can shorten it.
    pub(super) pause: Duration,
}

/// One attempt of this node at a run.
#[derive(Clone, Copy, Debug)]
pub(super) struct Attempt {
    pub(super) due: WallTime,
    /// `due`, as the work gets it.
    pub(super) planned: SystemTime,
    /// The first attempt at each run has the number 1.
    pub(super) number: u32,
}

/// The state that the loop keeps from turn to turn.
#[derive(Debug)]
pub(super) struct Progress {
    started: Instant,
    /// Runs up to this time have finished, or were reported as missed. `None` before the first turn.
    settled: Option<WallTime>,
    /// The last attempt that has failed, and the end of its backoff.
    failed: Option<(Attempt, Instant)>,
}

impl Progress {
    pub(super) const fn new(started: Instant) -> Self {
        Self {
            started,
            settled: None,
            failed: None,
        }
    }

    /// Returns the steps of a turn. The caller passes the result of an attempt to [`Self::finish`] or [`Self::fail`].
    pub(super) fn plan_turn(&mut self, facts: &Facts<'_>) -> Turn {
        let state = facts.state;
        let mut turn = Turn {
            events: Vec::new(),
            attempt: None,
            pause: MAX_PAUSE,
        };
        if let Some(next) = facts.schedule.after(state.now) {
            turn.pause = turn.pause.min(next.saturating_since(state.now));
        }
        let latest = facts.schedule.latest(state.now);
        let Some((due, planned)) = latest.and_then(|due| Some((due, system_time(due)?))) else {
            return turn;
        };
        let mut attempt = Attempt {
            due,
            planned,
            number: 1,
        };

        if self.settled < Some(due) && state.finished == Some(due) && state.succeeded < Some(due) {
            turn.events
                .push(facts.failure(attempt, &JobError::FailedBefore { due: planned }));
        }
        let permission = state.check(due, facts.max_delay);
        let is_too_late = state.now.saturating_since(due) > facts.max_delay;
        let is_settled = is_too_late || permission == Err(Refusal::RunFinished);
        let settled = if is_settled { due } else { before(due, TICK) };
        let known = self.settled.replace(settled).max(state.finished);
        let started = before(state.now, facts.began - self.started);
        turn.events
            .extend(facts.missed(known.unwrap_or(started), settled));
        if is_settled {
            return turn;
        }

        if let Some((failed, retry_at)) = self.failed
            && failed.due == due
        {
            if retry_at > facts.began {
                turn.pause = turn.pause.min(facts.pause_until(retry_at, due));
                return turn;
            }
            attempt.number = failed.number.saturating_add(1);
        }
        match permission {
            Ok(()) => turn.attempt = Some(attempt),
            Err(refusal) => {
                turn.events
                    .push(facts.failure(attempt, &JobError::of_run(refusal)));
                turn.pause = turn.pause.min(self.fail(facts, attempt, facts.began));
            }
        }
        turn
    }

    /// Records that an attempt has finished its run.
    pub(super) fn finish(&mut self, attempt: Attempt) {
        debug_assert!(self.settled <= Some(attempt.due));
        self.settled = Some(attempt.due);
    }

    /// Records that an attempt has failed at the time `now`. Returns a limit for the pause of its turn.
    pub(super) fn fail(&mut self, facts: &Facts<'_>, attempt: Attempt, now: Instant) -> Duration {
        let retry_at = now + facts.backoff_after(attempt.number);
        self.failed = Some((attempt, retry_at));
        facts.pause_until(retry_at, attempt.due)
    }
}

impl Facts<'_> {
    fn backoff_after(&self, attempts: u32) -> Duration {
        let factor = 2_u32.saturating_pow(attempts - 1);
        let (first, longest) = self.backoff;
        first.saturating_mul(factor).min(longest)
    }

    /// Returns the pause before the next attempt at the run for `due`. If the backoff is too long, the pause ends just
    /// after `max_delay`, so that a turn reports the missed run.
    fn pause_until(&self, retry_at: Instant, due: WallTime) -> Duration {
        // The subtraction cannot fail, because a run that is too late gets no attempt.
        let left = self.max_delay - self.state.now.saturating_since(due);
        (retry_at - self.began).min(left.saturating_add(SHORTEST))
    }

    fn failure(&self, attempt: Attempt, error: &JobError<&str>) -> ClusterEvent {
        ClusterEvent::RunFailed {
            key: self.key.into(),
            due: attempt.planned,
            attempt: attempt.number,
            error: error.to_string(),
        }
    }

    /// Returns the event for the runs after `known` and up to `until`, if there are any.
    fn missed(&self, known: WallTime, until: WallTime) -> Option<ClusterEvent> {
        let last = self.schedule.latest(until).filter(|&last| last > known)?;
        let runs = successors(self.schedule.after(known), |&run| self.schedule.after(run));
        let counted = runs.take_while(|&run| run <= last).zip(1..=MAX_MISSED).last();
        Some(ClusterEvent::RunsMissed {
            key: self.key.into(),
            last: system_time(last)?,
            count: counted.map_or(1, |(_, count)| count),
        })
    }
}
