//! The members that a node probes in a large cluster.
//!
//! If each node probed all others in turn, a thousand members would need half a million sessions, and nearly every
//! probe a handshake. So all members are placed on several rings by hashes of their ids, and a node probes its
//! successor on each (Suresh et al., "Stable and Consistent Membership at Scale with Rapid", USENIX ATC 2018, section
//! 4.1). Each member is probed equally often, and a join changes few pairs.

use super::Membership;
use super::table::member_hash;
use crate::base::{MemberState, NodeId, SMALL_CLUSTER};
use alloc::vec::Vec;

/// Number of rings. A node probes all its successors in three periods.
const RINGS: u32 = 9;

/// Returns the successors of `me` on all rings.
fn successors(me: NodeId, others: &[NodeId]) -> impl Iterator<Item = NodeId> {
    (0..RINGS).filter_map(move |ring| {
        let own = member_hash(me, ring);
        others
            .iter()
            .copied()
            .min_by_key(|&id| member_hash(id, ring).wrapping_sub(own))
    })
}

impl Membership {
    pub(super) fn is_large(&self) -> bool {
        self.table.len() >= SMALL_CLUSTER
    }

    /// Returns the members to probe, apart from direct partners.
    pub(super) fn neighbours(&self) -> Vec<NodeId> {
        let others = self.table.iter().filter(|entry| !entry.contact.is_partner);
        let mut others: Vec<NodeId> = others.map(|entry| entry.member.id).collect();
        if !self.is_large() {
            return others;
        }
        let mut neighbours: Vec<NodeId> = successors(self.me, &others).collect();
        if neighbours.iter().any(|&id| self.is_suspect(id)) {
            // A failed member no longer probes its own successors.
            others.retain(|&id| !self.is_suspect(id));
            neighbours.extend(successors(self.me, &others));
        }
        neighbours.sort_unstable();
        neighbours.dedup();
        neighbours
    }

    pub(super) fn is_suspect(&self, id: NodeId) -> bool {
        self.get(id)
            .is_some_and(|member| member.state == MemberState::Suspect)
    }

    /// Moves a random sample of peers to the front of `peer_ids` (a partial Fisher-Yates shuffle). In a large cluster
    /// it prefers peers with a recent heartbeat. Otherwise the seeds, which have sessions with all new members, would
    /// be in most samples.
    pub(super) fn sample_peers(&mut self, cx: &crate::outbox::Context<'_>, count: usize) {
        let mut found = 0;
        for i in 0..self.peer_ids.len() {
            if found == count {
                return;
            }
            let j = i + self.rng.below((self.peer_ids.len() - i) as u64) as usize;
            self.peer_ids.swap(i, j);
            let received_at = self
                .table
                .get(self.peer_ids[i])
                .and_then(|entry| entry.contact.received_at);
            if !self.is_large()
                || received_at.is_some_and(|at| cx.now - at < cx.config.tuning.heartbeat_timeout)
            {
                self.peer_ids.swap(found, i);
                found += 1;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_member_is_probed_once_per_ring() {
        let all: Vec<NodeId> = (0..100).map(|n| NodeId::from_bytes([n; 16])).collect();
        let mut probed = Vec::new();
        for &me in &all {
            let others: Vec<NodeId> = all.iter().copied().filter(|&id| id != me).collect();
            probed.extend(successors(me, &others));
        }
        for id in all {
            assert_eq!(
                probed.iter().filter(|&&other| other == id).count(),
                RINGS as usize
            );
        }
    }
}
