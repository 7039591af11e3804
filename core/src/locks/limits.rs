//! Limits shared by the client, the leader and the table, and the sizes of their messages.

use super::key::{Key, MAX_KEY_BYTES, MAX_METADATA_BYTES};
use super::tokens::RoomLimits;
use crate::base::Duration;
use crate::config::Config;
use crate::raft::codec::MAX_DATA_BYTES;

/// Minimum length of a lease, in milliseconds.
pub(super) const MIN_TTL: u32 = 1000;
/// How far a request number may be above `lowest_open`. This bounds the requests that the table remembers.
pub(super) const MAX_OPEN: u64 = 4096;
/// Maximum number of replicas of one process that may use locks in one group.
///
/// A process continues as another replica when it abandons its group, and it rarely comes back to the same
/// group.
pub(crate) const MAX_REPLICAS_PER_NODE: usize = 16;
/// Maximum number of a node's open lock requests. Most of them would wait inside the node, so this only bounds
/// its memory.
pub(super) const MAX_REQUESTS: usize = 1_000_000;
/// Maximum number of a node's watches. The same limit applies to its other queries.
pub(super) const MAX_QUERIES: usize = 1024;

const RAFT_ID_LEN: usize = 20;
/// Size of a `LockSpec` without key and metadata: both lengths, units, capacity, priority, wait, ttl.
const LOCK_SPEC_LEN: usize = 1 + 2 + 4 + 4 + 1 + 1 + 4;
const OFFER_LEN: usize = 8 + 4;
/// Maximum size of an acquire in the log.
const MAX_ACQUIRE_BYTES: usize =
    1 + RAFT_ID_LEN + 8 + 8 + LOCK_SPEC_LEN + OFFER_LEN + MAX_KEY_BYTES + MAX_METADATA_BYTES;
const _: () = assert!(MAX_ACQUIRE_BYTES <= MAX_DATA_BYTES);
/// Maximum size of a `RunBatch`. A log entry has room for it alongside its kind, owner, number and `room`.
pub(super) const MAX_BATCH_BYTES: usize = MAX_DATA_BYTES - (1 + RAFT_ID_LEN + 8 + 4);
/// Maximum number of tokens or requests in one frame. A token with its lease takes 12 bytes.
pub(crate) const MAX_LIST: usize = 80;
/// Size of a `LockRow` without key and metadata: both lengths, capacity, waiting, owner, token, units, ttl,
/// time left, age, flags.
const ROW_LEN: usize = 1 + 2 + 4 + 4 + RAFT_ID_LEN + 8 + 4 + 4 + 4 + 4 + 1;
/// Maximum size of all rows in a page. The largest possible row fits.
pub(crate) const MAX_PAGE_BYTES: usize = ROW_LEN + MAX_KEY_BYTES + MAX_METADATA_BYTES;
/// Maximum size of a page's frame without its rows: header, request number, count, a cursor with the longest
/// key, and its part.
const PAGE_LEN: usize = 36 + 1 + 8 + 1 + 1 + (1 + MAX_KEY_BYTES + 1 + 16) + 6;
const _: () = assert!(PAGE_LEN + MAX_PAGE_BYTES + RELAY_LEN <= crate::wire::MAX_FRAME_BODY);
/// Maximum number of metadata conditions in a filter. A lock has at most as many pairs.
pub(super) const MAX_CONDITIONS: usize = 16;
/// Maximum size of a filter's metadata conditions on the wire. The largest possible condition fits.
pub(super) const MAX_CONDITION_BYTES: usize = 2 * (1 + MAX_KEY_BYTES);
/// Maximum size of a `LockFilter` without its conditions: key pattern, owner, flags, time left, count.
const FILTER_LEN: usize = (1 + 1 + MAX_KEY_BYTES) + (1 + 16) + 1 + (1 + 4) + 1;
/// What a relay adds to a frame: a node id and the frame's type.
const RELAY_LEN: usize = 16 + 1;
// A page of job records is as large as a batch, and has a header, a request number, a count and its part.
const _: () = assert!(36 + 1 + 8 + 1 + 6 + MAX_BATCH_BYTES + RELAY_LEN <= crate::wire::MAX_FRAME_BODY);
// Apart from its filter, a list call is no larger than an empty page.
const _: () = assert!(PAGE_LEN + FILTER_LEN + MAX_CONDITION_BYTES + RELAY_LEN <= crate::wire::MAX_FRAME_BODY);

/// Limits on leases and on the lock table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LockLimits {
    /// Maximum length of a lease, in milliseconds.
    pub max_ttl: u32,
    /// Maximum error in a clock's rate, in thousandths.
    pub drift_permille: u16,
    /// How long a waiter may be silent before it is dropped, in milliseconds. Also the maximum length of a
    /// lease from the queue until its holder renews it.
    pub waiter_ttl: u32,
    /// Maximum number of waiters for one lock.
    pub max_waiters: u32,
    /// Maximum number of locks.
    pub max_locks: u32,
    /// Maximum size of the table in bytes, as counted by [`Table::bytes`](super::Table::bytes).
    pub max_bytes: u32,
    /// Whether leases and tokens are limited by a mandate from a witness.
    pub needs_mandate: bool,
    /// How many tokens one write to the witness allows.
    pub tokens_per_write: RoomLimits,
}

impl Default for LockLimits {
    /// Returns the limits of a cluster with default settings.
    fn default() -> Self {
        Self::new(&Config::default())
    }
}

impl LockLimits {
    /// Returns the default limits with a margin of 1 %, which keeps the times in tests easy to read.
    #[cfg(test)]
    pub(super) fn with_small_drift() -> Self {
        Self::new(&Config::default().drift_permille(10))
    }

    pub(crate) fn new(config: &Config) -> Self {
        // Every duration that the configuration allows fits.
        let millis = |duration: Duration| u32::try_from(duration.as_millis()).unwrap_or(u32::MAX);
        Self {
            needs_mandate: config.locks.witness_url().is_some(),
            max_ttl: millis(config.max_ttl),
            drift_permille: config.drift_permille,
            waiter_ttl: millis(config.waiter_ttl),
            max_waiters: config.max_waiters,
            max_locks: config.max_locks,
            max_bytes: config.max_lock_bytes,
            tokens_per_write: RoomLimits::DEFAULT,
        }
    }

    /// Returns the maximum size of the records of planned runs, in bytes. Locks always have the rest of the
    /// table.
    pub(crate) const fn room_for_runs(self) -> u32 {
        self.max_bytes / 4
    }
}

/// Bytes that each holder and waiter takes in addition to its key and metadata. Otherwise many readers of a
/// short key would cost almost nothing.
const OVERHEAD: usize = 64;

/// Maximum of [`cost`].
pub(super) const MAX_COST: usize = OVERHEAD + MAX_KEY_BYTES + MAX_METADATA_BYTES;

/// Returns the size of a holder or waiter in the table, in bytes.
pub(super) fn cost(key: &Key, metadata: &[u8]) -> usize {
    OVERHEAD + key.len() + metadata.len()
}
