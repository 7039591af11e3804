//! The commands and outputs of a node for messages and requests.

use super::{Node, State, context};
use crate::base::{DeliveryError, Instant, NodeId, SendRefusal};
use crate::event::{Message, MessageId, NewMessage, ReplyTo, Target};
use crate::outbox::Context;
use alloc::vec::Vec;
use bytes::Bytes;

impl Node {
    /// Sends a message or a request. Each receiver gets it at most once.
    ///
    /// A cast or a broadcast first has an [`Event::Departed`](crate::Event::Departed). One
    /// [`Event::Outcome`](crate::Event::Outcome) follows for each receiver, and then one
    /// [`Event::Finished`](crate::Event::Finished).
    ///
    /// # Limits
    /// Each topic has a window for each receiver, of 256 unanswered messages and of eight times `window_bytes`. A request
    /// counts only with its bytes, and a request with a key only until it has arrived. All topics together have at most
    /// 65,536 unanswered messages and requests for one receiver.
    ///
    /// Up to 2^20 further messages wait in front of a window: a request as long as [`Shedding`](crate::Shedding) allows, and
    /// a message until its deadline. A broadcast waits while such a queue has 10,000 messages, or the bytes of a window.
    ///
    /// # Errors
    /// [`SendRefusal`]; nothing is queued then.
    pub fn send(&mut self, now: Instant, to: Target, message: NewMessage) -> Result<MessageId, SendRefusal> {
        let result = match to {
            _ if self.state != State::Running => Err(SendRefusal::Leaving),
            Target::Node(id) if id != self.id && self.membership.get(id).is_none() => {
                Err(SendRefusal::UnknownPeer(id))
            }
            _ => self.messaging.send(context!(self, now), to, message),
        };
        self.stats.messages_refused += u64::from(result.is_err());
        self.release_broadcasts(now);
        result
    }

    /// Cancels a message or request. No further events are created for it.
    ///
    /// A request for one node is withdrawn if it is not sent completely. Otherwise its receiver gets
    /// [`Event::Cancelled`](crate::Event::Cancelled). A message goes on if it has entered its window, and a broadcast if it
    /// has departed.
    pub fn cancel(&mut self, now: Instant, id: MessageId) {
        self.messaging.cancel(context!(self, now), id);
        self.release_broadcasts(now);
    }

    /// Returns the next message or request for the application. This call can create events and datagrams, also if it
    /// returns `None`.
    ///
    /// The unread messages of a peer wait in a queue of `window_bytes`. If that queue is full, the peer has to wait.
    pub fn poll_message(&mut self, now: Instant) -> Option<Message> {
        self.messaging.poll_message(context!(self, now))
    }

    /// Answers a request with its reply, a queued message with an empty payload, or either with an error. Nothing happens
    /// if the message has an answer already, if its deadline has passed, or if its sender has departed.
    ///
    /// The sender relies on [`DeliveryError::may_have_run`]. So an error that denies it may be given only when no handler
    /// has the message, or can still get it.
    ///
    /// The sender gets [`DeliveryError::BadReply`] if the reply is larger than `max_message_size`, or if 64 times
    /// `window_bytes` of replies already wait for the network.
    pub fn answer(&mut self, now: Instant, to: ReplyTo, answer: Result<Bytes, DeliveryError>) {
        self.messaging.answer(context!(self, now), to, answer);
        self.release_broadcasts(now);
    }

    /// Sends a value to the sender of a [subscription](crate::MessageKind::Subscription). An [`answer`](Self::answer) ends the
    /// stream after its values. For any other request, the value is the reply.
    ///
    /// Returns `false` if no further value can follow. The request then needs no answer. If the stream ends later for another
    /// reason than its answer, [`Event::Cancelled`](crate::Event::Cancelled) reports that.
    ///
    /// # Limits
    /// A stream ends with [`DeliveryError::TooSlow`] if a value is not acknowledged after 3 to 4 s, or if its unacknowledged
    /// values have eight times `window_bytes`. If the values of all streams have 64 times `window_bytes`, the largest streams
    /// end. A value above `max_message_size` ends its stream with [`DeliveryError::BadReply`]. While a node sends 65,536
    /// streams to a peer, it refuses further subscriptions of that peer with [`DeliveryError::Full`].
    #[must_use = "the stream may have ended"]
    pub fn send_value(&mut self, now: Instant, to: ReplyTo, value: Bytes) -> bool {
        self.messaging.send_value(context!(self, now), to, value)
    }

    /// Prepares a [`leave`](Self::leave) that fails no request with a key, and loses no cast. Returns until when the node
    /// should stay. Call it again after each input, until the result is not after `now`.
    ///
    /// A goodbye says nothing about an open request, because its answer may have been lost. So the node first sends a
    /// *leave notice* to each member. That member sends no further request with a key, and confirms the notice when it has
    /// the answers to all earlier ones. The node waits up to 1 s for that, and up to `message_timeout` for the casts from
    /// before the first call.
    pub fn prepare_leave(&mut self, now: Instant) -> Instant {
        let members = self.member_ids();
        self.messaging.prepare_leave(context!(self, now), &members)
    }

    pub(super) fn release_broadcasts(&mut self, now: Instant) {
        if self.messaging.has_waiting_broadcasts() && self.may_broadcast() {
            let members = self.member_ids();
            self.messaging.release_broadcasts(context!(self, now), &members);
        }
    }

    fn member_ids(&self) -> Vec<NodeId> {
        self.membership.members().map(|member| member.id).collect()
    }
}
