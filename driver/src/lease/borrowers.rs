//! Counts the leases of each entity key, so that a key's next instance can wait for those of the previous one.
//!
//! All instances of a shard share one lock, so the lock's own count can't keep them apart.

use super::{Lease, Period};
use crate::sync::{AtomicBool, Event, Ordering, lock};
use quorate_core::Instant;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Marks the leases of one entity instance.
#[derive(Clone, Debug)]
pub(crate) struct Borrower(Arc<Instance>);

#[derive(Debug)]
struct Instance {
    key: Arc<str>,
    has_ended: AtomicBool,
}

impl Borrower {
    pub(crate) fn new(key: Arc<str>) -> Self {
        let has_ended = AtomicBool::new(false);
        Self(Arc::new(Instance { key, has_ended }))
    }
}

/// The entity keys that have leases of one lock.
#[derive(Debug, Default)]
pub(super) struct Borrowers(BTreeMap<Arc<str>, KeyLoans>);

#[derive(Debug, Default)]
struct KeyLoans {
    count: usize,
    /// When their instance ended, if it has.
    left_at: Option<Instant>,
    returned: Option<Event>,
}

impl Borrowers {
    pub(super) fn on_lent(&mut self, Borrower(instance): &Borrower) {
        self.0.entry(Arc::clone(&instance.key)).or_default().count += 1;
    }

    /// Returns the event that the caller has to notify, if a task is waiting for this last lease of its key.
    pub(super) fn on_returned(&mut self, Borrower(instance): &Borrower) -> Option<Event> {
        let Some(loans) = self.0.get_mut(&instance.key) else {
            debug_assert!(false, "each marked loan is counted");
            return None;
        };

        loans.count -= 1;
        if loans.count > 0 {
            return None;
        }
        self.0.remove(&instance.key)?.returned
    }
}

/// An entity key whose instance has ended, but has left a lease behind.
#[derive(Debug)]
pub(crate) struct LeftBehind {
    pub(crate) key: Arc<str>,
    /// When the instance ended.
    pub(crate) since: Instant,
}

impl Lease {
    /// Records that an instance has ended, which ends its weak leases.
    pub(crate) fn end_borrower(&self, Borrower(instance): &Borrower) {
        // An upgrade counts its lease under the mutex first. So either it sees this flag, or we see its lease.
        instance.has_ended.store(true, Ordering::Release);

        if let Some(loans) = lock(&self.inner.state).loans.borrowers.0.get_mut(&instance.key) {
            loans.left_at = Some(self.inner.shared.now());
        }
    }

    /// **SAFETY (last lease)** Lends a lease to an instance. If that has ended, its successor may have started without
    /// waiting, so the lease is one that has expired.
    pub(crate) fn lend_while_running(&self, borrower: Option<Borrower>) -> Self {
        let loan = self.lend_to(borrower);
        if !loan.has_borrower_ended() {
            return loan;
        }

        let mut expired = self.view();
        expired.period = Period::MAX;
        expired
    }

    pub(super) fn has_borrower_ended(&self) -> bool {
        let has_ended = |Borrower(instance): &Borrower| instance.has_ended.load(Ordering::Acquire);
        self.borrower.as_ref().is_some_and(has_ended)
    }

    /// Returns whether an entity key has a lease of this lock.
    pub(crate) fn is_lent_to(&self, key: &str) -> bool {
        lock(&self.inner.state).loans.borrowers.0.contains_key(key)
    }

    /// **SAFETY (last lease)** Waits until the leases that an entity key has now are gone. Cancel safe.
    pub(crate) async fn returned_by(&self, key: &str) {
        let listener = {
            let mut state = lock(&self.inner.state);
            let Some(loans) = state.loans.borrowers.0.get_mut(key) else {
                return;
            };
            loans.returned.get_or_insert_with(Event::new).listen()
        };
        listener.await;
    }

    pub(crate) fn left_behind(&self) -> Vec<LeftBehind> {
        let state = lock(&self.inner.state);
        let mut keys = Vec::new();
        for (key, loans) in &state.loans.borrowers.0 {
            if let Some(since) = loans.left_at {
                let key = Arc::clone(key);
                keys.push(LeftBehind { key, since });
            }
        }
        keys
    }
}
