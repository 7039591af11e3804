//! Requests about the node and its members.

use crate::access::PrivateText;
use crate::body::{self, Body};
use crate::problem::Problem;
use bytes::Bytes;
use core::net::SocketAddr;
use futures_lite::{future, stream};
use http::{Response, StatusCode};
use quorate_driver::status::{MemberState, Status};
use quorate_driver::{Cluster, ClusterEvent, Member, MessageError, NodeId, Role};
use serde::{Serialize, Serializer};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

pub(crate) const JSON: &str = "application/json";
pub(crate) const TEXT: &str = "text/plain; charset=utf-8";
/// The Prometheus text format.
const METRICS: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Answers with 200 while the node is running. This does not require a quorum, because restarting the node
/// would take yet another voter out of the group.
pub(crate) async fn live(cluster: &Cluster) -> Result<Response<Body>, Problem> {
    cluster.health().await?;
    Ok(body::text(StatusCode::OK, TEXT, "alive\n"))
}

/// Whether the metrics include the gauge that is labelled with job keys. It is hidden from anonymous clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum JobKeys {
    Shown,
    Hidden,
}

/// Returns the metrics in the Prometheus text format.
pub(crate) async fn metrics(cluster: &Cluster, job_keys: JobKeys) -> Result<Response<Body>, Problem> {
    let mut stats = cluster.stats().await?;
    if job_keys == JobKeys::Hidden {
        stats = stats.without_keys();
    }

    Ok(body::text(StatusCode::OK, METRICS, stats.to_string()))
}

/// A snapshot of the members, including this node.
pub(crate) struct Nodes {
    this: MemberRow,
    others: Vec<Member>,
    status: Status,
}

/// A member.
#[derive(Clone, Debug, Serialize)]
struct MemberRow {
    id: NodeId,
    name: String,
    /// The member's zone, or empty if it has none.
    zone: String,
    addr: Option<SocketAddr>,
    role: Role,
    state: MemberState,
    /// Whether the member has begun to shut down.
    leaving: bool,
    #[serde(serialize_with = "escape")]
    metadata: Bytes,
    /// The member's quorate version, or empty if it is unknown.
    version: String,
    /// Whether the member is a voter, as far as this node knows.
    voter: bool,
    leader: bool,
    /// Whether this is the node that answers.
    this: bool,
}

/// Serializes bytes as text, in which those that are not UTF-8 look like `\xff`.
fn escape<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    let chunks = bytes.utf8_chunks();
    let text = chunks.map(|chunk| format!("{}{}", chunk.valid(), chunk.invalid().escape_ascii()));
    serializer.serialize_str(&text.collect::<String>())
}

/// A replica that did not answer, so that its part is missing from a list.
#[derive(Debug, Serialize)]
pub(crate) struct Unanswered {
    node: NodeId,
    name: String,
    error: String,
}

impl Nodes {
    pub(crate) async fn new(cluster: &Cluster) -> Result<Self, Problem> {
        let status = cluster.status().await?;

        let this = MemberRow {
            id: status.id,
            name: cluster.config().name.clone(),
            zone: cluster.config().zone.clone(),
            addr: status
                .addr
                .or_else(|| Some(cluster.local_addr()).filter(|addr| !addr.ip().is_unspecified())),
            role: status.role,
            state: MemberState::Alive,
            leaving: status.leaving,
            metadata: cluster.metadata(),
            version: env!("CARGO_PKG_VERSION").into(),
            voter: false,
            leader: false,
            this: true,
        };

        Ok(Self {
            this,
            others: cluster.members(),
            status,
        })
    }

    /// Returns a member's name, which is empty if the process has departed.
    pub(crate) fn name(&self, id: NodeId) -> &str {
        if id == self.this.id {
            return &self.this.name;
        }
        match self.other(id) {
            Some(member) => &member.name,
            None => "",
        }
    }

    /// Returns a member's address. A process that has departed has none.
    pub(crate) fn addr(&self, id: NodeId) -> Option<SocketAddr> {
        if id == self.this.id {
            return self.this.addr;
        }
        self.other(id).map(|member| member.addr)
    }

    /// Adds the members' names to the errors of a request to all of them.
    pub(crate) fn unanswered(&self, errors: Vec<(NodeId, MessageError)>) -> Vec<Unanswered> {
        let describe = |(node, error): (NodeId, MessageError)| Unanswered {
            node,
            name: self.name(node).to_owned(),
            error: error.to_string(),
        };
        errors.into_iter().map(describe).collect()
    }

    fn other(&self, id: NodeId) -> Option<&Member> {
        self.others.iter().find(|member| member.id == id)
    }

    fn rows(self) -> Vec<MemberRow> {
        let others = self.others.into_iter().map(|member| MemberRow {
            id: member.id,
            name: member.name,
            zone: member.zone,
            addr: Some(member.addr),
            role: member.role,
            state: member.state,
            leaving: member.leaving,
            metadata: member.metadata,
            version: member.release,
            this: false,
            ..self.this.clone()
        });
        let mut rows: Vec<_> = core::iter::once(self.this.clone()).chain(others).collect();

        let group = &self.status.consensus;
        for row in &mut rows {
            let mut voters = group.voters.iter().chain(&group.announced_voters);
            row.leader = group.coordinator == Some(row.id);
            row.voter = row.leader || voters.any(|voter| voter.node == row.id);
        }

        rows.sort_by_key(|row| row.id);
        rows
    }
}

/// Returns all members, ordered by id.
pub(crate) async fn members(cluster: &Cluster, private_text: PrivateText) -> Result<Response<Body>, Problem> {
    let mut rows = Nodes::new(cluster).await?.rows();
    for row in &mut rows {
        private_text.redact_metadata(&mut row.metadata);
    }
    Ok(body::json(StatusCode::OK, JSON, &rows))
}

/// An event, as a line of JSON.
#[derive(Serialize)]
struct EventLine {
    /// Unix time, by this process's clock.
    time_ms: u64,
    /// The event as a sentence.
    text: String,
    event: ClusterEvent,
}

fn event_line(mut event: ClusterEvent, age: Duration, private_text: PrivateText) -> Bytes {
    match &mut event {
        ClusterEvent::RunFailed { error, .. } => private_text.redact(error, "failures"),
        ClusterEvent::MemberJoined(member)
        | ClusterEvent::MemberUpdated(member)
        | ClusterEvent::MemberLeft { member, .. } => private_text.redact_metadata(&mut member.metadata),
        _ => {}
    }

    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    body::line(&EventLine {
        time_ms: u64::try_from(now.saturating_sub(age).as_millis()).unwrap_or(u64::MAX),
        text: event.to_string(),
        event,
    })
}

/// Returns the recent events, oldest first.
pub(crate) fn recent_events(cluster: &Cluster, private_text: PrivateText) -> Response<Body> {
    let events = cluster.events().recent();
    let now = cluster.now();

    let lines: Vec<_> = events
        .into_iter()
        .map(|(time, event)| event_line(event, now.saturating_sub(time), private_text))
        .collect();
    body::lines(stream::iter(lines))
}

/// Returns a stream of all future events. It ends when the node starts to leave.
pub(crate) fn events(cluster: &Cluster, private_text: PrivateText) -> Response<Body> {
    let events = cluster.events().without_initial_joins();
    body::lines(stream::unfold(
        (cluster.clone(), events),
        move |(cluster, mut events)| async move {
            let end = async {
                cluster.leaving().await;
                None
            };

            // Poll the events first, so that the last ones are not lost.
            let event = future::or(events.next(), end).await?;
            Some((event_line(event, Duration::ZERO, private_text), (cluster, events)))
        },
    ))
}
