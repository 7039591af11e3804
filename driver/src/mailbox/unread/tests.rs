use super::Unread;
use super::feed::{Effects, Feed, Store};
use crate::cluster::tests::TestClock;
use crate::error::MessageError;
use crate::shared::{Shared, View};
use bytes::Bytes;
use quickcheck::quickcheck;
use quorate_core::{
    Config, Event, FeedId, Instant, MessageId, MessageKind, NewMessage, Node, SubscriberSetId, Target,
    WallTime,
};
use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Poll, Waker};

const NO_LIMIT: usize = usize::MAX;

fn new_node() -> Node {
    let wall = WallTime::from_unix_micros(1_700_000_000_000_000);
    Node::new(Config::default().insecure(), [7; 32], Instant::ZERO, wall).unwrap()
}

/// Returns the ids of a subscription and of its feed, which only a node can create.
fn ids() -> (MessageId, FeedId) {
    next_ids(&mut new_node())
}

fn next_ids(node: &mut Node) -> (MessageId, FeedId) {
    let now = Instant::ZERO;
    let subscription = NewMessage::new(MessageKind::Subscription, "topic", "");
    node.send(now, Target::Node(node.id()), subscription).unwrap();
    let to = node.poll_message(now).unwrap().reply_to;
    assert!(node.open_stream(now, to, SubscriberSetId::new(to), Bytes::new()));

    loop {
        if let Event::Mark { id, feed, .. } = node.poll_event().unwrap() {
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

/// An item that a reader has not read yet.
#[derive(PartialEq)]
enum Item {
    Shared(Bytes),
    Private(Bytes),
    /// A private value that has not arrived.
    Mark,
}

/// A reader with a queue of its own.
struct Model {
    key: usize,
    unread: VecDeque<Item>,
    /// The number of the feed's shared values that this reader has read, or that came before it.
    position: usize,
    has_ended: bool,
}

impl Model {
    fn poll(&mut self) -> Poll<Result<Bytes, MessageError>> {
        let value = match self.unread.front() {
            Some(Item::Shared(value)) => {
                self.position += 1;
                value.clone()
            }
            Some(Item::Private(value)) => value.clone(),
            _ if self.has_ended => return Poll::Ready(Err(MessageError::Moved)),
            _ => return Poll::Pending,
        };

        self.unread.pop_front();
        Poll::Ready(Ok(value))
    }

    /// Returns whether only the end is left to read.
    fn is_finished(&self) -> bool {
        self.has_ended && matches!(self.unread.front(), None | Some(Item::Mark))
    }
}

/// Checks what a feed counts for its two stores. `shared` has all shared values that it has ever had.
fn check_accounts(feed: &Feed, readers: &[Model], shared: &[Bytes]) {
    const OVERHEAD: usize = NewMessage::VALUE_OVERHEAD;
    let unfinished = readers.iter().filter(|reader| !reader.is_finished());

    let slowest = unfinished.clone().map(|reader| reader.position).min();
    let kept = &shared[slowest.unwrap_or(shared.len())..];
    let shared_bytes: usize = kept.iter().map(|value| value.len() + OVERHEAD).sum();

    let cost = |item: &Item| match item {
        Item::Shared(_) => 0,
        Item::Mark => OVERHEAD,
        Item::Private(value) => value.len() + 2 * OVERHEAD,
    };
    let private_bytes: usize = unfinished.flat_map(|reader| &reader.unread).map(cost).sum();

    assert_eq!(feed.bytes_in(Store::Shared), shared_bytes);
    assert_eq!(feed.bytes_in(Store::Private), private_bytes);
    assert_eq!(feed.bytes(), shared_bytes + private_bytes);
}

quickcheck! {
    fn cursors_behave_like_a_queue_for_each_reader(steps: Vec<(u8, u8)>) -> bool {
        let (id, feed_id) = ids();
        let mut feed = Feed::new(feed_id);
        let mut effects = Effects::default();
        let mut readers: Vec<Model> = Vec::new();
        let mut shared = Vec::new();

        for (number, (action, choice)) in steps.into_iter().enumerate() {
            let value = Bytes::from(number.to_string());
            if readers.is_empty() || action % 16 == 0 {
                let key = feed.add_reader(id);
                readers.push(Model { key, unread: VecDeque::new(), position: shared.len(), has_ended: false });
            }

            let index = usize::from(choice) % readers.len();
            let reader = &mut readers[index];
            match action % 16 {
                1..=4 => {
                    feed.push_shared(value.clone(), NO_LIMIT, &mut effects);
                    for reader in readers.iter_mut().filter(|reader| !reader.has_ended) {
                        reader.unread.push_back(Item::Shared(value.clone()));
                    }
                    shared.push(value);
                }
                5..=6 if !reader.has_ended => {
                    feed.push_mark(reader.key, NO_LIMIT, &mut effects);
                    reader.unread.push_back(Item::Mark);
                }
                7..=8 if !reader.has_ended => {
                    if let Some(missing) = reader.unread.iter_mut().find(|item| **item == Item::Mark) {
                        feed.push_private(reader.key, value.clone(), NO_LIMIT, &mut effects);
                        *missing = Item::Private(value);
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

            check_accounts(&feed, &readers, &shared);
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

#[test]
fn readers_of_many_small_feeds_add_up_to_the_limit_of_a_pass() {
    let shared = Shared::new(View::default(), Arc::<TestClock>::default(), |_| {});
    let mut unread = Unread::new(Arc::new(shared), NO_LIMIT);
    let mut node = new_node();

    let mut readers = Vec::new();
    for _ in 0..35 {
        let (id, feed) = next_ids(&mut node);
        let values = unread.open(id, feed);
        assert!(values.poll_next(Waker::noop()).is_pending());
        unread.push_shared(feed, Bytes::new());
        readers.push(values);
    }

    let has_more = [(); 4].map(|()| unread.wake_readers(10));
    assert_eq!(has_more, [true, true, true, false]);
}
