//! Tracks the elections that this node takes part in, for its log and its metrics.

use crate::cluster::Cluster;
use crate::lease::Lease;
use crate::log::LOCKS;
use crate::shared::Extension;
use crate::sync::{AtomicU64, Mutex, Ordering, lock};
use quorate_core::{NodeId, Stats};
use std::collections::BTreeMap;
use std::sync::Arc;
use tracing::info;

/// Maximum number of elections in the statistics. Each is a time series in a monitoring system.
const MAX_ELECTIONS: usize = 256;

/// The state that all elections on one node share.
#[derive(Debug, Default)]
pub(super) struct Elections {
    /// How often a leader's work has failed.
    failures: AtomicU64,
    next_number: AtomicU64,
    /// Each live [`Candidacy`], with its lease once it has won.
    candidates: Mutex<BTreeMap<CandidateId, Option<Lease>>>,
}

/// A node can have several candidates in one election, so each gets a number.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct CandidateId {
    key: String,
    number: u64,
}

impl Elections {
    pub(super) fn count_failure(&self) {
        self.failures.fetch_add(1, Ordering::Relaxed);
    }
}

impl Extension for Elections {
    fn add_to(&self, stats: &mut Stats) {
        stats.leaders_failed = self.failures.load(Ordering::Relaxed);

        let gauges = &mut stats.is_leader;
        for (candidate, lease) in lock(&self.candidates).iter() {
            if gauges.len() == MAX_ELECTIONS && !gauges.contains_key(&candidate.key) {
                break;
            }

            // Ask the lease, because a leader that has lost its lock may not have noticed yet.
            let is_leader = lease.as_ref().is_some_and(Lease::is_held);
            *gauges.entry(candidate.key.clone()).or_default() |= u64::from(is_leader);
        }
    }
}

/// A candidate's entry in [`Elections`], from the start of its campaign to the end of its leadership.
#[derive(Debug)]
pub(super) struct Candidacy {
    elections: Arc<Elections>,
    node: NodeId,
    id: CandidateId,
}

impl Candidacy {
    pub(super) fn new(cluster: &Cluster, key: String) -> Self {
        let elections = cluster.handle.shared.extension::<Elections>();
        let number = elections.next_number.fetch_add(1, Ordering::Relaxed);
        let id = CandidateId { key, number };
        lock(&elections.candidates).insert(id.clone(), None);

        Self {
            elections,
            node: cluster.id(),
            id,
        }
    }

    /// Records that this candidate was elected.
    pub(super) fn win(&self, lease: &Lease) {
        lock(&self.elections.candidates).insert(self.id.clone(), Some(lease.view()));
        info!(target: LOCKS, node = %self.node, key = lease.key(), token = lease.token(), "elected leader");
    }
}

impl Drop for Candidacy {
    fn drop(&mut self) {
        let entry = lock(&self.elections.candidates).remove(&self.id);
        if let Some(lease) = entry.flatten() {
            info!(target: LOCKS, node = %self.node, key = lease.key(), token = lease.token(), "stopped leading");
        }
    }
}
