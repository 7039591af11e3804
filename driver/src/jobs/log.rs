//! Logs what happens to jobs.

use super::record::Ending;
use crate::log::{JOBS, ms};
use quorate_core::{ClusterEvent, NodeId, WallTime};
use tracing::{info, warn};

/// Logs an event about a run of a job.
pub(super) fn event(node: NodeId, event: &ClusterEvent) {
    match event {
        ClusterEvent::RunFinished { key, due, took, .. } => {
            info!(
                target: JOBS, %node, key = &**key, due = %WallTime::from(*due), took_ms = ms(*took),
                "job run succeeded"
            );
        }
        ClusterEvent::RunFailed {
            key,
            due,
            attempt,
            error,
            ..
        } => {
            let error = error.as_str();
            warn!(
                target: JOBS, %node, key = &**key, due = %WallTime::from(*due), attempt, error,
                "job attempt failed"
            );
        }
        ClusterEvent::RunInterrupted { key, due, .. } => {
            warn!(target: JOBS, %node, key = &**key, due = %WallTime::from(*due), "job run interrupted");
        }
        ClusterEvent::RunOverdue { key, due, .. } => {
            warn!(
                target: JOBS, %node, key = &**key, due = %WallTime::from(*due),
                "job run is overdue: it is still waiting for the lock, or still running although the next one is due"
            );
        }
        ClusterEvent::RunsMissed { key, last, count, .. } => {
            warn!(
                target: JOBS, %node, key = &**key, last = %WallTime::from(*last), count,
                "job runs missed"
            );
        }
        event => info!(target: JOBS, %node, "{event}"),
    }
}

/// Logs why a scheduled run is missed although it is not too late.
pub(super) fn doubted(node: NodeId, key: &str, due: WallTime) {
    warn!(
        target: JOBS, %node, key, %due,
        "skipping a run that may have finished before the cluster started; perform it with `quorate jobs run` \
         or run_now, or use catch_up if the job is safe to repeat"
    );
}

/// Logs an attempt whose replica could not report its end.
pub(super) fn died(node: NodeId, key: &str, ending: &Ending) {
    warn!(
        target: JOBS, %node, key, due = %ending.due, attempt = ending.number,
        host = ending.host.as_str(),
        "found a job run whose replica died or lost the lock"
    );
}

/// Logs the first plan of a job. It is the only trace of a run that a renaming deployment has skipped.
pub(super) fn planned(node: NodeId, key: &str, next: WallTime) {
    info!(target: JOBS, %node, key, %next, "scheduling a job that has had no plan");
}
