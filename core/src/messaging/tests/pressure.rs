//! Peers that accept less than the other side would send.

use super::*;

const LONG: Duration = Duration::from_secs(30);

/// Returns two peers with different settings.
fn pair(config: Config, other: &Config) -> Net {
    let mut net = Net::with(2, config, 1);
    net.restart(1, other);
    net
}

/// Sends messages of this size to a peer that accepts at most 1,000 bytes.
fn send_oversized(size: usize) {
    let small = Config::default().max_message_size(1000_usize);
    let mut net = pair(Config::default(), &small);
    net.send(0, 1, 1, pattern(size, 1), LONG);
    net.request(0, 2, 1, pattern(size, 2), LONG);
    net.send(0, 3, 1, pattern(992, 3), LONG);
    net.run(Duration::from_secs(2));
    assert_eq!(
        net.payloads(1),
        [pattern(992, 3)],
        "later messages are not delayed"
    );
    assert_eq!(net.sent(0), [(1, Err(DeliveryError::TooLarge)), (3, Ok(()))]);
    assert_eq!(net.answers(0), [(2, Err(DeliveryError::TooLarge))]);
    net.run(LONG);
    assert_eq!(net.stored_items(0) + net.stored_items(1), 0);
}

#[test]
fn peer_refuses_messages_above_its_maximum() {
    send_oversized(993);
    send_oversized(1100);
    send_oversized(5000);
    send_oversized(500_000);
}

#[test]
fn refusals_are_reported_when_link_is_bad() {
    for seed in 0..20 {
        let small = Config::default().max_message_size(1000_usize);
        let mut net = Net::with(2, Config::default(), seed);
        net.restart(1, &small);
        net.loss_permille = 200;
        net.repeat_permille = 100;
        net.jitter = ms(20);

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
        net.answer(0, 0, Ok(pattern(size, 1).into()));
        net.answer(0, 1, Ok(pattern(1000, 2).into()));
        net.run(Duration::from_secs(2));
        let mut answers = net.answers(1);
        answers.sort_by_key(|(name, _)| *name);
        let text = format!("{size} bytes exceeds the caller's max_message_size (1000)");
        let expected = [
            (1, Err(DeliveryError::BadReply(text))),
            (2, Ok(pattern(1000, 2).into())),
        ];
        assert_eq!(answers, expected, "a reply of {size} bytes");
        net.run(LONG);
        assert_eq!(net.stored_items(0) + net.stored_items(1), 0);
    }
}

#[test]
fn request_expires_while_queue_is_full() {
    let mut net = Net::with(
        2,
        Config::default().tune(|tuning| tuning.window_messages(1_usize)),
        1,
    );
    net.peers[1].consumes = false;
    net.send(0, 1, 1, named(1), LONG);
    net.run(ms(100));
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
    assert!(net.peers[1].received[0].deadline <= deadline + net.latency);
}
