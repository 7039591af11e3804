//! Connects the messages of the node with their callers, and with the mailboxes.

use super::Node;
use crate::cluster::command::Outcome;
use crate::cluster::mailbox::Answer;
use crate::cluster::{Mailboxes, OpKey, SlotWriter};
use alloc::sync::Arc;
use alloc::vec::Vec;
use quorate_core::{Event, Instant, Message, MessageId, MessageKind, NewMessage, ReplyTo, RisingMap, Target};

/// Maximum number of messages that are delivered under one lock of the mailboxes, and of such batches in a pass.
const BATCH: usize = 128;
const BATCHES: usize = 8;

pub(super) struct Messages {
    mailboxes: Arc<Mailboxes>,
    /// The callers that wait, each with the kind of its message.
    callers: RisingMap<MessageId, (MessageKind, SlotWriter<Outcome>)>,
    /// When the mailboxes have to be checked. Only the driver sets their timers, so this is never too late.
    timer: Option<Instant>,
    /// Buffers that are reused to avoid allocations.
    received: Vec<Message>,
    answers: Vec<(ReplyTo, Answer)>,
}

impl Messages {
    pub(super) fn new(mailboxes: Arc<Mailboxes>) -> Self {
        Self {
            mailboxes,
            callers: RisingMap::default(),
            timer: None,
            received: Vec::new(),
            answers: Vec::new(),
        }
    }

    pub(super) fn mailboxes(&self) -> &Mailboxes {
        &self.mailboxes
    }

    pub(super) fn send(
        &mut self,
        node: &mut Node,
        now: Instant,
        to: Target,
        message: NewMessage,
        slot: SlotWriter<Outcome>,
    ) {
        if slot.is_abandoned() {
            return;
        }
        let kind = message.kind;
        match node.send(now, to, message) {
            Ok(id) if slot.set_operation(OpKey::Message(id)) => drop(self.callers.insert(id, (kind, slot))),
            Ok(id) => node.cancel(now, id),
            Err(refusal) => slot.finish(Some(Outcome::Refused(refusal.into()))),
        }
    }

    pub(super) fn cancel(&mut self, node: &mut Node, now: Instant, id: MessageId) {
        if self.callers.remove(&id).is_some() {
            node.cancel(now, id);
        }
    }

    /// Handles an event about a message.
    pub(super) fn handle(&mut self, event: Event) {
        match event {
            Event::Departed(id) => match self.callers.get(&id) {
                Some((MessageKind::Cast, _)) => self.finish(id, Some(Outcome::Departed)),
                Some((_, slot)) => slot.push(Outcome::Departed),
                None => {}
            },
            Event::Outcome { id, from, result } => {
                if let Some((_, slot)) = self.callers.get(&id) {
                    slot.push(Outcome::Answer(from, result.map_err(Into::into)));
                }
            }
            Event::Finished { id, result } => {
                self.finish(id, result.err().map(|error| Outcome::Refused(error.into())))
            }
            Event::Cancelled(request) => self.mailboxes.cancel(request),
            event => debug_assert!(false, "the driver does not know {event:?}"),
        }
    }

    fn finish(&mut self, id: MessageId, last: Option<Outcome>) {
        if let Some((_, slot)) = self.callers.remove(&id) {
            slot.finish(last);
        }
    }

    /// Passes the answers of the mailboxes to the node.
    pub(super) fn send_answers(&mut self, node: &mut Node, now: Instant) {
        self.timer = self.mailboxes.take_answers(&mut self.answers);
        for (to, answer) in self.answers.drain(..) {
            node.answer(now, to, answer);
        }
    }

    /// Delivers a limited number of received messages. Returns whether there may be more.
    pub(super) fn deliver(&mut self, node: &mut Node, now: Instant, members: impl Fn() -> usize) -> bool {
        for _ in 0..BATCHES {
            self.received
                .extend(core::iter::from_fn(|| node.poll_message(now)).take(BATCH));
            if self.received.is_empty() {
                return false;
            }
            self.mailboxes.deliver(now, members(), self.received.drain(..));
            self.send_answers(node, now);
        }
        true
    }

    pub(super) const fn poll_timeout(&self) -> Option<Instant> {
        self.timer
    }

    pub(super) fn handle_timeout(&mut self, node: &mut Node, now: Instant) {
        if self.timer.is_some_and(|at| at <= now) {
            self.mailboxes.handle_timeout(now);
            self.send_answers(node, now);
        }
    }

    /// Returns the number of callers that wait.
    #[cfg(any(test, feature = "simulation"))]
    pub(super) fn len(&self) -> usize {
        self.callers.len()
    }
}
