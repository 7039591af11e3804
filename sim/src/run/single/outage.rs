//! Single faults that have to stop locks. The members must report the cause, and locks must return in time.

use super::{ALL, AT_ONCE, Cluster, LASTING, REPEATED, STEP, highest_term};
use crate::fault::{FaultKind, HostSet, WitnessFault};
use crate::random::Random;
use crate::recovery::{CHECK_INTERVAL, lock_bound};
use crate::sim::Sim;
use crate::workload::Users;
use crate::world::NodeIndex;
use quorate_core::{BootstrapRefusal, ConsensusProblem, ConsensusStatus, Duration, Instant, Role};
use std::collections::BTreeMap;

/// Time for which a process stays in quarantine after its last handshake, as in `docs/design/wire.md`.
const QUARANTINE: Duration = Duration::from_secs(30);

pub(super) fn status(sim: &Sim<Users>, index: NodeIndex) -> ConsensusStatus {
    let now = sim.world().clock(sim.world().process(index).host);
    sim.node_of(index).status(now).consensus
}

pub(super) fn witness_calls(sim: &Sim<Users>, index: NodeIndex) -> u64 {
    let stats = sim.node_of(index).stats();
    stats.witness_reads + stats.witness_writes
}

fn members(sim: &Sim<Users>) -> Vec<NodeIndex> {
    sim.apps().map(|(index, _)| index).collect()
}

/// Cuts one voter off from all members, or from the leader. Only that voter has a problem, and it names the cause.
pub(super) fn isolate(sim: &mut Sim<Users>, cluster: &Cluster, random: &mut Random) {
    let (config, is_total) = (&cluster.config, !random.one_in(3));
    let victim = match is_total && random.one_in(2) {
        true => cluster.leader,
        false => cluster.follower,
    };
    let [from, to] = [cluster.leader, victim].map(|index| HostSet::of([sim.world().process(index).host.0]));
    let fault = match is_total {
        true => FaultKind::Split { left: to },
        false => FaultKind::OneWay { from, to },
    };
    sim.inject(fault, LASTING);
    sim.with_app(victim, |users, cx| users.probe.attempt(cx, 1));
    sim.run_for(2 * config.tuning.heartbeat_timeout + 4 * config.tuning.election_timeout + 4 * REPEATED);

    let own = status(sim, victim);
    let names_cause = match own.problem {
        Some(ConsensusProblem::CoordinatorNotHeard { .. }) => !is_total,
        Some(ConsensusProblem::CoordinatorUnreachable { .. }) => is_total,
        Some(ConsensusProblem::NoQuorum { answering, needed }) => {
            is_total && (answering, needed) == (1, config.locks.quorum_size())
        }
        // A stranger that has ended with the chaos can still be in quarantine, which prevents a takeover.
        Some(ConsensusProblem::Refused(BootstrapRefusal::OtherSettings { id })) => {
            let process = sim.world().find(id).map(|index| sim.world().process(index));
            let ended = process.filter(|it| !it.member).and_then(|it| it.ended);
            is_total && ended.is_some_and(|at| sim.now() <= at + QUARANTINE)
        }
        // A relay can serve the voter well enough that it has no problem.
        None => !is_total,
        _ => false,
    };
    let unanswered = if is_total { 2 } else { 0 };
    sim.expect(check!(
        ProblemNamesCause,
        names_cause && own.locks.own_unanswered == unanswered,
        "with the only fault {fault:?}, {victim} reports {own:?}"
    ));
    for index in members(sim).into_iter().filter(|&index| index != victim) {
        let problem = status(sim, index).problem;
        sim.expect(check!(
            ServedMemberHasNoProblem,
            problem.is_none(),
            "with the only fault {fault:?}, {index} reports {problem:?}"
        ));
    }
    sim.with_app(victim, |users, cx| users.probe.stop(cx));
}

/// Lets the witness fail for all members, until all locks are lost. `docs/guide/witnesses.md` has these promises.
pub(super) fn lose_witness(sim: &mut Sim<Users>, cluster: &Cluster, random: &mut Random) {
    let (max_ttl, members) = (cluster.config.max_ttl, members(sim));
    if members
        .iter()
        .any(|&index| sim.world().process(index).config.max_ttl != max_ttl)
    {
        return;
    }
    let holder = cluster.follower;
    sim.with_app(holder, |users, cx| users.probe.start(cx));
    sim.run_for(AT_ONCE);
    let how = random.choose(&[
        WitnessFault::Error,
        WitnessFault::ReadOnly,
        WitnessFault::Silent,
        WitnessFault::SilentWrites,
    ]);
    let calls_before: Vec<_> = members.iter().map(|&index| witness_calls(sim, index)).collect();
    sim.inject(FaultKind::Witness { hosts: ALL, how }, LASTING);
    let (began, term) = (sim.now(), highest_term(sim));
    let lost_in = |sim: &Sim<Users>, index| match status(sim, index).problem {
        Some(ConsensusProblem::WitnessFails { locks_lost_in, .. }) => locks_lost_in,
        _ => None,
    };

    sim.run_for(max_ttl / 2);
    let (left, has_handed_over) = (lost_in(sim, holder), highest_term(sim) > term);
    let forecast = left.map(|left| sim.now() + left);
    sim.run_until(max_ttl, |sim| sim.app(holder).probe.loss().is_some());
    let (lost_at, lasted) = (sim.now(), sim.now() - began);
    sim.expect(check!(
        LocksOutlastWitness,
        lasted >= max_ttl * 3 / 4,
        "{holder} loses its lock {lasted:?} after the witness has begun to fail with {how:?}"
    ));
    // A silent witness is noticed only after 600 ms. A successor lacks the mandate if its request for a vote was
    // overtaken. It then grants nothing, and the members report that in place of a forecast.
    let is_true = |at: Instant| (at - lost_at).max(lost_at - at) <= max_ttl / 10;
    sim.expect(check!(
        ForecastIsTrue.unless(max_ttl < 2 * REPEATED),
        forecast.is_some_and(is_true) || (has_handed_over && left == Some(Duration::ZERO)),
        "{holder} expects to lose its lock at {forecast:?}, and loses it at {lost_at:?}, with {how:?}"
    ));

    let timeout = (max_ttl / 3).max(Duration::from_secs(1));
    sim.run_for(timeout + 2 * REPEATED);
    let pause = (max_ttl / 10).min(Duration::from_secs(1));
    // After each pause, a member may read and write. Its first attempts follow each other faster.
    let most = 16 + 2 * (sim.now() - began).div_duration_f64(pause) as u64;
    for (&index, before) in members.iter().zip(calls_before) {
        let calls = witness_calls(sim, index) - before;
        sim.expect(check!(
            WitnessLoadIsLow,
            calls <= most,
            "{index} makes {calls} calls to a witness that fails with {how:?}; the bound is {most}"
        ));
        sim.expect(check!(
            ProblemNamesCause,
            lost_in(sim, index) == Some(Duration::ZERO),
            "while the witness fails with {how:?}, {index} reports {:?}",
            status(sim, index).problem
        ));
    }

    sim.heal();
    sim.with_app(holder, |users, cx| {
        users.probe.stop(cx);
        users.probe.attempt(cx, 1);
    });
    let bound = timeout + pause + REPEATED;
    let is_served = sim.run_until(bound, |sim| sim.app(holder).probe.open_since().is_none());
    sim.expect(check!(
        LocksReturnWithWitness,
        is_served,
        "{holder} has no lock {bound:?} after the end of {how:?}"
    ));
}

/// Restarts all voters, or all but one. That one stays away, or goes on with the log of a group that has ended.
pub(super) fn restart(sim: &mut Sim<Users>, cluster: &Cluster, random: &mut Random) {
    let (config, tuning) = (&cluster.config, &cluster.config.tuning);
    let has_witness = config.locks.witness_url().is_some();
    let exception = sim.world().process(cluster.follower).host;
    let is_planned = random.one_in(if has_witness { 2 } else { 4 });
    let has_exception = !has_witness && !is_planned;
    let is_missing = has_exception && cluster.voters.len() > config.locks.quorum_size() && random.one_in(2);
    // A survivor that still has a stranger of the chaos in quarantine takes no part in a bootstrap.
    let own = sim.node_of(cluster.follower).status(sim.world().clock(exception));
    let survives = has_exception && !is_missing && own.quarantined.is_empty() && random.one_in(2);
    let mut bound = cluster.discovery + tuning.bootstrap_delay + REPEATED;
    if is_missing || survives {
        bound += 4 * tuning.election_timeout + tuning.bootstrap_wait;
    }
    if survives {
        // The survivor first has to find that its leader is gone.
        bound += 2 * tuning.heartbeat_timeout;
    }
    // The last leader releases the record of a witness. After a crash, the wait for its leases precedes the new group.
    let max_ttl = sim.world().processes().map(|(_, it)| it.config.max_ttl).max();
    let mut grace = AT_ONCE + max_ttl.unwrap_or_default() * 102 / 100;
    if has_witness {
        bound += if is_planned { Duration::ZERO } else { grace };
        grace = AT_ONCE;
    }

    if is_missing {
        sim.inject(FaultKind::Crash { host: exception }, bound + grace + REPEATED);
    }
    if is_planned {
        // The last leader would wait for the lease of a process that has crashed before. An earlier leader may have
        // granted it, with a higher `max_ttl` than that of this leader.
        let is_free = |sim: &Sim<Users>| status(sim, cluster.leader).locks.held == 0;
        sim.run_until(lock_bound(config) + max_ttl.unwrap_or_default(), is_free);
        stop_all(sim);
    } else if survives {
        for &host in cluster.voters.iter().filter(|&&host| host != exception) {
            sim.inject(FaultKind::Crash { host }, STEP);
        }
    } else {
        let wall_back = Duration::ZERO;
        sim.inject(FaultKind::Blackout { wall_back }, STEP);
    }
    sim.run_for(STEP);
    let restart =
        format!("a restart (planned: {is_planned}, one is missing: {is_missing}, one survives: {survives})");
    await_new_group(sim, &restart, bound, grace);
}

/// Lets all members leave at once, and starts new processes when they have left.
fn stop_all(sim: &mut Sim<Users>) {
    let members = members(sim);
    for &index in &members {
        let host = sim.world().process(index).host;
        sim.inject(FaultKind::Leave { host }, LASTING);
    }
    let have_left = sim.run_until(2 * REPEATED, |sim| sim.apps().next().is_none());
    sim.expect(check!(
        LeavingIsQuick,
        have_left,
        "all members leave at once, and some have not left after {:?}",
        2 * REPEATED
    ));
    sim.heal();
}

/// Waits until there is a group, and then until it is open. Meanwhile, the voters have to report when it will open.
fn await_new_group(sim: &mut Sim<Users>, restart: &str, bound: Duration, grace: Duration) {
    let mut forecasts = BTreeMap::new();
    let mut wait = |sim: &mut Sim<Users>, limit, is_open: bool| {
        let serves = |sim: &Sim<Users>| {
            let mut services = sim.apps().map(|(index, _)| sim.node_of(index).locks());
            services.any(|service| service.leases().is_some() && service.raft().has_opened() >= is_open)
        };
        let end = sim.now() + limit;
        while !sim.run_until(CHECK_INTERVAL.min(end - sim.now()), serves) {
            if sim.now() >= end || !sim.violations().is_empty() {
                return false;
            }
            for index in members(sim) {
                let own = status(sim, index);
                if let (Some(ConsensusProblem::Grace), Some(left)) = (own.problem, own.grace_left) {
                    forecasts.entry(index).or_insert(sim.now() + left);
                }
            }
        }
        true
    };
    let began = sim.now();
    let has_group = wait(sim, bound, false);
    sim.expect(check!(
        RestartFormsGroup,
        has_group,
        "{bound:?} after {restart}, there is no group"
    ));
    let is_open = wait(sim, grace, true);
    sim.expect(check!(
        NewGroupOpensAfterGrace,
        is_open,
        "after {restart}, the new group is not open within {grace:?}"
    ));
    let now = sim.now();
    for index in members(sim) {
        let forecast = forecasts.get(&index);
        let is_true = forecast.is_some_and(|&at| (at - now).max(now - at) <= REPEATED);
        let may_lack = now - began < 2 * REPEATED || sim.config_of(index).role == Role::Observer;
        sim.expect(check!(
            ForecastIsTrue.unless(forecast.is_none() && may_lack),
            is_true,
            "after {restart}, {index} expects locks at {forecast:?}, and the group opens at {now:?}"
        ));
    }
}
