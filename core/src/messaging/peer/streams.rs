//! The streams between this node and one peer, in both directions.
//!
//! Each side has to learn when the other abandons a stream: an owner sends the answer, and a subscriber sends
//! a cancellation. If one side has lost its state instead, the other side's next probe finds that the epoch
//! is stale.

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

/// How long a peer must be silent before its streams end. Silence begins about 1 s after its last frame.
const MAX_SILENCE: Duration = Duration::from_secs(2);

impl Peer {
    // The owner's side.

    /// Adds a value to a stream, opening the stream if this is its first. Returns whether it can take more
    /// values.
    pub(in crate::messaging) fn send_value(
        &mut self,
        cx: &mut Context<'_>,
        common: &Common,
        to: ReplyTo,
        value: Bytes,
    ) -> bool {
        let is_first = self.delivered.take_subscription(to);
        if is_first {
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

    /// Ends a stream, discarding its unsent values, and tells both the subscriber and the application.
    pub(in crate::messaging) fn abort_stream(
        &mut self,
        cx: &mut Context<'_>,
        id: MessageId,
        error: DeliveryError,
    ) {
        let Some(to) = self.streams.remove(id) else {
            return;
        };

        if error == DeliveryError::TooSlow {
            cx.stats.subscribers_too_slow += 1;
        }
        cx.events.push_back(Event::Cancelled(to));
        self.delivered
            .end_stream(&mut self.sender, id, encode_answer(Err(error)));
    }

    // The subscriber's side.

    pub(super) fn on_value(
        &mut self,
        cx: &mut Context<'_>,
        common: &mut Common,
        id: MessageId,
        number: ValueNumber,
        value: Bytes,
    ) {
        if number == ValueNumber::FIRST && !self.subscriptions.contains_key(&id) {
            let is_awaited = self.with_calls(cx, common, |calls, scope| calls.on_first_value(scope, id));
            if is_awaited {
                self.subscriptions.insert(id, number);
            } else {
                // The call may have timed out or been cancelled without the owner knowing.
                self.send_cancellation(id);
            }
        }

        match self.subscriptions.get_mut(&id) {
            Some(expected) if *expected == number => {
                *expected = number + 1;
                cx.events.push_back(Event::Value { id, value });
            }
            // A value is missing or repeated, so the stream can no longer be trusted.
            Some(_) => {
                self.end_subscription(cx, common, id, DeliveryError::Disconnected);
            }
            None => cx.stats.drop(DropReason::StaleFrame),
        }
    }

    /// Ends a subscription and tells its owner. Returns `false` if no stream with this id is open.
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
        // Only a faulty peer can hit this limit, by sending values that nobody asked for.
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

    /// Ends the streams in both directions, because values or final answers may have been lost.
    pub(super) fn disconnect_streams(&mut self, cx: &mut Context<'_>, common: &mut Common) {
        self.end_subscriptions(cx, common, &DeliveryError::Disconnected);

        let ids: Vec<MessageId> = self.streams.sizes().map(|(id, _)| id).collect();
        for id in ids {
            self.abort_stream(cx, id, DeliveryError::Disconnected);
        }
    }

    /// Ends the streams that are silent or late. The probe timer makes sure that this is called regularly.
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
