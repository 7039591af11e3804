//! The loop that does the runs of a schedule.
//!
//! Each turn of the loop takes the lock of the job, and reads the record of the job and the time of the cluster. These
//! two decide which run is due. The clocks of this node decide only when the next turn begins.

use super::Job;
use super::runs::{OpenRun, Reporter};
use crate::cluster::work::{Work, end_of_loop};
use crate::cluster::{Cluster, Lease, unless};
use crate::error::{LockError, WorkError};
use crate::schedule::{Schedule, before, system_time};
use alloc::format;
use alloc::string::{String, ToString};
use core::fmt::Display;
use core::future::pending;
use core::iter::successors;
use quorate_core::{ClusterEvent, Duration, Instant, LockKey, WallTime};
use std::time::SystemTime;

const DEFAULT_MAX_DELAY: Duration = Duration::from_secs(3600);
/// Minimum of all durations of a job.
const SHORTEST: Duration = Duration::from_millis(1);
/// Smallest difference between two wall times.
const TICK: Duration = Duration::from_micros(1);
/// Maximum time between two turns. The voters' clocks can jump while the clocks of this node do not.
const MAX_PAUSE: Duration = Duration::from_secs(600);
/// Maximum time until a pause notices that the wall clock of this node has jumped.
const CLOCK_CHECK: Duration = Duration::from_secs(1);
/// Maximum number of missed runs that one turn counts. A jump of the clocks can pass millions of runs.
const MAX_MISSED: u32 = 1000;

/// The state that the loop keeps from turn to turn.
struct Progress {
    started: Instant,
    /// Runs up to this time have finished, or were reported as missed. `None` before the first turn.
    settled: Option<WallTime>,
    retry: Option<Retry>,
}

/// The failed attempts of this node at one run.
#[derive(Clone, Copy)]
struct Retry {
    due: WallTime,
    attempts: u32,
    /// End of the backoff.
    at: Instant,
}

impl Job<Schedule> {
    /// Sets how long this replica waits after a failed attempt at a run. The wait doubles from `first` (at least 1 ms;
    /// 1 s by default) up to `longest` (at least `first`; 5 min by default). Other replicas do not wait for it.
    ///
    /// With `Duration::MAX` for both, each replica makes at most one attempt at each run.
    pub const fn backoff(mut self, first: Duration, longest: Duration) -> Self {
        self.backoff = (first, longest);
        self
    }

    /// Does the runs of the job together with the other replicas, until the node shuts down. Then it returns `Ok`, as
    /// all [loops](WorkError#loops) do.
    ///
    /// `work` gets the time for which the run is planned, and the lease of the job's lock. A run has the guarantees of
    /// [`Job::once`]: runs never overlap, and a finished run is not repeated, **except in the cases listed there**.
    ///
    /// - Only the latest run that is due can begin, and at most [`max_delay`](Job::max_delay) late. Earlier runs are not
    ///   made up for.
    /// - If the work returns an error, exceeds its [`timeout`](Job::timeout) or loses its lock, another replica tries at
    ///   once, and this replica after its [`backoff`](Job::backoff).
    ///   Attempts end when the run is too late, or the next run is due.
    /// - A run that has not finished by then is *missed*. A replica reports that when it next gets the lock. Runs from
    ///   before this call count only if the cluster remembers an earlier run of the job.
    /// - After [`Cluster::shutdown_within`], running work may finish, and no attempt begins. Work that stops
    ///   early has to return an error, because `Ok` records the run as finished.
    ///
    /// The events [`RunFinished`](ClusterEvent::RunFinished), [`RunFailed`](ClusterEvent::RunFailed),
    /// [`RunInterrupted`](ClusterEvent::RunInterrupted), [`RunOverdue`](ClusterEvent::RunOverdue) and
    /// [`RunsMissed`](ClusterEvent::RunsMissed), the log and [`Cluster::stats`] report the outcomes.
    /// [`Cluster::list_jobs`] lists the last attempt of each job.
    ///
    /// # Clocks
    /// The median of the voters' wall clocks decides which run is due. If it jumps forward, the runs in between are
    /// missed. This node notices a jump within two seconds if its own clock jumps too, and otherwise within ten minutes.
    /// If the clocks are set back, no run is repeated: attempts fail with [`WorkError::InFuture`] until the time of
    /// the last finished run has come again, or [`Job::remove_run`] is called.
    ///
    /// # Errors
    /// - [`WorkError::Invalid`] if the period, `max_delay` or `backoff` is out of range.
    /// - [`WorkError::NotAcquired`] if a request for the lock fails without a [`retry_after`](LockError::retry_after),
    ///   for example because the key is invalid or the node has no setting for locks.
    ///
    /// # Cancel safety
    /// Dropping the future drops the work, then releases the lock. A panic of the work does the same, and reaches the
    /// caller. The other replicas continue the job.
    pub async fn run<E, F>(self, mut work: impl FnMut(SystemTime, Lease) -> F) -> Result<(), WorkError>
    where
        E: Display,
        F: Future<Output = Result<(), E>>,
    {
        self.validate()?;
        let mut progress = Progress {
            started: self.cluster.instant(),
            settled: None,
            retry: None,
        };
        loop {
            let pause = match self.turn(&mut progress, &mut work).await {
                Ok(pause) => pause,
                Err(LockError::Closed) => return end_of_loop(&self.cluster.handle.shared).await,
                Err(error) => Pause::begin(&self.cluster, error.retry_after().ok_or(error)?),
            };
            pause.wait(&self.cluster).await;
        }
    }

    fn validate(&self) -> Result<(), WorkError> {
        let (first, longest) = self.backoff;
        let durations = [
            ("the period", self.schedule.period().unwrap_or(SHORTEST), SHORTEST),
            ("max_delay", self.limit(), SHORTEST),
            ("the first backoff", first, SHORTEST),
            ("the longest backoff", longest, first),
        ];
        match durations.into_iter().find(|(_, value, least)| value < least) {
            Some((name, value, least)) => Err(WorkError::Invalid(format!(
                "{name} is {value:?}; it must be at least {least:?}"
            ))),
            None => Ok(()),
        }
    }

    /// Returns how long after its planned time a run may still begin.
    fn limit(&self) -> Duration {
        self.max_delay.unwrap_or(DEFAULT_MAX_DELAY)
    }

    /// Takes the lock, and makes an attempt if a run is due. Returns the pause until the next turn.
    async fn turn<E: Display, F: Future<Output = Result<(), E>>>(
        &self,
        progress: &mut Progress,
        work: impl FnOnce(SystemTime, Lease) -> F,
    ) -> Result<Pause, LockError> {
        let cluster = &self.cluster;
        let (_work, locked) = Work::begin(&cluster.handle.shared, self.acquire(cluster.instant())).await?;
        let (guard, state) = locked?;
        let (key, max_delay) = (String::from(guard.key()), self.limit());
        let mut pause = Pause::begin(cluster, MAX_PAUSE);
        if let Some(next) = self.schedule.after(state.now) {
            pause.limit(next.saturating_since(state.now));
        }
        let latest = self.schedule.latest(state.now);
        let Some((due, planned)) = latest.and_then(|due| Some((due, system_time(due)?))) else {
            return Ok(pause);
        };

        let delay = state.now.saturating_since(due);
        let permission = state.check(due, max_delay);
        let is_settled = delay > max_delay || permission == Err(quorate_core::LockError::RunFinished);
        let settled = if is_settled { due } else { before(due, TICK) };
        if progress.settled < Some(due) && state.finished == Some(due) && state.succeeded < Some(due) {
            self.report(ClusterEvent::RunFailed {
                key: key.clone(),
                due: planned,
                attempt: 1,
                error: WorkError::<&str>::FailedBefore { due: planned }.to_string(),
            });
        }
        let known = progress.settled.replace(settled).max(state.finished);
        let started = before(state.now, pause.began - progress.started);
        self.report_missed(&key, known.unwrap_or(started), settled);
        if is_settled {
            return Ok(pause);
        }

        let mut retry = progress.retry.filter(|retry| retry.due == due).unwrap_or(Retry {
            due,
            attempts: 0,
            at: pause.began,
        });
        if retry.at <= pause.began {
            let work = |lease| {
                let work = work(planned, lease);
                // The error becomes text at once, so that this future is `Send` even if the error is not.
                async move { work.await.map_err(|error| format!("{error:#}")) }
            };
            retry.attempts = retry.attempts.saturating_add(1);
            if let Err(refusal) = permission {
                self.report(ClusterEvent::RunFailed {
                    key,
                    due: planned,
                    attempt: retry.attempts,
                    error: WorkError::<&str>::of_run(refusal).to_string(),
                });
            } else {
                let key = guard.lock_key().clone();
                let run = OpenRun::new(cluster, key.clone(), due..=due);
                run.begin(&guard, due, Some(pause.began), retry.attempts);
                let work = self.work(guard, work, |error| WorkError::Failed(error).to_string());
                // The node keeps sending a record that was not confirmed in time.
                if let Some(Ok(()) | Err(WorkError::NotRecorded)) =
                    unless(self.watch_next(&key, state.now), work).await
                {
                    progress.settled = Some(due);
                    return Ok(pause);
                }
            }
            retry.at = cluster.instant() + self.backoff_after(retry.attempts);
            progress.retry = Some(retry);
        }
        pause.limit(retry.at - pause.began);
        // If the backoff is too long, a turn at the end of `max_delay` reports the missed run.
        pause.limit((max_delay - delay).saturating_add(SHORTEST));
        Ok(pause)
    }

    fn backoff_after(&self, attempts: u32) -> Duration {
        let factor = 2_u32.saturating_pow(attempts - 1);
        let (first, longest) = self.backoff;
        first.saturating_mul(factor).min(longest)
    }

    /// Reports the runs after `known` and up to `until` as missed.
    fn report_missed(&self, key: &str, known: WallTime, until: WallTime) {
        let Some(last) = self.schedule.latest(until).filter(|&last| last > known) else {
            return;
        };
        let runs = successors(self.schedule.after(known), |&run| self.schedule.after(run));
        let counted = runs.take_while(|&run| run <= last).zip(1..=MAX_MISSED).last();
        let count = counted.map_or(1, |(_, count)| count);
        if let Some(last) = system_time(last) {
            self.report(ClusterEvent::RunsMissed {
                key: key.into(),
                last,
                count,
            });
        }
    }

    fn report(&self, event: ClusterEvent) {
        Reporter::of(&self.cluster).report(&event);
    }

    /// Reports the run that works now as overdue when the next run is due. Never returns.
    async fn watch_next(&self, key: &LockKey, now: WallTime) {
        if let Some(next) = self.schedule.after(now)
            && self.cluster.sleep(next.saturating_since(now)).await.is_ok()
        {
            Reporter::of(&self.cluster).next_is_due(key, next);
        }
        pending().await
    }
}

/// A wait that ends when its length has passed on the steady clock or on the wall clock. So a jump of the wall clock
/// can shorten it, but cannot lengthen it.
struct Pause {
    began: Instant,
    began_wall: WallTime,
    length: Duration,
}

impl Pause {
    fn begin(cluster: &Cluster, length: Duration) -> Self {
        Self {
            began: cluster.instant(),
            began_wall: cluster.handle.shared.wall(),
            length,
        }
    }

    fn limit(&mut self, length: Duration) {
        self.length = self.length.min(length);
    }

    /// Waits until the pause ends, or a shutdown begins.
    async fn wait(self, cluster: &Cluster) {
        let shared = &cluster.handle.shared;
        loop {
            let passed =
                (cluster.instant() - self.began).max(shared.wall().saturating_since(self.began_wall));
            if passed >= self.length {
                return;
            }
            let sleep = cluster.sleep((self.length - passed).min(CLOCK_CHECK));
            if unless(shared.leaving(), sleep).await != Some(Ok(())) {
                return;
            }
        }
    }
}
