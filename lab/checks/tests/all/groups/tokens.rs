//! Where a new group's tokens begin.

use crate::secs;
use quorate_checks::Stage;
use quorate_core::{ConsensusProblem, LockRequest, Locks};
use quorate_sim::{Config, FaultKind, Host, HostSet, NodeIndex, config};

const TEN_MINUTES_MS: i64 = 600_000;

fn next_token(sim: &mut Stage, node: NodeIndex) -> u64 {
    let id = sim
        .request_lock(node, LockRequest::new("k").wait(secs(30)))
        .unwrap();
    sim.await_grant(node, id, secs(30)).unwrap().token
}

fn restart_all(sim: &mut Stage, nodes: &mut [NodeIndex], config: &Config) {
    for &node in nodes.iter() {
        sim.crash(node);
    }
    for node in nodes {
        *node = sim.join_at(*node, config.clone());
    }
}

#[test]
fn tokens_rise_through_full_restarts_while_one_clock_is_wrong() {
    for by_ms in [-TEN_MINUTES_MS, TEN_MINUTES_MS] {
        let voter = config().locks(Locks::cluster_size(3)).max_ttl(secs(3));
        let (mut sim, mut nodes) = Stage::with_members(1, 3, voter.clone());
        let mut last = next_token(&mut sim, nodes[0]);
        let wrong = Host(2);
        sim.inject(FaultKind::Wall { host: wrong, by_ms }, secs(3600));

        let mut creators = Vec::new();
        for _ in 0..12 {
            restart_all(&mut sim, &mut nodes, &voter);
            let token = next_token(&mut sim, nodes[0]);
            assert!(token > last, "{token} follows {last}");
            last = token;
            creators.push(sim.host(sim.leader().unwrap()));
        }
        assert!(
            creators.contains(&wrong) && creators.contains(&Host(0)),
            "{creators:?}"
        );
    }
}

#[test]
fn tokens_rise_after_a_deleted_record_while_one_clock_is_slow() {
    let replica = config()
        .locks(Locks::witness("kubernetes:orders"))
        .max_ttl(secs(3));
    let (mut sim, mut nodes) = Stage::with_members(1, 3, replica.clone());
    let mut last = next_token(&mut sim, nodes[0]);
    let slow = Host(2);
    let by_ms = -TEN_MINUTES_MS;
    sim.inject(FaultKind::Wall { host: slow, by_ms }, secs(3600));

    let mut creators = Vec::new();
    for _ in 0..12 {
        restart_all(&mut sim, &mut nodes, &replica);
        sim.inject(FaultKind::DeleteRecord, secs(0));
        let token = next_token(&mut sim, nodes[0]);
        assert!(token > last, "{token} follows {last}");
        last = token;
        creators.push(sim.host(sim.leader().unwrap()));
    }
    assert!(creators.contains(&slow), "{creators:?}");
}

/// Starts two voters, the first of which has a fast clock. Returns the addresses of all three as seeds.
fn start_with_fast_clock(sim: &mut Stage) -> (Config, Vec<NodeIndex>) {
    let voter = config().locks(Locks::cluster_size(3)).max_ttl(secs(15));
    let voter = voter.seed("10.0.0.1").seed("10.0.0.2").seed("10.0.0.3");
    let nodes = vec![sim.start(voter.clone()), sim.start(voter.clone())];

    let fast = FaultKind::Wall {
        host: Host(0),
        by_ms: TEN_MINUTES_MS,
    };
    sim.inject(fast, secs(3600));
    (voter, nodes)
}

#[test]
fn founders_whose_clocks_differ_wait_for_a_late_voter() {
    let mut sim = Stage::new(1);
    let (voter, mut nodes) = start_with_fast_clock(&mut sim);
    sim.run_for(secs(10));
    let problem = sim.node_of(nodes[1]).status(sim.now()).consensus.problem;

    nodes.push(sim.start(voter.clone()));
    let first = next_token(&mut sim, nodes[1]);
    restart_all(&mut sim, &mut nodes, &voter);
    assert!(next_token(&mut sim, nodes[1]) > first);
    assert_eq!(problem, Some(ConsensusProblem::ClocksDiffer));
}

#[test]
fn founders_whose_clocks_differ_go_on_after_max_ttl_even_if_votes_are_lost() {
    let mut sim = Stage::new(1);
    let (_, nodes) = start_with_fast_clock(&mut sim);
    let has_group = |sim: &Stage| sim.replica(nodes[0]).group().is_some();

    for _ in 0..3 {
        assert!(!sim.run_until(secs(4), has_group));
        let left = HostSet::of([0]);
        sim.inject(FaultKind::Split { left }, secs(1));
        sim.run_for(secs(1));
    }
    assert!(sim.run_until(secs(7), has_group));
}
