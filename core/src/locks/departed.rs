//! Removes processes that have left or failed from the lock table.

use super::{Actions, Service};
use crate::base::{Instant, NodeId};
use alloc::collections::BTreeMap;

/// A departed process that is in the lock table, or may still be added to it.
#[derive(Clone, Copy, Debug)]
struct DepartedOwner {
    /// When a leader should next check on it.
    check_at: Instant,
    /// Until when requests sent before its LEAVE may still be committed; `None` if it sent no LEAVE.
    left: Option<Instant>,
}

impl DepartedOwner {
    /// Returns whether a leader may still have to remove it. `known` means that the lock table contains it.
    fn is_relevant(self, now: Instant, known: bool) -> bool {
        known || self.left.is_some_and(|until| now < until)
    }
}

/// Departed processes that the lock table may still contain. Every replica tracks them, because it may become
/// the leader.
#[derive(Debug, Default)]
pub(crate) struct DepartedOwners {
    owners: BTreeMap<NodeId, DepartedOwner>,
}

/// Returns the time by which all leases and requests of a process have ended, if it stays silent from `now`
/// on.
fn forgettable_at(now: Instant, locks: &Service) -> Instant {
    // One grace period for its last request to be granted, and another for that lease to end.
    now + locks.raft().rules().grace * 2
}

impl DepartedOwners {
    /// Records a departure. A process that `has_left` with LEAVE has no local leases. Any other may merely be
    /// unreachable.
    pub(crate) fn insert(&mut self, now: Instant, locks: &Service, node: NodeId, has_left: bool) {
        self.prune(now, locks);

        // A grant may still be applied after its owner has sent LEAVE.
        if locks.table().contains_node(node) || (has_left && locks.raft().group().is_some()) {
            let check_at = if has_left { now } else { forgettable_at(now, locks) };
            let left = has_left.then_some(now + locks.raft().rules().grace);
            self.owners.insert(node, DepartedOwner { check_at, left });
        }
    }

    /// Records the absent owners that [`insert`](Self::insert) has missed: they departed before this node
    /// became a member, or their first request arrived long after their departure.
    pub(crate) fn insert_absent(
        &mut self,
        now: Instant,
        locks: &Service,
        is_present: impl Fn(NodeId) -> bool,
    ) {
        let check_at = forgettable_at(now, locks);
        for node in locks.table().owners().filter(|&node| !is_present(node)) {
            self.owners
                .entry(node)
                .or_insert(DepartedOwner { check_at, left: None });
        }
    }

    /// Removes a process that has returned.
    pub(crate) fn remove(&mut self, node: NodeId) {
        self.owners.remove(&node);
    }

    /// Restarts the wait for a failed process when its last session ends: requests may still be in flight.
    pub(crate) fn session_ended(&mut self, now: Instant, locks: &Service, node: NodeId) {
        if let Some(owner) = self.owners.get_mut(&node).filter(|owner| owner.left.is_none()) {
            owner.check_at = forgettable_at(now, locks);
        }
    }

    /// Removes the owners that are due from the table.
    pub(crate) fn handle_timeout(
        &mut self,
        now: Instant,
        locks: &mut Service,
        has_session: impl Fn(NodeId) -> bool,
        actions: &mut Actions,
    ) {
        if self.poll_timeout(locks).is_none_or(|at| at > now) {
            return;
        }

        self.prune(now, locks);
        for (&node, owner) in self.owners.iter_mut().filter(|(_, owner)| owner.check_at <= now) {
            if !locks.table().contains_node(node) {
                // The owner stays due, because a late request of this process may be committed at any moment.
                continue;
            }

            owner.check_at = now + locks.raft().rules().grace;
            if owner.left.is_some() {
                locks.owner_left(now, node, actions);
            } else if has_session(node) {
                // Either the process was merely unreachable, or the session has outlived it. Check again
                // later.
            } else {
                locks.owner_failed(now, node, actions);
            }
        }
    }

    /// Returns when the next owner is due, if this node leads and answers calls. A process that has left is
    /// due only while the table contains it.
    pub(crate) fn poll_timeout(&self, locks: &Service) -> Option<Instant> {
        locks.leases()?;
        self.owners
            .iter()
            .filter(|&(&node, owner)| owner.left.is_none() || locks.table().contains_node(node))
            .map(|(_, owner)| owner.check_at)
            .min()
    }

    fn prune(&mut self, now: Instant, locks: &Service) {
        self.owners
            .retain(|&node, owner| owner.is_relevant(now, locks.table().contains_node(node)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn departed_owner_counts_until_requests_expire() {
        let at = Instant::from_millis;
        let left = Some(at(10));
        let owner = DepartedOwner {
            check_at: at(0),
            left,
        };
        assert!(owner.is_relevant(at(9), false) && owner.is_relevant(at(10), true));
        assert!(!owner.is_relevant(at(10), false));
        let failed = DepartedOwner { left: None, ..owner };
        assert!(failed.is_relevant(at(0), true) && !failed.is_relevant(at(0), false));
    }
}
