//! Tells the operator why lock requests are piling up.

use super::{Entry, LockCalls};
use crate::locking::log;
use quorate_core::{Duration, Instant, LockError, LockKey};
use std::collections::BTreeMap;

/// How long a request has to wait for a lock that its own node shares before that is logged.
const UPGRADE_PATIENCE: Duration = Duration::from_secs(60);

impl LockCalls {
    /// Logs a request that a shared limit has refused, along with the lock that has the most requests.
    pub(super) fn warn_of_refused_request(&self, error: &LockError) {
        if matches!(error, LockError::TooManyRequests | LockError::TooManyWaiters(_)) {
            log::request_refused(&self.shared, self.node_id, error, || self.most_requested());
        }
    }

    /// Returns the lock for which this node has the most open requests, and their number.
    fn most_requested(&self) -> Option<(LockKey, usize)> {
        let mut counts = BTreeMap::new();
        for entry in self.entries.values() {
            if let Entry::Acquire(pending) = entry {
                *counts.entry(&pending.key).or_default() += 1;
            }
        }

        let (key, count) = counts.into_iter().max_by_key(|&(_, count)| count)?;
        Some((key.clone(), count))
    }

    /// Warns about requests that have long been waiting for a lock that this node has held shared all along.
    ///
    /// A reader that asks for its lock again waits for itself, and blocks all later requests. That can't be told
    /// from two unrelated tasks, so it is only logged.
    pub(super) fn warn_of_upgrades(&mut self, now: Instant) {
        let overdue = self.take_overdue_requests(now);
        if overdue.is_empty() {
            return;
        }

        for entry in self.entries.values() {
            if let Entry::Held(held) = entry
                && held.is_shared
                && let Some(&requested_at) = overdue.get(held.lease.lock_key())
                && held.since <= requested_at
            {
                log::waiting_for_own_reader(&self.shared, self.node_id, &held.lease, now - requested_at);
            }
        }
    }

    /// Returns the keys of the requests that have become overdue since the last call, and when each was last
    /// requested.
    fn take_overdue_requests(&mut self, now: Instant) -> BTreeMap<LockKey, Instant> {
        let mut overdue = BTreeMap::new();
        let Some(first) = self.last_checked.or(self.entries.first_key()) else {
            return overdue;
        };

        // Ids rise with time, so each entry is visited once, apart from the oldest request that is still too young.
        for (&id, entry) in self.entries.iter_from(first) {
            if let Entry::Acquire(pending) = entry
                && Some(id) > self.last_checked
            {
                if now < pending.since + UPGRADE_PATIENCE {
                    break;
                }
                overdue.insert(pending.key.clone(), pending.since);
            }
            self.last_checked = Some(id);
        }
        overdue
    }
}
