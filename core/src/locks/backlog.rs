//! Shares the room in the leader's log among its clients.
//!
//! Uncommitted entries cannot be compacted, so their number is limited. While the log is full, the calls that need
//! an entry wait here, and the clients take turns as room becomes free. As far as the proof is concerned, the network
//! has delayed or lost these calls.

use super::{LockCall, LockMessage, RunCall, Service};
use crate::base::{Instant, NodeId, Usage};
use crate::raft::Envelope;
use alloc::collections::{BTreeMap, VecDeque};
use core::ops::Bound;

/// Maximum number of changes that wait. It suffices for the windows of seven busy clients, because a dropped call costs
/// far more time than one that waits. Beyond it, each client can still have one call waiting.
const MAX_CHANGES: usize = 16_384;

/// What happens to a call that has arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    /// It has to be handled now.
    Now,
    /// It waits, and its client has to hear that the leader is busy.
    Kept,
    /// The same, but its client has too many waiting, and has to repeat it.
    Dropped,
    /// It was dropped by a leader that must not answer.
    Ignored,
}

/// The waiting calls of one client, oldest first.
#[derive(Debug, Default)]
struct ClientCalls {
    calls: VecDeque<Envelope<LockMessage>>,
    changes: usize,
}

/// The calls that wait for room in the log.
#[derive(Debug, Default)]
pub(crate) struct Backlog {
    clients: BTreeMap<NodeId, ClientCalls>,
    changes: usize,
    /// The client that has had the last turn.
    last_turn: Option<NodeId>,
}

impl Backlog {
    pub(crate) fn admit(
        &mut self,
        now: Instant,
        locks: &Service,
        envelope: &Envelope<LockMessage>,
    ) -> Admission {
        // A call must not overtake its client's earlier ones. A client without any goes first.
        let client = envelope.from.node;
        let must_wait = locks.is_full() || self.clients.contains_key(&client);
        let changes = changes_of(&envelope.message);
        if !must_wait || changes == 0 || locks.raft().group() != Some(envelope.group) {
            return Admission::Now;
        }
        if !locks.has_mandate(now) {
            return Admission::Ignored;
        }

        let share = MAX_CHANGES / (self.clients.len() + 1);
        let waiting = self.clients.entry(client).or_default();
        let has_room = waiting.calls.is_empty() || (waiting.changes < share && self.changes < MAX_CHANGES);
        if !has_room {
            return Admission::Dropped;
        }

        waiting.calls.push_back(envelope.clone());
        waiting.changes += changes;
        self.changes += changes;
        Admission::Kept
    }

    /// Returns whether [`pop`](Self::pop) has a call.
    pub(crate) fn is_due(&self, locks: &Service) -> bool {
        !self.clients.is_empty() && !locks.is_full()
    }

    /// Takes the oldest call of the client whose turn it is, if the log has room.
    pub(crate) fn pop(&mut self, locks: &Service) -> Option<Envelope<LockMessage>> {
        if !self.is_due(locks) {
            return None;
        }

        let after = self.last_turn.map_or(Bound::Unbounded, Bound::Excluded);
        let next = self.clients.range((after, Bound::Unbounded)).next();
        let client = *next.or(self.clients.first_key_value())?.0;
        self.last_turn = Some(client);

        let waiting = self.clients.get_mut(&client)?;
        let envelope = waiting.calls.pop_front()?;
        let changes = changes_of(&envelope.message);
        waiting.changes -= changes;
        self.changes -= changes;
        if waiting.calls.is_empty() {
            self.clients.remove(&client);
        }
        Some(envelope)
    }

    pub(crate) fn usage(&self, usage: &mut Usage) {
        let calls = self.clients.values().map(|waiting| waiting.calls.len()).sum();
        usage.row(
            "calls that wait for room",
            calls,
            MAX_CHANGES + self.clients.len(),
        );
    }
}

/// Returns how many changes a call may ask for. Renewals and keepalives never wait, so that nothing expires.
const fn changes_of(message: &LockMessage) -> usize {
    let LockMessage::Call(call) = message else {
        return 0;
    };
    match call {
        LockCall::Acquires { specs, .. } => specs.len(),
        LockCall::Release { tokens } => tokens.len(),
        LockCall::Acquire { .. }
        | LockCall::Cancel { .. }
        | LockCall::Withdraw { .. }
        | LockCall::Revoke { .. }
        | LockCall::Run(RunCall::Record { .. }) => 1,
        LockCall::Wait { .. }
        | LockCall::Renew { .. }
        | LockCall::Raise { .. }
        | LockCall::List { .. }
        | LockCall::Watch { .. }
        | LockCall::Run(_) => 0,
    }
}
