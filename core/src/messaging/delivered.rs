//! The messages and requests of one peer that the application has got, until their answers are acknowledged or expire.

use super::frame::{Head, LaneId};
use super::numbers::Ticket;
use super::sender::{Outgoing, Sender};
use super::windows::MAX_OPEN;
use crate::base::{Instant, RisingMap, Timers};
use crate::event::{MessageId, ReplyTo};
use bytes::Bytes;

/// The number at which the node stops reading from a peer. A correct peer stays below it, although it gives its requests
/// up a little earlier than they expire here.
pub(super) const MAX_DELIVERED: usize = 2 * MAX_OPEN;

#[derive(Clone, Copy, Debug)]
enum State {
    Open(ReplyTo),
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
    pub(super) fn insert(&mut self, to: ReplyTo, deadline: Instant) -> bool {
        let is_new = !self.states.contains_key(&to.id);
        if is_new {
            self.states.insert(to.id, State::Open(to));
            self.deadlines.set(to.id, deadline);
        }
        is_new
    }

    /// Records a cancellation. Returns the request if the application has to learn of it.
    pub(super) fn cancel(&mut self, id: MessageId) -> Option<ReplyTo> {
        let state = self.states.get_mut(&id)?;
        let State::Open(to) = *state else {
            return None;
        };
        *state = State::Cancelled(to);
        Some(to)
    }

    /// Sends the answer, unless the message has an answer already or has expired.
    pub(super) fn answer(&mut self, sender: &mut Sender, to: ReplyTo, status: u8, payload: Bytes) {
        let Some(state) = self.states.get_mut(&to.id) else {
            return;
        };
        if matches!(*state, State::Open(open) | State::Cancelled(open) if open == to) {
            *state =
                State::Answered(sender.push(Outgoing::new(Head::Response { id: to.id, status }, payload)));
        }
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
