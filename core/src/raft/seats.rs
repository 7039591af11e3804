//! The seats of a group.

use crate::base::RaftId;
use alloc::vec::Vec;

/// The replicas that have a seat, sorted by id.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
pub struct Seats(Vec<RaftId>);

/// A change of one seat.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum SeatChange {
    /// Gives an empty seat to this replica.
    Fill(RaftId),
    /// Empties the seat of this replica.
    Empty(RaftId),
}

impl Seats {
    /// Returns the number of filled seats.
    pub const fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether no seat is filled.
    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether this replica has a seat.
    pub fn contains(&self, raft_id: RaftId) -> bool {
        self.0.binary_search(&raft_id).is_ok()
    }

    /// Returns the replicas that have a seat, in order.
    pub fn iter(&self) -> impl Iterator<Item = RaftId> + '_ {
        self.0.iter().copied()
    }

    /// Applies a change. Applying the same change again has no effect.
    pub fn apply(&mut self, change: SeatChange) {
        match change {
            SeatChange::Fill(raft_id) => {
                if let Err(index) = self.0.binary_search(&raft_id) {
                    self.0.insert(index, raft_id);
                }
            }
            SeatChange::Empty(raft_id) => self.0.retain(|&seated| seated != raft_id),
        }
    }
}

impl FromIterator<RaftId> for Seats {
    fn from_iter<I: IntoIterator<Item = RaftId>>(raft_ids: I) -> Self {
        let mut seats: Vec<RaftId> = raft_ids.into_iter().collect();
        seats.sort_unstable();
        seats.dedup();
        Self(seats)
    }
}
