//! Reports to the sender: the fragments that have arrived, and the free room in the queue.

use super::Receiver;
use crate::messaging::Limits;
use crate::messaging::frame::{Ack, LaneId, Lost, Opened, Refused, Room, Stale};
use crate::messaging::outgoing::{NoRoom, write_frame};
use crate::wire::{FrameWriter, kind};

impl Receiver {
    pub(super) fn room(&self, limits: &Limits) -> Room {
        let messages = limits.queue_messages.saturating_sub(self.queue.len());
        Room {
            busy: false,
            messages: u16::try_from(messages).unwrap_or(u16::MAX),
            bytes: u32::try_from(limits.window_bytes.saturating_sub(self.queue_bytes)).unwrap_or(u32::MAX),
        }
    }

    /// Writes all reports to the sender, including delayed acknowledgements.
    pub(in crate::messaging) fn fill(
        &mut self,
        limits: &Limits,
        writer: &mut FrameWriter<'_>,
    ) -> Result<(), NoRoom> {
        for lane in LaneId::ALL {
            self.fill_ack(limits, lane, writer)?;
            if let Some(sequence) = self.lanes[lane as usize].refused {
                let refused = Refused {
                    lane,
                    epoch: self.epoch,
                    sequence,
                };
                write_frame(writer, kind::REFUSED, &refused)?;
                self.lanes[lane as usize].refused = None;
            }
        }
        if self.opened_due {
            let opened = Opened {
                generation: self.generation,
                epoch: self.epoch,
            };
            write_frame(writer, kind::OPENED, &opened)?;
            self.opened_due = false;
        }
        if let Some(epoch) = self.stale_due {
            write_frame(writer, kind::STALE, &Stale { epoch })?;
            self.stale_due = None;
        }
        if let Some(number) = self.loss_due {
            let ack = Lost {
                acknowledged: true,
                number,
            };
            write_frame(writer, kind::LOST, &ack)?;
            self.loss_due = None;
        }
        Ok(())
    }

    fn fill_ack(&mut self, limits: &Limits, id: LaneId, writer: &mut FrameWriter<'_>) -> Result<(), NoRoom> {
        let lane = &self.lanes[id as usize];
        if lane.ack.is_none() {
            return Ok(());
        }
        let mut room = Room::UNLIMITED;
        if id == LaneId::Ordered {
            room = self.room(limits);
            // A sender that has to wait continues only when half of the queue is free. Otherwise it would stop and
            // start with every message.
            let half_full =
                self.queue.len() > limits.queue_messages / 2 || self.queue_bytes > limits.window_bytes / 2;
            room.busy = self.is_busy(limits) || (self.reported_busy && half_full);
        }
        let ack = Ack {
            lane: id,
            epoch: self.epoch,
            cumulative: lane.base,
            room,
            ranges: lane.ranges(),
        };
        write_frame(writer, kind::ACK, &ack)?;
        if id == LaneId::Ordered {
            self.reported_busy = room.busy;
        }
        let lane = &mut self.lanes[id as usize];
        lane.ack = None;
        lane.unacknowledged = 0;
        Ok(())
    }
}
