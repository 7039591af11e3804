//! The messages that a node sends and delivers.

use crate::base::{Instant, NodeId};
use bytes::Bytes;

/// Id of a message that was passed to [`Node::send`](crate::Node::send). It rises from message to message of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MessageId(pub(crate) u64);

/// The receivers of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Target {
    /// One member, or this node.
    Node(NodeId),
    /// A broadcast to all members and to this node. With `cluster_size` or `voters`, it waits for a quorum, and goes to
    /// the members at that time.
    All,
    /// The same without this node.
    Others,
}

/// The answer that the sender of a message waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum MessageKind {
    /// A message whose deadline applies only until it [departs](crate::Event::Departed).
    Cast,
    /// A message, which the receiver answers when it has queued it.
    Message,
    /// A request, which the receiver answers when it has handled it.
    Request,
    /// A request for one node, which can [send values](crate::Node::send_value) before its answer. The deadline applies only
    /// until the first value.
    Subscription,
}

impl MessageKind {
    /// Returns whether the sender waits for a handler.
    pub const fn is_request(self) -> bool {
        matches!(self, Self::Request | Self::Subscription)
    }
}

/// A message or request for [`Node::send`](crate::Node::send).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct NewMessage {
    /// The answer that the sender waits for.
    pub kind: MessageKind,
    /// The name of the topic, 1 to 255 bytes.
    pub topic: Bytes,
    /// Names one of many handlers of the topic, in up to 511 bytes. Usually empty. Only a request for one node can have a
    /// key. Such a request never waits for an earlier answer, so its receiver has to admit or refuse it at once.
    pub key: Bytes,
    /// The payload.
    pub payload: Bytes,
    /// When the sender gives up. `None` stands for `message_timeout` from now.
    pub deadline: Option<Instant>,
}

impl NewMessage {
    /// The bytes that a waiting message counts in a queue or a window, beside its size. So tiny messages are bounded too.
    pub const OVERHEAD: usize = 256;
    /// The same for a value of a stream.
    pub const VALUE_OVERHEAD: usize = 64;
    /// The bytes for the timeout, and for the lengths of the topic and the key.
    pub(crate) const FIELDS: usize = 7;
    pub(crate) const MAX_KEY: usize = 511;

    /// Creates a message without a key, and with the default deadline.
    pub fn new(kind: MessageKind, topic: impl Into<Bytes>, payload: impl Into<Bytes>) -> Self {
        Self {
            kind,
            topic: topic.into(),
            key: Bytes::new(),
            payload: payload.into(),
            deadline: None,
        }
    }

    /// Returns the size that `max_message_size` limits: the topic, the key, the payload, and 7 bytes.
    pub const fn size(&self) -> usize {
        Self::FIELDS + self.topic.len() + self.key.len() + self.payload.len()
    }
}

/// Identifies a received message or request, for its answer. The values are ordered by the time of their delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReplyTo {
    /// Counts the deliveries of this node. So the value is unique even if a faulty sender repeats an id.
    pub(crate) delivery: u64,
    pub(crate) sender: NodeId,
    pub(crate) id: MessageId,
}

impl ReplyTo {
    /// Returns the sender, which can be this node.
    pub const fn sender(self) -> NodeId {
        self.sender
    }

    /// Returns the id that the message has at its sender.
    pub const fn id(self) -> MessageId {
        self.id
    }
}

/// A received message or request, which needs one [answer](crate::Node::answer). Those of one sender and one topic arrive
/// in the order in which they were sent, if they have no key.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Message {
    /// The sender, and the way back.
    pub reply_to: ReplyTo,
    /// Whether the sender waits for the handler. Otherwise it only waits until the message is queued.
    pub is_request: bool,
    /// The name of the topic.
    pub topic: Bytes,
    /// The [key](NewMessage::key), which is usually empty.
    pub key: Bytes,
    /// The payload.
    pub payload: Bytes,
    /// When the sender stops waiting for the answer. [`Instant::FAR_FUTURE`] for a cast.
    pub deadline: Instant,
}
