//! The steps of a planned run, for work that is not a future of this process.

use super::{LockBuilder, LockGuard};
use crate::cluster::shared::Command;
use crate::cluster::slot::Wake;
use crate::cluster::{Call, unless};
use crate::error::{AcquireError, Closed};
use crate::schedule::{before, system_time, wall_time};
use core::pin::pin;
use quorate_core::{Duration, Instant, LockError, RunState, WallTime};
use std::time::SystemTime;

/// Maximum time between two attempts at a run that is not due yet. The voters' clocks can jump in the meantime.
const MAX_PAUSE: Duration = Duration::from_secs(10);

/// The run that [`LockBuilder::begin_run`] begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RunPlan {
    /// The run that is planned for this time. It is skipped if a run for this time or a later time has finished.
    At(SystemTime),
    /// A run that is planned for the moment at which it begins, by the time of the cluster. It is skipped if a finished
    /// run was planned for at most this long before the request, or for a later time.
    UnlessWithin(Duration),
}

impl RunPlan {
    /// Returns the `due` of the run if the run may begin. The request was made the time `waited` ago.
    fn check(self, state: &RunState, waited: Duration) -> Result<SystemTime, LockError> {
        match self {
            Self::At(due) => state.check(wall_time(due), Duration::MAX).map(|()| due),
            Self::UnlessWithin(span) => {
                // The span ends at the request. Otherwise each waiter would repeat a run that takes longer than the span.
                let earliest = before(state.now, span.saturating_add(waited));
                state.check(earliest, Duration::MAX)?;
                // Whole milliseconds, so that a client in another language can name this run exactly.
                let due = WallTime::from_unix_micros(state.now.as_unix_micros() / 1000 * 1000);
                Ok(system_time(due).unwrap_or(SystemTime::UNIX_EPOCH))
            }
        }
    }
}

impl LockBuilder {
    /// Takes the lock of a planned job if the run still has to be done. Returns the guard, and the time for which the
    /// run is planned. The lock is exclusive, even if this request is for a read lock or a semaphore.
    ///
    /// Call [`LockGuard::finish_run`] after the work. If the guard is dropped instead, the next replica does the run.
    /// These two calls are for work in another process. For work in this process, [`Cluster::once`](crate::Cluster::once)
    /// does all steps, and describes the guarantees.
    ///
    /// A run that is more than 5 s ahead of the time of the cluster waits without the lock. That time counts towards
    /// [`wait`](LockBuilder::wait).
    ///
    /// # Errors
    /// Those of [`LockBuilder::acquire`], and:
    /// - [`LockError::RunFinished`] if the run is skipped.
    /// - [`LockError::RunTooEarly`] if the run is still not due after `wait`.
    /// - [`LockError::RunInFuture`] and [`LockError::RunForgotten`], as for `Cluster::once`.
    ///
    /// # Cancel safety
    /// Cancel safe: dropping the future cancels the request, or releases the lock.
    ///
    /// # Limits
    /// Reading the record of the job can take `message_timeout` (5 s) more than `wait`.
    pub async fn begin_run(self, plan: RunPlan) -> Result<(LockGuard, SystemTime), AcquireError> {
        let began = self.handle.shared.now();
        loop {
            let (guard, state) = self.remaining(began).acquire_job().await?;
            let error = match plan.check(&state, self.handle.shared.now() - began) {
                Ok(due) => return Ok((guard, due)),
                Err(error) => error,
            };
            // The caller may start the next request at once, and that request has to find the lock free.
            let _ = guard.release().await;
            let pause = unless(self.handle.shared.leaving(), self.pause_after(error, began));
            pause.await.ok_or(Closed)??;
        }
    }

    /// Removes the record of the job with this key, as [`Cluster::remove_run`](crate::Cluster::remove_run) does, but
    /// waits for the lock at most for [`wait`](LockBuilder::wait).
    ///
    /// # Errors
    /// Those of `Cluster::remove_run`.
    ///
    /// # Cancel safety
    /// If the future is dropped, the record may or may not be removed.
    pub async fn remove_run(self) -> Result<Option<SystemTime>, AcquireError> {
        let (guard, state) = self.acquire_job().await?;
        if !guard.write_run(None).await {
            return Err(LockError::Timeout.into());
        }
        Ok(state.finished.and_then(system_time))
    }

    /// Takes all units of the lock of a job, and reads the record of the job.
    pub(super) async fn acquire_job(mut self) -> Result<(LockGuard, RunState), AcquireError> {
        self.request.units = self.request.capacity;
        let began = self.handle.shared.now();
        loop {
            let guard = self.remaining(began).acquire().await?;
            let read = guard.run(pin!(guard.read_run())).await;
            let error = match read {
                Some(Ok(state)) => return Ok((guard, state)),
                // The lock was lost before the work began, so it is requested again.
                None | Some(Err(LockError::UnknownId)) => continue,
                Some(Err(error)) => error,
            };
            drop(guard);
            self.pause_after(error, began).await?;
        }
    }

    /// Returns the rest of the time that a request may wait if its first attempt was at `began`.
    fn wait_left(&self, began: Instant) -> Duration {
        match self.request.wait.unwrap_or_default() {
            Duration::MAX => Duration::MAX,
            wait => wait.saturating_sub(self.handle.shared.now() - began),
        }
    }

    /// Returns this request for a further attempt.
    fn remaining(&self, began: Instant) -> Self {
        self.clone().wait(self.wait_left(began))
    }

    /// Waits until the next attempt. Returns `error` if an attempt cannot help, or if no time is left.
    async fn pause_after(&self, error: LockError, began: Instant) -> Result<(), AcquireError> {
        let left = self.wait_left(began);
        let pause = match error.retry_after() {
            Some(after) if !left.is_zero() => after.min(left).min(MAX_PAUSE),
            _ => return Err(error.into()),
        };
        let mut timer = Call::begin(&self.handle, Wake::End, |slot| Command::Sleep(pause, slot)).await?;
        Ok(timer.next().await.unwrap_or(Err(Closed))?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn span_counts_from_request_when_request_has_waited() {
        let hours = |hours: u64| Duration::from_secs(hours * 3600);
        let at = |hour| wall_time(SystemTime::UNIX_EPOCH + hours(hour));
        let mut state = RunState::default();
        (state.finished, state.now) = (Some(at(10)), at(13));
        let plan = RunPlan::UnlessWithin(hours(2));
        assert_eq!(plan.check(&state, Duration::ZERO).map(wall_time), Ok(at(13)));
        assert_eq!(plan.check(&state, hours(2)), Err(LockError::RunFinished));
    }
}
