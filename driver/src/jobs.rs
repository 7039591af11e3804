//! Scheduled jobs. Each run of a job is performed by one replica, under the job's lock.
//!
//! The holder of that lock reads the job's [`record`], lets [`step`] decide, and writes the record back. The loop
//! in [`every`] and the calls in [`once`] only carry out those decisions.

mod attempt;
mod every;
mod inbox;
#[cfg(feature = "simulation")]
pub(crate) mod lab;
mod last_run;
mod log;
mod once;
mod open_runs;
mod record;
mod run_now;
mod schedule;
mod step;

use crate::cluster::Cluster;
use crate::command::{Command, LockCommand};
use crate::error::LockError;
use crate::locking::{LockBuilder, LockGuard, lock_key};
use crate::time::system_time;
pub use attempt::RunGuard;
pub(crate) use inbox::{Request, wake_loops};
pub use last_run::LastRun;
pub(crate) use last_run::last_run_in;
pub use once::RunPlan;
use open_runs::Reporter;
pub(crate) use open_runs::blocked_jobs;
use quorate_core::LockError as Refusal;
use quorate_core::internal::{Backoff, RunQuery, RunState};
use quorate_core::{Duration, Instant, LockId, LockMode};
use record::Record;
pub use record::RunOutcome;
pub use run_now::RunNowError;
pub use schedule::{Schedule, ScheduleError};
use std::pin::pin;
use std::time::SystemTime;
use step::{Event, Settings, View, step};

/// Maximum time between two attempts at a run that is not due yet. The voters' clocks can jump in the
/// meantime.
const MAX_PAUSE: Duration = Duration::from_secs(10);
/// The longest time for which a holder waits until the witness has its job's record.
const WITNESS_WAIT: Duration = Duration::from_secs(5);

impl Cluster {
    /// Returns whether the jobs' records outlast this process in a witness.
    fn stores_runs(&self) -> bool {
        self.config().locks.mode() == LockMode::Witness && !self.is_in_one_process()
    }

    /// Waits until the witness has the record that was written under this lock. Cancel safe.
    async fn await_stored(&self, lock: LockId) {
        // A witness that is unavailable must not stop the jobs.
        self.timeout(WITNESS_WAIT, self.read_run(RunQuery::Stored(lock)))
            .await;
    }

    /// Reads a job's record. Cancel safe.
    async fn read_run(&self, query: RunQuery) -> Result<RunState, Refusal> {
        let read = self.call(|slot| Command::Lock(LockCommand::ReadRun(query, slot)));
        read.await.unwrap_or(Err(Refusal::Leaving))
    }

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

/// A job's record, as this node has read it.
#[derive(Clone, Debug)]
struct Reading {
    record: Record,
    view: View,
    /// When it arrived.
    at: Instant,
}

impl Reading {
    fn new(state: &RunState, at: Instant) -> Self {
        Self {
            record: Record::decode(&state.record),
            view: View {
                now: state.now,
                forgotten: state.forgotten,
                began: state.began,
            },
            at,
        }
    }
}

impl<S> Job<S> {
    /// Sets how long after its planned time a run may still start, in cluster time.
    ///
    /// With a schedule, the limit must be at least 1 ms, and defaults to 1 hour. A single run has no limit by
    /// default.
    ///
    /// The retries of a scheduled run go on for this long after its first error, or after its latest interruption.
    /// So even a run that takes hours is taken over. The limit does not stop work that is already running.
    pub const fn max_delay(mut self, max_delay: Duration) -> Self {
        self.max_delay = Some(max_delay);
        self
    }

    /// Declares that the job is safe to repeat, so that it performs its latest run whenever the cluster has no
    /// record of it.
    ///
    /// By default, a new job begins with its next run. And a run that may have finished before the cluster lost
    /// its record is skipped and counts as missed, on which [`once`](Job::once) fails with
    /// [`JobError::Forgotten`](crate::JobError::Forgotten). That applies if no later run has finished, and the run
    /// was due:
    ///
    /// - before the cluster started, unless it has a witness. A first deployment looks the same as a restart.
    /// - no later than a run that the witness or the cluster has had no room for.
    ///
    /// A node that is [alone](crate::Locks::alone) and the nodes of `start_test_nodes` always catch up.
    pub const fn catch_up(mut self) -> Self {
        self.catches_up = true;
        self
    }

    /// Sets a timeout for the work in [`run`](Job::run) and [`once`](Job::once). There is none by default.
    ///
    /// Work that takes longer is dropped, and the attempt is immediately reported as failed. No replica
    /// retries until the attempt's last [`Lease`](crate::Lease) is dropped, so [move the lease](crate::Lease#threads-and-tasks)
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
        let query = RunQuery::Key(lock_key(&self.lock.request.key)?);
        let state = self.cluster.read_run(query).await?;
        Ok(last_run_in(&state.record))
    }

    /// Removes the job's record, so that its runs can be performed again. Returns the planned time of the
    /// last finished run, or `None` if no run had finished.
    ///
    /// Use this to repair a job after [`InFuture`](crate::JobError::InFuture) or
    /// [`Forgotten`](crate::JobError::Forgotten). The call acquires the
    /// job's lock, so it waits for a run in progress.
    ///
    /// # Errors
    /// The errors of [`LockBuilder::acquire`], and [`LockError::Timeout`] if the cluster does not confirm the
    /// removal before the lease expires. The record may still be removed in that case.
    ///
    /// # Cancel safety
    /// If the future is dropped, the record may or may not be removed.
    pub async fn remove_run(&self) -> Result<Option<SystemTime>, LockError> {
        let (guard, Reading { record, view, .. }) = self.acquire(self.cluster.instant()).await?;
        if let Some(removed) = step(&record, self.settings(Duration::MAX), view, Event::Remove).record {
            let is_confirmed = guard.write_run(removed.encode()).await;
            if !is_confirmed {
                return Err(LockError::Timeout);
            }
        }
        Ok(record.finished.and_then(system_time))
    }

    /// Returns the settings for [`step`], given the default for `max_delay`.
    fn settings(&self, max_delay: Duration) -> Settings {
        Settings {
            max_delay: self.max_delay.unwrap_or(max_delay),
            backoff: Backoff::new(self.first_backoff, self.longest_backoff),
            catches_up: self.catches_up || self.cluster.is_in_one_process(),
        }
    }

    fn reporter(&self) -> Result<Reporter, LockError> {
        Ok(Reporter::new(&self.cluster, lock_key(&self.lock.request.key)?))
    }

    /// Acquires the job's lock, and reads its record. `began` is the time of the caller's first attempt.
    async fn acquire(&self, began: Instant) -> Result<(LockGuard, Reading), LockError> {
        loop {
            let guard = match self.wait_left(began) {
                Duration::MAX => self.cluster.stand_by(self.lock.clone()).await?,
                wait => self.lock.clone().wait(wait).acquire().await?,
            };

            let read = self.cluster.read_run(RunQuery::Held(guard.id()));
            let read = guard.run(pin!(read)).await;
            let error = match read {
                Some(Ok(state)) => return Ok((guard, Reading::new(&state, self.cluster.instant()))),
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
}
