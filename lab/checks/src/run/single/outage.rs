//! Single faults that inevitably interrupt locks. Locks must come back in time.

use super::{ALL, AT_ONCE, Cluster, Expect, LASTING, REPEATED, WITNESS_FAILURES, host, members};
use crate::workload::Users;
use quorate_core::internal::BOOTSTRAP_DELAY;
use quorate_core::{Config, Duration, LockMode};
use quorate_sim::lab::{CLUSTER, Random, lock_bound};
use quorate_sim::{FaultKind, Sim};

/// Time between the crash of the voters and their restart.
const DOWNTIME: Duration = Duration::from_millis(25);
/// How long voters collect DNS answers before they start a group without one of them.
const DNS_ANSWERS: Duration = Duration::from_secs(10);

/// Makes the witness fail for all members until all locks are lost, and checks the promises in
/// `docs/guide/guarantees.md`.
pub(super) fn lose_witness(sim: &mut Sim<Users>, cluster: &Cluster, random: &mut Random) {
    let max_ttl = cluster.config.max_ttl;
    let holder = cluster.follower;
    sim.with_app(holder, |users, cx| users.probe.start(cx));
    sim.run_for(AT_ONCE);

    let how = random.choose(WITNESS_FAILURES);
    sim.inject(FaultKind::Witness { hosts: ALL, how }, LASTING);
    let began = sim.now();
    sim.run_until(2 * max_ttl, |sim| sim.app(holder).probe.loss().is_some());
    let lasted = sim.now() - began;

    // The promise is for the default drift. The mandate, the lease and its holder each allow for any more.
    let more_drift = cluster
        .config
        .drift_permille
        .saturating_sub(Config::default().drift_permille);
    let promised = max_ttl * 3 / 4 - max_ttl * 3 * u32::from(more_drift) / 1000;
    sim.expect(check!(
        LocksOutlastWitness,
        lasted >= promised,
        "{holder} loses its lock {lasted:?} after the witness has begun to fail with {how:?}"
    ));

    sim.run_for(random.millis(0, 5_000));
    sim.heal();
    sim.with_app(holder, |users, cx| {
        users.probe.stop(cx);
        users.probe.attempt(cx);
    });

    // The call in flight times out, and the next one follows after a pause.
    let timeout = (max_ttl / 3).max(Duration::from_secs(1));
    let bound = timeout + 2 * REPEATED;
    let is_served = sim.run_until(bound, |sim| sim.app(holder).probe.open_since().is_none());
    sim.expect(check!(
        LocksReturnWithWitness,
        is_served,
        "{holder} has no lock {bound:?} after the end of {how:?}"
    ));
}

/// The ways in which all voters, or all but one, restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Restart {
    AllLeave,
    AllCrash,
    /// One voter does not return.
    OneStaysAway,
    /// One voter keeps running, with the log of a group that has ended.
    OneSurvives,
}

/// Returns whether a group starts only with all voters, because the seeds are just the first two hosts.
fn needs_all_voters(config: &Config) -> bool {
    config.locks.mode() == LockMode::ClusterSize && config.seeds != [CLUSTER]
}

/// Restarts the voters, and waits until a new group is open.
pub(super) fn restart(sim: &mut Sim<Users>, cluster: &Cluster, random: &mut Random) {
    use Restart::{AllCrash, AllLeave, OneStaysAway, OneSurvives};

    let tuning = &cluster.config.tuning;
    let restart = if cluster.has_witness() {
        random.choose(&[AllLeave, AllCrash])
    } else if needs_all_voters(&cluster.config) {
        random.choose(&[AllLeave, AllCrash, OneSurvives])
    } else {
        random.choose(&[AllLeave, AllCrash, OneStaysAway, OneSurvives])
    };

    // A new group must form within `bound`, and then open within `grace`.
    let mut bound = BOOTSTRAP_DELAY + REPEATED;
    if matches!(restart, OneStaysAway | OneSurvives) {
        bound += 4 * tuning.election_timeout + tuning.bootstrap_wait;
    }
    if restart == OneStaysAway && cluster.config.locks.mode() == LockMode::ClusterSize {
        bound += DNS_ANSWERS;
    }
    if restart == OneSurvives {
        // The survivor first has to notice that its leader is gone.
        bound += 2 * tuning.heartbeat_timeout;
    }

    // An earlier leader may have had a higher `max_ttl`.
    let max_ttl = sim
        .world()
        .processes()
        .map(|(_, process)| process.config.max_ttl)
        .max()
        .unwrap_or_default();
    let drift = max_ttl * u32::from(cluster.config.drift_permille) / 1000;
    let mut grace = AT_ONCE + max_ttl + 2 * drift;
    if cluster.has_witness() {
        // The last leader releases the record. After a crash, the wait for its leases precedes the new group.
        if restart == AllCrash {
            bound += grace;
        }
        grace = AT_ONCE;
    }

    let exception = host(sim, cluster.follower);
    let blackout = FaultKind::Blackout {
        wall_back: Duration::ZERO,
    };
    match restart {
        AllLeave => stop_all(sim, cluster, lock_bound(&cluster.config) + max_ttl),
        AllCrash => sim.inject(blackout, DOWNTIME),
        OneStaysAway => {
            sim.inject(FaultKind::Crash { host: exception }, LASTING);
            sim.inject(blackout, DOWNTIME);
        }
        OneSurvives => {
            for &host in cluster.voters.iter().filter(|&&host| host != exception) {
                sim.inject(FaultKind::Crash { host }, DOWNTIME);
            }
        }
    }
    sim.run_for(DOWNTIME);

    let has_leader = |sim: &Sim<Users>, must_be_open: bool| {
        let mut services = sim.apps().map(|(index, _)| sim.node_of(index).locks());
        services.any(|service| service.leases().is_some() && (service.raft().has_opened() || !must_be_open))
    };
    let has_group = sim.run_until(bound, |sim| has_leader(sim, false));
    sim.expect(check!(
        RestartFormsGroup,
        has_group,
        "{bound:?} after the restart {restart:?}, there is no group"
    ));

    let is_open = sim.run_until(grace, |sim| has_leader(sim, true));
    sim.expect(check!(
        NewGroupOpensAfterGrace,
        is_open,
        "after the restart {restart:?}, the new group is not open within {grace:?}"
    ));
}

/// Lets all members leave at once, and starts new processes when they have left. Each wait takes at most
/// `limit`.
fn stop_all(sim: &mut Sim<Users>, cluster: &Cluster, limit: Duration) {
    // The last leader would not release the record while a process that crashed earlier still has a lease.
    sim.run_until(limit, |sim| {
        let now = sim.world().clock(host(sim, cluster.leader));
        sim.node_of(cluster.leader).status(now).consensus.locks.held == 0
    });

    for index in members(sim) {
        sim.inject(
            FaultKind::Leave {
                host: host(sim, index),
            },
            LASTING,
        );
    }
    sim.run_until(limit, |sim| sim.apps().next().is_none());
    sim.heal();
}
