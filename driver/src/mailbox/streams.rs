//! The streams that this node feeds: requests that have received a value and are waiting for more.
//!
//! A *subscriber set* consists of the streams of one mailbox that get the same values.

use super::ledger::QueueId;
use super::outbox::{Outbox, Output};
use bytes::Bytes;
use quorate_core::{DeliveryError, ReplyTo};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Identifies a subscriber set by the request that started it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SubscriberSetId(pub(super) ReplyTo);

#[derive(Debug, Default)]
struct SubscriberSet {
    streams: BTreeSet<ReplyTo>,
    /// A copy of `streams` that queued outputs share. It is made on demand, and dropped at each change.
    snapshot: Option<Arc<[ReplyTo]>>,
}

impl SubscriberSet {
    fn recipients(&mut self) -> Arc<[ReplyTo]> {
        let snapshot = self
            .snapshot
            .get_or_insert_with(|| self.streams.iter().copied().collect());
        Arc::clone(snapshot)
    }
}

/// The mailbox and the set that a stream belongs to.
#[derive(Clone, Copy, Debug)]
struct Source {
    queue: QueueId,
    set: SubscriberSetId,
}

#[derive(Debug, Default)]
pub(super) struct Streams {
    /// Contains only the mailboxes and sets that have streams.
    sets: BTreeMap<QueueId, BTreeMap<SubscriberSetId, SubscriberSet>>,
    sources: BTreeMap<ReplyTo, Source>,
}

impl Streams {
    pub(super) fn len(&self) -> usize {
        self.sources.len()
    }

    pub(super) fn has_any(&self, queue: QueueId) -> bool {
        self.sets.contains_key(&queue)
    }

    pub(super) fn count(&self, queue: QueueId, id: SubscriberSetId) -> usize {
        let set = self.sets.get(&queue).and_then(|sets| sets.get(&id));
        set.map_or(0, |set| set.streams.len())
    }

    pub(super) fn add(&mut self, queue: QueueId, id: SubscriberSetId, stream: ReplyTo) {
        self.sources.insert(stream, Source { queue, set: id });

        let set = self.sets.entry(queue).or_default().entry(id).or_default();
        set.streams.insert(stream);
        set.snapshot = None;
    }

    /// Forgets a stream that the node has ended. Returns its mailbox.
    pub(super) fn remove(&mut self, stream: ReplyTo) -> Option<QueueId> {
        let source = self.sources.remove(&stream)?;

        let set = self.sets.get_mut(&source.queue)?.get_mut(&source.set)?;
        set.streams.remove(&stream);
        set.snapshot = None;

        if set.streams.is_empty() {
            self.remove_set(source.queue, source.set);
        }
        Some(source.queue)
    }

    fn remove_set(&mut self, queue: QueueId, id: SubscriberSetId) -> Option<SubscriberSet> {
        let sets = self.sets.get_mut(&queue)?;
        let set = sets.remove(&id);
        if sets.is_empty() {
            self.sets.remove(&queue);
        }
        set
    }

    /// Queues a value for the current streams of a set.
    pub(super) fn send(&mut self, outbox: &mut Outbox, queue: QueueId, id: SubscriberSetId, value: Bytes) {
        if let Some(set) = self.sets.get_mut(&queue).and_then(|sets| sets.get_mut(&id)) {
            outbox.push_fan_out(id, set.recipients(), Output::Value(value));
        }
    }

    /// Ends the streams of a set, after the values that are queued for them.
    pub(super) fn end(
        &mut self,
        outbox: &mut Outbox,
        queue: QueueId,
        id: SubscriberSetId,
        error: DeliveryError,
    ) {
        debug_assert!(error.may_have_run());
        let Some(mut set) = self.remove_set(queue, id) else {
            return;
        };

        for stream in &set.streams {
            self.sources.remove(stream);
        }
        outbox.push_fan_out(id, set.recipients(), Output::Answer(Err(error)));
    }

    /// Ends all streams of a mailbox.
    pub(super) fn end_all(&mut self, outbox: &mut Outbox, queue: QueueId, error: &DeliveryError) {
        while let Some(&id) = self.sets.get(&queue).and_then(|sets| sets.keys().next()) {
            self.end(outbox, queue, id, error.clone());
        }
    }
}
