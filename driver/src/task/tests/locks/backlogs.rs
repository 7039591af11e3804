//! A backlog of outputs or cancellations is spread over several passes, without changing the promised order.

use super::*;
use crate::{Entities, Reply, Subscribers, Subscription};
use futures_lite::future::or;
use futures_util::future::join_all;
use std::pin::Pin;

/// More outputs than fit into two passes.
const BACKLOG: usize = 4 * FLUSH_BOUND;

/// A node whose entities hand their replies to the test.
struct Owner {
    entities: Entities<Bytes, Bytes>,
    run: Pin<Box<dyn Future<Output = ()>>>,
    replies: async_channel::Receiver<Reply<Bytes>>,
    /// Dropped last, because the others read its clock when they are dropped.
    node: TestNode,
}

impl Owner {
    fn new() -> Self {
        let node = TestNode::new();
        let entities = node.cluster.byte_topic("t").entities().shards(1);

        let (sender, replies) = async_channel::bounded(BACKLOG);
        let run = entities.clone().run(move |_, mut inbox| {
            let sender = sender.clone();
            async move {
                while let Some((_, reply)) = inbox.next().await {
                    sender.try_send(reply).unwrap();
                }
                Ok(())
            }
        });

        Self {
            node,
            entities,
            run: Box::pin(async { run.await.unwrap() }),
            replies,
        }
    }

    /// Returns a new set and its only subscriber, which has read its first value.
    fn subscribe(&mut self) -> (Subscribers<Bytes>, Subscription<Bytes>) {
        let mut set = Subscribers::new();
        let accept = async { set.add(self.replies.recv().await.unwrap(), &Bytes::new()) };
        let both = zip(self.entities.subscribe("k", &Bytes::new()), accept);
        let (stream, _) = self
            .node
            .run(crate::concurrent::unless(&mut self.run, both))
            .unwrap();

        let mut stream = stream.unwrap();
        assert_eq!(read_available(&mut stream), [Ok(Bytes::new())]);
        (set, stream)
    }
}

fn read_available(stream: &mut Subscription<Bytes>) -> Vec<Result<Bytes, MessageError>> {
    let mut items = Vec::new();
    loop {
        // The first poll may only yield.
        let mut next = pin!(stream.next());
        match poll_now(next.as_mut()).or_else(|| poll_now(next.as_mut())) {
            Some(Some(item)) => items.push(item.map_err(|error| error.cause)),
            Some(None) | None => return items,
        }
    }
}

/// Queues a backlog of values, and returns what the subscriber should read.
fn send_backlog(set: &Subscribers<Bytes>) -> Vec<Result<Bytes, MessageError>> {
    let mut expected = Vec::new();
    for number in 0..BACKLOG {
        let value = Bytes::from(number.to_string());
        set.send(&value);
        expected.push(Ok(value));
    }
    expected
}

#[test]
fn busy_set_keeps_its_order_and_delays_no_other_set() {
    let mut owner = Owner::new();
    let (busy, mut busy_stream) = owner.subscribe();
    let (quiet, mut quiet_stream) = owner.subscribe();

    let mut expected = send_backlog(&busy);
    drop(busy);
    expected.push(Err(MessageError::Dropped));
    quiet.send(&Bytes::new());

    let (_, wakes) = pass(owner.node.driver.as_mut().unwrap());
    let mut received = read_available(&mut busy_stream);
    assert!(wakes > 0 && received.len() < BACKLOG / 2);
    assert_eq!(read_available(&mut quiet_stream), [Ok(Bytes::new())]);

    owner.node.advance(Duration::from_millis(100));
    received.extend(read_available(&mut busy_stream));
    assert!(received == expected);
}

#[test]
fn shutdown_waits_for_queued_values() {
    let mut owner = Owner::new();
    let (set, mut stream) = owner.subscribe();
    let expected = send_backlog(&set);

    owner.node.driver.as_ref().unwrap().shared.leave();
    owner.node.advance(Duration::from_millis(100));

    assert!(read_available(&mut stream).starts_with(&expected));
}

#[test]
fn queued_values_count_against_the_limit_until_the_node_has_them() {
    let mut owner = Owner::new();
    let (set, mut stream) = owner.subscribe();
    let value = Bytes::from(vec![0; 4096]);

    // Each round queues half of the limit, and each pass takes only a small part of that.
    for _ in 0..3 {
        assert_eq!(set.len(), 1);
        for _ in 0..BACKLOG {
            set.send(&value);
        }
        owner.node.pass();
        assert!(read_available(&mut stream).iter().all(Result::is_ok));
    }
    assert_eq!(set.len(), 0);
}

#[test]
fn command_waits_for_a_backlog_of_replies() {
    let mut owner = Owner::new();
    drop(owner.subscribe());

    let requests = (0..=FLUSH_BOUND).map(|_| owner.entities.request("k", &Bytes::new()));
    let mut requests = pin!(join_all(requests));
    for _ in 0..BACKLOG {
        poll_now(pin!(or(&mut owner.run, async { drop(requests.as_mut().await) })));
        owner.node.pass();
    }
    assert_eq!(owner.replies.len(), FLUSH_BOUND + 1);
    while let Ok(reply) = owner.replies.try_recv() {
        reply.send(Bytes::new());
    }

    let cluster = owner.node.cluster.clone();
    let mut command = pin!(cluster.stats());
    for _ in 0..2 {
        assert!(poll_now(command.as_mut()).is_none());
        owner.node.pass();
    }
    assert!(poll_now(command).is_some());
    assert!(owner.node.run(requests).iter().all(Result::is_ok));
}

#[test]
fn cancellations_are_spread_over_several_passes() {
    let mut node = TestNode::new();
    let shared = Arc::clone(&node.driver.as_ref().unwrap().shared);
    for _ in 0..BACKLOG {
        shared.cancel(OpKey::Sleep(SleepKey {
            until: Instant::ZERO,
            number: 0,
        }));
    }

    let (_, wakes) = pass(node.driver.as_mut().unwrap());

    assert!(wakes > 0);
    assert_eq!(shared.take_abandoned(usize::MAX).len(), BACKLOG - FLUSH_BOUND);
}
