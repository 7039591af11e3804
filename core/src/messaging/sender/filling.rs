//! Writes the frames of a sender into datagrams.

use super::{EpochCheck, Link, Sender};
use crate::base::{Instant, Stats};
use crate::messaging::Limits;
use crate::messaging::frame::{Head, LaneId, MAX_FRAGMENT, Open, Skip};
use crate::messaging::numbers::{Epoch, Generation};
use crate::messaging::outgoing::{NoRoom, Phase, write_fragment, write_frame};
use crate::wire::{FrameWriter, kind};

impl Sender {
    /// Writes all frames that can be sent now. `generation` is the source of numbers for new OPEN and LOST frames.
    pub(in crate::messaging) fn fill(
        &mut self,
        now: Instant,
        stats: &mut Stats,
        limits: &Limits,
        generation: &mut Generation,
        writer: &mut FrameWriter<'_>,
    ) -> Result<(), NoRoom> {
        self.fill_loss(now, generation, writer)?;
        if self.link == Link::Closed && self.has_messages() {
            self.link = Link::Opening {
                generation: generation.advance(),
                sent_at: None,
                tries: 0,
            };
        }
        match self.link {
            Link::Closed | Link::Opening { sent_at: Some(_), .. } => Ok(()),
            Link::Opening {
                generation,
                sent_at: None,
                tries,
            } => {
                if !self.has_messages() {
                    return Ok(());
                }
                write_frame(writer, kind::OPEN, &Open { generation })?;
                self.link = Link::Opening {
                    generation,
                    sent_at: Some(now),
                    tries: tries.saturating_add(1),
                };
                Ok(())
            }
            Link::Open { epoch, .. } => {
                let mut result = Ok(());
                for lane in LaneId::ALL {
                    if result.is_ok() {
                        result = self.fill_lane(now, stats, limits, epoch, lane, writer);
                    }
                    self.lanes[lane as usize].update_probe(now, &self.rtt);
                }
                result
            }
        }
    }

    fn fill_lane(
        &mut self,
        now: Instant,
        stats: &mut Stats,
        limits: &Limits,
        epoch: Epoch,
        id: LaneId,
        writer: &mut FrameWriter<'_>,
    ) -> Result<(), NoRoom> {
        let lane = &mut self.lanes[id as usize];
        if let Some(to) = lane.skip_to_send() {
            write_frame(writer, kind::SKIP, &Skip { lane: id, epoch, to })?;
            lane.skip_was_sent(now);
        }
        if id == LaneId::Ordered && self.epoch_check == EpochCheck::Due {
            // A repeated SKIP changes nothing, and the peer answers it with ACK or STALE.
            let to = lane.skip_to();
            write_frame(writer, kind::SKIP, &Skip { lane: id, epoch, to })?;
            self.epoch_check = EpochCheck::after(now);
        }
        if lane.probe_due() {
            if let Some((sequence, sent)) = lane.peek_oldest(|ticket| self.outgoing.contains_key(&ticket)) {
                write_fragment(&self.outgoing, now, epoch, sequence, &sent, writer)?;
                stats.retransmits += 1;
                lane.fragment_retransmitted(now, sequence);
            } else if lane.has_fragments() {
                // Only fragments of messages that were given up are left, and these cannot be sent again. So SKIP is
                // the probe.
                let to = lane.skip_to();
                write_frame(writer, kind::SKIP, &Skip { lane: id, epoch, to })?;
            } else {
                // Nothing is in flight, so the next message is the probe, even if the peer has reported no room.
                self.send_new(now, stats, limits, epoch, id, true, writer)?;
            }
            self.lanes[id as usize].probe_sent();
        }
        let lane = &mut self.lanes[id as usize];
        while let Some((sequence, sent)) = lane.peek_lost() {
            write_fragment(&self.outgoing, now, epoch, sequence, &sent, writer)?;
            stats.retransmits += 1;
            lane.lost_retransmitted(now, sequence);
        }
        while self.send_new(now, stats, limits, epoch, id, false, writer)? {}
        Ok(())
    }

    /// Writes the next new fragment. Returns `false` if there is none, or if the send window, the congestion window or
    /// the peer has no room.
    #[expect(
        clippy::too_many_arguments,
        reason = "all of them differ in type; a struct would only rename them"
    )]
    fn send_new(
        &mut self,
        now: Instant,
        stats: &mut Stats,
        limits: &Limits,
        epoch: Epoch,
        id: LaneId,
        probe: bool,
        writer: &mut FrameWriter<'_>,
    ) -> Result<bool, NoRoom> {
        let lane = &mut self.lanes[id as usize];
        if !probe && !lane.has_room() {
            return Ok(false);
        }
        let ticket = lane.next_message(|ticket| self.outgoing.contains_key(&ticket));
        let Some((ticket, message)) =
            ticket.and_then(|ticket| Some((ticket, self.outgoing.get_mut(&ticket)?)))
        else {
            return Ok(false);
        };
        let (offset, len) = (message.sent_bytes(), message.payload.len());
        let begins = message.phase == Phase::Waiting;
        // Replies are bounded when they are queued.
        if begins && !probe && id == LaneId::Ordered && !lane.may_start(limits, len) {
            return Ok(false);
        }
        let sequence = lane.next_sequence();
        let sent_len = (len - offset).min(MAX_FRAGMENT);
        let last = offset + sent_len == len;
        message.write(now, epoch, sequence, (offset, sent_len), last, writer)?;
        if begins {
            lane.start_message(len);
            if matches!(message.head, Head::Request { .. }) {
                self.open_requests.insert(sequence, ticket);
            }
            stats.messages_sent += 1;
        }
        message.phase = Phase::Started {
            first: message.first().unwrap_or(sequence),
            offset: offset + sent_len,
            all_sent: last,
        };
        lane.fragment_sent(now, ticket, offset, sent_len, last);
        Ok(true)
    }
}
