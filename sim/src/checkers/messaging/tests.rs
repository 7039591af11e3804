use crate::checkers::testing::{A, B, C, CheckerSet, cluster, expect_violation, secs};
use crate::observe::{Command, SimEvent};
use crate::sim::Sim;
use bytes::Bytes;
use quorate_core::{DeliveryError, Duration, Event, Instant, Message, SendId, Target};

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
fn invented_reply_is_reported() {
    let mut sim = cluster();
    let peer = sim.id(B);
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
