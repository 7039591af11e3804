//! Trials of locks. Most measure the time until a waiter gets the lock of an earlier holder.

use super::groups::{RESTART_WITHIN, bootstrap_bound, election_bound, new_group_bound};
use super::{Client, FOREVER, Outcome, Trial, builder, lease, start_voters, voter};
use quorate_core::{LockEvent, LockId, LockRequest};
use quorate_sim::{Duration, Instant, NodeIndex, config, takeover_bound};

type Stage = quorate_sim::Stage<Client>;

const SIZE: usize = 3;
const KEY: &str = "the lock";
/// Bound on every operation that nothing delays, including one retransmission.
const SOON: Duration = Duration::from_secs(2);
/// Number of waiters for one lock, and the bound on serving all of them.
const WAITERS: u32 = 1_000;
const DRAIN_BOUND: Duration = Duration::from_secs(30);

pub(super) fn rows() -> Vec<Trial> {
    let mut rows = Vec::new();
    let mut row = |name: String,
                   bound: Duration,
                   run: fn(u64, Duration, Duration) -> Result<Outcome, String>,
                   ttl: Duration| {
        let name = format!("lock: {name}");
        rows.push(Trial::new(name, bound, move |seed| run(seed, bound, ttl)));
    };
    let default_ttl = quorate_core::DEFAULT_LOCK_TTL;
    row(
        "leader of 3 killed to next grant".into(),
        election_bound() + SOON,
        leader_killed,
        default_ttl,
    );
    row(
        "leader of 3 killed to next grant, without a quorum".into(),
        takeover_bound(&config()) + SOON,
        leader_killed_without_quorum,
        default_ttl,
    );
    row(
        "cold start of 3 to first grant, without a quorum".into(),
        super::recovery_bound() + config().tuning.bootstrap_delay + config().tuning.election_timeout * 2,
        cold_start_without_quorum,
        default_ttl,
    );
    for ttl in [1, 5, 15].map(Duration::from_secs) {
        let name = format!("holder killed to next holder, ttl {} s", ttl.as_secs());
        row(name, lease(ttl) + SOON, holder_killed, ttl);
    }
    row(
        "holder leaves to next holder".into(),
        SOON,
        holder_leaves,
        default_ttl,
    );
    row(
        "leading holder leaves to next holder".into(),
        election_bound() + SOON,
        leader_leaves,
        default_ttl,
    );
    row(
        "dead waiter at the head, from the release to next holder".into(),
        lease(config().waiter_ttl) + SOON,
        dead_waiter,
        default_ttl,
    );
    row(
        format!("{WAITERS} waiters on one lock drained"),
        DRAIN_BOUND,
        many_waiters,
        default_ttl,
    );
    row(
        "2 of 3 killed and back while the third holds, to next holder".into(),
        new_group_bound(),
        two_killed,
        default_ttl,
    );
    rows
}

/// Returns three voters that are about to start.
fn start(seed: u64, cluster_size: usize) -> Stage {
    let app = Client {
        releases_at_once: false,
    };
    start_voters(builder(seed), SIZE, voter(cluster_size).max_waiters(WAITERS), app)
}

/// Starts three voters and waits for an open group. Returns at a random moment between two heartbeats.
fn settled(seed: u64, cluster_size: usize) -> Stage {
    let mut stage = start(seed, cluster_size);
    stage.run_for(Duration::from_millis(500));
    stage.run_until(bootstrap_bound(), |stage| stage.leader().is_ok());
    let moment = stage.random_time(Duration::from_secs(1));
    stage.run_for(Duration::from_secs(5) + moment);
    stage
}

fn request(wait: Duration, ttl: Duration) -> LockRequest {
    LockRequest::new(KEY).wait(wait).ttl(ttl)
}

/// Runs for 1 to 11 s, in which leases are renewed.
fn run_random_time(stage: &mut Stage) {
    let moment = stage.random_time(Duration::from_secs(10));
    stage.run_for(Duration::from_secs(1) + moment);
}

/// Waits for the next holder, and measures from `since`. A grant before `free_at` is wrong: the local lease of an
/// earlier holder is still valid then.
fn outcome(
    stage: &mut Stage,
    next: (NodeIndex, LockId),
    since: Instant,
    free_at: Instant,
    bound: Duration,
) -> Result<Outcome, String> {
    let at = stage.await_grant(next.0, next.1, bound)?.at;
    Ok(Outcome {
        wrong: at < free_at,
        ..Outcome::after(at.saturating_since(since), bound)
    })
}

/// Measures from the death of the leader until another voter gets a free lock that it requests at that moment.
fn leader_killed(seed: u64, bound: Duration, ttl: Duration) -> Result<Outcome, String> {
    next_leader(settled(seed, SIZE), seed, bound, ttl)
}

/// As [`leader_killed`], without a quorum.
fn leader_killed_without_quorum(seed: u64, bound: Duration, ttl: Duration) -> Result<Outcome, String> {
    next_leader(settled(seed, 0), seed, bound, ttl)
}

fn next_leader(mut stage: Stage, seed: u64, bound: Duration, ttl: Duration) -> Result<Outcome, String> {
    let (leader, requester) = (stage.leader()?, stage.followers()?[seed as usize % 2]);
    let killed_at = stage.now();
    stage.kill(leader, FOREVER);
    let id = stage.request_lock(requester, request(bound, ttl))?;
    outcome(&mut stage, (requester, id), killed_at, killed_at, bound)
}

/// Measures from the first start until a voter gets a lock that it requests as soon as all run. Without a quorum.
fn cold_start_without_quorum(seed: u64, bound: Duration, ttl: Duration) -> Result<Outcome, String> {
    let mut stage = start(seed, 0);
    let since = stage.now();
    stage.wait_until("all run", bound, |stage| stage.apps().count() == SIZE)?;
    let requester = stage.voters()[seed as usize % SIZE];
    let id = stage.request_lock(requester, request(bound, ttl))?;
    outcome(&mut stage, (requester, id), since, since, bound)
}

/// Measures from the death of a holder that does not lead.
fn holder_killed(seed: u64, bound: Duration, ttl: Duration) -> Result<Outcome, String> {
    let mut stage = settled(seed, SIZE);
    let [holder, waiter] = stage.followers()?;
    let held = stage.acquire(holder, request(SOON, ttl))?;
    let id = stage.queue(waiter, request(FOREVER, ttl))?;
    run_random_time(&mut stage);
    let (killed_at, free_at) = (stage.now(), stage.lease_end(held));
    stage.kill(holder, FOREVER);
    outcome(&mut stage, (waiter, id), killed_at, free_at, bound)
}

fn leaves(seed: u64, bound: Duration, ttl: Duration, leading: bool) -> Result<Outcome, String> {
    let mut stage = settled(seed, SIZE);
    let [other, waiter] = stage.followers()?;
    let holder = if leading { stage.leader()? } else { other };
    let held = stage.acquire(holder, request(SOON, ttl))?;
    let id = stage.queue(waiter, request(FOREVER, ttl))?;
    run_random_time(&mut stage);
    let since = stage.now();
    stage.with(holder, |cx| cx.leave());
    // The application needs a moment to finish its work under the lock.
    stage.run_for(Duration::from_millis(1));
    stage.release(holder, held.id)?;
    outcome(&mut stage, (waiter, id), since, since, bound)
}

/// Measures from the moment at which a holder begins to leave.
fn holder_leaves(seed: u64, bound: Duration, ttl: Duration) -> Result<Outcome, String> {
    leaves(seed, bound, ttl, false)
}

fn leader_leaves(seed: u64, bound: Duration, ttl: Duration) -> Result<Outcome, String> {
    leaves(seed, bound, ttl, true)
}

/// Measures from a release until the second waiter has the lock. The first waiter has just died.
fn dead_waiter(seed: u64, bound: Duration, ttl: Duration) -> Result<Outcome, String> {
    let mut stage = settled(seed, SIZE);
    let (leader, [crashed, waiter]) = (stage.leader()?, stage.followers()?);
    let held = stage.acquire(leader, request(SOON, ttl))?;
    stage.queue(crashed, request(FOREVER, ttl))?;
    let id = stage.queue(waiter, request(FOREVER, ttl))?;
    run_random_time(&mut stage);
    stage.kill(crashed, FOREVER);
    let since = stage.now();
    stage.release(leader, held.id)?;
    outcome(&mut stage, (waiter, id), since, since, bound)
}

/// Measures from a release until each of a thousand waiters has had the lock.
fn many_waiters(seed: u64, bound: Duration, ttl: Duration) -> Result<Outcome, String> {
    let mut stage = settled(seed, SIZE);
    let (leader, others) = (stage.leader()?, stage.followers()?);
    let held = stage.acquire(leader, request(SOON, ttl))?;
    for nth in 0..WAITERS as usize {
        stage.request_lock(others[nth % 2], request(FOREVER, ttl))?;
    }
    stage.wait_until("all wait", bound, |stage| {
        stage.waiter_count(KEY) == WAITERS as usize
    })?;
    for node in others {
        stage.with_app(node, |client, _| client.releases_at_once = true);
    }
    let since = stage.now();
    stage.release(leader, held.id)?;
    let tokens = |stage: &Stage| {
        let events = others.iter().flat_map(|&node| stage.lock_events(node));
        let tokens = events.filter_map(|(_, event)| match *event {
            LockEvent::Granted { token, .. } => Some(token),
            _ => None,
        });
        tokens.collect::<Vec<_>>()
    };
    stage.wait_until("all were served", bound, |stage| {
        tokens(stage).len() == WAITERS as usize
    })?;
    let mut distinct = tokens(&stage);
    distinct.push(held.token);
    distinct.sort_unstable();
    distinct.dedup();
    Ok(Outcome {
        wrong: distinct.len() != WAITERS as usize + 1,
        ..Outcome::after(stage.now().saturating_since(since), bound)
    })
}

/// Measures from the death of the two voters that do not hold the lock. Their group ends, and the lock is free when
/// its lease ends. One of the restarted voters waits for it.
fn two_killed(seed: u64, bound: Duration, ttl: Duration) -> Result<Outcome, String> {
    let mut stage = settled(seed, SIZE);
    let (leader, [a, b]) = (stage.leader()?, stage.followers()?);
    let mut victims = vec![leader, a, b];
    let holder = victims.remove(seed as usize % SIZE);
    let held = stage.acquire(holder, request(SOON, ttl))?;
    run_random_time(&mut stage);
    let (killed_at, free_at) = (stage.now(), stage.lease_end(held));
    for victim in victims {
        let downtime = stage.random_time(RESTART_WITHIN);
        stage.kill(victim, downtime);
    }
    stage.run_until(RESTART_WITHIN, |stage| stage.apps().count() == SIZE);
    let waiter = stage.voters().into_iter().find(|&node| node != holder);
    let waiter = waiter.ok_or("no other voter runs")?;
    let id = stage.request_lock(waiter, request(FOREVER, ttl))?;
    stage.await_grant(waiter, id, bound)?;
    // The local lease ended earlier if the holder abandoned its group first.
    let mut events = stage.lock_events(holder).iter();
    let lost = events.find(|(_, event)| matches!(event, LockEvent::Lost { .. }));
    let free_at = lost.map_or(free_at, |&(at, _)| at.min(free_at));
    outcome(&mut stage, (waiter, id), killed_at, free_at, bound)
}
