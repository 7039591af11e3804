//! The client's flow control: how many calls of each kind may be waiting for the leader's answer.
//!
//! All kinds share one window. Once it is full, each *lane* that has calls still gets an equal share, so neither a
//! flood nor a call that the leader cannot answer yet holds up another kind. Releases and cancels never wait for
//! another lane, or locks would be taken faster than they are freed. Renewals and keepalives bypass the window.

use crate::base::{Instant, RisingSet};
use alloc::collections::BTreeMap;
use alloc::vec::Vec;

/// The size of the window, which is as many changes as a leader's log has room for.
pub(super) const SIZE: usize = 1024;

/// A kind of call. The calls in one lane are sent in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Lane {
    Acquires {
        may_wait: bool,
        priority: u8,
    },
    /// Acquires for which the table has had no room.
    Retries,
    Releases,
    Cancels,
    /// Batches of job records.
    Records,
    /// Queries for job records, which a new group does not answer at first.
    Reads,
    Lists,
    /// Revocations, and lists of one lock.
    Queries,
    Watches,
}

impl Lane {
    const fn index(self) -> usize {
        match self {
            Self::Releases => 0,
            Self::Cancels => 1,
            Self::Records => 2,
            Self::Reads => 3,
            Self::Lists => 4,
            Self::Queries => 5,
            Self::Retries => 6,
            Self::Watches => 7,
            Self::Acquires { may_wait, priority } => 8 + 2 * priority as usize + may_wait as usize,
        }
    }

    /// Returns how much of the window a call takes, by the size of the call and its answer.
    const fn weight(self) -> usize {
        match self {
            Self::Acquires { .. } | Self::Retries | Self::Releases | Self::Cancels | Self::Watches => 1,
            Self::Reads | Self::Queries => 2,
            Self::Lists => 8,
            Self::Records => 16,
        }
    }
}

/// The room that the calls in flight take.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
pub(super) struct Window {
    /// By [`Lane::index`].
    used: Vec<usize>,
    total: usize,
    /// Number of lanes with a call in flight.
    active: usize,
    /// When a call last began to wait, or room became free.
    changed_at: Instant,
}

impl Window {
    pub(super) fn has_room(&self, lane: Lane) -> bool {
        let rivals = if matches!(lane, Lane::Releases | Lane::Cancels) {
            1
        } else {
            self.active
        };
        self.total < SIZE
            || self
                .used
                .get(lane.index())
                .is_none_or(|&used| used * rivals < SIZE)
    }

    pub(super) fn take(&mut self, lane: Lane) {
        if self.used.len() <= lane.index() {
            self.used.resize(lane.index() + 1, 0);
        }

        let used = &mut self.used[lane.index()];
        self.active += usize::from(*used == 0);
        *used += lane.weight();
        self.total += lane.weight();
    }

    pub(super) fn give_back(&mut self, now: Instant, lane: Lane) {
        let used = &mut self.used[lane.index()];
        *used -= lane.weight();
        self.active -= usize::from(*used == 0);
        self.total -= lane.weight();
        self.changed_at = now;
    }

    /// Notes that a call has begun to wait for room.
    pub(super) const fn on_waiting(&mut self, now: Instant) {
        self.changed_at = now;
    }

    /// Returns since when a waiting call in this lane could be sent.
    pub(super) fn open_since(&self, lane: Lane) -> Option<Instant> {
        self.has_room(lane).then_some(self.changed_at)
    }
}

/// Calls that wait for room in the [`Window`]. Those with lower keys go first.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Queue<K: Copy + Ord> {
    lanes: BTreeMap<Lane, RisingSet<K>>,
    len: usize,
}

impl<K: Copy + Ord> Default for Queue<K> {
    fn default() -> Self {
        Self {
            lanes: BTreeMap::new(),
            len: 0,
        }
    }
}

impl<K: Copy + Ord> Queue<K> {
    pub(super) fn push(&mut self, now: Instant, lane: Lane, key: K, window: &mut Window) {
        let keys = self.lanes.entry(lane).or_default();
        self.len -= keys.len();
        keys.insert(key);
        self.len += keys.len();
        window.on_waiting(now);
    }

    pub(super) fn remove(&mut self, lane: Lane, key: K) {
        let Some(keys) = self.lanes.get_mut(&lane) else {
            return;
        };
        self.len -= keys.len();
        keys.remove(&key);
        self.len += keys.len();

        // The usual lanes keep their memory, but hundreds of empty ones would slow every search down.
        if keys.is_empty() && matches!(lane, Lane::Acquires { priority: 1.., .. }) {
            self.lanes.remove(&lane);
        }
    }

    /// Takes the first call whose lane has room.
    pub(super) fn pop(&mut self, window: &Window) -> Option<(Lane, K)> {
        let (key, lane) = self.heads(window).min()?;
        self.remove(lane, key);
        Some((lane, key))
    }

    /// Returns since when [`pop`](Self::pop) has had a call to return.
    pub(super) fn next_timeout(&self, window: &Window) -> Option<Instant> {
        if self.len == 0 {
            return None;
        }
        self.heads(window).next().map(|_| window.changed_at)
    }

    fn heads(&self, window: &Window) -> impl Iterator<Item = (K, Lane)> {
        let heads = self
            .lanes
            .iter()
            .filter_map(|(&lane, keys)| Some((keys.first()?, lane)));
        heads.filter(|&(_, lane)| window.has_room(lane))
    }

    /// Returns the calls in the lanes that `select` accepts.
    pub(super) fn iter(&self, select: impl Fn(Lane) -> bool) -> impl Iterator<Item = K> {
        let lanes = self.lanes.iter().filter(move |&(&lane, _)| select(lane));
        lanes.flat_map(|(_, keys)| keys.iter().copied())
    }

    pub(super) const fn len(&self) -> usize {
        self.len
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(window: &mut Window, lane: Lane) -> usize {
        let mut count = 0;
        while window.has_room(lane) {
            window.take(lane);
            count += 1;
        }
        count
    }

    #[test]
    fn each_lane_gets_its_share_of_a_full_window() {
        let mut window = Window::default();
        assert_eq!(fill(&mut window, Lane::Retries), SIZE);
        assert_eq!(fill(&mut window, Lane::Lists), SIZE / 2 / 8);

        // The first lane gets no more room until it is below its share.
        for _ in 0..SIZE / 2 {
            window.give_back(Instant::ZERO, Lane::Retries);
            assert!(!window.has_room(Lane::Retries));
        }
        window.give_back(Instant::ZERO, Lane::Retries);
        assert_eq!(fill(&mut window, Lane::Retries), 1);
        assert_eq!(fill(&mut window, Lane::Releases), SIZE);
    }

    #[test]
    fn calls_leave_in_order_unless_their_lane_is_full() {
        let mut window = Window::default();
        let mut queue = Queue::default();
        for (lane, key) in [
            (Lane::Reads, 3),
            (Lane::Lists, 1),
            (Lane::Queries, 2),
            (Lane::Lists, 4),
        ] {
            queue.push(Instant::ZERO, lane, key, &mut window);
        }
        assert_eq!(queue.pop(&window), Some((Lane::Lists, 1)));

        fill(&mut window, Lane::Lists);
        assert_eq!(queue.pop(&window), Some((Lane::Queries, 2)));
        assert_eq!(queue.pop(&window), Some((Lane::Reads, 3)));
        assert_eq!((queue.next_timeout(&window), queue.len()), (None, 1));
    }
}
