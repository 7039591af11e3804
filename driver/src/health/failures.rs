//! Lists the leaders, shards and leases that are failing anywhere in the cluster.

use crate::cluster::Cluster;
use crate::error::MessageError;
use crate::shared::failure::Failure;
use crate::shared::retries::Scope;
use crate::shared::retries::report::{Group, Report, TOPIC};
use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use quorate_core::{Duration, NodeId};
use std::collections::BTreeMap;

/// How long a member has to answer. An operator is waiting, and a member that has just died never answers.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// The result of [`Cluster::list_failures`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct FailureList {
    /// The elections whose leader's work is failing, by key.
    pub elections: Failures,
    /// The failing shards of each set that has any, by the set's name.
    pub shards: BTreeMap<String, Failures>,
    /// The locks that a [`Lease`](crate::Lease#threads-and-tasks) still keeps a minute or more after their work has
    /// ended, by key. Each has the time at which the work ended, and an error that names the lock's token.
    pub leases: Failures,
    /// The members that did not answer, each with the reason. Their failures are missing.
    pub unanswered: Vec<(NodeId, MessageError)>,
}

/// The failing elections or leases of a cluster, or the failing shards of one set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Failures {
    /// How many are failing.
    pub count: usize,
    /// The first 100 of them, by key or shard name. There are fewer if a member's report would exceed 256 KiB
    /// or `max_message_size`.
    ///
    /// The attempts of all replicas are added up. The error, time and host are those of the latest failure.
    pub first: BTreeMap<String, Failure>,
}

impl Failures {
    pub(crate) fn new(group: Group) -> Self {
        Self {
            count: group.count(),
            first: group.rows,
        }
    }
}

/// The answers of some members.
#[derive(Debug, Default)]
pub(crate) struct Reports {
    pub(crate) merged: Report,
    /// Ordered by id.
    pub(crate) unanswered: Vec<(NodeId, MessageError)>,
}

impl Cluster {
    /// Lists the [leaders](crate::Election::lead) and [shards](crate::Shards::run) whose work is failing, with
    /// their last errors, and the locks that a [lease](FailureList::leases) blocks. For jobs, see
    /// [`Cluster::list_jobs`].
    ///
    /// Work is failing from its first error or panic until it has recovered on any replica. That is when an
    /// attempt has returned `Ok`, or has lasted 10 s plus twice as long as the failed one. If the failed attempt
    /// had run for a minute or more, 10 s are enough.
    ///
    /// This asks every member, so it needs no quorum, and works on a node that runs none of the work. A replica
    /// forgets its failures when its loop ends.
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
    /// The call takes up to 2 s if a member does not answer.
    pub async fn list_failures(&self) -> FailureList {
        let others = self.members().into_iter().map(|member| member.id);
        let reports = self.collect_reports(others.chain([self.id()])).await;

        let mut list = FailureList {
            unanswered: reports.unanswered,
            ..FailureList::default()
        };
        for (scope, group) in reports.merged.groups {
            match scope {
                Scope::Elections => list.elections = Failures::new(group),
                Scope::Leases => list.leases = Failures::new(group),
                Scope::Shards(name) => {
                    list.shards.insert(name, Failures::new(group));
                }
            }
        }
        list
    }

    /// Asks some members what is failing. Cancel safe.
    pub(crate) async fn collect_reports(&self, members: impl IntoIterator<Item = NodeId>) -> Reports {
        let ask = |member| async move { (member, self.request_report(member).await) };
        let mut answers: FuturesUnordered<_> = members.into_iter().map(ask).collect();

        // Merge each report as it arrives, so that they are never all in memory.
        let mut reports = Reports::default();
        while let Some((member, answer)) = answers.next().await {
            match answer {
                Ok(report) => reports.merged.merge(report),
                Err(error) => reports.unanswered.push((member, error)),
            }
        }

        reports.unanswered.sort_by_key(|&(member, _)| member);
        reports
    }

    async fn request_report(&self, member: NodeId) -> Result<Report, MessageError> {
        let host = self.member_name(member);
        let topic = self.raw_topic(Bytes::from_static(TOPIC)).timeout(ANSWER_WITHIN);
        let reply = topic.request(member, &Bytes::new()).await?;

        let report = Report::decode(reply, host.as_deref());
        report.ok_or_else(|| MessageError::BadReply("malformed failure report".into()))
    }
}
