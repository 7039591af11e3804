//! Planned runs in the group: the time of the cluster, and the handover of records to a new group.
//!
//! A new group begins without records. When the first holder asks for the record of its job, the leader announces that
//! it waits. Each member answers when the group has committed all its records. So a cluster without planned jobs sends
//! nothing for them.

use super::view::View;
use crate::base::{NodeId, WallTime};
use crate::locks::median;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;

/// Returns the median of the wall clocks of this voter and the voters that it hears. `None` if they are fewer than a
/// quorum, because a single wrong clock could then decide.
pub(super) fn cluster_time(view: &View<'_>) -> Option<WallTime> {
    let mut clocks = Vec::from([view.locks.wall(view.now)]);
    let voters = view.peers.voter_announcements(view.now, view.config);
    clocks.extend(voters.map(|(age, voter)| voter.wall.after(age)));
    if clocks.len() < view.raft.rules().quorum() {
        return None;
    }
    median(clocks)
}

/// How far a leader has collected the records of the members.
#[derive(Debug, Default)]
pub(super) enum Handover {
    /// No holder has asked this leader for a record, or an earlier leader has collected the records.
    #[default]
    NotNeeded,
    /// The leader waits. These members have handed over their records.
    Awaited(BTreeSet<NodeId>),
    /// The leader has appended the end of the handover.
    Complete,
}

impl Handover {
    pub(super) const fn is_awaited(&self) -> bool {
        matches!(self, Self::Awaited(_))
    }

    /// Begins to wait, if the group lacks the records. Returns whether the wait has begun with this call.
    pub(super) fn begin(&mut self, view: &View<'_>) -> bool {
        let begins = matches!(self, Self::NotNeeded) && !view.locks.table().is_handed_over();
        if begins {
            *self = Self::Awaited(BTreeSet::new());
        }
        begins
    }

    /// Records that a node has handed over its records. Returns whether the leader waits for records.
    pub(super) fn record(&mut self, view: &View<'_>, node: NodeId) -> bool {
        let Self::Awaited(done) = self else {
            return false;
        };
        // Only members are kept, which bounds the set.
        let members = view.peers.members();
        if done.len() > members.len() {
            done.retain(|node| *node == view.raft.id().node || members.contains(node));
        }
        done.insert(node);
        debug_assert!(done.len() <= members.len() + 2);
        true
    }

    /// Ends the handover if each member that may use locks has handed over, and returns whether it did. A failed
    /// process is not a member.
    pub(super) fn end_if_complete(&mut self, view: &View<'_>) -> bool {
        let Self::Awaited(done) = self else {
            return false;
        };
        let users = match view.raft.rules().allow_observers {
            true => view.peers.members(),
            false => view.peers.voters(),
        };
        let is_complete = view.cluster.ready && done.contains(&view.raft.id().node) && users.is_subset(done);
        if is_complete {
            *self = Self::Complete;
        }
        is_complete
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::{NOW, Tested, node};
    use super::super::view::view;
    use super::*;
    use crate::base::Role;

    #[test]
    fn handover_ends_when_all_voters_have_answered() {
        let (mut leader, mut handover) = (Tested::leader(1), Handover::default());
        leader.state.member_joined(node(2), Role::Voter);
        leader.state.member_joined(node(3), Role::Observer);
        let view = view!(leader.state, NOW, &leader.config);
        assert!(!handover.record(view, node(2)) && handover.begin(view));
        assert!(handover.record(view, node(1)) && !handover.end_if_complete(view));
        assert!(handover.record(view, node(2)) && handover.end_if_complete(view));
        assert!(!handover.begin(view));
    }
}
