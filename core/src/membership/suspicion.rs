//! Lifeguard's dynamic suspicion timeout, in integer arithmetic.
//!
//! Dadgar, Phillips, Currey, "Lifeguard: Local Health Awareness for More Accurate Failure Detection", DSN 2018, section
//! IV-B. The timeout of a suspicion starts at its maximum and shrinks with each independent confirmation.

use crate::base::{Config, Duration, Instant, NodeId};

/// Number of accusers at which the timeout reaches its minimum.
pub(super) const MAX_ACCUSERS: usize = 3;
/// Maximum of the local health multiplier, which stands for the worst health.
pub(super) const MAX_HEALTH: u8 = 8;

/// Progress of the timeout from its maximum (0) to its minimum (1000): log(accusers) / log(needed), in thousandths.
/// Rows: accusers needed for the minimum, 1 to 3. Columns: present accusers, 1 to 3.
const PROGRESS: [[u32; MAX_ACCUSERS]; MAX_ACCUSERS] = [[1000, 1000, 1000], [0, 1000, 1000], [0, 631, 1000]];

/// Returns the base-2 logarithm, rounded up; 0 for 0 and 1.
pub(super) const fn ceil_log2(n: usize) -> u32 {
    if n <= 1 {
        0
    } else {
        usize::BITS - (n - 1).leading_zeros()
    }
}

/// Returns the minimum timeout of a suspicion in a cluster of `members`, this node included.
///
/// It is `suspect_timeout`, or 0.8 heartbeat intervals (0.4 s by default) for each doubling of the cluster if that is
/// longer. Gossip needs that long to reach all members and to come back.
pub(super) fn min_timeout(config: &Config, members: usize) -> Duration {
    let gossip_time = config.tuning.heartbeat_interval * 4 / 5 * ceil_log2(members.saturating_add(1));
    config.tuning.suspect_timeout.max(gossip_time)
}

/// A suspicion and its accusers.
#[derive(Clone, Copy, Debug)]
pub(super) struct Suspicion {
    /// When the suspicion began on this node. After a later echo, this node does not declare the member failed.
    pub(super) started_at: Instant,
    /// Whether the deadline was extended because timers ran late. Reset by the next answer of the subject.
    pub(super) extended: bool,
    min_timeout: Duration,
    /// Number of accusers for the minimum timeout. Below `MAX_ACCUSERS` if fewer members can accuse the subject.
    needed: usize,
    accusers: [NodeId; MAX_ACCUSERS],
    count: usize,
}

impl Suspicion {
    /// Starts a suspicion in a cluster of `members`, this node and the subject included.
    pub(super) fn new(now: Instant, accuser: NodeId, min_timeout: Duration, members: usize) -> Self {
        Self {
            started_at: now,
            extended: false,
            min_timeout,
            needed: members.saturating_sub(1).clamp(1, MAX_ACCUSERS),
            accusers: [accuser; MAX_ACCUSERS],
            count: 1,
        }
    }

    /// Adds an accuser. Returns `false` if it has accused the subject before, or if there were enough accusers already.
    pub(super) fn confirm(&mut self, accuser: NodeId) -> bool {
        if self.count >= self.needed || self.accusers[..self.count].contains(&accuser) {
            return false;
        }
        // `count` is below `needed`, which is at most the length of the array.
        self.accusers[self.count] = accuser;
        self.count += 1;
        true
    }

    /// Returns the timeout, counted from the start of the suspicion.
    ///
    /// It shrinks from twice the minimum to the minimum. Bad local health multiplies it by up to three: a node that
    /// does not receive answers must not declare others failed.
    pub(super) fn timeout(&self, health: u8) -> Duration {
        // Both indices come from numbers between 1 and `MAX_ACCUSERS`.
        let progress = PROGRESS[self.needed - 1][self.count - 1];
        let base = self.min_timeout * 2 - self.min_timeout * progress / 1000;
        base * (4 + u32::from(health.min(MAX_HEALTH))) / 4
    }
}
