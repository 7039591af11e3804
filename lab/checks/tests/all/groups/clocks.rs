//! Steady clocks that drift by as much as the default `drift_permille` allows, whatever their wall clocks do.

use crate::secs;
use quorate_checks::{Grant, Stage};
use quorate_core::{LockRequest, Locks};
use quorate_sim::{Duration, FaultKind, NodeIndex, config};

const FOR_EVER: Duration = secs(10_000);
const LONGEST: Duration = secs(30);
/// The drift that the manual allows each clock, in parts per million.
const PROMISED: i32 = 50_000;

fn start(locks: Locks) -> (Stage, Vec<NodeIndex>) {
    let (mut sim, nodes) = Stage::with_members(1, 3, config().locks(locks).max_ttl(LONGEST));
    sim.run_for(LONGEST + secs(10));
    (sim, nodes)
}

fn drift(sim: &mut Stage, nodes: &[NodeIndex], ppm: i32) {
    for &node in nodes {
        let host = sim.host(node);
        sim.inject(FaultKind::Drift { host, ppm }, FOR_EVER);
    }
}

fn hold(sim: &mut Stage, node: NodeIndex) -> Grant {
    sim.acquire(node, LockRequest::new("export").ttl(LONGEST))
        .unwrap()
}

fn assert_rival_waits(sim: &mut Stage, held: Grant, rival: NodeIndex) {
    let request = LockRequest::new("export").wait(FOR_EVER);
    let id = sim.request_lock(rival, request).unwrap();
    sim.await_grant(rival, id, secs(120)).unwrap();

    let holder_now = sim.world().clock(sim.host(held.node));
    assert!(
        held.until <= holder_now,
        "{:?} of overlap",
        held.until - holder_now
    );
}

#[test]
fn holder_with_a_slow_clock_stops_before_a_coordinator_with_a_fast_one_moves_on() {
    // A wall clock either stays right, or runs with its steady clock until a time daemon steps it.
    for is_stepped in [false, true] {
        let (mut sim, _) = start(Locks::cluster_size(3));
        let leader = sim.leader().unwrap();
        let [holder, rival] = sim.followers().unwrap();

        for (node, ppm) in [(leader, PROMISED), (holder, -PROMISED)] {
            drift(&mut sim, &[node], ppm);
            if is_stepped {
                let host = sim.host(node);
                sim.inject(FaultKind::Slew { host, ppm }, secs(20));
            }
        }

        let held = hold(&mut sim, holder);
        sim.partition(&[holder], &[leader, rival]);
        assert_rival_waits(&mut sim, held, rival);
    }
}

#[test]
fn new_group_with_fast_clocks_waits_out_its_whole_grace_period() {
    for locks in [Locks::cluster_size(3), Locks::witness("kubernetes:orders")] {
        let voter = config().locks(locks.clone()).max_ttl(LONGEST);
        let (mut sim, old) = start(locks);
        for &node in &old {
            sim.crash(node);
        }

        let began = sim.now();
        let new: Vec<_> = old.iter().map(|&node| sim.join_at(node, voter.clone())).collect();
        drift(&mut sim, &new, PROMISED);
        let id = sim.request_lock(new[0], LockRequest::new("k").wait(FOR_EVER));
        let grant = sim.await_grant(new[0], id.unwrap(), secs(40)).unwrap();
        assert!(grant.at - began >= LONGEST, "{:?}", grant.at - began);
    }
}

#[test]
fn slewed_wall_clocks_cost_no_lock() {
    let (mut sim, nodes) = start(Locks::cluster_size(3));
    let held = sim.acquire(nodes[0], LockRequest::new("k").ttl(secs(1))).unwrap();
    for (&node, ppm) in nodes.iter().zip([-83_333, 83_333, -83_333]) {
        let host = sim.host(node);
        sim.inject(FaultKind::Slew { host, ppm }, secs(60));
    }

    sim.run_for(secs(62));
    assert!(sim.is_held(held));
}
