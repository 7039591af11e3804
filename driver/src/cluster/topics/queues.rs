//! The queues of the topics that a node serves.
//!
//! A message is answered when it enters the queue of its topic. While the queue is full, further messages wait in front of
//! it without an answer, which makes their senders wait too.

use crate::cluster::lock;
use crate::cluster::shared::Shared;
use crate::cluster::work::Accepted;
use crate::envelope::{Envelope, encode_reply};
use crate::error::MessageError;
use crate::log;
use alloc::collections::{BTreeMap, VecDeque};
use alloc::sync::Arc;
use alloc::vec::Vec;
use bytes::Bytes;
use core::task::{Context, Poll, Waker};
use quorate_core::{Config, Instant, NodeId, ReplyTo};
use std::sync::Mutex;

/// Maximum number of messages of one sender that wait in front of a queue. That is twice the window of the sender, whose
/// time limits end a little earlier than here.
const MAX_WAITING: usize = 512;

/// The way back to the sender of a message.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ReplyPath {
    Peer(ReplyTo),
    /// The number of a message of this node to itself.
    Own(u64),
}

/// A message or request that has arrived.
#[derive(Debug)]
pub(crate) struct Received {
    pub(crate) from: NodeId,
    pub(crate) payload: Bytes,
    pub(crate) path: ReplyPath,
    /// When the sender gives up.
    pub(crate) deadline: Instant,
}

/// A message or request that this node has accepted.
#[derive(Debug)]
pub(in crate::cluster) struct Queued {
    pub(in crate::cluster) from: NodeId,
    pub(in crate::cluster) envelope: Envelope,
    pub(in crate::cluster) path: ReplyPath,
    pub(in crate::cluster) deadline: Instant,
    pub(in crate::cluster) accepted: Accepted,
}

#[derive(Debug, Default)]
struct Queue {
    messages: VecDeque<Queued>,
    bytes: usize,
    max_messages: usize,
    max_bytes: usize,
    /// The messages in front of the full queue.
    waiting: VecDeque<Queued>,
    /// The number of the waiting messages of each sender, and their bytes.
    senders: BTreeMap<NodeId, (usize, usize)>,
    waker: Option<Waker>,
}

impl Queue {
    fn has_room(&self, message: &Queued) -> bool {
        self.messages.len() < self.max_messages && self.bytes + message.envelope.value.len() <= self.max_bytes
    }

    /// Adds a message to the queue. Returns its path if its sender has waited only for that.
    fn push(&mut self, message: Queued) -> Option<ReplyPath> {
        let path = (!message.envelope.is_request).then_some(message.path);
        self.bytes += message.envelope.value.len();
        self.messages.push_back(message);
        path
    }

    /// Lets a message wait in front of the queue. Returns `false` if its sender has too many messages there.
    fn hold(&mut self, message: Queued) -> bool {
        let (count, bytes) = self.senders.entry(message.from).or_default();
        let has_room = *count < MAX_WAITING && *bytes < self.max_bytes * 2;
        if has_room {
            *count += 1;
            *bytes += message.envelope.value.len();
            self.waiting.push_back(message);
        }
        has_room
    }

    /// Moves waiting messages into the queue, and drops those whose senders have given up. Returns the paths to answer.
    fn admit(&mut self, now: Instant) -> Vec<ReplyPath> {
        let mut paths = Vec::new();
        while self
            .waiting
            .front()
            .is_some_and(|next| next.deadline <= now || self.has_room(next))
            && let Some(message) = self.waiting.pop_front()
        {
            match self.senders.get_mut(&message.from) {
                Some((count @ 2.., bytes)) => {
                    *count -= 1;
                    *bytes -= message.envelope.value.len();
                }
                _ => drop(self.senders.remove(&message.from)),
            }
            if now < message.deadline {
                paths.extend(self.push(message));
            }
        }
        debug_assert_eq!(self.waiting.is_empty(), self.senders.is_empty());
        paths
    }
}

/// Tells the senders that their messages are in the queue.
fn acknowledge(shared: &Shared, paths: Vec<ReplyPath>) {
    for path in paths {
        shared.close_request(path, Some(encode_reply(Ok(&[]))));
    }
}

/// The queues of all served topics, by name.
#[derive(Debug, Default)]
pub(crate) struct Queues(Mutex<BTreeMap<Bytes, Queue>>);

impl Queues {
    /// Returns whether a message is for a handler of this node, and its topic is not served.
    pub(crate) fn lacks_handler(&self, payload: &Bytes) -> bool {
        Envelope::decode(payload).is_some_and(|envelope| {
            envelope.holder_of.is_empty() && !lock(&self.0).contains_key(&envelope.topic)
        })
    }

    /// Passes a message to its topic or its inbox. Returns the reply, unless it follows later.
    pub(crate) fn deliver(shared: &Arc<Shared>, received: Received) -> Option<Bytes> {
        let Received {
            from,
            payload,
            path,
            deadline,
        } = received;
        let refuse = |error| Some(encode_reply(Err(&error)));
        let Some(envelope) = Envelope::decode(&payload) else {
            return refuse(MessageError::BadRequest("its envelope is not valid".into()));
        };
        let Some(accepted) = Accepted::new(shared, matches!(path, ReplyPath::Own(_))) else {
            return refuse(MessageError::NotServed);
        };
        let message = Queued {
            from,
            envelope,
            path,
            deadline,
            accepted,
        };
        if !message.envelope.holder_of.is_empty() {
            return shared.endpoints.deliver(message).err().and_then(refuse);
        }
        let mut queues = lock(&shared.topics.0);
        let Some(queue) = queues.get_mut(&message.envelope.topic) else {
            return refuse(MessageError::NotServed);
        };
        let admitted = if queue.waiting.is_empty() {
            Vec::new()
        } else {
            queue.admit(shared.now())
        };
        let reply = if queue.waiting.is_empty() && queue.has_room(&message) {
            queue.push(message).map(|_| encode_reply(Ok(&[])))
        } else if queue.hold(message) {
            None
        } else {
            refuse(MessageError::Full)
        };
        let waker = queue.waker.take();
        drop(queues);
        waker.into_iter().for_each(Waker::wake);
        acknowledge(shared, admitted);
        reply
    }
}

/// The reading end of the queue of a topic. The topic is served while this value exists.
pub(super) struct Reader {
    shared: Arc<Shared>,
    name: Bytes,
}

impl Reader {
    /// Returns `None` if the topic has a reader already.
    pub(super) fn open(shared: &Arc<Shared>, name: &Bytes, config: &Config) -> Option<Self> {
        let mut queues = lock(&shared.topics.0);
        if queues.contains_key(name) {
            return None;
        }
        let queue = Queue {
            max_messages: config.tuning.message_queue_size,
            max_bytes: config.tuning.window_bytes * 8,
            ..Queue::default()
        };
        queues.insert(name.clone(), queue);
        drop(queues);
        // A message may already wait for this topic.
        shared.doorbell.ring();
        Some(Self {
            shared: Arc::clone(shared),
            name: name.clone(),
        })
    }

    pub(super) fn poll_next(&self, cx: &Context<'_>) -> Poll<Queued> {
        let mut queues = lock(&self.shared.topics.0);
        // Only this reader removes its queue.
        let Some(queue) = queues.get_mut(&self.name) else {
            return Poll::Pending;
        };
        let Some(message) = queue.messages.pop_front() else {
            queue.waker = Some(cx.waker().clone());
            return Poll::Pending;
        };
        queue.bytes -= message.envelope.value.len();
        if !queue.waiting.is_empty() {
            let admitted = queue.admit(self.shared.now());
            drop(queues);
            acknowledge(&self.shared, admitted);
        }
        Poll::Ready(message)
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        let queue = lock(&self.shared.topics.0).remove(&self.name).unwrap_or_default();
        let error = MessageError::NotServed;
        let (requests, answered): (Vec<_>, Vec<_>) = queue
            .messages
            .into_iter()
            .partition(|message| message.envelope.is_request);
        for message in answered {
            log::message_failed(&self.name, message.from, &error);
        }
        for message in requests.into_iter().chain(queue.waiting) {
            self.shared
                .close_request(message.path, Some(encode_reply(Err(&error))));
        }
    }
}
