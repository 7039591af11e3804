//! The streams that this node receives from one peer. It checks their numbers, and stores no values.
//!
//! [`streams`](super::streams) describes feeds and marks.

use super::frame::Mark;
use super::numbers::{FeedKey, ValueNumber};
use crate::base::{Instant, Timers};
use crate::event::{FeedId, MessageId};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

/// A feed that at least one subscription reads.
#[derive(Debug)]
struct Feed {
    id: FeedId,
    next_entry: ValueNumber,
    subscriptions: BTreeSet<MessageId>,
}

#[derive(Debug)]
struct Subscription {
    feed: FeedKey,
    next_mark: ValueNumber,
    next_value: ValueNumber,
}

/// The result of checking the number of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Continuity {
    /// The entry is the next one of a stream that belongs to this feed.
    InOrder(FeedId),
    /// An entry is missing or repeated, so the stream can no longer be trusted.
    Broken,
    /// Nobody is reading the stream.
    Unknown,
}

#[derive(Debug, Default)]
pub(super) struct Subscriptions {
    by_id: BTreeMap<MessageId, Subscription>,
    feeds: BTreeMap<FeedKey, Feed>,
    /// The deadlines of the subscriptions that have their first mark, but not yet their first value.
    deadlines: Timers<MessageId>,
}

impl Subscriptions {
    pub(super) fn len(&self) -> usize {
        self.by_id.len()
    }

    pub(super) fn ids(&self) -> Vec<MessageId> {
        self.by_id.keys().copied().collect()
    }

    /// Returns the subscriptions that read a feed.
    pub(super) fn readers(&self, key: FeedKey) -> Vec<MessageId> {
        let feed = self.feeds.get(&key);
        feed.into_iter()
            .flat_map(|feed| &feed.subscriptions)
            .copied()
            .collect()
    }

    /// Starts a subscription at its first mark. If nobody reads the feed yet, it starts at that mark too.
    pub(super) fn open(&mut self, mark: Mark, deadline: Instant) -> FeedId {
        let subscription = Subscription {
            feed: mark.feed,
            next_mark: mark.next_value(),
            next_value: ValueNumber::FIRST,
        };
        self.by_id.insert(mark.id, subscription);
        self.deadlines.set(mark.id, deadline);

        // The peer's key could collide with that of another peer, so the application gets a local id.
        let feed = self.feeds.entry(mark.feed).or_insert_with(|| Feed {
            id: FeedId(mark.id),
            next_entry: mark.number + 1,
            subscriptions: BTreeSet::new(),
        });
        feed.subscriptions.insert(mark.id);
        feed.id
    }

    /// Removes a subscription, and its feed if no other subscription reads that. Returns whether it was open.
    pub(super) fn remove(&mut self, id: MessageId) -> bool {
        let Some(subscription) = self.by_id.remove(&id) else {
            return false;
        };
        self.deadlines.clear(id);

        if let Some(feed) = self.feeds.get_mut(&subscription.feed) {
            feed.subscriptions.remove(&id);
            if feed.subscriptions.is_empty() {
                self.feeds.remove(&subscription.feed);
            }
        }
        true
    }

    /// Checks the number that a shared value or a mark has in its feed.
    pub(super) fn on_feed_entry(&mut self, key: FeedKey, number: ValueNumber) -> Continuity {
        let Some(feed) = self.feeds.get_mut(&key) else {
            return Continuity::Unknown;
        };
        if number != feed.next_entry {
            return Continuity::Broken;
        }

        feed.next_entry = number + 1;
        Continuity::InOrder(feed.id)
    }

    /// Checks a mark against the earlier marks of its subscription.
    pub(super) fn on_mark(&mut self, mark: Mark) -> Continuity {
        let Some(subscription) = self.by_id.get_mut(&mark.id) else {
            return Continuity::Unknown;
        };
        if mark.feed != subscription.feed || mark.value != subscription.next_mark {
            return Continuity::Broken;
        }

        subscription.next_mark = mark.next_value();
        self.in_order(mark.feed)
    }

    /// Checks that a private value is the next one, and that its mark has arrived.
    pub(super) fn on_private_value(&mut self, id: MessageId, number: ValueNumber) -> Continuity {
        let Some(subscription) = self.by_id.get_mut(&id) else {
            return Continuity::Unknown;
        };
        if number != subscription.next_value || number >= subscription.next_mark {
            return Continuity::Broken;
        }

        subscription.next_value = number + 1;
        let feed = subscription.feed;
        self.deadlines.clear(id);
        self.in_order(feed)
    }

    fn in_order(&self, key: FeedKey) -> Continuity {
        let feed = self.feeds.get(&key);
        feed.map_or(Continuity::Unknown, |feed| Continuity::InOrder(feed.id))
    }

    pub(super) fn timer(&self) -> Option<Instant> {
        self.deadlines.next().filter(|&at| at < Instant::FAR_FUTURE)
    }

    /// Returns a subscription whose first value has missed its deadline.
    pub(super) fn pop_expired(&mut self, now: Instant) -> Option<MessageId> {
        self.deadlines.pop_due(now)
    }
}
