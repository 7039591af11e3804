//! Counters and gauges, for monitoring.

use super::Driver;
use crate::health::obstacle_of;
use crate::io::Io;
use crate::jobs::last_run_in;
use quorate_core::{ConsensusProblem, Instant, LockMode, Stats, Status, WallTime};

/// Maximum number of jobs in the statistics. Each is a time series in a monitoring system.
const MAX_JOBS: usize = 256;

impl<I: Io> Driver<I> {
    /// Returns the node's counters, together with the gauges and the counters that the driver keeps.
    pub(super) fn stats(&self, now: Instant) -> Stats {
        let mut stats = self.node.stats().clone();
        set_gauges(&mut stats, &self.node.status(now));

        stats.application_blocked = self.shared.watchdog.is_blocked().into();
        stats.application_overloaded = self.shared.watchdog.is_overloaded().into();
        self.locks.add_to(&mut stats);
        self.messages.add_to(&mut stats);
        for extension in self.shared.extensions() {
            extension.add_to(&mut stats);
        }

        // Report each job's last success in Unix seconds, or 0 if it has none.
        let last_runs = self
            .node
            .local_runs()
            .filter_map(|(key, record)| Some((key, last_run_in(&record)?)));
        stats.job_successes = last_runs
            .take(MAX_JOBS)
            .map(|(key, run)| {
                let time = run.last_success.map(WallTime::from).unwrap_or_default();
                (String::from(&*key), time.as_unix_micros() / 1_000_000)
            })
            .collect();

        stats
    }
}

/// Fills in the gauges that are derived from the node's status.
fn set_gauges(stats: &mut Stats, status: &Status) {
    let group = &status.consensus;

    stats.members = (status.members_alive + status.members_suspect) as u64;
    stats.members_unreachable = status.unreachable.len() as u64;
    stats.eligible_present = status.eligible_present as u64;
    stats.has_quorum = status.has_quorum.into();
    stats.surplus_voters = group.surplus_voters as u64;

    let wants_locks = status.settings.locks != LockMode::Off && !status.leaving;
    stats.can_lock = (wants_locks && obstacle_of(status).is_none()).into();
    stats.locks_held = group.locks.own_held as u64;
    stats.lock_requests_open = group.locks.own_waiting as u64;

    stats.has_standby = group.has_standby.into();
    stats.lacks_standby = group.lacks_standby.into();
    stats.zone_risk = group.zone_risk.is_some().into();
    stats.witness_full = group.is_witness_full.into();
    stats.witness_copied = matches!(group.problem, Some(ConsensusProblem::WitnessCopied { .. })).into();
    if let Some(ConsensusProblem::WitnessFails { locks_lost_in, .. }) = group.problem {
        stats.witness_fails = 1;
        stats.locks_lost_in = locks_lost_in.map_or(0, |left| left.as_secs());
    }
}
