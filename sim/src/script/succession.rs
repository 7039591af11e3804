//! Scripts without a quorum: another member takes over from the leader, or two groups meet.

use super::contention::contend;
use super::{Grant, NODES, SOON, Script, Stage, StepResult, ensure, ms, secs};
use crate::fault::{FaultKind, HostSet};
use crate::sim::takeover_bound;
use crate::world::NodeIndex;
use quorate_core::{Duration, Instant, LockEvent, LockRequest, LostReason};
use std::collections::BTreeSet;

pub(super) const SCRIPTS: &[Script] = &[
    Script {
        name: "best-effort-three-at-once",
        about: "No cluster_size is set, and three members request one lock at the same time.\nEach gets it in turn, tokens rise, and the leader never changes.",
        cluster_size: 0,
        steps: three_at_once,
    },
    Script {
        name: "best-effort-leader-dies",
        about: "No cluster_size is set. The leader crashes while it holds a lock and other members hold locks and wait.\nAnother leader takes over. Holders keep their locks, queues keep their order, and the lock of the crashed leader is free when its lease expires.",
        cluster_size: 0,
        steps: leader_dies,
    },
    Script {
        name: "best-effort-leader-leaves",
        about: "No cluster_size is set. The leader leaves the cluster, and then the next leader does.\nAnother leader takes over at once. The waiter gets the departed leader's lock within a second, and no other lock is lost.",
        cluster_size: 0,
        steps: leader_leaves,
    },
    Script {
        name: "best-effort-leaders-leave",
        about: "No cluster_size is set. The leader leaves the cluster, and the next leader leaves as soon as it leads.\nThe last member takes over. It keeps its lock, and the next waiter gets it only after that.",
        cluster_size: 0,
        steps: leaders_leave,
    },
    Script {
        name: "best-effort-grant-not-learned",
        about: "No cluster_size is set. The last grant did not reach the next leader.\nThe holder loses the lock as soon as it contacts the new leader, long before its lease expires, and another member gets the lock.",
        cluster_size: 0,
        steps: grant_not_learned,
    },
    Script {
        name: "best-effort-halves-meet",
        about: "No cluster_size is set. The leader is cut off, both sides grant the same lock, and the partition heals.\nThe side with the new leader stays. The other holder loses the lock with a conflict, waits in the new queue, and gets the lock in turn.",
        cluster_size: 0,
        steps: halves_meet,
    },
    Script {
        name: "best-effort-leader-pauses",
        about: "No cluster_size is set. The leader holds a lock and is paused until another leader has taken over.\nIt keeps its lock, although it no longer leads.",
        cluster_size: 0,
        steps: leader_pauses,
    },
    Script {
        name: "best-effort-latecomer",
        about: "No cluster_size is set. A new member reaches no other member at first, creates its own group, and gets a lock.\nWhen it joins the others, only its own lock is lost, and later tokens are higher than its token.",
        cluster_size: 0,
        steps: late_start,
    },
];

const KEY: &str = "the lock";
/// Bound on a retransmission. Requests are sent again after 200 ms, and waiters send a keepalive every second.
const RETRY_BOUND: Duration = ms(1_300);
/// Bound on learning about another group. Members announce their group at once, and then every half second.
const ANNOUNCE_BOUND: Duration = ms(1_500);

fn request() -> LockRequest {
    LockRequest::new(KEY).wait(secs(120))
}

/// Returns when and why a lock was lost.
fn lost(cluster: &Stage, grant: Grant) -> Option<(Instant, LostReason)> {
    let mut events = cluster.lock_events(grant.node).iter();
    events.find_map(|&(at, ref event)| match *event {
        LockEvent::Lost { id, reason, .. } if id == grant.id => Some((at, reason)),
        _ => None,
    })
}

/// Runs until all running members follow one leader other than `before`. Only one member may take over.
fn await_new_leader(cluster: &mut Stage, before: NodeIndex, within: Duration) -> StepResult<NodeIndex> {
    let mut successors = BTreeSet::new();
    cluster.wait_until("another member leads", within, |cluster| {
        successors.extend(cluster.leaders().filter(|&node| node != before));
        cluster.common_leader().is_some_and(|leader| leader != before)
    })?;
    ensure(successors.len() == 1, || format!("{successors:?} take over"))?;
    cluster.leader()
}

fn check_held(cluster: &Stage, grants: &[Grant]) -> StepResult {
    let lost_grant = grants.iter().find(|&&grant| !cluster.is_held(grant));
    ensure(lost_grant.is_none(), || format!("{lost_grant:?} is lost"))
}

/// Checks that all members follow one leader, and that each gets a free lock in turn.
fn check_service(cluster: &mut Stage) -> StepResult {
    let leader = cluster
        .common_leader()
        .ok_or("the members do not all follow one leader")?;
    let nodes = cluster.voters();
    let request = LockRequest::new("another lock").wait(secs(30));
    contend(cluster, &nodes, &request, ms(50), SOON)?;
    ensure(cluster.common_leader() == Some(leader), || {
        "another member leads".to_owned()
    })
}

fn three_at_once(cluster: &mut Stage) -> StepResult {
    let leader = cluster.leader()?;
    let nodes = cluster.voters();
    for _ in 0..3 {
        let grants = contend(cluster, &nodes, &request(), ms(500), SOON)?;
        ensure(grants.len() == NODES, || {
            format!("{} requests were granted", grants.len())
        })?;
        cluster.run_for(secs(20));
    }
    ensure(cluster.common_leader() == Some(leader), || {
        "another member leads".to_owned()
    })
}

fn leader_dies(cluster: &mut Stage) -> StepResult {
    let (leader, [a, b]) = (cluster.leader()?, cluster.followers()?);
    let ttl = secs(15);
    let own = cluster.acquire(leader, request().ttl(ttl))?;
    let next = cluster.queue(b, request())?;
    let last = cluster.queue(a, request())?;
    let kept = cluster.acquire(a, LockRequest::new("kept").ttl(ttl))?;
    let waiter = cluster.queue(b, LockRequest::new("kept").wait(secs(120)))?;
    cluster.run_for(secs(7));
    let (crashed_at, counter) = (cluster.now(), cluster.counter()?);
    cluster.kill(leader, secs(600));
    let bound = takeover_bound(cluster.config());
    await_new_leader(cluster, leader, bound)?;
    ensure(cluster.counter()? > counter, || {
        "new tokens are not higher than earlier ones".to_owned()
    })?;
    // The new leader gives every lease its full length from the time at which it takes over.
    let free_at = crashed_at + bound + cluster.lease(ttl) + RETRY_BOUND;
    let first = cluster.await_grant(b, next, free_at.saturating_since(cluster.now()))?;
    check_held(cluster, &[kept, first])?;
    ensure(cluster.grant(a, last).is_none(), || {
        "two members have the leader's lock".to_owned()
    })?;
    ensure(first.token > own.token, || {
        format!("{first:?} has a lower token than {own:?}")
    })?;
    cluster.release(b, next)?;
    cluster.await_grant(a, last, SOON)?;
    cluster.run_for(secs(30));
    check_held(cluster, &[kept])?;
    cluster.release(a, kept.id)?;
    cluster.await_grant(b, waiter, SOON)?;
    cluster.release(a, last)?;
    check_service(cluster)
}

fn leader_leaves(cluster: &mut Stage) -> StepResult {
    for _ in 0..NODES - 1 {
        let leader = cluster.leader()?;
        let mut others = cluster.voters();
        others.retain(|&node| node != leader);
        let (a, last) = (others[0], *others.last().ok_or("no other member runs")?);
        let own = cluster.acquire(leader, request())?;
        let next = cluster.queue(last, request())?;
        let kept = cluster.acquire(a, LockRequest::new("kept"))?;
        cluster.run_for(secs(20));
        let host = cluster.host(leader);
        cluster.inject(FaultKind::Leave { host }, secs(600));
        cluster.run_for(ms(1));
        // The leader leaves only after its own holder has stopped.
        cluster.release(leader, own.id)?;
        let grant = cluster.await_grant(last, next, secs(1))?;
        await_new_leader(cluster, leader, ANNOUNCE_BOUND)?;
        cluster.run_for(secs(40));
        check_held(cluster, &[kept, grant])?;
        let at_risk_count = others.iter().flat_map(|&node| cluster.lock_events(node));
        let at_risk_count = at_risk_count
            .filter(|(_, event)| matches!(event, LockEvent::AtRisk { .. }))
            .count();
        ensure(at_risk_count == 0, || {
            format!("{at_risk_count} leases were at risk")
        })?;
        cluster.release(a, kept.id)?;
        cluster.release(last, grant.id)?;
        cluster.await_cleanup(KEY, SOON)?;
    }
    Ok(())
}

fn leaders_leave(cluster: &mut Stage) -> StepResult {
    let (first, [second, last]) = (cluster.leader()?, followers_by_id(cluster)?);
    let kept = cluster.acquire(last, request())?;
    for (leader, next) in [(first, second), (second, last)] {
        let host = cluster.host(leader);
        cluster.inject(FaultKind::Leave { host }, secs(600));
        cluster.wait_until("the next member leads", secs(1), |cluster| {
            cluster.leaders().any(|node| node == next)
        })?;
    }
    cluster.run_for(secs(5));
    check_held(cluster, &[kept])?;
    ensure(cluster.tokens(KEY)? == [kept.token], || {
        "the last member leads without its own lock".to_owned()
    })
}

/// Returns the followers. The first takes over when the leader goes.
fn followers_by_id(cluster: &Stage) -> StepResult<[NodeIndex; 2]> {
    let mut followers = cluster.followers()?;
    followers.sort_by_key(|&node| cluster.id(node));
    Ok(followers)
}

fn grant_not_learned(cluster: &mut Stage) -> StepResult {
    let (leader, [successor, other]) = (cluster.leader()?, followers_by_id(cluster)?);
    let kept = cluster.acquire(other, LockRequest::new("kept"))?;
    cluster.run_for(secs(1));
    cluster.cut_one_way(leader, successor);
    let granted = cluster.acquire(other, request().ttl(secs(30)))?;
    cluster.kill(leader, secs(600));
    cluster.heal();
    let bound = takeover_bound(cluster.config());
    let next = await_new_leader(cluster, leader, bound)?;
    ensure(next == successor, || {
        format!("{next} takes over in place of {successor}")
    })?;
    cluster.wait_until("the holder loses the lock", ANNOUNCE_BOUND, |cluster| {
        lost(cluster, granted).is_some()
    })?;
    let reason = lost(cluster, granted).map(|(_, reason)| reason);
    ensure(reason == Some(LostReason::Conflict), || {
        format!("the holder lost the lock with {reason:?}")
    })?;
    let second_grant = cluster.acquire(successor, request())?;
    ensure(second_grant.token > granted.token, || {
        format!("{second_grant:?} has a lower token than {granted:?}")
    })?;
    check_held(cluster, &[kept])?;
    cluster.release(successor, second_grant.id)?;
    cluster.release(other, kept.id)?;
    check_service(cluster)
}

fn halves_meet(cluster: &mut Stage) -> StepResult {
    let (old, [a, b]) = (cluster.leader()?, cluster.followers()?);
    let own = cluster.acquire(old, LockRequest::new("its own").ttl(secs(30)))?;
    let kept = cluster.acquire(b, LockRequest::new("kept"))?;
    cluster.run_for(secs(5));
    cluster.partition(&[old], &[a, b]);
    let bound = takeover_bound(cluster.config());
    cluster.wait_until("the other side has a leader", bound, |cluster| {
        cluster.leaders().any(|node| [a, b].contains(&node))
    })?;
    cluster.run_for(ANNOUNCE_BOUND);
    let before = cluster.now();
    let ours = cluster.acquire(old, request().ttl(secs(30)))?;
    let theirs = cluster.acquire(a, request().ttl(secs(30)))?;
    let queued = cluster.request_lock(old, request())?;
    cluster.run_for(secs(1));
    check_held(cluster, &[own, kept, ours, theirs])?;
    cluster.heal();
    let merge_bound = cluster.config().tuning.heal_interval * 2 + ANNOUNCE_BOUND;
    await_new_leader(cluster, old, merge_bound)?;
    cluster.wait_until("the other holder loses the lock", ANNOUNCE_BOUND, |cluster| {
        lost(cluster, ours).is_some()
    })?;
    let loss = lost(cluster, ours);
    ensure(
        loss.is_some_and(|(at, reason)| at > before && reason == LostReason::Conflict),
        || format!("the holder lost the lock with {loss:?}"),
    )?;
    cluster.run_for(secs(10));
    check_held(cluster, &[kept, theirs])?;
    ensure(cluster.grant(old, queued).is_none(), || {
        "the waiter has the lock as well".to_owned()
    })?;
    cluster.release(a, theirs.id)?;
    let next = cluster.await_grant(old, queued, RETRY_BOUND)?;
    ensure(next.token > theirs.token.max(ours.token), || {
        format!("{next:?} has a lower token than {ours:?} or {theirs:?}")
    })?;
    cluster.release(old, queued)?;
    cluster.release(b, kept.id)?;
    check_service(cluster)
}

fn leader_pauses(cluster: &mut Stage) -> StepResult {
    let (leader, [a, b]) = (cluster.leader()?, cluster.followers()?);
    let own = cluster.acquire(leader, request().ttl(secs(30)))?;
    let waiter = cluster.queue(b, request())?;
    let kept = cluster.acquire(a, LockRequest::new("kept"))?;
    cluster.run_for(secs(1));
    cluster.pause(leader);
    let bound = takeover_bound(cluster.config());
    cluster.wait_until("another member leads", bound, |cluster| {
        cluster.leaders().any(|node| [a, b].contains(&node))
    })?;
    cluster.resume(leader);
    let merge_bound = cluster.config().tuning.heal_interval * 2 + ANNOUNCE_BOUND;
    await_new_leader(cluster, leader, merge_bound)?;
    cluster.run_for(secs(60));
    check_held(cluster, &[own, kept])?;
    cluster.release(leader, own.id)?;
    cluster.await_grant(b, waiter, RETRY_BOUND)?;
    cluster.release(b, waiter)?;
    cluster.release(a, kept.id)?;
    check_service(cluster)
}

fn late_start(cluster: &mut Stage) -> StepResult {
    let (leader, [a, b]) = (cluster.leader()?, cluster.followers()?);
    let held = cluster.acquire(a, request())?;
    let waiter = cluster.queue(leader, request())?;
    // Restart one follower where no other member can reach it.
    let host = cluster.host(b);
    cluster.kill(b, ms(200));
    let left = HostSet::of([host.0]);
    cluster.inject(FaultKind::Split { left }, secs(40));
    cluster.run_for(secs(30));
    let new = cluster.running_on(host)?;
    let isolated_grant = cluster.acquire(new, request().ttl(secs(30)))?;
    ensure(isolated_grant.token != held.token, || {
        "two groups grant the same token".to_owned()
    })?;
    cluster.run_for(secs(11));
    let merge_bound = cluster.config().tuning.heal_interval * 2 + ANNOUNCE_BOUND;
    cluster.wait_until("all follow one leader", merge_bound, |cluster| {
        cluster.common_leader().is_some()
    })?;
    cluster.wait_until("the late member loses its lock", ANNOUNCE_BOUND, |cluster| {
        lost(cluster, isolated_grant).is_some()
    })?;
    ensure(cluster.common_leader() == Some(leader), || {
        "the late member leads".to_owned()
    })?;
    cluster.run_for(secs(20));
    check_held(cluster, &[held])?;
    cluster.release(a, held.id)?;
    let next = cluster.await_grant(leader, waiter, RETRY_BOUND)?;
    ensure(next.token > isolated_grant.token.max(held.token), || {
        format!("{next:?} has a lower token than {isolated_grant:?} or {held:?}")
    })?;
    cluster.release(leader, waiter)?;
    check_service(cluster)
}
