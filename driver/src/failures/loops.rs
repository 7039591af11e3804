//! Reports the loops that have ended with an error. Applications usually spawn a loop and drop its
//! `JoinHandle`, so nobody would see that error otherwise.

use super::Failure;
use super::attempt::bounded;
use crate::cluster::Cluster;
use crate::error::WorkError;
use crate::log::{CLUSTER, warn_limited};
use crate::shared::Extension;
use crate::sync::{Mutex, lock};
use futures_util::FutureExt as _;
use quorate_core::Stats;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

/// Maximum number of failed loops that a node remembers. It keeps the earliest.
const MAX_FAILED: usize = 256;

/// The kinds of [loops](WorkError#loops).
#[derive(Clone, Copy, Debug)]
pub(crate) enum LoopKind {
    Job,
    Election,
    Shards,
    Entities,
    Alarms,
    Topic,
}

impl fmt::Display for LoopKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Job => "job",
            Self::Election => "election",
            Self::Shards => "shards",
            Self::Entities => "entities",
            Self::Alarms => "alarms",
            Self::Topic => "topic",
        })
    }
}

/// The loops of a node that have failed, and have not been started again.
#[derive(Debug, Default)]
struct FailedLoops(Mutex<BTreeMap<String, Failure>>);

impl Extension for FailedLoops {
    fn add_to(&self, stats: &mut Stats) {
        stats.loops_failed = lock(&self.0).len() as u64;
    }
}

impl Cluster {
    /// Wraps the whole future of a loop. If that ends with an error, the error is logged, and shows in
    /// [`Cluster::health`] until a loop of the same kind and name starts.
    pub(crate) fn watch_loop<F>(
        &self,
        kind: LoopKind,
        name: &str,
        future: F,
    ) -> impl Future<Output = Result<(), WorkError>> + use<F>
    where
        F: Future<Output = Result<(), WorkError>>,
    {
        // An overlong name may be the very reason why the loop fails.
        let name = bounded(name.into());
        let id = format!("{kind}:{name}");
        lock(&self.failed_loop_table().0).remove(&id);

        let cluster = self.clone();
        future.inspect(move |result| {
            if let Err(error) = result {
                cluster.report_failed_loop(id, kind, &name, error);
            }
        })
    }

    fn report_failed_loop(&self, id: String, kind: LoopKind, name: &str, error: &WorkError) {
        let failed = Failure::once(bounded(error.to_string()), self.system_time());
        warn_limited!(
            self.handle.shared, CLUSTER, "",
            "a loop ended with an error, so this replica no longer does its work",
            node = %self.id(), %kind, name, error = failed.error
        );

        let table = self.failed_loop_table();
        let mut all = lock(&table.0);
        if all.len() < MAX_FAILED {
            all.insert(id, failed);
        }
    }

    pub(crate) fn failed_loops(&self) -> BTreeMap<String, Failure> {
        lock(&self.failed_loop_table().0).clone()
    }

    fn failed_loop_table(&self) -> Arc<FailedLoops> {
        self.handle.shared.extension()
    }
}
