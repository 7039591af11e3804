//! The requests that have got a value, and wait for more values. A *group* is the streams of one mailbox that get the
//! same values.

use super::ledger::QueueId;
use super::outbox::{Outbox, Output};
use bytes::Bytes;
use quorate_core::{DeliveryError, ReplyTo};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Identifies a group by the request with which it started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct GroupId(pub(super) ReplyTo);

#[derive(Debug, Default)]
struct Group {
    streams: BTreeSet<ReplyTo>,
    /// A copy of `streams` that queued outputs share. It is made on demand, and dropped at each change.
    snapshot: Option<Arc<[ReplyTo]>>,
}

impl Group {
    fn recipients(&mut self) -> Arc<[ReplyTo]> {
        let snapshot = self
            .snapshot
            .get_or_insert_with(|| self.streams.iter().copied().collect());
        Arc::clone(snapshot)
    }
}

#[derive(Debug, Default)]
pub(super) struct Streams {
    /// Only mailboxes and groups with streams are stored.
    groups: BTreeMap<QueueId, BTreeMap<GroupId, Group>>,
    places: BTreeMap<ReplyTo, (QueueId, GroupId)>,
}

impl Streams {
    pub(super) fn len(&self) -> usize {
        self.places.len()
    }

    pub(super) fn has_any(&self, queue: QueueId) -> bool {
        self.groups.contains_key(&queue)
    }

    pub(super) fn count(&self, queue: QueueId, group: GroupId) -> usize {
        let group = self.groups.get(&queue).and_then(|groups| groups.get(&group));
        group.map_or(0, |group| group.streams.len())
    }

    pub(super) fn add(&mut self, queue: QueueId, group: GroupId, stream: ReplyTo) {
        self.places.insert(stream, (queue, group));
        let group = self.groups.entry(queue).or_default().entry(group).or_default();
        group.streams.insert(stream);
        group.snapshot = None;
    }

    /// Forgets a stream that the node has ended. Returns its mailbox.
    pub(super) fn remove(&mut self, stream: ReplyTo) -> Option<QueueId> {
        let (queue, id) = self.places.remove(&stream)?;
        let group = self.groups.get_mut(&queue)?.get_mut(&id)?;
        group.streams.remove(&stream);
        group.snapshot = None;

        if group.streams.is_empty() {
            self.remove_group(queue, id);
        }
        Some(queue)
    }

    fn remove_group(&mut self, queue: QueueId, id: GroupId) -> Option<Group> {
        let groups = self.groups.get_mut(&queue)?;
        let group = groups.remove(&id);
        if groups.is_empty() {
            self.groups.remove(&queue);
        }
        group
    }

    /// Queues a value for the current streams of a group.
    pub(super) fn send(&mut self, outbox: &mut Outbox, queue: QueueId, id: GroupId, value: Bytes) {
        if let Some(group) = self.groups.get_mut(&queue).and_then(|groups| groups.get_mut(&id)) {
            outbox.push_fan_out(id, group.recipients(), Output::Value(value));
        }
    }

    /// Ends the streams of a group, after the values that are queued for them.
    pub(super) fn end(&mut self, outbox: &mut Outbox, queue: QueueId, id: GroupId, error: DeliveryError) {
        debug_assert!(error.may_have_run());
        let Some(mut group) = self.remove_group(queue, id) else {
            return;
        };

        for stream in &group.streams {
            self.places.remove(stream);
        }
        outbox.push_fan_out(id, group.recipients(), Output::Answer(Err(error)));
    }

    /// Ends all streams of a mailbox.
    pub(super) fn end_all(&mut self, outbox: &mut Outbox, queue: QueueId, error: &DeliveryError) {
        while let Some(&id) = self.groups.get(&queue).and_then(|groups| groups.keys().next()) {
            self.end(outbox, queue, id, error.clone());
        }
    }
}
