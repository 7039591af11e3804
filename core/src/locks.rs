//! Distributed locks: the replicated table, the leader's leases, and the client of each node.
//!
//! The [`Service`] owns a Raft replica and answers the calls of each node's [`Client`].
//!
//! The [`Table`] has the holders and waiters of each key, but no clock. The leader's [`Leases`] have the deadlines. A
//! client counts a lease from when it *sent* its call, the leader from when it *received* the call, and both allow
//! for clocks that drift. So the client always stops using a lock before the leader grants it again (Gray and
//! Cheriton, "Leases", 1989). `docs/design/safety.md` has the proof.

mod ages;
mod call;
mod catch_up;
mod change;
mod client;
mod codec;
mod departed;
mod error;
mod holders;
mod key;
mod lease;
mod limits;
mod list;
mod mandate;
mod numbers;
mod outcome;
mod request;
mod runs;
mod service;
mod table;
mod tokens;

pub use call::{Denial, Grant, LockCall, LockMessage, LockReply, LockSpec, Reply, RunCall};
pub use catch_up::CatchUp;
pub(crate) use change::is_readable;
pub use change::{Change, Effect, Offer};
pub use client::Client;
pub(crate) use departed::DepartedOwners;
pub use error::LockError;
pub use key::{Key, MAX_KEY_BYTES, MAX_METADATA_BYTES};
pub use lease::Leases;
pub use limits::LockLimits;
pub(crate) use limits::{MAX_LIST, MAX_REPLICAS_PER_NODE};
pub use list::{LockCursor, LockFilter, LockPage, LockRow, matches_pattern};
pub(crate) use mandate::MAX_WRITER_ADDRS;
pub use mandate::{Purpose, Signature, WitnessRecord, WitnessState};
pub use numbers::{LockId, RequestNumber, SentAt, Token};
pub use outcome::{LockEvent, LostReason};
pub use request::{FinishedRun, LockRequest};
pub(crate) use runs::median;
pub use runs::{Attempt, MAX_EARLY_START, RunBatch, RunOutcome, RunRecord, RunState};
pub use service::Service;
pub use table::{Holder, Lock, QueuePosition, Record, Table, Waiter};
#[cfg(test)]
pub(crate) use tokens::{FLOOR_AHEAD, MAX_NEW_TOKENS};
pub(crate) use tokens::{MAX_CLOCK_BASE, is_plausible_token};

use crate::base::RaftId;
use crate::raft::Envelope;
use alloc::vec::Vec;

/// The results of a call to a [`Service`] or a [`Client`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Actions {
    /// Messages of the replica, in order.
    pub sends: Vec<Envelope>,
    /// Calls of the client to its leader.
    pub calls: Vec<LockCall>,
    /// Replies of the service, in the name of its group.
    pub replies: Vec<Reply>,
    /// Events for the application.
    pub events: Vec<LockEvent>,
    /// Changes that the service appends before it returns.
    changes: Vec<Change>,
}

impl Actions {
    /// Replies that a token is free. Successive tokens of one client share a reply, because a frame costs more than a
    /// token.
    fn confirm_release(&mut self, to: RaftId, token: Token) {
        match self.replies.last_mut() {
            Some((last, LockReply::Released { tokens })) if *last == to && tokens.len() < MAX_LIST => {
                tokens.push(token);
            }
            _ => self.replies.push((
                to,
                LockReply::Released {
                    tokens: [token].into(),
                },
            )),
        }
    }
}
