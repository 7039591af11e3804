//! Entries of the replicated log.

use super::rules::Rules;
use super::seats::{SeatChange, Seats};
use crate::base::GroupId;
use alloc::sync::Arc;

/// Index of a log entry. The first entry has index 1.
pub type Index = u64;
/// A Raft term, counted per group. The group's creator leads in term 1.
pub type Term = u64;
/// Number of a quorum round within a term. Rounds start at 1, and 0 means no round.
pub type Round = u64;

/// Position of a log entry. Positions are compared by term first, as in elections (Ongaro 2014, section
/// 3.6.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Position {
    /// The term of the entry.
    pub term: Term,
    /// The index of the entry.
    pub index: Index,
}

/// Maximum token base of a group. It leaves 2^48 tokens below 2^53.
pub(crate) const MAX_TOKEN_BASE: u64 = (1 << 53) - (1 << 48);

/// The replicas that must store a group's first entry before it is committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Founders {
    /// A quorum, as for any other entry.
    Quorum,
    /// All N seats, because more than N voters may be alive.
    All,
}

impl Founders {
    /// Returns the number of founders, the group's creator included.
    pub const fn count(self, rules: &Rules) -> usize {
        match self {
            Self::Quorum => rules.bootstrap_quorum(),
            Self::All => rules.seats(),
        }
    }
}

/// The first entry of every log, which defines the group.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Bootstrap {
    /// The new group.
    pub group: GroupId,
    /// The initial seats: the group's creator, and replicas that voted for it.
    pub seats: Seats,
    /// The highest floor among the creator and its voters. The application counts up from here.
    pub token_base: u64,
    /// The seats that must store this entry.
    pub founders: Founders,
}

impl Bootstrap {
    /// **SAFETY (bootstrap seats)** Returns whether this entry can begin a group: it has a seat for each
    /// founder but at most N, one of them for the creator, and leaves enough tokens. Without fixed seats, it
    /// fills only that seat.
    pub(super) fn is_valid(&self, rules: &Rules) -> bool {
        let max = usize::from(rules.cluster_size).max(1);
        (self.founders.count(rules)..=max).contains(&self.seats.len())
            && self.seats.contains(self.group.creator)
            && self.token_base <= MAX_TOKEN_BASE
    }
}

/// What a log entry does.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Command {
    /// Begins the group. Always the first entry, and never a later one.
    Bootstrap(Bootstrap),
    /// Has no effect. A new leader commits it to learn which entries are committed (Ongaro 2014, section
    /// 6.4).
    Noop,
    /// Fills or empties one seat. The change takes effect as soon as it is appended.
    Seat(SeatChange),
    /// Lets the group make promises, because all promises of earlier groups have ended.
    Open,
    /// Application data, at most 989 bytes.
    Data(Arc<[u8]>),
}

/// An entry of the log.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Entry {
    /// The term of the leader that appended it.
    pub term: Term,
    /// The action.
    pub command: Command,
}

/// A committed entry, as the application sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Committed<'a> {
    /// The index of the entry.
    pub index: Index,
    /// The application's data, or `None` for one of Raft's own entries.
    pub data: Option<&'a [u8]>,
    /// Whether this replica is the leader and appended the entry in its current term.
    pub own_term: bool,
}
