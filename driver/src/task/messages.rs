//! Connects the node's messages to their callers and to the mailboxes.

use super::Node;
use crate::mailbox::{Addressed, Mailboxes, Output};
use crate::shared::Shared;
use crate::shared::command::Outcome;
use crate::shared::slot::{OpKey, Writer as SlotWriter};
use crate::shared::unread::Unread;
use bytes::Bytes;
use quorate_core::{
    Config, DeliveryError, Event, Instant, Message, MessageId, MessageKind, NewMessage, RisingMap, Stats,
    Target,
};
use std::sync::Arc;

/// Maximum number of messages that are delivered each time the mailboxes are locked.
const BATCH: usize = 128;
/// Maximum number of batches in a pass.
const BATCHES: usize = 8;
/// Maximum number of outputs that are passed to the node at the end of a pass.
const OUTPUT_BOUND: usize = BATCH * BATCHES;

/// A caller that is waiting for the outcomes of its message.
struct PendingSend {
    kind: MessageKind,
    slot: SlotWriter<Outcome>,
}

/// The messages that handles have sent, and those on their way to and from handlers.
pub(super) struct Messages {
    mailboxes: Arc<Mailboxes>,
    callers: RisingMap<MessageId, PendingSend>,
    unread: Unread,
    /// When the mailboxes have to be checked. It is read again at the end of each pass.
    timer: Option<Instant>,
    /// Buffers that are reused to avoid allocations.
    received: Vec<Message>,
    outputs: Vec<Addressed>,
}

impl Messages {
    pub(super) fn new(shared: Arc<Shared>, mailboxes: Arc<Mailboxes>, config: &Config) -> Self {
        Self {
            mailboxes,
            callers: RisingMap::default(),
            unread: Unread::new(shared, config.tuning.window_bytes.saturating_mul(8)),
            timer: None,
            received: Vec::new(),
            outputs: Vec::new(),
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
        let id = match node.send(now, to, message) {
            Ok(id) => id,
            Err(refusal) => {
                slot.finish(Some(Outcome::Refused(refusal.into())));
                return;
            }
        };

        // The caller may have given up since the check above.
        let is_awaited = slot.set_operation(OpKey::Message(id));
        if is_awaited {
            self.callers.insert(id, PendingSend { kind, slot });
        } else {
            node.cancel(now, id);
        }
    }

    pub(super) fn cancel(&mut self, node: &mut Node, now: Instant, id: MessageId) {
        self.callers.remove(&id);
        node.cancel(now, id);
    }

    /// Handles an event about a message.
    pub(super) fn handle(&mut self, node: &mut Node, now: Instant, event: Event) {
        match event {
            Event::Departed(id) => match self.callers.get(&id) {
                // A cast waits for no answer, so this is its last outcome.
                Some(PendingSend {
                    kind: MessageKind::Cast,
                    ..
                }) => self.finish(id, Some(Outcome::Departed)),
                Some(caller) => caller.slot.push(Outcome::Departed),
                None => {}
            },
            Event::Value { id, value } => match self.callers.remove(&id) {
                // The first value completes the call. Later ones go to the subscription's buffer.
                Some(caller) => {
                    let later_values = self.unread.open(id);
                    caller.slot.finish(Some(Outcome::Stream(value, later_values)));
                }
                None => self.add_value(node, now, id, value),
            },
            Event::Outcome { id, from, result } => match self.callers.get(&id) {
                Some(caller) => caller
                    .slot
                    .push(Outcome::Answer(from, result.map_err(Into::into))),
                None => {
                    // A mailbox ends each stream with an error.
                    let error = result.err().unwrap_or(DeliveryError::Dropped);
                    self.unread.end(id, error.into());
                }
            },
            Event::Finished { id, result } => {
                let last = result.err().map(|error| Outcome::Refused(error.into()));
                self.finish(id, last);
            }
            Event::Cancelled(request) => self.mailboxes.cancel(request),
            event => debug_assert!(false, "the driver does not know {event:?}"),
        }
    }

    fn add_value(&mut self, node: &mut Node, now: Instant, id: MessageId, value: Bytes) {
        for ended in self.unread.push(id, value) {
            node.cancel(now, ended);
        }
    }

    pub(super) fn add_to(&self, stats: &mut Stats) {
        self.mailboxes.add_to(stats);
        stats.subscribers_too_slow += self.unread.too_slow();
    }

    fn finish(&mut self, id: MessageId, last: Option<Outcome>) {
        if let Some(caller) = self.callers.remove(&id) {
            caller.slot.finish(last);
        }
    }

    /// Passes up to `limit` replies to the node, and returns their number.
    pub(super) fn send_replies(&mut self, node: &mut Node, now: Instant, limit: usize) -> usize {
        self.mailboxes.take_replies(&mut self.outputs, limit);
        self.send_batch(node, now)
    }

    /// Passes a limited number of replies and stream values to the node. Returns whether there may be more.
    pub(super) fn send_outputs(&mut self, node: &mut Node, now: Instant) -> bool {
        self.timer = self.mailboxes.poll_timeout();
        self.mailboxes.take_outputs(&mut self.outputs, OUTPUT_BOUND);
        self.send_batch(node, now) == OUTPUT_BOUND
    }

    fn send_batch(&mut self, node: &mut Node, now: Instant) -> usize {
        let count = self.outputs.len();
        for Addressed { to, output } in self.outputs.drain(..) {
            match output {
                Output::Answer(answer) => node.answer(now, to, answer),
                Output::Value(value) => {
                    let is_accepted = node.send_value(now, to, value);
                    if !is_accepted {
                        self.mailboxes.cancel(to);
                    }
                }
            }
        }
        count
    }

    /// Delivers a limited number of received messages. Returns whether there may be more.
    pub(super) fn deliver(&mut self, node: &mut Node, now: Instant, members: impl Fn() -> usize) -> bool {
        for _ in 0..BATCHES {
            let batch = std::iter::from_fn(|| node.poll_message(now)).take(BATCH);
            self.received.extend(batch);
            if self.received.is_empty() {
                return false;
            }

            self.mailboxes.deliver(now, members(), self.received.drain(..));
            self.send_replies(node, now, BATCH);
        }
        true
    }

    pub(super) const fn poll_timeout(&self) -> Option<Instant> {
        self.timer
    }

    pub(super) fn handle_timeout(&self, now: Instant) {
        if self.timer.is_some_and(|at| at <= now) {
            self.mailboxes.handle_timeout(now);
        }
    }

    /// Returns the number of waiting callers and subscriptions.
    #[cfg(any(test, feature = "simulation"))]
    pub(super) fn len(&self) -> usize {
        self.callers.len() + self.unread.len()
    }
}
