//! The messages and requests that the topics of this node send, from their call until their last answer.
//!
//! Each topic has a window of unanswered messages for each receiver. A message beyond the window waits here, behind the
//! earlier messages of its topic for that receiver. So a slow topic neither fills the lane to a peer, which all topics
//! share, nor loses its order.

use super::Node;
use crate::cluster::command::{Awaited, Message, Outcome, Recipients};
use crate::cluster::{OpKey, Queues, Received, ReplyPath, Shared, SlotWriter};
use crate::envelope::decode_reply;
use crate::error::MessageError;
use alloc::collections::btree_map::Entry;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec::Vec;
use bytes::Bytes;
use quorate_core::{Config, Instant, NodeId, RequestId, Target};

/// A topic takes at most one in this many of the open requests that the other topics leave in a lane. By default, that
/// is 256 for the first topic.
const SHARE: usize = 5;

/// A message that waits for room, or for a quorum.
struct Waiting {
    message: Message,
    deadline: Instant,
    slot: SlotWriter<Outcome>,
}

/// A message that waits for answers.
struct Sent {
    topic: Bytes,
    size: usize,
    deadline: Instant,
    /// `None` if the caller does not wait for the answers.
    slot: Option<SlotWriter<Outcome>>,
    /// The request of the node, while a peer has not answered.
    request: Option<RequestId>,
    unanswered: BTreeSet<NodeId>,
}

/// The unanswered messages for one receiver.
#[derive(Default)]
struct Lane {
    count: usize,
    /// The number of the messages of each topic, and their bytes.
    topics: BTreeMap<Bytes, (usize, usize)>,
}

/// The messages of this node, by their numbers. The windows bound the sent messages, and each waiting message has a
/// caller that waits with it.
pub(super) struct Outgoing {
    id: NodeId,
    shared: Arc<Shared>,
    max_open: usize,
    max_bytes: usize,
    count: u64,
    waiting: BTreeMap<u64, Waiting>,
    /// The waiting messages of each topic, by their recipients. No set is empty.
    queues: BTreeMap<Bytes, BTreeMap<Recipients, BTreeSet<u64>>>,
    sent: BTreeMap<u64, Sent>,
    requests: BTreeMap<RequestId, u64>,
    lanes: BTreeMap<NodeId, Lane>,
    /// The deadlines of waiting messages, and of messages that this node has not answered. The node has the others.
    deadlines: BTreeSet<(Instant, u64)>,
    /// Number of deliveries that have failed without a caller who learns of it.
    unreported_failures: u64,
    is_closed: bool,
}

impl Outgoing {
    pub(super) fn new(id: NodeId, config: &Config, shared: Arc<Shared>) -> Self {
        Self {
            id,
            shared,
            max_open: config.tuning.send_queue_size + config.tuning.window_messages,
            max_bytes: config.tuning.window_bytes * 8,
            count: 0,
            waiting: BTreeMap::new(),
            queues: BTreeMap::new(),
            sent: BTreeMap::new(),
            requests: BTreeMap::new(),
            lanes: BTreeMap::new(),
            deadlines: BTreeSet::new(),
            unreported_failures: 0,
            is_closed: false,
        }
    }

    pub(super) fn submit(
        &mut self,
        node: &mut Node,
        now: Instant,
        message: Message,
        slot: SlotWriter<Outcome>,
    ) {
        self.count += 1;
        let number = self.count;
        if self.is_closed {
            return slot.finish(Some(Outcome::Refused(MessageError::Closed)));
        }
        if !slot.set_operation(OpKey::Message(number)) {
            return;
        }
        let deadline = now + message.timeout;
        let waiting = Waiting {
            message,
            deadline,
            slot,
        };
        let Message { topic, to, .. } = &waiting.message;
        if !self.queues.contains_key(topic) && self.has_room(node, &waiting.message) {
            return self.send(node, now, number, waiting);
        }
        let queues = self.queues.entry(topic.clone()).or_default();
        queues.entry(*to).or_default().insert(number);
        self.deadlines.insert((deadline, number));
        self.waiting.insert(number, waiting);
    }

    /// Sends the waiting messages that have room now.
    pub(super) fn send_waiting(&mut self, node: &mut Node, now: Instant) {
        let topics: Vec<Bytes> = self.queues.keys().cloned().collect();
        for topic in topics {
            while let Some(number) = self.next_to_send(node, &topic)
                && let Some(waiting) = self.take_waiting(number)
            {
                self.send(node, now, number, waiting);
            }
        }
    }

    /// Returns a message of this topic that has room, and follows no waiting message for one of its recipients. A
    /// message for all nodes delays no other message while it waits for a quorum.
    fn next_to_send(&self, node: &Node, topic: &Bytes) -> Option<u64> {
        let firsts = || {
            let queues = self.queues.get(topic).into_iter().flatten();
            let firsts = queues
                .filter_map(|(&to, queue)| Some((*queue.first()?, matches!(to, Recipients::All { .. }))));
            firsts.filter(|&(_, is_for_all)| !is_for_all || node.may_broadcast())
        };
        let oldest = firsts().min()?.0;
        let barrier = firsts().filter(|&(_, is_for_all)| is_for_all).min();
        let is_next = |number| number == oldest || barrier.is_none_or(|(barrier, _)| number < barrier);
        let has_room = |number| {
            self.waiting
                .get(&number)
                .is_some_and(|it| self.has_room(node, &it.message))
        };
        firsts()
            .map(|(number, _)| number)
            .find(|&number| is_next(number) && has_room(number))
    }

    fn has_room(&self, node: &Node, message: &Message) -> bool {
        let size = message.payload.len();
        let has_room = |to: NodeId| {
            let lane = self.lanes.get(&to);
            let (count, bytes) = lane
                .and_then(|lane| lane.topics.get(&message.topic))
                .copied()
                .unwrap_or_default();
            let others = lane.map_or(0, |lane| lane.count) - count;
            count * SHARE < self.max_open.saturating_sub(others)
                && bytes + size <= self.max_bytes
                && (to == self.id || node.has_room_for_request(to, size))
        };
        match message.to {
            Recipients::Node(to) => has_room(to),
            all => node.may_broadcast() && self.recipients(all).into_iter().all(has_room),
        }
    }

    fn recipients(&self, to: Recipients) -> BTreeSet<NodeId> {
        match to {
            Recipients::Node(to) => [to].into(),
            Recipients::All { with_self } => {
                let view = self.shared.view();
                view.members
                    .keys()
                    .copied()
                    .chain(with_self.then_some(self.id))
                    .collect()
            }
        }
    }

    fn send(&mut self, node: &mut Node, now: Instant, number: u64, waiting: Waiting) {
        let Waiting {
            message,
            deadline,
            slot,
        } = waiting;
        // The caller of a cast would not learn of a timeout. So the message stays in the window until it is in the queue
        // of its topic, and later casts wait.
        let deadline = if message.awaited == Awaited::Departure {
            Instant::FAR_FUTURE
        } else {
            deadline
        };
        let target = match message.to {
            Recipients::Node(to) if to == self.id => None,
            Recipients::Node(to) => Some(Target::Node(to)),
            Recipients::All { .. } => Some(Target::All),
        };
        let request = target.map(|target| node.request(now, target, message.payload.clone(), Some(deadline)));
        let request = match request.transpose() {
            Ok(request) => request,
            Err(refusal) => return slot.finish(Some(Outcome::Refused(MessageError::of_refusal(refusal)))),
        };
        let (size, unanswered) = (message.payload.len(), self.recipients(message.to));
        for &to in &unanswered {
            let lane = self.lanes.entry(to).or_default();
            let (count, bytes) = lane.topics.entry(message.topic.clone()).or_default();
            *count += 1;
            *bytes += size;
            lane.count += 1;
        }
        if message.awaited != Awaited::Answers {
            slot.push(Outcome::Departed);
        }
        let slot = if message.awaited == Awaited::Departure {
            slot.finish(None);
            None
        } else {
            Some(slot)
        };
        let is_for_self = unanswered.contains(&self.id);
        self.requests.extend(request.map(|request| (request, number)));
        self.sent.insert(
            number,
            Sent {
                topic: message.topic,
                size,
                deadline,
                slot,
                request,
                unanswered,
            },
        );
        if is_for_self {
            self.deadlines.insert((deadline, number));
            let path = ReplyPath::Own(number);
            let received = Received {
                from: self.id,
                payload: message.payload,
                path,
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
        if let Some(&number) = self.requests.get(&request) {
            self.answer(number, from, result);
        }
    }

    pub(super) fn on_own_reply(&mut self, number: u64, reply: Bytes) {
        self.answer(number, self.id, Ok(reply));
    }

    /// Handles that all peers have answered or failed.
    pub(super) fn on_request_done(&mut self, request: RequestId) {
        if let Some(number) = self.requests.remove(&request)
            && let Some(sent) = self.sent.get_mut(&number)
        {
            sent.request = None;
            if !sent.unanswered.contains(&self.id) {
                self.finish(number);
            }
        }
    }

    fn answer(&mut self, number: u64, from: NodeId, result: Result<Bytes, MessageError>) {
        let Some(sent) = self.sent.get_mut(&number) else {
            return;
        };
        if sent.unanswered.remove(&from) {
            free_room(&mut self.lanes, from, sent);
        } else if from == self.id {
            // The reply has come after the deadline.
            return;
        }
        let result = result.and_then(decode_reply);
        match &sent.slot {
            Some(slot) => slot.push(Outcome::Answer(from, result)),
            None => self.unreported_failures += u64::from(result.is_err()),
        }
        if from == self.id {
            self.deadlines.remove(&(sent.deadline, number));
            if sent.request.is_none() {
                self.finish(number);
            }
        }
    }

    /// Ends a sent message.
    fn finish(&mut self, number: u64) {
        let Some(mut sent) = self.sent.remove(&number) else {
            return;
        };
        for &to in &sent.unanswered {
            free_room(&mut self.lanes, to, &sent);
        }
        self.deadlines.remove(&(sent.deadline, number));
        if let Some(slot) = sent.slot.take() {
            slot.finish(None);
        }
        debug_assert!(!self.sent.is_empty() || self.lanes.is_empty());
    }

    fn take_waiting(&mut self, number: u64) -> Option<Waiting> {
        let waiting = self.waiting.remove(&number)?;
        let Message { topic, to, .. } = &waiting.message;
        self.deadlines.remove(&(waiting.deadline, number));
        let queues = self.queues.get_mut(topic)?;
        if let Entry::Occupied(mut queue) = queues.entry(*to) {
            queue.get_mut().remove(&number);
            if queue.get().is_empty() {
                queue.remove();
            }
        }
        if queues.is_empty() {
            self.queues.remove(topic);
        }
        Some(waiting)
    }

    /// Ends a message whose caller no longer waits, unless it was sent. A sent message keeps its place in the window,
    /// because it keeps its place at the receiver.
    pub(super) fn cancel(&mut self, number: u64) {
        self.take_waiting(number);
    }

    pub(super) fn handle_timeout(&mut self, node: &Node, now: Instant) {
        while let Some(&(_, number)) = self.deadlines.first().filter(|(deadline, _)| *deadline <= now) {
            let error = match self.waiting.get(&number).map(|waiting| waiting.message.to) {
                Some(Recipients::All { .. }) if !node.may_broadcast() => MessageError::NoQuorum,
                Some(_) => MessageError::Full,
                None => MessageError::Timeout,
            };
            self.fail_first(error);
        }
    }

    /// Ends all messages that the node does not know, and refuses further messages, because the node leaves.
    pub(super) fn close(&mut self) {
        self.is_closed = true;
        while !self.deadlines.is_empty() {
            self.fail_first(MessageError::Closed);
        }
    }

    /// Ends the wait that has the earliest deadline.
    fn fail_first(&mut self, error: MessageError) {
        let Some((_, number)) = self.deadlines.pop_first() else {
            return;
        };
        match self.take_waiting(number) {
            Some(waiting) => waiting.slot.finish(Some(Outcome::Refused(error))),
            None => self.answer(number, self.id, Err(error)),
        }
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.deadlines.first().map(|&(deadline, _)| deadline)
    }

    pub(super) const fn unreported_failures(&self) -> u64 {
        self.unreported_failures
    }

    #[cfg(any(test, feature = "simulation"))]
    pub(super) fn len(&self) -> usize {
        self.waiting.len() + self.sent.len()
    }
}

/// Removes a message from the window of one receiver.
fn free_room(lanes: &mut BTreeMap<NodeId, Lane>, to: NodeId, sent: &Sent) {
    let Some(lane) = lanes.get_mut(&to) else {
        return;
    };
    lane.count -= 1;
    match lane.topics.get_mut(&sent.topic) {
        Some((count @ 2.., bytes)) => {
            *count -= 1;
            *bytes -= sent.size;
        }
        _ => drop(lane.topics.remove(&sent.topic)),
    }
    if lane.count == 0 {
        lanes.remove(&to);
    }
}
