//! The queues of the topics that a node serves.

use crate::cluster::shared::Shared;
use crate::cluster::work::Accepted;
use crate::cluster::{InboxMessage, ReplyPath, lock};
use crate::envelope::{Envelope, encode_reply};
use crate::error::TopicError;
use crate::log;
use alloc::collections::btree_map::Entry;
use alloc::collections::{BTreeMap, VecDeque};
use alloc::sync::Arc;
use bytes::Bytes;
use core::task::{Context, Poll, Waker};
use quorate_core::{Instant, NodeId};
use std::sync::Mutex;

/// Maximum number of messages that wait for the handler of a topic.
const MAX_MESSAGES: usize = 1024;
/// Maximum number of these that are requests of one sender. With the running handlers, that is less than the open requests of one lane,
/// so a slow topic leaves room for other topics.
const MAX_REQUESTS: usize = 512;

/// A message or request that waits for its handler.
#[derive(Debug)]
pub(super) struct Queued {
    pub(super) from: NodeId,
    pub(super) envelope: Envelope,
    /// The way back and the caller's deadline. `None` if the sender does not wait for the handler.
    pub(super) request: Option<(ReplyPath, Instant)>,
    pub(super) accepted: Accepted,
}

#[derive(Debug, Default)]
struct Queue {
    messages: VecDeque<Queued>,
    /// Number of waiting requests of each sender.
    requests: BTreeMap<NodeId, usize>,
    bytes: usize,
    max_bytes: usize,
    waker: Option<Waker>,
}

/// The queues of all served topics, by name.
#[derive(Debug, Default)]
pub(crate) struct Queues(Mutex<BTreeMap<Bytes, Queue>>);

impl Queues {
    /// Puts a received request into the queue of its topic. Returns the reply, unless the handler has to give it.
    pub(crate) fn deliver(
        shared: &Arc<Shared>,
        now: Instant,
        path: ReplyPath,
        message: &InboxMessage,
    ) -> Option<Bytes> {
        let refuse = |error| Some(encode_reply(Err(&error)));
        let Some(envelope) = Envelope::decode(&message.payload) else {
            return refuse(TopicError::BadRequest("its envelope is not valid".into()));
        };
        let Some(accepted) = Accepted::new(shared, matches!(path, ReplyPath::Own(_))) else {
            return refuse(TopicError::NotServed);
        };
        let mut queues = lock(&shared.topics.0);
        let Some(queue) = queues.get_mut(&envelope.topic) else {
            return refuse(TopicError::NotServed);
        };
        let has_too_many = envelope.is_request && queue.requests.get(&message.from) >= Some(&MAX_REQUESTS);
        if has_too_many
            || queue.messages.len() >= MAX_MESSAGES
            || queue.bytes + envelope.value.len() > queue.max_bytes
        {
            return refuse(TopicError::QueueFull);
        }
        let request = envelope
            .is_request
            .then(|| (path, now + message.remaining.unwrap_or_default()));
        if envelope.is_request {
            *queue.requests.entry(message.from).or_default() += 1;
        }
        queue.bytes += envelope.value.len();
        queue.messages.push_back(Queued {
            from: message.from,
            envelope,
            request,
            accepted,
        });
        let waker = queue.waker.take();
        drop(queues);
        waker.into_iter().for_each(Waker::wake);
        request.is_none().then(|| encode_reply(Ok(&[])))
    }
}

/// The reading end of the queue of a topic. The topic is served while this value exists.
pub(super) struct Reader {
    shared: Arc<Shared>,
    name: Bytes,
}

impl Reader {
    pub(super) fn open(shared: &Arc<Shared>, name: &Bytes, max_bytes: usize) -> Result<Self, TopicError> {
        let mut queues = lock(&shared.topics.0);
        if queues.contains_key(name) {
            return Err(TopicError::AlreadyServed);
        }
        let queue = Queue {
            max_bytes,
            ..Queue::default()
        };
        queues.insert(name.clone(), queue);
        Ok(Self {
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
        if message.request.is_some()
            && let Entry::Occupied(mut requests) = queue.requests.entry(message.from)
        {
            *requests.get_mut() -= 1;
            if *requests.get() == 0 {
                requests.remove();
            }
        }
        Poll::Ready(message)
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        let queue = lock(&self.shared.topics.0).remove(&self.name);
        for message in queue.into_iter().flat_map(|queue| queue.messages) {
            let error = TopicError::NotServed;
            match message.request {
                Some((path, _)) => self.shared.close_request(path, Some(encode_reply(Err(&error)))),
                None => log::message_failed(&self.name, message.from, &error),
            }
        }
    }
}
