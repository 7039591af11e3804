//! Reports lost messages to the peer that should have received them.

use super::Sender;
use crate::base::{Duration, Instant};
use crate::messaging::frame::{LaneId, Lost};
use crate::messaging::numbers::Generation;
use crate::messaging::outgoing::{NoRoom, Outgoing, Phase, write_frame};
use crate::wire::{FrameWriter, kind};

/// Time after which an unacknowledged LOST is sent again.
const RESEND_AFTER: Duration = Duration::from_millis(500);

/// The newest loss that the peer has not acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Loss {
    None,
    /// Not sent yet, and without a number.
    New,
    /// Last sent at `sent_at` with this number. `None` means that it has to be sent again.
    Reported {
        number: Generation,
        sent_at: Option<Instant>,
    },
}

impl Loss {
    pub(super) const fn is_due(self) -> bool {
        matches!(self, Self::New | Self::Reported { sent_at: None, .. })
    }

    pub(super) fn timer(self) -> Option<Instant> {
        match self {
            Self::Reported { sent_at, .. } => sent_at.map(|at| at + RESEND_AFTER),
            Self::None | Self::New => None,
        }
    }

    pub(super) fn handle_timeout(&mut self, now: Instant) {
        if self.timer().is_some_and(|at| at <= now)
            && let Self::Reported { sent_at, .. } = self
        {
            *sent_at = None;
        }
    }
}

impl Sender {
    /// Schedules a report that a message to the peer was lost.
    pub(in crate::messaging) fn report_loss(&mut self) {
        self.loss = Loss::New;
    }

    /// Schedules such a report for a message that was given up, unless the peer has received it. Replies need none:
    /// without a reply, the request of the caller fails.
    pub(super) fn report_loss_of(&mut self, message: &Outgoing) {
        let arrived = matches!(message.phase, Phase::AwaitingReply { .. });
        if message.head.lane() == LaneId::Ordered && !arrived {
            self.report_loss();
        }
    }

    /// Returns whether a loss is not acknowledged yet.
    pub(in crate::messaging) fn has_unacknowledged_loss(&self) -> bool {
        self.loss != Loss::None
    }

    /// Handles the acknowledgement of a loss.
    pub(in crate::messaging) fn on_loss_ack(&mut self, acknowledged: Generation) {
        if matches!(self.loss, Loss::Reported { number, .. } if number == acknowledged) {
            self.loss = Loss::None;
        }
    }

    /// Writes a report that is due. `numbers` is the source of the number for a new one.
    pub(super) fn fill_loss(
        &mut self,
        now: Instant,
        numbers: &mut Generation,
        writer: &mut FrameWriter<'_>,
    ) -> Result<(), NoRoom> {
        if !self.loss.is_due() {
            return Ok(());
        }
        let number = match self.loss {
            Loss::Reported { number, .. } => number,
            Loss::None | Loss::New => numbers.advance(),
        };
        let lost = Lost {
            acknowledged: false,
            number,
        };
        write_frame(writer, kind::LOST, &lost)?;
        let sent_at = Some(now);
        self.loss = Loss::Reported { number, sent_at };
        Ok(())
    }
}
