//! Subscriptions and their values.

use super::*;

/// Subscribes from peer 0 to the peer `owner`, and waits until that peer has the request.
fn subscribe(net: &mut Net, owner: usize) -> (MessageId, ReplyTo) {
    let message = net.message(MessageKind::Subscription, vec![], ms(5000));
    let (before, sent) = (
        net.peers[owner].received.len(),
        net.submit(0, 0, Target::Node(id(owner)), message),
    );
    while net.peers[owner].received.len() == before {
        net.run(ms(5));
    }
    (sent, net.peers[owner].received[before].reply_to)
}

fn send(net: &mut Net, owner: usize, to: ReplyTo, value: Vec<u8>) -> bool {
    net.act(owner, |m, cx| m.send_value(cx, to, value.into()))
}

/// Returns a network with an open stream from peer 1, whose first value has the name 0.
fn open() -> (Net, MessageId, ReplyTo) {
    let mut net = Net::new(2);
    let (sent, to) = subscribe(&mut net, 1);
    assert!(send(&mut net, 1, to, named(0)));
    net.run(ms(20));
    (net, sent, to)
}

/// Returns the names of the values that peer 0 has got, and the outcome.
fn received(net: &Net, sent: MessageId) -> (Vec<u64>, Option<CallResult>) {
    let (mut values, mut outcome) = (Vec::new(), None);
    for event in &net.peers[0].events {
        match event {
            Event::Value { id, value } if *id == sent && outcome.is_none() => values.push(name_of(value)),
            Event::Outcome { id, result, .. } if *id == sent && outcome.is_none() => {
                outcome = Some(result.clone())
            }
            Event::Value { id, .. } | Event::Outcome { id, .. } => {
                assert_ne!(*id, sent, "an event after the outcome")
            }
            _ => {}
        }
    }
    (values, outcome)
}

#[track_caller]
fn expect_end(net: &Net, sent: MessageId, to: ReplyTo, error: DeliveryError) {
    assert_eq!(received(net, sent), (vec![0], Some(Err(error))));
    assert!(net.peers[1].events.contains(&Event::Cancelled(to)));
}

fn padded(name: u64, len: usize) -> Vec<u8> {
    [named(name), vec![0; len]].concat()
}

#[test]
fn values_arrive_in_order_before_the_answer_when_the_network_is_bad() {
    for (seed, owner) in [(1, 0), (1, 1), (2, 1), (3, 1)] {
        let mut net = Net::with(2, Config::default(), seed);
        net.loss_permille = 50;
        net.repeat_permille = 100;
        net.jitter = ms(3);
        let (sent, to) = subscribe(&mut net, owner);
        for name in 0..300 {
            assert!(send(&mut net, owner, to, padded(name, name as usize % 7 * 400)));
        }
        net.act(owner, |m, cx| m.answer(cx, to, Err(DeliveryError::Dropped)));
        net.run(ms(10_000));
        assert_eq!(
            received(&net, sent),
            (Vec::from_iter(0..300), Some(Err(DeliveryError::Dropped)))
        );
        assert_eq!(net.stored_items(0) + net.stored_items(1), 0);
    }
}

#[test]
fn stream_outlasts_the_deadline_and_is_no_open_request() {
    let (mut net, sent, to) = open();
    net.run(ms(60_000));
    assert_eq!(
        net.peers[0].messaging.peers[&id(1)].peer.calls().windows().open(),
        0
    );
    assert!(send(&mut net, 1, to, named(1)));
    net.run(ms(20));
    assert_eq!(received(&net, sent), (vec![0, 1], None));
}

#[test]
fn plain_request_takes_the_first_value_as_its_reply() {
    let mut net = Net::new(2);
    net.request(0, 7, 1, vec![], ms(5000));
    net.run(ms(20));
    let to = net.peers[1].received[0].reply_to;
    assert!(!send(&mut net, 1, to, named(1)) && !send(&mut net, 1, to, named(2)));
    net.run(ms(20));
    assert_eq!(net.answers(0), [(7, Ok(named(1).into()))]);
}

#[test]
fn owner_forgets_a_stream_when_its_subscriber_cancels() {
    let (mut net, sent, to) = open();
    net.act(0, |m, cx| m.cancel(cx, sent));
    net.run(ms(20));
    assert!(net.peers[1].events.contains(&Event::Cancelled(to)) && !send(&mut net, 1, to, named(1)));
    assert_eq!(net.stored_items(0) + net.stored_items(1), 0);
}

#[test]
fn owner_forgets_a_stream_when_its_first_value_arrives_after_the_deadline() {
    let mut net = Net::new(2);
    let (sent, to) = subscribe(&mut net, 1);
    net.run(ms(4900));
    net.latency = ms(200);
    assert!(send(&mut net, 1, to, named(0)));
    net.run(ms(2000));
    assert_eq!(received(&net, sent), (vec![], Some(Err(DeliveryError::Timeout))));
    assert!(net.peers[1].events.contains(&Event::Cancelled(to)));
}

#[test]
fn quiet_stream_ends_on_both_sides_when_one_direction_is_silent() {
    for silent in [0, 1] {
        let (mut net, sent, to) = open();
        net.filter = Some(Box::new(move |from, _, _| from != silent));
        net.run(ms(1900));
        assert_eq!(received(&net, sent), (vec![0], None));
        net.run(ms(1600));
        expect_end(&net, sent, to, DeliveryError::Disconnected);
    }
}

#[test]
fn quiet_stream_ends_on_both_sides_when_one_side_has_lost_its_state() {
    for forgets in [0, 1] {
        let (mut net, sent, to) = open();
        net.act(forgets, |m, cx| {
            m.member_left(cx, id(1 - forgets), LeaveReason::Failed)
        });
        net.run(ms(1100));
        expect_end(&net, sent, to, DeliveryError::Disconnected);
    }
}

#[test]
fn stream_ends_when_only_its_values_are_lost() {
    let (mut net, sent, to) = open();
    net.filter = Some(Box::new(|_, kind, _| kind != kind::VALUE));
    assert!(send(&mut net, 1, to, named(1)));
    net.run(ms(4100));
    expect_end(&net, sent, to, DeliveryError::TooSlow);
}

#[test]
fn stream_ends_when_a_value_has_the_wrong_number() {
    let (mut net, sent, to) = open();
    assert!(send(&mut net, 1, to, named(1)));
    net.pump();
    let (_, _, datagram) = net.in_flight.values_mut().last().expect("the value");
    let lowest_byte_of_number = datagram.len() - 9;
    datagram[lowest_byte_of_number] = 2;
    net.run(ms(20));
    expect_end(&net, sent, to, DeliveryError::Disconnected);
}

#[test]
fn stream_ends_with_the_reason_when_a_value_is_too_large_for_either_side() {
    for (len, text) in [(2000, "limit of the caller"), (2 << 20, "the limit is")] {
        let mut net = Net::new(2);
        net.restart(0, &Config::default().max_message_size(1024));
        let (sent, to) = subscribe(&mut net, 1);
        for value in [named(0), padded(1, len), named(2)] {
            send(&mut net, 1, to, value);
        }
        net.run(ms(1000));
        let (values, outcome) = received(&net, sent);
        assert!(
            matches!(&outcome, Some(Err(DeliveryError::BadReply(reason))) if reason.contains(text)),
            "{outcome:?}"
        );
        assert_eq!((values, net.stored_items(0) + net.stored_items(1)), (vec![0], 0));
    }
}

#[test]
fn flood_ends_only_its_own_stream_and_delays_no_other_stream() {
    let (mut net, calm, calm_to) = open();
    let (flood, flood_to) = subscribe(&mut net, 1);
    let sent = (0..)
        .take_while(|&name| send(&mut net, 1, flood_to, padded(name, 952)))
        .count();
    // Each value counts 1 KiB.
    assert_eq!(sent, 8 << 10);
    let (busy, busy_to) = subscribe(&mut net, 1);
    (0..8000).for_each(|name| assert!(send(&mut net, 1, busy_to, padded(name, 952))));
    assert!(send(&mut net, 1, calm_to, named(1)));
    while received(&net, calm).0.len() < 2 {
        net.run(ms(2));
    }
    assert!(received(&net, busy).0.len() < 2000);
    assert_eq!(received(&net, flood).1, Some(Err(DeliveryError::TooSlow)));
}

#[test]
fn largest_streams_end_when_all_streams_have_too_many_bytes() {
    let (mut net, small, small_to) = open();
    let streams = [(); 10].map(|()| subscribe(&mut net, 1).1);
    let value = Bytes::from(vec![0; 1_000_000]);
    assert!(send(&mut net, 1, small_to, named(1)));
    for to in streams.into_iter().flat_map(|to| [to; 7]) {
        net.act(1, |m, cx| m.send_value(cx, to, value.clone()));
        assert!(net.peers[1].messaging.value_bytes <= 64 << 20);
    }
    assert_eq!(net.peers[1].stats.subscribers_too_slow, 2);
    net.run(ms(100));
    assert_eq!(received(&net, small), (vec![0, 1], None));
}
