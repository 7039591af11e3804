//! Tests of joining, gossip and leaving, with several nodes on a virtual network.

use super::details::DetailsVersion;
use super::peers::Purpose;
use super::record::{Flags, Incarnation, Rank, Record, State};
use super::*;
use crate::config::Role;
use crate::event::{ClusterEvent, Event, LeaveReason};
use crate::status::MemberState;
use crate::wire::Wire as _;
use alloc::vec::Vec;
pub(super) use bench::{Bench, addr, alive, id};
use harness::Net;
pub(super) use harness::{ms, secs};
use quickcheck::{Arbitrary, Gen, quickcheck};

mod bench;
mod detector;
mod harness;
mod merge;
mod quarantine;
mod vectors;

impl Arbitrary for Record {
    fn arbitrary(g: &mut Gen) -> Self {
        let states = [State::Alive, State::Suspect, State::Failed, State::Left];
        let ip = core::net::IpAddr::arbitrary(g).to_canonical();
        Self {
            id: NodeId::from_bytes(u128::arbitrary(g).to_be_bytes()),
            addr: SocketAddr::new(ip, u16::arbitrary(g)),
            incarnation: Incarnation(u32::arbitrary(g)),
            state: *g.choose(&states).unwrap(),
            role: *g.choose(&[Role::Eligible, Role::Observer]).unwrap(),
            version: u8::arbitrary(g),
            flags: Flags {
                replaced: bool::arbitrary(g),
                quiet: bool::arbitrary(g),
            },
            details: DetailsVersion(u32::arbitrary(g)),
            accuser: NodeId::from_bytes(u128::arbitrary(g).to_be_bytes()),
            age: u16::arbitrary(g),
        }
    }
}

#[test]
fn generator_varies_each_field() {
    crate::generators::assert_each_field_varies(Record::arbitrary, &[]);
}

/// Turns any record into a plausible and recent one about the process `id`.
fn about(id: NodeId, mut record: Record) -> Record {
    record.id = id;
    record.addr = SocketAddr::from(([10, 0, 0, 1], record.addr.port().max(1)));
    record.incarnation.0 %= 4;
    record.age = 0;
    record
}

fn merge(records: &[Record]) -> Option<Rank> {
    records.iter().map(Record::rank).max()
}

quickcheck! {
    fn merging_in_any_order_gives_one_result(records: Vec<Record>, seed: u64) -> bool {
        // Tests the table, not only `Rank`: two nodes merge the same records in different orders.
        let mut net = Net::new(2, seed);
        let (a, b) = (net.unused_id(0), net.unused_id(1));
        let id = NodeId::from_bytes([7; 16]);
        let records: Vec<_> = records.into_iter().map(|record| about(id, record)).collect();
        let mut backwards = records.clone();
        backwards.reverse();
        backwards.extend_from_slice(&records);
        for (node, list) in [(0, &records), (1, &backwards)] {
            for record in list {
                net.with(node, |m, cx| { m.merge_record(cx, record, Source::Gossip(if node == 0 { a } else { b })); });
            }
        }
        let rank = |net: &mut Net, node| net.with(node, |m, cx| m.table.record(cx.now, id).map(|r| r.rank()));
        let (left, right) = (rank(&mut net, 0), rank(&mut net, 1));
        left == right && left == merge(&records)
    }

    fn records_round_trip(record: Record) -> bool {
        let bytes = record.encode();
        bytes.len() == record::RECORD_LEN && Record::decode(&bytes) == Some(record)
    }

    fn arbitrary_bytes_cause_no_panic(kind: u8, body: Vec<u8>) -> bool {
        let mut net = Net::new(2, 1);
        net.connect(0, 1);
        net.run(secs(1));
        let from = net.id(1);
        for kind in [kind % 16, 1, 2, 3, 5, 6, 7, 8, 9, 10, 11] {
            net.with(0, |m, cx| { let _ = m.handle_frame(cx, from, kind, &body); });
        }
        true
    }
}

#[test]
fn precedence_follows_state_and_incarnation() {
    use State::{Alive, Failed, Left, Suspect};
    let beats = |a: (State, u32), b: (State, u32)| {
        Rank::new(a.0, Incarnation(a.1)) > Rank::new(b.0, Incarnation(b.1))
    };
    assert!(beats((Left, 0), (Alive, u32::MAX)));
    assert!(beats((Failed, 3), (Suspect, 3)) && beats((Failed, 3), (Alive, 2)));
    assert!(beats((Suspect, 3), (Alive, 3)) && !beats((Suspect, 2), (Alive, 3)));
    assert!(beats((Alive, 4), (Failed, 3)) && !beats((Alive, 3), (Failed, 3)));
}

#[test]
fn nodes_join_with_name_and_metadata() {
    let mut net = Net::new(2, 1);
    net.connect(0, 1);
    net.run(secs(1));
    for (node, other) in [(0, 1), (1, 0)] {
        let id = net.id(other);
        let member = net.membership(node).get(id).cloned().unwrap();
        assert_eq!(member.name, std::format!("node {other}"));
        assert_eq!(&member.metadata[..], b"metadata");
        assert_eq!(member.addr, net.addr(other));
        assert_eq!(net.membership(node).eligible_present(), 2);
        assert_eq!(net.membership(node).pending_exchanges(), 0);
        assert_eq!(net.membership(node).own_addr(), Some(net.addr(node)));
        assert!(matches!(
            net.events(node)[..],
            [Event::Cluster(ClusterEvent::MemberJoined(_))]
        ));
    }
}

#[test]
fn peer_is_no_member_before_its_join() {
    let mut net = Net::new(1, 90);
    let peer = net.unused_id(0);
    let addr = SocketAddr::from(([10, 9, 9, 9], 5000));
    net.with(0, |m, cx| m.peer_up(cx, peer, addr, Role::Eligible, None, None));
    assert_eq!(net.membership(0).member_count(), 0);
}

#[test]
fn details_are_requested_after_gossip() {
    let mut net = Net::new(3, 2);
    net.connect(0, 1);
    net.connect(1, 2);
    net.run(secs(3));
    let id = net.id(2);
    let member = net.membership(0).get(id).unwrap();
    assert_eq!((member.name.as_str(), member.addr), ("node 2", net.addr(2)));
    net.check();
}

#[test]
fn false_suspicion_is_refuted() {
    let mut net = Net::new(4, 5);
    net.form();
    let (subject, accuser) = (net.id(0), net.id(3));
    let record = Record {
        state: State::Suspect,
        accuser,
        ..net.membership(0).table.own_record()
    };
    net.with(1, |m, cx| {
        m.merge_record(cx, &record, Source::Gossip(accuser));
    });
    net.run(secs(5));
    assert_eq!(net.membership(0).own_incarnation(), 1);
    for n in 1..4 {
        let member = net.membership(n).get(subject).unwrap();
        assert_eq!((member.state, member.incarnation), (MemberState::Alive, 1));
        let left = net
            .events(n)
            .iter()
            .any(|e| matches!(e, Event::Cluster(ClusterEvent::MemberLeft { .. })));
        assert!(!left, "no member reports that the node left");
    }
    net.check();
}

#[test]
fn answering_member_stays_despite_reported_failure() {
    let mut net = Net::new(4, 6);
    net.form();
    let id = net.id(0);
    let record = Record {
        state: State::Failed,
        ..net.membership(0).table.own_record()
    };
    let from = net.id(2);
    net.with(1, |m, cx| {
        m.merge_record(cx, &record, Source::Gossip(from));
    });
    net.run(secs(3));
    assert!(net.membership(1).get(id).is_some_and(|m| m.incarnation == 1));
    assert!(
        !net.events(1)
            .iter()
            .any(|e| matches!(e, Event::Cluster(ClusterEvent::MemberLeft { .. })))
    );
    net.check();
}

#[test]
fn departure_reaches_all_members_and_is_final() {
    let mut net = Net::new(5, 7);
    net.form();
    let id = net.id(2);

    net.with(2, |m, cx| m.leave(cx, None));
    net.run(ms(400));
    assert!(net.membership(2).has_left());
    assert_eq!(net.membership(2).poll_timeout(), None);

    for n in [0, 1, 3, 4] {
        assert!(net.membership(n).get(id).is_none());
        assert!(matches!(
            net.events(n).last(),
            Some(Event::Cluster(ClusterEvent::MemberLeft {
                reason: LeaveReason::Left,
                ..
            }))
        ));

        // A higher incarnation does not bring it back either.
        let ghost = Record {
            incarnation: Incarnation(99),
            ..net.membership(2).table.own_record()
        };
        net.with(n, |m, cx| {
            m.merge_record(cx, &ghost, Source::Gossip(id));
        });
        assert!(net.membership(n).get(id).is_none());
    }
    net.check();
}

#[test]
fn gossip_about_failed_member_ends() {
    let mut net = Net::new(4, 90);
    net.form();
    net.crash(3);
    net.run(secs(120));
    assert_eq!(net.membership(0).gossip.len(), 0);
}

#[test]
fn leaving_ends_without_acknowledgements() {
    let mut net = Net::new(3, 8);
    net.with(0, |m, cx| m.leave(cx, None));
    assert!(net.membership(0).has_left());
    net.connect(1, 2);
    net.run(secs(1));
    net.crash(2);
    net.with(1, |m, cx| m.leave(cx, None));
    assert!(!net.membership(1).has_left());
    net.run(ms(510));
    assert!(net.membership(1).has_left());
}

#[test]
fn leave_for_another_member_is_rejected() {
    let mut net = Net::new(3, 9);
    net.form();
    let (sender, victim) = (net.id(1), net.id(2));
    let mut body = victim.to_bytes().to_vec();
    body.extend_from_slice(&[0; 4]);
    let result = net.with(0, |m, cx| m.handle_frame(cx, sender, kind::LEAVE, &body));
    assert_eq!(result, Err(BadFrame));
    assert!(net.membership(0).get(victim).is_some() && net.membership(0).get(sender).is_some());
}

#[test]
fn isolated_node_does_not_revive_departed_members() {
    let mut net = Net::new(4, 11);
    net.form();
    let departed = net.id(3);
    net.pause(0, secs(7200));
    net.run(secs(10));
    net.with(3, |m, cx| m.leave(cx, None));
    net.run(secs(4000));
    assert!(net.membership(1).get(departed).is_none());
    net.resume(0);
    net.run(secs(60));
    assert!(net.membership(0).get(departed).is_none());
    for n in [1, 2] {
        assert!(net.membership(n).get(departed).is_none());
        let id = net.id(0);
        assert!(net.membership(n).get(id).is_some());

        let is_join = |event: &&Event| matches!(event, Event::Cluster(ClusterEvent::MemberJoined(member)) if member.id == departed);
        assert_eq!(net.events(n).iter().filter(is_join).count(), 1);
    }
    net.check();
}

#[test]
fn partition_heals_without_further_departures() {
    let mut net = Net::new(8, 12);
    net.form();
    net.partition(4);
    net.run(secs(20));
    assert!((0..8).all(|n| net.membership(n).members().count() == 3));
    let before: Vec<_> = (0..8).map(|n| net.events(n).len()).collect();
    net.partition(0);
    net.run(secs(60));
    for (n, &before) in before.iter().enumerate() {
        assert_eq!(net.membership(n).members().count(), 7, "node {n}");
        let since = &net.events(n)[before..];
        assert!(
            !since
                .iter()
                .any(|e| matches!(e, Event::Cluster(ClusterEvent::MemberLeft { .. }))),
            "node {n}: {since:?}"
        );
    }
    net.check();
}

#[test]
fn process_replaces_member_at_same_address() {
    let mut net = Net::new(3, 13);
    net.form();
    let old = net.id(2);
    net.restart(2);
    net.connect(2, 0);
    net.run(secs(1));
    for n in [0, 1] {
        assert!(net.membership(n).get(old).is_none());
        let left = net
            .events(n)
            .iter()
            .find(|e| matches!(e, Event::Cluster(ClusterEvent::MemberLeft { .. })));
        assert!(matches!(
            left,
            Some(Event::Cluster(ClusterEvent::MemberLeft {
                reason: LeaveReason::Replaced,
                ..
            }))
        ));
        assert_eq!(net.membership(n).eligible_present(), 3);
    }
    net.check();
}

#[test]
#[ignore = "slow without optimisation"]
fn load_per_node_stays_flat_in_large_clusters() {
    let load = |size: usize| {
        let mut net = Net::new(size, 15);
        net.form();
        assert!((0..size).all(|n| net.membership(n).members().count() == size - 1));
        assert!((0..size).all(|n| net.membership(n).members().all(|m| !m.name.is_empty())));
        net.run(secs(30));
        net.bytes = 0;
        net.run(secs(10));
        assert!((0..size).all(|n| net.stats(n).suspicions == 0));
        net.check();
        net.bytes / 10 / size
    };
    let (small, large) = (load(50), load(100));
    assert!(
        large < 6000 && large < small * 2,
        "{small} and {large} bytes a second for each node"
    );
}

#[test]
fn no_member_fails_at_ten_percent_loss() {
    let mut net = Net::new(10, 16);
    net.loss = 100;
    net.form();
    net.run(secs(120));
    assert!((0..10).all(|n| net.membership(n).members().count() == 9));
    assert!((0..10).all(|n| {
        !net.events(n)
            .iter()
            .any(|e| matches!(e, Event::Cluster(ClusterEvent::MemberLeft { .. })))
    }));
}

#[test]
fn member_count_is_bounded() {
    let mut net = Net::new(1, 17);
    net.config(0).tuning.max_members = 2;
    let from = NodeId::from_bytes([1; 16]);
    for n in 2..6u8 {
        let record = Record {
            id: NodeId::from_bytes([n; 16]),
            addr: SocketAddr::from(([10, 9, 9, n], 5000)),
            ..net.membership(0).table.own_record()
        };
        net.with(0, |m, cx| {
            m.merge_record(cx, &record, Source::Gossip(from));
        });
    }
    assert_eq!(net.membership(0).members().count(), 2);
    assert_eq!(net.stats(0).dropped(DropReason::MembersFull), 2);
}

#[test]
fn tombstones_keep_their_age_when_received() {
    let mut net = Net::new(2, 18);
    let from = net.id(1);
    let record = Record {
        id: NodeId::from_bytes([5; 16]),
        addr: net.addr(1),
        state: State::Left,
        age: 3000,
        ..net.membership(0).table.own_record()
    };
    net.with(0, |m, cx| {
        m.merge_record(cx, &record, Source::Gossip(from));
    });

    net.run(secs(599));
    assert_eq!(
        net.with(0, |m, cx| m
            .table
            .tombstones()
            .get(cx.now, record.id)
            .unwrap()
            .age),
        3599
    );

    net.run(secs(2));
    assert!(
        net.with(0, |m, cx| m.table.tombstones().get(cx.now, record.id))
            .is_none()
    );
}

#[test]
fn same_seed_gives_same_history() {
    let history = |seed| {
        let mut net = Net::new(12, seed);
        net.loss = 50;
        net.form();
        net.crash(3);
        net.run(secs(10));
        let events: Vec<_> = (0..12).map(|n| net.events(n).to_vec()).collect();
        (net.bytes, events)
    };
    assert_eq!(history(19), history(19));
}

#[test]
fn many_nodes_join_through_one_seed() {
    let mut net = Net::new(60, 20);
    net.loss = 50;
    for n in 1..60 {
        net.connect(n, 0);
    }
    net.run(secs(15));
    for n in 0..60 {
        assert_eq!(net.membership(n).members().count(), 59, "node {n}");
        assert_eq!(net.membership(n).pending_exchanges(), 0, "node {n}");
    }
    net.check();
}

#[test]
fn observers_are_probed_but_not_counted() {
    let mut net = Net::new(6, 21);
    for n in 4..6 {
        net.observer(n);
    }
    net.form();
    for n in 0..6 {
        assert_eq!(net.membership(n).eligible_present(), 4);
        assert_eq!(
            net.membership(n).detector.partners().len(),
            if n < 4 { 3 } else { 0 }
        );
    }
    let id = net.id(5);
    net.crash(5);
    net.run(secs(8));
    assert!((0..5).all(|n| net.membership(n).get(id).is_none()));
    net.check();
}

#[test]
fn address_change_is_reported() {
    let mut net = Net::new(2, 90);
    net.form();
    let (id, addr) = (net.id(1), SocketAddr::from(([10, 9, 9, 9], 5000)));
    net.with(0, |m, cx| m.peer_moved(cx, id, addr));
    let reported = |event: &Event| matches!(event, Event::Cluster(ClusterEvent::MemberUpdated(member)) if member.addr == addr);
    assert!(net.events(0).iter().any(reported));
}

#[test]
fn moved_member_learns_its_new_address() {
    let mut net = Net::new(3, 22);
    net.form();
    let (id, addr) = (net.id(2), SocketAddr::from(([10, 0, 7, 7], 5000)));
    net.with(0, |m, cx| m.peer_moved(cx, id, addr));
    net.run(secs(3));
    assert_eq!(net.membership(2).own_addr(), Some(addr));
    for n in [0, 1] {
        assert_eq!(net.membership(n).address(id), Some(addr), "node {n}");
        assert_eq!(net.membership(n).member_at(addr), Some(id));
    }
    net.check();
}

#[test]
fn old_address_does_not_return_after_move() {
    let mut net = Net::new(4, 22);
    net.form();
    let (id, addr) = (net.id(3), SocketAddr::from(([10, 0, 7, 7], 5000)));
    net.with(0, |m, cx| m.peer_moved(cx, id, addr));
    net.run(ms(5));
    assert_eq!(net.membership(3).own_addr(), Some(addr));
    // Nodes 1 and 2 still see node 3 at its old address, and receive the higher incarnation from its JOIN.
    for n in [1, 2] {
        let there = net.id(n);
        net.with(3, |m, cx| {
            m.peers.start_join(lend!(m, cx), there, Purpose::Introduce)
        });
    }
    net.run(secs(20));
    for n in 0..3 {
        assert_eq!(net.membership(n).address(id), Some(addr), "node {n}");
    }
    net.check();
}

#[test]
fn single_node_arms_no_timer() {
    let net = Net::new(1, 23);
    assert_eq!(net.membership(0).poll_timeout(), None);
}

#[test]
#[ignore = "slow without optimisation"]
fn partitions_heal_within_one_minute() {
    for seed in 0..12u64 {
        let size = 3 + seed as usize % 9;
        let mut net = Net::new(size, 100 + seed);
        net.loss = (seed % 4) * 50;
        net.form();
        net.partition(size / 2);
        net.run(secs(20 + seed * 30));
        net.partition(0);
        net.run(secs(60));
        assert!(
            (0..size).all(|n| net.membership(n).members().count() == size - 1),
            "seed {seed}"
        );
        net.check();
    }
}

#[test]
fn failed_member_is_dialled_until_it_rejoins() {
    for seed in 0..20 {
        let mut net = Net::new(2, seed);
        net.form();
        net.partition(1);
        net.run(secs(10));
        net.partition(0);
        // Sessions are opened again, but all datagrams on them are lost at first.
        net.loss = 1000;
        net.run(secs(90));
        net.loss = 0;
        net.run(secs(60));
        for (a, b) in [(0, 1), (1, 0)] {
            assert!(net.membership(a).get(net.id(b)).is_some(), "seed {seed}: {a}");
        }
    }
}

#[test]
fn refused_join_is_retransmitted_after_false_failure() {
    for seed in 0..20 {
        let mut net = Net::new(2, seed);
        net.form();
        net.partition(1);
        net.run(secs(10));
        net.partition(0);
        net.loss = 300;
        net.connect(0, 1);
        net.run(secs(8));
        let has_rejoined = |a: usize, b: usize| net.membership(a).get(net.id(b)).is_some();
        assert!(has_rejoined(0, 1) && has_rejoined(1, 0), "seed {seed}");
    }
}

#[test]
fn peers_meet_after_outage_that_follows_their_handshake() {
    for outage in [secs(5), secs(170)] {
        let mut net = Net::new(2, 1);
        net.loss = 1000;
        net.connect(0, 1);
        net.run(outage);
        net.loss = 0;
        net.run(secs(5));
        for (a, b) in [(0, 1), (1, 0)] {
            assert!(net.membership(a).get(net.id(b)).is_some(), "{outage:?}: {a}");
        }
    }
}

#[test]
fn successor_is_dialled_until_it_joins() {
    // The predecessor is still a member in the first case, and has failed in the second.
    for downtime in [ms(100), secs(10)] {
        let mut net = Net::new(2, 1);
        net.form();
        net.crash(1);
        net.run(downtime);
        net.restart(1);

        // The successor answers a dial, but the session ends before it has carried anything.
        net.loss = 1000;
        net.connect(0, 1);
        for (a, b) in [(0, 1), (1, 0)] {
            let peer = net.id(b);
            net.with(a, |m, cx| m.peer_down(cx, peer));
        }
        net.loss = 0;

        net.run(secs(30));
        for (a, b) in [(0, 1), (1, 0)] {
            assert!(net.membership(a).get(net.id(b)).is_some(), "{downtime:?}: {a}");
        }
        let dials = net.dials;
        net.run(secs(120));
        assert_eq!(net.dials, dials, "{downtime:?}: a member is not dialled again");
    }
}

#[test]
fn moved_node_adopts_address_that_live_members_see() {
    let mut net = Net::new(3, 1);
    net.form();
    // This member saw the old address. It is silent, but has not failed yet.
    net.crash(2);
    net.run(secs(2));
    let (witness, addr) = (net.id(1), SocketAddr::from(([10, 9, 9, 9], 5000)));
    net.with(0, |m, cx| {
        m.peers.set_observed(witness, addr);
        m.check_addr(cx);
        assert_eq!(m.own_addr(), Some(addr));
    });
}

#[test]
fn replaced_node_adopts_address_that_only_one_member_reports() {
    let mut net = Net::new(4, 1);
    net.form();
    let (reporter, addr) = (net.id(1), SocketAddr::from(([10, 9, 9, 9], 5000)));
    net.with(0, |m, cx| {
        m.peers.set_observed(reporter, addr);
        let tombstone = Record {
            state: State::Failed,
            flags: Flags {
                replaced: true,
                ..Flags::quiet_if(false)
            },
            ..m.table.own_record()
        };
        m.merge_own_record(cx, &tombstone, reporter);
        m.check_addr(cx);
        assert_eq!(m.own_addr(), Some(addr));
    });
}

#[test]
fn members_that_answer_only_through_helpers_do_not_keep_former_address() {
    let mut net = Net::new(4, 1);
    net.observer(3);
    net.form();
    // These members have seen the old address, and cannot report the new one.
    net.cut(3, 1);
    net.cut(3, 2);
    net.run(secs(5));
    let (reporter, addr) = (net.id(0), SocketAddr::from(([10, 9, 9, 9], 5000)));
    net.with(3, |m, cx| {
        assert_eq!((m.table.len(), m.peers.observations().count()), (3, 3));
        m.peers.set_observed(reporter, addr);
        m.check_addr(cx);
        assert_eq!(m.own_addr(), Some(addr));
    });
}

#[test]
fn outdated_report_of_one_member_does_not_keep_former_address() {
    let mut net = Net::new(4, 1);
    net.form();
    let (first, second, addr) = (net.id(1), net.id(2), SocketAddr::from(([10, 9, 9, 9], 5000)));
    net.with(0, |m, cx| {
        m.peers.set_observed(first, addr);
        m.check_addr(cx);
        assert_ne!(m.own_addr(), Some(addr));
        m.peers.set_observed(second, addr);
        m.check_addr(cx);
        assert_eq!(m.own_addr(), Some(addr));
    });
}
