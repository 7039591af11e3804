//! A client of `quorate agent`, over its Unix socket. Each request has a connection of its own, as with the command.

use super::servers::Status;
use anyhow::{Context as _, ensure};
use serde_json::Value;
use std::path::{Path, PathBuf};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;

/// Sends a request. Returns the first line of the answer's body, and the connection.
async fn request(socket: &Path, method: &str, path: &str) -> anyhow::Result<(Value, UnixStream)> {
    let mut stream = UnixStream::connect(socket).await?;
    // With HTTP/1.0, the body has no chunks.
    let head = format!("{method} {path} HTTP/1.0\r\nContent-Length: 0\r\n\r\n");
    stream.write_all(head.as_bytes()).await?;
    let mut lines = BufReader::new(&mut stream).lines();
    let status = lines
        .next_line()
        .await?
        .context("the agent has closed the connection")?;
    while lines.next_line().await?.is_some_and(|line| !line.is_empty()) {}
    let body = lines.next_line().await?.unwrap_or_default();
    ensure!(status.starts_with("HTTP/1.0 2"), "{method}: {status}: {body}");
    Ok((serde_json::from_str(&body).unwrap_or_default(), stream))
}

pub(super) async fn status(socket: &Path) -> anyhow::Result<Status> {
    let (status, _) = request(socket, "GET", "/v1/status").await?;
    ensure!(status["ready"] == true, "not ready: {}", status["warnings"]);
    let (members, _) = request(socket, "GET", "/v1/members").await?;
    let mut members = members.as_array().into_iter().flatten();
    Ok(Status {
        version: status["version"]
            .as_str()
            .context("the status names no version")?
            .into(),
        leads: members.any(|member| member["this"] == true && member["leader"] == true),
    })
}

pub(crate) struct Lock {
    socket: PathBuf,
    path: String,
    /// The path of the lease, and the connection that holds it.
    held: Option<(String, UnixStream)>,
}

impl Lock {
    pub(crate) fn new(socket: &Path, key: &str) -> Self {
        Self {
            socket: socket.into(),
            path: format!("/v1/locks/{key}"),
            held: None,
        }
    }

    pub(crate) async fn acquire(&mut self) -> anyhow::Result<()> {
        let (granted, connection) = request(&self.socket, "POST", &self.path).await?;
        let fields = granted["token"].as_str().zip(granted["secret"].as_str());
        let (token, secret) = fields.context("the grant has no token or no secret")?;
        self.held = Some((format!("/v1/leases/{token}?secret={secret}"), connection));
        Ok(())
    }

    pub(crate) async fn release(&mut self) -> anyhow::Result<()> {
        let (lease, _connection) = self.held.take().context("the lock was not held")?;
        request(&self.socket, "DELETE", &lease).await.map(drop)
    }
}
