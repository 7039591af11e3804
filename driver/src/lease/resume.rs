//! The state of a lock across suspensions of its lease. These methods give the same result for every lease of
//! the lock.

use super::{Lease, State};
use crate::concurrent::unless;
use crate::sync::{Ordering, lock};
use quorate_core::Instant;
use std::sync::Arc;

impl Lease {
    /// Returns a [view](Self::view) of the current period.
    pub(crate) fn latest(&self) -> Self {
        Self {
            inner: Arc::clone(&self.inner),
            period: self.inner.period.load(Ordering::Acquire),
            is_loan: false,
            borrower: None,
        }
    }

    pub(super) fn is_latest(&self) -> bool {
        self.period == self.inner.period.load(Ordering::Acquire)
    }

    /// Starts the next period if the lease has expired. Like every failing check, this reads the clock under
    /// the mutex.
    pub(super) fn resume_if_suspended(&self, state: &mut State) {
        if self.inner.is_resumable && self.is_suspended() {
            state.resumed_at = self.inner.shared.now();
            state.suspended_for += state.resumed_at - self.deadline();
            self.inner.period.fetch_add(1, Ordering::Release);
        }
    }

    pub(crate) fn is_resumable(&self) -> bool {
        self.inner.is_resumable
    }

    /// Returns whether the lock is held now, in any period.
    pub(crate) fn is_lock_held(&self) -> bool {
        if self.inner.is_resumable {
            self.deadline() > self.inner.shared.now()
        } else {
            self.is_held()
        }
    }

    /// Returns whether the lock was released or lost, so that it cannot resume.
    pub(crate) fn has_ended(&self) -> bool {
        self.deadline() == Instant::ZERO
    }

    pub(crate) fn is_suspended(&self) -> bool {
        !self.is_lock_held() && !self.has_ended()
    }

    /// Returns whether the renewals are late, or the lock is not held.
    pub(crate) fn is_at_risk(&self) -> bool {
        lock(&self.inner.state).at_risk || self.must_stop_work()
    }

    /// Returns whether the lock's shard is moving, or the node is shutting down.
    pub(crate) fn is_asked_to_finish(&self) -> bool {
        lock(&self.inner.state).should_finish || self.inner.shared.works.is_finishing()
    }

    /// Waits until [`is_asked_to_finish`](Self::is_asked_to_finish) is true. Cancel safe.
    pub(crate) async fn asked_to_finish(&self) {
        unless(self.inner.shared.leaving(), self.until(Self::is_asked_to_finish)).await;
    }

    /// Waits until `condition` holds. Cancel safe.
    pub(crate) async fn until(&self, condition: impl Fn(&Self) -> bool) {
        self.wait(|lease| condition(lease).then_some(())).await;
    }

    /// Returns the end of the last suspension, or `None` while the lock is not held.
    pub(crate) fn resumed_at(&self) -> Option<Instant> {
        if !self.is_lock_held() {
            return None;
        }
        Some(lock(&self.inner.state).resumed_at)
    }

    /// Returns the time on a clock that stands still while the lease is suspended.
    pub(crate) fn awake_time(&self) -> Instant {
        let state = lock(&self.inner.state);
        self.inner.shared.now().min(self.deadline()) - state.suspended_for
    }
}
