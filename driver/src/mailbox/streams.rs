//! The streams that this node sends: requests that have received a value and are waiting for more.
//!
//! A *subscriber set* consists of the streams of one mailbox that get the same shared values.

use super::departures::Departures;
use super::ledger::QueueId;
use quorate_core::{NodeId, ReplyTo, SubscriberSetId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::task::Waker;

/// A subscription that joins a set.
#[derive(Debug)]
pub(super) struct NewStream {
    pub(super) to: ReplyTo,
    pub(super) set: SubscriberSetId,
    /// Where the set reports its ended streams, if it tracks presence.
    pub(super) departures: Option<Arc<Departures>>,
}

#[derive(Debug, Default)]
struct SubscriberSet {
    /// Contains only the replicas that have streams.
    by_replica: BTreeMap<NodeId, BTreeSet<ReplyTo>>,
    departures: Option<Arc<Departures>>,
}

/// The mailbox and the set that a stream belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Source {
    pub(super) queue: QueueId,
    pub(super) set: SubscriberSetId,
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

    pub(super) fn source(&self, stream: ReplyTo) -> Option<Source> {
        self.sources.get(&stream).copied()
    }

    /// Returns one of a mailbox's sets, if it has any.
    pub(super) fn any_set(&self, queue: QueueId) -> Option<SubscriberSetId> {
        self.sets.get(&queue)?.keys().next().copied()
    }

    fn by_replica(&self, source: Source) -> impl Iterator<Item = (&NodeId, &BTreeSet<ReplyTo>)> {
        let set = self
            .sets
            .get(&source.queue)
            .and_then(|sets| sets.get(&source.set));
        set.into_iter().flat_map(|set| &set.by_replica)
    }

    pub(super) fn count(&self, source: Source) -> usize {
        self.by_replica(source).map(|(_, streams)| streams.len()).sum()
    }

    /// Returns the replicas on which a set has subscribers.
    pub(super) fn replicas(&self, source: Source) -> impl Iterator<Item = NodeId> {
        self.by_replica(source).map(|(&replica, _)| replica)
    }

    pub(super) fn members(&self, source: Source) -> Vec<ReplyTo> {
        self.by_replica(source)
            .flat_map(|(_, streams)| streams)
            .copied()
            .collect()
    }

    pub(super) fn add(&mut self, queue: QueueId, stream: NewStream) {
        let NewStream { to, set, departures } = stream;
        self.sources.insert(to, Source { queue, set });

        let set = self.sets.entry(queue).or_default().entry(set).or_default();
        set.by_replica.entry(to.sender()).or_default().insert(to);
        set.departures = departures;
    }

    /// Forgets a stream, and reports its departure. Returns where it belonged.
    ///
    /// Every stream ends here, so a set with presence hears of each exactly once.
    pub(super) fn remove(&mut self, stream: ReplyTo, wakers: &mut Vec<Waker>) -> Option<Source> {
        let source = self.sources.remove(&stream)?;
        let sets = self.sets.get_mut(&source.queue)?;
        let set = sets.get_mut(&source.set)?;

        if let Some(departures) = &set.departures {
            wakers.extend(departures.push(stream));
        }

        let streams = set.by_replica.get_mut(&stream.sender())?;
        streams.remove(&stream);
        if streams.is_empty() {
            set.by_replica.remove(&stream.sender());
        }
        if set.by_replica.is_empty() {
            sets.remove(&source.set);
        }
        if sets.is_empty() {
            self.sets.remove(&source.queue);
        }
        Some(source)
    }
}
