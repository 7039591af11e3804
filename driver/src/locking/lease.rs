//! The holder's view of its lock, based on the clock of this process.

mod resume;

use super::runs::OpenRun;
use crate::error::LockError;
use crate::shared::Shared;
use crate::shared::concurrent::unless;
use crate::shared::slot::{OpKey, lock};
use crate::sync::{AtomicU64, Event, EventListener, Mutex, MutexGuard, Ordering};
use quorate_core::{Attempt, Duration, FinishedRun, Instant, LockId, LockKey, LostReason};
use std::fmt;
use std::future::poll_fn;
use std::mem;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

/// Maximum time between the stop of work under a lock and the end of its lease. The actual time is a tenth of the
/// lease that is left at the grant or the last renewal.
const MARGIN: Duration = Duration::from_secs(1);

/// The state of a lock that is or was held, for checks before and during work under the lock.
///
/// Clones can be passed to other tasks. A lease neither keeps nor releases the lock, which only the
/// [`LockGuard`](crate::LockGuard) does. It does not keep the node running.
///
/// All methods only read the clock of this process, so they are cheap. They are correct even if the driver has not
/// run: after a pause of the process or the machine, the first check reports the loss. **A result is valid only for
/// the moment of the check.** If two holders must never write to a resource, the resource has to compare
/// [`Lease::token`].
///
/// If the lock is revoked, its group has ended or the node is shut down, the lock counts as lost at once, so that work
/// under it ends. No other holder gets the lock before the guard is dropped or [`Lease::remaining`] has passed.
#[derive(Clone)]
pub struct Lease(Arc<Inner>, Period);

/// How often a lock has resumed. A [`Lease`] belongs to one period, so it never becomes valid again.
type Period = u64;

struct Inner {
    id: LockId,
    key: LockKey,
    token: u64,
    is_resumable: bool,
    /// The present period. It rises before `deadline` is extended, and is read after `deadline`.
    period: AtomicU64,
    /// End of the local lease: the lock is held while the clock is below. 0 after the lease has ended. Never later
    /// than in the node's lock client.
    deadline: AtomicU64,
    /// The next holder has to wait while the clock is below. 0 after the release. Equals `deadline` until the holder
    /// has to stop.
    free_at: AtomicU64,
    /// When work under the lock is stopped, shortly before `deadline`.
    stop_at: AtomicU64,
    /// Locked while the deadline changes, so that a lease that has ended is never extended.
    state: Mutex<State>,
    /// The run that works under this lock.
    run: Mutex<Option<OpenRun>>,
    /// Notified when waiting tasks have to check the lease again.
    changed: Event,
    shared: Arc<Shared>,
}

/// Why a lock is no longer held.
#[derive(Clone, Copy, Debug)]
enum NotHeld {
    Released,
    Lost(LostReason),
}

#[derive(Debug, Default)]
struct State {
    end_reason: Option<NotHeld>,
    /// Whether the node no longer keeps the lock for this lease.
    free: bool,
    at_risk: bool,
    /// Whether the work should finish for a reason that concerns only this lock.
    should_finish: bool,
    renewals_stopped: bool,
    ttl: Duration,
    /// Whether the work was stopped for lack of a renewal, so that the release counts as a loss.
    is_given_up: bool,
    /// The end of the last suspension, and the length of all suspensions until then.
    resumed_at: Instant,
    suspended_for: Duration,
}

impl State {
    fn reason_after_release(&self) -> NotHeld {
        self.end_reason.unwrap_or(match self.is_given_up {
            true => NotHeld::Lost(LostReason::Expired),
            false => NotHeld::Released,
        })
    }
}

/// The state of a lease, as a holder in another process has to know it.
///
/// All times are on the clock of the node, [`Cluster::now`](crate::Cluster::now).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum LeaseState {
    /// The lock is held.
    Held {
        /// End of the lease, unless it is renewed.
        until: Duration,
    },
    /// The lock is held, and no renewal was answered for two thirds of the lease.
    AtRisk {
        /// End of the lease, unless it is renewed.
        until: Duration,
    },
    /// The holder has to stop and to release the lock, which is no longer renewed.
    Stopping {
        /// Why it has to stop.
        reason: LostReason,
        /// End of the lease. No other holder gets the lock before this time, unless the lock is released.
        until: Duration,
    },
    /// The lock was released.
    Released,
    /// The lock was lost, and is free for the next holder.
    Lost(LostReason),
}

impl fmt::Display for LeaseState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Held { .. } => f.write_str("the lock is held"),
            Self::AtRisk { .. } => f.write_str("the lock is at risk: its renewals are not answered"),
            Self::Stopping { reason, .. } => write!(f, "the holder has to stop: {reason}"),
            Self::Released => LockError::Released.fmt(f),
            Self::Lost(reason) => LockError::Lost(*reason).fmt(f),
        }
    }
}

impl Lease {
    pub(crate) fn new(
        id: LockId,
        key: LockKey,
        token: u64,
        ttl: Duration,
        is_resumable: bool,
        shared: Arc<Shared>,
    ) -> Self {
        let state = State {
            ttl,
            ..State::default()
        };
        Self(
            Arc::new(Inner {
                id,
                key,
                token,
                is_resumable,
                period: AtomicU64::new(0),
                deadline: AtomicU64::new(0),
                free_at: AtomicU64::new(0),
                stop_at: AtomicU64::new(0),
                state: Mutex::new(state),
                run: Mutex::default(),
                changed: Event::new(),
                shared,
            }),
            0,
        )
    }

    /// Returns the key of the lock.
    pub fn key(&self) -> &str {
        &self.0.key
    }

    /// Returns the fencing token. It is higher than the token of every earlier holder of this key, and below 2^63.
    ///
    /// Send the token with every operation under the lock. A resource that stores the highest token and refuses lower
    /// ones is safe from a former holder that has not noticed its loss.
    pub fn token(&self) -> u64 {
        self.0.token
    }

    /// Returns the time until the next holder can get the lock, if this one neither renews nor releases it. Zero
    /// after the release or the end of the lease.
    ///
    /// This is a promise that stays valid if other nodes restart, and if the lock is reported as lost in the meantime.
    /// It does not hold for best-effort locks, or if the assumptions of `docs/design/safety.md` are broken.
    ///
    /// A lock is renewed automatically after each third of its [`ttl`](Lease::ttl), or earlier. If it was revoked or the
    /// node is shut down, it is not renewed: work under the lock has this much time to end.
    ///
    /// The first lease after a wait in the queue takes at most 3 s (`waiter_ttl`), because the group does not know yet
    /// whether its holder is alive. The node renews it at once, so it has its whole length one round trip later.
    pub fn remaining(&self) -> Duration {
        // If the lease has ended, this check makes the end permanent.
        let _ = self.check();
        self.free_at().saturating_since(self.0.shared.now())
    }

    fn free_at(&self) -> Instant {
        let free_at = Instant::from_nanos(self.0.free_at.load(Ordering::Acquire));
        if self.is_latest() { free_at } else { Instant::ZERO }
    }

    /// Returns the length of the lease after each renewal, as set with [`LockBuilder::ttl`](crate::LockBuilder::ttl) or
    /// [`LockGuard::set_ttl`](crate::LockGuard::set_ttl).
    pub fn ttl(&self) -> Duration {
        lock(&self.0.state).ttl
    }

    /// Returns the token if the lock is held now.
    ///
    /// # Errors
    /// [`LockError::Lost`] or [`LockError::Released`]. This lease then never becomes valid again.
    pub fn check(&self) -> Result<u64, LockError> {
        self.held().map_err(|end| match end {
            NotHeld::Released => LockError::Released,
            NotHeld::Lost(reason) => LockError::Lost(reason),
        })
    }

    fn held(&self) -> Result<u64, NotHeld> {
        // Read the deadline before the clock: a pause between the two then counts against the lease.
        let deadline = self.deadline();
        if self.0.shared.now() < deadline && self.is_latest() {
            return Ok(self.0.token);
        }
        let state = lock(&self.0.state);
        match state.end_reason {
            _ if !self.is_latest() => Err(NotHeld::Lost(LostReason::Expired)),
            Some(end_reason) => Err(end_reason),
            // The lease was renewed in the meantime.
            None if self.0.shared.now() < self.deadline() => Ok(self.0.token),
            None if self.0.is_resumable => Err(NotHeld::Lost(LostReason::Expired)),
            None => {
                // The node has not noticed the end yet. Release the lock there, so that a late renewal does not
                // extend it.
                let end_reason = NotHeld::Lost(LostReason::Expired);
                self.free(state, end_reason);
                self.0.shared.cancel(OpKey::Lock(self.0.id));
                Err(end_reason)
            }
        }
    }

    /// Returns whether the lock is held now.
    pub fn is_held(&self) -> bool {
        self.check().is_ok()
    }

    /// Waits until the lock was released, was lost or has to be released. Returns the reason of the loss, or `None` after a
    /// release. Any number of tasks can wait.
    ///
    /// The driver wakes the waiting tasks, which can be late after a pause of the process. Call [`Lease::check`]
    /// before an action that must not come too late.
    ///
    /// # Cancel safety
    /// Cancel safe: dropping the future has no effect.
    pub async fn ended(&self) -> Option<LostReason> {
        match self.wait(|lease| lease.held().err()).await {
            NotHeld::Lost(reason) => Some(reason),
            NotHeld::Released => None,
        }
    }

    /// Waits until no renewal was answered for two thirds of the lease, or the lock is no longer held. Returns the
    /// [remaining](Lease::remaining) time.
    ///
    /// It returns at once while the lock is at risk. A later renewal can still succeed.
    ///
    /// # Cancel safety
    /// Cancel safe: dropping the future has no effect.
    pub async fn at_risk(&self) -> Duration {
        self.wait(|lease| {
            let at_risk = lock(&lease.0.state).at_risk;
            (at_risk || !lease.is_held()).then(|| lease.remaining())
        })
        .await
    }

    /// Returns whether work under this lock should finish: the node [shuts down](crate::Cluster::shutdown_within), the
    /// shard of the lock moves to another replica, or the lock is no longer held.
    pub fn should_finish(&self) -> bool {
        !self.is_held() || self.is_asked_to_finish()
    }

    /// Waits until [`should_finish`](Lease::should_finish) is true.
    ///
    /// # Cancel safety
    /// Cancel safe: dropping the future has no effect.
    pub async fn finish_requested(&self) {
        let requested = self.wait(|lease| lease.should_finish().then_some(()));
        unless(self.0.shared.leaving(), requested).await;
    }

    /// Returns the state of the lease.
    pub fn state(&self) -> LeaseState {
        // If the lease has ended, this check makes the end permanent.
        let is_held = self.is_held();
        let state = lock(&self.0.state);
        let until = self.free_at() - Instant::ZERO;
        match state.end_reason {
            _ if !self.is_latest() => LeaseState::Lost(LostReason::Expired),
            None if !is_held => LeaseState::Lost(LostReason::Expired),
            Some(NotHeld::Lost(reason)) if self.0.shared.now() - Instant::ZERO < until => {
                LeaseState::Stopping { reason, until }
            }
            Some(NotHeld::Lost(reason)) => LeaseState::Lost(reason),
            Some(NotHeld::Released) => LeaseState::Released,
            None if state.at_risk => LeaseState::AtRisk { until },
            None => LeaseState::Held { until },
        }
    }

    /// Waits until the state of the lease is not `known`, and returns it. So a slow caller misses states, but never the
    /// latest one.
    ///
    /// # Cancel safety
    /// Cancel safe: dropping the future has no effect.
    pub async fn changed(&self, known: LeaseState) -> LeaseState {
        self.wait(|lease| Some(lease.state()).filter(|&state| state != known))
            .await
    }

    /// Returns whether the lease has ended or is about to end, so that work under it may take no further step.
    pub(crate) fn must_stop_work(&self) -> bool {
        self.0.shared.now().as_nanos() >= self.0.stop_at.load(Ordering::Acquire)
    }

    /// Runs `work` until shortly before the end of the lease. Returns `None` if the work was not finished by then.
    ///
    /// Under a resumable lease, the work goes on until the lock is lost, and has to [pause](Self::poll_until) by itself.
    pub(crate) async fn run<F: Future>(&self, mut work: Pin<&mut F>) -> Option<F::Output> {
        let must_end = match self.0.is_resumable {
            true => Self::has_ended,
            false => Self::must_stop_work,
        };
        let mut listener = None;
        // The check comes before each step of the work, also before the first one after a pause.
        poll_fn(|cx| match self.poll_until(&mut listener, cx, must_end) {
            Poll::Ready(()) => Poll::Ready(None),
            Poll::Pending => work.as_mut().poll(cx).map(Some),
        })
        .await
    }

    /// Returns `Ready` if the lease fulfils a condition. Otherwise `listener` wakes the task at the next change.
    pub(crate) fn poll_until(
        &self,
        listener: &mut Option<EventListener>,
        cx: &mut Context<'_>,
        condition: impl Fn(&Self) -> bool,
    ) -> Poll<()> {
        while !condition(self) {
            match listener {
                // The condition is checked again, because it may have changed before the listener existed.
                None => *listener = Some(self.0.changed.listen()),
                Some(changed) => {
                    ready!(Pin::new(changed).poll(cx));
                    *listener = None;
                }
            }
        }
        *listener = None;
        Poll::Ready(())
    }

    /// Returns why [`run`](Self::run) has stopped the work.
    pub(crate) fn stop_reason(&self) -> LostReason {
        match self.held() {
            Err(NotHeld::Lost(reason)) => reason,
            // The work was stopped before the lease ended.
            _ => LostReason::Expired,
        }
    }

    async fn wait<T>(&self, check: impl Fn(&Self) -> Option<T>) -> T {
        loop {
            let listener = self.0.changed.listen();
            if let Some(found) = check(self) {
                return found;
            }
            listener.await;
        }
    }

    fn deadline(&self) -> Instant {
        Instant::from_nanos(self.0.deadline.load(Ordering::Acquire))
    }

    fn finish(&self, mut state: MutexGuard<'_, State>, end_reason: NotHeld) {
        self.0.deadline.store(0, Ordering::Release);
        self.0.stop_at.store(0, Ordering::Release);
        state.end_reason = Some(end_reason);
        drop(state);
        self.0.changed.notify(usize::MAX);
    }

    /// Ends the lease because the node no longer keeps the lock for it.
    fn free(&self, mut state: MutexGuard<'_, State>, end_reason: NotHeld) {
        state.free = true;
        self.0.free_at.store(0, Ordering::Release);
        self.finish(state, end_reason);
    }

    /// Releases the lock. The local lease ends before the driver receives the release.
    fn release(&self) {
        if self.release_locally() {
            self.0.shared.cancel(OpKey::Lock(self.0.id));
        }
    }

    pub(crate) fn stop_renewing(&self) {
        let mut state = lock(&self.0.state);
        // Queued at most once, which bounds the queue.
        if !mem::replace(&mut state.renewals_stopped, true) {
            self.0.shared.cancel(OpKey::Renewals(self.0.id));
        }
    }

    pub(super) fn give_up(&self) {
        lock(&self.0.state).is_given_up = true;
    }

    /// Makes [`Lease::should_finish`] true.
    pub(crate) fn request_finish(&self) {
        lock(&self.0.state).should_finish = true;
        self.wake();
    }

    /// Ends the local lease. Returns whether the node still keeps the lock for it.
    fn release_locally(&self) -> bool {
        let state = lock(&self.0.state);
        let is_kept = !state.free;
        if is_kept {
            let end_reason = state.reason_after_release();
            self.free(state, end_reason);
        }
        is_kept
    }

    pub(crate) fn open_run(&self) -> MutexGuard<'_, Option<OpenRun>> {
        lock(&self.0.run)
    }

    pub(super) fn finished_run(&self, attempt: Option<Attempt>) -> FinishedRun {
        FinishedRun {
            key: self.0.key.clone(),
            token: self.0.token,
            attempt,
        }
    }

    // Methods for the driver.

    /// Reports the end of the run under this lock, if there is a run, and returns its record. The guard can still give
    /// the run another outcome.
    pub(crate) fn close_run(&self) -> Option<FinishedRun> {
        let mut run = self.open_run();
        let run = run.as_mut()?;
        run.close();
        Some(self.finished_run(Some(run.to_attempt())))
    }

    pub(crate) fn id(&self) -> LockId {
        self.0.id
    }

    pub(crate) fn lock_key(&self) -> &LockKey {
        &self.0.key
    }

    /// Extends the lease after a renewal. `until` is its end in the node. Returns when work has to stop.
    pub(crate) fn extend(&self, now: Instant, until: Instant, is_at_risk: bool) -> Instant {
        let mut state = lock(&self.0.state);
        state.at_risk = is_at_risk;
        self.resume_if_suspended(&mut state);
        let stop_at = self.set_end(&state, now, until);
        drop(state);
        self.wake();
        stop_at
    }

    /// Changes the ttl. Returns when work has to stop, or `None` if the lease already ends by `until`.
    pub(crate) fn set_ttl(&self, now: Instant, ttl: Duration, until: Instant) -> Option<Instant> {
        let mut state = lock(&self.0.state);
        state.ttl = ttl;
        (until < self.deadline()).then(|| self.set_end(&state, now, until))
    }

    fn set_end(&self, state: &State, now: Instant, until: Instant) -> Instant {
        let stop_at = until - (until.saturating_since(now) / 10).min(MARGIN);
        if state.end_reason.is_none() {
            self.0.deadline.store(until.as_nanos(), Ordering::Release);
            self.0.free_at.store(until.as_nanos(), Ordering::Release);
            self.0.stop_at.store(stop_at.as_nanos(), Ordering::Release);
        }
        stop_at
    }

    pub(crate) fn set_at_risk(&self) {
        lock(&self.0.state).at_risk = true;
        self.wake();
    }

    /// Wakes all waiting tasks, which then check the lease again.
    pub(crate) fn wake(&self) {
        self.0.changed.notify(usize::MAX);
    }

    /// Ends the local lease because the holder has to stop. The node keeps the lock until it is released or its lease
    /// ends. Returns `false` if the local lease had already ended.
    pub(crate) fn stop(&self, reason: LostReason) -> bool {
        let state = lock(&self.0.state);
        let was_held = state.end_reason.is_none();
        if was_held {
            self.finish(state, NotHeld::Lost(reason));
        }
        was_held
    }

    /// Ends the lease after the node has given up the lock. Returns the reason of the loss, or `None` if the lock was
    /// released.
    pub(crate) fn end(&self, reason: LostReason) -> Option<LostReason> {
        let state = lock(&self.0.state);
        let end_reason = state.end_reason.unwrap_or(NotHeld::Lost(reason));
        self.free(state, end_reason);
        match end_reason {
            NotHeld::Lost(reason) => Some(reason),
            NotHeld::Released => None,
        }
    }
}

impl fmt::Debug for Lease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lease")
            .field("key", &self.0.key)
            .field("token", &self.0.token)
            .field("until", &self.deadline())
            .finish_non_exhaustive()
    }
}

/// A held lock that is released when this value is dropped: in a guard, in a slot without a reader, or during a
/// panic.
///
/// It is not a handle, so a grant that is never read does not keep the node running.
#[derive(Debug)]
pub(crate) struct Hold(pub(super) Lease);

impl Hold {
    pub(crate) fn new(lease: Lease) -> Self {
        Self(lease)
    }

    /// Ends the local lease, for the driver, which releases the lock. Returns the id of the lock.
    pub(crate) fn end(&self) -> LockId {
        self.0.release_locally();
        self.0.id()
    }

    /// Ends the local lease before a release. The node keeps the lock until the driver receives this value, or until
    /// this value is dropped. Fails if another holder may have had the lock.
    pub(super) fn begin_release(&self) -> Result<(), LostReason> {
        let lease = &self.0;
        let has_time_left = !lease.remaining().is_zero();
        match lease.held() {
            // The other group may have granted the lock before the two groups met.
            Err(NotHeld::Lost(reason @ LostReason::Conflict)) => return Err(reason),
            // With time left, no other holder can have had the lock, even if this holder had to stop.
            Err(NotHeld::Lost(reason)) if !has_time_left => return Err(reason),
            _ => {}
        }
        let state = lock(&lease.0.state);
        let end_reason = state.reason_after_release();
        lease.0.free_at.store(0, Ordering::Release);
        lease.finish(state, end_reason);
        Ok(())
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.0.release();
    }
}
