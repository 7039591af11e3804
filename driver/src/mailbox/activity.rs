//! How the reader of a mailbox keeps up, and the counters that all mailboxes of a topic share.

use crate::shared::slot::lock;
use crate::sync::{AtomicU64, Mutex, Ordering};
use quorate_core::{Duration, Histogram, Instant, TopicStats};

/// A request that has waited this long without any progress of its reader shows that the reader is stuck.
const PATIENCE: Duration = Duration::from_secs(1);
/// The rate of requests is the mean of the present interval and the interval before it.
const INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct Activity {
    /// When the reader began, or last asked for a message.
    asked_at: Instant,
    stuck_since: Option<Instant>,
    /// The number of the interval of the last arrival, and the arrivals in that interval and in the interval before it.
    interval: u32,
    arrivals: [u32; 2],
}

impl Activity {
    pub(super) const fn asked_at(&self) -> Instant {
        self.asked_at
    }

    pub(super) const fn stuck_since(&self) -> Option<Instant> {
        self.stuck_since
    }

    pub(super) const fn on_asked(&mut self, now: Instant) {
        self.asked_at = now;
        self.stuck_since = None;
    }

    pub(super) const fn on_released(&mut self) {
        self.stuck_since = None;
    }

    /// Records that a request leaves after it has waited since `entered`. Returns whether the reader is stuck.
    pub(super) fn on_waited_in_vain(&mut self, now: Instant, entered: Instant, is_cancelled: bool) -> bool {
        // A caller may give up at once, but a refusal for its age is evidence also if its time limit is short.
        let patience = if is_cancelled {
            PATIENCE
        } else {
            PATIENCE.min(now - entered)
        };
        if self.asked_at < now && self.asked_at.max(entered) + patience <= now {
            self.stuck_since.get_or_insert(now);
        }
        self.stuck_since.is_some()
    }

    pub(super) fn on_arrival(&mut self, now: Instant) {
        let [present, previous] = self.arrivals_at(now);
        self.interval = interval_of(now);
        self.arrivals = [present.saturating_add(1), previous];
    }

    fn arrivals_at(&self, now: Instant) -> [u32; 2] {
        match interval_of(now).wrapping_sub(self.interval) {
            0 => self.arrivals,
            1 => [0, self.arrivals[0]],
            _ => [0, 0],
        }
    }

    /// Returns the requests a second in the last 5 to 10 s.
    pub(super) fn rate(&self, now: Instant) -> f32 {
        let [present, previous] = self.arrivals_at(now);
        let time = INTERVAL + Duration::from_nanos(now.as_nanos() % INTERVAL.as_nanos() as u64);
        present.saturating_add(previous) as f32 / time.as_secs_f32()
    }
}

fn interval_of(now: Instant) -> u32 {
    ((now - Instant::ZERO).as_secs() / INTERVAL.as_secs()) as u32
}

/// The counters of all named mailboxes of one topic.
#[derive(Debug, Default)]
pub(crate) struct NamedCounts {
    waiting: AtomicU64,
    stuck: AtomicU64,
    refused: AtomicU64,
    waits: Mutex<Histogram>,
}

/// The contribution of one mailbox to the [`NamedCounts`].
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub(super) waiting: u64,
    pub(super) stuck: u64,
    pub(super) refused: u64,
}

impl NamedCounts {
    pub(super) fn update(&self, before: Sample, after: Sample) {
        for (count, before, after) in [
            (&self.waiting, before.waiting, after.waiting),
            (&self.stuck, before.stuck, after.stuck),
            (&self.refused, before.refused, after.refused),
        ] {
            if before != after {
                // The addition wraps, so it also subtracts.
                count.fetch_add(after.wrapping_sub(before), Ordering::Relaxed);
            }
        }
    }

    pub(super) fn on_refused(&self) {
        self.refused.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn on_taken(&self, waited: Duration) {
        lock(&self.waits).record(waited);
    }

    pub(crate) fn add_to(&self, stats: &mut TopicStats) {
        stats.entity_requests_waiting = self.waiting.load(Ordering::Relaxed);
        stats.entities_stuck = self.stuck.load(Ordering::Relaxed);
        stats.entity_requests_refused = self.refused.load(Ordering::Relaxed);
        stats.entity_request_waits.clone_from(&lock(&self.waits));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reader_is_stuck_when_a_request_has_waited_without_its_progress() {
        let at = Instant::from_millis;
        let is_stuck = |asked, entered, is_cancelled| {
            let mut activity = Activity::default();
            activity.on_asked(at(asked));
            activity.on_waited_in_vain(at(5000), at(entered), is_cancelled)
        };
        assert!(is_stuck(4000, 1000, false) && !is_stuck(4001, 1000, false));
        assert!(is_stuck(0, 4900, false) && !is_stuck(4950, 4900, false));
        assert!(is_stuck(0, 4000, true) && !is_stuck(0, 4001, true));
    }

    #[test]
    fn rate_covers_the_last_two_intervals() {
        let mut activity = Activity::default();
        (0..100).for_each(|tenths| activity.on_arrival(Instant::from_millis(100 * tenths)));
        let rates =
            [10_000, 14_999, 15_000].map(|millis| activity.rate(Instant::from_millis(millis)).round());
        assert_eq!(rates, [10.0, 5.0, 0.0]);
    }
}
