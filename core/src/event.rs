//! Events and messages that a node returns to the application.

mod cluster;
mod message;

use crate::base::{DeliveryError, NodeId};
use crate::locks::LockEvent;
use alloc::string::String;
use bytes::Bytes;
pub use cluster::{AbandonReason, ClusterEvent, CoordinatorLostReason, LeaveReason};
pub use message::{Message, MessageId, MessageKind, NewMessage, ReplyTo, Target};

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

/// An event of a node, from [`Node::poll_event`](crate::Node::poll_event).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Event {
    /// An event in the cluster, or a warning about this node.
    Cluster(ClusterEvent),
    /// A cast or a broadcast is on its way: the node keeps it for each receiver, and it can no longer be cancelled.
    Departed(MessageId),
    /// The outcome of a message at one receiver. Each receiver has exactly one, unless the message is cancelled.
    Outcome {
        /// Id of the message.
        id: MessageId,
        /// The receiver.
        from: NodeId,
        /// The reply to a request. It is empty for a message, which the receiver has queued.
        result: Result<Bytes, DeliveryError>,
    },
    /// The next value of a [subscription](MessageKind::Subscription). The values arrive in order, each once and without a gap,
    /// until the [`Outcome`](Self::Outcome). The application has to [cancel](crate::Node::cancel) a subscription whose values
    /// it cannot keep.
    Value {
        /// Id of the subscription.
        id: MessageId,
        /// The value.
        value: Bytes,
    },
    /// The last event of a message.
    Finished {
        /// Id of the message.
        id: MessageId,
        /// An error if a broadcast has not departed. It then has no [`Outcome`](Self::Outcome).
        result: Result<(), DeliveryError>,
    },
    /// The sender of a delivered request no longer waits. The request still needs its answer, but it need not run. If it
    /// has got a value, its stream has ended, and it needs no answer.
    Cancelled(ReplyTo),
    /// An event about a lock of this node, or about a lock request.
    Lock(LockEvent),
    /// [`Node::leave`](crate::Node::leave) is complete. The node does nothing more.
    LeaveDone,
}
