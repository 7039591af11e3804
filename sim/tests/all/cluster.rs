//! Whole nodes on the virtual network: discovery, membership, quorums and messages.

use crate::secs;
use bytes::Bytes;
use quorate_core::{
    ClusterEvent, Config, DeliveryError, DropReason, Event, KeyRing, LeaveReason, Locks, Role, SecretKey,
    SendRefusal, Target,
};
use quorate_sim::{Crypto, Duration, Link, NodeIndex, Sim, Stage, config};

fn has_member_count(sim: &Sim, node: NodeIndex, count: usize) -> bool {
    sim.node_of(node).members().count() == count
}

#[test]
fn nodes_find_each_other_by_name_address_and_gossip() {
    for crypto in [Crypto::Simulated, Crypto::Real] {
        let mut sim = Stage::new(1);
        sim.set_crypto(crypto);
        let seed_addr = sim.next_addr();
        sim.set_dns("db.local", &[seed_addr]);
        let a = sim.start(config().seed("db.local"));
        let b = sim.start(config().seed("db.local"));
        let b_addr = sim.addr(b).to_string();
        let c = sim.start(config().seed(b_addr));
        assert!(sim.run_until(secs(5), Stage::is_whole), "{crypto:?}");
        for node in [a, b, c] {
            assert!(sim.run_until(secs(5), |w| w.node_of(node).status(w.now()).ready));
        }
    }
}

#[test]
fn members_receive_names_metadata_and_roles() {
    let mut sim = Sim::new(2);
    let a = sim.start(config().name("alpha").metadata(*b"zone=1"));
    let seed = sim.addr(a).to_string();
    let b = sim.start(config().name("beta").seed(seed.clone()));
    let c = sim.start(
        config()
            .name("gamma")
            .seed(seed)
            .role(Role::Observer)
            .metadata(vec![9; 512]),
    );
    sim.run_for(secs(5));
    let member_of = |viewer, subject| {
        sim.node_of(viewer)
            .member(sim.id(subject))
            .expect("the viewer lists the subject")
    };
    for viewer in [b, c] {
        let member = member_of(viewer, a);
        assert_eq!(
            (member.name.as_str(), &member.metadata[..]),
            ("alpha", &b"zone=1"[..])
        );
    }
    assert_eq!(member_of(b, c).name, "gamma");
    assert_eq!(member_of(b, c).metadata.len(), 512);
    assert_eq!(member_of(b, c).role, Role::Observer);
    assert_eq!(member_of(b, c).addr, sim.addr(c));
}

#[test]
fn leaving_node_is_removed_at_once() {
    let (mut sim, nodes) = Stage::with_members(3, 3, config());
    sim.with(nodes[2], |node| node.leave());
    assert!(sim.run_until(secs(1), |w| has_member_count(w, nodes[0], 1)
        && has_member_count(w, nodes[1], 1)));
    assert!(sim.run_until(secs(1), |w| {
        w.events(nodes[2]).iter().any(|(_, e)| *e == Event::LeaveDone)
    }));
    assert_eq!(sim.departures(nodes[0]), [(sim.id(nodes[2]), LeaveReason::Left)]);
    assert_eq!(sim.node_of(nodes[2]).poll_timeout(), None);
    let refused = sim.with(nodes[2], |node| node.send(Target::All, Bytes::new(), None));
    assert_eq!(refused, Err(SendRefusal::Leaving));
}

#[test]
fn restarted_process_joins_as_new_member() {
    let (mut sim, nodes) = Stage::with_members(4, 3, config());
    sim.crash(nodes[2]);
    let restarted = sim.join_at(nodes[2], config());
    assert!(sim.run_until(secs(5), Stage::is_whole));
    let replaced = (sim.id(nodes[2]), LeaveReason::Replaced);
    assert_eq!(sim.departures(nodes[0]), [replaced]);
    sim.crash(restarted);
    sim.join(config());
    assert!(sim.run_until(secs(8), Stage::is_whole));
}

#[test]
fn joins_and_departures_alternate() {
    let mut sim = Stage::new(5);
    sim.set_link(Link::default().loss(200));
    let nodes = sim.join_all(5, config());
    sim.run_for(secs(30));
    sim.partition(&nodes[..2], &nodes[2..]);
    sim.run_for(secs(20));
    sim.heal();
    sim.set_link(Link::default());
    assert!(sim.run_until(secs(60), Stage::is_whole));
    for &node in &nodes {
        for &subject in &nodes {
            let id = sim.id(subject);
            let mut present = false;
            for (_, event) in sim.events(node) {
                match event {
                    Event::Cluster(ClusterEvent::MemberJoined(member)) if member.id == id => {
                        assert!(!present, "joined twice");
                        present = true;
                    }
                    Event::Cluster(ClusterEvent::MemberLeft { member, .. }) if member.id == id => {
                        assert!(present, "left twice");
                        present = false;
                    }
                    _ => {}
                }
            }
        }
    }
}

#[test]
fn halves_reunite_after_long_partition() {
    for seeded in [true, false] {
        let (mut sim, nodes) =
            Stage::with_members(6, 4, config().tune(|tuning| tuning.refresh_interval(None)));
        // In the second case, the seed node is alone on its side.
        let (left, right) = if seeded {
            nodes.split_at(2)
        } else {
            nodes.split_at(1)
        };
        sim.partition(left, right);
        sim.run_for(secs(600));
        assert!(nodes.iter().all(|&n| sim.node_of(n).members().count() < 3));
        sim.heal();
        assert!(sim.run_until(secs(120), Stage::is_whole), "seeded {seeded}");
    }
}

#[test]
fn paused_process_declares_no_other_failed() {
    let (mut sim, nodes) = Stage::with_members(7, 5, config());
    sim.run_for(secs(1));
    sim.pause(nodes[0]);
    sim.run_for(secs(10));
    sim.resume(nodes[0]);
    sim.run_for(secs(20));
    assert_eq!(
        sim.departures(nodes[0]),
        [],
        "the paused node declared others dead"
    );
    for &node in &nodes[1..] {
        let departures = sim.departures(node);
        assert!(departures.iter().all(|&(id, _)| id == sim.id(nodes[0])));
    }
    assert!(sim.is_whole());
}

#[test]
fn broadcasts_wait_for_quorum() {
    let mut sim = Sim::new(8);
    let three = || config().locks(Locks::cluster_size(3));
    let a = sim.start(three());
    sim.run_for(secs(1));
    let sent = sim
        .with(a, |node| node.send(Target::All, Bytes::from("hi"), None))
        .unwrap();
    let deadline = Some(sim.now() + secs(1));
    let lost = sim
        .with(a, |node| node.send(Target::All, Bytes::from("no"), deadline))
        .unwrap();
    sim.run_for(secs(2));
    let failed = Event::SendDone {
        id: lost,
        to: None,
        result: Err(DeliveryError::NoQuorum),
    };
    assert!(sim.events(a).iter().any(|(_, e)| *e == failed));
    assert!(!sim.node_of(a).has_quorum());
    let b = sim.start(three().seed(sim.addr(a).to_string()));
    assert!(sim.run_until(secs(2), |w| w.node_of(a).has_quorum()
        && w.node_of(b).has_quorum()));
    sim.run_for(secs(1));
    let done = Event::SendDone {
        id: sent,
        to: Some(sim.id(b)),
        result: Ok(()),
    };
    assert!(sim.events(a).iter().any(|(_, e)| *e == done));
    assert_eq!(&sim.messages(b)[0].1.payload[..], b"hi");
    sim.crash(b);
    assert!(sim.run_until(secs(5), |w| !w.node_of(a).has_quorum()));
    let changes = sim
        .events(a)
        .iter()
        .filter(|(_, e)| matches!(e, Event::Cluster(ClusterEvent::QuorumChanged { .. })))
        .count();
    assert_eq!(changes, 2);
}

#[test]
fn quorum_counts_only_voters() {
    let mut sim = Sim::new(9);
    let a = sim.start(config().locks(Locks::cluster_size(3)));
    let seed = sim.addr(a).to_string();
    let b = sim.start(
        config()
            .locks(Locks::cluster_size(3))
            .seed(seed)
            .role(Role::Observer),
    );
    sim.run_for(secs(3));
    assert!(has_member_count(&sim, a, 1) && has_member_count(&sim, b, 1));
    assert!(!sim.node_of(a).has_quorum());
    assert!(!sim.node_of(b).has_quorum());
    let alone = sim.start(config().locks(Locks::cluster_size(1)));
    assert!(sim.node_of(alone).has_quorum());
}

/// An observer without a setting for locks accepts both voters, and tells each about the other.
#[test]
fn voter_with_other_settings_is_no_member_when_observer_reports_it() {
    for seed in 0..5 {
        let mut sim = Sim::new(seed);
        let first = sim.start(config().locks(Locks::cluster_size(3)));
        let second = sim.start(
            config()
                .locks(Locks::cluster_size(5))
                .seed(sim.addr(first).to_string()),
        );
        sim.run_for(secs(2));
        let voters = [first, second];
        let mut without_locks = config().locks(Locks::default()).role(Role::Observer);
        without_locks.seeds = voters.map(|voter| sim.addr(voter).to_string()).into();
        let observer = sim.start(without_locks);
        sim.run_for(secs(2));
        for _ in 0..60 {
            assert!(has_member_count(&sim, observer, 2), "seed {seed}");
            for voter in voters {
                assert_eq!(sim.node_of(voter).status(sim.now()).quarantined.len(), 1);
                assert!(has_member_count(&sim, voter, 1), "seed {seed}");
            }
            sim.run_for(secs(1));
        }
    }
}

#[test]
fn nodes_with_other_settings_are_quarantined() {
    let mut sim = Sim::new(10);
    let a = sim.start(config().locks(Locks::cluster_size(3)));
    let seed = sim.addr(a).to_string();
    let b = sim.start(config().locks(Locks::cluster_size(5)).seed(seed.clone()));
    let c = sim.start(config().cluster_name("other").seed(seed.clone()));
    let d = sim.start(config().locks(Locks::cluster_size(3)).seed(seed));
    sim.run_for(secs(15));
    for (node, other) in [(a, b), (b, a)] {
        let status = sim.node_of(node).status(sim.now());
        assert_eq!(status.quarantined.len(), 1, "{status:?}");
        assert_eq!(status.quarantined[0].id, sim.id(other));
        assert!(
            status.quarantined[0].reasons[0]
                .to_string()
                .contains("cluster_size")
        );
    }
    assert!(
        has_member_count(&sim, a, 1)
            && has_member_count(&sim, d, 1)
            && has_member_count(&sim, b, 0)
            && has_member_count(&sim, c, 0)
    );
    assert!(
        sim.events(c)
            .iter()
            .any(|(_, e)| matches!(e, Event::Cluster(ClusterEvent::Rejected { .. })))
    );
    assert!(sim.node_of(a).stats().dropped(DropReason::OtherCluster) > 0);
}

#[test]
fn nodes_with_other_keys_are_refused_and_reported() {
    let mut sim = Sim::new(11);
    sim.set_crypto(Crypto::Real);
    let a = sim.start(config());
    let seed = sim.addr(a).to_string();
    let b = sim.start(Config::new(seed.clone()).key(SecretKey::from_bytes([8; 32])));
    let c = sim.start(Config::new(seed).insecure());
    sim.run_for(secs(5));
    assert!(has_member_count(&sim, a, 0) && has_member_count(&sim, b, 0) && has_member_count(&sim, c, 0));
    let stats = sim.node_of(a).stats();
    assert!(stats.dropped(DropReason::UnknownKey) > 0);
    assert!(stats.dropped(DropReason::OtherFlavor) > 0);
    assert!(
        sim.events(a)
            .iter()
            .any(|(_, e)| matches!(e, Event::Cluster(ClusterEvent::UnknownKey { .. })))
    );
    assert!(!sim.node_of(c).status(sim.now()).secured);
}

#[test]
fn key_rotation_loses_only_node_without_new_key() {
    let (mut sim, nodes) = Stage::with_members(12, 4, config());
    let (old, new) = (SecretKey::from_bytes([7; 32]), SecretKey::from_bytes([8; 32]));
    let rings = [
        vec![old.clone(), new.clone()],
        vec![new.clone(), old],
        vec![new.clone()],
    ];
    for ring in rings {
        for &node in &nodes[..3] {
            let ring = KeyRing::from_keys(ring.clone()).unwrap();
            sim.with(node, |n| n.node_mut(|node, now| node.set_keys(now, ring)));
        }
        sim.run_for(secs(45));
    }
    for &node in &nodes[..3] {
        assert!(has_member_count(&sim, node, 2));
        let departures = sim.departures(node);
        assert!(departures.iter().all(|&(id, _)| id == sim.id(nodes[3])));
        let usage = sim.node_of(node).status(sim.now()).key_usage;
        assert_eq!(usage.len(), 1);
        assert_eq!(
            (usage[0].key, usage[0].sealing, usage[0].peers),
            (new.id(), true, 2)
        );
    }
    assert!(
        has_member_count(&sim, nodes[3], 0),
        "the node that missed the rotation is out"
    );
    assert!(
        sim.events(nodes[0])
            .iter()
            .any(|(_, e)| matches!(e, Event::Cluster(ClusterEvent::UnknownKey { .. })))
    );
}

#[test]
fn unknown_key_is_reported_before_node_is_ready() {
    let mut sim = Sim::new(17);
    let other_addr = sim.next_addr();
    let other = sim.start(config().key(SecretKey::from_bytes([8; 32])).seed("10.0.0.2"));
    sim.run_for(secs(3));
    let node = sim.start(config().seed(other_addr.to_string()));
    assert!(sim.run_until(secs(5), |w| {
        w.events(node)
            .iter()
            .any(|(_, e)| *e == Event::Cluster(ClusterEvent::Ready))
    }));
    let unknown_keys = sim.node_of(node).status(sim.now()).unknown_keys;
    assert_eq!(unknown_keys, [(other_addr, SecretKey::from_bytes([8; 32]).id())]);
    let unknown_keys = sim.node_of(other).status(sim.now()).unknown_keys;
    assert_eq!(
        unknown_keys,
        [(sim.addr(node), SecretKey::from_bytes([7; 32]).id())]
    );
}

#[test]
fn twenty_nodes_converge_under_loss() {
    let mut sim = Stage::new(13);
    sim.set_link(Link::default().loss(50).duplicates(50));
    let nodes = sim.join_all(20, config());
    assert!(sim.run_until(secs(20), Stage::is_whole));
    let id = sim
        .with(nodes[0], |n| n.send(Target::All, Bytes::from("x"), None))
        .unwrap();
    sim.run_for(secs(6));
    let ok = sim
        .events(nodes[0])
        .iter()
        .filter(|(_, e)| matches!(e, Event::SendDone { id: i, result: Ok(()), .. } if *i == id));
    assert_eq!(ok.count(), 19);
    for &node in &nodes[1..] {
        assert_eq!(sim.messages(node).len(), 1);
    }
}

#[test]
fn same_seed_gives_same_run() {
    let run = |seed| {
        let mut sim = Stage::new(seed);
        sim.set_crypto(if seed % 2 == 0 {
            Crypto::Real
        } else {
            Crypto::Simulated
        });
        sim.set_link(Link::default().loss(100).duplicates(50));
        let nodes = sim.join_all(5, config().locks(Locks::cluster_size(5)));
        for round in 0..20_u8 {
            sim.run_for(Duration::from_millis(500));
            for &node in &nodes[..4] {
                let payload = Bytes::from(vec![round; 3000]);
                let _ = sim.with(node, |n| n.request(Target::All, payload, None));
            }
        }
        sim.crash(nodes[4]);
        sim.run_for(secs(10));
        sim.trace_hash()
    };
    for seed in [100, 101] {
        assert_eq!(run(seed), run(seed));
    }
    assert_ne!(run(100), run(102));
}

/// A whole cluster shuts down without delay. A node that first receives the goodbyes of all others does not wait.
#[test]
fn members_leave_at_once_when_all_leave() {
    for seed in 0..40 {
        for hosts in [3, 5] {
            let schedule = quorate_sim::Schedule {
                cluster_size: hosts as u8,
                ..quorate_sim::Schedule::calm(seed, hosts)
            };
            let mut sim = Sim::builder().schedule(schedule).build();
            sim.run_for(Duration::from_secs(10));
            for node in (0..hosts).map(NodeIndex) {
                sim.with(node, |cx| cx.leave());
                sim.run_for(Duration::from_micros(seed * 50));
            }
            let left = |sim: &Sim| (0..hosts).map(NodeIndex).all(|node| !sim.is_running(node));
            assert!(
                sim.run_until(Duration::from_secs(1), left),
                "seed {seed}, {hosts} hosts"
            );
        }
    }
}
