//! Reports lost messages to the peer that should have received them.
//!
//! A report can make the peer reload all of its state, so reports are spaced out. One always follows the last
//! loss.

use crate::base::{Duration, Instant};
use crate::messaging::frame::{Lost, NoRoom, write_frame};
use crate::messaging::numbers::Generation;
use crate::wire::{FrameWriter, kind};
use alloc::collections::VecDeque;
use bytes::Bytes;

/// Time after which an unacknowledged LOST is sent again.
const RESEND_AFTER: Duration = Duration::from_millis(500);
/// Minimum time between two reports.
const SPACING: Duration = Duration::from_secs(1);
/// Maximum number of waiting reports that name a topic. Any further loss is reported without its topic.
const MAX_TOPICS: usize = 256;

/// One or more lost messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::messaging) struct Loss {
    pub(in crate::messaging) topic: Option<Bytes>,
}

/// The report that is being sent until the peer acknowledges it.
#[derive(Debug)]
struct Report {
    loss: Loss,
    /// `None` until its first transmission.
    number: Option<Generation>,
    /// `None` while it has to be sent.
    sent_at: Option<Instant>,
}

/// The losses that the peer has not acknowledged.
#[derive(Debug, Default)]
pub(super) struct Losses {
    current: Option<Report>,
    /// The losses that wait for their turn, without duplicates.
    waiting: VecDeque<Loss>,
    /// The earliest time for the next report.
    next_at: Instant,
    /// Whether the latest report named a topic.
    had_topic: bool,
}

impl Losses {
    pub(super) fn add(&mut self, now: Instant, topic: Option<Bytes>) {
        let loss = Loss {
            topic: topic.filter(|_| self.waiting.len() < MAX_TOPICS),
        };

        // A report covers all losses up to its first transmission.
        let unsent = self.current.as_ref().filter(|report| report.number.is_none());
        let is_covered = unsent.is_some_and(|report| report.loss == loss) || self.waiting.contains(&loss);
        if !is_covered {
            self.waiting.push_back(loss);
            self.begin_next(now);
        }
    }

    fn begin_next(&mut self, now: Instant) {
        if self.current.is_some() || now < self.next_at {
            return;
        }

        // The report without a topic is the first news of any loss, so it gets every other turn.
        let mut position = 0;
        if self.had_topic {
            position = self
                .waiting
                .iter()
                .position(|loss| loss.topic.is_none())
                .unwrap_or(0);
        }
        let Some(loss) = self.waiting.remove(position) else {
            return;
        };

        self.had_topic = loss.topic.is_some();
        self.current = Some(Report {
            loss,
            number: None,
            sent_at: None,
        });
    }

    pub(super) fn is_empty(&self) -> bool {
        self.current.is_none() && self.waiting.is_empty()
    }

    pub(super) fn is_due(&self) -> bool {
        self.current
            .as_ref()
            .is_some_and(|report| report.sent_at.is_none())
    }

    pub(super) fn timer(&self) -> Option<Instant> {
        match &self.current {
            Some(report) => report.sent_at.map(|at| at + RESEND_AFTER),
            None if self.waiting.is_empty() => None,
            None => Some(self.next_at),
        }
    }

    pub(super) fn handle_timeout(&mut self, now: Instant) {
        if let Some(report) = &mut self.current {
            report.sent_at.take_if(|sent_at| *sent_at + RESEND_AFTER <= now);
        }
        self.begin_next(now);
    }

    /// Handles the acknowledgement of a report.
    pub(super) fn on_ack(&mut self, now: Instant, number: Generation) {
        self.current.take_if(|report| report.number == Some(number));
        self.begin_next(now);
    }

    /// Removes the report that is due, as if it had been sent and acknowledged.
    pub(super) fn take_due(&mut self, now: Instant) -> Option<Loss> {
        let report = self.current.take()?;
        self.next_at = now + SPACING;
        Some(report.loss)
    }

    /// Writes a report if one is due. A new report takes its number from `numbers`.
    pub(super) fn fill(
        &mut self,
        now: Instant,
        numbers: &mut Generation,
        writer: &mut FrameWriter<'_>,
    ) -> Result<(), NoRoom> {
        let Some(report) = self.current.as_mut().filter(|report| report.sent_at.is_none()) else {
            return Ok(());
        };

        let lost = Lost {
            acknowledged: false,
            number: report.number.unwrap_or_else(|| numbers.advance()),
            topic: report.loss.topic.clone(),
        };
        write_frame(writer, kind::LOST, &lost)?;

        if report.number.is_none() {
            self.next_at = now + SPACING;
        }
        report.number = Some(lost.number);
        report.sent_at = Some(now);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::format;
    use alloc::vec::Vec;

    /// Sends and acknowledges all reports as early as possible. Returns their seconds and topics.
    fn drain(losses: &mut Losses, mut now: Instant) -> Vec<(u64, Option<Bytes>)> {
        let mut reports = Vec::new();
        loop {
            if let Some(loss) = losses.take_due(now) {
                reports.push(((now - Instant::ZERO).as_secs(), loss.topic));
            }
            let Some(at) = losses.timer() else {
                return reports;
            };
            now = at;
            losses.handle_timeout(now);
        }
    }

    #[test]
    fn reports_are_spaced_and_one_follows_the_last_loss() {
        let mut losses = Losses::default();
        losses.add(Instant::ZERO, None);
        losses.add(Instant::ZERO, None);
        assert_eq!(drain(&mut losses, Instant::ZERO), [(0, None)]);

        let now = Instant::from_millis(10);
        for topic in [None, Some("a"), None, Some("a")] {
            losses.add(now, topic.map(Bytes::from));
        }
        assert_eq!(drain(&mut losses, now), [(1, None), (2, Some("a".into()))]);
    }

    #[test]
    fn losses_in_too_many_topics_share_a_report_without_a_topic() {
        let mut losses = Losses::default();
        for number in 0..2 * MAX_TOPICS {
            losses.add(Instant::ZERO, Some(format!("{number}").into()));
        }

        let reports = drain(&mut losses, Instant::ZERO);
        assert_eq!(reports.len(), MAX_TOPICS + 2);
        assert_eq!(reports[1].1, None);
    }

    #[test]
    fn reports_with_and_without_a_topic_take_turns() {
        let mut losses = Losses::default();
        for topic in ["a", "b", "c"] {
            losses.add(Instant::ZERO, Some(topic.into()));
        }

        // There is another loss in each second.
        let mut topics = Vec::new();
        for second in 0..6 {
            let now = Instant::from_millis(1000 * second);
            losses.add(now, None);
            losses.handle_timeout(now);
            topics.push(losses.take_due(now).unwrap().topic);
        }

        let expected = [Some("a"), None, Some("b"), None, Some("c"), None];
        assert_eq!(topics, expected.map(|topic| topic.map(Bytes::from)));
    }
}
