use crate::checkers::testing::{A, B, C, CheckerSet, cluster, expect_violation, secs};
use crate::fault::FaultKind;
use crate::observe::{Command, SimEvent};
use crate::schedule::Schedule;
use crate::sim::Sim;
use bytes::Bytes;
use quorate_core::{
    ClusterEvent, DeliveryError, Duration, Event, Instant, LeaveReason, Message, SendId, SendRefusal, Target,
};

#[test]
fn message_is_reported_when_received_twice() {
    let mut sim = cluster();
    let id = sim.id(B);
    sim.with(A, |cx| {
        cx.send(Target::Node(id), Bytes::from_static(b"one"), None)
    })
    .expect("a send");
    sim.run_for(secs(1));
    assert_eq!(sim.violations(), []);
    let (_, message) = sim.messages(B).last().cloned().expect("the message arrived");
    let sim_event = SimEvent::Message {
        node: B,
        message: &message,
    };
    expect_violation(&mut sim, &sim_event, "messaging", "was never sent to it");
}

#[test]
fn acknowledged_message_is_reported_when_never_received() {
    let mut sim = cluster();
    sim.set_reading(B, false);
    let id = sim.id(B);
    for text in ["one", "two"] {
        sim.with(A, |cx| cx.send(Target::Node(id), text, None))
            .expect("a send");
    }
    sim.run_for(secs(1));
    let message = Message {
        from: sim.id(A),
        payload: Bytes::from_static(b"two"),
        reply_to: None,
        deadline: None,
    };
    let sim_event = SimEvent::Message {
        node: B,
        message: &message,
    };
    expect_violation(&mut sim, &sim_event, "messaging", "sent earlier and acknowledged");
    let mut sim = cluster();
    sim.set_reading(B, false);
    sim.with(A, |cx| cx.send(Target::Node(id), "one", None))
        .expect("a send");
    sim.run_for(secs(10));
    sim.finish();
    assert!(
        sim.violations()[0].message.contains("never received it"),
        "{:?}",
        sim.violations()
    );
}

#[test]
#[ignore = "needs deliberate bugs: lab/README.md"]
fn lost_message_is_reported_without_event() {
    for (bug, count) in [(None, 0), (Some("losses-untold"), 1)] {
        let _planted = crate::mutant::plant(bug);
        let mut sim = cluster();
        sim.cut(A, B);
        let id = sim.id(B);
        sim.with(A, |cx| cx.send(Target::Node(id), "one", None))
            .expect("a send");
        sim.run_for(secs(6));
        sim.heal();
        sim.run_for(secs(10));
        sim.finish();
        let violations = sim.violations();
        assert_eq!(violations.len(), count, "{violations:?}");
        assert!(
            violations
                .iter()
                .all(|violations| violations.message.contains("receives no report"))
        );
    }
}

/// Returns a message in transit that cannot arrive.
fn pending_message() -> (Sim, SendId) {
    let mut sim = cluster();
    sim.cut(A, B);
    let id = sim.id(B);
    let send = sim
        .with(A, |cx| cx.send(Target::Node(id), "one", None))
        .expect("a send");
    sim.run_for(Duration::from_millis(100));
    (sim, send)
}

#[test]
fn wrong_outcome_is_reported() {
    let failed = |error| Err::<(), _>(error);
    for (result, expected) in [
        (failed(DeliveryError::Timeout), "before its deadline"),
        (
            failed(DeliveryError::PeerDisconnected),
            "its departure was not reported",
        ),
        (
            failed(DeliveryError::OutcomeUnknown),
            "always listed this process",
        ),
        (failed(DeliveryError::TooLarge), "are allowed there"),
        (failed(DeliveryError::Leaving), "was not asked to leave"),
        (failed(DeliveryError::NoQuorum), "it has a target"),
    ] {
        let (mut sim, id) = pending_message();
        let to = Some(sim.id(B));
        let event = Event::SendDone { id, to, result };
        expect_violation(
            &mut sim,
            &SimEvent::Event {
                node: A,
                event: &event,
            },
            "messaging",
            expected,
        );
    }
    let (mut sim, id) = pending_message();
    let to = Some(sim.id(C));
    let event = Event::SendDone {
        id,
        to,
        result: Ok(()),
    };
    expect_violation(
        &mut sim,
        &SimEvent::Event {
            node: A,
            event: &event,
        },
        "messaging",
        "not sent to",
    );
    let (mut sim, id) = pending_message();
    let event = Event::SendFinished(id);
    expect_violation(
        &mut sim,
        &SimEvent::Event {
            node: A,
            event: &event,
        },
        "messaging",
        "without an outcome",
    );
    let (mut sim, id) = pending_message();
    sim.run_for(secs(20));
    assert_eq!(sim.violations(), []);
    let event = Event::SendFinished(id);
    expect_violation(
        &mut sim,
        &SimEvent::Event {
            node: A,
            event: &event,
        },
        "messaging",
        "has ended before",
    );
}

#[test]
fn wrong_refusal_and_invented_reply_are_reported() {
    let mut sim = cluster();
    let peer = sim.id(B);
    let command = Command::Send {
        to: Target::Node(peer),
        payload: Bytes::new(),
        deadline: None,
        result: Err(SendRefusal::UnknownPeer(peer)),
    };
    let sim_event = SimEvent::Command {
        node: A,
        command: &command,
    };
    expect_violation(&mut sim, &sim_event, "messaging", "for a wrong reason");
    let mut sim = cluster();
    let request = sim
        .with(A, |cx| cx.request(Target::Node(peer), "ask", None))
        .expect("a request");
    let event = Event::Reply {
        id: request,
        from: peer,
        payload: Bytes::from_static(b"made up"),
    };
    expect_violation(
        &mut sim,
        &SimEvent::Event {
            node: A,
            event: &event,
        },
        "messaging",
        "did not send",
    );
}

#[test]
fn missing_outcome_is_reported() {
    let mut sim = Sim::builder().seed(1).hosts(2).checkers(false).build();
    sim.run_for(secs(5));
    let peer = sim.id(B);
    let id = sim
        .with(A, |cx| cx.send(Target::Node(peer), "one", None))
        .expect("a send");
    let mut checkers = CheckerSet::new(&sim);
    let command = Command::Send {
        to: Target::Node(peer),
        payload: Bytes::from_static(b"one"),
        deadline: None,
        result: Ok(id),
    };
    checkers.observe(
        &sim,
        &SimEvent::Command {
            node: A,
            command: &command,
        },
    );
    sim.run_for(secs(7));
    checkers.expect_violation(
        &sim,
        &SimEvent::Settled { node: A },
        "messaging",
        "has not reported",
    );
}

/// Lets A report an unknown outcome of a message to B, after B has stopped. With `removed_sender`, B had removed A from
/// its members before. Returns the result of the checker.
fn outcome_after_stop(removed_sender: bool) -> Result<(), String> {
    let (mut sim, id) = pending_message();
    let (sender, receiver) = (sim.id(A), sim.id(B));
    let mut checkers = CheckerSet::new(&sim);
    let command = &send_command(Target::Node(receiver), id, clock(&sim) + secs(5));
    checkers.observe(&sim, &SimEvent::Command { node: A, command });
    if removed_sender {
        let event = &Event::Cluster(ClusterEvent::MemberLeft {
            member: sim.node_of(B).member(sender).expect("the nodes list each other"),
            reason: LeaveReason::Failed,
        });
        let sim_event = &SimEvent::Event { node: B, event };
        checkers.checker("messaging").observe(sim.world(), sim_event)?;
    }
    sim.crash(B);
    checkers.observe(&sim, &SimEvent::Stopped { node: B });
    let event = &Event::SendDone {
        id,
        to: Some(receiver),
        result: Err(DeliveryError::OutcomeUnknown),
    };
    let sim_event = &SimEvent::Event { node: A, event };
    checkers.checker("messaging").observe(sim.world(), sim_event)
}

#[test]
fn unknown_outcome_is_accepted_after_peer_stopped() {
    assert_eq!(outcome_after_stop(true), Ok(()));
    let error = outcome_after_stop(false).expect_err("the peer always listed this process");
    assert!(error.contains("always listed this process"), "{error}");
}

/// Returns the id of a message that was never sent. No event about it follows.
fn never_sent(sim: &mut Sim) -> SendId {
    let to = Target::Node(sim.id(B));
    sim.with(A, |cx| {
        cx.node_mut(|node, now| {
            let id = node.send(now, to, Bytes::new(), None).expect("there is room");
            node.cancel_send(id);
            id
        })
    })
}

/// Returns the time on the clock of the first process.
fn clock(sim: &Sim) -> Instant {
    sim.world().clock(sim.world().process(A).host)
}

fn send_command(to: Target, id: SendId, deadline: Instant) -> Command {
    Command::Send {
        to,
        payload: Bytes::from_static(b"one"),
        deadline: Some(deadline),
        result: Ok(id),
    }
}

#[test]
fn timeout_is_reported_when_nothing_was_lost() {
    let mut sim = cluster();
    let to = sim.id(B);
    // An application that has read slowly before is no excuse.
    sim.set_reading(B, false);
    for number in 0..300_u32 {
        let payload = number.to_be_bytes().to_vec();
        sim.with(A, |cx| cx.send(Target::Node(to), payload, None))
            .expect("a send");
    }
    sim.run_for(secs(1));
    sim.set_reading(B, true);
    sim.run_for(secs(1));
    assert!(sim.node_of(B).stats().busy > 0);
    let id = never_sent(&mut sim);
    let deadline = clock(&sim) + secs(5);
    let command = &send_command(Target::Node(to), id, deadline);
    sim.notify(&SimEvent::Command { node: A, command });
    sim.run_for(secs(5));
    assert_eq!(sim.violations(), []);
    let event = Event::SendDone {
        id,
        to: Some(to),
        result: Err(DeliveryError::Timeout),
    };
    let sim_event = SimEvent::Event {
        node: A,
        event: &event,
    };
    expect_violation(&mut sim, &sim_event, "messaging", "was never delivered");
}

/// The request expires at the receiver before its application reads it. The clock of the sender stands still
/// meanwhile, so the sender reports the timeout long after the application reads again.
#[test]
fn timeout_is_accepted_when_request_expired_unread() {
    let mut sim = cluster();
    let [sender, reader] = [A, B].map(|index| sim.world().process(index).host);
    sim.inject(FaultKind::Unread { host: reader }, secs(10));
    let (to, deadline) = (sim.id(B), clock(&sim) + secs(8));
    sim.with(A, |cx| cx.request(Target::Node(to), "one", Some(deadline)))
        .expect("a request");
    sim.run_for(secs(1));
    sim.inject(FaultKind::Freeze { host: sender }, secs(20));
    sim.run_for(secs(30));
    let timed_out = |(_, event): &(Instant, Event)| {
        let failed = DeliveryError::Timeout;
        matches!(event, Event::RequestFailed { error, .. } if *error == failed)
    };
    assert!(sim.events(A).iter().any(timed_out));
    assert_eq!(sim.violations(), []);
}

/// Returns a cluster in which one of three members was cut off, and the time on the clock of A when the quorum was
/// back. All three are needed for the quorum.
///
/// Meanwhile, A has sent a broadcast. Its deadline is 20 µs after `at`, or long after the quorum is back.
fn restored_quorum(at: Option<Instant>) -> (Sim, Instant) {
    let schedule = Schedule {
        cluster_size: 5,
        ..Schedule::calm(7, 3)
    };
    let mut sim = Sim::builder().schedule(schedule).collect_violations().build();
    sim.run_for(secs(10));
    sim.partition(&[A, B], &[C]);
    sim.run_for(secs(20));
    assert!(!sim.node_of(A).has_quorum());
    let deadline = at.map_or(clock(&sim) + secs(60), |at| at + Duration::from_micros(20));
    sim.with(A, |cx| cx.send(Target::All, "one", Some(deadline)))
        .expect("it waits");
    sim.run_for(secs(10));
    sim.heal();
    assert!(sim.run_until(secs(30), |sim| sim.node_of(A).has_quorum()));
    let restored_at = clock(&sim);
    sim.run_for(secs(5));
    (sim, restored_at)
}

/// A broadcast that waits for a quorum is not in transit. So it may time out although nothing was lost for long.
#[test]
fn timeout_is_accepted_when_quorum_returned_late() {
    let (_, restored_at) = restored_quorum(None);
    let (sim, restored_again) = restored_quorum(Some(restored_at));
    assert_eq!(restored_again, restored_at);
    let timed_out = |(_, event): &&(Instant, Event)| {
        matches!(
            event,
            Event::SendDone {
                to: Some(_),
                result: Err(DeliveryError::Timeout),
                ..
            }
        )
    };
    assert_eq!(sim.events(A).iter().filter(timed_out).count(), 2);
    assert_eq!(sim.violations(), []);
}

#[test]
fn outcome_is_reported_when_too_late() {
    let mut sim = cluster();
    let id = never_sent(&mut sim);
    let mut checkers = CheckerSet::new(&sim);
    sim.run_for(secs(1));
    let (to, deadline) = (sim.id(B), clock(&sim));
    let command = &send_command(Target::Node(to), id, deadline);
    checkers.observe(&sim, &SimEvent::Command { node: A, command });
    let event = &Event::SendDone {
        id,
        to: Some(to),
        result: Err(DeliveryError::Timeout),
    };
    checkers.observe(&sim, &SimEvent::Event { node: A, event });
    sim.run_for(secs(2));
    let event = &Event::SendFinished(id);
    checkers.expect_violation(
        &sim,
        &SimEvent::Event { node: A, event },
        "messaging",
        "2.000s too late",
    );
}

#[test]
fn missing_quorum_is_reported_when_wrong() {
    let failed = |id| Event::SendDone {
        id,
        to: None,
        result: Err(DeliveryError::NoQuorum),
    };
    let mut sim = cluster();
    let id = never_sent(&mut sim);
    let command = &send_command(Target::All, id, clock(&sim));
    sim.notify(&SimEvent::Command { node: A, command });
    let event = &failed(id);
    let sim_event = SimEvent::Event { node: A, event };
    expect_violation(&mut sim, &sim_event, "messaging", "though there was one");

    let mut sim = cluster();
    sim.partition(&[A], &[B, C]);
    sim.run_for(secs(10));
    assert!(!sim.node_of(A).has_quorum());
    let id = sim
        .with(A, |cx| cx.send(Target::All, "one", None))
        .expect("it waits");
    let event = &failed(id);
    let sim_event = SimEvent::Event { node: A, event };
    expect_violation(
        &mut sim,
        &sim_event,
        "messaging",
        "no quorum, before its deadline",
    );
}

/// Returns a request that B has received and not answered.
fn received_request() -> (Sim, Message) {
    let mut sim = cluster();
    let to = Target::Node(sim.id(B));
    sim.with(A, |cx| cx.request(to, "ask", None)).expect("a request");
    sim.run_for(secs(1));
    assert_eq!(sim.violations(), []);
    let (_, message) = sim.messages(B).last().cloned().expect("the message arrived");
    (sim, message)
}

#[test]
fn second_reply_is_reported() {
    let (mut sim, message) = received_request();
    let to = message.reply_to.expect("a request");
    sim.with(B, |cx| cx.reply(to, "answer")).expect("the first reply");
    assert_eq!(sim.violations(), []);
    let command = &Command::Reply {
        to,
        payload: Bytes::new(),
        result: Ok(()),
    };
    let sim_event = SimEvent::Command { node: B, command };
    expect_violation(&mut sim, &sim_event, "messaging", "not open");
}

#[test]
fn request_is_reported_when_late_or_repeated() {
    for (deadline, expected) in [
        (Instant::ZERO, "after its deadline"),
        (Instant::FAR_FUTURE, "twice"),
    ] {
        let (mut sim, mut message) = received_request();
        sim.set_reading(B, false);
        let to = Target::Node(sim.id(B));
        sim.with(A, |cx| cx.request(to, "ask", None))
            .expect("another one");
        message.deadline = Some(deadline);
        let sim_event = SimEvent::Message {
            node: B,
            message: &message,
        };
        expect_violation(&mut sim, &sim_event, "messaging", expected);
    }
}

#[test]
fn request_is_reported_when_its_sender_has_given_it_up() {
    let (mut sim, mut message) = received_request();
    sim.set_reading(B, false);
    let (to, deadline) = (Target::Node(sim.id(B)), clock(&sim) + secs(1));
    sim.with(A, |cx| cx.request(to, "late", Some(deadline)))
        .expect("another one");
    sim.run_for(secs(2));
    message.payload = Bytes::from_static(b"late");
    message.deadline = Some(Instant::FAR_FUTURE);
    let sim_event = SimEvent::Message {
        node: B,
        message: &message,
    };
    expect_violation(&mut sim, &sim_event, "messaging", "after its deadline");
}
