//! The replies and stream values that the driver has not yet passed to the node.
//!
//! Replies go first, in order. After them the subscriber sets take turns, so that one busy set cannot hold up
//! the others. The values and the end of one set keep their order.

use super::ledger::CallResult;
use super::streams::SubscriberSetId;
use bytes::Bytes;
use quorate_core::{NewMessage, ReplyTo};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

/// In a full outbox, no set may hold more than the limit divided by this number.
const MIN_SHARES: usize = 64;
/// The number of copies in a turn. It is the same for all sets, so a large audience gives no advantage.
const COPIES_PER_TURN: usize = 64;

/// What the node has to send to a caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Output {
    Answer(CallResult),
    Value(Bytes),
}

/// An output and its recipient.
#[derive(Debug)]
pub(crate) struct Addressed {
    pub(crate) to: ReplyTo,
    pub(crate) output: Output,
}

/// One output for all streams of a set. It is copied for a recipient only when the driver takes it.
#[derive(Debug)]
struct FanOut {
    output: Output,
    recipients: Arc<[ReplyTo]>,
    /// The number of recipients whose copies have been taken.
    taken: usize,
}

impl FanOut {
    fn cost(&self) -> usize {
        let payload = match &self.output {
            Output::Value(value) => value.len(),
            Output::Answer(_) => 0,
        };
        payload + self.recipients.len() * NewMessage::VALUE_OVERHEAD
    }
}

/// The queued outputs of one set. An empty backlog is removed.
#[derive(Debug, Default)]
struct Backlog {
    queue: VecDeque<FanOut>,
    bytes: usize,
}

#[derive(Debug, Default)]
pub(super) struct Outbox {
    /// Replies and first values. There is at most one for each message that the node has delivered.
    replies: VecDeque<Addressed>,
    backlogs: BTreeMap<SubscriberSetId, Backlog>,
    /// The keys of `backlogs`, in the order of their turns.
    turns: VecDeque<SubscriberSetId>,
    backlog_bytes: usize,
}

impl Outbox {
    pub(super) fn is_empty(&self) -> bool {
        self.replies.is_empty() && self.turns.is_empty()
    }

    pub(super) fn push_reply(&mut self, to: ReplyTo, output: Output) {
        self.replies.push_back(Addressed { to, output });
    }

    /// Returns whether a set may queue another value. Beyond `limit` bytes in total, only the sets that stay
    /// within a fair share may.
    pub(super) fn has_room(&self, set: SubscriberSetId, limit: usize) -> bool {
        if self.backlog_bytes <= limit {
            return true;
        }

        let share = limit / self.backlogs.len().max(MIN_SHARES);
        self.backlogs
            .get(&set)
            .is_none_or(|backlog| backlog.bytes <= share)
    }

    pub(super) fn push_fan_out(&mut self, set: SubscriberSetId, recipients: Arc<[ReplyTo]>, output: Output) {
        let fan_out = FanOut {
            output,
            recipients,
            taken: 0,
        };

        let backlog = self.backlogs.entry(set).or_default();
        if backlog.queue.is_empty() {
            self.turns.push_back(set);
        }

        self.backlog_bytes += fan_out.cost();
        backlog.bytes += fan_out.cost();
        backlog.queue.push_back(fan_out);
    }

    /// Moves up to `limit` replies into `batch`.
    pub(super) fn take_replies(&mut self, batch: &mut Vec<Addressed>, limit: usize) {
        let count = limit.min(self.replies.len());
        batch.extend(self.replies.drain(..count));
    }

    /// Fills `batch` up to a length of `limit` with replies, and then with values and ends of streams.
    pub(super) fn take_all(&mut self, batch: &mut Vec<Addressed>, limit: usize) {
        // A stream's first value is among the replies, so no other value may overtake them.
        self.take_replies(batch, limit.saturating_sub(batch.len()));

        while batch.len() < limit {
            let Some(set) = self.turns.pop_front() else {
                return;
            };
            self.take_turn(set, batch, limit.min(batch.len() + COPIES_PER_TURN));
        }
    }

    /// Fills `batch` up to a length of `limit` with a set's oldest outputs.
    fn take_turn(&mut self, set: SubscriberSetId, batch: &mut Vec<Addressed>, limit: usize) {
        let Some(backlog) = self.backlogs.get_mut(&set) else {
            return;
        };

        while batch.len() < limit
            && let Some(fan_out) = backlog.queue.front_mut()
        {
            let room = limit - batch.len();
            for &to in fan_out.recipients.iter().skip(fan_out.taken).take(room) {
                let output = fan_out.output.clone();
                batch.push(Addressed { to, output });
                fan_out.taken += 1;
            }

            if fan_out.taken == fan_out.recipients.len() {
                self.backlog_bytes -= fan_out.cost();
                backlog.bytes -= fan_out.cost();
                backlog.queue.pop_front();
            }
        }

        if backlog.queue.is_empty() {
            self.backlogs.remove(&set);
        } else {
            self.turns.push_back(set);
        }
    }
}
