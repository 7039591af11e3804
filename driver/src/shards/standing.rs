//! Decides what a replica tells the others after it has released failing shards. It reads no clock.
//!
//! The others don't watch the locks of single shards, so each release has to be *announced* through the replica
//! lock. The replica also counts as [failing](super::replicas::Stage::Failing) for a while. Otherwise it would
//! have the fewest shards, so it would get its own back, or take over healthy ones only to fail them too.

use super::Names;
use super::releases::{MAX_NAMED, Releases};
use quorate_core::internal::Backoff;
use quorate_core::{Duration, Instant};
use std::collections::VecDeque;
use std::sync::Arc;

/// The minimum time between two announcements, each of which all replicas have to read.
const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(500);
/// How long a replica counts as failing so that the others take a shard that it has released.
const HANDOVER: Duration = Duration::from_secs(2);
/// How long it counts as failing after it has failed a shard that was healthy on another replica.
const QUARANTINE: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(300));
/// The quarantine starts again from its shortest length after this long without one.
const FORGIVEN_AFTER: Duration = Duration::from_secs(60);

/// Why a replica has released a failing shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Release {
    /// The shard has failed for the second time in a row, so another replica should try it.
    First,
    /// It has failed again after that, so it probably fails everywhere.
    Repeated,
    /// It has failed right after this replica took it from another, so this replica is probably at fault.
    WasHealthy,
}

#[derive(Debug)]
pub(super) struct Standing {
    failing_until: Instant,
    quarantined_until: Instant,
    quarantine: Backoff,
    has_news: bool,
    release_count: usize,
    /// The latest of the released shards, newest first.
    released: VecDeque<Arc<str>>,
    /// The earliest time for the next announcement.
    announce_at: Instant,
}

impl Standing {
    pub(super) const fn new() -> Self {
        Self {
            failing_until: Instant::ZERO,
            quarantined_until: Instant::ZERO,
            quarantine: QUARANTINE,
            has_news: false,
            release_count: 0,
            released: VecDeque::new(),
            announce_at: Instant::ZERO,
        }
    }

    pub(super) fn on_release(&mut self, now: Instant, shard: Arc<str>, release: Release) {
        self.has_news = true;
        self.release_count += 1;
        self.released.push_front(shard);
        self.released.truncate(MAX_NAMED);

        let until = match release {
            Release::First => now + HANDOVER,
            // A few shards that fail everywhere must not keep all replicas from balancing the rest.
            Release::Repeated => return,
            Release::WasHealthy => self.begin_quarantine(now),
        };
        self.failing_until = self.failing_until.max(until);
    }

    /// Returns when the quarantine ends. Shards move in batches, so one that is in force is not extended.
    fn begin_quarantine(&mut self, now: Instant) -> Instant {
        if self.quarantined_until + FORGIVEN_AFTER <= now {
            self.quarantine = QUARANTINE;
        }
        if self.quarantined_until <= now {
            self.quarantined_until = now + self.quarantine.advance();
        }
        self.quarantined_until
    }

    pub(super) fn is_failing(&self, now: Instant) -> bool {
        now < self.failing_until
    }

    pub(super) fn must_announce(&self, now: Instant) -> bool {
        self.has_news && self.announce_at <= now
    }

    /// Notes that the replica lock is being replaced, which announces all releases so far. Returns them.
    pub(super) fn announce(&mut self, now: Instant, names: &Names) -> Releases {
        self.has_news = false;
        self.announce_at = now + ANNOUNCE_INTERVAL;
        Releases::new(self.release_count, self.released.iter(), names)
    }

    /// Returns the next time after `now` at which `is_failing` or `must_announce` changes by itself.
    pub(super) fn next_change(&self, now: Instant) -> Option<Instant> {
        let announcement = self.has_news.then_some(self.announce_at);
        let times = announcement.into_iter().chain([self.failing_until]);
        times.filter(|&at| now < at).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Instant {
        Instant::from_millis(seconds * 1000)
    }

    #[test]
    fn quarantine_doubles_once_per_round_and_is_forgiven() {
        let mut standing = Standing::new();
        for (now, end) in [(100, 105), (101, 105), (105, 115), (116, 136), (196, 201)] {
            standing.on_release(at(now), "0".into(), Release::WasHealthy);
            assert!(standing.is_failing(at(end - 1)) && !standing.is_failing(at(end)));
        }
    }

    #[test]
    fn repeated_releases_are_only_announced_and_not_too_often() {
        let mut standing = Standing::new();
        standing.on_release(at(1), "0".into(), Release::Repeated);
        assert!(standing.must_announce(at(1)) && !standing.is_failing(at(1)));

        assert_eq!(standing.announce(at(1), &Names::numbered(1)).to_string(), "1,0");
        assert_eq!(standing.next_change(at(1)), None);

        standing.on_release(at(1), "0".into(), Release::Repeated);
        assert!(!standing.must_announce(at(1)));
        assert_eq!(standing.next_change(at(1)), Some(at(1) + ANNOUNCE_INTERVAL));
    }
}
