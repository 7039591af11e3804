//! `GET /v1/failures`: the jobs, shards and elections that need an operator.

use crate::access::PrivateText;
use crate::body::{self, Body};
use crate::jobs::unix_ms;
use crate::node::{JSON, Nodes, Unanswered};
use crate::problem::Problem;
use http::{Response, StatusCode};
use quorate_core::WallTime;
use quorate_driver::status::Failures;
use quorate_driver::{Cluster, Failure};
use serde::Serialize;

/// The maximum number of missed jobs in a response. The lists of failures have the same limit.
const MAX_JOBS: usize = 100;
/// The maximum number of names in a warning.
const MAX_NAMES: usize = 3;

/// The failed attempts at a piece of work.
#[derive(Debug, Serialize)]
pub(crate) struct Attempts {
    attempts: u32,
    error: String,
    at_ms: u64,
    host: Option<String>,
    next_attempt_ms: Option<u64>,
}

impl Attempts {
    pub(crate) fn new(mut failure: Failure, private_text: PrivateText) -> Self {
        private_text.redact(&mut failure.error, "failures");

        Self {
            attempts: failure.attempts,
            error: failure.error,
            at_ms: unix_ms(failure.at),
            host: failure.host,
            next_attempt_ms: failure.next_attempt.map(unix_ms),
        }
    }
}

/// A job, shard or election that is failing.
#[derive(Debug, Serialize)]
struct Failing {
    name: String,
    #[serde(flatten)]
    attempts: Attempts,
}

/// The failing work of one kind.
#[derive(Debug, Default, Serialize)]
pub(crate) struct FailingList {
    /// The total, of which `failures` may list only the first ones.
    failing: usize,
    failures: Vec<Failing>,
}

impl FailingList {
    pub(crate) fn new(failures: Failures, private_text: PrivateText) -> Self {
        let failing = |(name, failure)| Failing {
            name,
            attempts: Attempts::new(failure, private_text),
        };
        Self {
            failing: failures.count,
            failures: failures.first.into_iter().map(failing).collect(),
        }
    }

    /// Returns a warning that names the first few, unless nothing is failing.
    fn warning(&self, what: &str, command: &str) -> Option<String> {
        let count = self.failing;
        let names = first_names(self.failures.iter().map(|failing| &failing.name), count)?;
        Some(format!(
            "{count} {what} failing: {names}; run `quorate {command}` to see why"
        ))
    }
}

#[derive(Debug, Serialize)]
struct ShardSet {
    name: String,
    #[serde(flatten)]
    shards: FailingList,
}

/// A job that has not succeeded since it missed a run.
#[derive(Debug, Serialize)]
struct Missed {
    key: String,
    due_ms: u64,
    /// `due_ms`, formatted as a date.
    due: String,
}

#[derive(Debug, Default, Serialize)]
struct Report {
    /// One sentence for each list that is not empty.
    warnings: Vec<String>,
    jobs: FailingList,
    missed: Vec<Missed>,
    shards: Vec<ShardSet>,
    elections: FailingList,
    leases: FailingList,
    unanswered: Vec<Unanswered>,
}

impl Report {
    fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::from_iter(self.jobs.warning("job(s)", "failures"));

        let count = self.missed.len();
        if let Some(keys) = first_names(self.missed.iter().map(|missed| &missed.key), count) {
            warnings.push(format!(
                "{count} job(s) missed a run: {keys}; see `quorate jobs`, and check whether it ran before a restart \
                 of all replicas"
            ));
        }

        for ShardSet { name, shards } in &self.shards {
            warnings.extend(shards.warning(&format!("shard(s) of {name:?}"), "shards"));
        }
        warnings.extend(self.elections.warning("election(s)", "failures"));

        let count = self.leases.failing;
        if let Some(keys) = first_names(self.leases.failures.iter().map(|lease| &lease.name), count) {
            warnings.push(format!(
                "{count} lock(s) still kept by a `Lease` a minute after their work ended: {keys}; run \
                 `quorate failures` to see where"
            ));
        }
        warnings
    }
}

/// Quotes the first of `count` names. Returns `None` if there are none.
fn first_names<'a>(names: impl Iterator<Item = &'a String>, count: usize) -> Option<String> {
    let mut names: Vec<_> = names.take(MAX_NAMES).map(|name| format!("{name:?}")).collect();
    if names.len() < count {
        names.push("..".to_owned());
    }
    (count > 0).then(|| names.join(", "))
}

/// Returns everything that is failing anywhere in the cluster.
pub(crate) async fn list(cluster: &Cluster, private_text: PrivateText) -> Result<Response<Body>, Problem> {
    // Take the snapshot of the members first: a replica that does not answer may no longer be one afterwards.
    let nodes = Nodes::new(cluster).await?;
    let failures = cluster.list_failures().await;
    if let Some(error) = &failures.jobs_error {
        return Err(Problem::of_lock(error, cluster));
    }

    let mut report = Report {
        jobs: FailingList::new(failures.jobs, private_text),
        elections: FailingList::new(failures.elections, private_text),
        leases: FailingList::new(failures.leases, PrivateText::Shown),
        unanswered: nodes.unanswered(failures.unanswered),
        ..Report::default()
    };
    for (name, shards) in failures.shards {
        let shards = FailingList::new(shards, private_text);
        report.shards.push(ShardSet { name, shards });
    }
    for (key, due) in failures.missed {
        report.missed.push(Missed {
            key,
            due_ms: unix_ms(due),
            due: WallTime::from(due).to_string(),
        });
    }

    report.warnings = report.warnings();
    report.missed.truncate(MAX_JOBS);
    Ok(body::json(StatusCode::OK, JSON, &report))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_names_the_key_that_a_lease_blocks() {
        let mut report = Report::default();
        assert!(report.warnings().is_empty());

        report.leases.failing = 1;
        report.leases.failures.push(Failing {
            name: "shard:tenants/acme".into(),
            attempts: Attempts {
                attempts: 1,
                error: String::new(),
                at_ms: 0,
                host: None,
                next_attempt_ms: None,
            },
        });
        let [warning] = report.warnings().try_into().expect("one warning");
        assert!(warning.contains("`Lease`") && warning.contains("\"shard:tenants/acme\""));
    }
}
