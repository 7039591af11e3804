use crate::checkers::testing::{
    A, B, C, CheckerSet, cluster, datagram, expect_event_violation, expect_member_violation,
    expect_violation, member, secs, with_stranger,
};
use crate::fault::{Difference, Host};
use crate::observe::{Command, Datagram, SimEvent};
use crate::sim::Sim;
use crate::world::NodeIndex;
use quorate_core::{ClusterEvent, Duration, Event, LeaveReason, Locks, NodeId, QuarantineReason};

#[test]
fn impossible_member_is_reported() {
    expect_member_violation(
        |member| Event::Cluster(ClusterEvent::MemberJoined(member)),
        "reports twice",
    );
    let sim = cluster();
    let own = sim
        .node_of(B)
        .member(sim.id(A))
        .expect("the nodes list each other");
    expect_event_violation(
        Event::Cluster(ClusterEvent::MemberJoined(own)),
        "membership",
        "lists itself",
    );
    expect_member_violation(
        |mut member| {
            member.id = NodeId::from_bytes([9; 16]);
            Event::Cluster(ClusterEvent::MemberJoined(member))
        },
        "unknown process",
    );
    expect_member_violation(
        |mut member| {
            member.addr = "10.7.7.7:7".parse().expect("an address");
            Event::Cluster(ClusterEvent::MemberUpdated(member))
        },
        "where it never ran",
    );
    expect_member_violation(
        |mut member| {
            member.role = quorate_core::Role::Observer;
            Event::Cluster(ClusterEvent::MemberUpdated(member))
        },
        "with the wrong role Observer",
    );
}

#[test]
fn impossible_departure_is_reported() {
    let left = |reason| move |member| Event::Cluster(ClusterEvent::MemberLeft { member, reason });
    expect_member_violation(left(LeaveReason::Left), "was not asked to leave");
    expect_member_violation(left(LeaveReason::Replaced), "no other process ever ran");
    expect_member_violation(left(LeaveReason::Quarantined), "is in quarantine, but it is not");
    expect_member_violation(left(LeaveReason::Failed), "all datagrams between them");
    expect_member_violation(
        |mut member| {
            member.id = NodeId::from_bytes([9; 16]);
            Event::Cluster(ClusterEvent::MemberLeft {
                member,
                reason: LeaveReason::Failed,
            })
        },
        "does not list",
    );
}

#[test]
fn replaced_member_is_reported_when_it_runs() {
    let mut sim = cluster();
    let addr = sim.addr(B);
    sim.rebind(B, "10.9.9.9:9".parse().expect("an address"));
    sim.rebind(C, addr);
    sim.run_for(secs(60));
    let event = Event::Cluster(ClusterEvent::MemberLeft {
        member: member(&sim),
        reason: LeaveReason::Replaced,
    });
    let sim_event = SimEvent::Event {
        node: A,
        event: &event,
    };
    expect_violation(&mut sim, &sim_event, "membership", "nothing has happened since");
}

#[test]
fn returning_member_is_reported_without_higher_incarnation() {
    for (goodbye, expected) in [(true, "had left"), (false, "higher")] {
        let mut sim = cluster();
        let member = member(&sim);
        if goodbye {
            sim.with(B, |cx| cx.leave());
        } else {
            sim.crash(B);
        }
        sim.run_for(secs(10));
        assert_eq!(sim.violations(), []);
        let returning = Event::Cluster(ClusterEvent::MemberJoined(member));
        expect_violation(
            &mut sim,
            &SimEvent::Event {
                node: A,
                event: &returning,
            },
            "membership",
            expected,
        );
    }
}

#[test]
fn decreasing_incarnation_is_reported() {
    let mut sim = cluster();
    let mut newer = member(&sim);
    let before = newer.clone();
    newer.incarnation = 5;
    sim.notify(&SimEvent::Event {
        node: A,
        event: &Event::Cluster(ClusterEvent::MemberUpdated(newer)),
    });
    let older = Event::Cluster(ClusterEvent::MemberUpdated(before));
    expect_violation(
        &mut sim,
        &SimEvent::Event {
            node: A,
            event: &older,
        },
        "membership",
        "fell from 5 to 0",
    );
}

#[test]
fn member_list_is_reported_when_events_differ() {
    let mut sim = cluster();
    let member = member(&sim);
    // B has crashed, so the rules for evidence accept this event. But the list of A still contains B.
    sim.crash(B);
    sim.notify(&SimEvent::Event {
        node: A,
        event: &Event::Cluster(ClusterEvent::MemberLeft {
            member,
            reason: LeaveReason::Failed,
        }),
    });
    sim.run_for(secs(1));
    assert!(
        sim.violations()[0].message.contains("has not reported it")
            || sim.violations()[0].message.contains("counts")
    );
}

/// Returns two members that list each other. The checkers have seen only that both started, and that A added B.
fn pair() -> (Sim, CheckerSet) {
    pair_with(0)
}

/// As [`pair`]. With a `cluster_size` of 2, neither member waits for a replacement when it leaves.
fn pair_with(cluster_size: u8) -> (Sim, CheckerSet) {
    let started = |seed| {
        let builder = Sim::builder().seed(seed).hosts(2).checkers(false);
        let mut sim = builder
            .config(move |_, config| match cluster_size {
                0 => config,
                size => config.locks(Locks::cluster_size(size)),
            })
            .build();
        sim.run_for(secs(5));
        sim
    };
    // B leads. A leader may take longer to leave, and in these tests A leaves.
    let leads = |sim: &Sim, node| {
        let group = sim.node_of(node).status(sim.world().clock(Host(0))).consensus;
        group.coordinator == Some(sim.id(node))
    };
    let sim = (1..)
        .map(started)
        .find(|sim| leads(sim, B))
        .expect("either may lead");
    let mut checkers = CheckerSet::new(&sim);
    let joined = Event::Cluster(ClusterEvent::MemberJoined(member(&sim)));
    let sim_event = SimEvent::Event {
        node: A,
        event: &joined,
    };
    checkers.observe(&sim, &sim_event);
    (sim, checkers)
}

/// Lets A report B as failed after silence and then `intervals` heartbeat intervals with datagrams both ways. Returns
/// the result of the checker.
fn failure_after_contact(intervals: u32) -> Result<(), String> {
    let (mut sim, mut checkers) = pair();
    sim.run_for(secs(5));
    let mut received = datagram(&sim);
    for _ in 0..intervals {
        let sent = Datagram {
            sender: Some(A),
            recipient: Some(B),
            ..received
        };
        for (node, datagram) in [(A, &received), (B, &sent)] {
            let sim_event = SimEvent::Arrived {
                node,
                datagram,
                received_before: false,
                opened: true,
            };
            checkers.observe(&sim, &sim_event);
        }
        received.number += 1;
        sim.run_for(sim.world().process(A).config.tuning.heartbeat_interval);
    }
    let event = &Event::Cluster(ClusterEvent::MemberLeft {
        member: member(&sim),
        reason: LeaveReason::Failed,
    });
    checkers
        .checker("membership")
        .observe(sim.world(), &SimEvent::Event { node: A, event })
}

#[test]
fn failed_member_is_accepted_before_first_echo() {
    assert_eq!(failure_after_contact(2), Ok(()));
    let error = failure_after_contact(3).expect_err("the echo is due");
    assert!(error.contains("all datagrams between them"), "{error}");
}

#[test]
fn ended_member_is_reported_when_listed_too_long() {
    let (mut sim, mut checkers) = pair();
    sim.crash(B);
    checkers.observe(&sim, &SimEvent::Stopped { node: B });
    sim.run_for(secs(30));
    checkers.expect_violation(&sim, &SimEvent::Settled { node: A }, "membership", "still lists");
}

#[test]
fn new_member_is_reported_when_source_did_not_list_it() {
    let mut sim = cluster();
    sim.crash(C);
    sim.run_for(secs(60));
    // According to this event, a new process learns of C from A, which removed C long ago.
    let config = crate::config()
        .locks(Locks::cluster_size(3))
        .seed(sim.addr(A).to_string());
    let mut dead = member(&sim);
    let newcomer = sim.start(config);
    sim.run_for(secs(5));
    assert_eq!(sim.violations(), []);
    (dead.id, dead.addr) = (sim.id(C), sim.addr(C));
    let event = Event::Cluster(ClusterEvent::MemberJoined(dead));
    expect_violation(
        &mut sim,
        &SimEvent::Event {
            node: newcomer,
            event: &event,
        },
        "membership",
        "did not list it",
    );
}

#[test]
fn event_about_own_state_is_reported_when_wrong() {
    expect_event_violation(Event::Cluster(ClusterEvent::Ready), "membership", "twice");
    expect_event_violation(Event::LeaveDone, "membership", "was not asked to leave");
    let changed = |has_quorum, present| Event::Cluster(ClusterEvent::QuorumChanged { has_quorum, present });
    expect_event_violation(changed(false, 1), "membership", "counts 1 voters");
    expect_event_violation(changed(true, 3), "membership", "twice in a row");
    expect_event_violation(changed(false, 3), "membership", "with 3 voters");
    let sim = cluster();
    let (id, addr) = (sim.id(B), sim.addr(B));
    expect_event_violation(
        Event::Cluster(ClusterEvent::QuarantineEnded { id }),
        "membership",
        "never existed",
    );
    let reasons = vec![QuarantineReason::Setting {
        name: "cluster_size",
        ours: 0,
        theirs: 1,
    }];
    expect_event_violation(
        Event::Cluster(ClusterEvent::Quarantined { id, addr, reasons }),
        "membership",
        "are the same",
    );
    let mut sim = cluster();
    sim.with(A, |cx| cx.leave());
    sim.run_for(secs(1));
    expect_violation(
        &mut sim,
        &SimEvent::Event {
            node: A,
            event: &Event::Cluster(ClusterEvent::Ready),
        },
        "membership",
        "after it has left",
    );
}

#[test]
fn missing_member_is_reported_at_end() {
    let mut sim = cluster();
    sim.cut(A, B);
    sim.cut(A, C);
    sim.run_for(secs(10));
    sim.finish();
    assert!(sim.violations()[0].message.contains("does not list"));
}

#[test]
fn member_is_reported_when_name_or_key_differs() {
    for differs in [Difference::Key, Difference::Name] {
        let mut sim = with_stranger(differs);
        let stranger = NodeIndex(3);
        let mut listed = member(&sim);
        (listed.id, listed.addr) = (sim.id(stranger), sim.addr(stranger));
        let event = Event::Cluster(ClusterEvent::MemberJoined(listed));
        let sim_event = SimEvent::Event {
            node: A,
            event: &event,
        };
        expect_violation(
            &mut sim,
            &sim_event,
            "membership",
            "whose settings or keys differ",
        );
    }
}

#[test]
fn member_is_reported_when_in_quarantine() {
    let mut sim = with_stranger(Difference::MaxTtl);
    let stranger = NodeIndex(3);
    let mut listed = member(&sim);
    (listed.id, listed.addr) = (sim.id(stranger), sim.addr(stranger));
    let event = Event::Cluster(ClusterEvent::MemberJoined(listed));
    let sim_event = SimEvent::Event {
        node: A,
        event: &event,
    };
    expect_violation(&mut sim, &sim_event, "membership", "which it holds in quarantine");
}

#[test]
fn failed_member_is_reported_right_after_pause() {
    let mut sim = cluster();
    sim.pause(A);
    sim.run_for(secs(1));
    sim.resume(A);
    assert_eq!(sim.violations(), []);
    expect_failure_violation(&mut sim, "no node had time to answer");
}

#[test]
fn failed_member_is_reported_when_others_reach_it() {
    let mut sim = cluster();
    sim.cut(A, B);
    sim.run_for(secs(4));
    assert_eq!(sim.violations(), []);
    expect_failure_violation(&mut sim, "while all 1 others reach both of them");
}

/// Lets A report B as failed, and expects a violation.
fn expect_failure_violation(sim: &mut Sim, expected: &str) {
    let event = Event::Cluster(ClusterEvent::MemberLeft {
        member: member(sim),
        reason: LeaveReason::Failed,
    });
    let sim_event = SimEvent::Event {
        node: A,
        event: &event,
    };
    expect_violation(sim, &sim_event, "membership", expected);
}

#[test]
fn members_are_reported_when_kept_after_isolation() {
    let (mut sim, mut checkers) = pair();
    sim.cut(A, B);
    sim.run_for(secs(15 * 60 + 61));
    let late = Duration::ZERO;
    checkers.observe(&sim, &SimEvent::Woke { node: A, late });
    checkers.expect_violation(
        &sim,
        &SimEvent::Settled { node: A },
        "membership",
        "received nothing for far too long",
    );
}

#[test]
fn leaving_is_reported_when_too_slow() {
    let (mut sim, mut checkers) = pair_with(2);
    let command = &Command::Leave;
    checkers.observe(&sim, &SimEvent::Command { node: A, command });
    let late = Duration::ZERO;
    checkers.observe(&sim, &SimEvent::Woke { node: A, late });
    sim.run_for(secs(1));
    let event = &Event::LeaveDone;
    checkers.expect_violation(
        &sim,
        &SimEvent::Event { node: A, event },
        "membership",
        "took 1.000s to leave",
    );
}

#[test]
fn changed_details_are_reported_without_event() {
    let mut sim = cluster();
    let mut member = member(&sim);
    member.name = "another node".into();
    let event = Event::Cluster(ClusterEvent::MemberUpdated(member));
    sim.notify(&SimEvent::Event {
        node: A,
        event: &event,
    });
    sim.run_for(secs(2));
    assert!(
        sim.violations()[0].message.contains("has not reported it"),
        "{:?}",
        sim.violations()
    );
}

#[test]
fn changed_quorum_is_reported_without_event() {
    let mut sim = cluster();
    let mut checkers = CheckerSet::new(&sim);
    let joined = &Event::Cluster(ClusterEvent::MemberJoined(member(&sim)));
    checkers.observe(
        &sim,
        &SimEvent::Event {
            node: A,
            event: joined,
        },
    );
    sim.run_for(secs(1));
    checkers.expect_violation(
        &sim,
        &SimEvent::Settled { node: A },
        "membership",
        "last reported has_quorum as false",
    );
}

fn calm_pair() -> (Sim, CheckerSet) {
    let (mut sim, checkers) = pair();
    sim.run_for(secs(10));
    (sim, checkers)
}

#[test]
fn wrong_details_are_reported_at_end() {
    let (mut sim, mut checkers) = calm_pair();
    let elsewhere = "10.9.9.9:9".parse().expect("an address");
    sim.rebind(B, elsewhere);
    checkers.expect_violation_at_end(&sim, "membership", "it is at 10.9.9.9:9");
    let (mut sim, mut checkers) = calm_pair();
    sim.cut(A, B);
    sim.run_for(Duration::from_millis(2_300));
    checkers.expect_violation_at_end(&sim, "membership", "as suspect");
    let (mut sim, mut checkers) = calm_pair();
    let key = |byte| quorate_core::SecretKey::from_bytes([byte; 32]);
    let ring = quorate_core::KeyRing::from_keys([key(9), key(7)]).expect("two keys");
    sim.with(A, |cx| cx.node_mut(|node, now| node.set_keys(now, ring)));
    checkers.expect_violation_at_end(&sim, "membership", "use a key that does not seal");
}

#[test]
fn leaving_is_reported_when_acknowledgements_are_ignored() {
    let (mut sim, mut checkers) = pair_with(2);
    let leaving = sim
        .node_of(B)
        .member(sim.id(A))
        .expect("the nodes list each other");
    let joined = &Event::Cluster(ClusterEvent::MemberJoined(leaving.clone()));
    checkers.observe(
        &sim,
        &SimEvent::Event {
            node: B,
            event: joined,
        },
    );
    sim.run_for(secs(2));
    let command = &Command::Leave;
    checkers.observe(&sim, &SimEvent::Command { node: A, command });
    sim.with(A, |cx| cx.leave());
    sim.run_for(Duration::from_millis(5));
    assert!(!sim.is_running(A), "it was acknowledged at once");
    let datagram = &Datagram {
        sender: Some(A),
        recipient: Some(B),
        from: sim.addr(A),
        to: sim.addr(B),
        ..datagram(&sim)
    };
    checkers.observe(
        &sim,
        &SimEvent::Arrived {
            node: B,
            datagram,
            received_before: false,
            opened: true,
        },
    );
    let left = &Event::Cluster(ClusterEvent::MemberLeft {
        member: leaving,
        reason: LeaveReason::Left,
    });
    checkers.observe(&sim, &SimEvent::Event { node: B, event: left });
    let late = Duration::ZERO;
    checkers.observe(&sim, &SimEvent::Woke { node: A, late });
    sim.run_for(Duration::from_millis(400));
    let event = &Event::LeaveDone;
    checkers.expect_violation(
        &sim,
        &SimEvent::Event { node: A, event },
        "membership",
        "ignores their acks",
    );
}

#[test]
fn leaving_is_reported_without_goodbye_or_end() {
    let leave = SimEvent::Command {
        node: A,
        command: &Command::Leave,
    };
    let mut sim = cluster();
    sim.notify(&leave);
    let done = SimEvent::Event {
        node: A,
        event: &Event::LeaveDone,
    };
    expect_violation(&mut sim, &done, "membership", "before any member could receive");
    let mut sim = cluster();
    sim.notify(&leave);
    sim.run_for(secs(30));
    assert!(
        sim.violations()[0].message.contains("has not left"),
        "{:?}",
        sim.violations()
    );
}

/// Shows the checkers that `node` begins to list `other`.
fn begin_to_list(checkers: &mut CheckerSet, sim: &Sim, node: NodeIndex, other: NodeIndex) {
    let listed = sim.node_of(node).member(sim.id(other));
    let event = &Event::Cluster(ClusterEvent::MemberJoined(
        listed.expect("the nodes list each other"),
    ));
    checkers.observe(sim, &SimEvent::Event { node, event });
}

#[test]
fn ready_process_may_miss_member_that_joined_after_its_start() {
    let mut sim = cluster();
    let mut checkers = CheckerSet::new(&sim);
    begin_to_list(&mut checkers, &sim, A, B);
    sim.run_for(Duration::from_millis(500));
    begin_to_list(&mut checkers, &sim, B, C);
    sim.run_for(secs(3));
    let event = &Event::Cluster(ClusterEvent::Ready);
    checkers.observe(&sim, &SimEvent::Event { node: A, event });
}

#[test]
fn ready_is_reported_when_late_or_without_all_members() {
    let mut sim = cluster();
    let mut checkers = CheckerSet::new(&sim);
    begin_to_list(&mut checkers, &sim, A, B);
    begin_to_list(&mut checkers, &sim, B, C);
    let event = &Event::Cluster(ClusterEvent::Ready);
    let ready = SimEvent::Event { node: A, event };
    sim.run_for(secs(3));
    checkers.expect_violation(&sim, &ready, "membership", "does not list process 2");
    sim.run_for(secs(3));
    checkers.expect_violation(&sim, &ready, "membership", "is not ready");
}
