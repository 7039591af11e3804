//! One aimed fault in a cluster that has recovered.
//!
//! During the chaos, other faults excuse almost any lost lock or message. Here nothing else happens, so users must not
//! notice the fault.

use super::bulk::expect;
use super::{await_trials, groups, recover, recovery_bound};
use crate::fault::FaultKind;
use crate::schedule::Schedule;
use crate::sim::Sim;
use crate::workload::Users;
use crate::world::NodeIndex;
use quorate_core::{Config, Duration, LockRequest, Role};

/// Duration of a fault.
const FAULT: Duration = Duration::from_secs(8);
/// Number of observers that join. The list of members then has more than one page.
const CROWD: usize = 32;

/// Runs the drill of this seed, if it has one that suits the cluster.
pub(super) fn run(sim: &mut Sim<Users>, config: &Config, schedule: &Schedule) {
    let voters = sim.apps().map(|(index, _)| index);
    let voters = voters.filter(|&index| sim.node_of(index).replica().group().is_some());
    let (leaders, followers): (Vec<_>, Vec<_>) =
        voters.partition(|&index| sim.node_of(index).replica().leadership().is_some());
    let (&[leader], &[follower, _, ..], []) = (&leaders[..], &followers[..], sim.violations()) else {
        return;
    };
    let is_complete = followers.len() + 1 == usize::from(config.cluster_size);
    // After a rotation, `config` has an old key.
    let has_key = schedule
        .faults
        .iter()
        .all(|fault| fault.kind != FaultKind::Rotate);
    match schedule.seed % 16 {
        _ if config.cluster_size == 0 => {
            let host = sim.world().process(leader).host;
            sim.inject(FaultKind::Leave { host }, FAULT);
            sim.run_for(FAULT);
        }
        1 | 5 | 9 if is_complete => cut_link(sim, config, leader, follower),
        2 | 6 | 10 if !schedule.small => fill_receiver(sim, config, leader, follower),
        3 if has_key && !schedule.small => join_crowd(sim, config, leader),
        _ => return,
    }
    sim.heal();
    recover(sim, recovery_bound(config));
    groups::recover(sim, config);
}

/// Cuts the link between a holder and its leader. Other voters relay the renewals, and refuse to elect another leader.
fn cut_link(sim: &mut Sim<Users>, config: &Config, leader: NodeIndex, holder: NodeIndex) {
    let request = LockRequest::new("drill").ttl(config.max_ttl.min(FAULT / 2));
    let lock = sim.with(holder, |cx| cx.lock(request));
    expect(sim, holder, "does not get a free lock", |own| own.own_held == 1);
    let term = sim.node_of(leader).replica().term();
    sim.cut(leader, holder);
    sim.run_for(FAULT);
    let released = lock.and_then(|id| sim.with(holder, |cx| cx.unlock(id)));
    if sim.node_of(leader).replica().term() != term {
        sim.violate(
            "calm",
            format!("{leader} is deposed, but only its link to {holder} is cut"),
        );
    } else if released.is_err() {
        sim.violate(
            "calm",
            format!("{holder} loses its lock, but only its link to {leader} is cut"),
        );
    }
}

/// Fills the queue of a receiver, and loses its reports that it has room again. All messages must arrive.
fn fill_receiver(sim: &mut Sim<Users>, config: &Config, sender: NodeIndex, receiver: NodeIndex) {
    let peer = sim.id(receiver);
    sim.set_reading(receiver, false);
    // Each trial is a message and a request.
    for _ in 0..config.tuning.message_queue_size / 2 + 8 {
        sim.with_app(sender, |users, cx| users.start_trial(cx, peer, 0));
    }
    sim.run_for(Duration::from_millis(500));
    sim.cut_one_way(receiver, sender);
    sim.set_reading(receiver, true);
    sim.run_for(config.tuning.consensus_heartbeat);
    sim.heal();
    await_trials(sim, config, &[sender]);
}

/// Starts many observers, and one more when they know each other. The checkers compare its list when it is ready.
fn join_crowd(sim: &mut Sim<Users>, config: &Config, seed: NodeIndex) {
    let mut observer = config.clone().role(Role::Observer).surge(0);
    observer.seeds = vec![sim.addr(seed).to_string()];
    let mut crowd = Vec::new();
    for count in [CROWD, 1] {
        crowd.extend((0..count).map(|_| sim.start(observer.clone())));
        recover(sim, recovery_bound(config));
        sim.run_for(Duration::from_secs(3));
    }
    for index in crowd {
        sim.with(index, |cx| cx.leave());
    }
    sim.run_for(FAULT);
}
