//! Numbers of items that the session layer stores, and their limits.

use super::quarantine::MAX_QUARANTINED;
use super::table::PER_PEER;
use super::{MAX_TRANSMITS, MAX_UNKNOWN_KEYS, Sessions};
use crate::base::{Config, Usage};

impl Sessions {
    pub(crate) fn usage(&self, config: &Config, usage: &mut Usage) {
        let max_per_peer = self.peers.values().map(|peer| peer.sessions.len()).max();
        let half_open = self
            .table
            .values()
            .filter(|session| session.is_half_open())
            .count();
        let from_m1 = self.half_open.len();
        let confirmed = self.table.len() - half_open;
        let max_total = config.tuning.max_sessions * PER_PEER;
        usage.row(
            "peers with sessions",
            self.peers.len(),
            config.tuning.max_sessions,
        );
        usage.row("worst sessions", max_per_peer.unwrap_or(0), PER_PEER);
        usage.row("sessions", confirmed, max_total);
        usage.row("half-open sessions", from_m1, config.tuning.max_half_open);
        // At most one for each session.
        usage.row("half-open re-keys", half_open.saturating_sub(from_m1), max_total);
        usage.row("dials", self.dialer.active_count(), config.tuning.max_dials);
        usage.row(
            "dial candidates",
            self.dialer.queued_count(),
            config.tuning.max_candidates,
        );
        usage.row(
            "reserved indexes",
            self.reserved.len(),
            config.tuning.max_dials + max_total,
        );
        usage.row("quarantined", self.quarantine.len(), MAX_QUARANTINED);
        usage.row("unknown keys", self.unknown_keys.len(), MAX_UNKNOWN_KEYS);
        usage.row("session datagrams", self.transmits.len(), MAX_TRANSMITS);
    }
}
