//! Bounds for throughput on bad paths, and for the work of a cluster on good ones.

use super::outage::witness_calls;
use super::{ALL, AT_ONCE, Cluster, LASTING, REPEATED};
use crate::fault::{Delay, FaultKind};
use crate::random::Random;
use crate::sim::Sim;
use crate::workload::Users;
use quorate_core::Duration;

/// Makes all paths slow and narrow, and then fast again. After each change, messages and locks must use a fair part of
/// the path.
pub(super) fn change_path(sim: &mut Sim<Users>, cluster: &Cluster, random: &mut Random) {
    let (delay, kbit) = (random.scaled_millis(1, 10), random.scale(5_000, 50_000) as u32);
    sim.inject(
        FaultKind::Delay {
            from: ALL,
            to: ALL,
            delay: Delay::Constant(delay),
        },
        LASTING,
    );
    sim.inject(
        FaultKind::Limit {
            from: ALL,
            to: ALL,
            kbit,
            queue: 4 * delay,
        },
        LASTING,
    );
    let sending = Duration::from_micros(message_size(cluster) as u64 * 8_000 / u64::from(kbit));
    transfer(
        sim,
        cluster,
        Some(kbit),
        3 * sending + 40 * delay,
        &format!("a path with {delay:?} and {kbit} kbit/s"),
    );
    sim.heal();
    transfer(sim, cluster, None, AT_ONCE, "a path that is fast again");
}

/// Loses a few datagrams on all paths. Each loss may cost some round trips, but no timeout of a fixed length.
pub(super) fn lose_datagrams(sim: &mut Sim<Users>, cluster: &Cluster, random: &mut Random) {
    transfer(sim, cluster, None, AT_ONCE, "a fast path");
    let permille = random.between(10, 50) as u16;
    sim.inject(
        FaultKind::Loss {
            from: ALL,
            to: ALL,
            permille,
        },
        LASTING,
    );
    transfer(
        sim,
        cluster,
        None,
        2 * AT_ONCE,
        &format!("a path that loses {permille} of 1000 datagrams"),
    );
    sim.heal();
    repair_log(sim, cluster);
}

/// Takes locks while a tenth of all datagrams is lost. Mostly, the locks are granted and all seats have their entries
/// before a timeout of a fixed length could have helped.
fn repair_log(sim: &mut Sim<Users>, cluster: &Cluster) {
    const ATTEMPTS: usize = 20;
    let (from, to, permille, bound) = (ALL, ALL, 100, 3 * AT_ONCE);
    sim.inject(FaultKind::Loss { from, to, permille }, LASTING);
    let is_done = |sim: &Sim<Users>| {
        let last = sim.node_of(cluster.leader).replica().last();
        let mut replicas = sim.apps().map(|(index, _)| sim.node_of(index).replica());
        sim.app(cluster.follower).probe.open_since().is_none()
            && replicas.all(|replica| !replica.is_seated() || replica.last() == last)
    };
    let mut late = 0;
    for _ in 0..ATTEMPTS {
        sim.with_app(cluster.follower, |users, cx| users.probe.attempt(cx, 8));
        late += usize::from(!sim.run_until(bound, is_done));
        sim.run_until(REPEATED, is_done);
    }
    sim.expect(check!(
        LossCostsRoundTrips,
        late <= ATTEMPTS / 4,
        "{late} of {ATTEMPTS} attempts take more than {bound:?} on a path that loses {permille} of 1000 datagrams"
    ));
}

/// Counts the calls to the witness during `act`. Only the leader and a standby make any, at their routine intervals.
fn count_witness_calls(sim: &mut Sim<Users>, cluster: &Cluster, act: impl FnOnce(&mut Sim<Users>)) {
    let before: Vec<_> = sim
        .apps()
        .map(|(index, _)| (index, witness_calls(sim, index)))
        .collect();
    let began = sim.now();
    act(sim);
    for (index, before) in before {
        let (config, calls) = (
            &sim.world().process(index).config,
            witness_calls(sim, index) - before,
        );
        let is_standby = cluster.voters.len() == 2 && index == cluster.follower;
        let interval = match config.max_ttl / 10 {
            _ if config.locks.witness_url().is_none() => return,
            interval if index == cluster.leader => interval,
            interval if is_standby => interval.min(Duration::from_secs(2)),
            _ => Duration::MAX,
        };
        let routine = (sim.now() - began).div_duration_f64(interval);
        sim.expect(check!(
            WitnessLoadIsLow,
            (calls as f64 - routine).abs() <= 1.0 + routine / 10.0,
            "{index} makes {calls} calls to the witness in a quiet cluster, and not {routine:.0}"
        ));
    }
}

fn message_size(cluster: &Cluster) -> usize {
    cluster.config.max_message_size.min(200_000)
}

/// Sends a large message, and takes many locks. Each must take at most `bound` in the best of five attempts, because
/// the first attempt has to measure the path, and any attempt can have bad luck.
fn transfer(sim: &mut Sim<Users>, cluster: &Cluster, kbit: Option<u32>, bound: Duration, path: &str) {
    let (leader, follower, size) = (cluster.leader, cluster.follower, message_size(cluster));
    // Small limits are meant to drop frames.
    let locks = (cluster.config.max_locks as usize / 8).min(100);
    let peer = sim.id(follower);
    let check = |sim: &mut Sim<Users>,
                 what: String,
                 begin: &dyn Fn(&mut Sim<Users>),
                 is_done: &dyn Fn(&Sim<Users>) -> bool| {
        let is_fast = (0..5).any(|_| {
            let began = sim.now();
            begin(sim);
            sim.run_until(bound + 4 * REPEATED, is_done) && sim.now() - began <= bound
        });
        sim.expect(check!(
            ThroughputFitsPath,
            is_fast,
            "{what} take more than {bound:?} on {path}"
        ));
    };
    check(
        sim,
        format!("{size} bytes"),
        &|sim| sim.with_app(leader, |users, cx| users.start_trial(cx, peer, size)),
        &|sim| sim.app(leader).trials() == (0, None),
    );
    // Lock calls have no congestion control, so their burst needs a queue.
    if let Some(kbit) = kbit {
        sim.inject(
            FaultKind::Limit {
                from: ALL,
                to: ALL,
                kbit,
                queue: 2 * AT_ONCE,
            },
            LASTING,
        );
    }
    check(
        sim,
        format!("{locks} locks"),
        &|sim| sim.with_app(follower, |users, cx| users.probe.attempt(cx, locks)),
        &|sim| sim.app(follower).probe.open_since().is_none(),
    );
    let error = sim.app(follower).probe.error();
    sim.expect(check!(
        OperationsWorkInCalm,
        error.is_none(),
        "a request fails on {path}: {error:?}"
    ));
}

/// Counts the datagrams and wake-ups of an idle cluster, and those of single locks. Nothing is lost, so nothing may be
/// repeated or relayed.
pub(super) fn count_work(sim: &mut Sim<Users>, cluster: &Cluster) {
    const SECONDS: u32 = 2;
    const ATTEMPTS: u64 = 40;
    // If an earlier call had no reply, the next ones also use a relay for 3 s, and their replies for 2 s more.
    count_witness_calls(sim, cluster, |sim| {
        for _ in 0..8 {
            sim.with_app(cluster.follower, |users, cx| users.probe.attempt(cx, 1));
            sim.run_for(Duration::from_secs(1));
        }
    });
    let tuning = &cluster.config.tuning;
    let has_log = |&(index, _): &(_, _)| sim.node_of(index).replica().group().is_some();
    let (members, followers) = (
        sim.apps().count() as u64,
        sim.apps().filter(has_log).count() as u64 - 1,
    );
    let times =
        |interval: Duration| (Duration::from_secs(SECONDS.into()).as_nanos() / interval.as_nanos()) as u64;
    // Each member sends heartbeats to the others and repeats its watches. The leader's rounds are answered.
    // A voter that has failed gets announcements in place of heartbeats, until its session expires.
    let sessions = |(index, _)| {
        sim.node_of(index)
            .status(sim.world().clock(sim.world().process(index).host))
            .sessions as u64
    };
    let peers: u64 = sim
        .apps()
        .map(sessions)
        .map(|sessions| sessions.max(members - 1))
        .sum();
    let heartbeats = peers * times(tuning.heartbeat_interval);
    let idle =
        heartbeats + 2 * followers * times(tuning.consensus_heartbeat) + 4 * members * u64::from(SECONDS);
    let work = |sim: &Sim<Users>| {
        let each = sim
            .apps()
            .map(|(index, _)| (sim.node_of(index).stats().datagrams_sent, sim.wakes(index)));
        each.fold((0, 0), |sum, own| (sum.0 + own.0, sum.1 + own.1))
    };
    let mut check = |what: &str, (datagrams, wakes): (u64, u64), act: &dyn Fn(&mut Sim<Users>)| {
        let before = work(sim);
        act(sim);
        let used = (work(sim).0 - before.0, work(sim).1 - before.1);
        sim.expect(check!(
            CalmWorkIsBounded,
            used.0 <= datagrams && used.1 <= wakes,
            "{what} need {used:?} datagrams and wake-ups; the bounds are {datagrams} and {wakes}"
        ));
    };
    // The leader and a standby also wake up, up to three times for each call to the witness.
    let calls = cluster
        .config
        .locks
        .witness_url()
        .map_or(0, |_| 6 * times(cluster.config.max_ttl / 10));
    // With two seats, the rounds never slow down, and each has only one recipient. Heartbeats can have answers.
    let (datagrams, wakes) = match followers {
        1 => (idle + heartbeats, idle * 3 / 4),
        _ => (idle * 5 / 4, idle / 2),
    };
    check("two idle seconds", (datagrams, wakes + calls), &|sim| {
        sim.run_for(Duration::from_secs(SECONDS.into()))
    });
    // An attempt has three calls. Each has a reply, and an entry that all followers acknowledge.
    let busy = ATTEMPTS * 3 * (2 + 2 * followers);
    check(
        "40 pairs of locks",
        (busy * 11 / 10 + idle / 8, ATTEMPTS * 7 + idle / 8),
        &|sim| {
            for _ in 0..ATTEMPTS {
                sim.with_app(cluster.follower, |users, cx| users.probe.attempt(cx, 1));
                sim.run_for(Duration::from_millis(5));
            }
        },
    );
}
