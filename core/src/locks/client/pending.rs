//! Releases and cancels that the leader has not acknowledged yet.

use super::clock::Sent;
use super::flights::Flights;
use super::link::Link;
use super::window::Lane;
use crate::base::{Instant, RisingMap, earliest};
use alloc::vec::Vec;

/// Maximum number of pending calls: the highest possible number of locks in a cluster. A lock whose release
/// does not fit is only freed when its lease ends.
pub(super) const MAX_PENDING: usize = 1 << 16;

/// Releases by token, or cancels by request number.
///
/// Each is retransmitted indefinitely until it is acknowledged. After a leader change, the lock would
/// otherwise stay held for a whole lease.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct PendingCalls<N: Copy + Ord, V> {
    lane: Lane,
    /// The calls that wait for room in the window.
    waiting: RisingMap<N, V>,
    flights: Flights<N, V>,
}

impl<N: Copy + Ord, V> PendingCalls<N, V> {
    pub(super) fn new(lane: Lane) -> Self {
        Self {
            lane,
            waiting: RisingMap::default(),
            flights: Flights::default(),
        }
    }

    /// Adds a call that is not pending yet. Returns whether there was room for it.
    pub(super) fn insert(&mut self, now: Instant, id: N, value: V, link: &mut Link) -> bool {
        debug_assert!(self.get(id).is_none());
        if self.len() >= MAX_PENDING {
            return false;
        }
        self.waiting.insert(id, value);
        link.window.on_waiting(now);
        true
    }

    pub(super) fn remove(&mut self, now: Instant, id: N, link: &mut Link) -> Option<V> {
        let sent = self.flights.finish(now, id, link);
        sent.or_else(|| self.waiting.remove(&id))
    }

    pub(super) fn clear(&mut self, now: Instant, link: &mut Link) {
        self.waiting = RisingMap::default();
        self.flights.clear(now, link);
    }

    pub(super) fn get(&self, id: N) -> Option<&V> {
        self.waiting.get(&id).or_else(|| self.flights.get(id))
    }

    pub(super) fn get_mut(&mut self, id: N) -> Option<&mut V> {
        self.waiting.get_mut(&id).or_else(|| self.flights.get_mut(id))
    }

    pub(super) fn sent(&self, id: N) -> Option<Sent> {
        self.flights.sent(id)
    }

    pub(super) fn len(&self) -> usize {
        self.waiting.len() + self.flights.len()
    }

    /// Makes every call due, so that it is resent to a new leader.
    pub(super) fn resend(&mut self, now: Instant) {
        self.flights.resend(now);
    }

    /// Makes a call due, regardless of the window and of its backoff.
    pub(super) fn expedite(&mut self, now: Instant, id: N, link: &mut Link) {
        match self.waiting.remove(&id) {
            Some(value) => self.flights.start_at(now, id, self.lane, value, link),
            None => self.flights.resend_at(id, now),
        }
    }

    /// Returns the calls to send now, in ascending order.
    pub(super) fn take_due(&mut self, now: Instant, link: &mut Link) -> Vec<N> {
        let mut due = self.flights.take_due(now, link);
        while link.window.has_room(self.lane)
            && let Some((id, value)) = self.waiting.pop_first()
        {
            if self.flights.start(now, id, self.lane, value, link) {
                due.push(id);
            }
        }

        due.sort_unstable();
        due
    }

    /// Returns when [`take_due`](Self::take_due) should be called next.
    pub(super) fn next_timeout(&self, link: &Link) -> Option<Instant> {
        let first_copy = self
            .waiting
            .first_key()
            .and_then(|_| link.window.open_since(self.lane));
        earliest(first_copy, self.flights.next_timeout())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::locks::client::tests::{at, link};
    use crate::locks::client::window::SIZE;

    fn releases(count: u64, link: &mut Link) -> PendingCalls<u64, ()> {
        let mut calls = PendingCalls::new(Lane::Releases);
        for token in 1..=count {
            calls.insert(at(0), token, (), link);
        }
        calls
    }

    #[test]
    fn releases_are_retransmitted_until_acknowledged() {
        let link = &mut link();
        let mut calls = releases(2, link);
        for millis in [0, 200, 600, 1400, 2400] {
            assert_eq!(calls.next_timeout(link), Some(at(millis)));
            assert_eq!(calls.take_due(at(millis), link), [1, 2]);
        }

        calls.remove(at(2500), 1, link);
        assert_eq!(calls.take_due(at(3400), link), [2]);
        calls.remove(at(3500), 2, link);
        assert_eq!(calls, PendingCalls::new(Lane::Releases));
    }

    #[test]
    fn releases_wait_for_room_unless_they_are_expedited() {
        let link = &mut link();
        let last = SIZE as u64;
        let mut calls = releases(last + 3, link);
        assert_eq!(calls.take_due(at(0), link).len(), SIZE);
        assert_eq!(calls.next_timeout(link), Some(at(200)));

        calls.remove(at(10), 1, link);
        assert_eq!(calls.next_timeout(link), Some(at(10)));
        assert_eq!(calls.take_due(at(10), link), [last + 1]);

        calls.expedite(at(20), last + 3, link);
        calls.expedite(at(20), 2, link);
        assert_eq!(calls.take_due(at(20), link), [2, last + 3]);
    }

    #[test]
    fn releases_are_resent_to_new_leader() {
        let link = &mut link();
        let mut calls = releases(2, link);
        calls.take_due(at(0), link);
        calls.take_due(at(200), link);

        calls.resend(at(250));
        assert_eq!(calls.take_due(at(250), link), [1, 2]);
        assert_eq!(calls.next_timeout(link), Some(at(450)));
    }
}
