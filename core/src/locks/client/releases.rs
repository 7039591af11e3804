//! Releases and cancels that the leader has not acknowledged yet.

use super::{Actions, Client, Key, LockCall, MAX_RESEND_AFTER, PendingAcquire, RESEND_AFTER};
use crate::base::{Duration, Instant, Timers};
use crate::locks::codec::MAX_LIST;
use crate::locks::numbers::Token;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

/// Maximum number kept: the highest possible number of locks in a cluster. Beyond it, a lock is free only when its
/// lease ends.
pub(super) const MAX_PENDING: usize = 1 << 16;
/// Maximum number sent and not acknowledged. A leader with a thousand uncommitted changes ignores further releases.
pub(super) const MAX_IN_FLIGHT: usize = 512;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Release {
    /// `None` if the client no longer has the key.
    key: Option<Key>,
    backoff: Duration,
}

/// Releases by token, or cancels by request number.
///
/// Each is retransmitted until it is acknowledged, without a limit: after a change of leader the lock would otherwise
/// stay taken for a whole lease.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
pub(super) struct PendingReleases<N> {
    releases: BTreeMap<N, Release>,
    /// Not sent to the current leader yet.
    unsent: BTreeSet<N>,
    /// When the pending releases last changed.
    changed_at: Option<Instant>,
    retransmissions: Timers<N>,
    by_key: BTreeSet<(Key, N)>,
}

impl<N: Copy + Ord + Default> PendingReleases<N> {
    pub(super) fn insert(&mut self, now: Instant, id: N, key: Option<Key>, backoff: Duration) {
        self.acknowledge(now, id);
        if self.releases.len() >= MAX_PENDING {
            return;
        }
        if let Some(key) = &key {
            self.by_key.insert((key.clone(), id));
        }
        let release = Release { key, backoff };
        self.unsent.insert(id);
        self.releases.insert(id, release);
        self.changed_at = Some(now);
    }

    /// Removes a release. Returns whether it was pending.
    pub(super) fn acknowledge(&mut self, now: Instant, id: N) -> bool {
        let Some(release) = self.releases.remove(&id) else {
            return false;
        };
        self.unsent.remove(&id);
        self.retransmissions.clear(id);
        if let Some(key) = release.key {
            self.by_key.remove(&(key, id));
        }
        self.changed_at = Some(now);
        true
    }

    pub(super) fn key(&self, id: N) -> Option<&Key> {
        self.releases.get(&id)?.key.as_ref()
    }

    pub(super) fn contains(&self, id: N) -> bool {
        self.releases.contains_key(&id)
    }

    pub(super) fn first(&self) -> Option<N> {
        self.releases.keys().next().copied()
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.releases.len()
    }

    pub(super) fn clear(&mut self) {
        *self = Self::default();
    }

    /// Sends everything again, to a new leader.
    pub(super) fn restart(&mut self, now: Instant) {
        self.changed_at = Some(now);
        self.retransmissions = Timers::default();
        for (&id, release) in &mut self.releases {
            release.backoff = RESEND_AFTER;
            self.unsent.insert(id);
        }
    }

    /// Sends the releases of `key` with the next message, regardless of their back-off. At most [`MAX_LIST`] are
    /// sent.
    pub(super) fn expedite(&mut self, now: Instant, key: &Key) {
        let of_key = self.by_key.range((key.clone(), N::default())..);
        for &(_, id) in of_key.take_while(|(other, _)| other == key).take(MAX_LIST) {
            if let Some(release) = self.releases.get_mut(&id) {
                release.backoff = release.backoff.min(RESEND_AFTER);
                self.unsent.remove(&id);
                self.retransmissions.set(id, now);
            }
        }
    }

    /// Returns the numbers to send now, in ascending order, and schedules their retransmission.
    pub(super) fn take_due(&mut self, now: Instant) -> Vec<N> {
        let mut due = Vec::new();
        while let Some(id) = self.retransmissions.pop_due(now) {
            due.push(id);
        }
        while self.has_room()
            && let Some(id) = self.unsent.pop_first()
        {
            due.push(id);
        }
        for &id in &due {
            if let Some(release) = self.releases.get_mut(&id) {
                self.retransmissions.set(id, now + release.backoff);
                release.backoff = (release.backoff * 2).min(MAX_RESEND_AFTER);
            }
        }
        due.sort_unstable();
        due
    }

    fn has_room(&self) -> bool {
        self.releases.len() - self.unsent.len() < MAX_IN_FLIGHT
    }

    /// Returns when [`take_due`](Self::take_due) should be called next.
    pub(super) fn next_timeout(&self) -> Option<Instant> {
        let has_unsent = !self.unsent.is_empty() && self.has_room();
        let unsent = self.changed_at.filter(|_| has_unsent);
        unsent.into_iter().chain(self.retransmissions.next()).min()
    }
}

impl Client {
    pub(super) fn release_token(&mut self, now: Instant, token: Token, key: Option<Key>) {
        let key = key.or_else(|| self.releases.key(token).cloned());
        self.releases.insert(now, token, key, self.resend_after());
    }

    pub(super) fn send_releases(&mut self, now: Instant, out: &mut Actions) {
        let lowest_open = self.lowest_open();
        for tokens in self.releases.take_due(now).chunks(MAX_LIST) {
            let tokens = tokens.to_vec();
            out.calls.push(LockCall::Release { tokens });
        }
        for request in self.cancels.take_due(now) {
            out.calls.push(LockCall::Cancel { request, lowest_open });
        }
    }

    /// Repeats the pending releases of a lock before the next acquire of the same lock.
    ///
    /// An earlier release may be lost or late, and the acquire would then find this client's own lock. On a network
    /// that reorders datagrams, or through relays, the acquire may still arrive first. Then a request that does not
    /// wait is refused, and one that waits is granted when the release arrives.
    pub(super) fn expedite_releases(&mut self, now: Instant) {
        let pending = self.releases.releases.len();
        let all_due = pending == self.releases.unsent.len() && pending <= MAX_IN_FLIGHT;
        if self.leader.is_none() || all_due {
            return;
        }
        let due = |acquire: &&PendingAcquire| !acquire.queued && acquire.send_at <= now;
        let keys: BTreeSet<&Key> = self
            .acquires
            .values()
            .filter(due)
            .map(|acquire| &acquire.spec.key)
            .collect();
        for key in keys {
            self.releases.expedite(now, key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(millis: u64) -> Instant {
        Instant::from_millis(millis)
    }

    fn releases(count: u64) -> PendingReleases<u64> {
        let mut releases = PendingReleases::default();
        for id in 0..count {
            releases.insert(at(0), id, None, RESEND_AFTER);
        }
        releases
    }

    #[test]
    fn releases_are_retransmitted_until_acknowledged() {
        let mut releases = releases(3);
        assert_eq!(releases.next_timeout(), Some(at(0)));
        assert_eq!(releases.take_due(at(0)), [0, 1, 2]);
        assert_eq!(releases.next_timeout(), Some(at(200)));
        assert!(releases.acknowledge(at(100), 1) && !releases.acknowledge(at(100), 1));
        assert_eq!(releases.take_due(at(199)), []);
        assert_eq!(releases.take_due(at(200)), [0, 2]);
        assert_eq!(releases.next_timeout(), Some(at(600)));
        assert_eq!(releases.take_due(at(600)), [0, 2]);
        // The interval doubles up to one second, and the retransmissions never stop.
        assert_eq!(releases.next_timeout(), Some(at(1_400)));
        assert_eq!(releases.take_due(at(9_500)), [0, 2]);
        assert_eq!(releases.next_timeout(), Some(at(10_500)));
        assert_eq!(releases.take_due(at(1_000_000)), [0, 2]);
        assert_eq!(releases.next_timeout(), Some(at(1_001_000)));
        assert!(releases.acknowledge(at(1_000_100), 0) && releases.acknowledge(at(1_000_100), 2));
        assert_eq!((releases.next_timeout(), releases.len()), (None, 0));
    }

    #[test]
    fn unsent_releases_wait_for_acknowledgements() {
        let many = MAX_IN_FLIGHT as u64 + 100;
        let mut releases = releases(many);
        let sent = releases.take_due(at(0));
        assert!(sent.iter().copied().eq(0..MAX_IN_FLIGHT as u64));
        // Until the first acknowledgement, only these are retransmitted.
        assert_eq!(releases.next_timeout(), Some(at(200)));
        assert_eq!(releases.take_due(at(200)), sent);
        for id in 0..30 {
            assert!(releases.acknowledge(at(250), id));
        }
        assert_eq!(releases.next_timeout(), Some(at(250)));
        let next = releases.take_due(at(250));
        assert!(
            next.into_iter()
                .eq(MAX_IN_FLIGHT as u64..MAX_IN_FLIGHT as u64 + 30)
        );
        assert_eq!(releases.next_timeout(), Some(at(450)));
    }

    #[test]
    fn releases_are_resent_to_new_leader() {
        let mut releases = releases(2);
        assert_eq!(releases.take_due(at(0)), [0, 1]);
        releases.restart(at(50));
        assert_eq!(releases.next_timeout(), Some(at(50)));
        assert_eq!(releases.take_due(at(50)), [0, 1]);
        assert_eq!((releases.first(), releases.contains(1)), (Some(0), true));
        releases.clear();
        assert_eq!((releases.next_timeout(), releases.len()), (None, 0));
    }

    #[test]
    fn release_is_resent_when_inserted_again() {
        let mut releases = releases(1);
        releases.take_due(at(0));
        releases.insert(at(20), 0, None, RESEND_AFTER);
        assert_eq!(releases.take_due(at(20)), [0]);
        assert_eq!((releases.next_timeout(), releases.len()), (Some(at(220)), 1));
    }

    #[test]
    fn releases_of_key_are_sent_at_once() {
        let mut releases = releases(MAX_IN_FLIGHT as u64);
        let (ours, others) = (Key::new("ours"), Key::new("others"));
        for (id, key) in [(1000, &ours), (1001, &others), (1002, &ours), (1003, &ours)] {
            releases.insert(at(0), id, key.clone(), RESEND_AFTER);
        }
        assert!(releases.acknowledge(at(0), 1003));
        assert_eq!(releases.take_due(at(0)).len(), MAX_IN_FLIGHT);
        for millis in [10, 150] {
            releases.expedite(at(millis), ours.as_ref().unwrap());
            assert_eq!(releases.next_timeout(), Some(at(millis)));
            assert_eq!(releases.take_due(at(millis)), [1000, 1002]);
        }
        assert_eq!(releases.take_due(at(200)).len(), MAX_IN_FLIGHT);
        assert_eq!(releases.take_due(at(350)), [1000, 1002]);
    }

    #[test]
    fn acknowledged_releases_leave_no_state() {
        let mut releases = PendingReleases::default();
        for id in 0..200 {
            releases.insert(at(0), id, Key::new("k"), RESEND_AFTER);
            assert!(releases.acknowledge(at(0), id));
        }
        releases.insert(at(0), 200, Key::new("k"), RESEND_AFTER);
        assert_eq!(releases.take_due(at(0)), [200]);
        releases.expedite(at(10), Key::new("k").as_ref().unwrap());
        assert_eq!(releases.take_due(at(10)), [200]);
        assert!(releases.acknowledge(at(20), 200));
        let changed_at = releases.changed_at;
        let empty = PendingReleases {
            changed_at,
            ..PendingReleases::default()
        };
        assert_eq!(releases, empty);
    }
}
