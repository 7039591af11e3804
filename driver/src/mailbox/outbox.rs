//! The replies and stream values that the driver has not yet passed to the node.
//!
//! Replies go first, in order. After them the subscriber sets take turns, so that one busy set cannot hold up
//! the others. The values and the ends of one set's streams keep their order.

use super::ledger::CallResult;
use bytes::Bytes;
use quorate_core::{NewMessage, NodeId, ReplyTo, SubscriberSetId};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};

/// In a full outbox, no set or subscriber may hold more than the limit divided by this number.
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

/// The bytes of queued values, in total and for each recipient.
#[derive(Debug)]
struct Shares<K> {
    /// Contains only the recipients that have values.
    by_recipient: BTreeMap<K, usize>,
    total: usize,
}

impl<K> Default for Shares<K> {
    fn default() -> Self {
        Self {
            by_recipient: BTreeMap::new(),
            total: 0,
        }
    }
}

impl<K: Ord> Shares<K> {
    /// Returns whether a recipient may queue another value. Beyond `limit` bytes in total, only those that stay
    /// within a fair share may.
    fn has_room(&self, recipient: &K, limit: usize) -> bool {
        if self.total <= limit {
            return true;
        }

        let share = limit / self.by_recipient.len().max(MIN_SHARES);
        self.by_recipient
            .get(recipient)
            .is_none_or(|&bytes| bytes <= share)
    }

    fn add(&mut self, recipient: K, value: &Bytes) {
        self.total += cost(value);
        *self.by_recipient.entry(recipient).or_default() += cost(value);
    }

    fn remove(&mut self, recipient: K, value: &Bytes) {
        self.total -= cost(value);
        if let Entry::Occupied(mut bytes) = self.by_recipient.entry(recipient) {
            *bytes.get_mut() -= cost(value);
            if *bytes.get() == 0 {
                bytes.remove();
            }
        }
    }
}

const fn cost(value: &Bytes) -> usize {
    value.len() + NewMessage::VALUE_OVERHEAD
}

#[derive(Debug, Default)]
pub(super) struct Outbox {
    /// There is at most one reply for each message that the node has delivered.
    replies: VecDeque<Output>,
    /// The queued outputs of each set that has any.
    backlogs: BTreeMap<SubscriberSetId, VecDeque<Output>>,
    /// The keys of `backlogs`, in the order of their turns.
    turns: VecDeque<SubscriberSetId>,
    // Shared and private values have separate limits, so that private values cannot end a whole set. First
    // values and answers need none, because each request has only one of each.
    shared_values: Shares<SubscriberSetId>,
    private_values: Shares<ReplyTo>,
}

impl Outbox {
    pub(super) fn is_empty(&self) -> bool {
        self.replies.is_empty() && self.turns.is_empty()
    }

    pub(super) fn push_reply(&mut self, to: ReplyTo, result: CallResult) {
        self.replies.push_back(Output::Answer { to, result });
    }

    pub(super) fn has_room_for_shared(&self, set: SubscriberSetId, limit: usize) -> bool {
        self.shared_values.has_room(&set, limit)
    }

    pub(super) fn has_room_for_private(&self, to: ReplyTo, limit: usize) -> bool {
        self.private_values.has_room(&to, limit)
    }

    /// Queues an output behind the earlier ones of its set.
    pub(super) fn push_for_set(&mut self, set: SubscriberSetId, output: Output) {
        match &output {
            Output::SharedValue { value, .. } => self.shared_values.add(set, value),
            Output::PrivateValue { to, value } => self.private_values.add(*to, value),
            Output::Answer { .. } | Output::FirstValue { .. } => {}
        }

        let backlog = self.backlogs.entry(set).or_default();
        if backlog.is_empty() {
            self.turns.push_back(set);
        }
        backlog.push_back(output);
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

        let count = limit.min(backlog.len());
        for output in backlog.drain(..count) {
            match &output {
                Output::SharedValue { value, .. } => self.shared_values.remove(set, value),
                Output::PrivateValue { to, value } => self.private_values.remove(*to, value),
                Output::Answer { .. } | Output::FirstValue { .. } => {}
            }
            batch.push(output);
        }

        if backlog.is_empty() {
            self.backlogs.remove(&set);
        } else {
            self.turns.push_back(set);
        }
    }
}
