//! Ids of processes, replicas and groups.

use core::fmt;
use core::str::FromStr;

/// Identifies a process with 128 random bits drawn at startup. A restarted process is a new node with a new
/// id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
// The alignment of `u128` would add padding to every id of a replica or group.
#[repr(Rust, packed(8))]
pub struct NodeId(pub(crate) u128);

impl NodeId {
    /// Creates an id from 16 bytes in big-endian order.
    pub const fn from_bytes(bytes: [u8; 16]) -> Self {
        Self(u128::from_be_bytes(bytes))
    }

    /// Returns the id as 16 bytes in big-endian order.
    pub const fn to_bytes(self) -> [u8; 16] {
        self.0.to_be_bytes()
    }

    /// Returns the id with this [`voter_index`](Self::voter_index).
    pub(crate) const fn with_voter_index(self, index: u8) -> Self {
        Self(self.0 & !0xff | index as u128)
    }

    /// The smallest id. Ids are random, so no node has it.
    pub(crate) const MIN: Self = Self(0);
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", { self.0 })
    }
}

impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", self.short())
    }
}

/// The error returned when a node id is not 32 hexadecimal digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("node id must be 32 hex digits")]
pub struct ParseNodeIdError;

impl FromStr for NodeId {
    type Err = ParseNodeIdError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text.len() != 32 || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(ParseNodeIdError);
        }
        u128::from_str_radix(text, 16)
            .map(Self)
            .map_err(|_| ParseNodeIdError)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::string::ToString;

    #[test]
    fn node_id_text_round_trips() {
        let id = NodeId::from_bytes(*b"0123456789abcdef");
        assert_eq!(id.to_string().parse(), Ok(id));
        assert_eq!(
            "+0000000000000000000000000000000".parse::<NodeId>(),
            Err(ParseNodeIdError)
        );
        assert_eq!("12".parse::<NodeId>(), Err(ParseNodeIdError));
    }
}

/// The id under which a process takes part in Raft.
///
/// A process that abandons its group forgets its log and its votes, and continues as the next generation. A
/// process that restarts gets a new [`NodeId`]. Either way, an id never votes again after losing its log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RaftId {
    /// The process.
    pub node: NodeId,
    /// Number of groups that the process has abandoned.
    pub generation: u32,
}

impl RaftId {
    /// Returns a process's first id.
    pub const fn first(node: NodeId) -> Self {
        Self { node, generation: 0 }
    }
}

impl fmt::Debug for RaftId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}.{}", self.node, self.generation)
    }
}

impl fmt::Display for RaftId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.node, self.generation)
    }
}

/// Identifies one replicated log, from its bootstrap to its end. Each group counts its own terms.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GroupId {
    /// The voter that created the group.
    pub creator: RaftId,
    /// Number of groups that the creator has tried to create, including this one.
    pub attempt: u64,
}

impl fmt::Debug for GroupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}/{}", self.creator, self.attempt)
    }
}

impl fmt::Display for GroupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.creator, self.attempt)
    }
}
