//! Requests about planned jobs.

use crate::body::{self, Body};
use crate::locks;
use crate::problem::Problem;
use futures_lite::stream;
use http::{Response, StatusCode};
use quorate_core::WallTime;
use quorate_driver::Cluster;
use quorate_driver::locks::{LastRun, RunOutcome, RunPlan};
use serde::Serialize;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The latest time for which a run can be planned, in milliseconds since 1970. It is the end of the year 9999.
const MAX_DUE_MS: u64 = 253_402_300_799_999;
/// Maximum time that a removal waits for the lock of its job. Hosts that skip a run hold that lock for a moment.
const REMOVAL_WAIT: Duration = Duration::from_secs(2);

/// Returns the run that the fields of a request name, or `None` for a plain lock. `has_ended` is whether
/// the request only records the outcome.
pub(crate) fn plan(
    due_ms: Option<u64>,
    within_ms: Option<u64>,
    has_ended: bool,
) -> Result<Option<RunPlan>, Problem> {
    match (due_ms, within_ms) {
        (None, None) => Ok(None),
        (Some(_), Some(_)) => Err(Problem::bad_request("due_ms and within_ms cannot be combined")),
        (Some(due_ms), None) if due_ms > MAX_DUE_MS => Err(Problem::bad_request(format!(
            "due_ms is {due_ms}; it must be 0 to {MAX_DUE_MS} milliseconds since 1970"
        ))),
        (Some(due_ms), None) => {
            let plan = if has_ended { RunPlan::Ended } else { RunPlan::At };
            Ok(Some(plan(UNIX_EPOCH + Duration::from_millis(due_ms))))
        }
        (None, Some(within_ms)) => Ok(Some(RunPlan::UnlessWithin(Duration::from_millis(within_ms)))),
    }
}

/// Returns the outcome that the parameters of a release name. While the node drains, a failure counts as an interruption.
pub(crate) fn outcome(
    name: Option<&str>,
    is_finished: bool,
    is_draining: bool,
) -> Result<Option<RunOutcome>, Problem> {
    Ok(Some(match (name, is_finished) {
        (None, false) => return Ok(None),
        (None | Some("succeeded"), _) => RunOutcome::Succeeded,
        (Some("failed"), _) if is_draining => RunOutcome::Interrupted,
        (Some("failed"), _) => RunOutcome::Failed { retry: !is_finished },
        (Some("interrupted"), false) => RunOutcome::Interrupted,
        (Some("interrupted"), true) => {
            return Err(Problem::bad_request(
                "outcome=interrupted and finished=true cannot be combined",
            ));
        }
        (Some(name), _) => {
            let detail = format!("outcome is {name:?}; it must be succeeded, failed or interrupted");
            return Err(Problem::bad_request(detail));
        }
    }))
}

/// Returns the answer to a request that is skipped because the run for `due` has failed.
pub(crate) async fn failure(cluster: &Cluster, key: &str, due: SystemTime) -> Problem {
    let last = cluster.job(key).last_run().await.ok().flatten();
    let host = last.filter(|last| last.due == due).and_then(|last| last.host);
    let detail = format!(
        "the run of {key:?} for {} has failed{}, and is not repeated: `quorate jobs rm` allows another attempt",
        WallTime::from(due),
        host.map(|host| format!(" on {host}")).unwrap_or_default(),
    );
    Problem::new(StatusCode::CONFLICT, "failed", detail)
}

pub(crate) fn unix_ms(time: SystemTime) -> u64 {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// The last attempt at a run of a job.
#[derive(Debug, Serialize)]
struct Record {
    key: String,
    due_ms: u64,
    /// The same time as a date.
    due: String,
    outcome: String,
    /// Whether the run is not repeated.
    finished: bool,
    host: Option<String>,
    took_ms: Option<u128>,
    last_success_ms: Option<u64>,
}

impl Record {
    fn new(key: String, run: LastRun) -> Self {
        Self {
            key,
            due_ms: unix_ms(run.due),
            due: WallTime::from(run.due).to_string(),
            outcome: run.outcome.to_string(),
            finished: run.outcome.is_final(),
            host: run.host,
            took_ms: run.took.map(|took| took.as_millis()),
            last_success_ms: run.last_success.map(unix_ms),
        }
    }
}

/// Returns one line for each job whose key begins with `prefix`.
pub(crate) async fn list(cluster: &Cluster, prefix: String) -> Result<Response<Body>, Problem> {
    let runs = cluster.list_jobs().await;
    let runs = runs.map_err(|error| Problem::of_lock(&error, false, cluster))?;
    let runs = runs.into_iter().filter(move |(key, _)| key.starts_with(&prefix));
    let lines = runs.map(|(key, run)| body::line(&Record::new(key, run)));
    Ok(body::lines(stream::iter(lines)))
}

/// Removes the record of a job, and returns it.
pub(crate) async fn remove(cluster: &Cluster, key: String) -> Result<Response<Body>, Problem> {
    let job = cluster.job(&key).wait(REMOVAL_WAIT);
    let removal = async {
        let last = job.last_run().await?;
        job.remove_run().await.map(|_| last)
    };
    let last = match removal.await {
        Ok(last) => last,
        Err(error) => return Err(locks::refusal(cluster, &key, error, true).await),
    };
    let last = last.ok_or_else(|| Problem::not_found(format!("no run of {key:?} is recorded")))?;
    Ok(body::json(
        StatusCode::OK,
        "application/json",
        &Record::new(key, last),
    ))
}
