//! The effect of Raft's own committed entries.

use super::entry::{Bootstrap, Command, Entry};
use super::seats::Seats;

/// Whether a group may make promises, such as grants. The entries `Open` and `Close` change it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Gate {
    /// Neither opened nor closed yet: the group is new, and waits for the promises of earlier groups to end.
    #[default]
    Initial,
    /// The group may make promises.
    Open,
    /// The group makes no new promises, because it has detected another group.
    Closed,
}

impl Gate {
    /// Returns whether the group may make promises.
    pub const fn is_open(self) -> bool {
        matches!(self, Self::Open)
    }

    /// Returns the gate after an entry.
    pub(super) const fn after(self, entry: &Entry) -> Self {
        match entry.command {
            Command::Open => Self::Open,
            Command::Close => Self::Closed,
            Command::Bootstrap(_) | Command::Noop | Command::Seat(_) | Command::Data(_) => self,
        }
    }
}

/// The decisions of a group up to the last applied entry, without those of the application.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Decisions {
    /// The first entry of the group.
    pub bootstrap: Bootstrap,
    /// The filled seats.
    pub seats: Seats,
    /// The gate.
    pub gate: Gate,
}

impl Decisions {
    pub(super) fn new(bootstrap: &Bootstrap) -> Self {
        Self {
            bootstrap: bootstrap.clone(),
            seats: bootstrap.seats.clone(),
            gate: Gate::Initial,
        }
    }

    pub(super) fn apply(&mut self, entry: &Entry) {
        self.gate = self.gate.after(entry);
        if let Command::Seat(change) = entry.command {
            self.seats.apply(change);
        }
    }
}
