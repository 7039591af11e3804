//! Buffers the values that this node receives for its subscriptions, until the application reads them.
//!
//! Subscriptions to the same subscriber set share a [`Feed`]. The driver only appends a shared value to that,
//! and wakes the feed's readers later, a limited number in each pass.

mod feed;
#[cfg(test)]
mod tests;

use crate::delivery::slot::OpKey;
use crate::error::MessageError;
use crate::shared::Shared;
use crate::sync::{Mutex, lock};
use bytes::Bytes;
use feed::{Effects, Feed, Removed, Store};
use quorate_core::{FeedId, MessageId};
use slab::Slab;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::mem;
use std::sync::Arc;
use std::task::{Poll, Waker};

/// The limit for all feeds combined, as a multiple of the limit for one stream.
const STREAMS: usize = 8;
/// The number of readers in a feed's turn at being woken.
const WAKES_PER_TURN: usize = 256;

/// Locates a subscription's reader. It is valid until the subscription's [`Values`] is dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ReaderKey {
    feed: usize,
    reader: usize,
}

#[derive(Debug, Default)]
struct Buffers {
    /// A slab, because readers look up their feed at every poll.
    feeds: Slab<Feed>,
    feed_keys: BTreeMap<FeedId, usize>,
    reader_keys: BTreeMap<MessageId, ReaderKey>,
    /// The feeds whose readers have to be woken, in the order of their turns.
    to_wake: VecDeque<FeedId>,
    bytes: usize,
}

impl Buffers {
    /// Runs `act` on a feed. Every change to a feed goes through here, so that `bytes` stays up to date.
    fn with_feed<T>(&mut self, key: usize, act: impl FnOnce(&mut Feed) -> T) -> T {
        let feed = &mut self.feeds[key];
        self.bytes -= feed.bytes();
        let result = act(feed);
        self.bytes += feed.bytes();
        result
    }

    /// Runs `act` on a subscription's feed and reader, unless the application has dropped the subscription.
    fn with_reader(&mut self, id: MessageId, act: impl FnOnce(&mut Feed, usize)) {
        if let Some(&key) = self.reader_keys.get(&id) {
            self.with_feed(key.feed, |feed| act(feed, key.reader));
        }
    }

    fn add_reader(&mut self, id: MessageId, feed: FeedId) -> ReaderKey {
        let feed = *self
            .feed_keys
            .entry(feed)
            .or_insert_with(|| self.feeds.insert(Feed::new(feed)));
        let reader = self.feeds[feed].add_reader(id);

        let key = ReaderKey { feed, reader };
        self.reader_keys.insert(id, key);
        key
    }

    /// Removes a reader, and its feed if it was the last.
    fn remove_reader(&mut self, id: MessageId, key: ReaderKey) -> Removed {
        self.reader_keys.remove(&id);
        let removed = self.with_feed(key.feed, |feed| feed.remove_reader(key.reader));

        if !self.feeds[key.feed].has_readers() {
            let feed = self.feeds.remove(key.feed);
            self.feed_keys.remove(&feed.id());
        }
        if self.feeds.is_empty() {
            self.feeds = Slab::new();
        }
        removed
    }

    fn push_shared(&mut self, id: FeedId, value: Bytes, limit: usize, effects: &mut Effects) {
        let Some(&key) = self.feed_keys.get(&id) else {
            return;
        };

        let is_listed = self.feeds[key].needs_waking();
        self.with_feed(key, |feed| feed.push_shared(value, limit, effects));
        if !is_listed && self.feeds[key].needs_waking() {
            self.to_wake.push_back(id);
        }
    }

    /// Gives the next feed its turn at being woken. Returns the amount of work done, or `None` if there is none.
    fn take_wakers(&mut self, wakers: &mut Vec<Waker>) -> Option<usize> {
        let id = self.to_wake.pop_front()?;
        let Some(&key) = self.feed_keys.get(&id) else {
            return Some(1);
        };

        let feed = &mut self.feeds[key];
        let visited = feed.take_wakers(WAKES_PER_TURN, wakers);
        if feed.needs_waking() {
            self.to_wake.push_back(id);
        }
        Some(visited.max(1))
    }

    /// Evicts readers until at most `limit` bytes remain: always the slowest one of the largest store.
    ///
    /// Ranking all readers by what they would free would not do. A stalled crowd shares its backlog, so each of
    /// its members would weigh less than a prompt reader that is one value behind.
    fn evict_slowest(&mut self, limit: usize, effects: &mut Effects) {
        let mut largest = BinaryHeap::new();
        for (key, feed) in &self.feeds {
            for store in [Store::Shared, Store::Private] {
                largest.push((feed.bytes_in(store), key, store));
            }
        }

        let mut victims = BTreeMap::new();
        while self.bytes > limit {
            let Some((listed_bytes, key, store)) = largest.pop() else {
                return;
            };

            // Evictions for the feed's other store may have shrunk this one.
            let feed = &self.feeds[key];
            if feed.bytes_in(store) == listed_bytes {
                let readers = victims
                    .entry((key, store))
                    .or_insert_with(|| feed.readers_by_backlog(store));
                let Some(reader) = readers.pop() else {
                    continue;
                };
                self.with_feed(key, |feed| feed.evict(reader, effects));
            }
            largest.push((self.feeds[key].bytes_in(store), key, store));
        }
    }
}

/// The driver's end of all subscription buffers. Dropping it ends them with [`MessageError::Closed`].
#[derive(Debug)]
pub(crate) struct Unread {
    shared: Arc<Shared>,
    buffers: Arc<Mutex<Buffers>>,
    /// The limit for the unread shared values of one stream, and for its unread private values.
    stream_bytes: usize,
    effects: Effects,
    /// Whether `to_wake` may have entries. This saves idle passes from taking the mutex.
    needs_waking: bool,
}

impl Unread {
    pub(crate) fn new(shared: Arc<Shared>, stream_bytes: usize) -> Self {
        Self {
            shared,
            buffers: Arc::default(),
            stream_bytes,
            effects: Effects::default(),
            needs_waking: false,
        }
    }

    /// Starts a subscription at the current end of its feed, and returns its reading end.
    pub(crate) fn open(&self, id: MessageId, feed: FeedId) -> Values {
        let key = lock(&self.buffers).add_reader(id, feed);
        Values {
            shared: Arc::clone(&self.shared),
            buffers: Arc::clone(&self.buffers),
            id,
            key,
        }
    }

    pub(crate) fn push_shared(&mut self, feed: FeedId, value: Bytes) {
        let limit = self.stream_bytes;
        self.change(|buffers, effects| buffers.push_shared(feed, value, limit, effects));
        self.needs_waking = true;
    }

    pub(crate) fn push_mark(&mut self, id: MessageId) {
        let limit = self.stream_bytes;
        self.change(|buffers, effects| {
            buffers.with_reader(id, |feed, reader| feed.push_mark(reader, limit, effects));
        });
    }

    pub(crate) fn push_private(&mut self, id: MessageId, value: Bytes) {
        let limit = self.stream_bytes;
        self.change(|buffers, effects| {
            buffers.with_reader(id, |feed, reader| {
                feed.push_private(reader, value, limit, effects)
            });
        });
    }

    /// Ends a stream with `error` after its buffered values, unless it has already ended.
    pub(crate) fn end(&mut self, id: MessageId, error: MessageError) {
        self.change(|buffers, effects| {
            buffers.with_reader(id, |feed, reader| feed.end(reader, error, effects));
        });
    }

    /// Runs `act` under the mutex, enforces the limit for all feeds, and then wakes the affected readers.
    fn change(&mut self, act: impl FnOnce(&mut Buffers, &mut Effects)) {
        let mut buffers = lock(&self.buffers);
        act(&mut buffers, &mut self.effects);

        let limit = self.stream_bytes.saturating_mul(STREAMS);
        if buffers.bytes > limit {
            // Free a whole stream's worth at once, so that the search for the slowest readers is rare.
            buffers.evict_slowest(limit - self.stream_bytes, &mut self.effects);
        }

        // Release the mutex before waking the readers, which need it.
        drop(buffers);
        self.effects.wakers.drain(..).for_each(Waker::wake);
    }

    /// Returns the streams that have ended for lack of room since the last call. The node has to cancel them.
    pub(crate) fn take_too_slow(&mut self) -> Vec<MessageId> {
        mem::take(&mut self.effects.too_slow)
    }

    /// Wakes about `limit` readers for new shared values. Returns whether there may be more.
    pub(crate) fn wake_readers(&mut self, limit: usize) -> bool {
        let mut done = 0;
        while self.needs_waking && done < limit {
            // Take the mutex for one turn at a time, so that the readers can start meanwhile.
            let work = lock(&self.buffers).take_wakers(&mut self.effects.wakers);
            self.effects.wakers.drain(..).for_each(super::wakeups::wake);

            match work {
                Some(work) => done += work,
                None => self.needs_waking = false,
            }
        }
        self.needs_waking
    }

    #[cfg(any(test, feature = "simulation"))]
    pub(crate) fn len(&self) -> usize {
        lock(&self.buffers).reader_keys.len()
    }
}

impl Drop for Unread {
    fn drop(&mut self) {
        let ids: Vec<_> = lock(&self.buffers).reader_keys.keys().copied().collect();
        for id in ids {
            self.end(id, MessageError::Closed);
        }
    }
}

/// The values of one subscription after its first value. Dropping it cancels the subscription.
#[derive(Debug)]
pub(crate) struct Values {
    shared: Arc<Shared>,
    buffers: Arc<Mutex<Buffers>>,
    id: MessageId,
    key: ReaderKey,
}

impl Values {
    /// Returns the next value, or the end of the stream.
    pub(crate) fn poll_next(&self, waker: &Waker) -> Poll<Result<Bytes, MessageError>> {
        let ReaderKey { feed, reader } = self.key;
        let mut buffers = lock(&self.buffers);
        if let Some(next) = buffers.with_feed(feed, |feed| feed.next(reader)) {
            return Poll::Ready(next);
        }

        let stale = buffers.feeds[feed].park(reader, waker);
        drop(buffers);
        drop(stale);
        Poll::Pending
    }
}

impl Drop for Values {
    fn drop(&mut self) {
        let removed = lock(&self.buffers).remove_reader(self.id, self.key);
        if removed.was_open {
            self.shared.cancel(OpKey::Message(self.id));
        }
    }
}
