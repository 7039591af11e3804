//! Locks on links that fail briefly or become slower.

use crate::ms;
use quorate_checks::Stage;
use quorate_core::internal::DropReason;
use quorate_core::{LockRequest, Locks};
use quorate_sim::{Duration, Link, NodeIndex, config};

/// Returns a leader and its only follower, so that each entry needs the link between them.
fn two_voters(seed: u64) -> (Stage, NodeIndex, NodeIndex) {
    let (mut sim, _) = Stage::with_members(seed, 3, config().locks(Locks::cluster_size(3)));
    sim.run_for(ms(35_000));
    let leader = sim.leader().unwrap();
    let [follower, third] = sim.followers().unwrap();
    sim.crash(third);
    sim.run_for(ms(10_000));
    (sim, leader, follower)
}

/// Requests `count` new locks, with a pause after each.
fn request_locks(sim: &mut Stage, node: NodeIndex, count: usize, pause: Duration) {
    for _ in 0..count {
        let request = LockRequest::new(sim.random().to_string()).metadata("note", "x".repeat(400));
        sim.request_lock(node, request.wait(ms(60_000))).unwrap();
        sim.run_for(pause);
    }
}

#[test]
fn follower_catches_up_soon_after_short_outage() {
    for (seed, outage) in (0..8).zip((42..).step_by(3)) {
        let (mut sim, leader, _) = two_voters(seed);
        let link = sim.link();
        request_locks(&mut sim, leader, 100, ms(5));
        sim.set_link(link.loss(1_000));
        request_locks(&mut sim, leader, outage, ms(5));
        sim.set_link(link);
        let last = sim.replica(leader).last().index;
        request_locks(&mut sim, leader, 50, ms(5));
        assert!(sim.replica(leader).commit() >= last, "seed {seed}");
    }
}

#[test]
fn entries_are_sent_once_after_link_becomes_slower() {
    for seed in 0..6 {
        let (mut sim, leader, _) = two_voters(seed);
        let [fast, slow] = [ms(1), ms(15)].map(|delay| {
            sim.set_link(Link::default().delay(delay, delay));
            request_locks(&mut sim, leader, 20, ms(50));
            let before = sim.node_of(leader).stats().bytes_sent;
            request_locks(&mut sim, leader, 100, ms(50));
            sim.node_of(leader).stats().bytes_sent - before
        });
        assert!(
            slow < fast * 11 / 10,
            "seed {seed}: {slow} bytes in place of {fast}"
        );
    }
}

#[test]
fn requests_are_not_multiplied_while_leader_stalls() {
    let (mut sim, leader, follower) = two_voters(1);
    request_locks(&mut sim, follower, 100, ms(5));
    sim.pause(leader);
    let before = sim.node_of(follower).stats().bytes_sent;
    for key in 0..500 {
        sim.request_lock(follower, LockRequest::new(key.to_string()))
            .unwrap();
    }
    sim.run_for(Duration::ZERO);
    let first = sim.node_of(follower).stats().bytes_sent - before;
    sim.run_for(ms(50));
    let all = sim.node_of(follower).stats().bytes_sent - before;
    // Each wait is twice as long as the one before.
    assert!(all < first * 6, "{all} bytes, {first} without retransmissions");
    assert_eq!(sim.node_of(follower).stats().dropped(DropReason::OutboxFull), 0);
}
