//! Tests of the lock encoding.

use super::*;
use crate::base::{GroupId, NodeId, RaftId, WallTime};
use crate::generators::assert_each_field_varies;
use crate::locks::PagePart;
use crate::locks::batch::Batch;
use crate::locks::call::{Denial, LockCall, LockMessage, LockReply, LockSpec};
use crate::locks::change::{Change, Offer};
use crate::locks::key::MAX_KEY_BYTES;
use crate::locks::table::Table;
use crate::locks::{Grant, RequestNumber, RunCall, SentAt, Token};
use crate::raft::{Envelope, codec::put_envelope};
use crate::wire::{Tagged as _, put_frame, vectors};
use alloc::boxed::Box;
use alloc::string::String;
use alloc::{format, vec};
use quickcheck::{Arbitrary, Gen, quickcheck};

/// Returns mostly a number below `bound`, so that the same ones occur again. The others have up to 62 bits.
fn few(g: &mut Gen, bound: u64) -> u64 {
    let number = u64::arbitrary(g);
    if u8::arbitrary(g) % 16 == 1 {
        number >> 2
    } else {
        number % bound
    }
}

fn metadata(g: &mut Gen) -> Bytes {
    let len = if bool::arbitrary(g) {
        0
    } else {
        usize::arbitrary(g) % (MAX_METADATA_BYTES + 1)
    };
    (0..len).map(|_| u8::arbitrary(g)).collect()
}

fn raft_id(g: &mut Gen) -> RaftId {
    RaftId {
        node: NodeId::from_bytes((u128::from(few(g, 4)) * (1 << 64 | 1)).to_be_bytes()),
        generation: few(g, 2) as u32,
    }
}

fn key(g: &mut Gen) -> Key {
    let long = u8::arbitrary(g) % 16 == 0;
    let key = if long {
        "k".repeat(MAX_KEY_BYTES)
    } else {
        format!("k{}", u8::arbitrary(g) % 3)
    };
    Key::new(&key).unwrap()
}

fn spec(g: &mut Gen) -> LockSpec {
    let capacity = *g.choose(&[1, 3, u32::MAX]).unwrap();
    LockSpec {
        key: key(g),
        units: *g.choose(&[1, capacity]).unwrap(),
        capacity,
        priority: few(g, 3) as u8,
        wait: bool::arbitrary(g),
        ttl: u32::arbitrary(g),
        metadata: metadata(g),
    }
}

fn list<N>(g: &mut Gen, number: fn(u64) -> N) -> Vec<N> {
    let len = usize::arbitrary(g) % (MAX_LIST + 1);
    (0..len).map(|_| number(u64::arbitrary(g))).collect()
}

fn change(g: &mut Gen) -> Change {
    let owner = raft_id(g);
    let request = RequestNumber(few(g, 8));
    let token = Token(101 + few(g, 8));
    let lowest_open = RequestNumber(few(g, 4));
    let offer = Offer {
        sent_at: SentAt(u64::arbitrary(g)),
        lease: u32::arbitrary(g),
    };

    match u8::arbitrary(g) % 16 {
        15 => Change::LiftTokens {
            floor: (96 + few(g, 12)).min(crate::raft::MAX_TOKEN_BASE),
        },
        14 => Change::HandedOver,
        13 => Change::Record {
            owner,
            number: request.0,
            room: *g.choose(&[150, 4096]).unwrap(),
            batch: batch(g),
        },
        0..=3 => Change::Acquire {
            owner,
            request: RequestNumber(request.0),
            lowest_open,
            spec: spec(g),
            offer,
        },
        4 => Change::Grant {
            key: key(g),
            owner,
            request: RequestNumber(request.0),
            offer,
        },
        5 => Change::Release { owner, token },
        6 => Change::Raise {
            owner,
            token,
            ttl: u32::arbitrary(g),
        },
        7 => Change::Cancel {
            owner,
            request: RequestNumber(request.0),
            lowest_open,
        },
        8 => Change::Expire { token },
        9 => Change::Revoke {
            by: owner.node,
            token,
        },
        10 => Change::DropWaiter {
            owner,
            request: RequestNumber(request.0),
        },
        11 => Change::ForgetOwner { node: owner.node },
        _ => Change::DropOwner { node: owner.node },
    }
}

fn due(g: &mut Gen) -> Option<WallTime> {
    bool::arbitrary(g).then(|| WallTime::from_unix_micros(few(g, 256)))
}

fn batch(g: &mut Gen) -> RunBatch {
    RunBatch {
        forgotten: due(g),
        records: (0..u8::arbitrary(g) % 3)
            .map(|_| (key(g), RunRecord::arbitrary(g)))
            .collect(),
    }
}

fn call(g: &mut Gen) -> LockCall {
    let sent_at = SentAt(u64::arbitrary(g));
    let request = RequestNumber(u64::arbitrary(g));
    let token = Token(u64::arbitrary(g));

    match u8::arbitrary(g) % 16 {
        15 => LockCall::Withdraw { request },
        14 => LockCall::Acquires {
            sent_at,
            first: request,
            lowest_open: RequestNumber(u64::arbitrary(g)),
            specs: {
                let first = spec(g);
                let similar = first.with_key(key(g));
                [first, similar, spec(g)][..usize::arbitrary(g) % 4].into()
            },
        },
        13 => LockCall::Run(RunCall::List {
            request,
            pages: u8::arbitrary(g),
            after: bool::arbitrary(g).then(|| key(g)),
        }),
        12 => LockCall::Run(RunCall::HandedOver { known_since: due(g) }),
        10 => LockCall::Run(RunCall::Read {
            request,
            key: key(g),
            token: bool::arbitrary(g).then_some(token),
            awaits_witness: bool::arbitrary(g),
        }),
        9 => LockCall::Run(RunCall::Record {
            number: request.0,
            batch: batch(g),
        }),
        8 => LockCall::Watch {
            request,
            key: key(g),
            is_exempt: bool::arbitrary(g),
        },
        7 => LockCall::List {
            request,
            filter: filter(g),
            after: bool::arbitrary(g).then(|| cursor(g)),
            pages: u8::arbitrary(g),
        },
        0 => LockCall::Acquire {
            sent_at,
            request,
            lowest_open: RequestNumber(u64::arbitrary(g)),
            spec: spec(g),
        },
        1 => LockCall::Wait {
            sent_at,
            requests: list(g, RequestNumber),
        },
        2 => LockCall::Renew {
            sent_at,
            tokens: list(g, Token),
        },
        3 => LockCall::Raise {
            sent_at,
            token,
            ttl: u32::arbitrary(g),
        },
        4 => LockCall::Release {
            tokens: list(g, Token),
        },
        5 => LockCall::Cancel {
            request,
            lowest_open: RequestNumber(u64::arbitrary(g)),
        },
        _ => LockCall::Revoke { request, token },
    }
}

fn cursor(g: &mut Gen) -> LockCursor {
    LockCursor {
        key: key(g),
        is_waiter: bool::arbitrary(g),
        place: (u64::arbitrary(g), u64::arbitrary(g)),
    }
}

fn filter(g: &mut Gen) -> LockFilter {
    LockFilter {
        key: bool::arbitrary(g).then(|| key(g)),
        owner: bool::arbitrary(g).then(|| raft_id(g).node),
        held: bool::arbitrary(g),
        contested: bool::arbitrary(g),
        expires_within: Option::arbitrary(g),
        metadata: (0..u8::arbitrary(g) % 3).map(|_| condition(g)).collect(),
        error: None,
    }
}

/// Returns a condition that is short enough for a filter to have several.
fn condition(g: &mut Gen) -> Condition {
    Condition {
        name: Key::new(g.choose(&["on", "zone"]).unwrap()).unwrap(),
        pattern: (*g.choose(&["", "x", "e?*"]).unwrap()).into(),
    }
}

fn row(g: &mut Gen) -> LockRow {
    let token = Option::<u64>::arbitrary(g).filter(|&token| token > 0);
    LockRow {
        key: key(g),
        capacity: u32::arbitrary(g),
        waiting: u32::arbitrary(g),
        owner: raft_id(g),
        token,
        units: u32::arbitrary(g),
        ttl_ms: u32::arbitrary(g),
        left_ms: token.map(|_| u32::arbitrary(g)),
        age_ms: u32::arbitrary(g),
        revoked: bool::arbitrary(g),
        metadata: metadata(g),
    }
}

fn page(g: &mut Gen) -> LockPage {
    LockPage {
        rows: (0..u8::arbitrary(g) % 3).map(|_| row(g)).collect(),
        next: bool::arbitrary(g).then(|| cursor(g)),
    }
}

fn denial(g: &mut Gen) -> Denial {
    let number = u32::arbitrary(g);
    match u8::arbitrary(g) % 9 {
        0 => Denial::Held {
            token: Token(u64::arbitrary(g)),
            owner: NodeId::from_bytes((u128::from(number) << 96).to_be_bytes()),
            left: u32::arbitrary(g),
            waiting: number,
        },
        1 => Denial::OtherCapacity(number),
        2 => Denial::TooManyWaiters(number),
        3 => Denial::TableFull,
        4 => Denial::TooManyRequests,
        5 => Denial::Invalid,
        6 => Denial::Crowded,
        _ => Denial::NotOpen,
    }
}

fn reply(g: &mut Gen) -> LockReply {
    let sent_at = SentAt(u64::arbitrary(g));
    let request = RequestNumber(u64::arbitrary(g));
    let token = Token(u64::arbitrary(g));

    let part = PagePart {
        answer: u32::arbitrary(g),
        index: u8::arbitrary(g),
        has_more: bool::arbitrary(g),
    };

    match u8::arbitrary(g) % 17 {
        16 => LockReply::Busy,
        15 => LockReply::RunsListed {
            request,
            part,
            runs: batch(g).records,
        },
        14 => LockReply::Raised {
            token,
            ttl: u32::arbitrary(g),
        },
        13 => LockReply::RunRead {
            request,
            state: Box::new(RunState {
                record: RunRecord::arbitrary(g),
                forgotten: due(g),
                began: WallTime::from_unix_micros(token.0),
                now: WallTime::from_unix_micros(sent_at.0),
            }),
        },
        12 => LockReply::Recorded { number: request.0 },
        10 => LockReply::Watched {
            request,
            version: token.0,
        },
        9 => LockReply::Page {
            request,
            page: page(g),
            part,
        },
        0 => LockReply::Granted(Grant {
            request,
            token,
            sent_at,
            lease: u32::arbitrary(g),
        }),
        1 => LockReply::Queued { request },
        2 => LockReply::Denied {
            request,
            reason: denial(g),
        },
        3 => LockReply::Unknown {
            requests: list(g, RequestNumber),
        },
        4 => LockReply::Renewed {
            sent_at: SentAt(sent_at.0),
            leases: list(g, Token)
                .into_iter()
                .map(|token| (token, u32::arbitrary(g)))
                .collect(),
        },
        5 => LockReply::NotHeld {
            tokens: list(g, Token),
            revoked: bool::arbitrary(g),
        },
        6 => {
            if bool::arbitrary(g) {
                LockReply::Released {
                    tokens: list(g, Token),
                }
            } else {
                LockReply::Stop {
                    tokens: list(g, Token),
                }
            }
        }
        7 => LockReply::Cancelled { request },
        8 => LockReply::Revoked {
            request,
            held: bool::arbitrary(g),
        },
        _ => LockReply::Elsewhere,
    }
}

/// Returns a table after random changes.
fn table(g: &mut Gen) -> Table {
    let mut table = Table::new(100);
    for _ in 0..u8::arbitrary(g) % 24 {
        table.apply(&change(g));
    }
    table
}

/// A time in September 2025.
const SAMPLE_DUE: WallTime = WallTime::from_unix_micros(0x6_4000_0000_0000);

fn sample_spec() -> LockSpec {
    LockSpec {
        key: Key::new("jobs").unwrap(),
        units: 1,
        capacity: 3,
        priority: 7,
        wait: true,
        ttl: 15_000,
        metadata: Bytes::from_static(&[1, 2, b'o', b'n', 0, 1, b'x']),
    }
}

/// Returns the changes, calls and replies that docs/design/wire.md shows as examples.
fn samples(owner: RaftId) -> (Vec<Change>, Vec<LockCall>, Vec<LockReply>) {
    let key = Key::new("jobs").unwrap();
    let request = RequestNumber(6);
    let lowest_open = RequestNumber(5);
    let token = Token(0x1002);
    let sent_at = SentAt(1 << 32);
    let ttl = 20_000;
    let by = owner.node;
    let node = owner.node;
    let offer = Offer { sent_at, lease: ttl };

    let changes = vec![
        Change::Acquire {
            owner,
            request,
            lowest_open,
            spec: sample_spec(),
            offer,
        },
        Change::Grant {
            key,
            owner,
            request,
            offer,
        },
        Change::Release { owner, token },
        Change::Raise { owner, token, ttl },
        Change::Cancel {
            owner,
            request,
            lowest_open,
        },
        Change::Expire { token },
        Change::Revoke { by, token },
        Change::DropWaiter { owner, request },
        Change::DropOwner { node },
        Change::ForgetOwner { node },
        Change::Record {
            owner,
            number: 3,
            room: 1 << 20,
            batch: sample_batch(),
        },
        Change::HandedOver,
        Change::LiftTokens { floor: 1 << 40 },
        Change::LiftTokens { floor: 1 << 40 },
    ];

    let tokens = vec![token];
    let requests = vec![request];
    let spec = sample_spec();
    let calls = vec![
        LockCall::Acquire {
            sent_at,
            request,
            lowest_open,
            spec,
        },
        LockCall::Wait {
            sent_at,
            requests: requests.clone(),
        },
        LockCall::Renew {
            sent_at,
            tokens: tokens.clone(),
        },
        LockCall::Raise { sent_at, token, ttl },
        LockCall::Release {
            tokens: tokens.clone(),
        },
        LockCall::Cancel { request, lowest_open },
        LockCall::Revoke { request, token },
        LockCall::List {
            request,
            filter: LockFilter::new()
                .key("jobs/*")
                .owner(owner.node)
                .held()
                .contested()
                .metadata("on", "x"),
            after: Some(LockCursor {
                key: Key::new("jobs").unwrap(),
                is_waiter: false,
                place: (token.0, 0),
            }),
            pages: 8,
        },
        LockCall::Watch {
            request,
            is_exempt: true,
            key: Key::new("jobs").unwrap(),
        },
        LockCall::Run(RunCall::Read {
            request,
            key: Key::new("jobs").unwrap(),
            token: Some(token),
            awaits_witness: true,
        }),
        LockCall::Run(RunCall::Record {
            number: 3,
            batch: sample_batch(),
        }),
        LockCall::Run(RunCall::HandedOver {
            known_since: Some(SAMPLE_DUE),
        }),
        LockCall::Run(RunCall::List {
            request,
            after: Key::new("jobs"),
            pages: 8,
        }),
        LockCall::Acquires {
            sent_at,
            first: request,
            lowest_open,
            specs: vec![sample_spec(), sample_spec().with_key(Key::new("b").unwrap())],
        },
        LockCall::Withdraw { request },
    ];

    let denials = [
        Denial::Held {
            token,
            owner: owner.node,
            left: 1500,
            waiting: 2,
        },
        Denial::OtherCapacity(1),
        Denial::TooManyWaiters(100),
        Denial::TableFull,
        Denial::TooManyRequests,
        Denial::Invalid,
        Denial::NotOpen,
        Denial::Crowded,
    ];
    let mut replies = vec![
        LockReply::Granted(Grant {
            request,
            token,
            sent_at,
            lease: 3000,
        }),
        LockReply::Queued { request },
    ];
    replies.extend(denials.map(|reason| LockReply::Denied { request, reason }));
    replies.extend([
        LockReply::Unknown { requests },
        LockReply::Renewed {
            sent_at,
            leases: vec![(token, 15_000)],
        },
        LockReply::NotHeld {
            tokens: tokens.clone(),
            revoked: true,
        },
        LockReply::Released { tokens },
        LockReply::Cancelled { request },
        LockReply::Revoked { request, held: true },
        LockReply::Elsewhere,
        LockReply::Page {
            request,
            page: sample_page(owner),
            part: PagePart {
                answer: 0x0102_0304,
                index: 5,
                has_more: false,
            },
        },
        LockReply::Watched {
            request,
            version: u64::MAX / 3,
        },
        LockReply::RunRead {
            request,
            state: Box::new(RunState {
                record: sample_batch().records.remove(0).1,
                forgotten: None,
                began: WallTime::from_unix_micros(1 << 40),
                now: SAMPLE_DUE,
            }),
        },
        LockReply::Recorded { number: 3 },
        LockReply::Raised { token, ttl: 20_000 },
        LockReply::Raised { token, ttl: 20_000 },
        LockReply::RunsListed {
            request,
            runs: sample_batch().records,
            part: PagePart::default(),
        },
        LockReply::Busy,
    ]);

    (changes, calls, replies)
}

/// Returns changes that use each short form of an entry.
fn sample_pass(owner: RaftId) -> Vec<Change> {
    let similar = sample_spec().with_key(Key::new("b").unwrap());
    let different = LockSpec {
        ttl: 1000,
        ..sample_spec()
    };
    let acquires = (7..)
        .zip([sample_spec(), similar, different])
        .map(|(request, spec)| Change::Acquire {
            owner,
            request: RequestNumber(request),
            lowest_open: RequestNumber(7),
            spec,
            offer: Offer {
                sent_at: SentAt(1),
                lease: 1000,
            },
        });
    let releases = [0x1001, 0x1004].map(|token| Change::Release {
        owner,
        token: Token(token),
    });
    acquires.chain(releases).collect()
}

/// Returns an entry with as many of the changes as fit.
fn entry_of(changes: &[Change]) -> Vec<u8> {
    let mut batch = Batch::default();
    for change in changes {
        if batch.push(change.clone()).is_some() {
            break;
        }
    }
    batch.take().0.to_vec()
}

fn sample_page(owner: RaftId) -> LockPage {
    let mut table = Table::new(0x1000);
    for change in history(owner) {
        table.apply(&change);
    }
    let now = crate::base::Instant::from_millis(1000);
    let deadline = |_| Some(crate::base::Instant::from_millis(10_000));
    let since = |_, _| Some(crate::base::Instant::ZERO);
    crate::locks::lease::page(&table, &LockFilter::new(), None, now, deadline, since)
}

/// Returns changes that fill every part of a table.
fn history(owner: RaftId) -> Vec<Change> {
    let acquire = |request, units| Change::Acquire {
        owner,
        request,
        lowest_open: RequestNumber(1),
        spec: LockSpec {
            units,
            ..sample_spec()
        },
        offer: Offer::default(),
    };
    let revoke = Change::Revoke {
        by: owner.node,
        token: Token(0x1001),
    };
    let release = Change::Release {
        owner,
        token: Token(0x1002),
    };

    vec![
        acquire(RequestNumber(1), 2),
        acquire(RequestNumber(2), 1),
        acquire(RequestNumber(3), 3),
        revoke,
        release,
    ]
}

fn sample_batch() -> RunBatch {
    let record = RunRecord {
        until: SAMPLE_DUE,
        seq: 2,
        state: "0,+,+5".into(),
        note: Bytes::from_static(b"note"),
    };
    RunBatch {
        forgotten: Some(WallTime::from_unix_micros(1 << 40)),
        records: vec![(Key::new("jobs").unwrap(), record)],
    }
}

/// Returns changes that leave a finished run.
fn finished_run(owner: RaftId) -> [Change; 2] {
    let record = Change::Record {
        owner,
        number: 1,
        room: 1 << 20,
        batch: sample_batch(),
    };
    [record, Change::HandedOver]
}

#[test]
fn batch_is_refused_when_it_does_not_fit_into_an_entry() {
    let (_, record) = sample_batch().records.remove(0);
    for (count, fits) in [(3, true), (4, false)] {
        let batch = RunBatch {
            forgotten: None,
            records: vec![(Key::new(&"k".repeat(MAX_KEY_BYTES)).unwrap(), record.clone()); count],
        };
        assert_eq!(RunBatch::decode(&batch.encode()).is_some(), fits);
    }
}

#[test]
fn filter_is_refused_by_sender_and_receiver_when_it_has_too_much_metadata() {
    for (pairs, pattern_len, fits) in [(16, 29, true), (17, 0, false), (2, 253, true), (3, 168, false)] {
        let pattern = "x".repeat(pattern_len);
        let filter = (0..pairs).fold(LockFilter::new(), |filter, _| filter.metadata("n", &pattern));

        let len = pairs * (3 + pattern_len);
        let error = crate::LockError::FilterTooLarge { pairs, len };
        assert_eq!(filter.validate(), if fits { Ok(()) } else { Err(error) });
        assert_eq!(LockFilter::decode(&filter.encode()), fits.then_some(filter));
    }
}

/// Random changes in random order, each with whether the group is open.
#[derive(Clone, Debug)]
struct RandomChanges(Vec<Change>);

impl Arbitrary for RandomChanges {
    fn arbitrary(g: &mut Gen) -> Self {
        let count = usize::arbitrary(g) % 40;
        Self((0..count).map(|_| change(g)).collect())
    }

    fn shrink(&self) -> Box<dyn Iterator<Item = Self>> {
        let all = self.0.clone();
        let shorter = (0..all.len()).map(move |place| {
            let mut rest = all.clone();
            rest.remove(place);
            Self(rest)
        });
        Box::new(shorter)
    }
}

/// Returns a description of the first error in a table.
fn fault(table: &Table) -> Option<String> {
    let mut bytes = 0;
    for (key, lock) in table.locks() {
        let held: u64 = table
            .holders_of(lock)
            .map(|(_, holder)| u64::from(holder.units))
            .sum();
        if held > u64::from(lock.capacity()) {
            return Some(format!("{key}: {held} units of {}", lock.capacity()));
        }
        if lock.tokens().next().is_none() && lock.waiting() == 0 {
            return Some(format!("{key} is stored without a holder or waiter"));
        }

        bytes += table
            .holders_of(lock)
            .map(|(_, holder)| 64 + key.len() + holder.metadata.len())
            .sum::<usize>();
        for waiter in lock.queue() {
            bytes += 64 + key.len() + waiter.spec.metadata.len();
            if table.waits_for(waiter.owner, waiter.request) != Some(key) {
                return Some(format!("{key}: a waiter is missing from the waiting requests"));
            }
        }

        for token in lock.tokens() {
            if table.holder(token).is_none() {
                return Some(format!("{key}: token {token} is not found"));
            }
        }
    }

    let waiting = table.waiting_requests();
    if waiting != table.waiters().count() {
        return Some(format!(
            "{waiting} requests wait, but the queues contain another number"
        ));
    }

    for (key, record) in table.runs().iter() {
        bytes += 20 + key.len() + record.state.len() + record.note.len();
    }

    (bytes != table.bytes()).then(|| format!("counts {} bytes of {bytes}", table.bytes()))
}

impl Arbitrary for Table {
    fn arbitrary(g: &mut Gen) -> Self {
        table(g)
    }
}

impl Arbitrary for LockMessage {
    fn arbitrary(g: &mut Gen) -> Self {
        if bool::arbitrary(g) {
            Self::Call(call(g))
        } else {
            Self::Reply(reply(g))
        }
    }
}

#[test]
fn generators_vary_each_field() {
    // A filter with an error is never sent.
    assert_each_field_varies(LockMessage::arbitrary, &["LockFilter.error"]);
    assert_each_field_varies(change, &[]);
}

/// Returns whether the encoding of a value decodes to it, and no shorter part of it decodes at all.
fn has_one_encoding<T: Wire + PartialEq>(value: &T) -> bool {
    let data = value.encode();
    T::decode(&data).as_ref() == Some(value) && (0..data.len()).all(|len| T::decode(&data[..len]).is_none())
}

quickcheck! {
    /// The holders never have more units than the lock, tokens rise, and the table counts its bytes
    /// correctly. Applying a change again, other than a grant, gives no further token.
    fn random_changes_keep_table_valid(changes: RandomChanges) -> Result<(), String> {
        let mut table = Table::new(100);
        for change in &changes.0 {
            let before = table.last_token();
            let effects = table.apply(change);
            for effect in &effects {
                if let crate::locks::Effect::Granted { token, .. } = effect
                    && *token <= Token(before)
                {
                    return Err(format!("token {token} was granted before"));
                }
            }
            if let Some(fault) = fault(&table) {
                return Err(fault);
            }
            let mut copy = table.clone();
            let repeated = copy.apply(change);
            if copy.last_token() != table.last_token() && !matches!(change, Change::Grant { .. }) {
                return Err(format!("{change:?} twice: {repeated:?}"));
            }
        }
        Ok(())
    }

    fn tables_round_trip(table: Table) -> bool {
        has_one_encoding(&table)
    }

    fn messages_round_trip(message: LockMessage) -> bool {
        has_one_encoding(&message)
    }

    fn changes_round_trip(changes: RandomChanges) -> bool {
        changes.0.iter().all(has_one_encoding)
    }

    fn entries_round_trip(changes: RandomChanges, offset: usize) -> bool {
        let mut all = sample_pass(RaftId::first(NodeId::MIN));
        all.splice(offset % 6..offset % 6, changes.0.into_iter().take(offset % 4));
        Change::from_entry(&entry_of(&all)).is_some_and(|read| all.starts_with(&read))
    }

    /// What a damaged entry seems to contain is at least something that a leader could have appended.
    fn damaged_entries_are_refused_or_well_formed(offset: usize, value: u8) -> bool {
        let mut damaged = entry_of(&sample_pass(RaftId::first(NodeId::MIN)));
        let offset = offset % damaged.len();
        damaged[offset] = value;
        Change::from_entry(&damaged).is_none_or(|read| read.iter().all(has_one_encoding))
    }

    fn joined_acquires_fit_and_split_into_the_same_calls(steps: Vec<(u8, LockMessage)>) -> bool {
        let mut calls = Vec::new();
        let mut request = RequestNumber(0);
        for (count, message) in steps.into_iter().take(8) {
            if let LockMessage::Call(call @ (LockCall::Acquire { .. } | LockCall::Cancel { .. })) = message {
                calls.push(call);
            }
            calls.extend((0..count).map(|len| LockCall::Acquire {
                sent_at: SentAt(1),
                request: request.advance(),
                lowest_open: RequestNumber(1),
                spec: sample_spec().with_key(Key::new(&"k".repeat(1 + usize::from(len % count.div_ceil(3)))).unwrap()),
            }));
        }

        let mut later = calls.clone().into_iter().peekable();
        let mut split = Vec::new();
        while let Some(call) = later.next() {
            let joined = LockCall::decode_exact(&call.join(&mut later).encode()).unwrap();
            assert!(joined.wire_len() < 1000);
            match joined.parts() {
                Some(parts) => split.extend(parts),
                None => split.push(joined.clone()),
            }
        }
        split == calls
    }

    /// After a change of one byte, a message is refused, or an honest sender could have written it.
    fn damaged_messages_have_one_encoding(message: LockMessage, offset: usize, value: u8) -> bool {
        let mut damaged = message.encode();
        let offset = offset % damaged.len();
        damaged[offset] = value;
        LockMessage::decode(&damaged).is_none_or(|read| damaged.starts_with(&read.encode()))
    }

    fn damaged_tables_stay_above_their_base(table: Table, offset: usize) -> bool {
        let mut damaged = table.encode();
        let offset = offset % damaged.len();
        damaged[offset] ^= 0x55;
        Table::restore(100, &damaged).is_none_or(|table| table.last_token() >= 100)
    }
}

#[test]
fn entry_is_malformed_unless_each_of_its_changes_is_known() {
    let changes = sample_pass(RaftId::first(NodeId::MIN));
    let valid = entry_of(&changes);
    assert_eq!(Change::from_entry(&valid), Some(changes.clone()));

    let after_first = valid[changes[0].wire_len()..].to_vec();
    let too_many = Change::HandedOver.encode().repeat(129);
    for entry in [
        vec![],
        [&valid[..], &[99]].concat(),
        valid[..valid.len() - 1].to_vec(),
        after_first,
        too_many,
    ] {
        assert_eq!(Change::from_entry(&entry), None);
    }
}

#[test]
fn snapshot_is_refused_when_its_tokens_or_keys_contradict_each_other() {
    let mut table = Table::new(100);
    let spec = LockSpec {
        key: Key::new("KEY").unwrap(),
        units: 1,
        capacity: 1,
        wait: true,
        ..sample_spec()
    };
    for request in [1, 2] {
        table.apply(&Change::Acquire {
            owner: RaftId::first(NodeId::MIN),
            request: RequestNumber(request),
            lowest_open: RequestNumber(1),
            spec: spec.clone(),
            offer: Offer::default(),
        });
    }

    let valid = table.encode();
    let with_last_token = |token: u64| [&token.to_be_bytes(), &valid[8..]].concat();
    assert_eq!(Table::restore(100, &with_last_token(101)), Some(table));
    for last_token in [100, 1 << 53] {
        assert_eq!(Table::restore(100, &with_last_token(last_token)), None);
    }

    let key_of_waiter = valid.windows(3).rposition(|bytes| bytes == b"KEY").unwrap();
    let mut other_key = valid;
    other_key[key_of_waiter] = b'X';
    assert_eq!(Table::restore(100, &other_key), None);
}

#[test]
fn frames_match_the_documented_vectors() {
    let [from, to, owner] = [(0xa1, 0), (0xb2, 1), (0xc3, 2)].map(|(byte, generation)| RaftId {
        node: NodeId::from_bytes([byte; 16]),
        generation,
    });
    let group = GroupId {
        creator: from,
        attempt: 3,
    };

    let frame = |message: LockMessage| {
        let mut buf = Vec::new();
        put_frame(&mut buf, message.tag(), |buf| {
            put_envelope(
                buf,
                &Envelope {
                    group,
                    from,
                    to,
                    message,
                },
            )
        });
        buf
    };
    let table = |changes: &[Change]| {
        let mut table = Table::new(0x1000);
        for change in changes {
            table.apply(change);
        }
        table.encode()
    };

    let (changes, calls, replies) = samples(owner);
    vectors::check(
        "locks",
        &[
            ("locks.changes", changes.iter().flat_map(Change::encode).collect()),
            ("locks.entry", entry_of(&sample_pass(owner))),
            (
                "locks.calls",
                calls.into_iter().map(LockMessage::Call).flat_map(frame).collect(),
            ),
            (
                "locks.replies",
                replies
                    .into_iter()
                    .map(LockMessage::Reply)
                    .flat_map(frame)
                    .collect(),
            ),
            (
                "locks.filter",
                LockFilter::new()
                    .metadata("on", "x")
                    .metadata("zone", "e?")
                    .encode(),
            ),
            ("locks.table", table(&history(owner))),
            ("locks.table_run", table(&finished_run(owner))),
        ],
    );
}
