use super::*;
use crate::messaging::frame::{
    Begin, CallHead, Head, LaneId, MAX_FRAGMENT, Ranges, Timeout, decode_answer, encode_answer,
};
use crate::messaging::numbers::{FeedKey, ValueNumber};
use crate::wire::Tagged as _;
use crate::wire::vectors::check;
use crate::wire::{Reader, put_frame};
use quickcheck::{Arbitrary, Gen, quickcheck};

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

fn lane(choice: u8) -> LaneId {
    [LaneId::Ordered, LaneId::Unordered, LaneId::Values][usize::from(choice % 3)]
}

fn call_head(g: &mut Gen, max_key: usize) -> CallHead {
    CallHead {
        id: MessageId(u64::arbitrary(g)),
        timeout: Timeout(u32::arbitrary(g)),
        topic_len: u8::arbitrary(g).max(1),
        key_len: (usize::arbitrary(g) % (max_key + 1)) as u16,
    }
}

impl Arbitrary for Head {
    fn arbitrary(g: &mut Gen) -> Self {
        let id = MessageId(u64::arbitrary(g));
        let feed = FeedKey(u64::arbitrary(g));
        let number = ValueNumber(u64::arbitrary(g) >> 3);

        match u8::arbitrary(g) % 9 {
            0 => Self::Data(call_head(g, 0)),
            1 => Self::Request(call_head(g, NewMessage::MAX_KEY)),
            2 => Self::Subscribe(call_head(g, NewMessage::MAX_KEY)),
            3 => Self::Value { id, number },
            4 => Self::SharedValue { feed, number },
            5 => Self::Mark(frame::Mark {
                feed,
                number,
                id,
                value: ValueNumber(u64::arbitrary(g) >> 3),
                count: 1 + u8::arbitrary(g) % frame::Mark::MAX_COUNT,
            }),
            6 => Self::Cancel(id),
            7 => Self::LeaveNotice {
                confirms: bool::arbitrary(g),
            },
            _ => Self::Response {
                id,
                status: u8::arbitrary(g),
            },
        }
    }
}

#[test]
fn generator_varies_each_field() {
    crate::generators::assert_each_field_varies(Head::arbitrary, &[]);
}

quickcheck! {
    fn fragments_round_trip(head: Head, numbers: (u64, u64, u16), flags: (bool, bool), data: Vec<u8>) -> bool {
        let (epoch, sequence, more) = numbers;
        let has_bytes = !matches!(head, Head::Mark(_) | Head::Cancel(_) | Head::LeaveNotice { .. });
        let (begins, end) = if has_bytes { flags } else { (true, true) };

        let names = head.call().map_or(1, |call| usize::from(call.topic_len) + usize::from(call.key_len));
        let payload = if has_bytes { [vec![b'n'; names], data].concat() } else { Vec::new() };
        let rest = if end { 0 } else { 1 + u32::from(more) };
        let fragment = Fragment {
            kind: head.tag(),
            epoch: Epoch(epoch),
            sequence: Sequence(sequence >> 3),
            begin: begins.then_some(Begin { head, total: payload.len() as u32 + rest }),
            end,
            payload: &payload,
        };

        let mut body = encoded(|buf| fragment.put(buf));
        assert_eq!(Fragment::decode(fragment.kind, &body), Ok(fragment));

        body.push(0);
        has_bytes || Fragment::decode(fragment.kind, &body).is_err()
    }

    fn acks_round_trip(choice: u8, epoch: u64, cumulative: u64, pairs: Vec<(u16, u16)>) -> bool {
        let mut ranges = Ranges::default();
        for (i, &(gap, len)) in pairs.iter().enumerate() {
            assert_eq!(ranges.push(gap, len), i < frame::MAX_RANGES);
        }
        let ack = Ack {
            lane: lane(choice),
            epoch: Epoch(epoch),
            cumulative: Sequence(cumulative >> 3),
            ranges,
        };
        is_exact(ack)
    }

    fn small_frames_round_trip(generation: u64, epoch: u64, number: u64, choice: u8) -> bool {
        let (generation, epoch, sequence) = (Generation(generation), Epoch(epoch), Sequence(number >> 3));
        is_exact(Open { generation })
            && is_exact(Opened { generation, epoch })
            && is_exact(Stale { epoch })
            && is_exact(Skip { lane: lane(choice), epoch, to: sequence })
            && is_exact(Refused { lane: lane(choice), epoch, sequence })
    }

    fn lost_round_trips(acknowledged: bool, number: u64, topic: Vec<u8>) -> bool {
        let topic = (!topic.is_empty()).then(|| topic.into());
        let lost = Lost { acknowledged, number: Generation(number), topic };

        let mut buf = Vec::new();
        lost.put(&mut buf);
        Lost::read(&mut Reader::new(&buf)) == Some(lost)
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
        // An empty reply in one fragment.
        let mut body = [0; 26];
        (body[16], body[8]) = (3, first_byte);
        assert_eq!(Fragment::decode(kind::RESPONSE, &body).is_ok(), is_valid);
    }
}

fn call(topic_len: u8, key_len: u16) -> CallHead {
    CallHead {
        id: MessageId(9),
        timeout: Timeout(5000),
        topic_len,
        key_len,
    }
}

#[test]
fn first_fragment_is_malformed_when_its_lengths_do_not_fit() {
    for (head, len, is_valid) in [
        (Head::Request(call(255, 511)), 766, true),
        (Head::Request(call(255, 511)), 765, false),
        (Head::Request(call(1, 512)), 1000, false),
        (Head::Request(call(0, 0)), 1, false),
        (Head::Data(call(1, 1)), 2, false),
        (Head::Cancel(MessageId(9)), 1, false),
        (Head::LeaveNotice { confirms: false }, 1, false),
    ] {
        let fragment = Fragment {
            kind: head.tag(),
            epoch: Epoch(1),
            sequence: Sequence(1),
            begin: Some(Begin {
                head,
                total: len as u32,
            }),
            end: true,
            payload: &vec![0; len],
        };

        let body = encoded(|buf| fragment.put(buf));
        assert_eq!(
            Fragment::decode(head.tag(), &body).is_ok(),
            is_valid,
            "{head:?} with {len} bytes"
        );
    }
}

#[test]
fn each_status_round_trips_and_texts_are_bounded() {
    for status in 0..12 {
        let frame::EncodedAnswer {
            status: written,
            payload,
        } = encode_answer(decode_answer(status, vec![b'x'; 5000].into()));
        let len = match status {
            0 => 5000,
            4..=8 => 1024,
            _ => 0,
        };
        assert_eq!((written, payload.len()), (status, len));
    }
    assert!(decode_answer(12, Bytes::new()).is_err_and(|error| error.may_have_run()));
    assert_eq!(
        encode_answer(Err(DeliveryError::Failed("x".repeat(5000))))
            .payload
            .len(),
        1024
    );
}

#[test]
fn largest_fragment_leaves_room_for_acknowledgement() {
    let begin = Begin {
        head: Head::Request(call(1, 0)),
        total: 1 << 20,
    };
    let fragment = Fragment {
        kind: kind::REQUEST,
        epoch: Epoch(1),
        sequence: Sequence(1),
        begin: Some(begin),
        end: false,
        payload: &[1; MAX_FRAGMENT],
    };
    let mut datagram = Vec::new();
    let mut writer = FrameWriter::new(&mut datagram, LIMIT);
    assert!(writer.frame(kind::REQUEST, |buf| fragment.put(buf)));
    let ack = Ack {
        lane: LaneId::Ordered,
        epoch: Epoch(1),
        cumulative: Sequence(1),
        ranges: Ranges::default(),
    };
    assert!(writer.frame(kind::ACK, |buf| ack.put(buf)));
}

/// Compares whole frames: type, length and body.
#[test]
fn documented_vectors_match_encoded_frames() {
    let epoch = Epoch(0x0102);
    let sequence = Sequence(3);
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

    let id = MessageId(9);
    let response = |status| Head::Response { id, status };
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
    let ack = |lane, ranges| {
        let ack = Ack {
            lane,
            epoch,
            cumulative: sequence,
            ranges,
        };
        whole(kind::ACK, &|buf| ack.put(buf))
    };

    let skip = Skip {
        lane: LaneId::Ordered,
        epoch,
        to: Sequence(5),
    };
    let lost = Lost {
        acknowledged: false,
        number: Generation(3),
        topic: None,
    };
    let lost_in_topic = Lost {
        topic: Some("t".into()),
        ..lost.clone()
    };

    check(
        "messaging",
        &[
            (
                "messaging.data",
                fragment(Head::Data(call(1, 0)), None, b"tquorate"),
            ),
            (
                "messaging.data_first",
                fragment(Head::Data(call(1, 0)), Some(8), b"tquo"),
            ),
            ("messaging.data_last", whole(kind::DATA, &|buf| last.put(buf))),
            (
                "messaging.request",
                fragment(Head::Request(call(1, 3)), None, b"t\x01kehi"),
            ),
            ("messaging.response", fragment(response(0), None, b"yes")),
            ("messaging.response_failed", fragment(response(6), None, b"no")),
            ("messaging.cancel_request", fragment(Head::Cancel(id), None, b"")),
            (
                "messaging.leave_notice",
                fragment(Head::LeaveNotice { confirms: false }, None, b""),
            ),
            (
                "messaging.subscribe",
                fragment(Head::Subscribe(call(1, 0)), None, b"t"),
            ),
            (
                "messaging.value",
                fragment(
                    Head::Value {
                        id,
                        number: ValueNumber(2),
                    },
                    None,
                    b"yes",
                ),
            ),
            (
                "messaging.shared_value",
                fragment(
                    Head::SharedValue {
                        feed: FeedKey(7),
                        number: ValueNumber(4),
                    },
                    None,
                    b"yes",
                ),
            ),
            (
                "messaging.mark",
                fragment(
                    Head::Mark(frame::Mark {
                        feed: FeedKey(7),
                        number: ValueNumber(5),
                        id,
                        value: ValueNumber(2),
                        count: 1,
                    }),
                    None,
                    b"",
                ),
            ),
            ("messaging.ack", ack(LaneId::Unordered, ranges)),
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
            (
                "messaging.lost_topic",
                whole(kind::LOST, &|buf| lost_in_topic.put(buf)),
            ),
        ],
    );
}
