//! The streams that this node sends to one peer. A *stream* is the series of values that precedes the answer to a
//! subscription.
//!
//! Each stream keeps its values until they are acknowledged. The streams take turns at the lane, so a busy stream delays no
//! other stream by more than one round trip. The answer travels in another lane, so it is sent only after the last
//! acknowledgement. If a stream is *aborted*, its answer leaves at once, and its subscriber gets only the first values.

use super::frame::{Head, LaneId};
use super::numbers::ValueNumber;
use super::sender::{Outgoing, Sender};
use super::{Limits, RECEIVE_WINDOW};
use crate::base::{Duration, Instant};
use crate::event::{MessageId, NewMessage, ReplyTo};
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::vec::Vec;
use bytes::Bytes;
use core::ops::Bound;

/// A node refuses further subscriptions of a peer while it sends this many streams to that peer.
pub(super) const MAX_STREAMS: usize = 65_536;
/// Time within which a value has to be acknowledged, and the interval at which that is checked.
const MAX_DELAY: Duration = Duration::from_secs(3);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The status and the payload of an answer.
pub(super) type End = (u8, Bytes);

#[derive(Debug)]
struct Stream {
    to: ReplyTo,
    /// The unacknowledged values, each with the time of its submission. The first of them has the number `first`.
    values: VecDeque<(Instant, Bytes)>,
    first: ValueNumber,
    /// The number of values that were passed to the lane.
    in_lane: usize,
    bytes: usize,
    end: Option<End>,
}

#[derive(Debug, Default)]
pub(super) struct Streams {
    streams: BTreeMap<MessageId, Stream>,
    /// The streams with values that are not in the lane, and the stream that had the last turn.
    waiting: BTreeSet<MessageId>,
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

    /// Returns the bytes that all unacknowledged values count.
    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the id and the bytes of each stream.
    pub(super) fn sizes(&self) -> impl Iterator<Item = (MessageId, usize)> {
        self.streams.iter().map(|(&id, stream)| (id, stream.bytes))
    }

    pub(super) fn contains(&self, id: MessageId) -> bool {
        self.streams.contains_key(&id)
    }

    /// Returns whether a stream exists, and its first value has not entered the lane.
    pub(super) fn is_unsent(&self, id: MessageId) -> bool {
        self.streams
            .get(&id)
            .is_some_and(|stream| stream.first == ValueNumber::FIRST && stream.in_lane == 0)
    }

    /// Returns the bytes of a stream, if it can take further values.
    pub(super) fn bytes_if_open(&self, to: ReplyTo) -> Option<usize> {
        let stream = self.streams.get(&to.id)?;
        (stream.to == to && stream.end.is_none()).then_some(stream.bytes)
    }

    pub(super) fn open(&mut self, to: ReplyTo) {
        let stream = Stream {
            to,
            values: VecDeque::new(),
            first: ValueNumber::FIRST,
            in_lane: 0,
            bytes: 0,
            end: None,
        };
        let earlier = self.streams.insert(to.id, stream);
        debug_assert!(earlier.is_none(), "a repeated id is not delivered");
    }

    pub(super) fn push(&mut self, now: Instant, id: MessageId, value: Bytes) {
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.bytes += cost(&value);
            self.bytes += cost(&value);
            stream.values.push_back((now, value));
            self.waiting.insert(id);
            self.check_at.get_or_insert(now + CHECK_INTERVAL);
        }
    }

    /// Ends a stream after its values. Returns the answer if that can be sent now.
    pub(super) fn finish(&mut self, id: MessageId, end: End) -> Option<End> {
        self.streams.get_mut(&id)?.end = Some(end);
        self.take_end(id)
    }

    fn take_end(&mut self, id: MessageId) -> Option<End> {
        let stream = self.streams.get_mut(&id)?;
        let is_complete = stream.values.is_empty();
        let end = stream.end.take_if(|_| is_complete)?;
        self.remove(id);
        Some(end)
    }

    /// Removes a stream. Those of its values that are in the lane still travel.
    pub(super) fn remove(&mut self, id: MessageId) -> Option<ReplyTo> {
        let stream = self.streams.remove(&id)?;
        self.waiting.remove(&id);
        self.bytes -= stream.bytes;
        debug_assert!(!self.streams.is_empty() || self.bytes == 0);
        Some(stream.to)
    }

    /// Passes values to the lane as far as it has room. Returns whether there were any.
    pub(super) fn fill_lane(&mut self, limits: &Limits, sender: &mut Sender) -> bool {
        let before = sender.len(LaneId::Values);
        while sender.len(LaneId::Values) < RECEIVE_WINDOW
            && sender.bytes(LaneId::Values) < limits.window_bytes
            && let Some(id) = self.next_turn()
            && let Some(stream) = self.streams.get_mut(&id)
            && let Some((_, value)) = stream.values.get(stream.in_lane)
        {
            let number = stream.first + stream.in_lane;
            sender.push(Outgoing::new(Head::Value { id, number }, value.clone()));
            stream.in_lane += 1;
            if stream.in_lane == stream.values.len() {
                self.waiting.remove(&id);
            }
        }
        sender.len(LaneId::Values) > before
    }

    fn next_turn(&mut self) -> Option<MessageId> {
        let after = self.last_turn.map_or(Bound::Unbounded, Bound::Excluded);
        let later = self.waiting.range((after, Bound::Unbounded)).next();
        self.last_turn = later.or(self.waiting.first()).copied();
        self.last_turn
    }

    /// Forgets a value. Returns the answer if it was the last value of a finished stream.
    pub(super) fn on_acknowledged(&mut self, id: MessageId, number: ValueNumber) -> Option<End> {
        let stream = self.streams.get_mut(&id)?;
        if stream.first != number || stream.in_lane == 0 {
            return None;
        }
        let (_, value) = stream.values.pop_front()?;
        stream.first = number + 1;
        stream.in_lane -= 1;
        stream.bytes -= cost(&value);
        self.bytes -= cost(&value);
        if stream.values.is_empty() {
            // A quiet stream keeps no buffer from an earlier burst.
            stream.values.shrink_to(4);
        }
        self.take_end(id)
    }

    pub(super) const fn timer(&self) -> Option<Instant> {
        self.check_at
    }

    /// Returns the streams whose values have waited too long.
    pub(super) fn find_late(&mut self, now: Instant) -> Vec<MessageId> {
        if self.check_at.is_none_or(|at| now < at) {
            return Vec::new();
        }
        self.check_at = (self.bytes > 0).then(|| now + CHECK_INTERVAL);
        let is_late = |stream: &Stream| {
            stream
                .values
                .front()
                .is_some_and(|&(at, _)| at + MAX_DELAY <= now)
        };
        let late = self.streams.iter().filter(|(_, stream)| is_late(stream));
        late.map(|(&id, _)| id).collect()
    }
}
