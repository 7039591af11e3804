//! Best-effort groups, which have no quorum: how another node takes over from a departed leader, and which of two
//! groups remains.
//!
//! All nodes sort groups in the same order, and a node moves to each younger group that is announced. So one group
//! remains after a partition, a pause or two bootstraps at once, as soon as all nodes can reach each other.

use super::sightings::Sighting;
use super::view::View;
use crate::base::{GroupId, Instant, NodeId, RaftId, Role};
use crate::locks::FLOOR_AHEAD;
use crate::raft::{Envelope, Message, Replica};
use core::cmp::Reverse;

/// Returns the order of groups; the greatest is the youngest. A group with a higher attempt is younger. Of two with the
/// same attempt, the one that was created first counts as younger. So a node that starts late and alone does not
/// displace an existing group.
pub(super) const fn order(group: GroupId, token_base: u64) -> (u64, Reverse<u64>, RaftId) {
    (group.attempt, Reverse(token_base), group.creator)
}

/// Returns the leader of a follower in a best-effort group.
pub(super) fn followed_leader(raft: &Replica) -> Option<NodeId> {
    if !raft.rules().is_best_effort() || raft.leadership().is_some() {
        return None;
    }
    Some(raft.leader()?.node)
}

/// Returns whether the leader of this replica left, was replaced, failed, or moved to another group. That other group
/// may have ended since, without any other node having found it.
fn has_leader_departed(view: &View<'_>) -> bool {
    let Some(leader) = followed_leader(view.raft) else {
        return false;
    };
    let announcement = view.peers.last_announcement(leader);
    let has_moved = announcement.is_some_and(|last| last.group() != view.raft.group());
    let failed = !view.cluster.leader_present || has_moved;
    view.monitor.has_departed(leader) || (failed && view.is_leaderless())
}

/// Returns whether another voter has the locks of a best-effort group and can take over. Until it does, no new group is
/// bootstrapped.
pub(super) fn awaits_successor(view: &View<'_>) -> bool {
    view.is_best_effort() && view.voters().any(|voter| voter.log.is_some() && !voter.leaving)
}

/// Returns whether this message would make a replica without a group follow one, although a younger one is known.
pub(super) fn is_outranked(view: &View<'_>, envelope: &Envelope) -> bool {
    let invites = matches!(
        envelope.message,
        Message::Append { .. } | Message::Snapshot { .. }
    );
    let is_free = view.is_best_effort() && view.raft.group().is_none();
    let outranks = |youngest: &Sighting| youngest.group != envelope.group;
    is_free && invites && view.preferred(view.live_sightings()).is_some_and(outranks)
}

/// Returns whether another group runs beside this one. The successor of a departed leader is not a conflict.
pub(super) fn is_conflict(view: &View<'_>, other: &Sighting) -> bool {
    !view.is_leaderless() && !has_leader_departed(view) && view.raft.leader() != Some(other.leader)
}

/// Returns whether another best-effort group may have granted higher tokens than the group of this node.
pub(super) fn may_have_higher_tokens(view: &View<'_>, other: &Sighting) -> bool {
    view.is_best_effort() && view.locks.table().last_token() < other.token_base.saturating_add(FLOOR_AHEAD)
}

/// Returns whether this replica takes over from a departed leader, because it has the lowest id of all voters. If its
/// id is the lowest only among the voters that announce this group, it first waits for an election timeout: another
/// voter may have joined the group and not announced it yet.
pub(super) fn should_take_over(view: &View<'_>, election_at: Instant) -> bool {
    if view.is_leaving || !has_leader_departed(view) {
        return false;
    }
    let me = view.raft.id();
    let is_lowest_member = view
        .connected_voters()
        .filter(|voter| !voter.leaving && Some(voter.raft_id) != view.raft.leader())
        .filter(|voter| voter.group() == view.raft.group())
        .all(|voter| me < voter.raft_id);
    let mut voters = view.peers.connected(Role::Voter);
    let is_lowest_voter = voters.all(|node| me.node < node || view.monitor.has_departed(node));
    is_lowest_member && (is_lowest_voter || election_at <= view.now)
}

#[cfg(test)]
mod tests {
    use super::super::testing::{NOW, Tested, group_of, sighting};
    use super::super::view::view;
    use super::*;
    use crate::base::Instant;

    #[test]
    fn other_group_is_conflict_only_while_own_group_has_leader() {
        let (node, other) = (Tested::leader(1), sighting(group_of(2), 0));
        assert!(is_conflict(view!(node.state, NOW, &node.config), &other));
        let much_later = Instant::from_millis(100_000);
        assert!(!is_conflict(view!(node.state, much_later, &node.config), &other));
    }
}
