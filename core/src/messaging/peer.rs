//! All messaging state for one member, or for this node itself.

mod streams;

use super::calls::{Calls, Scope};
use super::delivered::{Delivered, MAX_DELIVERED};
use super::frame::{Ack, Fragment, Head, LaneId, Lost, NoRoom, Open, Opened, Refused, Skip, Stale};
use super::frame::{decode_answer, encode_answer};
use super::numbers::{Generation, ValueNumber};
use super::outcomes::Outcomes;
use super::receiver::{Arrival, Receiver};
use super::sender::{Outgoing, Report, Sender};
use super::streams::{End, MAX_STREAMS, Streams};
use super::windows::MAX_OPEN;
use super::{Limits, RECEIVE_WINDOW};
use crate::base::{DeliveryError, DropReason, Duration, Instant, NodeId, Stats, earliest};
use crate::crypto::Rng;
use crate::event::{ClusterEvent, Message, MessageId, NewMessage, ReplyTo};
use crate::outbox::{BadFrame, Context};
use crate::wire::{FrameWriter, Wire as _, kind};
use alloc::collections::BTreeMap;
use bytes::Bytes;
use core::mem;

/// Time for which a peer has to be silent before its path is reported. It is longer than the failure detector needs.
const REPORT_AFTER: Duration = Duration::from_secs(5);

/// The state that all peers have in common.
#[derive(Debug)]
pub(super) struct Common {
    pub(super) limits: Limits,
    pub(super) rng: Rng,
    pub(super) outcomes: Outcomes,
    /// Newest generation of any channel.
    pub(super) generation: Generation,
    /// The number of messages that the application has got.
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
    /// Whether this is the node itself. Its messages go from its sender straight to the application.
    is_self: bool,
    calls: Calls,
    delivered: Delivered,
    streams: Streams,
    /// The streams that this node receives, each with the number of its next value.
    subscriptions: BTreeMap<MessageId, ValueNumber>,
    sender: Sender,
    receiver: Receiver,
    own_notice: Notice,
    its_notice: Notice,
    /// Whether the present silence was reported.
    is_reported: bool,
}

impl Peer {
    pub(super) fn new(id: NodeId, is_self: bool) -> Self {
        Self {
            id,
            is_self,
            calls: Calls::default(),
            delivered: Delivered::default(),
            streams: Streams::default(),
            subscriptions: BTreeMap::new(),
            sender: Sender::new(),
            receiver: Receiver::default(),
            own_notice: Notice::None,
            its_notice: Notice::None,
            is_reported: false,
        }
    }

    pub(super) const fn calls(&self) -> &Calls {
        &self.calls
    }

    pub(super) const fn streams(&self) -> &Streams {
        &self.streams
    }

    /// Returns the bytes of the unacknowledged answers.
    pub(super) const fn answer_bytes(&self) -> usize {
        self.sender.bytes(LaneId::Unordered)
    }

    pub(super) const fn sender_mut(&mut self) -> &mut Sender {
        &mut self.sender
    }

    pub(super) fn with_calls<T>(
        &mut self,
        cx: &mut Context<'_>,
        common: &mut Common,
        act: impl FnOnce(&mut Calls, &mut Scope<'_, '_>) -> T,
    ) -> T {
        let mut scope = Scope {
            cx,
            limits: &common.limits,
            outcomes: &mut common.outcomes,
            peer: self.id,
            sender: &mut self.sender,
        };
        act(&mut self.calls, &mut scope)
    }

    pub(super) fn submit(
        &mut self,
        cx: &mut Context<'_>,
        common: &mut Common,
        id: MessageId,
        message: NewMessage,
        deadline: Instant,
        is_broadcast: bool,
    ) {
        if !message.key.is_empty() && self.its_notice != Notice::None {
            return common
                .outcomes
                .report(cx, id, self.id, Err(DeliveryError::NoHolder));
        }
        self.with_calls(cx, common, |calls, scope| {
            calls.submit(scope, id, message, deadline, is_broadcast)
        });
    }

    /// Cancels a call, or the stream that it has opened.
    pub(super) fn cancel(&mut self, cx: &mut Context<'_>, common: &mut Common, id: MessageId) {
        if !self.end_subscription(cx, common, id, DeliveryError::Dropped) {
            self.with_calls(cx, common, |calls, scope| calls.cancel(scope, id));
        }
    }

    /// Fails all calls and subscriptions, because this node leaves.
    pub(super) fn leave(&mut self, cx: &mut Context<'_>, common: &mut Common) {
        self.end_subscriptions(cx, common, &DeliveryError::Leaving);
        self.with_calls(cx, common, |calls, scope| {
            calls.end_all(scope, |_, _| Some(DeliveryError::Leaving))
        });
    }

    pub(super) fn answer(&mut self, to: ReplyTo, answer: End) {
        if self.streams.bytes_if_open(to).is_none() {
            self.delivered.answer(&mut self.sender, to, answer);
        } else if let Some(end) = self.streams.finish(to.id, answer) {
            self.delivered.end_stream(&mut self.sender, to.id, end);
        }
    }

    fn on_arrival(
        &mut self,
        cx: &mut Context<'_>,
        common: &mut Common,
        Arrival { head, bytes, .. }: Arrival,
    ) {
        match head {
            Head::Value { id, number } => self.on_value(cx, common, (id, number), bytes),
            Head::Response { id, status } => {
                let answer = decode_answer(status, bytes);
                match self.subscriptions.remove(&id) {
                    Some(_) => common.outcomes.report(cx, id, self.id, answer),
                    None => self.with_calls(cx, common, |calls, scope| calls.on_answer(scope, id, answer)),
                }
            }
            _ => debug_assert!(false, "{head:?} belongs to the ordered lane"),
        }
    }

    fn on_report(&mut self, cx: &mut Context<'_>, common: &mut Common, report: Report) {
        match report {
            Report::Acknowledged(Head::Response { id, .. }) | Report::Refused(Head::Response { id, .. }) => {
                self.delivered.remove(id);
            }
            Report::Acknowledged(Head::Value { id, number }) => {
                if let Some(end) = self.streams.on_acknowledged(id, number) {
                    self.delivered.end_stream(&mut self.sender, id, end);
                }
            }
            Report::Refused(Head::Value { id, .. }) => {
                let text = "it is larger than the max_message_size of the subscriber";
                self.abort_stream(cx, id, DeliveryError::BadReply(text.into()));
            }
            Report::EpochLost => {
                self.disconnect_streams(cx, common);
                self.with_calls(cx, common, |calls, scope| calls.on_report(scope, report));
            }
            report => self.with_calls(cx, common, |calls, scope| calls.on_report(scope, report)),
        }
    }

    /// Passes the results of a step from part to part.
    pub(super) fn settle(&mut self, cx: &mut Context<'_>, common: &mut Common) {
        // The values and answers of a node for itself arrive at once, and so make room for further values.
        loop {
            if let Some(arrival) = self.next_arrival(cx, &common.limits, LaneId::Unordered) {
                self.on_arrival(cx, common, arrival);
            } else if let Some(report) = self.sender.next_report() {
                self.on_report(cx, common, report);
            } else if !self.streams.fill_lane(&common.limits, &mut self.sender) {
                break;
            }
        }
        self.with_calls(cx, common, Calls::admit);
        if self.its_notice == Notice::Open && !self.calls.windows().has_keys() {
            self.its_notice = Notice::Confirmed;
            self.sender
                .push(Outgoing::new(Head::LeaveNotice { confirms: true }, Bytes::new()));
        }
        self.is_reported &= self.sender.silent_since().is_some();
    }

    /// Handles one messaging frame.
    pub(super) fn handle_frame(
        &mut self,
        cx: &mut Context<'_>,
        common: &mut Common,
        kind: u8,
        body: &[u8],
    ) -> Result<(), BadFrame> {
        let (sender, receiver, limits) = (&mut self.sender, &mut self.receiver, &common.limits);
        match kind {
            kind::SKIP => receiver.on_skip(limits, cx.stats, Skip::decode_exact(body)?),
            kind::OPEN => receiver.on_open(&mut common.rng, cx.stats, Open::decode_exact(body)?),
            kind::ACK => sender.on_ack(cx.now, cx.stats, &Ack::decode_exact(body)?)?,
            kind::OPENED => sender.on_opened(cx.now, cx.stats, Opened::decode_exact(body)?),
            kind::REFUSED => sender.on_refused(cx.stats, Refused::decode_exact(body)?),
            kind::STALE => sender.on_stale(cx.stats, Stale::decode_exact(body)?.epoch),
            kind::LOST => match Lost::decode_exact(body)? {
                Lost {
                    acknowledged: true,
                    number,
                } => sender.on_loss_ack(number),
                Lost { number, .. } if receiver.on_lost(number) => {
                    cx.emit(ClusterEvent::MessagesLost { from: self.id })
                }
                Lost { .. } => {}
            },
            _ => receiver.on_fragment(cx.now, limits, cx.stats, &Fragment::decode(kind, body)?),
        }
        Ok(())
    }

    /// Returns the next message of the ordered lane, or else the next answer or value.
    fn next_arrival(&mut self, cx: &mut Context<'_>, limits: &Limits, lane: LaneId) -> Option<Arrival> {
        match lane {
            _ if self.is_self => {
                let Outgoing {
                    head,
                    parts,
                    deadline,
                } = match lane {
                    LaneId::Ordered => self.sender.take_whole(lane),
                    _ => self
                        .sender
                        .take_whole(LaneId::Values)
                        .or_else(|| self.sender.take_whole(lane)),
                }?;
                let head = head.with_timeout(deadline, cx.now);
                let bytes = match parts {
                    [topic, _, payload] if topic.is_empty() => payload,
                    parts => parts.concat().into(),
                };
                Some(Arrival {
                    head,
                    bytes,
                    received_at: cx.now,
                })
            }
            LaneId::Ordered => self.receiver.next_message(limits, cx.stats),
            LaneId::Unordered | LaneId::Values => self.receiver.next_answer(),
        }
    }

    /// Returns whether [`poll_message`](Self::poll_message) has something to read.
    pub(super) fn has_messages(&self) -> bool {
        let unread = match self.is_self {
            true => self.sender.len(LaneId::Ordered),
            false => self.receiver.unread().len(),
        };
        unread > 0 && self.delivered.len() < MAX_DELIVERED
    }

    /// Returns the next message or request for the application, and handles the notices before it.
    pub(super) fn poll_message(&mut self, cx: &mut Context<'_>, common: &mut Common) -> Option<Message> {
        while self.has_messages() {
            let Arrival {
                head,
                mut bytes,
                received_at,
            } = self.next_arrival(cx, &common.limits, LaneId::Ordered)?;
            let Some(call) = head.call() else {
                self.handle_notice(cx, common, head);
                continue;
            };
            common.deliveries += 1;
            let reply_to = ReplyTo {
                delivery: common.deliveries,
                sender: self.id,
                id: call.id,
            };
            let deadline = call.timeout.deadline(received_at);
            let is_subscription = matches!(head, Head::Subscribe(_));
            if deadline <= cx.now {
                cx.stats.drop(DropReason::ExpiredRequest);
            } else if self.streams.contains(call.id)
                || !self.delivered.insert(reply_to, is_subscription, deadline)
            {
                cx.stats.drop(DropReason::DuplicateMessage);
            } else if is_subscription && self.streams.len() >= MAX_STREAMS {
                self.answer(reply_to, encode_answer(Err(DeliveryError::Full)));
            } else {
                // The decoder has checked both lengths.
                let topic = bytes.split_to(call.topic_len.into());
                let key = bytes.split_to(call.key_len.into());
                let is_request = !matches!(head, Head::Data(_));
                return Some(Message {
                    reply_to,
                    is_request,
                    topic,
                    key,
                    payload: bytes,
                    deadline,
                });
            }
        }
        None
    }

    fn handle_notice(&mut self, cx: &mut Context<'_>, common: &mut Common, head: Head) {
        match head {
            Head::Cancel(id) => {
                if self.streams.is_unsent(id) {
                    // The subscriber needs an answer to free the room of its call.
                    self.delivered.end_stream(
                        &mut self.sender,
                        id,
                        encode_answer(Err(DeliveryError::Dropped)),
                    );
                }
                let cancelled = self.streams.remove(id).or_else(|| self.delivered.cancel(id));
                cx.events.extend(cancelled.map(crate::Event::Cancelled));
            }
            Head::LeaveNotice { confirms: true } if self.own_notice == Notice::Open => {
                self.own_notice = Notice::Confirmed
            }
            Head::LeaveNotice { confirms: false } if self.its_notice == Notice::None => {
                self.its_notice = Notice::Open;
                let error_of =
                    |has_key, is_unsent| bool::then_some(has_key && is_unsent, DeliveryError::NoHolder);
                self.with_calls(cx, common, |calls, scope| calls.end_all(scope, error_of));
            }
            _ => {}
        }
    }

    /// Sends the leave notice, unless it was sent before. Returns whether the peer has confirmed it, and has all answers
    /// and values.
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

    /// Ends all calls because the peer has departed, and drops its unread messages. Returns whether the peer has missed
    /// a message without learning of it.
    pub(super) fn close(mut self, cx: &mut Context<'_>, common: &mut Common) -> bool {
        let error_of = |_, is_unsent| {
            Some(if is_unsent {
                DeliveryError::Unreachable
            } else {
                DeliveryError::Disconnected
            })
        };
        self.with_calls(cx, common, |calls, scope| calls.end_all(scope, error_of));
        self.disconnect_streams(cx, common);
        let unread = self.receiver.unread().filter_map(|arrival| arrival.head.call());
        if unread
            .inspect(|_| cx.stats.drop(DropReason::SenderDeparted))
            .count()
            > 0
        {
            cx.emit(ClusterEvent::MessagesLost { from: self.id });
        }
        self.sender.has_unacknowledged_loss()
    }

    /// Returns whether frames have to be sent.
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
        // The peers in the outbox are not listed by `is_ready`, but they are never this node.
        debug_assert!(!self.is_self);
        self.receiver.fill(writer)?;
        self.sender
            .fill(now, stats, &common.limits, &mut common.generation, writer)
    }

    pub(super) fn timer(&self) -> Option<Instant> {
        let channel = earliest(self.sender.timer(self.is_waiting()), self.receiver.timer());
        let own = earliest(self.calls.timer(), self.streams.timer());
        earliest(channel, earliest(own, self.delivered.timer()))
    }

    /// Returns whether this node depends on the state of the peer, and so has to probe it.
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

    /// Returns whether the path to a living peer has to be reported now. The timer of the probes leads here regularly.
    pub(super) fn take_report(&mut self, now: Instant) -> bool {
        let is_broken = self
            .sender
            .silent_since()
            .is_some_and(|since| since + REPORT_AFTER <= now);
        is_broken && !mem::replace(&mut self.is_reported, true)
    }

    pub(super) const fn is_reported(&self) -> bool {
        self.is_reported
    }

    /// Returns the name, the present value and the limit of each store.
    pub(super) fn usage(&self, limits: &Limits) -> [(&'static str, usize, usize); 6] {
        let Limits {
            window_messages,
            window_bytes,
            max_message,
            ..
        } = *limits;
        [
            ("worst open calls", self.calls.windows().open(), MAX_OPEN),
            ("worst messages under way", self.sender.started(), window_messages),
            (
                "worst received pieces",
                self.receiver.stored_items(),
                3 * RECEIVE_WINDOW + window_messages,
            ),
            (
                "worst received bytes",
                self.receiver.stored_bytes(),
                4 * window_bytes + 2 * max_message,
            ),
            // A subscription counts as delivered before its first value, and again while its answer travels.
            (
                "worst delivered messages",
                self.delivered.len(),
                2 * MAX_DELIVERED + MAX_STREAMS,
            ),
            ("worst streams", self.streams.len(), MAX_STREAMS + MAX_DELIVERED),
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
