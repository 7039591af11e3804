use super::*;
use crate::messaging::frame::{Begin, Head, LaneId, MAX_FRAGMENT, Ranges, ReplyStatus, Room};
use crate::wire::Tagged as _;
use crate::wire::put_frame;
use crate::wire::vectors::check;
use quickcheck::quickcheck;

fn encoded(encode: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut buf = Vec::new();
    encode(&mut buf);
    buf
}

/// Returns whether a frame is decoded, and refused with an additional byte.
fn is_exact<T: Wire + PartialEq>(frame: T) -> bool {
    let mut body = frame.encode();
    let is_equal = T::decode_exact(&body) == Ok(frame);
    body.push(0);
    is_equal && T::decode_exact(&body).is_err()
}

quickcheck! {
    fn fragments_round_trip(numbers: (u64, u64, u64, u64), choice: (u8, bool, bool), payload: Vec<u8>) -> bool {
        let (kind, begins, end) = choice;
        let sequence = |number: u64| Sequence(number >> 3);
        let head = match kind % 3 {
            0 => Head::Data,
            1 => Head::Request { remaining: numbers.2 as u32 },
            _ => Head::Response {
                epoch: Epoch(numbers.2),
                sequence: sequence(numbers.3),
                status: if kind < 128 { ReplyStatus::Ok } else { ReplyStatus::Lost },
            },
        };
        let payload = if payload.is_empty() && !(begins && end) { vec![1] } else { payload };
        let total = payload.len() as u32 + u32::from(!end);
        let fragment = Fragment {
            kind: head.tag(),
            epoch: Epoch(numbers.0),
            sequence: sequence(numbers.1),
            begin: begins.then_some(Begin { head, total }),
            end,
            payload: &payload,
        };
        let body = encoded(|buf| fragment.put(buf));
        body.len() == fragment.wire_len() && Fragment::decode(fragment.kind, &body) == Ok(fragment)
    }

    fn acks_round_trip(ordered: bool, epoch: u64, cumulative: u64, room: (bool, u16, u32), pairs: Vec<(u16, u16)>) -> bool {
        let mut ranges = Ranges::default();
        for (i, &(gap, len)) in pairs.iter().enumerate() {
            assert_eq!(ranges.push(gap, len), i < frame::MAX_RANGES);
        }
        let ack = Ack {
            lane: if ordered { LaneId::Ordered } else { LaneId::Unordered },
            epoch: Epoch(epoch),
            cumulative: Sequence(cumulative >> 3),
            room: if ordered {
                Room { busy: room.0, messages: room.1, bytes: room.2 }
            } else {
                Room::UNLIMITED
            },
            ranges,
        };
        is_exact(ack)
    }

    fn small_frames_round_trip(generation: u64, epoch: u64, number: u64) -> bool {
        let (generation, epoch, sequence) = (Generation(generation), Epoch(epoch), Sequence(number >> 3));
        is_exact(Open { generation })
            && is_exact(Opened { generation, epoch })
            && is_exact(Stale { epoch })
            && is_exact(Skip { lane: LaneId::Unordered, epoch, to: sequence })
            && is_exact(Refused { lane: LaneId::Ordered, epoch, sequence })
            && is_exact(Lost { acknowledged: epoch.0 > number, number: generation })
    }
}

#[test]
fn sequence_numbers_have_limit() {
    for (first_byte, is_valid) in [(0x3f, true), (0x40, false)] {
        // The lane, the epoch and the number.
        let mut body = [0; 17];
        (body[0], body[9]) = (1, first_byte);
        assert_eq!(Ack::decode_exact(&body).is_ok(), is_valid);
        assert_eq!(Skip::decode_exact(&body).is_ok(), is_valid);
        assert_eq!(Refused::decode_exact(&body).is_ok(), is_valid);
        // An empty reply in one fragment, with its own number and that of the request.
        for offset in [8, 25] {
            let mut body = [0; 34];
            (body[16], body[offset]) = (3, first_byte);
            assert_eq!(Fragment::decode(kind::RESPONSE, &body).is_ok(), is_valid);
        }
    }
}

#[test]
fn largest_fragment_leaves_room_for_acknowledgement() {
    let begin = Begin {
        head: Head::Response {
            epoch: Epoch(1),
            sequence: Sequence(1),
            status: ReplyStatus::Ok,
        },
        total: 1 << 20,
    };
    let fragment = Fragment {
        kind: kind::RESPONSE,
        epoch: Epoch(1),
        sequence: Sequence(1),
        begin: Some(begin),
        end: false,
        payload: &[1; MAX_FRAGMENT],
    };
    let mut datagram = Vec::new();
    let mut writer = FrameWriter::new(&mut datagram, LIMIT);
    assert!(writer.frame(kind::RESPONSE, |buf| fragment.put(buf)));
    let ack = Ack {
        lane: LaneId::Ordered,
        epoch: Epoch(1),
        cumulative: Sequence(1),
        room: Room::UNLIMITED,
        ranges: Ranges::default(),
    };
    assert!(writer.frame(kind::ACK, |buf| ack.put(buf)));
}

/// Compares whole frames: type, length and body.
#[test]
fn documented_vectors_match_encoded_frames() {
    let (epoch, sequence) = (Epoch(0x0102), Sequence(3));
    let whole = |kind, write: &dyn Fn(&mut Vec<u8>)| encoded(|buf| put_frame(buf, kind, write));
    let fragment = |head: Head, total: Option<u32>, payload: &[u8]| {
        let fragment = Fragment {
            kind: head.tag(),
            epoch,
            sequence,
            begin: Some(Begin {
                head,
                total: total.unwrap_or(payload.len() as u32),
            }),
            end: total.is_none(),
            payload,
        };
        assert_eq!(
            Fragment::decode(fragment.kind, &encoded(|buf| fragment.put(buf))),
            Ok(fragment)
        );
        whole(fragment.kind, &|buf| fragment.put(buf))
    };
    let response = |status| Head::Response {
        epoch: Epoch(0x0a0b),
        sequence: Sequence(9),
        status,
    };
    let last = Fragment {
        kind: kind::DATA,
        epoch,
        sequence: Sequence(4),
        begin: None,
        end: true,
        payload: b"rate",
    };
    let mut ranges = Ranges::default();
    assert!(ranges.push(1, 2));
    let ack = |lane, room, ranges| {
        let ack = Ack {
            lane,
            epoch,
            cumulative: sequence,
            room,
            ranges,
        };
        whole(kind::ACK, &|buf| ack.put(buf))
    };
    let room = Room {
        busy: true,
        messages: 0,
        bytes: 4096,
    };
    let skip = Skip {
        lane: LaneId::Ordered,
        epoch,
        to: Sequence(5),
    };
    let lost = Lost {
        acknowledged: false,
        number: Generation(3),
    };
    check(
        "messaging",
        &[
            ("messaging.data", fragment(Head::Data, None, b"quorate")),
            ("messaging.data_first", fragment(Head::Data, Some(7), b"quo")),
            ("messaging.data_last", whole(kind::DATA, &|buf| last.put(buf))),
            (
                "messaging.request",
                fragment(Head::Request { remaining: 5000 }, None, b"hi"),
            ),
            (
                "messaging.response",
                fragment(response(ReplyStatus::Ok), None, b"yes"),
            ),
            (
                "messaging.response_lost",
                fragment(response(ReplyStatus::Lost), None, b""),
            ),
            (
                "messaging.ack_ordered",
                ack(LaneId::Ordered, room, ranges.clone()),
            ),
            (
                "messaging.ack_unordered",
                ack(LaneId::Unordered, Room::UNLIMITED, ranges),
            ),
            (
                "messaging.open",
                whole(kind::OPEN, &|buf| {
                    Open {
                        generation: Generation(2),
                    }
                    .put(buf)
                }),
            ),
            (
                "messaging.opened",
                whole(kind::OPENED, &|buf| {
                    Opened {
                        generation: Generation(2),
                        epoch,
                    }
                    .put(buf)
                }),
            ),
            (
                "messaging.stale",
                whole(kind::STALE, &|buf| Stale { epoch }.put(buf)),
            ),
            ("messaging.skip", whole(kind::SKIP, &|buf| skip.put(buf))),
            ("messaging.lost", whole(kind::LOST, &|buf| lost.put(buf))),
        ],
    );
}
