//! One attempt at a run, under the job's lock. It reports and records its end, however it ends.

use super::Reading;
use super::open_runs::{OpenRun, Reporter};
use super::record::{Ending, Record, RunOutcome};
use super::step::{Event, Settings, Start, step};
use crate::cluster::Cluster;
use crate::error::{JobError, LockError, WorkError};
use crate::failures::attempt::bounded;
use crate::lease::{AttachedRun, Lease, RECALL_WAIT};
use crate::locking::LockGuard;
use crate::sync::{Mutex, lock};
use crate::time::{later, reported};
use quorate_core::internal::RunRecord;
use quorate_core::{ClusterEvent, Duration, Instant, LockId, LostReason};
use std::fmt::Display;
use std::mem;
use std::ops::Deref;
use std::pin::pin;
use std::sync::Arc;

/// The lock of a job's run, from [`Job::begin_run`](crate::Job::begin_run).
///
/// Call [`finish_run`](Self::finish_run) after the work. If the guard is dropped instead, or the lock is lost, the
/// run counts as interrupted. The guard dereferences to [`LockGuard`].
#[derive(Debug)]
#[must_use = "the run counts as interrupted when its guard is dropped"]
pub struct RunGuard {
    guard: LockGuard,
    attempt: Arc<Attempt>,
    /// Set if the caller's process may end with this run, and only a witness could then keep its record.
    witnessed_by: Option<Cluster>,
}

/// An attempt. Its lock has it too, so that the driver can record its end if the guard is dropped or the lock is
/// lost.
#[derive(Debug)]
struct Attempt {
    reporter: Reporter,
    settings: Settings,
    progress: Mutex<Progress>,
}

#[derive(Debug)]
struct Progress {
    /// `None` once the lock has ended.
    open: Option<OpenRun>,
    /// The job's record with this attempt's writes. `None` for an extra run, which is not recorded.
    reading: Option<Reading>,
    /// How the attempt ends, unless something else happens.
    ending: Ending,
    /// Why the work has failed, in full.
    error: String,
    work: WorkState,
    /// Whether the outcome has yet to be reported.
    must_report: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WorkState {
    NotStarted,
    StartedAt(Instant),
    /// The work was done under an earlier lock.
    DoneBefore,
}

impl RunGuard {
    /// Ties an attempt to the job's lock. It counts as interrupted until it gets another outcome.
    pub(super) fn new(
        guard: LockGuard,
        open: OpenRun,
        start: Start,
        reading: Option<Reading>,
        settings: Settings,
    ) -> Self {
        let reporter = open.reporter().clone();
        open.begin(start.due);

        let progress = Progress {
            open: Some(open),
            reading,
            ending: Ending {
                host: reporter.host().into(),
                ..Ending::new(start.due, RunOutcome::Interrupted, start.number)
            },
            error: "the work failed".into(),
            work: WorkState::NotStarted,
            must_report: false,
        };
        let attempt = Arc::new(Attempt {
            reporter,
            settings,
            progress: Mutex::new(progress),
        });

        guard.attach_run(Some(Arc::<Attempt>::clone(&attempt)));
        Self {
            guard,
            attempt,
            witnessed_by: None,
        }
    }

    /// Marks a run that is not part of a loop.
    pub(super) fn single(mut self, cluster: &Cluster) -> Self {
        self.witnessed_by = cluster.stores_runs().then(|| cluster.clone());
        self
    }

    pub(super) fn on_work_started(&self) {
        self.attempt
            .set_work(WorkState::StartedAt(self.attempt.reporter.now()));
    }

    pub(super) fn on_work_done_before(&self) {
        self.attempt.set_work(WorkState::DoneBefore);
    }

    /// Says why the run has failed. If [`finish_run`](Self::finish_run) then reports a failure, this text is logged
    /// and recorded with it.
    pub fn set_run_error(&self, error: impl Display) {
        let text = bounded(error.to_string());
        lock(&self.attempt.progress).error = text;
    }

    /// Records the outcome of the run, and then releases the lock.
    ///
    /// If [leases](Lease#threads-and-tasks) remain, they end, and the outcome is recorded without waiting for
    /// them. Only the release waits, as after [`LockGuard::release`].
    ///
    /// # Errors
    /// - [`WorkError::Lost`] if another holder may already have had the lock.
    /// - [`JobError::NotRecorded`] if the cluster did not commit the record before the lease expired.
    ///
    /// In both cases, this node keeps sending the record. Another replica may repeat the run before the record
    /// arrives.
    ///
    /// # Cancel safety
    /// If the future is dropped, the lock is released, and the outcome may or may not be recorded.
    ///
    /// # Limits
    /// Without a quorum, the call returns when the lease ends. If this node is the only voter, the call also waits
    /// up to 5 s until the witness has a finished run, so that the process can exit right after it.
    pub async fn finish_run(self, outcome: RunOutcome) -> Result<(), JobError> {
        self.leave_to_expire();
        self.record(outcome).await
    }

    /// Like [`finish_run`](Self::finish_run), but the lock is renewed for the leases that remain.
    async fn record(self, outcome: RunOutcome) -> Result<(), JobError> {
        let Self {
            guard,
            attempt,
            witnessed_by,
        } = self;
        guard.attach_run(None);

        attempt.set_outcome(outcome);
        let Some(record) = attempt.end(Event::End) else {
            return Ok(guard.release_after_work().await.map_err(WorkError::Lost)?);
        };

        // Record the outcome even if the lock was lost, and only report the loss afterwards.
        let held = guard.hold.begin_release();
        let is_recorded = match witnessed_by {
            Some(cluster) if outcome.is_final() => {
                let stored = await_second_copy(&cluster, guard.id());
                guard.write_run_and(record, stored).await
            }
            _ => guard.write_run(record).await,
        };

        held.map_err(WorkError::Lost)?;
        if !is_recorded {
            return Err(JobError::NotRecorded);
        }
        Ok(())
    }

    /// Releases the lock like [`LockGuard::release`], and records nothing. Use this if the work never started.
    ///
    /// # Errors
    /// The same as for [`LockGuard::release`].
    ///
    /// # Cancel safety
    /// The lock is released even if the future is dropped.
    pub async fn release(self) -> Result<(), LockError> {
        let Self { guard, attempt, .. } = self;
        guard.attach_run(None);
        lock(&attempt.progress).must_report = false;
        drop(attempt);

        guard.release().await
    }

    /// Does the work, and records its outcome before the lock is released. `describe` formats an error for the
    /// log. Dropping the future drops the work.
    pub(super) async fn perform<T, E, F>(
        self,
        cluster: &Cluster,
        timeout: Option<Duration>,
        work: impl FnOnce(Lease) -> F,
        describe: impl FnOnce(&E) -> String,
    ) -> Result<T, JobError<E>>
    where
        F: Future<Output = Result<T, E>>,
    {
        self.on_work_started();

        // The outer `None` is a timeout, and the inner one a lost lock.
        let output = {
            let work = pin!(work(self.lease()));
            match timeout {
                Some(limit) => cluster.timeout(limit, self.run(work)).await,
                None => Some(self.run(work).await),
            }
        };

        // Work that was told to finish may have stopped halfway, whatever it returns.
        let was_told_to_finish = self.was_told_to_finish();

        let (text, error) = match (output, timeout) {
            (Some(Some(Ok(_))), _) if was_told_to_finish => {
                let reason = if self.is_held() {
                    LostReason::Leaving
                } else {
                    self.stop_reason()
                };
                return Err(WorkError::Lost(reason).into());
            }
            (Some(Some(Ok(value))), _) => {
                let lease = self.view();
                let is_recorded = self.record(RunOutcome::Succeeded).await.is_ok();

                // The caller's next request should find the lock free.
                if lease.awaits_loans() {
                    let until = lease.recalled_at() + RECALL_WAIT;
                    cluster
                        .timeout(until.saturating_since(cluster.instant()), lease.loans_settled())
                        .await;
                }
                return if is_recorded {
                    Ok(value)
                } else {
                    Err(JobError::NotRecorded)
                };
            }
            (Some(Some(Err(error))), _) => (describe(&error), JobError::Failed(error)),
            // `E` need not implement `Display`, so format the same error with a type that does.
            (None, Some(limit)) if self.is_held() => (
                JobError::<&str>::TimedOut(limit).to_string(),
                JobError::TimedOut(limit),
            ),
            (Some(None) | None, _) => return Err(WorkError::Lost(self.stop_reason()).into()),
        };

        // A shutdown also makes work fail that has not asked, for example by closing the cluster's handles.
        if !was_told_to_finish && !cluster.handle.shared.works.is_finishing() {
            lock(&self.attempt.progress).error = text;
            self.attempt.set_outcome(RunOutcome::Failed { retry: true });
        }

        // The driver records the outcome with the release, so the caller does not wait for a quorum.
        Err(error)
    }
}

/// Waits until the witness has the record that was committed under this lock, unless another voter has it.
async fn await_second_copy(cluster: &Cluster, lock: LockId) {
    let status = cluster.status().await;
    let is_only_voter = status.is_ok_and(|status| status.consensus.voters == [status.consensus.raft_id]);
    if is_only_voter {
        cluster.await_stored(lock).await;
    }
}

impl Deref for RunGuard {
    type Target = LockGuard;

    fn deref(&self) -> &LockGuard {
        &self.guard
    }
}

impl Attempt {
    fn set_work(&self, work: WorkState) {
        let mut progress = lock(&self.progress);
        progress.work = work;
        progress.must_report = true;
    }

    /// The work of an attempt that was reported as interrupted can still succeed or fail.
    fn set_outcome(&self, outcome: RunOutcome) {
        let mut progress = lock(&self.progress);
        progress.must_report |= outcome != progress.ending.outcome;
        progress.ending.outcome = outcome;
    }

    fn took(&self, progress: &Progress) -> Option<Duration> {
        match progress.work {
            WorkState::StartedAt(started) => Some(self.reporter.now() - started),
            WorkState::NotStarted | WorkState::DoneBefore => None,
        }
    }

    /// Applies the end of this attempt to the job's record. Returns the record to write, if there is one.
    fn end(&self, event: fn(Ending) -> Event<'static>) -> Option<RunRecord> {
        let mut progress = lock(&self.progress);
        let mut ending = Ending {
            at: Some(self.reporter.wall()),
            took_ms: self
                .took(&progress)
                .and_then(|took| took.as_millis().try_into().ok()),
            ..progress.ending.clone()
        };
        if matches!(ending.outcome, RunOutcome::Failed { .. }) {
            ending.set_error(&progress.error);
        }

        let reading = progress.reading.as_mut()?;
        let mut view = reading.view;
        view.now = later(view.now, self.reporter.now() - reading.at);
        let step = step(&reading.record, self.settings, view, event(ending));

        let written = step.record.as_ref().map(Record::encode);
        if let Some(record) = step.record {
            reading.record = record;
        }
        drop(progress);

        self.reporter.notify(&step.notices);
        written
    }
}

impl AttachedRun for Attempt {
    fn report(&self) {
        let mut progress = lock(&self.progress);
        if !mem::take(&mut progress.must_report) {
            return;
        }

        let key = self.reporter.key().into();
        let Ending { due, number, .. } = progress.ending;
        let due = reported(due);
        let event = match progress.ending.outcome {
            RunOutcome::Succeeded => {
                ClusterEvent::run_finished(key, due, self.took(&progress).unwrap_or_default())
            }
            RunOutcome::Failed { .. } => ClusterEvent::run_failed(key, due, number, progress.error.clone()),
            RunOutcome::Interrupted => ClusterEvent::run_interrupted(key, due),
            // `step` reports this.
            RunOutcome::Missed => return,
        };
        drop(progress);

        self.reporter.report(&event);
    }

    fn close(&self, is_lost: bool) -> Option<RunRecord> {
        let mut progress = lock(&self.progress);
        let open = progress.open.take();
        let has_died = is_lost
            && progress.work != WorkState::NotStarted
            && progress.ending.outcome == RunOutcome::Interrupted;
        drop(progress);
        drop(open);

        self.report();
        self.end(if has_died { Event::Lost } else { Event::End })
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        self.report();
    }
}
