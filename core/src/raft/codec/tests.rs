use super::super::log::Log;
use super::*;
use crate::generators::assert_each_field_varies;
use crate::wire::put_frame;
use crate::wire::vectors::check;
use alloc::vec;
use core::ops::Range;
use quickcheck::{Arbitrary, Gen, quickcheck};

const KINDS: Range<u8> = BOOTSTRAP_REQUEST..ANNOUNCEMENT + 1;

/// Generates a valid number: often a small one or the maximum, rarely a random one.
fn number(g: &mut Gen) -> u64 {
    match u8::arbitrary(g) % 4 {
        0 => number::MAX - 1,
        1 => u64::arbitrary(g) % number::MAX,
        _ => u64::from(u8::arbitrary(g)),
    }
}

fn raft_id(g: &mut Gen) -> RaftId {
    RaftId {
        node: NodeId::from_bytes(u128::arbitrary(g).to_be_bytes()),
        generation: u32::arbitrary(g),
    }
}

fn group(g: &mut Gen) -> GroupId {
    GroupId {
        creator: raft_id(g),
        attempt: number(g),
    }
}

fn seats(g: &mut Gen) -> Seats {
    let count = 1 + usize::arbitrary(g) % MAX_SEATS;
    (0..count).map(|_| raft_id(g)).collect()
}

fn bootstrap(g: &mut Gen) -> Bootstrap {
    Bootstrap {
        group: group(g),
        seats: seats(g),
        token_base: u64::arbitrary(g) >> 1,
        founders: *g.choose(&[Founders::Quorum, Founders::All]).unwrap(),
    }
}

fn position(g: &mut Gen) -> Position {
    Position {
        term: number(g),
        index: number(g),
    }
}

fn command(g: &mut Gen) -> Command {
    match u8::arbitrary(g) % 7 {
        0 => Command::Bootstrap(bootstrap(g)),
        1 => Command::Noop,
        2 => Command::Seat(SeatChange::Fill(raft_id(g))),
        3 => Command::Seat(SeatChange::Empty(raft_id(g))),
        4 => Command::Open,
        _ => Command::Data(Vec::<u8>::arbitrary(g).into()),
    }
}

impl Arbitrary for Entry {
    fn arbitrary(g: &mut Gen) -> Self {
        Self {
            term: number(g),
            command: command(g),
        }
    }
}

impl Arbitrary for Decisions {
    fn arbitrary(g: &mut Gen) -> Self {
        let bootstrap = bootstrap(g);
        Self {
            bootstrap,
            seats: seats(g),
            is_open: bool::arbitrary(g),
        }
    }
}

fn message(g: &mut Gen) -> Message {
    let kind = *g.choose(&KINDS.chain([MANDATE]).collect::<Vec<_>>()).unwrap();
    let term = number(g);
    let last = position(g);
    let round = number(g);

    match kind {
        BOOTSTRAP_REQUEST => Message::BootstrapRequest,
        BOOTSTRAP_VOTE => Message::BootstrapVote {
            floor: u64::arbitrary(g),
        },
        PRE_VOTE => Message::PreVote { term, last },
        PRE_VOTE_REPLY => Message::PreVoteReply {
            term,
            granted: bool::arbitrary(g),
        },
        REQUEST_VOTE => Message::RequestVote { term, last },
        VOTE => Message::Vote {
            term,
            granted: bool::arbitrary(g),
        },
        APPEND => Message::Append {
            term,
            prev: last,
            entries: (0..u8::arbitrary(g) % 4).map(|_| Entry::arbitrary(g)).collect(),
            commit: number(g),
            round,
        },
        APPEND_REPLY => Message::AppendReply {
            term,
            index: number(g),
            matched: bool::arbitrary(g),
            round,
        },
        SNAPSHOT => Message::Snapshot {
            term,
            last,
            offset: u32::arbitrary(g),
            total: u32::arbitrary(g),
            data: Vec::<u8>::arbitrary(g).into(),
            round,
        },
        SNAPSHOT_REPLY => Message::SnapshotReply {
            term,
            last,
            received: u32::arbitrary(g),
            round,
        },
        MANDATE => Message::Mandate {
            term,
            left: u32::arbitrary(g),
            ceiling: u64::arbitrary(g),
        },
        _ => Message::TimeoutNow { term },
    }
}

impl Arbitrary for Envelope {
    fn arbitrary(g: &mut Gen) -> Self {
        Self {
            group: group(g),
            from: raft_id(g),
            to: raft_id(g),
            message: message(g),
        }
    }
}

#[test]
fn generators_vary_each_field() {
    assert_each_field_varies(Envelope::arbitrary, &[]);
    assert_each_field_varies(Decisions::arbitrary, &[]);
}

fn body(envelope: &Envelope) -> Vec<u8> {
    let mut buf = Vec::new();
    put_envelope(&mut buf, envelope);
    buf
}

fn read(envelope: &Envelope, body: &[u8]) -> Option<Envelope> {
    let kind = envelope.message.tag();
    read_envelope(envelope.from.node, envelope.to.node, kind, body)
}

quickcheck! {
    fn envelopes_round_trip(envelope: Envelope) -> bool {
        read(&envelope, &body(&envelope)).as_ref() == Some(&envelope)
    }

    fn trailing_bytes_are_ignored(envelope: Envelope, tail: Vec<u8>) -> bool {
        let longer = [body(&envelope), tail].concat();
        read(&envelope, &longer).as_ref() == Some(&envelope)
    }

    fn truncated_bodies_are_malformed(envelope: Envelope) -> bool {
        let body = body(&envelope);
        (0..body.len()).all(|len| read(&envelope, &body[..len]).is_none())
    }

    fn decisions_round_trip(decisions: Decisions) -> bool {
        let data = decisions.encode();
        let shorter = (0..data.len()).any(|len| Decisions::decode(&data[..len]).is_some());
        Decisions::decode(&data) == Some(decisions) && !shorter
    }

    fn entry_len_matches_encoding(entry: Entry) -> bool {
        let mut buf = Vec::new();
        entry.put(&mut buf);
        buf.len() == entry.wire_len()
    }

    /// An accepted body is exactly what an honest sender would write: reading and writing it again gives the
    /// same bytes.
    fn accepted_bodies_have_one_encoding(bytes: Vec<u8>, kind: u8) -> bool {
        let (from, to) = (NodeId::from_bytes([1; 16]), NodeId::from_bytes([2; 16]));
        let known = (KINDS.contains(&kind) && kind != ANNOUNCEMENT) || kind == MANDATE;
        match read_envelope(from, to, kind, &bytes) {
            Some(envelope) => known && bytes.starts_with(&body(&envelope)),
            None => true,
        }
    }

    /// After a change of one byte, a frame is refused or stays within all bounds.
    fn damaged_bodies_stay_in_bounds(envelope: Envelope, offset: usize, value: u8) -> bool {
        let mut damaged = body(&envelope);
        let offset = offset % damaged.len();
        damaged[offset] = value;
        read(&envelope, &damaged).is_none_or(|read| in_bounds(&read))
    }

    fn decoded_decisions_stay_in_bounds(bytes: Vec<u8>, decisions: Decisions, offset: usize) -> bool {
        let mut damaged = decisions.encode();
        let offset = offset % damaged.len();
        damaged[offset] ^= 0x55;
        [bytes, damaged].iter().all(|data| {
            Decisions::decode(data).is_none_or(|decisions| {
                list_in_bounds(&decisions.seats)
                    && list_in_bounds(&decisions.bootstrap.seats)
                                })
        })
    }
}

fn list_in_bounds(seats: &Seats) -> bool {
    let raft_ids: Vec<_> = seats.iter().collect();
    (1..=MAX_SEATS).contains(&raft_ids.len()) && raft_ids.is_sorted()
}

/// Whether all numbers are small enough for sums without overflow, and all lists are within their limits.
fn in_bounds(envelope: &Envelope) -> bool {
    let number_fits = |number: u64| number < number::MAX;
    let position_fits = |position: Position| number_fits(position.term) && number_fits(position.index);
    let entries_fit = |entries: &[Entry]| {
        entries.iter().all(|entry| {
            number_fits(entry.term)
                && match &entry.command {
                    Command::Bootstrap(bootstrap) => list_in_bounds(&bootstrap.seats),
                    _ => true,
                }
        })
    };

    number_fits(envelope.group.attempt)
        && envelope.message.term().is_none_or(number_fits)
        && match &envelope.message {
            Message::PreVote { last, .. } | Message::RequestVote { last, .. } => position_fits(*last),
            Message::Append {
                prev,
                entries,
                commit,
                round,
                ..
            } => position_fits(*prev) && number_fits(*commit) && number_fits(*round) && entries_fit(entries),
            Message::AppendReply { index, round, .. } => number_fits(*index) && number_fits(*round),
            Message::Snapshot { last, round, .. } | Message::SnapshotReply { last, round, .. } => {
                position_fits(*last) && number_fits(*round)
            }
            _ => true,
        }
}

const A: RaftId = RaftId {
    node: NodeId::from_bytes([0xa1; 16]),
    generation: 0,
};
const B: RaftId = RaftId {
    node: NodeId::from_bytes([0xb2; 16]),
    generation: 1,
};
const C: RaftId = RaftId {
    node: NodeId::from_bytes([0xc3; 16]),
    generation: 2,
};
const GROUP: GroupId = GroupId {
    creator: A,
    attempt: 3,
};

fn envelope(message: Message) -> Envelope {
    Envelope {
        group: GROUP,
        from: A,
        to: B,
        message,
    }
}

fn sample_bootstrap() -> Bootstrap {
    Bootstrap {
        group: GROUP,
        seats: [A, B].into_iter().collect(),
        token_base: 0x1000,
        founders: Founders::Quorum,
    }
}

fn append(entries: Vec<Entry>) -> Envelope {
    envelope(Message::Append {
        term: 4,
        prev: Position { term: 3, index: 9 },
        entries,
        commit: 8,
        round: 7,
    })
}

fn nth(n: u8) -> RaftId {
    RaftId::first(NodeId::from_bytes([n; 16]))
}

#[test]
fn seats_are_sorted_distinct_and_bounded() {
    let seat_count = |raft_ids: &[RaftId]| {
        let mut buf = Vec::new();
        GROUP.put(&mut buf);
        0_u64.put(&mut buf);
        buf.push(raft_ids.len() as u8);
        raft_ids.iter().for_each(|raft_id| raft_id.put(&mut buf));
        Founders::Quorum.put(&mut buf);
        Bootstrap::decode(&buf).map(|bootstrap| bootstrap.seats.len())
    };
    let ids: Vec<_> = (1..=16).map(nth).collect();
    assert_eq!(seat_count(&ids[..15]), Some(15));
    assert_eq!(seat_count(&ids), None);
    assert_eq!(seat_count(&[]), None);
    assert_eq!(seat_count(&[ids[0]]), Some(1));
    assert_eq!(seat_count(&[ids[1], ids[0]]), None);
    assert_eq!(seat_count(&[ids[0], ids[0]]), None);
}

#[test]
fn numbers_above_the_maximum_are_malformed() {
    for (term, accepted) in [(number::MAX - 1, true), (number::MAX, false), (u64::MAX, false)] {
        let sent = envelope(Message::TimeoutNow { term });
        assert_eq!(read(&sent, &body(&sent)).is_some(), accepted);
    }
}

#[test]
fn unknown_commands_flags_and_versions_are_malformed() {
    let sent = append(vec![Entry {
        term: 1,
        command: Command::Noop,
    }]);
    let mut changed = body(&sent);
    *changed.last_mut().unwrap() = u8::MAX;
    assert_eq!(read(&sent, &changed), None);

    let sent = envelope(Message::Vote {
        term: 1,
        granted: true,
    });
    let mut changed = body(&sent);
    *changed.last_mut().unwrap() = 2;
    assert_eq!(read(&sent, &changed), None);

    let mut data = Decisions::new(&sample_bootstrap()).encode();
    assert!(Decisions::decode(&data).is_some());
    data[0] += 1;
    assert_eq!(Decisions::decode(&data), None);
}

#[test]
fn append_is_malformed_when_entries_are_missing() {
    let sent = append(Vec::new());
    let mut changed = body(&sent);
    *changed.last_mut().unwrap() = u8::MAX;
    assert_eq!(read(&sent, &changed), None);
}

#[test]
fn largest_messages_fit_into_a_frame() {
    let seats: Seats = (1..=15).map(nth).collect();
    let bootstrap = Entry {
        term: 1,
        command: Command::Bootstrap(Bootstrap {
            group: GROUP,
            seats,
            token_base: 0,
            founders: Founders::All,
        }),
    };
    let seat = Entry {
        term: 1,
        command: Command::Seat(SeatChange::Fill(A)),
    };

    let mut log = Log::default();
    log.append(bootstrap);
    for _ in 0..99 {
        log.append(seat.clone());
    }

    let entries = log.slice(1, usize::MAX, MAX_ENTRY_BYTES);
    let bytes: usize = entries.iter().map(Wire::wire_len).sum();
    assert!(bytes <= MAX_ENTRY_BYTES && bytes + seat.wire_len() > MAX_ENTRY_BYTES);
    let sent = append(entries);
    assert!(body(&sent).len() <= MAX_FRAME_BODY);
    assert_eq!(read(&sent, &body(&sent)), Some(sent));

    let piece = envelope(Message::Snapshot {
        term: 1,
        last: Position::default(),
        offset: 0,
        total: u32::MAX,
        data: vec![7; MAX_PIECE_BYTES].into(),
        round: 1,
    });
    assert!(body(&piece).len() <= MAX_FRAME_BODY);
    assert_eq!(body(&piece).len(), SNAPSHOT_LEN + MAX_PIECE_BYTES);
    assert_eq!(body(&append(Vec::new())).len(), APPEND_LEN);
}

#[test]
fn slice_respects_count_and_byte_limits() {
    let mut log = Log::default();
    for term in 1..=10 {
        log.append(Entry {
            term,
            command: Command::Noop,
        });
    }
    let terms = |from, limit, bytes| {
        let entries = log.slice(from, limit, bytes);
        entries.iter().map(|entry| entry.term).collect::<Vec<_>>()
    };
    assert_eq!(terms(3, 2, 1000), [3, 4]);
    assert_eq!(terms(3, 5, 2 * ENTRY_HEADER_LEN), [3, 4]);
    assert_eq!(terms(3, 5, 3 * ENTRY_HEADER_LEN - 1), [3, 4]);
    assert_eq!(terms(9, 5, 1000), [9, 10]);
    assert_eq!(terms(9, 5, 0), []);
    assert_eq!(terms(11, 5, 1000), []);
}

#[test]
fn frames_match_the_documented_vectors() {
    let frame = |message| {
        let envelope = envelope(message);
        let mut buf = Vec::new();
        put_frame(&mut buf, envelope.message.tag(), |buf| {
            put_envelope(buf, &envelope)
        });
        buf
    };

    let last = Position { term: 3, index: 9 };
    let term = 4;
    let round = 7;
    let entry = |command| Entry { term: 3, command };
    let entries = vec![
        entry(Command::Noop),
        entry(Command::Seat(SeatChange::Fill(C))),
        entry(Command::Seat(SeatChange::Empty(B))),
        entry(Command::Open),
        entry(Command::Data([0xda, 0x7a].into())),
    ];
    let append = |prev, entries| Message::Append {
        term,
        prev,
        entries,
        commit: 8,
        round,
    };

    let mut decisions = Decisions::new(&sample_bootstrap());
    decisions.seats.apply(SeatChange::Fill(C));
    decisions.is_open = true;
    let decisions = decisions.encode();
    let reply = |matched| Message::AppendReply {
        term,
        index: 9,
        matched,
        round,
    };

    check(
        "consensus",
        &[
            ("consensus.bootstrap_request", frame(Message::BootstrapRequest)),
            (
                "consensus.bootstrap_vote",
                frame(Message::BootstrapVote { floor: 0x1001 }),
            ),
            ("consensus.pre_vote", frame(Message::PreVote { term, last })),
            (
                "consensus.pre_vote_reply",
                frame(Message::PreVoteReply { term, granted: true }),
            ),
            (
                "consensus.request_vote",
                frame(Message::RequestVote { term, last }),
            ),
            ("consensus.vote", frame(Message::Vote { term, granted: false })),
            (
                "consensus.append_bootstrap",
                frame(append(
                    Position::default(),
                    vec![Entry {
                        term: 1,
                        command: Command::Bootstrap(sample_bootstrap()),
                    }],
                )),
            ),
            ("consensus.append", frame(append(last, entries))),
            ("consensus.append_reply", frame(reply(true))),
            ("consensus.append_refused", frame(reply(false))),
            (
                "consensus.snapshot",
                frame(Message::Snapshot {
                    term,
                    last,
                    offset: 2,
                    total: decisions.len() as u32,
                    data: Bytes::copy_from_slice(&decisions[2..6]),
                    round,
                }),
            ),
            (
                "consensus.snapshot_reply",
                frame(Message::SnapshotReply {
                    term,
                    last,
                    received: 6,
                    round,
                }),
            ),
            ("consensus.timeout_now", frame(Message::TimeoutNow { term })),
            (
                "consensus.mandate",
                frame(Message::Mandate {
                    term,
                    left: 20_000,
                    ceiling: 1 << 40,
                }),
            ),
            ("consensus.decisions", decisions.to_vec()),
        ],
    );
}
