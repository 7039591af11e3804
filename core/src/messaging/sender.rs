//! The sending side of a channel. It transmits the messages of all lanes until they are acknowledged or withdrawn, and
//! knows neither topics nor deadlines.

mod contact;
mod lane;
mod loss;
mod outgoing;

use super::Limits;
use super::frame::{Ack, Head, LaneId, NoRoom, Open, Opened, Refused, Skip, write_frame};
use super::numbers::{Epoch, Generation, Ticket};
use crate::base::{DropReason, Instant, Rtt, Stats, earliest};
use crate::log::{debug, trace};
use crate::outbox::BadFrame;
use crate::wire::{FrameWriter, kind};
use alloc::collections::VecDeque;
use alloc::vec::Vec;
use contact::{Contact, MAX_PROBE_INTERVAL};
use lane::Lane;
use loss::Loss;
use outgoing::Messages;
pub(super) use outgoing::Outgoing;

/// Whether the receiver has assigned an epoch to this sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Link {
    Closed,
    /// `sent_at` is the time of the OPEN, unless it was repeated.
    Opening {
        generation: Generation,
        sent_at: Option<Instant>,
    },
    Open {
        generation: Generation,
        epoch: Epoch,
    },
}

/// A result of the channel.
#[derive(Clone, Copy, Debug)]
pub(super) enum Report {
    /// The peer has the whole message.
    Acknowledged(Head),
    /// The message is larger than the peer accepts.
    Refused(Head),
    /// The peer has lost its state for this sender. It may have delivered the messages and requests that were sent, and
    /// will not answer them.
    EpochLost,
}

/// The arrays have one element for each [`LaneId`].
#[derive(Debug)]
pub(super) struct Sender {
    link: Link,
    lanes: [Lane; 3],
    messages: [Messages; 3],
    last_ticket: u64,
    contact: Contact,
    loss: Loss,
    rtt: Rtt,
    reports: VecDeque<Report>,
    /// Buffer for the tickets that one acknowledgement completes. It is reused to avoid allocations.
    completed: Vec<Ticket>,
}

impl Sender {
    pub(super) fn new() -> Self {
        Self {
            link: Link::Closed,
            lanes: LaneId::ALL.map(|_| Lane::new()),
            messages: Default::default(),
            last_ticket: 0,
            contact: Contact::default(),
            loss: Loss::None,
            rtt: Rtt::default(),
            reports: VecDeque::new(),
            completed: Vec::new(),
        }
    }

    /// Queues a message. The caller bounds the number and the size of the messages.
    pub(super) fn push(&mut self, message: Outgoing) -> Ticket {
        let has_data = match message.head {
            Head::Response { status, .. } => status == 0 && message.len() > 0,
            head => head.call().is_some(),
        };
        self.last_ticket += 1;
        let ticket = Ticket {
            has_data,
            number: self.last_ticket,
        };
        self.messages[message.head.lane() as usize].push(ticket, message);
        ticket
    }

    /// Returns whether the last fragment of a message or request has never left. If it is withdrawn now, it never arrives.
    pub(super) fn is_unsent(&self, ticket: Ticket) -> bool {
        self.messages[LaneId::Ordered as usize].is_unsent(ticket)
    }

    /// Gives up a message, unless it is acknowledged.
    pub(super) fn withdraw(&mut self, lane: LaneId, ticket: Ticket) {
        if let Some((_, Some(first))) = self.messages[lane as usize].remove(ticket) {
            self.lanes[lane as usize].abandon(ticket, first);
        }
    }

    /// Removes the next message of a lane as if the peer had acknowledged it. The messages of a node to itself take this way.
    pub(super) fn take_whole(&mut self, lane: LaneId) -> Option<Outgoing> {
        let messages = &mut self.messages[lane as usize];
        let (message, _) = messages.remove(messages.next_fragment()?.0)?;
        self.reports.push_back(Report::Acknowledged(message.head));
        Some(message)
    }

    /// Returns the number of unacknowledged messages in a lane.
    pub(super) fn len(&self, lane: LaneId) -> usize {
        self.messages[lane as usize].len()
    }

    /// Returns the bytes of the unacknowledged messages in a lane.
    pub(super) const fn bytes(&self, lane: LaneId) -> usize {
        self.messages[lane as usize].bytes()
    }

    pub(super) fn next_report(&mut self) -> Option<Report> {
        self.reports.pop_front()
    }

    pub(super) const fn silent_since(&self) -> Option<Instant> {
        self.contact.silent_since()
    }

    /// Returns whether the sender waits for an epoch.
    pub(super) const fn is_opening(&self) -> bool {
        matches!(self.link, Link::Opening { .. })
    }

    /// Schedules a report that a message to the peer was lost.
    pub(super) fn report_loss(&mut self) {
        self.loss = Loss::New;
    }

    pub(super) fn has_unacknowledged_loss(&self) -> bool {
        self.loss != Loss::None
    }

    pub(super) fn on_loss_ack(&mut self, number: Generation) {
        self.loss.on_ack(number);
    }

    const fn current_epoch(&self) -> Option<Epoch> {
        match self.link {
            Link::Open { epoch, .. } => Some(epoch),
            Link::Closed | Link::Opening { .. } => None,
        }
    }

    pub(super) fn on_opened(
        &mut self,
        now: Instant,
        stats: &mut Stats,
        Opened { generation, epoch }: Opened,
    ) {
        match self.link {
            Link::Opening {
                generation: own,
                sent_at,
            } if own == generation => {
                if let Some(sent_at) = sent_at {
                    self.rtt.sample(now - sent_at);
                }
                self.link = Link::Open { generation, epoch };
                self.contact.on_answer(now);
            }
            // Another epoch means that the peer has lost its state, and has created a new state for a late copy of the OPEN.
            Link::Open {
                generation: own,
                epoch: known,
            } if own == generation => {
                if known != epoch {
                    debug!(
                        "messaging",
                        ?known,
                        ?epoch,
                        "the receiver has started another epoch"
                    );
                    self.close();
                }
            }
            _ => stats.drop(DropReason::StaleFrame),
        }
    }

    pub(super) fn on_stale(&mut self, stats: &mut Stats, epoch: Epoch) {
        if self.current_epoch() == Some(epoch) {
            debug!("messaging", ?epoch, "the receiver has lost its epoch");
            self.close();
        } else {
            stats.drop(DropReason::StaleFrame);
        }
    }

    /// Ends the epoch, because the peer has lost its state.
    fn close(&mut self) {
        self.link = Link::Closed;
        self.lanes = LaneId::ALL.map(|_| Lane::new());
        self.messages.iter_mut().for_each(Messages::restart);
        self.contact.probe_early();
        self.reports.push_back(Report::EpochLost);
    }

    /// Gives up a message that is larger than the peer accepts.
    pub(super) fn on_refused(
        &mut self,
        stats: &mut Stats,
        Refused {
            lane,
            epoch,
            sequence,
        }: Refused,
    ) {
        if self.current_epoch() == Some(epoch)
            && let Some(ticket) = self.lanes[lane as usize].ticket(sequence)
            && let Some((message, first)) = self.messages[lane as usize].get(ticket)
            && *first == Some(sequence)
        {
            self.reports.push_back(Report::Refused(message.head));
            self.withdraw(lane, ticket);
        } else {
            stats.drop(DropReason::StaleFrame);
        }
    }

    pub(super) fn on_ack(&mut self, now: Instant, stats: &mut Stats, ack: &Ack) -> Result<(), BadFrame> {
        if self.current_epoch() != Some(ack.epoch) {
            stats.drop(DropReason::StaleFrame);
            return Ok(());
        }
        let sample = self.lanes[ack.lane as usize].on_ack(now, &self.rtt, ack, &mut self.completed)?;
        if let Some(rtt) = sample {
            stats.round_trips.record(rtt);
            self.rtt.sample(rtt);
        }
        let messages = &mut self.messages[ack.lane as usize];
        let completed = self
            .completed
            .drain(..)
            .filter_map(|ticket| messages.remove(ticket));
        self.reports
            .extend(completed.map(|(message, _)| Report::Acknowledged(message.head)));
        // After a long silence, the next retransmission may be seconds away.
        if self
            .silent_since()
            .is_some_and(|since| since + MAX_PROBE_INTERVAL <= now)
        {
            self.lanes.iter_mut().for_each(Lane::retransmit_all);
        }
        self.contact.on_answer(now);
        Ok(())
    }

    /// Sends everything outstanding at once, because a session with the peer is open again.
    pub(super) fn link_up(&mut self) {
        self.lanes.iter_mut().for_each(Lane::retransmit_all);
        self.contact.probe_early();
    }

    /// Records that frames cannot leave for lack of a session. That counts as a transmission without an answer.
    pub(super) fn on_blocked(&mut self, now: Instant) {
        if self.contact.is_probe_due() || self.messages.iter().any(|messages| messages.len() > 0) {
            self.contact.on_probe_sent(now, &self.rtt);
        }
    }

    /// Returns whether `fill` may have something to write.
    pub(super) fn is_ready(&self, limits: &Limits) -> bool {
        let is_lane_ready =
            |&id: &LaneId| self.lanes[id as usize].has_repairs() || self.may_send_new(limits, id);
        self.loss.is_due()
            || self.contact.is_probe_due()
            || match self.link {
                Link::Closed => self.messages.iter().any(|messages| messages.len() > 0),
                Link::Opening { .. } => false,
                Link::Open { .. } => LaneId::ALL.iter().any(is_lane_ready),
            }
    }

    /// Returns whether a new fragment waits, and both the congestion window and the send window have room for it.
    fn may_send_new(&self, limits: &Limits, id: LaneId) -> bool {
        let messages = &self.messages[id as usize];
        let Some((_, message, bytes)) = messages.next_fragment() else {
            return false;
        };
        let (started, started_bytes) = messages.started();
        let may_start = started == 0 || started_bytes + message.len() <= limits.window_bytes;
        let is_allowed = match id {
            // The rest of a started message waits too, so that the message can still be withdrawn.
            LaneId::Ordered if self.silent_since().is_some() => false,
            _ if bytes.start > 0 => true,
            LaneId::Ordered => may_start && started < limits.window_messages,
            LaneId::Unordered | LaneId::Values => may_start,
        };
        is_allowed && self.lanes[id as usize].has_room()
    }

    /// Writes all frames that can be sent now. `generations` is the source of numbers for new OPEN and LOST frames.
    pub(super) fn fill(
        &mut self,
        now: Instant,
        stats: &mut Stats,
        limits: &Limits,
        generations: &mut Generation,
        writer: &mut FrameWriter<'_>,
    ) -> Result<(), NoRoom> {
        self.loss.fill(now, generations, writer)?;
        let Some(epoch) = self.current_epoch() else {
            return self.fill_open(now, limits, generations, writer);
        };
        if self.contact.is_probe_due() {
            let lane = LaneId::Ordered;
            let to = self.lanes[lane as usize].skip_to();
            write_frame(writer, kind::SKIP, &Skip { lane, epoch, to })?;
            self.contact.on_probe_sent(now, &self.rtt);
        }
        // Answers go first, because they end work that was already done. Values go last, because they can be a flood.
        for id in [LaneId::Unordered, LaneId::Ordered, LaneId::Values] {
            self.fill_repairs(now, stats, epoch, id, writer)?;
            while self.may_send_new(limits, id) {
                self.fill_new(now, stats, epoch, id, writer)?;
            }
        }
        Ok(())
    }

    fn fill_open(
        &mut self,
        now: Instant,
        limits: &Limits,
        generations: &mut Generation,
        writer: &mut FrameWriter<'_>,
    ) -> Result<(), NoRoom> {
        if !self.is_ready(limits) {
            return Ok(());
        }
        let (generation, sent_at) = match self.link {
            Link::Opening { generation, .. } => (generation, None),
            Link::Closed | Link::Open { .. } => (generations.advance(), Some(now)),
        };
        write_frame(writer, kind::OPEN, &Open { generation })?;
        self.link = Link::Opening { generation, sent_at };
        self.contact.on_probe_sent(now, &self.rtt);
        Ok(())
    }

    /// Writes the SKIP and the retransmissions of a lane.
    fn fill_repairs(
        &mut self,
        now: Instant,
        stats: &mut Stats,
        epoch: Epoch,
        id: LaneId,
        writer: &mut FrameWriter<'_>,
    ) -> Result<(), NoRoom> {
        let lane = &mut self.lanes[id as usize];
        if let Some(to) = lane.skip_to_send() {
            write_frame(writer, kind::SKIP, &Skip { lane: id, epoch, to })?;
            lane.skip_was_sent(now);
            self.contact.on_sent(now, &self.rtt);
        }
        while let Some((sequence, sent)) = lane.peek_lost() {
            // The fragments of a removed message are never lost, so the message is stored.
            if let Some((message, _)) = self.messages[id as usize].get(sent.ticket) {
                message.write(
                    now,
                    (epoch, sequence),
                    sent.offset..sent.offset + sent.len,
                    writer,
                )?;
            }
            trace!("messaging", "retransmitting a fragment");
            stats.retransmits += 1;
            lane.lost_retransmitted(now, sequence);
            self.contact.on_sent(now, &self.rtt);
        }
        Ok(())
    }

    /// Writes the next new fragment of a lane.
    fn fill_new(
        &mut self,
        now: Instant,
        stats: &mut Stats,
        epoch: Epoch,
        id: LaneId,
        writer: &mut FrameWriter<'_>,
    ) -> Result<(), NoRoom> {
        let (lane, messages) = (&mut self.lanes[id as usize], &mut self.messages[id as usize]);
        if let Some((ticket, message, bytes)) = messages.next_fragment() {
            let sequence = lane.next_sequence();
            message.write(now, (epoch, sequence), bytes.clone(), writer)?;
            stats.messages_sent += u64::from(bytes.start == 0);
            let is_last = messages.on_fragment_sent(ticket, sequence, bytes.end);
            lane.fragment_sent(now, ticket, bytes.start, bytes.len(), is_last);
            self.contact.on_sent(now, &self.rtt);
        }
        Ok(())
    }

    /// Returns the next timeout. `awaits_answers` is whether a call or a stream is open, although no frame may be in flight.
    pub(super) fn timer(&self, awaits_answers: bool) -> Option<Instant> {
        let lanes = self.lanes.iter().filter_map(|lane| lane.timer(&self.rtt)).min();
        let contact = self.contact.timer(self.is_waiting(awaits_answers));
        earliest(lanes, earliest(contact, self.loss.timer()))
    }

    fn is_waiting(&self, awaits_answers: bool) -> bool {
        self.current_epoch().is_some() && (awaits_answers || self.lanes.iter().any(Lane::has_fragments))
    }

    pub(super) fn handle_timeout(&mut self, now: Instant, awaits_answers: bool) {
        self.loss.handle_timeout(now);
        self.contact
            .handle_timeout(now, &self.rtt, self.is_waiting(awaits_answers));
        for lane in &mut self.lanes {
            lane.handle_timeout(now, &mut self.rtt);
        }
    }

    /// Returns the number of messages and requests in flight.
    pub(super) fn started(&self) -> usize {
        self.messages[LaneId::Ordered as usize].started().0
    }

    #[cfg(test)]
    pub(super) fn stored_items(&self) -> usize {
        let fragments: usize = self.lanes.iter().map(Lane::stored_items).sum();
        fragments + self.messages.iter().map(Messages::len).sum::<usize>()
    }
}
