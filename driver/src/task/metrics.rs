//! Counters and present values, for monitoring.

use super::Driver;
use crate::health::obstacle_of;
use crate::io::Io;
use quorate_core::{ConsensusProblem, Instant, LockMode, Stats};

/// Maximum number of jobs in the statistics. Each is a time series in a monitoring system.
const MAX_JOBS: usize = 256;

impl<I: Io> Driver<I> {
    /// Returns the counters of the node, with the present values that it does not count.
    pub(super) fn stats(&self, now: Instant) -> Stats {
        let mut stats = self.node.stats().clone();
        let status = self.node.status(now);
        stats.members = (status.members_alive + status.members_suspect) as u64;
        stats.eligible_present = status.eligible_present as u64;
        stats.has_quorum = status.has_quorum.into();
        let wants_locks = status.settings.locks != LockMode::Off && !status.leaving;
        stats.can_lock = (wants_locks && obstacle_of(&status).is_none()).into();
        stats.has_standby = status.consensus.has_standby.into();
        stats.lacks_standby = status.consensus.lacks_standby.into();
        stats.witness_full = status.consensus.is_witness_full.into();
        stats.witness_copied = matches!(
            status.consensus.problem,
            Some(ConsensusProblem::WitnessCopied { .. })
        )
        .into();
        stats.surplus_voters = status.consensus.surplus_voters as u64;
        if let Some(ConsensusProblem::WitnessFails { locks_lost_in, .. }) = status.consensus.problem {
            stats.witness_fails = 1;
            stats.locks_lost_in = locks_lost_in.map_or(0, |left| left.as_secs());
        }
        stats.locks_held = status.consensus.locks.own_held as u64;
        stats.lock_requests_open = status.consensus.locks.own_waiting as u64;
        stats.members_unreachable = status.unreachable.len() as u64;
        stats.application_blocked = self.shared.watchdog.is_blocked().into();
        self.locks.add_to(&mut stats);
        self.messages.add_to(&mut stats);
        for extension in self.shared.extensions() {
            extension.add_to(&mut stats);
        }
        let records = self.node.local_runs(MAX_JOBS).into_iter();
        stats.job_successes = records
            .map(|(key, record)| {
                let time = record.success.map(|success| success.ended.unwrap_or(success.due));
                (
                    String::from(&*key),
                    time.map_or(0, |time| time.as_unix_micros() / 1_000_000),
                )
            })
            .collect();
        stats
    }
}
