//! Locks that a service holds for its clients.

use crate::Api;
use crate::body::{self, Body};
use crate::problem::Problem;
use bytes::Bytes;
use futures_lite::{Stream, StreamExt as _, stream};
use http::{Response, StatusCode};
use quorate_driver::{Instant, Lease, LeaseState, LockGuard, LostReason, NotHeld, ReleaseError};
use serde::Serialize;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The held locks, by token.
#[derive(Debug, Default)]
pub(crate) struct Leases(Mutex<BTreeMap<u64, LockGuard>>);

impl Leases {
    fn guards(&self) -> MutexGuard<'_, BTreeMap<u64, LockGuard>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Keeps a lock for a client, and returns the lines that report its state. When they are dropped, the connection is
    /// closed. On a Unix socket the lock is then released. Otherwise it is held until its lease ends.
    pub(crate) fn hold(
        self: Arc<Self>,
        guard: LockGuard,
        clock: ClientClock,
        api: &Api,
    ) -> impl Stream<Item = Bytes> + Send + use<> {
        let lease = guard.lease();
        let mut guards = self.guards();
        // Guards whose connection was lost stay here until their leases have ended.
        guards.retain(|_, guard| !matches!(guard.state(), LeaseState::Ended(_)));
        guards.insert(lease.token(), guard);
        drop(guards);
        let connection = Connection {
            leases: self,
            lease,
            ends_are_reliable: api.access.ends_are_reliable(),
        };
        // The first line is always `granted`. Any other state needs a line of its own.
        let until = match connection.lease.state() {
            LeaseState::Held { until }
            | LeaseState::AtRisk { until }
            | LeaseState::Stopping { until, .. } => until,
            _ => clock.arrived,
        };
        let state = LeaseState::Held { until };
        let first = body::line(&Line::granted(
            &connection.lease,
            state,
            clock,
            api.warning.as_deref(),
        ));
        let changes = stream::unfold((connection, state), move |(connection, known)| async move {
            if matches!(known, LeaseState::Ended(_)) {
                return None;
            }
            let state = connection.lease.changed(known).await;
            let line = body::line(&Line::new(&connection.lease, state, clock));
            Some((line, (connection, state)))
        });
        stream::once(first).chain(changes)
    }

    pub(crate) fn state(&self, token: u64, clock: ClientClock) -> Result<Response<Body>, Problem> {
        let lease = self.guards().get(&token).map(|guard| guard.lease());
        let lease = lease.ok_or_else(|| unknown(token))?;
        let line = Line::new(&lease, lease.state(), clock);
        Ok(body::json(StatusCode::OK, "application/json", &line))
    }

    /// Releases a lock, and waits for the confirmation. An error means that another holder may have had it already.
    pub(crate) async fn release(&self, token: u64) -> Result<Response<Body>, Problem> {
        let guard = self.guards().remove(&token).ok_or_else(|| unknown(token))?;
        let confirmed = match guard.release().await {
            Ok(()) => true,
            // The client's work is valid, so this is not an error.
            Err(ReleaseError::Unconfirmed) => false,
            Err(error @ ReleaseError::Lost(_)) => {
                return Err(Problem::new(StatusCode::GONE, "lost", error.to_string()));
            }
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

fn unknown(token: u64) -> Problem {
    Problem::not_found(format!(
        "this process holds no lock with the token {token} for a client: it was released, or its lease has ended"
    ))
}

/// The connection of the client that holds a lock.
struct Connection {
    leases: Arc<Leases>,
    lease: Lease,
    ends_are_reliable: bool,
}

impl Drop for Connection {
    fn drop(&mut self) {
        let token = self.lease.token();
        let mut guards = self.leases.guards();
        if self.ends_are_reliable || matches!(self.lease.state(), LeaseState::Ended(_)) {
            guards.remove(&token);
        } else if let Some(guard) = guards.get(&token) {
            guard.stop_renewing();
        }
    }
}

/// Converts instants of the node to the clock of a client.
///
/// The client has read its clock before it sent the request. So its deadlines are early by the time that the request was
/// on its way, and never late.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClientClock {
    /// When the request arrived, on the clock of the node.
    pub(crate) arrived: Instant,
    /// The client's clock, from the request.
    pub(crate) now_ms: Option<u64>,
}

impl ClientClock {
    fn convert(self, instant: Instant) -> Option<u64> {
        let since = instant.saturating_since(self.arrived).as_millis();
        let since = u64::try_from(since).unwrap_or(u64::MAX);
        Some(self.now_ms?.saturating_add(since))
    }
}

/// The state of a lock, as one line of JSON.
#[derive(Debug, Serialize)]
struct Line<'a> {
    event: &'static str,
    key: &'a str,
    /// Text, because many readers of JSON round numbers above 2^53.
    token: String,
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
    fn new(lease: &'a Lease, state: LeaseState, clock: ClientClock) -> Self {
        let (event, reason, until) = match state {
            LeaseState::Held { until } => ("renewed", None, Some(until)),
            LeaseState::AtRisk { until } => ("at_risk", None, Some(until)),
            LeaseState::Stopping { reason, until } => ("stop", Some(reason), Some(until)),
            LeaseState::Ended(NotHeld::Lost(reason)) => ("lost", Some(reason), None),
            _ => ("released", None, None),
        };
        Self {
            event,
            key: lease.key(),
            token: lease.token().to_string(),
            reason,
            detail: reason.map(|reason| reason.to_string()),
            deadline_ms: until.and_then(|until| clock.convert(until)),
            left_ms: u64::try_from(lease.remaining().as_millis()).unwrap_or(u64::MAX),
            warning: None,
        }
    }

    /// Returns the first line about a lock.
    fn granted(lease: &'a Lease, state: LeaseState, clock: ClientClock, warning: Option<&'a str>) -> Self {
        Self {
            event: "granted",
            warning,
            ..Self::new(lease, state, clock)
        }
    }
}
