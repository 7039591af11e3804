//! Trials with restarts and cuts that leave a quorum. Most measure the longest time without a grant.

use super::{FOREVER, Outcome, Trial, builder, start_voters, voter};
use quorate_core::{Event, LockEvent, LockRequest};
use quorate_sim::{App, Cx, Duration, Instant, NodeIndex};

type Stage = quorate_sim::Stage<User>;

/// Bound on the time without a grant: one election and some retransmissions.
const MAX_GAP: Duration = Duration::from_secs(3);
/// Bound on the time from the start of a voter until it has a seat.
const SEAT_BOUND: Duration = Duration::from_secs(1);
/// Time between the crash of a voter and its restart.
const DOWNTIME: Duration = Duration::from_secs(4);
/// Length of a cut. Connections across it expire before it ends.
const CUT: Duration = Duration::from_secs(15);
/// Bound on every condition that a trial waits for.
const WAIT_BOUND: Duration = Duration::from_secs(15);
/// Time that a trial continues after its last event.
const COOLDOWN: Duration = Duration::from_secs(6);
/// Pause between two locks of one user.
const PAUSE: Duration = Duration::from_millis(100);

/// A user that locks and unlocks its own key all the time.
#[derive(Clone, Copy, Debug)]
struct User;

impl App for User {
    fn start(&mut self, cx: &mut Cx<'_>) {
        cx.set_timer_in(PAUSE);
    }

    fn timeout(&mut self, cx: &mut Cx<'_>) {
        let request = LockRequest::new(format!("{:?}", cx.id())).wait(FOREVER);
        // A process that is leaving gets no locks.
        let _ = cx.lock(request);
    }

    fn event(&mut self, cx: &mut Cx<'_>, event: Event) {
        match event {
            Event::Lock(LockEvent::Granted { id, .. }) => {
                let _ = cx.unlock(id);
                cx.set_timer_in(PAUSE);
            }
            Event::Lock(LockEvent::Failed { .. }) => cx.set_timer_in(PAUSE),
            _ => {}
        }
    }
}

/// Returns the measured time.
type Run = fn(&mut Stage) -> Result<Duration, String>;

pub(super) fn rows() -> Vec<Trial> {
    let mut rows = Vec::new();
    for size in [3, 5] {
        let mut row = |name: &str, bound: Duration, run: Run| {
            let name = format!("restart: {name} of {size}");
            rows.push(Trial::new(name, bound, move |seed| {
                outcome(seed, size, bound, run)
            }));
        };
        row("polite stop after a crash, voters", MAX_GAP, stop_after_crash);
        row("polite stops one after the other, voters", MAX_GAP, stops);
        row(
            "leader killed after a cut from others, voters",
            MAX_GAP,
            leader_killed_after_cut,
        );
        row(
            "leader killed after others were cut off, voters",
            MAX_GAP,
            leader_killed_after_split,
        );
        row(
            "killed voter back after 4 s to its seat, voters",
            SEAT_BOUND,
            time_to_seat,
        );
    }
    rows
}

/// Runs a trial on a settled cluster. The result is wrong if the group changed.
fn outcome(seed: u64, size: usize, bound: Duration, run: Run) -> Result<Outcome, String> {
    // Without checkers, so that tests show that the trial itself detects deliberate bugs.
    let mut stage = start_voters(builder(seed).checkers(false), size, voter(size), User);
    stage.run_for(super::lease(voter(size).max_ttl) + Duration::from_secs(5));
    let moment = stage.random_time(Duration::from_secs(1));
    stage.run_for(moment);
    let before = stage.replica(leader(&stage)?).group();
    let longest_gap = run(&mut stage)?;
    let after = leader(&stage).map(|leader| stage.replica(leader).group());
    Ok(Outcome {
        wrong: after != Ok(before),
        ..Outcome::after(longest_gap, bound)
    })
}

fn leader(stage: &Stage) -> Result<NodeIndex, String> {
    let leader = stage.leaders().next();
    leader.ok_or_else(|| "there is no leader".into())
}

/// Returns the leader, then the other voters in random order. The group can lose all but a majority of them.
fn shuffled_voters(stage: &mut Stage) -> Vec<NodeIndex> {
    let leader = stage.leaders().next();
    let voters = stage.voters().into_iter();
    let mut all: Vec<_> = voters.map(|node| (stage.random(), node)).collect();
    all.sort_unstable_by_key(|&(order, node)| (Some(node) != leader, order));
    all.into_iter().map(|(_, node)| node).collect()
}

/// Runs for [`COOLDOWN`], then returns the longest time since `since` in which no user was granted a lock.
fn longest_gap(stage: &mut Stage, since: Instant) -> Duration {
    stage.run_for(COOLDOWN);
    let mut times = vec![since, stage.now()];
    for node in (0..stage.node_count()).map(NodeIndex) {
        let events = stage.lock_events(node).iter();
        let granted = events.filter(|(_, event)| matches!(event, LockEvent::Granted { .. }));
        times.extend(granted.map(|&(at, _)| at).filter(|&at| at > since));
    }
    times.sort_unstable();
    let gaps = times.windows(2).map(|pair| pair[1] - pair[0]);
    gaps.max().unwrap_or_default()
}

/// Waits until a process has ended, then starts another one at its address.
fn replace(stage: &mut Stage, node: NodeIndex) -> Result<(), String> {
    stage.wait_until("it has ended", WAIT_BOUND, |stage| !stage.is_running(node))?;
    let (addr, size) = (
        stage.addr(node),
        stage.world().process(node).config.locks.fixed_voters(),
    );
    stage.start_at(addr, voter(size));
    Ok(())
}

/// Crashes as many voters as the group can lose, and stops another one up to 6 s later. This is before or after the
/// crashed ones are replaced.
fn stop_after_crash(stage: &mut Stage) -> Result<Duration, String> {
    let voters = shuffled_voters(stage);
    let since = stage.now();
    let (killed, others) = voters[1..].split_at((voters.len() - 1) / 2);
    let stops_leader = stage.random().is_multiple_of(2);
    let stopped = if stops_leader { voters[0] } else { others[0] };
    for &node in killed {
        stage.crash(node);
    }
    let wait = stage.random_time(DOWNTIME * 3 / 2);
    stage.run_for(wait.min(DOWNTIME));
    if wait < DOWNTIME {
        stage.with(stopped, |cx| cx.leave());
        stage.run_for(DOWNTIME - wait);
    }
    for &node in killed {
        replace(stage, node)?;
    }
    if wait >= DOWNTIME {
        stage.run_for(wait - DOWNTIME);
        stage.with(stopped, |cx| cx.leave());
    }
    replace(stage, stopped)?;
    Ok(longest_gap(stage, since))
}

/// Stops all voters in turn, each as soon as the replacement of the previous one has started.
fn stops(stage: &mut Stage) -> Result<Duration, String> {
    let since = stage.now();
    for node in shuffled_voters(stage) {
        stage.with(node, |cx| cx.leave());
        replace(stage, node)?;
    }
    Ok(longest_gap(stage, since))
}

/// Cuts the leader off from as many voters as the group can lose. They still reach all others. Kills the leader
/// after that.
fn leader_killed_after_cut(stage: &mut Stage) -> Result<Duration, String> {
    let voters = shuffled_voters(stage);
    let since = stage.now();
    stage.partition(&voters[..1], &voters[1..=(voters.len() - 1) / 2]);
    stage.run_for(CUT);
    stage.kill(leader(stage)?, FOREVER);
    Ok(longest_gap(stage, since))
}

/// Splits off as many voters as the group can lose, and reconnects them. Kills the leader when all members list
/// each other again.
fn leader_killed_after_split(stage: &mut Stage) -> Result<Duration, String> {
    let voters = shuffled_voters(stage);
    let since = stage.now();
    let (left, right) = voters.split_at(voters.len() / 2 + 1);
    stage.partition(left, right);
    stage.run_for(CUT);
    stage.heal();
    stage.wait_until("all list each other", WAIT_BOUND, Stage::is_whole)?;
    stage.kill(leader(stage)?, FOREVER);
    Ok(longest_gap(stage, since))
}

/// Measures from the start of the replacement of a killed voter until it has a seat.
fn time_to_seat(stage: &mut Stage) -> Result<Duration, String> {
    let killed = shuffled_voters(stage)[1];
    let host = stage.host(killed);
    stage.kill(killed, DOWNTIME);
    stage.run_for(DOWNTIME);
    let began = stage.now();
    stage.wait_until("the new voter has a seat", WAIT_BOUND, |stage| {
        let new = stage.running_on(host);
        new.is_ok_and(|node| stage.replica(node).is_seated())
    })?;
    Ok(stage.now().saturating_since(began))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the rows with `name` in their names that fail for at least one of the first `seeds` seeds.
    fn failing(name: &str, seeds: u64) -> Vec<String> {
        let passes = |row: &Trial, seed| {
            let outcome = (row.run)(seed);
            outcome.recovered.is_some() && !outcome.wrong
        };
        let rows = rows().into_iter().filter(|row| row.name.contains(name));
        rows.filter(|row| !(0..seeds).all(|seed| passes(row, seed)))
            .map(|row| row.name)
            .collect()
    }

    #[test]
    fn grants_continue_during_restarts_with_quorum() {
        assert_eq!(failing("voters of 3", 4), Vec::<String>::new());
        assert_eq!(failing("voters of 5", 1), Vec::<String>::new());
    }

    #[test]
    #[ignore = "needs deliberate bugs: lab/README.md"]
    fn grants_stop_with_seat_bugs() {
        for (bug, row) in [
            ("needed-voters-leave", "polite stop after a crash, voters of 3"),
            (
                "seats-emptied-early",
                "leader killed after a cut from others, voters of 3",
            ),
            (
                "departed-keep-their-seats",
                "back after 4 s to its seat, voters of 3",
            ),
        ] {
            let _planted = crate::mutant::plant(Some(bug));
            assert_eq!(failing(row, 4).len(), 1, "{bug}");
        }
    }
}
