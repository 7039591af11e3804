//! All messaging state for one member, or for this node itself.

mod streams;

use super::audiences::Audiences;
use super::broadcasts::Broadcasts;
use super::calls::{CallScope, CallState, Calls, LastCasts, Submission};
use super::delivered::{Delivered, Delivery, MAX_DELIVERED};
use super::frame::{
    Ack, Begin, Fragment, Head, LaneId, Lost, Mark, NoRoom, Open, Opened, Refused, Skip, Stale,
};
use super::frame::{CallHead, CallResult, EncodedAnswer, decode_answer, encode_answer};
use super::numbers::{Flow, Generation};
use super::outcomes::Outcomes;
use super::receiver::{Arrival, Receiver};
use super::sender::{Outgoing, Report, Sender};
use super::streams::{MAX_STREAMS, Streams};
use super::subscriptions::Subscriptions;
use super::windows::{Held, MAX_OPEN, Room};
use super::{Limits, RECEIVE_WINDOW};
use crate::base::{DeliveryError, Duration, Instant, NodeId, UsageRow, earliest};
use crate::context::{BadFrame, Context};
use crate::crypto::Rng;
use crate::event::{ClusterEvent, Event, Message, MessageId, ReplyTo};
use crate::stats::{DropReason, Stats};
use crate::wire::{FrameWriter, Wire as _, kind};
use alloc::format;
use alloc::string::String;
use bytes::Bytes;
use core::net::SocketAddr;

/// How long a peer must be silent before its path is reported. This is longer than the failure detector
/// needs.
const REPORT_AFTER: Duration = Duration::from_secs(5);

/// The state shared by all peers.
#[derive(Debug)]
pub(super) struct Common {
    pub(super) limits: Limits,
    pub(super) rng: Rng,
    pub(super) outcomes: Outcomes,
    pub(super) audiences: Audiences,
    pub(super) broadcasts: Broadcasts,
    /// The bytes in all peers' windows and queues. During a peer's step, its own are left out.
    pub(super) held: Held,
    /// Newest generation of any channel.
    pub(super) generation: Generation,
    /// The number of messages delivered to the application.
    pub(super) deliveries: u64,
}

/// The progress of a leave notice, in one direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Notice {
    None,
    Open,
    Confirmed,
}

#[derive(Debug)]
pub(super) struct Peer {
    id: NodeId,
    /// Whether this is the node itself, whose messages go straight from its sender to the application.
    is_self: bool,
    calls: Calls,
    delivered: Delivered,
    streams: Streams,
    subscriptions: Subscriptions,
    sender: Sender,
    receiver: Receiver,
    /// This node's leave notice to the peer.
    own_notice: Notice,
    /// The peer's leave notice to this node.
    peer_notice: Notice,
    /// Whether the current silence has been reported.
    is_reported: bool,
    /// Whether the peer is leaving, and has said that it has no more losses to report.
    has_final_report: bool,
}

impl Peer {
    pub(super) fn new(id: NodeId, is_self: bool) -> Self {
        Self {
            id,
            is_self,
            calls: Calls::default(),
            delivered: Delivered::default(),
            streams: Streams::default(),
            subscriptions: Subscriptions::default(),
            sender: Sender::new(),
            receiver: Receiver::default(),
            own_notice: Notice::None,
            peer_notice: Notice::None,
            is_reported: false,
            has_final_report: false,
        }
    }

    pub(super) const fn calls(&self) -> &Calls {
        &self.calls
    }

    pub(super) fn follow_last_casts(&mut self, start: LastCasts) -> Option<Instant> {
        self.calls.follow_last_casts(start)
    }

    pub(super) const fn streams(&self) -> &Streams {
        &self.streams
    }

    /// Returns the size of the unacknowledged answers, in bytes.
    pub(super) const fn answer_bytes(&self) -> usize {
        self.sender.bytes(LaneId::Unordered)
    }

    pub(super) fn has_unacknowledged_loss(&self) -> bool {
        self.sender.has_unacknowledged_loss()
    }

    pub(super) const fn has_final_report(&self) -> bool {
        self.has_final_report
    }

    pub(super) const fn sender_mut(&mut self) -> &mut Sender {
        &mut self.sender
    }

    pub(super) fn with_calls<T>(
        &mut self,
        cx: &mut Context<'_>,
        common: &mut Common,
        act: impl FnOnce(&mut Calls, &mut CallScope<'_, '_>) -> T,
    ) -> T {
        let mut scope = CallScope {
            cx,
            room: Room {
                limits: &common.limits,
                others: common.held,
            },
            outcomes: &mut common.outcomes,
            audiences: &mut common.audiences,
            broadcasts: &mut common.broadcasts,
            peer: self.id,
            sender: &mut self.sender,
        };
        act(&mut self.calls, &mut scope)
    }

    pub(super) fn submit(&mut self, cx: &mut Context<'_>, common: &mut Common, submission: Submission) {
        // A peer that has announced its departure takes no more requests with a key.
        if !submission.message.key.is_empty() && self.peer_notice != Notice::None {
            common
                .outcomes
                .report(cx, submission.id, self.id, Err(DeliveryError::NoHolder));
            return;
        }

        self.with_calls(cx, common, |calls, scope| calls.submit(scope, submission));
    }

    /// Cancels a call, or the stream that it has opened.
    pub(super) fn cancel(&mut self, cx: &mut Context<'_>, common: &mut Common, id: MessageId) {
        let was_streaming = self.end_subscription(cx, common, id, DeliveryError::Dropped);
        if !was_streaming {
            self.with_calls(cx, common, |calls, scope| calls.cancel(scope, id));
        }
    }

    /// Fails all calls and subscriptions because this node is leaving.
    pub(super) fn leave(&mut self, cx: &mut Context<'_>, common: &mut Common) {
        self.end_subscriptions(cx, common, &DeliveryError::Leaving);
        self.with_calls(cx, common, |calls, scope| {
            calls.end_all(scope, |_| Some(DeliveryError::Leaving))
        });
    }

    pub(super) fn answer(&mut self, now: Instant, to: ReplyTo, answer: EncodedAnswer) {
        if self.is_streaming(to) {
            self.streams.finish(now, to.id, answer);
        } else {
            self.delivered.answer(&mut self.sender, to, answer);
        }
    }

    /// Handles an answer, a value or a mark.
    fn on_arrival(&mut self, cx: &mut Context<'_>, common: &mut Common, arrival: Arrival) {
        let Arrival { head, bytes, .. } = arrival;
        match head {
            Head::Response { id, status } => self.on_answer(cx, common, id, decode_answer(status, bytes)),
            Head::Value { id, number } => self.on_private_value(cx, common, id, number, bytes),
            Head::SharedValue { feed, number } => self.on_shared_value(cx, common, feed, number, bytes),
            Head::Mark(mark) => self.on_mark(cx, common, mark),
            _ => debug_assert!(false, "{head:?} belongs to the ordered lane"),
        }
    }

    fn on_answer(&mut self, cx: &mut Context<'_>, common: &mut Common, id: MessageId, answer: CallResult) {
        // A subscription whose stream has begun is no longer tracked as a call.
        let was_streaming = self.subscriptions.remove(id);
        if was_streaming {
            common.outcomes.report(cx, id, self.id, answer);
        } else {
            self.with_calls(cx, common, |calls, scope| calls.on_answer(scope, id, answer));
        }
    }

    /// Fails the calls that were waiting for an answer or a value that is too large for this node.
    fn on_oversized(&mut self, cx: &mut Context<'_>, common: &mut Common, begin: Begin) {
        let error = DeliveryError::BadReply(format!(
            "{} bytes exceeds the caller's max_message_size ({})",
            begin.total, common.limits.max_message
        ));

        match begin.head {
            Head::Response { id, .. } | Head::Value { id, .. } => self.on_answer(cx, common, id, Err(error)),
            Head::SharedValue { feed, .. } => self.end_readers(cx, common, feed, &error),
            _ => {}
        }
    }

    fn on_report(&mut self, cx: &mut Context<'_>, common: &mut Common, report: Report) {
        let too_large = || DeliveryError::BadReply("value exceeds the subscriber's max_message_size".into());

        match report {
            Report::Acknowledged(Head::Response { id, .. }) | Report::Refused(Head::Response { id, .. }) => {
                self.delivered.remove(id);
            }
            Report::Acknowledged(head) if head.lane() == LaneId::Values => {
                if let Some((id, answer)) = self.streams.on_acknowledged(head) {
                    self.delivered.end_stream(&mut self.sender, id, answer);
                }
            }
            Report::Refused(Head::Value { id, .. }) => self.abort_stream(cx, id, too_large()),
            Report::Refused(Head::SharedValue { feed, .. } | Head::Mark(Mark { feed, .. })) => {
                self.abort_feed(cx, feed, &too_large());
            }
            Report::EpochLost => {
                self.disconnect_streams(cx, common);
                self.with_calls(cx, common, |calls, scope| calls.on_report(scope, report));
            }
            report => self.with_calls(cx, common, |calls, scope| calls.on_report(scope, report)),
        }
    }

    /// Propagates the results of a step between the peer's components.
    pub(super) fn settle(&mut self, cx: &mut Context<'_>, common: &mut Common) {
        // A node's values and answers to itself arrive immediately and make room for more values, so repeat
        // until nothing moves.
        loop {
            if let Some(arrival) = self.next_arrival(cx, &common.limits, LaneId::Unordered) {
                self.on_arrival(cx, common, arrival);
            } else if let Some(report) = self.sender.next_report() {
                self.on_report(cx, common, report);
            } else {
                let has_new_values = self.streams.fill_lane(&common.limits, &mut self.sender);
                if !has_new_values {
                    break;
                }
            }
        }

        self.with_calls(cx, common, Calls::admit);

        if self.is_self
            && let Some(loss) = self.sender.take_loss(cx.now)
        {
            self.emit_loss(cx, loss.topic);
        }

        // Confirm the peer's leave notice once no request with a key is outstanding.
        if self.peer_notice == Notice::Open && !self.calls.windows().has_keys() {
            self.peer_notice = Notice::Confirmed;
            self.sender
                .push(Outgoing::new(Head::LeaveNotice { confirms: true }, Bytes::new()));
        }

        // Once the peer answers again, its next silence gets a report of its own.
        if self.sender.silent_since().is_none() {
            self.is_reported = false;
        }
    }

    /// Handles one messaging frame.
    pub(super) fn handle_frame(
        &mut self,
        cx: &mut Context<'_>,
        common: &mut Common,
        kind: u8,
        body: &[u8],
    ) -> Result<(), BadFrame> {
        let sender = &mut self.sender;
        let receiver = &mut self.receiver;
        let limits = &common.limits;

        match kind {
            kind::SKIP => receiver.on_skip(limits, cx.stats, Skip::decode_exact(body)?),
            kind::OPEN => receiver.on_open(&mut common.rng, cx.stats, Open::decode_exact(body)?),
            kind::ACK => sender.on_ack(cx.now, cx.stats, &Ack::decode_exact(body)?)?,
            kind::OPENED => sender.on_opened(cx.now, cx.stats, Opened::decode_exact(body)?),
            kind::REFUSED => sender.on_refused(cx.stats, Refused::decode_exact(body)?),
            kind::STALE => sender.on_stale(cx.stats, Stale::decode_exact(body)?.epoch),
            kind::LOST => self.on_lost(cx, Lost::decode_exact(body)?),
            _ => receiver.on_fragment(cx.now, limits, cx.stats, &Fragment::decode(kind, body)?),
        }

        if let Some(begin) = self.receiver.take_oversized() {
            self.on_oversized(cx, common, begin);
        }
        Ok(())
    }

    /// Handles the peer's report of lost messages, or its acknowledgement of such a report.
    fn on_lost(&mut self, cx: &mut Context<'_>, lost: Lost) {
        if lost == Lost::FINAL {
            self.has_final_report = true;
            return;
        }
        if lost.acknowledged {
            self.sender.on_loss_ack(cx.now, lost.number);
            return;
        }

        let is_new = self.receiver.on_lost(lost.number);
        if is_new {
            self.emit_loss(cx, lost.topic);
        }
    }

    fn emit_loss(&self, cx: &mut Context<'_>, topic: Option<Bytes>) {
        cx.emit(ClusterEvent::MessagesLost {
            from: Some(self.id),
            topic: topic.map(|topic| String::from_utf8_lossy(&topic).into_owned()),
        });
    }

    /// Returns the next message if `lane` is the ordered lane, and otherwise the next answer or value.
    fn next_arrival(&mut self, cx: &mut Context<'_>, limits: &Limits, lane: LaneId) -> Option<Arrival> {
        if self.is_self {
            return self.next_loopback_arrival(cx.now, lane);
        }

        match lane {
            LaneId::Ordered => self.receiver.next_message(limits, cx.stats),
            LaneId::Unordered | LaneId::Values => self.receiver.next_answer(),
        }
    }

    /// Takes the next message that this node has sent to itself, bypassing the network.
    fn next_loopback_arrival(&mut self, now: Instant, lane: LaneId) -> Option<Arrival> {
        let message = match lane {
            LaneId::Ordered => self.sender.take_whole(lane)?,
            LaneId::Unordered | LaneId::Values => self
                .sender
                .take_whole(LaneId::Values)
                .or_else(|| self.sender.take_whole(lane))?,
        };

        let head = message.head.with_timeout(message.deadline, now);
        // Only calls have a topic and a key. Everything else can be passed on without a copy.
        let bytes = match message.parts {
            [topic, _, payload] if topic.is_empty() => payload,
            parts => parts.concat().into(),
        };
        Some(Arrival {
            head,
            bytes,
            received_at: now,
        })
    }

    /// Returns whether [`poll_message`](Self::poll_message) has something to read.
    pub(super) fn has_messages(&self) -> bool {
        let unread = if self.is_self {
            self.sender.len(LaneId::Ordered)
        } else {
            self.receiver.unread().len()
        };
        unread > 0 && self.delivered.len() < MAX_DELIVERED
    }

    /// Returns the next message or request for the application, handling any notices ahead of it.
    pub(super) fn poll_message(&mut self, cx: &mut Context<'_>, common: &mut Common) -> Option<Message> {
        while self.has_messages() {
            let arrival = self.next_arrival(cx, &common.limits, LaneId::Ordered)?;
            let Some(call) = arrival.head.call() else {
                self.handle_notice(cx, common, arrival.head);
                continue;
            };

            if let Some(message) = self.deliver(cx, common, call, arrival) {
                return Some(message);
            }
        }
        None
    }

    /// Records the delivery of a call and returns it as a message, unless it has to be dropped or refused.
    fn deliver(
        &mut self,
        cx: &mut Context<'_>,
        common: &mut Common,
        call: CallHead,
        arrival: Arrival,
    ) -> Option<Message> {
        common.deliveries += 1;
        let reply_to = ReplyTo {
            delivery: common.deliveries,
            sender: self.id,
            id: call.id,
        };

        let deadline = call.timeout.deadline(arrival.received_at);
        if deadline <= cx.now {
            cx.stats.drop(DropReason::ExpiredRequest);
            return None;
        }

        // A subscription leaves `delivered` when its stream begins, so its id may be in use in either place.
        if self.streams.contains(call.id) {
            cx.stats.drop(DropReason::DuplicateMessage);
            return None;
        }

        // The decoder has checked both lengths.
        let mut bytes = arrival.bytes;
        let topic = bytes.split_to(call.topic_len.into());
        let key = bytes.split_to(call.key_len.into());

        let delivery = Delivery {
            to: reply_to,
            flow: Flow::new(&topic, &key),
        };
        let is_subscription = matches!(arrival.head, Head::Subscribe(_));
        let is_new = self.delivered.insert(delivery, is_subscription, deadline);
        if !is_new {
            cx.stats.drop(DropReason::DuplicateMessage);
            return None;
        }

        if is_subscription && self.streams.len() >= MAX_STREAMS {
            self.answer(cx.now, reply_to, encode_answer(Err(DeliveryError::Full)));
            return None;
        }

        Some(Message {
            reply_to,
            is_request: !matches!(arrival.head, Head::Data(_)),
            topic,
            key,
            payload: bytes,
            deadline,
        })
    }

    fn handle_notice(&mut self, cx: &mut Context<'_>, common: &mut Common, head: Head) {
        match head {
            Head::Cancel(id) => {
                if self.streams.is_unsent(id) {
                    // The subscriber needs an answer to free the room of its call.
                    let answer = encode_answer(Err(DeliveryError::Dropped));
                    self.delivered.end_stream(&mut self.sender, id, answer);
                }

                let cancelled = self.streams.remove(id).or_else(|| self.delivered.cancel(id));
                if let Some(request) = cancelled {
                    cx.events.push_back(Event::Cancelled(request));
                }
            }
            Head::LeaveNotice { confirms: true } if self.own_notice == Notice::Open => {
                self.own_notice = Notice::Confirmed
            }
            Head::LeaveNotice { confirms: false } if self.peer_notice == Notice::None => {
                self.peer_notice = Notice::Open;

                // Requests with a key that have not been sent yet can still go to another holder.
                let error_of = |call: CallState| {
                    if call.has_key && call.is_unsent {
                        Some(DeliveryError::NoHolder)
                    } else {
                        None
                    }
                };
                self.with_calls(cx, common, |calls, scope| calls.end_all(scope, error_of));
            }
            _ => {}
        }
    }

    /// Sends the leave notice, unless it has been sent before. Returns whether the peer has confirmed it and
    /// has received all answers and values.
    pub(super) fn give_notice(&mut self) -> bool {
        if self.own_notice == Notice::None {
            self.own_notice = Notice::Open;
            self.sender
                .push(Outgoing::new(Head::LeaveNotice { confirms: false }, Bytes::new()));
        }

        self.own_notice == Notice::Confirmed
            && self.sender.len(LaneId::Unordered) == 0
            && self.streams.bytes() == 0
    }

    /// Fails all calls because the peer has departed, and drops its unread messages. Returns whether the peer
    /// has missed a message without being told.
    pub(super) fn close(mut self, cx: &mut Context<'_>, common: &mut Common) -> bool {
        let error_of = |call: CallState| {
            if call.is_unsent {
                Some(DeliveryError::Unreachable)
            } else {
                Some(DeliveryError::Disconnected)
            }
        };
        self.with_calls(cx, common, |calls, scope| calls.end_all(scope, error_of));
        self.disconnect_streams(cx, common);

        // Notices don't count as lost, because the application never sees them.
        let unread_calls = self
            .receiver
            .unread()
            .filter(|arrival| arrival.head.call().is_some())
            .count();
        for _ in 0..unread_calls {
            cx.stats.drop(DropReason::SenderDeparted);
        }

        let is_plain = |arrival: &Arrival| matches!(arrival.head, Head::Data(_));
        if self.receiver.unread().any(is_plain) {
            self.emit_loss(cx, None);
        }

        self.has_unacknowledged_loss()
    }

    /// Returns whether there are frames to send.
    pub(super) fn is_ready(&self, limits: &Limits) -> bool {
        !self.is_self && (self.receiver.is_ready() || self.sender.is_ready(limits))
    }

    pub(super) fn fill(
        &mut self,
        now: Instant,
        stats: &mut Stats,
        common: &mut Common,
        writer: &mut FrameWriter<'_>,
    ) -> Result<(), NoRoom> {
        // This is also called for peers in the outbox, which bypass `is_ready`, but those are never this
        // node.
        debug_assert!(!self.is_self);

        self.receiver.fill(writer)?;
        self.sender
            .fill(now, stats, &common.limits, &mut common.generation, writer)
    }

    pub(super) fn timer(&self) -> Option<Instant> {
        let channel = earliest(self.sender.timer(self.is_waiting()), self.receiver.timer());
        let calls = earliest(self.calls.timer(), self.delivered.timer());
        let streams = earliest(self.streams.timer(), self.subscriptions.timer());
        earliest(channel, earliest(calls, streams))
    }

    /// Returns whether this node depends on the peer's state, and therefore has to probe it.
    fn is_waiting(&self) -> bool {
        self.calls.awaits_answers() || self.has_streams()
    }

    pub(super) fn handle_timeout(&mut self, cx: &mut Context<'_>, common: &mut Common) {
        self.sender.handle_timeout(cx.now, self.is_waiting());
        self.receiver.handle_timeout(cx.now);
        self.delivered.handle_timeout(cx.now, &mut self.sender);
        self.with_calls(cx, common, Calls::handle_timeout);
        self.check_streams(cx, common);
    }

    /// Reports a live peer as unreachable if it has been silent for too long, once per silence. The probe
    /// timer makes sure that this is called regularly.
    pub(super) fn report_if_unreachable(&mut self, cx: &mut Context<'_>, addr: SocketAddr) {
        let silent_since = self.sender.silent_since();
        let is_broken = silent_since.is_some_and(|since| since + REPORT_AFTER <= cx.now);
        if is_broken && !self.is_reported {
            self.is_reported = true;
            cx.emit(ClusterEvent::MemberUnreachable { id: self.id, addr });
        }
    }

    pub(super) const fn is_reported(&self) -> bool {
        self.is_reported
    }

    /// Returns the current size and the limit of each of the peer's collections.
    pub(super) fn usage(&self, limits: &Limits) -> [UsageRow; 6] {
        let Limits {
            window_messages,
            window_bytes,
            max_message,
            ..
        } = *limits;
        let row = |name, used, limit| UsageRow { name, used, limit };

        [
            row("worst open calls", self.calls.windows().open(), MAX_OPEN),
            row("worst messages under way", self.sender.started(), window_messages),
            row(
                "worst received pieces",
                self.receiver.stored_items(),
                3 * RECEIVE_WINDOW + window_messages,
            ),
            row(
                "worst received bytes",
                self.receiver.stored_bytes(),
                4 * window_bytes + 2 * max_message,
            ),
            // A subscription counts as delivered before its first value, and again while its answer is in
            // flight.
            row(
                "worst delivered messages",
                self.delivered.len(),
                2 * MAX_DELIVERED + MAX_STREAMS,
            ),
            row("worst streams", self.streams.len(), MAX_STREAMS + MAX_DELIVERED),
        ]
    }

    #[cfg(test)]
    pub(super) fn stored_items(&self) -> usize {
        self.sender.stored_items()
            + self.receiver.stored_items()
            + self.delivered.len()
            + self.streams.len()
            + self.subscriptions.len()
            + self.calls.windows().open()
    }

    #[cfg(test)]
    pub(super) const fn receiver(&self) -> &Receiver {
        &self.receiver
    }
}
