//! Test vectors for the membership frames in `docs/design/wire.md`. A process sends them in answer to frames
//! from others.

use super::*;
use crate::event::Event;
use crate::outbox::Outbox;
use crate::stats::Stats;
use crate::wire::vectors::check;
use crate::wire::{FrameWriter, Frames, put_frame};
use alloc::vec;

const A: NodeId = NodeId::from_bytes([0xa1; 16]);
const B: NodeId = NodeId::from_bytes([0xb2; 16]);
const C: NodeId = NodeId::from_bytes([0xc3; 16]);

/// Process A without a network.
struct LoneNode {
    membership: Membership,
    config: Config,
    now: Instant,
    outbox: Outbox,
    events: VecDeque<Event>,
    stats: Stats,
}

impl LoneNode {
    fn new() -> Self {
        let config = Config::default()
            .name("a")
            .zone("z")
            .metadata(*b"meta")
            .advertise(addr(1));
        let now = Instant::from_millis(1_000_000);
        Self {
            membership: Membership::new(A, &config, &[1; 32], now),
            config,
            now,
            outbox: Outbox::default(),
            events: VecDeque::new(),
            stats: Stats::default(),
        }
    }

    fn with<T>(&mut self, f: impl FnOnce(&mut Membership, &mut Context<'_>) -> T) -> T {
        f(
            &mut self.membership,
            &mut Context {
                now: self.now,
                config: &self.config,
                outbox: &mut self.outbox,
                events: &mut self.events,
                stats: &mut self.stats,
            },
        )
    }

    fn open_session(&mut self, peer: NodeId, n: u8) {
        self.with(|m, cx| m.peer_up(cx, peer, addr(n), Role::Eligible, None, None));
    }

    fn receive(&mut self, from: NodeId, kind: u8, body: &[u8]) {
        let result = self.with(|m, cx| m.handle_frame(cx, from, kind, body));
        assert_eq!(result, Ok(()));
    }

    /// Returns all frames that A has to send, including their headers.
    fn take_frames(&mut self) -> Vec<(u8, Vec<u8>)> {
        let mut frames = Vec::new();
        while let Some(peer) = self.outbox.next_peer() {
            let mut buf = Vec::new();
            self.outbox.fill(peer, &mut FrameWriter::new(&mut buf, 1170));
            for frame in Frames::new(&buf) {
                let mut whole = Vec::new();
                put_frame(&mut whole, frame.kind, |buf| buf.extend_from_slice(frame.body));
                frames.push((frame.kind, whole));
            }
        }
        frames
    }

    /// Returns the only frame of this kind that A has to send.
    fn take_frame(&mut self, kind: u8) -> Vec<u8> {
        let mut frames = self.take_frames();
        frames.retain(|&(sent, _)| sent == kind);
        assert_eq!(frames.len(), 1, "{kind:02x}");
        frames.remove(0).1
    }

    /// Advances the time until A sends a frame of this kind.
    fn wait_for(&mut self, kind: u8) -> Vec<u8> {
        for _ in 0..100 {
            self.now = self.membership.poll_timeout().unwrap().max(self.now);
            self.with(|m, cx| m.handle_timeout(cx));
            if let Some((_, frame)) = self.take_frames().into_iter().find(|&(sent, _)| sent == kind) {
                return frame;
            }
        }
        panic!("{kind:02x} is never sent");
    }
}

/// Returns the body of a JOIN with number 9 and the address `n`. All other fields have the simplest valid
/// values.
fn join(n: u8) -> Vec<u8> {
    let mut body = vec![0, 0, 0, 0, 9, 0, 0, 0, 0, 0, 1, 0, 0, 0, 1];
    (addr(n), addr(1)).put(&mut body);
    body.extend_from_slice(&[0, 0, 0, 0, 0]);
    body
}

fn record(id: NodeId, n: u8, state: State) -> Record {
    Record {
        id,
        addr: addr(n),
        incarnation: Incarnation(0),
        state,
        role: Role::Observer,
        version: 1,
        flags: Flags::quiet_if(false),
        details: DetailsVersion(1),
        accuser: NodeId::MIN,
        age: 0,
    }
}

fn gossip(record: &Record) -> Vec<u8> {
    let mut body = vec![1];
    record.put(&mut body);
    body
}

/// Returns the request for help that follows a new process's first probe, which C doesn't answer.
fn probe_request() -> Vec<u8> {
    let mut a = LoneNode::new();
    a.open_session(B, 2);
    a.receive(B, kind::JOIN, &join(2));
    a.receive(B, kind::GOSSIP, &gossip(&record(C, 3, State::Alive)));

    for timer in [Timer::Period, Timer::Probe(C), Timer::Probe(C)] {
        a.with(|m, cx| m.handle_timer(cx, timer, Timing::OnTime));
    }
    a.take_frame(kind::PROBE_REQUEST)
}

#[test]
fn membership_frames_match_vectors() {
    let mut a = LoneNode::new();
    let mut vectors = Vec::new();

    a.open_session(B, 2);
    vectors.push(("membership.join", a.take_frame(kind::JOIN)));
    a.receive(B, kind::JOIN, &join(2));
    let frames = a.take_frames();
    let first = |kind| frames.iter().find(|(sent, _)| *sent == kind).unwrap().1.clone();
    vectors.push(("membership.join_ack", first(kind::JOIN)));
    vectors.push(("membership.digest_request", first(kind::DIGEST)));
    a.receive(B, kind::DIGEST, &[0, 0, 0, 0, 1, 0, 0, 0, 1, 0]);
    vectors.push(("membership.digest_ack", a.take_frame(kind::DIGEST_ACK)));

    a.receive(B, kind::HEARTBEAT, &[0, 0, 0, 7, 0, 0, 0, 0, 1]);
    vectors.push(("membership.heartbeat_echo", a.take_frame(kind::HEARTBEAT)));
    a.with(|m, cx| m.handle_timer(cx, Timer::Heartbeat, Timing::OnTime));
    vectors.push(("membership.heartbeat", a.take_frame(kind::HEARTBEAT)));

    let request = [&[0, 0, 0, 5][..], &C.to_bytes()].concat();
    a.receive(B, kind::PROBE_REQUEST, &request);
    vectors.push(("membership.probe_result", a.take_frame(kind::PROBE_RESULT)));

    a.receive(B, kind::GOSSIP, &gossip(&record(C, 3, State::Alive)));
    vectors.push(("membership.details_request", a.wait_for(kind::DETAILS_REQUEST)));
    let request = [&[1][..], &A.to_bytes()].concat();
    a.receive(B, kind::DETAILS_REQUEST, &request);
    vectors.push(("membership.details", a.take_frame(kind::DETAILS)));
    a.receive(B, kind::DIGEST, &[1, 0, 0, 0, 6, 0, 0, 0, 0, 0, 0, 0, 0]);
    vectors.push(("membership.digest_page", a.take_frame(kind::DIGEST)));

    let suspect = Record {
        accuser: B,
        role: Role::Eligible,
        ..record(A, 1, State::Suspect)
    };
    a.receive(B, kind::GOSSIP, &gossip(&suspect));
    vectors.push(("membership.gossip", a.take_frame(kind::GOSSIP)));

    vectors.push(("membership.probe_request", probe_request()));

    for n in 4..=8 {
        let peer = NodeId::from_bytes([n; 16]);
        a.open_session(peer, n);
        a.take_frames();
        a.receive(peer, kind::DIGEST, &[1, 0, 0, 0, 6, 0, 0, 0, 0, 0, 0, 0, 0]);
    }
    vectors.push(("membership.digest_busy", a.take_frame(kind::DIGEST_ACK)));

    a.receive(C, kind::LEAVE, &[&C.to_bytes()[..], &[0; 4]].concat());
    vectors.push(("membership.leave_ack", a.take_frame(kind::LEAVE_ACK)));
    a.with(|m, cx| m.leave(cx, None));
    let frames = a.take_frames();
    let leave = frames.iter().find(|(sent, _)| *sent == kind::LEAVE).unwrap();
    vectors.push(("membership.leave", leave.1.clone()));
    check("membership", &vectors);
}

#[test]
fn member_shows_release_when_its_join_names_a_valid_one() {
    let too_long = [&[33][..], &[b'1'; 33]].concat();
    let cases: [(&[u8], _); 5] = [
        (b"\x050.2.1", "0.2.1"),
        (b"\x050.2.1 and a later field", "0.2.1"),
        (b"", ""),
        (b"\x03\x1b[m", ""),
        (&too_long, ""),
    ];
    for (end, expected) in cases {
        let mut a = LoneNode::new();
        a.open_session(B, 2);
        a.receive(B, kind::JOIN, &[&join(2), end].concat());
        a.with(|membership, _| assert_eq!(membership.get(B).unwrap().release, expected));
    }
}
