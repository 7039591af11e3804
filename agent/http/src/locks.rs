//! Requests about locks.

use crate::body::{self, Body};
use crate::jobs;
use crate::leases::{ClientClock, OnClose, Terms};
use crate::node::Nodes;
use crate::problem::Problem;
use crate::{Api, Caller};
use bytes::Bytes;
use futures_lite::{StreamExt as _, future, stream};
use http::{Response, StatusCode};
use quorate_driver::config::LockMode;
use quorate_driver::locks::{LockFilter, LockInfo, LockPages, LockRow};
use quorate_driver::{Cluster, Job, JobError, LockBuilder, LockError, WorkError};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

/// The range of `confirm_ms`.
const CONFIRM_MS: RangeInclusive<u64> = 100..=300_000;
/// The name in the metadata of a request that only records the end of a run.
const LATE_RECORD: &str = "late_record";

/// Returns why this node can hold no locks for clients, whatever the state of its cluster.
pub(crate) fn wrong_setting(cluster: &Cluster) -> Option<&'static str> {
    match cluster.config().locks.mode() {
        LockMode::Off => Some("this node has no setting for locks"),
        LockMode::Alone => Some(
            "with the setting alone, locks end with this node, and a client could outlive it: use a witness, such as a file",
        ),
        _ => None,
    }
}

/// The body of a request for a lock. All fields can be left out.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct LockRequest {
    /// The client's clock.
    now_ms: Option<u64>,
    /// Maximum time in the queue. Without it, the request waits as long as the connection is open.
    wait_ms: Option<u64>,
    ttl_ms: Option<u64>,
    /// Time from the grant to the first deadline, which is extended when the client confirms the grant.
    confirm_ms: Option<u64>,
    /// Whether the client uses the connection again after the lock, and passes it to no other process.
    reuse: bool,
    mode: Mode,
    priority: u8,
    metadata: BTreeMap<String, String>,
    /// Time for which the run of a job is planned, since 1970.
    due_ms: Option<u64>,
    /// The run of a job is skipped if a finished run began less than this time ago.
    within_ms: Option<u64>,
}

/// How many holders a lock can have.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
#[serde(
    rename_all = "snake_case",
    deny_unknown_fields,
    expecting = r#"mode must be "exclusive", "shared" or {"units": 1, "capacity": 10}"#
)]
enum Mode {
    #[default]
    Exclusive,
    /// Shared with other holders in this mode.
    Shared,
    #[serde(untagged)]
    Units { units: u32, capacity: u32 },
}

impl Mode {
    fn of(row: &LockRow) -> Self {
        match (row.units, row.capacity) {
            (u32::MAX, u32::MAX) => Self::Exclusive,
            (_, u32::MAX) => Self::Shared,
            (units, capacity) => Self::Units { units, capacity },
        }
    }
}

/// Takes a lock and returns the stream that holds it.
pub(crate) async fn acquire(
    api: &Api,
    arrived: Duration,
    key: &str,
    body: &[u8],
    on_close: OnClose,
) -> Result<Response<Body>, Problem> {
    if let Some(reason) = wrong_setting(&api.cluster) {
        return Err(Problem::new(
            StatusCode::SERVICE_UNAVAILABLE,
            "not-configured",
            reason,
        ));
    }
    let request: LockRequest = match body.trim_ascii() {
        b"" => LockRequest::default(),
        body => serde_json::from_slice(body)
            .map_err(|error| Problem::bad_request(format!("the body: {error}")))?,
    };
    if let Some(confirm_ms) = request.confirm_ms.filter(|time| !CONFIRM_MS.contains(time)) {
        let (least, most) = CONFIRM_MS.into_inner();
        let detail = format!("confirm_ms is {confirm_ms}; it must be {least} to {most}");
        return Err(Problem::bad_request(detail));
    }
    let has_ended = request.metadata.contains_key(LATE_RECORD);
    let plan = jobs::plan(request.due_ms, request.within_ms, has_ended)?;
    if plan.is_some() && !matches!(request.mode, Mode::Exclusive) {
        return Err(Problem::bad_request(
            "with due_ms or within_ms, the mode must be exclusive",
        ));
    }
    let cluster = &api.cluster;
    let ttl = request.ttl_ms.map(Duration::from_millis);
    let wait = request.wait_ms.map_or(Duration::MAX, Duration::from_millis);
    let metadata = request.metadata.into_iter();
    let acquired = if let Some(plan) = plan {
        let mut job = cluster.job(key).priority(request.priority).wait(wait);
        job = ttl.into_iter().fold(job, Job::ttl);
        job = metadata.fold(job, |job, (name, value)| job.metadata(name, value));
        // The box keeps this large future out of the future of each request, which is copied several times.
        match Box::pin(job.begin_run(plan)).await {
            Ok(Some((guard, due))) => Ok((guard, Some(due))),
            Ok(None) => {
                return Err(Problem::new(
                    StatusCode::CONFLICT,
                    "finished",
                    "this run, or a later one, has succeeded",
                ));
            }
            Err(JobError::Work(WorkError::NotAcquired(error))) => Err(error),
            Err(JobError::FailedBefore { due }) => return Err(jobs::failure(cluster, key, due).await),
            Err(error) => return Err(Problem::of_run(&error)),
        }
    } else {
        let mut lock = match request.mode {
            Mode::Exclusive => cluster.lock(key),
            Mode::Shared => cluster.lock_shared(key),
            Mode::Units { units, capacity } => cluster.semaphore(key, capacity).units(units),
        };
        lock = ttl
            .into_iter()
            .fold(lock.priority(request.priority).wait(wait), LockBuilder::ttl);
        lock = metadata.fold(lock, |lock, (name, value)| lock.metadata(name, value));
        lock.acquire().await.map(|guard| (guard, None))
    };
    let (guard, due) = match acquired {
        Ok(acquired) => acquired,
        Err(error) => return Err(refusal(cluster, key, error, !wait.is_zero()).await),
    };
    let now_ms = request.now_ms;
    let terms = Terms {
        clock: ClientClock { arrived, now_ms },
        on_close,
        is_reused: request.reuse,
        confirm_within: request.confirm_ms.map(Duration::from_millis),
    };
    Arc::clone(&api.leases).hold(guard, due, terms, api)
}

/// Explains why a lock was not granted. `waits` is whether the request could wait in the queue.
pub(crate) async fn refusal(cluster: &Cluster, key: &str, error: LockError, waits: bool) -> Problem {
    if !matches!(error, LockError::Timeout | LockError::NotOpen) {
        return Problem::of_lock(&error, waits, cluster);
    }
    let health = match cluster.health().await {
        Ok(health) => health,
        Err(closed) => return closed.into(),
    };
    if let Some(left) = health.grace_left {
        return Problem::not_open(left);
    }
    if !waits {
        return match error {
            LockError::Timeout => Problem::unanswered(health.problem.as_ref()),
            _ => Problem::of_lock(&error, false, cluster),
        };
    }
    match cluster.lock_info(key).await {
        // The request has waited for the cluster. A client must not conclude that another holder does the work.
        Err(LockError::Timeout) => Problem::unanswered(health.problem.as_ref()),
        info => {
            let holder = info.ok().as_ref().and_then(find_holder);
            Problem::of_lock(&holder.unwrap_or(error), true, cluster)
        }
    }
}

/// Returns the error that names the holder, for a request that has waited. `None` if there is no holder now.
fn find_holder(info: &LockInfo) -> Option<LockError> {
    let holder = info.holders.first()?;
    Some(LockError::Held {
        token: holder.token?,
        owner: holder.owner,
        left: holder.left?,
        waiting: u32::try_from(info.waiters.len()).unwrap_or(u32::MAX),
    })
}

/// A holder or waiter.
#[derive(Debug, Serialize)]
struct Row<'a> {
    key: &'a str,
    node: String,
    name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    addr: Option<String>,
    /// Only for holders. Text, because many readers of JSON round numbers above 2^53.
    #[serde(skip_serializing_if = "Option::is_none")]
    token: Option<String>,
    mode: Mode,
    ttl_ms: u128,
    /// How long the lock is held or waited for, at least.
    age_ms: u128,
    #[serde(skip_serializing_if = "Option::is_none")]
    left_ms: Option<u128>,
    revoked: bool,
    /// Place in the queue, from 1 on. Only in the answer about one lock.
    #[serde(skip_serializing_if = "Option::is_none")]
    position: Option<usize>,
    /// Values of a repeated name are joined by commas, as in headers of HTTP.
    metadata: BTreeMap<&'a str, String>,
}

impl<'a> Row<'a> {
    fn new(row: &'a LockRow, nodes: &Nodes) -> Self {
        let mut metadata: BTreeMap<&str, String> = BTreeMap::new();
        for (name, value) in &row.metadata {
            let values = metadata.entry(name).or_default();
            if !values.is_empty() {
                values.push(',');
            }
            values.push_str(value);
        }
        let (name, addr) = nodes.find(row.owner);
        let name = name.to_owned();
        Self {
            key: &row.key,
            node: row.owner.to_string(),
            name,
            addr: addr.map(|addr| addr.to_string()),
            token: row.token.map(|token| token.to_string()),
            mode: Mode::of(row),
            ttl_ms: row.ttl.as_millis(),
            age_ms: row.age.as_millis(),
            left_ms: row.left.map(|left| left.as_millis()),
            revoked: row.revoked,
            position: None,
            metadata,
        }
    }
}

/// The keys that begin with `prefix` and are greater than `after`.
pub(crate) struct Keys {
    pub(crate) prefix: String,
    pub(crate) after: String,
}

/// Returns one line for each holder and each waiter of these keys.
///
/// A list of 20,000 locks takes about 2,000 round trips to the coordinator. So it is a stream, which the client reads at its
/// own pace, and never in memory as a whole.
pub(crate) async fn list(cluster: &Cluster, keys: Keys) -> Result<Response<Body>, Problem> {
    let filter = match keys.prefix.as_str() {
        "" => LockFilter::new(),
        prefix => LockFilter::new().key(&format!("{prefix}*")),
    };
    let mut pages = cluster.list_locks(filter);
    let nodes = Nodes::new(cluster).await?;
    // The first page shows whether the group answers at all.
    let first = next_page(&mut pages, &nodes, &keys, cluster).await?;
    let rest = stream::unfold(Some((pages, nodes, keys, cluster.clone())), |state| async move {
        let (mut pages, nodes, keys, cluster) = state?;
        match next_page(&mut pages, &nodes, &keys, &cluster).await {
            Ok(page) => Some((page?, Some((pages, nodes, keys, cluster)))),
            // The status line was sent already, so the error is the last line.
            Err(problem) => Some((body::line(&problem), None)),
        }
    });
    Ok(body::lines(stream::iter(first).chain(rest)))
}

/// Returns the rows of the next page as lines, or `None` after the last page.
async fn next_page(
    pages: &mut LockPages,
    nodes: &Nodes,
    keys: &Keys,
    cluster: &Cluster,
) -> Result<Option<Bytes>, Problem> {
    let Some(page) = pages.next().await else {
        return Ok(None);
    };
    let rows = page.map_err(|error| Problem::of_lock(&error, false, cluster))?;
    // A prefix can contain `*` and `?`, which the filter treats as wildcards.
    let rows = rows
        .iter()
        .filter(|row| row.key.starts_with(&keys.prefix) && *row.key > *keys.after);
    let lines = rows.flat_map(|row| body::line(&Row::new(row, nodes)));
    Ok(Some(lines.collect()))
}

/// The holders and waiters of one lock, in the order in which the waiters will get it.
#[derive(Debug, Serialize)]
struct Info<'a> {
    key: &'a str,
    holders: Vec<Row<'a>>,
    waiters: Vec<Row<'a>>,
}

impl<'a> Info<'a> {
    fn new(key: &'a str, info: &'a LockInfo, nodes: &Nodes) -> Self {
        let waiter = |(position, row)| Row {
            position: Some(position),
            ..Row::new(row, nodes)
        };
        Self {
            key,
            holders: info.holders.iter().map(|row| Row::new(row, nodes)).collect(),
            waiters: (1..).zip(&info.waiters).map(waiter).collect(),
        }
    }
}

pub(crate) async fn info(cluster: &Cluster, key: &str) -> Result<Response<Body>, Problem> {
    let info = cluster.lock_info(key).await;
    let info = info.map_err(|error| Problem::of_lock(&error, false, cluster))?;
    let nodes = Nodes::new(cluster).await?;
    let info = Info::new(key, &info, &nodes);
    Ok(body::json(StatusCode::OK, "application/json", &info))
}

/// Returns a stream with the holders and waiters of a lock: one line at once, and one after each change. It ends when
/// the node begins to leave.
pub(crate) async fn watch(cluster: &Cluster, key: String) -> Result<Response<Body>, Problem> {
    // A watch waits for a quorum without a limit. This fails if there is none.
    let info = cluster.lock_info(&key).await;
    info.map_err(|error| Problem::of_lock(&error, false, cluster))?;
    let watch = cluster.watch_lock(&key).await;
    let watch = watch.map_err(|error| Problem::of_lock(&error, false, cluster))?;
    let state = (watch, key, cluster.clone());
    Ok(body::lines(stream::unfold(
        state,
        |(mut watch, key, cluster)| async move {
            let end = async {
                cluster.leaving().await;
                None
            };
            let info = future::or(watch.next(), end).await?;
            let nodes = Nodes::new(&cluster).await.ok()?;
            let line = body::line(&Info::new(&key, &info, &nodes));
            Some((line, (watch, key, cluster)))
        },
    )))
}

/// Revokes a lock, and returns its holder.
pub(crate) async fn revoke(
    cluster: &Cluster,
    key: &str,
    token: Option<u64>,
    caller: Option<&Caller>,
) -> Result<Response<Body>, Problem> {
    // Without the token, this could hit a holder that the caller has never seen.
    let token = token.ok_or_else(|| Problem::bad_request("add ?token= with the token of the holder"))?;
    let to_problem = |error| Problem::of_lock(&error, false, cluster);
    let info = cluster.lock_info(key).await.map_err(to_problem)?;
    let holder = info.holders.iter().find(|row| row.token == Some(token));
    let holder =
        holder.ok_or_else(|| Problem::not_found(format!("{key:?} is not held with the token {token}")))?;
    // Logged first, because the caller can end this future by closing its connection.
    let caller = caller.map_or("unknown", Caller::as_str);
    tracing::warn!(target: "quorate::locks", key, token, caller, "a client revokes a lock");
    if !cluster.revoke(token).await.map_err(to_problem)? {
        return Err(Problem::not_found(format!(
            "{key:?} was released in the meantime"
        )));
    }
    let nodes = Nodes::new(cluster).await?;
    let row = Row {
        revoked: true,
        ..Row::new(holder, &nodes)
    };
    Ok(body::json(StatusCode::OK, "application/json", &row))
}
