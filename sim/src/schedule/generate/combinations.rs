//! Draws combinations of faults that are hard on a group but would rarely occur by chance.

use super::add_unless_excluded;
use super::draws::{draw_side, draw_zone, shuffled};
use crate::fault::{Delay, Fault, FaultKind, Host, HostSet, MAX_DRIFT, WitnessFault};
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
/// In one run in `ZONE_SPLITS_ONE_IN` of those with zones, a zone is cut off from the others.
const ZONE_SPLITS_ONE_IN: u64 = 3;
/// In one run in `FAILOVERS_ONE_IN` of those with a witness, the witness fails over during a partition.
const FAILOVERS_ONE_IN: u64 = 3;
/// Time after the start in which a group bootstraps, in milliseconds.
const BOOTSTRAP_TIME: u64 = 4_000;

/// Draws the combined faults of a run:
///
/// - clocks with the maximum allowed drift, some fast and some slow, which is the critical case for leases;
/// - the faults of [`draw_quorum_losses`], [`draw_restarts`], [`draw_zone_splits`] and [`draw_failovers`];
/// - hosts that crash together and restart soon, sometimes during a bootstrap: one voter, a quorum, one
///   fewer, or all. In addition, datagrams are delayed or held back, or the cluster is split.
pub(super) fn draw(run: &Schedule) -> Vec<Fault> {
    let mut faults = draw_max_drifts(run);
    for fault in [
        draw_quorum_losses(run),
        draw_restarts(run),
        draw_crashes(run),
        draw_zone_splits(run),
        draw_failovers(run),
    ]
    .concat()
    {
        if fault.end() <= run.chaos {
            add_unless_excluded(&mut faults, fault);
        }
    }
    faults
}

/// Draws the maximum allowed drift for every clock, each in a random direction.
fn draw_max_drifts(run: &Schedule) -> Vec<Fault> {
    let mut random = Random::new(run.seed, "edges", 0);
    if !random.one_in(MAX_DRIFT_ONE_IN) {
        return Vec::new();
    }

    let mut faults = Vec::new();
    for host in (0..run.hosts).map(Host) {
        let ppm = if random.one_in(2) { MAX_DRIFT } else { -MAX_DRIFT };
        faults.push(Fault::new(
            Duration::ZERO,
            run.chaos,
            FaultKind::Drift { host, ppm },
        ));
    }
    faults
}

/// Draws voters that crash together, while the network is also in trouble.
fn draw_crashes(run: &Schedule) -> Vec<Fault> {
    let mut random = Random::new(run.seed, "mood", 0);
    if !random.one_in(CRASHES_ONE_IN) {
        return Vec::new();
    }

    let end = run.chaos.as_millis() as u64;
    let mut faults = Vec::new();
    for _ in 0..random.between(1, 3) {
        let during_bootstrap = random.one_in(3);
        let latest = if during_bootstrap {
            BOOTSTRAP_TIME.min(end)
        } else {
            end
        };
        let moment = random.millis(0, latest);

        let hosts = shuffled(&mut random, run.hosts - run.observers);
        let quorum = hosts.len() / 2 + 1;
        let count = random.choose(&[1, quorum - 1, quorum, hosts.len()]);
        for &host in hosts.iter().take(count) {
            let at = moment + random.millis(0, 400);
            let duration = random.scaled_millis(20, 4_000);
            faults.push(Fault::new(at, duration, FaultKind::Crash { host: Host(host) }));
        }

        // The network fault begins shortly before the crashes.
        let at = moment.saturating_sub(random.millis(0, 2_000));
        let duration = random.scaled_millis(2_000, 20_000);
        let one = HostSet::of([random.choose(&hosts)]);
        let all = HostSet::ALL;
        let kind = match random.below(5) {
            0 => FaultKind::Clog { from: one, to: all },
            1 => FaultKind::Clog { from: all, to: one },
            2 | 3 => FaultKind::Delay {
                from: all,
                to: all,
                delay: Delay::Constant(random.scaled_millis(20, 1_000)),
            },
            _ if run.hosts >= 2 => FaultKind::Split {
                left: draw_side(&mut random, run),
            },
            _ => continue,
        };
        faults.push(Fault::new(at, duration, kind));
    }
    faults
}

/// Draws two events that together can cost a group its quorum: a graceful stop soon after crashes, several
/// graceful stops in a row, or the crash of a voter that some others could not reach for a while.
fn draw_quorum_losses(run: &Schedule) -> Vec<Fault> {
    let mut random = Random::new(run.seed, "sequels", 0);
    let voters = run.hosts - run.observers;
    if voters < 3 || !random.one_in(QUORUM_LOSS_ONE_IN) {
        return Vec::new();
    }

    let order = shuffled(&mut random, voters);
    let redundant = (voters - 1) / 2;
    let at = random.millis(0, run.chaos.as_millis() as u64);
    // A leaving process needs time to wait for its replacement.
    let stop = |random: &mut Random, at, host| {
        let duration = random.millis(1_000, 15_000);
        Fault::new(at, duration, FaultKind::Leave { host: Host(host) })
    };

    let mut faults = Vec::new();
    match random.below(3) {
        // As many voters crash as the group can spare, and then one more stops.
        0 => {
            for &host in &order[..redundant] {
                let downtime = random.scaled_millis(20, 8_000);
                faults.push(Fault::new(at, downtime, FaultKind::Crash { host: Host(host) }));
            }
            let later = at + random.millis(0, 10_000);
            faults.push(stop(&mut random, later, order[redundant]));
        }
        // All voters stop, one after another.
        1 => {
            let mut next = at;
            for host in order {
                let one = stop(&mut random, next, host);
                next = one.end();
                faults.push(one);
            }
        }
        // One voter is partitioned from a minority, and then crashes.
        _ => {
            let cut = random.millis(1_000, 20_000);
            let one = HostSet::of([order[0]]);
            let others = HostSet::of(order[1..=redundant].iter().copied());
            for (from, to) in [(one, others), (others, one)] {
                faults.push(Fault::new(at, cut, FaultKind::OneWay { from, to }));
            }

            let downtime = random.scaled_millis(20, 20_000);
            let kind = FaultKind::Crash { host: Host(order[0]) };
            let crash_at = at + cut + random.millis(0, 2_000);
            faults.push(Fault::new(crash_at, downtime, kind));
        }
    }
    faults
}

/// Draws restarts that end a group: all voters, or all but one, crash together and return at once. With fixed
/// seats, only the grace period then keeps the old group's leases exclusive.
fn draw_restarts(run: &Schedule) -> Vec<Fault> {
    let mut random = Random::new(run.seed, "restarts", 0);
    if run.cluster_size == 0 || !random.one_in(RESTARTS_ONE_IN) {
        return Vec::new();
    }

    let mut faults = Vec::new();
    for _ in 0..random.between(1, 3) {
        let at = random.millis(0, run.chaos.as_millis() as u64);
        let survivors = random.choose(&[0, 1, 1]);
        let order = shuffled(&mut random, run.hosts - run.observers);
        for host in order.into_iter().skip(survivors) {
            let duration = random.scaled_millis(20, 1_000);
            let kind = FaultKind::Crash { host: Host(host) };
            faults.push(Fault::new(at, duration, kind));
        }
    }
    faults
}

/// Draws splits that cut off one zone, up to three times in a row. A zone that returns gets its seats back,
/// so the next split can strike in the middle of a swap.
fn draw_zone_splits(run: &Schedule) -> Vec<Fault> {
    let mut random = Random::new(run.seed, "zone splits", 0);
    if run.zones == 0 || !random.one_in(ZONE_SPLITS_ONE_IN) {
        return Vec::new();
    }

    let left = run.hosts_in(draw_zone(&mut random, run));
    let mut at = random.millis(0, run.chaos.as_millis() as u64);
    let mut faults = Vec::new();
    for _ in 0..random.between(1, 3) {
        let duration = random.scaled_millis(500, 20_000);
        faults.push(Fault::new(at, duration, FaultKind::Split { left }));
        at += duration + random.scaled_millis(500, 10_000);
    }
    faults
}

/// Draws failovers of the witness that hide one side of a partition from the other.
///
/// One side is cut off from the other side and from the witness, along with the witness's replica. Meanwhile
/// the other side can remove a standby's name, promote itself or take over. The failover undoes that.
fn draw_failovers(run: &Schedule) -> Vec<Fault> {
    let mut random = Random::new(run.seed, "failovers", 0);
    if !run.witness || run.hosts < 2 || !random.one_in(FAILOVERS_ONE_IN) {
        return Vec::new();
    }

    let max_ttl = run.max_ttl.as_millis() as u64;
    let mut faults = Vec::new();
    for _ in 0..random.between(1, 3) {
        // A takeover needs more than `max_ttl`.
        let lag = if random.one_in(2) {
            random.scaled_millis(500, 6_000)
        } else {
            run.max_ttl + random.millis(3_000, 10_000)
        };
        let outage = random.scaled_millis(20, max_ttl);
        let aftermath = random.millis(2_000, max_ttl + 5_000);
        let at = random.millis(
            0,
            run.chaos.saturating_sub(lag + outage + aftermath).as_millis() as u64,
        );

        let left = draw_side(&mut random, run);
        let how = random.choose(&[WitnessFault::Error, WitnessFault::Silent]);
        let witness_fails = |hosts| FaultKind::Witness { hosts, how };
        faults.extend([
            Fault::new(at, lag + outage + aftermath, FaultKind::Split { left }),
            Fault::new(at, lag, witness_fails(left)),
            Fault::new(at + lag, outage, witness_fails(HostSet::ALL)),
            Fault::new(at, lag + outage, FaultKind::WitnessFailover),
        ]);
    }
    faults
}

/// Draws a split from the start, in which each side may bootstrap its own group. Some hosts crash after the
/// two sides meet.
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
        // When the sides meet, one group has long been granting locks, and the other is still in its grace
        // period.
        let at = duration.saturating_sub(random.millis(1_000, 5_000));
        let duration = Duration::from_millis(20);
        for host in left.hosts(run.hosts) {
            faults.push(Fault::new(at, duration, FaultKind::Crash { host }));
        }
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
