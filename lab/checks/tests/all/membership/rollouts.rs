//! Each setting either changes in a rolling update, or the guide says that all replicas have to stop for it.

use crate::{ms, named, secs};
use quorate_checks::{Grant, Stage, settings};
use quorate_core::{LockRequest, Locks, Role, Target};
use quorate_sim::{Config, NodeIndex, WITNESS, config};
use std::collections::BTreeSet;

/// Changes one setting for the replica with this number.
type Change = fn(Config, usize) -> Config;

macro_rules! changes {
    ($($name:ident: $value:expr),* ; $($tuned:ident: $tuned_value:expr),* $(,)?) => {
        [
            $((stringify!($name), (|config, _| config.$name($value)) as Change),)*
            $((stringify!($tuned), |config, _| config.tune(|tuning| tuning.$tuned($tuned_value))),)*
        ]
    };
}

/// The settings that change in a rolling update with each setting for locks.
const ALWAYS: &[(&str, Change)] = &changes! {
    bind: "[::]:5001", zone: "new", metadata: b"new", max_voters: 3, drift_permille: 100, lock_ttl: Some(secs(5)),
    waiter_ttl: secs(10), max_waiters: 8, max_locks: 100, max_lock_bytes: 1 << 16, message_timeout: secs(1),
    max_message_size: 1 << 10, own_thread: false, segmentation_offload: false, may_cast: false;
    heartbeat_interval: ms(250), suspect_timeout: secs(2), heartbeat_timeout: secs(9), probe_timeout: ms(400),
    gossip_interval: ms(500), refresh_interval: None, heal_interval: secs(2),
    tombstone_timeout: secs(60), leave_timeout: secs(2), consensus_heartbeat: ms(25), election_timeout: ms(1500),
    bootstrap_wait: secs(9), leave_wait: secs(2), message_queue_size: 4,
    window_messages: 4, window_bytes: 2 << 20, max_members: 8, max_sessions: 64,
    max_half_open: 8, max_dials: 1, dials_per_second: 10, challenges_per_second: 10, max_candidates: 8,
    max_tombstones: 16, outbox_bytes: 8 << 10, log_entries: 64,
};
/// The settings that change in a rolling update only with a witness.
const WITH_WITNESS: &[(&str, Change)] = &[
    ("max_ttl", |config, _| config.max_ttl(secs(10))),
    ("name", |config, _| config.name("new")),
    ("role", |config, number| {
        config.role([Role::Observer, Role::Eligible, Role::Eligible][number])
    }),
];
const STOP_ALL: &[&str] = &["cluster_name", "security", "locks"];
/// Each new replica of a rollout has other values of these.
const ADDRESSES: &[&str] = &["seeds", "advertise"];

fn hold(sim: &mut Stage, node: NodeIndex) -> Grant {
    let request = LockRequest::new(node.to_string()).wait(secs(60));
    let id = sim.request_lock(node, request).unwrap();
    sim.await_grant(node, id, secs(60)).unwrap()
}

/// Replaces three replicas in turn. Those that stay keep their locks, and get the messages of the new ones.
fn roll_out(before: fn(usize) -> Config, name: &str, change: Change) {
    // The output of a failed test then names the setting.
    println!("{name} with {}", before(0).locks.mode());

    let mut sim = Stage::new(1);
    let nodes: Vec<_> = (0..3).map(|number| sim.join(before(number))).collect();
    let mut grants: Vec<_> = nodes.iter().map(|&node| hold(&mut sim, node)).collect();
    sim.run_for(secs(5));

    for number in 0..3 {
        let old = grants[number];
        sim.release(old.node, old.id).unwrap();
        sim.with(old.node, |cx| cx.leave());
        assert!(sim.run_until(secs(5), |sim| !sim.is_running(old.node)), "{name}");

        let new = sim.join(change(before(number), number).advertise(sim.next_addr()));
        grants[number] = hold(&mut sim, new);
        sim.run_for(secs(5));

        let peer = grants[(number + 1) % 3].node;
        let received = sim.messages(peer).len();
        if sim.node_of(new).config().may_cast {
            sim.with(new, |cx| cx.send(Target::Others, "hello", None))
        } else {
            sim.with(new, |cx| cx.request(Target::Others, "hello", None))
        }
        .unwrap();
        sim.run_for(secs(15));
        assert_eq!(sim.messages(peer).len(), received + 1, "{name}");
        assert!(
            grants.iter().all(|&grant| sim.is_held(grant)) && sim.is_whole(),
            "{name}"
        );
    }
}

#[test]
fn locks_and_messages_go_on_when_rollout_changes_setting() {
    let with_witness: fn(usize) -> Config = |_| config().locks(Locks::witness(WITNESS));
    for &(name, change) in ALWAYS {
        assert_ne!(
            format!("{:?}", change(config(), 0)),
            format!("{:?}", config()),
            "{name}"
        );
        for before in [with_witness, named, |_| config().locks(Locks::cluster_size(3))] {
            roll_out(before, name, change);
        }
    }
    for &(name, change) in WITH_WITNESS {
        roll_out(with_witness, name, change);
    }
}

#[test]
fn each_setting_is_rolled_out_or_listed_in_guide() {
    let fields: BTreeSet<_> = settings::names().collect();
    let listed = WITH_WITNESS.iter().map(|(name, _)| name).chain(STOP_ALL);
    let known = ALWAYS
        .iter()
        .map(|(name, _)| name)
        .chain(ADDRESSES)
        .chain(listed.clone());
    assert_eq!(fields, known.copied().collect());

    let guide = include_str!("../../../../../docs/guide/deploying.md");
    let section = guide.split("## Changing settings").nth(1).unwrap();
    let section = section.split("\n#").next().unwrap();
    for name in listed {
        assert!(section.contains(&format!("`{name}`")), "{name}");
    }
}
