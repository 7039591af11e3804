//! Deployments that rename or move a job, and jobs that get in each other's way.

use super::{ORIGIN, time, witness};
use crate::{ms, secs};
use quorate_checks::checked;
use quorate_core::{Instant, Locks};
use quorate_sim::lab::Random;
use quorate_sim::quorate::status::FailureList;
use quorate_sim::quorate::{Cluster, ClusterEvent};
use quorate_sim::{Duration, Env, FaultKind, Host, Sim, check};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::pending;
use std::rc::Rc;
use std::time::{SystemTime, UNIX_EPOCH};

/// A job in a deployment.
#[derive(Clone, Debug)]
struct Planned {
    key: String,
    period: Duration,
    takes: Duration,
    max_delay: Duration,
    /// Whether its work kills the process at once.
    is_deadly: bool,
}

fn every(key: &str, seconds: u64) -> Planned {
    Planned {
        key: key.into(),
        period: secs(seconds),
        takes: secs(1),
        max_delay: secs(300),
        is_deadly: false,
    }
}

/// Returns a job with one run, this many seconds after [`ORIGIN`].
fn once_at(key: &str, seconds: u64) -> Planned {
    every(key, ORIGIN + seconds)
}

/// An attempt that has started.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Started {
    key: String,
    due: SystemTime,
    host: usize,
}

#[derive(Default)]
struct Shared {
    /// What a process schedules if it starts now.
    deployed: Vec<Planned>,
    clusters: BTreeMap<usize, Cluster>,
    started: Vec<Started>,
    succeeded: Vec<SystemTime>,
    /// The host whose process has to die.
    doomed: Option<usize>,
    warnings: Vec<ClusterEvent>,
}

struct Fleet {
    sim: Sim,
    shared: Rc<RefCell<Shared>>,
    hosts: usize,
}

impl Fleet {
    fn start(seed: u64, hosts: usize, locks: Locks, deployed: Vec<Planned>) -> Self {
        let mut sim = checked()
            .seed(seed)
            .config(move |_, config| config.locks(locks.clone()).max_ttl(secs(5)).lock_ttl(secs(5)))
            .build();
        let shared = Rc::new(RefCell::new(Shared {
            deployed,
            ..Shared::default()
        }));
        for host in 0..hosts {
            let shared = shared.clone();
            sim.node(move |cluster, env| replica(shared.clone(), host, cluster, env));
        }
        Self { sim, shared, hosts }
    }

    /// Runs until this many seconds after [`ORIGIN`]. A process that its work has killed restarts after 2 s.
    fn run_until(&mut self, second: u64) {
        let end = Instant::from_millis(second * 1000);
        while self.sim.now() < end {
            let shared = &self.shared;
            self.sim
                .run_until(end - self.sim.now(), |_| shared.borrow().doomed.is_some());

            let doomed = self.shared.borrow_mut().doomed.take();
            if let Some(host) = doomed {
                self.sim.inject(FaultKind::Crash { host: Host(host) }, secs(2));
            }
        }
    }

    fn now(&self) -> u64 {
        self.sim.now().as_nanos() / 1_000_000_000
    }

    /// Replaces one replica after the other, cleanly. That takes 5 s for each.
    fn roll(&mut self, deployed: Vec<Planned>) {
        self.shared.borrow_mut().deployed = deployed;
        for host in 0..self.hosts {
            self.sim.inject(FaultKind::Leave { host: Host(host) }, secs(2));
            self.run_until(self.now() + 5);
        }
    }

    fn cluster(&self) -> Cluster {
        self.shared.borrow().clusters[&0].clone()
    }

    fn failures(&mut self) -> FailureList {
        let cluster = self.cluster();
        self.sim.block_on(cluster.list_failures())
    }

    fn assert_quiet(&mut self) {
        assert_eq!(self.failures(), FailureList::default());
        assert_eq!(self.shared.borrow().warnings, []);
    }

    fn succeeded(&self) -> Vec<SystemTime> {
        self.shared.borrow().succeeded.clone()
    }
}

async fn replica(shared: Rc<RefCell<Shared>>, host: usize, cluster: Cluster, env: Env) {
    shared.borrow_mut().clusters.insert(host, cluster.clone());
    let mut events = cluster.events();

    let deployed = shared.borrow().deployed.clone();
    for planned in deployed {
        let job = cluster.job(&planned.key).every(planned.period);
        let shared = shared.clone();
        env.spawn(async move {
            let work = async |due, _| {
                let key = planned.key.clone();
                shared.borrow_mut().started.push(Started { key, due, host });
                if planned.is_deadly {
                    shared.borrow_mut().doomed = Some(host);
                    pending::<()>().await;
                }

                Env::current().sleep(planned.takes).await;
                shared.borrow_mut().succeeded.push(due);
                Ok::<_, &str>(())
            };
            job.max_delay(planned.max_delay).run(work).await.unwrap();
        });
    }

    while let Some(event) = events.next().await {
        if matches!(
            event,
            ClusterEvent::RunsMissed { .. } | ClusterEvent::RunOverdue { .. }
        ) {
            shared.borrow_mut().warnings.push(event);
        }
    }
}

#[test]
fn renamed_job_does_not_repeat_its_run() {
    let mut fleet = Fleet::start(1, 3, witness(), vec![once_at("old", 20)]);
    fleet.run_until(40);
    fleet.roll(vec![once_at("new", 20)]);
    assert_eq!(fleet.succeeded(), [time(20)]);
    fleet.assert_quiet();
}

#[test]
fn job_that_moves_to_a_later_time_in_the_past_is_neither_missed_nor_repeated() {
    let mut fleet = Fleet::start(1, 2, witness(), vec![once_at("job", 20)]);
    fleet.run_until(40);
    fleet.roll(vec![once_at("job", 30)]);
    fleet.assert_quiet();

    let job = fleet.cluster().job("job");
    assert_eq!(fleet.sim.block_on(job.run_now()), Ok(None));
    assert_eq!(fleet.succeeded(), [time(20)]);
}

#[test]
fn long_run_finishes_although_clean_updates_outlast_max_delay() {
    let long = Planned {
        takes: secs(400),
        ..once_at("job", 20)
    };
    let mut fleet = Fleet::start(1, 2, witness(), vec![long.clone()]);
    for second in [40, 380] {
        fleet.run_until(second);
        fleet.roll(vec![long.clone()]);
        fleet.assert_quiet();
    }
    fleet.run_until(800);
    assert_eq!(fleet.succeeded(), [time(20)]);
}

#[test]
fn run_that_waits_for_a_script_is_overdue_after_a_minute() {
    let mut fleet = Fleet::start(1, 2, witness(), vec![once_at("job", 20)]);
    fleet.run_until(15);
    let lock = fleet.cluster().lock("job").acquire();
    let guard = fleet.sim.block_on(lock).unwrap();
    fleet.run_until(79);
    fleet.assert_quiet();

    fleet.run_until(81);
    let overdue = ClusterEvent::run_overdue("job".into(), time(20));
    assert_eq!(fleet.shared.borrow().warnings, [overdue.clone(), overdue]);
    assert_eq!(fleet.failures().jobs.first["job"].at, time(20));

    fleet.sim.block_on(guard.release()).unwrap();
    fleet.run_until(85);
    assert_eq!(
        (fleet.succeeded(), fleet.failures().jobs.count),
        (vec![time(20)], 0)
    );
}

#[test]
fn blocked_run_is_no_longer_listed_once_any_replica_has_begun_it() {
    let long = Planned {
        takes: secs(100),
        ..once_at("job", 20)
    };
    let mut fleet = Fleet::start(1, 2, witness(), vec![long]);
    fleet.run_until(15);
    let lock = fleet.cluster().lock("job").acquire();
    let guard = fleet.sim.block_on(lock).unwrap();
    fleet.run_until(85);
    assert_eq!(fleet.failures().jobs.count, 1);

    fleet.sim.block_on(guard.release()).unwrap();
    fleet.run_until(92);
    assert_eq!((fleet.succeeded(), fleet.failures().jobs.count), (vec![], 0));
}

#[test]
fn two_jobs_with_one_key_are_reported_when_their_runs_coincide() {
    let mut fleet = Fleet::start(1, 3, witness(), vec![every("job", 20), every("job", 60)]);
    fleet.run_until(15);
    fleet.shared.borrow_mut().warnings.clear();
    fleet.run_until(55);
    assert_eq!(fleet.shared.borrow().warnings, []);
    fleet.run_until(65);
    let missed = ClusterEvent::runs_missed("job".into(), time(60), 1);
    assert_eq!(fleet.shared.borrow().warnings, [missed]);
}

#[test]
fn jobs_that_are_due_together_spread_over_the_replicas() {
    let jobs = (0..60).map(|job| once_at(&format!("tenant/{job}"), 20));
    let mut fleet = Fleet::start(1, 3, witness(), jobs.collect());
    fleet.run_until(25);

    let started = &fleet.shared.borrow().started;
    let shares = [0, 1, 2].map(|host| started.iter().filter(|started| started.host == host).count());
    assert!(
        started.len() == 60 && shares.iter().all(|share| (10..=30).contains(share)),
        "{shares:?}"
    );
}

#[test]
fn frequent_job_misses_no_run_in_an_update() {
    let frequent = Planned {
        takes: ms(10),
        ..every("job", 1)
    };
    let mut fleet = Fleet::start(1, 3, witness(), vec![frequent.clone()]);
    fleet.run_until(15);
    fleet.shared.borrow_mut().warnings.clear();
    fleet.roll(vec![frequent]);
    fleet.assert_quiet();
}

#[test]
fn witness_keeps_a_hundred_jobs_while_all_of_them_run() {
    let jobs = (0..100).map(|job| Planned {
        takes: secs(10),
        ..every(&format!("jobs/invoices/{job:06}"), 30)
    });
    let mut fleet = Fleet::start(1, 1, witness(), jobs.collect());
    fleet.run_until(65);
    assert_eq!(fleet.shared.borrow().started.len(), 200);

    let record = quorate_core::internal::WitnessRecord::parse(fleet.sim.record().unwrap()).unwrap();
    assert_eq!((record.runs().count(), record.forgotten()), (100, None));
}

/// The work kills its process in the same instant, so only a start that the witness already has is counted.
#[test]
fn deadly_run_kills_few_processes_and_no_unplanned_run_starts() {
    check(|seed| {
        let mut random = Random::new(seed, "updates", 0);
        let hosts = [1, 2, 3][(seed % 3) as usize];
        let deadly = Planned {
            is_deadly: true,
            ..once_at("deadly", 20)
        };
        let mut fleet = Fleet::start(seed, hosts, witness(), vec![deadly.clone()]);

        // Each update renames a job, which has to begin with its next run.
        let mut deployed_at = BTreeMap::new();
        for number in 0..3 {
            fleet.run_until(fleet.now() + random.between(15, 110));
            let key = format!("job {number}");
            deployed_at.insert(key.clone(), UNIX_EPOCH + secs(ORIGIN + fleet.now()));
            fleet.roll(vec![deadly.clone(), every(&key, 100)]);
        }
        fleet.run_until(800);

        // The wait after the fourth death exceeds `max_delay`.
        let started = fleet.shared.borrow().started.clone();
        let (kills, others): (Vec<_>, Vec<_>) = started.iter().partition(|started| started.key == "deadly");
        assert!((3..=5).contains(&kills.len()), "{kills:?}");
        assert_eq!(fleet.failures().missed.get("deadly"), Some(&time(20)));
        assert!(
            !others.is_empty() && others.iter().all(|run| run.due > deployed_at[&run.key]),
            "{others:?}"
        );
    });
}

#[test]
fn lone_replica_counts_five_deaths_even_if_the_work_kills_it_at_once() {
    let deadly = Planned {
        is_deadly: true,
        max_delay: secs(3600),
        ..once_at("job", 20)
    };
    let mut fleet = Fleet::start(1, 1, witness(), vec![deadly]);
    fleet.run_until(2400);
    assert_eq!(fleet.shared.borrow().started.len(), 5);

    let failures = fleet.failures();
    assert_eq!(
        (failures.jobs.first["job"].attempts, failures.missed["job"]),
        (5, time(20))
    );
}
