//! The rules of the witness, for leaders of groups with one seat.

use super::*;
use crate::base::RaftId;
use crate::config::{Config, Locks};
use crate::locks::{
    Actions, Key, LockCall, LockReply, LockSpec, RequestNumber, RoomLimits, SentAt, Service, Token,
};
use crate::raft::{Envelope, Observations, Rules};
use alloc::vec::Vec;

const fn at(millis: u64) -> Instant {
    Instant::from_millis(millis)
}

/// The wait for a record with a `hold` of 10 s, on a clock that may be 1 % fast.
const WAIT: u64 = 10_101;

/// A process and its view of the witness.
struct Process {
    service: Service,
    wall: WallTime,
    writes: u128,
}

impl Process {
    fn new(name: u8, max_ttl: u64) -> Self {
        Self::with_room(name, max_ttl, RoomLimits::DEFAULT)
    }

    fn with_room(name: u8, max_ttl: u64, tokens_per_write: RoomLimits) -> Self {
        let config = Config::default()
            .locks(Locks::witness("test:"))
            .drift_permille(10)
            .max_ttl(Duration::from_secs(max_ttl));
        let raft = Replica::new(Rules::new(&config), NodeId::from_bytes([name; 16]), true);
        let limits = LockLimits {
            tokens_per_write,
            ..LockLimits::new(&config)
        };
        Self {
            service: Service::new(raft, limits, at(0), WallTime::default()),
            wall: WallTime::default(),
            writes: u128::from(name) << 64,
        }
    }

    fn read(&mut self, millis: u64, witness: Option<&String>) -> bool {
        self.service
            .on_witness_read(at(millis), witness.map(String::as_str), &mut Actions::default())
    }

    /// Sends a write. Returns the new record, if the rules allow the write.
    fn send(&mut self, millis: u64, purpose: Purpose) -> Option<String> {
        self.writes += 1;
        let signature = Signature {
            nonce: self.writes,
            wall: self.wall,
            name: "a",
            cluster_name: "",
            number: 1,
            seats: &[],
        };
        match self.service.begin_write(at(millis), purpose, signature)? {
            WitnessCall::Swap { new, .. } => Some(new),
            WitnessCall::Read | WitnessCall::Check => None,
        }
    }

    fn confirm(&mut self, millis: u64) -> Vec<LockReply> {
        let mut actions = Actions::default();
        self.service.confirm_write(at(millis), &mut actions);
        self.service
            .drive(at(millis), &mut actions, |raft, _| raft.open(at(millis)));
        self.settle(millis, actions)
    }

    fn write(&mut self, millis: u64, purpose: Purpose) -> String {
        let record = self.send(millis, purpose).unwrap();
        self.confirm(millis);
        record
    }

    /// Gives the process the mandate that a predecessor would have passed on for the current term.
    fn inherit(&mut self, millis: u64, ceiling: u64) {
        let group = self.service.raft().group().unwrap();
        let term = self.service.raft().term();
        let began = Some(at(millis));

        let witness = self.service.witness_mut();
        witness.campaign = Some(Campaign { group, term, began });
        witness.inherit(group, term, 10_000, ceiling, LockLimits::with_small_drift());
    }

    fn begin_round(&mut self, millis: u64) {
        self.settle(millis, Actions::default());
    }

    fn settle(&mut self, millis: u64, mut actions: Actions) -> Vec<LockReply> {
        self.service.drive(at(millis), &mut actions, Replica::heartbeat);
        actions.replies.into_iter().map(|(_, reply)| reply).collect()
    }

    fn call(&mut self, millis: u64, call: &LockCall) -> Vec<LockReply> {
        let (mut actions, group) = (Actions::default(), self.service.raft().group().unwrap());
        let client = RaftId::first(NodeId::from_bytes([9; 16]));
        self.service
            .handle_call(at(millis), group, client, call, &mut actions);
        self.settle(millis, actions)
    }

    /// Requests a lock with a ttl of 60 s. Returns its token and lease, if it is granted.
    fn lock(&mut self, millis: u64) -> Option<(Token, u32)> {
        match self.call(millis, &acquire(millis, 1, "a"))[..] {
            [LockReply::Granted(grant)] => Some((grant.token, grant.lease)),
            _ => None,
        }
    }
}

/// Returns a request for a lock with a ttl of 60 s.
fn acquire(millis: u64, request: u64, key: &str) -> LockCall {
    let spec = LockSpec {
        key: Key::new(key).unwrap(),
        units: 1,
        capacity: 1,
        priority: 0,
        wait: true,
        ttl: 60_000,
        metadata: bytes::Bytes::new(),
    };
    LockCall::Acquire {
        sent_at: SentAt::new(at(millis)),
        request: RequestNumber(request),
        lowest_open: RequestNumber(1),
        spec,
    }
}

/// Returns a process with a `max_ttl` of 10 s that has taken over at [`WAIT`], and its record.
fn leader() -> (Process, String) {
    leader_with_room(RoomLimits::DEFAULT)
}

fn leader_with_room(room: RoomLimits) -> (Process, String) {
    let mut leader = Process::with_room(1, 10, room);
    leader.read(0, None);
    leader.write(0, Purpose::Fill);
    assert_eq!(leader.send(WAIT - 1, Purpose::TakeOver), None);
    let record = leader.write(WAIT, Purpose::TakeOver);
    (leader, record)
}

#[test]
fn lease_ends_with_mandate_that_counts_from_sending() {
    let (mut leader, _) = leader();
    leader.send(20_000, Purpose::Renew).unwrap();
    assert_eq!(leader.lock(21_000), None, "the first mandate has ended");
    leader.confirm(24_000);
    assert_eq!(leader.lock(25_000).map(|(_, lease)| lease), Some(4900));
    assert_eq!(
        leader
            .service
            .table()
            .locks()
            .flat_map(|(_, lock)| leader.service.table().holders_of(lock))
            .next()
            .unwrap()
            .1
            .ttl,
        10_000
    );
}

#[test]
fn renewal_waits_for_next_mandate() {
    let (mut leader, _) = leader();
    let (token, _) = leader.lock(19_000).unwrap();
    let (sent_at, tokens) = (SentAt::new(at(21_000)), [token].into());
    assert_eq!(leader.call(21_000, &LockCall::Renew { sent_at, tokens }), []);
    leader.send(21_000, Purpose::Renew).unwrap();
    let leases = [(token, 9800)].into();
    assert_eq!(leader.confirm(21_100), [LockReply::Renewed { sent_at, leases }]);
}

#[test]
fn write_gives_no_mandate_when_it_is_given_up_or_only_read() {
    let (mut leader, _) = leader();
    let record = leader.send(30_000, Purpose::Renew).unwrap();
    leader.service.give_up_write();
    leader.confirm(30_001);
    leader.read(30_002, Some(&record));
    assert!(!leader.service.has_mandate(at(30_002)) && leader.service.has_own_record());
}

#[test]
fn takeover_is_repeated_at_once_when_its_answer_was_lost() {
    let (_, record) = leader();
    let (mut first, mut second) = (Process::new(2, 10), Process::new(3, 10));
    first.read(0, Some(&record));
    let lost = first.send(WAIT, Purpose::TakeOver).unwrap();
    first.read(11_000, Some(&lost));
    second.read(11_000, Some(&lost));
    assert_eq!(
        second.service.takeover_at().map(|at| at > self::at(21_000)),
        Some(true)
    );
    let created = first.write(11_000, Purpose::TakeOver);
    assert!(first.service.has_mandate(at(11_000)));
    first.read(11_001, Some(&created));
    assert_eq!(
        first.send(11_001, Purpose::TakeOver),
        None,
        "this group can have leases"
    );
}

#[test]
fn next_group_begins_above_ceiling_and_ends_the_old_group() {
    let ((mut old, record), mut next) = (leader(), Process::new(2, 1));
    next.read(0, Some(&record));
    assert_eq!(
        next.send(WAIT - 1, Purpose::TakeOver),
        None,
        "the hold of the record counts"
    );
    let replaced = next.write(WAIT, Purpose::TakeOver);
    assert!(next.lock(WAIT).unwrap().0.0 > WitnessRecord::parse(&record).unwrap().ceiling);
    assert!(!next.read(WAIT, Some(&record)), "a stale read");
    assert!(old.read(30_000, Some(&replaced)));
    assert_eq!(old.send(30_000, Purpose::Renew), None);
}

#[test]
fn hold_keeps_rest_of_longer_hold() {
    let (mut leader, record) = leader();
    leader.read(20_000, Some(&record.replace("hold_ms=10000", "hold_ms=60000")));
    let hold = |record: String| WitnessRecord::parse(&record).unwrap().hold.as_millis();
    assert_eq!(hold(leader.write(30_100, Purpose::Renew)), 50_000);
    assert_eq!(hold(leader.write(90_000, Purpose::Renew)), 10_000);
}

#[test]
fn release_needs_empty_table_and_ends_mandate_first() {
    let (mut leader, _) = leader();
    let (token, _) = leader.lock(11_000).unwrap();
    assert_eq!(leader.send(11_000, Purpose::Release), None);
    leader.call(
        11_000,
        &LockCall::Release {
            tokens: [token].into(),
        },
    );
    let released = leader.send(11_000, Purpose::Release).unwrap();
    assert!(!leader.service.has_mandate(at(11_000)));
    leader.confirm(11_000);
    assert!(!leader.service.has_mandate(at(11_000)));
    let mut next = Process::new(2, 10);
    next.read(5, Some(&released));
    assert_eq!(next.service.takeover_at(), Some(at(5)));
}

#[test]
fn leader_steps_down_when_record_has_later_term() {
    let (mut leader, record) = leader();
    leader.read(11_000, Some(&record.replace("term=1", "term=2")));
    assert!(leader.service.raft().leadership().is_none());
}

#[test]
fn invalid_record_is_never_replaced() {
    let (_, record) = leader();
    for text in [
        "something else".into(),
        record.replace("ceiling=", "ceiling=1800000000"),
    ] {
        let mut process = Process::new(2, 10);
        process.read(0, Some(&text));
        assert!(process.service.witness().is_invalid(), "{text}");
        assert_eq!(
            [Purpose::Fill, Purpose::TakeOver].map(|purpose| process.send(1 << 30, purpose)),
            [None, None]
        );
    }
}

/// The leader before may allow for less drift than this process. The search gives all processes the same
/// bound.
#[test]
fn inherited_mandate_counts_from_campaign_and_allows_for_drift() {
    let creator = RaftId::first(NodeId::from_bytes([1; 16]));
    let (group, term, began) = (GroupId { creator, attempt: 1 }, 2, Some(at(500)));
    let mut state = WitnessState {
        campaign: Some(Campaign { group, term, began }),
        ..WitnessState::default()
    };
    state.inherit(group, term, 10_000, 7, LockLimits::with_small_drift());
    assert_eq!(state.mandate.map(|mandate| mandate.until), Some(at(500 + 9_900)));
}

#[test]
fn standby_is_not_promoted_when_record_has_absurd_term() {
    let mut process = Process::new(1, 10);
    let released = "quorate/1 group=none term=0 write=0 hold_ms=0 ceiling=0 leader=".into();
    process.read(0, Some(&released));
    let record = process.write(0, Purpose::TakeOver);
    let named = alloc::format!("{record} standby={}", process.service.raft().id());
    for (term, expected) in [(5, Some(6)), (1 << 21, None), (u64::MAX, None)] {
        process.read(1, Some(&named.replace("term=1", &alloc::format!("term={term}"))));
        assert_eq!(process.service.promotion_term(), expected);
    }
}

fn moved(record: &str) -> String {
    alloc::format!("{record} moved=1")
}

#[test]
fn moved_record_is_waited_out_and_names_no_standby() {
    let (_, record) = leader();
    let mut next = Process::new(2, 10);
    let released = record.replace("hold_ms=10000", "hold_ms=0");
    let named = alloc::format!("{released} standby={}", next.service.raft().id());

    next.read(0, Some(&named));
    next.read(500, Some(&moved(&named)));
    assert_eq!(next.service.witness().record().unwrap().standby, None);
    assert_eq!(next.send(500 + WAIT - 1, Purpose::TakeOver), None);
    assert!(next.send(500 + WAIT, Purpose::TakeOver).is_some());
}

#[test]
fn moved_record_of_any_group_and_term_is_adopted_after_a_new_round() {
    let (_, own) = leader();
    let later_term = own.replace("term=1", "term=7");
    let other_group = own.replace("group=01", "group=02");
    for record in [own, later_term, other_group] {
        let (mut leader, _) = leader();
        leader.begin_round(11_000);
        assert!(!leader.read(11_000, Some(&moved(&record))), "{record}");
        assert_eq!(leader.send(11_000, Purpose::Renew), None, "{record}");

        // The right to adopt outlasts the mandate.
        leader.begin_round(11_000);
        assert!(leader.send(30_000, Purpose::Renew).is_some(), "{record}");
    }
}

#[test]
fn moved_record_is_not_adopted_without_mandate() {
    let (mut leader, record) = leader();
    leader.read(30_000, Some(&moved(&record)));
    leader.begin_round(30_000);
    assert_eq!(leader.send(30_000, Purpose::Renew), None);
}

/// Returns the replica of a leader that was elected again, and has neither flushed nor begun a round.
fn reelect(leader: &Process) -> Replica {
    let mut raft = leader.service.raft().clone();
    raft.step_down();
    raft.campaign(&mut Vec::new());
    assert!(raft.leadership().is_some());
    raft
}

#[test]
fn adoption_ends_with_its_term() {
    let (mut leader, record) = leader();
    leader.read(11_000, Some(&moved(&record)));
    leader.begin_round(11_000);

    let witness = leader.service.witness();
    assert!(witness.may_adopt(leader.service.raft()));
    assert!(!witness.may_adopt(&reelect(&leader)));
}

/// A follower can answer a round before it has the leader's log, so a round alone does not commit anything.
#[test]
fn moved_record_is_adopted_only_after_commit_in_own_term() {
    let (leader, record) = leader();
    let mut raft = leader.service.raft().clone();
    let follower = RaftId::first(NodeId::from_bytes([2; 16]));
    let answer = |raft: &mut Replica, matched| {
        let round = raft.heartbeat(&mut Vec::new());
        let reply = Message::AppendReply {
            term: raft.term(),
            index: if matched { raft.last().index } else { 0 },
            matched,
            round,
        };
        deliver(raft, follower, reply);
    };

    // Give the follower a seat, and get elected again with its vote.
    raft.add_learner(follower, &mut Vec::new());
    answer(&mut raft, true);
    answer(&mut raft, true);
    assert!(raft.fill_seat(follower));
    answer(&mut raft, true);
    raft.step_down();
    raft.campaign(&mut Vec::new());
    let term = raft.term();
    deliver(&mut raft, follower, Message::Vote { term, granted: true });

    let mut witness = leader.service.witness().clone();
    witness.mandate.as_mut().unwrap().term = term;
    witness.on_read(at(11_000), Some(&moved(&record)), 0, leader.service.limits());
    witness.advance_adoption(at(11_000), &raft);

    for has_log in [false, true] {
        answer(&mut raft, has_log);
        assert_eq!(raft.completed_round(), raft.leadership().unwrap().round());
        witness.advance_adoption(at(11_000), &raft);
        assert_eq!(witness.may_adopt(&raft), has_log);
    }
}

fn deliver(raft: &mut Replica, from: RaftId, message: Message) {
    let envelope = Envelope {
        group: raft.group().unwrap(),
        from,
        to: raft.id(),
        message,
    };
    let observed = Observations {
        fresh: false,
        leader_contact: false,
    };
    raft.receive(at(11_000), &envelope, observed, |_, _| false, &mut Vec::new());
}

fn ceiling(record: &str) -> u64 {
    WitnessRecord::parse(record).unwrap().ceiling
}

fn grants(replies: &[LockReply]) -> Vec<Token> {
    replies.iter().filter_map(LockReply::granted_token).collect()
}

#[test]
fn grants_stall_at_the_ceiling_but_renewals_go_on() {
    let (mut leader, record) = leader_with_room(RoomLimits { min: 2, max: 2 });
    let (first, _) = leader.lock(11_000).unwrap();
    assert!(!leader.service.is_low_on_tokens());
    assert_eq!(grants(&leader.call(11_000, &acquire(11_000, 2, "a"))), []);
    let last = grants(&leader.call(11_000, &acquire(11_000, 3, "b")));
    assert_eq!(last, [Token(ceiling(&record))]);
    assert!(leader.service.is_low_on_tokens());

    // Neither a new request nor the waiter gets a token.
    assert_eq!(leader.call(11_000, &acquire(11_000, 4, "c")), []);
    let tokens = [first].into();
    assert_eq!(grants(&leader.call(11_000, &LockCall::Release { tokens })), []);

    let sent_at = SentAt::new(at(11_000));
    let tokens = [last[0]].into();
    let replies = leader.call(11_000, &LockCall::Renew { sent_at, tokens });
    assert!(matches!(replies[..], [LockReply::Renewed { .. }]), "{replies:?}");

    // The next write lets the waiter go on.
    leader.send(11_000, Purpose::Renew).unwrap();
    assert_eq!(grants(&leader.confirm(11_000)), [Token(ceiling(&record) + 1)]);
    assert!(!leader.service.is_low_on_tokens());
}

#[test]
fn unapplied_requests_count_towards_the_ceiling() {
    let (mut leader, record) = leader_with_room(RoomLimits { min: 2, max: 2 });
    let group = leader.service.raft().group().unwrap();
    let client = RaftId::first(NodeId::from_bytes([9; 16]));

    let mut actions = Actions::default();
    for (request, key) in [(1, "a"), (2, "b"), (3, "c")] {
        let call = acquire(11_000, request, key);
        leader
            .service
            .handle_call(at(11_000), group, client, &call, &mut actions);
    }
    let tokens = grants(&leader.settle(11_000, actions));
    assert_eq!(tokens, [Token(ceiling(&record) - 1), Token(ceiling(&record))]);
}

/// The leader may have granted tokens up to the ceiling of each mandate that it has had, written or inherited.
#[test]
fn adoption_keeps_the_ceiling_of_any_earlier_mandate() {
    #[derive(Clone, Copy, Debug)]
    enum Source {
        OwnWrite,
        Inherited,
    }

    let sources = [Source::OwnWrite, Source::Inherited];
    for (first, second) in sources
        .into_iter()
        .flat_map(|first| sources.map(|second| (first, second)))
    {
        for rises in [[1, 2], [2, 1]] {
            let (mut leader, old) = leader();
            let highest = ceiling(&old) + 2 * 60_000_000;

            for (source, rise) in [first, second].into_iter().zip(rises) {
                let ceiling = ceiling(&old) + rise * 60_000_000;
                match source {
                    Source::OwnWrite => {
                        leader.wall = WallTime::from_unix_micros(ceiling);
                        leader.write(11_000, Purpose::Renew);
                    }
                    Source::Inherited => leader.inherit(11_000, ceiling),
                }
            }

            // A failover loses all of those writes, and the wall clock no longer covers them.
            leader.wall = WallTime::default();
            leader.read(12_000, Some(&moved(&old)));
            leader.begin_round(12_000);
            leader.service.end_mandate();

            let adopted = leader.write(12_000, Purpose::Renew);
            assert!(
                ceiling(&adopted) >= highest,
                "{first:?}, {second:?}, {rises:?}: {adopted}"
            );
        }
    }
}

/// Each restart moves the tokens 2^20 ahead, and the wall clock stands still.
#[test]
fn tokens_rise_after_lost_restarts_while_the_clock_is_behind() {
    let (mut first, _) = leader();
    let replicated = first.write(WAIT, Purpose::Release);

    let mut lost = replicated.clone();
    for name in 2..=10 {
        let mut process = Process::new(name, 10);
        process.read(0, Some(&lost));
        process.write(0, Purpose::TakeOver);
        lost = process.write(0, Purpose::Release);
    }

    let mut next = Process::new(11, 10);
    next.read(0, Some(&moved(&replicated)));
    next.write(WAIT, Purpose::TakeOver);
    assert!(next.lock(WAIT).unwrap().0.0 > ceiling(&lost));
}

#[test]
fn shortened_wait_for_a_moved_release_skips_tokens_and_keeps_the_jobs() {
    let (mut first, _) = leader();
    let running = first.write(WAIT, Purpose::Renew);
    let released = first.write(WAIT, Purpose::Release);

    let runs = "jobs/bill,6b3c1660,1000,0,,;";
    let mut leaving = Process::new(2, 10);
    leaving.read(0, Some(&moved(&alloc::format!("{released} runs={runs}"))));
    let text = leaving.write(4_040, Purpose::ShortenWait);

    let record = WitnessRecord::parse(&text).unwrap();
    assert_eq!((record.group, record.hold), (None, Duration::from_secs(6)));
    assert_eq!(record.ceiling, ceiling(&released) + 10_000_000);
    assert_eq!(record.runs().count(), 1);

    // Its leader may still adopt any other record.
    leaving.read(5_000, Some(&moved(&running)));
    assert_eq!(leaving.send(9_000, Purpose::ShortenWait), None);
}
