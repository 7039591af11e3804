//! The counters, timers and outputs that all of a node's mailboxes share.

use super::load::{Limit, TopicLoad};
use super::outbox::{Outbox, Output};
use super::routes::Missed;
use super::streams::{NewStream, Source, Streams};
use crate::sync::replace_waker;
use bytes::Bytes;
use quorate_core::internal::{RisingMap, RisingSet};
use quorate_core::{DeliveryError, Duration, Instant, NodeId, ReplyTo};
use std::mem;
use std::task::Waker;

/// The reply to a request, or the reason why it failed.
pub(crate) type CallResult = Result<Bytes, DeliveryError>;

/// What is waiting in the mailboxes or being handled, as far as a shutdown cares. Each includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Backlog {
    Empty,
    /// Their callers would learn of a failure.
    Requests,
    /// Plain messages that arrived during the shutdown.
    LateMessages,
    /// Plain messages from before the shutdown.
    Messages,
}

/// A line for the log.
#[derive(Debug)]
pub(super) enum Warning {
    /// A message failed after it had been confirmed to its sender, who can no longer be told.
    Unhandled {
        topic: Bytes,
        from: NodeId,
        error: DeliveryError,
    },
    /// A request for a holder found no room.
    NoRoom {
        topic: Bytes,
        /// The key of the entity, or else of the lock.
        key: String,
        limit: Limit,
        /// The topic with the most bytes of waiting requests.
        largest: Bytes,
    },
    /// A message or request for a topic found no room, because of this total for all topics.
    TopicsFull { topic: Bytes, limit: usize },
    /// A topic's mailbox has been full for this long, and its handler has taken nothing.
    Stalled { topic: Bytes, time: Duration },
}

/// Work that is put off until the mutex has been released, because it may run application code.
#[derive(Debug, Default)]
pub(super) struct Effects {
    pub(super) wakers: Vec<Waker>,
    /// Wakers that were replaced, and only have to be dropped.
    pub(super) stale_wakers: Vec<Waker>,
    pub(super) warnings: Vec<Warning>,
}

/// Identifies a mailbox. No id is used twice.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct QueueId(pub(super) u64);

/// A message that is waiting in a mailbox and has not been answered.
#[derive(Clone, Copy, Debug)]
struct Unanswered {
    queue: QueueId,
    check_at: Instant,
}

/// The time at which a message has to be checked. Timers are ordered by that time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Timer {
    at: Instant,
    message: ReplyTo,
}

#[derive(Debug)]
pub(super) struct Ledger {
    unanswered: RisingMap<ReplyTo, Unanswered>,
    /// One timer for each entry of `unanswered`.
    timers: RisingSet<Timer>,
    /// The number of messages that are waiting or being handled.
    in_flight: usize,
    /// How many of those are not requests.
    plain: usize,
    /// How many of those arrived after `shutdown_at`.
    late: usize,
    shutdown_at: Instant,
    refused: u64,
    topic_load: TopicLoad,
    streams: Streams,
    outbox: Outbox,
    missed: Missed,
    effects: Effects,
}

impl Ledger {
    /// Creates the ledger for mailboxes that are full at `mailbox_bytes`.
    pub(super) fn new(mailbox_bytes: usize) -> Self {
        Self {
            unanswered: RisingMap::default(),
            timers: RisingSet::default(),
            in_flight: 0,
            plain: 0,
            late: 0,
            shutdown_at: Instant::FAR_FUTURE,
            refused: 0,
            topic_load: TopicLoad::new(mailbox_bytes),
            streams: Streams::default(),
            outbox: Outbox::default(),
            missed: Missed::default(),
            effects: Effects::default(),
        }
    }

    /// Counts a message. `plain_since` is when it arrived, or `None` for a request.
    pub(super) fn on_accepted(&mut self, plain_since: Option<Instant>) {
        self.in_flight += 1;
        self.plain += usize::from(plain_since.is_some());
        self.late += usize::from(plain_since > Some(self.shutdown_at));
    }

    pub(super) fn on_ended(&mut self, plain_since: Option<Instant>) {
        self.in_flight -= 1;
        self.plain -= usize::from(plain_since.is_some());
        self.late -= usize::from(plain_since > Some(self.shutdown_at));
    }

    /// Notes that a shutdown has begun. Only the first call counts.
    pub(super) fn on_shutdown(&mut self, now: Instant) {
        self.shutdown_at = self.shutdown_at.min(now);
    }

    pub(super) const fn backlog(&self) -> Backlog {
        if self.plain > self.late {
            Backlog::Messages
        } else if self.late > 0 {
            Backlog::LateMessages
        } else if self.in_flight > 0 {
            Backlog::Requests
        } else {
            Backlog::Empty
        }
    }

    pub(super) fn set_timer(&mut self, message: ReplyTo, queue: QueueId, at: Instant) {
        self.clear_timer(message);
        self.unanswered
            .insert(message, Unanswered { queue, check_at: at });
        self.timers.insert(Timer { at, message });
    }

    /// Stops a message's timer. Returns its mailbox if the message is waiting there without an answer.
    pub(super) fn clear_timer(&mut self, message: ReplyTo) -> Option<QueueId> {
        let Unanswered { queue, check_at } = self.unanswered.remove(&message)?;
        self.timers.remove(&Timer {
            at: check_at,
            message,
        });
        Some(queue)
    }

    /// Returns when the next timer is due.
    pub(super) fn timer(&self) -> Option<Instant> {
        let at = self.timers.first()?.at;
        (at < Instant::FAR_FUTURE).then_some(at)
    }

    /// Removes a timer that is due, and returns its mailbox and its message.
    pub(super) fn pop_due(&mut self, now: Instant) -> Option<(QueueId, ReplyTo)> {
        let timer = self.timers.first()?;
        if timer.at > now {
            return None;
        }

        let queue = self.clear_timer(timer.message)?;
        Some((queue, timer.message))
    }

    /// Queues the answer to a message or request.
    pub(super) fn answer(&mut self, to: ReplyTo, result: CallResult) {
        // The other refusals are part of a normal handover, so they are not counted.
        if matches!(
            result,
            Err(DeliveryError::Full | DeliveryError::BadRequest(_) | DeliveryError::StartFailed(_))
        ) {
            self.refused += 1;
        }

        self.outbox.push_reply(to, result);
    }

    pub(super) const fn streams(&self) -> &Streams {
        &self.streams
    }

    pub(super) fn open_stream(&mut self, queue: QueueId, stream: NewStream, value: Bytes) {
        let NewStream { to, set, .. } = stream;
        self.streams.add(queue, stream);
        self.outbox
            .push_for_set(set, Output::FirstValue { to, set, value });
    }

    /// Forgets a stream that the node has ended. Returns its mailbox.
    pub(super) fn remove_stream(&mut self, to: ReplyTo) -> Option<QueueId> {
        let source = self.streams.remove(to, &mut self.effects.wakers)?;
        Some(source.queue)
    }

    /// Sends a value to a subscriber set, or ends its streams with an error.
    ///
    /// `limit` bounds the bytes of the values that the driver has not taken yet.
    pub(super) fn send_shared(&mut self, source: Source, value: CallResult, limit: usize) {
        let set = source.set;
        match value {
            Ok(value) if self.outbox.has_room_for_shared(set, limit) => {
                for to in self.streams.replicas(source) {
                    let value = value.clone();
                    self.outbox
                        .push_for_set(set, Output::SharedValue { to, set, value });
                }
            }
            Ok(_) => self.end_set(source, &DeliveryError::TooSlow),
            Err(error) => self.end_set(source, &error),
        }
    }

    /// Like [`send_shared`](Self::send_shared), for one stream.
    pub(super) fn send_private(&mut self, to: ReplyTo, value: CallResult, limit: usize) {
        let Some(Source { set, .. }) = self.streams.source(to) else {
            return;
        };

        match value {
            Ok(value) if self.outbox.has_room_for_private(to, limit) => {
                self.outbox.push_for_set(set, Output::PrivateValue { to, value });
            }
            Ok(_) => self.end_stream(to, DeliveryError::TooSlow),
            Err(error) => self.end_stream(to, error),
        }
    }

    /// Ends a stream after the values that are queued for it.
    fn end_stream(&mut self, to: ReplyTo, error: DeliveryError) {
        debug_assert!(error.may_have_run());
        if let Some(source) = self.streams.remove(to, &mut self.effects.wakers) {
            let result = Err(error);
            self.outbox
                .push_for_set(source.set, Output::Answer { to, result });
        }
    }

    pub(super) fn end_set(&mut self, source: Source, error: &DeliveryError) {
        for to in self.streams.members(source) {
            self.end_stream(to, error.clone());
        }
    }

    /// Ends all streams of a mailbox.
    pub(super) fn end_streams(&mut self, queue: QueueId, error: &DeliveryError) {
        while let Some(set) = self.streams.any_set(queue) {
            self.end_set(Source { queue, set }, error);
        }
    }

    pub(super) fn warn(&mut self, warning: Warning) {
        self.effects.warnings.push(warning);
    }

    /// Stores a waker, and drops the one that it replaces once the mutex has been released.
    pub(super) fn set_waker(&mut self, stored: &mut Option<Waker>, waker: &Waker) {
        self.effects.stale_wakers.extend(replace_waker(stored, waker));
    }

    /// Takes the waker, if there is one, and wakes it once the mutex has been released.
    pub(super) fn wake(&mut self, waker: &mut Option<Waker>) {
        self.effects.wakers.extend(waker.take());
    }

    pub(super) const fn topic_load(&mut self) -> &mut TopicLoad {
        &mut self.topic_load
    }

    pub(super) const fn outbox(&mut self) -> &mut Outbox {
        &mut self.outbox
    }

    pub(super) const fn missed(&mut self) -> &mut Missed {
        &mut self.missed
    }

    pub(super) fn take_effects(&mut self) -> Effects {
        mem::take(&mut self.effects)
    }

    pub(super) const fn refused(&self) -> u64 {
        self.refused
    }
}
