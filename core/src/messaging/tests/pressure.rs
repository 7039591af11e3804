//! Peers that accept less than the other side would send.

use super::*;

const LONG: Duration = Duration::from_secs(30);

/// Returns two peers with different settings.
fn pair(config: Config, other: &Config) -> Net {
    let mut net = Net::with(2, config, 1);
    net.peers[1].messaging = Messaging::new(other, Rng::new(&[9; 32], Stream::Messaging));
    net
}

fn open_requests(net: &Net, at: usize) -> Vec<ReplyTo> {
    net.peers[at].received.iter().filter_map(|m| m.reply_to).collect()
}

#[test]
fn waiting_request_is_accepted_after_reply() {
    let few = Config::default().tune(|tuning| tuning.send_queue_size(1_usize).window_messages(1_usize));
    let mut net = pair(Config::default(), &few);
    for name in 0..3 {
        net.request(0, name, 1, named(name), LONG);
    }
    net.run(Duration::from_secs(5));
    let open = open_requests(&net, 1);
    assert_eq!(open.len(), 2, "the maximum number of open requests");
    for to in open {
        net.act(1, |m, cx| m.reply(cx, to, Bytes::new())).unwrap();
    }
    net.run(ms(100));
    assert_eq!(open_requests(&net, 1).len(), 3);
}

#[test]
fn waiting_request_is_accepted_when_another_expires() {
    let few = Config::default().tune(|tuning| tuning.send_queue_size(1_usize).window_messages(1_usize));
    let mut net = pair(Config::default(), &few);
    for name in 0..2 {
        net.request(0, name, 1, named(name), Duration::from_secs(5));
    }
    net.request(0, 2, 1, named(2), LONG);
    net.run(Duration::from_secs(6));
    assert_eq!(open_requests(&net, 1).len(), 3);
}

#[test]
fn waiting_messages_arrive_when_open_requests_are_ignored() {
    let few = Config::default().tune(|tuning| tuning.send_queue_size(1_usize).window_messages(1_usize));
    let mut net = pair(Config::default(), &few);
    for name in 0..3 {
        net.request(0, name, 1, named(name), LONG);
    }
    net.send(0, 9, 1, named(9), LONG);
    net.run(ms(100));
    // The caller cancels these requests. The peer is not notified.
    net.act(0, |m, _| (0..2).for_each(|name| m.cancel(RequestId(name))));
    net.run(ms(1000));
    assert_eq!((open_requests(&net, 1).len(), net.sent(0)), (2, Vec::new()));
    let open = open_requests(&net, 1);
    for to in open.iter().chain(&open) {
        net.act(1, |m, cx| m.ignore(cx, *to));
        let late = net.act(1, |m, cx| m.reply(cx, *to, Bytes::new()));
        assert_eq!(late, Err(ReplyRefusal::NotOpen));
    }
    net.run(ms(1000));
    assert_eq!(open_requests(&net, 1).len(), 3);
    assert_eq!(net.sent(0), [(9, Ok(()))]);
    // If the caller still waits, its request times out.
    let last = open_requests(&net, 1)[2];
    net.act(1, |m, cx| m.ignore(cx, last));
    net.run(LONG);
    assert_eq!(net.answers(0), [(2, Err(DeliveryError::Timeout))]);
}

#[test]
fn messages_arrive_while_requests_are_open() {
    let few = Config::default().tune(|tuning| tuning.send_queue_size(1_usize).window_messages(1_usize));
    let mut net = pair(Config::default(), &few);
    for name in 0..2 {
        net.request(0, name, 1, named(name), LONG);
    }
    net.run(ms(100));
    net.send(0, 9, 1, named(9), LONG);
    net.run(ms(100));
    assert_eq!(net.sent(0), [(9, Ok(()))]);
}

/// Sends messages of this size to a peer that accepts at most 1,000 bytes.
fn send_oversized(size: usize) {
    let small = Config::default().max_message_size(1000_usize);
    let mut net = pair(Config::default(), &small);
    net.send(0, 1, 1, pattern(size, 1), LONG);
    net.request(0, 2, 1, pattern(size, 2), LONG);
    net.send(0, 3, 1, pattern(1000, 3), LONG);
    net.run(Duration::from_secs(2));
    assert_eq!(
        net.payloads(1),
        [pattern(1000, 3)],
        "later messages are not delayed"
    );
    assert_eq!(net.sent(0), [(1, Err(DeliveryError::TooLarge)), (3, Ok(()))]);
    assert_eq!(net.answers(0), [(2, Err(DeliveryError::TooLarge))]);
    net.run(LONG);
    assert_eq!(
        net.peers[0].messaging.stored_items() + net.peers[1].messaging.stored_items(),
        0
    );
}

#[test]
fn peer_refuses_messages_above_its_maximum() {
    send_oversized(1001);
    send_oversized(1100);
    send_oversized(5000);
    send_oversized(500_000);
}

#[test]
fn refusals_are_reported_when_link_is_bad() {
    for seed in 0..20 {
        let small = Config::default().max_message_size(1000_usize);
        let mut net = Net::with(2, Config::default(), seed);
        net.peers[1].messaging = Messaging::new(&small, Rng::new(&[9; 32], Stream::Messaging));
        (net.loss_permille, net.repeat_permille, net.jitter) = (200, 100, ms(20));
        for name in 0..20 {
            net.send(
                0,
                name,
                1,
                pattern(if name % 2 == 0 { 3000 } else { 900 }, 0),
                LONG,
            );
        }
        net.run(LONG);
        let mut sent = net.sent(0);
        sent.sort_by_key(|(name, _)| *name);
        for (name, result) in sent {
            let expected = if name % 2 == 0 {
                Err(DeliveryError::TooLarge)
            } else {
                Ok(())
            };
            assert_eq!(result, expected, "message {name}, seed {seed}");
        }
        assert_eq!(net.payloads(1).len(), 10);
    }
}

#[test]
fn request_fails_when_reply_is_too_large() {
    for size in [1001, 1100, 5000, 200_000] {
        let small = Config::default().max_message_size(1000_usize);
        let mut net = pair(Config::default(), &small);
        net.request(1, 1, 0, named(1), LONG);
        net.request(1, 2, 0, named(2), LONG);
        net.run(ms(50));
        let open = open_requests(&net, 0);
        net.act(0, |m, cx| m.reply(cx, open[0], pattern(size, 1).into()))
            .unwrap();
        net.act(0, |m, cx| m.reply(cx, open[1], pattern(1000, 2).into()))
            .unwrap();
        net.run(Duration::from_secs(2));
        let mut answers = net.answers(1);
        answers.sort_by_key(|(name, _)| *name);
        let expected = [
            (1, Err(DeliveryError::ReplyLost)),
            (2, Ok(pattern(1000, 2).into())),
        ];
        assert_eq!(answers, expected, "a reply of {size} bytes");
        net.run(LONG);
        assert_eq!(
            net.peers[0].messaging.stored_items() + net.peers[1].messaging.stored_items(),
            0
        );
    }
}

#[test]
fn sender_probes_for_room_after_message_expired() {
    let config = Config::default().tune(|tuning| tuning.message_queue_size(1_usize));
    let mut net = Net::with(2, config.clone(), 1);
    net.peers[1].consumes = false;
    net.send(0, 1, 1, named(1), LONG);
    net.send(0, 2, 1, named(2), ms(500));
    net.run(ms(600));
    assert_eq!(net.sent(0).len(), 2);
    // The peer loses its state, and with it the report that there is room again.
    net.peers[1].messaging = Messaging::new(&config, Rng::new(&[8; 32], Stream::Messaging));
    net.peers[1].consumes = true;
    net.send(0, 3, 1, named(3), LONG);
    net.run(Duration::from_secs(3));
    assert_eq!(net.payloads(1), [named(3)]);
}

#[test]
fn sender_probes_for_room_when_message_follows_later() {
    let mut net = Net::with(
        2,
        Config::default().tune(|tuning| tuning.message_queue_size(1_usize)),
        1,
    );
    net.peers[1].consumes = false;
    net.send(0, 1, 1, named(1), LONG);
    net.run(ms(100));
    // The report that there is room again is lost while the sender has nothing to send.
    net.peers[1].consumes = true;
    net.filter = Some(Box::new(|_, _, _| false));
    net.run(ms(100));
    net.filter = None;
    net.send(0, 2, 1, named(2), LONG);
    net.run(Duration::from_secs(3));
    assert_eq!(net.payloads(1), [named(1), named(2)]);
}

#[test]
fn request_expires_while_queue_is_full() {
    let mut net = Net::with(
        2,
        Config::default().tune(|tuning| tuning.message_queue_size(1_usize)),
        1,
    );
    net.peers[1].consumes = false;
    net.send(0, 1, 1, named(1), LONG);
    net.request(0, 2, 1, named(2), ms(500));
    net.run(ms(1000));
    assert_eq!(net.answers(0), [(2, Err(DeliveryError::Timeout))]);
    net.peers[1].consumes = true;
    net.run(ms(100));
    assert_eq!(net.payloads(1), [named(1)]);
}

#[test]
fn deadline_counts_from_first_fragment() {
    let mut net = Net::new(2);
    let mut lost = 0;
    net.filter = Some(Box::new(move |_, kind, body| {
        let is_last = kind == kind::REQUEST && body.len() < MAX_FRAGMENT;
        lost += u32::from(is_last);
        !is_last || lost > 3
    }));
    let deadline = net.now + LONG;
    net.request(0, 1, 1, pattern(MAX_FRAGMENT + 9, 1), LONG);
    net.run(Duration::from_secs(5));
    assert!(net.peers[1].received[0].deadline <= Some(deadline + net.latency));
}
