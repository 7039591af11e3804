//! Decides which feed or stream passes its next entry to the lane.

use crate::event::MessageId;
use crate::messaging::numbers::FeedKey;
use alloc::collections::BTreeSet;
use core::ops::Bound;

/// A set whose members take turns.
#[derive(Debug)]
pub(super) struct RoundRobin<K> {
    waiting: BTreeSet<K>,
    last: Option<K>,
}

impl<K> Default for RoundRobin<K> {
    fn default() -> Self {
        Self {
            waiting: BTreeSet::new(),
            last: None,
        }
    }
}

impl<K: Copy + Ord> RoundRobin<K> {
    pub(super) fn insert(&mut self, key: K) {
        self.waiting.insert(key);
    }

    pub(super) fn remove(&mut self, key: K) {
        self.waiting.remove(&key);
    }

    fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    fn advance(&mut self) -> Option<K> {
        let after = self.last.map_or(Bound::Unbounded, Bound::Excluded);
        let later = self.waiting.range((after, Bound::Unbounded)).next();
        self.last = later.or_else(|| self.waiting.first()).copied();
        self.last
    }
}

/// Whose turn it is.
#[derive(Clone, Copy, Debug)]
pub(super) enum Turn {
    Feed(FeedKey),
    Stream(MessageId),
}

/// The feeds and streams that have an entry for the lane.
///
/// While both kinds are waiting, each gets half of the bytes, so a storm of snapshots cannot starve the feeds
/// (deficit round robin; Shreedhar and Varghese, 1996).
#[derive(Debug, Default)]
pub(super) struct Turns {
    pub(super) feeds: RoundRobin<FeedKey>,
    pub(super) streams: RoundRobin<MessageId>,
    /// The bytes that streams have sent beyond those of feeds. One entry bounds it in either direction.
    lead_of_streams: isize,
}

impl Turns {
    pub(super) fn next(&mut self) -> Option<Turn> {
        let is_turn_of_feeds = self.lead_of_streams >= 0 || self.streams.is_empty();
        if is_turn_of_feeds && !self.feeds.is_empty() {
            self.feeds.advance().map(Turn::Feed)
        } else {
            self.streams.advance().map(Turn::Stream)
        }
    }

    /// Records the size of the entry that was sent in a turn.
    ///
    /// While only feeds or only streams are sending, they can make up a deficit, but build no lead. Otherwise
    /// they would have to pause for a long time when the others start sending again.
    pub(super) fn charge(&mut self, turn: Turn, bytes: usize) {
        let lead = &mut self.lead_of_streams;
        match turn {
            Turn::Feed(_) => {
                *lead = lead.saturating_sub_unsigned(bytes);
                if self.streams.is_empty() {
                    *lead = (*lead).max(0);
                }
            }
            Turn::Stream(_) => {
                *lead = lead.saturating_add_unsigned(bytes);
                if self.feeds.is_empty() {
                    *lead = (*lead).min(0);
                }
            }
        }
    }
}
