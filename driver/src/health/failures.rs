//! Lists the jobs, leaders, shards and leases that are failing anywhere in the cluster.

use crate::cluster::Cluster;
use crate::error::{LockError, MessageError};
use crate::failures::Failures;
use crate::failures::retries::Scope;
use futures_util::future::join;
use quorate_core::NodeId;
use std::collections::BTreeMap;
use std::time::SystemTime;

/// The result of [`Cluster::list_failures`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct FailureList {
    /// The jobs whose last attempt has [failed](crate::locks::LastRun::failure), or whose run has been waiting for
    /// the lock for a minute, by key.
    pub jobs: Failures,
    /// When the latest missed run was due, for each job that has not succeeded since.
    pub missed: BTreeMap<String, SystemTime>,
    /// Why the jobs' records could not be read. `jobs` and `missed` are then incomplete.
    pub jobs_error: Option<LockError>,
    /// The elections whose leader's work is failing, by key.
    pub elections: Failures,
    /// The failing shards of each set that has any, by the set's name.
    pub shards: BTreeMap<String, Failures>,
    /// The locks that a [`Lease`](crate::Lease#threads-and-tasks) still keeps a minute or more after their work has
    /// ended, by key. Each has the time at which the work ended, and an error that names the lock's token. The
    /// lease of an entity's instance is listed as `LOCK (entity KEY)`. To free either,
    /// [revoke](crate::Cluster::revoke) that token.
    pub leases: Failures,
    /// The members that did not answer, each with the reason. Their failures are missing.
    pub unanswered: Vec<(NodeId, MessageError)>,
}

impl Cluster {
    /// Lists the [jobs](crate::Job), [leaders](crate::Election::lead) and [shards](crate::Shards::run) whose work is
    /// failing, with their last errors, and the locks that a [lease](FailureList::leases) blocks.
    ///
    /// A leader or shard is failing from its first error or panic until it has recovered on any replica: when an
    /// attempt has returned `Ok`, or has lasted 10 s plus twice as long as the failed one. If the failed attempt
    /// had run for a minute or more, 10 s are enough.
    ///
    /// This asks every member, so it works on a node that runs none of the work, and only the jobs need a quorum. A
    /// replica forgets the failures of a leader or shard when its loop ends.
    ///
    /// ```no_run
    /// # use quorate_driver as quorate;
    /// # async fn example(cluster: quorate::Cluster) {
    /// for (set, failures) in cluster.list_failures().await.shards {
    ///     for (shard, failure) in failures.first {
    ///         println!("{set}/{shard} has failed {} times: {:?}", failure.attempts, failure.error);
    ///     }
    /// }
    /// # }
    /// ```
    ///
    /// # Cancel safety
    /// Cancel safe: dropping the future has no effect.
    ///
    /// # Limits
    /// The call takes up to 2 s if a member does not answer, and as long as [`Cluster::list_jobs`].
    pub async fn list_failures(&self) -> FailureList {
        let (mut reports, runs) = join(self.collect_reports(self.everyone()), self.list_jobs()).await;
        let mut list = FailureList {
            unanswered: reports.unanswered,
            ..FailureList::default()
        };

        let mut failing_jobs = BTreeMap::new();
        match runs {
            Ok(runs) => {
                for (key, run) in runs {
                    list.missed.extend(run.missed.map(|due| (key.clone(), due)));
                    failing_jobs.extend(run.failure.map(|failure| (key, failure)));
                }
            }
            // A cluster without locks has no jobs.
            Err(LockError::NotConfigured) => {}
            Err(error) => list.jobs_error = Some(error),
        }
        reports.merged.add_failures(Scope::Jobs, &failing_jobs);

        for (scope, group) in reports.merged.groups {
            let failures = Failures::new(group);
            match scope {
                Scope::Jobs => list.jobs = failures,
                Scope::Elections => list.elections = failures,
                Scope::Leases => list.leases = failures,
                Scope::Shards(name) => {
                    list.shards.insert(name, failures);
                }
            }
        }
        list
    }
}
