//! Subscriptions and their values.

use super::*;
use crate::event::FeedId;
use crate::messaging::frame::{Begin, Head, Mark};
use crate::messaging::numbers::{FeedKey, ValueNumber};
use crate::wire::Tagged as _;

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

/// A stream, as its owner and its subscriber know it.
#[derive(Clone, Copy)]
struct Stream {
    sent: MessageId,
    to: ReplyTo,
    owner: usize,
    set: SubscriberSetId,
}

impl Stream {
    /// Opens a stream in `set`, or in a new set.
    fn open(net: &mut Net, owner: usize, set: Option<SubscriberSetId>, first: Vec<u8>) -> Self {
        let (sent, to) = subscribe(net, owner);
        let set = set.unwrap_or(SubscriberSetId::new(to));
        assert!(net.act(owner, |m, cx| m.open_stream(cx, to, set, first.into())));
        Self { sent, to, owner, set }
    }

    fn send_private(self, net: &mut Net, value: impl Into<Bytes>) {
        net.act(self.owner, |m, cx| m.send_private(cx, self.to, value.into()));
    }

    fn send_shared(self, net: &mut Net, value: impl Into<Bytes>) {
        net.act(self.owner, |m, cx| {
            m.send_shared(cx, id(0), self.set, value.into())
        });
    }

    fn is_cancelled(self, net: &Net) -> bool {
        net.peers[self.owner].events.contains(&Event::Cancelled(self.to))
    }
}

/// The two ways to send a value.
const SENDS: [fn(Stream, &mut Net, Vec<u8>); 2] = [Stream::send_private, Stream::send_shared];

/// Returns a network with an open stream from peer 1, whose first value has the name 0.
fn open() -> (Net, Stream) {
    let mut net = Net::new(2);
    let stream = Stream::open(&mut net, 1, None, named(0));
    net.run(ms(20));
    (net, stream)
}

/// Adds a second stream to the set of `first`.
fn join(net: &mut Net, first: Stream) -> Stream {
    let stream = Stream::open(net, 1, Some(first.set), named(0));
    net.run(ms(20));
    stream
}

/// Returns the names of the values that peer 0 can read as [`Event::Mark`] describes, and the outcome.
fn received(net: &Net, sent: MessageId) -> (Vec<u64>, Option<CallResult>) {
    let mut own_feed: Option<FeedId> = None;
    let mut values = Vec::new();
    // No mark before this index is waiting for its value.
    let mut filled = 0;
    let mut outcome = None;

    for event in &net.peers[0].events {
        match event {
            Event::Mark { id, .. } | Event::Value { id, .. } | Event::Outcome { id, .. }
                if *id == sent && outcome.is_some() =>
            {
                panic!("an event after the outcome")
            }
            Event::Mark { id, feed } if *id == sent => {
                own_feed = Some(*feed);
                values.push(None);
            }
            Event::SharedValue { feed, value } if own_feed == Some(*feed) => {
                values.push(Some(name_of(value)))
            }
            Event::Value { id, value } if *id == sent => {
                let mark = values[filled..].iter().position(Option::is_none);
                filled += mark.expect("a value follows its mark");
                values[filled] = Some(name_of(value));
            }
            Event::Outcome { id, result, .. } if *id == sent => {
                own_feed = None;
                outcome = Some(result.clone());
            }
            _ => {}
        }
    }
    (values.into_iter().map_while(|value| value).collect(), outcome)
}

#[track_caller]
fn expect_end(net: &Net, stream: Stream, error: DeliveryError) {
    assert_eq!(received(net, stream.sent), (vec![0], Some(Err(error))));
    assert!(stream.is_cancelled(net));
}

fn padded(name: u64, len: usize) -> Vec<u8> {
    [named(name), vec![0; len]].concat()
}

/// Changes the heads of the frames in flight that have a single fragment.
fn tamper(net: &mut Net, change: impl Fn(&mut Head)) {
    net.pump();
    for (_, _, datagram) in net.in_flight.values_mut() {
        let original = core::mem::take(datagram);
        let mut writer = FrameWriter::new(datagram, LIMIT);

        for frame in Frames::new(&original) {
            let mut body = frame.body.to_vec();
            let mut kind = frame.kind;
            if let Ok(mut fragment) = Fragment::decode(kind, frame.body)
                && let Some(Begin { head, .. }) = &mut fragment.begin
            {
                change(head);
                kind = head.tag();
                body.clear();
                fragment.put(&mut body);
            }
            assert!(writer.frame(kind, |buf| buf.extend_from_slice(&body)));
        }
    }
}

#[test]
fn values_arrive_in_order_before_the_answer_when_the_network_is_bad() {
    for (seed, owner) in [(1, 0), (1, 1), (2, 1), (3, 1)] {
        let mut net = Net::with(2, Config::default(), seed);
        net.loss_permille = 50;
        net.repeat_permille = 100;
        net.jitter = ms(3);
        let stream = Stream::open(&mut net, owner, None, named(0));
        let other = Stream::open(&mut net, owner, Some(stream.set), named(0));

        let is_private = |name: &u64| name.is_multiple_of(3);
        // The values are more than the lane takes at once.
        for name in 1..1500 {
            let value = padded(name, name as usize % 7 * 400);
            if is_private(&name) {
                stream.send_private(&mut net, value);
            } else {
                stream.send_shared(&mut net, value);
            }
        }
        for to in [stream.to, other.to] {
            net.act(owner, |m, cx| m.answer(cx, to, Err(DeliveryError::Dropped)));
        }
        net.run(ms(10_000));

        let end = Some(Err(DeliveryError::Dropped));
        let shared = (0..1500).filter(|name| *name == 0 || !is_private(name));
        assert_eq!(received(&net, stream.sent), ((0..1500).collect(), end.clone()));
        assert_eq!(received(&net, other.sent), (shared.collect(), end));
        assert_eq!(net.stored_items(0) + net.stored_items(1), 0);
    }
}

#[test]
fn answer_waits_for_the_private_values_that_its_mark_has_overtaken() {
    let (mut net, stream) = open();

    // The marks are acknowledged long before the lane has taken these 6 MB.
    for name in 1..=30 {
        stream.send_private(&mut net, padded(name, 200_000));
    }
    net.act(1, |m, cx| m.answer(cx, stream.to, Err(DeliveryError::Dropped)));
    net.run(ms(2000));

    let end = Some(Err(DeliveryError::Dropped));
    assert_eq!(received(&net, stream.sent), ((0..=30).collect(), end));
}

#[test]
fn shared_value_is_sent_once_for_all_subscribers_on_a_node() {
    let (mut net, first) = open();
    let second = join(&mut net, first);

    let before = net.peers[1].stats.messages_sent;
    first.send_shared(&mut net, named(1));
    net.run(ms(20));

    assert_eq!(net.peers[1].stats.messages_sent, before + 1);
    for stream in [first, second] {
        assert_eq!(received(&net, stream.sent), (vec![0, 1], None));
    }
}

#[test]
fn stream_outlasts_the_deadline_and_is_no_open_request() {
    let (mut net, stream) = open();
    net.run(ms(60_000));
    assert_eq!(
        net.peers[0].messaging.peers[&id(1)].peer.calls().windows().open(),
        0
    );

    stream.send_shared(&mut net, named(1));
    net.run(ms(20));
    assert_eq!(received(&net, stream.sent), (vec![0, 1], None));
}

#[test]
fn plain_request_takes_the_first_value_as_its_reply() {
    let mut net = Net::new(2);
    net.request(0, 7, 1, vec![], ms(5000));
    net.run(ms(20));

    let to = net.peers[1].received[0].reply_to;
    let set = SubscriberSetId::new(to);
    assert!(!net.act(1, |m, cx| m.open_stream(cx, to, set, named(1).into())));
    net.act(1, |m, cx| m.send_private(cx, to, named(2).into()));

    net.run(ms(20));
    assert_eq!(net.answers(0), [(7, Ok(named(1).into()))]);
}

#[test]
fn owner_forgets_a_stream_when_its_subscriber_cancels() {
    let (mut net, stream) = open();
    net.act(0, |m, cx| m.cancel(cx, stream.sent));
    net.run(ms(20));

    assert!(stream.is_cancelled(&net));
    for send in SENDS {
        send(stream, &mut net, named(1));
    }
    assert_eq!(net.stored_items(0) + net.stored_items(1), 0);
}

#[test]
fn subscriber_can_join_a_feed_that_its_node_has_just_abandoned() {
    let (mut net, first) = open();
    let (sent, to) = subscribe(&mut net, 1);

    // The owner adds the second stream before it hears that the first has gone.
    net.act(0, |m, cx| m.cancel(cx, first.sent));
    first.send_shared(&mut net, named(1));
    assert!(net.act(1, |m, cx| m.open_stream(cx, to, first.set, named(2).into())));
    first.send_shared(&mut net, named(3));

    net.run(ms(20));
    assert_eq!(received(&net, sent), (vec![2, 3], None));
}

#[test]
fn subscription_times_out_without_its_first_value() {
    // Either the whole stream is late, or only the value after its mark.
    for mark_is_late in [true, false] {
        let mut net = Net::new(2);
        let (sent, to) = subscribe(&mut net, 1);
        net.run(ms(4900));

        if mark_is_late {
            net.latency = ms(200);
        } else {
            net.filter = Some(Box::new(|_, kind, _| kind != kind::VALUE));
        }
        let set = SubscriberSetId::new(to);
        assert!(net.act(1, |m, cx| m.open_stream(cx, to, set, named(0).into())));

        net.run(ms(2000));
        assert_eq!(received(&net, sent), (vec![], Some(Err(DeliveryError::Timeout))));
        assert!(net.peers[1].events.contains(&Event::Cancelled(to)));
    }
}

#[test]
fn quiet_stream_ends_on_both_sides_when_one_direction_is_silent() {
    for silent in [0, 1] {
        let (mut net, stream) = open();
        net.filter = Some(Box::new(move |from, _, _| from != silent));
        net.run(ms(1900));
        assert_eq!(received(&net, stream.sent), (vec![0], None));

        net.run(ms(1600));
        expect_end(&net, stream, DeliveryError::Disconnected);
    }
}

#[test]
fn quiet_stream_ends_on_both_sides_when_one_side_has_lost_its_state() {
    for forgets in [0, 1] {
        let (mut net, stream) = open();
        net.act(forgets, |m, cx| {
            m.member_left(cx, id(1 - forgets), LeaveReason::Failed)
        });
        net.run(ms(1100));
        expect_end(&net, stream, DeliveryError::Disconnected);
    }
}

#[test]
fn stream_ends_when_only_its_values_are_lost() {
    for send in SENDS {
        let (mut net, stream) = open();
        net.filter = Some(Box::new(|_, kind, _| {
            !matches!(kind, kind::VALUE | kind::SHARED_VALUE)
        }));
        send(stream, &mut net, named(1));

        net.run(ms(4100));
        expect_end(&net, stream, DeliveryError::TooSlow);
    }
}

#[test]
fn stream_ends_when_a_private_value_or_its_mark_has_the_wrong_number() {
    let changes: [fn(&mut Head); 3] = [
        |head| {
            if let Head::Value { number, .. } = head {
                *number = ValueNumber::FIRST;
            }
        },
        |head| {
            if let Head::Mark(mark) = head {
                mark.value = ValueNumber(2);
            }
        },
        // The value has the right number, but its mark is for somebody else.
        |head| {
            if let Head::Mark(mark) = head {
                mark.id = MessageId(999);
            }
        },
    ];

    for change in changes {
        let (mut net, stream) = open();
        stream.send_private(&mut net, named(1));
        tamper(&mut net, change);
        net.run(ms(20));
        expect_end(&net, stream, DeliveryError::Disconnected);
    }
}

#[test]
fn gap_in_a_feed_ends_all_of_its_subscriptions() {
    for send in SENDS {
        let (mut net, first) = open();
        let second = join(&mut net, first);

        send(first, &mut net, named(1));
        tamper(&mut net, |head| {
            if let Head::SharedValue { number, .. } | Head::Mark(Mark { number, .. }) = head {
                *number = *number + 1;
            }
        });

        net.run(ms(20));
        expect_end(&net, first, DeliveryError::Disconnected);
        expect_end(&net, second, DeliveryError::Disconnected);
    }
}

#[test]
fn first_mark_opens_no_feed_that_nobody_has_asked_for() {
    let (mut net, stream) = open();
    stream.send_private(&mut net, named(1));
    tamper(&mut net, |head| {
        if let Head::Mark(mark) = head {
            mark.feed = FeedKey(999);
            mark.id = MessageId(999);
            mark.value = ValueNumber::FIRST;
        }
    });
    net.run(ms(20));

    let is_forged = |event: &Event| matches!(event, Event::Mark { id, .. } if *id != stream.sent);
    assert!(!net.peers[0].events.iter().any(is_forged));
    assert_eq!(net.stored_items(0), 0);
}

#[test]
fn stream_ends_with_the_reason_when_a_value_is_too_large_for_either_side() {
    for (len, text) in [
        (2000, "exceeds the caller's"),
        (2 << 20, "exceeds max_message_size"),
    ] {
        for send in SENDS {
            let mut net = Net::new(2);
            net.restart(0, &Config::default().max_message_size(1024));
            let stream = Stream::open(&mut net, 1, None, named(0));
            send(stream, &mut net, padded(1, len));
            send(stream, &mut net, named(2));
            net.run(ms(1000));

            let (values, outcome) = received(&net, stream.sent);
            assert!(
                matches!(&outcome, Some(Err(DeliveryError::BadReply(reason))) if reason.contains(text)),
                "{outcome:?}"
            );
            assert_eq!(values, [0]);
            assert!(stream.is_cancelled(&net));
            assert_eq!(net.stored_items(0) + net.stored_items(1), 0);
        }
    }
}

#[test]
fn stream_that_has_missed_a_private_value_reads_no_later_shared_value() {
    let ends: [fn(Stream, &mut Net); 2] = [
        |stream, net| stream.send_private(net, padded(1, 2 << 20)),
        |stream, net| {
            net.act(1, |m, cx| {
                m.with_peer(cx, id(0), |peer, cx, _| {
                    peer.abort_stream(cx, stream.sent, DeliveryError::TooSlow)
                })
            });
        },
    ];

    for end in ends {
        let (mut net, stream) = open();
        let other = join(&mut net, stream);

        // The answer is lost, so only the mark can stop the subscriber.
        net.filter = Some(Box::new(|_, kind, _| kind != kind::RESPONSE));
        end(stream, &mut net);
        stream.send_private(&mut net, named(1));
        stream.send_shared(&mut net, named(2));

        net.run(ms(100));
        assert_eq!(received(&net, stream.sent), (vec![0], None));
        assert_eq!(received(&net, other.sent), (vec![0, 2], None));
    }
}

#[test]
fn flood_ends_only_its_own_stream_and_delays_no_other_stream() {
    for send in SENDS {
        let (mut net, calm) = open();
        let flood = Stream::open(&mut net, 1, None, named(0));
        let busy = Stream::open(&mut net, 1, None, named(0));
        net.run(ms(20));

        // Each value counts 1 KiB.
        for name in 0..8 << 10 {
            send(flood, &mut net, padded(name, 952));
        }
        assert!(!flood.is_cancelled(&net));
        send(flood, &mut net, named(0));
        assert!(flood.is_cancelled(&net));

        for name in 0..8000 {
            send(busy, &mut net, padded(name, 952));
        }
        calm.send_shared(&mut net, named(1));
        while received(&net, calm.sent).0.len() < 2 {
            net.run(ms(2));
        }

        assert!(received(&net, busy.sent).0.len() < 2000);
        assert_eq!(received(&net, flood.sent).1, Some(Err(DeliveryError::TooSlow)));
    }
}

#[test]
fn burst_of_small_private_values_ends_only_its_own_stream() {
    let (mut net, flooded) = open();
    let bystander = join(&mut net, flooded);

    // At 1,024 entries per round trip, the values alone need 6 s.
    net.latency = ms(50);
    for name in 1..60_000 {
        flooded.send_private(&mut net, named(name));
    }
    bystander.send_shared(&mut net, named(1));

    net.run(ms(500));
    assert_eq!(received(&net, bystander.sent), (vec![0, 1], None));
    net.run(ms(5000));
    assert!(flooded.is_cancelled(&net) && !bystander.is_cancelled(&net));
}

#[test]
fn feeds_and_private_values_share_a_full_link_equally() {
    let (mut net, watcher) = open();
    let snapshots = [(); 40].map(|()| Stream::open(&mut net, 1, None, named(0)));
    net.run(ms(20));

    for stream in snapshots {
        stream.send_private(&mut net, padded(1, 200_000));
    }
    for name in 1..=4000 {
        watcher.send_shared(&mut net, padded(name, 952));
    }
    while received(&net, watcher.sent).0.len() <= 4000 {
        net.run(ms(2));
    }

    // The feed has 4 MB. As much again is 20 snapshots, and 6 more had a head start.
    let has_arrived = |stream: &&Stream| received(&net, stream.sent).0.len() == 2;
    let arrived = snapshots.iter().filter(has_arrived).count();
    assert!((20..=32).contains(&arrived), "{arrived}");
}

#[test]
fn private_values_end_their_streams_before_any_feed_ends() {
    let (mut net, watcher) = open();
    let streams = [(); 20].map(|()| join(&mut net, watcher));

    // The feed is larger than any stream.
    let value = Bytes::from(padded(1, 1_000_000));
    for _ in 0..7 {
        watcher.send_shared(&mut net, value.clone());
    }
    for stream in streams.into_iter().flat_map(|stream| [stream; 3]) {
        stream.send_private(&mut net, value.clone());
        assert!(net.peers[1].messaging.value_bytes <= 64 << 20);
    }
    watcher.send_shared(&mut net, value.clone());

    assert_eq!(net.peers[1].stats.subscribers_too_slow, 4);
    assert!(!watcher.is_cancelled(&net));
}

#[test]
fn largest_feeds_end_when_all_feeds_have_too_many_bytes() {
    let (mut net, small) = open();
    let large = [(); 10].map(|()| Stream::open(&mut net, 1, None, named(0)));
    net.run(ms(20));

    small.send_private(&mut net, named(1));
    let value = Bytes::from(vec![0; 1_000_000]);
    for stream in large.into_iter().flat_map(|stream| [stream; 7]) {
        stream.send_shared(&mut net, value.clone());
        assert!(net.peers[1].messaging.value_bytes <= 64 << 20);
    }
    assert_eq!(net.peers[1].stats.subscribers_too_slow, 2);

    net.run(ms(100));
    assert_eq!(received(&net, small.sent), (vec![0, 1], None));
}
