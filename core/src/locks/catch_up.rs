//! Calls that wait until the leader has applied its own log.
//!
//! A follower of two or three seats commits an entry before its leader does, and its client acts on that entry at once.
//! So a call can refer to a grant or a release that the table of the leader does not show yet.

use crate::base::{Instant, RaftId, Usage};
use crate::locks::{LockCall, LockMessage, RunCall, Service, Token};
use crate::raft::{Envelope, Index};
use alloc::borrow::Cow;
use alloc::collections::VecDeque;
use alloc::vec::Vec;

/// Maximum number of waiting calls. A further call is dropped, and its client repeats it.
const MAX_CALLS: usize = 1024;

/// The waiting calls of a leader, each with the end of the log at its arrival. For the proof, the network has delayed
/// these calls.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct CatchUp(VecDeque<(Index, Envelope<LockMessage>)>);

impl CatchUp {
    /// **SAFETY (catch up)** Keeps a call whose answer can depend on an entry that this leader has not applied. Returns the
    /// message, or that part of it, which can be handled now.
    pub fn admit<'a>(
        &mut self,
        now: Instant,
        locks: &Service,
        envelope: &'a Envelope<LockMessage>,
    ) -> Option<Cow<'a, Envelope<LockMessage>>> {
        match self.hold_back(now, locks, envelope) {
            true => known_part(locks, envelope).map(Cow::Owned),
            false => Some(Cow::Borrowed(envelope)),
        }
    }

    fn hold_back(&mut self, now: Instant, locks: &Service, envelope: &Envelope<LockMessage>) -> bool {
        let raft = locks.raft();
        let LockMessage::Call(call) = &envelope.message else {
            return false;
        };
        let last = raft.last().index;
        if raft.leadership().is_none() || raft.group() != Some(envelope.group) || raft.applied() == last {
            return false;
        }
        // A follower learns of a new leader, and sends its calls, before that leader answers any.
        let must_wait = locks.leases().is_none()
            || may_be_ahead(call, Token(locks.table().last_token()))
            // A confirmed release may have made room.
            || locks.refuses(now, envelope.from, call)
            || self.would_overtake_release(envelope.from, call);
        if must_wait && self.0.len() < MAX_CALLS {
            self.0.push_back((last, envelope.clone()));
        }
        must_wait
    }

    /// Returns whether a call is an acquire whose client has a waiting release, which could be for the same lock.
    fn would_overtake_release(&self, from: RaftId, call: &LockCall) -> bool {
        let is_release = |(_, kept): &(Index, Envelope<LockMessage>)| {
            kept.from == from && matches!(kept.message, LockMessage::Call(LockCall::Release { .. }))
        };
        matches!(call, LockCall::Acquire { .. }) && self.0.iter().any(is_release)
    }

    /// Returns the calls that have waited long enough. Drops all calls if this replica no longer leads.
    pub fn take_due(&mut self, locks: &Service) -> Vec<Envelope<LockMessage>> {
        let raft = locks.raft();
        if raft.leadership().is_none() {
            self.0.clear();
        }
        let due = self.0.partition_point(|&(last, _)| last <= raft.applied());
        self.0.drain(..due).map(|(_, envelope)| envelope).collect()
    }

    pub(crate) fn usage(&self, usage: &mut Usage) {
        usage.row("calls that wait for the log", self.0.len(), MAX_CALLS);
    }
}

/// Returns the part of a waiting renewal whose tokens the table knows. Those leases must not depend on a new entry.
fn known_part(locks: &Service, envelope: &Envelope<LockMessage>) -> Option<Envelope<LockMessage>> {
    let mut part = envelope.clone();
    let LockMessage::Call(LockCall::Renew { tokens, .. }) = &mut part.message else {
        return None;
    };
    tokens.retain(|token| token.0 <= locks.table().last_token());
    if tokens.is_empty() { None } else { Some(part) }
}

/// Returns whether the sender of a call may know more than a table whose last token is `last`.
fn may_be_ahead(call: &LockCall, last: Token) -> bool {
    match call {
        LockCall::List { .. } => true,
        LockCall::Renew { tokens, .. } | LockCall::Release { tokens } => {
            tokens.iter().any(|&token| token > last)
        }
        LockCall::Raise { token, .. }
        | LockCall::Revoke { token, .. }
        | LockCall::Run(RunCall::Read { token, .. }) => *token > last,
        // An acquire and a cancel take their place in the log, and a watch reports each later change.
        LockCall::Acquire { .. }
        | LockCall::Wait { .. }
        | LockCall::Cancel { .. }
        | LockCall::Watch { .. }
        | LockCall::Run(_) => false,
    }
}
