//! More voters than `cluster_size` allows: scaling, evictions and stale DNS answers, with partitions.

mod answers;
mod names;

use crate::secs;
use quorate_checks::{Grant, Stage};
use quorate_core::{BootstrapRefusal, ClusterEvent, ConsensusProblem, Event, LockRequest, Locks};
use quorate_sim::{Config, Duration, FaultKind, FrameType, HostSet, NodeIndex, config};
use std::collections::BTreeSet;
use std::net::SocketAddr;

const NAME: &str = "orders.test";
const MAX_TTL: Duration = secs(3);
/// Enough time to notice failures, collect DNS answers, bootstrap a group and wait out its grace period.
const START: Duration = secs(30);
/// The default `refresh_interval`, after which every voter has a new DNS answer.
const REFRESH: Duration = secs(31);

fn voter(size: u8) -> Config {
    config().locks(Locks::cluster_size(size)).max_ttl(MAX_TTL)
}

/// Returns the address that the simulator gives to a host.
fn addr(host: u8) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, host + 1], 5000))
}

fn list(sim: &mut Stage, hosts: impl IntoIterator<Item = u8>) {
    let addrs: Vec<_> = hosts.into_iter().map(addr).collect();
    sim.set_dns(NAME, &addrs);
}

fn start<const COUNT: usize>(sim: &mut Stage) -> [NodeIndex; COUNT] {
    [(); COUNT].map(|()| sim.start(voter(3).seed(NAME)))
}

fn problem(sim: &Stage, node: NodeIndex) -> Option<ConsensusProblem> {
    let now = sim.world().clock(sim.host(node));
    sim.node_of(node).status(now).consensus.problem
}

fn await_locks(sim: &mut Stage, node: NodeIndex, within: Duration) {
    let has_locks = sim.run_until(within, |sim| problem(sim, node).is_none() && sim.leader().is_ok());
    assert!(has_locks, "{:?}", problem(sim, node));
}

fn hold(sim: &mut Stage, node: NodeIndex) -> Grant {
    await_locks(sim, node, START);
    sim.acquire(node, LockRequest::new("export")).unwrap()
}

fn bootstraps(sim: &Stage, nodes: &[NodeIndex]) -> u64 {
    nodes
        .iter()
        .map(|&node| sim.node_of(node).stats().bootstraps)
        .sum()
}

fn silent_addrs(sim: &Stage, node: NodeIndex) -> Vec<SocketAddr> {
    match problem(sim, node) {
        Some(ConsensusProblem::SilentSeeds { addrs, .. }) => addrs,
        other => panic!("{other:?}"),
    }
}

#[test]
fn partition_starts_no_second_group_after_a_fourth_voter_has_joined() {
    for seed in 0..3 {
        let mut sim = Stage::new(seed);
        list(&mut sim, 0..3);
        let old: [_; 3] = start(&mut sim);
        await_locks(&mut sim, old[0], START);

        // Keep the coordinator on the holder's side in one run, and cut it off in the others.
        let leader = sim.leader().unwrap();
        let [first, second] = sim.followers().unwrap();
        let (left, third) = match seed {
            0 => ([leader, first], second),
            _ => ([second, first], leader),
        };
        let grant = hold(&mut sim, first);

        list(&mut sim, 0..4);
        let [fourth] = start(&mut sim);
        sim.run_for(secs(1));
        let is_surplus =
            |(_, event): &(_, Event)| *event == Event::Cluster(ClusterEvent::surplus_voters(4, 3));
        assert!(
            sim.events(first).iter().any(is_surplus),
            "the surplus is reported at once"
        );

        let right = [third, fourth];
        let before = bootstraps(&sim, &right);
        sim.partition(&left, &right);
        sim.run_for(secs(60));
        assert_eq!(bootstraps(&sim, &right), before, "seed {seed}");
        assert!(sim.is_held(grant), "seed {seed}");

        let mut expected = left.map(|node| sim.addr(node));
        expected.sort();
        assert_eq!(silent_addrs(&sim, fourth), expected);
        let text = problem(&sim, fourth).unwrap().to_string();
        assert!(
            expected.iter().all(|addr| text.contains(&addr.to_string())),
            "{text}"
        );

        sim.heal();
        await_locks(&mut sim, fourth, START);
        assert!(sim.is_held(grant), "seed {seed}");
    }
}

#[test]
fn replacements_wait_for_listed_voters_until_dns_drops_them() {
    let mut sim = Stage::new(1);
    list(&mut sim, 0..3);
    let [first, second, third] = start(&mut sim);
    let grant = hold(&mut sim, first);

    sim.partition(&[first, second], &[third]);
    sim.run_for(secs(5));
    list(&mut sim, 0..5);
    let new: [_; 2] = start(&mut sim);
    sim.partition(&[first, second], &new);
    sim.run_for(secs(60));
    assert_eq!(bootstraps(&sim, &new), 0);
    assert_eq!(silent_addrs(&sim, new[0]), [addr(0), addr(1)]);
    assert!(sim.is_held(grant));

    // The voters collect their ten answers within seconds, not at the pace of `refresh_interval`.
    sim.crash(first);
    sim.crash(second);
    list(&mut sim, 2..5);
    await_locks(&mut sim, new[0], secs(20));
}

#[test]
fn one_dead_address_does_not_block_a_complete_cluster() {
    let mut sim = Stage::new(1);
    list(&mut sim, [0, 1, 2, 8]);
    let [first, _] = start(&mut sim);
    sim.run_for(START);
    assert_eq!(silent_addrs(&sim, first), [addr(2), addr(8)]);

    start::<1>(&mut sim);
    await_locks(&mut sim, first, START);

    // Only the first commit needs all voters.
    let leader = sim.leader().unwrap();
    let [survivor, _] = sim.followers().unwrap();
    sim.crash(leader);
    sim.run_for(secs(5));
    hold(&mut sim, survivor);
}

/// Its vote doesn't bind a voter, which could still join the group of the silent address.
#[test]
fn group_beside_a_silent_address_does_not_begin_until_all_voters_have_stored_it() {
    let mut sim = Stage::new(1);
    list(&mut sim, [0, 1, 2, 8]);
    let nodes: [_; 3] = start(&mut sim);
    let deaf = FaultKind::DropFrames {
        from: HostSet::ALL,
        to: HostSet::of([2]),
        frame: FrameType::named("append").unwrap(),
    };
    sim.inject(deaf, START);

    // A group that the deaf voter creates is complete, but needs no `Append` to reach that voter.
    let lacks_third = |sim: &Stage| {
        let first = sim.replica(nodes[0]);
        first.commit() > 0 && sim.replica(nodes[2]).group() != first.group()
    };
    assert!(!sim.run_until(START, lacks_third));
    assert!(bootstraps(&sim, &nodes[..2]) > 0, "the others have tried");
    await_locks(&mut sim, nodes[0], START);
}

#[test]
fn voters_with_a_single_seed_start_only_when_all_are_present() {
    let mut sim = Stage::new(1);
    let [first, second] = [(); 2].map(|()| sim.join(voter(3)));
    sim.run_for(START);
    let refusal = problem(&sim, second);
    assert!(
        matches!(
            refusal,
            Some(ConsensusProblem::Refused(BootstrapRefusal::NotListed {
                seen: 2,
                needed: 3,
                ..
            }))
        ),
        "{refusal:?}"
    );

    let third = sim.join(voter(3));
    let grant = hold(&mut sim, first);

    // A fourth voter and the third are a quorum, but know that their seeds are incomplete.
    let fourth = sim.join(voter(3));
    sim.run_for(secs(5));
    let before = bootstraps(&sim, &[third, fourth]);
    sim.partition(&[first, second], &[third, fourth]);
    sim.run_for(secs(60));
    assert_eq!(bootstraps(&sim, &[third, fourth]), before);
    assert!(sim.is_held(grant));
}

#[test]
fn addresses_of_the_other_family_do_not_count() {
    let mut sim = Stage::new(1);
    let ipv6 = |host: u16| SocketAddr::from(([0xfd00, 0, 0, 0, 0, 0, 0, host], 5000));
    sim.set_dns(NAME, &[addr(0), addr(1), addr(2), ipv6(1), ipv6(2), ipv6(3)]);
    let [first, _] = start(&mut sim);
    await_locks(&mut sim, first, START);
}

/// Voters come and go on `size + 3` hosts while the network splits and heals. DNS lists a voter in good time,
/// and drops it late. The checkers see to it that no two groups overlap.
#[test]
fn surges_with_stale_answers_and_partitions_give_no_second_holder() {
    quorate_sim::check(|seed| {
        let mut sim = Stage::new(seed);
        let size = [2, 3, 3, 4, 5][sim.random() as usize % 5];
        let mut listed: BTreeSet<u8> = (0..size).collect();
        list(&mut sim, listed.clone());
        let mut nodes: Vec<_> = (0..size).map(|_| sim.start(voter(size).seed(NAME))).collect();

        for _ in 0..12 {
            let chosen = nodes[sim.random() as usize % nodes.len()];
            match sim.random() % 6 {
                0 | 1 if nodes.len() < usize::from(size) + 3 => {
                    listed.insert(sim.world().host_count() as u8);
                    list(&mut sim, listed.clone());
                    sim.run_for(REFRESH);
                    nodes.push(sim.start(voter(size).seed(NAME)));
                }
                2 if nodes.len() > 1 => {
                    sim.crash(chosen);
                    nodes.retain(|&node| node != chosen);
                }
                3 => {
                    listed = nodes.iter().map(|&node| sim.host(node).0 as u8).collect();
                    list(&mut sim, listed.clone());
                }
                _ => {}
            }

            sim.heal();
            let sides = sim.random();
            let (left, right): (Vec<_>, Vec<_>) = nodes.iter().partition(|node| sides >> node.0 & 1 == 0);
            sim.partition(&left, &right);
            for &node in &nodes {
                let _ = sim.request_lock(node, LockRequest::new("export").wait(START));
            }
            let time = sim.random_time(START * 2);
            sim.run_for(time);
        }

        // Once the promise is kept again, locks return.
        sim.heal();
        for node in nodes.drain(nodes.len().min(size.into())..) {
            sim.crash(node);
        }
        while nodes.len() < size.into() {
            nodes.push(sim.start(voter(size).seed(NAME)));
        }
        let addrs: Vec<_> = nodes.iter().map(|&node| sim.addr(node)).collect();
        sim.set_dns(NAME, &addrs);
        sim.run_for(secs(120));
        await_locks(&mut sim, nodes[0], START);
    });
}
