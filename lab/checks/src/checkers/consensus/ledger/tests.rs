use super::*;
use crate::checkers::consensus::view::Entries;
use bytes::Bytes;
use quorate_core::locks::{Key as LockKey, LockSpec, Offer, RequestNumber, Table};
use quorate_core::raft::{Decisions, Entry, Founders, Position};
use quorate_core::{Duration, NodeId};

/// Returns the id of a fake replica. No node runs it: a test sets its state.
pub(in crate::checkers::consensus) fn raft_id(number: u8) -> RaftId {
    RaftId::first(NodeId::from_bytes([number; 16]))
}

pub(in crate::checkers::consensus) const RULES: Rules = Rules {
    mode: LockMode::ClusterSize,
    seats: 3,
    grace: Duration::from_secs(10),
};

const WITNESS_RULES: Rules = Rules {
    mode: LockMode::Witness,
    seats: 0,
    ..RULES
};

/// The state of a replica.
#[derive(Clone)]
pub(in crate::checkers::consensus) struct FakeReplica {
    pub(in crate::checkers::consensus) summary: ReplicaSummary,
    pub(in crate::checkers::consensus) bootstrap: Bootstrap,
    seats: Seats,
    decisions: Decisions,
    table: Table,
    entries: Vec<Entry>,
}

impl Entries for FakeReplica {
    fn entry(&self, index: Index) -> Option<&Entry> {
        let at = index.checked_sub(self.summary.base.index + 1)?;
        self.entries.get(at as usize)
    }
}

impl FakeReplica {
    /// Returns the creator of a group with these seats, in term 1.
    pub(in crate::checkers::consensus) fn creator(number: u8, seats: &[u8], token_base: u64) -> Self {
        let seats = seats.iter().map(|&seat| raft_id(seat)).collect();
        Self::of(raft_id(number), seats, token_base)
    }

    pub(in crate::checkers::consensus) fn of(creator: RaftId, seats: Seats, token_base: u64) -> Self {
        let group = GroupId { creator, attempt: 1 };
        let bootstrap = Bootstrap {
            group,
            seats,
            token_base,
            founders: Founders::Quorum,
        };

        let mut replica = Self {
            summary: ReplicaSummary {
                raft_id: creator,
                group: Some(group),
                role: ReplicaRole::Leader,
                term: 1,
                vote: None,
                commit: 0,
                applied: 0,
                last: Position::default(),
                base: Position::default(),
                floor: 0,
            },
            seats: bootstrap.seats.clone(),
            decisions: Decisions {
                bootstrap: bootstrap.clone(),
                seats: bootstrap.seats.clone(),
                is_open: false,
            },
            table: Table::new(token_base),
            entries: Vec::new(),
            bootstrap,
        };

        let bootstrap_entry = Command::Bootstrap(replica.bootstrap.clone());
        replica.append(bootstrap_entry);
        replica
    }

    /// Returns another replica that has stored the same entries.
    pub(in crate::checkers::consensus) fn follower(&self, number: u8) -> Self {
        self.follower_with_id(raft_id(number))
    }

    pub(in crate::checkers::consensus) fn follower_with_id(&self, raft_id: RaftId) -> Self {
        let mut replica = self.clone();
        replica.summary.raft_id = raft_id;
        replica.summary.role = ReplicaRole::Follower;
        replica.summary.vote = None;
        replica
    }

    pub(in crate::checkers::consensus) fn append(&mut self, command: Command) {
        if let Command::Seat(change) = command {
            self.seats.apply(change);
        }
        let term = self.summary.term;
        self.entries.push(Entry { term, command });
        self.summary.last = Position {
            term,
            index: self.summary.last.index + 1,
        };
    }

    /// Learns that all entries up to this one are committed.
    pub(in crate::checkers::consensus) fn commit(&mut self, index: Index) {
        for at in self.summary.commit + 1..=index {
            let decisions = &mut self.decisions;
            match self.entries[at as usize - 1].command {
                Command::Open => decisions.is_open = true,
                Command::Seat(change) => decisions.seats.apply(change),
                Command::Data(ref data) => {
                    for change in Change::from_entry(data).unwrap() {
                        self.table.apply(&change);
                    }
                }
                _ => {}
            }
        }
        self.summary.commit = index;
        self.summary.applied = index;
    }

    pub(in crate::checkers::consensus) fn vote_for(&mut self, term: Term, number: u8) {
        self.summary.term = term;
        self.summary.vote = Some(raft_id(number));
        self.summary.role = ReplicaRole::Follower;
    }

    fn become_leader(&mut self, term: Term) {
        self.summary.role = ReplicaRole::Leader;
        self.summary.vote = Some(self.summary.raft_id);
        self.summary.term = term;
    }

    pub(in crate::checkers::consensus) fn view(&self) -> View<'_> {
        View {
            summary: self.summary,
            group: self.bootstrap.group,
            bootstrap: &self.bootstrap,
            seats: &self.seats,
            decisions: &self.decisions,
            table: &self.table,
            log: self,
        }
    }
}

/// A ledger, and the last observed state of each replica.
pub(in crate::checkers::consensus) struct TestLedger {
    pub(in crate::checkers::consensus) ledger: Ledger,
    before: BTreeMap<RaftId, ReplicaSummary>,
    pub(in crate::checkers::consensus) now: Instant,
}

impl TestLedger {
    pub(in crate::checkers::consensus) fn new(creator: &FakeReplica, rules: Rules, now: Instant) -> Self {
        Self {
            ledger: Ledger::new(&creator.view(), rules, now).unwrap(),
            before: BTreeMap::new(),
            now,
        }
    }

    pub(in crate::checkers::consensus) fn check(
        &mut self,
        replica: &FakeReplica,
    ) -> Result<ReplicaDiff, String> {
        let fresh = ReplicaSummary {
            group: None,
            role: ReplicaRole::None,
            term: 0,
            vote: None,
            commit: 0,
            applied: 0,
            last: Position::default(),
            base: Position::default(),
            ..replica.summary
        };
        let before = self
            .before
            .insert(replica.summary.raft_id, replica.summary)
            .unwrap_or(fresh);

        let at = Moment {
            now: self.now,
            local: self.now,
        };
        self.ledger.check_replica(at, &before, &replica.view())
    }

    fn check_all(&mut self, replicas: &[&FakeReplica]) {
        for replica in replicas {
            self.check(replica).unwrap();
        }
    }

    #[track_caller]
    fn expect_violation(&mut self, replica: &FakeReplica, expected: &str) {
        let error = self.check(replica).expect_err("the checker reports a violation");
        assert!(error.contains(expected), "{error}");
    }
}

const fn at(secs: u64) -> Instant {
    Instant::from_millis(secs * 1_000)
}

/// Returns a group of three replicas, leader first. All have stored `Bootstrap` and know it is committed.
fn bootstrapped_group(rules: Rules) -> (TestLedger, [FakeReplica; 3]) {
    let mut a = FakeReplica::creator(1, &[1, 2, 3], 100);
    let (mut b, mut c) = (a.follower(2), a.follower(3));
    let mut test = TestLedger::new(&a, rules, at(1));
    test.check_all(&[&a, &b, &c]);
    for replica in [&mut a, &mut b, &mut c] {
        replica.commit(1);
        test.check(replica).unwrap();
    }
    (test, [a, b, c])
}

/// Returns an entry that grants a lock.
pub(in crate::checkers) fn acquire(owner: RaftId) -> Command {
    let spec = LockSpec {
        key: LockKey::new("a").unwrap(),
        units: 1,
        capacity: 1,
        priority: 0,
        wait: false,
        ttl: 1_000,
        metadata: Bytes::new(),
    };
    let change = Change::Acquire {
        owner,
        request: RequestNumber(1),
        lowest_open: RequestNumber(0),
        spec,
        offer: Offer::default(),
    };
    Command::Data(quorate_core::internal::Wire::encode(&change).into())
}

#[test]
fn correct_group_is_accepted() {
    let (mut test, [mut a, _, mut c]) = bootstrapped_group(RULES);

    // The grace passes, then a lock is granted.
    test.now = at(11);
    a.append(Command::Open);
    a.append(acquire(raft_id(3)));
    let diff = test.check(&a).unwrap();
    assert_eq!(diff.rare_events, [RareEvent::Opened]);
    let mut b = a.follower(2);
    test.check(&b).unwrap();
    a.commit(3);
    let diff = test.check(&a).unwrap();
    let lease = test.ledger.lease(101).unwrap();
    assert!(diff.committed && (lease.owner, lease.index) == (raft_id(3), 3));
    assert_eq!(
        test.ledger.tokens,
        Some(TokenRange {
            first: 101,
            last: 101
        })
    );

    // The leader has crashed. Another replica is elected by its own vote and that of the third one.
    b.become_leader(2);
    c.vote_for(2, 2);
    test.check(&c).unwrap();
    b.append(Command::Noop);
    assert_eq!(test.check(&b).unwrap().rare_events, [RareEvent::Elected]);
    c = b.follower(3);
    c.vote_for(2, 2);
    test.check(&c).unwrap();
    b.commit(4);
    test.check(&b).unwrap();

    // It empties the seat of the first leader, and gives it to a new process.
    b.append(Command::Seat(SeatChange::Empty(raft_id(1))));
    assert_eq!(test.check(&b).unwrap().rare_events, [RareEvent::SeatEmptied]);
    c = b.follower(3);
    c.vote_for(2, 2);
    test.check(&c).unwrap();
    b.commit(5);
    b.append(Command::Seat(SeatChange::Fill(raft_id(4))));
    assert_eq!(test.check(&b).unwrap().filled, [raft_id(4)]);
}

#[test]
fn bootstrap_is_reported_when_seats_are_wrong() {
    let cases: [(&[u8], &str); 3] = [
        (&[1], "is created with 1 seats: must be 2 to 3"),
        (&[1, 2, 3, 4], "is created with 4 seats: must be 2 to 3"),
        (&[2, 3, 4], "the creator of the group"),
    ];
    for (seats, expected) in cases {
        let creator = FakeReplica::creator(1, seats, 100);
        let error = Ledger::new(&creator.view(), RULES, at(1)).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
    let creator = FakeReplica::creator(1, &[1, 2, 3], 100);
    let error = Ledger::new(&creator.follower(2).view(), RULES, at(1)).unwrap_err();
    assert!(error.contains("never created"), "{error}");
    let (mut test, [_, mut b, _]) = bootstrapped_group(RULES);
    b.bootstrap.token_base += 1;
    test.expect_violation(&b, "has another bootstrap entry");
}

#[test]
fn second_leader_in_one_term_is_reported() {
    let (mut test, [a, mut b, c]) = bootstrapped_group(RULES);
    b.summary.role = ReplicaRole::Leader;
    test.expect_violation(&b, "both lead the group");
    // In a later term, another leader is correct if it has the votes.
    let (mut test, [_, mut b, mut c2]) = bootstrapped_group(RULES);
    c2.vote_for(2, 2);
    test.check(&c2).unwrap();
    b.become_leader(2);
    test.check(&b).unwrap();
    let _ = (a, c);
}

#[test]
fn second_vote_in_one_term_is_reported() {
    let (mut test, [_, _, mut c]) = bootstrapped_group(RULES);
    c.vote_for(2, 2);
    test.check(&c).unwrap();
    c.vote_for(2, 1);
    test.expect_violation(&c, "in which it has voted for");
}

#[test]
fn leader_is_reported_without_quorum_of_votes_or_seat() {
    let (mut test, [_, mut b, _]) = bootstrapped_group(RULES);
    b.become_leader(2);
    test.expect_violation(&b, "by the votes of 1 seats: a quorum is 2");

    // The vote of a replica without a seat does not count.
    let (mut test, [a, mut b, _]) = bootstrapped_group(RULES);
    let mut other = a.follower(4);
    other.vote_for(2, 2);
    test.check(&other).unwrap();
    b.become_leader(2);
    test.expect_violation(&b, "by the votes of 1 seats: a quorum is 2");

    let (mut test, [a, ..]) = bootstrapped_group(RULES);
    let mut other = a.follower(4);
    other.become_leader(2);
    test.expect_violation(&other, "without a seat");
    let mut other = a.follower(5);
    other.summary.role = ReplicaRole::Candidate;
    test.expect_violation(&other, "stands for election");
}

#[test]
fn leader_is_reported_when_committed_entry_is_missing() {
    let (mut test, [mut a, b, _]) = bootstrapped_group(RULES);
    a.append(Command::Noop);
    test.check(&a).unwrap();
    let mut c = a.follower(3);
    test.check(&c).unwrap();
    a.commit(2);
    test.check(&a).unwrap();
    c.vote_for(2, 2);
    test.check(&c).unwrap();
    let mut b2 = b.clone();
    b2.become_leader(2);
    test.expect_violation(&b2, "without entry 2 of term 1, which was committed");
}

#[test]
fn logs_are_reported_when_entries_differ() {
    let (mut test, [mut a, mut b, _]) = bootstrapped_group(RULES);
    a.append(Command::Noop);
    test.check(&a).unwrap();
    b.append(acquire(raft_id(2)));
    test.expect_violation(&b, "elsewhere");

    // The same entry follows a different one.
    let (mut test, [mut a, mut b, _]) = bootstrapped_group(RULES);
    a.append(Command::Noop);
    a.summary.term = 3;
    a.summary.role = ReplicaRole::Follower;
    a.append(Command::Noop);
    test.check(&a).unwrap();
    b.summary.term = 2;
    b.append(Command::Noop);
    b.summary.term = 3;
    b.append(Command::Noop);
    test.expect_violation(&b, "after term 2 in the log");

    let (mut test, [mut a, ..]) = bootstrapped_group(RULES);
    let second_bootstrap = Command::Bootstrap(a.bootstrap.clone());
    a.append(second_bootstrap);
    test.expect_violation(&a, "entry 2 of");

    let (mut test, [_, mut b, _]) = bootstrapped_group(RULES);
    b.summary.term = 3;
    b.append(Command::Noop);
    b.entries[1].term = 4;
    b.summary.last.term = 4;
    test.expect_violation(&b, "are out of order at entry 2");
}

#[test]
fn commit_is_reported_when_quorum_is_missing() {
    let (mut test, [mut a, ..]) = bootstrapped_group(RULES);
    a.append(Command::Noop);
    a.commit(2);
    test.expect_violation(&a, "is committed by 1 seats: a quorum is 2");

    // A replica without a seat does not count.
    let (mut test, [mut a, ..]) = bootstrapped_group(RULES);
    a.append(Command::Noop);
    test.check_all(&[&a, &a.follower(4)]);
    a.commit(2);
    test.expect_violation(&a, "is committed by 1 seats: a quorum is 2");

    // Without fixed seats, the quorum is a majority of the filled seats.
    let mut a = FakeReplica::creator(1, &[1], 100);
    let mut test = TestLedger::new(&a, WITNESS_RULES, at(1));
    a.commit(1);
    test.check(&a).unwrap();
    a.append(Command::Seat(SeatChange::Fill(raft_id(2))));
    test.check(&a).unwrap();
    a.commit(2);
    test.expect_violation(&a, "is committed by 1 seats: a quorum is 2");
}

#[test]
fn commit_counts_seat_that_was_emptied_later() {
    let (mut test, [mut a, ..]) = bootstrapped_group(RULES);
    a.append(Command::Noop);
    test.check_all(&[&a, &a.follower(2)]);
    // The commit and the new seat change are observed in one input.
    a.commit(2);
    a.append(Command::Seat(SeatChange::Empty(raft_id(2))));
    test.check(&a).unwrap();
}

#[test]
fn commit_is_reported_when_another_entry_was_committed() {
    let (mut test, [mut a, mut b, mut c]) = bootstrapped_group(RULES);
    a.append(Command::Noop);
    test.check_all(&[&a, &a.follower(2)]);
    a.commit(2);
    test.check(&a).unwrap();
    c.summary.term = 2;
    c.append(Command::Noop);
    c.commit(2);
    test.expect_violation(&c, "committed that of term 2");
    b.summary.commit = 7;
    test.expect_violation(&b, "but its log ends at");

    // A snapshot of entries that were never committed.
    let (mut test, [_, mut b, _]) = bootstrapped_group(RULES);
    let last = Position { term: 1, index: 9 };
    b.summary.base = last;
    b.summary.last = last;
    b.summary.commit = 9;
    b.summary.applied = 9;
    b.entries.clear();
    test.expect_violation(&b, "which was never committed");
}

#[test]
fn state_is_reported_when_log_implies_another() {
    type Corrupt = fn(&mut Decisions, &mut Table);
    let corruptions: [Corrupt; 3] = [
        |decisions, _| decisions.is_open = false,
        |_, table| *table = Table::new(100),
        |decisions, _| decisions.seats = Seats::default(),
    ];
    for corrupt in corruptions {
        let (mut test, [mut a, ..]) = bootstrapped_group(RULES);
        test.now = at(11);
        a.append(Command::Open);
        a.append(acquire(raft_id(1)));
        test.check_all(&[&a, &a.follower(2)]);
        a.commit(3);
        corrupt(&mut a.decisions, &mut a.table);
        test.expect_violation(&a, "does not follow from the log");
    }

    let (mut test, [_, mut b, _]) = bootstrapped_group(RULES);
    b.summary.applied = 2;
    test.expect_violation(&b, "which is not committed");
}

#[test]
fn seat_change_is_reported_when_previous_is_pending() {
    let change = Command::Seat(SeatChange::Empty(raft_id(3)));
    let (mut test, [mut a, ..]) = bootstrapped_group(RULES);
    a.append(change.clone());
    a.append(Command::Seat(SeatChange::Fill(raft_id(4))));
    test.expect_violation(&a, "before the previous change, entry 2, is committed");

    let (mut test, [_, mut b, mut c]) = bootstrapped_group(RULES);
    c.vote_for(2, 2);
    test.check(&c).unwrap();
    b.become_leader(2);
    b.append(Command::Noop);
    b.append(change.clone());
    test.expect_violation(&b, "before it has committed an entry of that term");

    let (mut test, [mut a, ..]) = bootstrapped_group(RULES);
    a.append(Command::Seat(SeatChange::Fill(raft_id(4))));
    test.expect_violation(&a, "so that 4 are filled: must be 2 to 3");

    let (mut test, [mut a, ..]) = bootstrapped_group(RULES);
    a.append(change);
    test.check_all(&[&a, &a.follower(2)]);
    a.commit(2);
    a.append(Command::Seat(SeatChange::Empty(raft_id(2))));
    test.expect_violation(&a, "so that 1 are filled: must be 2 to 3");
}

#[test]
fn open_is_reported_when_grace_has_not_passed() {
    let (mut test, [mut a, ..]) = bootstrapped_group(RULES);
    test.now = at(11);
    a.append(Command::Open);
    assert_eq!(test.check(&a).unwrap().opened_since, Some(at(1)));
    let (mut test, [mut a, ..]) = bootstrapped_group(RULES);
    test.now = at(10);
    a.append(Command::Open);
    test.expect_violation(&a, "after 9.000s instead of 10.000s");
}

#[test]
fn seats_are_reported_when_they_do_not_follow_from_log() {
    let (mut test, [mut a, ..]) = bootstrapped_group(RULES);
    a.append(Command::Seat(SeatChange::Empty(raft_id(3))));
    test.check(&a).unwrap();
    a.append(Command::Noop);
    a.seats.apply(SeatChange::Fill(raft_id(3)));
    test.expect_violation(&a, "do not follow from its log");
}
