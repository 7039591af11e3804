//! The effect of Raft's own committed entries.

use super::entry::{Bootstrap, Command, Entry};
use super::seats::Seats;

/// The decisions of a group up to the last applied entry, without those of the application.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Decisions {
    /// The first entry of the group.
    pub bootstrap: Bootstrap,
    /// The filled seats.
    pub seats: Seats,
    /// Whether the group may make promises, such as grants. The entry `Open` sets it.
    pub is_open: bool,
}

impl Decisions {
    pub(super) fn new(bootstrap: &Bootstrap) -> Self {
        Self {
            bootstrap: bootstrap.clone(),
            seats: bootstrap.seats.clone(),
            is_open: false,
        }
    }

    pub(super) fn apply(&mut self, entry: &Entry) {
        self.is_open |= entry.command == Command::Open;
        if let Command::Seat(change) = entry.command {
            self.seats.apply(change);
        }
    }
}
