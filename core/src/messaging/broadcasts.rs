//! The broadcasts that have not departed. They wait for a quorum, or until they can be kept for each receiver.

use crate::base::{Instant, Timers};
use crate::event::{MessageId, NewMessage};
use alloc::collections::{BTreeMap, BTreeSet};
use bytes::Bytes;

#[derive(Debug)]
pub(super) struct Broadcast {
    pub(super) message: NewMessage,
    pub(super) deadline: Instant,
    pub(super) includes_self: bool,
}

#[derive(Debug, Default)]
pub(super) struct Broadcasts {
    waiting: BTreeMap<MessageId, Broadcast>,
    /// The queue of each topic. No set is empty.
    topics: BTreeMap<Bytes, BTreeSet<MessageId>>,
    deadlines: Timers<MessageId>,
}

impl Broadcasts {
    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }

    pub(super) fn push(&mut self, id: MessageId, broadcast: Broadcast) {
        self.topics
            .entry(broadcast.message.topic.clone())
            .or_default()
            .insert(id);
        self.deadlines.set(id, broadcast.deadline);
        self.waiting.insert(id, broadcast);
    }

    /// Removes and returns a broadcast that is the first of its topic, and that `may_depart`.
    pub(super) fn pop(&mut self, may_depart: impl Fn(&Broadcast) -> bool) -> Option<(MessageId, Broadcast)> {
        let mut first = self.topics.values().filter_map(BTreeSet::first);
        let &id = first.find(|id| self.waiting.get(id).is_some_and(&may_depart))?;
        Some((id, self.remove(id)?))
    }

    /// Removes a broadcast whose deadline is not after `now`, and returns its id.
    pub(super) fn pop_expired(&mut self, now: Instant) -> Option<MessageId> {
        self.deadlines.pop_due(now).inspect(|&id| drop(self.remove(id)))
    }

    pub(super) fn remove(&mut self, id: MessageId) -> Option<Broadcast> {
        let broadcast = self.waiting.remove(&id)?;
        self.deadlines.clear(id);
        let queue = self.topics.get_mut(&broadcast.message.topic)?;
        queue.remove(&id);
        if queue.is_empty() {
            self.topics.remove(&broadcast.message.topic);
        }
        Some(broadcast)
    }

    pub(super) const fn timer(&self) -> Option<Instant> {
        self.deadlines.next()
    }
}
