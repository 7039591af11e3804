//! The instances of one set of entities on this replica. The table decides when an instance has to end.
//! It reads no clock, and runs no instance.

use crate::cluster::mailbox::Mailbox;
use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;
use futures_util::future::AbortHandle;
use quorate_core::{Duration, Instant};

/// An idle instance is stopped only while fewer instances save. Keys that were used together become idle together,
/// and their time to save would pass while they wait for the application's connections.
const MAX_SAVING: usize = 64;
/// Maximum number of instances that one search for an idle instance looks at. All instances wait during a search.
const MAX_SEARCH: usize = 512;

/// The settings for instances.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    pub(super) idle_after: Duration,
    pub(super) save_within: Duration,
    pub(super) max_instances: usize,
}

/// Why an instance has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    Idle,
    /// It was idle, and another key needed its place.
    Evicted,
    /// Its shard has moved, or the replica has stopped.
    Moved,
    /// Its function has returned before its inbox ended.
    Returned,
    Failed,
    /// Its function was dropped before it had returned.
    Dropped,
}

/// A place in one of the two lists of the table: an instant, and a number that orders equal instants.
type Place = (Instant, u64);

/// The shard and the key of an instance.
type Id = (usize, Arc<str>);

/// One instance. When this value is dropped, the requests that it has taken fail, and the others go to the next instance.
#[derive(Debug)]
pub(super) struct Instance {
    mailbox: Mailbox,
    abort: AbortHandle,
    place: Place,
    /// Why it has to end. `None` while it serves.
    end: Option<End>,
}

impl Instance {
    pub(super) const fn mailbox(&self) -> &Mailbox {
        &self.mailbox
    }

    pub(super) const fn end(&self) -> Option<End> {
        self.end
    }
}

impl Drop for Instance {
    fn drop(&mut self) {
        self.mailbox.release();
    }
}

#[derive(Debug)]
pub(super) struct Table {
    limits: Limits,
    /// The instances of each shard, by key.
    shards: Vec<BTreeMap<Arc<str>, Instance>>,
    /// The instances that serve, each at a time before which it was not idle. A request does not update this list. An
    /// instance gets its true place when it has reached the front.
    serving: BTreeMap<Place, Id>,
    /// The instances that have to end, each at the end of its time to save.
    ending: BTreeMap<Place, Id>,
    last_number: u64,
}

impl Table {
    pub(super) fn new(shards: usize, limits: Limits) -> Self {
        Self {
            limits,
            shards: (0..shards).map(|_| BTreeMap::new()).collect(),
            serving: BTreeMap::new(),
            ending: BTreeMap::new(),
            last_number: 0,
        }
    }

    pub(super) fn count(&self, shard: usize) -> usize {
        self.shards[shard].len()
    }

    /// Returns whether a new instance may be added. At the limit, the instance that has been idle longest has to end.
    pub(super) fn make_room(&mut self, now: Instant) -> bool {
        if self.serving.len() >= self.limits.max_instances
            && let Some(id) = self.find_idle(now, Duration::ZERO)
        {
            self.stop(now, id, End::Evicted);
        }
        self.serving.len() < self.limits.max_instances
    }

    pub(super) fn add(&mut self, now: Instant, (shard, key): Id, mailbox: Mailbox, abort: AbortHandle) {
        let place = self.place_at(now);
        self.serving.insert(place, (shard, Arc::clone(&key)));
        let instance = Instance {
            mailbox,
            abort,
            place,
            end: None,
        };
        let earlier = self.shards[shard].insert(key, instance);
        debug_assert!(earlier.is_none(), "a key has one instance");
    }

    /// Removes an instance whose function has ended.
    pub(super) fn remove(&mut self, shard: usize, key: &str) -> Option<Instance> {
        let instance = self.shards[shard].remove(key)?;
        self.serving.remove(&instance.place);
        self.ending.remove(&instance.place);
        Some(instance)
    }

    /// Removes all instances of a shard, after their functions were dropped.
    pub(super) fn clear(&mut self, shard: usize) {
        for key in self.keys(shard) {
            self.remove(shard, &key);
        }
    }

    /// Stops all instances of a shard.
    pub(super) fn stop_shard(&mut self, now: Instant, shard: usize) {
        for key in self.keys(shard) {
            self.stop(now, (shard, key), End::Moved);
        }
    }

    /// Stops idle instances, and drops the instances whose time to save has ended. Returns when the next call is
    /// due, whatever happens until then.
    pub(super) fn handle_timeout(&mut self, now: Instant) -> Instant {
        let Limits {
            idle_after,
            save_within,
            ..
        } = self.limits;
        while self.ending.len() < MAX_SAVING
            && let Some(id) = self.find_idle(now, idle_after)
        {
            self.stop(now, id, End::Idle);
        }
        while let Some(first) = self.ending.first_entry().filter(|first| first.key().0 <= now) {
            let (shard, key) = first.remove();
            self.shards[shard][&key].abort.abort();
        }
        let first = |list: &BTreeMap<Place, Id>| list.first_key_value().map(|(place, _)| place.0);
        let next_idle = first(&self.serving).unwrap_or(now) + idle_after;
        next_idle.min(first(&self.ending).unwrap_or(now + save_within))
    }

    fn keys(&self, shard: usize) -> Vec<Arc<str>> {
        self.shards[shard].keys().cloned().collect()
    }

    const fn place_at(&mut self, time: Instant) -> Place {
        self.last_number += 1;
        (time, self.last_number)
    }

    /// Returns an instance that has been idle for `time`: the one that has been idle longest, as far as the search goes.
    fn find_idle(&mut self, now: Instant, time: Duration) -> Option<Id> {
        let mut oldest: Option<(Instant, Id)> = None;
        for _ in 0..self.serving.len().min(MAX_SEARCH) {
            let first = self.serving.first_entry()?;
            let listed_at = first.key().0;
            if now < listed_at + time || oldest.as_ref().is_some_and(|(since, _)| *since <= listed_at) {
                break;
            }
            let (shard, key) = first.remove();
            let idle_since = self.shards[shard][&key]
                .mailbox
                .idle_since()
                .map(|since| since.min(now));
            let place = self.place_at(idle_since.unwrap_or(now));
            self.shards[shard].get_mut(&key)?.place = place;
            if let Some(since) = idle_since
                && oldest.as_ref().is_none_or(|(earliest, _)| since < *earliest)
            {
                oldest = Some((since, (shard, Arc::clone(&key))));
            }
            self.serving.insert(place, (shard, key));
        }
        oldest.filter(|(since, _)| *since + time <= now).map(|(_, id)| id)
    }

    /// Ends the inbox of an instance, and begins its time to save.
    fn stop(&mut self, now: Instant, id: Id, end: End) {
        let place = self.place_at(now + self.limits.save_within);
        let instance = self.shards[id.0].get_mut(&id.1);
        let Some(instance) = instance.filter(|instance| instance.end.is_none()) else {
            return;
        };
        self.serving.remove(&instance.place);
        instance.place = place;
        instance.end = Some(end);
        instance.mailbox.stop();
        self.ending.insert(place, id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::tests::TestClock;
    use crate::cluster::{Mailboxes, Shared, View, lock};
    use core::task::{Context, Waker};
    use quorate_core::{Config, NodeId};

    fn at(seconds: u64) -> Instant {
        Instant::ZERO + Duration::from_secs(seconds)
    }

    /// Returns a table that is full with the instances `a`, `b` and `c`, which still load their state.
    fn full_table(clock: &Arc<TestClock>) -> Table {
        let shared = Arc::new(Shared::new(View::default(), Arc::<TestClock>::clone(clock)));
        let mailboxes = Arc::new(Mailboxes::new(
            shared,
            NodeId::from_bytes([1; 16]),
            &Config::default(),
        ));
        let limits = Limits {
            idle_after: Duration::from_secs(100),
            save_within: Duration::from_secs(10),
            max_instances: 3,
        };
        let mut table = Table::new(1, limits);
        for key in ["a", "b", "c"] {
            assert!(table.make_room(at(0)));
            let mailbox = mailboxes.serve(&key.into()).unwrap();
            table.add(at(0), (0, key.into()), mailbox, AbortHandle::new_pair().0);
        }
        table
    }

    fn begin_to_wait(table: &Table, clock: &TestClock, key: &str, now: Instant) {
        *lock(&clock.0) = now;
        let cx = Context::from_waker(Waker::noop());
        assert!(table.shards[0][key].mailbox.poll_take(&cx).is_pending());
    }

    fn ends(table: &Table) -> [Option<End>; 3] {
        ["a", "b", "c"].map(|key| table.shards[0][key].end())
    }

    #[test]
    fn instance_that_is_idle_longest_makes_room() {
        let clock = Arc::default();
        let mut table = full_table(&clock);
        assert!(!table.make_room(at(0)));
        begin_to_wait(&table, &clock, "c", at(1));
        begin_to_wait(&table, &clock, "b", at(2));
        assert!(table.make_room(at(2)));
        assert_eq!(ends(&table), [None, None, Some(End::Evicted)]);
    }

    #[test]
    fn idle_instance_ends_and_is_dropped_after_its_time_to_save() {
        let clock = Arc::default();
        let mut table = full_table(&clock);
        let is_dropped = |table: &Table| table.shards[0]["b"].abort.is_aborted();
        begin_to_wait(&table, &clock, "b", at(5));
        assert_eq!(table.handle_timeout(at(100)), at(105));
        assert_eq!(ends(&table), [None; 3]);
        assert_eq!(table.handle_timeout(at(105)), at(115));
        assert_eq!(ends(&table), [None, Some(End::Idle), None]);

        // A move does not begin the time to save again.
        table.stop_shard(at(114), 0);
        assert_eq!(table.handle_timeout(at(114)), at(115));
        assert!(!is_dropped(&table));
        assert_eq!(table.handle_timeout(at(115)), at(124));
        assert!(is_dropped(&table));
        table.clear(0);
        assert!(table.serving.is_empty() && table.ending.is_empty());
    }
}
