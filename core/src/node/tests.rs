mod cluster;
mod cost;
mod paths;
#[cfg(feature = "simulation")]
mod usage;

use super::*;
use crate::base::SendRefusal;
use crate::base::{DeliveryError, Duration};
use crate::config::{Locks, SecretKey};
use crate::event::ClusterEvent;
use crate::event::{MessageKind, NewMessage, Target};
use alloc::collections::BTreeMap;
use alloc::vec;
use alloc::vec::Vec;
use bytes::Bytes;
use quickcheck::quickcheck;

const fn at(ms: u64) -> Instant {
    Instant::from_millis(ms)
}

fn config() -> Config {
    Config::default().key(SecretKey::from_bytes([1; 32]))
}

fn node(config: Config, seed: u8) -> Node {
    Node::new(config, [seed; 32], at(0), WallTime::default()).unwrap()
}

fn message(payload: impl Into<Bytes>) -> NewMessage {
    NewMessage::new(MessageKind::Message, "t", payload)
}

fn addr(last: u8) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, last], 5000))
}

fn run(nodes: &mut [(SocketAddr, Node)], until: Instant) {
    run_from(nodes, at(0), until);
}

fn run_from(nodes: &mut [(SocketAddr, Node)], now: Instant, until: Instant) {
    run_with_nat(nodes, now, until, |from, to| (from, to));
}

/// Delivers datagrams between the nodes without delay, and advances the time from timer to timer. `translate`
/// changes the source and the destination of each datagram.
fn run_with_nat(
    nodes: &mut [(SocketAddr, Node)],
    mut now: Instant,
    until: Instant,
    translate: impl Fn(SocketAddr, SocketAddr) -> (SocketAddr, SocketAddr),
) {
    let mut buf = Vec::new();
    let index: BTreeMap<_, _> = nodes
        .iter()
        .enumerate()
        .map(|(i, (addr, _))| (*addr, i))
        .collect();

    loop {
        let mut moved = false;
        for i in 0..nodes.len() {
            while let Some(transmit) = nodes[i].1.poll_transmit(now, &mut buf) {
                moved = true;
                let (from, to) = translate(nodes[i].0, transmit.remote);
                if let Some(&to) = index.get(&to) {
                    nodes[to].1.handle_datagram(now, from, &mut buf.clone());
                }
            }
        }
        if moved {
            continue;
        }

        let next = nodes.iter().filter_map(|(_, node)| node.poll_timeout()).min();
        match next {
            Some(next) if next <= until => now = next.max(now),
            _ => return,
        }

        for (_, node) in nodes.iter_mut() {
            if node.poll_timeout().is_some_and(|at| at <= now) {
                node.handle_timeout(now);
            }
        }
    }
}

#[test]
fn invalid_config_is_refused() {
    let error = Node::new(Config::default(), [0; 32], at(0), WallTime::default()).unwrap_err();
    assert_eq!(error.faults[0].field, "security");
}

#[test]
fn seed_with_other_settings_is_never_reported_as_silent() {
    let sized = |size| config().locks(Locks::cluster_size(size));
    let seeded = node(sized(3).seed("10.0.0.2"), 1);
    let mut nodes = vec![(addr(1), seeded), (addr(2), node(sized(5), 2))];
    run(&mut nodes, at(0));
    for now in (100..60_000).step_by(100).map(at) {
        // Look while the seed is being dialled again, before its answer has arrived.
        nodes[0].1.handle_timeout(now);
        assert_eq!(nodes[0].1.status(now).silent_seeds, [], "at {now:?}");
        run_from(&mut nodes, now, now);
        assert_eq!(nodes[0].1.status(now).quarantined.len(), 1, "at {now:?}");
    }
}

#[test]
fn seed_is_reported_while_it_is_silent() {
    let seeded = || config().seed("10.0.0.1").seed("10.0.0.2").seed("10.0.0.3");
    let mut nodes = vec![(addr(1), node(seeded(), 1)), (addr(2), node(seeded(), 2))];
    run(&mut nodes, at(20_000));
    assert_eq!(nodes[0].1.status(at(20_000)).silent_seeds, [addr(3)]);

    let late = Node::new(seeded(), [3; 32], at(20_000), WallTime::default()).unwrap();
    nodes.push((addr(3), late));
    run_from(&mut nodes, at(20_000), at(22_000));
    assert_eq!(nodes[0].1.status(at(22_000)).silent_seeds, []);

    nodes.remove(1);
    run_from(&mut nodes, at(22_000), at(60_000));
    assert_eq!(nodes[0].1.status(at(60_000)).silent_seeds, [addr(2)]);
}

#[test]
fn seed_is_reported_when_it_leads_to_changing_nodes() {
    let service = addr(100);
    let mut nodes = vec![
        (addr(1), node(config().seed("10.0.0.100"), 1)),
        (addr(2), node(config(), 2)),
    ];
    // Like a ClusterIP, the address leads to the first node itself, and later to the second node.
    run_with_nat(&mut nodes, at(0), at(20_000), |_, _| (service, addr(1)));
    assert_eq!(nodes[0].1.status(at(20_000)).virtual_seeds, []);
    run_with_nat(&mut nodes, at(20_000), at(60_000), |from, _| {
        match from == addr(1) {
            true => (from, addr(2)),
            false => (service, addr(1)),
        }
    });
    assert_eq!(nodes[0].1.status(at(60_000)).virtual_seeds, [service]);
    let warning = Event::Cluster(ClusterEvent::VirtualSeed { addr: service });
    assert!(core::iter::from_fn(|| nodes[0].1.poll_event()).any(|event| event == warning));
}

#[test]
fn node_grants_at_once_and_hears_nobody_when_it_is_alone() {
    use crate::locks::{LockEvent, LockRequest};

    let alone = || Config::default().locks(Locks::alone());
    let mut nodes = vec![
        (addr(1), node(alone(), 1)),
        (
            addr(2),
            node(
                Config::default().seed("10.0.0.1").insecure().role(Role::Observer),
                2,
            ),
        ),
    ];

    nodes[0].1.lock(at(0), LockRequest::new("a")).unwrap();
    run(&mut nodes, at(0));
    let events: Vec<_> = core::iter::from_fn(|| nodes[0].1.poll_event()).collect();
    assert!(
        events.contains(&Event::Cluster(ClusterEvent::Ready)),
        "{events:?}"
    );
    assert!(
        events
            .iter()
            .any(|event| matches!(event, Event::Lock(LockEvent::Granted { .. }))),
        "{events:?}"
    );

    run(&mut nodes, at(10_000));
    assert_eq!(
        (nodes[0].1.stats().datagrams_sent, nodes[1].1.members().count()),
        (0, 0)
    );
}

#[test]
fn encrypted_nodes_exchange_request_and_reply() {
    let mut nodes = vec![
        (addr(1), node(config(), 1)),
        (addr(2), node(config().seed("10.0.0.1"), 2)),
    ];
    run(&mut nodes, at(2_000));
    let to = nodes[1].1.id();
    assert_eq!(
        nodes[0].1.members().map(|member| member.id).collect::<Vec<_>>(),
        [to]
    );

    let request = NewMessage {
        key: "key".into(),
        ..NewMessage::new(MessageKind::Request, "topic", "ping")
    };
    let id = nodes[0].1.send(at(2_000), Target::Node(to), request).unwrap();
    run(&mut nodes, at(2_100));

    let message = nodes[1].1.poll_message(at(2_100)).unwrap();
    assert_eq!(
        [message.topic, message.key, message.payload],
        ["topic", "key", "ping"]
    );
    assert_eq!(
        (message.reply_to.sender(), message.reply_to.id()),
        (nodes[0].1.id(), id)
    );

    for reply in ["pong", "a second reply"] {
        nodes[1].1.answer(at(2_100), message.reply_to, Ok(reply.into()));
    }
    run(&mut nodes, at(2_300));

    let events: Vec<_> = core::iter::from_fn(|| nodes[0].1.poll_event()).collect();
    let outcome = Event::Outcome {
        id,
        from: to,
        result: Ok("pong".into()),
    };
    assert!(
        events.ends_with(&[outcome, Event::Finished { id, result: Ok(()) }]),
        "{events:?}"
    );
}

#[test]
fn statistics_count_each_datagram_when_two_nodes_meet() {
    let mut nodes = vec![
        (addr(1), node(config(), 1)),
        (addr(2), node(config().seed("10.0.0.1"), 2)),
    ];
    let from_first = core::cell::Cell::new(0);
    run_with_nat(&mut nodes, at(0), at(2_000), |from, to| {
        from_first.update(|count| count + u64::from(from == addr(1)));
        (from, to)
    });
    assert!(from_first.get() > 2);
    assert_eq!(nodes[0].1.stats().datagrams_sent, from_first.get());
    assert_eq!(nodes[1].1.stats().datagrams_received, from_first.get());
}

#[test]
fn peer_is_dialled_when_message_has_no_session() {
    let mut nodes = vec![
        (addr(1), node(config(), 1)),
        (addr(2), node(config().seed("10.0.0.1"), 2)),
    ];
    run(&mut nodes, at(2_000));
    let to = nodes[1].1.id();
    let node = &mut nodes[0].1;
    let mut buf = Vec::new();
    node.sessions.close(context!(node, at(2_000)), to);
    while node.poll_transmit(at(2_000), &mut buf).is_some() {}
    node.send(at(2_000), Target::Node(to), message("hello")).unwrap();
    let hello = node.poll_transmit(at(2_000), &mut buf);
    assert_eq!(hello, Some(addr(2).into()));
    assert_eq!(buf[1], 1, "no HELLO: {buf:?}");
}

#[test]
fn message_is_delivered_after_failed_dial() {
    // No heartbeat opens a session in the meantime.
    let secs = Duration::from_secs;
    let quiet = config().tune(|tuning| tuning.heartbeat_interval(secs(10)));
    let quiet = quiet.tune(|tuning| tuning.suspect_timeout(secs(20)).heartbeat_timeout(secs(30)));
    let mut nodes = vec![
        (addr(1), node(quiet.clone(), 1)),
        (addr(2), node(quiet.seed("10.0.0.1"), 2)),
    ];
    run(&mut nodes, at(2_000));
    let to = nodes[1].1.id();
    let node = &mut nodes[0].1;
    node.sessions.close(context!(node, at(2_000)), to);
    node.send(at(2_000), Target::Node(to), message("hello")).unwrap();
    run_from(&mut nodes[..1], at(2_000), at(4_000));
    run_from(&mut nodes, at(4_000), at(6_000));
    assert!(nodes[1].1.poll_message(at(6_000)).is_some());
}

#[test]
fn invalid_messages_are_refused() {
    let mut node = node(config().max_message_size(1000), 1);
    let stranger = NodeId::from_bytes([9; 16]);
    let own = Target::Node(node.id());
    let with_topic = |len| NewMessage::new(MessageKind::Cast, vec![0; len], "");
    let with_key = |kind, len| NewMessage {
        kind,
        key: vec![0; len].into(),
        ..message("")
    };

    for (to, message, refusal) in [
        (
            own,
            message(vec![0; 993]),
            SendRefusal::TooLarge {
                size: 1001,
                max: 1000,
            },
        ),
        (
            Target::Node(stranger),
            message(""),
            SendRefusal::UnknownPeer(stranger),
        ),
        (own, with_topic(0), SendRefusal::Topic { len: 0 }),
        (own, with_topic(256), SendRefusal::Topic { len: 256 }),
        (
            own,
            with_key(MessageKind::Request, 512),
            SendRefusal::Key { len: 512 },
        ),
        (
            own,
            with_key(MessageKind::Message, 1),
            SendRefusal::Key { len: 1 },
        ),
        (
            Target::All,
            with_key(MessageKind::Request, 1),
            SendRefusal::Key { len: 1 },
        ),
    ] {
        assert_eq!(node.send(at(0), to, message), Err(refusal));
    }
    assert_eq!(node.stats().messages_refused, 7);

    for message in [
        message(vec![0; 992]),
        with_topic(255),
        with_key(MessageKind::Request, 511),
    ] {
        assert!(node.send(at(0), own, message).is_ok());
    }
}

#[test]
fn broadcast_fails_at_its_deadline_without_quorum_unless_cancelled() {
    let mut node = node(config().locks(Locks::cluster_size(3)), 1);
    let hurried = NewMessage {
        deadline: Some(at(50)),
        ..message("")
    };
    let [id, cancelled] = [(); 2].map(|()| node.send(at(0), Target::All, hurried.clone()).unwrap());
    node.cancel(at(1), cancelled);
    node.handle_timeout(at(50));
    let events: Vec<_> = core::iter::from_fn(|| node.poll_event()).collect();
    assert_eq!(
        events,
        [Event::Finished {
            id,
            result: Err(DeliveryError::NoQuorum)
        }]
    );
}

#[test]
fn broadcast_without_members_finishes_as_soon_as_node_is_ready() {
    let mut node = node(config(), 1);
    let early = node.send(at(0), Target::Others, message("")).unwrap();
    assert_eq!(node.poll_event(), None);

    node.handle_timeout(at(2_000));
    let events: Vec<_> = core::iter::from_fn(|| node.poll_event()).collect();
    assert!(
        events.contains(&Event::Cluster(ClusterEvent::Ready)),
        "{events:?}"
    );
    assert!(events.contains(&Event::Departed(early)), "{events:?}");

    let id = node.send(at(2_000), Target::Others, message("")).unwrap();
    assert_eq!(node.poll_event(), Some(Event::Departed(id)));
    assert_eq!(node.poll_event(), Some(Event::Finished { id, result: Ok(()) }));
}

#[test]
fn no_event_follows_the_end_of_leaving() {
    let mut node = node(config(), 1);
    let me = Target::Node(node.id());
    let id = node
        .send(at(0), me, NewMessage::new(MessageKind::Subscription, "t", ""))
        .unwrap();
    let request = node.poll_message(at(0)).unwrap().reply_to;
    assert!(node.open_stream(
        at(0),
        request,
        crate::SubscriberSetId::new(request),
        "first".into()
    ));

    let end = at(1) + node.config().tuning.leave_timeout;
    node.leave(at(1));
    node.handle_timeout(end);
    assert_eq!(
        core::iter::from_fn(|| node.poll_event()).last(),
        Some(Event::LeaveDone)
    );
    node.cancel(end, id);
    assert_eq!(node.poll_event(), None);
}

#[test]
fn pending_message_fails_when_node_leaves() {
    let mut node = node(config().locks(Locks::cluster_size(3)), 1);
    let id = node.send(at(0), Target::Others, message("")).unwrap();
    node.leave(at(1));
    node.handle_timeout(at(1) + node.config().tuning.leave_timeout);
    let events: Vec<_> = core::iter::from_fn(|| node.poll_event()).collect();
    assert!(events.contains(&Event::Finished {
        id,
        result: Err(DeliveryError::Leaving)
    }));
    assert_eq!(events.last(), Some(&Event::LeaveDone));
    assert_eq!(
        (
            node.poll_timeout(),
            node.poll_transmit(at(9_000), &mut Vec::new())
        ),
        (None, None)
    );
}

#[test]
fn timeouts_always_move_forward() {
    let mut node = node(config().seed("10.9.9.9").seed("nowhere.local"), 1);
    let mut buf = Vec::new();
    let (mut now, mut repeats) = (at(0), 0);
    for _ in 0..2_000 {
        while node.poll_transmit(now, &mut buf).is_some() {}
        while node.poll_event().is_some() {}
        let next = node.poll_timeout().unwrap();
        // The same instant may follow if something has changed: the seeds were tried, or a group was created.
        repeats = if next == now { repeats + 1 } else { 0 };
        let late = next < now || repeats > 2;
        assert!(!late, "{next:?} after {now:?}");
        now = next;
        node.handle_timeout(now);
    }
    assert!(now > at(60_000), "2,000 wake-ups must last longer than {now:?}");
}

#[test]
fn hello_flood_leaves_no_sessions() {
    let mut node = node(config(), 1);
    let mut buf = Vec::new();
    let mut hello = {
        let mut other = self::node(config().seed("10.0.0.1"), 2);
        other.poll_transmit(at(0), &mut buf).unwrap();
        buf.clone()
    };
    let (mut answers, mut sent_bytes, mut received_bytes) = (0, 0, 0);
    for i in 0..50_000_u32 {
        let from = SocketAddr::from((core::net::Ipv4Addr::from(0x0b00_0000 + i), 5000));
        received_bytes += hello.len();
        node.handle_datagram(at(1), from, &mut hello.clone());
        while node.poll_transmit(at(1), &mut buf).is_some() {
            answers += 1;
            sent_bytes += buf.len();
        }
    }
    assert!(answers <= 20_100, "{answers} answers");
    assert!(sent_bytes < received_bytes);
    assert!(node.stats().dropped(DropReason::ChallengeRate) >= 29_000);
    assert_eq!(node.status(at(1)).sessions, 0);
    hello.clear();
}

#[test]
fn departed_members_leave_no_queued_frames() {
    let mut nodes = vec![(addr(1), node(config(), 1))];
    for round in 0..20_u8 {
        nodes.push((addr(2 + round % 3), node(config().seed("10.0.0.1"), 2 + round)));
        let from = u64::from(round) * 10_000;
        run_from(&mut nodes, at(from), at(from + 3_000));
        assert_eq!(nodes[0].1.membership.member_count(), 1, "round {round}");
        if round % 2 == 0 {
            nodes[1].1.leave(at(from + 3_000));
            run_from(&mut nodes, at(from + 3_000), at(from + 4_000));
        }
        nodes.truncate(1);
        run_from(&mut nodes, at(from + 4_000), at(from + 10_000));
    }
    run_from(&mut nodes, at(200_000), at(400_000));
    assert_eq!(nodes[0].1.outbox.peers(), 0);
    assert!(nodes[0].1.awaiting_session.is_empty());
}

#[cfg(feature = "simulation")]
#[test]
fn frames_of_unused_types_are_counted_as_unknown() {
    let mut node = node(config(), 1);
    let is_used = |kind| crate::wire::FRAME_KINDS.iter().any(|&(used, _)| used == kind);
    for (kind, count) in (0..0x60).filter(|&kind| !is_used(kind)).zip(1..) {
        node.handle_frames(at(0), NodeId::from_bytes([2; 16]), &[kind, 0, 0]);
        assert_eq!(node.stats().dropped(DropReason::UnknownFrame), count, "{kind:#x}");
    }
}

quickcheck! {
    fn invalid_datagrams_are_dropped_and_counted(datagrams: Vec<Vec<u8>>, kind: u8) -> bool {
        let mut node = node(config(), 1);
        let mut buf = Vec::new();
        for (i, mut datagram) in datagrams.into_iter().enumerate() {
            // Half of them begin like valid datagrams, to pass the first check.
            if i % 2 == 0 && datagram.len() > 1 {
                datagram[0] = 0x71;
                datagram[1] = kind % 7;
            }
            node.handle_datagram(at(1), addr(1), &mut datagram);
            while node.poll_transmit(at(1), &mut buf).is_some() {}
        }
        let counted: u64 = node.stats().drops().map(|(_, count)| count).sum();
        counted == node.stats().datagrams_received
    }

    fn timeouts_at_any_time_never_panic(steps: Vec<u16>) -> bool {
        let mut node = node(config().seed("10.0.0.1").fast_timings(), 1);
        let mut now = Instant::ZERO;
        let mut buf = Vec::new();
        for step in steps {
            now += Duration::from_millis(u64::from(step));
            node.handle_timeout(now);
            while node.poll_transmit(now, &mut buf).is_some() {}
        }
        true
    }
}

#[test]
fn queued_lock_events_follow_shortened_lease() {
    use crate::locks::{LockEvent, LockRequest};

    let mut nodes = vec![(addr(1), node(config().locks(Locks::best_effort()), 1))];
    run(&mut nodes, at(3_000));
    let node = &mut nodes[0].1;

    let lock = |node: &mut Node, key| node.lock(at(3_000), LockRequest::new(key)).unwrap();
    let a = lock(node, "a");
    let b = lock(node, "b");
    node.handle_timeout(at(3_000));
    let granted = |event: &Event| matches!(event, Event::Lock(LockEvent::Granted { .. }));
    assert_eq!(
        core::iter::from_fn(|| node.poll_event()).filter(granted).count(),
        2
    );

    let renewed = |id, until| Event::Lock(LockEvent::Renewed { id, until });
    let at_risk = |id, until| Event::Lock(LockEvent::AtRisk { id, until });
    let events = |node: &mut Node| core::iter::from_fn(|| node.poll_event()).collect::<Vec<_>>();

    // A longer TTL does not change queued events. With an earlier expiry, the holder would stop too early.
    node.events.extend([renewed(a, at(5_000)), at_risk(a, at(5_000))]);
    node.set_lock_ttl(at(3_000), a, Duration::from_secs(20)).unwrap();
    assert_eq!(events(node), [renewed(a, at(5_000)), at_risk(a, at(5_000))]);

    // A shorter TTL applies at once, also to queued events.
    node.events.extend([
        renewed(a, at(4_000)),
        renewed(a, at(20_000)),
        renewed(b, at(20_000)),
    ]);
    node.events
        .extend([at_risk(a, at(20_000)), Event::Cluster(ClusterEvent::Ready)]);
    node.set_lock_ttl(at(3_000), a, Duration::from_secs(2)).unwrap();
    let latest = at(4_900);
    let expected = [
        renewed(a, at(4_000)),
        renewed(a, latest),
        renewed(b, at(20_000)),
        at_risk(a, latest),
        Event::Cluster(ClusterEvent::Ready),
    ];
    assert_eq!(events(node), expected);

    assert!(node.set_lock_ttl(at(3_000), a, Duration::ZERO).is_err());
}

/// The process is stopped between the reading of its clock and the bootstrap of its group.
#[test]
fn grace_begins_when_group_exists() {
    use crate::locks::{LockEvent, LockRequest};

    let max_ttl = Duration::from_secs(2);
    let alone = config().locks(Locks::cluster_size(1_u8)).max_ttl(max_ttl);
    let mut node = node(alone, 1);
    let mut read = at(0);
    while node.stats().bootstraps == 0 {
        read = node.poll_timeout().expect("the node is due to bootstrap a group");
        node.handle_timeout(read);
    }

    // The next reading of the clock shows the delay. The grace of the group has to count from there.
    let bootstrapped_at = read + Duration::from_secs(60);
    let mut lock_id = None;
    let mut granted = |node: &mut Node, until: Instant| {
        while let Some(due) = node.poll_timeout().filter(|&due| due <= until) {
            node.handle_timeout(due.max(bootstrapped_at));
        }
        if lock_id.is_none() {
            let request = LockRequest::new("a").wait(Duration::from_secs(60));
            lock_id = Some(node.lock(until, request).unwrap());
        }
        let granted = |event: &Event| matches!(event, Event::Lock(LockEvent::Granted { .. }));
        core::iter::from_fn(|| node.poll_event()).any(|event| granted(&event))
    };

    assert!(!granted(&mut node, bootstrapped_at));
    assert!(!granted(&mut node, bootstrapped_at + max_ttl));
    assert!(granted(&mut node, bootstrapped_at + max_ttl * 2));
}

#[test]
fn node_leaves_when_its_last_holder_has_stopped() {
    use crate::locks::{LockEvent, LockRequest, LostReason};

    let left_after = |leave_wait: Duration, release: bool| {
        let mut node = node(
            Config::default()
                .locks(Locks::alone())
                .tune(|tuning| tuning.leave_wait(leave_wait)),
            1,
        );
        let mut events = Vec::new();
        let mut run = |node: &mut Node, until: Instant| {
            let mut turns = 0;
            while let Some(due) = node.poll_timeout().filter(|&due| due <= until) {
                node.handle_timeout(due);
                turns += 1;
                assert!(turns < 10_000, "the node never becomes idle");
            }
            events.extend(core::iter::from_fn(|| node.poll_event()));
            events.contains(&Event::LeaveDone)
        };

        run(&mut node, at(9_000));
        let id = node.lock(at(9_000), LockRequest::new("a")).unwrap();
        run(&mut node, at(10_000));
        node.leave(at(10_000));
        let early = run(&mut node, at(20_000));
        if release {
            node.unlock(at(20_000), id).unwrap();
        }

        let is_stop = |event: &Event| {
            matches!(
                event,
                Event::Lock(LockEvent::Stop {
                    reason: LostReason::Leaving,
                    ..
                })
            )
        };
        let late = run(&mut node, at(20_001));
        assert_eq!(events.iter().filter(|event| is_stop(event)).count(), 1);
        (early, late)
    };

    assert_eq!(left_after(Duration::ZERO, true), (false, true));
    let left = |release: bool| left_after(Duration::from_secs(10), release);
    assert_eq!(left(true), (false, true));
    assert_eq!(left(false), (false, false), "its lease has not ended");
}
