//! Replicas without seeds, which find each other through the record.

use super::{
    MAX_TTL, PAUSE_BOUND, RECOVERY_BOUND, SEEDS, TAKEOVER_BOUND, hold, leave, longest_pause, problem,
    replica, seats, time_until_locks, witness_away,
};
use crate::{ms, secs};
use quorate_checks::Stage;
use quorate_core::{ConsensusProblem, Locks, NotReady, Role};
use quorate_sim::{FaultKind, HostSet, NodeIndex, WitnessFault};

pub(super) fn start(sim: &mut Stage, count: usize) -> Vec<NodeIndex> {
    (0..count).map(|_| sim.start(replica())).collect()
}

/// Starts replicas, and runs until their group has filled its seats and has written a few times.
pub(super) fn start_serving(seed: u64, count: usize) -> (Stage, Vec<NodeIndex>) {
    let mut sim = Stage::new(seed);
    let nodes = start(&mut sim, count);
    sim.run_for(TAKEOVER_BOUND + secs(8));
    assert_eq!(seats(&sim).len(), count, "seed {seed}");
    (sim, nodes)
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
        Some(ConsensusProblem::witness_shared(cluster_name))
    );
    assert!(sim.is_held(kept) && !sim.node_of(second).is_settled());
    assert_eq!(sim.replica(second).group(), None);
}

/// The witness is so slow that each answer of a seat has a later number than the last read.
#[test]
fn new_replica_joins_when_witness_is_slow() {
    for seed in SEEDS {
        let (mut sim, _) = start_serving(seed, 3);
        sim.inject(witness_away(WitnessFault::Delayed), secs(100));
        for _ in 0..3 {
            let new = sim.start(replica());
            assert!(
                sim.run_until(secs(22), |sim| sim.node_of(new).is_settled()),
                "seed {seed}"
            );
        }
    }
}

/// The password has changed, so only the leader, which keeps its connection, and new replicas reach the witness.
#[test]
fn no_lock_is_lost_when_only_new_replica_reaches_witness() {
    for seed in SEEDS {
        let (mut sim, _) = start_serving(seed, 3);
        let old = seats(&sim);
        let kept = hold(&mut sim, old[2]);

        let hosts = HostSet::of(old[1..].iter().map(|&node| sim.host(node).0));
        let how = WitnessFault::Error;
        sim.inject(FaultKind::Witness { hosts, how }, secs(200));

        for &node in &old[..2] {
            leave(&mut sim, &[node]);
            assert!(
                sim.run_until(secs(12), |sim| !sim.is_running(node)),
                "seed {seed}"
            );
            let new = sim.start(replica());
            assert!(
                sim.run_until(secs(1), |sim| sim.node_of(new).is_settled()),
                "seed {seed}"
            );
        }

        sim.run_for(MAX_TTL * 2);
        assert!(sim.is_held(kept), "seed {seed}");
    }
}

/// Only the standby knows of the runs that have finished during the outage.
#[test]
fn replacement_joins_group_of_standby_when_leader_dies_in_outage() {
    for seed in SEEDS {
        let (mut sim, _) = start_serving(seed, 2);
        let leader = sim.leader().unwrap();
        let group = sim.replica(leader).group();
        sim.inject(witness_away(WitnessFault::Error), secs(12));
        sim.crash(leader);
        sim.start(replica());
        assert!(sim.run_until(secs(20), Stage::is_whole), "seed {seed}");
        sim.run_for(MAX_TTL * 2);
        let leader = sim.common_leader().unwrap();
        assert_eq!(sim.replica(leader).group(), group, "seed {seed}");
    }
}

#[test]
fn first_wait_goes_on_when_all_replicas_are_restarted() {
    for seed in SEEDS {
        for count in [1, 3] {
            let mut sim = Stage::new(seed);
            let began = sim.now();
            for _ in 0..2 {
                let nodes = start(&mut sim, count);
                sim.run_for(secs(10));
                leave(&mut sim, &nodes);
                assert!(sim.run_until(ms(500), |sim| sim.apps().count() == 0));
            }

            let nodes = start(&mut sim, count);
            time_until_locks(&mut sim, &nodes);
            let waited = sim.now() - began;
            assert!(
                (MAX_TTL..secs(33)).contains(&waited),
                "seed {seed}, {count}: {waited:?}"
            );
        }
    }
}

#[test]
fn first_wait_is_not_extended_by_replicas_that_leave() {
    let mut sim = Stage::new(1);
    let stays = sim.start(replica());
    for _ in 0..3 {
        sim.run_for(secs(6));
        let short_lived = start(&mut sim, 1);
        sim.run_for(secs(2));
        leave(&mut sim, &short_lived);
    }
    assert!(time_until_locks(&mut sim, &[stays]) < secs(8));
}

#[test]
fn replica_with_other_url_of_same_record_names_that_setting() {
    let (mut sim, nodes) = start_serving(1, 1);
    let other = sim.start(replica().locks(Locks::witness("sim:alias")));
    sim.run_for(MAX_TTL * 2);
    let [first, other] = [nodes[0], other].map(|node| sim.node_of(node).status(sim.now()));
    assert!(
        matches!(other.not_ready, Some(NotReady::OtherSettings { .. })),
        "{other:?}"
    );
    assert!(
        first.quarantined.is_empty() && first.consensus.problem.is_none(),
        "{first:?}"
    );
}

/// The restarted process dials only itself, so it learns of the other replicas only from their dials.
#[test]
fn seed_with_other_url_is_quarantined() {
    let mut sim = Stage::new(1);
    let addr = sim.next_addr();
    let config = replica().seed(addr.to_string());
    let nodes = [(); 3].map(|()| sim.start(config.clone()));
    time_until_locks(&mut sim, &nodes);
    leave(&mut sim, &nodes[..1]);
    sim.run_for(secs(2));
    let seed = sim.start_at(addr, config.locks(Locks::witness("sim:other")));
    sim.run_for(secs(15));
    assert_eq!(sim.node_of(seed).status(sim.now()).quarantined.len(), 2);
}

#[test]
fn path_that_loses_large_datagrams_is_reported_at_both_ends_while_it_does() {
    let mut sim = Stage::new(1);
    let from = HostSet::of([0]);
    let to = HostSet::of([1]);
    let bytes = 1_199;
    let nodes = start(&mut sim, 3);
    sim.inject(FaultKind::Mtu { from, to, bytes }, secs(20));
    let reported = |sim: &Stage| [0, 1, 2].map(|it| sim.node_of(nodes[it]).status(sim.now()).narrow_paths);
    sim.run_for(secs(19));
    assert_eq!(
        reported(&sim),
        [vec![sim.addr(nodes[1])], vec![sim.addr(nodes[0])], vec![]]
    );
    sim.run_for(secs(8));
    assert!(reported(&sim).iter().all(Vec::is_empty));
}
