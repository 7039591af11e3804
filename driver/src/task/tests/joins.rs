//! The joins that an event stream reports.

use super::*;
use crate::Events;
use quorate_core::{LeaveReason, Member};

/// Returns a member as gossip introduces it. Only the core can create one, so two nodes have to meet.
fn nameless_member() -> Member {
    let addr: SocketAddr = PEER.parse().unwrap();
    let start = |config: Config, seed| {
        quorate_core::Node::new(config.insecure(), [seed; 32], Instant::ZERO, WallTime::default()).unwrap()
    };
    let mut sender = start(Config::default().seed(PEER), 1);
    let mut receiver = start(Config::default(), 2);

    let mut datagram = Vec::new();
    for now in (0..1000).map(Instant::from_millis) {
        sender.handle_timeout(now);
        while sender.poll_transmit(now, &mut datagram).is_some() {
            receiver.handle_datagram(now, addr, &mut datagram);
        }
        std::mem::swap(&mut sender, &mut receiver);
    }

    let mut member = sender.members().next().unwrap();
    member.name.clear();
    member.release.clear();
    member
}

fn apply(driver: &mut Driver<FakeIo>, event: ClusterEvent) {
    driver
        .view
        .apply(&driver.node, &driver.shared, driver.io.now(), event);
}

/// Returns the next available event, apart from the node's own `Ready`.
fn next_now(events: &mut Events) -> Option<ClusterEvent> {
    let mut available = std::iter::from_fn(|| block_on(poll_once(events.next())).flatten());
    available.find(|event| *event != ClusterEvent::Ready)
}

#[test]
fn join_waits_at_most_one_second_for_the_name() {
    let (cluster, mut driver, io) = idle_node();
    let mut events = cluster.events();
    let join = ClusterEvent::MemberJoined(nameless_member());
    apply(&mut driver, join.clone());

    io.world().now += Duration::from_millis(999);
    assert!(pass(&mut driver).0.is_pending());
    assert_eq!(next_now(&mut events), None);

    io.world().now += Duration::from_millis(1);
    assert!(pass(&mut driver).0.is_pending());
    assert_eq!(next_now(&mut events), Some(join));
}

#[test]
fn member_that_leaves_without_a_name_still_joins_first() {
    let (cluster, mut driver, _io) = idle_node();
    let mut events = cluster.events();
    let member = nameless_member();
    let join = ClusterEvent::MemberJoined(member.clone());
    let reason = LeaveReason::Left;
    let departure = ClusterEvent::member_left(member, reason);

    apply(&mut driver, join.clone());
    apply(&mut driver, departure.clone());

    assert_eq!(next_now(&mut events), Some(join));
    assert_eq!(next_now(&mut events), Some(departure));
}

#[test]
fn initial_joins_survive_an_overflowing_queue() {
    let (cluster, mut driver, _io) = idle_node();
    let mut member = nameless_member();
    member.name = "peer".into();
    apply(&mut driver, ClusterEvent::MemberJoined(member.clone()));

    let mut events = cluster.events();
    for _ in 0..1025 {
        apply(&mut driver, ClusterEvent::quarantine_ended(member.id));
    }

    assert_eq!(next_now(&mut events), Some(ClusterEvent::MemberJoined(member)));
    assert_eq!(next_now(&mut events), Some(ClusterEvent::Lagged(1)));
}

#[test]
fn late_stream_and_view_have_the_latest_state_of_a_member() {
    let (cluster, mut driver, _io) = idle_node();
    let mut early = cluster.events();
    let mut member = nameless_member();
    member.name = "replica".into();
    let join = ClusterEvent::MemberJoined(member.clone());
    apply(&mut driver, join.clone());

    member.addr.set_port(4001);
    let update = ClusterEvent::MemberUpdated(member.clone());
    apply(&mut driver, update.clone());

    assert_eq!(next_now(&mut early), Some(join));
    assert_eq!(next_now(&mut early), Some(update));
    assert_eq!(cluster.members(), [member.clone()]);

    let mut late = cluster.events();
    assert_eq!(next_now(&mut late), Some(ClusterEvent::MemberJoined(member)));
    assert_eq!(next_now(&mut late), None);
}

#[test]
fn updates_change_a_waiting_join_but_not_its_deadline() {
    let (cluster, mut driver, io) = idle_node();
    let mut member = nameless_member();
    apply(&mut driver, ClusterEvent::MemberJoined(member.clone()));
    let mut events = cluster.events();

    for port in 1..=4 {
        assert_eq!(next_now(&mut events), None);
        member.addr.set_port(port);
        apply(&mut driver, ClusterEvent::MemberUpdated(member.clone()));
        io.world().now += Duration::from_millis(250);
        assert!(pass(&mut driver).0.is_pending());
    }

    assert_eq!(next_now(&mut events), Some(ClusterEvent::MemberJoined(member)));
    assert_eq!(next_now(&mut events), None);
}
