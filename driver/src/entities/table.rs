//! The instances of one set of entities on this replica. The table decides when an instance has to end.
//! It runs no instance. The limits of an instance stand still while its shard is suspended.

use crate::locking::Lease;
use crate::mailbox::Mailbox;
use futures_util::future::AbortHandle;
use quorate_core::{Duration, Instant};
use std::collections::BTreeMap;
use std::sync::Arc;

/// An idle instance is stopped only while fewer instances save. Keys that were used together become idle together,
/// and their time to save would pass while they wait for the application's connections.
const MAX_SAVING: usize = 64;
/// Maximum number of instances that one search for an idle instance looks at. All instances wait during a search.
const MAX_SEARCH: usize = 512;
/// Minimum time between two looks at the limit of an instance that sleeps.
const SLEEP_INTERVAL: Duration = Duration::from_millis(100);

/// The settings for instances.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    pub(super) idle_after: Duration,
    pub(super) save_within: Duration,
    pub(super) stuck_after: Duration,
    pub(super) max_instances: usize,
}

impl Limits {
    pub(super) const fn of(self, cause: DropCause) -> Duration {
        match cause {
            DropCause::Overdue => self.save_within,
            DropCause::Stuck | DropCause::Asleep => self.stuck_after,
        }
    }
}

/// Why the table drops an instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DropCause {
    /// Its time to save has ended.
    Overdue,
    Stuck,
    /// It has slept inside a step for too long.
    Asleep,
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

/// A place in one of the lists of the table: an instant, and a number that orders equal instants.
type Place = (Instant, u64);

/// A shard under one lock. The same shard can have a later lock while a step under the earlier lock still blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ShardId(u64);

/// The shard and the key of an instance.
type Id = (ShardId, Arc<str>);

/// One instance. When this value is dropped, the requests that it has taken fail, and the others go to the next instance.
#[derive(Debug)]
pub(super) struct Instance {
    mailbox: Mailbox,
    abort: AbortHandle,
    /// Its place in `serving`, or in `ending` if it has an `end`.
    place: Place,
    /// Why it has to end. `None` while it serves.
    end: Option<End>,
    /// Since when it was last found stuck, and its place in `stuck` from then.
    stuck: Option<(Instant, Place)>,
    drop_cause: Option<DropCause>,
}

impl Instance {
    pub(super) const fn mailbox(&self) -> &Mailbox {
        &self.mailbox
    }

    pub(super) const fn end(&self) -> Option<End> {
        self.end
    }

    pub(super) const fn drop_cause(&self) -> Option<DropCause> {
        self.drop_cause
    }

    fn abort(&mut self, cause: DropCause) {
        self.drop_cause.get_or_insert(cause);
        self.abort.abort();
    }

    fn is_busy_since(&self, time: Instant) -> bool {
        self.mailbox.busy_since().is_some_and(|since| since <= time)
    }
}

impl Drop for Instance {
    fn drop(&mut self) {
        self.mailbox.release();
    }
}

#[derive(Debug)]
struct Shard {
    lease: Lease,
    instances: BTreeMap<Arc<str>, Instance>,
}

/// Instances, each with the limit at which it is dropped, in the [awake time](Lease::awake_time) of its shard. The place of
/// an instance is never later than its limit.
type Limited = BTreeMap<Place, (Id, Instant)>;

#[derive(Debug)]
pub(super) struct Table {
    limits: Limits,
    shards: BTreeMap<ShardId, Shard>,
    /// The instances that serve, each at a time before which it was not idle. A request does not update this list. An
    /// instance gets its true place when it has reached the front.
    serving: BTreeMap<Place, Id>,
    /// The instances that have to end.
    ending: Limited,
    /// The instances that were found stuck. Some may have gone on since.
    stuck: Limited,
    last_number: u64,
}

impl Table {
    pub(super) const fn new(limits: Limits) -> Self {
        Self {
            limits,
            shards: BTreeMap::new(),
            serving: BTreeMap::new(),
            ending: BTreeMap::new(),
            stuck: BTreeMap::new(),
            last_number: 0,
        }
    }

    pub(super) fn add_shard(&mut self, lease: Lease) -> ShardId {
        self.last_number += 1;
        let (id, instances) = (ShardId(self.last_number), BTreeMap::new());
        self.shards.insert(id, Shard { lease, instances });
        id
    }

    /// Removes a shard after the functions of its instances were dropped. Returns the number of those instances.
    pub(super) fn remove_shard(&mut self, shard: ShardId) -> usize {
        let keys = self.keys(shard);
        for key in &keys {
            self.remove(shard, key);
        }
        self.shards.remove(&shard);
        keys.len()
    }

    pub(super) fn count(&self, shard: ShardId) -> usize {
        self.shards[&shard].instances.len()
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
            stuck: None,
            drop_cause: None,
        };
        let earlier = self
            .shards
            .get_mut(&shard)
            .and_then(|shard| shard.instances.insert(key, instance));
        debug_assert!(earlier.is_none(), "a key has one instance");
    }

    /// Removes an instance whose function has ended.
    pub(super) fn remove(&mut self, shard: ShardId, key: &str) -> Option<Instance> {
        let instance = self.shards.get_mut(&shard)?.instances.remove(key)?;
        self.serving.remove(&instance.place);
        self.ending.remove(&instance.place);
        if let Some((_, place)) = &instance.stuck {
            self.stuck.remove(place);
        }
        Some(instance)
    }

    /// Stops all instances of a shard.
    pub(super) fn stop_shard(&mut self, now: Instant, shard: ShardId) {
        for key in self.keys(shard) {
            self.stop(now, (shard, key), End::Moved);
        }
    }

    /// Returns whether an instance of a shard is inside a step that started no later than `began_by`.
    pub(super) fn has_busy(&self, shard: ShardId, began_by: Instant) -> bool {
        self.shards[&shard]
            .instances
            .values()
            .any(|instance| instance.is_busy_since(began_by))
    }

    /// Drops the instances that [`has_busy`](Self::has_busy) finds.
    pub(super) fn drop_busy(&mut self, shard: ShardId, began_by: Instant, cause: DropCause) {
        let instances = self
            .shards
            .get_mut(&shard)
            .into_iter()
            .flat_map(|shard| shard.instances.values_mut());
        for instance in instances.filter(|instance| instance.is_busy_since(began_by)) {
            instance.abort(cause);
        }
    }

    /// Starts the time after which a stuck instance is dropped. Returns whether the instance is stuck for the first time.
    pub(super) fn watch(&mut self, now: Instant, id: Id) -> bool {
        let place = self.place_at(now + self.limits.stuck_after);
        let limit = self.shards[&id.0].lease.awake_time() + self.limits.stuck_after;
        let Some(instance) = self.get_mut(&id) else {
            return false;
        };
        let known_since = instance.stuck.map(|(since, _)| since);
        let Some(since) = instance
            .mailbox
            .stuck_since()
            .filter(|&since| Some(since) != known_since)
        else {
            return false;
        };
        if let Some((_, earlier)) = instance.stuck.replace((since, place)) {
            self.stuck.remove(&earlier);
        }
        self.stuck.insert(place, (id, limit));
        known_since.is_none()
    }

    /// Stops idle instances, and drops those that have reached a limit. Returns when the next call is due, whatever happens
    /// until then.
    pub(super) fn handle_timeout(&mut self, now: Instant) -> Instant {
        let Limits {
            idle_after,
            save_within,
            stuck_after,
            ..
        } = self.limits;
        while self.ending.len() < MAX_SAVING
            && let Some(id) = self.find_idle(now, idle_after)
        {
            self.stop(now, id, End::Idle);
        }
        while self.check_limit(now, DropCause::Overdue).is_some() {}
        while self.check_limit(now, DropCause::Stuck).is_some() {}
        let next_idle = self.serving.first_key_value().map_or(now, |(place, _)| place.0) + idle_after;
        let next = |list: &Limited, time| list.first_key_value().map_or(now + time, |(place, _)| place.0);
        next_idle
            .min(next(&self.ending, save_within))
            .min(next(&self.stuck, stuck_after))
    }

    /// Drops the first instance of `ending` or `stuck`, or gives it a later place. Returns `None` if no instance is due.
    fn check_limit(&mut self, now: Instant, cause: DropCause) -> Option<()> {
        let is_ending = cause == DropCause::Overdue;
        let list = if is_ending {
            &mut self.ending
        } else {
            &mut self.stuck
        };
        let ((_, number), (id, limit)) = list
            .first_entry()
            .filter(|first| first.key().0 <= now)?
            .remove_entry();
        let shard = self.shards.get_mut(&id.0)?;
        let instance = shard.instances.get_mut(&id.1)?;
        let left = limit.saturating_since(shard.lease.awake_time());
        let place = (now + left.max(SLEEP_INTERVAL), number);
        match &mut instance.stuck {
            _ if is_ending => instance.place = place,
            Some((since, stuck_place)) if instance.mailbox.stuck_since() == Some(*since) => {
                *stuck_place = place
            }
            // It has gone on.
            _ => return Some(()),
        }
        if left.is_zero() {
            instance.abort(cause);
        } else {
            list.insert(place, (id, limit));
        }
        Some(())
    }

    fn get_mut(&mut self, (shard, key): &Id) -> Option<&mut Instance> {
        self.shards.get_mut(shard)?.instances.get_mut(key)
    }

    fn keys(&self, shard: ShardId) -> Vec<Arc<str>> {
        self.shards[&shard].instances.keys().cloned().collect()
    }

    const fn place_at(&mut self, time: Instant) -> Place {
        self.last_number += 1;
        (time, self.last_number)
    }

    /// Returns since when an instance is idle. That time starts again after a suspension.
    fn idle_since(&self, (shard, key): &Id) -> Option<Instant> {
        let shard = &self.shards[shard];
        Some(
            shard.instances[key]
                .mailbox
                .idle_since()?
                .max(shard.lease.resumed_at()?),
        )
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
            let id = first.remove();
            let idle_since = self.idle_since(&id).map(|since| since.min(now));
            let place = self.place_at(idle_since.unwrap_or(now));
            self.get_mut(&id)?.place = place;
            if let Some(since) = idle_since
                && oldest.as_ref().is_none_or(|(earliest, _)| since < *earliest)
            {
                oldest = Some((since, id.clone()));
            }
            self.serving.insert(place, id);
        }
        oldest.filter(|(since, _)| *since + time <= now).map(|(_, id)| id)
    }

    /// Ends the inbox of an instance, and starts its time to save.
    fn stop(&mut self, now: Instant, id: Id, end: End) {
        let place = self.place_at(now + self.limits.save_within);
        let limit = self.shards[&id.0].lease.awake_time() + self.limits.save_within;
        let Some(instance) = self.get_mut(&id).filter(|instance| instance.end.is_none()) else {
            return;
        };
        let earlier = std::mem::replace(&mut instance.place, place);
        instance.end = Some(end);
        instance.mailbox.stop();
        self.serving.remove(&earlier);
        self.ending.insert(place, (id, limit));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::tests::TestClock;
    use crate::mailbox::Mailboxes;
    use crate::shared::slot::lock;
    use crate::shared::{Shared, View};
    use quorate_core::locks::RequestNumber;
    use quorate_core::{Config, LockKey, NodeId};
    use std::task::{Context, Waker};

    const SHARD: ShardId = ShardId(1);

    fn at(seconds: u64) -> Instant {
        Instant::ZERO + Duration::from_secs(seconds)
    }

    /// A table that is full with the instances `a`, `b` and `c`, which still load their state.
    struct Full {
        table: Table,
        clock: Arc<TestClock>,
        lease: Lease,
    }

    impl Full {
        fn new(lease_ends_at: Instant) -> Self {
            let clock = Arc::<TestClock>::default();
            let shared = Arc::new(Shared::new(
                View::default(),
                Arc::<TestClock>::clone(&clock),
                |_| {},
            ));
            let key = LockKey::new("shard").unwrap();
            let lease = Lease::new(
                RequestNumber(1).id(),
                key,
                1,
                Duration::ZERO,
                true,
                Arc::clone(&shared),
            );
            lease.extend(at(0), lease_ends_at, false);
            let mailboxes = Arc::new(Mailboxes::new(
                shared,
                NodeId::from_bytes([1; 16]),
                &Config::default(),
            ));
            let mut table = Table::new(Limits {
                idle_after: Duration::from_secs(100),
                save_within: Duration::from_secs(10),
                stuck_after: Duration::MAX,
                max_instances: 3,
            });
            assert_eq!(table.add_shard(lease.clone()), SHARD);
            for key in ["a", "b", "c"] {
                assert!(table.make_room(at(0)));
                let mailbox = mailboxes.serve(&key.into()).unwrap();
                table.add(at(0), (SHARD, key.into()), mailbox, AbortHandle::new_pair().0);
            }
            Self { table, clock, lease }
        }

        fn instance(&self, key: &str) -> &Instance {
            &self.table.shards[&SHARD].instances[key]
        }

        fn begin_to_wait(&self, key: &str, now: Instant) {
            let cx = Context::from_waker(Waker::noop());
            assert!(self.instance(key).mailbox.poll_take(&cx, now).is_pending());
        }

        fn handle_timeout(&mut self, now: Instant) -> Instant {
            *lock(&self.clock.0) = now;
            self.table.handle_timeout(now)
        }

        fn ends(&self) -> [Option<End>; 3] {
            ["a", "b", "c"].map(|key| self.instance(key).end())
        }
    }

    #[test]
    fn instance_that_is_idle_longest_makes_room() {
        let mut full = Full::new(at(1000));
        assert!(!full.table.make_room(at(0)));
        full.begin_to_wait("c", at(1));
        full.begin_to_wait("b", at(2));
        assert!(full.table.make_room(at(2)));
        assert_eq!(full.ends(), [None, None, Some(End::Evicted)]);
    }

    #[test]
    fn idle_instance_ends_and_is_dropped_after_its_time_to_save() {
        let mut full = Full::new(at(1000));
        full.begin_to_wait("b", at(5));
        assert_eq!(full.handle_timeout(at(100)), at(105));
        assert_eq!(full.ends(), [None; 3]);
        assert_eq!(full.handle_timeout(at(105)), at(115));
        assert_eq!(full.ends(), [None, Some(End::Idle), None]);

        // A move does not begin the time to save again.
        assert_eq!(full.handle_timeout(at(114)), at(115));
        full.table.stop_shard(at(114), SHARD);
        assert_eq!(full.instance("b").drop_cause(), None);
        assert_eq!(full.handle_timeout(at(115)), at(124));
        assert_eq!(full.instance("b").drop_cause(), Some(DropCause::Overdue));
        assert_eq!(full.table.remove_shard(SHARD), 3);
        assert!(full.table.serving.is_empty() && full.table.ending.is_empty());
    }

    #[test]
    fn limits_stand_still_while_shard_is_suspended() {
        let mut full = Full::new(at(4));
        full.begin_to_wait("b", at(0));
        full.table.stop(at(0), (SHARD, "a".into()), End::Moved);
        full.handle_timeout(at(500));
        full.lease.extend(at(500), at(1000), false);
        assert_eq!(full.handle_timeout(at(505)), at(506));
        assert_eq!(full.instance("a").drop_cause(), None);
        full.handle_timeout(at(506));
        assert_eq!(full.instance("a").drop_cause(), Some(DropCause::Overdue));
        full.handle_timeout(at(599));
        assert_eq!(full.instance("b").end(), None);
        full.handle_timeout(at(600));
        assert_eq!(full.instance("b").end(), Some(End::Idle));
    }
}
