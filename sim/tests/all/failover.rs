//! The replacement of a crashed coordinator, with and without ICMP errors as hints.

use crate::{ms, named, secs};
use quorate_core::{LockRequest, Locks, TransmitError};
use quorate_sim::{
    Config, Delay, Duration, FaultKind, HostSet, NodeIndex, Schedule, Sim, Stage, WITNESS, config,
};

const SEEDS: std::ops::Range<u64> = 0..20;

/// Starts replicas, and runs until their group is open.
fn start(seed: u64, hints: bool, configs: impl Iterator<Item = Config>) -> Stage {
    let schedule = Schedule {
        seed,
        hosts: 0,
        hints,
        chaos: Duration::ZERO,
        ..Schedule::default()
    };
    let mut sim = Stage::from(Sim::builder().schedule(schedule));
    for config in configs {
        sim.join(config.max_ttl(secs(5)).lock_ttl(secs(5)));
    }
    sim.run_for(secs(15) + ms(seed * 37));
    sim
}

/// Delays each datagram, and runs until the coordinator has announced the new round trip.
fn add_delay(sim: &mut Stage, delay: Duration) {
    let (from, to, delay) = (HostSet::ALL, HostSet::ALL, Delay::Constant(delay));
    sim.inject(FaultKind::Delay { from, to, delay }, secs(60));
    sim.run_for(secs(2));
}

fn others(sim: &Stage, leader: NodeIndex) -> Vec<NodeIndex> {
    let nodes = sim.apps().map(|(node, _)| node);
    nodes.filter(|&node| node != leader).collect()
}

/// Returns the median time from a crash of the coordinator until the replica that started last has a lock.
fn median_failover(hints: bool, count: usize, config: fn(usize) -> Config) -> Duration {
    let failover = |seed| {
        let mut sim = start(seed, hints, (0..count).map(config));
        let leader = sim.leader().unwrap();
        let client = *others(&sim, leader).last().unwrap();
        let held = sim.acquire(client, LockRequest::new("held")).unwrap();
        sim.crash(leader);
        let crashed = sim.now();
        let id = sim.request_lock(client, LockRequest::new("next").wait(secs(9)));
        sim.await_grant(client, id.unwrap(), secs(5)).unwrap();
        assert!(sim.is_held(held), "seed {seed}");
        sim.now() - crashed
    };
    let mut times: Vec<_> = SEEDS.map(failover).collect();
    times.sort();
    times[times.len() / 2]
}

#[test]
fn failover_takes_less_than_50_ms_only_when_there_are_hints() {
    assert!(median_failover(true, 3, named) < ms(50));
    assert!(median_failover(false, 3, named) > ms(300));
}

#[test]
fn failover_takes_less_than_50_ms_when_client_has_no_seat() {
    assert!(median_failover(true, 5, named) < ms(50));
}

#[test]
fn failover_takes_one_write_more_when_there_is_a_witness() {
    for count in [2, 5] {
        let time = median_failover(true, count, |_| config().locks(Locks::witness(WITNESS)));
        assert!(time < ms(100), "{count} replicas: {time:?}");
    }
}

#[test]
fn failover_takes_one_election_when_voters_are_distant() {
    for (seed, delay) in SEEDS.zip([ms(10), ms(40)].into_iter().cycle()) {
        let mut sim = start(seed, true, (0..3).map(named));
        add_delay(&mut sim, delay);
        let leader = sim.leader().unwrap();
        let (term, client) = (sim.replica(leader).term(), others(&sim, leader)[0]);
        sim.crash(leader);
        let id = sim.request_lock(client, LockRequest::new("next").wait(secs(9)));
        // Four round trips of probes, two of the election, two of the grant, and the hints.
        sim.await_grant(client, id.unwrap(), 22 * delay).unwrap();
        assert_eq!(sim.replica(client).term(), term + 1, "seed {seed}");
    }
}

#[test]
fn failover_takes_one_election_when_there_are_many_voters() {
    let is_split = |&(count, seed): &(u8, u64)| {
        let voter = |_| config().locks(Locks::cluster_size(count));
        let mut sim = start(seed, true, (0..count).map(voter));
        let leader = sim.leader().unwrap();
        let (term, clients) = (sim.replica(leader).term(), others(&sim, leader));
        sim.crash(leader);
        // All seats get their hints at the same time.
        for &client in &clients {
            sim.request_lock(client, LockRequest::new("next").wait(secs(9)))
                .unwrap();
        }
        sim.run_for(secs(1));
        sim.replica(sim.leader().unwrap()).term() > term + 1
    };
    let runs = [5, 7]
        .into_iter()
        .flat_map(|count| SEEDS.map(move |seed| (count, seed)));
    assert_eq!(runs.filter(is_split).collect::<Vec<_>>(), []);
}

#[test]
fn coordinator_stays_when_all_seats_get_forged_hints() {
    for (seed, delay) in SEEDS.zip([ms(0), ms(5), ms(40), ms(100)].into_iter().cycle()) {
        let mut sim = start(seed, false, (0..3).map(named));
        add_delay(&mut sim, delay);
        let leader = sim.leader().unwrap();
        let (term, addr) = (sim.replica(leader).term(), sim.addr(leader));
        for _ in 0..1_000 {
            for node in others(&sim, leader) {
                sim.fail_send(node, addr, TransmitError::Undelivered);
            }
            sim.run_for(ms(3));
        }
        assert_eq!(
            (sim.leader(), sim.replica(leader).term()),
            (Ok(leader), term),
            "seed {seed}"
        );
    }
}

#[test]
fn silent_coordinator_stays_when_only_one_seat_gets_a_hint() {
    for seed in SEEDS {
        let mut sim = start(seed, false, (0..3).map(named));
        let leader = sim.leader().unwrap();
        let (term, addr, node) = (
            sim.replica(leader).term(),
            sim.addr(leader),
            others(&sim, leader)[0],
        );
        sim.cut(node, leader);
        sim.fail_send(node, addr, TransmitError::Undelivered);
        sim.run_for(secs(2));
        assert_eq!(
            (sim.leader(), sim.replica(leader).term()),
            (Ok(leader), term),
            "seed {seed}"
        );
    }
}
