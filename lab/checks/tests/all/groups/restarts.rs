//! Leases and outages when most voters restart, and when there are too many voters.

use crate::fixtures::replicas::{Replicas, run};
use crate::secs;
use bytes::Bytes;
use futures_lite::future::zip;
use quorate_checks::checked;
use quorate_core::Locks;
use quorate_sim::quorate::status::ConsensusProblem;
use quorate_sim::quorate::{ClusterEvent, Config, LockError, LostReason, MessageError, Role};
use quorate_sim::{Duration, FaultKind, Host, HostSet, Instant, Sim, WITNESS, config};
use std::cell::{Cell, RefCell};
use std::rc::Rc;

fn cluster(seed: u64, adjust: impl Fn(Host, Config) -> Config + 'static) -> Sim {
    checked().seed(seed).config(adjust).build()
}

/// The observations of the holders of one lock, in true time.
#[derive(Debug, Default)]
struct Log {
    /// The last end that `remaining` has promised to the first holder.
    promised: Cell<Option<Instant>>,
    /// Why and when the first holder had to stop.
    stopped: RefCell<Option<(LockError, Instant)>>,
    next_grant: Cell<Option<Instant>>,
}

/// The first process of host 0 holds a lock and never releases it. The second process of `next` requests that lock.
fn add_holders(sim: &mut Sim, hosts: usize, ttl: Duration, next: Host) -> Rc<Log> {
    let log = Rc::new(Log::default());
    for _ in 0..hosts {
        let log = log.clone();
        sim.node(move |cluster, env| {
            let log = log.clone();
            async move {
                if (env.host(), env.attempt()) == (Some(Host(0)), 1) {
                    let guard = cluster.lock("k").ttl(ttl).await.unwrap();
                    while guard.is_held() {
                        log.promised.set(Some(env.true_time() + guard.remaining()));
                        env.sleep(Duration::from_millis(100)).await;
                    }
                    log.stopped
                        .replace(guard.check().err().zip(Some(env.true_time())));
                    env.sleep(secs(1000)).await;
                } else if (env.host(), env.attempt()) == (Some(next), 2) {
                    cluster.ready().await.unwrap();
                    let _guard = cluster.lock("k").await.unwrap();
                    log.next_grant.set(Some(env.true_time()));
                }

                let _ = cluster.closed().await;
            }
        });
    }

    log
}

#[test]
fn next_holder_waits_for_remaining_time_when_other_voters_restart() {
    for (size, ttl, is_graceful) in [
        (2, 15, true),
        (2, 30, false),
        (3, 15, true),
        (3, 30, false),
        (5, 15, false),
    ] {
        for seed in 0..3 {
            let mut sim = cluster(seed, move |_, config| config.locks(Locks::cluster_size(size)));
            let log = add_holders(&mut sim, size.into(), secs(ttl), Host(1));
            sim.run_for(secs(42 + seed));

            for host in (1..size.into()).map(Host) {
                let fault = if is_graceful {
                    FaultKind::Leave { host }
                } else {
                    FaultKind::Crash { host }
                };
                sim.inject(fault, secs(1));
            }
            sim.run_for(secs(60));

            assert!(
                log.promised.get().unwrap() <= log.next_grant.get().unwrap(),
                "{size} {ttl} {seed}: {log:?}"
            );
        }
    }
}

/// The two new voters form a group without the holder's node, which then abandons its own group.
#[test]
fn holder_is_stopped_with_time_left_when_its_group_is_replaced() {
    let mut sim = cluster(1, |_, config| config.locks(Locks::cluster_size(3)));
    let log = add_holders(&mut sim, 3, secs(30), Host(1));
    sim.run_for(secs(43));
    for host in [Host(1), Host(2)] {
        sim.inject(FaultKind::Crash { host }, secs(1));
    }
    sim.run_for(secs(60));
    let (reason, at) = log.stopped.take().unwrap();
    assert_eq!(reason, LockError::Lost(LostReason::Abandoned));
    assert!(at + secs(5) < log.promised.get().unwrap(), "{log:?}");
}

#[test]
fn next_holder_waits_after_restart_of_all() {
    for size in [1, 3] {
        let mut sim = cluster(1, move |_, config| config.locks(Locks::cluster_size(size)));
        let log = add_holders(&mut sim, size.into(), secs(15), Host(0));
        sim.run_for(secs(45));
        for host in (0..size.into()).map(Host) {
            sim.inject(FaultKind::Crash { host }, Duration::from_millis(200));
        }
        sim.run_for(secs(60));
        let has_waited = log.promised.get().unwrap() <= log.next_grant.get().unwrap();
        assert!(has_waited, "{size}: {log:?}");
    }
}

#[test]
fn each_node_knows_time_until_locks_when_group_waits() {
    let mut sim = cluster(1, |host, config| match host {
        Host(3) => config.locks(Locks::cluster_size(3)).role(Role::Observer),
        _ => config.locks(Locks::cluster_size(3)),
    });
    for _ in 0..4 {
        sim.node(|cluster, env| async move {
            env.sleep(secs(10)).await;
            let health = cluster.health().await.unwrap();
            assert_eq!(health.problem, Some(ConsensusProblem::Grace));

            env.sleep(health.grace_left.unwrap() - secs(1)).await;
            assert!(!cluster.health().await.unwrap().grace_left.unwrap().is_zero());

            env.sleep(secs(2)).await;
            let health = cluster.health().await.unwrap();
            assert_eq!((health.problem, health.grace_left), (None, None));

            env.cover("checked");
            let _ = cluster.closed().await;
        });
    }

    sim.run_for(secs(40));
    assert_eq!(sim.coverage()["checked"], 4);
}

/// There is no coordinator during this wait, so not even lists are answered.
#[test]
fn calls_name_grace_period_at_first_start_with_witness() {
    run(async {
        let replicas = Replicas::start(2, config().locks(Locks::witness(WITNESS))).await;
        for cluster in [&replicas[0], &replicas[1]] {
            let rooms = cluster.byte_topic("rooms").entities();
            let request = Bytes::new();
            let calls = zip(cluster.lock("a").try_acquire(), cluster.lock_info("a"));
            let ((lock, info), reply) = zip(calls, rooms.request("a", &request)).await;

            assert_eq!(lock.err(), Some(LockError::NotOpen));
            assert_eq!(info.err(), Some(LockError::NotOpen));
            assert_eq!(reply.unwrap_err().cause, MessageError::Lookup(LockError::NotOpen));
            assert!(cluster.health().await.unwrap().grace_left.is_some());
        }
    });
}

/// The replacements have other addresses, so the survivor never learns that the old seats have ended.
#[test]
fn survivor_abandons_at_once_when_too_few_seats_can_be_alive() {
    for seed in 0..6 {
        let mut sim = cluster(seed, |_, config| config.locks(Locks::cluster_size(3)));
        let is_granted = Rc::new(Cell::new(false));
        let add_voter = |sim: &mut Sim| {
            let is_granted = is_granted.clone();
            sim.node(move |cluster, _| {
                let is_granted = is_granted.clone();
                async move {
                    cluster.ready().await.unwrap();
                    drop(cluster.lock("k").await.unwrap());
                    is_granted.set(true);
                    let _ = cluster.closed().await;
                }
            });
        };

        (0..3).for_each(|_| add_voter(&mut sim));
        sim.run_for(secs(40));

        for host in [Host(1), Host(2)] {
            sim.inject(FaultKind::Crash { host }, secs(1000));
        }
        sim.run_for(secs(5));

        is_granted.set(false);
        (0..2).for_each(|_| add_voter(&mut sim));
        // Only ten DNS answers without the old addresses precede the grace, not `max_ttl`.
        sim.run_for(secs(44));
        assert!(is_granted.get(), "seed {seed}");
    }
}

/// A survivor that is only cut off must keep its log: it and the other seat are still a quorum.
#[test]
fn group_stays_when_one_voter_is_replaced_during_a_partition() {
    let mut sim = cluster(1, |_, config| config.locks(Locks::cluster_size(3)));
    for _ in 0..3 {
        sim.node(|cluster, env| async move {
            let mut events = cluster.events();
            while let Some(event) = events.next().await {
                assert!(
                    !matches!(event, ClusterEvent::LockStateAbandoned { .. }),
                    "{event}"
                );
                env.cover("event");
            }
        });
    }

    sim.run_for(secs(10));
    sim.inject(
        FaultKind::Split {
            left: HostSet::of([0]),
        },
        secs(6),
    );
    sim.inject(FaultKind::Crash { host: Host(2) }, secs(4));

    sim.run_for(secs(30));
    assert!(sim.coverage()["event"] > 0);
}

#[test]
fn surplus_voters_are_reported_at_once_and_are_a_problem_after_a_minute() {
    let mut sim = cluster(1, |_, config| config.locks(Locks::cluster_size(3)));
    let clusters = Rc::new(RefCell::new(Vec::new()));
    let add_voter = |sim: &mut Sim| {
        let clusters = clusters.clone();
        sim.node(move |cluster, env| {
            clusters.borrow_mut().push(cluster.clone());
            async move {
                let mut events = cluster.events();
                while let Some(event) = events.next().await {
                    if matches!(event, ClusterEvent::SurplusVoters { allowed: 3, .. }) {
                        env.cover("reported");
                    }
                }
            }
        });
    };

    (0..3).for_each(|_| add_voter(&mut sim));
    sim.run_for(secs(10));

    (0..2).for_each(|_| add_voter(&mut sim));
    let surplus = ConsensusProblem::surplus_voters(5, 3);
    for (wait, problem, count) in [(55, None, 0), (100, Some(surplus), 2)] {
        sim.run_for(secs(wait));
        assert_eq!(sim.coverage()["reported"], 5);
        for cluster in clusters.borrow().clone() {
            let (health, stats) =
                sim.block_on(async { (cluster.health().await.unwrap(), cluster.stats().await.unwrap()) });
            assert_eq!((&health.problem, stats.surplus_voters), (&problem, count));
            assert!(
                health.is_serving() && health.can_lock() && stats.can_lock == 1,
                "{health:?}"
            );
        }
    }
}
