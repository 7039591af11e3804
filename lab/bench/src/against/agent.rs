//! A `quorate agent` client that uses the Unix socket. It keeps one connection for its lock and one for
//! releases.

use super::servers::Status;
use anyhow::{Context as _, ensure};
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;
use std::io::Write as _;
use std::path::Path;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::net::unix::pipe::Receiver;

/// A connection that only waits for readability. tokio's `UnixStream` also registers for writability, which
/// Linux signals whenever the agent reads a request. The other systems' clients use TCP, which has no such
/// wake-ups.
struct Connection {
    /// A request always fits in the socket buffer, because the agent has read the previous one.
    requests: std::os::unix::net::UnixStream,
    answers: BufReader<Receiver>,
    line: String,
}

impl Connection {
    async fn open(socket: &Path) -> anyhow::Result<Self> {
        let stream = UnixStream::connect(socket).await?.into_std()?;
        Ok(Self {
            requests: stream.try_clone()?,
            answers: BufReader::new(Receiver::from_owned_fd_unchecked(stream.into())?),
            line: String::new(),
        })
    }

    /// Reads up to the next line that begins with one of these characters.
    async fn skip_to(&mut self, first: &[char]) -> anyhow::Result<&str> {
        loop {
            self.line.clear();
            let length = self.answers.read_line(&mut self.line).await?;
            ensure!(length > 0, "the agent closed the connection");
            if self.line.starts_with(first) {
                return Ok(&self.line);
            }
        }
    }

    /// Sends a request and returns the first line of the response body, skipping the rest of the previous
    /// response.
    async fn request<T: DeserializeOwned>(
        &mut self,
        method: &str,
        path: &str,
        body: &str,
    ) -> anyhow::Result<T> {
        let length = body.len();
        let request =
            format!("{method} {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {length}\r\n\r\n{body}");
        self.requests.write_all(request.as_bytes())?;
        let is_success = self.skip_to(&['H']).await?.starts_with("HTTP/1.1 2");
        let line = self.skip_to(&['{', '[']).await?;
        ensure!(is_success, "{method}: {line}");
        Ok(serde_json::from_str(line)?)
    }
}

pub(super) async fn status(socket: &Path) -> anyhow::Result<Status> {
    let mut connection = Connection::open(socket).await?;
    let status: Value = connection.request("GET", "/v1/status", "").await?;
    ensure!(status["ready"] == true, "not ready: {}", status["warnings"]);
    let members: Value = connection.request("GET", "/v1/members", "").await?;
    let mut members = members.as_array().into_iter().flatten();
    Ok(Status {
        version: status["version"]
            .as_str()
            .context("the status has no version")?
            .into(),
        leads: members.any(|member| member["this"] == true && member["leader"] == true),
    })
}

#[derive(Deserialize)]
struct Grant {
    token: String,
    secret: String,
}

pub(crate) struct Lock {
    path: String,
    holding: Connection,
    releasing: Connection,
    grant: Option<Grant>,
}

impl Lock {
    pub(crate) async fn connect(socket: &Path, key: &str) -> anyhow::Result<Self> {
        Ok(Self {
            path: format!("/v1/locks/{key}"),
            holding: Connection::open(socket).await?,
            releasing: Connection::open(socket).await?,
            grant: None,
        })
    }

    pub(crate) async fn acquire(&mut self) -> anyhow::Result<()> {
        self.grant = Some(
            self.holding
                .request("POST", &self.path, r#"{"reuse":true}"#)
                .await?,
        );
        Ok(())
    }

    pub(crate) async fn release(&mut self) -> anyhow::Result<()> {
        let Grant { token, secret } = self.grant.take().context("the lock was not held")?;
        let path = format!("/v1/leases/{token}?secret={secret}");
        self.releasing
            .request("DELETE", &path, "")
            .await
            .map(|IgnoredAny| ())
    }
}
