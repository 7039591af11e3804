//! Calls that have their place in the window, and are sent until the leader answers.

use super::RESEND_AFTER;
use super::clock::Sent;
use super::link::Link;
use super::window::Lane;
use crate::base::{Instant, RisingMap, RisingSet};
use alloc::vec::Vec;

/// Why a call will be sent next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Next {
    /// Its latest copy may have been lost.
    Timeout,
    /// Its owner has chosen the time.
    Planned,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Flight<V> {
    value: V,
    lane: Lane,
    sent: Option<Sent>,
    next: Next,
    due_at: Instant,
}

impl<V> Flight<V> {
    /// Handles a call that is due, and moves its timer. Returns whether a copy has to be sent.
    fn attempt(&mut self, now: Instant, link: &Link) -> bool {
        if link.leader().is_none() {
            self.next = Next::Planned;
            self.due_at = now + RESEND_AFTER;
            return false;
        }

        let mut doublings = link.clock.doublings();
        if let (Next::Timeout, Some(sent)) = (self.next, self.sent) {
            self.due_at = link.clock.resend_at(sent);
            if self.due_at > now {
                return false;
            }
            doublings = sent.doublings.saturating_add(1);
        }

        self.sent = Some(Sent {
            at: now,
            is_repeat: self.sent.is_some(),
            doublings,
        });
        self.next = Next::Timeout;
        self.due_at = now + link.clock.timeout(doublings);
        true
    }
}

/// The unanswered calls of one kind, each with what its owner keeps about it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Flights<K: Copy + Ord, V> {
    calls: RisingMap<K, Flight<V>>,
    due: RisingSet<(Instant, K)>,
}

impl<K: Copy + Ord, V> Default for Flights<K, V> {
    fn default() -> Self {
        Self {
            calls: RisingMap::default(),
            due: RisingSet::default(),
        }
    }
}

impl<K: Copy + Ord, V> Flights<K, V> {
    /// Adds a call that is due now. Returns whether the caller has to send it.
    pub(super) fn start(&mut self, now: Instant, key: K, lane: Lane, value: V, link: &mut Link) -> bool {
        let mut flight = planned(now, lane, value);
        let must_send = flight.attempt(now, link);
        self.add(key, flight, link);
        must_send
    }

    /// Adds a call that [`take_due`](Self::take_due) returns at `at`.
    pub(super) fn start_at(&mut self, at: Instant, key: K, lane: Lane, value: V, link: &mut Link) {
        self.add(key, planned(at, lane, value), link);
    }

    fn add(&mut self, key: K, flight: Flight<V>, link: &mut Link) {
        link.window.take(flight.lane);
        self.due.insert((flight.due_at, key));
        let previous = self.calls.insert(key, flight);
        debug_assert!(previous.is_none(), "a call is in flight once");
    }

    /// Ends a call, and frees its room.
    pub(super) fn finish(&mut self, now: Instant, key: K, link: &mut Link) -> Option<V> {
        let flight = self.calls.remove(&key)?;
        self.due.remove(&(flight.due_at, key));
        link.window.give_back(now, flight.lane);
        Some(flight.value)
    }

    pub(super) fn clear(&mut self, now: Instant, link: &mut Link) {
        while let Some(key) = self.first() {
            self.finish(now, key, link);
        }
    }

    /// Returns the calls that have to be sent now, in ascending order.
    pub(super) fn take_due(&mut self, now: Instant, link: &Link) -> Vec<K> {
        let mut keys = Vec::new();
        while let Some((at, key)) = self.due.first()
            && at <= now
        {
            self.due.pop_first();
            let Some(flight) = self.calls.get_mut(&key) else {
                debug_assert!(false, "a timer ends with its call");
                continue;
            };

            if flight.attempt(now, link) {
                keys.push(key);
            }
            self.due.insert((flight.due_at, key));
        }

        keys.sort_unstable();
        keys
    }

    /// Sends a call again at `at`, and starts its backoff afresh.
    pub(super) fn resend_at(&mut self, key: K, at: Instant) {
        self.move_timer(key, at, Next::Planned);
    }

    /// Lets a call time out at `at`, or as much later as the clock advises.
    pub(super) fn time_out_at(&mut self, key: K, at: Instant) {
        self.move_timer(key, at, Next::Timeout);
    }

    fn move_timer(&mut self, key: K, at: Instant, next: Next) {
        if let Some(flight) = self.calls.get_mut(&key) {
            self.due.remove(&(flight.due_at, key));
            self.due.insert((at, key));
            flight.due_at = at;
            flight.next = next;
        }
    }

    /// Makes all calls due.
    pub(super) fn resend(&mut self, now: Instant) {
        self.due = RisingSet::default();
        for (&key, flight) in self.calls.iter_mut() {
            flight.due_at = now;
            flight.next = Next::Planned;
            self.due.insert((now, key));
        }
    }

    pub(super) fn next_timeout(&self) -> Option<Instant> {
        self.due.first().map(|(at, _)| at)
    }

    pub(super) fn get(&self, key: K) -> Option<&V> {
        self.calls.get(&key).map(|flight| &flight.value)
    }

    pub(super) fn get_mut(&mut self, key: K) -> Option<&mut V> {
        self.calls.get_mut(&key).map(|flight| &mut flight.value)
    }

    /// Returns a call's latest copy.
    pub(super) fn sent(&self, key: K) -> Option<Sent> {
        self.calls.get(&key)?.sent
    }

    pub(super) fn first(&self) -> Option<K> {
        self.calls.first_key()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (K, &V)> {
        self.calls.iter().map(|(&key, flight)| (key, &flight.value))
    }

    pub(super) fn len(&self) -> usize {
        self.calls.len()
    }
}

const fn planned<V>(at: Instant, lane: Lane, value: V) -> Flight<V> {
    Flight {
        value,
        lane,
        sent: None,
        next: Next::Planned,
        due_at: at,
    }
}
