//! The replies and stream values that the driver has not yet passed to the node.
//!
//! Replies go first, in order. After them the subscriber sets take turns, so that one busy set cannot hold up
//! the others. The values and the ends of one set's streams keep their order.

use super::ledger::CallResult;
use bytes::Bytes;
use quorate_core::{NewMessage, NodeId, ReplyTo, SubscriberSetId};
use std::collections::{BTreeMap, VecDeque};

/// In a full outbox, no set may hold more than the limit divided by this number.
const MIN_SHARES: usize = 64;
/// The number of outputs in a set's turn.
const OUTPUTS_PER_TURN: usize = 64;

/// Something that the node has to send.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Output {
    /// A reply, or the end of a stream.
    Answer {
        to: ReplyTo,
        result: CallResult,
    },
    FirstValue {
        to: ReplyTo,
        set: SubscriberSetId,
        value: Bytes,
    },
    PrivateValue {
        to: ReplyTo,
        value: Bytes,
    },
    /// A value for all of a set's subscribers on one replica.
    SharedValue {
        to: NodeId,
        set: SubscriberSetId,
        value: Bytes,
    },
}

/// Shared and private values have separate limits, so that private values cannot end a whole set.
#[derive(Clone, Copy, Debug)]
pub(super) enum ValueKind {
    Shared,
    Private,
}

/// The size of queued values, in bytes. First values and answers need no limit, because each request has only
/// one of each.
#[derive(Debug, Default)]
struct Load {
    shared: usize,
    private: usize,
}

impl Load {
    const fn of(output: &Output) -> Self {
        let mut load = Self {
            shared: 0,
            private: 0,
        };
        match output {
            Output::SharedValue { value, .. } => load.shared = value.len() + NewMessage::VALUE_OVERHEAD,
            Output::PrivateValue { value, .. } => load.private = value.len() + NewMessage::VALUE_OVERHEAD,
            Output::Answer { .. } | Output::FirstValue { .. } => {}
        }
        load
    }

    const fn get(&self, kind: ValueKind) -> usize {
        match kind {
            ValueKind::Shared => self.shared,
            ValueKind::Private => self.private,
        }
    }

    const fn add(&mut self, other: &Self) {
        self.shared += other.shared;
        self.private += other.private;
    }

    const fn remove(&mut self, other: &Self) {
        self.shared -= other.shared;
        self.private -= other.private;
    }
}

/// The queued outputs of one set. An empty backlog is removed.
#[derive(Debug, Default)]
struct Backlog {
    queue: VecDeque<Output>,
    load: Load,
}

#[derive(Debug, Default)]
pub(super) struct Outbox {
    /// There is at most one reply for each message that the node has delivered.
    replies: VecDeque<Output>,
    backlogs: BTreeMap<SubscriberSetId, Backlog>,
    /// The keys of `backlogs`, in the order of their turns.
    turns: VecDeque<SubscriberSetId>,
    load: Load,
}

impl Outbox {
    pub(super) fn is_empty(&self) -> bool {
        self.replies.is_empty() && self.turns.is_empty()
    }

    pub(super) fn push_reply(&mut self, to: ReplyTo, result: CallResult) {
        self.replies.push_back(Output::Answer { to, result });
    }

    /// Returns whether a set may queue another value. Beyond `limit` bytes of this kind in total, only the sets
    /// that stay within a fair share may.
    pub(super) fn has_room(&self, set: SubscriberSetId, kind: ValueKind, limit: usize) -> bool {
        if self.load.get(kind) <= limit {
            return true;
        }

        let share = limit / self.backlogs.len().max(MIN_SHARES);
        self.backlogs
            .get(&set)
            .is_none_or(|backlog| backlog.load.get(kind) <= share)
    }

    /// Queues an output behind the earlier ones of its set.
    pub(super) fn push_for_set(&mut self, set: SubscriberSetId, output: Output) {
        let backlog = self.backlogs.entry(set).or_default();
        if backlog.queue.is_empty() {
            self.turns.push_back(set);
        }

        let load = Load::of(&output);
        self.load.add(&load);
        backlog.load.add(&load);
        backlog.queue.push_back(output);
    }

    /// Moves up to `limit` replies into `batch`.
    pub(super) fn take_replies(&mut self, batch: &mut Vec<Output>, limit: usize) {
        let count = limit.min(self.replies.len());
        batch.extend(self.replies.drain(..count));
    }

    /// Fills `batch` up to a length of `limit` with replies, and then with values and ends of streams.
    pub(super) fn take_all(&mut self, batch: &mut Vec<Output>, limit: usize) {
        self.take_replies(batch, limit.saturating_sub(batch.len()));

        while batch.len() < limit {
            let Some(set) = self.turns.pop_front() else {
                return;
            };
            self.take_turn(set, batch, OUTPUTS_PER_TURN.min(limit - batch.len()));
        }
    }

    /// Moves up to `limit` of a set's oldest outputs into `batch`.
    fn take_turn(&mut self, set: SubscriberSetId, batch: &mut Vec<Output>, limit: usize) {
        let Some(backlog) = self.backlogs.get_mut(&set) else {
            return;
        };

        let count = limit.min(backlog.queue.len());
        for output in backlog.queue.drain(..count) {
            let load = Load::of(&output);
            self.load.remove(&load);
            backlog.load.remove(&load);
            batch.push(output);
        }

        if backlog.queue.is_empty() {
            self.backlogs.remove(&set);
        } else {
            self.turns.push_back(set);
        }
    }
}
