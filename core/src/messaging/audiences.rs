//! Decides when a topic's broadcasts *skip* a receiver that holds up the others.
//!
//! A broadcast waits while a receiver's queue is full. If all receivers are behind, the sender is too fast, and
//! that wait is the right backpressure. So a receiver is only skipped while another one is *prompt*: it serves
//! the topic, and has had no backlog for half of the broadcast's timeout. In addition, either
//!
//! - the receiver has taken nothing for that long, or
//! - the broadcast is about to fail. Here this node does not count as prompt, because it has no network in
//!   between, and would beat any other receiver.
//!
//! A member that has joined since the last broadcast counts as prompt in the first case. Only a broadcast can show
//! whether it serves the topic, and none would depart otherwise.
//!
//! Skipping ends once all earlier broadcasts to the receiver have ended. A slow receiver therefore gets long
//! runs of messages with few gaps, each of which costs it a reload.

use super::broadcasts::Broadcast;
use super::frame::CallResult;
use crate::base::{DeliveryError, Instant, NodeId, earliest};
use alloc::collections::BTreeMap;
use bytes::Bytes;

/// How well one receiver keeps up with a topic's broadcasts.
#[derive(Debug, Default)]
struct Progress {
    /// The number of its broadcasts that have not ended.
    open: usize,
    /// Whether it has taken a broadcast, and has not said since that it does not serve the topic.
    serves: bool,
    /// When it last took a broadcast, or last had none to take.
    active_at: Instant,
    /// When a broadcast to it that had to queue was last open.
    behind_at: Option<Instant>,
    /// The number of broadcasts that it has missed, while it is being skipped.
    skipped: Option<u64>,
}

/// The receivers of one topic's broadcasts.
#[derive(Debug, Default)]
struct Audience {
    receivers: BTreeMap<NodeId, Progress>,
    /// The sum of the receivers' `open`.
    open: usize,
}

/// A broadcast to one receiver, at the moment when it starts or ends.
#[derive(Clone, Copy, Debug)]
pub(super) struct Leg<'a> {
    pub(super) now: Instant,
    pub(super) topic: &'a Bytes,
    pub(super) to: NodeId,
    /// Whether it had to queue for room in its window.
    pub(super) has_queued: bool,
}

/// The audience of each topic that has open broadcasts.
#[derive(Debug, Default)]
pub(super) struct Audiences {
    topics: BTreeMap<Bytes, Audience>,
}

impl Audiences {
    pub(super) fn on_started(&mut self, leg: Leg<'_>) {
        let audience = self.topics.entry(leg.topic.clone()).or_default();
        let progress = audience.receivers.entry(leg.to).or_default();
        if progress.open == 0 {
            progress.active_at = leg.now;
        }
        if leg.has_queued {
            progress.behind_at = Some(leg.now);
        }

        progress.open += 1;
        audience.open += 1;
    }

    /// Records a receiver's outcome. If that ends its skipping, returns how many broadcasts it has missed.
    pub(super) fn on_ended(&mut self, leg: Leg<'_>, result: &CallResult) -> Option<u64> {
        let audience = self.topics.get_mut(leg.topic)?;
        let progress = audience.receivers.get_mut(&leg.to)?;
        match result {
            Ok(_)
            | Err(DeliveryError::Failed(_) | DeliveryError::Panicked(_) | DeliveryError::BadReply(_)) => {
                progress.serves = true;
                progress.active_at = leg.now;
            }
            Err(DeliveryError::NotServed) => progress.serves = false,
            Err(_) => {}
        }
        if leg.has_queued {
            progress.behind_at = Some(leg.now);
        }

        progress.open -= 1;
        let missed = if progress.open == 0 {
            progress.skipped.take()
        } else {
            None
        };

        audience.open -= 1;
        if audience.open == 0 {
            self.topics.remove(leg.topic);
        }
        missed
    }

    /// Forgets a member that has left. All broadcasts to it must have ended.
    pub(super) fn remove(&mut self, id: NodeId) {
        for audience in self.topics.values_mut() {
            audience.receivers.remove(&id);
        }
    }

    fn progress(&self, topic: &Bytes, id: NodeId) -> Option<&Progress> {
        self.topics.get(topic)?.receivers.get(&id)
    }

    /// Returns whether any of a topic's broadcasts to a receiver has not ended.
    pub(super) fn has_open(&self, topic: &Bytes, id: NodeId) -> bool {
        self.progress(topic, id).is_some_and(|progress| progress.open > 0)
    }

    pub(super) fn is_skipped(&self, topic: &Bytes, id: NodeId) -> bool {
        self.progress(topic, id)
            .is_some_and(|progress| progress.skipped.is_some())
    }

    /// Counts a broadcast that a receiver misses. Returns how many it has missed in this gap so far.
    ///
    /// The receiver must have an open broadcast, whose end will end the skipping.
    pub(super) fn skip(&mut self, topic: &Bytes, id: NodeId) -> u64 {
        let audience = self.topics.get_mut(topic);
        let Some(progress) = audience.and_then(|audience| audience.receivers.get_mut(&id)) else {
            return 0;
        };
        debug_assert!(progress.open > 0);

        let missed = progress.skipped.get_or_insert(0);
        *missed += 1;
        *missed
    }

    /// Returns from when a broadcast may skip a receiver whose queue is full, unless something changes until
    /// then. `None` if it may not.
    pub(super) fn skip_at(
        &self,
        broadcast: &Broadcast,
        full: NodeId,
        members: &[NodeId],
        own_id: NodeId,
        has_backlog: impl Fn(NodeId) -> bool,
    ) -> Option<Instant> {
        let audience = self.topics.get(&broadcast.message.topic)?;
        let laggard = audience.receivers.get(&full)?;
        let stalled_at = laggard.active_at + broadcast.patience();

        let has_newcomer = members.iter().any(|id| !audience.receivers.contains_key(id));
        let mut skip_at = has_newcomer.then_some(stalled_at);

        for (&id, other) in &audience.receivers {
            if id == full || !other.serves || other.skipped.is_some() || has_backlog(id) {
                continue;
            }

            let prompt_at = other
                .behind_at
                .map_or(Instant::ZERO, |at| at + broadcast.patience());
            let given_up_at = if id == own_id {
                stalled_at
            } else {
                stalled_at.min(broadcast.last_chance())
            };
            skip_at = earliest(skip_at, Some(prompt_at.max(given_up_at)));
        }
        skip_at
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.topics.len()
    }
}
