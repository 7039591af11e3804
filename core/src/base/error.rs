//! Errors of messages and requests.

use crate::base::NodeId;
use alloc::string::String;

/// Reason why a message or request was refused at once. Nothing was queued.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SendRefusal {
    /// The name of the topic is out of range.
    #[error("the name of the topic has {len} bytes; allowed: 1 to 255")]
    Topic {
        /// Length of the name in bytes.
        len: usize,
    },
    /// The key is too long, or the message must not have a key.
    #[error("the key has {len} bytes; allowed: up to 511 in a request for one node, and otherwise 0")]
    Key {
        /// Length of the key in bytes.
        len: usize,
    },
    /// The message is larger than `max_message_size`.
    #[error("the message has {size} bytes; the limit is max_message_size = {max}")]
    TooLarge {
        /// [Size](crate::NewMessage::size) of the message in bytes.
        size: usize,
        /// Value of `max_message_size` in bytes.
        max: usize,
    },
    /// A subscription has more than one receiver.
    #[error("a subscription needs one node as its receiver")]
    SubscriptionForAll,
    /// No member has this id.
    #[error("node {0} is not a member")]
    UnknownPeer(NodeId),
    /// This node is leaving the cluster.
    #[error("this node is leaving the cluster")]
    Leaving,
}

/// Reason why a message was not queued at its receiver, or why a request has no reply.
///
/// The receiver can [answer](crate::Node::answer) with each error from `Full` to `TooSlow`. Texts are cut to 1,024 bytes.
/// The other errors arise only at the sender.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum DeliveryError {
    /// The message has waited too long in a queue, or the queue is full. It has not run.
    Full,
    /// The receiver does not serve the topic.
    NotServed,
    /// The receiver is not responsible for the key, or has announced that it leaves.
    NoHolder,
    /// The receiver cannot read the request.
    BadRequest(String),
    /// The handler for the key could not be started.
    StartFailed(String),
    /// The handler has returned an error.
    Failed(String),
    /// The handler has panicked.
    Panicked(String),
    /// The handler has finished, but its reply cannot be written or sent.
    BadReply(String),
    /// The handler has taken the request, and has ended without a reply.
    Dropped,
    /// A stream has ended because its handler is moving to another node, as planned.
    Moved,
    /// The values of a stream have piled up, because the network or the subscriber is too slow.
    TooSlow,
    /// The receiver is silent or has departed. The message was not sent completely, so it has not run.
    Unreachable,
    /// The message is larger than the `max_message_size` of the receiver. It has not run.
    TooLarge,
    /// No quorum was present before the deadline of a broadcast. Nothing was sent.
    NoQuorum,
    /// The message was sent, and no answer has arrived before the deadline.
    Timeout,
    /// The message was sent, and the receiver has then departed or has lost its state for this node. A stream also ends
    /// in this way after about 3 s of silence.
    Disconnected,
    /// This node has begun to leave the cluster. The receiver may have the message.
    Leaving,
}

impl DeliveryError {
    /// Returns whether a handler may have begun to work on the message. If not, the message can safely be sent again.
    pub const fn may_have_run(&self) -> bool {
        matches!(
            self,
            Self::Failed(_)
                | Self::Panicked(_)
                | Self::BadReply(_)
                | Self::Dropped
                | Self::Moved
                | Self::TooSlow
                | Self::Timeout
                | Self::Disconnected
                | Self::Leaving
        )
    }
}
