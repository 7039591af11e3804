//! Requests to an agent.

pub(crate) mod answers;

use crate::agent::settings::NEEDS_LOCK_SETTING;
use crate::socket;
use anyhow::Context as _;
use bytes::Bytes;
use clap::Args;
use core::fmt;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use std::ffi::OsString;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

/// The bytes that are percent-encoded in a URL path.
const PATH: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'/')
    .remove(b'-')
    .remove(b'_')
    .remove(b'~');

/// An error returned by the agent, as a problem document (RFC 9457).
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Problem {
    #[serde(rename = "type")]
    kind: String,
    detail: answers::Text,
}

impl Problem {
    /// Returns the problem's kind, if `error` is a problem.
    pub(crate) fn kind_of(error: &anyhow::Error) -> Option<&str> {
        error.downcast_ref().map(Self::kind)
    }

    /// Returns the problem's kind, such as `held`.
    pub(crate) fn kind(&self) -> &str {
        self.kind.rsplit(':').next().unwrap_or("")
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The agent's message names the library's settings rather than the command's flags.
        match self.kind() {
            "not-configured" => f.write_str(NEEDS_LOCK_SETTING),
            _ => self.detail.fmt(f),
        }
    }
}

impl core::error::Error for Problem {}

/// The error returned when no agent is running, or when it has exited. The text is a sentence for the user.
#[derive(Debug)]
pub(crate) struct NoAgent(pub(crate) String);

impl fmt::Display for NoAgent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl core::error::Error for NoAgent {}

/// How long to wait for a response that is not a stream. This is longer than any preset's `message_timeout`.
const ANSWER_TIMEOUT: core::time::Duration = core::time::Duration::from_secs(15);

/// Finds the agent for each request, so that a command survives its restart.
#[derive(Clone, Debug, Args)]
pub(crate) struct Client {
    /// Path to the agent's socket. Default: $QUORATE_SOCKET, or else the agent's default.
    #[arg(long, value_name = "PATH", global = true)]
    socket: Option<PathBuf>,
}

/// Runs a command that waits for the agent.
pub(crate) fn block_on<T>(command: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("failed to start the async runtime")?;
    let result = runtime.block_on(command);

    // Dropping the runtime instead would wait for a DNS server that does not answer.
    runtime.shutdown_background();
    result
}

/// Percent-encodes a key, or any other text, for use in a URL.
pub(crate) fn encode(text: &str) -> impl fmt::Display {
    utf8_percent_encode(text, PATH)
}

impl Client {
    /// Returns a client that uses `socket`, unless a flag or variable has named another one.
    pub(crate) fn or_socket(&self, socket: Option<PathBuf>) -> Self {
        Self {
            socket: self.named_socket().or(socket),
        }
    }

    /// Returns the socket that the flag or the variable names.
    fn named_socket(&self) -> Option<PathBuf> {
        self.socket.clone().or_else(socket::from_variable)
    }

    /// Connects to the agent.
    pub(crate) fn connect(&self) -> anyhow::Result<UnixStream> {
        socket::connect(self.named_socket().as_deref())
    }

    /// Returns the argument that makes another `quorate` process use the same agent.
    pub(crate) fn to_argument(&self) -> Option<OsString> {
        let mut argument = OsString::from("--socket=");
        argument.push(self.socket.as_ref()?);
        Some(argument)
    }

    /// Sends a request on a new connection.
    ///
    /// # Errors
    /// A [`Problem`] if the agent refused the request. Any other error means that there is no agent, or that
    /// the connection was lost.
    pub(crate) async fn send(
        &self,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> anyhow::Result<Response<Incoming>> {
        send(self.connect()?, method, path, body).await
    }

    /// Sends a request without a body and reads the whole response.
    pub(crate) async fn read(&self, method: Method, path: &str) -> anyhow::Result<Bytes> {
        let exchange = async {
            let response = self.send(method, path, Bytes::new()).await?;
            read(response).await
        };

        let answer = tokio::time::timeout(ANSWER_TIMEOUT, exchange).await.ok();
        answer.with_context(|| {
            format!("the agent did not respond within {ANSWER_TIMEOUT:?}; check whether it is paused")
        })?
    }

    /// Reads a JSON value.
    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str) -> anyhow::Result<T> {
        parse(&self.read(Method::GET, path).await?)
    }

    /// Reads a stream of JSON values.
    pub(crate) async fn lines(&self, path: &str) -> anyhow::Result<Lines> {
        Ok(Lines::new(self.send(Method::GET, path, Bytes::new()).await?))
    }
}

/// Sends a request on this connection, which the response body keeps open.
pub(crate) async fn send(
    stream: UnixStream,
    method: Method,
    path: &str,
    body: Bytes,
) -> anyhow::Result<Response<Incoming>> {
    stream.set_nonblocking(true)?;
    let stream = TokioIo::new(tokio::net::UnixStream::from_std(stream)?);
    let (mut sender, connection) = http1::handshake(stream).await?;
    // The task's result can be ignored, because connection errors also surface in the response or its body.
    tokio::spawn(connection);

    let request = Request::builder()
        .method(method)
        .uri(path)
        .header("host", "localhost")
        .body(Full::new(body))?;
    let response = sender
        .send_request(request)
        .await
        .context("no response from the agent")?;
    if response.status().is_success() {
        return Ok(response);
    }

    let status = response.status();
    let problem: Problem = parse(&read(response).await?).with_context(|| unexpected(status))?;
    Err(problem.into())
}

fn unexpected(status: StatusCode) -> String {
    format!("unexpected response from the agent: {status}")
}

/// Reads a whole response body.
pub(crate) async fn read(response: Response<Incoming>) -> anyhow::Result<Bytes> {
    let body = response.into_body().collect().await;
    Ok(body.context("incomplete response from the agent")?.to_bytes())
}

/// Parses a response, or one line of it.
pub(crate) fn parse<T: DeserializeOwned>(json: &[u8]) -> anyhow::Result<T> {
    serde_json::from_slice(json).context("failed to parse the agent's response")
}

/// The lines of a stream.
#[derive(Debug)]
pub(crate) struct Lines {
    body: Incoming,
    unread: Vec<u8>,
}

impl Lines {
    pub(crate) fn new(response: Response<Incoming>) -> Self {
        Self {
            body: response.into_body(),
            unread: Vec::new(),
        }
    }

    /// Waits for the next line and parses it as JSON. Returns `None` at the end.
    ///
    /// # Errors
    /// A [`Problem`] if the agent cannot continue. Any other error means that the connection was lost, or
    /// that the line is malformed.
    ///
    /// # Cancel safety
    /// Cancel safe: dropping the future loses no line.
    pub(crate) async fn next<T: DeserializeOwned>(&mut self) -> anyhow::Result<Option<T>> {
        let line = self.next_line().await?;
        line.map(|line| parse(&line)).transpose()
    }

    /// Like [`next`](Self::next), but returns the raw line, including its newline.
    pub(crate) async fn next_line(&mut self) -> anyhow::Result<Option<Vec<u8>>> {
        loop {
            if let Some(end) = self.unread.iter().position(|&byte| byte == b'\n') {
                let rest = self.unread.split_off(end + 1);
                let line = core::mem::replace(&mut self.unread, rest);

                // After the status line, the agent can report an error only as the last line.
                return match serde_json::from_slice::<Problem>(&line) {
                    Ok(problem) => Err(problem.into()),
                    Err(_) => Ok(Some(line)),
                };
            }

            match self.body.frame().await {
                Some(frame) => {
                    let frame = frame.context("lost the connection to the agent")?;
                    self.unread.extend(frame.into_data().unwrap_or_default());
                }
                None => return Ok(None),
            }
        }
    }
}
