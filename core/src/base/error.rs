//! Errors for messages, requests and datagrams.

use crate::base::NodeId;
use alloc::string::String;
use core::fmt;

/// Why a message or request was rejected immediately. Nothing was queued.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SendRefusal {
    /// The topic name is empty or too long.
    #[error("topic name must be 1 to 255 bytes long, got {len}")]
    Topic {
        /// Length of the name in bytes.
        len: usize,
    },
    /// The key is too long, or this kind of message cannot have a key.
    #[error(
        "invalid key ({len} bytes): the limit is 511 bytes, and only requests to a single node can have a \
         key"
    )]
    Key {
        /// Length of the key in bytes.
        len: usize,
    },
    /// The message is larger than `max_message_size`.
    #[error("message of {size} bytes exceeds max_message_size ({max})")]
    TooLarge {
        /// [Size](crate::NewMessage::size) of the message in bytes.
        size: usize,
        /// Value of `max_message_size` in bytes.
        max: usize,
    },
    /// A subscription has more than one receiver.
    #[error("a subscription must be addressed to a single node")]
    SubscriptionForAll,
    /// The message is not a request, and [`may_cast`](crate::Config#structfield.may_cast) is off.
    #[error("this node was started with may_cast = false, so it can send only requests")]
    MayNotCast,
    /// No member has this id.
    #[error("node {0} is not a member")]
    UnknownPeer(NodeId),
    /// This node is leaving the cluster.
    #[error("this node is leaving the cluster")]
    Leaving,
}

/// Why a message was not queued at its receiver, or why a request got no reply.
///
/// A receiver can [answer](crate::Node::answer) with any of the variants from `Full` to `TooSlow`, and their
/// strings are truncated to 1,024 bytes. The other variants arise only at the sender.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum DeliveryError {
    /// The message waited too long in a queue, or the queue is full. It did not run.
    Full,
    /// The receiver does not serve the topic.
    NotServed,
    /// The receiver is not responsible for the key, or has announced that it is leaving.
    NoHolder,
    /// The receiver could not decode the request.
    BadRequest(String),
    /// The handler for the key could not be started.
    StartFailed(String),
    /// The handler returned an error.
    Failed(String),
    /// The handler panicked.
    Panicked(String),
    /// The handler finished, but its reply could not be encoded or sent.
    BadReply(String),
    /// The handler took the request, but ended without replying.
    Dropped,
    /// A stream ended because its handler is moving to another node, as planned.
    Moved,
    /// A stream fell too far behind, because the network or the subscriber is too slow.
    TooSlow,
    /// The receiver is silent or has departed. The message was not sent in full, so it did not run.
    Unreachable,
    /// The message is larger than the receiver's `max_message_size`. It did not run.
    TooLarge,
    /// No quorum was present before the broadcast's deadline. Nothing was sent.
    NoQuorum,
    /// This node had not yet joined its cluster at the broadcast's deadline. Nothing was sent.
    NotReady,
    /// The message was sent, but no answer arrived before the deadline.
    Timeout,
    /// The message was sent, but the receiver then departed or lost its state for this node. A stream also
    /// ends with this error after about 3 s of silence.
    Disconnected,
    /// This node has started to leave the cluster. The message may have reached the receiver.
    Leaving,
}

impl DeliveryError {
    /// Returns whether a handler may have started working on the message. If not, it is safe to retry.
    pub const fn may_have_run(&self) -> bool {
        match self {
            Self::Failed(_)
            | Self::Panicked(_)
            | Self::BadReply(_)
            | Self::Dropped
            | Self::Moved
            | Self::TooSlow
            | Self::Timeout
            | Self::Disconnected
            | Self::Leaving => true,
            Self::Full
            | Self::NotServed
            | Self::NoHolder
            | Self::BadRequest(_)
            | Self::StartFailed(_)
            | Self::Unreachable
            | Self::NoQuorum
            | Self::NotReady
            | Self::TooLarge => false,
        }
    }
}

/// Why a datagram did not reach its destination, according to the operating system.
///
/// These errors are not authenticated, so they never end a lease or remove a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum TransmitError {
    /// There is no route to the destination, or no process is listening there.
    Unreachable,
    /// An earlier datagram was sent, and the network answered with an ICMP error such as "port unreachable".
    Undelivered,
    /// The socket does not support the destination's address family.
    AddressFamily,
    /// The datagram is larger than the path allows.
    TooLarge,
    /// Any other error.
    Other,
}

impl fmt::Display for TransmitError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Unreachable => "no route to host, or nothing is listening there",
            Self::Undelivered => "the network reported an undelivered datagram",
            Self::AddressFamily => "the socket does not support the address family",
            Self::TooLarge => "datagram exceeds the path MTU",
            Self::Other => "the operating system refused to send the datagram",
        })
    }
}
