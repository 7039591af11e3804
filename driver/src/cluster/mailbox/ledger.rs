//! The accounts and the outputs that all mailboxes of a node share.

use alloc::vec::Vec;
use bytes::Bytes;
use core::mem;
use core::task::Waker;
use quorate_core::{DeliveryError, Instant, NodeId, ReplyTo, RisingMap, RisingSet};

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
    /// The node limits its unanswered messages, which also bounds this list.
    answers: Vec<(ReplyTo, Answer)>,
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
        self.answers.push((to, answer));
    }

    pub(super) fn report_failure(&mut self, topic: &Bytes, message: ReplyTo, error: DeliveryError) {
        self.failures.push((topic.clone(), message.sender(), error));
    }

    pub(super) fn wake(&mut self, waker: &mut Option<Waker>) {
        self.wakers.extend(waker.take());
    }

    pub(super) const fn has_answers(&self) -> bool {
        !self.answers.is_empty()
    }

    pub(super) fn take_answers(&mut self, answers: &mut Vec<(ReplyTo, Answer)>) {
        debug_assert!(answers.is_empty());
        mem::swap(&mut self.answers, answers);
    }

    pub(super) fn take_effects(&mut self) -> (Vec<Waker>, Vec<Failure>) {
        (mem::take(&mut self.wakers), mem::take(&mut self.failures))
    }

    pub(super) const fn refused(&self) -> u64 {
        self.refused
    }
}
