//! The messages and requests that a node sends to itself.

use crate::cluster::{InboxMessage, OpKey, Outcome, ReplyPath, SlotWriter};
use crate::envelope;
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use bytes::Bytes;
use quorate_core::{Config, DeliveryError, Instant, NodeId, ReplyRefusal, SendRefusal};

/// The lane from a node to itself. It has the order and the limits of the lane to a peer.
pub(super) struct Loopback {
    id: NodeId,
    max_size: usize,
    max_messages: usize,
    max_bytes: usize,
    /// The payloads that the application has not received, each with the number of its request.
    queue: VecDeque<(Bytes, Option<u64>)>,
    bytes: usize,
    /// The requests without a reply, and their deadlines.
    open: BTreeMap<u64, (Instant, SlotWriter<Outcome>)>,
    deadlines: BTreeSet<(Instant, u64)>,
    requests: u64,
    is_closed: bool,
}

impl Loopback {
    pub(super) fn new(id: NodeId, config: &Config) -> Self {
        Self {
            id,
            max_size: config.max_message_size,
            max_messages: config.tuning.send_queue_size,
            max_bytes: config.tuning.window_bytes * 8,
            queue: VecDeque::new(),
            bytes: 0,
            open: BTreeMap::new(),
            deadlines: BTreeSet::new(),
            requests: 0,
            is_closed: false,
        }
    }

    pub(super) fn send(&mut self, payload: Bytes) -> Result<(), SendRefusal> {
        self.push(payload, None)
    }

    pub(super) fn request(&mut self, payload: Bytes, deadline: Instant, slot: SlotWriter<Outcome>) {
        self.requests += 1;
        let number = self.requests;
        if !slot.set_operation(OpKey::Own(number)) {
            return;
        }
        if let Err(refusal) = self.push(payload, Some(number)) {
            return slot.finish(Some(Outcome::Refused(refusal)));
        }
        self.open.insert(number, (deadline, slot));
        self.deadlines.insert((deadline, number));
    }

    fn push(&mut self, payload: Bytes, request: Option<u64>) -> Result<(), SendRefusal> {
        let (size, max, limit) = (payload.len(), self.max_size, self.max_messages);
        let has_too_many_open = request.is_some() && self.open.len() >= limit;
        if self.is_closed {
            return Err(SendRefusal::Leaving);
        } else if size > max {
            return Err(SendRefusal::TooLarge { size, max });
        } else if self.queue.len() >= limit || self.bytes + size > self.max_bytes || has_too_many_open {
            return Err(SendRefusal::QueueFull { limit });
        }
        self.bytes += size;
        self.queue.push_back((payload, request));
        Ok(())
    }

    /// Returns the next message. With `only_topics`, returns `None` if that message belongs to no topic.
    pub(super) fn pop(&mut self, now: Instant, only_topics: bool) -> Option<InboxMessage> {
        loop {
            let (payload, request) = self.queue.front()?;
            if only_topics && !(request.is_some() && payload.starts_with(envelope::TOPIC)) {
                return None;
            }
            let (payload, request) = self.queue.pop_front()?;
            self.bytes -= payload.len();
            let deadline = request.and_then(|number| Some(self.open.get(&number)?.0));
            // The caller of a request may have given up.
            if request.is_some() == deadline.is_some() {
                return Some(InboxMessage {
                    from: self.id,
                    payload,
                    reply_to: request.map(ReplyPath::Own),
                    remaining: deadline.map(|deadline| deadline.saturating_since(now)),
                });
            }
        }
    }

    pub(super) fn reply(&mut self, number: u64, payload: Bytes) -> Result<(), ReplyRefusal> {
        let (size, max) = (payload.len(), self.max_size);
        if size > max {
            return Err(ReplyRefusal::TooLarge { size, max });
        }
        self.finish(number, Ok(payload)).ok_or(ReplyRefusal::NotOpen)
    }

    /// Ends a request whose caller no longer waits.
    pub(super) fn cancel(&mut self, number: u64) {
        self.finish(number, Err(DeliveryError::Timeout));
    }

    /// Ends all requests and refuses further messages, because the node leaves.
    pub(super) fn close(&mut self) {
        self.is_closed = true;
        while let Some(&(_, number)) = self.deadlines.first() {
            self.finish(number, Err(DeliveryError::Leaving));
        }
    }

    pub(super) fn handle_timeout(&mut self, now: Instant) {
        while let Some(&(_, number)) = self.deadlines.first().filter(|(deadline, _)| *deadline <= now) {
            self.finish(number, Err(DeliveryError::Timeout));
        }
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.deadlines.first().map(|&(deadline, _)| deadline)
    }

    /// Passes the result of a request to its caller. Returns `None` if the request is not open.
    fn finish(&mut self, number: u64, result: Result<Bytes, DeliveryError>) -> Option<()> {
        let (deadline, slot) = self.open.remove(&number)?;
        self.deadlines.remove(&(deadline, number));
        debug_assert_eq!(self.open.len(), self.deadlines.len());
        slot.finish(Some(Outcome::Target(Some(self.id), result)));
        Some(())
    }
}
