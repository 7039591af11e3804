//! The settings of consensus, and the quorums that follow from them.

use super::codec::MAX_PIECE_BYTES;
use crate::base::{Config, Duration, Settings};

/// The settings that consensus needs. All members share them, except `log_limit`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Rules {
    /// Number of seats N, 1 to 15; 0 for groups without a quorum.
    pub cluster_size: u8,
    /// Number of voters above N that may be alive at the same time.
    pub surge: u8,
    /// Whether observers may use the application.
    pub allow_observers: bool,
    /// Time that a new group waits before it opens: the longest promise of a group, extended by the maximum clock drift.
    pub grace: Duration,
    /// Length of the log, in entries, above which it is compacted. Up to half as many entries stay for followers that
    /// lag.
    pub log_limit: usize,
    /// Maximum size of one piece of a snapshot, 1 to 1,024 bytes.
    pub snapshot_piece: usize,
}

/// Maximum number of entries that wait for a quorum.
const MAX_UNCOMMITTED: usize = 1024;

impl Rules {
    /// Derives the rules from the settings of the cluster and of this node.
    pub(crate) fn new(settings: &Settings, config: &Config) -> Self {
        Self {
            cluster_size: settings.cluster_size,
            surge: settings.surge,
            allow_observers: settings.allow_observers,
            grace: with_drift(settings.max_ttl, settings.drift_permille),
            log_limit: config.tuning.log_entries,
            snapshot_piece: MAX_PIECE_BYTES,
        }
    }

    /// Returns whether groups work without a quorum (best effort). One replica leads alone, and another one takes over
    /// when the leader has left or failed. The number of nodes is unknown, so this mode is not safe: `docs/safety.md`
    /// describes the possible conflicts.
    pub const fn is_best_effort(&self) -> bool {
        self.cluster_size == 0
    }

    /// Returns the number of seats. Without a quorum there is only one, for the leader.
    pub const fn seats(&self) -> usize {
        if self.is_best_effort() {
            1
        } else {
            self.cluster_size as usize
        }
    }

    /// Returns N + s: the maximum number of voters that may be alive at the same time.
    pub const fn max_voters(&self) -> usize {
        self.seats() + self.surge as usize
    }

    /// Returns the maximum number of entries that wait for a quorum.
    pub(crate) fn max_uncommitted(&self) -> u64 {
        self.log_limit.min(MAX_UNCOMMITTED) as u64
    }

    /// **SAFETY (quorum)** Returns Q: the number of filled seats that are needed to elect a leader, to commit an entry
    /// and to complete a quorum round. It is a majority of all N seats. Empty seats and dead replicas count as absent.
    pub const fn quorum(&self) -> usize {
        self.seats() / 2 + 1
    }

    /// **SAFETY (surge)** Returns Q + s: the number of votes that a bootstrap candidate needs. `Bootstrap` is committed
    /// only when as many of the replicas that it names have stored it.
    pub const fn bootstrap_quorum(&self) -> usize {
        self.quorum() + self.surge as usize
    }
}

/// Returns `duration` x (1 + drift). When a clock that is too fast by the drift has counted this time, at least
/// `duration` has passed.
const fn with_drift(duration: Duration, drift_permille: u16) -> Duration {
    // Below 2^64 ns for every duration that the configuration allows.
    let nanos = duration.as_nanos() as u64;
    Duration::from_nanos(nanos + (nanos / 1000 + 1) * drift_permille as u64)
}
