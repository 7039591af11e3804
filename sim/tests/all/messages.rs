//! Messages and requests between whole nodes on the virtual network.

use crate::secs;
use bytes::Bytes;
use quorate_core::{ClusterEvent, DeliveryError, Event, ReplyTo, Target};
use quorate_sim::{Duration, Link, NodeIndex, Sim, Stage, config};

fn pair(seed: u64) -> (Stage, NodeIndex, NodeIndex) {
    let (sim, nodes) = Stage::with_members(seed, 2, config());
    (sim, nodes[0], nodes[1])
}

fn bytes(n: u32) -> Bytes {
    Bytes::copy_from_slice(&n.to_be_bytes())
}

#[test]
fn messages_arrive_in_order_over_bad_link() {
    let (mut sim, a, b) = pair(1);
    sim.set_link(
        Link::default()
            .loss(100)
            .duplicates(100)
            .delay(Duration::ZERO, Duration::from_millis(20)),
    );
    let to = Target::Node(sim.id(b));
    for n in 0..1000 {
        let sent = sim.with(a, |node| node.send(to, bytes(n), Some(node.now() + secs(60))));
        sent.expect("the queue holds 1,024");
    }
    assert!(sim.run_until(secs(60), |w| w.messages(b).len() == 1000));
    for (n, (_, message)) in sim.messages(b).iter().enumerate() {
        assert_eq!(message.payload, bytes(u32::try_from(n).unwrap()));
    }
    assert!(sim.run_until(secs(5), |w| {
        let done = |e: &Event| matches!(e, Event::SendDone { result: Ok(()), .. });
        w.events(a).iter().filter(|(_, e)| done(e)).count() == 1000
    }));
}

#[test]
fn large_message_arrives_under_loss() {
    let (mut sim, a, b) = pair(2);
    sim.set_link(Link::default().loss(50));
    let payload: Vec<u8> = (0..1_u32 << 20)
        .map(|i| (i.wrapping_mul(31) >> 3) as u8)
        .collect();
    let to = Target::Node(sim.id(b));
    let (payload, started) = (Bytes::from(payload), sim.now());
    let copy = payload.clone();
    sim.with(a, |node| node.send(to, copy, None)).unwrap();
    assert!(sim.run_until(secs(5), |w| !w.messages(b).is_empty()));
    assert!(sim.messages(b)[0].1.payload == payload, "altered on the way");
    assert!(sim.now() - started < secs(2), "took {:?}", sim.now() - started);
}

fn open_request(sim: &Sim, node: NodeIndex, nth: usize) -> ReplyTo {
    sim.messages(node)[nth]
        .1
        .reply_to
        .expect("the message is a request")
}

#[test]
fn requests_are_answered_once_over_bad_link() {
    let (mut sim, a, b) = pair(3);
    sim.set_link(Link::default().loss(150).duplicates(150));
    let to = Target::Node(sim.id(b));
    for n in 0..200 {
        sim.with(a, |node| node.request(to, bytes(n), Some(node.now() + secs(30))))
            .unwrap();
    }
    let mut answered = 0;
    let end = sim.now() + secs(30);
    while sim.step(end) {
        while answered < sim.messages(b).len() {
            let (to, payload) = (
                open_request(&sim, b, answered),
                sim.messages(b)[answered].1.payload.clone(),
            );
            sim.with(b, |node| node.reply(to, payload)).unwrap();
            answered += 1;
        }
    }
    assert_eq!(answered, 200, "each request runs exactly once");
    let replies = sim
        .events(a)
        .iter()
        .filter(|(_, e)| matches!(e, Event::Reply { .. }))
        .count();
    assert_eq!(replies, 200);
}

#[test]
fn request_fails_early_when_peer_departs() {
    for leaves in [true, false] {
        let (mut sim, a, b) = pair(4);
        let to = Target::Node(sim.id(b));
        let id = sim
            .with(a, |node| node.request(to, bytes(1), Some(node.now() + secs(60))))
            .unwrap();
        sim.run_for(secs(1));
        if leaves {
            sim.with(b, |node| node.leave());
        } else {
            sim.crash(b);
        }
        let failed = Event::RequestFailed {
            id,
            to: Some(sim.id(b)),
            error: DeliveryError::PeerDisconnected,
        };
        assert!(sim.run_until(secs(5), |w| w.events(a).iter().any(|(_, e)| *e == failed)));
        assert!(sim.events(a).iter().any(|(_, e)| *e == Event::RequestDone(id)));
    }
}

#[test]
fn stopped_reader_blocks_only_its_senders() {
    let (mut sim, a, b) = pair(5);
    sim.set_reading(b, false);
    let to = Target::Node(sim.id(b));
    let (mut accepted, mut refused) = (0, 0);
    for n in 0..4000 {
        let sent = sim.with(a, |node| node.send(to, bytes(n), Some(node.now() + secs(120))));
        if sent.is_ok() {
            accepted += 1
        } else {
            refused += 1
        }
        if n % 100 == 0 {
            sim.run_for(Duration::from_millis(100));
        }
    }
    assert!(refused > 0, "the sender's queue is bounded");
    sim.run_for(secs(10));
    for node in [a, b] {
        assert_eq!(sim.node_of(node).members().count(), 1);
        assert_eq!(sim.departures(node), []);
    }
    assert!(sim.node_of(b).stats().busy > 0);
    sim.set_reading(b, true);
    assert!(sim.run_until(secs(60), |w| w.messages(b).len() == accepted));
    let order: Vec<_> = sim.messages(b).iter().map(|(_, m)| m.payload.clone()).collect();
    assert!(order.is_sorted(), "order is kept");
}

#[test]
fn messages_arrive_after_partition() {
    let (mut sim, a, b) = pair(6);
    let to = Target::Node(sim.id(b));
    sim.cut(a, b);
    for n in 0..10 {
        sim.with(a, |node| node.send(to, bytes(n), Some(node.now() + secs(20))))
            .unwrap();
    }
    sim.run_for(secs(2));
    sim.heal();
    assert!(
        sim.run_until(secs(4), |w| w.messages(b).len() == 10),
        "{}",
        sim.messages(b).len()
    );
}

#[test]
fn requests_run_once_after_peer_failure() {
    let (mut sim, a, b) = pair(7);
    let to = Target::Node(sim.id(b));
    sim.with(a, |node| node.request(to, bytes(1), Some(node.now() + secs(60))))
        .unwrap();
    sim.run_for(secs(1));
    sim.cut(a, b);
    assert!(sim.run_until(secs(10), |w| w.node_of(a).members().count() == 0
        && w.node_of(b).members().count() == 0));
    sim.heal();
    assert!(sim.run_until(secs(60), Stage::is_whole));
    sim.with(a, |node| node.request(to, bytes(2), Some(node.now() + secs(60))))
        .unwrap();
    sim.run_for(secs(5));
    let received: Vec<_> = sim.messages(b).iter().map(|(_, m)| m.payload.clone()).collect();
    assert_eq!(received, [bytes(1), bytes(2)]);
}

/// One of three processes is paused: for longer than the failure timeout, or only for longer than the deadline of a
/// message.
#[test]
fn paused_process_is_notified_of_lost_messages() {
    for (pause, deadline) in [
        (secs(20), secs(5)),
        (Duration::from_millis(1_000), Duration::from_millis(300)),
    ] {
        let (mut sim, nodes) = Stage::with_members(8, 3, config());
        let (sender, paused) = (nodes[0], nodes[2]);
        sim.run_for(secs(5));
        sim.pause(paused);
        sim.run_for(pause / 2);
        let send = |sim: &mut Sim| {
            let sent = sim.with(sender, |cx| {
                cx.send(Target::All, bytes(7), Some(cx.now() + deadline))
            });
            sent.unwrap();
        };
        send(&mut sim);
        sim.run_for(pause / 2);
        sim.resume(paused);
        sim.run_for(secs(10));
        let from = sim.id(sender);
        let loss_reports = |node: NodeIndex| {
            let lost = Event::Cluster(ClusterEvent::MessagesLost { from });
            sim.events(node)
                .iter()
                .filter(|(_, event)| *event == lost)
                .count()
        };
        assert_eq!(
            (loss_reports(paused), loss_reports(nodes[1])),
            (1, 0),
            "{pause:?}"
        );
        let before = sim.messages(paused).len();
        send(&mut sim);
        sim.run_for(secs(1));
        assert_eq!(sim.messages(paused).len(), before + 1);
        assert_eq!(sim.violations(), []);
    }
}
