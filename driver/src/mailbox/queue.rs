//! The content of one mailbox: the messages that wait, and the messages that were taken and have not ended.
//!
//! A request is answered by its handler, or is refused when it has waited too long. A message is *confirmed* to its sender
//! when it is among the first messages that fit. Until then it keeps a slot in the window of its sender, which makes that
//! sender wait.

use super::activity::{Activity, NamedCounts, Sample};
use super::ledger::{Answer, Ledger, QueueId};
use super::overview::Row;
use super::streams::GroupId;
use bytes::Bytes;
use quorate_core::{
    DeliveryError, Instant, LockKey, Message, MessageId, NewMessage, NodeId, ReplyTo, RisingMap, Shedding,
};
use std::mem;
use std::sync::Arc;
use std::task::{Poll, Waker};

/// The requests that reach a mailbox.
#[derive(Debug)]
pub(super) enum Address {
    /// All messages and requests of a topic that have no key.
    Topic(Box<Topic>),
    /// The requests of a topic for the holder of a lock.
    Inbox,
    /// The same, with this name.
    Named {
        lock: LockKey,
        name: Arc<str>,
        counts: Arc<NamedCounts>,
    },
}

/// The state for messages, which reach only the mailbox of a topic.
#[derive(Debug)]
pub(super) struct Topic {
    name: Bytes,
    /// The number and the bytes of additional messages that can be confirmed.
    room: (usize, usize),
    /// All messages up to this message are confirmed.
    confirmed: Option<ReplyTo>,
}

impl Topic {
    pub(super) const fn new(name: Bytes, messages: usize, bytes: usize) -> Self {
        Self {
            name,
            room: (messages, bytes),
            confirmed: None,
        }
    }

    pub(super) const fn name(&self) -> &Bytes {
        &self.name
    }
}

#[derive(Clone, Copy, Debug)]
struct Times {
    /// When the message entered the mailbox.
    since: Instant,
    deadline: Instant,
}

#[derive(Debug)]
struct Waiting {
    payload: Bytes,
    cost: usize,
    is_request: bool,
    times: Times,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reader {
    None,
    /// It has not asked for a message yet.
    Starting,
    Busy,
    /// It has asked for a message since it took the last message.
    Waiting,
}

/// Returns the bytes that a message counts while it waits.
pub(super) const fn cost(message: &Message) -> usize {
    message.topic.len() + message.key.len() + message.payload.len() + NewMessage::OVERHEAD
}

#[derive(Debug)]
pub(super) struct Queue {
    id: QueueId,
    address: Address,
    waiting: RisingMap<ReplyTo, Waiting>,
    bytes: usize,
    /// Only requests have times here, together with the instant at which they were taken.
    taken: RisingMap<ReplyTo, Option<(Times, Instant)>>,
    shedding: Shedding,
    activity: Activity,
    /// Whether a request has just shown that the reader is stuck.
    has_stuck_news: bool,
    reader: Reader,
    /// The number of readers that were released.
    earlier_readers: u64,
    waker: Option<Waker>,
    /// When the reader started to wait, gave its last reply, or lost a subscriber.
    active_at: Instant,
    has_taken: bool,
    /// Whether the reader has asked for a message, and may not take one because its lease is at risk.
    is_held_back: bool,
    /// Whether the present reader may take no more messages.
    is_stopped: bool,
    /// Whether more messages are refused.
    is_closed: bool,
    /// Whether the mailbox was closed because its holder hands the lock over.
    is_moving: bool,
}

impl Queue {
    pub(super) fn new(id: QueueId, address: Address) -> Self {
        Self {
            id,
            address,
            waiting: RisingMap::default(),
            bytes: 0,
            taken: RisingMap::default(),
            shedding: Shedding::default(),
            activity: Activity::default(),
            has_stuck_news: false,
            reader: Reader::None,
            earlier_readers: 0,
            waker: None,
            active_at: Instant::ZERO,
            has_taken: false,
            is_held_back: false,
            is_stopped: false,
            is_closed: false,
            is_moving: false,
        }
    }

    pub(super) const fn address(&self) -> &Address {
        &self.address
    }

    /// Returns the bytes of the waiting messages.
    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn has_reader(&self) -> bool {
        self.reader != Reader::None
    }

    /// Returns whether only the reader is to blame if a request waits.
    fn can_take(&self) -> bool {
        self.has_reader() && !self.is_held_back
    }

    pub(super) const fn is_read_by(&self, reader: u64) -> bool {
        self.earlier_readers == reader
    }

    pub(super) const fn is_closed(&self) -> bool {
        self.is_closed
    }

    pub(super) const fn is_stopped(&self) -> bool {
        self.is_stopped
    }

    pub(super) const fn has_taken(&self) -> bool {
        self.has_taken
    }

    /// Returns whether the mailbox has neither messages nor streams, and is closed or has no reader.
    pub(super) fn is_unused(&self, ledger: &Ledger) -> bool {
        (self.is_closed || !self.has_reader()) && self.is_empty(ledger)
    }

    fn is_empty(&self, ledger: &Ledger) -> bool {
        self.waiting.is_empty() && self.taken.is_empty() && !ledger.streams().has_any(self.id)
    }

    pub(super) fn idle_since(&self, ledger: &Ledger) -> Option<Instant> {
        (self.reader == Reader::Waiting && self.is_empty(ledger)).then_some(self.active_at)
    }

    pub(super) const fn on_stream_ended(&mut self, now: Instant) {
        self.active_at = now;
    }

    /// Returns the waiting request that a node has sent with this id.
    pub(super) fn find(&self, sender: NodeId, id: MessageId) -> Option<ReplyTo> {
        self.waiting
            .keys()
            .copied()
            .find(|to| to.sender() == sender && to.id() == id)
    }

    /// Returns when the present step of the reader started. `None` if it waits for a request, as far as the mailbox can tell.
    pub(super) fn busy_since(&self) -> Option<Instant> {
        let is_busy = matches!(self.reader, Reader::Starting | Reader::Busy) || self.stuck_since().is_some();
        is_busy.then_some(self.activity.asked_at())
    }

    /// Wakes a reader that owes replies, and counts it as busy until it asks again. A reader that takes batches has asked for
    /// one more request before its step, so only this shows whether it waits.
    pub(super) fn probe_reader(&mut self, ledger: &mut Ledger) {
        if self.reader == Reader::Waiting && !self.taken.is_empty() {
            self.reader = Reader::Busy;
            ledger.wake(&mut self.waker);
        }
    }

    pub(super) const fn stuck_since(&self) -> Option<Instant> {
        self.activity.stuck_since()
    }

    pub(super) fn take_stuck_news(&mut self) -> bool {
        mem::take(&mut self.has_stuck_news)
    }

    pub(super) fn sample(&self, ledger: &Ledger) -> Sample {
        Sample {
            waiting: self.waiting.len() as u64,
            stuck: self.stuck_since().is_some().into(),
            refused: ledger.refused(),
        }
    }

    pub(super) fn row(&self, now: Instant, topic: &Bytes, name: &Arc<str>) -> Row {
        Row {
            topic: topic.clone(),
            name: Arc::clone(name),
            is_stuck: self.stuck_since().is_some(),
            rate: self.activity.rate(now),
            waiting: u32::try_from(self.waiting.len()).unwrap_or(u32::MAX),
            step: self.busy_since().map(|since| now - since),
        }
    }

    /// Gives the mailbox a reader, and returns the number of that reader.
    pub(super) fn begin_reading(&mut self, ledger: &mut Ledger, now: Instant) -> u64 {
        debug_assert!(!self.has_reader());
        self.reader = Reader::Starting;
        self.activity.on_asked(now);
        self.confirm_messages(ledger);
        self.earlier_readers
    }

    pub(super) fn push(&mut self, ledger: &mut Ledger, now: Instant, message: Message) {
        debug_assert!(!self.is_closed && (message.is_request || matches!(self.address, Address::Topic(_))));
        let (to, cost) = (message.reply_to, cost(&message));
        let times = Times {
            since: now,
            deadline: message.deadline,
        };
        self.bytes += cost;
        self.waiting.insert(
            to,
            Waiting {
                payload: message.payload,
                cost,
                is_request: message.is_request,
                times,
            },
        );
        self.activity.on_arrival(now);
        ledger.on_accepted();
        ledger.wake(&mut self.waker);
        self.confirm_messages(ledger);
        if !self.is_confirmed(to) || message.is_request {
            self.check(ledger, now, to);
        }
    }

    fn is_confirmed(&self, message: ReplyTo) -> bool {
        matches!(&self.address, Address::Topic(topic) if Some(message) <= topic.confirmed)
    }

    /// Confirms more messages as far as there is room for them.
    fn confirm_messages(&mut self, ledger: &mut Ledger) {
        let (true, Address::Topic(topic)) = (self.has_reader(), &mut self.address) else {
            return;
        };
        let Some(first) = topic.confirmed.or(self.waiting.first_key()) else {
            return;
        };
        for (&to, message) in self.waiting.iter_from(first) {
            if !message.is_request && Some(to) > topic.confirmed {
                let (count, bytes) = topic.room;
                if count == 0 || bytes < message.payload.len() {
                    return;
                }
                topic.room = (count - 1, bytes - message.payload.len());
                ledger.clear_timer(to);
                ledger.answer(to, Ok(Bytes::new()));
            }
            topic.confirmed = Some(to);
        }
    }

    /// Refuses an unanswered message if it has waited too long. Otherwise sets its timer.
    pub(super) fn check(&mut self, ledger: &mut Ledger, now: Instant, to: ReplyTo) {
        let Some(&Waiting {
            is_request,
            times: Times { since, deadline },
            ..
        }) = self.waiting.get(&to)
        else {
            return;
        };
        let next_check = match is_request {
            true => self.shedding.next_check(now, since, deadline),
            false => (now < deadline).then_some(deadline),
        };
        if let Some(at) = next_check {
            return ledger.set_timer(to, self.id, at);
        }
        // A slow start is no overload: the reader may answer all other requests at once when it is ready.
        if is_request && self.has_taken {
            self.shedding.on_failure(now, deadline - since);
        }
        self.has_stuck_news |= self.can_take() && self.activity.on_waited_in_vain(now, since, false);
        self.refuse(ledger, to, DeliveryError::Full);
    }

    /// Removes a request whose caller no longer waits.
    pub(super) fn cancel(&mut self, ledger: &mut Ledger, now: Instant, request: ReplyTo) {
        if let (Some(waiting), true) = (self.waiting.get(&request), self.can_take()) {
            self.has_stuck_news |= self.activity.on_waited_in_vain(now, waiting.times.since, true);
        }
        // The sender needs an answer to free the room of the request. No caller reads it.
        self.refuse(ledger, request, DeliveryError::NotServed);
    }

    /// Removes a waiting message.
    fn remove(&mut self, ledger: &mut Ledger, to: ReplyTo) -> Option<Waiting> {
        let message = self.waiting.remove(&to)?;
        ledger.clear_timer(to);
        self.bytes -= message.cost;
        if !message.is_request
            && self.is_confirmed(to)
            && let Address::Topic(topic) = &mut self.address
        {
            topic.room = (topic.room.0 + 1, topic.room.1 + message.payload.len());
        }
        if !self.is_closed {
            self.confirm_messages(ledger);
        }
        Some(message)
    }

    /// Ends a waiting message with an error which says that it has not run.
    fn refuse(&mut self, ledger: &mut Ledger, to: ReplyTo, error: DeliveryError) {
        debug_assert!(!error.may_have_run());
        let is_confirmed = self.is_confirmed(to);
        let Some(message) = self.remove(ledger, to) else {
            return;
        };
        ledger.on_ended();
        match &self.address {
            Address::Topic(topic) if is_confirmed && !message.is_request => {
                ledger.report_failure(&topic.name, to, error)
            }
            _ => ledger.answer(to, Err(error)),
        }
    }

    pub(super) fn refuse_waiting(&mut self, ledger: &mut Ledger, error: &DeliveryError) {
        while let Some(to) = self.waiting.first_key() {
            self.refuse(ledger, to, error.clone());
        }
    }

    /// Takes the first message that has not waited too long. Returns `None` if the reader has to stop.
    pub(super) fn poll_take(
        &mut self,
        ledger: &mut Ledger,
        now: Instant,
        waker: &Waker,
    ) -> Poll<Option<(ReplyTo, Bytes)>> {
        if !self.on_asked(now) {
            return Poll::Ready(None);
        }
        while let Some(to) = self.waiting.first_key() {
            // The timer may be late, or the mailbox may have become overloaded since the last check.
            let is_too_old = |&Waiting {
                                  is_request, times, ..
                              }: &Waiting| {
                is_request
                    && self
                        .shedding
                        .next_check(now, times.since, times.deadline)
                        .is_none()
            };
            if self.waiting.get(&to).is_some_and(is_too_old) {
                self.check(ledger, now, to);
            } else if let Some(Waiting {
                payload,
                is_request,
                times,
                ..
            }) = self.remove(ledger, to)
            {
                debug_assert!(is_request || self.is_confirmed(to));
                self.taken.insert(to, is_request.then_some((times, now)));
                self.reader = Reader::Busy;
                self.has_taken = true;
                if let Address::Named { counts, .. } = &self.address {
                    counts.on_taken(now - times.since);
                }
                return Poll::Ready(Some((to, payload)));
            }
        }
        debug_assert_eq!(self.bytes, 0);
        // An idle mailbox keeps no buffer.
        self.waiting = RisingMap::default();
        self.wait(now, waker);
        Poll::Pending
    }

    /// Records that the reader waits for a message, although it may not take one now. Returns `false` if it has to stop.
    pub(super) fn hold_back(&mut self, now: Instant, waker: &Waker) -> bool {
        self.is_held_back = self.wait(now, waker);
        self.is_held_back
    }

    fn wait(&mut self, now: Instant, waker: &Waker) -> bool {
        if !self.on_asked(now) {
            return false;
        }
        if mem::replace(&mut self.reader, Reader::Waiting) != Reader::Waiting {
            self.active_at = now;
        }
        self.waker = Some(waker.clone());
        true
    }

    /// Records that the reader asks for a message. Returns `false` if it has to stop, so that its last step starts.
    const fn on_asked(&mut self, now: Instant) -> bool {
        self.activity.on_asked(now);
        self.is_held_back = false;
        if self.is_stopped {
            self.reader = Reader::Busy;
        }
        !self.is_stopped
    }

    /// Ends a taken message, unless it has ended already.
    pub(super) fn answer(&mut self, ledger: &mut Ledger, now: Instant, to: ReplyTo, answer: Answer) {
        self.on_handled(now, to);
        self.end_taken(ledger, to, answer);
    }

    /// Turns a taken request into a stream, unless it has ended already.
    pub(super) fn open_stream(
        &mut self,
        ledger: &mut Ledger,
        now: Instant,
        to: ReplyTo,
        group: GroupId,
        first: Bytes,
    ) {
        self.on_handled(now, to);
        if self.remove_taken(ledger, to).is_some() {
            ledger.open_stream(self.id, group, to, first);
        }
    }

    fn on_handled(&mut self, now: Instant, to: ReplyTo) {
        self.active_at = now;
        if let Some(&Some((Times { since, deadline }, taken_at))) = self.taken.get(&to) {
            self.shedding.on_step(now, now.min(deadline) - taken_at);
            if deadline <= now {
                self.shedding.on_failure(now, deadline - since);
            }
        }
    }

    /// Removes a taken message, and returns whether it is a request.
    fn remove_taken(&mut self, ledger: &mut Ledger, to: ReplyTo) -> Option<bool> {
        let times = self.taken.remove(&to)?;
        ledger.on_ended();
        if self.taken.is_empty() {
            // An idle mailbox keeps no buffer.
            self.taken = RisingMap::default();
        }
        Some(times.is_some())
    }

    fn end_taken(&mut self, ledger: &mut Ledger, to: ReplyTo, answer: Answer) {
        match (self.remove_taken(ledger, to), answer, &self.address) {
            (Some(true), answer, _) => ledger.answer(to, answer),
            (Some(false), Err(error), Address::Topic(topic)) => ledger.report_failure(&topic.name, to, error),
            _ => {}
        }
    }

    pub(super) fn stop(&mut self, ledger: &mut Ledger) {
        self.is_stopped = true;
        ledger.wake(&mut self.waker);
    }

    pub(super) fn close(&mut self, ledger: &mut Ledger) {
        self.stop(ledger);
        self.is_closed = true;
        let error = match self.address {
            Address::Topic(_) => DeliveryError::NotServed,
            // The caller sends the request to the next holder.
            Address::Inbox | Address::Named { .. } => DeliveryError::NoHolder,
        };
        self.refuse_waiting(ledger, &error);
    }

    /// Closes the mailbox because its holder hands the lock over.
    pub(super) fn close_for_move(&mut self, ledger: &mut Ledger) {
        self.is_moving = true;
        self.close(ledger);
    }

    /// Returns the error for streams that their reader gives up.
    pub(super) const fn end_of_streams(&self) -> DeliveryError {
        if self.is_moving {
            DeliveryError::Moved
        } else {
            DeliveryError::Dropped
        }
    }

    pub(super) fn release(&mut self, ledger: &mut Ledger) {
        while let Some(to) = self.taken.first_key() {
            self.end_taken(ledger, to, Err(DeliveryError::Dropped));
        }
        ledger.end_streams(self.id, &self.end_of_streams());
        if !matches!(self.address, Address::Named { .. }) {
            self.close(ledger);
        }
        ledger.wake(&mut self.waker);
        self.reader = Reader::None;
        self.activity.on_released();
        self.earlier_readers += 1;
        self.has_taken = false;
        self.is_held_back = false;
        self.is_stopped = false;
    }
}
