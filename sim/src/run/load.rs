//! The random load of locks in a quiet cluster.
//!
//! Here the checkers bound the time of each operation. One brief fault comes first, so that the checkers also
//! find an operation that never recovers from a fault.

use super::{await_recovery, await_trials, groups};
use crate::checkers::truth::RECOVERY;
use crate::fault::{FaultKind, HostSet};
use crate::random::Random;
use crate::recovery::current_group;
use crate::schedule::Schedule;
use crate::sim::Sim;
use crate::workload::Users;
use quorate_core::{Config, Duration};

/// Duration of the load before the fault, and of the fault.
const BRIEF: Duration = Duration::from_secs(1);
/// Duration of the load in the quiet cluster.
const QUIET: Duration = Duration::from_secs(8);

pub(super) fn run(sim: &mut Sim<Users>, config: &Config, schedule: &Schedule) {
    let leader = current_group(sim).ok().and_then(|(id, _)| sim.world().find(id));
    let Some(leader) = leader.filter(|_| groups::must_grant(sim) && sim.violations().is_empty()) else {
        return;
    };
    let members = |sim: &Sim<Users>| sim.apps().map(|(index, _)| index).collect::<Vec<_>>();
    for index in members(sim) {
        sim.with_app(index, Users::resume_locks);
    }
    sim.run_for(BRIEF);
    let (host, from, to) = (sim.world().process(leader).host, HostSet::ALL, HostSet::ALL);
    let permille = 300;
    let fault = Random::new(schedule.seed, "fault of the load", 0).choose(&[
        FaultKind::Loss { from, to, permille },
        FaultKind::Loss { from, to, permille },
        FaultKind::Leave { host },
        FaultKind::Crash { host },
    ]);
    sim.inject(fault, BRIEF);
    sim.run_for(BRIEF);
    sim.heal();
    // Silence from before the end of the fault can still remove a member.
    sim.run_for(config.tuning.heartbeat_timeout);
    await_recovery(sim, config);
    sim.run_for(RECOVERY);
    if groups::must_grant(sim) {
        sim.run_quietly(QUIET);
    }
    let members = members(sim);
    for &index in &members {
        sim.with_app(index, Users::stop);
    }
    await_trials(sim, config, &members);
}
