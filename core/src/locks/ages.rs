//! How long each holder and waiter has been in the table.

use super::change::Effect;
use super::numbers::{ClientRequest, RequestNumber, Token};
use super::table::Table;
use crate::base::{Instant, RaftId, RisingMap};
use alloc::collections::BTreeMap;
use core::hash::{Hash, Hasher};

/// The instants at which this replica learned of the holders and waiters in its table.
///
/// Followers record them too, so ages carry over when a follower becomes the leader. They are not replicated,
/// because the monotonic clocks of two processes cannot be compared.
#[derive(Clone, Debug, Default)]
pub(crate) struct Ages {
    holders: RisingMap<Token, Instant>,
    waiters: BTreeMap<ClientRequest, Instant>,
}

impl Ages {
    /// Records the effect of an applied entry.
    pub(super) fn record(&mut self, now: Instant, effect: &Effect) {
        match *effect {
            Effect::Queued { owner, request, .. } => {
                self.waiters.insert(ClientRequest { owner, request }, now);
            }
            Effect::Granted {
                owner,
                request,
                token,
                ..
            } => {
                self.waiters.remove(&ClientRequest { owner, request });
                self.holders.insert(token, now);
            }
            Effect::Ended { owner, request, .. } => {
                self.waiters.remove(&ClientRequest { owner, request });
            }
            Effect::Freed { token, .. } => {
                self.holders.remove(&token);
            }
            _ => {}
        }
    }

    /// Catches up with a snapshot of the same group. Holders and waiters that were already known keep their
    /// ages.
    pub(super) fn restore(&mut self, now: Instant, table: &Table) {
        self.holders = table
            .tokens()
            .map(|token| (token, *self.holders.get(&token).unwrap_or(&now)))
            .collect();

        self.waiters = table
            .waiters()
            .map(|(_, waiter)| ClientRequest {
                owner: waiter.owner,
                request: waiter.request,
            })
            .map(|id| (id, *self.waiters.get(&id).unwrap_or(&now)))
            .collect();
    }

    /// Returns when a request was granted its lock or, if it is still waiting, when it was queued.
    pub(super) fn since(&self, table: &Table, owner: RaftId, request: RequestNumber) -> Option<Instant> {
        match table.granted(owner, request) {
            Some(token) => self.holders.get(&token).copied(),
            None => self.waiters.get(&ClientRequest { owner, request }).copied(),
        }
    }
}

/// Ages only appear in lists and no decision depends on them, so the exhaustive search treats states that
/// differ only in ages as equal.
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
