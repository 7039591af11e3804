//! Requests about locks.

use crate::body::{self, Body};
use crate::jobs::{self, Purpose};
use crate::leases::{ClientClock, Confirmation, Granted, OnClose, Terms};
use crate::node::Nodes;
use crate::problem::{Problem, Queueing};
use crate::{Api, Caller};
use bytes::Bytes;
use futures_lite::{StreamExt as _, future, stream};
use http::{Response, StatusCode};
use quorate_driver::config::LockMode;
use quorate_driver::locks::{LockFilter, LockInfo, LockPages, LockRow, RunPlan};
use quorate_driver::{Cluster, JobError, LockError, LockGuard, WorkError};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

/// The allowed range of `confirm_ms`.
const CONFIRM_MS: RangeInclusive<u64> = 100..=300_000;
/// A client whose lock is granted this soon has only just been awake, so it may skip the confirmation.
const PROMPT_GRANT: Duration = Duration::from_millis(100);
/// The metadata key that marks a request which only records the end of a run.
const LATE_RECORD: &str = "late_record";

/// Returns the reason if this node's settings prevent it from holding locks for clients, whatever the state
/// of its cluster.
pub(crate) fn wrong_setting(cluster: &Cluster) -> Option<&'static str> {
    match cluster.config().locks.mode() {
        LockMode::Off => Some("no lock mode is configured"),
        LockMode::Alone => Some(
            "the `alone` lock mode is unsafe for clients, which can outlive this node and its locks; \
             use a witness, such as a file",
        ),
        _ => None,
    }
}

/// The body of a lock request. All fields are optional.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct LockRequest {
    /// The client's clock.
    now_ms: Option<u64>,
    /// The maximum time in the queue. Without it, the request waits for as long as the connection is open.
    wait_ms: Option<u64>,
    ttl_ms: Option<u64>,
    /// The time from the grant to the first deadline, which is extended once the client confirms the grant.
    confirm_ms: Option<u64>,
    /// Whether a plain lock that is granted promptly counts as confirmed.
    skip_confirm: bool,
    /// Whether the client will reuse the connection after the lock has ended, and will not pass it to another
    /// process.
    reuse: bool,
    mode: Mode,
    priority: u8,
    metadata: BTreeMap<String, String>,
    /// The time that the job's run is planned for, since 1970.
    due_ms: Option<u64>,
    /// Skips the job's run if a finished run began less than this long ago.
    within_ms: Option<u64>,
    /// Whether the run is performed even if the cluster may have forgotten that it has finished.
    catch_up: bool,
}

impl LockRequest {
    /// Parses a request body, which may be empty.
    fn parse(body: &[u8]) -> Result<Self, Problem> {
        let request: Self = match body.trim_ascii() {
            b"" => Self::default(),
            body => serde_json::from_slice(body)
                .map_err(|error| Problem::bad_request(format!("invalid request body: {error}")))?,
        };

        if let Some(confirm_ms) = request.confirm_ms
            && !CONFIRM_MS.contains(&confirm_ms)
        {
            let (least, most) = CONFIRM_MS.into_inner();
            let detail = format!("confirm_ms must be {least} to {most}, got {confirm_ms}");
            return Err(Problem::bad_request(detail));
        }

        Ok(request)
    }

    /// Returns the run that the request is for, or `None` for a plain lock.
    fn run_plan(&self) -> Result<Option<RunPlan>, Problem> {
        let purpose = if self.metadata.contains_key(LATE_RECORD) {
            Purpose::LateRecord
        } else {
            Purpose::Run
        };

        let plan = jobs::plan(self.due_ms, self.within_ms, purpose)?;
        if plan.is_some() && !matches!(self.mode, Mode::Exclusive) {
            return Err(Problem::bad_request(
                "mode must be exclusive when due_ms or within_ms is set",
            ));
        }

        Ok(plan)
    }

    fn wait(&self) -> Duration {
        self.wait_ms.map_or(Duration::MAX, Duration::from_millis)
    }

    fn queueing(&self) -> Queueing {
        if self.wait().is_zero() {
            Queueing::NotAllowed
        } else {
            Queueing::Allowed
        }
    }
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

    let request = LockRequest::parse(body)?;
    let plan = request.run_plan()?;
    let may_skip_confirm = request.skip_confirm && plan.is_none();
    let mut terms = Terms {
        clock: ClientClock {
            arrived,
            now_ms: request.now_ms,
        },
        on_close,
        is_reused: request.reuse,
        confirmation: request.confirm_ms.map_or(Confirmation::NotAsked, |ms| {
            Confirmation::Within(Duration::from_millis(ms))
        }),
    };

    let granted = match plan {
        Some(plan) => begin_run(&api.cluster, key, request, plan).await?,
        None => Granted::Lock(take_lock(&api.cluster, key, request).await?),
    };
    if may_skip_confirm && api.cluster.system_now().saturating_sub(arrived) <= PROMPT_GRANT {
        terms.confirmation = Confirmation::Skipped;
    }
    Arc::clone(&api.leases).hold(granted, terms, api)
}

/// Takes a job's lock for a run.
async fn begin_run(
    cluster: &Cluster,
    key: &str,
    request: LockRequest,
    plan: RunPlan,
) -> Result<Granted, Problem> {
    let queueing = request.queueing();
    let mut job = cluster.job(key).priority(request.priority).wait(request.wait());
    if let Some(ttl_ms) = request.ttl_ms {
        job = job.ttl(Duration::from_millis(ttl_ms));
    }
    if request.catch_up {
        job = job.catch_up();
    }
    for (name, value) in request.metadata {
        job = job.metadata(name, value);
    }

    // Boxing keeps this large future out of every request's future, which is copied several times.
    let error = match Box::pin(job.begin_run(plan)).await {
        Ok(Some((run, due))) => return Ok(Granted::Run(run, due)),
        Ok(None) => {
            return Err(Problem::new(
                StatusCode::CONFLICT,
                "finished",
                "this run or a later one already succeeded",
            ));
        }
        Err(JobError::Work(WorkError::NotAcquired(error))) => error,
        Err(JobError::FailedBefore { due, .. }) => return Err(jobs::failure(cluster, key, due).await),
        Err(error) => return Err(Problem::of_run(&error)),
    };

    Err(refusal(cluster, key, error, queueing).await)
}

/// Takes a lock that does not belong to a job's run.
async fn take_lock(cluster: &Cluster, key: &str, request: LockRequest) -> Result<LockGuard, Problem> {
    let queueing = request.queueing();
    let mut lock = match request.mode {
        Mode::Exclusive => cluster.lock(key),
        Mode::Shared => cluster.lock_shared(key),
        Mode::Units { units, capacity } => cluster.semaphore(key, capacity).units(units),
    };

    lock = lock.priority(request.priority).wait(request.wait());
    if let Some(ttl_ms) = request.ttl_ms {
        lock = lock.ttl(Duration::from_millis(ttl_ms));
    }
    for (name, value) in request.metadata {
        lock = lock.metadata(name, value);
    }

    let acquired = lock.acquire().await;
    match acquired {
        Ok(guard) => Ok(guard),
        Err(error) => Err(refusal(cluster, key, error, queueing).await),
    }
}

/// Explains why a lock was not granted.
pub(crate) async fn refusal(cluster: &Cluster, key: &str, error: LockError, queueing: Queueing) -> Problem {
    if !matches!(error, LockError::Timeout | LockError::NotOpen) {
        return Problem::of_refusal(&error, queueing, cluster);
    }

    // These two errors do not carry their cause, but the node's health may show it.
    let health = match cluster.health().await {
        Ok(health) => health,
        Err(closed) => return closed.into(),
    };
    if let Some(left) = health.grace_left {
        return Problem::not_open(left);
    }

    if queueing == Queueing::NotAllowed {
        return match error {
            LockError::Timeout => Problem::unanswered(health.problem.as_ref()),
            _ => Problem::of_lock(&error, cluster),
        };
    }

    match cluster.lock_info(key).await {
        // The request was waiting for the cluster, so the client must not conclude that another holder is
        // doing the work.
        Err(LockError::Timeout) => Problem::unanswered(health.problem.as_ref()),
        Err(LockError::NotOpen) => Problem::of_lock(&LockError::NotOpen, cluster),
        info => {
            let holder = info.ok().as_ref().and_then(find_holder);
            Problem::of_refusal(&holder.unwrap_or(error), queueing, cluster)
        }
    }
}

/// Returns an error that names the holder, for a request that has waited, or `None` if the lock has no holder
/// now.
fn find_holder(info: &LockInfo) -> Option<LockError> {
    let holder = info.holders.first()?;
    let held = quorate_core::LockError::Held {
        token: holder.token?,
        owner: holder.owner,
        left: holder.left?,
        waiting: u32::try_from(info.waiters.len()).unwrap_or(u32::MAX),
    };
    Some(held.into())
}

/// A holder or waiter.
#[derive(Debug, Serialize)]
struct Row<'a> {
    key: &'a str,
    node: String,
    name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    addr: Option<String>,
    /// Only set for holders.
    #[serde(skip_serializing_if = "Option::is_none")]
    token: Option<String>,
    mode: Mode,
    ttl_ms: u128,
    /// A lower bound on how long the lock has been held or waited for.
    age_ms: u128,
    #[serde(skip_serializing_if = "Option::is_none")]
    left_ms: Option<u128>,
    revoked: bool,
    /// The position in the queue, starting at 1. Only set in the response about a single lock.
    #[serde(skip_serializing_if = "Option::is_none")]
    position: Option<usize>,
    /// The values of a repeated name are joined with commas, as in HTTP headers.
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
        Self {
            key: &row.key,
            node: row.owner.to_string(),
            name: nodes.name(row.owner).to_owned(),
            addr: nodes.addr(row.owner).map(|addr| addr.to_string()),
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
/// Listing 20,000 locks takes about 2,000 round trips to the coordinator. The response is therefore a stream,
/// which the client reads at its own pace and which is never in memory as a whole.
pub(crate) async fn list(cluster: &Cluster, keys: Keys) -> Result<Response<Body>, Problem> {
    let filter = match keys.prefix.as_str() {
        "" => LockFilter::new(),
        prefix => LockFilter::new().key(&format!("{prefix}*")),
    };
    let mut listing = Listing {
        pages: cluster.list_locks(filter),
        nodes: Nodes::new(cluster).await?,
        keys,
        cluster: cluster.clone(),
    };

    // Fetch the first page before sending the status line: it shows whether the group answers at all.
    let first = listing.next_page().await?;

    let rest = stream::unfold(Some(listing), |listing| async move {
        let mut listing = listing?;
        match listing.next_page().await {
            Ok(Some(page)) => Some((page, Some(listing))),
            Ok(None) => None,
            // The status line has already been sent, so the error becomes the last line.
            Err(problem) => Some((body::line(&problem), None)),
        }
    });
    Ok(body::lines(stream::iter(first).chain(rest)))
}

/// A list of locks that is being streamed to a client.
struct Listing {
    pages: LockPages,
    nodes: Nodes,
    keys: Keys,
    cluster: Cluster,
}

impl Listing {
    /// Returns the rows of the next page as lines, or `None` after the last page.
    async fn next_page(&mut self) -> Result<Option<Bytes>, Problem> {
        let Some(page) = self.pages.next().await else {
            return Ok(None);
        };
        let rows = page.map_err(|error| Problem::of_lock(&error, &self.cluster))?;

        // Check the prefix again: it can contain `*` and `?`, which the filter treats as wildcards.
        let lines = rows
            .iter()
            .filter(|row| row.key.starts_with(&self.keys.prefix) && *row.key > *self.keys.after)
            .flat_map(|row| body::line(&Row::new(row, &self.nodes)));
        Ok(Some(lines.collect()))
    }
}

/// The holders and waiters of one lock. The waiters are in the order in which they will get it.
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
    let info = cluster
        .lock_info(key)
        .await
        .map_err(|error| Problem::of_lock(&error, cluster))?;
    let nodes = Nodes::new(cluster).await?;
    let info = Info::new(key, &info, &nodes);
    Ok(body::json(StatusCode::OK, "application/json", &info))
}

/// Returns a stream of a lock's holders and waiters: one line immediately, and one after each change. It ends
/// when the node starts to leave.
pub(crate) async fn watch(cluster: &Cluster, key: String) -> Result<Response<Body>, Problem> {
    let to_problem = |error| Problem::of_lock(&error, cluster);

    // A watch would wait indefinitely for a quorum, whereas this call fails if there is none.
    cluster.lock_info(&key).await.map_err(to_problem)?;
    let watch = cluster.watch_lock(&key).await.map_err(to_problem)?;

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

/// Revokes a lock and returns its holder.
pub(crate) async fn revoke(
    cluster: &Cluster,
    key: &str,
    token: Option<u64>,
    caller: Option<&Caller>,
) -> Result<Response<Body>, Problem> {
    // Without a token, the revocation could hit a holder that the caller has never seen.
    let Some(token) = token else {
        return Err(Problem::bad_request("missing ?token= with the holder's token"));
    };

    let to_problem = |error| Problem::of_lock(&error, cluster);
    let info = cluster.lock_info(key).await.map_err(to_problem)?;
    let Some(holder) = info.holders.iter().find(|row| row.token == Some(token)) else {
        return Err(Problem::not_found(format!(
            "{key:?} is not held with token {token}"
        )));
    };

    // Log first, because the caller can cancel this future by closing its connection.
    let caller = caller.map_or("unknown", Caller::as_str);
    tracing::warn!(target: "quorate::locks", key, token, caller, "revoking a lock at a client's request");

    let was_revoked = cluster.revoke(token).await.map_err(to_problem)?;
    if !was_revoked {
        return Err(Problem::not_found(format!(
            "{key:?} was released before it could be revoked"
        )));
    }

    let nodes = Nodes::new(cluster).await?;
    let row = Row {
        revoked: true,
        ..Row::new(holder, &nodes)
    };
    Ok(body::json(StatusCode::OK, "application/json", &row))
}
