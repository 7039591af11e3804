//! The seats of a group.

use crate::base::ReplicaId;
use alloc::vec::Vec;

/// The replicas that have a seat, in order of their ids. The other seats, up to N, are empty.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
pub struct Seats(Vec<ReplicaId>);

/// A change of one seat.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum SeatChange {
    /// Gives an empty seat to this replica.
    Fill(ReplicaId),
    /// Empties the seat of this replica.
    Empty(ReplicaId),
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
    pub fn contains(&self, replica_id: ReplicaId) -> bool {
        self.0.binary_search(&replica_id).is_ok()
    }

    /// Returns the replicas that have a seat, in order.
    pub fn iter(&self) -> impl Iterator<Item = ReplicaId> + '_ {
        self.0.iter().copied()
    }

    /// Applies a change. A change that is already in force has no effect.
    pub fn apply(&mut self, change: SeatChange) {
        match change {
            SeatChange::Fill(replica_id) => {
                if let Err(index) = self.0.binary_search(&replica_id) {
                    self.0.insert(index, replica_id);
                }
            }
            SeatChange::Empty(replica_id) => self.0.retain(|&seated| seated != replica_id),
        }
    }
}

impl FromIterator<ReplicaId> for Seats {
    fn from_iter<I: IntoIterator<Item = ReplicaId>>(replica_ids: I) -> Self {
        let mut seats: Vec<ReplicaId> = replica_ids.into_iter().collect();
        seats.sort_unstable();
        seats.dedup();
        Self(seats)
    }
}
