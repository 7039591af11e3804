//! Planned jobs that one replica runs.

use super::{Lease, LockGuard};
use crate::cluster::Cluster;
use crate::cluster::shared::Command;
use crate::cluster::work::Work;
use crate::driver::LockCommand;
use crate::error::{AcquireError, OnceError};
use crate::schedule::{system_time, wall_time};
use alloc::collections::BTreeMap;
use alloc::string::String;
use core::pin::pin;
use quorate_core::{Duration, LockError, LockKey, WallTime};
use std::time::SystemTime;

/// Returns the time since the last multiple of `period`.
fn since_last(since_epoch: Duration, period: Duration) -> Duration {
    let rest = since_epoch.as_nanos().checked_rem(period.as_nanos()).unwrap_or(0);
    // The rest is below the time since 1970, so its seconds fit.
    Duration::new((rest / 1_000_000_000) as u64, (rest % 1_000_000_000) as u32)
}

/// Does a run under the lock of its job, and records the run before the lock is released.
pub(super) async fn run_job<T, E, F>(
    guard: LockGuard,
    due: WallTime,
    work: impl FnOnce(Lease) -> F,
) -> Result<T, OnceError<E>>
where
    F: Future<Output = Result<T, E>>,
{
    let result = {
        let work = pin!(work(guard.lease()));
        guard.run(work).await
    };
    match result {
        Some(Ok(output)) => match guard.write_run(Some(due)).await {
            true => Ok(output),
            false => Err(OnceError::NotRecorded),
        },
        Some(Err(error)) => Err(OnceError::Failed(error)),
        None => Err(OnceError::Lost(guard.stop_reason())),
    }
}

impl Cluster {
    /// Returns the wall clock of this node. Unlike [`SystemTime::now`], it is the simulated clock in the simulator. It
    /// follows a jump of the system's clock when the node runs next, usually within a second.
    pub fn system_time(&self) -> SystemTime {
        system_time(self.handle.shared.wall()).unwrap_or(SystemTime::UNIX_EPOCH)
    }

    /// Returns the latest multiple of `period` since 1970-01-01 UTC, for [`Cluster::once`]. Replicas whose clocks agree
    /// get the same time. With a period of one day, that is the last midnight in UTC.
    ///
    /// A period of zero returns the present time.
    pub fn due(&self, period: Duration) -> SystemTime {
        let now = self.system_time();
        let since = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        now - since_last(since, period)
    }

    /// Does one run of a planned job, unless another replica has done it. All replicas call this, with the same `key`
    /// and the same `due`: the time for which the run is planned, for example from [`Cluster::due`].
    /// [`Cluster::every`] is the loop that does all runs of a schedule.
    ///
    /// The call waits for the lock `key`. Then it returns `None` if a run for `due` or a later time has finished,
    /// however long ago. Otherwise it does `work` under the lock, as [`Cluster::with_lock`] does, and the cluster
    /// records `due` before the lock is released. If this process dies, or `work` returns an error, nothing is
    /// recorded, and the next replica does the run. A run begins however late it is; [`Cluster::once_within`] sets a
    /// limit.
    ///
    /// Work that stops early, for example after [`Lease::should_finish`], has to return an error.
    ///
    /// A finished run is not repeated while a process that knows of it is alive and reachable. **So a run can be done
    /// twice**: if its process dies or is cut off before the record, and if all processes that know the record have
    /// ended or are cut off. A job for which that matters also stores `due` in its database, in the transaction of its
    /// result.
    ///
    /// # Errors
    /// - [`OnceError::NotAcquired`] if the work has not begun. Besides the errors of
    ///   [`LockBuilder::acquire`](crate::LockBuilder::acquire), it can contain:
    ///   - [`LockError::RunTooEarly`] if `due` is more than 5 s after the time of the cluster, which is the median of
    ///     the voters' wall clocks;
    ///   - [`LockError::RunInFuture`] if the recorded run is that far ahead. [`Cluster::remove_run`] removes the
    ///     record;
    ///   - [`LockError::RunForgotten`] if the record of this run may have been dropped for lack of room.
    /// - [`OnceError::Lost`] if the lock was lost before the work was finished. Another replica can do the run.
    /// - [`OnceError::Failed`] if the work returned an error. Another replica can do the run.
    /// - [`OnceError::NotRecorded`] if the work is done, but the lease ended before the cluster had recorded it.
    ///
    /// # Cancel safety
    /// Dropping the future drops the work, then releases the lock. If the work was finished, the run may still be
    /// recorded.
    ///
    /// # Limits
    /// The wait for the lock has no time limit, even without a quorum. The lease has the length `lock_ttl` of the
    /// settings. At the first start and after a restart of most voters, runs also wait until each member has sent its
    /// records or has failed. They wait 30 s (ten times `heartbeat_timeout`) for a member that cannot reach the coordinator.
    ///
    /// The cluster keeps the last run of each key, in at most a quarter of `max_lock_bytes`. That is about 13,000 keys
    /// by default. Beyond that, the record with the oldest `due` is dropped. So use one key for each job, not one for
    /// each run.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(cluster: quorate_driver::Cluster) -> Result<(), Box<dyn std::error::Error>> {
    /// # async fn report(token: u64) -> std::io::Result<u32> { Ok(0) }
    /// use std::time::Duration;
    ///
    /// let midnight = cluster.due(Duration::from_secs(24 * 3600));
    /// let rows = cluster
    ///     .once("jobs/nightly", midnight, |lease| async move { report(lease.token()).await })
    ///     .await?;
    /// match rows {
    ///     Some(rows) => println!("wrote {rows} rows"),
    ///     None => println!("another replica has done it"),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn once<T, E, F>(
        &self,
        key: impl Into<String>,
        due: SystemTime,
        work: impl FnOnce(Lease) -> F,
    ) -> Result<Option<T>, OnceError<E>>
    where
        F: Future<Output = Result<T, E>>,
    {
        self.once_within(key, due, Duration::MAX, work).await
    }

    /// Does one run of a planned job as [`Cluster::once`] does, but only if it can begin at most `max_delay` after
    /// `due`. The time of the cluster counts, when this replica gets the lock.
    ///
    /// # Errors
    /// Those of [`Cluster::once`], and [`LockError::RunTooLate`]. A run that has finished returns `None` at any time.
    ///
    /// # Cancel safety
    /// The same as for [`Cluster::once`].
    pub async fn once_within<T, E, F>(
        &self,
        key: impl Into<String>,
        due: SystemTime,
        max_delay: Duration,
        work: impl FnOnce(Lease) -> F,
    ) -> Result<Option<T>, OnceError<E>>
    where
        F: Future<Output = Result<T, E>>,
    {
        let due = wall_time(due);
        let begun = Work::begin_or_continue(&self.handle.shared, self.lock(key).acquire_job()).await;
        let (_work, locked) = begun.map_err(AcquireError::from)?;
        let (guard, state) = locked?;
        match state.check(due, max_delay) {
            Ok(()) => {}
            Err(LockError::RunFinished) => return Ok(None),
            Err(error) => return Err(AcquireError::from(error).into()),
        }
        run_job(guard, due, work).await.map(Some)
    }

    /// Removes the record of a job, so that its runs can be done again. This repairs a job after
    /// [`LockError::RunInFuture`]. Returns the `due` of the removed record, or `None` if the job had no record.
    ///
    /// Runs that fail with [`LockError::RunForgotten`] still fail afterwards.
    ///
    /// The call takes the lock `key`, so it waits for a run that is in progress.
    ///
    /// # Errors
    /// Those of [`LockBuilder::acquire`](crate::LockBuilder::acquire). [`LockError::Timeout`] if the cluster has not
    /// confirmed the removal before the lease ended. The record may still be removed then.
    ///
    /// # Cancel safety
    /// If the future is dropped, the record may or may not be removed.
    ///
    /// # Limits
    /// The wait for the lock has no time limit, even without a quorum.
    pub async fn remove_run(&self, key: impl Into<String>) -> Result<Option<SystemTime>, AcquireError> {
        self.lock(key).remove_run().await
    }

    /// Returns the key of each job of [`Cluster::every`] and [`Cluster::once`], with the time for which its last
    /// finished run was planned. Every node that may take locks gets the same list, also if it runs no job.
    ///
    /// A job is missing if none of its runs has finished, or if its record was removed or lost, see [`Cluster::once`].
    /// During a change of coordinator, the list can lack the newest runs. [`Cluster::lock_info`] shows a run in progress.
    ///
    /// # Errors
    /// - [`LockError::Timeout`] if the group does not answer in time. A new group answers only when each member has
    ///   sent its records or has failed.
    /// - [`LockError::NotConfigured`] or [`LockError::Observer`] if this node may not take locks.
    /// - [`LockError::TooManyRequests`] if this node already has 1,024 open lists and revocations.
    /// - [`LockError::Leaving`] if the node is leaving or has left the cluster.
    ///
    /// # Cancel safety
    /// Cancel safe: dropping the future has no effect.
    ///
    /// # Limits
    /// The list arrives in pages of 3 to 80 jobs, each from its own moment. A page takes at most `message_timeout`.
    pub async fn last_runs(&self) -> Result<BTreeMap<String, SystemTime>, LockError> {
        let mut runs = BTreeMap::new();
        let mut after = None;
        loop {
            let list = |slot| Command::Lock(LockCommand::ListRuns(after.clone(), slot));
            let page = self.call(list).await??;
            let last = page.last().map(|(key, _)| key.clone());
            // The list ends with an empty page, or when a broken leader repeats a page.
            if last <= after {
                return Ok(runs);
            }
            after = last;
            let convert = |(key, due): (LockKey, _)| Some((String::from(&*key), system_time(due)?));
            runs.extend(page.into_iter().filter_map(convert));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_multiple_of_period_is_found() {
        let since = |since, period| since_last(Duration::from_millis(since), Duration::from_millis(period));
        assert_eq!(since(90_500, 60_000), Duration::from_millis(30_500));
        assert_eq!(since(60_000, 60_000), Duration::ZERO);
        assert_eq!(since(60_000, 0), Duration::ZERO);
    }
}
