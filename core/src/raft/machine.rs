//! The effect of Raft's own committed entries.

use super::entry::{Bootstrap, Command, Entry};
use super::seats::Seats;

/// The decisions of a group up to the last applied entry.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Machine {
    /// The first entry of the group.
    pub bootstrap: Bootstrap,
    /// The filled seats.
    pub seats: Seats,
    /// Whether the gate is open.
    pub open: bool,
    /// Whether an `Open` or a `Close` was applied.
    pub decided: bool,
}

impl Machine {
    pub(super) fn new(bootstrap: &Bootstrap) -> Self {
        Self {
            bootstrap: bootstrap.clone(),
            seats: bootstrap.seats.clone(),
            open: false,
            decided: false,
        }
    }

    pub(super) fn apply(&mut self, entry: &Entry) {
        match entry.command {
            Command::Bootstrap(_) | Command::Noop | Command::Data(_) => {}
            Command::Seat(change) => self.seats.apply(change),
            Command::Open => (self.open, self.decided) = (true, true),
            Command::Close => (self.open, self.decided) = (false, true),
        }
    }

    /// Returns `Some(true)` after an `Open`, `Some(false)` after a `Close`, and `None` before either.
    pub fn gate(&self) -> Option<bool> {
        self.decided.then_some(self.open)
    }
}
