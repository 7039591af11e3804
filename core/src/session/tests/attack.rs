//! Malformed, replayed and reflected datagrams, and floods.

use super::*;
use crate::session::message::{CHALLENGE_LEN, HELLO_LEN, M1_CLEAR_LEN, M1_LEN, M2_LEN};
use quickcheck::quickcheck;

/// Records a complete handshake and a first message: HELLO, CHALLENGE, M1, M2, sealed.
fn record_handshake() -> (Net, Vec<Datagram>) {
    let mut net = Net::pair();
    net.dial(A, B);
    net.run_ms(10);
    net.send_frame(A, B, b"payload");
    net.run_ms(1);
    let log = net.log.clone();
    assert_eq!(
        log.iter().map(Datagram::kind).collect::<Vec<_>>(),
        [1, 2, 3, 4, 5]
    );
    (net, log)
}

/// Returns two processes just before a datagram of this kind arrives, and the datagram.
fn intercept(kind: u8) -> (Net, Datagram) {
    let mut net = Net::pair();
    net.delivery = Box::new(move |_, f| usize::from(f.kind() != kind));
    net.dial(A, B);
    net.run_ms(10);
    if kind == 5 {
        net.send_frame(A, B, b"payload");
    }
    let intercepted = net.log.last().unwrap().clone();
    assert_eq!(intercepted.kind(), kind);
    net.delivery = Box::new(|_, _| 1);
    (net, intercepted)
}

fn receiver(net: &mut Net, datagram: &Datagram) -> usize {
    net.sides.iter().position(|s| s.addr == datagram.to).unwrap()
}

#[test]
fn datagrams_are_dropped_when_any_bit_flips() {
    for kind in 1..=5 {
        let (mut net, intercepted) = intercept(kind);
        let to = receiver(&mut net, &intercepted);
        let now = net.now;
        let before = net.log.len();
        let opened = net.sides[to].stats.datagrams_opened;

        for bit in 0..intercepted.bytes.len() * 8 {
            let mut bytes = intercepted.bytes.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            let drops: u64 = net.sides[to].stats.drops().map(|(_, n)| n).sum();
            net.sides[to].receive(now, intercepted.from, bytes);
            let after: u64 = net.sides[to].stats.drops().map(|(_, n)| n).sum();
            assert_eq!(after, drops + 1, "kind {kind}, bit {bit}");
        }

        assert_eq!(net.sides[to].stats.datagrams_opened, opened, "kind {kind}");
        assert!(
            net.sides[to].sessions.out.datagram_count() == 0,
            "kind {kind} was answered"
        );
        assert!(net.sides[to].sessions.table.half_open_count() <= 1);

        // The unchanged datagram is still accepted.
        net.send(intercepted);
        net.run_secs(1);
        net.assert_open();
        assert!(net.log.len() > before);
    }
}

#[test]
fn datagrams_are_dropped_when_truncated() {
    for kind in 1..=5 {
        let (mut net, intercepted) = intercept(kind);
        let to = receiver(&mut net, &intercepted);
        for len in 0..intercepted.bytes.len() {
            let now = net.now;
            net.sides[to].receive(now, intercepted.from, intercepted.bytes[..len].to_vec());
        }
        assert!(net.sides[to].sessions.out.datagram_count() == 0, "kind {kind}");
        net.send(intercepted);
        net.run_secs(1);
        net.assert_open();
    }
}

#[test]
fn answers_are_not_larger_than_requests() {
    let (_, log) = record_handshake();
    let lengths: Vec<_> = log[..4].iter().map(|f| f.bytes.len()).collect();
    assert_eq!(lengths, [HELLO_LEN, CHALLENGE_LEN, M1_LEN, M2_LEN]);
    assert_eq!(lengths, [46, 38, 146, 144]);
}

#[test]
fn replayed_datagrams_change_nothing() {
    let (mut net, log) = record_handshake();
    for _ in 0..10 {
        for datagram in &log {
            let (to, now) = (receiver(&mut net, datagram), net.now);
            net.sides[to].receive(now, datagram.from, datagram.bytes.clone());
        }
        net.run_ms(100);
    }
    assert_eq!(net.sides[B].frames.len(), 1);
    assert_eq!(net.sides[B].dropped(DropReason::Replayed), 10);
    assert_eq!((net.sides[A].ups(), net.sides[B].ups()), (1, 1));
    net.exchange_frames(3);
    // The challenge in the replayed M1 expires, and so does the half-open session that this M1 created.
    net.run_secs(20);
    let m1 = log[2].clone();
    let now = net.now;
    net.sides[B].receive(now, m1.from, m1.bytes);
    assert_eq!(net.sides[B].dropped(DropReason::BadChallenge), 1);
    net.assert_clean(B);
}

#[test]
fn reflected_datagrams_change_nothing() {
    let (mut net, log) = record_handshake();
    for datagram in &log {
        let from = receiver(
            &mut net,
            &Datagram {
                to: datagram.from,
                ..datagram.clone()
            },
        );
        let now = net.now;
        net.sides[from].receive(now, datagram.to, datagram.bytes.clone());
    }
    net.run_secs(2);
    net.exchange_frames(3);
    assert_eq!((net.sides[A].ups(), net.sides[B].ups()), (1, 1));
    assert!(
        !net.sides[A]
            .events
            .iter()
            .any(|e| matches!(e, SessionEvent::DialedSelf { .. }))
    );
}

#[test]
fn own_m1_is_dropped_when_no_dial_matches() {
    let mut net = Net::pair();
    net.dial(A, A);
    net.run_secs(1);
    let m1 = net.log.iter().find(|f| f.kind() == 3).unwrap().clone();
    let now = net.now;
    net.sides[A].receive(now, m1.from, m1.bytes);
    assert_eq!(net.sides[A].dropped(DropReason::Reflected), 1);
    assert_eq!(net.sides[A].events.len(), 1);
}

#[test]
fn challenge_is_refused_from_other_address_or_late() {
    let (mut net, intercepted) = intercept(3);
    let now = net.now;
    net.sides[B].receive(
        now,
        SocketAddr::from(([10, 0, 0, 77], 5000)),
        intercepted.bytes.clone(),
    );
    assert_eq!(net.sides[B].dropped(DropReason::BadChallenge), 1);
    net.sides[B].receive(now + Duration::from_secs(11), intercepted.from, intercepted.bytes);
    assert_eq!(net.sides[B].dropped(DropReason::BadChallenge), 2);
    assert_eq!(net.sides[B].sessions.table.half_open_count(), 0);
}

#[test]
fn handshake_flood_leaves_no_state() {
    let mut net = Net::new([
        base(),
        base().tune(|tuning| tuning.challenges_per_second(1000_u32)),
    ]);
    net.dial(A, B);
    let mut hello = Vec::new();
    net.sides[A].sessions.poll_transmit(&mut hello).unwrap();
    let now = net.now;
    for n in 0..20_000_u32 {
        let from = SocketAddr::from((n.to_be_bytes(), 1000));
        net.sides[B].receive(now, from, hello.clone());
        let mut m1 = hello.clone();
        m1[1] = Kind::M1 as u8;
        m1.resize(M1_LEN, 7);
        net.sides[B].receive(now, from, m1);
    }
    let side = &net.sides[B];
    assert!(side.sessions.out.datagram_count() <= 101);
    assert!(side.dropped(DropReason::ChallengeRate) >= 19_899);
    assert_eq!(side.dropped(DropReason::BadChallenge), 20_000);
    assert!(side.sessions.table.len() == 0 && side.sessions.poll_timeout().is_none() && side.app.is_empty());
}

#[test]
fn member_connects_when_replayed_hellos_use_up_rate() {
    let limited = base().tune(|tuning| tuning.challenges_per_second(100_u32));
    let mut net = Net::new([base(), limited, base()]);
    net.dial(2, B);
    net.run_ms(10);

    // The member needs its last retransmission.
    let member = net.sides[A].addr;
    let mut lost = 0;
    net.delivery = Box::new(move |_, datagram| {
        let is_lost = datagram.kind() == Kind::Challenge as u8 && datagram.to == member && lost < 2;
        lost += u32::from(is_lost);
        usize::from(!is_lost)
    });

    for ms in 0..2_000 {
        if ms == 105 {
            net.dial(A, B);
        }
        net.run_ms(1);
        // The attacker replays each HELLO that has arrived, also the HELLO of the member.
        let hellos = net.log.iter().filter(|sent| sent.kind() == Kind::Hello as u8);
        for (hello, port) in hellos.zip(ms..) {
            let from = SocketAddr::from(([10, 0, 0, 77], port));
            net.sides[B].receive(net.now, from, hello.bytes.clone());
        }
    }

    net.assert_open();
    assert!(net.sides[B].dropped(DropReason::ChallengeRate) > 1_000);
}

#[test]
fn reports_of_unknown_keys_and_sessions_are_bounded() {
    let mut net = Net::new([base(), Config::default().key(key(2))]);
    net.dial(A, B);
    let mut hello = Vec::new();
    net.sides[A].sessions.poll_transmit(&mut hello).unwrap();
    let now = net.now;
    for n in 0..5_000_u32 {
        let from = SocketAddr::from((n.to_be_bytes(), 1000));
        net.sides[B].receive(now, from, hello.clone());
        let mut sealed = vec![0; 40];
        sealed[0] = net.sides[B].sessions.keys.flavor() as u8;
        sealed[1] = Kind::Sealed as u8;
        net.sides[B].receive(now, from, sealed);
    }
    assert_eq!(net.sides[B].app.len(), 64);
    assert_eq!(net.sides[B].events.len(), 256);
    assert_eq!(net.sides[B].sessions.unknown_keys(now).len(), 64);
}

#[test]
fn half_open_sessions_are_bounded_and_expire() {
    let mut configs = vec![base().tune(|tuning| tuning.max_half_open(8_usize))];
    configs.extend((0..20).map(|_| base()));
    let mut net = Net::new(configs);
    // All sealed datagrams are lost, so the sessions stay half-open.
    net.delivery = Box::new(|_, f| usize::from(f.kind() != 5));
    for other in 1..=20 {
        net.dial(other, A);
    }
    net.run_ms(100);
    assert_eq!(net.sides[A].sessions.table.half_open_count(), 8);
    assert!(net.sides[A].dropped(DropReason::HalfOpenFull) >= 12);
    assert!(net.sides[A].events.is_empty());
    net.run_secs(15);
    net.assert_clean(A);
}

#[test]
fn m2_is_retransmitted_at_most_three_times() {
    let (mut net, m1) = intercept(3);
    let now = net.now;
    for _ in 0..20 {
        net.sides[B].receive(now, m1.from, m1.bytes.clone());
    }
    assert_eq!(net.sides[B].sessions.out.datagram_count(), 4);
}

#[test]
fn m1_from_other_address_uses_up_no_retransmissions() {
    // The first M2 is lost.
    let (mut net, _) = intercept(4);
    let (now, other) = (net.now, SocketAddr::from(([10, 0, 0, 77], 5000)));
    // The attacker replays HELLO for a challenge to its own address, and puts that into the recorded M1.
    let (hello, mut m1) = (net.log[0].bytes.clone(), net.log[2].bytes.clone());
    net.sides[B].receive(now, other, hello);
    let mut challenge = Vec::new();
    net.sides[B].sessions.poll_transmit(&mut challenge).unwrap();
    m1[M1_CLEAR_LEN - 16..M1_CLEAR_LEN].copy_from_slice(&challenge[6..22]);
    for _ in 0..3 {
        net.sides[B].receive(now, other, m1.clone());
    }
    net.run_secs(1);
    net.assert_open();
    assert_eq!(net.sides[B].dropped(DropReason::BadHandshake), 3);
}

quickcheck! {
    fn session_survives_arbitrary_datagrams(datagrams: Vec<Vec<u8>>) -> bool {
        let mut net = Net::pair().open();
        let (now, from) = (net.now, net.sides[A].addr);
        let flavor = net.sides[B].sessions.keys.flavor() as u8;
        let index = net.sides[B].current(net.id(A)).handshake().local.encode();
        for (i, datagram) in datagrams.into_iter().enumerate() {
            net.sides[B].receive(now, from, datagram.clone());
            // The same bytes behind a valid header, to reach more code.
            let mut with_header = vec![flavor, (i % 6) as u8];
            with_header.extend_from_slice(&index);
            with_header.extend_from_slice(&datagram);
            with_header.resize(with_header.len().max(i * 7), 0);
            net.sides[B].receive(now, from, with_header);
        }
        net.run_secs(1);
        net.exchange_frames(1);
        true
    }

    fn session_survives_arbitrary_frames(frames: Vec<(u8, Vec<u8>)>) -> bool {
        let mut net = Net::pair().open();
        let now = net.now;
        let session = net.sides[B].current(net.id(A)).handshake().local;
        let (peer, from) = (net.id(A), net.sides[A].addr);
        let opened = Opened { peer, frames: 0..0, from: from.into(), session };
        for (kind, body) in frames {
            let kind = 0x60 + kind % 16;
            let _ = net.sides[B].with(now, |s, cx| s.handle_frame(cx, &opened, kind, &body));
        }
        net.run_secs(30);
        true
    }
}
