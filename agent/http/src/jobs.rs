//! Requests about planned jobs.

use crate::body::{self, Body};
use crate::locks;
use crate::problem::Problem;
use futures_lite::stream;
use http::{Response, StatusCode};
use quorate_core::WallTime;
use quorate_driver::Cluster;
use quorate_driver::locks::RunPlan;
use serde::Serialize;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The latest time for which a run can be planned, in milliseconds since 1970. It is the end of the year 9999.
const MAX_DUE_MS: u64 = 253_402_300_799_999;
/// Maximum time that a removal waits for the lock of its job. Hosts that skip a run hold that lock for a moment.
const REMOVAL_WAIT: Duration = Duration::from_secs(2);

/// Returns the run that the fields of a request name, or `None` for a plain lock.
pub(crate) fn plan(due_ms: Option<u64>, within_ms: Option<u64>) -> Result<Option<RunPlan>, Problem> {
    match (due_ms, within_ms) {
        (None, None) => Ok(None),
        (Some(_), Some(_)) => Err(Problem::bad_request("due_ms and within_ms cannot be combined")),
        (Some(due_ms), None) if due_ms > MAX_DUE_MS => Err(Problem::bad_request(format!(
            "due_ms is {due_ms}; it must be 0 to {MAX_DUE_MS} milliseconds since 1970"
        ))),
        (Some(due_ms), None) => Ok(Some(RunPlan::At(UNIX_EPOCH + Duration::from_millis(due_ms)))),
        (None, Some(within_ms)) => Ok(Some(RunPlan::UnlessWithin(Duration::from_millis(within_ms)))),
    }
}

pub(crate) fn unix_ms(time: SystemTime) -> u64 {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// The last finished run of a job.
#[derive(Debug, Serialize)]
struct Record {
    key: String,
    due_ms: u64,
    /// The same time as a date.
    due: String,
}

impl Record {
    fn new(key: String, due: SystemTime) -> Self {
        let due_ms = unix_ms(due);
        let due = WallTime::from(due).to_string();
        Self { key, due_ms, due }
    }
}

/// Returns one line for each job whose key begins with `prefix`.
pub(crate) async fn list(cluster: &Cluster, prefix: String) -> Result<Response<Body>, Problem> {
    let runs = cluster.list_jobs().await;
    let runs = runs.map_err(|error| Problem::of_lock(&error, false, cluster))?;
    let runs = runs.into_iter().filter(move |(key, _)| key.starts_with(&prefix));
    let lines = runs.map(|(key, due)| body::line(&Record::new(key, due)));
    Ok(body::lines(stream::iter(lines)))
}

/// Removes the record of a job, and returns it.
pub(crate) async fn remove(cluster: &Cluster, key: String) -> Result<Response<Body>, Problem> {
    let removed = match cluster.job(&key).wait(REMOVAL_WAIT).remove_run().await {
        Ok(removed) => removed,
        Err(error) => return Err(locks::refusal(cluster, &key, error, true).await),
    };
    let due = removed.ok_or_else(|| Problem::not_found(format!("no run of {key:?} is recorded")))?;
    let record = Record::new(key, due);
    Ok(body::json(StatusCode::OK, "application/json", &record))
}
