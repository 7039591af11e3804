//! The loop that does the runs of a schedule.
//!
//! Each turn of the loop takes the lock of the job, and reads the record of the job and the time of the cluster. These
//! two decide which run is due. The clocks of this node decide only when the next turn starts.

use super::Job;
use super::turn::{Facts, Progress, SHORTEST};
use crate::cluster::Cluster;
use crate::error::{JobError, LockError, WorkError};
use crate::jobs::schedule::Schedule;
use crate::locking::Lease;
use crate::locking::runs::{OpenRun, Reporter};
use crate::shared::concurrent::unless;
use crate::shared::work::{Work, end_of_loop};
use quorate_core::{Duration, Instant, LockKey, WallTime};
use std::fmt::Display;
use std::future::pending;
use std::time::SystemTime;

const DEFAULT_MAX_DELAY: Duration = Duration::from_secs(3600);
/// Maximum time until a pause notices that the wall clock of this node has jumped.
const CLOCK_CHECK: Duration = Duration::from_secs(1);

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
    /// - Only the latest run that is due can start, and at most [`max_delay`](Job::max_delay) late. Earlier runs are not
    ///   made up for.
    /// - If the work returns an error, exceeds its [`timeout`](Job::timeout) or loses its lock, another replica tries at
    ///   once, and this replica after its [`backoff`](Job::backoff).
    ///   Attempts end when the run is too late, or the next run is due.
    /// - A run that has not finished by then is *missed*. A replica reports that when it next gets the lock. Runs from
    ///   before this call count only if the cluster remembers an earlier run of the job.
    /// - After [`Cluster::shutdown_within`], running work may finish, and no attempt starts. Work that stops
    ///   early has to return an error, because `Ok` records the run as finished.
    ///
    /// The events [`RunFinished`](crate::ClusterEvent::RunFinished), [`RunFailed`](crate::ClusterEvent::RunFailed),
    /// [`RunInterrupted`](crate::ClusterEvent::RunInterrupted), [`RunOverdue`](crate::ClusterEvent::RunOverdue) and
    /// [`RunsMissed`](crate::ClusterEvent::RunsMissed), the log and [`Cluster::stats`] report the outcomes.
    /// [`Cluster::list_jobs`] lists the last attempt of each job.
    ///
    /// # Clocks
    /// The median of the voters' wall clocks decides which run is due. If it jumps forward, the runs in between are
    /// missed. This node notices a jump within two seconds if its own clock jumps too, and otherwise within ten minutes.
    /// If the clocks are set back, no run is repeated: attempts fail with [`JobError::InFuture`] until the time of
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

    /// Returns how long after its planned time a run may still start.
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
        let key = guard.lock_key().clone();
        let mut pause = Pause::begin(cluster, Duration::MAX);
        let facts = Facts {
            key: &key,
            schedule: &self.schedule,
            max_delay: self.limit(),
            backoff: self.backoff,
            state,
            began: pause.began,
        };
        let turn = progress.plan_turn(&facts);
        for event in &turn.events {
            Reporter::of(cluster).report(event);
        }
        pause.limit(turn.pause);
        let Some(attempt) = turn.attempt else {
            return Ok(pause);
        };

        let run = OpenRun::new(cluster, key.clone(), attempt.due..=attempt.due);
        run.begin(&guard, attempt.due, Some(pause.began), attempt.number);
        let work = |lease| {
            let work = work(attempt.planned, lease);
            // The error becomes text at once, so that this future is `Send` even if the error is not.
            async move { work.await.map_err(|error| format!("{error:#}")) }
        };
        let work = self.work(guard, work, |error| JobError::Failed(error).to_string());
        match unless(self.watch_next(&key, state.now), work).await {
            // The node keeps sending a record that was not confirmed in time.
            Some(Ok(()) | Err(JobError::NotRecorded)) => progress.finish(attempt),
            _ => pause.limit(progress.fail(&facts, attempt, cluster.instant())),
        }
        Ok(pause)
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

    /// Waits until the pause ends, or a shutdown starts.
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
