//! Trials of groups. Each measures the time until an open group, whose leader all running voters know, has granted
//! a free lock.

use super::{Client, FOREVER, Outcome, Trial, builder, lease, recovery_bound, start_voters, voter};
use quorate_core::{ConsensusProblem, GroupId, LockRequest, Locks};
use quorate_sim::{Config, Duration, FaultKind, Host, Instant, Link, NodeIndex, WITNESS, config};

type Stage = quorate_sim::Stage<Client>;

/// Maximum time until a killed voter is restarted.
pub(super) const RESTART_WITHIN: Duration = Duration::from_secs(1);

/// Returns the bound on electing a leader: ten of the longest election timeouts.
pub(super) fn election_bound() -> Duration {
    config().tuning.election_timeout * 2 * 10
}

/// Returns the bound on creating and opening a group, including the time in which voters find each other.
pub(super) fn bootstrap_bound() -> Duration {
    let config = config();
    recovery_bound() + config.tuning.bootstrap_delay + config.tuning.bootstrap_wait + lease(config.max_ttl)
}

/// Returns the bound on replacing a group that has lost its quorum.
pub(super) fn new_group_bound() -> Duration {
    config().max_ttl + config().tuning.heartbeat_timeout * 2 + bootstrap_bound()
}

/// Returns the bound on one step of a rolling update: the old process waits for its replacement, then leaves.
fn update_step_bound() -> Duration {
    config().tuning.leave_wait + config().tuning.leave_timeout + recovery_bound()
}

pub(super) fn rows() -> Vec<Trial> {
    let mut rows = Vec::new();
    let mut row = |name: String, bound: Duration, run: Box<dyn Fn(u64) -> Result<Outcome, String> + Sync>| {
        rows.push(Trial::new(format!("group: {name}"), bound, run));
    };
    for n in 1..=7 {
        row(
            format!("cold start, {n} of {n}"),
            bootstrap_bound(),
            Box::new(move |seed| cold_start(seed, n, 0, 0)),
        );
    }
    for n in 3..=7 {
        row(
            format!("cold start, {} of {n}", n - 1),
            bootstrap_bound(),
            Box::new(move |seed| cold_start(seed, n, 1, 0)),
        );
    }
    for (n, percent) in [(3, 10), (3, 30), (5, 10), (5, 30)] {
        row(
            format!("cold start, {n} of {n}, {percent} % loss"),
            bootstrap_bound(),
            Box::new(move |seed| cold_start(seed, n, 0, percent * 10)),
        );
    }
    for n in 3..=7 {
        row(
            format!("leader of {n} killed for good"),
            election_bound(),
            Box::new(move |seed| kill(seed, n, Victims::Leader, 0)),
        );
    }
    for n in 1..=5 {
        let q = n / 2 + 1;
        let mut counts = vec![1, q - 1, q, n];
        counts.retain(|&count| count > 0);
        counts.sort_unstable();
        counts.dedup();
        for count in counts {
            row(
                format!("{count} of {n} killed, all back"),
                new_group_bound(),
                Box::new(move |seed| kill(seed, n, Victims::Any(count), count)),
            );
        }
    }
    for (n, killed, restarted) in [
        // The remaining seats are a quorum, and the group continues.
        (3, 1, 0),
        (4, 1, 0),
        (5, 1, 0),
        (5, 2, 0),
        (5, 2, 1),
        // A quorum of voters runs again, and creates a new group.
        (3, 2, 1),
        (3, 3, 2),
        (4, 2, 1),
        (4, 4, 3),
        (5, 3, 1),
        (5, 5, 3),
        (5, 5, 4),
    ] {
        row(
            format!("{killed} of {n} killed, {restarted} back"),
            new_group_bound(),
            Box::new(move |seed| kill(seed, n, Victims::Any(killed), restarted)),
        );
    }
    for n in [3, 5] {
        let mut steps = vec![Step::NoVotes, Step::HasVotes];
        steps.extend((0..n).map(Step::Sent));
        steps.extend([Step::Committed, Step::Grace]);
        for step in steps {
            row(
                format!("creator of {n} killed {}, and back", step.name()),
                new_group_bound(),
                Box::new(move |seed| candidate_killed(seed, n, step)),
            );
        }
    }
    for n in [3, 5] {
        row(
            format!("all {n} isolated for 10 min"),
            recovery_bound() + election_bound(),
            Box::new(move |seed| isolation(seed, n)),
        );
    }
    for n in [3, 5] {
        for surge in [false, true] {
            for slow in [false, true] {
                let pace = if slow { "slow" } else { "quick" };
                let order = if surge {
                    "with a witness and a surge"
                } else {
                    "in place"
                };
                row(
                    format!("rolling update of {n} {order}, {pace}"),
                    update_step_bound() * n as u32,
                    Box::new(move |seed| rolling_update(seed, n, surge, slow)),
                );
            }
        }
    }
    rows
}

fn start(seed: u64, size: usize) -> Stage {
    start_with(seed, size, voter(size))
}

fn start_with(seed: u64, size: usize, settings: Config) -> Stage {
    let app = Client {
        releases_at_once: true,
    };
    start_voters(builder(seed), size, settings, app)
}

/// Runs until an open group, whose leader all running voters know, has granted a lock. Returns the time from `since` to
/// the grant, the group, and the token.
fn time_to_recovery(
    stage: &mut Stage,
    since: Instant,
    bound: Duration,
) -> Result<(Duration, GroupId, u64), String> {
    let end = since + bound;
    while stage.now() < end {
        let left = end.saturating_since(stage.now());
        stage.wait_until("an open group has a leader", left, |stage| {
            let leader = stage.leader_of(&stage.voters());
            leader.is_some_and(|leader| stage.decisions(leader).is_ok_and(|decisions| decisions.is_open))
        })?;
        let requester = stage.voters()[0];
        // A new key each time, so that no earlier lock delays the grant.
        let request = LockRequest::new(format!("at {:?}", stage.now()));
        let Ok(id) = stage.request_lock(requester, request) else {
            stage.run_for(config().tuning.consensus_heartbeat);
            continue;
        };
        let left = end.saturating_since(stage.now());
        let outcome = stage.await_value("the request has an outcome", left, |stage| {
            stage.outcome(requester, id)
        })?;
        if let (Ok(grant), Some(group)) = (outcome, stage.replica(requester).group()) {
            return Ok((grant.at.saturating_since(since), group, grant.token));
        }
    }
    Err("no lock was granted".into())
}

/// Waits for the recovery, and checks the group and its token.
fn outcome(
    stage: &mut Stage,
    since: Instant,
    bound: Duration,
    is_correct: impl FnOnce(GroupId, u64) -> bool,
) -> Result<Outcome, String> {
    let (after, group, token) = time_to_recovery(stage, since, bound)?;
    Ok(Outcome {
        wrong: !is_correct(group, token),
        ..Outcome::after(after, bound)
    })
}

/// Waits for the first group, and takes locks at a time that differs between seeds. Returns the group and its highest
/// token.
fn settle(stage: &mut Stage) -> Result<(GroupId, u64), String> {
    time_to_recovery(stage, stage.now(), bootstrap_bound())?;
    stage.run_for(Duration::from_secs(10));
    let moment = stage.random_time(Duration::from_secs(1));
    stage.run_for(moment);
    let (_, group, token) = time_to_recovery(stage, stage.now(), election_bound())?;
    Ok((group, token))
}

/// Measures from the first start until a group grants a lock.
fn cold_start(seed: u64, size: usize, missing: usize, loss: u16) -> Result<Outcome, String> {
    let mut stage = start(seed, size);
    stage.set_link(Link::default().loss(loss));
    for host in 0..missing {
        let host = Host((seed as usize + host) % size);
        stage.inject(FaultKind::Crash { host }, FOREVER);
    }
    let begin = stage.now();
    // `time_to_recovery` ignores voters that have not started yet. So all of them have to run first.
    let all = size - missing;
    stage.run_until(Duration::from_secs(1), |stage| stage.apps().count() == all);
    outcome(&mut stage, begin, bootstrap_bound(), |_, _| true)
}

#[derive(Clone, Copy, Debug)]
enum Victims {
    Leader,
    Any(usize),
}

/// Measures from the moment at which some voters are killed. `restarted` of them restart, each after a random time.
fn kill(seed: u64, size: usize, victims: Victims, restarted: usize) -> Result<Outcome, String> {
    let mut stage = start(seed, size);
    let (group, highest) = settle(&mut stage)?;
    let killed = match victims {
        Victims::Leader => vec![stage.leader()?],
        Victims::Any(count) => {
            let mut voters = stage.voters();
            for i in (1..voters.len()).rev() {
                voters.swap(i, (stage.random() % (i as u64 + 1)) as usize);
            }
            voters.truncate(count);
            voters
        }
    };
    let remaining = size - killed.len();
    let killed_at = stage.now();
    for (i, &node) in killed.iter().enumerate() {
        let downtime = if i < restarted {
            stage.random_time(RESTART_WITHIN)
        } else {
            FOREVER
        };
        stage.kill(node, downtime);
    }
    // As above, all voters that restart have to run first.
    let all = remaining + restarted;
    stage.run_until(RESTART_WITHIN, |stage| stage.apps().count() == all);
    let has_quorum = remaining > size / 2;
    let bound = if has_quorum && restarted == 0 {
        election_bound()
    } else {
        new_group_bound()
    };
    // The group continues if it has kept a quorum. Otherwise, a new one replaces it.
    outcome(&mut stage, killed_at, bound, |new, token| {
        (new == group) == has_quorum && token > highest
    })
}

/// Moment at which the bootstrap candidate is killed.
#[derive(Clone, Copy, Debug)]
enum Step {
    /// It has no votes yet.
    NoVotes,
    /// It has enough votes, and has not created the group yet.
    HasVotes,
    /// This number of other voters has received the `Bootstrap` entry.
    Sent(usize),
    /// `Bootstrap` is committed, and the group is not open yet.
    Committed,
    /// A random moment in the grace, while one voter is missing.
    Grace,
}

impl Step {
    fn name(self) -> String {
        match self {
            Self::NoVotes => "before votes".into(),
            Self::HasVotes => "after Q votes".into(),
            Self::Sent(count) => format!("when Bootstrap went to {count}"),
            Self::Committed => "after the commit".into(),
            Self::Grace => "in the grace period".into(),
        }
    }
}

/// Measures from the death of a bootstrap candidate. Of several runs, uses the first in which it could be killed at
/// `step`.
fn candidate_killed(seed: u64, size: usize, step: Step) -> Result<Outcome, String> {
    const TRIES: u64 = 50;
    let mut runs = (0..TRIES).map(|another| seed + another * 1_000_003);
    let outcome = runs.find_map(|seed| try_candidate(seed, size, step).ok());
    outcome.ok_or_else(|| "no candidate could be killed".into())
}

/// Fails if the candidate could not be killed at `step`.
fn try_candidate(seed: u64, size: usize, step: Step) -> Result<Outcome, String> {
    let mut stage = start(seed, size);
    let quorum = size / 2 + 1;
    if matches!(step, Step::HasVotes | Step::Grace) {
        // With all votes, the candidate would create the group at once. With all seats filled, there would be no
        // grace.
        let host = Host(seed as usize % size);
        stage.inject(FaultKind::Crash { host }, FOREVER);
    }
    let candidate = match step {
        Step::NoVotes => await_candidate(&mut stage, |votes| votes == 0)?,
        Step::HasVotes => await_candidate(&mut stage, |votes| votes + 1 >= quorum)?,
        // The last vote is still under way. When it arrives, the candidate creates the group at once. The voters
        // that are cut off do not receive the first entry.
        Step::Sent(count) => await_bootstrap(&mut stage, size, size - 1 - count)?,
        // One voter receives nothing. With the answers of all, the group would open at once.
        Step::Committed => await_bootstrap(&mut stage, size, 1)?,
        Step::Grace => await_commit(&mut stage)?,
    };
    if let Step::Committed = step {
        let leader = await_commit(&mut stage)?;
        if leader != candidate || stage.decisions(leader)?.is_open {
            return Err("another voter leads, or the group is open".into());
        }
    }
    if let Step::Grace = step {
        let after = stage.random_time(config().max_ttl);
        stage.run_for(after);
    }
    let killed_at = stage.now();
    let downtime = stage.random_time(RESTART_WITHIN);
    stage.kill(candidate, downtime);
    stage.run_for(downtime);
    if let Step::Sent(_) | Step::Committed = step {
        stage.heal();
    }
    let outcome = outcome(&mut stage, killed_at, new_group_bound(), |_, _| true);
    Ok(outcome.unwrap_or_default())
}

/// Runs until a bootstrap candidate has `enough` votes of other voters.
fn await_candidate(stage: &mut Stage, enough: impl Fn(usize) -> bool) -> Result<NodeIndex, String> {
    stage.await_value("a candidate has votes", recovery_bound(), |stage| {
        let has_enough = |&node: &NodeIndex| {
            let candidacy = stage.replica(node).candidacy().current();
            candidacy.is_some_and(|(_, votes)| enough(votes.count()))
        };
        stage.voters().into_iter().find(has_enough)
    })
}

/// Runs until a leader has committed an entry.
fn await_commit(stage: &mut Stage) -> Result<NodeIndex, String> {
    stage.await_value("a leader has committed an entry", bootstrap_bound(), |stage| {
        stage.leaders().find(|&node| stage.replica(node).commit() > 0)
    })
}

/// Runs until a group of all voters is created, while `cut_off` of them receive nothing from its creator.
fn await_bootstrap(stage: &mut Stage, size: usize, cut_off: usize) -> Result<NodeIndex, String> {
    let candidate = await_candidate(stage, |votes| votes + 2 == size)?;
    let mut others = stage.voters();
    others.retain(|&node| node != candidate);
    for &other in others.iter().take(cut_off) {
        stage.cut_one_way(candidate, other);
    }
    let one_heartbeat = config().tuning.consensus_heartbeat;
    stage.wait_until("the candidate leads", one_heartbeat, |stage| {
        stage.leaders().any(|leader| leader == candidate)
    })?;
    match stage.replica(candidate).seats() {
        Some(seats) if seats.len() == size => Ok(candidate),
        _ => Err("a voter has no seat".into()),
    }
}

/// Measures from the end of ten minutes in which no voter reached another.
fn isolation(seed: u64, size: usize) -> Result<Outcome, String> {
    const CUT: Duration = Duration::from_secs(600);
    let mut stage = start(seed, size);
    let (group, highest) = settle(&mut stage)?;
    stage.isolate_all();
    stage.run_for(CUT);
    let no_quorum = ConsensusProblem::NoQuorum {
        answering: 1,
        needed: (size / 2 + 1) as _,
    };
    let is_isolated = |node| {
        let status = stage.node_of(node).status(stage.now()).consensus;
        status.group_lost && status.problem.as_ref() == Some(&no_quorum)
    };
    if stage.leaders().next().is_some() || !stage.voters().into_iter().all(is_isolated) {
        return Err("a voter does not report its isolation".into());
    }
    let healed_at = stage.now();
    stage.heal();
    let bound = recovery_bound() + election_bound();
    outcome(&mut stage, healed_at, bound, |new, token| {
        // The counter of tokens continues.
        new == group && (highest + 1..highest + 10).contains(&token)
    })
}

/// Measures from the start of a rolling update until the group grants a lock to one of the new processes.
fn rolling_update(seed: u64, size: usize, surge: bool, slow: bool) -> Result<Outcome, String> {
    let settings = if surge {
        voter(0).locks(Locks::witness(WITNESS))
    } else {
        voter(size)
    };
    let mut stage = start_with(seed, size, settings.clone());
    let (group, highest) = settle(&mut stage)?;
    let begin = stage.now();
    // Slow rolling updates wait until each new voter is settled.
    let await_settled = |stage: &mut Stage, node: NodeIndex| {
        if slow {
            stage.run_until(update_step_bound(), |stage| stage.node_of(node).is_settled());
        }
    };
    // With a surge, the first new process runs on an additional host. Each later one runs on the host of the
    // process that left before.
    let mut free_addr = None;
    for node in stage.voters() {
        let addr = stage.addr(node);
        if surge {
            let new = match free_addr {
                Some(addr) => stage.start_at(addr, settings.clone()),
                None => stage.start(settings.clone()),
            };
            await_settled(&mut stage, new);
        }
        stage.with(node, |cx| cx.leave());
        stage.wait_until("it has left", update_step_bound(), |stage| {
            !stage.is_running(node)
        })?;
        free_addr = Some(addr);
        if !surge {
            let new = stage.start_at(addr, settings.clone());
            await_settled(&mut stage, new);
        }
    }
    let bound = update_step_bound() * size as u32;
    let outcome = outcome(&mut stage, begin, bound, |new, token| {
        new == group && token > highest
    })?;
    stage.wait_until("all voters have seats", Duration::from_secs(20), |stage| {
        stage
            .voters()
            .into_iter()
            .all(|node| stage.replica(node).is_seated())
    })?;
    Ok(outcome)
}

#[cfg(test)]
mod tests {
    use super::super::assert_recovers;
    use super::*;

    const fn secs(secs: u64) -> Duration {
        Duration::from_secs(secs)
    }

    fn grace() -> Duration {
        lease(config().max_ttl)
    }

    #[test]
    fn group_opens_right_after_grace_when_all_start() {
        for size in 1..=7 {
            assert_recovers(20, grace() + secs(2), |seed| cold_start(seed, size, 0, 0));
        }
    }

    #[test]
    fn competing_bootstraps_end_under_loss() {
        for (size, loss) in [(2, 100), (3, 100), (3, 300), (5, 100), (5, 300)] {
            assert_recovers(10, secs(100), |seed| cold_start(seed, size, 0, loss));
        }
    }

    #[test]
    fn bootstrap_succeeds_when_candidate_crashes() {
        assert_recovers(10, grace() + secs(10), |seed| {
            candidate_killed(seed, 3, Step::NoVotes)
        });
    }

    #[test]
    fn tokens_rise_after_total_restart() {
        for size in 1..=5 {
            assert_recovers(1, grace() + secs(20), |seed| {
                kill(seed, size, Victims::Any(size), size)
            });
        }
    }

    #[test]
    fn group_survives_isolation_of_all_members() {
        assert_recovers(1, secs(90), |seed| isolation(seed, 3));
    }

    #[test]
    fn rolling_updates_keep_group() {
        for size in [3, 5] {
            for (surge, slow) in [(false, false), (false, true), (true, false), (true, true)] {
                assert_recovers(1, secs(20) * size as u32, |seed| {
                    rolling_update(seed, size, surge, slow)
                });
            }
        }
    }
}
