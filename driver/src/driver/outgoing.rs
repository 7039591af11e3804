//! The messages and requests that the topics of this node send, from their call until their last answer.
//!
//! A message for all nodes is sent to each of them separately, when that node has room. So a slow receiver delays no
//! other receiver.

use super::Node;
use super::windows::{Item, Windows};
use crate::cluster::command::{Awaited, Message, Outcome, Recipients};
use crate::cluster::{OpKey, Queues, Received, ReplyPath, Shared, SlotWriter};
use crate::envelope::decode_reply;
use crate::error::MessageError;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec::Vec;
use bytes::Bytes;
use quorate_core::{Config, Duration, Instant, NodeId, RequestId, Target};

/// A request with a key is not sent in the last sixteenth of its time limit, which is at most this long. It would end
/// in a timeout, after which its caller does not know whether it has run.
const LAST_MOMENT: Duration = Duration::from_millis(100);

/// A message that has not ended for all of its receivers.
struct Call {
    message: Message,
    /// The time limit of the caller.
    deadline: Instant,
    /// Its entry in [`Outgoing::timers`].
    timer: Instant,
    /// `None` after the departure of a cast.
    slot: Option<SlotWriter<Outcome>>,
    /// The receivers without an answer, and whether the message was sent to them. Empty while a message for all nodes
    /// waits for its departure.
    receivers: BTreeMap<NodeId, bool>,
}

impl Call {
    fn item(&self, number: u64, to: NodeId) -> Item<'_> {
        Item {
            number,
            to,
            topic: &self.message.topic,
            key: &self.message.key,
            size: self.message.payload.len(),
        }
    }

    const fn is_for_all(&self) -> bool {
        matches!(self.message.to, Recipients::All { .. })
    }

    /// Returns whether the message is on its way, so that it can no longer be refused or cancelled.
    fn has_departed(&self) -> bool {
        let mut receivers = self.receivers.values();
        receivers.any(|&is_sent| is_sent || self.is_for_all())
    }

    /// Tells the caller that the message is on its way.
    fn depart(&mut self) {
        match self.message.awaited {
            Awaited::Answers => {}
            Awaited::DepartureAndAnswers => self.slot.iter().for_each(|slot| slot.push(Outcome::Departed)),
            Awaited::Departure => {
                self.deadline = Instant::FAR_FUTURE;
                if let Some(slot) = self.slot.take() {
                    slot.finish(Some(Outcome::Departed));
                }
            }
        }
    }
}

/// The messages of this node, by their numbers. [`Windows`] bounds the messages that have departed, and each other
/// message has a caller that waits with it.
pub(super) struct Outgoing {
    id: NodeId,
    shared: Arc<Shared>,
    count: u64,
    calls: BTreeMap<u64, Call>,
    windows: Windows,
    /// The messages for all nodes that wait for a quorum, or until they can be kept for each receiver. No set is empty.
    for_all: BTreeMap<Bytes, BTreeSet<u64>>,
    requests: BTreeMap<RequestId, u64>,
    timers: BTreeSet<(Instant, u64)>,
    /// The members that have sent a leave notice, each with the way back until the notice is confirmed.
    leaving: BTreeMap<NodeId, Option<ReplyPath>>,
    /// Number of deliveries that have failed without a caller who learns of it.
    unreported_failures: u64,
    is_closed: bool,
}

impl Outgoing {
    pub(super) const fn new(id: NodeId, config: &Config, shared: Arc<Shared>) -> Self {
        Self {
            id,
            shared,
            count: 0,
            calls: BTreeMap::new(),
            windows: Windows::new(config),
            for_all: BTreeMap::new(),
            requests: BTreeMap::new(),
            timers: BTreeSet::new(),
            leaving: BTreeMap::new(),
            unreported_failures: 0,
            is_closed: false,
        }
    }

    /// Accepts a message, which [`send_waiting`](Self::send_waiting) sends.
    pub(super) fn submit(&mut self, now: Instant, message: Message, slot: SlotWriter<Outcome>) {
        if self.is_closed {
            return slot.finish(Some(Outcome::Refused(MessageError::Closed)));
        }
        let has_key = !message.key.is_empty();
        if has_key && matches!(message.to, Recipients::Node(to) if self.leaving.contains_key(&to)) {
            return slot.finish(Some(Outcome::Refused(MessageError::NoHolder)));
        }
        self.count += 1;
        let number = self.count;
        if !slot.set_operation(OpKey::Message(number)) {
            return;
        }
        let deadline = now + message.timeout;
        let mut call = Call {
            deadline,
            timer: deadline,
            slot: Some(slot),
            receivers: BTreeMap::new(),
            message,
        };
        if has_key {
            call.timer = deadline - (call.message.timeout / 16).min(LAST_MOMENT);
        }
        match call.message.to {
            Recipients::Node(to) => {
                call.receivers.insert(to, false);
                self.windows.push(call.item(number, to));
            }
            Recipients::All { .. } => {
                let waiting = self.for_all.entry(call.message.topic.clone()).or_default();
                waiting.insert(number);
            }
        }
        self.timers.insert((call.timer, number));
        self.calls.insert(number, call);
    }

    /// Sends the messages that have room now, and confirms leave notices.
    pub(super) fn send_waiting(&mut self, node: &mut Node, now: Instant) {
        loop {
            for (to, topic) in self.windows.queues() {
                let is_own = to == self.id;
                while let Some(number) = self
                    .windows
                    .pop(to, &topic, |size| is_own || node.has_room_for_request(to, size))
                {
                    self.send(node, now, number, to);
                }
            }
            if !self.depart_for_all(node) {
                break;
            }
        }
        self.confirm_leave_notices();
    }

    fn confirm_leave_notices(&mut self) {
        for (&member, path) in &mut self.leaving {
            if let Some(path) = path.take_if(|_| !self.windows.has_keys(member)) {
                self.shared.close_request(path, Some(Bytes::new()));
            }
        }
    }

    /// Puts the messages for all nodes into the queues of their receivers. Returns whether there was such a message.
    fn depart_for_all(&mut self, node: &mut Node) -> bool {
        if self.for_all.is_empty() || !node.may_broadcast() {
            return false;
        }
        let members: Vec<NodeId> = self.shared.view().members.keys().copied().collect();
        let mut has_departed = false;
        for waiting in self.for_all.values_mut() {
            while let Some(&number) = waiting.first()
                && let Some(call) = self.calls.get_mut(&number)
            {
                let with_self = call.message.to == Recipients::All { with_self: true };
                let receivers = members.iter().copied().chain(with_self.then_some(self.id));
                let can_keep = |to| {
                    self.windows
                        .can_keep(to, &call.message.topic, call.message.payload.len())
                };
                if !receivers.clone().all(can_keep) {
                    break;
                }
                waiting.pop_first();
                node.count_broadcast();
                for to in receivers {
                    call.receivers.insert(to, false);
                    self.windows.push(call.item(number, to));
                }
                call.depart();
                if call.receivers.is_empty() {
                    Self::finish(&mut self.calls, &mut self.timers, number);
                }
                has_departed = true;
            }
        }
        self.for_all.retain(|_, waiting| !waiting.is_empty());
        has_departed
    }

    /// Sends a message that has entered the window of one receiver.
    fn send(&mut self, node: &mut Node, now: Instant, number: u64, to: NodeId) {
        let Some(call) = self.calls.get_mut(&number) else {
            return;
        };
        let payload = call.message.payload.clone();
        // The caller of a cast would not learn of a timeout. So the message stays in the window until it is in the queue
        // of its topic, and later casts wait.
        let deadline = match call.message.awaited {
            Awaited::Departure => Instant::FAR_FUTURE,
            Awaited::Answers | Awaited::DepartureAndAnswers => call.deadline,
        };
        if to != self.id {
            match node.request(now, Target::Node(to), payload.clone(), Some(deadline)) {
                Ok(request) => self.requests.insert(request, number),
                // The receiver of a kept message has left or failed.
                Err(_) if call.is_for_all() => {
                    return self.give_up(node, number, to, MessageError::Disconnected);
                }
                Err(refusal) => return self.refuse(number, MessageError::of_refusal(refusal)),
            };
        }
        call.receivers.insert(to, true);
        if !call.is_for_all() {
            call.depart();
        }
        if to == self.id {
            let received = Received {
                from: to,
                payload,
                path: ReplyPath::Own(number),
                deadline,
            };
            if let Some(reply) = Queues::deliver(&self.shared, received) {
                self.on_own_reply(number, reply);
            }
        }
    }

    /// Handles the answer of a peer.
    pub(super) fn on_answer(
        &mut self,
        request: RequestId,
        from: NodeId,
        result: Result<Bytes, MessageError>,
    ) {
        if let Some(number) = self.requests.remove(&request) {
            self.answer(number, from, result);
        }
    }

    pub(super) fn on_own_reply(&mut self, number: u64, reply: Bytes) {
        self.answer(number, self.id, Ok(reply));
    }

    /// Handles the leave notice of a member, which gets no further request for the holder of a lock. The notice is
    /// confirmed when no such request is open.
    pub(super) fn on_leave_notice(&mut self, from: NodeId, path: ReplyPath) {
        let view = self.shared.view();
        self.leaving.retain(|member, _| view.members.contains_key(member));
        drop(view);
        self.leaving.insert(from, Some(path));
        let is_unsent =
            |call: &Call| !call.message.key.is_empty() && call.receivers.get(&from) == Some(&false);
        let unsent = self.calls.iter().filter(|(_, call)| is_unsent(call));
        for number in Vec::from_iter(unsent.map(|(&number, _)| number)) {
            self.refuse(number, MessageError::NoHolder);
        }
        self.confirm_leave_notices();
    }

    /// Ends a message for one receiver.
    fn answer(&mut self, number: u64, from: NodeId, result: Result<Bytes, MessageError>) {
        // The reply of this node can come after the deadline.
        let Some(call) = self.calls.get_mut(&number) else {
            return;
        };
        if call.receivers.remove(&from).is_none() {
            return;
        }
        self.windows.remove(call.item(number, from));
        let result = result.and_then(decode_reply);
        match &call.slot {
            Some(slot) => slot.push(Outcome::Answer(from, result)),
            None => self.unreported_failures += u64::from(result.is_err()),
        }
        if call.receivers.is_empty() {
            Self::finish(&mut self.calls, &mut self.timers, number);
        }
    }

    /// Ends a message for all nodes at a receiver to which it was not sent. That receiver learns of the loss.
    fn give_up(&mut self, node: &mut Node, number: u64, to: NodeId, error: MessageError) {
        node.report_loss(to);
        self.answer(number, to, Err(error));
    }

    /// Ends a message that has not departed.
    fn refuse(&mut self, number: u64, error: MessageError) {
        let Some(call) = self.calls.get(&number) else {
            return;
        };
        debug_assert!(!call.has_departed());
        if let Recipients::Node(to) = call.message.to {
            self.windows.remove(call.item(number, to));
        } else if let Some(waiting) = self.for_all.get_mut(&call.message.topic) {
            waiting.remove(&number);
            if waiting.is_empty() {
                self.for_all.remove(&call.message.topic);
            }
        }
        if let Some(slot) = &call.slot {
            slot.push(Outcome::Refused(error));
        }
        Self::finish(&mut self.calls, &mut self.timers, number);
    }

    fn finish(calls: &mut BTreeMap<u64, Call>, timers: &mut BTreeSet<(Instant, u64)>, number: u64) {
        if let Some(call) = calls.remove(&number) {
            timers.remove(&(call.timer, number));
            call.slot.into_iter().for_each(|slot| slot.finish(None));
        }
    }

    /// Ends a message whose caller no longer waits, unless it has departed. A sent message keeps its place in the
    /// window, because it keeps its place at the receiver.
    pub(super) fn cancel(&mut self, number: u64) {
        if self.calls.get(&number).is_some_and(|call| !call.has_departed()) {
            self.refuse(number, MessageError::Closed);
        }
    }

    pub(super) fn handle_timeout(&mut self, node: &mut Node, now: Instant) {
        while self.poll_timeout().is_some_and(|timer| timer <= now)
            && let Some((_, number)) = self.timers.pop_first()
            && let Some(call) = self.calls.get_mut(&number)
        {
            if !call.has_departed() {
                let has_no_quorum = call.is_for_all() && !node.may_broadcast();
                let error = match has_no_quorum {
                    true => MessageError::NoQuorum,
                    false => MessageError::Full,
                };
                if !call.message.key.is_empty() {
                    self.shared.inboxes.count_refusal();
                }
                self.refuse(number, error);
            } else if now < call.deadline {
                call.timer = call.deadline;
                self.timers.insert((call.timer, number));
            } else {
                self.end_waits(node, number, &MessageError::Full, &MessageError::Timeout);
            }
        }
    }

    /// Ends a departed message for the receivers to which it was not sent, and for this node. The node ends the
    /// requests that it has sent to peers.
    fn end_waits(&mut self, node: &mut Node, number: u64, unsent: &MessageError, own: &MessageError) {
        let receivers = self.calls.get(&number).map(|call| call.receivers.clone());
        for (to, is_sent) in receivers.unwrap_or_default() {
            if !is_sent {
                self.give_up(node, number, to, unsent.clone());
            } else if to == self.id {
                self.answer(number, to, Err(own.clone()));
            }
        }
    }

    /// Ends all messages that the node does not know, and refuses further messages, because the node leaves.
    pub(super) fn close(&mut self, node: &mut Node) {
        self.is_closed = true;
        let calls = self
            .calls
            .iter()
            .map(|(&number, call)| (number, call.has_departed()));
        for (number, has_departed) in Vec::from_iter(calls) {
            match has_departed {
                true => self.end_waits(node, number, &MessageError::Closed, &MessageError::Closed),
                false => self.refuse(number, MessageError::Closed),
            }
        }
    }

    /// Returns the number of the latest message.
    pub(super) const fn last_number(&self) -> u64 {
        self.count
    }

    /// Returns whether a cast up to this number has returned, and has not arrived at all of its receivers.
    pub(super) fn has_casts(&self, last_number: u64) -> bool {
        self.calls
            .range(..=last_number)
            .any(|(_, call)| call.slot.is_none())
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.timers.first().map(|&(timer, _)| timer)
    }

    pub(super) const fn unreported_failures(&self) -> u64 {
        self.unreported_failures
    }

    #[cfg(any(test, feature = "simulation"))]
    pub(super) fn len(&self) -> usize {
        self.calls.len()
    }
}
