//! Broadcasts that have not departed yet. They wait until the node is ready and has a quorum, and for room in
//! the queue of every receiver that is not [skipped](super::audiences).

use crate::base::{Duration, Instant, NodeId, Timers, earliest};
use crate::event::{MessageId, NewMessage};
use alloc::collections::{BTreeMap, BTreeSet};
use bytes::Bytes;

/// A broadcast stops waiting for a slow receiver when one part in this many of its timeout is left. That
/// leaves the other receivers 100 ms by default.
const LAST_CHANCE_DIVISOR: u32 = 50;

#[derive(Debug)]
pub(super) struct Broadcast {
    pub(super) message: NewMessage,
    pub(super) sent_at: Instant,
    pub(super) deadline: Instant,
    pub(super) includes_self: bool,
}

impl Broadcast {
    pub(super) fn receivers(&self, members: &[NodeId], own_id: NodeId) -> impl Iterator<Item = NodeId> {
        let this_node = if self.includes_self { Some(own_id) } else { None };
        members.iter().copied().chain(this_node)
    }

    /// Returns for how long a receiver has to be stalled, and another one prompt, before the first is skipped.
    pub(super) fn patience(&self) -> Duration {
        (self.deadline - self.sent_at) / 2
    }

    /// Returns when the broadcast is about to fail.
    pub(super) fn last_chance(&self) -> Instant {
        self.deadline - (self.deadline - self.sent_at) / LAST_CHANCE_DIVISOR
    }
}

#[derive(Debug, Default)]
pub(super) struct Broadcasts {
    waiting: BTreeMap<MessageId, Broadcast>,
    /// Each topic's queue. None of the sets is empty.
    topics: BTreeMap<Bytes, BTreeSet<MessageId>>,
    deadlines: Timers<MessageId>,
    /// When a broadcast may be able to depart even if no receiver makes room.
    retry_at: Option<Instant>,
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

    /// Returns the first broadcast of each topic.
    pub(super) fn heads(&self) -> impl Iterator<Item = (MessageId, &Broadcast)> {
        let ids = self.topics.values().filter_map(BTreeSet::first);
        ids.filter_map(|&id| Some((id, self.waiting.get(&id)?)))
    }

    /// Sets when to try the waiting broadcasts again.
    pub(super) const fn set_retry(&mut self, at: Option<Instant>) {
        self.retry_at = at;
    }

    /// Removes and returns a broadcast whose deadline is not after `now`.
    pub(super) fn pop_expired(&mut self, now: Instant) -> Option<(MessageId, Broadcast)> {
        // The node tries the broadcasts again after each timeout.
        self.retry_at.take_if(|at| *at <= now);

        let id = self.deadlines.pop_due(now)?;
        Some((id, self.remove(id)?))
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

    pub(super) fn timer(&self) -> Option<Instant> {
        earliest(self.deadlines.next(), self.retry_at)
    }
}
