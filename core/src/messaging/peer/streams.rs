//! The streams between this node and one peer, in both directions.
//!
//! Each side has to learn that the other side has given a stream up. An owner sends the answer, and a subscriber sends a
//! cancellation. If a side has lost its state instead, the next probe of the other side finds that the epoch is stale.

use super::{Common, Peer};
use crate::base::{DeliveryError, DropReason, Duration, Instant};
use crate::event::{Event, MessageId, ReplyTo};
use crate::messaging::delivered::MAX_DELIVERED;
use crate::messaging::frame::{Head, LaneId, encode_answer};
use crate::messaging::numbers::ValueNumber;
use crate::messaging::sender::Outgoing;
use crate::messaging::streams::MAX_STREAMS;
use crate::outbox::Context;
use alloc::vec::Vec;
use bytes::Bytes;
use core::mem;

/// Time for which a peer has to be silent before its streams end. Silence begins about 1 s after its last frame.
const MAX_SILENCE: Duration = Duration::from_secs(2);

impl Peer {
    // The side of the owner.

    /// Adds a value to a stream, which its first value opens. Returns whether the stream can take further values.
    pub(in crate::messaging) fn send_value(
        &mut self,
        cx: &mut Context<'_>,
        common: &Common,
        to: ReplyTo,
        value: Bytes,
    ) -> bool {
        if self.delivered.take_subscription(to) {
            self.streams.open(to);
        }
        match self.streams.bytes_if_open(to) {
            Some(bytes) if bytes < common.limits.topic_bytes => self.streams.push(cx.now, to.id, value),
            Some(_) => self.abort_stream(cx, to.id, DeliveryError::TooSlow),
            None => {}
        }
        self.streams.bytes_if_open(to).is_some()
    }

    /// Returns whether a request is a subscription that can take a value.
    pub(in crate::messaging) fn takes_values(&self, to: ReplyTo) -> bool {
        self.streams.bytes_if_open(to).is_some() || self.delivered.is_subscription(to)
    }

    /// Ends a stream without the values that have not left, and tells both its subscriber and the application.
    pub(in crate::messaging) fn abort_stream(
        &mut self,
        cx: &mut Context<'_>,
        id: MessageId,
        error: DeliveryError,
    ) {
        if let Some(to) = self.streams.remove(id) {
            cx.stats.subscribers_too_slow += u64::from(error == DeliveryError::TooSlow);
            cx.events.push_back(Event::Cancelled(to));
            self.delivered
                .end_stream(&mut self.sender, id, encode_answer(Err(error)));
        }
    }

    // The side of the subscriber.

    pub(super) fn on_value(
        &mut self,
        cx: &mut Context<'_>,
        common: &mut Common,
        (id, number): (MessageId, ValueNumber),
        value: Bytes,
    ) {
        if number == ValueNumber::FIRST && !self.subscriptions.contains_key(&id) {
            // The call may have timed out or was cancelled, and the owner may not know that.
            match self.with_calls(cx, common, |calls, scope| calls.on_first_value(scope, id)) {
                true => drop(self.subscriptions.insert(id, number)),
                false => self.send_cancellation(id),
            }
        }
        match self.subscriptions.get_mut(&id) {
            Some(expected) if *expected == number => {
                *expected = number + 1;
                cx.events.push_back(Event::Value { id, value });
            }
            Some(_) => drop(self.end_subscription(cx, common, id, DeliveryError::Disconnected)),
            None => cx.stats.drop(DropReason::StaleFrame),
        }
    }

    /// Ends a subscription, and tells its owner. Returns `false` if no stream with this id is open.
    pub(super) fn end_subscription(
        &mut self,
        cx: &mut Context<'_>,
        common: &mut Common,
        id: MessageId,
        error: DeliveryError,
    ) -> bool {
        let is_open = self.subscriptions.remove(&id).is_some();
        if is_open {
            self.send_cancellation(id);
            common.outcomes.report(cx, id, self.id, Err(error));
        }
        is_open
    }

    fn send_cancellation(&mut self, id: MessageId) {
        // Only a faulty peer reaches this limit, with values that nobody has asked for.
        if self.sender.len(LaneId::Ordered) < 2 * (MAX_DELIVERED + MAX_STREAMS) {
            self.sender.push(Outgoing::new(Head::Cancel(id), Bytes::new()));
        }
    }

    // Both sides.

    pub(super) fn has_streams(&self) -> bool {
        self.streams.len() > 0 || !self.subscriptions.is_empty()
    }

    pub(super) fn end_subscriptions(
        &mut self,
        cx: &mut Context<'_>,
        common: &mut Common,
        error: &DeliveryError,
    ) {
        for id in mem::take(&mut self.subscriptions).into_keys() {
            self.send_cancellation(id);
            common.outcomes.report(cx, id, self.id, Err(error.clone()));
        }
    }

    /// Ends the streams in both directions, because values or the ends of streams may be lost.
    pub(super) fn disconnect_streams(&mut self, cx: &mut Context<'_>, common: &mut Common) {
        self.end_subscriptions(cx, common, &DeliveryError::Disconnected);
        for (id, _) in Vec::from_iter(self.streams.sizes()) {
            self.abort_stream(cx, id, DeliveryError::Disconnected);
        }
    }

    /// Ends the streams that are silent or late. The timer of the probes leads here regularly.
    pub(super) fn check_streams(&mut self, cx: &mut Context<'_>, common: &mut Common) {
        let is_too_long = |since: Instant| since + MAX_SILENCE <= cx.now;
        if self.sender.silent_since().is_some_and(is_too_long) {
            self.disconnect_streams(cx, common);
        }
        for id in self.streams.find_late(cx.now) {
            let error = match self.sender.silent_since() {
                Some(_) => DeliveryError::Disconnected,
                None => DeliveryError::TooSlow,
            };
            self.abort_stream(cx, id, error);
        }
    }
}
