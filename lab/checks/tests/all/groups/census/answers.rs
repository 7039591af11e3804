//! DNS answers that are sampled, failing or stale, and seeds that list only some of the voters.

use super::{NAME, START, addr, await_locks, bootstraps, hold, list, problem, start, voter};
use crate::{ms, secs};
use quorate_checks::Stage;
use quorate_core::{ClusterEvent, ConsensusProblem, Event, LockRequest};
use quorate_sim::{Config, DnsFault, Duration, FaultKind, NodeIndex};

/// Runs while the name resolves to `count` of these hosts, drawn anew for each lookup.
fn run_sampled(sim: &mut Stage, hosts: u8, count: usize, duration: Duration) {
    let end = sim.now() + duration;
    while sim.now() < end {
        let mut sample: Vec<u8> = (0..hosts).collect();
        while sample.len() > count {
            sample.remove(sim.random() as usize % sample.len());
        }
        list(sim, sample);
        sim.run_for(ms(100));
    }
}

fn with_seeds(seeds: &[&str]) -> Config {
    seeds.iter().fold(voter(3), |config, seed| config.seed(*seed))
}

#[test]
fn sampled_answers_start_no_second_group() {
    for seed in 0..3 {
        let mut sim = Stage::new(seed);
        list(&mut sim, 0..3);
        let [first, second, third] = start(&mut sim);
        let grant = hold(&mut sim, first);

        let [fourth] = start(&mut sim);
        run_sampled(&mut sim, 4, 3, secs(40));
        let before = bootstraps(&sim, &[third, fourth]);
        sim.partition(&[first, second], &[third, fourth]);
        run_sampled(&mut sim, 4, 3, secs(90));

        assert_eq!(bootstraps(&sim, &[third, fourth]), before, "seed {seed}");
        assert!(sim.is_held(grant), "seed {seed}");
    }
}

#[test]
fn new_voters_do_not_trust_their_first_answers() {
    let mut sim = Stage::new(1);
    list(&mut sim, 0..3);
    let [first, second, third] = start(&mut sim);
    let grant = hold(&mut sim, first);

    // For 8 s, each answer happens to omit the same voter.
    sim.crash(third);
    list(&mut sim, [0, 3, 4]);
    let new: [_; 2] = start(&mut sim);
    sim.partition(&[first, second], &new);
    sim.run_for(secs(8));
    list(&mut sim, [0, 1, 3, 4]);
    sim.run_for(START);

    assert_eq!(bootstraps(&sim, &new), 0);
    assert!(sim.is_held(grant));
}

/// DNS fails, and then a voter that no earlier answer has listed takes a seat.
#[test]
fn answers_from_before_the_partition_are_not_enough() {
    let mut sim = Stage::new(1);
    list(&mut sim, 0..3);
    let old: [_; 3] = start(&mut sim);
    await_locks(&mut sim, old[0], START);
    sim.run_for(secs(330));
    let leader = sim.leader().unwrap();
    let stale = sim.followers().unwrap();

    list(&mut sim, []);
    let seed = sim.addr(leader).to_string();
    let fourth = sim.start(voter(3).seed(seed));
    sim.partition(&[leader, fourth], &stale[..1]);
    sim.run_for(secs(5));
    let grant = hold(&mut sim, leader);

    sim.heal();
    sim.partition(&[leader, fourth], &stale);
    let before = bootstraps(&sim, &stale);
    sim.run_for(secs(90));
    assert_eq!(bootstraps(&sim, &stale), before);
    assert!(sim.is_held(grant));
}

#[test]
fn name_of_a_site_that_does_not_resolve_needs_all_voters() {
    let mut sim = Stage::new(1);
    let replica = with_seeds(&["east.test", "west.test"]);
    sim.set_dns("east.test", &[addr(0), addr(1)]);
    sim.set_dns("west.test", &[addr(2)]);
    let [first, second, third] = [(); 3].map(|()| sim.start(replica.clone()));
    let grant = hold(&mut sim, first);

    sim.crash(third);
    sim.set_dns("east.test", &[]);
    sim.set_dns("west.test", &[addr(3), addr(4)]);
    let west = [(); 2].map(|()| sim.start(replica.clone()));
    sim.partition(&[first, second], &west);
    sim.run_for(secs(90));

    assert_eq!(bootstraps(&sim, &west), 0);
    assert!(sim.is_held(grant));
    let problem = problem(&sim, west[0]);
    assert!(
        matches!(&problem, Some(ConsensusProblem::UnresolvedSeed { host, .. }) if host == "east.test"),
        "{problem:?}"
    );
}

#[test]
fn name_of_a_host_that_does_not_resolve_counts_as_one_voter() {
    for (seeds, starts) in [(&["a", "b", "c"][..], true), (&["a", "b", "c", "d"], false)] {
        let mut sim = Stage::new(1);
        sim.set_dns("a", &[addr(0)]);
        sim.set_dns("b", &[addr(1)]);
        let nodes = [(); 2].map(|()| sim.start(with_seeds(seeds)));
        sim.run_for(START);
        assert_eq!(bootstraps(&sim, &nodes) > 0, starts, "{seeds:?}");

        let problem = problem(&sim, nodes[0]).map(|problem| problem.to_string());
        assert!(starts || problem.is_some_and(|text| text.contains("(c, d)")));
    }
}

#[test]
fn cluster_of_one_starts_although_its_seed_does_not_resolve() {
    let mut sim = Stage::new(1);
    let node = sim.start(voter(1).seed(NAME));
    await_locks(&mut sim, node, secs(5));
}

#[test]
fn only_a_start_without_all_voters_waits_for_answers_and_none_is_refused() {
    for (count, within) in [(3, secs(4)), (2, secs(18))] {
        let mut sim = Stage::new(1);
        list(&mut sim, 0..3);
        let nodes: Vec<_> = (0..count).map(|_| sim.start(voter(3).seed(NAME))).collect();
        await_locks(&mut sim, nodes[0], within);

        let is_refusal =
            |(_, event): &(_, Event)| matches!(event, Event::Cluster(ClusterEvent::BootstrapRefused { .. }));
        assert!(!nodes.iter().any(|&node| sim.events(node).iter().any(is_refusal)));
    }
}

#[test]
fn voters_that_list_only_the_others_start_without_one() {
    let mut sim = Stage::new(1);
    let first = sim.start(with_seeds(&["10.0.0.2", "10.0.0.3"]));
    sim.start(with_seeds(&["10.0.0.1", "10.0.0.3"]));
    await_locks(&mut sim, first, secs(10));
}

/// The second voter is listed, and the fourth finds as many silent addresses as there are voters missing.
#[test]
fn seeds_that_list_two_of_four_voters_start_no_second_group() {
    let mut sim = Stage::new(1);
    let replica = with_seeds(&["10.0.0.1", "10.0.0.2"]);
    let [first, second, third] = [(); 3].map(|()| sim.start(replica.clone()));
    let grant = hold(&mut sim, first);

    let fourth = sim.start(replica);
    sim.run_for(secs(5));
    let before = bootstraps(&sim, &[second, fourth]);
    sim.partition(&[first, third], &[second, fourth]);
    sim.run_for(secs(90));
    assert_eq!(bootstraps(&sim, &[second, fourth]), before);
    assert!(sim.is_held(grant));
}

/// A surplus voter joins, and the network splits for ten minutes. DNS knows all voters, but each answer is a
/// sample, and now and then it fails or omits even more. The voters that are cut off may restart.
#[test]
fn unreliable_answers_and_a_long_partition_give_no_second_holder() {
    const FAULTS: [DnsFault; 4] = [
        DnsFault::Error,
        DnsFault::Timeout,
        DnsFault::Empty,
        DnsFault::Partial,
    ];

    quorate_sim::check(|seed| {
        let mut sim = Stage::new(seed);
        let size: u8 = [3, 3, 5][sim.random() as usize % 3];
        let replica = voter(size).seed(NAME);
        list(&mut sim, 0..size);
        let mut nodes: Vec<NodeIndex> = (0..size).map(|_| sim.start(replica.clone())).collect();
        await_locks(&mut sim, nodes[0], START);

        nodes.push(sim.start(replica.clone()));
        let hosts = size + 1;
        let time = sim.random_time(secs(60));
        run_sampled(&mut sim, hosts, size.into(), time);

        // Each side has enough voters for a group, but only the left one has a quorum of the seats.
        let (left, right) = nodes.split_at_mut(usize::from(hosts / 2));
        sim.partition(left, right);
        let mut before = bootstraps(&sim, right);
        for &node in left.iter().chain(&*right) {
            let _ = sim.request_lock(node, LockRequest::new("export").wait(secs(600)));
        }

        for _ in 0..10 {
            match sim.random() % 4 {
                0 => {
                    let how = FAULTS[sim.random() as usize % FAULTS.len()];
                    let duration = sim.random_time(secs(60));
                    sim.inject(FaultKind::Dns { how }, duration);
                }
                1 => {
                    let index = sim.random() as usize % right.len();
                    before -= bootstraps(&sim, &right[index..=index]);
                    sim.crash(right[index]);
                    let addr = sim.addr(right[index]);
                    right[index] = sim.start_at(addr, replica.clone());
                    sim.partition(left, right);
                }
                _ => {}
            }

            run_sampled(&mut sim, hosts, size.into(), secs(60));
            assert_eq!(bootstraps(&sim, right), before);
        }
    });
}
