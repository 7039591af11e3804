//! Replicas without seeds, which find each other through the record.

use super::{
    MAX_TTL, PAUSE_BOUND, RECOVERY_BOUND, SEEDS, TAKEOVER_BOUND, hold, leave, longest_pause, problem,
    replica, time_until_locks,
};
use crate::secs;
use quorate_core::{ConsensusProblem, Role};
use quorate_sim::{NodeIndex, Stage};

fn start(sim: &mut Stage, count: usize) -> Vec<NodeIndex> {
    (0..count).map(|_| sim.start(replica())).collect()
}

#[test]
fn eight_replicas_without_seeds_restart_roll_out_and_lose_leader() {
    for seed in SEEDS {
        let mut sim = Stage::new(seed);
        let first = start(&mut sim, 8);
        assert!(
            time_until_locks(&mut sim, &first) <= TAKEOVER_BOUND,
            "seed {seed}"
        );
        assert!(sim.is_whole(), "seed {seed}");
        leave(&mut sim, &first);
        assert!(sim.run_until(secs(5), |sim| sim.apps().count() == 0));

        let second = start(&mut sim, 8);
        let waited = time_until_locks(&mut sim, &second);
        assert!(waited <= secs(1), "seed {seed}: {waited:?}");

        let mut kept = Vec::new();
        for old in second {
            let new = sim.start(replica());
            assert!(
                sim.run_until(secs(1), |sim| sim.node_of(new).is_settled()),
                "seed {seed}"
            );
            kept.push(hold(&mut sim, new));
            leave(&mut sim, &[old]);
            assert!(longest_pause(&mut sim, new) < PAUSE_BOUND, "seed {seed}");
        }

        // The record still names the dead leader when its replacement starts.
        let leader = sim.leader().unwrap();
        sim.crash(leader);
        kept.retain(|grant| grant.node != leader);
        sim.start(replica());
        let nodes = sim.voters();
        let waited = time_until_locks(&mut sim, &nodes);
        assert!(waited <= RECOVERY_BOUND + secs(1), "seed {seed}: {waited:?}");
        sim.run_for(MAX_TTL);
        assert!(
            kept.iter().all(|&grant| sim.is_held(grant)) && sim.is_whole(),
            "seed {seed}"
        );
    }
}

#[test]
fn observer_without_seeds_finds_leader_and_then_stops_reading() {
    let mut sim = Stage::new(1);
    start(&mut sim, 3);
    let observer = sim.start(replica().role(Role::Observer));
    assert!(time_until_locks(&mut sim, &[observer]) <= TAKEOVER_BOUND);
    let before = sim.node_of(observer).stats().witness_reads;
    sim.run_for(MAX_TTL);
    let stats = sim.node_of(observer).stats();
    assert_eq!((stats.witness_reads, stats.witness_writes), (before, 0));
}

#[test]
fn observer_without_leader_reads_often_at_first_and_then_rarely() {
    let mut sim = Stage::new(1);
    let observer = sim.start(replica().role(Role::Observer));
    let [early, _, late] = [10, 50, 60].map(|seconds| {
        let before = sim.node_of(observer).stats().witness_reads;
        sim.run_for(secs(seconds));
        sim.node_of(observer).stats().witness_reads - before
    });
    // The interval grows from 1 s to 10 s, and each node adds up to a quarter.
    assert!((7..=10).contains(&early), "{early}");
    assert!((4..=6).contains(&late), "{late}");
}

#[test]
fn replica_is_ready_long_before_takeover_when_leader_is_dead() {
    let mut sim = Stage::new(1);
    let old = start(&mut sim, 1);
    time_until_locks(&mut sim, &old);
    sim.crash(old[0]);
    let new = sim.start(replica());
    sim.run_for(secs(6));
    assert!(!sim.node_of(new).is_settled());
    sim.run_for(secs(3));
    assert!(sim.node_of(new).is_settled());
    assert_eq!(problem(&sim, new), Some(ConsensusProblem::Grace));
}

#[test]
fn second_service_on_record_gets_no_lock_and_names_first_service() {
    let mut sim = Stage::new(1);
    let first = sim.start(replica().cluster_name("orders"));
    let kept = hold(&mut sim, first);
    let second = sim.start(replica().cluster_name("billing"));
    sim.run_for(MAX_TTL * 3);
    let cluster_name = "orders".to_owned();
    assert_eq!(
        problem(&sim, second),
        Some(ConsensusProblem::WitnessShared { cluster_name })
    );
    assert!(sim.is_held(kept) && !sim.node_of(second).is_settled());
    assert_eq!(sim.replica(second).group(), None);
}
