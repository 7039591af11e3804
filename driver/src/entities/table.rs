//! The table of one topic's instances on this replica.
//!
//! The table decides when an instance has to end, but does not run it. An instance's time limits are paused
//! while its shard is suspended.

use crate::lease::Lease;
use crate::mailbox::Mailbox;
use futures_util::future::AbortHandle;
use quorate_core::{Duration, Instant};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Idle instances are stopped only while fewer than this many instances are saving. Keys that were used
/// together become idle together, and would use up their time to save waiting for database connections.
const MAX_SAVING: usize = 64;
/// Maximum number of instances that one search for an idle instance visits. A search blocks all instances.
const MAX_SEARCH: usize = 512;
/// Minimum time between two checks of an instance's deadline, which may never approach during a suspension.
const MIN_RECHECK: Duration = Duration::from_millis(100);

/// The settings for instances.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    pub(super) idle_after: Duration,
    pub(super) finish_within: Duration,
    pub(super) stuck_after: Duration,
    pub(super) max_instances: usize,
}

impl Limits {
    pub(super) const fn of(self, cause: DropCause) -> Duration {
        match cause {
            DropCause::Overdue => self.finish_within,
            DropCause::Stuck | DropCause::Asleep | DropCause::Alarm => self.stuck_after,
        }
    }
}

/// Why the table drops an instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DropCause {
    /// It has run out of time to save.
    Overdue,
    /// It has been stuck for too long.
    Stuck,
    /// It has been suspended inside a step for too long.
    Asleep,
    /// It has neither answered an alarm nor asked for a request for too long.
    Alarm,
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

/// A position in one of the table's lists, which are ordered by time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    at: Instant,
    /// Breaks ties. No two entries have the same number, even in different lists.
    number: u64,
}

/// Identifies a shard under one lock. The same shard can be locked again while a step under the earlier lock
/// is still blocking.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ShardId(u64);

#[derive(Clone, Debug)]
pub(super) struct InstanceId {
    shard: ShardId,
    key: Arc<str>,
}

impl InstanceId {
    pub(super) const fn new(shard: ShardId, key: Arc<str>) -> Self {
        Self { shard, key }
    }
}

/// The last time that an instance was found stuck.
#[derive(Clone, Copy, Debug)]
struct Stuck {
    since: Instant,
    /// The instance's position in [`Table::stuck`].
    position: Position,
}

/// One instance. Dropping it fails the requests that it has taken, and leaves the rest to the next instance.
#[derive(Debug)]
pub(super) struct Instance {
    mailbox: Mailbox,
    abort: AbortHandle,
    /// Its position in [`Table::serving`], or in [`Table::ending`] once it has an `end`.
    position: Position,
    /// Why it has to end. `None` while it is serving.
    end: Option<End>,
    stuck: Option<Stuck>,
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

/// The time at which an instance is dropped.
#[derive(Debug)]
struct Deadline {
    id: InstanceId,
    /// Measured in the [awake time](Lease::awake_time) of the instance's shard.
    limit: Instant,
}

/// Deadlines, ordered by when they have to be checked.
///
/// A suspension can only postpone a deadline, so a check may come too early but never too late.
#[derive(Debug, Default)]
struct Deadlines {
    by_check: BTreeMap<Position, Deadline>,
}

impl Deadlines {
    fn len(&self) -> usize {
        self.by_check.len()
    }

    fn insert(&mut self, position: Position, deadline: Deadline) {
        self.by_check.insert(position, deadline);
    }

    fn remove(&mut self, position: Position) {
        self.by_check.remove(&position);
    }

    fn next_check(&self) -> Option<Instant> {
        self.by_check.keys().next().map(|position| position.at)
    }

    fn pop_due(&mut self, now: Instant) -> Option<(Position, Deadline)> {
        if self.next_check()? > now {
            return None;
        }
        self.by_check.pop_first()
    }
}

#[derive(Debug)]
pub(super) struct Table {
    limits: Limits,
    shards: BTreeMap<ShardId, Shard>,
    /// The instances that are serving, ordered by the earliest time since which they could have been idle.
    ///
    /// Requests do not update this list. An instance is moved to its true position when it reaches the front.
    serving: BTreeMap<Position, InstanceId>,
    /// The instances that have to end.
    ending: Deadlines,
    /// The instances that were found stuck. Some may have recovered since.
    stuck: Deadlines,
    /// The last number that was given to a shard or a position.
    last_number: u64,
}

impl Table {
    pub(super) fn new(limits: Limits) -> Self {
        Self {
            limits,
            shards: BTreeMap::new(),
            serving: BTreeMap::new(),
            ending: Deadlines::default(),
            stuck: Deadlines::default(),
            last_number: 0,
        }
    }

    pub(super) fn add_shard(&mut self, lease: Lease) -> ShardId {
        self.last_number += 1;
        let id = ShardId(self.last_number);

        let instances = BTreeMap::new();
        self.shards.insert(id, Shard { lease, instances });
        id
    }

    /// Removes a shard after its instances' futures have been dropped. Returns the number of those instances.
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

    /// Returns whether a new instance may be added. At the limit, first evicts the instance that has been
    /// idle longest.
    pub(super) fn make_room(&mut self, now: Instant) -> bool {
        if self.serving.len() >= self.limits.max_instances
            && let Some(id) = self.next_to_evict(now, Duration::ZERO)
        {
            self.stop(now, id, End::Evicted);
        }
        self.serving.len() < self.limits.max_instances
    }

    pub(super) fn add(&mut self, now: Instant, id: InstanceId, mailbox: Mailbox, abort: AbortHandle) {
        let position = self.position_at(now);
        self.serving.insert(position, id.clone());

        let instance = Instance {
            mailbox,
            abort,
            position,
            end: None,
            stuck: None,
            drop_cause: None,
        };
        if let Some(shard) = self.shards.get_mut(&id.shard) {
            let earlier = shard.instances.insert(id.key, instance);
            debug_assert!(earlier.is_none(), "key already has an instance");
        }
    }

    /// Removes an instance whose function has ended.
    pub(super) fn remove(&mut self, shard: ShardId, key: &str) -> Option<Instance> {
        let instance = self.shards.get_mut(&shard)?.instances.remove(key)?;

        // Positions are unique, so only the list that contains the instance is affected.
        self.serving.remove(&instance.position);
        self.ending.remove(instance.position);
        if let Some(stuck) = instance.stuck {
            self.stuck.remove(stuck.position);
        }

        Some(instance)
    }

    /// Stops all instances of a shard.
    pub(super) fn stop_shard(&mut self, now: Instant, shard: ShardId) {
        for key in self.keys(shard) {
            self.stop(now, InstanceId::new(shard, key), End::Moved);
        }
    }

    /// Stops an instance if it is idle and has still had only one request.
    ///
    /// The alarm has checked this too, but from another task, so a request may have arrived since.
    pub(super) fn retire(&mut self, now: Instant, id: InstanceId) {
        let Some(instance) = self.get_mut(&id) else {
            return;
        };

        if instance.mailbox.has_taken_only_one() && self.idle_since(&id).is_some() {
            self.stop(now, id, End::Idle);
        }
    }

    /// Drops an instance if it has been inside one step, with an alarm unanswered, for too long.
    ///
    /// Such an instance is never found stuck, because no other request may ever come to wait for it.
    pub(super) fn check_alarm(&mut self, now: Instant, id: &InstanceId, sent_at: Instant) {
        // The time restarts after a suspension.
        let Some(resumed_at) = self.shards[&id.shard].lease.resumed_at() else {
            return;
        };
        let stuck_after = self.limits.stuck_after;
        let Some(instance) = self.get_mut(id) else {
            return;
        };

        match instance.mailbox.busy_since() {
            Some(since) if since.max(sent_at).max(resumed_at) + stuck_after <= now => {
                instance.abort(DropCause::Alarm);
            }
            Some(_) => {}
            // An instance that takes requests in batches looks as if it were waiting.
            None => instance.mailbox.probe_reader(),
        }
    }

    /// Returns whether any of a shard's instances is inside a step that started no later than `began_by`.
    pub(super) fn has_busy(&self, shard: ShardId, began_by: Instant) -> bool {
        self.shards[&shard]
            .instances
            .values()
            .any(|instance| instance.is_busy_since(began_by))
    }

    /// Drops the instances that [`has_busy`](Self::has_busy) finds.
    pub(super) fn drop_busy(&mut self, shard: ShardId, began_by: Instant, cause: DropCause) {
        let Some(shard) = self.shards.get_mut(&shard) else {
            return;
        };

        for instance in shard.instances.values_mut() {
            if instance.is_busy_since(began_by) {
                instance.abort(cause);
            }
        }
    }

    /// Starts the countdown to dropping a stuck instance. Returns whether it is stuck for the first time.
    pub(super) fn mark_stuck(&mut self, now: Instant, id: InstanceId) -> bool {
        let position = self.position_at(now + self.limits.stuck_after);
        let limit = self.shards[&id.shard].lease.awake_time() + self.limits.stuck_after;
        let Some(instance) = self.get_mut(&id) else {
            return false;
        };

        // Do nothing if the instance has already recovered, or if its countdown is already running.
        let Some(since) = instance.mailbox.stuck_since() else {
            return false;
        };
        if instance.stuck.is_some_and(|stuck| stuck.since == since) {
            return false;
        }

        let previous = instance.stuck.replace(Stuck { since, position });
        if let Some(previous) = previous {
            self.stuck.remove(previous.position);
        }
        self.stuck.insert(position, Deadline { id, limit });

        previous.is_none()
    }

    /// Stops idle instances, and drops those that have reached a deadline.
    ///
    /// Returns when the next call is due. Nothing that happens in the meantime can make it due earlier.
    pub(super) fn handle_timeout(&mut self, now: Instant) -> Instant {
        self.stop_idle(now);
        self.drop_overdue(now);
        self.drop_stuck(now);

        // For an empty list, assume that an instance joins it right now.
        let first_idle = self.serving.keys().next().map_or(now, |position| position.at);
        let next_idle = first_idle + self.limits.idle_after;
        let next_overdue = self
            .ending
            .next_check()
            .unwrap_or(now + self.limits.finish_within);
        let next_stuck = self.stuck.next_check().unwrap_or(now + self.limits.stuck_after);

        next_idle.min(next_overdue).min(next_stuck)
    }

    fn stop_idle(&mut self, now: Instant) {
        while self.ending.len() < MAX_SAVING {
            let Some(id) = self.next_to_evict(now, self.limits.idle_after) else {
                return;
            };
            self.stop(now, id, End::Idle);
        }
    }

    /// Drops the instances that have run out of time to save.
    fn drop_overdue(&mut self, now: Instant) {
        while let Some((due, deadline)) = self.ending.pop_due(now) {
            let postponed = self.postpone(now, due, &deadline);
            let Some(instance) = self.get_mut(&deadline.id) else {
                return;
            };

            if let Some(position) = postponed {
                instance.position = position;
                self.ending.insert(position, deadline);
            } else {
                instance.abort(DropCause::Overdue);
            }
        }
    }

    /// Drops the instances that have been stuck for too long.
    fn drop_stuck(&mut self, now: Instant) {
        while let Some((due, deadline)) = self.stuck.pop_due(now) {
            let postponed = self.postpone(now, due, &deadline);
            let Some(instance) = self.get_mut(&deadline.id) else {
                return;
            };

            // Skip an instance that has recovered. If it is stuck again, it gets a new deadline.
            let Some(stuck) = &mut instance.stuck else {
                continue;
            };
            if instance.mailbox.stuck_since() != Some(stuck.since) {
                continue;
            }

            if let Some(position) = postponed {
                stuck.position = position;
                self.stuck.insert(position, deadline);
            } else {
                instance.abort(DropCause::Stuck);
            }
        }
    }

    /// Returns the position for checking a deadline again, or `None` if the deadline has been reached.
    fn postpone(&self, now: Instant, due: Position, deadline: &Deadline) -> Option<Position> {
        let shard = self.shards.get(&deadline.id.shard)?;
        let time_left = deadline.limit.saturating_since(shard.lease.awake_time());
        if time_left.is_zero() {
            return None;
        }

        Some(Position {
            at: now + time_left.max(MIN_RECHECK),
            number: due.number,
        })
    }

    fn get_mut(&mut self, id: &InstanceId) -> Option<&mut Instance> {
        self.shards.get_mut(&id.shard)?.instances.get_mut(&id.key)
    }

    fn keys(&self, shard: ShardId) -> Vec<Arc<str>> {
        self.shards[&shard].instances.keys().cloned().collect()
    }

    const fn position_at(&mut self, at: Instant) -> Position {
        self.last_number += 1;
        Position {
            at,
            number: self.last_number,
        }
    }

    /// Returns since when an instance has been idle. The idle time restarts after a suspension.
    fn idle_since(&self, id: &InstanceId) -> Option<Instant> {
        let shard = &self.shards[&id.shard];
        let waiting_since = shard.instances[&id.key].mailbox.idle_since()?;
        let resumed_at = shard.lease.resumed_at()?;
        Some(waiting_since.max(resumed_at))
    }

    /// Returns the longest-idle instance that a bounded search finds, if it has been idle for `min_idle`.
    ///
    /// `serving` is an approximate LRU list that is sorted lazily, so this also moves the entries that it
    /// visits.
    fn next_to_evict(&mut self, now: Instant, min_idle: Duration) -> Option<InstanceId> {
        let mut oldest: Option<(Instant, InstanceId)> = None;

        for _ in 0..self.serving.len().min(MAX_SEARCH) {
            // No instance has been idle for longer than its position says. So stop once the front of the list
            // is too recent to qualify, or to beat the best candidate.
            let first = self.serving.first_entry()?;
            let listed_at = first.key().at;
            if now < listed_at + min_idle || oldest.as_ref().is_some_and(|(since, _)| *since <= listed_at) {
                break;
            }

            // Move the instance to its true position, which for a busy instance is the back.
            let id = first.remove();
            let idle_since = self.idle_since(&id).map(|since| since.min(now));
            let position = self.position_at(idle_since.unwrap_or(now));
            self.get_mut(&id)?.position = position;

            if let Some(since) = idle_since
                && oldest.as_ref().is_none_or(|(earliest, _)| since < *earliest)
            {
                oldest = Some((since, id.clone()));
            }
            self.serving.insert(position, id);
        }

        let (since, id) = oldest?;
        (since + min_idle <= now).then_some(id)
    }

    /// Ends an instance's inbox, and starts its time to save.
    fn stop(&mut self, now: Instant, id: InstanceId, end: End) {
        let position = self.position_at(now + self.limits.finish_within);
        let limit = self.shards[&id.shard].lease.awake_time() + self.limits.finish_within;
        let Some(instance) = self.get_mut(&id) else {
            return;
        };

        // An instance that is already ending keeps its reason and its deadline.
        if instance.end.is_some() {
            return;
        }

        let previous = std::mem::replace(&mut instance.position, position);
        instance.end = Some(end);
        instance.mailbox.stop();

        self.serving.remove(&previous);
        self.ending.insert(position, Deadline { id, limit });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::tests::TestClock;
    use crate::mailbox::Mailboxes;
    use crate::mailbox::tests::Sender;
    use crate::shared::{Shared, View};
    use crate::sync::lock;
    use quorate_core::internal::RequestNumber;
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
        mailboxes: Arc<Mailboxes>,
        sender: Sender,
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
                finish_within: Duration::from_secs(10),
                stuck_after: Duration::MAX,
                max_instances: 3,
            });
            assert_eq!(table.add_shard(lease.clone()), SHARD);

            for key in ["a", "b", "c"] {
                assert!(table.make_room(at(0)));
                let mailbox = mailboxes.serve(&key.into()).unwrap();
                table.add(
                    at(0),
                    InstanceId::new(SHARD, key.into()),
                    mailbox,
                    AbortHandle::new_pair().0,
                );
            }

            Self {
                table,
                clock,
                lease,
                mailboxes,
                sender: Sender::new(),
            }
        }

        fn instance(&self, key: &str) -> &Instance {
            &self.table.shards[&SHARD].instances[key]
        }

        fn begin_to_wait(&self, key: &str, now: Instant) {
            let cx = Context::from_waker(Waker::noop());
            assert!(self.instance(key).mailbox.poll_take(&cx, now).is_pending());
        }

        /// Lets an instance take a request and drop its reply.
        fn handle_request(&mut self, key: &'static str) {
            let mut request = self.sender.request(at(0), 0);
            request.topic = key.into();
            self.mailboxes.deliver(at(0), 0, [request].into_iter());

            let cx = Context::from_waker(Waker::noop());
            assert!(self.instance(key).mailbox.poll_take(&cx, at(0)).is_ready());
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
        assert!(full.table.serving.is_empty() && full.table.ending.by_check.is_empty());
    }

    #[test]
    fn retiring_spares_an_instance_that_is_busy_or_has_had_another_request() {
        let mut full = Full::new(at(1000));
        for key in ["a", "b", "b", "c"] {
            full.handle_request(key);
        }
        full.begin_to_wait("a", at(0));
        full.begin_to_wait("b", at(0));

        for key in ["a", "b", "c"] {
            full.table.retire(at(0), InstanceId::new(SHARD, key.into()));
        }
        assert_eq!(full.ends(), [Some(End::Idle), None, None]);
    }

    #[test]
    fn limits_stand_still_while_shard_is_suspended() {
        let mut full = Full::new(at(4));
        full.begin_to_wait("b", at(0));
        full.table
            .stop(at(0), InstanceId::new(SHARD, "a".into()), End::Moved);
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
