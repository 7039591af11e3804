//! The contents of one mailbox: the messages that are waiting, and those that its reader is handling.
//!
//! A request is answered by its handler, or refused once it has waited too long. A plain message is instead
//! *confirmed* to its sender as soon as it fits into the topic's capacity, in order of arrival. Until then it
//! occupies a slot in its sender's window, which is how a slow reader applies backpressure.

mod reader;
#[cfg(test)]
mod tests;

use super::activity::{Activity, GaveUp, NamedCounts, Sample};
use super::ledger::{CallResult, Ledger, QueueId, Warning};
use super::load::{Load, TopicLoad};
use super::overview::Row;
use super::streams::NewStream;
use bytes::Bytes;
use quorate_core::internal::{RisingMap, Shedding};
use quorate_core::{DeliveryError, Instant, LockKey, Message, MessageId, NewMessage, NodeId, ReplyTo};
use reader::{Reader, Wait};
use std::collections::BTreeMap;
use std::mem;
use std::sync::Arc;
use std::task::{Poll, Waker};

/// Which messages a mailbox receives.
#[derive(Debug)]
pub(super) enum Address {
    /// All of a topic's messages and requests that have no key.
    Topic(Box<TopicQueue>),
    /// A topic's requests for the holder of a lock.
    Inbox { topic: Bytes, lock: LockKey },
    /// A topic's requests for the holder of a lock that carry this name.
    Named {
        topic: Bytes,
        lock: LockKey,
        name: Arc<str>,
        counts: Arc<NamedCounts>,
    },
}

/// The state for confirming plain messages, which only a topic's mailbox receives.
#[derive(Debug)]
pub(super) struct TopicQueue {
    name: Bytes,
    /// How many more messages may be confirmed.
    free_slots: usize,
    /// The total [`cost`] of the confirmed messages that are waiting.
    confirmed_bytes: usize,
    /// All plain messages up to and including this delivery have been confirmed.
    confirmed: Option<ReplyTo>,
    /// When a message first did not fit, unless the reader has taken one since.
    full_since: Option<Instant>,
}

impl TopicQueue {
    pub(super) const fn new(name: Bytes, slots: usize) -> Self {
        Self {
            name,
            free_slots: slots,
            confirmed_bytes: 0,
            confirmed: None,
            full_since: None,
        }
    }

    pub(super) const fn name(&self) -> &Bytes {
        &self.name
    }

    const fn fits(&self, load: &TopicLoad, cost: usize) -> bool {
        self.free_slots > 0 && load.may_confirm(self.confirmed_bytes, cost)
    }

    const fn reserve(&mut self, load: &mut TopicLoad, cost: usize) {
        self.free_slots -= 1;
        self.confirmed_bytes += cost;
        load.add_confirmed(cost);
    }

    const fn release(&mut self, load: &mut TopicLoad, cost: usize) {
        self.free_slots += 1;
        self.confirmed_bytes -= cost;
        load.remove_confirmed(cost);
    }
}

/// Whether a mailbox accepts new messages. A closed mailbox never reopens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Open,
    Closed,
    /// Closed because its holder is handing the lock over.
    Moving,
}

/// Identifies one reader of one mailbox. A named mailbox can have several readers in succession.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ReaderId {
    pub(super) queue: QueueId,
    /// The number of readers that the mailbox had before this one.
    generation: u64,
}

#[derive(Clone, Copy, Debug)]
struct Times {
    /// When the message entered the mailbox.
    entered_at: Instant,
    /// When its sender stops waiting for the answer.
    deadline: Instant,
}

/// A message that the reader has not taken yet.
#[derive(Debug)]
struct Waiting {
    payload: Bytes,
    cost: usize,
    is_request: bool,
    times: Times,
}

impl Waiting {
    /// Returns when the message arrived, unless it is a request.
    fn plain_since(&self) -> Option<Instant> {
        (!self.is_request).then_some(self.times.entered_at)
    }

    /// Returns when to check the message again, or `None` if it has waited too long.
    fn next_check(&self, now: Instant, shedding: &Shedding) -> Option<Instant> {
        let Times { entered_at, deadline } = self.times;
        if self.is_request {
            shedding.next_check(now, entered_at, deadline)
        } else {
            (now < deadline).then_some(deadline)
        }
    }
}

/// A message that the reader has taken and is still handling.
#[derive(Clone, Copy, Debug)]
enum Taken {
    /// A plain message, whose sender already has its confirmation.
    Message { entered_at: Instant },
    /// A request, whose sender is waiting for the reply.
    Request { times: Times, taken_at: Instant },
}

/// Returns the number of bytes that a waiting message counts towards the mailbox limits.
pub(super) const fn cost(message: &Message) -> usize {
    message.topic.len() + message.key.len() + message.payload.len() + NewMessage::OVERHEAD
}

/// The state of one mailbox. Its answers, timers and wake-ups go to the [`Ledger`].
#[derive(Debug)]
pub(super) struct Queue {
    id: QueueId,
    address: Address,
    state: State,

    waiting: RisingMap<ReplyTo, Waiting>,
    /// The total [`cost`] of the waiting messages.
    bytes: usize,
    taken: RisingMap<ReplyTo, Taken>,
    shedding: Shedding,

    reader: Option<Reader>,
    /// The number of readers that have been released.
    generation: u64,
    /// When the reader last started to wait, replied, or lost a subscriber.
    active_at: Instant,
    activity: Activity,
    /// Whether a request has found the reader stuck since the last call of `take_found_stuck`.
    found_stuck: bool,
}

impl Queue {
    pub(super) fn new(id: QueueId, address: Address) -> Self {
        Self {
            id,
            address,
            state: State::Open,
            waiting: RisingMap::default(),
            bytes: 0,
            taken: RisingMap::default(),
            shedding: Shedding::default(),
            reader: None,
            generation: 0,
            active_at: Instant::ZERO,
            activity: Activity::default(),
            found_stuck: false,
        }
    }

    // Arrival and refusal.

    /// Adds a message that has been admitted to this mailbox.
    pub(super) fn push(&mut self, ledger: &mut Ledger, now: Instant, message: Message) {
        debug_assert!(!self.is_closed() && (message.is_request || matches!(self.address, Address::Topic(_))));

        let to = message.reply_to;
        let waiting = Waiting {
            cost: cost(&message),
            payload: message.payload,
            is_request: message.is_request,
            times: Times {
                entered_at: now,
                deadline: message.deadline,
            },
        };
        self.bytes += waiting.cost;
        ledger.on_accepted(waiting.plain_since());
        self.waiting.insert(to, waiting);

        self.activity.on_arrival(now);
        if let Some(reader) = &mut self.reader {
            reader.wake(ledger);
        }

        // A confirmed message has its answer and may wait indefinitely. Anything else needs a timer.
        self.confirm_messages(ledger);
        if message.is_request || !self.is_confirmed(to) {
            self.expire_or_reschedule(ledger, now, to);
        }

        let is_full = !message.is_request && self.has_reader() && !self.is_confirmed(to);
        if is_full && let Address::Topic(topic) = &mut self.address {
            topic.full_since.get_or_insert(now);
        }
    }

    /// Confirms waiting messages in order of arrival, until one does not fit.
    fn confirm_messages(&mut self, ledger: &mut Ledger) {
        // The topic may never be served, and then the senders have to get an error.
        if !self.has_reader() {
            return;
        }
        let Address::Topic(topic) = &mut self.address else {
            return;
        };
        let Some(first) = topic.confirmed.or(self.waiting.first_key()) else {
            return;
        };

        for (&to, message) in self.waiting.iter_from(first) {
            if !message.is_request && Some(to) > topic.confirmed {
                if !topic.fits(ledger.topic_load(), message.cost) {
                    return;
                }

                topic.reserve(ledger.topic_load(), message.cost);
                ledger.clear_timer(to);
                ledger.answer(to, Ok(Bytes::new()));
            }

            // Move past requests too, so that the next call does not scan them again.
            topic.confirmed = Some(to);
        }
    }

    fn is_confirmed(&self, message: ReplyTo) -> bool {
        matches!(&self.address, Address::Topic(topic) if Some(message) <= topic.confirmed)
    }

    /// Refuses an unanswered message if it has waited too long, and otherwise sets its timer.
    pub(super) fn expire_or_reschedule(&mut self, ledger: &mut Ledger, now: Instant, to: ReplyTo) {
        let Some(message) = self.waiting.get(&to) else {
            return;
        };
        if let Some(at) = message.next_check(now, &self.shedding) {
            ledger.set_timer(to, self.id, at);
            return;
        }

        // A slow start is not overload: once the reader is ready, it may answer all other requests at once.
        let Times { entered_at, deadline } = message.times;
        if message.is_request && self.has_taken() {
            self.shedding.on_failure(now, deadline - entered_at);
        }

        self.on_waited_in_vain(now, entered_at, GaveUp::Timeout);
        self.refuse(ledger, to, DeliveryError::Full);
    }

    /// Removes a waiting request that has been given up.
    pub(super) fn cancel(&mut self, ledger: &mut Ledger, now: Instant, request: ReplyTo, gave_up: GaveUp) {
        if let Some(waiting) = self.waiting.get(&request) {
            self.on_waited_in_vain(now, waiting.times.entered_at, gave_up);
        }

        // No caller reads this answer, but the sender needs it to free the request's room in its window.
        self.refuse(ledger, request, DeliveryError::NotServed);
    }

    /// Checks whether a message that leaves without being taken shows that the reader is stuck.
    fn on_waited_in_vain(&mut self, now: Instant, entered_at: Instant, gave_up: GaveUp) {
        // The wait says nothing about a reader that was not allowed to take the message.
        if let Some(reader) = &self.reader
            && !reader.is_held_back()
        {
            self.found_stuck |= self.activity.on_waited_in_vain(now, entered_at, gave_up);
        }
    }

    /// Fails all waiting messages with an error which says that they have not run.
    pub(super) fn refuse_waiting(&mut self, ledger: &mut Ledger, error: &DeliveryError) {
        while let Some(to) = self.waiting.first_key() {
            self.refuse(ledger, to, error.clone());
        }
    }

    /// Fails a waiting message with an error which says that it has not run.
    fn refuse(&mut self, ledger: &mut Ledger, to: ReplyTo, error: DeliveryError) {
        debug_assert!(!error.may_have_run());

        let was_confirmed = self.is_confirmed(to);
        let Some(message) = self.remove_waiting(ledger, to) else {
            return;
        };
        ledger.on_ended(message.plain_since());
        if !message.is_request {
            self.record_miss(ledger, to);
        }

        if was_confirmed && !message.is_request {
            self.report_failure(ledger, to, error);
        } else {
            ledger.answer(to, Err(error));
        }
    }

    /// Records a plain message that was not handled.
    fn record_miss(&self, ledger: &mut Ledger, message: ReplyTo) {
        let Address::Topic(topic) = &self.address else {
            return;
        };

        if self.has_reader() {
            ledger.missed().on_unhandled(&topic.name, message.sender());
        } else {
            ledger.missed().on_unserved(&topic.name);
        }
    }

    /// Logs a handler's failure, or that of a confirmed message, whose sender can no longer be told.
    fn report_failure(&self, ledger: &mut Ledger, to: ReplyTo, error: DeliveryError) {
        // The reader has already logged a message that it failed to decode.
        if matches!(error, DeliveryError::BadRequest(_)) {
            return;
        }

        if let Address::Topic(topic) = &self.address {
            ledger.warn(Warning::Unhandled {
                topic: topic.name.clone(),
                from: to.sender(),
                error,
            });
        }
    }

    /// Removes a waiting message, and passes its capacity on to the messages behind it.
    fn remove_waiting(&mut self, ledger: &mut Ledger, to: ReplyTo) -> Option<Waiting> {
        let message = self.waiting.remove(&to)?;
        ledger.clear_timer(to);
        self.bytes -= message.cost;

        if !message.is_request
            && self.is_confirmed(to)
            && let Address::Topic(topic) = &mut self.address
        {
            topic.release(ledger.topic_load(), message.cost);
        }

        // A closed mailbox is about to refuse the other messages, so it must not confirm them.
        if !self.is_closed() {
            self.confirm_messages(ledger);
        }

        Some(message)
    }

    // Reading and answering.

    /// Attaches a reader to a mailbox that has none.
    pub(super) fn begin_reading(&mut self, ledger: &mut Ledger, now: Instant) -> ReaderId {
        debug_assert!(!self.has_reader());

        self.reader = Some(Reader::new());
        self.activity.on_asked(now);
        self.confirm_messages(ledger);

        ReaderId {
            queue: self.id,
            generation: self.generation,
        }
    }

    /// Takes the first message that has not waited too long. Returns `None` if the reader has to stop.
    pub(super) fn poll_take(
        &mut self,
        ledger: &mut Ledger,
        now: Instant,
        waker: &Waker,
    ) -> Poll<Option<(ReplyTo, Bytes)>> {
        self.on_asked(now);
        if self.is_stopped() {
            return Poll::Ready(None);
        }

        while let Some(to) = self.waiting.first_key() {
            // The timer may be late, or the mailbox may have become overloaded since the last check.
            if self.must_shed(now, to) {
                self.expire_or_reschedule(ledger, now, to);
            } else if let Some(payload) = self.take(ledger, now, to) {
                return Poll::Ready(Some((to, payload)));
            }
        }

        // Free the buffer, because a node may have very many idle mailboxes.
        debug_assert_eq!(self.bytes, 0);
        self.waiting = RisingMap::default();

        self.wait(ledger, now, Wait::ForMessage, waker);
        Poll::Pending
    }

    /// Waits without taking a message, for a reader whose lease is at risk. Returns `Ready` if it has to
    /// stop.
    pub(super) fn poll_stopped(&mut self, ledger: &mut Ledger, now: Instant, waker: &Waker) -> Poll<()> {
        self.on_asked(now);
        if self.is_stopped() {
            return Poll::Ready(());
        }

        self.wait(ledger, now, Wait::ForLease, waker);
        Poll::Pending
    }

    const fn on_asked(&mut self, now: Instant) {
        self.activity.on_asked(now);
        if let Some(reader) = &mut self.reader {
            reader.on_asked();
        }
    }

    fn wait(&mut self, ledger: &mut Ledger, now: Instant, wait: Wait, waker: &Waker) {
        let Some(reader) = &mut self.reader else {
            return;
        };

        // Polling again does not restart the idle time.
        if !reader.is_waiting() {
            self.active_at = now;
        }
        reader.wait(ledger, wait, waker);
    }

    /// Returns whether this is a request that has waited too long to be handled.
    fn must_shed(&self, now: Instant, to: ReplyTo) -> bool {
        self.waiting
            .get(&to)
            .is_some_and(|message| message.is_request && message.next_check(now, &self.shedding).is_none())
    }

    /// Hands a waiting message over to the reader, and returns its payload.
    fn take(&mut self, ledger: &mut Ledger, now: Instant, to: ReplyTo) -> Option<Bytes> {
        let message = self.remove_waiting(ledger, to)?;
        debug_assert!(message.is_request || self.is_confirmed(to));

        let taken = if message.is_request {
            Taken::Request {
                times: message.times,
                taken_at: now,
            }
        } else {
            Taken::Message {
                entered_at: message.times.entered_at,
            }
        };
        self.taken.insert(to, taken);

        if let Some(reader) = &mut self.reader {
            reader.on_taken(to);
        }
        match &mut self.address {
            Address::Topic(topic) => topic.full_since = None,
            Address::Named { counts, .. } => counts.on_taken(now - message.times.entered_at),
            Address::Inbox { .. } => {}
        }

        Some(message.payload)
    }

    /// Completes a taken message, unless it has already ended.
    pub(super) fn answer(&mut self, ledger: &mut Ledger, now: Instant, to: ReplyTo, result: CallResult) {
        self.on_handled(now, to);
        self.end_taken(ledger, to, result);
    }

    /// Turns a taken request into a stream. Returns `false` if the request has already ended.
    pub(super) fn open_stream(
        &mut self,
        ledger: &mut Ledger,
        now: Instant,
        stream: NewStream,
        first: Bytes,
    ) -> bool {
        self.on_handled(now, stream.to);
        let is_open = self.remove_taken(ledger, stream.to).is_some();
        if is_open {
            ledger.open_stream(self.id, stream, first);
        }
        is_open
    }

    pub(super) const fn on_stream_ended(&mut self, now: Instant) {
        self.active_at = now;
    }

    /// Records that the reader is done with a message, and how long a request took.
    fn on_handled(&mut self, now: Instant, to: ReplyTo) {
        self.active_at = now;

        let Some(&Taken::Request { times, taken_at }) = self.taken.get(&to) else {
            return;
        };
        self.shedding.on_step(now, now.min(times.deadline) - taken_at);

        // The caller has already timed out, which is a sign of overload.
        if times.deadline <= now {
            self.shedding.on_failure(now, times.deadline - times.entered_at);
        }
    }

    fn end_taken(&mut self, ledger: &mut Ledger, to: ReplyTo, result: CallResult) {
        match self.remove_taken(ledger, to) {
            Some(Taken::Request { .. }) => {
                if let Err(error @ (DeliveryError::Failed(_) | DeliveryError::Panicked(_))) = &result {
                    self.report_failure(ledger, to, error.clone());
                }
                ledger.answer(to, result);
            }
            Some(Taken::Message { .. }) => {
                if let Err(error) = result {
                    self.record_miss(ledger, to);
                    self.report_failure(ledger, to, error);
                }
            }
            None => {}
        }
    }

    fn remove_taken(&mut self, ledger: &mut Ledger, to: ReplyTo) -> Option<Taken> {
        let taken = self.taken.remove(&to)?;
        ledger.on_ended(match taken {
            Taken::Message { entered_at } => Some(entered_at),
            Taken::Request { .. } => None,
        });

        // Free the buffer, as for `waiting`.
        if self.taken.is_empty() {
            self.taken = RisingMap::default();
        }

        Some(taken)
    }

    /// Wakes a waiting reader that owes replies, and counts it as busy until it asks again.
    ///
    /// A reader that takes requests in batches asks for one more before it starts its step, so it looks as if
    /// it were waiting. Only a probe tells the two cases apart.
    pub(super) fn probe_reader(&mut self, ledger: &mut Ledger) {
        if !self.taken.is_empty()
            && let Some(reader) = &mut self.reader
        {
            reader.probe(ledger);
        }
    }

    // Stopping and closing.

    /// Lets the current reader take no more messages. The mailbox keeps accepting them for the next reader.
    pub(super) fn stop(&mut self, ledger: &mut Ledger) {
        if let Some(reader) = &mut self.reader {
            reader.stop(ledger);
        }
    }

    /// Stops the reader, and refuses all waiting messages. Taken messages can still be answered.
    pub(super) fn close(&mut self, ledger: &mut Ledger) {
        self.stop(ledger);
        if self.state == State::Open {
            self.state = State::Closed;
        }

        let error = match self.address {
            Address::Topic(_) => DeliveryError::NotServed,
            // This makes the caller retry with the next holder.
            Address::Inbox { .. } | Address::Named { .. } => DeliveryError::NoHolder,
        };
        self.refuse_waiting(ledger, &error);
    }

    /// Closes the mailbox because its holder is handing the lock over.
    pub(super) fn close_for_move(&mut self, ledger: &mut Ledger) {
        self.state = State::Moving;
        self.close(ledger);
    }

    /// Detaches the reader, and fails its unanswered requests and its streams.
    pub(super) fn release(&mut self, ledger: &mut Ledger) {
        while let Some(to) = self.taken.first_key() {
            self.end_taken(ledger, to, Err(DeliveryError::Dropped));
        }
        ledger.end_streams(self.id, &self.stream_error());

        // Only a named mailbox gets another reader.
        if !matches!(self.address, Address::Named { .. }) {
            self.close(ledger);
        }

        if let Some(mut reader) = self.reader.take() {
            reader.wake(ledger);
        }
        self.activity.on_released();
        self.generation += 1;
    }

    /// Returns the error that ends the streams which the reader gives up.
    pub(super) const fn stream_error(&self) -> DeliveryError {
        match self.state {
            State::Open | State::Closed => DeliveryError::Dropped,
            State::Moving => DeliveryError::Moved,
        }
    }

    // Queries.

    pub(super) const fn address(&self) -> &Address {
        &self.address
    }

    /// Returns the total [`cost`] of the waiting messages.
    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn load(&self) -> Load {
        Load {
            requests: self.waiting.len() as u64,
            bytes: self.bytes,
        }
    }

    /// Returns since when a topic's mailbox has been full without its reader taking anything.
    pub(super) fn full_since(&self) -> Option<Instant> {
        match &self.address {
            Address::Topic(topic) => topic.full_since,
            Address::Inbox { .. } | Address::Named { .. } => None,
        }
    }

    /// Returns the plain messages that are waiting or being handled.
    fn unhandled(&self) -> impl Iterator<Item = ReplyTo> {
        let taken = self
            .taken
            .iter()
            .filter(|(_, taken)| matches!(taken, Taken::Message { .. }));
        let waiting = self.waiting.iter().filter(|(_, waiting)| !waiting.is_request);

        taken.map(|(&to, _)| to).chain(waiting.map(|(&to, _)| to))
    }

    /// Returns each sender's latest plain message that is waiting or being handled.
    pub(super) fn latest_by_sender(&self) -> BTreeMap<NodeId, ReplyTo> {
        let mut latest = BTreeMap::new();
        for message in self.unhandled() {
            let known = latest.entry(message.sender()).or_insert(message);
            *known = message.max(*known);
        }
        latest
    }

    /// Counts the plain messages from one sender, up to and including `last`, that are waiting or being handled.
    pub(super) fn count_unhandled(&self, last: ReplyTo) -> usize {
        self.unhandled()
            .filter(|&to| to.sender() == last.sender() && to <= last)
            .count()
    }

    pub(super) const fn is_closed(&self) -> bool {
        !matches!(self.state, State::Open)
    }

    pub(super) const fn has_reader(&self) -> bool {
        self.reader.is_some()
    }

    /// Returns whether this reader has not been released yet.
    pub(super) const fn is_read_by(&self, reader: ReaderId) -> bool {
        self.generation == reader.generation
    }

    /// Returns whether there is no reader that may take messages.
    pub(super) fn is_stopped(&self) -> bool {
        self.reader.as_ref().is_none_or(Reader::is_stopped)
    }

    /// Returns whether the current reader has ever taken a message.
    pub(super) fn has_taken(&self) -> bool {
        self.reader.as_ref().is_some_and(Reader::has_taken)
    }

    /// Returns the message that the current reader has taken, if it has taken exactly one.
    pub(super) fn only_message(&self) -> Option<ReplyTo> {
        self.reader.as_ref()?.only_message()
    }

    /// Returns whether the mailbox can be removed: it is empty, and is closed or has no reader.
    pub(super) fn is_unused(&self, ledger: &Ledger) -> bool {
        (self.is_closed() || !self.has_reader()) && self.is_empty(ledger)
    }

    fn is_empty(&self, ledger: &Ledger) -> bool {
        self.waiting.is_empty() && self.taken.is_empty() && !ledger.streams().has_any(self.id)
    }

    /// Returns since when the reader has been waiting with no messages, unsent replies or subscribers.
    pub(super) fn idle_since(&self, ledger: &Ledger) -> Option<Instant> {
        let is_idle = self.reader.as_ref()?.is_waiting() && self.is_empty(ledger);
        is_idle.then_some(self.active_at)
    }

    /// Returns when the reader's current step started, or `None` if it appears to be waiting for a request.
    pub(super) fn busy_since(&self) -> Option<Instant> {
        let is_busy = !self.reader.as_ref()?.is_waiting() || self.stuck_since().is_some();
        is_busy.then_some(self.activity.asked_at())
    }

    pub(super) const fn stuck_since(&self) -> Option<Instant> {
        self.activity.stuck_since()
    }

    /// Returns whether a request has found the reader stuck since the last call.
    pub(super) fn take_found_stuck(&mut self) -> bool {
        mem::take(&mut self.found_stuck)
    }

    /// Returns the waiting request that `sender` knows by this id.
    pub(super) fn find(&self, sender: NodeId, id: MessageId) -> Option<ReplyTo> {
        self.waiting
            .keys()
            .copied()
            .find(|to| to.sender() == sender && to.id() == id)
    }

    pub(super) fn sample(&self, ledger: &Ledger) -> Sample {
        Sample {
            waiting: self.waiting.len() as u64,
            stuck: self.stuck_since().is_some().into(),
            refused: ledger.refused(),
        }
    }

    /// Describes the mailbox for the [overview](super::overview).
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
}
