//! Orders a group's writes to the witness.

use super::GroupId;

/// A version of the witness record: a group, and the number of one of its stored writes. The default means no
/// group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RecordVersion {
    /// A digest of the group's id. The whole id would make M2 larger than M1.
    pub(crate) group: u64,
    pub(crate) number: u64,
}

impl RecordVersion {
    pub(crate) fn new(group: Option<GroupId>, number: u64) -> Self {
        let Some(GroupId { creator, attempt }) = group else {
            return Self::default();
        };

        // Node ids are random, so these bits need no hashing.
        let node = u128::from_be_bytes(creator.node.to_bytes()) as u64;
        let group = node ^ (u64::from(creator.generation) << 32) ^ attempt;
        Self { group, number }
    }

    /// Returns whether this version belongs to the same group as `other` and is newer.
    pub(crate) const fn is_ahead_of(self, other: Self) -> bool {
        self.group == other.group && self.number > other.number
    }

    /// Returns whether this version belongs to the same group as `other` and is at least as new.
    pub(crate) const fn covers(self, other: Self) -> bool {
        self.group == other.group && self.number >= other.number
    }
}
