//! `/readyz` and `/v1/status`: whether the node is usable, and if not, why.

use crate::body::{self, Body};
use crate::node::{JSON, TEXT};
use crate::problem::{Problem, describe_grace};
use crate::{Api, drain, locks};
use async_lock::Mutex;
use core::net::SocketAddr;
use core::time::Duration;
use http::{Response, StatusCode};
use quorate_driver::Failure;
use quorate_driver::config::{LockMode, Security, WitnessUrl};
use quorate_driver::status::{ConsensusProblem, Status};
use quorate_driver::{Cluster, ClusterEvent, Health, LockError, Role};
use serde::Serialize;

/// How long to wait for the coordinator's answer. This is longer than an election, but shorter than the 5 s
/// that `quorate check` and the page wait.
const PING_LIMIT: Duration = Duration::from_secs(3);
/// How long the result of a ping is cached, so that many probes cause no more load than one.
const PING_INTERVAL: Duration = Duration::from_secs(1);

/// Pings the coordinator and caches the result.
#[derive(Debug, Default)]
pub(crate) struct Ping {
    last: Mutex<Option<PingResult>>,
}

#[derive(Clone, Copy, Debug)]
struct PingResult {
    ended_at: Duration,
    is_answered: bool,
}

impl Ping {
    async fn is_answered(&self, cluster: &Cluster) -> bool {
        // The mutex stays locked during the ping, so that concurrent probes share its result.
        let mut last = self.last.lock().await;
        if let Some(result) = *last
            && cluster.now().saturating_sub(result.ended_at) < PING_INTERVAL
        {
            return result.is_answered;
        }

        let answer = cluster.ping_coordinator(PING_LIMIT).await;
        let is_answered = !matches!(answer, Err(LockError::Timeout | LockError::NotOpen));
        *last = Some(PingResult {
            ended_at: cluster.now(),
            is_answered,
        });
        is_answered
    }
}

/// The node's state, both as a summary and in detail.
struct State {
    health: Health,
    status: Status,
}

impl State {
    async fn read(cluster: &Cluster) -> Result<Self, Problem> {
        Ok(Self {
            health: cluster.health().await?,
            status: cluster.status().await?,
        })
    }
}

/// Returns the node's state and, if the service is not ready, the reason.
async fn examine(api: &Api) -> Result<(State, Option<String>), Problem> {
    let state = State::read(&api.cluster).await?;
    if api.access.has_only_probes() {
        let reason = (!state.health.is_serving()).then(|| describe_not_ready(&state));
        return Ok((state, reason));
    }

    let reason = why_no_locks(api, &state);

    // A coordinator stops answering when its mandate ends, so a ping this close to the end would time out.
    let has_outage = matches!(
        state.health.problem,
        Some(ConsensusProblem::WitnessFails { locks_lost_in: Some(left), .. }) if left < PING_LIMIT
    );
    if reason.is_some() || has_outage || api.ping.is_answered(&api.cluster).await {
        return Ok((state, reason));
    }

    // The node may have found the cause while the ping was in flight.
    let state = State::read(&api.cluster).await?;
    let reason = why_no_locks(api, &state).unwrap_or_else(|| {
        format!(
            "no response from the coordinator within {PING_LIMIT:?}; \
             check that UDP traffic is allowed in both directions"
        )
    });
    Ok((state, Some(reason)))
}

/// Returns why a lock request would fail now, as far as the node can tell without asking the coordinator.
fn why_no_locks(api: &Api, state: &State) -> Option<String> {
    let health = &state.health;
    if api.is_draining() && !health.leaving {
        return Some(drain::REASON.to_owned());
    }
    // With fixed voters, a node that is no longer ready still counts as serving.
    if !health.is_serving() || !health.ready {
        return Some(describe_not_ready(state));
    }
    if let Some(reason) = locks::wrong_setting(&api.cluster) {
        return Some(format!("this node cannot take locks: {reason}"));
    }

    if health.can_lock() {
        None
    } else {
        describe_problem(state)
    }
}

fn describe_not_ready(state: &State) -> String {
    let health = &state.health;
    if health.leaving {
        return "this node is leaving the cluster".to_owned();
    }
    if let Some(reason) = &health.not_ready {
        return reason.to_string();
    }

    describe_problem(state).unwrap_or_else(|| "this node is looking for other members".to_owned())
}

fn describe_problem(State { health, status }: &State) -> Option<String> {
    let problem = health.problem.as_ref()?;

    let description = match (problem, health.grace_left) {
        (ConsensusProblem::Grace, Some(left)) => describe_grace(left),
        // The count in this problem omits the voters that still belong to their old group.
        (ConsensusProblem::TooFewVoters { .. }, _) if status.eligible_present < status.quorum_size => {
            let too_few = ConsensusProblem::no_quorum(status.eligible_present, status.quorum_size);
            too_few.to_string()
        }
        // An observer with seeds does not read the witness, so it cannot tell an election from the other
        // causes.
        (ConsensusProblem::InProgress, _)
            if status.role == Role::Observer && health.lock_mode == LockMode::Witness =>
        {
            "this observer has not found a coordinator; start an eligible node, or check the existing ones"
                .to_owned()
        }
        _ => problem.to_string(),
    };

    Some(description)
}

/// Answers with 200 if the service can be used, otherwise with 503 and the reason.
pub(crate) async fn ready(api: &Api) -> Result<Response<Body>, Problem> {
    let (State { health, .. }, reason) = examine(api).await?;

    // A witness outage hits all replicas at once, so failing the probe would take down the whole service.
    let is_witness_outage = matches!(
        health.problem,
        Some(ConsensusProblem::WitnessFails {
            locks_lost_in: Some(_),
            ..
        })
    );
    let rides_out = is_witness_outage && health.is_serving() && !api.is_draining();

    if let Some(reason) = reason
        && !rides_out
    {
        return Ok(body::text(
            StatusCode::SERVICE_UNAVAILABLE,
            TEXT,
            format!("{reason}\n"),
        ));
    }
    Ok(body::text(StatusCode::OK, TEXT, "ready\n"))
}

/// The body of the response to `GET /v1/status`.
#[derive(Serialize)]
struct StatusResponse {
    /// One sentence for each thing that needs an operator's attention, most important first.
    warnings: Vec<String>,
    /// Whether locks work here.
    ready: bool,
    draining: bool,
    version: &'static str,
    /// The witness URL, without its password.
    witness: Option<String>,
    /// The address that the node is bound to.
    local_addr: SocketAddr,
    health: Health,
    status: Status,
}

/// Returns the node's full status, the summary for people and probes, and any warnings.
pub(crate) async fn status(api: &Api) -> Result<Response<Body>, Problem> {
    let cluster = &api.cluster;
    let (mut state, not_ready) = examine(api).await?;
    let ready = not_ready.is_none();

    for failed in state.health.failed_loops.values_mut() {
        api.access.private_text().redact(&mut failed.error, "status");
    }

    // The reason for not being ready is often the consensus problem itself, which should appear only once.
    let mut warnings: Vec<String> = Vec::new();
    warnings.extend(not_ready);
    warnings.extend(describe_problem(&state));
    warnings.dedup();

    if matches!(cluster.config().security, Security::Insecure) {
        warnings.push(
            "this node is insecure: anyone who can reach it can join and read its traffic; set a key \
             and unset QUORATE_INSECURE"
                .to_owned(),
        );
    }

    let State { health, status } = state;
    warnings.extend(warnings_about_members(cluster, &health, &status));

    for (id, Failure { error, .. }) in &health.failed_loops {
        let (kind, name) = id.split_once(':').unwrap_or_default();
        warnings.push(format!(
            "this node has stopped running the {kind} {name:?}: {error}; fix the cause, and restart it"
        ));
    }

    let late = cluster.stats().await?.runs_late;
    if late > 0 {
        warnings.push(format!(
            "{late} job(s) overdue, or still running although a later run is due; see the log for their keys, \
             and `quorate locks` for their holders"
        ));
    }

    let response = StatusResponse {
        warnings,
        ready,
        draining: api.is_draining(),
        version: env!("CARGO_PKG_VERSION"),
        witness: cluster.config().locks.witness_url().map(WitnessUrl::name),
        local_addr: cluster.local_addr(),
        health,
        status,
    };
    Ok(body::json(StatusCode::OK, JSON, &response))
}

fn warnings_about_members(cluster: &Cluster, health: &Health, status: &Status) -> Vec<String> {
    let mut warnings = Vec::new();

    let present = status.eligible_present;
    let size = status.settings.cluster_size;
    let absent = absent_voters(cluster);
    if !absent.is_empty() {
        warnings.push(format!(
            "missing voters: {}; start these replicas, or correct their `name` to match `voters`",
            absent.join(", ")
        ));
    } else if health.has_quorum && present < usize::from(size) {
        warnings.push(format!(
            "only {present} of {size} eligible nodes are present; start the others"
        ));
    }

    if status.members_suspect > 0 {
        let suspects = status.members_suspect;
        warnings.push(format!(
            "{suspects} member(s) not responding; check their machines and the network"
        ));
    }

    if status.consensus.lacks_standby {
        warnings.push(
            "the second of two replicas is not the standby, so a coordinator crash would lose all locks; \
             if this lasts more than a minute, check that replica's network and its access to the witness"
                .to_owned(),
        );
    }
    if let Some(risk) = status.consensus.zone_risk {
        warnings.push(risk.to_string());
    }
    if status.consensus.is_witness_full {
        warnings.push(ClusterEvent::WitnessFull.to_string());
    }

    for &addr in &status.narrow_paths {
        warnings.push(ClusterEvent::large_datagrams_lost(addr).to_string());
    }
    for &(id, addr) in &status.unreachable {
        warnings.push(ClusterEvent::member_unreachable(id, addr).to_string());
    }

    if let Some(reason) = &status.unreachable_seeds
        && status.not_ready.is_none()
    {
        warnings.push(format!(
            "this node is alone because it cannot reach any of its seeds: {reason}"
        ));
    }
    for &addr in &status.virtual_seeds {
        warnings.push(ClusterEvent::virtual_seed(addr).to_string());
    }

    // Unknown keys get no warning, because any host can send a datagram with an unknown key.
    for process in &status.quarantined {
        // A quarantine outlasts its process by 30 s. A member at the same address shows that the fault has
        // been fixed.
        if cluster.members().iter().all(|member| member.addr != process.addr) {
            let event = ClusterEvent::quarantined(process.id, process.addr, process.reasons.clone());
            warnings.push(event.to_string());
        }
    }

    warnings
}

/// Returns the names in `voters` that belong neither to this node nor to another member.
fn absent_voters(cluster: &Cluster) -> Vec<&str> {
    let config = cluster.config();
    let members = cluster.members();
    let is_present = |name: &str| config.name == name || members.iter().any(|member| member.name == name);
    config
        .locks
        .voter_names()
        .iter()
        .map(String::as_str)
        .filter(|name| !is_present(name))
        .collect()
}
