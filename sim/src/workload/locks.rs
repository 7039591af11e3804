//! Users that request locks, and release them early, late or never.

use super::RETRY_AFTER;
use crate::app::Cx;
use quorate_core::{
    Duration, Instant, LockCursor, LockError, LockEvent, LockFilter, LockId, LockPage, LockRequest,
};
use rand_chacha::ChaCha8Rng;
use rand_core::{Rng as _, SeedableRng as _};
use std::collections::BTreeMap;

/// Minimum length of a lease.
const MIN_TTL: Duration = Duration::from_secs(1);
/// Maximum time that a user waits, in milliseconds.
const LONGEST_WAIT: u64 = 20_000;
/// The lock that is used only after the chaos.
const TRIAL_KEY: &str = "trial";
/// The lock that each member watches. Most requests are for this one.
const WATCHED_KEY: &str = "lock 0";
/// The other locks. Each is requested as often as it is listed here, relative to the others.
const KEYS: &[u8] = &[0, 0, 0, 0, 1, 1, 2, 3, 3, 3, 4, 4, 5];
/// Locks that are used like elections: each member always holds them or waits for them. So whenever a fault strikes,
/// some member has a long lease that the other members want.
const ELECTIONS: [&str; 2] = ["election 0", "election 1"];
/// Capacity of the semaphore.
const CAPACITY: u32 = 3;

/// Six in `LIST_ONE_IN` lock requests are followed by a request for a list of locks.
const LIST_ONE_IN: u64 = 40;
/// One in `REVOKE_ONE_IN` listed locks is revoked.
const REVOKE_ONE_IN: u64 = 6;

/// Plan of a user for a lock, or for a lock request.
#[derive(Clone, Copy, Debug, Default)]
struct Plan {
    /// Time of the release, or of the cancellation while the request waits.
    release_at: Option<Instant>,
    /// Time between the grant and the release. `None` if the user never releases the lock.
    hold_time: Option<Duration>,
    /// Time between the grant and a change of the lease duration, and the new duration.
    ttl_change: Option<(Duration, Duration)>,
    ttl_change_at: Option<Instant>,
    /// Time between the grant and a downgrade.
    downgrade: Option<Duration>,
    downgrade_at: Option<Instant>,
    trial: Option<Trial>,
}

/// A lock request that must succeed.
#[derive(Clone, Copy, Debug)]
struct Trial {
    key: &'static str,
    wait: Duration,
}

/// The locks and lock requests of one member's users.
#[derive(Debug)]
pub(super) struct Locks {
    /// Lock requests per minute.
    per_minute: u32,
    max_ttl: Duration,
    rng: ChaCha8Rng,
    /// Random stream for lists and revocations.
    query_rng: ChaCha8Rng,
    next: Option<Instant>,
    plans: BTreeMap<LockId, Plan>,
    /// The list of which a page was requested last, and the watch.
    listing: Option<(LockId, LockFilter)>,
    watch: Option<LockId>,
    /// The latest request for each lock in `ELECTIONS`.
    campaigns: BTreeMap<&'static str, LockId>,
    /// Trials that were refused because the lock had too many waiters, and when to retry them.
    retries: Vec<(Instant, Trial)>,
    /// Failed trials.
    pub(super) failures: Vec<String>,
}

impl Locks {
    pub(super) fn new(per_minute: u32, max_ttl: Duration) -> Self {
        Self {
            per_minute,
            max_ttl: max_ttl.max(MIN_TTL),
            rng: ChaCha8Rng::from_seed([0; 32]),
            query_rng: ChaCha8Rng::from_seed([0; 32]),
            next: None,
            plans: BTreeMap::new(),
            listing: None,
            watch: None,
            campaigns: BTreeMap::new(),
            retries: Vec::new(),
            failures: Vec::new(),
        }
    }

    /// Starts the load. The random streams are seeded with the id of the process, so that the other users of the member
    /// draw the same numbers with and without locks.
    pub(super) fn start(&mut self, cx: &Cx<'_>) {
        let mut seed = [0; 32];
        seed[..16].copy_from_slice(&cx.id().to_bytes());
        self.rng = ChaCha8Rng::from_seed(seed);
        self.query_rng = ChaCha8Rng::from_seed(seed);
        self.query_rng.set_stream(1);
        self.next = self.draw_next(cx.now());
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.rng.next_u64() % bound.max(1)
    }

    fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }

    fn millis(&mut self, low: u64, high: u64) -> Duration {
        Duration::from_millis(low + self.below(high.saturating_sub(low) + 1))
    }

    fn draw_next(&mut self, now: Instant) -> Option<Instant> {
        let mean = 60_000_000_000 / u64::from(self.per_minute.max(1));
        let after = Duration::from_nanos(self.below(2 * mean));
        (self.per_minute > 0).then(|| now + after)
    }

    fn ttl(&mut self) -> Duration {
        let max = self.max_ttl.as_millis() as u64;
        match self.below(4) {
            0 => MIN_TTL,
            1 => self.max_ttl,
            _ => self.millis(1_000, max),
        }
    }

    /// Draws a request. The key decides about its kind: most locks are exclusive, one is also shared, and one a
    /// semaphore.
    fn request(&mut self) -> LockRequest {
        let key = KEYS[self.below(KEYS.len() as u64) as usize];
        let name = format!("lock {key}");
        let request = match key {
            3 if self.one_in(3) => LockRequest::new(name),
            3 => LockRequest::read(name),
            4 => {
                let units = 1 + self.below(u64::from(CAPACITY)) as u32;
                // Sometimes, a user assumes another capacity.
                let capacity = CAPACITY + u32::from(self.one_in(16));
                LockRequest::units(name, units, capacity)
            }
            _ => LockRequest::new(name),
        };
        let request = request.ttl(self.ttl());
        let request = match self.below(8) {
            0..3 => request,
            3 | 4 => request.wait(self.millis(50, 2_000)),
            5 | 6 => request.wait(self.millis(2_000, LONGEST_WAIT / 2)),
            _ => request.wait(self.millis(LONGEST_WAIT / 2, LONGEST_WAIT)),
        };
        let request = match self.below(8) {
            0 => request.priority(self.below(256) as u8),
            _ => request,
        };
        match self.one_in(8) {
            true => request.metadata("user", "somebody"),
            false => request,
        }
    }

    fn plan(&mut self, now: Instant, ttl: Duration) -> Plan {
        let hold_time = match self.below(32) {
            0 => None,
            1..4 => Some(ttl + self.millis(0, 2 * ttl.as_millis() as u64)),
            4..8 => Some(self.millis(500, 3_000)),
            _ => Some(self.millis(0, 500)),
        };
        let ttl_change = self.one_in(6).then(|| (self.millis(0, 1_000), self.ttl()));
        let release_at = self.one_in(8).then(|| now + self.millis(0, 1_500));
        Plan {
            release_at,
            hold_time,
            ttl_change,
            ttl_change_at: None,
            downgrade: self.one_in(6).then(|| self.millis(0, 500)),
            downgrade_at: None,
            trial: None,
        }
    }

    fn request_lock(&mut self, cx: &mut Cx<'_>) {
        let request = self.request();
        let ttl = request.ttl.unwrap_or(MIN_TTL);
        let plan = self.plan(cx.now(), ttl);
        // A refusal is a valid result. The checkers follow the calls that were accepted.
        if let Ok(id) = cx.lock(request) {
            self.plans.insert(id, plan);
        }
        if self.watch.is_none() {
            self.watch = cx.node_mut(|node, now| node.watch_lock(now, WATCHED_KEY)).ok();
        }
    }

    /// Requests each lock in `ELECTIONS` that this member neither holds nor waits for.
    fn campaign(&mut self, cx: &mut Cx<'_>) {
        for key in ELECTIONS {
            if self
                .campaigns
                .get(key)
                .is_some_and(|id| self.plans.contains_key(id))
            {
                continue;
            }
            let wait = Duration::from_millis(LONGEST_WAIT);
            let plan = Plan {
                hold_time: Some(self.millis(2_000, LONGEST_WAIT)),
                ..Plan::default()
            };
            if let Ok(id) = cx.lock(LockRequest::new(key).ttl(self.max_ttl).wait(wait)) {
                self.plans.insert(id, plan);
                self.campaigns.insert(key, id);
            }
        }
    }

    /// Sometimes requests a list of locks.
    fn list_locks(&mut self, cx: &mut Cx<'_>) {
        let filter = LockFilter::new();
        let filter = match self.query_rng.next_u64() % LIST_ONE_IN {
            0 => filter,
            1 => filter.held(),
            2 => filter.contested(),
            3 => filter.key("lock ?"),
            4 => filter.owner(cx.id()),
            5 => filter.metadata("user", "some*"),
            _ => return,
        };
        self.list(cx, filter, None);
    }

    pub(super) fn list(&mut self, cx: &mut Cx<'_>, filter: LockFilter, after: Option<LockCursor>) {
        // A refusal is a valid result.
        let listed = cx.list_locks(filter.clone(), after);
        self.listing = listed.ok().map(|id| (id, filter));
    }

    /// Revokes some of the listed locks.
    fn revoke_some(&mut self, cx: &mut Cx<'_>, page: &LockPage) {
        for token in page.rows.iter().filter_map(|row| row.token) {
            if self.query_rng.next_u64().is_multiple_of(REVOKE_ONE_IN) {
                let at_once = self.query_rng.next_u64().is_multiple_of(3);
                let _ = cx.revoke_lock(token, at_once);
            }
        }
    }

    /// Requests two locks that all members request, and releases them at once. Both must be granted in time. Only the
    /// second one was used before.
    pub(super) fn start_trial(&mut self, cx: &mut Cx<'_>, fresh: Duration, used: Duration) {
        for (key, wait) in [(TRIAL_KEY, fresh), ("lock 0", used)] {
            self.attempt(cx, Trial { key, wait });
        }
    }

    fn attempt(&mut self, cx: &mut Cx<'_>, trial: Trial) {
        let request = LockRequest::new(trial.key).wait(trial.wait).ttl(MIN_TTL);
        let plan = Plan {
            hold_time: Some(Duration::ZERO),
            trial: Some(trial),
            ..Plan::default()
        };
        match cx.lock(request) {
            Ok(id) => drop(self.plans.insert(id, plan)),
            Err(error) => self.failures.push(format!("{} refused: {error}", trial.key)),
        }
    }

    /// Returns the number of trials without an outcome.
    pub(super) fn trials(&self) -> usize {
        let pending = self.plans.values().filter(|plan| plan.trial.is_some());
        pending.count() + self.retries.len()
    }

    pub(super) fn event(&mut self, cx: &mut Cx<'_>, event: &LockEvent) {
        match *event {
            LockEvent::Listed { id, ref page } => {
                // Users that have stopped do not revoke locks.
                if self.next.is_some() {
                    self.revoke_some(cx, page);
                }
                if page.next.is_some()
                    && let Some((_, filter)) = self.listing.take_if(|(listed, _)| *listed == id)
                {
                    self.list(cx, filter, page.next.clone());
                }
            }
            LockEvent::Granted { id, .. } => {
                if let Some(plan) = self.plans.get_mut(&id) {
                    plan.release_at = plan.hold_time.map(|hold_time| cx.now() + hold_time);
                    plan.ttl_change_at = plan.ttl_change.map(|(after, _)| cx.now() + after);
                    plan.downgrade_at = plan.downgrade.map(|after| cx.now() + after);
                }
            }
            LockEvent::Failed { id, error } => match self.plans.get(&id).and_then(|plan| plan.trial) {
                // Departed waiters keep their places in the queue for a while.
                Some(trial) if matches!(error, LockError::TooManyWaiters(_)) => {
                    self.plans.remove(&id);
                    self.retries.push((cx.now() + RETRY_AFTER, trial));
                }
                _ => self.ended(id, || error.to_string()),
            },
            // Most holders stop soon. Some continue until their lease ends.
            LockEvent::Stop { id, .. } => {
                let release_at = (!self.one_in(8)).then(|| cx.now() + self.millis(0, 1_000));
                if let Some(plan) = self.plans.get_mut(&id) {
                    plan.release_at = release_at;
                }
            }
            LockEvent::Lost { id, reason, .. } => self.ended(id, || format!("lost: {reason:?}")),
            LockEvent::Released { id } => drop(self.plans.remove(&id)),
            _ => {}
        }
    }

    fn ended(&mut self, id: LockId, reason: impl FnOnce() -> String) {
        if let Some(trial) = self.plans.remove(&id).and_then(|plan| plan.trial) {
            self.failures.push(format!("{}: {}", trial.key, reason()));
        }
    }

    /// Does everything that is due. If `has_stopped` is set, makes no new requests, and releases or cancels all
    /// existing ones.
    pub(super) fn run_due(&mut self, cx: &mut Cx<'_>, has_stopped: bool) {
        let now = cx.now();
        if has_stopped {
            self.next = None;
        } else if self.next.is_some_and(|at| at <= now) {
            self.request_lock(cx);
            self.campaign(cx);
            self.list_locks(cx);
            self.next = self.draw_next(now);
        }
        let (retries, later): (Vec<_>, Vec<_>) = std::mem::take(&mut self.retries)
            .into_iter()
            .partition(|&(at, _)| at <= now);
        self.retries = later;
        for (_, trial) in retries {
            self.attempt(cx, trial);
        }
        let due = |at: Option<Instant>| at.is_some_and(|at| at <= now);
        let plans: Vec<_> = self.plans.iter().map(|(&id, &plan)| (id, plan)).collect();
        for (id, plan) in plans {
            if due(plan.release_at) || (has_stopped && plan.trial.is_none()) {
                // The lock may already be lost, or its request may have failed. The event for that, which ends the
                // plan, follows.
                let _: Result<(), LockError> = cx.unlock(id);
                if let Some(plan) = self.plans.get_mut(&id) {
                    plan.release_at = None;
                }
            } else if due(plan.downgrade_at) {
                let _ = cx.node_mut(|node, now| node.downgrade_lock(now, id));
                self.plans.insert(
                    id,
                    Plan {
                        downgrade_at: None,
                        ..plan
                    },
                );
            } else if due(plan.ttl_change_at)
                && let Some((_, ttl)) = plan.ttl_change
            {
                let _ = cx.set_lock_ttl(id, ttl);
                if let Some(plan) = self.plans.get_mut(&id) {
                    plan.ttl_change_at = None;
                }
            }
        }
    }

    /// Returns when [`run_due`](Self::run_due) has something to do.
    pub(super) fn next_at(&self) -> Option<Instant> {
        let plans = self.plans.values();
        let times = plans
            .flat_map(|plan| [plan.release_at, plan.ttl_change_at, plan.downgrade_at])
            .flatten();
        let retries = self.retries.iter().map(|&(at, _)| at);
        times.chain(self.next).chain(retries).min()
    }

    /// Returns whether there are locks or lock requests.
    pub(super) fn is_busy(&self) -> bool {
        !self.plans.is_empty()
    }
}
