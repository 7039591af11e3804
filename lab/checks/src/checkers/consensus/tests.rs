mod creation;

use super::ledger::Rules;
use super::ledger::tests::{FakeReplica, RULES, TestLedger, acquire, raft_id};
use super::view::ReplicaRole;
use super::*;
use crate::checkers::checked;
use crate::checkers::testing::{A, B, C, cluster, secs};
use quorate_core::Duration;
use quorate_core::internal::RaftId;
use quorate_core::raft::{Command as Entry, Position};
use quorate_sim::{FaultKind, Host, Schedule, Sim};

fn summary() -> ReplicaSummary {
    ReplicaSummary {
        raft_id: raft_id(1),
        group: Some(GroupId {
            creator: raft_id(2),
            attempt: 1,
        }),
        role: ReplicaRole::Follower,
        term: 3,
        vote: Some(raft_id(2)),
        commit: 4,
        applied: 4,
        last: Position { term: 3, index: 5 },
        base: Position::default(),
        floor: 9,
    }
}

#[test]
fn replica_change_is_reported_when_state_goes_back() {
    type Corrupt = fn(&mut ReplicaSummary);
    let cases: [(Corrupt, &str); 9] = [
        (|summary| summary.raft_id = raft_id(4), "continues as"),
        (|summary| summary.floor = 8, "fell from 9 to"),
        (|summary| summary.group = None, "without a new replica id"),
        (
            |summary| {
                summary.group = Some(GroupId {
                    creator: raft_id(3),
                    attempt: 1,
                })
            },
            "without a new replica id",
        ),
        (|summary| summary.term = 2, "went back from term 3"),
        (
            |summary| summary.commit = 3,
            "went back from term 3 and commit index 4",
        ),
        (|summary| summary.vote = Some(raft_id(3)), "changed its vote to"),
        (|summary| summary.vote = None, "changed its vote to"),
        (|summary| summary.raft_id.generation = 1, ""),
    ];

    for (corrupt, expected) in cases {
        let mut after = summary();
        corrupt(&mut after);
        match check_raft_id(&summary(), &after) {
            Err(error) => assert!(!expected.is_empty() && error.contains(expected), "{error}"),
            // A new replica may change everything else.
            Ok(()) => assert_eq!(expected, ""),
        }
    }

    let mut older = summary();
    older.raft_id.generation = 2;
    let error = check_raft_id(&older, &summary()).unwrap_err();
    assert!(error.contains("continues as"), "{error}");

    // A different vote in a later term is correct.
    let mut later = summary();
    later.term = 4;
    later.vote = Some(raft_id(3));
    assert_eq!(check_raft_id(&summary(), &later), Ok(()));
}

const fn at(secs: u64) -> Instant {
    Instant::from_millis(secs * 1_000)
}

/// Returns an open group of two replicas that has granted its creator a lock, with the first token above
/// `token_base`.
pub(in crate::checkers) fn group_with_lock(creator: RaftId, token_base: u64, created: u64) -> Ledger {
    let other = raft_id(9);
    let mut leader = FakeReplica::of(creator, [creator, other].into_iter().collect(), token_base);
    let rules = Rules {
        grace: Duration::ZERO,
        ..RULES
    };
    let mut test = TestLedger::new(&leader, rules, at(created));
    leader.append(Entry::Open);
    leader.append(acquire(creator));
    test.check(&leader).unwrap();
    test.check(&leader.follower_with_id(other)).unwrap();
    leader.commit(3);
    test.check(&leader).unwrap();
    assert!(test.ledger.tokens.is_some());
    test.ledger
}

#[test]
fn older_group_is_reported_when_active_after_younger() {
    let pair = |older: &Ledger, younger: &Ledger| between::check_pair(older, younger);
    let mut older = group_with_lock(raft_id(1), 100, 1);
    let younger = group_with_lock(raft_id(3), 200, 5);
    assert_eq!(pair(&older, &younger), Ok(()));

    older.newest_entry = at(6);
    let error = pair(&older, &younger).unwrap_err();
    assert!(
        error.contains("commits an entry that was appended after"),
        "{error}"
    );

    older.newest_entry = at(5);
    older.newest_round = at(6);
    let error = pair(&older, &younger).unwrap_err();
    assert!(
        error.contains("completes a quorum round that began after"),
        "{error}"
    );
}

#[test]
fn younger_group_is_reported_when_tokens_are_lower() {
    let older = group_with_lock(raft_id(1), 100, 1);
    let mut younger = group_with_lock(raft_id(3), 100, 5);

    // The wall clock was set back, and no voter knew the older tokens.
    assert_eq!(between::check_pair(&older, &younger), Ok(()));

    younger.known_floor = 102;
    let error = between::check_pair(&older, &younger).unwrap_err();
    assert!(
        error.contains("is not above token 101 of the older group"),
        "{error}"
    );

    younger.known_floor = 0;
    younger.wall_base = 102;
    let error = between::check_pair(&older, &younger).unwrap_err();
    assert!(
        error.contains("is not above token 101 of the older group"),
        "{error}"
    );
}

#[test]
fn filled_seat_is_reported_when_quorum_round_is_missing() {
    let learners = |caught_up, completed| Learners::of(raft_id(4), caught_up, completed);
    assert_eq!(learners(5, 5).check_filled(raft_id(4)), Ok(()));
    let error = learners(5, 4).check_filled(raft_id(4)).unwrap_err();
    assert!(error.contains("it had caught up before round 5"), "{error}");
    let error = learners(5, 9).check_filled(raft_id(3)).unwrap_err();
    assert!(error.contains("it had never caught up"), "{error}");
}

#[test]
fn clock_counts_as_wrong_during_fault() {
    let mut clocks = Clocks::default();
    clocks.set_bound(10);
    let drift = |ppm| FaultKind::Drift { host: Host(1), ppm };
    clocks.record_begin(at(1), 0, drift(10_000));
    assert!(clocks.within_bound_since(Host(1), at(0)));
    clocks.record_begin(at(2), 1, drift(-10_001));
    assert!(!clocks.within_bound_since(Host(1), at(9)) && clocks.within_bound_since(Host(0), at(0)));
    clocks.record_end(at(5), 1);
    assert!(!clocks.within_bound_since(Host(1), at(5)) && clocks.within_bound_since(Host(1), at(6)));
    let jump = FaultKind::Jump {
        host: Host(1),
        by: secs(1),
    };
    clocks.record_begin(at(8), 2, jump);
    assert!(!clocks.within_bound_since(Host(1), at(6)) && clocks.within_bound_since(Host(1), at(9)));
}

#[test]
fn initial_drift_is_compared_with_bound() {
    let is_within_bound = |ppm| {
        let mut schedule = Schedule::calm(7, 3);
        schedule.cluster_size = 3;
        schedule.chaos = secs(60);
        schedule.faults = vec![quorate_sim::Fault::new(
            Duration::ZERO,
            secs(60),
            FaultKind::Drift { host: Host(1), ppm },
        )];
        let mut sim = checked().schedule(schedule).build();
        sim.run_for(secs(10));
        let observer = sim.observer::<ConsensusObserver>().expect("it is there");
        let checker = observer.0.borrow();
        checker.clocks().within_bound_since(Host(1), at(5))
    };

    assert!(is_within_bound(50_000) && is_within_bound(-50_000));
    assert!(!is_within_bound(50_001) && !is_within_bound(-50_001));
}

#[test]
fn surplus_voters_are_counted() {
    let schedule = |cluster_size| {
        let mut schedule = Schedule::calm(3, 4);
        schedule.cluster_size = cluster_size;
        schedule.max_ttl = secs(1);
        schedule.chaos = secs(10);
        schedule
    };
    for (cluster_size, broken) in [(4, 0), (3, 1)] {
        let report = crate::run(&schedule(cluster_size), true);
        assert_eq!(report.violation, None);
        assert_eq!(report.coverage["more-voters-alive-than-may-be"], broken);
    }
}
