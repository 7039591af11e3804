//! The receiving side of a channel. It assembles fragments into messages, and queues these in order for the
//! application.
//!
//! Memory that one peer can make this node use:
//! - at most `window_bytes` for its queue and the message being assembled for that queue;
//! - at most `window_bytes` for fragments behind gaps, and 128 fragments per lane;
//! - at most `max_message_size` for a reply being assembled.

mod acknowledging;

use super::frame::{Begin, Fragment, Head, LaneId, Open, Ranges, ReplyStatus, Skip};
use super::numbers::{Epoch, Generation, Sequence};
use super::usage::ChannelUsage;
use super::{ACK_DELAY, ACK_EVERY, Limits, RECEIVE_WINDOW};
use crate::base::{DropReason, Duration, Instant, NodeId, Stats};
use crate::crypto::Rng;
use crate::event::{Message, ReplyTo};
use crate::wire::kind;
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::vec::Vec;
use bytes::Bytes;

/// Maximum memory that the announced size of a message reserves before its bytes arrive.
const RESERVE: usize = 64 << 10;

/// One position of the receive window.
#[derive(Debug)]
enum Slot {
    Missing,
    /// Consumed out of order.
    Consumed,
    Buffered {
        begin: Option<Begin>,
        end: bool,
        payload: Bytes,
        received_at: Instant,
    },
}

/// A message whose first fragments have arrived.
#[derive(Debug)]
struct Assembly {
    begin: Begin,
    /// When the first fragment arrived. The deadline of a request counts from then.
    received_at: Instant,
    first: Sequence,
    bytes: Vec<u8>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum AckDue {
    /// With the next datagram to the peer, at this instant at the latest.
    By(Instant),
    Now,
}

#[derive(Debug, Default)]
struct Lane {
    /// First sequence number that is not consumed. `ring` begins with it.
    base: Sequence,
    ring: VecDeque<Slot>,
    /// The sender will not send the missing fragments below this number.
    skip_to: Sequence,
    assembly: Option<Assembly>,
    ack: Option<AckDue>,
    unacknowledged: u32,
    /// First fragment of a message that is too large, until the sender is notified. A later one replaces it, because
    /// the sender retransmits everything that is not acknowledged.
    refused: Option<Sequence>,
}

impl Lane {
    fn acknowledge_now(&mut self) {
        self.ack = Some(AckDue::Now);
    }

    fn ranges(&self) -> Ranges {
        let mut ranges = Ranges::default();
        let (mut gap, mut len) = (0_u16, 0_u16);
        // The ring has at most `RECEIVE_WINDOW` slots, so the sums fit.
        for slot in &self.ring {
            if !matches!(slot, Slot::Missing) {
                len += 1;
            } else if len == 0 {
                gap += 1;
            } else {
                if !ranges.push(gap, len) {
                    return ranges;
                }
                (gap, len) = (1, 0);
            }
        }
        if len > 0 {
            ranges.push(gap, len);
        }
        ranges
    }
}

/// A completely received reply.
#[derive(Debug)]
pub(super) struct Reply {
    pub(super) request: (Epoch, Sequence),
    pub(super) status: ReplyStatus,
    pub(super) payload: Bytes,
}

#[derive(Debug)]
struct Queued {
    payload: Bytes,
    /// Epoch and sequence number of the first fragment, if this is a request.
    request: Option<(Epoch, Sequence)>,
}

#[derive(Debug)]
pub(super) struct Receiver {
    peer: NodeId,
    /// The sender's generation that `epoch` belongs to.
    generation: Generation,
    epoch: Epoch,
    lanes: [Lane; 2],
    /// Bytes in the slots of both lanes.
    buffered_bytes: usize,
    queue: VecDeque<Queued>,
    queue_bytes: usize,
    /// Deadlines of open requests, by the number of their first fragment. All belong to the present epoch.
    open_requests: BTreeMap<Sequence, Instant>,
    open_deadlines: BTreeSet<(Instant, Sequence)>,
    /// Whether the sender was requested to wait for room.
    reported_busy: bool,
    opened_due: bool,
    stale_due: Option<Epoch>,
    replies: VecDeque<Reply>,
    /// Number of the newest loss that the sender reported, and the number to acknowledge.
    last_loss: Generation,
    loss_due: Option<Generation>,
}

/// Whether the next fragment in order can be consumed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fit {
    Yes,
    /// Not before the application has read messages or closed requests.
    Later,
    /// The message is larger than `max_message_size`.
    Never,
}

impl Receiver {
    pub(super) fn new(peer: NodeId) -> Self {
        Self {
            peer,
            generation: Generation::NONE,
            epoch: Epoch::default(),
            lanes: [Lane::default(), Lane::default()],
            buffered_bytes: 0,
            queue: VecDeque::new(),
            queue_bytes: 0,
            open_requests: BTreeMap::new(),
            open_deadlines: BTreeSet::new(),
            reported_busy: false,
            opened_due: false,
            stale_due: None,
            replies: VecDeque::new(),
            last_loss: Generation::NONE,
            loss_due: None,
        }
    }

    /// Records a reported loss. Returns whether it is a new one.
    pub(super) fn on_lost(&mut self, number: Generation) -> bool {
        self.loss_due = Some(number);
        let new = number > self.last_loss;
        self.last_loss = self.last_loss.max(number);
        new
    }

    pub(super) fn on_open(&mut self, rng: &mut Rng, stats: &mut Stats, open: Open) {
        if open.generation < self.generation || open.generation == Generation::NONE {
            stats.drop(DropReason::StaleFrame);
            return;
        }
        if open.generation > self.generation {
            // Messages that were acknowledged stay in the queue. Requests are closed, because the sender has given
            // them up.
            self.generation = open.generation;
            self.epoch = Epoch(rng.u64());
            self.lanes = [Lane::default(), Lane::default()];
            self.buffered_bytes = 0;
            self.open_requests.clear();
            self.open_deadlines.clear();
            self.reported_busy = false;
        }
        self.opened_due = true;
    }

    fn is_current(&self, epoch: Epoch) -> bool {
        self.generation > Generation::NONE && self.epoch == epoch
    }

    pub(super) fn on_fragment(
        &mut self,
        now: Instant,
        limits: &Limits,
        stats: &mut Stats,
        fragment: &Fragment<'_>,
    ) {
        if !self.is_current(fragment.epoch) {
            self.stale_due = Some(fragment.epoch);
            stats.drop(DropReason::StaleFrame);
            return;
        }
        let id = if fragment.kind == kind::RESPONSE {
            LaneId::Unordered
        } else {
            LaneId::Ordered
        };
        let lane = &mut self.lanes[id as usize];
        let Some(index) = fragment.sequence.offset_from(lane.base) else {
            lane.acknowledge_now();
            stats.drop(DropReason::DuplicateMessage);
            return;
        };
        if index >= RECEIVE_WINDOW {
            lane.acknowledge_now();
            stats.drop(DropReason::BeyondWindow);
            return;
        }
        if !matches!(lane.ring.get(index), None | Some(Slot::Missing)) {
            lane.acknowledge_now();
            stats.drop(DropReason::DuplicateMessage);
            return;
        }
        let in_order = index == 0 && lane.ring.is_empty();
        let fit = self.fit(limits, fragment.begin);
        let consumed = fit == Fit::Yes && index == 0;
        if consumed {
            let parts = (fragment.begin, fragment.end, Payload::Borrowed(fragment.payload));
            self.consume(now, stats, id, parts);
            let lane = &mut self.lanes[id as usize];
            lane.ring.pop_front();
            lane.base += 1;
            self.drain(limits, stats, id);
        } else if let Some(begin) = fragment.begin
            && (id, fragment.end, fit) == (LaneId::Unordered, true, Fit::Yes)
        {
            // A reply of a single fragment need not wait for earlier ones.
            let payload = Bytes::copy_from_slice(fragment.payload);
            self.deliver(now, stats, fragment.sequence, begin.head, payload);
            self.store(id, index, Slot::Consumed);
        } else if fit == Fit::Never {
            stats.drop(DropReason::BeyondWindow);
            self.refuse(id, fragment);
            return;
        } else if self.buffered_bytes.saturating_add(fragment.payload.len()) > limits.window_bytes {
            stats.drop(DropReason::BeyondWindow);
        } else {
            self.buffered_bytes += fragment.payload.len();
            let slot = Slot::Buffered {
                begin: fragment.begin,
                end: fragment.end,
                payload: Bytes::copy_from_slice(fragment.payload),
                received_at: now,
            };
            self.store(id, index, slot);
        }
        if fit == Fit::Later && index == 0 {
            stats.busy += 1;
            self.reported_busy = true;
        }
        let lane = &mut self.lanes[id as usize];
        lane.unacknowledged = lane.unacknowledged.saturating_add(1);
        let urgent = !(in_order && consumed && lane.ring.is_empty())
            || lane.unacknowledged >= ACK_EVERY
            || (fragment.kind == kind::DATA && fragment.end);
        if urgent {
            lane.acknowledge_now();
        } else {
            // An earlier deadline stays.
            lane.ack.get_or_insert(AckDue::By(now + ACK_DELAY));
        }
    }

    /// Notifies the sender that a message is too large. The sender gives it up, so that the lane can continue. If the
    /// message is a reply, the request of this node fails.
    fn refuse(&mut self, id: LaneId, fragment: &Fragment<'_>) {
        self.lanes[id as usize].refused = Some(fragment.sequence);
        if let Some(Begin {
            head: Head::Response { epoch, sequence, .. },
            ..
        }) = fragment.begin
        {
            self.replies.push_back(Reply {
                request: (epoch, sequence),
                status: ReplyStatus::Lost,
                payload: Bytes::new(),
            });
        }
    }

    fn store(&mut self, id: LaneId, index: usize, slot: Slot) {
        let ring = &mut self.lanes[id as usize].ring;
        while ring.len() <= index {
            ring.push_back(Slot::Missing);
        }
        ring[index] = slot; // the ring was grown to have this position
    }

    /// Returns whether a fragment can be consumed when its turn comes.
    fn fit(&self, limits: &Limits, begin: Option<Begin>) -> Fit {
        // The first fragment decides for the whole message.
        let Some(begin) = begin else {
            return Fit::Yes;
        };
        let total = usize::try_from(begin.total).unwrap_or(usize::MAX);
        if total > limits.max_message {
            return Fit::Never;
        }
        let queued = self.queue.len() < limits.queue_messages
            && self.queue_bytes.saturating_add(total) <= limits.window_bytes;
        let room = match begin.head {
            Head::Response { .. } => true,
            Head::Request { .. } => queued && self.open_requests.len() < limits.open_requests,
            Head::Data => queued,
        };
        if room { Fit::Yes } else { Fit::Later }
    }

    /// Consumes the fragment at the base of the lane.
    fn consume(
        &mut self,
        received_at: Instant,
        stats: &mut Stats,
        id: LaneId,
        (begin, end, payload): (Option<Begin>, bool, Payload<'_>),
    ) {
        let lane = &mut self.lanes[id as usize];
        let sequence = lane.base;
        if let Some(begin) = begin {
            // If the previous message is incomplete, the sender has given it up.
            lane.assembly = None;
            if end {
                self.deliver(received_at, stats, sequence, begin.head, payload.into_bytes());
                return;
            }
            let total = usize::try_from(begin.total).unwrap_or(usize::MAX);
            let mut bytes = Vec::with_capacity(total.min(RESERVE));
            bytes.extend_from_slice(payload.as_slice());
            lane.assembly = Some(Assembly {
                begin,
                received_at,
                first: sequence,
                bytes,
            });
            return;
        }
        let Some(mut assembly) = lane.assembly.take() else {
            // The rest of a message whose first fragment was lost.
            stats.drop(DropReason::StaleFrame);
            return;
        };
        let total = usize::try_from(assembly.begin.total).unwrap_or(usize::MAX);
        let len = assembly.bytes.len().saturating_add(payload.as_slice().len());
        if len > total || end != (len == total) {
            stats.drop(DropReason::MalformedFrame);
            return;
        }
        // Doubles the capacity, but not beyond the size of the message.
        if assembly.bytes.capacity() < len {
            let additional = assembly.bytes.capacity().min(total - assembly.bytes.len());
            assembly
                .bytes
                .reserve_exact(additional.max(payload.as_slice().len()));
        }
        assembly.bytes.extend_from_slice(payload.as_slice());
        if end {
            let received_at = assembly.received_at;
            let Assembly {
                begin, first, bytes, ..
            } = assembly;
            self.deliver(received_at, stats, first, begin.head, Bytes::from(bytes));
        } else {
            lane.assembly = Some(assembly);
        }
    }

    fn deliver(
        &mut self,
        received_at: Instant,
        stats: &mut Stats,
        first: Sequence,
        head: Head,
        payload: Bytes,
    ) {
        stats.messages_received += 1;
        let request = match head {
            Head::Response {
                epoch,
                sequence,
                status,
            } => {
                self.replies.push_back(Reply {
                    request: (epoch, sequence),
                    status,
                    payload,
                });
                return;
            }
            Head::Request { remaining } => {
                let deadline = received_at + Duration::from_millis(remaining.into());
                self.open_requests.insert(first, deadline);
                self.open_deadlines.insert((deadline, first));
                Some((self.epoch, first))
            }
            Head::Data => None,
        };
        self.queue_bytes += payload.len();
        self.queue.push_back(Queued { payload, request });
    }

    /// Consumes fragments in order, and skips those that the sender gave up.
    fn drain(&mut self, limits: &Limits, stats: &mut Stats, id: LaneId) {
        loop {
            let lane = &mut self.lanes[id as usize];
            match lane.ring.pop_front() {
                None => {
                    if lane.base < lane.skip_to {
                        lane.base = lane.skip_to;
                        lane.assembly = None;
                    }
                    return;
                }
                Some(Slot::Missing) if lane.base < lane.skip_to => lane.assembly = None,
                Some(Slot::Missing) => {
                    // The ring begins with a gap only if it holds a fragment behind it.
                    lane.ring.push_front(Slot::Missing);
                    return;
                }
                Some(Slot::Consumed) => {}
                Some(Slot::Buffered {
                    begin,
                    end,
                    payload,
                    received_at,
                }) => {
                    if self.fit(limits, begin) != Fit::Yes {
                        self.lanes[id as usize].ring.push_front(Slot::Buffered {
                            begin,
                            end,
                            payload,
                            received_at,
                        });
                        self.reported_busy = true;
                        return;
                    }
                    self.buffered_bytes -= payload.len();
                    self.consume(received_at, stats, id, (begin, end, Payload::Owned(payload)));
                }
            }
            self.lanes[id as usize].base += 1;
        }
    }

    pub(super) fn on_skip(&mut self, limits: &Limits, stats: &mut Stats, skip: Skip) {
        if !self.is_current(skip.epoch) {
            self.stale_due = Some(skip.epoch);
            stats.drop(DropReason::StaleFrame);
            return;
        }
        let lane = &mut self.lanes[skip.lane as usize];
        lane.skip_to = lane.skip_to.max(skip.to);
        lane.acknowledge_now();
        self.drain(limits, stats, skip.lane);
    }

    /// Asserts that the counters and indexes match the stored messages, and are within their limits.
    pub(super) fn check_accounts(&self, limits: &Limits) {
        debug_assert_eq!(self.open_requests.len(), self.open_deadlines.len());
        debug_assert!(self.open_requests.len() <= limits.open_requests);
        debug_assert!(self.buffered_bytes <= limits.window_bytes);
        debug_assert!(self.lanes.iter().any(|lane| !lane.ring.is_empty()) || self.buffered_bytes == 0);
    }

    /// Returns the next complete reply.
    pub(super) fn next_reply(&mut self) -> Option<Reply> {
        self.replies.pop_front()
    }

    pub(super) fn has_messages(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Returns the next message for the application. Skips requests that are already closed.
    pub(super) fn poll(&mut self, now: Instant, limits: &Limits, stats: &mut Stats) -> Option<Message> {
        let message = self.pop(now, stats);
        let drained = self.drain_ordered(limits, stats);
        let half_empty =
            self.queue.len() <= limits.queue_messages / 2 && self.queue_bytes <= limits.window_bytes / 2;
        if drained || (self.reported_busy && half_empty && !self.is_busy(limits)) {
            self.lanes[LaneId::Ordered as usize].acknowledge_now();
        }
        message
    }

    fn pop(&mut self, now: Instant, stats: &mut Stats) -> Option<Message> {
        while let Some(Queued { payload, request }) = self.queue.pop_front() {
            self.queue_bytes -= payload.len();
            debug_assert!(!self.queue.is_empty() || self.queue_bytes == 0);
            let Some((epoch, sequence)) = request else {
                return Some(self.message(payload, None, None));
            };
            let deadline = self.open_requests.get(&sequence).copied();
            if let Some(deadline) = deadline.filter(|&deadline| epoch == self.epoch && deadline > now) {
                let reply_to = ReplyTo {
                    peer: self.peer,
                    epoch: epoch.0,
                    sequence: sequence.0,
                };
                return Some(self.message(payload, Some(reply_to), Some(deadline)));
            }
            stats.drop(DropReason::ExpiredRequest);
        }
        None
    }

    const fn message(&self, payload: Bytes, reply_to: Option<ReplyTo>, deadline: Option<Instant>) -> Message {
        Message {
            from: self.peer,
            payload,
            reply_to,
            deadline,
        }
    }

    /// Returns the acknowledged messages of a departed sender. Its requests are dropped, because no process waits for
    /// their replies.
    pub(super) fn into_leftovers(self) -> impl Iterator<Item = Message> {
        let peer = self.peer;
        (self.queue.into_iter())
            .filter(|queued| queued.request.is_none())
            .map(move |queued| Message {
                from: peer,
                payload: queued.payload,
                reply_to: None,
                deadline: None,
            })
    }

    /// Returns the deadline of a request, if it is open.
    pub(super) fn request_deadline(&self, now: Instant, to: &ReplyTo) -> Option<Instant> {
        let deadline = self.open_requests.get(&Sequence(to.sequence)).copied();
        deadline.filter(|&deadline| self.is_current(Epoch(to.epoch)) && deadline > now)
    }

    /// Closes a request. The next fragment in order may have waited for that.
    pub(super) fn close_request(&mut self, limits: &Limits, stats: &mut Stats, sequence: Sequence) {
        let Some(deadline) = self.open_requests.remove(&sequence) else {
            return;
        };
        self.open_deadlines.remove(&(deadline, sequence));
        let drained = self.drain_ordered(limits, stats);
        if drained || (self.reported_busy && !self.is_busy(limits)) {
            self.lanes[LaneId::Ordered as usize].acknowledge_now();
        }
    }

    /// Consumes all fragments that have room now. Returns whether there were any.
    fn drain_ordered(&mut self, limits: &Limits, stats: &mut Stats) -> bool {
        let base = self.lanes[LaneId::Ordered as usize].base;
        self.drain(limits, stats, LaneId::Ordered);
        self.lanes[LaneId::Ordered as usize].base != base
    }

    /// Returns whether the sender has to wait: the queue is full, or has no room for the next message.
    fn is_busy(&self, limits: &Limits) -> bool {
        let room = self.room(limits);
        let blocked = matches!(
            self.lanes[LaneId::Ordered as usize].ring.front(),
            Some(Slot::Buffered { .. })
        );
        blocked || room.messages == 0 || room.bytes == 0
    }

    /// Returns whether something has to be sent at once.
    pub(super) fn is_ready(&self) -> bool {
        self.opened_due
            || self.stale_due.is_some()
            || self.loss_due.is_some()
            || (self.lanes.iter()).any(|lane| lane.ack == Some(AckDue::Now) || lane.refused.is_some())
    }

    pub(super) fn timer(&self) -> Option<Instant> {
        let acks = self.lanes.iter().filter_map(|lane| match lane.ack {
            Some(AckDue::By(at)) => Some(at),
            Some(AckDue::Now) | None => None,
        });
        let expiry = self.open_deadlines.first().map(|&(at, _)| at);
        acks.chain(expiry).min()
    }

    pub(super) fn handle_timeout(&mut self, now: Instant, limits: &Limits, stats: &mut Stats) {
        for lane in &mut self.lanes {
            if let Some(AckDue::By(at)) = lane.ack
                && at <= now
            {
                lane.acknowledge_now();
            }
        }
        while let Some(&(at, sequence)) = self.open_deadlines.first()
            && at <= now
        {
            self.close_request(limits, stats, sequence);
        }
    }

    pub(super) fn count(&self, usage: &mut ChannelUsage) {
        usage.inbox_messages = self.queue.len();
        usage.inbox_bytes = self.queue.iter().map(|queued| queued.payload.len()).sum();
        usage.received_requests = self.open_requests.len();
        for lane in &self.lanes {
            usage.reassembly_fragments += lane.ring.len();
            usage.reassembly_bytes += lane
                .assembly
                .as_ref()
                .map_or(0, |assembly| assembly.bytes.capacity());
            for slot in &lane.ring {
                if let Slot::Buffered { payload, .. } = slot {
                    usage.reassembly_bytes += payload.len();
                }
            }
        }
    }

    #[cfg(test)]
    pub(super) fn stored_bytes(&self) -> usize {
        let assemblies = self.lanes.iter().filter_map(|lane| lane.assembly.as_ref());
        let assembled: usize = assemblies.map(|assembly| assembly.bytes.capacity()).sum();
        self.buffered_bytes + self.queue_bytes + assembled
    }

    #[cfg(test)]
    pub(super) fn stored_items(&self) -> usize {
        let lanes: usize = self.lanes.iter().map(|lane| lane.ring.len()).sum();
        lanes + self.open_requests.len() + self.open_deadlines.len() + self.queue.len() + self.replies.len()
    }
}

/// Payload of a fragment: still in the datagram, or already copied.
enum Payload<'a> {
    Borrowed(&'a [u8]),
    Owned(Bytes),
}

impl Payload<'_> {
    fn as_slice(&self) -> &[u8] {
        match self {
            Self::Borrowed(bytes) => bytes,
            Self::Owned(bytes) => bytes,
        }
    }

    fn into_bytes(self) -> Bytes {
        match self {
            Self::Borrowed(bytes) => Bytes::copy_from_slice(bytes),
            Self::Owned(bytes) => bytes,
        }
    }
}
