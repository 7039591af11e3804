//! Broadcasts that have not departed yet. They wait for a quorum, and for room in every receiver's queue.

use crate::base::{Instant, NodeId, Timers};
use crate::event::{MessageId, NewMessage};
use alloc::collections::{BTreeMap, BTreeSet};
use bytes::Bytes;

#[derive(Debug)]
pub(super) struct Broadcast {
    pub(super) message: NewMessage,
    pub(super) deadline: Instant,
    pub(super) includes_self: bool,
}

impl Broadcast {
    pub(super) fn receivers(&self, members: &[NodeId], own_id: NodeId) -> impl Iterator<Item = NodeId> {
        let this_node = if self.includes_self { Some(own_id) } else { None };
        members.iter().copied().chain(this_node)
    }
}

#[derive(Debug, Default)]
pub(super) struct Broadcasts {
    waiting: BTreeMap<MessageId, Broadcast>,
    /// Each topic's queue. None of the sets is empty.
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
        let id = self.deadlines.pop_due(now)?;
        self.remove(id);
        Some(id)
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
