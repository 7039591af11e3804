//! The messages and requests of one peer that the application has got, until their answers are acknowledged or expire.

use super::frame::{Head, LaneId};
use super::numbers::Ticket;
use super::sender::{Outgoing, Sender};
use super::streams::End;
use super::windows::MAX_OPEN;
use crate::base::{Instant, RisingMap, Timers};
use crate::event::{MessageId, ReplyTo};

/// The number at which the node stops reading from a peer. A correct peer stays below it, although it gives its requests
/// up a little earlier than they expire here.
pub(super) const MAX_DELIVERED: usize = 2 * MAX_OPEN;

#[derive(Clone, Copy, Debug)]
enum State {
    Open(ReplyTo),
    /// An open subscription without a value.
    Subscribed(ReplyTo),
    Cancelled(ReplyTo),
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

    /// Records a delivery. Returns `false` if the peer has repeated the id of an unfinished message.
    pub(super) fn insert(&mut self, to: ReplyTo, is_subscription: bool, deadline: Instant) -> bool {
        let is_new = !self.states.contains_key(&to.id);
        if is_new {
            let state = if is_subscription {
                State::Subscribed(to)
            } else {
                State::Open(to)
            };
            self.states.insert(to.id, state);
            self.deadlines.set(to.id, deadline);
        }
        is_new
    }

    /// Records a cancellation. Returns the request if the application has to learn of it.
    pub(super) fn cancel(&mut self, id: MessageId) -> Option<ReplyTo> {
        let state = self.states.get_mut(&id)?;
        let (State::Open(to) | State::Subscribed(to)) = *state else {
            return None;
        };
        *state = State::Cancelled(to);
        Some(to)
    }

    /// Sends the answer, unless the message has an answer already or has expired.
    pub(super) fn answer(&mut self, sender: &mut Sender, to: ReplyTo, (status, payload): End) {
        let Some(state) = self.states.get_mut(&to.id) else {
            return;
        };
        if matches!(*state, State::Open(open) | State::Subscribed(open) | State::Cancelled(open) if open == to)
        {
            *state =
                State::Answered(sender.push(Outgoing::new(Head::Response { id: to.id, status }, payload)));
        }
    }

    pub(super) fn is_subscription(&self, to: ReplyTo) -> bool {
        matches!(self.states.get(&to.id), Some(&State::Subscribed(open)) if open == to)
    }

    /// Forgets an open subscription, because its stream begins. Returns `false` for any other message.
    pub(super) fn take_subscription(&mut self, to: ReplyTo) -> bool {
        let is_subscription = self.is_subscription(to);
        if is_subscription {
            self.remove(to.id);
        }
        is_subscription
    }

    /// Sends the answer of a stream. It never expires, because its subscriber has no deadline.
    pub(super) fn end_stream(&mut self, sender: &mut Sender, id: MessageId, (status, payload): End) {
        let ticket = sender.push(Outgoing::new(Head::Response { id, status }, payload));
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
