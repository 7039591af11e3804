//! Planned jobs, whose runs one replica does.

mod every;
mod records;
pub(crate) mod schedule;
mod turn;

use crate::cluster::Cluster;
use crate::error::{JobError, LockError, WorkError};
use crate::locking::runs::{self, OpenRun};
use crate::locking::{Lease, LockBuilder, LockGuard, lock_key};
use crate::shared::concurrent::unless;
use crate::shared::work::Work;
use quorate_core::LockError as Refusal;
use quorate_core::{Duration, Instant, LockKey, RunOutcome, RunState, WallTime};
pub use records::LastRun;
use runs::time;
use schedule::{Schedule, before, system_time};
use std::ops::RangeInclusive;
use std::pin::pin;
use std::time::SystemTime;

/// Maximum time between two attempts at a run that is not due yet. The voters' clocks can jump in the meantime.
const MAX_PAUSE: Duration = Duration::from_secs(10);

impl Cluster {
    /// Prepares a planned job: work that one of the replicas does for each planned time. The key is that of a lock, and
    /// has 1 to 255 bytes.
    ///
    /// ```no_run
    /// # async fn example(cluster: quorate_driver::Cluster) -> Result<(), Box<dyn std::error::Error>> {
    /// # async fn report(due: std::time::SystemTime, token: u64) -> std::io::Result<()> { Ok(()) }
    /// let hourly = cluster.job("reports/hourly").every(std::time::Duration::from_secs(3600));
    /// hourly.run(|due, lease| report(due, lease.token())).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn job(&self, key: impl Into<String>) -> Job {
        Job {
            cluster: self.clone(),
            lock: self.lock(key),
            max_delay: None,
            timeout: None,
            backoff: (Duration::from_secs(1), Duration::from_secs(300)),
            schedule: (),
        }
    }
}

/// A planned job, from [`Cluster::job`]. It can be cloned, and is a [handle](Cluster) that keeps the node running.
///
/// [`every`](Job::every) gives it a schedule, and [`run`](Job::run) then does all runs. [`once`](Job::once) does one run
/// whose time the caller knows.
#[derive(Clone, Debug)]
#[must_use = "no run begins until `run` or `once` is awaited"]
pub struct Job<S = ()> {
    cluster: Cluster,
    lock: LockBuilder,
    max_delay: Option<Duration>,
    timeout: Option<Duration>,
    /// The first and the longest wait after a failed attempt.
    backoff: (Duration, Duration),
    schedule: S,
}

/// The run that [`Job::begin_run`] starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RunPlan {
    /// The run that is planned for this time. It is skipped if a run for this time or a later time has finished.
    At(SystemTime),
    /// A run that is planned for the moment at which it starts, by the time of the cluster. It is skipped if a finished
    /// run was planned for at most this long before the request, or for a later time.
    UnlessWithin(Duration),
    /// The run for this time, whose work has ended under an earlier lock without a record. It is skipped as [`At`](Self::At)
    /// is. No later run replaces it, and its record has no duration.
    Ended(SystemTime),
}

impl RunPlan {
    /// Returns the times of the runs that count as this run, if it is requested at `now`.
    fn times(self, now: WallTime) -> RangeInclusive<WallTime> {
        match self {
            Self::At(due) | Self::Ended(due) => due.into()..=due.into(),
            Self::UnlessWithin(span) => before(now, span)..=now,
        }
    }

    /// Returns the `due` of the run if the run may start, and `None` if it has succeeded. The request was made the time
    /// `waited` ago.
    fn check<E>(
        self,
        state: &RunState,
        waited: Duration,
        max_delay: Duration,
    ) -> Result<Option<WallTime>, JobError<E>> {
        let (earliest, due, max_delay) = match self {
            Self::At(due) | Self::Ended(due) => (due.into(), due.into(), max_delay),
            Self::UnlessWithin(span) => {
                // The span ends at the request. Otherwise each waiter would repeat a run that takes longer than the span.
                let earliest = before(state.now, span.saturating_add(waited));
                // Whole milliseconds, so that a client in another language can name this run exactly.
                let due = WallTime::from_unix_micros(state.now.as_unix_micros() / 1000 * 1000);
                (earliest, due, Duration::MAX)
            }
        };
        match state.check(earliest, max_delay) {
            Ok(()) => Ok(Some(due)),
            Err(Refusal::RunFinished) if state.succeeded >= Some(earliest) => Ok(None),
            Err(Refusal::RunFinished) => Err(JobError::FailedBefore {
                due: time(state.finished.unwrap_or(due)),
            }),
            Err(refusal) => Err(JobError::of_run(refusal)),
        }
    }
}

impl<S> Job<S> {
    /// Sets how long after its planned time a run may still start, by the time of the cluster. With a schedule, it is at
    /// least 1 ms, and 1 hour by default. So a first deployment at noon does not do last night's run. A single run has no
    /// limit by default.
    ///
    /// The limit applies to each attempt, and does not stop running work. If another replica has to repeat a long run
    /// after a crash, choose more than the length of the work plus the `ttl`.
    pub const fn max_delay(mut self, max_delay: Duration) -> Self {
        self.max_delay = Some(max_delay);
        self
    }

    /// Sets the timeout of the work in [`run`](Job::run) and [`once`](Job::once). Work that takes longer is dropped,
    /// and the attempt counts as failed. There is no limit by default.
    pub const fn timeout(mut self, limit: Duration) -> Self {
        self.timeout = Some(limit);
        self
    }

    /// Sets the length of the lease, as [`LockBuilder::ttl`] does. If a replica dies during a run, the next one waits this long.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.lock = self.lock.ttl(ttl);
        self
    }

    /// Sets the maximum time to wait for the lock of the job, as [`LockBuilder::wait`] does. Reading the record of the
    /// job can take `message_timeout` more.
    pub fn wait(mut self, at_most: Duration) -> Self {
        self.lock = self.lock.wait(at_most);
        self
    }

    /// Sets the priority of this replica, as [`LockBuilder::priority`] does.
    pub fn priority(mut self, priority: u8) -> Self {
        self.lock = self.lock.priority(priority);
        self
    }

    /// Adds a name and a value to the lock of the job, as [`LockBuilder::metadata`] does.
    pub fn metadata(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.lock = self.lock.metadata(name, value);
        self
    }

    /// Returns the last attempt at a run of the job. `None` if the cluster knows no attempt.
    ///
    /// # Errors
    /// Those of [`Cluster::list_jobs`].
    ///
    /// # Cancel safety
    /// Cancel safe: dropping the future has no effect.
    pub async fn last_run(&self) -> Result<Option<LastRun>, LockError> {
        let key = &self.lock.request.key;
        // Each prefix of a key precedes the key.
        let prefix = key
            .char_indices()
            .last()
            .and_then(|(end, _)| LockKey::new(&key[..end]));
        Ok(self
            .cluster
            .list_runs(prefix, Some(lock_key(key)?))
            .await?
            .remove(key))
    }

    /// Removes the record of the job, so that its runs can be done again. This repairs a job after
    /// [`JobError::InFuture`]. Returns the time of the last finished run, or `None` if no run had finished.
    ///
    /// The call takes the lock of the job, so it waits for a run that is in progress. Runs that fail with
    /// [`JobError::Forgotten`] still fail afterwards.
    ///
    /// # Errors
    /// Those of [`LockBuilder::acquire`]. [`LockError::Timeout`] if the cluster has not confirmed the removal before the
    /// lease ended. The record may still be removed then.
    ///
    /// # Cancel safety
    /// If the future is dropped, the record may or may not be removed.
    pub async fn remove_run(&self) -> Result<Option<SystemTime>, LockError> {
        let (guard, state) = self.acquire(self.cluster.instant()).await?;
        if !guard.write_run(None).await {
            return Err(LockError::Timeout);
        }
        Ok(state.finished.and_then(system_time))
    }

    /// Takes the lock of the job, and reads its record. The first attempt of the caller was at `began`.
    async fn acquire(&self, began: Instant) -> Result<(LockGuard, RunState), LockError> {
        loop {
            let guard = self.lock.clone().wait(self.wait_left(began)).acquire().await?;
            let read = guard.run(pin!(guard.read_run())).await;
            let error = match read {
                Some(Ok(state)) => return Ok((guard, state)),
                // The lock was lost before the work began, so it is requested again.
                None | Some(Err(Refusal::UnknownId)) => continue,
                Some(Err(error)) => error,
            };
            drop(guard);
            let pause = self.pause_after(error.retry_after(), began).ok_or(error)?;
            self.cluster.sleep(pause).await?;
        }
    }

    /// Does the work of a run under the lock of its job, and records the outcome before the lock is released. `describe`
    /// returns the text of an error for the log.
    async fn work<T, E, F>(
        &self,
        guard: LockGuard,
        work: impl FnOnce(Lease) -> F,
        describe: impl FnOnce(&E) -> String,
    ) -> Result<T, JobError<E>>
    where
        F: Future<Output = Result<T, E>>,
    {
        let result = {
            let work = pin!(work(guard.lease()));
            match self.timeout {
                Some(limit) => self.cluster.within(limit, guard.run(work)).await.ok_or(limit),
                None => Ok(guard.run(work).await),
            }
        };
        let (text, error) = match result {
            Ok(Some(Ok(output))) => {
                return match guard.finish_run(RunOutcome::Succeeded).await {
                    Ok(()) => Ok(output),
                    Err(_) => Err(JobError::NotRecorded),
                };
            }
            Ok(Some(Err(error))) => (describe(&error), JobError::Failed(error)),
            Err(limit) if guard.is_held() => (
                format!("{}", JobError::<&str>::TimedOut(limit)),
                JobError::TimedOut(limit),
            ),
            Ok(None) | Err(_) => return Err(WorkError::Lost(guard.stop_reason()).into()),
        };
        // Work that stops early for a shutdown returns an error too.
        if !self.cluster.handle.shared.works.is_finishing()
            && let Some(run) = &mut *guard.open_run()
        {
            run.set_outcome(RunOutcome::Failed { retry: true }, text);
        }
        // The driver records the outcome when the guard is dropped, so that the caller need not wait for a quorum.
        Err(error)
    }

    fn wait_left(&self, began: Instant) -> Duration {
        match self.lock.request.wait.unwrap_or_default() {
            Duration::MAX => Duration::MAX,
            wait => wait.saturating_sub(self.cluster.instant() - began),
        }
    }

    /// Returns the time until the next attempt; `None` if an attempt cannot help, or if no time is left.
    fn pause_after(&self, retry_after: Option<Duration>, began: Instant) -> Option<Duration> {
        let left = self.wait_left(began);
        let pause = retry_after?.min(left).min(MAX_PAUSE);
        (!left.is_zero()).then_some(pause)
    }
}

impl Job {
    /// Gives the job one run for each time of a schedule: a period, or a [`Schedule`] from a cron expression. Give all
    /// replicas the same schedule.
    pub fn every(self, schedule: impl Into<Schedule>) -> Job<Schedule> {
        Job {
            cluster: self.cluster,
            lock: self.lock,
            max_delay: self.max_delay,
            timeout: self.timeout,
            backoff: self.backoff,
            schedule: schedule.into(),
        }
    }

    /// Returns the latest multiple of `period` since 1970-01-01 UTC, for [`Job::once`]. Replicas whose clocks agree get
    /// the same time. With a period of one day, that is the last midnight in UTC.
    ///
    /// A period counts in whole microseconds. A period of zero returns the present time.
    pub fn due(&self, period: Duration) -> SystemTime {
        let now = self.cluster.system_time();
        let latest = Schedule::from(period).latest(now.into());
        latest.and_then(system_time).unwrap_or(now)
    }

    /// Does one run, unless another replica has done it. All replicas call this with the same `due`: the time for which
    /// the run is planned, for example from [`Job::due`].
    ///
    /// The call waits for the lock of the job. Then it returns `None` if a run for `due` or a later time has succeeded,
    /// however long ago. Otherwise it does `work` under the lock, as [`LockBuilder::run`] does, and the cluster records
    /// the [outcome](RunOutcome) before the lock is released. The next replica repeats the run unless it has succeeded.
    ///
    /// | end of the work | outcome |
    /// |---|---|
    /// | it returns `Ok` | succeeded |
    /// | it returns an error, or exceeds the [`timeout`](Job::timeout) | failed |
    /// | the same while the node shuts down; the lock is lost; the future is dropped | interrupted |
    ///
    /// Work that stops early, for example after [`Lease::should_finish`], has to return an error.
    ///
    /// A finished run is not repeated while a process that knows of it is alive and reachable. **So a run can be done
    /// twice**: if its process dies or is cut off before the record, and if all processes that know the record have
    /// ended or are cut off. A witness keeps the records of about 50 jobs through a shutdown of all
    /// replicas, except for the last seconds before a crash. A job for which that matters also stores `due` in its database, in the transaction of its
    /// result.
    ///
    /// # Errors
    /// Any [`JobError`]. After every error except [`NotRecorded`](JobError::NotRecorded), the run is not done.
    ///
    /// # Cancel safety
    /// Dropping the future drops the work, then releases the lock. If the work was finished, the run may still be
    /// recorded.
    ///
    /// # Limits
    /// At the first start and after a restart of most voters, runs wait until each member has sent its records or has
    /// failed. They wait 30 s (ten times `heartbeat_timeout`) for a member that cannot reach the coordinator.
    ///
    /// The cluster keeps the last run of each key, in at most a quarter of `max_lock_bytes`. That is about 11,000 keys
    /// by default. Beyond that, the record with the oldest `due` is dropped. So use one key for each job, not one for
    /// each run.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(cluster: quorate_driver::Cluster) -> Result<(), Box<dyn std::error::Error>> {
    /// # async fn report(token: u64) -> std::io::Result<u32> { Ok(0) }
    /// let job = cluster.job("jobs/nightly");
    /// let midnight = job.due(std::time::Duration::from_secs(24 * 3600));
    /// match job.once(midnight, |lease| report(lease.token())).await? {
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
        let (plan, began) = (RunPlan::At(due), self.cluster.instant());
        let run = self.open(plan)?;
        let acquired = unless(run.replaced(&self.cluster), self.acquire(began)).await;
        let (guard, state) = acquired.ok_or(JobError::Replaced)??;
        let _work = Work::new(&self.cluster.handle.shared);
        let Some(due) = plan.check(&state, Duration::ZERO, self.max_delay.unwrap_or(Duration::MAX))? else {
            return Ok(None);
        };
        run.begin(&guard, due, Some(self.cluster.instant()), 1);
        let describe = |_: &E| "the work has returned an error".into();
        self.work(guard, work, describe).await.map(Some)
    }

    /// Starts a run whose work is not a future of this process. Returns the guard of the job's lock, and the time for
    /// which the run is planned; `None` if the run is skipped, because it has succeeded.
    ///
    /// Call [`LockGuard::finish_run`] after the work. If the guard is dropped instead, or its lock is lost, the run is
    /// interrupted. [`LockGuard::release`] records nothing, for work that has not started. [`Job::once`] describes the
    /// guarantees.
    ///
    /// A run that is more than 5 s ahead of the time of the cluster waits without the lock. That time counts towards
    /// [`wait`](Job::wait).
    ///
    /// # Errors
    /// The errors of [`Job::once`] after which the work has not started.
    ///
    /// # Cancel safety
    /// Cancel safe: dropping the future cancels the request, or releases the lock.
    pub async fn begin_run(self, plan: RunPlan) -> Result<Option<(LockGuard, SystemTime)>, JobError> {
        let (run, has_ended) = (self.open(plan)?, matches!(plan, RunPlan::Ended(_)));
        let acquired = match has_ended {
            true => Some(self.acquire_when_due(plan).await),
            false => unless(run.replaced(&self.cluster), self.acquire_when_due(plan)).await,
        };
        let Some((guard, due)) = acquired.ok_or(JobError::Replaced)?? else {
            return Ok(None);
        };
        run.begin(&guard, due, (!has_ended).then(|| self.cluster.instant()), 1);
        Ok(Some((guard, time(due))))
    }

    fn open(&self, plan: RunPlan) -> Result<OpenRun, LockError> {
        let times = plan.times(self.cluster.handle.shared.wall());
        Ok(OpenRun::new(
            &self.cluster,
            lock_key(&self.lock.request.key)?,
            times,
        ))
    }

    /// Takes the lock when the run may start, and returns the `due` of the run. `None` if the run has succeeded.
    async fn acquire_when_due(&self, plan: RunPlan) -> Result<Option<(LockGuard, WallTime)>, JobError> {
        let (cluster, began) = (&self.cluster, self.cluster.instant());
        loop {
            let (guard, state) = self.acquire(began).await?;
            let max_delay = self.max_delay.unwrap_or(Duration::MAX);
            let refusal = match plan.check(&state, cluster.instant() - began, max_delay) {
                Ok(Some(due)) => return Ok(Some((guard, due))),
                refusal => refusal,
            };
            // The caller may start the next request at once, and that request has to find the lock free.
            let _ = guard.release().await;
            let Err(error) = refusal else {
                return Ok(None);
            };
            let pause = self.pause_after(error.retry_after(), began).ok_or(error)?;
            if unless(cluster.leaving(), cluster.sleep(pause)).await != Some(Ok(())) {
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
