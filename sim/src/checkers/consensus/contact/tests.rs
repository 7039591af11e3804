//! Each test leaves one rule out of the core, by a deliberate bug. The checker must report a violation then, and only
//! then.

use super::*;
use crate::checkers::consensus::Shared;
use crate::checkers::testing::{A, B, C, cluster, expect_error, secs};
use crate::observe::{Observer, SimEvent};
use crate::run::run_observed;
use crate::schedule::Schedule;
use crate::sim::Sim;
use quorate_core::GroupId;
use quorate_core::raft::Position;
use std::collections::BTreeMap;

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
#[ignore = "needs deliberate bugs: lab/README.md"]
fn departed_leader_is_reported_when_no_voter_takes_over() {
    for planted in [None, Some("departed-leader-awaited")] {
        let _planted = crate::mutant::plant(planted);
        let schedule = Schedule::calm(7, 3);
        let mut sim = Sim::builder().schedule(schedule).collect_violations().build();
        sim.run_for(secs(10));
        let [leader, ..] = leader_first(&sim);
        sim.with(leader, |cx| cx.leave());
        sim.run_for(secs(10));
        let violation = sim.violations().first().map(|violation| &violation.message);
        let is_reported = violation.is_some_and(|message| message.contains("still follows"));
        assert_eq!(is_reported, planted.is_some(), "{violation:?}");
    }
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
    let config = crate::config().cluster_size(3);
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
        let config = crate::config().cluster_size(3).seed(sim.addr(one).to_string());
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
#[ignore = "takes long: .ci/run runs it"]
fn replica_may_answer_and_join_another_group_without_quorum() {
    // About one seed in fifteen shows it. The search begins with one that did.
    let seed_found = (21..221).find(|&seed| {
        let schedule: Schedule = LOSSY.parse().expect("the schedule is valid");
        let schedule = Schedule { seed, ..schedule };
        let (report, changes) = run_observed(&schedule, true, GroupChanges::default());
        assert_eq!(report.violation, None);
        changes.after_reply
    });
    assert!(
        seed_found.is_some(),
        "the situation no longer occurs: find another schedule"
    );
}

/// Detects an answer that the rule for rounds would report: the leader has it from a replica that has confirmed no
/// entry, and that replica now belongs to another group.
#[derive(Default)]
struct GroupChanges {
    groups: BTreeMap<RaftId, Option<GroupId>>,
    after_reply: bool,
}

impl Observer for GroupChanges {
    fn name(&self) -> &'static str {
        "went"
    }

    fn observe(&mut self, world: &World, sim_event: &SimEvent<'_>) -> Result<(), String> {
        let settled = match *sim_event {
            SimEvent::Settled { node } => world.process(node).node(),
            _ => None,
        };
        let Some(replica) = settled.map(Node::replica) else {
            return Ok(());
        };
        self.groups.insert(replica.id(), replica.group());
        let peers = replica.leadership().into_iter().flat_map(Leadership::peers);
        let mut answered = peers.filter(|(_, progress)| progress.matched() == 0 && progress.round() > 0);
        let changes = answered.any(|(raft_id, _)| {
            self.groups
                .get(&raft_id)
                .is_some_and(|&group| group != replica.group())
        });
        self.after_reply |= changes;
        Ok(())
    }
}
