//! A `quorate agent` client that follows `docs/guide/http.md`.
//!
//! Faults only hit the agent. Its clients keep working until the last deadline they received, which puts that
//! deadline to the test.

use super::history::{History, Record, View, now};
use super::workload::{Guard, Node, TTL};
use anyhow::{Context as _, bail};
use http_body_util::BodyExt as _;
use hyper::Request;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::net::UnixStream;
use tokio::task::JoinSet;

pub(super) struct Agent {
    pub(super) socket: String,
    pub(super) history: History,
    /// Can be upgraded as long as the agent is running.
    pub(super) running: Weak<()>,
}

struct Response {
    body: Incoming,
    unread: Vec<u8>,
    _connection: JoinSet<hyper::Result<()>>,
}

#[derive(Deserialize)]
struct Line {
    event: String,
    token: String,
    deadline_ms: Option<u64>,
}

struct Lease {
    token: u64,
    deadline_ms: Arc<AtomicU64>,
    /// Dropping it closes the connection, which releases the lock.
    _reader: JoinSet<()>,
}

impl Agent {
    async fn request(&self, method: &str, path: &str, body: String) -> anyhow::Result<Response> {
        let stream = TokioIo::new(UnixStream::connect(&self.socket).await?);
        let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await?;
        let connection = JoinSet::from_iter([connection]);
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header("host", "localhost");
        let (head, body) = sender.send_request(request.body(body)?).await?.into_parts();
        if !head.status.is_success() {
            bail!("{}", String::from_utf8_lossy(&body.collect().await?.to_bytes()));
        }
        Ok(Response {
            body,
            unread: Vec::new(),
            _connection: connection,
        })
    }

    async fn get<T: DeserializeOwned>(&self, path: &str) -> anyhow::Result<T> {
        let response = self.request("GET", path, String::new()).await?;
        Ok(serde_json::from_slice(
            &response.body.collect().await?.to_bytes(),
        )?)
    }
}

impl Response {
    async fn line(&mut self) -> anyhow::Result<Line> {
        loop {
            if let Some(end) = self.unread.iter().position(|&byte| byte == b'\n') {
                return Ok(serde_json::from_slice(self.unread.drain(..=end).as_slice())?);
            }
            let frame = self
                .body
                .frame()
                .await
                .context("the agent closed the connection")??;
            self.unread.extend(frame.into_data().unwrap_or_default());
        }
    }
}

impl Line {
    /// Returns the time at which the work must stop.
    fn work_deadline_ms(&self) -> u64 {
        self.deadline_ms.filter(|_| self.event != "stop").unwrap_or(0)
    }
}

impl Node for Agent {
    async fn acquire(&self, key: &str) -> anyhow::Result<impl Guard> {
        let body = json!({"now_ms": now().as_millis(), "ttl_ms": TTL.as_millis()});
        let mut response = self
            .request(
                "POST",
                &format!("/v1/locks/{key}?release_on_close=true"),
                body.to_string(),
            )
            .await?;

        let grant = response.line().await?;
        let deadline_ms = Arc::new(AtomicU64::new(grant.work_deadline_ms()));
        Ok(Lease {
            token: grant.token.parse()?,
            deadline_ms: deadline_ms.clone(),
            _reader: JoinSet::from_iter([async move {
                while let Ok(line) = response.line().await {
                    deadline_ms.store(line.work_deadline_ms(), Ordering::Relaxed);
                }
            }]),
        })
    }

    async fn view(&self) -> anyhow::Result<View> {
        #[derive(Deserialize)]
        struct Status {
            health: Health,
        }
        #[derive(Deserialize)]
        struct Health {
            ready: bool,
            has_quorum: bool,
            #[serde(default)]
            has_standby: bool,
            coordinator: Option<String>,
        }
        #[derive(Deserialize)]
        struct Member {
            id: String,
            state: String,
            this: bool,
        }

        let Status { health } = self.get("/v1/status").await?;
        let members: Vec<Member> = self.get("/v1/members").await?;

        let (mut this, others): (Vec<_>, _) = members.into_iter().partition(|member| member.this);
        let entry = |member: Member| (member.id, member.state == "suspect");
        Ok(View {
            id: this.pop().context("the agent does not list itself")?.id,
            leader: health.coordinator,
            ready: health.ready,
            has_quorum: health.has_quorum,
            has_standby: health.has_standby,
            members: others.into_iter().map(entry).collect(),
        })
    }

    fn has_ended(&self) -> bool {
        self.running.strong_count() == 0
    }

    fn report(&self, record: Record) {
        self.history.insert(record);
    }
}

impl Guard for Lease {
    fn token(&self) -> u64 {
        self.token
    }

    fn is_held(&self) -> bool {
        now() < Duration::from_millis(self.deadline_ms.load(Ordering::Relaxed))
    }
}
