//! Scheduled jobs. Each run of a job is performed by one replica, under the job's lock.

mod every;
mod records;
mod requests;
mod run_now;
pub(crate) mod schedule;
mod turn;

use crate::cluster::Cluster;
use crate::error::{JobError, LockError, WorkError};
use crate::locking::runs::{self, OpenRun, Reporter, RunKind, RunStart};
use crate::locking::{Lease, LockBuilder, LockGuard, lock_key};
use crate::shared::concurrent::unless;
use crate::shared::work::Work;
use quorate_core::LockError as Refusal;
use quorate_core::internal::{Attempt, RunState, RunUpdate};
use quorate_core::{ClusterEvent, Duration, Instant, LockKey, RunOutcome, WallTime};
pub use records::LastRun;
pub use run_now::RunNowError;
use runs::time;
use schedule::{Schedule, before, system_time};
use std::ops::RangeInclusive;
use std::pin::pin;
use std::time::SystemTime;

/// Maximum time between two attempts at a run that is not due yet. The voters' clocks can jump in the
/// meantime.
const MAX_PAUSE: Duration = Duration::from_secs(10);

impl Cluster {
    /// Prepares a scheduled job: work that one of the replicas does at each planned time.
    ///
    /// The key names the job's lock, and must be 1 to 255 bytes long.
    ///
    /// ```no_run
    /// # use quorate_driver as quorate;
    /// # async fn example(cluster: quorate::Cluster) -> Result<(), Box<dyn std::error::Error>> {
    /// # async fn report(due: std::time::SystemTime, lease: quorate::Lease) -> std::io::Result<()> { Ok(()) }
    /// let hourly = cluster.job("reports/hourly").every(std::time::Duration::from_secs(3600));
    /// hourly.run(report).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn job(&self, key: impl Into<String>) -> Job {
        Job {
            cluster: self.clone(),
            lock: self.lock(key),
            max_delay: None,
            timeout: None,
            catches_up: false,
            first_backoff: Duration::from_secs(1),
            longest_backoff: Duration::from_secs(300),
            schedule: (),
        }
    }
}

/// A scheduled job, from [`Cluster::job`]. It can be cloned, and is a [handle](Cluster) that keeps the node
/// running.
///
/// Give it a schedule with [`every`](Job::every), and then call [`run`](Job::run) to perform all of its runs.
/// Or call [`once`](Job::once) for a single run whose time you know.
#[derive(Clone, Debug)]
#[must_use = "jobs do nothing until `run` or `once` is awaited"]
pub struct Job<S = ()> {
    cluster: Cluster,
    lock: LockBuilder,
    max_delay: Option<Duration>,
    timeout: Option<Duration>,
    /// Whether a run may start even though the cluster may have forgotten that it has finished.
    catches_up: bool,
    /// The wait after the first failed attempt at a run.
    first_backoff: Duration,
    /// The longest wait after a failed attempt.
    longest_backoff: Duration,
    schedule: S,
}

/// The run that [`Job::begin_run`] starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RunPlan {
    /// The run planned for this time. It is skipped if a run for this time or a later one has finished.
    At(SystemTime),
    /// A run planned for the moment it starts, in cluster time. It is skipped if a finished run was planned
    /// within this duration before the request, or for any later time.
    UnlessWithin(Duration),
    /// The run planned for this time, whose work has already ended under an earlier lock without being
    /// recorded. It is skipped in the same cases as [`At`](Self::At). A later run never replaces it, and its
    /// record has no duration.
    #[doc(hidden)]
    Ended(SystemTime),
}

/// How the work of one attempt ended.
enum AttemptEnd<T, E> {
    Succeeded(T),
    Failed(E),
    /// The work was dropped after this timeout.
    TimedOut(Duration),
    /// The work was dropped because the lock was lost.
    LockLost,
}

impl<T, E> AttemptEnd<T, E> {
    /// Converts the output of work that ran under a lock, which is `None` if the lock was lost.
    fn from_output(output: Option<Result<T, E>>) -> Self {
        match output {
            Some(Ok(value)) => Self::Succeeded(value),
            Some(Err(error)) => Self::Failed(error),
            None => Self::LockLost,
        }
    }
}

impl RunPlan {
    /// Returns the times of the runs that count as this run, if it is requested at `now`.
    fn times(self, now: WallTime) -> RangeInclusive<WallTime> {
        match self {
            Self::At(due) | Self::Ended(due) => due.into()..=due.into(),
            Self::UnlessWithin(span) => before(now, span)..=now,
        }
    }

    /// Returns the run's `due`, if it starts at the cluster time `now`.
    fn due(self, now: WallTime) -> WallTime {
        match self {
            Self::At(due) | Self::Ended(due) => due.into(),
            // Round down to milliseconds, so that a client in another language can name this run exactly.
            Self::UnlessWithin(_) => WallTime::from_unix_micros(now.as_unix_micros() / 1000 * 1000),
        }
    }

    /// Returns the run's `due` if it may start, or `None` if it has already succeeded. `waited` is the time
    /// since the request.
    fn check<E>(
        self,
        state: &RunState,
        waited: Duration,
        max_delay: Duration,
    ) -> Result<Option<WallTime>, JobError<E>> {
        let due = self.due(state.now);
        let (earliest, max_delay) = match self {
            Self::At(_) | Self::Ended(_) => (due, max_delay),
            // Count back from the request, not from now. Otherwise every waiter would repeat a run that takes
            // longer than the span.
            Self::UnlessWithin(span) => (before(state.now, span.saturating_add(waited)), Duration::MAX),
        };

        match state.check(earliest, max_delay) {
            Ok(()) => Ok(Some(due)),
            // Work that has ended needs its record, even if the cluster has restarted since.
            Err(Refusal::RunForgotten { .. }) if matches!(self, Self::Ended(_)) => Ok(Some(due)),
            Err(Refusal::RunFinished) if state.succeeded >= Some(earliest) => Ok(None),
            Err(Refusal::RunFinished) => Err(JobError::FailedBefore {
                due: time(state.finished.unwrap_or(due)),
            }),
            Err(refusal) => Err(JobError::of_run(refusal)),
        }
    }
}

impl<S> Job<S> {
    /// Sets how long after its planned time a run may still start, in cluster time.
    ///
    /// With a schedule, the limit must be at least 1 ms. It defaults to 1 hour, so a first deployment at noon
    /// does not perform last night's run. A single run has no limit by default.
    ///
    /// The retries of a scheduled run go on for this long after its first failure or interruption. So even a run
    /// that takes hours is taken over, unless it has had a setback longer ago than that. The limit does not stop
    /// work that is already running.
    pub const fn max_delay(mut self, max_delay: Duration) -> Self {
        self.max_delay = Some(max_delay);
        self
    }

    /// Declares that the job is safe to repeat, so that it never skips a run because of a restart.
    ///
    /// After all replicas have restarted, the cluster may not know whether a job's latest run has finished. By
    /// default, such a run is skipped and counts as missed, and [`once`](Job::once) fails with
    /// [`JobError::Forgotten`]. That applies to a job without a record, if the run was due:
    ///
    /// - before the cluster started, unless it has a witness. A first deployment looks the same as a restart.
    /// - no later than a run that the witness or the cluster has had no room for.
    ///
    /// A node that is [alone](crate::Locks::alone) skips no runs after a restart.
    pub const fn catch_up(mut self) -> Self {
        self.catches_up = true;
        self
    }

    /// Sets a timeout for the work in [`run`](Job::run) and [`once`](Job::once). There is none by default.
    ///
    /// Work that takes longer is dropped, and the attempt is immediately reported as failed. No replica
    /// retries until the attempt's last [`Lease`] is dropped, so [move the lease](Lease#threads-and-tasks)
    /// into any thread that the work starts.
    pub const fn timeout(mut self, limit: Duration) -> Self {
        self.timeout = Some(limit);
        self
    }

    /// Sets the lease duration, like [`LockBuilder::ttl`]. If a replica dies during a run, the next one waits
    /// this long.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.lock = self.lock.ttl(ttl);
        self
    }

    /// Sets how long to wait for the job's lock, like [`LockBuilder::wait`]. Reading the job's record can
    /// take another `message_timeout`.
    pub fn wait(mut self, at_most: Duration) -> Self {
        self.lock = self.lock.wait(at_most);
        self
    }

    /// Sets this replica's priority, like [`LockBuilder::priority`].
    pub fn priority(mut self, priority: u8) -> Self {
        self.lock = self.lock.priority(priority);
        self
    }

    /// Attaches a name and a value to the job's lock, like [`LockBuilder::metadata`].
    pub fn metadata(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.lock = self.lock.metadata(name, value);
        self
    }

    /// Returns the job's most recent attempt, or `None` if the cluster knows of none.
    ///
    /// # Errors
    /// The same as for [`Cluster::list_jobs`].
    ///
    /// # Cancel safety
    /// Cancel safe: dropping the future has no effect.
    pub async fn last_run(&self) -> Result<Option<LastRun>, LockError> {
        let key = &self.lock.request.key;

        // A list starts after a given key, so start from this key's longest prefix, which sorts before it.
        let prefix = key
            .char_indices()
            .last()
            .and_then(|(end, _)| LockKey::new(&key[..end]));

        let mut runs = self.cluster.list_runs(prefix, Some(lock_key(key)?)).await?;
        Ok(runs.remove(key))
    }

    /// Removes the job's record, so that its runs can be performed again. Returns the planned time of the
    /// last finished run, or `None` if no run had finished.
    ///
    /// Use this to repair a job after [`JobError::InFuture`] or [`JobError::Forgotten`]. The call acquires the
    /// job's lock, so it waits for a run in progress.
    ///
    /// # Errors
    /// The errors of [`LockBuilder::acquire`], and [`LockError::Timeout`] if the cluster does not confirm the
    /// removal before the lease expires. The record may still be removed in that case.
    ///
    /// # Cancel safety
    /// If the future is dropped, the record may or may not be removed.
    pub async fn remove_run(&self) -> Result<Option<SystemTime>, LockError> {
        let (guard, state) = self.acquire(self.cluster.instant()).await?;
        let is_confirmed = guard.write_run(RunUpdate::Removed).await;
        if !is_confirmed {
            return Err(LockError::Timeout);
        }
        Ok(state.finished.and_then(system_time))
    }

    /// Acquires the job's lock, and reads its record. `began` is the time of the caller's first attempt.
    async fn acquire(&self, began: Instant) -> Result<(LockGuard, RunState), LockError> {
        loop {
            let guard = self.lock.clone().wait(self.wait_left(began)).acquire().await?;

            let read = guard.run(pin!(guard.read_run())).await;
            let error = match read {
                Some(Ok(mut state)) => {
                    state.forgotten.take_if(|_| self.catches_up);
                    return Ok((guard, state));
                }
                // The lock was lost before the work began, so request it again.
                None | Some(Err(Refusal::UnknownId)) => continue,
                Some(Err(error)) => error,
            };

            // Don't hold the lock while waiting to retry.
            drop(guard);
            let pause = self.pause_after(error.retry_after(), began).ok_or(error)?;
            self.cluster.sleep(pause).await?;
        }
    }

    /// Does a run's work under the job's lock, and records the outcome before the lock is released.
    /// `describe` formats an error for the log.
    async fn work<T, E, F>(
        &self,
        guard: LockGuard,
        work: impl FnOnce(Lease) -> F,
        describe: impl FnOnce(&E) -> String,
    ) -> Result<T, JobError<E>>
    where
        F: Future<Output = Result<T, E>>,
    {
        let end = {
            let work = pin!(work(guard.lease()));
            match self.timeout {
                Some(limit) => match self.cluster.within(limit, guard.run(work)).await {
                    Some(output) => AttemptEnd::from_output(output),
                    None => AttemptEnd::TimedOut(limit),
                },
                None => AttemptEnd::from_output(guard.run(work).await),
            }
        };

        let (text, error) = match end {
            AttemptEnd::Succeeded(output) => {
                // Set the outcome before waiting, because a dropped guard records it too.
                if let Some(run) = &mut *guard.open_run() {
                    run.set_outcome(RunOutcome::Succeeded);
                }

                let is_unused = guard.recall_leases().await;
                if !is_unused {
                    return Err(JobError::NotRecorded);
                }
                return match guard.finish_run(RunOutcome::Succeeded).await {
                    Ok(()) => Ok(output),
                    Err(_) => Err(JobError::NotRecorded),
                };
            }
            AttemptEnd::Failed(error) => (describe(&error), JobError::Failed(error)),
            AttemptEnd::TimedOut(limit) if guard.is_held() => {
                // `E` need not implement `Display`, so format the same error with a type that does.
                let text = JobError::<&str>::TimedOut(limit).to_string();
                (text, JobError::TimedOut(limit))
            }
            AttemptEnd::TimedOut(_) | AttemptEnd::LockLost => {
                return Err(WorkError::Lost(guard.stop_reason()).into());
            }
        };

        // Work that stops early for a shutdown returns an error too, but counts as interrupted, not failed.
        if !self.cluster.handle.shared.works.is_finishing()
            && let Some(run) = &mut *guard.open_run()
        {
            run.set_outcome(RunOutcome::Failed { retry: true });
            run.set_error(text);
        }

        // The driver records the outcome with the release, so the caller does not wait for a quorum.
        Err(error)
    }

    /// Returns how much longer a caller that started at `began` may wait for the lock.
    fn wait_left(&self, began: Instant) -> Duration {
        match self.lock.request.wait.unwrap_or_default() {
            Duration::MAX => Duration::MAX,
            wait => wait.saturating_sub(self.cluster.instant() - began),
        }
    }

    /// Returns the pause before the next attempt, or `None` if retrying cannot help or no time is left.
    fn pause_after(&self, retry_after: Option<Duration>, began: Instant) -> Option<Duration> {
        let left = self.wait_left(began);
        if left.is_zero() {
            return None;
        }
        Some(retry_after?.min(left).min(MAX_PAUSE))
    }
}

impl Job {
    /// Sets the job's schedule: a period, or a [`Schedule`] built from a cron expression. Give all replicas
    /// the same schedule.
    pub fn every(self, schedule: impl Into<Schedule>) -> Job<Schedule> {
        Job {
            cluster: self.cluster,
            lock: self.lock,
            max_delay: self.max_delay,
            timeout: self.timeout,
            catches_up: self.catches_up,
            first_backoff: self.first_backoff,
            longest_backoff: self.longest_backoff,
            schedule: schedule.into(),
        }
    }

    /// Returns the latest multiple of `period` since 1970-01-01 UTC, for [`Job::once`]. Replicas whose clocks
    /// agree get the same time. With a period of one day, that is the last midnight in UTC.
    ///
    /// The period is rounded down to whole microseconds. A period of zero returns the current time.
    pub fn due(&self, period: Duration) -> SystemTime {
        let now = self.cluster.system_time();
        let latest = Schedule::from(period).latest(now.into());
        latest.and_then(system_time).unwrap_or(now)
    }

    /// Performs one run, unless another replica already has.
    ///
    /// All replicas call this with the same `due`, the time for which the run is planned. [`Job::due`] is one
    /// way to get it.
    ///
    /// The call waits for the job's lock. If a run for `due` or a later time has succeeded, however long ago,
    /// it returns `None`. Otherwise it runs `work` under the lock, like [`LockBuilder::run`], and the cluster
    /// records the [outcome](RunOutcome) before the lock is released. The next replica retries the run unless
    /// it succeeded.
    ///
    /// | how the work ends | outcome |
    /// |---|---|
    /// | it returns `Ok` | succeeded |
    /// | it returns an error, or exceeds the [`timeout`](Job::timeout) | failed |
    /// | it returns an error or times out while the node is shutting down | interrupted |
    /// | the lock is lost, or the future is dropped | interrupted |
    ///
    /// Work that stops early, for example after [`Lease::should_finish`], must return an error, because `Ok`
    /// records the run as finished.
    ///
    /// The outcome is only recorded when the work's [last lease](Lease#threads-and-tasks) is dropped. If a
    /// lease remains 1 s after the work has succeeded, the call returns
    /// [`NotRecorded`](JobError::NotRecorded).
    ///
    /// **A run can happen twice**: if its process dies or is partitioned before the run is recorded, or if the
    /// latest record is lost while an older one survives. A run that may have finished before all replicas
    /// restarted is [skipped](Job::catch_up).
    ///
    /// If a second run would do harm, also store `due` in your database, in the same transaction as the
    /// result.
    ///
    /// # Errors
    /// Any [`JobError`]. [`NotRecorded`](JobError::NotRecorded) means that the work completed. After any
    /// other error, the run is not done.
    ///
    /// # Cancel safety
    /// Dropping the future drops the work, and the lock is released with the last lease. If the work was
    /// finished, the run may still be recorded.
    ///
    /// # Limits
    /// When the cluster first starts, and after most voters have restarted, runs wait until every member has
    /// either sent its job records or failed. A member that cannot reach the coordinator delays them by 30 s
    /// (ten times `heartbeat_timeout`).
    ///
    /// Use one key per job, not one per run. The cluster keeps the last run of each key, in at most a quarter
    /// of `max_lock_bytes`, which is about 11,000 keys by default. Beyond that, it evicts the record with the
    /// oldest `due`.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use quorate_driver as quorate;
    /// # async fn example(cluster: quorate::Cluster) -> Result<(), Box<dyn std::error::Error>> {
    /// # async fn report(lease: quorate::Lease) -> std::io::Result<u32> { Ok(0) }
    /// let job = cluster.job("jobs/nightly");
    /// let midnight = job.due(std::time::Duration::from_secs(24 * 3600));
    /// match job.once(midnight, report).await? {
    ///     Some(rows) => println!("wrote {rows} rows"),
    ///     None => println!("another replica has done it"),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn once<T, E, F>(
        self,
        due: SystemTime,
        work: impl FnOnce(Lease) -> F,
    ) -> Result<Option<T>, JobError<E>>
    where
        F: Future<Output = Result<T, E>>,
    {
        let plan = RunPlan::At(due);
        let began = self.cluster.instant();
        let run = self.open(plan)?;

        let acquired = unless(run.replaced(&self.cluster), self.acquire(began)).await;
        let (guard, state) = acquired.ok_or(JobError::Replaced)??;
        let _work = Work::new(&self.cluster.handle.shared);

        let Some(due) = self.admit(&guard, plan, &state, Duration::ZERO).await? else {
            return Ok(None);
        };

        run.begin(&guard, self.start_of(plan, &state, due));
        let describe = |_: &E| "the work returned an error".into();
        self.work(guard, work, describe).await.map(Some)
    }

    /// Starts a run whose work you manage yourself, for example because it runs in another process.
    ///
    /// Returns the guard of the job's lock and the run's planned time, or `None` if the run is skipped
    /// because it has already succeeded.
    ///
    /// Call [`LockGuard::finish_run`] after the work. If the guard is dropped instead, or the lock is lost,
    /// the run counts as interrupted. If the work never started, call [`LockGuard::release`], which records
    /// nothing. See [`Job::once`] for the guarantees.
    ///
    /// A run that is more than 5 s ahead of cluster time waits without holding the lock. That time counts
    /// towards [`wait`](Job::wait).
    ///
    /// # Errors
    /// The errors that [`Job::once`] can return before the work starts.
    ///
    /// # Cancel safety
    /// Cancel safe: dropping the future cancels the request, or releases the lock.
    pub async fn begin_run(self, plan: RunPlan) -> Result<Option<(LockGuard, SystemTime)>, JobError> {
        let run = self.open(plan)?;
        let has_ended = matches!(plan, RunPlan::Ended(_));

        // Work that has already ended still needs its record, so no later run may replace it.
        let acquired = if has_ended {
            Some(self.acquire_when_due(plan).await)
        } else {
            unless(run.replaced(&self.cluster), self.acquire_when_due(plan)).await
        };
        let Some((guard, start)) = acquired.ok_or(JobError::Replaced)?? else {
            return Ok(None);
        };

        run.begin(&guard, start);
        Ok(Some((guard, time(start.due))))
    }

    /// Checks a single run like [`RunPlan::check`]. A run that the cluster may have forgotten is reported and
    /// recorded as missed.
    async fn admit<E>(
        &self,
        guard: &LockGuard,
        plan: RunPlan,
        state: &RunState,
        waited: Duration,
    ) -> Result<Option<WallTime>, JobError<E>> {
        let check = || plan.check(state, waited, self.max_delay.unwrap_or(Duration::MAX));

        let is_skipped = matches!(check(), Err(JobError::Forgotten { .. }));
        if is_skipped {
            let due = plan.due(state.now);
            let event = ClusterEvent::runs_missed(guard.key().into(), time(due), 1);
            Reporter::of(&self.cluster).report(&event);

            // The node keeps sending a record that is not committed in time.
            let missed = Attempt::new(due, RunOutcome::Missed);
            guard.record_run(RunUpdate::Ended(missed)).await;
        }
        check()
    }

    fn start_of(&self, plan: RunPlan, state: &RunState, due: WallTime) -> RunStart {
        let has_ended = matches!(plan, RunPlan::Ended(_));
        RunStart {
            due,
            began: (!has_ended).then(|| self.cluster.instant()),
            retries: state.next_retries(due),
            kind: RunKind::Single,
        }
    }

    /// Registers a run that is about to wait for the job's lock.
    fn open(&self, plan: RunPlan) -> Result<OpenRun, LockError> {
        let times = plan.times(self.cluster.handle.shared.wall());
        let key = lock_key(&self.lock.request.key)?;
        Ok(OpenRun::new(&self.cluster, key, times))
    }

    /// Acquires the lock once the run may start. Returns `None` if the run has already succeeded.
    async fn acquire_when_due(&self, plan: RunPlan) -> Result<Option<(LockGuard, RunStart)>, JobError> {
        let cluster = &self.cluster;
        let began = cluster.instant();

        loop {
            let (guard, state) = self.acquire(began).await?;
            let checked: Result<_, JobError> =
                self.admit(&guard, plan, &state, cluster.instant() - began).await;
            if let Ok(Some(due)) = checked {
                return Ok(Some((guard, self.start_of(plan, &state, due))));
            }

            // Wait for the release, because the caller's next request may follow immediately, and has to find
            // the lock free.
            let _ = guard.release().await;
            let Err(error) = checked else {
                return Ok(None);
            };

            let pause = self.pause_after(error.retry_after(), began).ok_or(error)?;
            let slept = unless(cluster.leaving(), cluster.sleep(pause)).await;
            if slept != Some(Ok(())) {
                return Err(LockError::Closed.into());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn span_counts_from_request_when_request_has_waited() {
        let hours = |hours: u64| Duration::from_secs(hours * 3600);
        let at = |hour| SystemTime::UNIX_EPOCH + hours(hour);
        let mut state = RunState::default();
        state.finished = Some(at(10).into());
        state.now = at(13).into();
        let plan = RunPlan::UnlessWithin(hours(2));
        let check = |state: &RunState, waited| plan.check::<()>(state, waited, Duration::MAX);
        assert_eq!(check(&state, Duration::ZERO), Ok(Some(at(13).into())));
        assert_eq!(
            check(&state, hours(2)),
            Err(JobError::FailedBefore { due: at(10) })
        );
        state.succeeded = state.finished;
        assert_eq!(check(&state, hours(2)), Ok(None));
    }
}
