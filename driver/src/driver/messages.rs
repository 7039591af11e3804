//! Passes messages and requests between the handles and the node.

use super::{Driver, RECEIVE_BOUND};
use crate::cluster::{InboxMessage, OpKey, Outcome, Queues, ReplyPath, SlotWriter};
use crate::envelope;
use crate::io::Io;
use bytes::Bytes;
use quorate_core::{DeliveryError, Instant, NodeId, ReplyRefusal, SendRefusal, Target};

impl<I: Io> Driver<I> {
    /// Sends a message. Without a slot, the caller does not wait for the outcome.
    pub(super) fn send_message(
        &mut self,
        now: Instant,
        to: Target,
        payload: Bytes,
        slot: Option<SlotWriter<Outcome>>,
    ) {
        if slot.as_ref().is_some_and(SlotWriter::is_abandoned) {
            return;
        }
        let id = self.node.id();
        if to == Target::Node(id) {
            match (self.loopback.send(payload), slot) {
                (Ok(()), Some(slot)) => slot.finish(Some(Outcome::Target(Some(id), Ok(Bytes::new())))),
                (Ok(()), None) => {}
                (Err(refusal), slot) => {
                    self.own_messages_refused += 1;
                    slot.into_iter()
                        .for_each(|slot| slot.finish(Some(Outcome::Refused(refusal))));
                }
            }
            return;
        }
        let result = self.node.send(now, to, payload, None);
        if let Some(slot) = slot {
            self.start_operation(result.map(OpKey::Send), slot);
        }
    }

    pub(super) fn send_request(
        &mut self,
        now: Instant,
        to: Target,
        payload: Bytes,
        deadline: Instant,
        slot: SlotWriter<Outcome>,
    ) {
        if to == Target::Node(self.node.id()) {
            self.loopback.request(payload, deadline, slot);
        } else if !slot.is_abandoned() {
            let result = self.node.request(now, to, payload, Some(deadline));
            self.start_operation(result.map(OpKey::Request), slot);
        }
    }

    /// Replies to a request, or closes it without a reply if the payload is `None` or is refused.
    pub(super) fn close_request(
        &mut self,
        now: Instant,
        path: ReplyPath,
        payload: Option<Bytes>,
    ) -> Result<(), ReplyRefusal> {
        match path {
            // Without a reply, the request stays open until its deadline, as it does for a peer.
            ReplyPath::Own(number) => payload.map_or(Ok(()), |payload| self.loopback.reply(number, payload)),
            ReplyPath::Peer(to) => {
                let result = payload.map(|payload| self.node.reply(now, to, payload));
                if result != Some(Ok(())) {
                    self.node.ignore(now, to);
                }
                result.unwrap_or(Ok(()))
            }
        }
    }

    /// Closes a request whose handler does not wait for the result. Its reply waits if the lane has no room.
    pub(super) fn close_or_defer(&mut self, now: Instant, path: ReplyPath, reply: Option<Bytes>) {
        if let (ReplyPath::Peer(to), Some(reply)) = (path, &reply)
            && self.backlog.keep(&self.node, to, reply)
        {
            return;
        }
        // If the reply is refused, the caller gets `ReplyLost` or no longer waits.
        let _ = self.close_request(now, path, reply);
    }

    fn start_operation(&mut self, result: Result<OpKey, SendRefusal>, slot: SlotWriter<Outcome>) {
        match result {
            Ok(key) if slot.set_operation(key) => {
                let previous = self.ops.insert(key, slot);
                debug_assert!(previous.is_none(), "the node has used an id twice");
            }
            Ok(key) => self.cancel(key),
            Err(error) => slot.finish(Some(Outcome::Refused(error))),
        }
    }

    pub(super) fn outcome(&mut self, key: OpKey, to: Option<NodeId>, result: Result<Bytes, DeliveryError>) {
        if let Some(slot) = self.ops.get(&key) {
            slot.push(Outcome::Target(to, result));
            if to.is_none() {
                // Without recipients there is nothing to wait for.
                self.finish(key);
            }
        }
    }

    pub(super) fn finish(&mut self, key: OpKey) {
        if let Some(slot) = self.ops.remove(&key) {
            slot.finish(None);
        }
    }

    /// Delivers received messages while their queue has room, and those of topics in any case. Returns whether there
    /// may be more.
    pub(super) fn deliver_messages(&mut self) -> bool {
        #[cfg(feature = "simulation")]
        if self.unread {
            return false;
        }
        for turn in 0..RECEIVE_BOUND {
            let only_topics = !self.shared.inbox.has_room();
            let now = self.io.now();
            // This node and its peers take turns.
            let message = match turn % 2 {
                0 => (self.receive_message(now, only_topics)).or_else(|| self.loopback.pop(now, only_topics)),
                _ => (self.loopback.pop(now, only_topics)).or_else(|| self.receive_message(now, only_topics)),
            };
            let Some(mut message) = message else {
                return false;
            };
            match message.reply_to {
                Some(path) if message.payload.starts_with(envelope::TOPIC) => {
                    if let Some(reply) = Queues::deliver(&self.shared, now, path, &message) {
                        self.close_or_defer(now, path, Some(reply));
                    }
                }
                Some(_) => {
                    message.payload = envelope::unescape(message.payload);
                    self.shared.inbox.push(message);
                }
                None => self.shared.inbox.push(message),
            }
        }
        true
    }

    fn receive_message(&mut self, now: Instant, only_topics: bool) -> Option<InboxMessage> {
        let message = match only_topics {
            true => self.node.poll_request(now, envelope::TOPIC)?,
            false => self.node.poll_message(now)?,
        };
        Some(InboxMessage {
            from: message.from,
            payload: message.payload,
            reply_to: message.reply_to.map(ReplyPath::Peer),
            remaining: message.deadline.map(|deadline| deadline.saturating_since(now)),
        })
    }
}
