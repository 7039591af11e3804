//! The built-in program: async code that uses locks, planned runs and elections through the real driver.
//!
//! The checkers see what the node does. This program checks what the driver makes of it: the promises of guards,
//! leases, watches and elections.

use crate::fault::FaultKind;
use crate::program::Env;
use crate::random::Random;
use crate::schedule::Schedule;
use crate::world::{NodeIndex, START};
use quorate_core::{Duration, Instant, LockFilter};
use quorate_driver::{Cluster, Lease, LockError, LockGuard};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::SystemTime;

/// Maximum time of a step after the recovery, when nothing disturbs it.
const IN_TIME: Duration = Duration::from_millis(100);
/// Number of tasks that use locks in each process.
const TASKS: u64 = 2;
const ELECTION: &str = "election";
const TOPIC: &str = "echo";
const WATCHED: &str = "lock 2";

/// The state that the processes of one run share, outside of the cluster.
#[derive(Debug)]
pub(crate) struct Program {
    /// End of the load, in true time.
    until: Instant,
    /// Whether the documented assumptions hold, so that no two leases of an exclusive lock may overlap.
    is_exclusive: bool,
    /// The leases under which tasks work, by token.
    writers: RefCell<BTreeMap<u64, Lease>>,
    /// The processes whose tasks have ended after the load.
    stopped: RefCell<BTreeSet<NodeIndex>>,
    may_check: Cell<bool>,
    /// The processes whose checks have ended, with the error that has ended them early.
    checked: RefCell<BTreeMap<NodeIndex, Option<LockError>>>,
}

/// The claim of a task that it is the only writer. It ends when it is dropped.
struct Writer(Rc<Program>, u64);

impl Drop for Writer {
    fn drop(&mut self) {
        self.0.writers.borrow_mut().remove(&self.1);
    }
}

impl Program {
    pub(crate) fn new(schedule: &Schedule) -> Rc<Self> {
        let changes_max_ttl = schedule
            .faults
            .iter()
            .any(|fault| matches!(fault.kind, FaultKind::MaxTtl { .. }));
        let breaks_assumption = |kind| match kind {
            FaultKind::DeleteRecord => changes_max_ttl,
            FaultKind::Drift { ppm, .. } => ppm.abs() > 10_000,
            FaultKind::Jump { .. } | FaultKind::Freeze { .. } => true,
            _ => false,
        };
        Rc::new(Self {
            until: START + schedule.chaos,
            is_exclusive: (schedule.witness
                || schedule.hosts - schedule.observers <= usize::from(schedule.cluster_size))
                && !schedule.faults.iter().any(|fault| breaks_assumption(fault.kind)),
            writers: RefCell::default(),
            stopped: RefCell::default(),
            may_check: Cell::new(false),
            checked: RefCell::default(),
        })
    }

    /// Returns whether all operations of a process have ended.
    pub(crate) fn has_stopped(&self, process: NodeIndex) -> bool {
        self.stopped.borrow().contains(&process)
    }

    /// Lets the processes that have stopped check the API.
    pub(crate) fn begin_checks(&self) {
        self.may_check.set(true);
    }

    pub(crate) fn has_checked(&self, process: NodeIndex) -> bool {
        self.checked.borrow().contains_key(&process)
    }

    /// Returns the error of a call in the checks of a process. No process should have one.
    pub(crate) fn error(&self, process: NodeIndex) -> Option<String> {
        self.checked
            .borrow()
            .get(&process)?
            .as_ref()
            .map(ToString::to_string)
    }

    /// Runs in each process.
    pub(crate) async fn run(self: Rc<Self>, cluster: Cluster, env: Env) {
        let user = |purpose| User {
            program: Rc::clone(&self),
            cluster: cluster.clone(),
            env: env.clone(),
            random: Random::new(env.random(), purpose, 0),
        };
        env.spawn(cluster.byte_topic(TOPIC).serve(async |payload, _| Ok(payload)));
        let mut error = None;
        // A large cluster has only a few users.
        if env.host().is_some_and(|host| host.0 < super::MAX_USERS) {
            let subscriber = user("subscriber").subscribe().await;
            let tasks: Vec<_> = (0..TASKS).map(|_| env.spawn(user("load").load())).collect();
            for task in tasks {
                task.await;
            }
            self.stopped.borrow_mut().extend(env.process());
            while !self.may_check.get() {
                env.sleep(IN_TIME).await;
            }
            error = user("checks").check(subscriber).await.err();
            if error.is_none() {
                env.cover("program checked");
            }
        }
        self.stopped.borrow_mut().extend(env.process());
        self.checked
            .borrow_mut()
            .extend(env.process().map(|process| (process, error)));
        // The node would leave if the program ended.
        std::future::pending::<()>().await;
    }
}

/// The last items of a watch and of an election's stream: the tokens of the holders, and the token of the leader.
#[derive(Debug, Default)]
struct Subscriber {
    holders: RefCell<Option<Vec<Option<u64>>>>,
    leader: Cell<Option<Option<u64>>>,
}

/// One task of a process.
struct User {
    program: Rc<Program>,
    cluster: Cluster,
    env: Env,
    random: Random,
}

impl User {
    async fn subscribe(self) -> Rc<Subscriber> {
        let subscriber = Rc::new(Subscriber::default());
        if let Ok(mut watch) = self.cluster.watch_lock(WATCHED).await {
            let subscriber = Rc::clone(&subscriber);
            self.env.spawn(async move {
                while let Some(info) = watch.next().await {
                    subscriber
                        .holders
                        .replace(Some(info.holders.iter().map(|row| row.token).collect()));
                }
                subscriber.holders.replace(None);
            });
        }
        if let Ok(mut leaders) = self.cluster.elect(ELECTION).observe().await {
            let subscriber = Rc::clone(&subscriber);
            self.env.spawn(async move {
                while let Some(leader) = leaders.next().await {
                    subscriber.leader.set(Some(leader.map(|leader| leader.token)));
                }
                subscriber.leader.set(None);
            });
        }
        subscriber
    }

    /// Does random operations until the chaos ends. Most are dropped after a while, at any point. The others have no
    /// deadline, and must end after the recovery.
    async fn load(mut self) {
        while self.env.true_time() < self.program.until {
            let limit = match self.random.below(8) {
                0 => Duration::from_micros(self.random.below(2_000)),
                1 | 2 => Duration::MAX,
                _ => self.random.scaled_millis(10, 10_000),
            };
            let env = self.env.clone();
            env.timeout(limit, self.operate()).await;
            let pause = if self.random.one_in(3) {
                1
            } else {
                self.random.below(3_000)
            };
            env.sleep(Duration::from_millis(pause)).await;
        }
    }

    fn ttl(&mut self) -> Duration {
        self.random
            .choose(&[Duration::from_secs(1), self.cluster.config().max_ttl])
    }

    /// Does one operation. Any error is a valid result during the chaos.
    async fn operate(&mut self) {
        let (cluster, env) = (self.cluster.clone(), self.env.clone());
        let key = format!("lock {}", self.random.choose(&[0, 0, 0, 1, 1, 1, 2]));
        let (ttl, time) = (self.ttl(), self.random.scaled_millis(1, 2_000));
        match self.random.below(32) {
            0..8 => {
                if let Ok(guard) = cluster.lock(key).ttl(ttl).acquire().await {
                    self.hold(guard).await;
                }
            }
            8..10 => {
                if let Ok(guard) = cluster.lock(key).try_acquire().await {
                    self.hold(guard).await;
                }
            }
            10..16 => {
                _ = cluster
                    .lock(key)
                    .ttl(ttl)
                    .run(|lease| self.work(lease, time))
                    .await
            }
            16..18 => {
                let _reader = cluster.lock_shared(key).wait(time).acquire().await;
                env.sleep(time).await;
            }
            18..21 => {
                let election = cluster.elect(ELECTION).value(env.to_string()).ttl(ttl);
                // The loop would go on until the shutdown.
                env.timeout(time * 8, election.lead(|lease| self.work(lease, time)))
                    .await;
            }
            21..25 => {
                let due =
                    SystemTime::UNIX_EPOCH + Duration::from_secs(env.true_time().as_nanos() / 5_000_000_000);
                let fails = self.random.one_in(8);
                let work = async |lease| {
                    self.work(lease, time).await;
                    if fails { Err(()) } else { Ok(()) }
                };
                let _ = cluster.job("job").once(due, work).await;
            }
            25..28 => {
                let rows = cluster
                    .list_locks(LockFilter::new().held())
                    .all()
                    .await
                    .unwrap_or_default();
                if let Some(token) = rows
                    .get(self.random.below(rows.len() as u64) as usize)
                    .and_then(|row| row.token)
                {
                    let _ = cluster.revoke(token).await;
                }
            }
            28 => _ = cluster.byte_topic(TOPIC).broadcast(&"news".into()).await,
            29 | 30 => {
                _ = cluster
                    .byte_topic(TOPIC)
                    .timeout(time)
                    .request_all(&"question".into())
                    .await
            }
            _ if self.random.one_in(8) && env.true_time() + Duration::from_secs(1) < self.program.until => {
                cluster.shutdown().await;
            }
            _ => {}
        }
    }

    /// Claims that no other task writes under the same lock.
    fn begin_writing(&self, lease: &Lease) -> Option<Writer> {
        // A stranger that finds no member can be a cluster of its own.
        if !self.env.is_member() {
            return None;
        }
        let mut writers = self.program.writers.borrow_mut();
        let is_valid = |lease: &Lease| !lease.remaining().is_zero();
        if self.program.is_exclusive
            && is_valid(lease)
            && let Some(other) = writers
                .values()
                .find(|other| other.key() == lease.key() && is_valid(other))
        {
            self.env
                .fail(format!("{lease:?} begins while {other:?} has time left"));
        }
        writers.insert(lease.token(), lease.clone());
        Some(Writer(Rc::clone(&self.program), lease.token()))
    }

    /// Works in steps. The driver must run no step after the end of the lease.
    async fn work(&self, lease: Lease, time: Duration) {
        let _writer = self.begin_writing(&lease);
        for _ in 0..4 {
            self.env.sleep(time / 4).await;
            if !lease.is_held() {
                self.env.fail(format!("work goes on after the end of {lease:?}"));
            }
        }
    }

    /// Uses a guard in several steps that follow each other closely, and releases it.
    async fn hold(&mut self, guard: LockGuard) {
        let writer = self.begin_writing(&guard);
        for _ in 0..self.random.below(4) {
            let (env, ttl) = (self.env.clone(), self.ttl());
            let time = Duration::from_micros(self.random.scale(100, 1_500_000));
            match self.random.below(6) {
                0 | 1 => _ = env.timeout(time, guard.set_ttl(ttl)).await,
                3 if self.random.one_in(3) => guard.stop_renewing(),
                _ if env.timeout(time, guard.lost()).await.is_some() && guard.is_held() => {
                    env.fail(format!("{:?} is reported as lost and as held", guard.lease()));
                }
                _ => {}
            }
        }
        drop(writer);
        let lease = guard.lease();
        if self.random.one_in(2) {
            let _ = guard.release().await;
        } else {
            drop(guard);
        }
        if lease.is_held() {
            self.env.fail(format!("{lease:?} is held after its release"));
        }
    }

    fn expect(&self, holds: bool, otherwise: &str) {
        if !holds {
            self.env.fail(format!("after the recovery, {otherwise}"));
        }
    }

    /// Checks what the documentation promises. All other users have stopped.
    async fn check(self, subscriber: Rc<Subscriber>) -> Result<(), LockError> {
        let (cluster, env) = (&self.cluster, &self.env);
        let key = &format!("own {env}");
        drop(cluster.lock(key).acquire().await?);

        let holders = cluster
            .lock_info(WATCHED)
            .await?
            .holders
            .iter()
            .map(|row| row.token)
            .collect();
        let leader = cluster.elect(ELECTION).leader().await?.map(|leader| leader.token);
        self.expect(
            subscriber.holders.take() == Some(holders),
            "a watch has a stale state",
        );
        self.expect(
            subscriber.leader.get() == Some(leader),
            "an observer of an election has a stale leader",
        );

        for revokes in [false, true] {
            let guard = cluster.lock(key).acquire().await?;
            let next = env.spawn({
                let lock = cluster.lock(key);
                async move { lock.acquire().await.map(drop) }
            });
            env.sleep(IN_TIME).await;
            if revokes {
                self.expect(cluster.revoke(guard.token()).await?, "a held lock is not revoked");
                self.expect(
                    env.timeout(IN_TIME, guard.lost()).await.is_some(),
                    "a holder does not notice a revocation",
                );
            }
            drop(guard);
            self.expect(
                env.timeout(IN_TIME, next).await.transpose()?.is_some(),
                "a dropped lock does not reach its waiter",
            );
        }

        let guard = cluster.lock(key).acquire().await?;
        let mut watch = cluster.watch_lock(key).await?;
        watch.next().await;
        drop(guard);
        let mut info = None;
        // Less than a round trip, so most of these futures are dropped before they are done.
        for _ in 0..100 {
            info = env
                .timeout(Duration::from_micros(50), watch.next())
                .await
                .flatten()
                .or(info);
        }
        self.expect(
            info.is_some_and(|info| info.is_free()),
            "a watch does not report a release",
        );

        let mut runs = Vec::new();
        for _ in 0..2 {
            runs.push(
                cluster
                    .job(key)
                    .once(SystemTime::UNIX_EPOCH + IN_TIME, async |_| Ok::<_, ()>(()))
                    .await
                    .ok(),
            );
        }
        self.expect(
            runs == [Some(Some(())), Some(None)],
            "a planned run is not done exactly once",
        );
        Ok(())
    }
}
