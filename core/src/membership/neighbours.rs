//! The members that a node probes in a large cluster.
//!
//! If each node probed all others in turn, a thousand members would need half a million sessions, and nearly
//! every probe would need a handshake. Instead, the members are placed on several rings by hashing their ids,
//! and a node probes its successor on each ring (Suresh et al., "Stable and Consistent Membership at Scale
//! with Rapid", USENIX ATC 2018, section 4.1). Every member is probed equally often, and a join changes only
//! a few pairs.

use super::scope::Scope;
use super::table::{MemberTable, member_hash};
use crate::base::NodeId;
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

/// Returns the members to probe, apart from the direct `partners`.
fn select_neighbours(table: &MemberTable, partners: &[NodeId]) -> Vec<NodeId> {
    let mut others: Vec<NodeId> = table
        .ids()
        .filter(|id| partners.binary_search(id).is_err())
        .collect();
    if !table.is_large() {
        return others;
    }

    let mut neighbours: Vec<NodeId> = successors(table.me(), &others).collect();
    if neighbours.iter().any(|&id| table.is_suspect(id)) {
        // A failed member no longer probes its own successors, so look past the suspects as well.
        others.retain(|&id| !table.is_suspect(id));
        neighbours.extend(successors(table.me(), &others));
    }

    neighbours.sort_unstable();
    neighbours.dedup();
    neighbours
}

/// This node's neighbours. Each round probes all of them in a new random order (SWIM, section 4.3).
#[derive(Debug, Default)]
pub(super) struct Neighbours {
    /// The order of the current round. May contain departed members.
    order: Vec<NodeId>,
    position: usize,
    /// Hash of the members from which `order` was selected. `None` if a member was added since.
    selected_from: Option<u64>,
}

impl Neighbours {
    /// Adds a member at a random position. In a large cluster, the next round decides whether it is a
    /// neighbour.
    pub(super) fn add(&mut self, cx: &mut Scope<'_>, id: NodeId) {
        self.selected_from = None;
        if cx.table.is_large() {
            return;
        }

        let place = cx.rng.below(self.order.len() as u64 + 1) as usize;
        self.order.insert(place, id);
        if place < self.position {
            self.position += 1;
        }
    }

    /// Returns the next member to probe, or `None` at the end of the round.
    pub(super) fn advance(&mut self) -> Option<NodeId> {
        debug_assert!(self.position <= self.order.len());
        let id = *self.order.get(self.position)?;
        self.position += 1;
        Some(id)
    }

    pub(super) fn begin_round(&mut self, cx: &mut Scope<'_>, partners: &[NodeId]) {
        let hash = Some(cx.table.hash());
        if self.selected_from != hash || self.order.iter().any(|&id| cx.table.is_suspect(id)) {
            self.order = select_neighbours(cx.table, partners);
            self.selected_from = hash;
        }

        self.position = 0;
        cx.rng.shuffle(&mut self.order);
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
