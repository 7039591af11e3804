//! Single runs, whose times the caller chooses.

use super::open_runs::OpenRun;
use super::step::{Action, Event, Start, Timetable as _, step};
use super::{Job, Reading, RunGuard, Schedule};
use crate::concurrent::unless;
use crate::error::{JobError, LockError};
use crate::lease::Lease;
use crate::locking::LockGuard;
use crate::shared::work::Work;
use crate::time::{before, reported, system_time};
use quorate_core::{Duration, WallTime};
use std::ops::RangeInclusive;
use std::time::SystemTime;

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

impl RunPlan {
    /// Returns the times of the runs that count as this run, which is planned for the last of them. `waited` is
    /// the time since the request.
    fn times(self, now: WallTime, waited: Duration) -> RangeInclusive<WallTime> {
        match self {
            Self::At(due) | Self::Ended(due) => due.into()..=due.into(),
            Self::UnlessWithin(span) => {
                // Round down to milliseconds, so that a client in another language can name this run exactly.
                let due = WallTime::from_unix_micros(now.as_unix_micros() / 1000 * 1000);

                // Count back from the request. Otherwise every waiter would repeat a run that takes longer than
                // the span.
                before(now, span.saturating_add(waited))..=due
            }
        }
    }
}

impl Job {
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
    /// it returns `None`. Otherwise it runs `work` under the lock, like
    /// [`LockBuilder::run`](crate::LockBuilder::run), and the cluster records the [outcome](super::RunOutcome)
    /// before the lock is released. The next replica retries the run unless it succeeded.
    ///
    /// | how the work ends | outcome |
    /// |---|---|
    /// | it returns `Ok` | succeeded |
    /// | it returns an error, or exceeds the [`timeout`](Job::timeout) | failed |
    /// | it returns anything after it was told to finish | interrupted |
    /// | it returns an error or times out while the node is shutting down | interrupted |
    /// | the lock is lost, or the future is dropped | interrupted |
    ///
    /// Work *was told to finish* once [`Lease::should_finish`] has returned `true`, [`Lease::finish_requested`] has
    /// completed, or [`Lease::check`] has failed. If it then returns `Ok`, the call fails with
    /// [`WorkError::Lost`](crate::WorkError::Lost), and the run is repeated even if it was complete. Work that stops
    /// early for a reason of its own, such as a signal, must return an error.
    ///
    /// A success is recorded at once, so wait for the work's threads before you return `Ok`. If a
    /// [lease](Lease#threads-and-tasks) remains, only the release waits for it, and the call for at most 1 s. Any
    /// other outcome is recorded with the release.
    ///
    /// If this node is the only voter, the call waits up to 5 s until the witness has a success, so that the process
    /// can exit right after it.
    ///
    /// **A run can happen twice** if its process dies or is partitioned before the run is recorded. A run that may
    /// have finished before all replicas restarted is [skipped](Job::catch_up).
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
    /// of `max_lock_bytes`, which is about 10,000 keys by default. Beyond that, it evicts the record with the
    /// oldest finished run.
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
        let open = self.open(plan)?;

        let acquired = unless(open.replaced(&self.cluster), self.acquire(began)).await;
        let (guard, reading) = acquired.ok_or(JobError::Replaced)??;
        let _work = Work::new(&self.cluster.handle.shared);

        let decision = self.decide(&guard, &open, plan, &reading, Duration::ZERO).await;
        let Some(start) = decision.map_err(JobError::widen)? else {
            return Ok(None);
        };

        let run = RunGuard::new(guard, open, start, Some(reading), self.settings(Duration::MAX))
            .single(&self.cluster);
        let describe = |_: &E| "the work returned an error".into();
        run.perform(&self.cluster, self.timeout, work, describe)
            .await
            .map(Some)
    }

    /// Starts a run whose work you manage yourself, for example because it runs in another process.
    ///
    /// Returns the guard of the job's lock and the run's planned time, or `None` if the run is skipped
    /// because it has already succeeded.
    ///
    /// Call [`RunGuard::finish_run`] after the work. If the guard is dropped instead, or the lock is lost,
    /// the run counts as interrupted. If the work never started, call [`RunGuard::release`], which records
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
    pub async fn begin_run(mut self, plan: RunPlan) -> Result<Option<(RunGuard, SystemTime)>, JobError> {
        let open = self.open(plan)?;
        let has_ended = matches!(plan, RunPlan::Ended(_));

        // Work that has already ended needs its record, even after a restart, and even if a later run is waiting.
        let acquired = if has_ended {
            self.catches_up = true;
            Some(self.acquire_when_due(&open, plan).await)
        } else {
            unless(open.replaced(&self.cluster), self.acquire_when_due(&open, plan)).await
        };
        let Some((guard, reading, start)) = acquired.ok_or(JobError::Replaced)?? else {
            return Ok(None);
        };

        let run = RunGuard::new(guard, open, start, Some(reading), self.settings(Duration::MAX))
            .single(&self.cluster);
        if has_ended {
            run.on_work_done_before();
        } else {
            run.on_work_started();
        }
        Ok(Some((run, reported(start.due))))
    }

    /// Registers a run that is about to wait for the job's lock.
    fn open(&self, plan: RunPlan) -> Result<OpenRun, LockError> {
        let times = plan.times(self.cluster.handle.shared.wall(), Duration::ZERO);
        Ok(OpenRun::new(self.reporter()?, times))
    }

    /// Returns the attempt that may start, or `None` if the run has already succeeded.
    async fn decide(
        &self,
        guard: &LockGuard,
        open: &OpenRun,
        plan: RunPlan,
        reading: &Reading,
        waited: Duration,
    ) -> Result<Option<Start>, JobError> {
        let (earliest, due) = plan.times(reading.view.now, waited).into_inner();
        let event = Event::Once { earliest, due };
        let step = step(&reading.record, self.settings(Duration::MAX), reading.view, event);

        open.reporter().notify(&step.notices);
        if let Some(record) = step.record {
            // The node keeps sending a record that is not committed in time.
            guard.record_run(record.encode()).await;
        }

        match step.action {
            Action::Nothing => Ok(None),
            Action::Start(start) => Ok(Some(start)),
            Action::Refuse(error) => Err(error),
        }
    }

    /// Acquires the lock once the run may start. Returns `None` if the run has already succeeded.
    async fn acquire_when_due(
        &self,
        open: &OpenRun,
        plan: RunPlan,
    ) -> Result<Option<(LockGuard, Reading, Start)>, JobError> {
        let cluster = &self.cluster;
        let began = cluster.instant();

        loop {
            let (guard, reading) = self.acquire(began).await?;
            let decision = self
                .decide(&guard, open, plan, &reading, cluster.instant() - began)
                .await;
            if let Ok(Some(start)) = decision {
                return Ok(Some((guard, reading, start)));
            }

            // Wait for the release, because the caller's next request may follow immediately, and has to find
            // the lock free.
            let _ = guard.release().await;
            let Err(error) = decision else {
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
        let at = |hour: u64| WallTime::from_unix_micros(hour * 3_600_000_000);
        let plan = RunPlan::UnlessWithin(Duration::from_hours(2));
        assert_eq!(plan.times(at(13), Duration::ZERO), at(11)..=at(13));
        assert_eq!(plan.times(at(13), Duration::from_hours(2)), at(9)..=at(13));
    }
}
