//! Events and messages that a node returns to the application.

use crate::base::{
    BootstrapRefusal, DeliveryError, Duration, GroupId, Instant, Member, NodeId, NotReady, QuarantineReason,
    RejectReason, ReplicaId,
};
use crate::locks::LockEvent;
use alloc::string::String;
use alloc::vec::Vec;
use bytes::Bytes;
use core::fmt;
use core::net::SocketAddr;

/// Id of a message that was passed to [`Node::send`](crate::Node::send), unique in this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SendId(pub(crate) u64);

/// Id of a request that was passed to [`Node::request`](crate::Node::request), unique in this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub(crate) u64);

/// Id of a name resolution from [`Node::poll_resolve`](crate::Node::poll_resolve).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ResolveId(pub(crate) u64);

/// A host name that the adapter has to resolve.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct ResolveRequest {
    /// Id to pass to [`Node::handle_resolved`](crate::Node::handle_resolved).
    pub id: ResolveId,
    /// The host name, without the port.
    pub host: String,
    /// The port to use with each address.
    pub port: u16,
}

/// Recipients of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Target {
    /// One member. The message does not wait for a quorum.
    Node(NodeId),
    /// All other members at the time of the call. With `cluster_size` set, the message waits for a quorum, and goes
    /// to the members at that time.
    All,
}

/// Reason why a process is no longer a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "snake_case"))]
#[non_exhaustive]
pub enum LeaveReason {
    /// It left the cluster.
    Left,
    /// It stopped answering.
    Failed,
    /// Another process answers at its address.
    Replaced,
    /// It became a member because other members had reported it, but its settings or protocol versions do not match.
    /// [`Event::Quarantined`] has the details. It can become a member again when they match.
    Quarantined,
}

impl fmt::Display for LeaveReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Left => "it left the cluster",
            Self::Failed => "it stopped answering",
            Self::Replaced => "another process answers at its address",
            Self::Quarantined => "it has other settings or protocol versions: give all nodes the same ones",
        })
    }
}

impl LeaveReason {
    /// Returns whether the process has departed for good. Otherwise it may only be unreachable.
    pub(crate) const fn is_final(self) -> bool {
        matches!(self, Self::Left | Self::Replaced)
    }
}

/// Identifies one received request, for the reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReplyTo {
    pub(crate) peer: NodeId,
    pub(crate) epoch: u64,
    pub(crate) sequence: u64,
}

/// A message or request from a member. The messages of one member arrive in the order in which it sent them.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Message {
    /// The sender.
    pub from: NodeId,
    /// The payload.
    pub payload: Bytes,
    /// Identifies the request in the call that sends the reply. `None` if this is not a request.
    pub reply_to: Option<ReplyTo>,
    /// Instant at which the sender stops waiting for the reply. `None` if this is not a request.
    pub deadline: Option<Instant>,
}

/// An event of a node, from [`Node::poll_event`](crate::Node::poll_event).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Event {
    /// A process became a member. For each id, `MemberJoined` and `MemberLeft` strictly alternate.
    MemberJoined(Member),
    /// The name, the metadata or the address of a member changed.
    MemberUpdated(Member),
    /// A process is no longer a member.
    MemberLeft {
        /// The member, as last known.
        member: Member,
        /// Reason why it is no longer a member.
        reason: LeaveReason,
    },
    /// The number of live voters reached the quorum or fell below it.
    QuorumChanged {
        /// Whether a quorum is present now.
        has_quorum: bool,
        /// Number of live voters, this node included if it is one.
        present: usize,
    },
    /// All seeds were tried, and those that answered have sent their member lists. The node waits for these lists
    /// until 10 s after its start. Emitted once per node.
    Ready,
    /// Outcome of a message for one target. Emitted exactly once for each target, unless the message is cancelled.
    SendDone {
        /// Id of the message.
        id: SendId,
        /// The target. `None` if the message failed before it had any target.
        to: Option<NodeId>,
        /// `Ok` if the message is in the queue of the target's application.
        result: Result<(), DeliveryError>,
    },
    /// One target replied to a request.
    Reply {
        /// Id of the request.
        id: RequestId,
        /// The target.
        from: NodeId,
        /// The reply.
        payload: Bytes,
    },
    /// One target will not reply to a request.
    RequestFailed {
        /// Id of the request.
        id: RequestId,
        /// The target. `None` if the request failed before it had any target.
        to: Option<NodeId>,
        /// Reason of the failure.
        error: DeliveryError,
    },
    /// Messages from this member to this node were lost, or may have been. Later messages arrive, or are reported in
    /// the same way.
    MessagesLost {
        /// The sender.
        from: NodeId,
    },
    /// All targets of a message have their `SendDone`.
    SendFinished(SendId),
    /// All targets of a request have replied or failed.
    RequestDone(RequestId),
    /// The name of a seed could not be resolved, or has no address. The node resolves it again after
    /// `refresh_interval`.
    ResolveFailed {
        /// The host name, without the port.
        host: String,
    },
    /// The settings or protocol versions of a process of this cluster do not match. It cannot be a member.
    Quarantined {
        /// Id of the process.
        id: NodeId,
        /// Address of the process.
        addr: SocketAddr,
        /// The differences.
        reasons: Vec<QuarantineReason>,
    },
    /// A quarantined process has departed, or its settings and protocol versions match now.
    QuarantineEnded {
        /// Id of the process.
        id: NodeId,
    },
    /// A datagram from this address uses a key that this node does not have. One of the two nodes may have missed a
    /// key rotation. Emitted at most once in 10 s for each address.
    UnknownKey {
        /// Address of the sender.
        addr: SocketAddr,
        /// Id of the unknown key.
        key: crate::KeyId,
    },
    /// This node is not ready. The node checks this 5 s after its start, and every 30 s after that.
    NotReady(NotReady),
    /// Another process refused this node.
    Rejected {
        /// Address of the process.
        addr: SocketAddr,
        /// Reason of the refusal.
        reason: RejectReason,
    },
    /// The group of this node has another leader, or its leader is unknown now.
    LeaderChanged {
        /// The new leader, which may be this node. `None` if it is unknown.
        leader: Option<NodeId>,
        /// Current term.
        term: u64,
        /// Reason why there is no known leader; `None` if there is one.
        reason: Option<LeaderLostReason>,
    },
    /// A replica got a seat of the group, or lost it. Not emitted for the seats that the group has when this node joins
    /// it.
    SeatChanged {
        /// The replica.
        replica: ReplicaId,
        /// Whether it has a seat now.
        has_seat: bool,
    },
    /// This node left its group and forgot the log. It continues as a new replica, and joins or bootstraps another
    /// group.
    ///
    /// With `cluster_size` set, the holders of all locks of this node receive [`LockEvent::Stop`]. Without it, the
    /// locks move to the next group, unless that group does not know them.
    GroupAbandoned {
        /// The abandoned group.
        group: GroupId,
        /// Reason why the group was abandoned.
        reason: AbandonReason,
    },
    /// Two groups of this cluster have met, and both have a quorum. So more than `cluster_size` (plus `surge`) voters
    /// were alive at some time. One of the groups yields. The other one grants no locks until the leases of the first
    /// have ended.
    ///
    /// Without `cluster_size`, two groups have met that were created independently, and one of them yields.
    ConflictDetected {
        /// The group of this node.
        ours: GroupId,
        /// The other group.
        theirs: GroupId,
    },
    /// This node could bootstrap a group, but must not. Emitted when the reason appears, and again only if it changes
    /// or returns.
    BootstrapRefused {
        /// Reason why it must not.
        reason: BootstrapRefusal,
    },
    /// For a minute, more voters have been alive than `cluster_size` and `surge` allow. A network failure can give one
    /// lock to two holders then. Emitted again only if the surplus ends and returns.
    SurplusVoters {
        /// Number of live voters.
        seen: usize,
        /// Maximum number of live voters.
        allowed: usize,
    },
    /// The wall clocks of a peer and of this node differ by more than an hour. Only tokens and planned runs depend
    /// on wall clocks. Tokens can go back if all voters stop, and the clock of the first one to start again is behind.
    ClockSkewed {
        /// Id of the peer.
        id: NodeId,
        /// The difference.
        by: Duration,
    },
    /// An event about a lock of this node, or about a lock request.
    Lock(LockEvent),
    /// [`Node::leave`](crate::Node::leave) is complete. The node does nothing more.
    LeaveDone,
}

/// Reason why a node no longer knows the leader of its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "snake_case"))]
#[non_exhaustive]
pub enum LeaderLostReason {
    /// The leader has left the cluster, or is leaving it.
    Left,
    /// The leader sent nothing for one to two `election_timeout`s.
    Silent,
    /// This node was the leader, and no quorum answered it for two `election_timeout`s.
    NoQuorum,
    /// Another voter has begun an election.
    Election,
    /// This node has abandoned the group, see [`Event::GroupAbandoned`].
    Abandoned,
}

impl fmt::Display for LeaderLostReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Left => "the leader is leaving or has left the cluster",
            Self::Silent => "the leader stopped answering",
            Self::NoQuorum => "this node was the leader, and too few voters answered it",
            Self::Election => "another voter has begun an election",
            Self::Abandoned => "this node has abandoned the group",
        })
    }
}

/// Reason why a node abandoned its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "snake_case"))]
#[non_exhaustive]
pub enum AbandonReason {
    /// The bootstrap of the group was not completed in time.
    NotBootstrapped,
    /// The group has lost its quorum for good, and enough voters are ready to bootstrap a new one.
    QuorumLost,
    /// Another group has a quorum, and this one has none. Without `cluster_size`: another group took over from this
    /// one.
    Superseded,
    /// Two groups met, and this one yielded; see [`Event::ConflictDetected`].
    Conflict,
}

impl fmt::Display for AbandonReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NotBootstrapped => "its bootstrap was not completed in time",
            Self::QuorumLost => "it had lost its quorum for good",
            Self::Superseded => "another group has taken over",
            Self::Conflict => {
                "it met another group and yielded: run no more voters than cluster_size and surge allow"
            }
        })
    }
}
