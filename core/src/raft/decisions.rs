//! The effect of Raft's own committed entries.

use super::entry::{Bootstrap, Command, Entry};
use super::seats::Seats;

/// What a group has decided up to the last applied entry, excluding the application's state.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Decisions {
    /// The first entry of the group.
    pub bootstrap: Bootstrap,
    /// The filled seats.
    pub seats: Seats,
    /// Whether the group may make promises, such as grants. Set by the `Open` entry.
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
        match entry.command {
            Command::Open => self.is_open = true,
            Command::Seat(change) => self.seats.apply(change),
            Command::Bootstrap(_) | Command::Noop | Command::Data(_) => {}
        }
    }
}
