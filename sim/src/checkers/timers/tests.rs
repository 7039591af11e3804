use crate::checkers::testing::{A, B, CheckerSet, cluster, datagram, member, secs};
use crate::checkers::truth::PARTNERS;
use crate::observe::SimEvent;
use crate::sim::Sim;
use quorate_core::{ClusterEvent, Duration, Event, LeaveReason};

#[test]
fn missing_heartbeats_are_reported() {
    let mut sim = Sim::builder().seed(1).hosts(2).checkers(false).build();
    sim.run_for(secs(5));
    let mut checkers = CheckerSet::new(&sim);
    let joined = Event::Cluster(ClusterEvent::MemberJoined(member(&sim)));
    let sim_event = SimEvent::Event {
        node: A,
        event: &joined,
    };
    checkers.observe(&sim, &sim_event);
    sim.run_for(secs(5));
    checkers.expect_violation(&sim, &SimEvent::Settled { node: A }, "timers", "has sent nothing");
}

#[test]
fn session_lost_by_one_side_is_reported() {
    let mut sim = cluster();
    let mut checkers = CheckerSet::new(&sim);
    let other = sim
        .node_of(B)
        .member(sim.id(A))
        .expect("the nodes list each other");
    for (node, other) in [(A, member(&sim)), (B, other)] {
        let event = &Event::Cluster(ClusterEvent::MemberJoined(other));
        checkers.observe(&sim, &SimEvent::Event { node, event });
    }
    let refused = datagram(&sim);
    let sim_event = SimEvent::Arrived {
        node: A,
        datagram: &refused,
        received_before: false,
        opened: false,
    };
    checkers.observe(&sim, &sim_event);
    sim.run_for(secs(20));
    checkers.expect_violation(
        &sim,
        &SimEvent::Settled { node: A },
        "timers",
        "has opened no datagram",
    );
}

#[test]
fn sending_to_old_address_is_accepted_when_peer_moved() {
    let mut sim = Sim::builder().seed(1).hosts(2).build();
    sim.run_for(secs(5));
    let old_addr = sim.addr(B);
    // While B is paused, it sends nothing from its new address.
    sim.pause(B);
    sim.rebind(B, "10.200.0.1:6000".parse().unwrap());
    assert_ne!(sim.addr(B), old_addr);
    // A sends to the old address of B while B is on its list.
    let still_listed = Duration::from_millis(2_700);
    sim.run_for(still_listed);
    assert!(sim.node_of(A).member(sim.id(B)).is_some());
}

#[test]
fn missing_session_is_accepted_when_handshake_exceeds_mtu() {
    use crate::{FaultKind, Host, HostSet};
    let mut sim = Sim::builder().seed(1).hosts(3).build();
    sim.run_for(secs(5));
    // The last datagram of a handshake is too long for the path from host 1 to host 2. Heartbeats fit.
    let (from, to) = (HostSet::of([1]), HostSet::of([2]));
    sim.inject(FaultKind::Mtu { from, to, bytes: 50 }, secs(40));
    sim.inject(FaultKind::Crash { host: Host(2) }, Duration::ZERO);
    sim.run_for(secs(40));
}

#[test]
fn member_is_owed_no_heartbeats_for_time_before_it_became_partner() {
    let mut sim = Sim::builder().seed(1).hosts(PARTNERS + 1).checkers(false).build();
    sim.run_for(secs(2));
    let mut checkers = CheckerSet::new(&sim);
    let mut report = |sim: &Sim, event| {
        let event = &Event::Cluster(event);
        let result = checkers
            .checker("truth")
            .observe(sim.world(), &SimEvent::Event { node: A, event });
        assert_eq!(result, Ok(()));
    };
    for member in sim.node_of(A).members() {
        report(&sim, ClusterEvent::MemberJoined(member));
    }
    sim.run_for(secs(3));
    let (member, reason) = (member(&sim), LeaveReason::Failed);
    report(&sim, ClusterEvent::MemberLeft { member, reason });
    // The checkers have seen no datagram. The rule for partners comes first, and must let that pass.
    checkers.expect_violation(
        &sim,
        &SimEvent::Settled { node: A },
        "timers",
        "has members and has sent nothing",
    );
}
