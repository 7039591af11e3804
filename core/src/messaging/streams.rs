//! The streams that this node sends to one peer. A *stream* is the series of values that precedes the answer
//! to a subscription.
//!
//! Each stream keeps its values until they are acknowledged. The streams take turns at the lane, so a busy
//! stream delays the others by at most one round trip. The answer travels in a different lane, so it is sent
//! only after the last acknowledgement. If a stream is *aborted*, its answer is sent immediately and its
//! subscriber gets only the first values.

use super::frame::{EncodedAnswer, Head, LaneId};
use super::numbers::ValueNumber;
use super::sender::{Outgoing, Sender};
use super::{Limits, RECEIVE_WINDOW};
use crate::base::{Duration, Instant};
use crate::event::{MessageId, NewMessage, ReplyTo};
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::vec::Vec;
use bytes::Bytes;
use core::ops::Bound;

/// Maximum number of streams to one peer. At this limit, the peer's further subscriptions are refused.
pub(super) const MAX_STREAMS: usize = 65_536;
/// Time within which a value has to be acknowledged.
const MAX_DELAY: Duration = Duration::from_secs(3);
/// Interval at which streams are checked against [`MAX_DELAY`].
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
struct Value {
    submitted_at: Instant,
    payload: Bytes,
}

#[derive(Debug)]
struct Stream {
    to: ReplyTo,
    /// The unacknowledged values, oldest first.
    values: VecDeque<Value>,
    /// The number of the first value in `values`.
    first: ValueNumber,
    /// How many of `values` have been passed to the lane.
    in_lane: usize,
    bytes: usize,
    /// The answer that follows the last value, once the application has given it.
    answer: Option<EncodedAnswer>,
}

#[derive(Debug, Default)]
pub(super) struct Streams {
    streams: BTreeMap<MessageId, Stream>,
    /// The streams with values that are not in the lane yet.
    waiting: BTreeSet<MessageId>,
    /// The stream that had the last turn at the lane.
    last_turn: Option<MessageId>,
    bytes: usize,
    check_at: Option<Instant>,
}

const fn cost(value: &Bytes) -> usize {
    value.len() + NewMessage::VALUE_OVERHEAD
}

impl Streams {
    pub(super) fn len(&self) -> usize {
        self.streams.len()
    }

    /// Returns the size of all unacknowledged values, including their overhead.
    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns each stream's id and size in bytes.
    pub(super) fn sizes(&self) -> impl Iterator<Item = (MessageId, usize)> {
        self.streams.iter().map(|(&id, stream)| (id, stream.bytes))
    }

    pub(super) fn contains(&self, id: MessageId) -> bool {
        self.streams.contains_key(&id)
    }

    /// Returns whether a stream exists whose first value has not entered the lane yet.
    pub(super) fn is_unsent(&self, id: MessageId) -> bool {
        self.streams
            .get(&id)
            .is_some_and(|stream| stream.first == ValueNumber::FIRST && stream.in_lane == 0)
    }

    /// Returns a stream's size in bytes, if it can take more values.
    pub(super) fn bytes_if_open(&self, to: ReplyTo) -> Option<usize> {
        let stream = self.streams.get(&to.id)?;
        (stream.to == to && stream.answer.is_none()).then_some(stream.bytes)
    }

    pub(super) fn open(&mut self, to: ReplyTo) {
        let stream = Stream {
            to,
            values: VecDeque::new(),
            first: ValueNumber::FIRST,
            in_lane: 0,
            bytes: 0,
            answer: None,
        };
        let earlier = self.streams.insert(to.id, stream);
        debug_assert!(earlier.is_none(), "a repeated id is not delivered");
    }

    pub(super) fn push(&mut self, now: Instant, id: MessageId, value: Bytes) {
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.bytes += cost(&value);
            self.bytes += cost(&value);
            stream.values.push_back(Value {
                submitted_at: now,
                payload: value,
            });
            self.waiting.insert(id);
            self.check_at.get_or_insert(now + CHECK_INTERVAL);
        }
    }

    /// Ends a stream after its pending values. Returns the answer if it can be sent right away.
    pub(super) fn finish(&mut self, id: MessageId, answer: EncodedAnswer) -> Option<EncodedAnswer> {
        self.streams.get_mut(&id)?.answer = Some(answer);
        self.take_answer(id)
    }

    /// Removes a stream and returns its answer, if it is finished and all its values are acknowledged.
    fn take_answer(&mut self, id: MessageId) -> Option<EncodedAnswer> {
        let stream = self.streams.get_mut(&id)?;
        if !stream.values.is_empty() {
            return None;
        }

        let answer = stream.answer.take()?;
        self.remove(id);
        Some(answer)
    }

    /// Removes a stream. Values that are already in the lane are still sent.
    pub(super) fn remove(&mut self, id: MessageId) -> Option<ReplyTo> {
        let stream = self.streams.remove(&id)?;
        self.waiting.remove(&id);
        self.bytes -= stream.bytes;
        debug_assert!(!self.streams.is_empty() || self.bytes == 0);
        Some(stream.to)
    }

    /// Passes values to the lane while it has room. Returns whether there were any.
    pub(super) fn fill_lane(&mut self, limits: &Limits, sender: &mut Sender) -> bool {
        let before = sender.len(LaneId::Values);

        while sender.len(LaneId::Values) < RECEIVE_WINDOW
            && sender.bytes(LaneId::Values) < limits.window_bytes
        {
            let Some(id) = self.next_turn() else { break };
            let Some(stream) = self.streams.get_mut(&id) else {
                break;
            };
            let Some(value) = stream.values.get(stream.in_lane) else {
                break;
            };

            let number = stream.first + stream.in_lane;
            sender.push(Outgoing::new(Head::Value { id, number }, value.payload.clone()));
            stream.in_lane += 1;
            if stream.in_lane == stream.values.len() {
                self.waiting.remove(&id);
            }
        }

        sender.len(LaneId::Values) > before
    }

    /// Advances to the next waiting stream, in round-robin order.
    fn next_turn(&mut self) -> Option<MessageId> {
        let after = self.last_turn.map_or(Bound::Unbounded, Bound::Excluded);
        let later = self.waiting.range((after, Bound::Unbounded)).next();
        self.last_turn = later.or(self.waiting.first()).copied();
        self.last_turn
    }

    /// Drops an acknowledged value. Returns the answer if that was the last value of a finished stream.
    pub(super) fn on_acknowledged(&mut self, id: MessageId, number: ValueNumber) -> Option<EncodedAnswer> {
        let stream = self.streams.get_mut(&id)?;
        if stream.first != number || stream.in_lane == 0 {
            return None;
        }

        let value = stream.values.pop_front()?;
        stream.first = number + 1;
        stream.in_lane -= 1;
        stream.bytes -= cost(&value.payload);
        self.bytes -= cost(&value.payload);

        if stream.values.is_empty() {
            // Don't let a quiet stream hold on to the buffer from an earlier burst.
            stream.values.shrink_to(4);
        }
        self.take_answer(id)
    }

    pub(super) const fn timer(&self) -> Option<Instant> {
        self.check_at
    }

    /// Returns the streams whose values have waited too long.
    pub(super) fn find_late(&mut self, now: Instant) -> Vec<MessageId> {
        if self.check_at.is_none_or(|at| now < at) {
            return Vec::new();
        }
        self.check_at = if self.bytes > 0 {
            Some(now + CHECK_INTERVAL)
        } else {
            None
        };

        let is_late = |stream: &Stream| {
            let oldest = stream.values.front();
            oldest.is_some_and(|value| value.submitted_at + MAX_DELAY <= now)
        };
        self.streams
            .iter()
            .filter(|(_, stream)| is_late(stream))
            .map(|(&id, _)| id)
            .collect()
    }
}
