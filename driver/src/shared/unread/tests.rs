use super::feed::{Effects, Feed, Store};
use crate::error::MessageError;
use bytes::Bytes;
use quickcheck::quickcheck;
use quorate_core::{
    Config, Event, FeedId, Instant, MessageId, MessageKind, NewMessage, Node, SubscriberSetId, Target,
    WallTime,
};
use std::collections::VecDeque;
use std::task::{Poll, Waker};

const NO_LIMIT: usize = usize::MAX;

/// Returns the ids of a subscription and of its feed, which only a node can create.
fn ids() -> (MessageId, FeedId) {
    let now = Instant::ZERO;
    let wall = WallTime::from_unix_micros(1_700_000_000_000_000);
    let mut node = Node::new(Config::default().insecure(), [7; 32], now, wall).unwrap();

    let subscription = NewMessage::new(MessageKind::Subscription, "topic", "");
    node.send(now, Target::Node(node.id()), subscription).unwrap();
    let to = node.poll_message(now).unwrap().reply_to;
    assert!(node.open_stream(now, to, SubscriberSetId::new(to), Bytes::new()));

    loop {
        if let Event::Mark { id, feed } = node.poll_event().unwrap() {
            return (id, feed);
        }
    }
}

fn poll(feed: &mut Feed, reader: usize) -> Poll<Result<Bytes, MessageError>> {
    if let Some(next) = feed.next(reader) {
        return Poll::Ready(next);
    }
    drop(feed.park(reader, Waker::noop()));
    Poll::Pending
}

/// A reader with a queue of its own, in which `None` is a private value that has not arrived.
struct Model {
    key: usize,
    unread: VecDeque<Option<Bytes>>,
    has_ended: bool,
}

impl Model {
    fn poll(&mut self) -> Poll<Result<Bytes, MessageError>> {
        match self.unread.front() {
            Some(Some(_)) => Poll::Ready(Ok(self.unread.pop_front().flatten().unwrap())),
            _ if self.has_ended => Poll::Ready(Err(MessageError::Moved)),
            _ => Poll::Pending,
        }
    }
}

quickcheck! {
    fn cursors_behave_like_a_queue_for_each_reader(steps: Vec<(u8, u8)>) -> bool {
        let (id, feed_id) = ids();
        let mut feed = Feed::new(feed_id);
        let mut effects = Effects::default();
        let mut readers: Vec<Model> = Vec::new();

        for (number, (action, choice)) in steps.into_iter().enumerate() {
            let value = Bytes::from(number.to_string());
            if readers.is_empty() || action % 16 == 0 {
                let key = feed.add_reader(id);
                readers.push(Model { key, unread: VecDeque::new(), has_ended: false });
            }

            let index = usize::from(choice) % readers.len();
            let reader = &mut readers[index];
            match action % 16 {
                1..=4 => {
                    feed.push_shared(value.clone(), NO_LIMIT, &mut effects);
                    for reader in readers.iter_mut().filter(|reader| !reader.has_ended) {
                        reader.unread.push_back(Some(value.clone()));
                    }
                }
                5..=6 if !reader.has_ended => {
                    feed.push_mark(reader.key, NO_LIMIT, &mut effects);
                    reader.unread.push_back(None);
                }
                7..=8 if !reader.has_ended => {
                    if let Some(missing) = reader.unread.iter_mut().find(|value| value.is_none()) {
                        feed.push_private(reader.key, value.clone(), NO_LIMIT, &mut effects);
                        *missing = Some(value);
                    }
                }
                9 => {
                    feed.end(reader.key, MessageError::Moved, &mut effects);
                    reader.has_ended = true;
                }
                10 => {
                    assert_eq!(feed.remove_reader(reader.key).was_open, !reader.has_ended);
                    readers.remove(index);
                }
                _ => assert_eq!(poll(&mut feed, reader.key), reader.poll()),
            }
        }

        // Readers that have reached their end keep nothing in memory, even before they are dropped.
        for reader in &mut readers {
            feed.end(reader.key, MessageError::Moved, &mut effects);
            reader.has_ended = true;
            for _ in 0..=reader.unread.len() {
                assert_eq!(poll(&mut feed, reader.key), reader.poll());
            }
        }
        feed.bytes() == 0
    }
}

#[test]
fn marks_without_values_end_their_reader() {
    let (id, feed_id) = ids();
    let mut feed = Feed::new(feed_id);
    let mut effects = Effects::default();
    let reader = feed.add_reader(id);

    for _ in 0..1000 {
        feed.push_mark(reader, 6400, &mut effects);
        assert!(feed.bytes() <= 6400);
    }

    assert_eq!(effects.too_slow, [id]);
    assert_eq!(poll(&mut feed, reader), Poll::Ready(Err(MessageError::TooSlow)));
}

#[test]
fn stores_list_only_their_own_readers_with_the_slowest_last() {
    let (id, feed_id) = ids();
    let mut feed = Feed::new(feed_id);
    let mut effects = Effects::default();

    let [slow, prompt, late] = [(); 3].map(|()| feed.add_reader(id));
    feed.push_shared("first".into(), NO_LIMIT, &mut effects);
    feed.push_shared("second".into(), NO_LIMIT, &mut effects);
    for reader in [prompt, prompt, late] {
        assert!(poll(&mut feed, reader).is_ready());
    }
    feed.push_mark(prompt, NO_LIMIT, &mut effects);

    assert_eq!(feed.readers_by_backlog(Store::Shared), [late, slow]);
    assert_eq!(feed.readers_by_backlog(Store::Private), [prompt]);
}

#[test]
fn every_reader_is_woken_although_others_join_between_turns() {
    let (id, feed_id) = ids();
    let mut feed = Feed::new(feed_id);
    let mut effects = Effects::default();
    let readers = [(); 4].map(|()| feed.add_reader(id));

    // The first value leaves the round of wakes half done.
    for reader in readers {
        assert!(poll(&mut feed, reader).is_pending());
    }
    feed.push_shared(Bytes::new(), NO_LIMIT, &mut effects);
    feed.take_wakers(2, &mut effects.wakers);
    for reader in readers {
        assert!(poll(&mut feed, reader).is_ready());
        assert!(poll(&mut feed, reader).is_pending());
    }

    effects.wakers.clear();
    feed.push_shared(Bytes::new(), NO_LIMIT, &mut effects);
    while feed.needs_waking() {
        feed.add_reader(id);
        assert_eq!(feed.take_wakers(1, &mut effects.wakers), 1);
    }
    assert_eq!(effects.wakers.len(), readers.len());
}
