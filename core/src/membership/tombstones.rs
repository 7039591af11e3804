//! The records of members that left or failed. They keep outdated gossip from adding these members again.

use super::record::{Record, State};
use crate::base::{Duration, Instant, NodeId, Timers};
use alloc::collections::BTreeMap;

/// Minimum time between two answers that send a process its own tombstone.
const SEND_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug)]
struct Tombstone {
    record: Record,
    /// Earliest time at which the subject may receive the tombstone again.
    next_send: Instant,
}

#[derive(Debug)]
pub(super) struct Tombstones {
    by_id: BTreeMap<NodeId, Tombstone>,
    expiry: Timers<NodeId>,
    /// How long a tombstone is kept after the departure.
    lifetime: Duration,
}

impl Tombstones {
    pub(super) fn new(lifetime: Duration) -> Self {
        Self {
            by_id: BTreeMap::new(),
            expiry: Timers::default(),
            lifetime,
        }
    }

    /// Stores a tombstone for the rest of its lifetime. Returns how many older tombstones were evicted.
    pub(super) fn insert(&mut self, now: Instant, record: Record, limit: usize) -> usize {
        debug_assert!(!record.state.is_live());
        let Some(rest) = self.lifetime.checked_sub(Duration::from_secs(record.age.into())) else {
            return 0;
        };

        let next_send = now;
        self.by_id.insert(record.id, Tombstone { record, next_send });
        self.expiry.set(record.id, now + rest);

        // Over the limit, evict the tombstones that would expire first.
        let mut evicted = 0;
        while self.by_id.len() > limit {
            let Some(oldest) = self.expiry.pop_due(Instant::FAR_FUTURE) else {
                break;
            };
            self.by_id.remove(&oldest);
            evicted += 1;
        }
        evicted
    }

    pub(super) fn remove(&mut self, id: NodeId) {
        self.by_id.remove(&id);
        self.expiry.clear(id);
    }

    /// Drops the tombstones of failed members. Members that left stay recorded.
    pub(super) fn remove_failed(&mut self) {
        for (&id, tombstone) in &self.by_id {
            if tombstone.record.state != State::Left {
                self.expiry.clear(id);
            }
        }
        self.by_id
            .retain(|_, tombstone| tombstone.record.state == State::Left);
    }

    /// Returns a process's tombstone, with its current age.
    pub(super) fn get(&self, now: Instant, id: NodeId) -> Option<Record> {
        let record = self.by_id.get(&id)?.record;
        let age = self.lifetime.saturating_sub(self.expiry.get(id)? - now);
        let age = u16::try_from(age.as_secs()).unwrap_or(u16::MAX);
        Some(Record { age, ..record })
    }

    /// Returns the tombstone to send to its subject, at most once per `SEND_INTERVAL`. A subject that cannot
    /// refute it would answer each copy with more than one datagram.
    pub(super) fn get_for_subject(&mut self, now: Instant, id: NodeId) -> Option<Record> {
        let tombstone = self.by_id.get_mut(&id)?;
        if now < tombstone.next_send {
            return None;
        }

        tombstone.next_send = now + SEND_INTERVAL;
        self.get(now, id)
    }

    pub(super) fn is_quiet(&self, id: NodeId) -> bool {
        let tombstone = self.by_id.get(&id);
        tombstone.is_some_and(|tombstone| tombstone.record.flags.quiet)
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = NodeId> {
        self.by_id.keys().copied()
    }

    /// Returns when the next tombstone expires.
    pub(super) fn next_expiry(&self) -> Option<Instant> {
        debug_assert_eq!(self.by_id.len(), self.expiry.len());
        self.expiry.next()
    }

    pub(super) fn expire(&mut self, now: Instant) {
        while let Some(id) = self.expiry.pop_due(now) {
            self.by_id.remove(&id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::tests::{alive, id, secs};

    #[test]
    fn oldest_departure_is_evicted_when_limit_is_reached() {
        let mut tombstones = Tombstones::new(secs(100));
        let evicted = [(1, 10), (2, 50), (3, 0)].map(|(n, age)| {
            let state = State::Failed;
            tombstones.insert(
                Instant::ZERO,
                Record {
                    state,
                    age,
                    ..alive(n)
                },
                2,
            )
        });
        assert_eq!(evicted, [0, 0, 1]);
        assert!(tombstones.ids().eq([id(1), id(3)]));
        assert_eq!(tombstones.next_expiry(), Some(Instant::ZERO + secs(90)));
    }
}
