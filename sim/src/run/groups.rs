//! Requirements after the recovery: there is one open group, and it grants locks to all members that may have them.

use crate::app::App;
use crate::recovery::{CHECK_INTERVAL, group_bound, unmet_requirement, voters};
use crate::sim::Sim;
use quorate_core::Config;
use quorate_core::raft::Index;

/// Waits until there is a working group, and reports a violation if this takes too long.
pub(super) fn recover<A: App>(sim: &mut Sim<A>, config: &Config) {
    let healed = sim.world().healed().unwrap_or(sim.world().now());
    let bound = group_bound(config);
    while sim.violations().is_empty() {
        let (unmet, elapsed) = (unmet_requirement(sim), sim.now().saturating_since(healed));
        let message = unmet.as_deref().unwrap_or_default();
        sim.expect(check!(
            GroupOpensInTime,
            unmet.is_none() || elapsed <= bound,
            "{elapsed:?} after the last fault, {message}"
        ));
        if unmet.is_none() {
            return;
        }
        sim.run_for(CHECK_INTERVAL);
    }
}

/// Returns whether the group must grant a free lock.
pub(super) fn must_grant<A: App>(sim: &Sim<A>) -> bool {
    voters(sim.world()).is_some() && unmet_requirement(sim).is_none()
}

/// Returns the commit index of the leader, 0 without one.
pub(super) fn leader_commit<A: App>(sim: &Sim<A>) -> Index {
    let running = sim
        .world()
        .processes()
        .filter(|(_, process)| process.ended.is_none());
    let nodes = running.filter_map(|(_, process)| process.node());
    let leaders = nodes
        .map(quorate_core::Node::replica)
        .filter(|replica| replica.leadership().is_some());
    leaders
        .map(quorate_core::raft::Replica::commit)
        .max()
        .unwrap_or(0)
}

/// Returns an error if a live voter with a seat does not know that this entry is committed, if there must be a group.
pub(super) fn lagging_voter<A: App>(sim: &Sim<A>, commit: Index) -> Option<String> {
    voters(sim.world())?.into_iter().find_map(|(index, process)| {
        let replica = process.node()?.replica();
        let lags = replica.is_seated() && replica.commit() < commit;
        lags.then(|| {
            let known = replica.commit();
            format!("{index} still knows only {known} of the {commit} entries that were committed")
        })
    })
}
