//! What a shutdown does with the locks that the node still holds.

use super::{Entry, HeldLock, LockCalls, Node};
use crate::lease::{Lease, RECALL_WAIT};
use crate::locking::log;
use quorate_core::{Instant, LockId, LostReason};
use std::collections::BTreeSet;
use std::mem;

/// What a node that shuts down does about the leases that remain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::task) enum ForLeases {
    /// It renews their locks, and leaves when they are gone.
    Stays,
    /// It lets their locks expire.
    Leaves,
}

/// A lock that delays a leaving node.
pub(super) struct AwaitedLock {
    lease: Lease,
    /// When the shutdown calls stop waiting for it.
    until: Instant,
}

impl LockCalls {
    pub(in crate::task) fn holds_any(&self) -> bool {
        self.held().next().is_some()
    }

    /// Returns whether the application has a lease of any lock.
    pub(in crate::task) fn has_loans(&self) -> bool {
        self.held().any(|held| held.lease.has_loans())
    }

    /// Tells the selected holders to stop, and ends their leases. Their locks are still renewed.
    fn stop_holders(&mut self, now: Instant, select: fn(&Lease) -> bool) -> Vec<Lease> {
        let leases = self.held().map(|held| &held.lease);
        let stopped: Vec<_> = leases.filter(|lease| select(lease)).map(Lease::latest).collect();

        for lease in &stopped {
            self.on_stop(now, lease.id(), LostReason::Leaving);
            lease.recall();
        }
        stopped
    }

    /// Stops the holders that a plain shutdown gives no time, as the node would if it left now. Only the first
    /// call has an effect, because loops start no new work afterwards.
    pub(in crate::task) fn stop_before_saves(
        &mut self,
        node: &mut Node,
        now: Instant,
        for_leases: ForLeases,
    ) {
        let has_stopped = mem::replace(&mut self.has_stopped_before_saves, true);
        if has_stopped {
            return;
        }

        let ids: Vec<_> = self.held().map(|held| held.lease.id()).collect();
        for id in ids {
            if let Some(Entry::Held(held)) = self.entries.get_mut(&id) {
                held.expiry_at_shutdown = Some(held.lease.latest().free_at());
            }
        }

        for lease in self.stop_holders(now, Lease::stops_before_saves) {
            let is_kept = for_leases == ForLeases::Stays && lease.keep_for_loans();
            if !is_kept {
                // This fails only for a lock that is no longer renewed anyway.
                let _ = node.stop_renewing(now, lease.id());
            }
        }
    }

    /// **SAFETY (last lease)** Stops the holders that have lent a lease, but keeps renewing their locks. Returns
    /// whether any lease remains, in which case a graceful shutdown has to wait.
    pub(in crate::task) fn recall_leases(&mut self, now: Instant) -> bool {
        // Count only after the recall, because the drop of a lease wakes the driver only from then on.
        let lent = self.stop_holders(now, Lease::has_loans);
        lent.iter().any(Lease::awaits_loans)
    }

    /// **SAFETY (last lease)** Stops all holders. Returns the locks that the leaving node has to renew for their
    /// leases.
    pub(in crate::task) fn keep_for_leases(&mut self, now: Instant) -> BTreeSet<LockId> {
        self.stop_holders(now, |_| true);

        let mut kept = BTreeSet::new();
        let mut awaited = Vec::new();
        for HeldLock {
            lease,
            expiry_at_shutdown,
            ..
        } in self.held()
        {
            let lease = lease.latest();
            let mut until = lease.free_at();

            if lease.keep_for_loans() {
                kept.insert(lease.id());

                // A plain shutdown counts from its start, but work that was only just dropped needs a moment.
                if let Some(expiry) = *expiry_at_shutdown {
                    until = until.min(expiry.max(lease.recalled_at() + RECALL_WAIT));
                }
            }
            awaited.push(AwaitedLock { lease, until });
        }

        awaited.sort_by_key(|lock| lock.until);
        self.awaited = awaited;
        kept
    }

    /// Returns until when the shutdown calls wait for the locks, or `None` once all of them have ended.
    pub(in crate::task) fn awaited_until(&mut self) -> Option<Instant> {
        while let Some(last) = self.awaited.last() {
            if !last.lease.remaining().is_zero() {
                return Some(last.until);
            }
            self.awaited.pop();
        }
        None
    }

    /// Lets the locks expire that were [kept](Self::keep_for_leases).
    pub(in crate::task) fn stop_keeping(&mut self, node: &mut Node, now: Instant) {
        for AwaitedLock { lease, .. } in self.awaited.drain(..) {
            // This fails only for a lock that has ended, or is no longer renewed anyway.
            let _ = node.stop_renewing(now, lease.id());
        }
    }

    /// Logs the locks for which the node stays, and ends the watches, which a leaving node does not fail.
    pub(in crate::task) fn on_handles_closed(&mut self) {
        for HeldLock { lease, .. } in self.held() {
            if lease.awaits_loans() {
                log::staying_for_lock(&self.shared, self.node_id, lease);
            }
        }

        let is_watch = |(&id, entry): (&LockId, &Entry)| matches!(entry, Entry::Watch(_)).then_some(id);
        let watches: Vec<_> = self.entries.iter().filter_map(is_watch).collect();
        for id in watches {
            self.entries.remove(&id);
        }
    }
}
