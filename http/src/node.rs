//! Requests about the node and its members.

use crate::body::{self, Body};
use crate::problem::{Problem, describe_grace};
use core::net::SocketAddr;
use futures_lite::{future, stream};
use http::{Response, StatusCode};
use quorate_driver::status::{ConsensusProblem, MemberState, Status};
use quorate_driver::{Cluster, ClusterEvent, Health, Member, NodeId, Role};
use serde::Serialize;
use std::time::{SystemTime, UNIX_EPOCH};

const JSON: &str = "application/json";
const TEXT: &str = "text/plain; charset=utf-8";
/// The text format of Prometheus.
const METRICS: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Answers with 200 while the node runs. It needs no quorum: a restart would take another voter from the group.
pub(crate) async fn live(cluster: &Cluster) -> Result<Response<Body>, Problem> {
    cluster.health().await?;
    Ok(body::text(StatusCode::OK, TEXT, "the node runs\n"))
}

/// Answers with 200 if the node is of use, otherwise with 503 and the reason.
pub(crate) async fn ready(cluster: &Cluster) -> Result<Response<Body>, Problem> {
    let health = cluster.health().await?;
    if health.is_serving() {
        return Ok(body::text(StatusCode::OK, TEXT, "ready\n"));
    }
    let reason = why_not_serving(&health);
    Ok(body::text(
        StatusCode::SERVICE_UNAVAILABLE,
        TEXT,
        format!("{reason}\n"),
    ))
}

/// Returns a sentence for each thing that needs the attention of an operator, the most important first.
fn warnings(cluster: &Cluster, health: &Health, status: &Status) -> Vec<String> {
    let mut warnings = match health.is_serving() {
        true => Vec::from_iter(describe_problem(health)),
        false => vec![why_not_serving(health)],
    };
    let (present, size) = (status.voters_present, status.settings.cluster_size);
    let absent = absent_voters(cluster);
    if !absent.is_empty() {
        warnings.push(format!(
            "no member has these names of `voters`: {}. Start these replicas, or correct their `name`",
            absent.join(", ")
        ));
    } else if health.has_quorum && present < usize::from(size) {
        warnings.push(format!(
            "{present} of {size} voters are members: start the others"
        ));
    }
    if status.members_suspect > 0 {
        let suspects = status.members_suspect;
        warnings.push(format!(
            "members that do not answer at present: {suspects}. Check their machines and the network"
        ));
    }
    // The sentences of the events have the remedies.
    let excluded = status.quarantined.iter().map(|process| {
        let (id, addr, reasons) = (process.id, process.addr, process.reasons.clone());
        ClusterEvent::Quarantined { id, addr, reasons }
    });
    // Unknown keys are left out, because any host can send a datagram with an unknown key.
    warnings.extend(excluded.map(|event| event.to_string()));
    warnings
}

/// Returns the names in `voters` that neither this node nor a member has.
fn absent_voters(cluster: &Cluster) -> Vec<&str> {
    let (config, members) = (cluster.config(), cluster.members());
    let is_present = |name: &str| config.name == name || members.iter().any(|member| member.name == name);
    config
        .voters
        .iter()
        .map(String::as_str)
        .filter(|name| !is_present(name))
        .collect()
}

fn describe_problem(health: &Health) -> Option<String> {
    let problem = health.problem.as_ref()?;
    Some(match health.grace_left {
        Some(left) if *problem == ConsensusProblem::Grace => describe_grace(left),
        _ => problem.to_string(),
    })
}

fn why_not_serving(health: &Health) -> String {
    if health.leaving {
        return "this node is leaving the cluster".to_owned();
    }
    let not_ready = health.not_ready.as_ref().map(ToString::to_string);
    let reason = not_ready.or_else(|| describe_problem(health));
    reason.unwrap_or_else(|| "this node is looking for the other members".to_owned())
}

pub(crate) async fn metrics(cluster: &Cluster) -> Result<Response<Body>, Problem> {
    let stats = cluster.stats().await?;
    let text: String = stats.iter().map(|metric| format!("{metric}\n")).collect();
    Ok(body::text(StatusCode::OK, METRICS, text))
}

/// Returns the full status of the node, the summary for people and probes, and warnings.
pub(crate) async fn status(cluster: &Cluster) -> Result<Response<Body>, Problem> {
    #[derive(Serialize)]
    struct Answer {
        warnings: Vec<String>,
        /// Address that the node is bound to.
        local_addr: SocketAddr,
        health: Health,
        status: Status,
    }
    let (health, status) = (cluster.health().await?, cluster.status().await?);
    let answer = Answer {
        warnings: warnings(cluster, &health, &status),
        local_addr: cluster.local_addr(),
        health,
        status,
    };
    Ok(body::json(StatusCode::OK, JSON, &answer))
}

/// The members at one moment, this node included.
pub(crate) struct Nodes {
    this: Row,
    others: Vec<Member>,
    status: Status,
}

/// A member.
#[derive(Clone, Debug, Serialize)]
struct Row {
    id: NodeId,
    name: String,
    addr: Option<SocketAddr>,
    role: Role,
    state: MemberState,
    /// Whether the member has a seat in the group, as this node knows it.
    seat: bool,
    leader: bool,
    /// Whether this is the node that answers.
    this: bool,
}

impl Nodes {
    pub(crate) async fn new(cluster: &Cluster) -> Result<Self, Problem> {
        let status = cluster.status().await?;
        let this = Row {
            id: status.id,
            name: cluster.config().name.clone(),
            addr: status
                .addr
                .or_else(|| Some(cluster.local_addr()).filter(|addr| !addr.ip().is_unspecified())),
            role: status.role,
            state: MemberState::Alive,
            seat: false,
            leader: false,
            this: true,
        };
        Ok(Self {
            this,
            others: cluster.members(),
            status,
        })
    }

    /// Returns the name and the address of a member. A process that has departed has none.
    pub(crate) fn find(&self, id: NodeId) -> (&str, Option<SocketAddr>) {
        if id == self.this.id {
            return (&self.this.name, self.this.addr);
        }
        let member = self.others.iter().find(|member| member.id == id);
        member.map_or(("", None), |member| (&member.name, Some(member.addr)))
    }

    fn rows(self) -> Vec<Row> {
        let others = self.others.into_iter().map(|member| Row {
            id: member.id,
            name: member.name,
            addr: Some(member.addr),
            role: member.role,
            state: member.state,
            this: false,
            ..self.this.clone()
        });
        let mut rows: Vec<_> = core::iter::once(self.this.clone()).chain(others).collect();
        let group = &self.status.consensus;
        for row in &mut rows {
            row.seat = group.seats.iter().any(|seat| seat.node == row.id);
            row.leader = group.coordinator == Some(row.id);
        }
        rows.sort_by_key(|row| row.id);
        rows
    }
}

/// Returns all members, ordered by id.
pub(crate) async fn members(cluster: &Cluster) -> Result<Response<Body>, Problem> {
    let rows = Nodes::new(cluster).await?.rows();
    Ok(body::json(StatusCode::OK, JSON, &rows))
}

/// Returns a stream of the events from now on. It ends when the node begins to leave.
pub(crate) fn events(cluster: &Cluster) -> Response<Body> {
    #[derive(Serialize)]
    struct Line {
        /// Unix time of this process.
        time_ms: u64,
        /// The event as a sentence.
        text: String,
        event: ClusterEvent,
    }
    let (cluster, events) = (cluster.clone(), cluster.events());
    body::lines(stream::unfold(
        (cluster, events),
        |(cluster, mut events)| async move {
            let end = async {
                cluster.leaving().await;
                None
            };
            // Events come first, so that the last ones are not lost.
            let event = future::or(events.next(), end).await?;
            let time = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
            let line = body::line(&Line {
                time_ms: u64::try_from(time.as_millis()).unwrap_or(u64::MAX),
                text: event.to_string(),
                event,
            });
            Some((line, (cluster, events)))
        },
    ))
}
