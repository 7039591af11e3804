//! Re-keying, expiry, change of address, and closing of sessions.

use super::*;
use crate::session::state::{Handshake, Phase, Successor};
use core::net::IpAddr;

fn current(net: &Net, side: usize, other: usize) -> &Handshake {
    net.sides[side].current(net.id(other)).handshake()
}

#[test]
fn session_in_use_is_rekeyed_without_loss() {
    let mut net = Net::pair().open();
    let first = current(&net, A, B).local;
    net.exchange_frames(600);
    assert_ne!(current(&net, A, B).local, first);
    assert!(net.sides[A].stats.rekeys >= 4);
    assert_eq!(net.sides[A].stats.rekeys, net.sides[B].stats.rekeys);
    assert_eq!(
        (net.sides[A].ups(), net.sides[A].downs(), net.sides[B].downs()),
        (1, 0, 0)
    );
    assert!(net.sides.iter().all(|s| s.stats.drops().count() == 0));
    net.run_secs(16);
    net.assert_clean(A);
    net.assert_clean(B);
}

#[test]
fn rekey_succeeds_when_datagrams_are_lost() {
    for seed in 0..20 {
        let mut net = Net::pair().open();
        let mut rng = Rng::new(&[seed; 32], Stream::Discovery);
        net.delivery = Box::new(move |_, _| usize::from(rng.below(10) >= 3));
        for _ in 0..400 {
            net.send_frame(A, B, b"x");
            net.send_frame(B, A, b"y");
            net.run_secs(1);
        }
        assert_eq!(
            (net.sides[A].downs(), net.sides[B].downs()),
            (0, 0),
            "seed {seed}"
        );
        assert!(net.sides[A].stats.rekeys >= 2);
    }
}

#[test]
fn responder_rekeys_when_initiator_does_not() {
    let mut net = Net::pair().open();
    net.sides[A].sessions.limits.unused_after = Duration::ZERO;
    net.exchange_frames(170);
    assert_eq!(net.sides[B].stats.rekeys, 1);
    assert!(current(&net, B, A).initiator);
}

#[test]
fn unused_session_expires_on_both_sides() {
    let mut net = Net::pair().open();
    net.run_secs(200);
    for side in [A, B] {
        assert_eq!(net.sides[side].downs(), 1);
        assert_eq!(net.sides[side].stats.rekeys, 0);
        net.assert_clean(side);
    }
    assert!(!net.send_frame(A, B, b"x"));
}

#[test]
fn session_is_rekeyed_then_refused_at_counter_limits() {
    let mut net = Net::pair().open();
    net.sides[A].sessions.limits.rekey_counter = 20;
    let first = current(&net, A, B).local;
    net.exchange_frames(30);
    assert_ne!(current(&net, A, B).local, first);

    let mut net = Net::pair().open();
    for side in [A, B] {
        net.sides[side].sessions.limits.reject_counter = 20;
    }
    for _ in 0..40 {
        net.send_frame(A, B, b"x");
        net.run_ms(1);
    }
    assert!(net.sides[B].frames.len() <= 20);
}

#[test]
fn replaced_session_receives_for_15_more_seconds() {
    let mut net = Net::pair().open();
    let (id, now) = (net.id(B), net.now);
    let (_, late) = net.sides[A].write(now, id, b"late").unwrap();
    let (_, too_late) = net.sides[A].write(now, id, b"too late").unwrap();
    let old = current(&net, B, A).local;
    while net.sides[B].stats.rekeys == 0 {
        net.exchange_frames(1);
    }
    assert!(matches!(
        net.sides[B].sessions.table.get(old).unwrap().phase(),
        Phase::Retired {
            successor: Successor::Child,
            ..
        }
    ));
    let (before, from) = (net.sides[B].frames.len(), net.sides[A].addr);
    net.run_secs(10);
    let now = net.now;
    net.sides[B].receive(now, from, late);
    assert_eq!(net.sides[B].frames.len(), before + 1);
    net.run_secs(6);
    let now = net.now;
    net.sides[B].receive(now, from, too_late);
    assert_eq!(net.sides[B].frames.len(), before + 1);
    assert_eq!(net.sides[B].dropped(DropReason::UnknownSession), 1);
}

#[test]
fn replaced_session_rejects_replayed_datagram() {
    let mut net = Net::pair().open();
    net.send_frame(A, B, b"x");
    let captured = net.log.last().unwrap().clone();
    net.run_ms(10);
    while net.sides[B].stats.rekeys == 0 {
        net.exchange_frames(1);
    }
    let now = net.now;
    net.sides[B].receive(now, captured.from, captured.bytes);
    assert_eq!(net.sides[B].dropped(DropReason::Replayed), 1);
}

#[test]
fn source_address_changes_only_after_path_validation() {
    let mut net = Net::pair().open();
    let (old, new) = (net.sides[A].addr, SocketAddr::from(([10, 9, 9, 9], 777)));
    net.sides[A].addr = new;
    net.send_frame(A, B, b"from elsewhere");
    net.run_ms(1);
    assert_eq!(net.sides[B].address(net.id(A)), Some(old), "not before the echo");
    net.run_ms(10);
    let peer = net.id(A);
    assert_eq!(net.sides[B].address(peer), Some(new));
    assert_eq!(
        net.sides[B].events.last(),
        Some(&SessionEvent::Moved { peer, addr: new })
    );
    net.exchange_frames(3);
}

#[test]
fn answers_leave_from_address_that_received() {
    let mut net = Net::pair().open();
    let (a, b, mut now) = (net.id(A), net.id(B), net.now);
    let path = Path {
        remote: net.sides[A].addr,
        local: Some(IpAddr::from([10, 9, 9, 9])),
    };
    // Handshake datagrams.
    net.dial(A, B);
    let mut hello = Vec::new();
    net.sides[A].sessions.poll_transmit(&mut hello).unwrap();
    net.sides[B].receive(now, path, hello);
    assert_eq!(net.sides[B].sessions.poll_transmit(&mut Vec::new()), Some(path));
    // Sealed datagrams, until the peer is silent for `suspect_timeout`.
    let (_, sealed) = net.sides[A].write(now, b, b"to the second address").unwrap();
    net.sides[B].receive(now, path, sealed);
    for local in [path.local, None] {
        let mut buf = Vec::new();
        let session = net.sides[B].sessions.begin(a, &mut buf).unwrap();
        let answer = net.sides[B].sessions.finish(now, session, &mut buf);
        assert_eq!(answer, Some(Path { local, ..path }));
        now += net.sides[B].config.tuning.suspect_timeout;
    }
}

#[test]
fn spoofed_source_address_changes_nothing() {
    let mut net = Net::pair().open();
    let (id, now, old) = (net.id(B), net.now, net.sides[A].addr);
    for n in 0..50 {
        let (to, bytes) = net.sides[A]
            .write(now, id, b"taken on the way and sent on")
            .unwrap();
        let from = SocketAddr::from(([10, 66, 0, n], 5000));
        net.send(Datagram { from, to, bytes });
    }
    let sent = net.log.len();
    net.run_ms(900);
    assert_eq!(net.sides[B].address(net.id(A)), Some(old));
    assert_eq!(net.log.len() - sent, 1, "one challenge at a time");
    net.exchange_frames(3);
}

#[test]
fn close_ends_session_on_both_sides() {
    let mut net = Net::pair().open();
    let (id, now) = (net.id(B), net.now);
    net.sides[A].with(now, |s, cx| s.close(cx, id));
    net.run_ms(10);
    for side in [A, B] {
        assert_eq!(net.sides[side].downs(), 1);
        assert_eq!(net.sides[side].sessions.open_count(), 0);
        net.assert_clean(side);
    }
    net.dial(B, A);
    net.run_secs(1);
    net.assert_open();
}

#[test]
fn least_recently_used_session_is_evicted_when_full() {
    let mut configs = vec![base().tune(|tuning| tuning.max_sessions(8_usize))];
    configs.extend((0..9).map(|_| base()));
    let mut net = Net::new(configs);
    for other in 1..=8 {
        net.dial(other, A);
        net.run_ms(100);
    }
    net.send_frame(1, A, b"still here");
    net.run_ms(100);
    net.dial(9, A);
    net.run_ms(100);
    assert_eq!(net.sides[A].sessions.open_count(), 8);
    assert_eq!(net.sides[A].dropped(DropReason::SessionEvicted), 1);
    assert!(
        net.sides[A]
            .events
            .contains(&SessionEvent::Down { peer: node(3) })
    );
    assert!(
        !net.sides[2].sessions.is_open(node(1)),
        "the peer closed the session, too"
    );
    net.assert_clean(A);
}

#[test]
fn unknown_session_is_reported_and_replaced() {
    let mut net = Net::pair().open();
    // A ends the session without notifying B, as if CLOSE were lost.
    let (id, now) = (net.id(B), net.now);
    net.sides[A].with(now, |s, cx| s.table.drop_peer(lend!(s, cx), id));
    for _ in 0..5 {
        net.send_frame(B, A, b"x");
    }
    net.run_ms(10);
    let from = net.sides[B].addr;
    let unknown = |e: &&SessionEvent| **e == SessionEvent::UnknownSession { from };
    assert_eq!(net.sides[A].events.iter().filter(unknown).count(), 1);
    net.dial(A, B);
    net.run_secs(1);
    net.exchange_frames(30);
    assert_eq!(net.sides[B].downs(), 0);
}

#[test]
fn session_ends_when_another_process_takes_its_address() {
    let mut net = Net::new([base(), base(), base()]).open();
    let (old, new, addr) = (net.id(B), net.id(2), net.sides[B].addr);
    net.sides[B].addr = SocketAddr::from(([10, 0, 9, 9], 5000));
    net.sides[2].addr = addr;
    net.dial(A, 2);
    net.run_secs(1);
    assert!(net.sides[A].sessions.is_open(new) && !net.sides[A].sessions.is_open(old));
    assert_eq!(net.sides[A].downs(), 1);
    // The old process still runs, and dials again.
    net.dial(B, A);
    net.run_secs(1);
    net.assert_open();
    assert!(net.sides[A].sessions.is_open(new));
    net.run_secs(200);
    net.assert_clean(A);
}

#[test]
fn unvalidated_address_gets_one_answer_no_larger() {
    let data = (0x10, &[0; 8][..]);
    let challenge = (kind::PATH_CHALLENGE, &[7; 8][..]);
    let keepalive = (kind::KEEPALIVE, &[][..]);
    let elsewhere = SocketAddr::from(([203, 0, 113, 9], 7000));
    let to_initiator = (B, A);
    let to_responder = (A, B);

    // The frames of one datagram, and the number of answers to its source address and to the session's
    // address.
    for ((sender, receiver), frames, expected) in [
        (to_initiator, &[data][..], (1, 0)),
        (to_initiator, &[challenge], (1, 0)),
        (to_responder, &[data], (1, 0)),
        (to_responder, &[challenge], (1, 0)),
        // Only the responder answers a KEEPALIVE.
        (to_responder, &[keepalive], (1, 0)),
        (to_responder, &[keepalive, data], (1, 1)),
        (to_responder, &[keepalive, keepalive], (0, 2)),
    ] {
        let mut net = Net::pair().open();
        let now = net.now;
        let to = net.id(receiver);

        let mut bytes = Vec::new();
        let session = net.sides[sender].sessions.begin(to, &mut bytes).unwrap();
        for &(kind, body) in frames {
            put_frame(&mut bytes, kind, |buf| buf.extend_from_slice(body));
        }
        net.sides[sender]
            .sessions
            .finish(now, session, &mut bytes)
            .unwrap();

        let len = bytes.len();
        let before = net.log.len();
        net.sides[receiver].receive(now, elsewhere, bytes);
        net.run_ms(10);

        let (there, home): (Vec<_>, Vec<_>) = net.log[before..].iter().partition(|f| f.to == elsewhere);
        assert_eq!((there.len(), home.len()), expected, "{receiver} gets {frames:?}");
        assert!(
            there.iter().all(|f| f.bytes.len() <= len),
            "{receiver} gets {frames:?}"
        );
    }
}
