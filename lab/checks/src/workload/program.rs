//! The built-in program: async code that uses the public API through the real driver.
//!
//! The checkers see what the node does, and this program checks what the driver makes of it. During the
//! chaos, each process performs random operations and runs a service's loops alongside them. After the
//! recovery, everything has to work.

mod calm;
mod counters;
mod failures;
mod feeds;
mod hogs;
mod ledger;
mod locks;
mod messages;
mod services;
mod siblings;

use bytes::Bytes;
pub(crate) use calm::SHARD_CHECKS;
use counters::Counters;
use failures::AllFailures;
use feeds::Feeds;
pub(crate) use hogs::Overload;
use ledger::Ledger;
use quorate_core::{Duration, Instant, KeyRing, MAX_METADATA, SecretKey, Security};
use quorate_driver::{Cluster, Election, Entities, Shards};
use quorate_sim::lab::{Random, START};
use quorate_sim::{Env, FaultKind, NodeIndex, Schedule};
use services::{NAMED, Plan};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// Maximum time of a step after the recovery, when nothing disturbs it.
const IN_TIME: Duration = Duration::from_millis(100);
/// Maximum time that a handler hangs. It is longer than any request's timeout.
const HANG: Duration = Duration::from_secs(20);
/// Number of tasks that do random operations in each process.
const TASKS: u64 = 2;
const ELECTION: &str = "election";

/// The progress of the program. All processes finish a phase before any begins the next one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    /// Random operations, until the chaos ends.
    Load,
    /// Calls that have to succeed.
    Checks,
    /// All tasks end.
    End,
}

/// The state that the processes of one run share, outside of the cluster.
#[derive(Debug)]
pub(crate) struct Program {
    /// End of the load, in true time.
    until: Instant,
    plan: Plan,
    /// Whether a wall clock can be wrong, so that a process plans a run for hours later.
    has_wrong_time: bool,
    /// Whether a fault changes the keys, so that the program has to leave them alone.
    has_rotation: bool,
    ledger: Rc<Ledger>,
    counters: Counters,
    feeds: Feeds,
    failures: AllFailures,
    phase: Cell<Phase>,
    /// The last phase that each process has finished.
    finished: RefCell<BTreeMap<NodeIndex, Phase>>,
    /// The errors that have ended the checks of processes early.
    errors: RefCell<BTreeMap<NodeIndex, String>>,
}

impl Program {
    pub(crate) fn new(schedule: &Schedule) -> Rc<Self> {
        Rc::new(Self {
            until: START + schedule.chaos,
            plan: Plan::draw(schedule),
            has_wrong_time: schedule.faults.iter().any(|fault| {
                matches!(
                    fault.kind,
                    FaultKind::Wall { .. }
                        | FaultKind::Slew { .. }
                        | FaultKind::Blackout { .. }
                        | FaultKind::Jump { .. }
                )
            }),
            has_rotation: schedule
                .faults
                .iter()
                .any(|fault| fault.kind == FaultKind::Rotate),
            ledger: Rc::new(Ledger::new(schedule)),
            counters: Counters::default(),
            feeds: Feeds::default(),
            failures: AllFailures::default(),
            phase: Cell::new(Phase::Load),
            finished: RefCell::default(),
            errors: RefCell::default(),
        })
    }

    pub(crate) fn begin(&self, phase: Phase) {
        self.phase.set(phase);
    }

    pub(crate) fn has_finished(&self, process: NodeIndex, phase: Phase) -> bool {
        self.finished.borrow().get(&process) >= Some(&phase)
    }

    /// Returns the error of a call in the checks of a process. No process should have one.
    pub(crate) fn error(&self, process: NodeIndex) -> Option<String> {
        self.errors.borrow().get(&process).cloned()
    }

    /// Records that a process has finished a phase, and waits for the next one.
    async fn finish(&self, env: &Env, phase: Phase) {
        if let Some(process) = env.process() {
            self.finished.borrow_mut().insert(process, phase);
        }

        if phase == Phase::End {
            // The node would leave if the program ended.
            std::future::pending::<()>().await;
        }
        while self.phase.get() <= phase {
            env.sleep(IN_TIME).await;
        }
    }

    /// Spends the time that one step of a handler takes. During the chaos, one step in `slow_one_in` is slow,
    /// and some of those hang.
    async fn take_time(&self, env: &Env, slow_one_in: u64, slow: Duration) {
        let left = self.until.saturating_since(env.true_time());
        if !left.is_zero() && env.random().is_multiple_of(slow_one_in) {
            let longest = if env.random().is_multiple_of(24) {
                HANG
            } else {
                slow
            };
            let time = Duration::from_millis(env.random() % longest.as_millis() as u64);
            env.sleep(time.min(left + slow)).await;
        }
    }

    /// Runs in each process.
    pub(crate) async fn run(self: Rc<Self>, cluster: Cluster, env: Env) {
        let counters = cluster.byte_topic(counters::TOPIC);
        let first = User {
            election: cluster.elect(ELECTION),
            named: cluster.named_shards(NAMED, self.plan.names()),
            counters: call!(counters.entities().shards(self.plan.numbered)),
            feeds: feeds::entities(&cluster),
            failed: Rc::default(),
            overloads: Rc::default(),
            random: Random::new(0, "user", 0),
            program: Rc::clone(&self),
            env: env.clone(),
            cluster,
        };
        let user = || first.fork();

        env.spawn(user().serve());
        env.spawn(user().serve_large());
        for topic in hogs::FLOODS {
            env.spawn(user().serve_flood(topic));
        }

        // A large cluster has only a few users.
        if env.host().is_some_and(|host| host.0 < super::MAX_USERS) {
            let (observed, mut loops) = user().subscribe().await;
            loops.extend([env.spawn(user().run_shards()), env.spawn(user().run_schedule())]);
            loops.extend(user().spawn_siblings());

            let hog = user().draw_hog();
            let mut tasks: Vec<_> = (0..TASKS).map(|_| env.spawn(user().load())).collect();
            if let Some(hog) = hog {
                tasks.extend([(); 2].map(|()| env.spawn(user().hog_during_chaos(hog))));
            }
            for task in tasks {
                task.await;
            }
            self.finish(&env, Phase::Load).await;

            match user().check(&observed, hog).await {
                Ok(()) => env.cover("program checked"),
                Err(error) => {
                    if let Some(process) = env.process() {
                        self.errors.borrow_mut().insert(process, error.to_string());
                    }
                }
            }
            self.finish(&env, Phase::Checks).await;

            for task in loops {
                task.cancel();
            }
            user().check_gauges().await;
        }
        self.finish(&env, Phase::End).await;
    }
}

/// One task of a process. All tasks share the election and shard handles for the life of the process, because
/// these handles remember who answered the last request.
struct User {
    program: Rc<Program>,
    cluster: Cluster,
    election: Election,
    named: Shards<String>,
    counters: Entities<Bytes, Bytes>,
    feeds: Entities<Bytes, Bytes>,
    /// How often the work of this process's leaders and shards has failed.
    failed: Rc<Cell<u64>>,
    /// The overloads that this process has caused so far.
    overloads: Rc<RefCell<BTreeSet<Overload>>>,
    env: Env,
    random: Random,
}

impl User {
    /// Returns another task of this process, with its own random stream.
    fn fork(&self) -> Self {
        Self {
            program: Rc::clone(&self.program),
            cluster: self.cluster.clone(),
            election: self.election.clone(),
            named: self.named.clone(),
            counters: self.counters.clone(),
            feeds: self.feeds.clone(),
            failed: Rc::clone(&self.failed),
            overloads: Rc::clone(&self.overloads),
            env: self.env.clone(),
            random: Random::new(self.env.random(), "user", 0),
        }
    }

    fn has_chaos(&self) -> bool {
        self.env.true_time() < self.program.until
    }

    fn report(&self, result: Result<(), String>) {
        super::report(&self.env, result);
    }

    /// Performs random operations until the chaos ends. Most are dropped after a while, at an arbitrary
    /// point. The others have no deadline, and must complete after the recovery. Any error is a valid result
    /// during the chaos.
    async fn load(mut self) {
        let lanes = messages::Lanes::new(&self.program.ledger);
        while self.has_chaos() {
            let limit = match self.random.below(16) {
                0 => Duration::ZERO,
                1 | 2 => Duration::from_micros(self.random.below(2_000)),
                3..7 => Duration::MAX,
                _ => self.random.scaled_millis(10, 10_000),
            };

            let env = self.env.clone();
            let operation = async {
                match self.random.below(45) {
                    0..14 => self.use_locks().await,
                    14..17 => self.use_election().await,
                    17..21 => self.use_jobs().await,
                    21..24 => self.use_lists().await,
                    24..30 => self.use_messages(lanes).await,
                    30..34 => self.use_entities().await,
                    34..40 => self.use_feeds().await,
                    40..42 => self.use_siblings().await,
                    _ => self.use_node().await,
                }
            };
            env.timeout(limit, operation).await;

            let pause = if self.random.one_in(3) {
                1
            } else {
                self.random.below(3_000)
            };
            env.sleep(Duration::from_millis(pause)).await;
        }
    }

    async fn use_node(&mut self) {
        let cluster = &self.cluster;
        let time = self.random.scaled_millis(1, 2_000);

        // The node has to start leaving before the chaos ends.
        let may_stop = |limit| self.env.true_time() + Duration::from_secs(1) + limit < self.program.until;
        let time_for_saves = Duration::from_secs(10);
        let lets_save = self.random.one_in(2);

        match self.random.below(58) {
            0 if may_stop(time_for_saves) && lets_save => call!(cluster.shutdown()).await,
            0 if may_stop(Duration::ZERO) => cluster.shutdown_within(Duration::ZERO).await,
            1 if may_stop(time) => call!(cluster.shutdown_within(time)).await,
            2..8 => {
                let _ = call!(cluster.refresh_seeds()).await;
            }
            8..14 => {
                let _ = call!(cluster.ping_coordinator(time)).await;
            }
            14..20 => {
                let _ = call!(cluster.health()).await;
            }
            20..24 => {
                let _ = self.env.timeout(time, call!(cluster.wait_for_quorum())).await;
            }
            24..26 => {
                let _ = call!(cluster.list_entities(None, 5)).await;
            }
            26..29 => self.use_failure_list().await,
            29..32 => {
                let _ = call!(cluster.status()).await;
            }
            32..35 => {
                let _ = self.env.timeout(time, call!(cluster.ready())).await;
            }
            35..38 => self.check_sleep(time).await,
            38..41 => self.change_keys().await,
            41..44 => {
                let timeout = self.random.millis(2_000, 10_000);
                call!(cluster.set_watchdog_timeout(timeout));
            }
            44..50 => {
                let size = self.random.below(MAX_METADATA as u64 + 8) as usize;
                let result = call!(cluster.set_metadata(vec![self.env.random() as u8; size]));
                assert_eq!(result.is_ok(), size <= MAX_METADATA);
            }
            50..54 => {
                let mut watch = cluster.watch_members();
                let follow = async { while call!(watch.next()).await.is_some() {} };
                call!(cluster.timeout(time, follow)).await;
            }
            _ => {
                let _ = self.env.timeout(time, call!(cluster.closed())).await;
            }
        }
    }

    async fn check_sleep(&self, time: Duration) {
        let began = self.env.now();
        let result = call!(self.cluster.sleep(time)).await;

        let slept = self.env.now() - began;
        if result.is_ok() && slept < time {
            self.report(Err(format!("a sleep of {time:?} ends after {slept:?}")));
        }
    }

    /// Makes the node accept up to two keys besides the cluster's, which differ from those of its peers.
    async fn change_keys(&mut self) {
        if self.program.has_rotation || !self.env.is_member() {
            return;
        }
        let Security::Keys(cluster_keys) = quorate_sim::config().security else {
            return;
        };

        let mut keys = cluster_keys.keys().to_vec();
        for number in 0..self.random.below(3) {
            let mut bytes = [number as u8; 32];
            bytes[..8].copy_from_slice(&self.env.random().to_le_bytes());
            keys.push(SecretKey::from_bytes(bytes));
        }

        let keys = KeyRing::from_keys(keys).expect("a few different keys");
        let _ = call!(self.cluster.set_keys(keys)).await;
    }
}
