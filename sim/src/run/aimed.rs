//! One aimed fault in a cluster that has recovered.
//!
//! During the chaos, other faults excuse almost any lost lock or message. Here nothing else happens, so the rules are
//! stricter. An aimed fault can also wait for the right moment, which a schedule cannot.

use super::bulk::expect;
use super::{await_trials, groups, recover, recovery_bound};
use crate::fault::{FaultKind, HostSet};
use crate::schedule::Schedule;
use crate::sim::Sim;
use crate::workload::Users;
use crate::world::NodeIndex;
use quorate_core::{Config, Duration, LockRequest, Role};

/// Key of the locks.
const KEY: &str = "aimed";
/// Duration of a fault.
const FAULT: Duration = Duration::from_secs(8);
/// Number of leaders that are cut off.
const LEADERS: u32 = 20;
/// Number of observers that join. The list of members then has more than one page.
const CROWD: usize = 32;

/// Injects the aimed fault of this seed, if the seed has a fault that suits the cluster.
pub(super) fn run(sim: &mut Sim<Users>, schedule: &Schedule) {
    let voters = sim.apps().map(|(index, _)| index);
    let voters = voters.filter(|&index| sim.node_of(index).replica().group().is_some());
    let (leaders, followers): (Vec<_>, Vec<_>) =
        voters.partition(|&index| sim.node_of(index).replica().leadership().is_some());
    let (&[leader], &[follower, _, ..], []) = (&leaders[..], &followers[..], sim.violations()) else {
        return;
    };
    let config = &sim.config_of(leader).clone();
    let is_complete = followers.len() + 1 == usize::from(config.cluster_size);
    match schedule.seed % 16 {
        _ if config.cluster_size == 0 => {
            let host = sim.world().process(leader).host;
            sim.inject(FaultKind::Leave { host }, FAULT);
            sim.run_for(FAULT);
        }
        1 | 9 if is_complete => cut_link(sim, config, leader, follower),
        2 | 10 if !schedule.small => fill_receiver(sim, config, leader, follower),
        4 | 12 if is_complete => downgrade(sim, leader, follower),
        5 | 6 | 13 | 14 if is_complete => depose_leaders(sim, config, leader, follower),
        3 if !schedule.small => join_crowd(sim, config, leader),
        _ => return,
    }
    sim.heal();
    // Late datagrams, and the silence before, still have effects.
    sim.run_for(FAULT);
    recover(sim, recovery_bound(config));
    groups::recover(sim, config);
}

/// Cuts the link between a holder and its leader. Other voters relay the renewals, and refuse to elect another leader.
fn cut_link(sim: &mut Sim<Users>, config: &Config, leader: NodeIndex, holder: NodeIndex) {
    let request = LockRequest::new(KEY).ttl(config.max_ttl.min(FAULT / 2));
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

/// A writer becomes a reader. A waiting reader must get the lock at once, not only with its next keepalive.
fn downgrade(sim: &mut Sim<Users>, writer: NodeIndex, reader: NodeIndex) {
    let step = Duration::from_millis(100);
    let locks =
        [(writer, LockRequest::new(KEY)), (reader, LockRequest::read(KEY))].map(|(index, request)| {
            let lock = sim.with(index, |cx| cx.lock(request.wait(FAULT)));
            sim.run_for(step);
            (index, lock)
        });
    let result = locks[0]
        .1
        .and_then(|id| sim.with(writer, |cx| cx.node_mut(|node, now| node.downgrade_lock(now, id))));
    sim.run_for(step);
    let lock = sim.node_of(writer).locks().table().lock(KEY);
    if lock.is_none_or(|lock| lock.holders().count() != 2) {
        sim.violate(
            "calm",
            format!("{reader} does not get the lock after its downgrade: {result:?}"),
        );
    }
    for (index, lock) in locks {
        // A lock that was lost is free too.
        let _ = lock.and_then(|id| sim.with(index, |cx| cx.unlock(id)));
    }
}

/// Cuts off one leader after the other, each with uncommitted entries, while votes arrive late or never.
fn depose_leaders(sim: &mut Sim<Users>, config: &Config, first: NodeIndex, follower: NodeIndex) {
    let (all, timeout) = (HostSet::ALL, config.tuning.election_timeout);
    let host = |sim: &Sim<Users>, index| sim.world().process(index).host;
    // The first leader empties the seat of a voter that leaves, after one more round. No other voter gets that entry.
    let round = |sim: &Sim<Users>| {
        sim.node_of(first)
            .replica()
            .leadership()
            .map(|leadership| leadership.round())
    };
    let before = round(sim);
    sim.inject(
        FaultKind::Leave {
            host: host(sim, follower),
        },
        FAULT,
    );
    sim.run_until(timeout, |sim| round(sim) != before);
    let from = HostSet::of([host(sim, first).0]);
    sim.inject(FaultKind::OneWay { from, to: all }, 5 * timeout);
    sim.run_for(FAULT + 4 * timeout);

    let leader = |sim: &Sim<Users>| {
        sim.apps()
            .map(|(index, _)| index)
            .find(|&index| sim.node_of(index).locks().leases().is_some())
    };
    let (from, to, permille, by) = (all, all, 400, 4 * timeout);
    sim.inject(
        FaultKind::Reorder {
            from,
            to,
            permille,
            by,
        },
        LEADERS * 12 * timeout,
    );
    for _ in 0..LEADERS {
        sim.run_until(8 * timeout, |sim| leader(sim).is_some());
        let Some(index) = leader(sim) else { continue };
        let one = HostSet::of([host(sim, index).0]);
        // The followers get the first entries, but their answers are lost. They never get the later ones.
        for (from, to) in [(all, one), (one, all)] {
            sim.inject(FaultKind::OneWay { from, to }, 8 * timeout);
            let lock = sim.with(index, |cx| cx.lock(LockRequest::new(KEY)));
            sim.run_for(Duration::from_millis(1));
            let _ = lock.and_then(|id| sim.with(index, |cx| cx.unlock(id)));
        }
        sim.run_for(3 * timeout);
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
