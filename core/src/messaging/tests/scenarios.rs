use super::*;
use alloc::collections::BTreeSet;
use quickcheck::quickcheck;

const LONG: Duration = Duration::from_secs(5);

#[test]
fn messages_arrive_in_order_and_are_reported() {
    let mut net = Net::new(2);
    for name in 0..200 {
        net.send(0, name, 1, named(name), LONG);
    }
    net.run(ms(100));
    let names: Vec<u64> = net.payloads(1).iter().map(|p| name_of(p)).collect();
    assert_eq!(names, (0..200).collect::<Vec<_>>());
    assert_eq!(
        net.sent(0),
        (0..200).map(|name| (name, Ok(()))).collect::<Vec<_>>()
    );
    assert!(net.peers[0].messaging.common.outcomes.len() == 0);
    assert_eq!(net.peers[0].stats.retransmits, 0);
}

#[test]
fn empty_messages_and_replies_are_delivered() {
    let mut net = Net::new(2);
    net.peers[1].echoes = true;
    net.send(0, 1, 1, vec![], LONG);
    net.request(0, 2, 1, vec![], LONG);
    net.run(ms(100));
    assert_eq!(net.sent(0), [(1, Ok(()))]);
    assert_eq!(net.answers(0), [(2, Ok(Bytes::new()))]);
    assert_eq!(net.peers[1].received.len(), 2);
}

#[test]
fn delivery_takes_one_round_trip_after_first() {
    let mut net = Net::new(2);
    // Each direction opens with a round trip of its own.
    net.send(0, 1, 1, vec![1], LONG);
    net.run(ms(6));
    assert_eq!(net.sent(0), [(1, Ok(()))]);
    net.send(0, 2, 1, vec![2], LONG);
    net.run(ms(2));
    assert_eq!(net.sent(0), [(2, Ok(()))]);
}

fn send_large(loss_permille: u64, time: Duration) -> Net {
    let mut net = Net::new(2);
    net.loss_permille = loss_permille;
    net.peers[1].echoes = true;
    let payload = pattern(LARGEST, 3);
    net.request(0, 1, 1, payload.clone(), time);
    net.run(time);
    assert_eq!(net.answers(0), [(1, Ok(payload.clone().into()))]);
    assert_eq!(net.payloads(1), [payload]);
    net
}

#[test]
fn large_request_and_reply_need_no_retransmission() {
    let net = send_large(0, ms(200));
    assert_eq!(net.peers[0].stats.retransmits, 0);
}

#[test]
fn large_request_survives_five_percent_loss() {
    send_large(50, LONG);
}

#[test]
fn large_request_survives_thirty_percent_loss() {
    send_large(300, Duration::from_secs(30));
}

#[test]
fn message_arrives_when_every_fragment_is_lost_once() {
    let mut net = Net::new(2);
    let mut seen = BTreeSet::new();
    net.filter = Some(Box::new(move |_, kind, body| {
        kind != kind::DATA || !seen.insert(Fragment::decode(kind, body).unwrap().sequence)
    }));
    let payload = pattern(300_000, 1);
    net.send(0, 1, 1, payload.clone(), LONG);
    net.run(LONG);
    assert_eq!(net.payloads(1), [payload]);
    assert_eq!(net.sent(0), [(1, Ok(()))]);
}

#[test]
fn backlog_arrives_after_two_timeouts_when_path_has_become_fast() {
    let mut net = Net::new(2);
    net.latency = ms(700);
    for name in 0..40 {
        net.send(0, name, 1, named(name), 4 * LONG);
        net.run(LONG);
    }
    net.latency = ms(1);
    net.loss_permille = 1000;
    for name in 40..70 {
        net.send(0, name, 1, named(name), 4 * LONG);
    }
    net.run(ms(100));
    net.loss_permille = 0;
    // Each acknowledgement comes so early that it seems to answer the first transmission.
    net.run(ms(4100));
    assert_eq!(net.payloads(1).len(), 70);
}

#[test]
fn lost_fragment_is_retransmitted_when_later_ones_arrive() {
    let mut net = Net::new(2);
    net.send(0, 0, 1, named(0), LONG);
    net.run(ms(10));
    let mut lost = false;
    net.filter = Some(Box::new(move |_, kind, body| {
        let hit = kind == kind::DATA && !lost && Fragment::decode(kind, body).unwrap().sequence.0 == 10;
        lost |= hit;
        !hit
    }));
    net.send(0, 1, 1, pattern(40_000, 1), LONG);
    // Two round trips of 2 ms. The retransmission timeout alone is above 16 ms.
    net.run(ms(4));
    assert_eq!(net.sent(0), [(0, Ok(())), (1, Ok(()))]);
    assert_eq!(net.peers[0].stats.retransmits, 1);
}

#[test]
fn retransmissions_are_limited_when_path_reorders() {
    for (latency, jitter) in [(1, 2), (1, 30), (20, 10)] {
        let mut net = Net::new(2);
        (net.latency, net.jitter) = (ms(latency), ms(jitter));
        for name in 0..3 {
            net.send(0, name, 1, pattern(LARGEST, 3), LONG);
        }
        net.run(LONG);
        assert_eq!(net.sent(0).len(), 3);
        let fragments = 3 * (1_u64 << 20).div_ceil(MAX_FRAGMENT as u64);
        let retransmits = net.peers[0].stats.retransmits;
        assert!(
            retransmits < fragments,
            "{retransmits} of {fragments} chunks at {latency} + {jitter} ms"
        );
    }
}

#[test]
fn expired_requests_leave_no_state() {
    let mut net = Net::new(2);
    net.filter = Some(Box::new(|_, _, _| false));
    net.request(0, 0, 1, named(0), Duration::from_secs(600));
    for name in 1..2000 {
        net.request(0, name, 1, named(name), ms(20));
        net.run(ms(1));
    }
    assert!(net.stored_items(0) < 150, "{}", net.stored_items(0));
}

#[test]
fn later_messages_arrive_when_earlier_ones_expire() {
    let mut net = Net::new(2);
    // The first message never arrives, nor do two fragments of the third one.
    net.filter = Some(Box::new(|_, kind, body| {
        kind != kind::DATA || ![0, 4, 9].contains(&Fragment::decode(kind, body).unwrap().sequence.0)
    }));
    net.send(0, 0, 1, named(0), ms(300));
    net.send(0, 1, 1, named(1), LONG);
    net.send(0, 2, 1, pattern(10_000, 1), ms(400));
    net.send(0, 3, 1, named(3), LONG);
    net.run(ms(200));
    assert!(net.payloads(1).is_empty(), "the order is kept");
    net.run(LONG);
    assert_eq!(net.payloads(1), [named(1), named(3)]);
    let timeout = Err(DeliveryError::Timeout);
    assert_eq!(
        net.sent(0),
        [(0, timeout.clone()), (1, Ok(())), (2, timeout), (3, Ok(()))]
    );
    net.filter = None;
    net.send(0, 4, 1, named(4), LONG);
    net.run(ms(10));
    assert_eq!(net.sent(0), [(4, Ok(()))]);
}

#[test]
fn next_message_arrives_when_half_sent_one_expires() {
    let mut net = Net::new(2);
    net.send(0, 0, 1, vec![0], LONG);
    net.run(ms(10));
    // No acknowledgement arrives, so at most 64 fragments of the large message are ever sent.
    net.filter = Some(Box::new(|from, _, _| from == 0));
    net.send(0, 1, 1, pattern(500_000, 1), ms(100));
    net.run(ms(200));
    net.filter = None;
    net.send(0, 2, 1, vec![2], LONG);
    net.run(ms(1000));
    assert_eq!(net.payloads(1), [vec![0], vec![2]]);
    assert_eq!(
        net.sent(0)[1..],
        [(1, Err(DeliveryError::Unreachable)), (2, Ok(()))]
    );
}

#[test]
fn sender_probes_when_report_of_room_is_lost() {
    let mut net = Net::with(
        2,
        Config::default().tune(|tuning| tuning.window_messages(4_usize)),
        1,
    );
    net.peers[1].consumes = false;
    for name in 0..20 {
        net.send(0, name, 1, named(name), Duration::from_secs(60));
    }
    net.run(ms(500));
    net.filter = Some(Box::new(|from, _, _| from == 0));
    net.peers[1].consumes = true;
    net.run(ms(50));
    net.filter = None;
    net.run(Duration::from_secs(5));
    assert_eq!(net.payloads(1).len(), 20);
    assert_eq!(net.sent(0).len(), 20);
}

#[test]
fn requests_run_once_when_receiver_loses_state() {
    let mut net = Net::new(2);
    net.request(0, 1, 1, named(1), LONG);
    net.run(ms(50));
    assert_eq!(net.peers[1].received.len(), 1);
    // The acknowledgement of the second request never arrives. Then the receiver drops its state for the
    // sender.
    net.filter = Some(Box::new(|from, _, _| from == 0));
    net.request(0, 2, 1, named(2), LONG);
    net.run(ms(10));
    assert_eq!(net.peers[1].received.len(), 2);
    net.act(1, |m, cx| m.member_left(cx, id(0), LeaveReason::Failed));
    net.filter = None;
    net.request(0, 3, 1, named(3), LONG);
    net.run(ms(1000));
    net.peers[1].echoes = true;
    net.request(0, 4, 1, named(4), LONG);
    net.run(ms(1000));
    let unknown = Err(DeliveryError::Disconnected);
    let answers = net.answers(0);
    assert_eq!(answers[..2], [(1, unknown.clone()), (2, unknown)]);
    // The third request was sent before the sender received STALE, the fourth one after that.
    assert_eq!(answers[3], (4, Ok(named(4).into())));
    let names: Vec<u64> = net.payloads(1).iter().map(|p| name_of(p)).collect();
    assert_eq!(names, [1, 2, 4]);
}

#[test]
fn silent_sender_learns_that_receiver_lost_state() {
    let mut net = Net::new(2);
    net.request(0, 1, 1, named(1), Duration::from_secs(3600));
    net.run(ms(10_000));
    assert_eq!(net.answers(0), [], "a slow handler is no failure");
    // The sender has nothing more to send, and its first checks are lost.
    net.act(1, |m, cx| m.member_left(cx, id(0), LeaveReason::Failed));
    net.loss_permille = 1000;
    net.run(ms(5000));
    net.loss_permille = 0;
    net.run(ms(1100));
    assert_eq!(net.answers(0), [(1, Err(DeliveryError::Disconnected))]);
    assert_eq!(net.peers[1].received.len(), 1);
}

#[test]
fn epoch_is_checked_only_while_a_reply_is_awaited() {
    let mut net = Net::new(2);
    net.request(0, 1, 1, named(1), LONG);
    net.run(ms(100));
    let checks = alloc::rc::Rc::new(core::cell::Cell::new(0));
    let counted = alloc::rc::Rc::clone(&checks);
    net.filter = Some(Box::new(move |_, frame, _| {
        counted.set(counted.get() + u32::from(frame == kind::SKIP));
        true
    }));
    net.run(ms(3000));
    assert_eq!(checks.get(), 3);
    net.answer(1, 0, Ok(Bytes::new()));
    net.run(ms(5000));
    assert_eq!(net.answers(0), [(1, Ok(Bytes::new()))]);
    assert_eq!(checks.get(), 3);
}

#[test]
fn unsent_messages_are_sent_in_next_epoch() {
    let mut net = Net::with(
        2,
        Config::default().tune(|tuning| tuning.window_messages(1_usize)),
        1,
    );
    net.send(0, 0, 1, named(0), LONG);
    net.run(ms(10));
    net.act(1, |m, cx| m.member_left(cx, id(0), LeaveReason::Failed));
    for name in 1..5 {
        net.send(0, name, 1, named(name), LONG);
    }
    net.send(0, 5, 1, pattern(200_000, 1), LONG);
    net.run(ms(100));
    let mut expected = vec![(0, Ok(())), (1, Err(DeliveryError::Disconnected))];
    expected.extend((2..6).map(|name| (name, Ok(()))));
    assert_eq!(net.sent(0), expected);
    assert_eq!(net.payloads(1).len(), 5);
}

#[test]
fn half_sent_message_restarts_in_next_epoch() {
    let mut net = Net::new(2);
    net.send(0, 0, 1, named(0), LONG);
    net.run(ms(10));
    net.act(1, |m, cx| m.member_left(cx, id(0), LeaveReason::Failed));
    net.send(0, 1, 1, pattern(200_000, 1), LONG);
    net.send(0, 2, 1, named(2), LONG);
    net.run(ms(100));
    assert_eq!(net.sent(0), [(0, Ok(())), (1, Ok(())), (2, Ok(()))]);
    assert_eq!(net.payloads(1)[1..], [pattern(200_000, 1), named(2)]);
}

#[test]
fn reply_is_sent_again_when_caller_lost_channel() {
    let mut net = Net::new(2);
    net.peers[1].echoes = true;
    net.request(0, 1, 1, named(1), LONG);
    net.run(ms(50));
    // Only the caller lost the other member. Its requests use a new channel, and the replies use the old one.
    net.act(0, |m, cx| m.member_left(cx, id(1), LeaveReason::Failed));
    net.request(0, 2, 1, named(2), LONG);
    net.run(ms(50));
    let answers = [(1, Ok(named(1).into())), (2, Ok(named(2).into()))];
    assert_eq!(net.answers(0), answers);
    assert_eq!(net.peers[1].received.len(), 2);
}

#[test]
fn newest_absent_member_replaces_oldest_when_full() {
    let mut net = Net::with(2, Config::default().tune(|tuning| tuning.max_members(2_usize)), 1);
    for dead in 100..110 {
        net.act(0, |m, cx| m.member_left(cx, id(dead), LeaveReason::Failed));
    }
    net.act(0, |m, cx| m.member_left(cx, id(1), LeaveReason::Failed));
    net.act(0, |m, cx| {
        m.send(cx, Target::Others, NewMessage::new(MessageKind::Cast, TOPIC, ""))
            .unwrap();
        m.release_broadcasts(cx, &[]);
        m.member_joined(cx, id(1));
    });
    net.run(ms(100));
    assert!(
        net.peers[1]
            .events
            .contains(&Event::Cluster(ClusterEvent::MessagesLost {
                from: Some(id(0)),
                topic: None
            }))
    );
}

#[test]
fn pending_commands_fail_when_peer_departs() {
    let mut net = Net::new(2);
    net.request(0, 1, 1, named(1), LONG);
    net.run(ms(50));
    net.request(0, 2, 1, named(2), LONG);
    net.send(0, 3, 1, named(3), LONG);
    net.act(0, |m, cx| m.member_left(cx, id(1), LeaveReason::Failed));
    let unsent = DeliveryError::Unreachable;
    assert_eq!(
        net.answers(0),
        [(1, Err(DeliveryError::Disconnected)), (2, Err(unsent.clone()))]
    );
    assert_eq!(net.sent(0), [(3, Err(unsent))]);
    net.act(1, |m, cx| m.member_left(cx, id(0), LeaveReason::Failed));
    net.answer(1, 0, Ok(Bytes::new()));
    assert_eq!(net.stored_items(0) + net.stored_items(1), 0);
    // The two peers connect again.
    net.peers[1].echoes = true;
    net.request(0, 4, 1, named(4), LONG);
    net.run(ms(1000));
    assert_eq!(net.answers(0), [(4, Ok(named(4).into()))]);
}

#[test]
fn request_is_dropped_when_read_after_deadline() {
    let mut net = Net::new(2);
    net.peers[1].consumes = false;
    net.request(0, 1, 1, named(1), ms(100));
    net.send(0, 2, 1, named(2), LONG);
    net.run(ms(200));
    net.peers[1].consumes = true;
    net.pump();
    assert_eq!(net.payloads(1), [named(2)]);
    assert_eq!(net.peers[1].stats.dropped(DropReason::ExpiredRequest), 1);
    assert_eq!(net.receive_bytes(1, 0), 0);
}

#[test]
fn outstanding_messages_are_sent_when_session_opens() {
    let mut net = Net::new(2);
    net.send(0, 0, 1, named(0), LONG);
    net.run(ms(10));
    net.filter = Some(Box::new(|_, _, _| false));
    net.send(0, 1, 1, named(1), Duration::from_secs(60));
    net.run(Duration::from_secs(10));
    net.filter = None;
    net.act(0, |m, cx| m.link_up(cx, id(1)));
    net.run(ms(3));
    assert_eq!(net.payloads(1), [named(0), named(1)]);
}

#[test]
fn idle_channel_has_no_timer() {
    let mut net = Net::new(2);
    net.peers[1].echoes = true;
    net.request(0, 1, 1, named(1), LONG);
    net.run(Duration::from_secs(20));
    for at in 0..2 {
        assert_eq!(net.peers[at].messaging.poll_timeout(), None);
        assert_eq!(net.stored_items(at), 0);
    }
}

#[test]
fn small_requests_share_datagrams() {
    let mut net = Net::new(2);
    net.peers[1].echoes = true;
    for name in 0..64 {
        net.request(0, name, 1, vec![7; 128], LONG);
    }
    net.run(ms(20));
    assert_eq!(net.answers(0).len(), 64);
    // 64 requests of 128 bytes and 64 replies, at least seven of them per datagram, and the frames that open
    // the channel and acknowledge.
    assert!(net.sequence < 40, "{}", net.sequence);
}

/// Sends mixed traffic in both directions over a bad link. With `lose_channels`, members also fail and lose
/// their channels.
///
/// Checks that every command has exactly one outcome, that messages arrive in order and at most once, and
/// that replies belong to their requests. Returns whether each outcome is true: a message has arrived if it
/// succeeded, and has not arrived if its error says so.
fn bad_link(seed: u64, lose_channels: bool) -> bool {
    let mut rng = Rng::new(&[seed as u8; 32], Stream::Discovery);
    let config = Config::default().tune(|tuning| tuning.window_messages(1 + rng.below(50) as usize));
    let mut net = Net::with(2, config, seed);
    net.loss_permille = rng.below(400);
    net.repeat_permille = rng.below(300);
    net.jitter = ms(rng.below(40));
    net.latency = Duration::from_micros(rng.below(20_000));
    net.peers[0].echoes = true;
    net.peers[1].echoes = true;

    let mut names = 0;
    let mut submitted = vec![];
    for round in 0..60 {
        for from in 0..2 {
            for _ in 0..rng.below(4) {
                names += 1;
                let mut payload = named(names);
                let extra = if rng.below(8) == 0 {
                    rng.below(30_000)
                } else {
                    rng.below(200)
                };
                payload.extend(pattern(extra as usize, names as usize));
                let timeout = ms(100 + rng.below(4000));
                submitted.push(names);
                if rng.below(2) == 0 {
                    net.send(from, names, 1 - from, payload, timeout);
                } else {
                    net.request(from, names, 1 - from, payload, timeout);
                }
            }
        }

        if lose_channels && round % 20 == 19 {
            let at = round / 20 % 2;
            let other = id(1 - at);
            net.act(at, |m, cx| m.member_left(cx, other, LeaveReason::Failed));
        }
        net.peers[1].consumes = rng.below(4) > 0;
        net.run(ms(rng.below(60)));
    }

    net.peers[1].consumes = true;
    net.run(Duration::from_secs(20));

    let mut outcomes = BTreeMap::new();
    for from in 0..2 {
        for (name, result) in net.sent(from) {
            assert_eq!(outcomes.insert(name, result), None, "one outcome");
        }
        for (name, answer) in net.answers(from) {
            if let Ok(payload) = &answer {
                assert_eq!(name_of(payload), name, "the reply matches the request");
            }
            assert_eq!(outcomes.insert(name, answer.map(drop)), None, "one outcome");
        }
        assert!(net.peers[from].messaging.common.outcomes.len() == 0);
    }
    assert_eq!(outcomes.keys().copied().collect::<Vec<_>>(), submitted);

    let mut arrived = BTreeSet::new();
    for at in 0..2 {
        let names: Vec<u64> = net.payloads(at).iter().map(|p| name_of(p)).collect();
        assert!(names.is_sorted_by(|a, b| a < b), "in order, never twice");
        for payload in net.payloads(at) {
            let name = name_of(&payload);
            assert_eq!(payload[8..], pattern(payload.len() - 8, name as usize));
            arrived.insert(name);
        }
    }

    outcomes.iter().all(|(name, result)| match result {
        Ok(()) => arrived.contains(name),
        Err(error) => error.may_have_run() || !arrived.contains(name),
    })
}

quickcheck! {
    fn delivery_is_correct_over_any_link(seed: u64) -> bool {
        bad_link(seed, false)
    }

    fn delivery_is_correct_when_channels_are_lost(seed: u64) -> bool {
        bad_link(seed, true)
    }
}
