//! The loop that performs a schedule's runs.
//!
//! Each turn of the loop acquires the job's lock, and reads the job's record and the cluster time. Those two
//! decide which run is due. This node's own clocks decide only when the next turn starts.

use super::Job;
use super::turn::{MIN_DURATION, Progress, TurnFacts};
use crate::cluster::Cluster;
use crate::error::{JobError, LockError, WorkError};
use crate::jobs::schedule::Schedule;
use crate::locking::Lease;
use crate::locking::runs::{OpenRun, Reporter};
use crate::shared::concurrent::unless;
use crate::shared::work::{Work, end_of_loop};
use quorate_core::{Backoff, Duration, Instant, LockKey, WallTime};
use std::fmt::Display;
use std::future::pending;
use std::time::SystemTime;

const DEFAULT_MAX_DELAY: Duration = Duration::from_secs(3600);
/// How often a pause checks whether this node's wall clock has jumped.
const CLOCK_CHECK: Duration = Duration::from_secs(1);

impl Job<Schedule> {
    /// Sets how long this replica waits before it retries a failed run. The delay doesn't apply to other
    /// replicas.
    ///
    /// The wait starts at `first` (at least 1 ms; 1 s by default), and doubles up to `longest` (at least
    /// `first`; 5 min by default).
    ///
    /// With `Duration::MAX` for both, each replica makes at most one attempt at each run.
    pub const fn backoff(mut self, first: Duration, longest: Duration) -> Self {
        self.first_backoff = first;
        self.longest_backoff = longest;
        self
    }

    /// Runs the job on its schedule, with one replica performing each run. Returns `Ok` once the node shuts
    /// down, like all [loops](WorkError#loops).
    ///
    /// `work` gets the run's planned time, and the lease of the job's lock. Each run has the guarantees of
    /// [`Job::once`]: a finished run is not repeated, **except in the cases listed there**. Runs never
    /// overlap, **provided that each thread and task of a run [has its lease](Lease#threads-and-tasks)**, and
    /// stops if the lock is lost.
    ///
    /// - Only the latest due run can start, and at most [`max_delay`](Job::max_delay) late. Earlier runs are
    ///   skipped.
    /// - If the work returns an error, exceeds its [`timeout`](Job::timeout) or loses its lock, another
    ///   replica retries as soon as the last lease is dropped, and this replica after its
    ///   [`backoff`](Job::backoff). Retries stop once the run is too late, or the next run is due.
    /// - A run that has not finished by then is *missed*, which a replica reports when it next gets the lock.
    ///   Runs that were due before this call only count as missed if the cluster remembers an earlier run of
    ///   the job.
    /// - After [`Cluster::shutdown_within`], running work may finish, but no new attempt starts. Work that
    ///   stops early must return an error, because `Ok` records the run as finished.
    ///
    /// Outcomes are reported in the log, in [`Cluster::stats`], and as events:
    /// [`RunFinished`](crate::ClusterEvent::RunFinished), [`RunFailed`](crate::ClusterEvent::RunFailed),
    /// [`RunInterrupted`](crate::ClusterEvent::RunInterrupted),
    /// [`RunOverdue`](crate::ClusterEvent::RunOverdue) and [`RunsMissed`](crate::ClusterEvent::RunsMissed).
    /// [`Cluster::list_jobs`] lists each job's last attempt.
    ///
    /// # Clocks
    /// The median of the voters' wall clocks decides which run is due. If it jumps forward, the runs in
    /// between are missed. This node notices a jump within two seconds if its own clock jumps too, and
    /// otherwise within ten minutes. If the clocks are set back, no run is repeated: attempts fail with
    /// [`JobError::InFuture`] until the clocks catch up with the last finished run, or [`Job::remove_run`] is
    /// called.
    ///
    /// # Errors
    /// - [`WorkError::Invalid`] if the period, `max_delay` or `backoff` is out of range.
    /// - [`WorkError::NotAcquired`] if a lock request fails without a
    ///   [`retry_after`](LockError::retry_after), for example because the key is invalid or the node has no
    ///   `locks` setting.
    ///
    /// # Cancel safety
    /// Dropping the future drops the work, and the lock is released with the last lease. A panic in the work
    /// does the same, and propagates to the caller. The other replicas carry on with the job.
    pub async fn run<E, F>(self, mut work: impl FnMut(SystemTime, Lease) -> F) -> Result<(), WorkError>
    where
        E: Display,
        F: Future<Output = Result<(), E>>,
    {
        self.validate()?;

        let mut progress = Progress::new(self.cluster.instant());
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
        if let Some(period) = self.schedule.period() {
            check_at_least("period", period, MIN_DURATION)?;
        }
        check_at_least("max_delay", self.effective_max_delay(), MIN_DURATION)?;
        check_at_least("initial backoff", self.first_backoff, MIN_DURATION)?;
        check_at_least("maximum backoff", self.longest_backoff, self.first_backoff)
    }

    /// Returns how long after its planned time a run may still start.
    fn effective_max_delay(&self) -> Duration {
        self.max_delay.unwrap_or(DEFAULT_MAX_DELAY)
    }

    /// Acquires the lock, and makes an attempt if a run is due. Returns the pause until the next turn.
    async fn turn<E: Display, F: Future<Output = Result<(), E>>>(
        &self,
        progress: &mut Progress,
        work: impl FnOnce(SystemTime, Lease) -> F,
    ) -> Result<Pause, LockError> {
        let cluster = &self.cluster;
        let (_work, locked) = Work::begin(&cluster.handle.shared, self.acquire(cluster.instant())).await?;
        let (guard, state) = locked?;
        guard.stop_at_shutdown();
        let key = guard.lock_key().clone();

        // The pause starts now, so the time that an attempt takes counts towards it.
        let mut pause = Pause::begin(cluster, Duration::MAX);
        let facts = TurnFacts {
            key: &key,
            schedule: &self.schedule,
            max_delay: self.effective_max_delay(),
            backoff: Backoff::new(self.first_backoff, self.longest_backoff),
            state,
            began: pause.began,
        };

        let turn = progress.plan_turn(&facts);
        for event in &turn.events {
            Reporter::of(cluster).report(event);
        }
        pause.shorten_to(turn.pause);
        let Some(attempt) = turn.attempt else {
            return Ok(pause);
        };

        let run = OpenRun::new(cluster, key.clone(), attempt.due..=attempt.due);
        run.begin(&guard, attempt.due, Some(pause.began), attempt.number);
        let work = |lease| {
            let work = work(attempt.planned, lease);
            // Format the error right away, so that this future is `Send` even if the error is not.
            async move { work.await.map_err(|error| format!("{error:#}")) }
        };

        // The run can become overdue for as long as one of its threads keeps the lock.
        let lease = guard.view();
        let work = async {
            let result = self
                .work(guard, work, |error| JobError::Failed(error).to_string())
                .await;
            lease.loans_settled().await;
            result
        };

        match unless(self.report_if_overdue(&key, state.now), work).await {
            // A run that was not recorded in time is still finished, because the node keeps sending the
            // record.
            Some(Ok(()) | Err(JobError::NotRecorded)) => progress.finish(attempt),
            _ => {
                let until_retry = progress.fail(&facts, attempt, cluster.instant());
                pause.shorten_to(until_retry);
            }
        }
        Ok(pause)
    }

    /// Reports the run in progress as overdue once the next run is due. Never returns.
    async fn report_if_overdue(&self, key: &LockKey, now: WallTime) {
        if let Some(next) = self.schedule.after(now) {
            let slept = self.cluster.sleep(next.saturating_since(now)).await;
            if slept.is_ok() {
                Reporter::of(&self.cluster).next_is_due(key, next);
            }
        }
        pending().await
    }
}

/// Fails if the setting called `name` is below its minimum.
fn check_at_least(name: &str, value: Duration, min: Duration) -> Result<(), WorkError> {
    if value < min {
        let text = format!("{name} must be at least {min:?}, got {value:?}");
        return Err(WorkError::Invalid(text));
    }
    Ok(())
}

/// A wait that ends once its length has passed on either the steady clock or the wall clock. A jump of the
/// wall clock can therefore shorten it, but never lengthen it.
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

    fn shorten_to(&mut self, length: Duration) {
        self.length = self.length.min(length);
    }

    /// Waits until the pause ends, or a shutdown starts.
    async fn wait(self, cluster: &Cluster) {
        let shared = &cluster.handle.shared;
        loop {
            let steady_passed = cluster.instant() - self.began;
            let wall_passed = shared.wall().saturating_since(self.began_wall);
            let passed = steady_passed.max(wall_passed);
            if passed >= self.length {
                return;
            }

            let sleep = cluster.sleep((self.length - passed).min(CLOCK_CHECK));
            let slept = unless(shared.leaving(), sleep).await;
            if slept != Some(Ok(())) {
                return;
            }
        }
    }
}
