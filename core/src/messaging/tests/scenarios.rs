use super::*;
use crate::event::ClusterEvent;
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
    assert!(net.peers[0].messaging.broadcasts.is_empty());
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
    net.send(0, 1, 1, vec![1], LONG);
    net.run(ms(4));
    assert_eq!(net.sent(0), [(1, Ok(()))]);
    net.send(0, 2, 1, vec![2], LONG);
    net.run(ms(2));
    assert_eq!(net.sent(0), [(2, Ok(()))]);
}

#[test]
fn command_finishes_at_once_without_targets() {
    let mut net = Net::new(1);
    let deadline = net.now + LONG;
    net.act(0, |m, cx| m.send(cx, SendId(1), &[], Bytes::new(), deadline))
        .unwrap();
    net.act(0, |m, cx| {
        m.request(cx, RequestId(2), &[], Bytes::new(), deadline)
    })
    .unwrap();
    let events: Vec<_> = net.peers[0].events.drain(..).collect();
    assert_eq!(
        events,
        [Event::SendFinished(SendId(1)), Event::RequestDone(RequestId(2))]
    );
}

#[test]
fn command_ends_after_one_outcome_per_target() {
    let mut net = Net::new(3);
    net.peers[1].echoes = true;
    let deadline = net.now + ms(300);
    net.act(0, |m, cx| {
        m.request(cx, RequestId(7), &[id(1), id(2)], vec![9].into(), deadline)
    })
    .unwrap();
    net.run(LONG);
    let events: Vec<_> = net.peers[0].events.drain(..).collect();
    assert!(matches!(events[0], Event::Reply { from, .. } if from == id(1)));
    let timeout = DeliveryError::Timeout;
    assert!(
        matches!(events[1], Event::RequestFailed { to, error, .. } if to == Some(id(2)) && error == timeout)
    );
    assert_eq!(events[2..], [Event::RequestDone(RequestId(7))]);
}

fn send_large(loss_permille: u64, time: Duration) -> Net {
    let mut net = Net::new(2);
    net.loss_permille = loss_permille;
    net.peers[1].echoes = true;
    let payload = pattern(1 << 20, 3);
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
            net.send(0, name, 1, pattern(1 << 20, 3), LONG);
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
fn channels_are_limited_to_max_members() {
    let mut net = Net::with(4, Config::default().tune(|tuning| tuning.max_members(2_usize)), 1);
    let deadline = net.now + LONG;
    let targets = [id(1), id(2), id(3)];
    net.act(0, |m, cx| m.send(cx, SendId(1), &targets, Bytes::new(), deadline))
        .unwrap();
    net.run(ms(100));
    let done = net.sent(0);
    assert_eq!(done.iter().filter(|(_, result)| result.is_ok()).count(), 2);
    assert!(done.contains(&(1, Err(DeliveryError::QueueFull))));
    net.send(3, 2, 0, named(2), ms(500));
    net.run(ms(1000));
    assert_eq!(net.sent(3), [(2, Err(DeliveryError::Timeout))]);
    assert!(net.peers[0].stats.dropped(DropReason::MembersFull) > 0);
}

#[test]
fn expired_requests_leave_no_state() {
    let mut net = Net::with(
        2,
        Config::default().tune(|tuning| tuning.send_queue_size(50_usize)),
        1,
    );
    net.filter = Some(Box::new(|_, _, _| false));
    net.request(0, 0, 1, named(0), Duration::from_secs(600));
    for name in 1..2000 {
        net.request(0, name, 1, named(name), ms(20));
        net.run(ms(1));
    }
    assert!(
        net.peers[0].messaging.stored_items() < 150,
        "{}",
        net.peers[0].messaging.stored_items()
    );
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
        [(0, timeout), (1, Ok(())), (2, timeout), (3, Ok(()))]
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
    assert_eq!(net.sent(0)[1..], [(1, Err(DeliveryError::Timeout)), (2, Ok(()))]);
}

#[test]
fn slow_consumer_delays_only_its_own_messages() {
    let mut net = Net::with(
        3,
        Config::default().tune(|tuning| tuning.message_queue_size(8_usize)),
        1,
    );
    net.peers[1].consumes = false;
    for name in 0..100 {
        net.send(0, name, 1, named(name), Duration::from_secs(60));
        net.send(0, 1000 + name, 2, named(name), LONG);
    }
    net.run(Duration::from_secs(20));
    let done = net.sent(0);
    assert_eq!(done.iter().filter(|(name, _)| *name >= 1000).count(), 100);
    assert_eq!(
        done.iter().filter(|(name, _)| *name < 1000).count(),
        8,
        "queued messages are delivered"
    );
    assert!(net.peers[0].stats.retransmits < 30, "{:?}", net.peers[0].stats);
    assert!(net.peers[1].messaging.stored_items() < 300);
    net.peers[1].consumes = true;
    net.run(ms(100));
    assert_eq!(net.payloads(1).len(), 100);
    assert_eq!(net.sent(0).len(), 92);
}

#[test]
fn sender_probes_when_report_of_room_is_lost() {
    let mut net = Net::with(
        2,
        Config::default().tune(|tuning| tuning.message_queue_size(4_usize)),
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
fn message_of_window_bytes_waits_for_empty_queue() {
    let config = Config::default()
        .max_message_size(50_000_usize)
        .tune(|tuning| tuning.window_bytes(50_000_usize));
    let mut net = Net::with(2, config, 1);
    net.peers[1].consumes = false;
    net.send(0, 0, 1, pattern(100, 0), Duration::from_secs(60));
    net.send(0, 1, 1, pattern(50_000, 1), Duration::from_secs(60));
    net.run(ms(3000));
    assert_eq!(net.sent(0), [(0, Ok(()))]);
    assert!(net.peers[1].messaging.receive_bytes(id(0)) <= 150_000);
    net.peers[1].consumes = true;
    net.run(ms(3000));
    assert_eq!(net.sent(0), [(1, Ok(()))]);
    assert_eq!(net.payloads(1)[1], pattern(50_000, 1));
}

#[test]
fn requests_run_once_when_receiver_loses_state() {
    let mut net = Net::new(2);
    net.request(0, 1, 1, named(1), LONG);
    net.run(ms(50));
    assert_eq!(net.peers[1].received.len(), 1);
    // The acknowledgement of the second request never arrives. Then the receiver drops its state for the sender.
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
    let unknown = Err(DeliveryError::OutcomeUnknown);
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
    assert_eq!(net.answers(0), [(1, Err(DeliveryError::OutcomeUnknown))]);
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
    let to = net.peers[1].received[0].reply_to.unwrap();
    net.act(1, |m, cx| m.reply(cx, to, Bytes::new())).unwrap();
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
    let mut expected = vec![(0, Ok(())), (1, Err(DeliveryError::OutcomeUnknown))];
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
    net.act(0, |m, _| m.count_broadcast());
    net.act(0, |m, _| m.member_joined(id(1)));
    net.run(ms(100));
    assert!(
        net.peers[1]
            .events
            .contains(&Event::Cluster(ClusterEvent::MessagesLost { from: id(0) }))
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
    let disconnected = DeliveryError::PeerDisconnected;
    assert_eq!(net.answers(0), [(1, Err(disconnected)), (2, Err(disconnected))]);
    assert_eq!(net.sent(0), [(3, Err(disconnected))]);
    assert_eq!(net.peers[0].messaging.stored_items(), 0);
    let to = net.peers[1].received[0].reply_to.unwrap();
    net.act(1, |m, cx| m.member_left(cx, id(0), LeaveReason::Failed));
    let refused = net.act(1, |m, cx| m.reply(cx, to, Bytes::new()));
    assert_eq!(refused, Err(ReplyRefusal::NotOpen));
    // The two peers connect again.
    net.peers[1].echoes = true;
    net.request(0, 4, 1, named(4), LONG);
    net.run(ms(1000));
    assert_eq!(net.answers(0), [(4, Ok(named(4).into()))]);
}

#[test]
fn acknowledged_message_is_delivered_when_sender_departed() {
    let mut net = Net::new(2);
    net.peers[1].consumes = false;
    net.send(0, 1, 1, named(1), LONG);
    net.request(0, 2, 1, named(2), LONG);
    net.run(ms(50));
    assert_eq!(net.sent(0), [(1, Ok(()))]);
    net.act(1, |m, cx| m.member_left(cx, id(0), LeaveReason::Failed));
    net.peers[1].consumes = true;
    net.pump();
    assert_eq!(
        net.payloads(1),
        [named(1)],
        "requests of a departed sender are dropped"
    );
}

#[test]
fn reply_is_accepted_once_and_before_deadline() {
    let mut net = Net::new(2);
    net.request(0, 1, 1, named(1), ms(100));
    net.request(0, 2, 1, named(2), ms(100));
    net.run(ms(50));
    let (first, second) = (&net.peers[1].received[0], &net.peers[1].received[1]);
    let (first, second, deadline) = (first.reply_to.unwrap(), second.reply_to.unwrap(), first.deadline);
    assert!(deadline.is_some_and(|at| at > net.now && at <= net.now + ms(60)));
    let large = Bytes::from(vec![0; (1 << 20) + 1]);
    let max = 1 << 20;
    assert_eq!(
        net.act(1, |m, cx| m.reply(cx, first, large)),
        Err(ReplyRefusal::TooLarge { size: max + 1, max })
    );
    assert_eq!(net.act(1, |m, cx| m.reply(cx, first, Bytes::new())), Ok(()));
    assert_eq!(
        net.act(1, |m, cx| m.reply(cx, first, Bytes::new())),
        Err(ReplyRefusal::NotOpen)
    );
    net.run(ms(100));
    assert_eq!(
        net.act(1, |m, cx| m.reply(cx, second, Bytes::new())),
        Err(ReplyRefusal::NotOpen)
    );
    assert_eq!(
        net.answers(0),
        [(1, Ok(Bytes::new())), (2, Err(DeliveryError::Timeout))]
    );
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
    assert_eq!(net.peers[1].messaging.receive_bytes(id(0)), 0);
}

#[test]
fn replies_beyond_limit_are_reported_lost() {
    let mut net = Net::with(
        2,
        Config::default().tune(|tuning| tuning.message_queue_size(2000_usize).send_queue_size(2000_usize)),
        1,
    );
    net.peers[0].echoes = true;
    let lost = 700;
    for name in 0..(REPLY_MESSAGES + lost) as u64 {
        net.request(0, name, 1, named(name), LONG);
    }
    net.run(ms(200));
    let open: Vec<_> = net.peers[1]
        .received
        .iter()
        .map(|m| m.reply_to.unwrap())
        .collect();
    let results: Vec<_> = (open.iter())
        .map(|&to| net.act(1, |m, cx| m.reply(cx, to, vec![1].into())))
        .collect();
    assert!(results[..REPLY_MESSAGES].iter().all(Result::is_ok));
    assert!(
        results[REPLY_MESSAGES..]
            .iter()
            .all(|r| *r == Err(ReplyRefusal::Full))
    );
    net.run(ms(200));
    let answers = net.answers(0);
    assert_eq!(answers.len(), REPLY_MESSAGES + lost);
    let reported = answers
        .iter()
        .filter(|(_, a)| *a == Err(DeliveryError::ReplyLost));
    assert_eq!(reported.count(), lost);
}

#[test]
fn cancelled_command_has_no_outcome() {
    let mut net = Net::with(
        2,
        Config::default().tune(|tuning| tuning.window_messages(2_usize)),
        1,
    );
    for name in 0..4 {
        net.request(0, name, 1, named(name), LONG);
        net.send(0, name, 1, named(name), LONG);
    }
    net.run(ms(1));
    net.act(0, |m, _| {
        m.cancel(RequestId(0));
        m.cancel(RequestId(2));
        m.cancel(RequestId(2));
        m.cancel_send(SendId(3));
    });
    net.peers[1].echoes = true;
    net.run(LONG);
    assert_eq!(net.answers(0).iter().map(|a| a.0).collect::<Vec<_>>(), [1, 3]);
    assert_eq!(net.sent(0).iter().map(|a| a.0).collect::<Vec<_>>(), [0, 1, 2]);
    assert!(net.peers[0].messaging.broadcasts.is_empty());
}

#[test]
fn full_queue_is_error_only_for_single_target() {
    let mut net = Net::with(
        3,
        Config::default().tune(|tuning| tuning.send_queue_size(5_usize)),
        1,
    );
    let deadline = net.now + LONG;
    for name in 0..5 {
        net.send(0, name, 1, named(name), LONG);
    }
    let refused = net.act(0, |m, cx| m.send(cx, SendId(9), &[id(1)], Bytes::new(), deadline));
    assert_eq!(refused, Err(SendRefusal::QueueFull { limit: 5 }));
    net.act(0, |m, cx| {
        m.send(cx, SendId(10), &[id(1), id(2)], Bytes::new(), deadline)
    })
    .unwrap();
    net.run(ms(100));
    let done = net.sent(0);
    assert!(done.contains(&(10, Err(DeliveryError::QueueFull))) && done.contains(&(10, Ok(()))));
    assert_eq!(done.len(), 7);
    // The node counts refusals for a single target, because it also refuses some commands without calling this part.
    assert_eq!(net.peers[0].stats.messages_refused, 1);
}

#[test]
fn pending_and_new_commands_fail_when_leaving() {
    let mut net = Net::new(2);
    net.request(0, 1, 1, named(1), LONG);
    net.send(0, 2, 1, named(2), LONG);
    net.act(0, |m, cx| m.shutdown(cx));
    let deadline = net.now + LONG;
    let refused = net.act(0, |m, cx| m.send(cx, SendId(9), &[id(1)], Bytes::new(), deadline));
    assert_eq!(refused, Err(SendRefusal::Leaving));
    assert_eq!(net.answers(0), [(1, Err(DeliveryError::Leaving))]);
    assert_eq!(net.sent(0), [(2, Err(DeliveryError::Leaving))]);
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
    net.act(0, |m, _| m.link_up(id(1)));
    net.run(ms(3));
    assert_eq!(net.sent(0), [(0, Ok(())), (1, Ok(()))]);
}

#[test]
fn idle_channel_has_no_timer() {
    let mut net = Net::new(2);
    net.peers[1].echoes = true;
    net.request(0, 1, 1, named(1), LONG);
    net.run(Duration::from_secs(20));
    for peer in &net.peers {
        assert_eq!(peer.messaging.poll_timeout(), None);
        assert_eq!(peer.messaging.stored_items(), 0);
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
    // 64 requests of 128 bytes and 64 replies, at least seven of them per datagram, and the frames that open the
    // channel and acknowledge.
    assert!(net.sequence < 40, "{}", net.sequence);
}

/// Sends mixed traffic in both directions over a bad link. With `lose_channels`, members also fail and lose their
/// channels.
///
/// Checks that every command has exactly one outcome, that messages arrive in order and at most once, and that
/// replies belong to their requests. Returns whether every message that was reported as delivered has arrived.
fn bad_link(seed: u64, lose_channels: bool) -> bool {
    let mut rng = Rng::new(&[seed as u8; 32], Stream::Discovery);
    let config = Config::default().tune(|tuning| tuning.message_queue_size(1 + rng.below(50) as usize));
    let mut net = Net::with(2, config, seed);
    net.loss_permille = rng.below(400);
    net.repeat_permille = rng.below(300);
    net.jitter = ms(rng.below(40));
    net.latency = Duration::from_micros(rng.below(20_000));
    net.peers[0].echoes = true;
    net.peers[1].echoes = true;
    let mut names = 0;
    let (mut submitted, mut outcomes) = (vec![], BTreeMap::new());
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
            let (at, other) = (round / 20 % 2, id(1 - round / 20 % 2));
            net.act(at, |m, cx| m.member_left(cx, other, LeaveReason::Failed));
        }
        net.peers[1].consumes = rng.below(4) > 0;
        net.run(ms(rng.below(60)));
    }
    net.peers[1].consumes = true;
    net.run(Duration::from_secs(20));
    for from in 0..2 {
        for (name, result) in net.sent(from) {
            assert_eq!(outcomes.insert(name, (result.is_ok(), true)), None, "one outcome");
        }
        for (name, answer) in net.answers(from) {
            let ok = answer.is_ok();
            if let Ok(payload) = answer {
                assert_eq!(name_of(&payload), name, "the reply matches the request");
            }
            assert_eq!(outcomes.insert(name, (ok, true)), None, "one outcome");
        }
        assert!(net.peers[from].messaging.broadcasts.is_empty());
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
    outcomes
        .iter()
        .all(|(name, (ok, _))| !ok || arrived.contains(name))
}

quickcheck! {
    fn delivery_is_correct_over_any_link(seed: u64) -> bool {
        bad_link(seed, false)
    }

    fn delivery_is_correct_when_channels_are_lost(seed: u64) -> bool {
        bad_link(seed, true)
    }
}
