//! Draws combinations of faults that are rare by chance and difficult for a group.

use super::draws::draw_side;
use super::excludes;
use crate::fault::{Delay, Fault, FaultKind, Host, HostSet, MAX_DRIFT};
use crate::random::Random;
use crate::schedule::Schedule;
use quorate_core::Duration;

/// In one run in `CRASHES_ONE_IN`, several hosts crash together.
const CRASHES_ONE_IN: u64 = 8;
/// In one run in `MAX_DRIFT_ONE_IN`, all clocks have the maximum allowed drift.
const MAX_DRIFT_ONE_IN: u64 = 6;
/// In one run in `QUORUM_LOSS_ONE_IN`, two events in a row can cost a group its quorum.
const QUORUM_LOSS_ONE_IN: u64 = 12;
/// In one run in `RESTARTS_ONE_IN` of those with fixed seats, most voters restart together.
const RESTARTS_ONE_IN: u64 = 3;
/// Time after the start in which a group bootstraps, in milliseconds.
const BOOTSTRAP_TIME: u64 = 4_000;

/// Draws the combined faults of a run:
///
/// - clocks with the maximum allowed drift, some fast and some slow, which is the critical case for leases;
/// - the faults of [`draw_quorum_losses`] and [`draw_restarts`];
/// - hosts that crash together and restart soon, sometimes during a bootstrap: one voter, a quorum, one fewer, or all.
///   In addition, datagrams are delayed or held back, or the cluster is split.
pub(super) fn draw(run: &Schedule) -> Vec<Fault> {
    let mut random = Random::new(run.seed, "mood", 0);
    let mut faults: Vec<Fault> = Vec::new();
    let mut drift_random = Random::new(run.seed, "edges", 0);
    if drift_random.one_in(MAX_DRIFT_ONE_IN) {
        faults.extend((0..run.hosts).map(Host).map(|host| {
            Fault::new(
                Duration::ZERO,
                run.chaos,
                FaultKind::Drift {
                    host,
                    ppm: if drift_random.one_in(2) {
                        MAX_DRIFT
                    } else {
                        -MAX_DRIFT
                    },
                },
            )
        }));
    }
    for fault in [draw_quorum_losses(run), draw_restarts(run)].concat() {
        if fault.end() <= run.chaos && faults.iter().all(|other| !excludes(&fault, other)) {
            faults.push(fault);
        }
    }
    if !random.one_in(CRASHES_ONE_IN) {
        return faults;
    }
    let end = run.chaos.as_millis() as u64;
    for _ in 0..random.between(1, 3) {
        let early = random.one_in(3);
        let moment = random.between(0, if early { BOOTSTRAP_TIME.min(end) } else { end });
        let hosts = shuffled(&mut random, run.hosts - run.observers);
        let quorum = hosts.len() / 2 + 1;
        let count = random.choose(&[1, quorum - 1, quorum, hosts.len()]);
        let mut add = |at: u64, duration: Duration, kind: FaultKind| {
            let at = Duration::from_millis(at);
            let fault = Fault::new(at, duration, kind);
            if fault.end() <= run.chaos && faults.iter().all(|other| !excludes(&fault, other)) {
                faults.push(fault);
            }
        };
        for &host in hosts.iter().take(count) {
            let at = moment + random.between(0, 400);
            let duration = random.scaled_millis(20, 4_000);
            add(at, duration, FaultKind::Crash { host: Host(host) });
        }
        let before = moment.saturating_sub(random.between(0, 2_000));
        let duration = random.scaled_millis(2_000, 20_000);
        let (one, all) = (HostSet::of([random.choose(&hosts)]), HostSet::ALL);
        match random.below(5) {
            0 => add(before, duration, FaultKind::Clog { from: one, to: all }),
            1 => add(before, duration, FaultKind::Clog { from: all, to: one }),
            2 | 3 => {
                let delay = Delay::Constant(random.scaled_millis(20, 1_000));
                add(
                    before,
                    duration,
                    FaultKind::Delay {
                        from: all,
                        to: all,
                        delay,
                    },
                );
            }
            _ if run.hosts >= 2 => {
                let left = draw_side(&mut random, run);
                add(before, duration, FaultKind::Split { left });
            }
            _ => {}
        }
    }
    faults
}

/// Draws two events that together can cost a group its quorum: a graceful stop soon after crashes, several graceful
/// stops in a row, or the crash of a voter that some others could not reach for a while.
fn draw_quorum_losses(run: &Schedule) -> Vec<Fault> {
    let mut random = Random::new(run.seed, "sequels", 0);
    let voters = run.hosts - run.observers;
    if voters < 3 || !random.one_in(QUORUM_LOSS_ONE_IN) {
        return Vec::new();
    }
    let order = shuffled(&mut random, voters);
    let redundant = (voters - 1) / 2;
    let at = random.millis(0, run.chaos.as_millis() as u64);
    let fault = |at, duration, kind| Fault::new(at, duration, kind);
    // A leaving process needs time to wait for its replacement.
    let stop = |random: &mut Random, at, host| {
        let duration = random.millis(1_000, 15_000);
        fault(at, duration, FaultKind::Leave { host: Host(host) })
    };
    let mut faults = Vec::new();
    match random.below(3) {
        0 => {
            for &host in &order[..redundant] {
                let downtime = random.scaled_millis(20, 8_000);
                faults.push(fault(at, downtime, FaultKind::Crash { host: Host(host) }));
            }
            let later = at + random.millis(0, 10_000);
            faults.push(stop(&mut random, later, order[redundant]));
        }
        1 => {
            let mut next = at;
            for host in order {
                let one = stop(&mut random, next, host);
                next = one.end();
                faults.push(one);
            }
        }
        _ => {
            let cut = random.millis(1_000, 20_000);
            let (one, others) = (
                HostSet::of([order[0]]),
                HostSet::of(order[1..=redundant].iter().copied()),
            );
            for (from, to) in [(one, others), (others, one)] {
                faults.push(fault(at, cut, FaultKind::OneWay { from, to }));
            }
            let downtime = random.scaled_millis(20, 20_000);
            let kind = FaultKind::Crash { host: Host(order[0]) };
            faults.push(fault(at + cut + random.millis(0, 2_000), downtime, kind));
        }
    }
    faults
}

/// Draws restarts that end a group: all voters crash together, or all but one, and return at once. Only the grace then
/// keeps the leases of the old group exclusive, if the seats are fixed.
fn draw_restarts(run: &Schedule) -> Vec<Fault> {
    let mut random = Random::new(run.seed, "restarts", 0);
    if run.cluster_size == 0 || !random.one_in(RESTARTS_ONE_IN) {
        return Vec::new();
    }
    let mut faults = Vec::new();
    for _ in 0..random.between(1, 3) {
        let at = random.millis(0, run.chaos.as_millis() as u64);
        let survivors = random.choose(&[0, 1, 1]);
        for host in shuffled(&mut random, run.hosts - run.observers)
            .into_iter()
            .skip(survivors)
        {
            let duration = random.scaled_millis(20, 1_000);
            let kind = FaultKind::Crash { host: Host(host) };
            faults.push(Fault::new(at, duration, kind));
        }
    }
    faults
}

/// Draws a split from the start, in which each side may bootstrap its own group. Some hosts crash after the two sides
/// meet.
pub(super) fn draw_initial_split(run: &Schedule) -> Vec<Fault> {
    let mut random = Random::new(run.seed, "apart", 0);
    if run.hosts < 2 || random.one_in(4) {
        return Vec::new();
    }
    let left = draw_side(&mut random, run);
    let restarts = run.max_ttl >= Duration::from_secs(30);
    let duration = random.scaled_millis(3_000, 30_000) + Duration::from_secs(if restarts { 40 } else { 0 });
    let duration = duration.min(run.chaos);
    let mut faults = vec![Fault::new(Duration::ZERO, duration, FaultKind::Split { left })];
    if restarts {
        // The group of one side has long granted locks, and that of the other side is still in its grace.
        let at = duration.saturating_sub(random.millis(1_000, 5_000));
        let duration = Duration::from_millis(20);
        faults.extend(
            left.hosts(run.hosts)
                .map(|host| Fault::new(at, duration, FaultKind::Crash { host })),
        );
    }
    let crashes = random.below(3) as usize;
    for host in shuffled(&mut random, run.hosts).into_iter().take(crashes) {
        let at = duration + random.millis(300, 8_000);
        let duration = random.scaled_millis(20, 4_000);
        let kind = FaultKind::Crash { host: Host(host) };
        faults.push(Fault::new(at, duration, kind));
    }
    faults.retain(|fault| fault.end() <= run.chaos);
    faults
}

fn shuffled(random: &mut Random, count: usize) -> Vec<usize> {
    let mut order: Vec<usize> = (0..count).collect();
    for i in (1..order.len()).rev() {
        order.swap(i, random.below(i as u64 + 1) as usize);
    }
    order
}
