//! The witness fails over to a replica that has missed its last writes.
//!
//! The checkers report a second holder or a falling token, so most of these stories only arrange the failover and
//! make sure that both sides compete for one lock.

use super::seedless::{start, start_serving};
use super::{
    MAX_TTL, RECOVERY_BOUND, SEEDS, TAKEOVER_BOUND, hold, leave, problem, seats, time_until_locks,
    witness_away,
};
use crate::{ms, secs};
use quorate_checks::{Grant, Stage};
use quorate_core::{ConsensusProblem, LockRequest};
use quorate_sim::{ClusterEvent, Duration, Event, FaultKind, HostSet, NodeIndex, WitnessFault};

const FOR_EVER: Duration = secs(1_000);

/// Stops replication now. After `lag` the primary stops too, and after a further `outage` its replica is promoted.
struct Failover {
    lag: Duration,
    outage: Duration,
}

impl Failover {
    /// Runs the failover to its end. `meanwhile` must take less time than the lag.
    fn run<T>(self, sim: &mut Stage, how: WitnessFault, meanwhile: impl FnOnce(&mut Stage) -> T) -> T {
        let stops_at = sim.now() + self.lag;
        sim.inject(FaultKind::WitnessFailover, self.lag + self.outage);
        let result = meanwhile(sim);
        assert!(sim.now() <= stops_at, "the lag is too short");

        let rest = stops_at - sim.now();
        sim.run_for(rest);
        sim.inject(witness_away(how), self.outage);
        sim.run_for(self.outage);
        result
    }
}

fn failover(lag: u64, outage: u64) -> Failover {
    Failover {
        lag: secs(lag),
        outage: secs(outage),
    }
}

fn cut_from_witness(sim: &mut Stage, node: NodeIndex, duration: Duration) {
    let hosts = HostSet::of([sim.host(node).0]);
    let how = WitnessFault::Error;
    sim.inject(FaultKind::Witness { hosts, how }, duration);
}

/// Waits for the lock that all replicas compete for.
fn compete(sim: &mut Stage, node: NodeIndex, within: Duration) -> Grant {
    let request = LockRequest::new("the lock").wait(FOR_EVER);
    let id = sim.request_lock(node, request).unwrap();
    sim.await_grant(node, id, within).unwrap()
}

/// Cuts the holder off from the new primary, and checks that its rival gets the lock only after a full wait.
fn assert_rival_waits(sim: &mut Stage, held: Grant, rival: NodeIndex) {
    let promoted_at = sim.now();
    assert!(sim.is_held(held));
    cut_from_witness(sim, held.node, FOR_EVER);

    let next = compete(sim, rival, TAKEOVER_BOUND);
    assert!(next.at - promoted_at >= MAX_TTL && next.token > held.token);
}

fn moves(sim: &Stage, node: NodeIndex) -> usize {
    let moved = Event::Cluster(ClusterEvent::WitnessMoved);
    sim.events(node)
        .iter()
        .filter(|(_, event)| *event == moved)
        .count()
}

#[test]
fn healthy_cluster_keeps_its_locks_through_failover() {
    for seed in SEEDS {
        for count in [1, 2, 3, 5] {
            for (how, outage) in [(WitnessFault::Error, 25), (WitnessFault::Silent, 15)] {
                let (mut sim, nodes) = start_serving(seed, count);
                let kept = hold(&mut sim, nodes[count - 1]);
                failover(7, outage).run(&mut sim, how, |_| ());
                sim.run_for(MAX_TTL * 2);

                let case = format!("seed {seed}, {count} replicas, {how:?}");
                assert!(sim.is_held(kept), "{case}");
                assert!(nodes.iter().all(|&node| problem(&sim, node).is_none()), "{case}");
                assert_eq!(
                    nodes.iter().map(|&node| moves(&sim, node)).max(),
                    Some(1),
                    "{case}"
                );
            }
        }
    }
}

/// The manual states these times. A lock has to survive them wherever they begin between two writes.
#[test]
fn locks_survive_the_documented_outages_at_any_phase() {
    for (how, outage, fails_over) in [
        (WitnessFault::Error, secs(24), false),
        (WitnessFault::Error, secs(24), true),
        (WitnessFault::Silent, secs(14), true),
        (WitnessFault::LostAnswers, secs(14), false),
    ] {
        for phase in 0..12 {
            let (mut sim, nodes) = start_serving(0, 3);
            let kept = hold(&mut sim, nodes[2]);
            sim.run_for(secs(7) + ms(250) * phase);

            if fails_over {
                let lag = secs(7);
                Failover { lag, outage }.run(&mut sim, how, |_| ());
            } else {
                sim.inject(witness_away(how), outage);
            }
            sim.run_for(MAX_TTL * 2);
            assert!(sim.is_held(kept), "{how:?}, phase {phase}, {fails_over}");
        }
    }
}

#[test]
fn adoption_reports_no_problem() {
    for seed in SEEDS {
        let (mut sim, nodes) = start_serving(seed, 3);
        sim.inject(FaultKind::WitnessFailover, secs(7));
        let has_problem = |sim: &Stage| nodes.iter().any(|&node| problem(sim, node).is_some());
        assert!(!sim.run_until(secs(15), has_problem), "seed {seed}");
        assert_eq!(moves(&sim, sim.leader().unwrap()), 1, "seed {seed}");
    }
}

/// The failover returns to the record of no group that the first replica has put into the empty witness.
#[test]
fn locks_outlast_failover_that_undoes_the_start() {
    for seed in SEEDS {
        let mut sim = Stage::new(seed);
        let nodes = start(&mut sim, 3);
        assert!(sim.run_until(secs(1), |sim| sim.record().is_some()));

        let kept = failover(45, 5).run(&mut sim, WitnessFault::Error, |sim| hold(sim, nodes[0]));
        sim.run_for(MAX_TTL * 2);
        assert!(sim.is_held(kept), "seed {seed}");
    }
}

#[test]
fn rival_waits_when_failover_brings_back_a_release() {
    for seed in SEEDS {
        let (mut sim, old) = start_serving(seed, 1);
        leave(&mut sim, &old);
        sim.run_for(secs(2));

        let held = failover(5, 5).run(&mut sim, WitnessFault::Error, |sim| {
            let first = start(sim, 1)[0];
            compete(sim, first, RECOVERY_BOUND)
        });
        let rival = start(&mut sim, 1)[0];
        sim.cut(held.node, rival);
        assert_rival_waits(&mut sim, held, rival);
    }
}

#[test]
fn earlier_leader_waits_when_failover_undoes_a_takeover() {
    for seed in SEEDS {
        let (mut sim, old) = start_serving(seed, 1);
        let held = failover(40, 12).run(&mut sim, WitnessFault::Error, |sim| {
            cut_from_witness(sim, old[0], secs(40));
            let new = start(sim, 1)[0];
            sim.cut(old[0], new);
            compete(sim, new, TAKEOVER_BOUND)
        });
        assert_rival_waits(&mut sim, held, old[0]);
    }
}

/// The replica that reaches the old primary goes on alone: by a promotion, or by removing its standby's name.
#[test]
fn other_seat_waits_when_failover_undoes_that_one_went_on_alone() {
    for seed in SEEDS {
        for winner in [0, 1] {
            let (mut sim, _) = start_serving(seed, 2);
            let pair = seats(&sim);
            let loser = pair[1 - winner];

            let held = failover(4, 3).run(&mut sim, WitnessFault::Error, |sim| {
                cut_from_witness(sim, loser, secs(4));
                sim.cut(pair[0], pair[1]);
                compete(sim, pair[winner], secs(4))
            });
            assert_rival_waits(&mut sim, held, loser);
        }
    }
}

#[test]
fn locks_return_max_ttl_after_failover_that_outlasts_the_mandate() {
    for seed in SEEDS {
        for count in [1, 2, 3] {
            let (mut sim, nodes) = start_serving(seed, count);
            failover(7, 40).run(&mut sim, WitnessFault::Error, |_| ());

            sim.run_for(secs(10));
            for &node in &nodes {
                assert_eq!(
                    problem(&sim, node),
                    Some(ConsensusProblem::Grace),
                    "seed {seed}, {count}"
                );
            }

            let waited = secs(10) + time_until_locks(&mut sim, &nodes);
            assert!(
                (MAX_TTL..=TAKEOVER_BOUND).contains(&waited),
                "seed {seed}, {count}: {waited:?}"
            );
        }
    }
}

#[test]
fn locks_return_max_ttl_after_failover_when_only_followers_reach_witness() {
    for seed in SEEDS {
        let (mut sim, _) = start_serving(seed, 3);
        failover(7, 40).run(&mut sim, WitnessFault::Error, |_| ());

        let voters = seats(&sim);
        cut_from_witness(&mut sim, voters[0], FOR_EVER);
        let waited = time_until_locks(&mut sim, &voters[1..]);
        assert!(waited <= TAKEOVER_BOUND, "seed {seed}: {waited:?}");
    }
}

/// An outage without a failover says nothing about lost writes, so it does not restart the wait.
#[test]
fn takeover_is_on_time_when_witness_fails_every_five_seconds() {
    for seed in SEEDS {
        let (mut sim, old) = start_serving(seed, 1);
        sim.crash(old[0]);
        let new = start(&mut sim, 1)[0];
        let began = sim.now();

        while !sim.run_until(secs(5), |sim| sim.replica(new).group().is_some()) {
            assert!(sim.now() - began < TAKEOVER_BOUND, "seed {seed}");
            sim.inject(witness_away(WitnessFault::Error), ms(1_100));
        }
    }
}

/// Postgres marks a release after a restart, like this failover that loses nothing.
#[test]
fn waits_of_short_lived_replicas_add_up_after_a_release_has_moved() {
    for seed in SEEDS {
        for count in [1, 3] {
            let (mut sim, old) = start_serving(seed, 1);
            let before = hold(&mut sim, old[0]);
            sim.release(old[0], before.id).unwrap();
            leave(&mut sim, &old);
            sim.run_for(secs(2));
            failover(1, 1).run(&mut sim, WitnessFault::Error, |_| ());

            let began = sim.now();
            for _ in 0..2 {
                let nodes = start(&mut sim, count);
                sim.run_for(secs(12));
                leave(&mut sim, &nodes);
                assert!(sim.run_until(ms(500), |sim| sim.apps().count() == 0));
            }

            let last = start(&mut sim, count)[0];
            let after = compete(&mut sim, last, secs(10));
            assert!(after.at - began >= MAX_TTL, "seed {seed}, {count}");
            assert!(after.token > before.token, "seed {seed}, {count}");
        }
    }
}

#[test]
fn leaving_voter_leaves_a_moved_record_to_the_leader_that_it_hears() {
    for seed in SEEDS {
        let (mut sim, old) = start_serving(seed, 1);
        leave(&mut sim, &old);
        sim.run_for(secs(2));

        let (kept, follower) = failover(12, 1).run(&mut sim, WitnessFault::Error, |sim| {
            let nodes = start(sim, 3);
            compete(sim, nodes[0], RECOVERY_BOUND);
            sim.run_for(secs(8));
            let voters = seats(sim);
            cut_from_witness(sim, voters[0], secs(12));
            cut_from_witness(sim, voters[1], secs(12));
            (hold(sim, voters[0]), voters[2])
        });

        // The only voter that reaches the witness reads the moved release, and leaves.
        assert!(
            sim.run_until(secs(5), |sim| moves(sim, follower) > 0),
            "seed {seed}"
        );
        sim.run_for(ms(1_100));
        leave(&mut sim, &[follower]);
        sim.run_for(MAX_TTL * 2);
        assert!(sim.is_held(kept), "seed {seed}");
    }
}
