//! Record of the locks that a group has granted, and of the end of each lease.

use super::{Index, Ledger, ReplicaDiff, Term};
use quorate_core::locks::{Change, Effect, Key, Table};
use quorate_core::{Instant, RaftId};

/// A lock that was granted.
#[derive(Clone, Debug)]
pub(in crate::checkers) struct Lease {
    pub(in crate::checkers) owner: RaftId,
    pub(in crate::checkers) key: Key,
    pub(in crate::checkers) units: u32,
    pub(in crate::checkers) capacity: u32,
    /// Whether it was granted from the queue.
    pub(in crate::checkers) queued: bool,
    /// The entry that granted it, and its term.
    pub(in crate::checkers) index: Index,
    pub(in crate::checkers) term: Term,
    /// When the grant was first observed.
    pub(in crate::checkers) since: Instant,
    pub(in crate::checkers) end: Option<LeaseEnd>,
}

/// End of a lease in the log of the group.
#[derive(Clone, Copy, Debug)]
pub(in crate::checkers) struct LeaseEnd {
    /// When the entry was appended.
    pub(in crate::checkers) at: Instant,
    /// When its commit was first observed.
    pub(in crate::checkers) committed_at: Instant,
    /// The leader that ended the lease because its deadline had passed. `None` if the lease ended for another reason.
    pub(in crate::checkers) expired_by: Option<RaftId>,
    /// Whether the lock was revoked at once, without waiting until its holder has stopped.
    pub(in crate::checkers) revoked_at_once: bool,
}

impl Ledger {
    pub(in crate::checkers) fn lease(&self, token: u64) -> Option<&Lease> {
        self.leases.get(&token)
    }

    /// Returns the locks after the last committed entry.
    pub(in crate::checkers) const fn table(&self) -> &Table {
        &self.table
    }

    /// Returns when the holders or waiters of a lock last changed.
    pub(in crate::checkers) fn changed_at(&self, key: &str) -> Option<Instant> {
        self.changed.get(key).copied()
    }

    /// Returns the newest term that had a leader.
    pub(in crate::checkers) fn newest_term(&self) -> Term {
        self.leaders.last_key_value().map_or(0, |(&term, _)| term)
    }

    /// Applies a committed change, and records the leases that it grants and ends. `end` is used for the latter.
    pub(super) fn apply_change(
        &mut self,
        (index, term): (Index, Term),
        change: &Change,
        end: LeaseEnd,
        open: bool,
        diff: &mut ReplicaDiff,
    ) -> Result<(), String> {
        let now = end.committed_at;
        for effect in self.table.apply(change, open) {
            self.queues.apply(change, &effect)?;
            if let Effect::Granted { key, .. }
            | Effect::Queued { key, .. }
            | Effect::Freed { key, .. }
            | Effect::Ended { key: Some(key), .. } = &effect
            {
                self.changed.insert(key.clone(), now);
            }
            match effect {
                Effect::Granted {
                    owner,
                    token,
                    key,
                    queued,
                    ..
                } => {
                    let lock = self.table.lock(&key);
                    let holder = self.table.holder(token).map(|(_, holder)| holder);
                    let lease = Lease {
                        owner,
                        units: holder.map_or(0, |holder| holder.units),
                        capacity: lock.map_or(0, |lock| lock.capacity()),
                        key,
                        queued,
                        index,
                        term,
                        since: now,
                        end: None,
                    };
                    self.leases.insert(token.0, lease);
                    self.tokens = Some((self.tokens.map_or(token.0, |(first, _)| first), token.0));
                    self.last_grant = now;
                }
                Effect::Freed { token, .. } => {
                    if let Some(lease) = self.leases.get_mut(&token.0) {
                        lease.end = Some(end);
                    }
                    if end.expired_by.is_some() {
                        diff.rare_events.push(super::RareEvent::LeaseExpired);
                    }
                }
                Effect::Ended { owner, request, .. } if matches!(change, Change::DropWaiter { .. }) => {
                    diff.dropped_waiters.push((owner, request.0));
                    diff.rare_events.push(super::RareEvent::WaiterDropped);
                }
                _ => {}
            }
        }
        Ok(())
    }
}
