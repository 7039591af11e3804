//! Since when each holder and waiter is in the table.

use super::change::Effect;
use super::numbers::{RequestNumber, Token};
use super::table::Table;
use crate::base::{Instant, RaftId, RisingMap};
use alloc::collections::BTreeMap;
use core::hash::{Hash, Hasher};

/// The instants at which this replica learned of the holders and waiters in its table.
///
/// Followers record them too, so ages continue when a follower becomes the leader. They are not replicated, because the
/// steady clocks of two processes cannot be compared.
#[derive(Clone, Debug, Default)]
pub(crate) struct Ages {
    holders: RisingMap<Token, Instant>,
    waiters: BTreeMap<(RaftId, RequestNumber), Instant>,
}

impl Ages {
    /// Records the effect of an applied entry.
    pub(super) fn record(&mut self, now: Instant, effect: &Effect) {
        match *effect {
            Effect::Queued { owner, request, .. } => _ = self.waiters.insert((owner, request), now),
            Effect::Granted {
                owner,
                request,
                token,
                ..
            } => {
                self.waiters.remove(&(owner, request));
                self.holders.insert(token, now);
            }
            Effect::Ended { owner, request, .. } => _ = self.waiters.remove(&(owner, request)),
            Effect::Freed { token, .. } => _ = self.holders.remove(&token),
            _ => {}
        }
    }

    /// Follows a snapshot of the same group. Holders and waiters that were known before keep their ages.
    pub(super) fn restore(&mut self, now: Instant, table: &Table) {
        let holders = table.tokens();
        self.holders = holders
            .map(|token| (token, *self.holders.get(&token).unwrap_or(&now)))
            .collect();
        let waiters = table.waiters().map(|(_, waiter)| (waiter.owner, waiter.request));
        self.waiters = waiters
            .map(|waiter| (waiter, *self.waiters.get(&waiter).unwrap_or(&now)))
            .collect();
    }

    /// Returns since when a request holds its lock, or else since when it waits.
    pub(super) fn since(&self, table: &Table, owner: RaftId, request: RequestNumber) -> Option<Instant> {
        match table.granted(owner, request) {
            Some(token) => self.holders.get(&token).copied(),
            None => self.waiters.get(&(owner, request)).copied(),
        }
    }
}

/// Only lists contain ages, and no decision depends on them. So the exhaustive search treats states that differ only in
/// ages as equal.
impl PartialEq for Ages {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Ages {}

impl Hash for Ages {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::NodeId;
    use crate::locks::{Change, Key, LockSpec, Offer};
    use bytes::Bytes;

    const OWNER: RaftId = RaftId::first(NodeId::from_bytes([1; 16]));

    fn acquire(request: u64, key: &str) -> Change {
        let spec = LockSpec {
            key: Key::new(key).unwrap(),
            units: 1,
            capacity: 1,
            priority: 0,
            wait: true,
            ttl: 1000,
            metadata: Bytes::new(),
        };
        Change::Acquire {
            owner: OWNER,
            request: RequestNumber(request),
            lowest_open: RequestNumber(0),
            spec,
            offer: Offer::default(),
        }
    }

    #[test]
    fn known_ages_stay_when_snapshot_is_restored() {
        let (mut table, mut ages) = (Table::new(0), Ages::default());
        let [early, late] = [1, 9].map(Instant::from_millis);
        for change in [acquire(1, "a"), acquire(2, "a"), acquire(3, "b")] {
            table
                .apply(&change)
                .iter()
                .for_each(|effect| ages.record(early, effect));
        }
        // The replica misses these entries.
        table.apply(&Change::Expire { token: Token(2) });
        table.apply(&acquire(4, "c"));
        ages.restore(late, &table);
        let since = [1, 2, 3, 4].map(|request| ages.since(&table, OWNER, RequestNumber(request)));
        assert_eq!(since, [Some(early), Some(early), None, Some(late)]);

        let left = table.apply(&Change::DropOwner { node: OWNER.node });
        left.iter().for_each(|effect| ages.record(late, effect));
        assert!(ages.holders.is_empty() && ages.waiters.is_empty(), "{ages:?}");
    }
}
