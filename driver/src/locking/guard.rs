//! The guard that holds a lock and releases it when dropped.

use super::lease::{Hold, Lease};
use crate::error::{Closed, JobError, LockError, WorkError};
use crate::shared::command::{Command, Handle, LockCommand};
use crate::shared::slot::{Wake, Writer, slot};
use quorate_core::LockError as Refusal;
use quorate_core::{Attempt, Duration, LostReason, RunOutcome, RunState};
use std::future::poll_fn;
use std::ops::Deref;
use std::pin::Pin;
use std::sync::Arc;

/// A lock that is held. It is renewed automatically, and released when the guard is dropped.
///
/// The guard dereferences to [`Lease`], which has [`token`](Lease::token), [`check`](Lease::check),
/// [`remaining`](Lease::remaining) and more.
///
/// **A guard can lose its lock**, for example if the process was paused or disconnected from the group for longer
/// than the lease, if the lock is revoked, or if the node leaves. [`LockGuard::lost`] waits for this, and
/// [`LostReason`] lists all reasons. The guide to locks explains how to handle the loss.
///
/// **Drop the guard when its lock is lost.** If the lock was revoked or the node leaves, the next holder gets it when
/// the guard is dropped, or else when the lease has ended ([`Lease::remaining`]).
///
/// Dropping the guard releases the lock without waiting for the group; [`LockGuard::release`] waits. Dropping works on
/// any thread, without a runtime, and during a panic. If a guard is leaked (`mem::forget`), its lock is renewed as long as the node runs.
///
/// It is a [handle](crate::Cluster) that keeps the node running.
///
/// ```no_run
/// # async fn example(cluster: quorate_driver::Cluster) -> Result<(), Box<dyn std::error::Error>> {
/// let guard = cluster.lock("orders/export").acquire().await?;
/// println!("held under token {} for {:?}", guard.token(), guard.remaining());
/// guard.release().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "the lock is released when its guard is dropped"]
pub struct LockGuard {
    hold: Hold,
    handle: Arc<Handle>,
}

impl LockGuard {
    pub(super) fn new(hold: Hold, handle: Arc<Handle>) -> Self {
        Self { hold, handle }
    }

    /// Returns a [`Lease`], with which other tasks and threads can check the lock. It does not keep the lock.
    pub fn lease(&self) -> Lease {
        self.hold.0.clone()
    }

    /// Waits until the lock is lost or has to be released, and returns the reason. It does not return before that.
    ///
    /// # Cancel safety
    /// Cancel safe: dropping the future has no effect.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(cluster: quorate_driver::Cluster) -> Result<(), Box<dyn std::error::Error>> {
    /// # async fn work(token: u64) {}
    /// use futures_lite::future;
    ///
    /// let guard = cluster.lock("orders/export").acquire().await?;
    /// let lost = async { Err(guard.lost().await) };
    /// let done = async { Ok(work(guard.token()).await) };
    /// // The work is dropped when the lock is lost.
    /// if let Err(reason) = future::or(lost, done).await {
    ///     eprintln!("stopped: {reason}");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn lost(&self) -> LostReason {
        // A suspension is no loss.
        let lease = &self.hold.0;
        lease.until(|it| !it.is_lock_held() && it.has_ended()).await;
        match lease.latest().ended().await {
            Some(reason) => reason,
            // Unreachable: only this guard can release the lock, and it is borrowed here.
            None => std::future::pending().await,
        }
    }

    /// Changes the length of the lease, from 1 s to `max_ttl`, and renews the lock. A shorter lease applies at once,
    /// and replaces what [`Lease::remaining`] has promised. A longer one applies when the group answers the next
    /// renewal.
    ///
    /// # Errors
    /// After an error, the lease is unchanged.
    ///
    /// - [`LockError::Invalid`] if `ttl` is out of range, or after [`stop_renewing`](Self::stop_renewing).
    /// - [`LockError::Lost`] if the lock is no longer held.
    /// - [`LockError::Closed`] if the node has left the cluster.
    ///
    /// # Cancel safety
    /// If the future is dropped, the change may or may not be applied.
    pub async fn set_ttl(&self, ttl: Duration) -> Result<(), LockError> {
        let set = self.call(|slot| Command::Lock(LockCommand::SetTtl(self.hold.0.id(), ttl, slot)));
        set.await.map_err(|refusal| match (refusal, self.check()) {
            (Refusal::UnknownId, Err(lost)) => lost,
            (Refusal::UnknownId, Ok(_)) => LockError::Invalid("the lock is no longer renewed".into()),
            _ => refusal.into(),
        })
    }

    async fn call<T>(
        &self,
        command: impl FnOnce(Writer<Result<T, Refusal>>) -> Command,
    ) -> Result<T, Refusal> {
        let (writer, mut reader) = slot(Wake::End);
        let sent = self.handle.submit(command(writer)).await;
        sent.map_err(|Closed| Refusal::Leaving)?;
        match poll_fn(|cx| reader.poll_next(cx)).await {
            Some(Ok(result)) => result,
            Some(Err(Closed)) | None => Err(Refusal::Leaving),
        }
    }

    /// Stops renewing the lock. The guard holds it until the guard is dropped or the lease ends
    /// ([`Lease::remaining`]).
    ///
    /// Use this if the process holds the lock for another process and has lost the connection to it.
    /// [`Lease::at_risk`] and [`LockAtRisk`](crate::ClusterEvent::LockAtRisk) do not report this planned end. It works on
    /// any thread, without a runtime. If the lock is lost already, nothing happens.
    pub fn stop_renewing(&self) {
        self.hold.0.stop_renewing();
    }

    /// Reads what the cluster knows about the planned job of this lock. Cancel safe.
    pub(crate) async fn read_run(&self) -> Result<RunState, Refusal> {
        self.call(|slot| Command::Lock(LockCommand::ReadRun(self.hold.0.id(), slot)))
            .await
    }

    /// Declares that the work was stopped for lack of a renewal. When the guard is released or dropped, the log, the event
    /// [`LockLost`](crate::ClusterEvent::LockLost) and the counter `locks_lost` report a loss, although the lease has not
    /// ended.
    ///
    /// Use this if the process holds the lock for another process. If the lock is lost already, nothing happens.
    #[doc(hidden)]
    pub fn give_up(&self) {
        self.hold.0.give_up();
    }

    /// Runs `work` until shortly before the end of the lease. Returns `None` and gives the lock up if the work was not
    /// finished by then.
    pub(crate) async fn run<F: Future>(&self, work: Pin<&mut F>) -> Option<F::Output> {
        let output = self.hold.0.run(work).await;
        if output.is_none() {
            self.give_up();
        }
        output
    }

    /// Records an attempt, or removes the record with `None`. Then releases the lock. Returns whether the group has
    /// committed the record before the lease ended.
    ///
    /// The lock is released even if the future is dropped.
    pub(crate) async fn write_run(self, attempt: Option<Attempt>) -> bool {
        let run = self.finished_run(attempt);
        self.hand_to_driver(|hold, slot| LockCommand::FinishRun(hold, run, slot))
            .await
    }

    /// Records the outcome of the run from [`Job::begin_run`](crate::Job::begin_run), and then releases the lock.
    ///
    /// # Errors
    /// - [`WorkError::Invalid`] if the guard is not from `begin_run`.
    /// - [`WorkError::Lost`] if another holder may have had the lock already.
    /// - [`JobError::NotRecorded`] if the group has not committed the record before the lease ended.
    ///
    /// After the last two errors, this node keeps sending the record. Another replica may repeat the run before the
    /// record arrives.
    ///
    /// # Cancel safety
    /// If the future is dropped, the lock is released, and the outcome may or may not be recorded.
    ///
    /// # Limits
    /// Without a quorum, the call returns when the lease ends.
    pub async fn finish_run(self, outcome: RunOutcome) -> Result<(), JobError> {
        let run = self.open_run().take();
        let mut run = run.ok_or_else(|| WorkError::Invalid("this lock is not the lock of a run".into()))?;
        run.set_outcome(outcome, "the work has failed".into());
        let held = self.hold.begin_release();
        let is_recorded = self.write_run(Some(run.to_attempt())).await;
        held.map_err(WorkError::Lost)?;
        is_recorded.then_some(()).ok_or(JobError::NotRecorded)
    }

    /// Passes the lock to the driver, and returns its answer; `false` if the driver has stopped. The node keeps running
    /// until then, even if this guard is its last handle.
    async fn hand_to_driver(self, command: impl FnOnce(Hold, Writer<bool>) -> LockCommand) -> bool {
        let (writer, mut reader) = slot(Wake::End);
        let sent = self
            .handle
            .submit(Command::Lock(command(self.hold, writer)))
            .await;
        sent.is_ok() && matches!(poll_fn(|cx| reader.poll_next(cx)).await, Some(Ok(true)))
    }

    /// Releases the lock, and waits until the group has confirmed the release.
    ///
    /// After `Ok`, this guard blocks no request on any node. So you can tell another replica to
    /// [`try_acquire`](crate::LockBuilder::try_acquire) the key. If you do not need that, drop the guard, which does not wait.
    ///
    /// # Errors
    /// - [`LockError::Lost`], at once, if another holder may have had the lock already. Log this error: the work of
    ///   both holders may have overlapped.
    /// - [`LockError::Unconfirmed`] if the group has not answered in time or has ended, or if this node has left.
    ///   **The work under the lock is valid**, but the lock may stay taken until its lease ends.
    ///
    /// # Cancel safety
    /// The lock is released even if the future is dropped.
    ///
    /// # Limits
    /// Takes as long as the request for a free lock, and at most `message_timeout` (5 s), even without a quorum.
    pub async fn release(self) -> Result<(), LockError> {
        if let Some(run) = self.open_run().take() {
            run.discard();
        }
        self.hold.begin_release().map_err(LockError::Lost)?;
        match self.hand_to_driver(LockCommand::Release).await {
            true => Ok(()),
            false => Err(LockError::Unconfirmed),
        }
    }
}

impl Deref for LockGuard {
    type Target = Lease;

    fn deref(&self) -> &Lease {
        &self.hold.0
    }
}
