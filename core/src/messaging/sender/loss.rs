//! Reports lost messages to the peer that should have received them.

use crate::base::{Duration, Instant};
use crate::messaging::frame::{Lost, NoRoom, write_frame};
use crate::messaging::numbers::Generation;
use crate::wire::{FrameWriter, kind};

/// Time after which an unacknowledged LOST is sent again.
const RESEND_AFTER: Duration = Duration::from_millis(500);

/// The newest loss that the peer has not acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Loss {
    None,
    /// Not yet sent or numbered.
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

    /// Handles the acknowledgement of a loss.
    pub(super) fn on_ack(&mut self, acknowledged: Generation) {
        if matches!(*self, Self::Reported { number, .. } if number == acknowledged) {
            *self = Self::None;
        }
    }

    /// Writes a report if one is due. A new report takes its number from `numbers`.
    pub(super) fn fill(
        &mut self,
        now: Instant,
        numbers: &mut Generation,
        writer: &mut FrameWriter<'_>,
    ) -> Result<(), NoRoom> {
        let number = match *self {
            Self::New => numbers.advance(),
            Self::Reported {
                number,
                sent_at: None,
            } => number,
            Self::None | Self::Reported { .. } => return Ok(()),
        };

        let lost = Lost {
            acknowledged: false,
            number,
        };
        write_frame(writer, kind::LOST, &lost)?;

        *self = Self::Reported {
            number,
            sent_at: Some(now),
        };
        Ok(())
    }
}
