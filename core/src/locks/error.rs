//! Errors of lock requests.

use super::limits::{MAX_CONDITION_BYTES, MAX_CONDITIONS, MAX_QUERIES, MAX_REQUESTS};
use crate::base::{Duration, NodeId};
use crate::status::BootstrapRefusal;

/// Why a request to acquire, list, revoke or watch a lock failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum LockError {
    /// The key is empty or longer than 255 bytes.
    #[error("key must be 1 to 255 bytes long, got {len}")]
    Key {
        /// Length of the key, in bytes.
        len: usize,
    },
    /// The ttl is shorter than 1 s or longer than `max_ttl`.
    #[error("ttl must be 1000 ms to max_ttl ({max_ms} ms), got {ttl_ms} ms")]
    Ttl {
        /// Requested ttl, in milliseconds.
        ttl_ms: u128,
        /// The cluster's `max_ttl`, in milliseconds.
        max_ms: u32,
    },
    /// The metadata is too large, or a name is empty or too long.
    #[error(
        "invalid lock metadata ({len} bytes, {pairs} pairs): the limits are 16 pairs and 511 bytes, \
         counting 3 extra bytes per pair, and names must be 1 to 255 bytes"
    )]
    Metadata {
        /// Total size of all names and values in bytes, plus three per pair. The maximum is 511.
        len: usize,
        /// Number of pairs. The maximum is 16.
        pairs: usize,
    },
    /// `units` is 0 or higher than the capacity.
    #[error("units must be at least 1 and at most the capacity ({capacity}), got {units}")]
    Units {
        /// Requested units.
        units: u32,
        /// The lock's capacity.
        capacity: u32,
    },
    /// A [filter](crate::LockFilter) pattern is too short or too long.
    #[error("filter {field} must be {least} to 255 bytes long, got {len}")]
    Pattern {
        /// The filter field that contains the pattern.
        field: &'static str,
        /// Length of the pattern, in bytes.
        len: usize,
        /// Minimum length, in bytes. The maximum is 255.
        least: usize,
    },
    /// A [filter](crate::LockFilter) has too many metadata pairs, or they are too long in total.
    #[error(
        "too much metadata in the filter ({pairs} pairs, {len} bytes): the limits are {MAX_CONDITIONS} pairs \
         and {MAX_CONDITION_BYTES} bytes, counting 2 extra bytes per pair"
    )]
    FilterTooLarge {
        /// Number of pairs. The maximum is 16.
        pairs: usize,
        /// Total size of all names and patterns in bytes, plus two per pair. The maximum is 512.
        len: usize,
    },
    /// The lock is held or has waiters, and the request was not allowed to wait.
    #[error("lock is held by {owner} ({waiting} waiting)")]
    Held {
        /// The first holder's token, or 0 if the lock has only waiters.
        token: u64,
        /// The first holder's node, or the first waiter's if there is no holder.
        owner: NodeId,
        /// Upper estimate of the time left on the holder's lease unless it is renewed. A voter that learns of
        /// the refusal from its own log reports the lease's whole length. A [list](crate::Node::list_locks) has
        /// the exact time.
        left: Duration,
        /// Number of waiters.
        waiting: u32,
    },
    /// The lock already exists with this capacity. All users of a key must specify the same capacity.
    #[error("lock already exists with a capacity of {}{}", .0, describe_capacity(*.0))]
    OtherCapacity(u32),
    /// The lock's queue has reached `max_waiters`, which is given here, and this node has no place in it.
    #[error("the lock's queue is full (limit {0}); check for a stuck holder, or raise max_waiters")]
    TooManyWaiters(u32),
    /// The lock table has reached `max_locks` or `max_lock_bytes`.
    #[error("lock table is full (reached max_locks or max_lock_bytes)")]
    TableFull,
    /// This node has too many open requests. The limits are a million lock requests, 1,024 watches, and 1,024
    /// lists and revocations combined.
    #[error(
        "too many open lock requests (limit {MAX_REQUESTS}), or too many queries or watches (limit \
         {MAX_QUERIES} each)"
    )]
    TooManyRequests,
    /// The cluster does not grant locks yet, because leases from before its start may still be valid. A call
    /// that times out during this grace period fails with this error instead of [`Timeout`](Self::Timeout).
    #[error(
        "locks are not available yet: waiting about max_ttl for earlier leases to expire \
         (see grace_left in the node's health for the time left)"
    )]
    NotOpen,
    /// Too few voters are present to grant a lock.
    #[error("no quorum: too few voters are responding (have {answering}, need {needed})")]
    NoQuorum {
        /// Number of voters that are responding, including this node.
        answering: usize,
        /// Number of voters needed to grant locks.
        needed: usize,
    },
    /// The request timed out because the voters refuse to form a cluster, for example because there are too
    /// many.
    #[error("the cluster cannot start granting locks: {0}")]
    CannotStart(BootstrapRefusal),
    /// Locks are not configured on this node.
    #[error("locks are not configured on this node")]
    NotConfigured,
    /// The request was not granted or answered before its deadline.
    #[error("timed out waiting for the lock or the coordinator")]
    Timeout,
    /// The application cancelled the request.
    #[error("cancelled before the coordinator replied")]
    Cancelled,
    /// This node is leaving the cluster, or has left it.
    #[error("this node is leaving the cluster")]
    Leaving,
    /// This node has no request and no lock with this id.
    #[error("unknown lock id")]
    UnknownId,
}

impl LockError {
    /// Replaces the ttl in the error with the requested one, which may be too long for the wire format.
    pub(crate) const fn with_ttl(self, ttl: Duration) -> Self {
        match self {
            Self::Ttl { max_ms, .. } => Self::Ttl {
                ttl_ms: ttl.as_millis(),
                max_ms,
            },
            other => other,
        }
    }

    /// Returns the minimum time to wait before a retry, or `None` if the same request would fail again. If
    /// many processes retry, add random jitter of up to the same length.
    ///
    /// A lock stays held as long as its holder renews it. Use [`LockRequest::wait`] to wait for it in the
    /// queue.
    ///
    /// [`LockRequest::wait`]: crate::LockRequest::wait
    pub fn retry_after(&self) -> Option<Duration> {
        match *self {
            // The delay grows with the queue, up to the end of the holder's lease.
            Self::Held { left, waiting, .. } => {
                let queue_time = Duration::from_millis(50) * (waiting.min(98) + 1);
                Some(queue_time.min(left.max(Duration::from_millis(50))))
            }
            Self::TooManyWaiters(_) | Self::NotOpen | Self::NoQuorum { .. } => Some(Duration::from_secs(1)),
            Self::TableFull => Some(Duration::from_secs(5)),
            Self::TooManyRequests => Some(Duration::from_millis(50)),
            Self::Timeout | Self::CannotStart(_) => Some(Duration::ZERO),
            Self::Key { .. }
            | Self::Ttl { .. }
            | Self::Metadata { .. }
            | Self::Units { .. }
            | Self::Pattern { .. }
            | Self::FilterTooLarge { .. }
            | Self::OtherCapacity(_)
            | Self::NotConfigured
            | Self::Cancelled
            | Self::Leaving
            | Self::UnknownId => None,
        }
    }
}

/// Describes the kind of lock that has this capacity.
const fn describe_capacity(capacity: u32) -> &'static str {
    match capacity {
        u32::MAX => " (it is not a semaphore)",
        _ => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_delay_grows_with_queue_and_lease() {
        let retry_after_ms = |waiting, left| {
            let error = LockError::Held {
                token: 1,
                owner: NodeId::from_bytes([1; 16]),
                left: Duration::from_millis(left),
                waiting,
            };
            error.retry_after().map(|after| after.as_millis())
        };
        assert_eq!(retry_after_ms(0, 60_000), Some(50));
        assert_eq!(retry_after_ms(9, 60_000), Some(500));
        assert_eq!(retry_after_ms(u32::MAX, 60_000), Some(4_950));
        // Not longer than the holder's lease, but at least 50 ms.
        assert_eq!(retry_after_ms(9, 300), Some(300));
        assert_eq!(retry_after_ms(0, 0), Some(50));
    }

    #[test]
    fn retry_delay_is_none_for_permanent_errors() {
        for error in [
            LockError::OtherCapacity(2),
            LockError::Leaving,
            LockError::UnknownId,
            LockError::Cancelled,
        ] {
            assert_eq!(error.retry_after(), None, "{error}");
        }
        for error in [
            LockError::Timeout,
            LockError::TooManyRequests,
            LockError::TooManyWaiters(8),
            LockError::NotOpen,
            LockError::TableFull,
        ] {
            assert!(error.retry_after().is_some(), "{error}");
        }
    }
}
