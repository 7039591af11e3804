//! The node's API for messages and requests.

use super::{Node, State, context};
use crate::base::{DeliveryError, Instant, NodeId, SendRefusal};
use crate::context::Context;
use crate::event::{Message, MessageId, NewMessage, ReplyTo, SubscriberSetId, Target};
use alloc::vec::Vec;
use bytes::Bytes;

impl Node {
    /// Sends a message or a request. Each receiver gets it at most once.
    ///
    /// A cast or a broadcast first produces an [`Event::Departed`](crate::Event::Departed). One
    /// [`Event::Outcome`](crate::Event::Outcome) follows for each receiver, and then one
    /// [`Event::Finished`](crate::Event::Finished).
    ///
    /// # Limits
    /// Each topic has one send window per receiver, which holds up to 256 unanswered messages and eight times
    /// `window_bytes`. Requests count only towards the byte limit, and a keyed request counts only until it
    /// has arrived. Across all topics, at most 131,072 messages and requests to one receiver can be
    /// unanswered. All windows together hold 64 times `window_bytes`, and each gets less as that total fills up.
    ///
    /// When a window is full, up to 2^20 more can queue for it. A request waits there until it is shed
    /// as overload, and a message until its deadline.
    ///
    /// A broadcast is held back until the node has been ready once, and while such a queue contains 10,000
    /// messages or a window's worth of bytes, or its share of another total of that size. If another receiver
    /// keeps up, the broadcast eventually [skips](crate::internal::Pressure::SkippingBegan) the one that doesn't, whose
    /// outcome is [`DeliveryError::Full`].
    ///
    /// # Errors
    /// Returns a [`SendRefusal`] without queueing anything.
    pub fn send(&mut self, now: Instant, to: Target, message: NewMessage) -> Result<MessageId, SendRefusal> {
        let result = if !message.kind.is_request() && !self.config.may_cast {
            Err(SendRefusal::MayNotCast)
        } else if self.state != State::Running {
            if message.has_departed || !matches!(to, Target::Node(_)) {
                self.messaging.abandon_broadcast(message.kind);
            }
            Err(SendRefusal::Leaving)
        } else if let Target::Node(id) = to
            && id != self.id
            && self.membership.get(id).is_none()
        {
            if message.has_departed {
                self.messaging.on_cast_for_former_member();
            }
            Err(SendRefusal::UnknownPeer(id))
        } else {
            self.messaging.send(context!(self, now), to, message)
        };
        if result.is_err() {
            self.stats.messages_refused += 1;
        }

        self.release_broadcasts(now);
        result
    }

    /// Returns how many more casts on a topic would depart for a node immediately, if they total at most `bytes`.
    /// Each counts as its size plus [`NewMessage::OVERHEAD`].
    ///
    /// An adapter can accept that many without asking the node, and pass them on as
    /// [departed](NewMessage::has_departed).
    pub fn room_for_casts(&self, to: NodeId, topic: &Bytes, bytes: usize) -> usize {
        self.messaging.room_for_casts(to, topic, bytes)
    }

    /// Cancels a message or request. It produces no further events.
    ///
    /// A request to a single node is withdrawn if it has not been fully sent. Otherwise its receiver gets
    /// [`Event::Cancelled`](crate::Event::Cancelled). A message that has entered its window is still sent,
    /// and so is a broadcast that has departed.
    pub fn cancel(&mut self, now: Instant, id: MessageId) {
        self.messaging.cancel(context!(self, now), id);
        self.release_broadcasts(now);
    }

    /// Returns the next message or request for the application. This can produce events and datagrams even if
    /// it returns `None`.
    ///
    /// Each peer's unread messages wait in a queue of `window_bytes`. While that queue is full, the peer has
    /// to wait.
    pub fn poll_message(&mut self, now: Instant) -> Option<Message> {
        self.messaging.poll_message(context!(self, now))
    }

    /// Answers a received message or request. Pass the reply for a request, an empty payload for a message
    /// that you have queued, or an error for either.
    ///
    /// Does nothing if the message has already been answered, its deadline has passed, or its sender has
    /// departed.
    ///
    /// The sender relies on [`DeliveryError::may_have_run`]. Only pass an error for which that is `false` if
    /// no handler has the message or can still get it.
    ///
    /// The sender gets [`DeliveryError::BadReply`] if the reply is larger than `max_message_size`, or if too
    /// many replies to it are waiting to be sent. A lone sender has room for 64 times `window_bytes`, and less
    /// while others have waiting replies too.
    pub fn answer(&mut self, now: Instant, to: ReplyTo, answer: Result<Bytes, DeliveryError>) {
        self.messaging.answer(context!(self, now), to, answer);
        self.release_broadcasts(now);
    }

    /// Accepts a [subscription](crate::MessageKind::Subscription): sends it the first value, and adds it to a
    /// set of subscribers. For any other request, the value is sent as the reply.
    ///
    /// Send further values with [`send_shared`](Self::send_shared) and [`send_private`](Self::send_private),
    /// and call [`answer`](Self::answer) to end the stream after them. If the stream ends for any other
    /// reason, the node emits [`Event::Cancelled`](crate::Event::Cancelled).
    ///
    /// Returns `false` if no stream was opened. The request then needs no answer.
    ///
    /// # Limits
    /// A set has one *feed* for each node with subscribers, which carries the set's shared values. A private
    /// value, such as the first one, travels in its subscriber's own stream. On a saturated link, feeds get
    /// half of the bandwidth.
    ///
    /// A stream or a feed ends with [`DeliveryError::TooSlow`] if a value is not acknowledged after 3 to 4 s, or
    /// if its unacknowledged values reach eight times `window_bytes`. If all values together reach 64 times
    /// `window_bytes`, the streams with the most private bytes end, or the largest feeds if they take up more
    /// than half. A value above `max_message_size` ends the streams that it was meant for with
    /// [`DeliveryError::BadReply`].
    ///
    /// A node sends at most 65,536 streams to one peer, and refuses further subscriptions from that peer with
    /// [`DeliveryError::Full`].
    #[must_use = "the request may not be a subscription, or may have been cancelled"]
    pub fn open_stream(&mut self, now: Instant, to: ReplyTo, set: SubscriberSetId, first: Bytes) -> bool {
        self.messaging.open_stream(context!(self, now), to, set, first)
    }

    /// Sends a value to all of a set's [subscribers](Self::open_stream) on one node, in a single message.
    pub fn send_shared(&mut self, now: Instant, to: NodeId, set: SubscriberSetId, value: Bytes) {
        self.messaging.send_shared(context!(self, now), to, set, value);
    }

    /// Sends a value to one [subscriber](Self::open_stream), in order with the shared values of its set. Does
    /// nothing if its stream has ended.
    pub fn send_private(&mut self, now: Instant, to: ReplyTo, value: Bytes) {
        self.messaging.send_private(context!(self, now), to, value);
    }

    /// Prepares for a graceful [`leave`](Self::leave), in which no keyed request fails and no cast is lost.
    ///
    /// Returns the time until which the node should stay. Call this again after each input, until the result
    /// is no later than `now`.
    ///
    /// When a node simply leaves, a member can't tell whether a request in flight has run, because the answer
    /// may have been lost. The node therefore first sends each member a *leave notice*. The member stops
    /// sending it keyed requests, and confirms the notice once all earlier ones have been answered. The node
    /// waits up to 1 s for that. It also waits for the casts that were sent before the first call, until none of them
    /// has arrived for `message_timeout`.
    pub fn prepare_leave(&mut self, now: Instant) -> Instant {
        let members = self.member_ids();
        self.messaging.prepare_leave(context!(self, now), &members)
    }

    /// Returns why no broadcast may depart now, if that is so.
    pub(super) fn broadcast_obstacle(&self) -> Option<DeliveryError> {
        if !self.has_enough_voters() {
            Some(DeliveryError::NoQuorum)
        } else if !self.was_ready {
            Some(DeliveryError::NotReady)
        } else {
            None
        }
    }

    /// Sends waiting broadcasts to the current members.
    pub(super) fn release_broadcasts(&mut self, now: Instant) {
        if self.messaging.has_due_broadcasts() && self.broadcast_obstacle().is_none() {
            let members = self.member_ids();
            self.messaging.release_broadcasts(context!(self, now), &members);
        }
    }

    fn member_ids(&self) -> Vec<NodeId> {
        self.membership.members().map(|member| member.id).collect()
    }
}
