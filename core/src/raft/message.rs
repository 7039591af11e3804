//! Messages between replicas.

use super::entry::{Entry, Index, Position, Round, Term};
use crate::base::{GroupId, RaftId};
use alloc::vec::Vec;
use bytes::Bytes;

/// A message with its group, sender and addressee.
///
/// **SAFETY (addressed replicas)** A message belongs to one group and to one replica. A message for a replica
/// that has ended gets no answer, and an answer never counts for another replica or group.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Envelope<M = Message> {
    /// The group of the message. For bootstrap messages, the group that would begin.
    pub group: GroupId,
    /// The sender.
    pub from: RaftId,
    /// The addressee.
    pub to: RaftId,
    /// The content.
    pub message: M,
}

/// The content of a message. Names and section numbers are those of Ongaro, "Consensus: bridging theory and
/// practice", 2014.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Message {
    /// Requests a vote for the bootstrap of a group. Repeats tell the voters that the candidate is still
    /// alive.
    BootstrapRequest,
    /// Votes for a bootstrap candidate.
    BootstrapVote {
        /// The voter's floor.
        floor: u64,
    },
    /// Checks whether a candidate would get a vote. Neither side changes its term or vote (section 9.6).
    PreVote {
        /// The term that the election would begin.
        term: Term,
        /// The last entry of the sender's log.
        last: Position,
    },
    /// Answers a `PreVote`.
    PreVoteReply {
        /// The term of the request if `granted`, otherwise the responder's term.
        term: Term,
        /// Whether the replica would vote for the sender.
        granted: bool,
    },
    /// Requests a vote (section 3.4).
    RequestVote {
        /// The candidate's term.
        term: Term,
        /// The last entry of the candidate's log.
        last: Position,
    },
    /// Answers a `RequestVote`.
    Vote {
        /// The voter's term.
        term: Term,
        /// Whether the replica voted for the candidate.
        granted: bool,
    },
    /// Replicates entries (section 3.5). Also serves as a heartbeat, and as the request of a quorum round.
    Append {
        /// The leader's term.
        term: Term,
        /// The position before the first entry.
        prev: Position,
        /// The entries; often none.
        entries: Vec<Entry>,
        /// The leader's commit index.
        commit: Index,
        /// The leader's newest quorum round.
        round: Round,
    },
    /// Answers an `Append`, or the last missing piece of a snapshot.
    AppendReply {
        /// The follower's term.
        term: Term,
        /// If `matched`, the index up to which the follower's log matches the leader's. Otherwise the index
        /// after which the leader should try next.
        index: Index,
        /// Whether the follower's log contains the position before the entries.
        matched: bool,
        /// The round of the message being answered. 0 if that message was from an earlier term, or if this
        /// replica does not hold the group's `Bootstrap`.
        round: Round,
    },
    /// Sends a piece of a snapshot to a replica that lacks compacted entries (chapter 5).
    Snapshot {
        /// The leader's term.
        term: Term,
        /// The last entry that the snapshot covers.
        last: Position,
        /// The offset of this piece, in bytes.
        offset: u32,
        /// The size of the whole snapshot, in bytes.
        total: u32,
        /// The bytes of this piece; none in a heartbeat.
        data: Bytes,
        /// The leader's newest quorum round.
        round: Round,
    },
    /// Acknowledges pieces of an incomplete snapshot.
    SnapshotReply {
        /// The follower's term.
        term: Term,
        /// The last entry that the snapshot covers.
        last: Position,
        /// The number of contiguous bytes received from the start.
        received: u32,
        /// The round of the message being answered. 0 if this replica does not hold the group's `Bootstrap`.
        round: Round,
    },
    /// Tells the addressee to campaign immediately, in order to transfer leadership to it (section 3.10).
    TimeoutNow {
        /// The leader's term.
        term: Term,
    },
    /// Passes the rest of a leader's mandate to a candidate of the next term. This is not part of Raft: the
    /// replica only checks its term, and the lock service handles it.
    Mandate {
        /// The candidate's term.
        term: Term,
        /// What was left of the mandate when the `RequestVote` arrived, in milliseconds.
        left: u32,
        /// The highest token that the mandate allows.
        ceiling: u64,
    },
}

impl Message {
    /// Returns the message's term, or `None` for bootstrap messages.
    pub const fn term(&self) -> Option<Term> {
        match *self {
            Self::BootstrapRequest | Self::BootstrapVote { .. } => None,
            Self::PreVote { term, .. }
            | Self::PreVoteReply { term, .. }
            | Self::RequestVote { term, .. }
            | Self::Vote { term, .. }
            | Self::Append { term, .. }
            | Self::AppendReply { term, .. }
            | Self::Snapshot { term, .. }
            | Self::SnapshotReply { term, .. }
            | Self::TimeoutNow { term }
            | Self::Mandate { term, .. } => Some(term),
        }
    }
}
