//! Each test leaves one rule out of the core, by a deliberate bug. The checker must report a violation then, and only
//! then.

use super::*;
use crate::checkers::consensus::Shared;
use crate::checkers::testing::{A, B, C, cluster, expect_error, secs};
use crate::schedule::Schedule;
use crate::sim::Sim;
use crate::world::Process;
use quorate_core::Locks;
use quorate_core::raft::Position;

/// Runs an open group of three with and without the bug. Expects a violation that contains `expected` only with it.
#[track_caller]
fn expect_violation_only_with(bug: &'static str, events: fn(&mut Sim), expected: &str) {
    for planted in [None, Some(bug)] {
        let _planted = crate::mutant::plant(planted);
        let mut sim = cluster();
        sim.run_for(secs(40));
        assert_eq!(sim.violations(), []);
        events(&mut sim);
        let mut violations = sim.violations().iter();
        let Some(bug) = planted else {
            assert_eq!(violations.next(), None);
            continue;
        };
        let violation = violations.find(|violation| violation.source == "consensus");
        let violation = violation.unwrap_or_else(|| panic!("no checker reports {bug}"));
        assert!(violation.message.contains(expected), "{violation}");
    }
}

/// Returns the three members, the leader first.
fn leader_first(sim: &Sim) -> [NodeIndex; 3] {
    let mut all = [A, B, C];
    all.sort_by_key(|&node| sim.node_of(node).replica().leadership().is_none());
    all
}

#[test]
#[ignore = "needs deliberate bugs: lab/README.md"]
fn leader_is_reported_when_no_seat_answers() {
    let cut_off = |sim: &mut Sim| {
        let [leader, one, other] = leader_first(sim);
        sim.partition(&[leader], &[one, other]);
        sim.run_for(secs(10));
    };
    let expected = "but only 0 other seats were in contact";
    expect_violation_only_with("deposed-never-steps-down", cut_off, expected);
}

#[test]
#[ignore = "needs deliberate bugs: lab/README.md"]
fn emptied_seat_is_reported_when_no_learner_waits() {
    let cut = |sim: &mut Sim| {
        let [leader, one, _] = leader_first(sim);
        sim.cut(leader, one);
        sim.run_for(secs(10));
    };
    expect_violation_only_with("seats-emptied-early", cut, "no learner can take the seat");
}

#[test]
#[ignore = "needs deliberate bugs: lab/README.md"]
fn emptied_seat_is_reported_when_others_lack_quorum() {
    let leave = |sim: &mut Sim| {
        let [_, one, other] = leader_first(sim);
        sim.crash(one);
        sim.run_for(secs(3));
        sim.with(other, |cx| cx.leave());
        sim.run_for(secs(5));
    };
    let expected = "only 0 other seats were in contact: a quorum is 2";
    expect_violation_only_with("needed-voters-leave", leave, expected);
}

#[test]
#[ignore = "needs deliberate bugs: lab/README.md"]
fn candidate_is_reported_when_it_had_no_prevotes() {
    let cut_off = |sim: &mut Sim| {
        let [leader, one, other] = leader_first(sim);
        sim.partition(&[other], &[leader, one]);
        sim.run_for(secs(10));
    };
    let expected = "but at most 0 other seats accepted its pre-vote";
    expect_violation_only_with("removed-node-raises-terms", cut_off, expected);
}

#[test]
fn vote_is_reported_when_candidate_did_not_campaign_or_lacks_entries() {
    let sim = cluster();
    let start = |(_, process): (_, &Process)| {
        let replica = process.node().expect("it runs").replica();
        let term = 7;
        let summary = ReplicaSummary::of(replica);
        Some(ObservedReplica::new(ReplicaSummary { term, ..summary }))
    };
    let mut observed: Vec<_> = sim.world().processes().map(start).collect();
    let before = observed[A.0].as_ref().expect("it is there").summary;
    let position = |index| Position { term: 6, index };
    let candidate = sim.node_of(B).replica().id();
    let vote = |observed: &[_], last| {
        let vote = Some(candidate);
        let summary = ReplicaSummary { vote, last, ..before };
        check_vote(sim.world(), observed, &before, &summary)
    };
    expect_error(vote(&observed, position(4)), "last campaigned in term 0");
    observed[B.0].as_mut().expect("it is there").campaign = (7, position(4));
    assert_eq!(vote(&observed, position(4)), Ok(()));
    expect_error(vote(&observed, position(5)), "its own log ends at");
}

#[test]
fn small_group_is_reported_when_its_creator_did_not_wait() {
    let config = crate::config().locks(Locks::cluster_size(3));
    expect_error(check_wait(&config, secs(3), 2), "must wait for 3.2s");
    assert_eq!(check_wait(&config, secs(4), 2), Ok(()));
    assert_eq!(check_wait(&config, secs(1), 3), Ok(()));
}

#[test]
fn abandoned_group_is_reported_when_voters_are_out_of_reach() {
    let mut sim = cluster();
    let abandoned = |sim: &Sim| {
        let truth = sim
            .observer::<Shared>()
            .expect("it is there")
            .borrow()
            .truth
            .clone();
        check_abandoned(sim.world(), &truth.borrow(), B)
    };
    assert_eq!(abandoned(&sim), Ok(()));
    sim.partition(&[B], &[A, C]);
    sim.run_for(secs(10));
    expect_error(abandoned(&sim), "only 1 voters are in contact: must be 2");
}

#[test]
#[ignore = "needs deliberate bugs: lab/README.md"]
fn round_is_reported_when_answered_without_bootstrap() {
    let restart = |sim: &mut Sim| {
        // That checker would report the answer first, if it can read the frames.
        sim.remove_checker("premises");
        let [_, one, other] = leader_first(sim);
        let config = crate::config()
            .locks(Locks::cluster_size(3))
            .seed(sim.addr(one).to_string());
        sim.crash(other);
        sim.start(config);
        sim.run_for(secs(30));
    };
    let expected = "which has not stored the bootstrap entry";
    expect_violation_only_with("rounds-by-the-empty", restart, expected);
}

/// With this loss, leaders remove members and add them again, and groups meet and yield.
const LOSSY: &str = "hosts 5
cluster_size 0
fast true
chaos 30s
messages 0
requests 0
locks 267
5s +25s burst-loss from=* to=* permille=650 burst=32";

#[test]
fn best_effort_groups_break_no_rule_under_heavy_loss() {
    for seed in 21..41 {
        let schedule: Schedule = LOSSY.parse().expect("the schedule is valid");
        assert_eq!(crate::run(&Schedule { seed, ..schedule }, true).violation, None);
    }
}
