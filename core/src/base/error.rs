//! Errors of messages, requests and replies.

use crate::base::{Duration, NodeId};

/// A queue of messages that is full has room again after a few round trips.
const QUEUE_RETRY: Duration = Duration::from_millis(50);

/// Reason why a message or request was refused at once. Nothing was queued.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SendRefusal {
    /// The message is larger than `max_message_size`.
    #[error("message has {size} bytes; the limit is max_message_size = {max}")]
    TooLarge {
        /// Size of the message in bytes.
        size: usize,
        /// Value of `max_message_size` in bytes.
        max: usize,
    },
    /// No member has this id.
    #[error("node {0} is not a member")]
    UnknownPeer(NodeId),
    /// Too many messages and requests wait to be sent to this peer, or too many broadcasts wait for a quorum. Each of
    /// these queues has at most `send_queue_size` messages, with eight times `window_bytes` in total.
    ///
    /// A request is also refused if `send_queue_size` + `window_messages` requests to this peer have no reply yet.
    #[error("too many queued messages (limits send_queue_size = {limit} and window_bytes)")]
    QueueFull {
        /// Value of `send_queue_size`.
        limit: usize,
    },
    /// This node is leaving the cluster.
    #[error("this node is leaving the cluster")]
    Leaving,
}

impl SendRefusal {
    /// Returns the minimum time after which a retry makes sense; `None` if the same message would be refused again.
    pub const fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::QueueFull { .. } => Some(QUEUE_RETRY),
            _ => None,
        }
    }
}

/// Reason why a reply was refused at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReplyRefusal {
    /// The reply is larger than `max_message_size`. After [`Node::reply`](crate::Node::reply) the request stays open,
    /// so a smaller reply can follow. An API that consumes a handle of the request closes it instead.
    #[error("reply has {size} bytes; the limit is max_message_size = {max}")]
    TooLarge {
        /// Size of the reply in bytes.
        size: usize,
        /// Value of `max_message_size` in bytes.
        max: usize,
    },
    /// The message is not a request, it was answered before, its deadline has passed, or its sender has departed.
    #[error("the request is not open: it was answered, has timed out, or its sender has left")]
    NotOpen,
    /// 1,024 replies to this peer are in flight, or 1 MiB of them (`max_message_size` if that is larger). The request
    /// fails with [`DeliveryError::ReplyLost`] at its sender.
    #[error("too many unacknowledged replies to this peer; the caller gets `ReplyLost`")]
    Full,
}

/// Reason why a message was not delivered, or why a request has no reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum DeliveryError {
    /// There was no acknowledgement, or no reply, before the deadline. The peer may or may not have received the
    /// message.
    #[error("not acknowledged before the deadline")]
    Timeout,
    /// The peer left or failed. It may or may not have received the message.
    #[error("the peer disconnected before responding")]
    PeerDisconnected,
    /// The peer has lost its state for messages from this node. It may or may not have processed the message before.
    /// It will not process it from now on.
    #[error("the peer has lost track of the request, and may have processed it")]
    OutcomeUnknown,
    /// The peer has processed the request, but its reply was lost: too many replies were in flight, or the reply is
    /// larger than the `max_message_size` of this node.
    #[error("the request was processed, but its reply was lost")]
    ReplyLost,
    /// Too many messages to this peer were waiting. Nothing was sent to it.
    #[error("too many queued messages to this peer")]
    QueueFull,
    /// The message is larger than the `max_message_size` of the peer. It was not delivered.
    #[error("the message is larger than the peer's max_message_size")]
    TooLarge,
    /// No quorum was present before the deadline. Nothing was sent.
    #[error("quorum was not reached before the deadline")]
    NoQuorum,
    /// This node began to leave the cluster. The peer may or may not have received the message.
    #[error("this node left the cluster before the delivery")]
    Leaving,
}

impl DeliveryError {
    /// Returns the minimum time after which a retry makes sense.
    ///
    /// `None` if the same message would fail again, or if the peer may have received it. In the second case, only the
    /// application knows whether the message may arrive twice.
    pub const fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::QueueFull => Some(QUEUE_RETRY),
            // The message has already waited for a quorum until its deadline.
            Self::NoQuorum => Some(Duration::ZERO),
            _ => None,
        }
    }
}
