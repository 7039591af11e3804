//! The sending side of a channel: messages from their submission to their outcome.

mod epoch_check;
mod filling;
mod loss;

use super::Limits;
use super::broadcasts::{Broadcasts, Outcome, Owner};
use super::frame::{Ack, Head, LaneId, Opened, Refused, ReplyStatus};
use super::lane::Lane;
use super::numbers::{Epoch, Generation, Sequence, Ticket};
use super::outgoing::{Outgoing, Phase};
use super::usage::ChannelUsage;
use crate::base::{DeliveryError, DropReason, Instant, NodeId, Rtt, Stats};
use crate::outbox::{BadFrame, Context};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use bytes::Bytes;
use epoch_check::EpochCheck;
use loss::Loss;

/// Whether the receiver has assigned an epoch to this sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Link {
    Closed,
    Opening {
        generation: Generation,
        sent_at: Option<Instant>,
        tries: u32,
    },
    Open {
        generation: Generation,
        epoch: Epoch,
    },
}

#[derive(Debug)]
pub(super) struct Sender {
    peer: NodeId,
    link: Link,
    lanes: [Lane; 2],
    outgoing: BTreeMap<Ticket, Outgoing>,
    next_ticket: Ticket,
    deadlines: BTreeSet<(Instant, Ticket)>,
    /// Unanswered requests that were started in this epoch: number of the first fragment, and ticket.
    open_requests: BTreeMap<Sequence, Ticket>,
    epoch_check: EpochCheck,
    /// Number of unacknowledged replies that only report the loss of the real one.
    lost_replies: usize,
    loss: Loss,
    rtt: Rtt,
    /// Buffer for the tickets that one acknowledgement completes. It is reused to avoid allocations.
    completed: Vec<Ticket>,
}

impl Sender {
    pub(super) fn new(peer: NodeId) -> Self {
        Self {
            peer,
            link: Link::Closed,
            lanes: [Lane::new(), Lane::new()],
            outgoing: BTreeMap::new(),
            next_ticket: Ticket(0),
            deadlines: BTreeSet::new(),
            open_requests: BTreeMap::new(),
            epoch_check: EpochCheck::None,
            lost_replies: 0,
            loss: Loss::None,
            rtt: Rtt::default(),
            completed: Vec::new(),
        }
    }

    fn lane(&mut self, lane: LaneId) -> &mut Lane {
        &mut self.lanes[lane as usize] // one element for each variant
    }

    fn current_epoch(&self) -> Option<Epoch> {
        match self.link {
            Link::Open { epoch, .. } => Some(epoch),
            Link::Closed | Link::Opening { .. } => None,
        }
    }

    /// Returns whether a message or request of this size may be queued.
    pub(super) fn has_room(&self, limits: &Limits, is_request: bool, len: usize) -> bool {
        let lane = &self.lanes[LaneId::Ordered as usize];
        let unanswered = self.open_requests.len() + lane.waiting().messages;
        lane.waiting().messages < limits.send_queue
            && lane.waiting().bytes.saturating_add(len) <= limits.send_queue_bytes
            && (!is_request || unanswered < limits.open_requests)
    }

    /// Queues a message or request.
    pub(super) fn submit(&mut self, now: Instant, owner: Owner, payload: Bytes, deadline: Instant) {
        let head = match owner {
            Owner::Send(_) => Head::Data,
            // The remaining time is set when the request is sent.
            Owner::Request(_) => Head::Request { remaining: 0 },
        };
        self.enqueue(Some(owner), head, payload, deadline);
        // The peer may have no room, and the report that it has room again may be lost.
        self.lanes[LaneId::Ordered as usize].update_probe(now, &self.rtt);
    }

    /// Returns the number of replies that the peer has not acknowledged.
    pub(super) fn replies_in_flight(&self) -> usize {
        let lane = &self.lanes[LaneId::Unordered as usize];
        lane.waiting().messages + lane.started().messages - self.lost_replies
    }

    pub(super) fn has_room_for_reply(&self, limits: &Limits, size: usize) -> bool {
        let lane = &self.lanes[LaneId::Unordered as usize];
        let bytes = lane.waiting().bytes + lane.started().bytes;
        self.replies_in_flight() < limits.reply_messages && bytes.saturating_add(size) <= limits.reply_bytes
    }

    /// Queues a reply. Returns `false` if there is no room for it. The caller then receives a notice that the reply
    /// is lost, unless too many notices are unacknowledged as well.
    pub(super) fn submit_reply(
        &mut self,
        limits: &Limits,
        stats: &mut Stats,
        request: (Epoch, Sequence),
        payload: Bytes,
        deadline: Instant,
    ) -> bool {
        let (epoch, sequence) = request;
        let fits = self.has_room_for_reply(limits, payload.len());
        let status = if fits { ReplyStatus::Ok } else { ReplyStatus::Lost };
        if !fits {
            if self.lost_replies >= limits.open_requests {
                stats.drop(DropReason::ReplyDropped);
                return false;
            }
            self.lost_replies += 1;
        }
        let head = Head::Response {
            epoch,
            sequence,
            status,
        };
        self.enqueue(None, head, if fits { payload } else { Bytes::new() }, deadline);
        fits
    }

    fn enqueue(&mut self, owner: Option<Owner>, head: Head, payload: Bytes, deadline: Instant) {
        let ticket = self.next_ticket;
        self.next_ticket.0 += 1;
        self.lane(head.lane()).enqueue(ticket, payload.len());
        self.deadlines.insert((deadline, ticket));
        let message = Outgoing {
            owner,
            head,
            payload,
            deadline,
            phase: Phase::Waiting,
        };
        self.outgoing.insert(ticket, message);
    }

    /// Removes a message from everything but the fragments of its lane.
    fn remove(&mut self, ticket: Ticket) -> Option<Outgoing> {
        let message = self.outgoing.remove(&ticket)?;
        self.deadlines.remove(&(message.deadline, ticket));
        let lane = &mut self.lanes[message.head.lane() as usize];
        match message.phase {
            Phase::Waiting => {
                lane.remove_waiting(message.payload.len(), |other| self.outgoing.contains_key(&other))
            }
            Phase::Started { first, .. } => {
                lane.end_message(message.payload.len());
                self.close_request(first, ticket);
            }
            Phase::AwaitingReply { first } => self.close_request(first, ticket),
        }
        if matches!(
            message.head,
            Head::Response {
                status: ReplyStatus::Lost,
                ..
            }
        ) {
            self.lost_replies -= 1;
        }
        if self.open_requests.is_empty() {
            self.epoch_check = EpochCheck::None;
        }
        Some(message)
    }

    fn close_request(&mut self, first: Sequence, ticket: Ticket) {
        if self.open_requests.get(&first) == Some(&ticket) {
            self.open_requests.remove(&first);
        }
    }

    /// Cancels the message of a command. If its transmission has begun, it continues, but its outcome is not
    /// reported.
    pub(super) fn cancel(&mut self, owner: Owner) {
        let tickets: Vec<Ticket> = (self.outgoing.iter())
            .filter(|(_, message)| message.owner == Some(owner))
            .map(|(&ticket, _)| ticket)
            .collect();
        for ticket in tickets {
            let Some(message) = self.outgoing.get_mut(&ticket) else {
                continue;
            };
            message.owner = None;
            if let Phase::Started { first, .. } = message.phase {
                self.close_request(first, ticket);
            } else if let Some(message) = self.remove(ticket)
                && message.head == Head::Data
            {
                // The application no longer waits for the message, but the peer misses it.
                self.report_loss();
            }
        }
    }

    /// Gives up all messages and requests, and with `replies` also all replies.
    pub(super) fn close(
        &mut self,
        cx: &mut Context<'_>,
        broadcasts: &mut Broadcasts,
        error: DeliveryError,
        replies: bool,
    ) {
        let tickets: Vec<Ticket> = (self.outgoing.iter())
            .filter(|(_, message)| replies || message.head.lane() == LaneId::Ordered)
            .map(|(&ticket, _)| ticket)
            .collect();
        for ticket in tickets {
            self.abandon(cx, broadcasts, ticket, error);
        }
    }

    fn abandon(
        &mut self,
        cx: &mut Context<'_>,
        broadcasts: &mut Broadcasts,
        ticket: Ticket,
        error: DeliveryError,
    ) {
        let Some(message) = self.remove(ticket) else {
            return;
        };
        if let Phase::Started { first, .. } = message.phase {
            self.lane(message.head.lane()).abandon(ticket, first);
        }
        self.report_loss_of(&message);
        if let Some(owner) = message.owner {
            broadcasts.finish(cx.events, owner, self.peer, Outcome::Failed(error));
        }
    }

    pub(super) fn on_opened(&mut self, cx: &mut Context<'_>, broadcasts: &mut Broadcasts, opened: Opened) {
        match self.link {
            Link::Opening {
                generation,
                sent_at,
                tries,
            } if generation == opened.generation => {
                if tries == 1
                    && let Some(sent_at) = sent_at
                {
                    self.rtt.sample(cx.now - sent_at);
                }
                self.link = Link::Open {
                    generation,
                    epoch: opened.epoch,
                };
            }
            // Another epoch means that the peer has lost its state, and has created a new one for a late copy of our
            // OPEN.
            Link::Open { generation, epoch } if generation == opened.generation => {
                if epoch != opened.epoch {
                    self.reopen(cx, broadcasts);
                }
            }
            _ => cx.stats.drop(DropReason::StaleFrame),
        }
    }

    pub(super) fn on_stale(&mut self, cx: &mut Context<'_>, broadcasts: &mut Broadcasts, epoch: Epoch) {
        if self.current_epoch() == Some(epoch) {
            self.reopen(cx, broadcasts);
        } else {
            cx.stats.drop(DropReason::StaleFrame);
        }
    }

    /// Gives up a message that is larger than the peer accepts.
    pub(super) fn on_refused(&mut self, cx: &mut Context<'_>, broadcasts: &mut Broadcasts, refused: Refused) {
        let current = self.current_epoch() == Some(refused.epoch);
        let ticket = self.lane(refused.lane).ticket(refused.sequence);
        match ticket.and_then(|ticket| Some((ticket, self.outgoing.get(&ticket)?.phase))) {
            Some((ticket, Phase::Started { first, .. })) if current && first == refused.sequence => {
                self.abandon(cx, broadcasts, ticket, DeliveryError::TooLarge);
            }
            _ => cx.stats.drop(DropReason::StaleFrame),
        }
    }

    /// Closes the channel, because the peer has lost its state for this epoch. Messages that were not sent completely
    /// cannot have been delivered, so they are sent again. Replies are sent again as well, because the caller
    /// recognises duplicates. All others have an unknown outcome.
    fn reopen(&mut self, cx: &mut Context<'_>, broadcasts: &mut Broadcasts) {
        let tickets: Vec<Ticket> = (self.outgoing.iter())
            .filter(|(_, message)| message.phase != Phase::Waiting)
            .map(|(&ticket, _)| ticket)
            .collect();
        for lane in &mut self.lanes {
            lane.restart();
        }
        self.open_requests.clear();
        self.epoch_check = EpochCheck::None;
        self.link = Link::Closed;
        // Tickets rise in the order of submission, so the newest message goes to the front first.
        for &ticket in tickets.iter().rev() {
            let Some(message) = self.outgoing.get_mut(&ticket) else {
                continue;
            };
            let resend = match message.phase {
                Phase::Started { all_sent, .. } => {
                    message.head.lane() == LaneId::Unordered || (!all_sent && message.owner.is_some())
                }
                Phase::Waiting | Phase::AwaitingReply { .. } => false,
            };
            if resend {
                message.phase = Phase::Waiting;
                self.lanes[message.head.lane() as usize].requeue(ticket, message.payload.len());
            }
        }
        for ticket in tickets {
            // Messages that are sent again are `Waiting` now. For the others, `restart` has already reset the
            // counters.
            let Some(message) = self.outgoing.get(&ticket) else {
                continue;
            };
            if message.phase == Phase::Waiting {
                continue;
            }
            self.deadlines.remove(&(message.deadline, ticket));
            let Some(message) = self.outgoing.remove(&ticket) else {
                continue;
            };
            self.report_loss_of(&message);
            if let Some(owner) = message.owner {
                let unknown = Outcome::Failed(DeliveryError::OutcomeUnknown);
                broadcasts.finish(cx.events, owner, self.peer, unknown);
            }
        }
    }

    pub(super) fn on_ack(
        &mut self,
        cx: &mut Context<'_>,
        broadcasts: &mut Broadcasts,
        ack: &Ack,
    ) -> Result<(), BadFrame> {
        if self.current_epoch() != Some(ack.epoch) {
            cx.stats.drop(DropReason::StaleFrame);
            return Ok(());
        }
        let mut completed = core::mem::take(&mut self.completed);
        let lane = &mut self.lanes[ack.lane as usize]; // one element for each variant
        let result = lane.on_ack(cx.now, &self.rtt, ack, &mut completed);
        for ticket in completed.drain(..) {
            self.complete(cx, broadcasts, ticket);
        }
        self.completed = completed;
        if let Some(rtt) = result? {
            cx.stats.round_trips.record(rtt);
            self.rtt.sample(rtt);
        }
        self.lanes[ack.lane as usize].update_probe(cx.now, &self.rtt);
        Ok(())
    }

    /// Handles a completely acknowledged message: it is in the peer's queue.
    fn complete(&mut self, cx: &mut Context<'_>, broadcasts: &mut Broadcasts, ticket: Ticket) {
        let Some(message) = self.outgoing.get_mut(&ticket) else {
            return;
        };
        if let (Some(Owner::Request(_)), Phase::Started { first, .. }) = (message.owner, message.phase) {
            message.phase = Phase::AwaitingReply { first };
            let payload = core::mem::take(&mut message.payload);
            self.lane(LaneId::Ordered).end_message(payload.len());
            self.epoch_check = EpochCheck::after(cx.now);
            return;
        }
        if let Some(message) = self.remove(ticket)
            && let Some(owner) = message.owner
        {
            broadcasts.finish(cx.events, owner, self.peer, Outcome::Delivered);
        }
    }

    /// Handles the reply to a request of this node.
    pub(super) fn on_reply(
        &mut self,
        cx: &mut Context<'_>,
        broadcasts: &mut Broadcasts,
        request: (Epoch, Sequence),
        status: ReplyStatus,
        payload: Bytes,
    ) {
        let (epoch, sequence) = request;
        let ticket = if self.current_epoch() == Some(epoch) {
            self.open_requests.remove(&sequence)
        } else {
            None
        };
        let Some((ticket, message)) = ticket.and_then(|t| Some((t, self.outgoing.get_mut(&t)?))) else {
            // The request was cancelled, has timed out, or belongs to an earlier epoch.
            cx.stats.drop(DropReason::StaleFrame);
            return;
        };
        let owner = message.owner.take();
        if matches!(message.phase, Phase::AwaitingReply { .. }) {
            self.remove(ticket);
        }
        if let Some(owner) = owner {
            let outcome = match status {
                ReplyStatus::Ok => Outcome::Replied(payload),
                ReplyStatus::Lost => Outcome::Failed(DeliveryError::ReplyLost),
            };
            broadcasts.finish(cx.events, owner, self.peer, outcome);
        }
    }

    /// Sends everything outstanding at once, because the peer is reachable again.
    pub(super) fn link_up(&mut self) {
        match &mut self.link {
            Link::Closed => {}
            Link::Opening { sent_at, tries, .. } => {
                *sent_at = None;
                *tries = 0;
            }
            Link::Open { .. } => {
                for lane in &mut self.lanes {
                    lane.retransmit_all();
                }
            }
        }
    }

    /// Asserts that the counters and indexes agree with the stored messages.
    pub(super) fn check_accounts(&self) {
        debug_assert_eq!(self.deadlines.len(), self.outgoing.len());
        let [ordered, replies] =
            (self.lanes.each_ref()).map(|lane| lane.waiting().messages + lane.started().messages);
        debug_assert!(self.lost_replies <= replies);
        // All other messages are requests that wait for their reply.
        debug_assert!(
            (ordered + replies..=ordered + replies + self.open_requests.len()).contains(&self.outgoing.len())
        );
        debug_assert!(self.open_requests.len() <= self.outgoing.len());
        debug_assert!(self.outgoing.len() == ordered + replies || self.epoch_check != EpochCheck::None);
    }

    fn has_messages(&self) -> bool {
        self.lanes
            .iter()
            .any(|lane| lane.waiting().messages + lane.started().messages > 0)
    }

    /// Returns whether `fill` may have something to write.
    pub(super) fn is_ready(&self) -> bool {
        if self.loss.is_due() {
            return true;
        }
        match self.link {
            Link::Closed | Link::Opening { sent_at: None, .. } => self.has_messages(),
            Link::Opening { sent_at: Some(_), .. } => false,
            Link::Open { .. } => self.epoch_check == EpochCheck::Due || self.lanes.iter().any(Lane::is_ready),
        }
    }

    pub(super) fn timer(&self) -> Option<Instant> {
        let deadline = self.deadlines.first().map(|&(at, _)| at);
        let link = match self.link {
            Link::Closed => None,
            Link::Opening { sent_at, tries, .. } => sent_at
                .filter(|_| self.has_messages())
                .map(|at| at + self.rtt.timeout(tries.saturating_sub(1))),
            Link::Open { .. } => {
                let timers = self.lanes.iter().filter_map(|lane| lane.timer(&self.rtt));
                timers.chain(self.epoch_check.timer()).min()
            }
        };
        [deadline, link, self.loss.timer()].into_iter().flatten().min()
    }

    pub(super) fn handle_timeout(&mut self, cx: &mut Context<'_>, broadcasts: &mut Broadcasts) {
        while let Some(&(at, ticket)) = self.deadlines.first() {
            if at > cx.now {
                break;
            }
            self.abandon(cx, broadcasts, ticket, DeliveryError::Timeout);
        }
        self.loss.handle_timeout(cx.now);
        self.epoch_check.handle_timeout(cx.now);
        match &mut self.link {
            Link::Closed => {}
            Link::Opening { sent_at, tries, .. } => {
                let timeout = self.rtt.timeout(tries.saturating_sub(1));
                if sent_at.is_some_and(|at| at + timeout <= cx.now) {
                    *sent_at = None;
                }
            }
            Link::Open { .. } => {
                for lane in &mut self.lanes {
                    lane.handle_timeout(cx.now, &mut self.rtt);
                    lane.update_probe(cx.now, &self.rtt);
                }
            }
        }
    }

    pub(super) fn count(&self, usage: &mut ChannelUsage) {
        usage.open_requests = self.open_requests.len();
        for message in self.outgoing.values() {
            match (message.head.lane(), message.phase) {
                (LaneId::Unordered, _) => {
                    usage.replies += 1;
                    usage.reply_bytes += message.payload.len();
                }
                (LaneId::Ordered, Phase::Waiting) => {
                    usage.waiting += 1;
                    usage.waiting_bytes += message.payload.len();
                }
                (LaneId::Ordered, Phase::Started { .. }) => usage.under_way += 1,
                (LaneId::Ordered, Phase::AwaitingReply { .. }) => {}
            }
        }
    }

    #[cfg(test)]
    pub(super) fn stored_items(&self) -> usize {
        let lanes: usize = self.lanes.iter().map(Lane::stored_items).sum();
        lanes + self.outgoing.len() + self.deadlines.len() + self.open_requests.len()
    }
}
