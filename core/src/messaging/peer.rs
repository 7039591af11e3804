//! All messaging state for one member, or for this node itself.

use super::calls::{Calls, Scope};
use super::delivered::{Delivered, MAX_DELIVERED};
use super::frame::{Ack, Fragment, Head, LaneId, Lost, NoRoom, Open, Opened, Refused, Skip, Stale};
use super::frame::{Timeout, decode_answer};
use super::numbers::Generation;
use super::outcomes::Outcomes;
use super::receiver::{Arrival, Receiver};
use super::sender::{Outgoing, Report, Sender};
use super::windows::MAX_OPEN;
use super::{Limits, RECEIVE_WINDOW};
use crate::base::{DeliveryError, DropReason, Duration, Instant, NodeId, Stats, earliest};
use crate::crypto::Rng;
use crate::event::{ClusterEvent, Message, MessageId, NewMessage, ReplyTo};
use crate::outbox::{BadFrame, Context};
use crate::wire::{FrameWriter, Wire as _, kind};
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

    pub(super) const fn sender(&self) -> &Sender {
        &self.sender
    }

    pub(super) const fn sender_mut(&mut self) -> &mut Sender {
        &mut self.sender
    }

    pub(super) fn with_calls(
        &mut self,
        cx: &mut Context<'_>,
        common: &mut Common,
        act: impl FnOnce(&mut Calls, &mut Scope<'_, '_>),
    ) {
        let mut scope = Scope {
            cx,
            limits: &common.limits,
            outcomes: &mut common.outcomes,
            peer: self.id,
            sender: &mut self.sender,
        };
        act(&mut self.calls, &mut scope);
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

    pub(super) fn answer(&mut self, to: ReplyTo, status: u8, payload: Bytes) {
        self.delivered.answer(&mut self.sender, to, status, payload);
    }

    /// Passes the results of a step from part to part.
    pub(super) fn settle(&mut self, cx: &mut Context<'_>, common: &mut Common) {
        while let Some(Arrival { head, bytes, .. }) = self.next_arrival(cx, &common.limits, LaneId::Unordered)
        {
            if let Head::Response { id, status } = head {
                self.with_calls(cx, common, |calls, scope| {
                    calls.on_answer(scope, id, decode_answer(status, bytes))
                });
            }
        }
        while let Some(report) = self.sender.next_report() {
            match report {
                Report::Acknowledged(Head::Response { id, .. })
                | Report::Refused(Head::Response { id, .. }) => {
                    self.delivered.remove(id);
                }
                report => self.with_calls(cx, common, |calls, scope| calls.on_report(scope, report)),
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

    fn next_arrival(&mut self, cx: &mut Context<'_>, limits: &Limits, lane: LaneId) -> Option<Arrival> {
        match lane {
            _ if self.is_self => {
                let Outgoing {
                    mut head,
                    parts,
                    deadline,
                } = self.sender.take_whole(lane)?;
                if let Head::Data(call) | Head::Request(call) = &mut head {
                    call.timeout = Timeout::until(deadline, cx.now);
                }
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
            LaneId::Unordered => self.receiver.next_answer(),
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
            if deadline <= cx.now {
                cx.stats.drop(DropReason::ExpiredRequest);
            } else if self.delivered.insert(reply_to, deadline) {
                // The decoder has checked both lengths.
                let topic = bytes.split_to(call.topic_len.into());
                let key = bytes.split_to(call.key_len.into());
                let is_request = matches!(head, Head::Request(_));
                return Some(Message {
                    reply_to,
                    is_request,
                    topic,
                    key,
                    payload: bytes,
                    deadline,
                });
            } else {
                cx.stats.drop(DropReason::DuplicateMessage);
            }
        }
        None
    }

    fn handle_notice(&mut self, cx: &mut Context<'_>, common: &mut Common, head: Head) {
        match head {
            Head::Cancel(id) => cx
                .events
                .extend(self.delivered.cancel(id).map(crate::Event::Cancelled)),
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

    /// Sends the leave notice, unless it was sent before. Returns whether the peer has confirmed it, and has all answers.
    pub(super) fn give_notice(&mut self) -> bool {
        if self.own_notice == Notice::None {
            self.own_notice = Notice::Open;
            self.sender
                .push(Outgoing::new(Head::LeaveNotice { confirms: false }, Bytes::new()));
        }
        self.own_notice == Notice::Confirmed && self.sender.len(LaneId::Unordered) == 0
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
        let channel = earliest(
            self.sender.timer(self.calls.awaits_answers()),
            self.receiver.timer(),
        );
        earliest(channel, earliest(self.calls.timer(), self.delivered.timer()))
    }

    pub(super) fn handle_timeout(&mut self, cx: &mut Context<'_>, common: &mut Common) {
        self.sender.handle_timeout(cx.now, self.calls.awaits_answers());
        self.receiver.handle_timeout(cx.now);
        self.delivered.handle_timeout(cx.now, &mut self.sender);
        self.with_calls(cx, common, Calls::handle_timeout);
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
    pub(super) fn usage(&self, limits: &Limits) -> [(&'static str, usize, usize); 5] {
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
                2 * RECEIVE_WINDOW + window_messages,
            ),
            (
                "worst received bytes",
                self.receiver.stored_bytes(),
                3 * window_bytes + max_message,
            ),
            ("worst delivered messages", self.delivered.len(), MAX_DELIVERED),
        ]
    }

    #[cfg(test)]
    pub(super) fn stored_items(&self) -> usize {
        self.sender.stored_items()
            + self.receiver.stored_items()
            + self.delivered.len()
            + self.calls.windows().open()
    }

    #[cfg(test)]
    pub(super) const fn receiver(&self) -> &Receiver {
        &self.receiver
    }
}
