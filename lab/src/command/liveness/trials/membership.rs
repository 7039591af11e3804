//! Trials of membership. Most measure the time until all members have the correct list.

use super::{Outcome, Trial, builder, heartbeat_timeouts, recovery_bound};
use quorate_core::{ClusterEvent, Event, LeaveReason, NodeId};
use quorate_sim::{DnsFault, Duration, FaultKind, Host, HostSet, Instant, Link, NodeIndex, Stage, config};
use std::collections::BTreeSet;

const CRASH_TIMEOUTS: u32 = 10;

pub(super) fn rows() -> Vec<Trial> {
    let crashes = || heartbeat_timeouts(CRASH_TIMEOUTS);
    vec![
        Trial::new("crash detected by all, 3 members", crashes(), |seed| {
            crash(seed, 3)
        }),
        Trial::new("crash detected by all, 20 members", crashes(), |seed| {
            crash(seed, 20)
        }),
        Trial::new("crash detected by all, 100 members", crashes(), |seed| {
            crash(seed, 100)
        }),
        Trial::new("false deaths, 20 members, 0 % loss", recovery_bound(), |seed| {
            false_failures(seed, 0)
        }),
        Trial::new("false deaths, 20 members, 5 % loss", recovery_bound(), |seed| {
            false_failures(seed, 50)
        }),
        Trial::new("false deaths, 20 members, 30 % loss", recovery_bound(), |seed| {
            false_failures(seed, 300)
        }),
        Trial::new(
            "reunion of halves after 10 min, with DNS",
            recovery_bound(),
            |seed| reunion(seed, true),
        ),
        Trial::new(
            "reunion of halves after 10 min, without DNS",
            recovery_bound(),
            |seed| reunion(seed, false),
        ),
        Trial::new("cluster whole after start, 7 members", recovery_bound(), |seed| {
            start(seed, 7)
        }),
        Trial::new("join known to all, 20 members", recovery_bound(), |seed| {
            join(seed, 20)
        }),
        Trial::new("join known to all, 100 members", recovery_bound(), |seed| {
            join(seed, 100)
        }),
        Trial::new(
            "rejoin after a crash of half, 6 members",
            recovery_bound(),
            |seed| rejoin(seed, 3, 6),
        ),
        Trial::new(
            "rejoin after a crash of all, 6 members",
            recovery_bound(),
            |seed| rejoin(seed, 6, 6),
        ),
    ]
}

/// Interval between two checks. Measured times are exact, because they come from the events.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Starts this number of members on hosts of their own, which find each other by a DNS name.
fn start_by_name(seed: u64, members: usize) -> Stage {
    Stage::from(builder(seed).hosts(members))
}

/// Starts members that find each other by the address of the first. Waits until all list each other and have settled.
fn settled(seed: u64, members: usize) -> Result<Stage, String> {
    let mut stage = start_by_name(seed, 0);
    stage.join_all(members, config());
    settle(stage, seed)
}

/// As [`settled`], but the members find each other by a DNS name.
fn settled_by_name(seed: u64, members: usize) -> Result<Stage, String> {
    let mut stage = start_by_name(seed, members);
    stage.run_for(Duration::from_secs(1));
    settle(stage, seed)
}

fn settle(mut stage: Stage, seed: u64) -> Result<Stage, String> {
    let begin = stage.now();
    reunite(&mut stage, begin)?;
    // Heartbeats are sent at least every second. Each seed continues at another moment between two of them.
    let moment = Duration::from_micros(seed.wrapping_mul(618_033) % 1_000_000);
    stage.run_for(Duration::from_secs(10) + moment);
    Ok(stage)
}

/// Runs until `find` returns a value, for at most `bound` after `since`.
fn poll<T>(
    stage: &mut Stage,
    since: Instant,
    bound: Duration,
    find: impl Fn(&Stage) -> Option<T>,
) -> Result<T, String> {
    while find(stage).is_none() && stage.now().saturating_since(since) <= bound {
        stage.run_for(CHECK_INTERVAL);
    }
    find(stage).ok_or_else(|| format!("nothing was found within {bound:?}"))
}

/// Runs until the cluster is whole. Measures from `since` to the last change of a list.
fn reunite(stage: &mut Stage, since: Instant) -> Result<Outcome, String> {
    poll(stage, since, recovery_bound(), |stage| {
        stage.is_whole().then_some(())
    })?;
    let is_change = |event: &Event| {
        matches!(
            event,
            Event::Cluster(ClusterEvent::MemberJoined(_)) | Event::Cluster(ClusterEvent::MemberLeft { .. })
        )
    };
    let changes = stage.apps().filter_map(|(node, _)| {
        let mut events = stage.events(node).iter().rev();
        events.find(|(_, event)| is_change(event)).map(|&(at, _)| at)
    });
    let last = changes.max().ok_or("no list has changed")?;
    Ok(Outcome::after(last.saturating_since(since), recovery_bound()))
}

/// Returns the members that a node has reported as failed since a time, the last one first.
fn failures(stage: &Stage, node: NodeIndex, since: Instant) -> impl Iterator<Item = (Instant, NodeId)> {
    let events = stage.events(node).iter().rev();
    let events = events.take_while(move |&&(at, _)| at > since);
    events.filter_map(|(at, event)| match event {
        Event::Cluster(ClusterEvent::MemberLeft {
            member,
            reason: LeaveReason::Failed,
        }) => Some((*at, member.id)),
        _ => None,
    })
}

/// Measures from a crash until all other members have reported it.
fn crash(seed: u64, members: usize) -> Result<Outcome, String> {
    let mut stage = settled(seed, members)?;
    let victim = NodeIndex(seed as usize % members);
    let (id, crashed_at) = (stage.id(victim), stage.now());
    stage.crash(victim);
    let bound = heartbeat_timeouts(CRASH_TIMEOUTS);
    let times = poll(&mut stage, crashed_at, bound, |stage| {
        let times = stage.apps().map(|(node, _)| {
            let mut failures = failures(stage, node, crashed_at);
            failures.find(|&(_, failed)| failed == id).map(|(at, _)| at)
        });
        times.collect::<Option<Vec<_>>>()
    })?;
    let last = times.into_iter().max().ok_or("no other member runs")?;
    let reports_only_crash = |(node, _)| stage.departures(node) == [(id, LeaveReason::Failed)];
    Ok(Outcome {
        wrong: !stage.apps().all(reports_only_crash),
        ..Outcome::after(last.saturating_since(crashed_at), bound)
    })
}

/// Simulated time in which false reports are counted.
const OBSERVED: Duration = Duration::from_secs(120);

/// Counts how often a live member is reported as failed. More reports about it count only after all others list it
/// again.
fn false_failures(seed: u64, loss: u16) -> Result<Outcome, String> {
    const MEMBERS: usize = 20;
    let mut stage = settled(seed, MEMBERS)?;
    let begin = stage.now();
    stage.set_link(Link::default().loss(loss));
    let mut failed: BTreeSet<NodeId> = BTreeSet::new();
    let mut count = 0;
    while stage.now().saturating_since(begin) < OBSERVED {
        let before = stage.now();
        stage.run_for(CHECK_INTERVAL);
        for (node, _) in stage.apps() {
            let new = failures(&stage, node, before).filter(|&(_, id)| failed.insert(id));
            count += new.count() as u64;
        }
        failed.retain(|&id| {
            let lists = |node| stage.id(node) == id || stage.node_of(node).member(id).is_some();
            !stage.apps().all(|(node, _)| lists(node))
        });
    }
    stage.set_link(Link::default());
    let healed_at = stage.now();
    Ok(Outcome {
        count,
        node_hours: MEMBERS as f64 * OBSERVED.as_secs_f64() / 3_600.0,
        ..reunite(&mut stage, healed_at).unwrap_or_default()
    })
}

/// Measures from the end of a split into halves until all members list each other again.
fn reunion(seed: u64, dns: bool) -> Result<Outcome, String> {
    const MEMBERS: usize = 6;
    const CUT: Duration = Duration::from_secs(600);
    let mut stage = settled_by_name(seed, MEMBERS)?;
    if !dns {
        let how = DnsFault::Error;
        stage.inject(FaultKind::Dns { how }, CUT + 2 * recovery_bound());
    }
    let left = HostSet::of(0..MEMBERS / 2);
    stage.inject(FaultKind::Split { left }, CUT);
    let healed_at = stage.now() + CUT;
    stage.run_for(CUT);
    // Other runs would measure something else: a half did not detect the split, or DNS did not work or fail as
    // planned.
    let is_expected = stage.apps().all(|(node, _)| {
        let mut events = stage.events(node).iter();
        let resolved =
            !events.any(|(_, event)| matches!(event, Event::Cluster(ClusterEvent::ResolveFailed { .. })));
        stage.node_of(node).members().count() + 1 == MEMBERS / 2 && resolved == dns
    });
    if !is_expected {
        return Err("the split or DNS had another effect".into());
    }
    reunite(&mut stage, healed_at)
}

/// Measures from the first start until all members list each other.
fn start(seed: u64, members: usize) -> Result<Outcome, String> {
    let mut stage = start_by_name(seed, members);
    let begin = stage.now();
    let second = Duration::from_secs(1);
    stage.wait_until("all run", second, |stage| stage.apps().count() == members)?;
    reunite(&mut stage, begin)
}

/// Measures from the start of one more member until all members list each other.
fn join(seed: u64, members: usize) -> Result<Outcome, String> {
    let mut stage = settled(seed, members)?;
    let begin = stage.now();
    stage.join(config());
    reunite(&mut stage, begin)
}

/// Measures from the restart of some members, 1 s after they crashed. Ends when all list the new processes and none
/// that crashed.
fn rejoin(seed: u64, crashing: usize, members: usize) -> Result<Outcome, String> {
    const DOWNTIME: Duration = Duration::from_secs(1);
    let mut stage = settled_by_name(seed, members)?;
    for host in (0..crashing).map(Host) {
        stage.inject(FaultKind::Crash { host }, DOWNTIME);
    }
    let restarted_at = stage.now() + DOWNTIME;
    stage.run_for(DOWNTIME);
    let moment = Duration::from_millis(1);
    stage.wait_until("all run", moment, |stage| stage.apps().count() == members)?;
    reunite(&mut stage, restarted_at)
}

#[cfg(test)]
mod tests {
    use super::super::assert_recovers;
    use super::*;

    #[test]
    fn all_members_detect_crash_in_time() {
        let limit = heartbeat_timeouts(1) + Duration::from_secs(1);
        assert_recovers(20, limit, |seed| crash(seed, 5));
    }
}
