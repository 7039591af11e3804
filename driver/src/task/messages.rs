//! Connects the node's messages to their callers and to the mailboxes.

mod lender;
mod log;

use super::Node;
use super::locks::LockCalls;
use super::queries::Answerer;
use crate::command::Outcome;
use crate::delivery::slot::{OpKey, Writer as SlotWriter};
use crate::error::MessageError;
use crate::mailbox::unread::{Unread, Values};
use crate::mailbox::{Mailboxes, Output};
use crate::queries::Query;
use crate::shared::Shared;
use bytes::Bytes;
use lender::Lender;
use quorate_core::internal::{Pressure, RisingMap};
use quorate_core::{
    Config, DeliveryError, Event, FeedId, Instant, Message, MessageId, MessageKind, NewMessage, NodeId,
    Stats, Target,
};
use std::sync::Arc;

/// Maximum number of messages that are delivered each time the mailboxes are locked.
const BATCH: usize = 128;
/// Maximum number of batches in a pass.
const BATCHES: usize = 8;
/// Maximum number of outputs that are passed to the node at the end of a pass.
const OUTPUT_BOUND: usize = BATCH * BATCHES;
/// Maximum number of subscribers that a pass wakes for shared values.
const WAKE_BOUND: usize = 2048;

/// A caller that is waiting for the outcomes of its message.
struct PendingSend {
    kind: MessageKind,
    slot: SlotWriter<Outcome>,
    /// The later values of a subscription whose first mark has arrived, but not yet its first value.
    later_values: Option<Values>,
    /// The window that gets credit once this cast to a single node has departed.
    window: Option<Window>,
}

struct Window {
    to: NodeId,
    topic: Bytes,
}

/// The messages that handles have sent, and those on their way to and from handlers.
pub(super) struct Messages {
    shared: Arc<Shared>,
    mailboxes: Arc<Mailboxes>,
    callers: RisingMap<MessageId, PendingSend>,
    lender: Lender,
    unread: Unread,
    /// The number of subscriptions that have ended because their values were not read.
    too_slow: u64,
    /// The number of receivers that broadcasts are skipping, counted once per topic.
    skipped: u64,
    /// When the mailboxes have to be checked. It is read again at the end of each pass.
    timer: Option<Instant>,
    /// Buffers that are reused to avoid allocations.
    received: Vec<Message>,
    outputs: Vec<Output>,
}

impl Messages {
    pub(super) fn new(shared: Arc<Shared>, mailboxes: Arc<Mailboxes>, config: &Config) -> Self {
        Self {
            mailboxes,
            callers: RisingMap::default(),
            lender: Lender::new(config),
            unread: Unread::new(Arc::clone(&shared), config.tuning.window_bytes.saturating_mul(8)),
            shared,
            too_slow: 0,
            skipped: 0,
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

        self.lender.on_message(&self.mailboxes.credits, to, &message);
        if message.has_departed {
            // The caller has returned. If the node refuses the cast, it counts that, and tells the receiver.
            let _ = node.send(now, to, message);
            return;
        }

        let kind = message.kind;
        let window = match to {
            Target::Node(to) if kind == MessageKind::Cast => Some(Window {
                to,
                topic: message.topic.clone(),
            }),
            _ => None,
        };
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
            self.callers.insert(
                id,
                PendingSend {
                    kind,
                    slot,
                    later_values: None,
                    window,
                },
            );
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
            Event::Departed(id) => self.on_departed(node, id),
            Event::Mark { id, feed } => self.on_mark(id, feed),
            Event::SharedValue { feed, value } => self.unread.push_shared(feed, value),
            Event::Value { id, value } => self.on_private_value(id, value),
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
            Event::Pressure(pressure) => {
                match pressure {
                    Pressure::SkippingBegan { .. } => self.skipped += 1,
                    Pressure::SkippingEnded { .. } => self.skipped -= 1,
                    Pressure::BroadcastRefused { .. }
                    | Pressure::CallRefused { .. }
                    | Pressure::ReplyRefused { .. } => {}
                }
                log::pressure(&self.shared, node, &pressure);
            }
            Event::Cluster(_) | Event::Lock(_) | Event::LeaveDone => {
                debug_assert!(false, "not about a message: {event:?}")
            }
        }

        self.cancel_slow_subscriptions(node, now);
    }

    fn on_departed(&mut self, node: &Node, id: MessageId) {
        let Some(caller) = self.callers.get_mut(&id) else {
            return;
        };
        match caller.kind {
            MessageKind::Cast => {}
            MessageKind::Message | MessageKind::Request | MessageKind::Subscription => {
                caller.slot.push(Outcome::Departed);
                return;
            }
        }

        // Grant before waking the caller, whose next cast then finds the credit.
        if let Some(Window { to, topic }) = caller.window.take() {
            self.lender.grant(&self.mailboxes.credits, node, to, topic);
        }

        // A cast waits for no answer, so this is its last outcome.
        self.finish(id, Some(Outcome::Departed));
    }

    fn on_mark(&mut self, id: MessageId, feed: FeedId) {
        match self.callers.get_mut(&id) {
            // Shared values may overtake the first value, so they are kept from the first mark on.
            Some(caller) if caller.later_values.is_none() => {
                caller.later_values = Some(self.unread.open(id, feed));
            }
            _ => self.unread.push_mark(id),
        }
    }

    fn on_private_value(&mut self, id: MessageId, value: Bytes) {
        // The first value completes the call. Later ones go to the subscription's buffer.
        match self.callers.remove(&id) {
            Some(caller) => {
                let outcome = caller.later_values.map(|later| Outcome::Stream(value, later));
                caller.slot.finish(outcome);
            }
            None => self.unread.push_private(id, value),
        }
    }

    fn cancel_slow_subscriptions(&mut self, node: &mut Node, now: Instant) {
        for id in self.unread.take_too_slow() {
            self.too_slow += 1;
            log::subscriber_too_slow(&self.shared, node.id());
            node.cancel(now, id);

            // The caller may still be waiting for its first value.
            self.finish(id, Some(Outcome::Refused(MessageError::TooSlow)));
        }
    }

    /// Wakes a limited number of subscribers for new shared values. Returns whether there may be more.
    pub(super) fn wake_subscribers(&mut self) -> bool {
        self.unread.wake_readers(WAKE_BOUND)
    }

    pub(super) fn add_to(&self, stats: &mut Stats) {
        self.mailboxes.add_to(stats);
        stats.subscribers_too_slow += self.too_slow;
        stats.receivers_skipped = self.skipped;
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
        self.lender.on_pass(&self.mailboxes.credits);
        self.timer = self.mailboxes.poll_timeout();
        self.mailboxes.take_outputs(&mut self.outputs, OUTPUT_BOUND);
        self.send_batch(node, now) == OUTPUT_BOUND
    }

    fn send_batch(&mut self, node: &mut Node, now: Instant) -> usize {
        let count = self.outputs.len();
        for output in self.outputs.drain(..) {
            match output {
                Output::Answer { to, result } => node.answer(now, to, result),
                Output::FirstValue { to, set, value } => {
                    let is_open = node.open_stream(now, to, set, value);
                    if !is_open {
                        self.mailboxes.cancel(to);
                    }
                }
                Output::PrivateValue { to, value } => node.send_private(now, to, value),
                Output::SharedValue { to, set, value } => node.send_shared(now, to, set, value),
            }
        }
        count
    }

    /// Delivers a limited number of received messages. Returns whether there may be more.
    pub(super) fn deliver(
        &mut self,
        node: &mut Node,
        now: Instant,
        members: impl Fn() -> usize,
        locks: &LockCalls,
    ) -> bool {
        for _ in 0..BATCHES {
            let batch = std::iter::from_fn(|| node.poll_message(now)).take(BATCH);
            self.received.extend(batch);
            if self.received.is_empty() {
                return false;
            }

            let answerer = Answerer {
                shared: &self.shared,
                mailboxes: &self.mailboxes,
                locks,
            };
            for query in self
                .received
                .extract_if(.., |message| Query::is_topic(&message.topic))
            {
                answerer.answer(node, now, &query);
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
