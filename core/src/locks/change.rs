//! Changes to the lock table, which are stored in log entries, and their effects.

use super::call::{Denial, LockSpec};
use super::key::Key;
use super::numbers::{RequestNumber, SentAt, Token};
use super::runs::RunBatch;
use crate::base::{NodeId, RaftId};
use crate::wire::wire;

/// A change to the lock table. Applying it a second time has no effect.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Change {
    /// Grants the request if the lock is free, otherwise queues or denies it.
    Acquire {
        /// Replica that sent the request.
        owner: RaftId,
        /// Request number.
        request: RequestNumber,
        /// All of the owner's lower-numbered requests have ended or are queued.
        lowest_open: RequestNumber,
        /// Parameters of the request.
        spec: LockSpec,
        /// The lease, if this entry grants the lock.
        offer: Offer,
    },
    /// Grants a lock to this waiter, if it is the first one and its units are free.
    Grant {
        /// Name of the lock.
        key: Key,
        /// Replica that waits.
        owner: RaftId,
        /// Request number.
        request: RequestNumber,
        /// The lease, if this entry grants the lock.
        offer: Offer,
    },
    /// **SAFETY (release names its token)** Ends a lease because its owner released it.
    Release {
        /// Replica that holds the lock. Only this replica can release it.
        owner: RaftId,
        /// Token of the lock.
        token: Token,
    },
    /// Lengthens the lease of a lock.
    Raise {
        /// Replica that holds the lock.
        owner: RaftId,
        /// Token of the lock.
        token: Token,
        /// New length of the lease, in milliseconds. A shorter one has no effect.
        ttl: u32,
    },
    /// Ends a request in any state: waiting, granted, or not received yet.
    Cancel {
        /// Replica that sent the request.
        owner: RaftId,
        /// Request number.
        request: RequestNumber,
        /// All of the owner's lower-numbered requests have ended or are queued.
        lowest_open: RequestNumber,
    },
    /// Ends a lease because its deadline has passed.
    Expire {
        /// Token of the lock.
        token: Token,
    },
    /// Revokes a lock.
    Revoke {
        /// Process that requested the revocation.
        by: NodeId,
        /// Token of the lock.
        token: Token,
    },
    /// Ends a waiting request because its owner was silent for too long.
    DropWaiter {
        /// Replica that waits.
        owner: RaftId,
        /// Request number.
        request: RequestNumber,
    },
    /// Ends all leases and requests of a process that has left.
    DropOwner {
        /// Process that has left.
        node: NodeId,
    },
    /// Forgets the ended requests of a process that neither holds nor waits for a lock.
    ForgetOwner {
        /// Owner of the requests.
        node: NodeId,
    },
    /// Merges records of planned runs into the table.
    Record {
        /// Replica that sent the records.
        owner: RaftId,
        /// Number of the batch.
        number: u64,
        /// Maximum size of all records, in bytes. It is the leader's setting, so that all replicas drop the
        /// same records.
        room: u32,
        /// The records.
        batch: RunBatch,
    },
    /// Records that every member has handed over its records of planned runs, or has failed.
    HandedOver,
    /// Makes all further tokens higher than those of another group.
    LiftTokens {
        /// A number above the tokens of the other group.
        floor: u64,
    },
}

/// The lease in an entry that can grant a lock. An owner that commits the entry itself needs no reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default)]
pub struct Offer {
    /// `sent_at` of the call from which the lease counts.
    pub sent_at: SentAt,
    /// Length of the lease, in milliseconds. If it is 0, the owner must wait for a reply.
    pub lease: u32,
}

wire! { struct Offer { sent_at, lease } }

wire! { enum Change {
    1 = Acquire { owner, request, lowest_open, spec, offer },
    2 = Grant { key, owner, request, offer },
    3 = Release { owner, token },
    4 = Raise { owner, token, ttl },
    5 = Cancel { owner, request, lowest_open },
    6 = Expire { token },
    7 = Revoke { by, token },
    8 = DropWaiter { owner, request },
    9 = DropOwner { node },
    10 = ForgetOwner { node },
    11 = Record { owner, number, room, batch },
    13 = HandedOver,
    14 = LiftTokens { floor: token_base },
} }

/// Encodes a token floor, which is bounded like a new group's token base so that enough tokens remain.
mod token_base {
    use crate::raft::MAX_TOKEN_BASE;
    use crate::wire::{Output, Reader, Wire as _};

    pub(super) fn put(base: &u64, out: &mut impl Output) {
        base.put(out);
    }

    pub(super) fn read(reader: &mut Reader<'_>) -> Option<u64> {
        u64::read(reader).filter(|&base| base <= MAX_TOKEN_BASE)
    }
}

impl Change {
    /// Returns the lease that this entry offers, if any.
    pub const fn offer(&self) -> Option<Offer> {
        match *self {
            Self::Acquire { offer, .. } | Self::Grant { offer, .. } if offer.lease > 0 => Some(offer),
            _ => None,
        }
    }

    /// Returns the client that is waiting for the result of this change.
    pub const fn waiting_client(&self) -> Option<RaftId> {
        match *self {
            Self::Acquire { owner, .. } | Self::Grant { owner, .. } | Self::Release { owner, .. } => {
                Some(owner)
            }
            _ => None,
        }
    }

    /// Returns the client that repeats its call unless it learns the result, if this change says all that a reply would.
    pub(super) const fn sure_reader(&self) -> Option<RaftId> {
        match *self {
            Self::Acquire {
                owner,
                ref spec,
                offer,
                ..
            } if offer.lease == spec.ttl => Some(owner),
            Self::Release { owner, .. } => Some(owner),
            _ => None,
        }
    }
}

/// Effect of a [`Change`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Effect {
    /// A lock was granted.
    Granted {
        /// Replica that holds the lock.
        owner: RaftId,
        /// Request number.
        request: RequestNumber,
        /// Name of the lock.
        key: Key,
        /// Token of the lock.
        token: Token,
        /// Whether the request had to wait.
        queued: bool,
    },
    /// A request was queued.
    Queued {
        /// Replica that waits.
        owner: RaftId,
        /// Request number.
        request: RequestNumber,
        /// Name of the lock.
        key: Key,
    },
    /// A request was denied.
    Denied {
        /// Replica that sent the request.
        owner: RaftId,
        /// Request number.
        request: RequestNumber,
        /// Reason.
        reason: Denial,
    },
    /// A [`Change::Grant`] had no effect, for example because another waiter was first.
    NotGranted {
        /// Replica that the change named.
        owner: RaftId,
        /// Request number.
        request: RequestNumber,
        /// Name of the lock.
        key: Key,
    },
    /// A lease ended.
    Freed {
        /// Replica that held the lock.
        owner: RaftId,
        /// Name of the lock.
        key: Key,
        /// Token of the lock.
        token: Token,
    },
    /// The lease of a lock has at least the requested length.
    Raised {
        /// Replica that holds the lock.
        owner: RaftId,
        /// Token of the lock.
        token: Token,
    },
    /// A request has ended. A late copy of it will not be granted.
    Ended {
        /// Replica that sent the request.
        owner: RaftId,
        /// Request number.
        request: RequestNumber,
        /// Name of the lock, if the request was waiting.
        key: Option<Key>,
    },
    /// Records of planned runs were merged into the table.
    Recorded {
        /// Replica that sent the records.
        owner: RaftId,
        /// Number of the batch.
        number: u64,
    },
    /// A lock was revoked. Its holder may not have stopped yet.
    Revoked {
        /// Replica that held the lock.
        owner: RaftId,
        /// Token of the lock.
        token: Token,
    },
}
