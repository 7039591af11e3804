//! The accounts and the outputs that all mailboxes of a node share.

use super::outbox::{Outbox, Output};
use super::streams::{GroupId, Streams};
use bytes::Bytes;
use quorate_core::{DeliveryError, Instant, NodeId, ReplyTo, RisingMap, RisingSet};
use std::mem;
use std::task::Waker;

/// The reply to a request, or the reason why it has failed.
pub(crate) type Answer = Result<Bytes, DeliveryError>;

/// The topic, the sender and the error of a message that has failed after its sender has got the answer.
type Failure = (Bytes, NodeId, DeliveryError);

/// Identifies a mailbox. No id is used twice.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct QueueId(pub(super) u64);

#[derive(Debug, Default)]
pub(super) struct Ledger {
    /// The mailbox of each waiting message that has no answer, and when it has to be checked.
    unanswered: RisingMap<ReplyTo, (QueueId, Instant)>,
    timers: RisingSet<(Instant, ReplyTo)>,
    /// The number of messages that wait or are being handled.
    open: usize,
    refused: u64,
    streams: Streams,
    outbox: Outbox,
    wakers: Vec<Waker>,
    failures: Vec<Failure>,
}

impl Ledger {
    pub(super) const fn on_accepted(&mut self) {
        self.open += 1;
    }

    pub(super) const fn on_ended(&mut self) {
        self.open -= 1;
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.open == 0
    }

    pub(super) fn set_timer(&mut self, message: ReplyTo, queue: QueueId, at: Instant) {
        self.clear_timer(message);
        self.unanswered.insert(message, (queue, at));
        self.timers.insert((at, message));
    }

    /// Stops the timer of a message. Returns its mailbox, if the message waits there without an answer.
    pub(super) fn clear_timer(&mut self, message: ReplyTo) -> Option<QueueId> {
        let (queue, at) = self.unanswered.remove(&message)?;
        self.timers.remove(&(at, message));
        Some(queue)
    }

    pub(super) fn timer(&self) -> Option<Instant> {
        self.timers
            .first()
            .map(|(at, _)| at)
            .filter(|&at| at < Instant::FAR_FUTURE)
    }

    pub(super) fn pop_due(&mut self, now: Instant) -> Option<(QueueId, ReplyTo)> {
        let (_, message) = self.timers.first().filter(|&(at, _)| at <= now)?;
        Some((self.clear_timer(message)?, message))
    }

    pub(super) fn answer(&mut self, to: ReplyTo, answer: Answer) {
        // The other refusals are a part of a normal handover.
        let is_refusal = matches!(
            answer,
            Err(DeliveryError::Full | DeliveryError::BadRequest(_) | DeliveryError::StartFailed(_))
        );
        self.refused += u64::from(is_refusal);
        self.outbox.push_reply(to, Output::Answer(answer));
    }

    pub(super) const fn streams(&self) -> &Streams {
        &self.streams
    }

    pub(super) fn open_stream(&mut self, queue: QueueId, group: GroupId, to: ReplyTo, first: Bytes) {
        self.streams.add(queue, group, to);
        self.outbox.push_reply(to, Output::Value(first));
    }

    /// Forgets a stream that the node has ended. Returns its mailbox.
    pub(super) fn remove_stream(&mut self, to: ReplyTo) -> Option<QueueId> {
        self.streams.remove(to)
    }

    /// Sends a value to a group of streams, or ends those streams. `limit` is for the values that the driver has not taken.
    pub(super) fn send_to_streams(&mut self, queue: QueueId, group: GroupId, value: Answer, limit: usize) {
        let outbox = &mut self.outbox;
        match value {
            Ok(value) if outbox.has_room(group, limit) => self.streams.send(outbox, queue, group, value),
            Ok(_) => self.streams.end(outbox, queue, group, DeliveryError::TooSlow),
            Err(error) => self.streams.end(outbox, queue, group, error),
        }
    }

    pub(super) fn end_streams(&mut self, queue: QueueId, error: &DeliveryError) {
        self.streams.end_all(&mut self.outbox, queue, error);
    }

    pub(super) fn report_failure(&mut self, topic: &Bytes, message: ReplyTo, error: DeliveryError) {
        self.failures.push((topic.clone(), message.sender(), error));
    }

    pub(super) fn wake(&mut self, waker: &mut Option<Waker>) {
        self.wakers.extend(waker.take());
    }

    pub(super) const fn outbox(&mut self) -> &mut Outbox {
        &mut self.outbox
    }

    pub(super) fn take_effects(&mut self) -> (Vec<Waker>, Vec<Failure>) {
        (mem::take(&mut self.wakers), mem::take(&mut self.failures))
    }

    pub(super) const fn refused(&self) -> u64 {
        self.refused
    }
}
