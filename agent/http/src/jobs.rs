//! Requests about scheduled jobs.

use crate::access::PrivateText;
use crate::body::{self, Body};
use crate::failures::Attempts;
use crate::problem::{Problem, Queueing};
use crate::{Caller, locks};
use futures_lite::stream;
use http::{Response, StatusCode};
use quorate_core::WallTime;
use quorate_driver::Cluster;
use quorate_driver::locks::{LastRun, RunOutcome, RunPlan};
use serde::Serialize;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The latest time that a run can be planned for, in milliseconds since 1970: the end of the year 9999.
const MAX_DUE_MS: u64 = 253_402_300_799_999;
/// How long a removal waits for the job's lock. Hosts that skip a run hold that lock briefly.
const REMOVAL_WAIT: Duration = Duration::from_secs(2);

/// The purpose for which a client requests a job's lock.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Purpose {
    /// To execute a run.
    Run,
    /// Only to record the outcome of a run that has already ended.
    LateRecord,
}

/// Returns the run that a request's fields describe, or `None` for a plain lock.
pub(crate) fn plan(
    due_ms: Option<u64>,
    within_ms: Option<u64>,
    purpose: Purpose,
) -> Result<Option<RunPlan>, Problem> {
    match (due_ms, within_ms) {
        (None, None) => Ok(None),
        (Some(_), Some(_)) => Err(Problem::bad_request("due_ms and within_ms cannot be combined")),
        (Some(due_ms), None) if due_ms > MAX_DUE_MS => Err(Problem::bad_request(format!(
            "due_ms must be 0 to {MAX_DUE_MS} (Unix time in milliseconds), got {due_ms}"
        ))),
        (Some(due_ms), None) => {
            let due = UNIX_EPOCH + Duration::from_millis(due_ms);
            match purpose {
                Purpose::Run => Ok(Some(RunPlan::At(due))),
                Purpose::LateRecord => Ok(Some(RunPlan::Ended(due))),
            }
        }
        (None, Some(within_ms)) => Ok(Some(RunPlan::UnlessWithin(Duration::from_millis(within_ms)))),
    }
}

/// Returns the outcome that a release's parameters describe. While the node drains, a failure counts as an
/// interruption.
pub(crate) fn outcome(
    name: Option<&str>,
    is_finished: bool,
    is_draining: bool,
) -> Result<Option<RunOutcome>, Problem> {
    let outcome = match (name, is_finished) {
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
            let detail = format!("outcome must be succeeded, failed or interrupted, got {name:?}");
            return Err(Problem::bad_request(detail));
        }
    };

    Ok(Some(outcome))
}

/// Returns the response to a request that is skipped because the run for `due` has already failed.
pub(crate) async fn failure(cluster: &Cluster, key: &str, due: SystemTime) -> Problem {
    let last = cluster.job(key).last_run().await.ok().flatten();
    let host = last.filter(|last| last.due == due).and_then(|last| last.host);

    let detail = format!(
        "the run of {key:?} due at {} already failed{} and will not be retried; \
         to repeat it, use `quorate jobs rm`, and ask for the same due time",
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
    /// `due_ms`, formatted as a date.
    due: String,
    outcome: String,
    /// Whether the outcome is final, so that the run is not retried.
    finished: bool,
    host: Option<String>,
    took_ms: Option<u128>,
    last_success_ms: Option<u64>,
    failure: Option<Attempts>,
    /// The latest missed run, unless the job has succeeded since.
    missed_ms: Option<u64>,
    /// `missed_ms`, formatted as a date.
    missed: Option<String>,
}

impl Record {
    fn new(key: String, run: LastRun, private_text: PrivateText) -> Self {
        Self {
            key,
            due_ms: unix_ms(run.due),
            due: WallTime::from(run.due).to_string(),
            outcome: run.outcome.to_string(),
            finished: run.outcome.is_final(),
            host: run.host,
            took_ms: run.took.map(|took| took.as_millis()),
            last_success_ms: run.last_success.map(unix_ms),
            failure: run.failure.map(|failure| Attempts::new(failure, private_text)),
            missed_ms: run.missed.map(unix_ms),
            missed: run.missed.map(|due| WallTime::from(due).to_string()),
        }
    }
}

/// Returns one line for each job whose key begins with `prefix`.
pub(crate) async fn list(
    cluster: &Cluster,
    prefix: String,
    private_text: PrivateText,
) -> Result<Response<Body>, Problem> {
    let runs = cluster
        .list_jobs()
        .await
        .map_err(|error| Problem::of_lock(&error, cluster))?;

    let lines = runs
        .into_iter()
        .filter(move |(key, _)| key.starts_with(&prefix))
        .map(move |(key, run)| body::line(&Record::new(key, run, private_text)));
    Ok(body::lines(stream::iter(lines)))
}

/// The run that a client asks for.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Run {
    /// The latest scheduled run, unless it has succeeded.
    Latest,
    Extra,
}

/// The answer to a request for a run. The times are `None` if the latest run had already succeeded.
#[derive(Debug, Serialize)]
struct Performed {
    key: String,
    ran: bool,
    due_ms: Option<u64>,
    /// `due_ms`, formatted as a date.
    due: Option<String>,
}

/// Has a replica that schedules the job perform a run, and waits for its outcome.
pub(crate) async fn run_now(
    cluster: &Cluster,
    key: String,
    run: Run,
    caller: Option<&Caller>,
) -> Result<Response<Body>, Problem> {
    // Log first, because the caller can cancel this future by closing its connection.
    let caller = caller.map_or("unknown", Caller::as_str);
    tracing::info!(target: "quorate::jobs", key, ?run, caller, "running a job at a client's request");

    let job = cluster.job(&key);
    let result = match run {
        Run::Latest => job.run_now().await,
        Run::Extra => job.run_extra().await.map(Some),
    };
    let due = result.map_err(|error| Problem::of_run_now(&error, cluster))?;

    let performed = Performed {
        key,
        ran: due.is_some(),
        due_ms: due.map(unix_ms),
        due: due.map(|due| WallTime::from(due).to_string()),
    };
    Ok(body::json(StatusCode::OK, "application/json", &performed))
}

/// Removes a job's record and returns it.
pub(crate) async fn remove(
    cluster: &Cluster,
    key: String,
    private_text: PrivateText,
) -> Result<Response<Body>, Problem> {
    let job = cluster.job(&key).wait(REMOVAL_WAIT);
    let removal = async {
        let last = job.last_run().await?;
        job.remove_run().await.map(|_| last)
    };

    let last = match removal.await {
        Ok(last) => last,
        Err(error) => return Err(locks::refusal(cluster, &key, error, Queueing::Allowed).await),
    };
    let Some(last) = last else {
        return Err(Problem::not_found(format!("no run recorded for {key:?}")));
    };

    let record = Record::new(key, last, private_text);
    Ok(body::json(StatusCode::OK, "application/json", &record))
}
