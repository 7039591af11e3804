//! Locks that a service holds for its clients.

use crate::Api;
use crate::body::{self, Body};
use crate::jobs;
use crate::problem::Problem;
use async_lock::OnceCell;
use bytes::Bytes;
use core::future::pending;
use futures_lite::{Stream, StreamExt as _, future, stream};
use http::header::CONNECTION;
use http::{HeaderValue, Response, StatusCode};
use quorate_driver::locks::RunOutcome;
use quorate_driver::{Cluster, JobError, Lease, LeaseState, LockError, LockGuard, LostReason, WorkError};
use serde::Serialize;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};
use subtle::ConstantTimeEq as _;

/// The locks that are held for clients.
#[derive(Default)]
pub(crate) struct Leases {
    by_token: Mutex<BTreeMap<u64, Held>>,
    /// Time of the last sweep, in whole seconds on the clock of the node.
    last_sweep: AtomicU64,
}

/// A lock that is held for a client.
struct Held {
    guard: LockGuard,
    /// Known only to the client. The token cannot protect the lock, because lists of locks show it.
    secret: String,
    is_run: bool,
    offer: Arc<Offer>,
    /// Number of open connections that hold the lock.
    connections: usize,
    /// Whether a connection has ended in a way that does not prove the end of its client.
    may_be_in_use: bool,
}

/// The first deadline of a lock. The client learns of no later deadline until it has confirmed the grant.
struct Offer {
    /// `Duration::MAX` if the client has not asked for such a deadline.
    until: Duration,
    confirmed: OnceCell<()>,
}

impl Offer {
    fn is_open(&self) -> bool {
        self.until != Duration::MAX && !self.confirmed.is_initialized()
    }

    fn confirm(&self) {
        // It fails only if it was called before. It does not block, because all calls hold the table of leases.
        let _ = self.confirmed.set_blocking(());
    }

    /// Returns a state as the client may learn it.
    fn limit(&self, state: LeaseState) -> LeaseState {
        let limit = if self.is_open() { self.until } else { Duration::MAX };
        match state {
            LeaseState::Held { until } => LeaseState::Held {
                until: until.min(limit),
            },
            LeaseState::AtRisk { until } => LeaseState::AtRisk {
                until: until.min(limit),
            },
            LeaseState::Stopping { reason, until } => LeaseState::Stopping {
                reason,
                until: until.min(limit),
            },
            state => state,
        }
    }
}

/// How a client wants its lock to be held.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Terms {
    pub(crate) clock: ClientClock,
    pub(crate) on_close: OnClose,
    /// Whether the connection stays open for more requests when the lock has ended.
    pub(crate) is_reused: bool,
    /// Time from the grant to the first deadline, if the client will confirm the grant.
    pub(crate) confirm_within: Option<Duration>,
}

/// The report of a client about its work, when it releases its lock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Report {
    pub(crate) outcome: Option<RunOutcome>,
    /// Whether the client has stopped its work, because it saw no renewal in time.
    pub(crate) is_lost: bool,
}

/// The effect of the end of a connection that holds a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OnClose {
    /// The client has promised that its work has ended by then.
    Release,
    /// The client may work until its deadline. A timeout of its HTTP library or a forwarder can close the connection.
    StopRenewing,
}

impl Leases {
    fn locks(&self) -> MutexGuard<'_, BTreeMap<u64, Held>> {
        self.by_token.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Forgets the locks that have neither a connection nor a lease. A sweep visits all locks, so it happens at most once a
    /// second.
    fn sweep(&self, now: Duration) {
        if self.last_sweep.fetch_max(now.as_secs(), Ordering::Relaxed) < now.as_secs() {
            self.locks()
                .retain(|_, held| held.connections > 0 || !has_ended(held.guard.state()));
        }
    }

    /// Keeps a lock for a client, and returns the response whose lines report its state. The lock is renewed as long as
    /// the body of that response lives.
    pub(crate) fn hold(
        self: Arc<Self>,
        guard: LockGuard,
        due: Option<SystemTime>,
        terms: Terms,
        api: &Api,
    ) -> Result<Response<Body>, Problem> {
        let lease = guard.lease();
        let (secret, clock) = (new_secret()?, terms.clock);
        let offer = Arc::new(Offer {
            until: terms
                .confirm_within
                .map_or(Duration::MAX, |time| api.cluster.now() + time),
            confirmed: OnceCell::new(),
        });
        // The first line is always `granted`. Any other state needs a line of its own.
        let until = match lease.state() {
            LeaseState::Held { until }
            | LeaseState::AtRisk { until }
            | LeaseState::Stopping { until, .. } => until,
            _ => clock.arrived,
        };
        let state = offer.limit(LeaseState::Held { until });
        let first = body::line(&Line {
            event: "granted",
            secret: Some(&secret),
            due_ms: due.map(jobs::unix_ms),
            warning: api.warning.as_deref(),
            ..Line::new(&lease, state, clock, &api.cluster)
        });
        let mut held = Held {
            guard,
            secret,
            is_run: due.is_some(),
            offer,
            connections: 0,
            may_be_in_use: false,
        };
        let connection = Connection::new(&self, &mut held, terms.on_close);
        self.sweep(api.cluster.now());
        self.locks().insert(lease.token(), held);
        let start = (connection, api.cluster.clone(), state);
        let changes = stream::unfold(start, move |(connection, cluster, known)| async move {
            if has_ended(known) {
                return None;
            }
            let state = connection.changed(known, &cluster).await;
            let line = body::line(&Line::new(&connection.lease, state, clock, &cluster));
            Some((line, (connection, cluster, state)))
        });
        let lines = stream::once(first).chain(changes);
        Ok(if terms.is_reused {
            body::lines(lines)
        } else {
            last_response(lines)
        })
    }

    /// Returns another response that holds a lock, and confirms the grant. The body is empty, and ends with the lease.
    pub(crate) fn share(
        self: &Arc<Self>,
        token: u64,
        secret: Option<&str>,
        on_close: OnClose,
    ) -> Result<Response<Body>, Problem> {
        let connection = Connection::new(self, find(&mut self.locks(), token, secret)?, on_close);
        self.confirm(token, secret)?;
        Ok(last_response(stream::unfold(
            connection,
            |connection| async move {
                let mut state = connection.lease.state();
                while !has_ended(state) {
                    state = connection.lease.changed(state).await;
                }
                None
            },
        )))
    }

    /// Returns whether a client has the lock with this token, and need not stop.
    pub(crate) fn is_held(&self, token: u64) -> bool {
        let state = self.locks().get(&token).map(|held| held.guard.state());
        matches!(state, Some(LeaseState::Held { .. } | LeaseState::AtRisk { .. }))
    }

    pub(crate) fn state(
        &self,
        token: u64,
        clock: ClientClock,
        cluster: &Cluster,
    ) -> Result<Response<Body>, Problem> {
        let locks = self.locks();
        let Held { guard, offer, .. } = locks.get(&token).ok_or_else(|| unknown(token))?;
        let line = Line::new(guard, offer.limit(guard.state()), clock, cluster);
        Ok(body::json(StatusCode::OK, "application/json", &line))
    }

    /// Lifts the first deadline of a lock, if the secret is right.
    pub(crate) fn confirm(&self, token: u64, secret: Option<&str>) -> Result<(), Problem> {
        find(&mut self.locks(), token, secret)?.offer.confirm();
        Ok(())
    }

    fn take_unconfirmed(&self, token: u64) -> Option<Held> {
        let mut locks = self.locks();
        let is_open = locks.get(&token)?.offer.is_open();
        is_open.then(|| locks.remove(&token))?
    }

    /// Removes a lock from the table, if the secret is right. Only the lock of a run can have an outcome.
    fn take(&self, token: u64, secret: Option<&str>, report: Report) -> Result<Held, Problem> {
        let mut locks = self.locks();
        if !find(&mut locks, token, secret)?.is_run && report.outcome.is_some() {
            return Err(Problem::bad_request(
                "outcome and finished=true need a lock that was taken with due_ms or within_ms",
            ));
        }
        locks.remove(&token).ok_or_else(|| unknown(token))
    }

    /// Releases a lock, and waits for the confirmation. An error means that another holder may have had it already.
    /// The outcome of a run is recorded first.
    pub(crate) async fn release(
        &self,
        token: u64,
        secret: Option<&str>,
        report: Report,
    ) -> Result<Response<Body>, Problem> {
        let Held {
            guard, is_run, offer, ..
        } = self.take(token, secret, report)?;
        if report.is_lost {
            guard.give_up();
        }
        // A client that has not confirmed the grant has not begun its run.
        let default = (is_run && !offer.is_open()).then_some(RunOutcome::Interrupted);
        let released = match report.outcome.or(default) {
            // The loss of the lock may be the cause of the failure.
            Some(RunOutcome::Failed { .. }) if report.is_lost || !guard.is_held() => {
                guard.finish_run(RunOutcome::Interrupted).await
            }
            Some(outcome) => guard.finish_run(outcome).await,
            None => guard.release().await.map_err(JobError::from),
        };
        let confirmed = match released {
            Ok(()) => true,
            Err(JobError::Work(
                WorkError::Lost(reason) | WorkError::NotAcquired(LockError::Lost(reason)),
            )) => {
                return Err(Problem::new(
                    StatusCode::GONE,
                    "lost",
                    LockError::Lost(reason).to_string(),
                ));
            }
            // The client's work is valid, so this is not an error.
            Err(_) => false,
        };
        let released = Released {
            released: true,
            confirmed,
        };
        Ok(body::json(StatusCode::OK, "application/json", &released))
    }
}

#[derive(Serialize)]
struct Released {
    released: bool,
    /// Whether the group has confirmed the release. Otherwise the lock may stay taken until its lease ends.
    confirmed: bool,
}

const fn has_ended(state: LeaseState) -> bool {
    matches!(state, LeaseState::Released | LeaseState::Lost(_))
}

fn unknown(token: u64) -> Problem {
    Problem::not_found(format!(
        "this process holds no lock with the token {token} for a client: it was released, or its lease has ended"
    ))
}

/// Returns the lock with this token, if the secret is right.
fn find<'a>(
    locks: &'a mut BTreeMap<u64, Held>,
    token: u64,
    secret: Option<&str>,
) -> Result<&'a mut Held, Problem> {
    let held = locks.get_mut(&token).ok_or_else(|| unknown(token))?;
    if secret.is_some_and(|secret| secret.as_bytes().ct_eq(held.secret.as_bytes()).into()) {
        return Ok(held);
    }
    let detail = "the secret of the lease is missing or wrong: add ?secret= from the line `granted`. To take a lock from another holder, revoke it";
    Err(Problem::new(StatusCode::FORBIDDEN, "forbidden", detail))
}

/// Returns 128 random bits as text.
fn new_secret() -> Result<String, Problem> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).map_err(|error| {
        let detail = format!("the system gives no random bytes for the secret of the lease: {error}");
        Problem::new(StatusCode::INTERNAL_SERVER_ERROR, "internal", detail)
    })?;
    Ok(format!("{:032x}", u128::from_le_bytes(bytes)))
}

/// Returns a response after which the server reads no further request from the connection. A process that inherits the
/// connection may have fewer rights than the client that opened it.
fn last_response(lines: impl Stream<Item = Bytes> + Send + 'static) -> Response<Body> {
    let mut response = body::lines(lines);
    let close = HeaderValue::from_static("close");
    response.headers_mut().insert(CONNECTION, close);
    response
}

/// A connection that holds a lock. After the last one has ended, the lock is released if each asked for that.
/// Otherwise it is held until its lease ends.
struct Connection {
    leases: Arc<Leases>,
    lease: Lease,
    offer: Arc<Offer>,
    on_close: OnClose,
}

impl Connection {
    fn new(leases: &Arc<Leases>, held: &mut Held, on_close: OnClose) -> Self {
        held.connections += 1;
        Self {
            leases: Arc::clone(leases),
            lease: held.guard.lease(),
            offer: Arc::clone(&held.offer),
            on_close,
        }
    }

    /// Waits until the state for the client is not `known`, and returns it. Releases the lock when the first deadline
    /// passes without a confirmation.
    async fn changed(&self, known: LeaseState, cluster: &Cluster) -> LeaseState {
        loop {
            let (is_open, state) = (self.offer.is_open(), self.lease.state());
            if self.offer.limit(state) != known {
                return self.offer.limit(state);
            }
            let offer_ends = async {
                if !is_open {
                    pending::<()>().await;
                }
                let confirmed = async { _ = self.offer.confirmed.wait().await };
                let left = self.offer.until.saturating_sub(cluster.now());
                let expired = async {
                    // After the end of the node, the lease ends too.
                    if cluster.sleep(left).await.is_err() {
                        pending::<()>().await;
                    }
                };
                future::or(confirmed, expired).await;
            };
            future::or(async { _ = self.lease.changed(state).await }, offer_ends).await;
            if self.offer.until <= cluster.now()
                && let Some(held) = self.leases.take_unconfirmed(self.lease.token())
            {
                let (key, token) = (self.lease.key(), self.lease.token());
                tracing::warn!(target: "quorate::locks", key, token, "a lock is released, because its client has not confirmed the grant");
                held.guard.give_up();
                let _ = held.guard.release().await;
                return LeaseState::Lost(LostReason::Expired);
            }
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        let token = self.lease.token();
        let mut locks = self.leases.locks();
        let Some(held) = locks.get_mut(&token) else {
            return;
        };
        held.connections -= 1;
        held.may_be_in_use |= self.on_close == OnClose::StopRenewing;
        if held.connections > 0 {
            return;
        }
        if held.may_be_in_use && !has_ended(self.lease.state()) {
            held.guard.stop_renewing();
        } else {
            locks.remove(&token);
        }
    }
}

/// Converts times of the node to the clock of a client.
///
/// The client has read its clock before it sent the request. So its deadlines are early by the time that the request was
/// on its way, and never late.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClientClock {
    /// When the request arrived, on the clock of the node.
    pub(crate) arrived: Duration,
    /// The client's clock, from the request.
    pub(crate) now_ms: Option<u64>,
}

impl ClientClock {
    fn convert(self, time: Duration) -> Option<u64> {
        let since = time.saturating_sub(self.arrived).as_millis();
        let since = u64::try_from(since).unwrap_or(u64::MAX);
        Some(self.now_ms?.saturating_add(since))
    }
}

/// The state of a lock, as one line of JSON.
#[derive(Serialize)]
struct Line<'a> {
    event: &'static str,
    key: &'a str,
    /// Text, because many readers of JSON round numbers above 2^53.
    token: String,
    /// Only in the first line.
    #[serde(skip_serializing_if = "Option::is_none")]
    secret: Option<&'a str>,
    /// Only in the first line about the lock of a run.
    #[serde(skip_serializing_if = "Option::is_none")]
    due_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<LostReason>,
    /// The reason as a sentence.
    #[serde(skip_serializing_if = "Option::is_none")]
    detail: Option<String>,
    /// When the next holder can get the lock, on the clock of the client.
    #[serde(skip_serializing_if = "Option::is_none")]
    deadline_ms: Option<u64>,
    /// Time until then.
    left_ms: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    warning: Option<&'a str>,
}

impl<'a> Line<'a> {
    fn new(lease: &'a Lease, state: LeaseState, clock: ClientClock, cluster: &Cluster) -> Self {
        let (event, reason, until) = match state {
            LeaseState::Held { until } => ("renewed", None, Some(until)),
            LeaseState::AtRisk { until } => ("at_risk", None, Some(until)),
            LeaseState::Stopping { reason, until } => ("stop", Some(reason), Some(until)),
            LeaseState::Lost(reason) => ("lost", Some(reason), None),
            _ => ("released", None, None),
        };
        let left = until.unwrap_or_default().saturating_sub(cluster.now());
        Self {
            event,
            key: lease.key(),
            token: lease.token().to_string(),
            secret: None,
            due_ms: None,
            reason,
            detail: reason.map(|reason| reason.to_string()),
            deadline_ms: until.and_then(|until| clock.convert(until)),
            left_ms: u64::try_from(left.as_millis()).unwrap_or(u64::MAX),
            warning: None,
        }
    }
}
