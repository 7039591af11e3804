//! The state of a lock across the suspensions of its lease. These methods give the same result for all leases of one lock.

use super::{Lease, State};
use crate::shared::concurrent::unless;
use crate::shared::slot::lock;
use crate::sync::Ordering;
use quorate_core::Instant;
use std::sync::Arc;

impl Lease {
    /// Returns the lease of the present period.
    pub(crate) fn latest(&self) -> Self {
        Self(Arc::clone(&self.0), self.0.period.load(Ordering::Acquire))
    }

    pub(super) fn is_latest(&self) -> bool {
        self.1 == self.0.period.load(Ordering::Acquire)
    }

    /// Starts the next period if the lease has run out. The clock is read under the mutex, as in each check that fails.
    pub(super) fn resume_if_suspended(&self, state: &mut State) {
        if self.0.is_resumable && self.is_suspended() {
            state.resumed_at = self.0.shared.now();
            state.suspended_for += state.resumed_at - self.deadline();
            self.0.period.fetch_add(1, Ordering::Release);
        }
    }

    pub(crate) fn is_resumable(&self) -> bool {
        self.0.is_resumable
    }

    /// Returns whether the lock is held now, in any period.
    pub(crate) fn is_lock_held(&self) -> bool {
        match self.0.is_resumable {
            true => self.deadline() > self.0.shared.now(),
            false => self.is_held(),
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
        lock(&self.0.state).at_risk || self.must_stop_work()
    }

    /// Returns whether the shard of the lock moves, or the node shuts down.
    pub(crate) fn is_asked_to_finish(&self) -> bool {
        lock(&self.0.state).should_finish || self.0.shared.works.is_finishing()
    }

    /// Waits until [`is_asked_to_finish`](Self::is_asked_to_finish) is true. Cancel safe.
    pub(crate) async fn asked_to_finish(&self) {
        unless(self.0.shared.leaving(), self.until(Self::is_asked_to_finish)).await;
    }

    /// Waits until the lease fulfils a condition. Cancel safe.
    pub(crate) async fn until(&self, condition: impl Fn(&Self) -> bool) {
        self.wait(|lease| condition(lease).then_some(())).await;
    }

    /// Returns the end of the last suspension, or `None` while the lock is not held.
    pub(crate) fn resumed_at(&self) -> Option<Instant> {
        self.is_lock_held().then(|| lock(&self.0.state).resumed_at)
    }

    /// Returns the time on a clock that stands still while the lease is suspended.
    pub(crate) fn awake_time(&self) -> Instant {
        let state = lock(&self.0.state);
        self.0.shared.now().min(self.deadline()) - state.suspended_for
    }
}
