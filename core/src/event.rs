//! Events and messages that a node returns to the application.

mod cluster;

use crate::base::{DeliveryError, Instant, NodeId};
use crate::locks::LockEvent;
use alloc::string::String;
use bytes::Bytes;
pub use cluster::{AbandonReason, ClusterEvent, CoordinatorLostReason, LeaveReason};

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

/// Id of a call from [`Node::poll_witness`](crate::Node::poll_witness).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WitnessCallId(pub(crate) u64);

/// A call that the adapter has to pass to the witness.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum WitnessCall {
    /// Reads the record. The result may be stale.
    Read,
    /// Checks that this node has the right to write, and changes nothing.
    Check,
    /// Stores `new` only if the record is `old`, in one atomic step. The call must not be repeated.
    Swap {
        /// The expected record. `None` stands for no record.
        old: Option<String>,
        /// The new record: one line of text, without a line break.
        new: String,
    },
}

/// The result of a [`WitnessCall`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum WitnessAnswer {
    /// The record, or `None` if there is no record.
    Read(Option<String>),
    /// This node has the right to write.
    Checked,
    /// Whether the new record was stored for good.
    Swapped(bool),
    /// The call has failed for this reason, which appears in logs. A swap may still take effect.
    Failed(String),
}

/// Recipients of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Target {
    /// One member. The message does not wait for a quorum.
    Node(NodeId),
    /// All other members at the time of the call. With `cluster_size` or `voters`, the message waits for a quorum, and
    /// goes to the members at that time.
    All,
}

/// Identifies one received request, for the reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReplyTo {
    pub(crate) peer: NodeId,
    pub(crate) epoch: u64,
    pub(crate) sequence: u64,
}

impl ReplyTo {
    /// Returns the sender of the request.
    pub const fn peer(self) -> NodeId {
        self.peer
    }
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
    /// An event in the cluster, or a warning about this node.
    Cluster(ClusterEvent),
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
    /// All targets of a message have their `SendDone`.
    SendFinished(SendId),
    /// All targets of a request have replied or failed.
    RequestDone(RequestId),
    /// An event about a lock of this node, or about a lock request.
    Lock(LockEvent),
    /// [`Node::leave`](crate::Node::leave) is complete. The node does nothing more.
    LeaveDone,
}
