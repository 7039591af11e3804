//! Tracks a peer's messages and requests from their delivery to the application until their answers are
//! acknowledged or expire.

use super::frame::{EncodedAnswer, LaneId};
use super::numbers::{Flow, Ticket};
use super::sender::{Outgoing, Sender};
use super::windows::MAX_OPEN;
use crate::base::{Instant, RisingMap, Timers};
use crate::event::{MessageId, ReplyTo};

/// Number of delivered messages at which the node stops reading from a peer. A correct peer stays below it,
/// even though it abandons its requests slightly before they expire here.
pub(super) const MAX_DELIVERED: usize = 2 * MAX_OPEN;

/// A message that the application has received.
#[derive(Clone, Copy, Debug)]
pub(super) struct Delivery {
    pub(super) to: ReplyTo,
    pub(super) flow: Flow,
}

#[derive(Clone, Copy, Debug)]
enum State {
    Open(Delivery),
    /// An open subscription that has no value yet.
    Subscribed(Delivery),
    Cancelled(Delivery),
    Answered(Ticket),
}

#[derive(Debug, Default)]
pub(super) struct Delivered {
    states: RisingMap<MessageId, State>,
    deadlines: Timers<MessageId>,
}

impl Delivered {
    pub(super) fn len(&self) -> usize {
        self.states.len()
    }

    /// Records a delivery. Returns `false` if the peer has reused the id of an unfinished message.
    pub(super) fn insert(&mut self, delivery: Delivery, is_subscription: bool, deadline: Instant) -> bool {
        let id = delivery.to.id;
        if self.states.contains_key(&id) {
            return false;
        }

        let state = if is_subscription {
            State::Subscribed(delivery)
        } else {
            State::Open(delivery)
        };
        self.states.insert(id, state);
        self.deadlines.set(id, deadline);
        true
    }

    /// Records a cancellation. Returns the request if the application has to be told.
    pub(super) fn cancel(&mut self, id: MessageId) -> Option<ReplyTo> {
        let state = self.states.get_mut(&id)?;
        let (State::Open(delivery) | State::Subscribed(delivery)) = *state else {
            return None;
        };
        *state = State::Cancelled(delivery);
        Some(delivery.to)
    }

    /// Sends the answer, unless the message has already been answered or has expired.
    pub(super) fn answer(&mut self, sender: &mut Sender, to: ReplyTo, answer: EncodedAnswer) {
        let Some(state) = self.states.get_mut(&to.id) else {
            return;
        };
        let (State::Open(open) | State::Subscribed(open) | State::Cancelled(open)) = *state else {
            return;
        };
        // The id may have been delivered again since, in which case this answer is for the earlier delivery.
        if open.to != to {
            return;
        }

        let ticket = sender.push(Outgoing::response(to.id, Some(open.flow), answer));
        *state = State::Answered(ticket);
    }

    pub(super) fn is_subscription(&self, to: ReplyTo) -> bool {
        matches!(self.states.get(&to.id), Some(&State::Subscribed(open)) if open.to == to)
    }

    /// Forgets an open subscription, because its stream begins. Returns `false` for any other message.
    pub(super) fn take_subscription(&mut self, to: ReplyTo) -> bool {
        let is_subscription = self.is_subscription(to);
        if is_subscription {
            self.remove(to.id);
        }
        is_subscription
    }

    /// Sends a stream's answer. It never expires, because the subscriber has no deadline.
    pub(super) fn end_stream(&mut self, sender: &mut Sender, id: MessageId, answer: EncodedAnswer) {
        let ticket = sender.push(Outgoing::response(id, None, answer));
        self.states.insert(id, State::Answered(ticket));
    }

    /// Forgets a message whose answer has left the lane.
    pub(super) fn remove(&mut self, id: MessageId) {
        self.states.remove(&id);
        self.deadlines.clear(id);
    }

    pub(super) fn timer(&self) -> Option<Instant> {
        self.deadlines.next().filter(|&at| at < Instant::FAR_FUTURE)
    }

    pub(super) fn handle_timeout(&mut self, now: Instant, sender: &mut Sender) {
        while let Some(id) = self.deadlines.pop_due(now) {
            if let Some(State::Answered(ticket)) = self.states.remove(&id) {
                sender.withdraw(LaneId::Unordered, ticket);
            }
        }
    }
}
