use super::*;
use crate::base::Duration;
use crate::locks::{
    Admission, Backlog, CatchUp, Denial, FLOOR_AHEAD, Key, LockFilter, LockMessage, LockSpec, RequestNumber,
    RunBatch, SentAt, Token,
};
use crate::raft::{Command, Message, Rules};
use crate::wire::Wire as _;
use alloc::collections::VecDeque;
use alloc::{format, vec};
use bytes::Bytes;

const NOW: Instant = Instant::from_millis(1000);
const OBSERVED: Observations = Observations {
    fresh: true,
    leader_contact: false,
};
const LOG_LIMIT: usize = 10;
/// The start of 2020, in microseconds since 1970.
const YEAR_2020: u64 = 1_577_836_800_000_000;

fn raft_id(name: u8) -> RaftId {
    RaftId::first(NodeId::from_bytes([name; 16]))
}

fn service(name: u8, cluster_size: u8) -> Service {
    let rules = Rules {
        cluster_size,
        has_names: false,
        grace: Duration::ZERO,
        log_limit: LOG_LIMIT,
        snapshot_piece: 1024,
    };
    let raft = Replica::new(rules, raft_id(name).node, true);
    Service::new(raft, LockLimits::default(), NOW, WallTime::default())
}

fn step<T>(service: &mut Service, step: impl FnOnce(&mut Replica, &mut Vec<Envelope>) -> T) -> Actions {
    let mut actions = Actions::default();
    service.drive(NOW, &mut actions, step);
    service.drive(NOW, &mut actions, Replica::flush);
    actions
}

/// Abandons the group, and creates another one this many microseconds after 2020. Returns its token base.
fn bootstrap(service: &mut Service, micros: u64) -> Result<u64, BootstrapError> {
    if service.group.is_some() {
        step(service, |raft, _| raft.abandon());
    }
    step(service, |raft, _| assert!(raft.start_bootstrap()));
    let wall = WallTime::from_unix_micros(YEAR_2020 + micros);
    service.create_group(NOW, wall, Founders::Quorum, &mut Actions::default())?;
    step(service, |raft, _| raft.open(NOW));
    Ok(service.table.last_token())
}

/// Returns the leader of an open group with one seat.
fn leader(cluster_size: u8) -> Service {
    let mut leader = service(1, cluster_size);
    bootstrap(&mut leader, 0).unwrap();
    leader
}

fn acquire(request: u64, key: &str) -> LockCall {
    let spec = LockSpec {
        key: Key::new(key).unwrap(),
        units: 1,
        capacity: 1,
        priority: 0,
        wait: true,
        ttl: 5_000,
        metadata: Bytes::new(),
    };
    LockCall::Acquire {
        sent_at: SentAt(1),
        request: RequestNumber(request),
        lowest_open: RequestNumber(1),
        spec,
    }
}

/// Handles a call of replica 2 without committing anything.
fn submit(service: &mut Service, now: Instant, call: &LockCall) -> Actions {
    let mut actions = Actions::default();
    service.handle_call(now, service.group.unwrap(), raft_id(2), call, &mut actions);
    actions
}

/// Handles a call of replica 2, completes a round, and returns the replies.
fn call(service: &mut Service, now: Instant, call: &LockCall) -> Vec<LockReply> {
    let mut actions = submit(service, now, call);
    service.drive(now, &mut actions, Replica::heartbeat);
    actions.replies.into_iter().map(|(_, reply)| reply).collect()
}

fn lock(service: &mut Service, request: u64, key: &str) -> Token {
    call(service, NOW, &acquire(request, key))[0]
        .granted_token()
        .unwrap()
}

/// Sends the log to a learner. `change` may damage the messages.
fn teach(leader: &mut Service, learner: &mut Service, change: impl Fn(&mut Message)) {
    let id = learner.raft.id();
    step(leader, |raft, out| raft.add_learner(id, out));
    let mut in_flight: VecDeque<_> = step(leader, Replica::heartbeat).sends.into();
    while let Some(mut envelope) = in_flight.pop_front() {
        change(&mut envelope.message);
        let mut actions = Actions::default();
        leader.receive(NOW, &envelope, OBSERVED, &mut actions);
        learner.receive(NOW, &envelope, OBSERVED, &mut actions);
        in_flight.extend(actions.sends);
    }
}

#[test]
fn tokens_begin_above_clock_and_known_tokens() {
    let mut service = service(1, 1);
    let base = YEAR_2020 + 1_000;
    assert_eq!(bootstrap(&mut service, 1_000), Ok(base));
    assert_eq!(lock(&mut service, 1, "a"), Token(base + 1));
    assert_eq!(bootstrap(&mut service, 0), Ok(base + 1 + FLOOR_AHEAD));
    assert_eq!(service.table.lock_count(), 0);
    service.record_token(1 << 51);
    assert_eq!(bootstrap(&mut service, 0), Ok((1 << 51) + FLOOR_AHEAD));
    assert_eq!(
        bootstrap(&mut service, 1 << 53),
        Err(BootstrapError::TokensExhausted)
    );
    assert_eq!(bootstrap(&mut service, 1 << 52), Ok(YEAR_2020 + (1 << 52)));
    service.record_token((1 << 53) - (1 << 48));
    assert_eq!(bootstrap(&mut service, 0), Err(BootstrapError::TokensExhausted));
}

#[test]
fn acquire_is_denied_during_grace() {
    let mut used = service(1, 1);
    step(&mut used, |raft, _| assert!(raft.start_bootstrap()));
    used.create_group(
        NOW,
        WallTime::default(),
        Founders::Quorum,
        &mut Actions::default(),
    )
    .unwrap();
    step(&mut used, Replica::flush);
    let (request, reason) = (RequestNumber(1), Denial::NotOpen);
    assert_eq!(
        call(&mut used, NOW, &acquire(1, "a")),
        [LockReply::Denied { request, reason }]
    );
}

#[test]
fn leases_last_for_one_term() {
    let mut leader = leader(1);
    let token = lock(&mut leader, 1, "a");
    let later = NOW + Duration::from_secs(4);
    leader.drive(later, &mut Actions::default(), |raft, out| {
        raft.step_down();
        raft.campaign(out);
    });
    assert!(leader.leases().unwrap().deadline(token) > Some(later + Duration::from_secs(5)));
    step(&mut leader, |raft, _| raft.step_down());
    assert_eq!(leader.leases(), None);
    assert_eq!(call(&mut leader, NOW, &acquire(2, "b")), [LockReply::Elsewhere]);
}

/// Leases and places in the queue must not expire only because the log is full.
#[test]
fn renewals_and_keepalives_work_when_log_is_full() {
    let mut full = leader(1);
    let token = lock(&mut full, 1, "a");
    call(&mut full, NOW, &acquire(2, "a"));
    for _ in 0..LOG_LIMIT {
        full.propose(Change::Expire { token: Token(0) });
    }
    full.append_batch();

    let send = |sent: LockCall, renews: bool| {
        let mut leader = full.clone();
        let replies = call(&mut leader, NOW + Duration::from_secs(4), &sent);
        assert_eq!(leader.raft.last(), full.raft.last(), "nothing is appended");
        let deadline = |service: &Service| service.leases().unwrap().deadline(token);
        assert_eq!(deadline(&leader) > deadline(&full), renews);
        replies
    };

    let sent_at = SentAt(2);
    let leases = vec![(token, 5_000)];
    let renewed = [LockReply::Renewed { sent_at, leases }];
    let tokens = vec![token];
    let ttl = 8_000;
    let requests = vec![RequestNumber(2)];
    assert_eq!(send(LockCall::Renew { sent_at, tokens }, true), renewed);
    assert_eq!(send(LockCall::Raise { sent_at, token, ttl }, true), renewed);
    assert_eq!(send(acquire(1, "a"), true)[0].granted_token(), Some(token));
    assert_eq!(
        send(LockCall::Wait { sent_at, requests }, false),
        [LockReply::Queued {
            request: RequestNumber(2)
        }]
    );

    for held in [
        acquire(3, "b"),
        LockCall::Release { tokens: vec![token] },
        LockCall::Cancel {
            request: RequestNumber(2),
            lowest_open: RequestNumber(1),
        },
        LockCall::Revoke {
            request: RequestNumber(9),
            token,
        },
    ] {
        let envelope = envelope(&full, 2, LockMessage::Call(held));
        assert_eq!(Backlog::default().admit(NOW, &full, &envelope), Admission::Kept);
    }
}

/// The work for a snapshot grows with the number of locks. So the log may grow to that length before the next
/// snapshot.
#[test]
fn log_is_compacted_when_longer_than_lock_table() {
    let mut leader = leader(1);
    let mut snapshots = Vec::new();
    for request in 1..=300 {
        let tokens = vec![lock(&mut leader, request, &format!("{request}"))];
        if request > 100 {
            call(&mut leader, NOW, &LockCall::Release { tokens });
            snapshots.push(leader.raft.log().unwrap().first_index());
        }
        assert!(leader.raft.log().unwrap().len() <= LOG_LIMIT.max(leader.table.lock_count()) + 1);
    }
    snapshots.dedup();
    // About half of the log stays each time. A snapshot for each entry would make 400.
    assert!((4..=9).contains(&snapshots.len()), "{snapshots:?}");
}

#[test]
fn snapshot_is_refused_when_table_is_malformed() {
    assert_eq!(Table::restore(8, &Table::new(7).encode()), None);
    let mut leader = leader(1);
    for request in 1..=20 {
        call(&mut leader, NOW, &acquire(request, "a"));
    }
    let mut learner = service(2, 1);
    teach(&mut leader.clone(), &mut learner, |message| {
        if let Message::Snapshot { total, data, .. } = message {
            *total -= 1;
            data.truncate(*total as usize);
        }
    });
    assert_eq!(learner, service(2, 1));
    teach(&mut leader, &mut learner, |_| {});
    teach(&mut leader, &mut learner, |_| {});
    assert_eq!(learner.table, leader.table);
}

#[test]
fn append_is_unreadable_when_change_is_unknown() {
    let (mut leader, mut learner) = (leader(1), service(2, 1));
    teach(&mut leader, &mut learner, |_| {});
    submit(&mut leader, NOW, &acquire(1, "a"));
    let mut append = step(&mut leader, Replica::flush).sends.remove(0).message;
    assert!(learner.read_entries(&append));
    if let Message::Append { entries, .. } = &mut append {
        entries[0].command = Command::Data([u8::MAX].into());
    }
    assert!(!learner.read_entries(&append));
}

#[test]
fn known_runs_include_records_that_are_not_committed() {
    let mut leader = leader(1);
    let now = WallTime::from_unix_micros(1);
    let batch = RunBatch {
        forgotten: Some(now),
        records: Vec::new(),
    };
    leader.record_runs(raft_id(2), 1, &batch, now, &mut Actions::default());
    assert_eq!(leader.known_runs(), [RunBatch::default(), batch]);
}

#[test]
fn no_token_reaches_2_to_the_53() {
    let mut leader = leader(1);
    let last = (1 << 53) - 1;
    leader.table = Table::new(last - 1);

    assert_eq!(lock(&mut leader, 1, "a"), Token(last));
    assert_eq!(call(&mut leader, NOW, &acquire(2, "b")), []);
}

#[test]
fn changes_of_one_pass_share_an_entry() {
    let mut leader = leader(1);
    let before = leader.raft.last().index;
    for request in 1..=5 {
        submit(&mut leader, NOW, &acquire(request, &format!("{request}")));
    }
    assert_eq!(step(&mut leader, Replica::flush).replies.len(), 5);
    assert_eq!(leader.raft.last().index, before + 1);
}

#[test]
fn change_without_an_entry_counts_as_unapplied() {
    let mut leader = leader(1);
    leader.table = Table::new((1 << 53) - 2);
    assert!(leader.may_release_witness());
    submit(&mut leader, NOW, &acquire(1, "a"));
    assert!(!leader.may_release_witness());

    // It has taken the last token.
    submit(&mut leader, NOW, &acquire(2, "b"));
    assert_eq!(leader.batch().len(), 1);

    let list = LockCall::List {
        request: RequestNumber(3),
        filter: LockFilter::new(),
        after: None,
        pages: 1,
    };
    let envelope = envelope(&leader, 2, LockMessage::Call(list));
    assert_eq!(CatchUp::default().admit(NOW, &leader, &envelope), None);
}

#[test]
fn change_without_an_entry_ends_with_its_term() {
    let mut leader = leader(1);
    submit(&mut leader, NOW, &acquire(1, "a"));
    leader.raft.step_down();
    leader.settle(NOW, &mut Actions::default());

    assert_eq!(leader.batch(), []);
    step(&mut leader, Replica::campaign);
    assert!(leader.leases().is_some() && leader.table.lock_count() == 0);
}

fn envelope<M>(leader: &Service, from: u8, message: M) -> Envelope<M> {
    Envelope {
        group: leader.group.unwrap(),
        from: raft_id(from),
        to: leader.raft.id(),
        message,
    }
}

#[test]
fn clients_take_turns_at_a_full_log() {
    let mut leader = leader(1);
    for _ in 0..LOG_LIMIT {
        leader.propose(Change::Expire { token: Token(0) });
    }

    // Twenty hogs offer five times what may wait.
    let mut backlog = Backlog::default();
    let mut offer = |from, call| {
        let envelope = envelope(&leader, from, LockMessage::Call(call));
        backlog.admit(NOW, &leader, &envelope)
    };
    for request in 1..=4096 {
        for hog in 2..22 {
            let admission = offer(hog, acquire(request, "a"));
            assert!(request > 100 || admission == Admission::Kept);
            assert!(request < 1000 || admission == Admission::Dropped);
        }
    }
    assert_eq!(offer(99, acquire(1, "b")), Admission::Kept);
    let renew = LockCall::Renew {
        sent_at: SentAt(1),
        tokens: vec![Token(1)],
    };
    assert_eq!(offer(2, renew), Admission::Now);
    assert_eq!(backlog.pop(&leader), None);

    step(&mut leader, Replica::flush);
    let order: Vec<_> = core::iter::from_fn(|| backlog.pop(&leader))
        .map(|call| call.from)
        .collect();
    assert_eq!(order[20], raft_id(99));
    assert!((15_000..=16_385).contains(&order.len()), "{}", order.len());
}
