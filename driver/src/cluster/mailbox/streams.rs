//! The requests that have got a value, and wait for more values. A *group* is the streams of one mailbox that get the
//! same values.

use super::ledger::{Output, QueueId};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use bytes::Bytes;
use quorate_core::{DeliveryError, NewMessage, ReplyTo};

/// Identifies a group by the request with which it started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::cluster) struct GroupId(pub(super) ReplyTo);

#[derive(Debug, Default)]
struct Group {
    streams: BTreeSet<ReplyTo>,
    /// The round in which it has last sent a value, and its bytes in that round.
    round: u64,
    bytes: usize,
}

#[derive(Debug, Default)]
pub(super) struct Streams {
    /// Only mailboxes and groups with streams are stored.
    groups: BTreeMap<QueueId, BTreeMap<GroupId, Group>>,
    places: BTreeMap<ReplyTo, (QueueId, GroupId)>,
    /// A *round* ends when the driver takes the values. These are its number and its bytes.
    round: u64,
    bytes: usize,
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
    }

    /// Forgets a stream that the node has ended. Returns its mailbox.
    pub(super) fn remove(&mut self, stream: ReplyTo) -> Option<QueueId> {
        let (queue, id) = self.places.remove(&stream)?;
        let group = self.groups.get_mut(&queue)?.get_mut(&id)?;
        group.streams.remove(&stream);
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

    /// Sends a value to a group. Returns `false` instead if the driver is more than `limit` bytes behind, and the group has
    /// a large part in that.
    pub(super) fn send(
        &mut self,
        outputs: &mut Vec<(ReplyTo, Output)>,
        (queue, id): (QueueId, GroupId),
        value: &Bytes,
        limit: usize,
    ) -> bool {
        let Some(group) = self.groups.get_mut(&queue).and_then(|groups| groups.get_mut(&id)) else {
            return true;
        };
        if core::mem::replace(&mut group.round, self.round) != self.round {
            group.bytes = 0;
        }
        if self.bytes > limit && group.bytes > limit / 64 {
            return false;
        }
        // The streams share the bytes of the value.
        let cost = value.len() + group.streams.len() * NewMessage::VALUE_OVERHEAD;
        group.bytes += cost;
        self.bytes += cost;
        outputs.extend(group.streams.iter().map(|&to| (to, Output::Value(value.clone()))));
        true
    }

    pub(super) const fn begin_round(&mut self) {
        self.round += 1;
        self.bytes = 0;
    }

    /// Ends the streams of one group of a mailbox, or of all its groups.
    pub(super) fn end(
        &mut self,
        outputs: &mut Vec<(ReplyTo, Output)>,
        (queue, only): (QueueId, Option<GroupId>),
        error: &DeliveryError,
    ) {
        debug_assert!(error.may_have_run());
        let groups = match only {
            Some(id) => Vec::from_iter(self.remove_group(queue, id)),
            None => Vec::from_iter(self.groups.remove(&queue).unwrap_or_default().into_values()),
        };
        for to in groups.into_iter().flat_map(|group| group.streams) {
            self.places.remove(&to);
            outputs.push((to, Output::Answer(Err(error.clone()))));
        }
    }
}
