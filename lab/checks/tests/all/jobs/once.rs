//! Planned runs of a job, while hosts crash and are cut off.

use crate::{VOTERS, secs};
use quorate_checks::checked;
use quorate_core::Locks;
use quorate_sim::quorate::{Config, Job, JobError, Role, WorkError};
use quorate_sim::{Cluster, Duration, Env, FaultKind, Host, HostSet, NodeIndex, Sim};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::SystemTime;

/// The Unix time at which simulations begin.
const ORIGIN: u64 = 1_767_225_600;
const DAY: u64 = 24 * 3600;
/// Number of planned runs. All replicas call `once` for each, in this order.
const RUNS: u64 = 150;

/// Result of one planned run, as the replicas saw it.
#[derive(Clone, Copy, Debug, Default)]
struct Outcome {
    /// Number of times that the work was done to its end.
    worked: u32,
    /// Number of replicas to which the cluster confirmed that it has recorded their run.
    recorded: u32,
}

type Log = Rc<RefCell<BTreeMap<u64, Outcome>>>;

/// Returns the time for which a run is planned. All runs are in the past: simulations begin with the year 2026.
fn due(run: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(ORIGIN - RUNS + run)
}

async fn replica(cluster: Cluster, env: Env, log: Log) {
    for run in 0..RUNS {
        loop {
            let work = |_| async {
                env.sleep(Duration::from_millis(env.random() % 1_000)).await;
                if env.random().is_multiple_of(8) {
                    return Err("on purpose");
                }
                log.borrow_mut().entry(run).or_default().worked += 1;
                Ok(())
            };

            match cluster.job("job").catch_up().once(due(run), work).await {
                Ok(Some(())) => {
                    log.borrow_mut().entry(run).or_default().recorded += 1;
                    break;
                }
                Ok(None) => {
                    let worked = log.borrow().range(run..).any(|(_, outcome)| outcome.worked > 0);
                    assert!(worked, "run {run} is skipped, and nobody has done it");
                    env.cover("skipped");
                    // After a restart there are many of these, and the traffic of a node is bounded.
                    env.sleep(Duration::from_millis(20)).await;
                    break;
                }
                Err(JobError::Failed(_)) => env.cover("failed"),
                Err(JobError::Work(WorkError::Lost(_)) | JobError::NotRecorded) => env.cover("lost"),
                Err(error) => panic!("run {run}: {error}"),
            }
        }
    }

    env.cover("all runs");
    // The node stays a voter.
    let _ = cluster.closed().await;
}

fn run_under_faults(seed: u64, hosts: usize) -> Sim {
    let log = Log::default();
    let seats = u8::try_from(hosts).unwrap();
    let mut sim = checked()
        .seed(seed)
        .config(move |_, config| {
            let ttl = Duration::from_secs(3);
            config
                .locks(Locks::cluster_size(seats))
                .max_ttl(ttl)
                .lock_ttl(ttl)
        })
        .build();

    for _ in 0..hosts {
        let log = log.clone();
        sim.node(move |cluster, env| replica(cluster, env, log.clone()));
    }
    sim.run_for(Duration::from_secs(8));

    // A quorum runs all the time. Each host is hit, so each leader and many holders are.
    for round in 0..10 {
        let host = Host(round % hosts);
        let fault = match round % 3 {
            0 | 1 => FaultKind::Crash { host },
            _ => FaultKind::Split {
                left: HostSet::of([host.0]),
            },
        };
        sim.inject(fault, Duration::from_secs(4));
        sim.run_for(Duration::from_secs(12));
    }
    sim.run_for(Duration::from_secs(60));

    let log = log.borrow();
    for run in 0..RUNS {
        let outcome = log.get(&run).copied().unwrap_or_default();
        assert!(outcome.worked > 0, "seed {seed}: nobody has done run {run}");
        assert!(outcome.recorded <= 1, "seed {seed}, run {run}: {outcome:?}");
    }

    let recorded: u32 = log.values().map(|outcome| outcome.recorded).sum();
    assert!(u64::from(recorded) > RUNS * 9 / 10, "seed {seed}: {recorded}");
    sim
}

#[test]
fn each_run_finishes_once_while_hosts_fail() {
    let mut situations = BTreeSet::new();
    for (seed, hosts) in [(1, 3), (2, 3), (3, 5), (4, 5)] {
        let sim = run_under_faults(seed, hosts);
        let coverage = sim.coverage();
        assert!(coverage["all runs"] >= hosts as u64, "seed {seed}: {coverage:?}");
        situations.extend(coverage.keys().cloned());
    }
    assert_eq!(situations.len(), 4, "{situations:?}");
}

/// Returns the time that is this number of seconds after the start of the simulation.
fn after_start(seconds: i64) -> SystemTime {
    SystemTime::UNIX_EPOCH + secs(ORIGIN.saturating_add_signed(seconds))
}

/// A cluster whose test calls the handles of the hosts.
struct Hosts {
    sim: Sim,
    /// The handle of the latest process on each host.
    clusters: Rc<RefCell<BTreeMap<usize, Cluster>>>,
}

impl Hosts {
    fn start(count: usize, adjust: impl Fn(Host, Config) -> Config + 'static) -> Self {
        let mut sim = checked().seed(1).config(adjust).build();
        let clusters = Rc::new(RefCell::new(BTreeMap::new()));
        for host in 0..count {
            let clusters = clusters.clone();
            sim.node(move |cluster, _| {
                clusters.borrow_mut().insert(host, cluster.clone());
                async move { drop(cluster.closed().await) }
            });
        }
        sim.run_for(secs(40));
        Self { sim, clusters }
    }

    fn voters(count: u8) -> Self {
        Self::start(count.into(), move |_, config| {
            config.locks(crate::locks_of(count))
        })
    }

    /// Three voters, and an observer on host 3.
    fn with_observer() -> Self {
        Self::start(4, |host, config| match host {
            Host(3) => config.locks(Locks::voters(VOTERS)).role(Role::Observer),
            _ => config.locks(Locks::voters(VOTERS)),
        })
    }

    fn cluster(&self, host: usize) -> Cluster {
        self.clusters.borrow()[&host].clone()
    }

    /// Returns whether the host has done the run, or why the run may not begin. The job catches up, because
    /// the mark would hide a record that a new group has lost.
    fn once(&mut self, host: usize, key: &str, due: i64) -> Result<bool, JobError> {
        self.once_of(self.cluster(host).job(key).catch_up(), due)
    }

    fn once_of(&mut self, job: Job, due: i64) -> Result<bool, JobError> {
        let once = job.once(after_start(due), |_| async { Ok(()) });
        self.sim.block_on(once).map(|output| output.is_some())
    }

    fn restart(&mut self, hosts: &[usize]) {
        for &host in hosts {
            self.sim.inject(FaultKind::Crash { host: Host(host) }, secs(1));
        }
        self.sim.run_for(secs(2));
    }

    fn set_clocks_ahead(&mut self, hosts: &[usize], by: u64, length: Duration) {
        for &host in hosts {
            let by_ms = i64::try_from(by * 1000).unwrap();
            self.sim.inject(
                FaultKind::Wall {
                    host: Host(host),
                    by_ms,
                },
                length,
            );
        }
        self.sim.run_for(secs(2));
    }
}

#[test]
fn run_is_not_repeated_when_any_voter_survives() {
    for survivor in 0..3 {
        let mut hosts = Hosts::voters(3);
        assert_eq!(hosts.once(0, "job", 0), Ok(true));
        hosts.sim.run_for(secs(1));
        let others = [(survivor + 1) % 3, (survivor + 2) % 3];
        hosts.restart(&others);
        assert_eq!(hosts.once(others[0], "job", 0), Ok(false), "{survivor}");
        // The record outlives the survivor, because the new group has it now.
        hosts.restart(&[survivor, others[0]]);
        assert_eq!(hosts.once(survivor, "job", 0), Ok(false), "{survivor}");
    }
}

/// Each process stops as early as it can: right after its run, and as soon as its successor is ready.
#[test]
fn run_is_not_repeated_when_two_replicas_are_updated() {
    for first in 0..2 {
        let mut hosts = Hosts::voters(2);
        assert_eq!(hosts.once(first, "job", 0), Ok(true));
        for host in [first, 1 - first] {
            let old = hosts.cluster(host).id();
            hosts.sim.inject(FaultKind::Leave { host: Host(host) }, secs(2));
            let clusters = hosts.clusters.clone();
            hosts
                .sim
                .run_until(secs(10), |_| clusters.borrow()[&host].id() != old);
            let cluster = hosts.cluster(host);
            hosts.sim.block_on(cluster.ready()).unwrap();
        }
        assert_eq!(hosts.once(first, "job", 0), Ok(false), "{first}");
    }
}

#[test]
fn runs_are_not_repeated_when_only_an_observer_knows_them() {
    let mut hosts = Hosts::with_observer();
    // More records than fit into one log entry.
    let keys: Vec<_> = (0..100).map(|job| format!("job {job}")).collect();
    for key in &keys {
        assert_eq!(hosts.once(3, key, 0), Ok(true));
    }
    hosts.restart(&[0, 1, 2]);
    for key in &keys {
        assert_eq!(hosts.once(0, key, 0), Ok(false), "{key}");
    }
}

#[test]
fn only_runs_wait_when_a_member_has_not_handed_over() {
    let mut hosts = Hosts::with_observer();
    hosts.sim.inject(FaultKind::Pause { host: Host(3) }, secs(100));
    let cluster = hosts.cluster(0);
    let paused_at = hosts.sim.world().now();
    drop(hosts.sim.block_on(cluster.lock("other").acquire()).unwrap());
    assert!(hosts.sim.world().now() < paused_at + secs(1));
    assert_eq!(hosts.once(0, "job", 0), Ok(true));
    assert_eq!(
        hosts.cluster(0).members().len(),
        2,
        "the run began before the observer had failed"
    );
}

#[test]
fn runs_go_on_when_a_member_reaches_no_voter() {
    let mut hosts = Hosts::start(5, |host, config| match host {
        Host(3 | 4) => config.locks(Locks::voters(VOTERS)).role(Role::Observer),
        _ => config.locks(Locks::voters(VOTERS)),
    });
    let left = HostSet::of([4]);
    let over = Host(3);
    hosts.sim.inject(FaultKind::Bridge { left, over }, secs(100));
    let cut_at = hosts.sim.world().now();
    assert_eq!(hosts.once(0, "job", 0), Ok(true));
    let waited = hosts.sim.world().now() - cut_at;
    assert!((secs(30)..secs(35)).contains(&waited), "{waited:?}");
    assert_eq!(hosts.cluster(0).members().len(), 4);
}

#[test]
fn record_reaches_group_when_node_leaves_during_a_short_outage() {
    let mut hosts = Hosts::with_observer();
    assert_eq!(hosts.once(0, "job", -10), Ok(true));

    let has_begun = Rc::new(Cell::new(false));
    let cluster = hosts.cluster(3);
    let flag = has_begun.clone();
    let task = hosts.sim.block_on(async {
        let env = Env::current();
        Some(env.clone().spawn(async move {
            let work = |_| async {
                flag.set(true);
                env.sleep(Duration::from_millis(100)).await;
                env.spawn({
                    let cluster = cluster.clone();
                    async move { cluster.shutdown().await }
                });
                Ok::<_, ()>(())
            };
            cluster.job("job").catch_up().once(after_start(0), work).await
        }))
    });
    hosts.sim.run_until(secs(10), |_| has_begun.get());

    // No fault is used, because the end of a fault would stop the process that leaves.
    let voters = [0, 1, 2].map(NodeIndex);
    for voter in voters {
        hosts.sim.pause(voter);
    }

    // Together with the election that may follow, this stays below the 3 s after which the node gives up.
    hosts.sim.run_for(Duration::from_millis(1_500));
    for voter in voters {
        hosts.sim.resume(voter);
    }

    assert_eq!(hosts.sim.block_on(task.unwrap()), Ok(Some(())));
    assert_eq!(hosts.once(0, "job", 0), Ok(false));
}

#[test]
fn job_goes_on_when_one_clock_is_ahead() {
    // One of the hosts is the leader.
    for wrong in 0..3 {
        let mut hosts = Hosts::voters(3);
        hosts.set_clocks_ahead(&[wrong], 30 * DAY, secs(100));
        let result = hosts.once(wrong, "job", 3000);
        assert!(
            matches!(result, Err(JobError::TooEarly { .. })),
            "{wrong}: {result:?}"
        );
        assert_eq!(hosts.once((wrong + 1) % 3, "job", 40), Ok(true));
    }
}

#[test]
fn record_in_the_future_is_an_error_until_it_is_removed() {
    let mut hosts = Hosts::with_observer();
    hosts.set_clocks_ahead(&[0, 1], DAY, secs(10));
    assert_eq!(hosts.once(3, "job", 3000), Ok(true));
    hosts.sim.run_for(secs(15));
    let result = hosts.once(0, "job", 40);
    assert!(matches!(result, Err(JobError::InFuture { .. })), "{result:?}");

    // The observer misses the removal, and later hands the removed record over to a new group.
    let cluster = hosts.cluster(0);
    assert_eq!(
        hosts.sim.block_on(cluster.job("job").remove_run()),
        Ok(Some(after_start(3000)))
    );
    hosts.restart(&[1, 2]);
    assert_eq!(hosts.once(1, "job", 40), Ok(true));
    assert_eq!(hosts.once(3, "job", 40), Ok(false));
}

#[test]
fn oldest_run_is_refused_when_its_record_was_dropped() {
    // A quarter of the table has room for 13 records, one of which reports the latest refused run as missed.
    let mut hosts = Hosts::start(3, |_, config| {
        config.locks(Locks::cluster_size(3)).max_lock_bytes(4096)
    });
    let due = |job: i64| job;
    for job in 10..30 {
        assert_eq!(hosts.once(0, &format!("job {job}"), due(job)), Ok(true));
    }

    for is_new_group in [false, true] {
        if is_new_group {
            hosts.restart(&[0, 1]);
        }
        for job in 10..30 {
            match hosts.once_of(hosts.cluster(1).job(format!("job {job}")), due(job)) {
                Err(JobError::Forgotten { .. }) => assert!(job < 18, "{job}"),
                result => assert_eq!((result, job >= 18), (Ok(false), true), "{job}"),
            }
        }
    }

    assert_eq!(hosts.once_of(hosts.cluster(1).job("job 10"), 40), Ok(true));
}

#[test]
fn lateness_counts_when_the_lock_is_granted() {
    let mut hosts = Hosts::voters(3);
    let holder = hosts.cluster(0);
    let waiter = hosts.cluster(1);
    let result = hosts.sim.block_on(async {
        let env = Env::current();
        let guard = holder.lock("job").await.unwrap();
        env.clone().spawn(async move {
            env.sleep(secs(100)).await;
            drop(guard);
        });
        let work = |_| async { Ok::<_, ()>(()) };
        waiter
            .job("job")
            .max_delay(secs(60))
            .once(after_start(40), work)
            .await
    });
    assert!(matches!(result, Err(JobError::TooLate { .. })), "{result:?}");
}
