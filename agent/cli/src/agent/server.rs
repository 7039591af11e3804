//! Serves HTTP on the Unix socket and over TCP, with limits for the time, memory and files that a client can use.

mod hangup;
mod slots;

use anyhow::Context as _;
use bytes::Bytes;
use core::convert::Infallible;
use core::future::{pending, poll_fn};
use core::pin::{Pin, pin};
use core::task::{Context, Poll};
use hangup::{Hangup, is_broken_pipe};
use http_body_util::{BodyExt as _, Full};
use hyper::body::{Body as _, Frame, Incoming};
use hyper::header::{CONTENT_TYPE, HeaderValue, RETRY_AFTER};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use nix::sys::resource::{Resource, getrlimit};
use quorate::Cluster;
use quorate_http::{Api, Body, Caller};
use slots::{NoSlot, Slot, Slots};
use socket2::{SockAddr, SockRef, TcpKeepalive};
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::thread;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, UnixListener, UnixStream};
use tokio::time::{Sleep, sleep};
use tower_service::Service as _;

/// Time within which the headers of the next request must arrive. The body has the same time again.
const REQUEST_TIME: Duration = Duration::from_secs(10);
/// Maximum length of the first line and the headers of a request, in bytes.
const MAX_HEAD: usize = 16 << 10;
/// Time after which a TCP connection without an answer of the client counts as broken.
const DEAD_CONNECTION: Duration = Duration::from_secs(15);
/// Pause after the system has refused to accept a connection.
const ACCEPT_PAUSE: Duration = Duration::from_secs(1);
/// Number of TCP connections that the system keeps until the agent accepts them.
const BACKLOG: i32 = 1024;

/// Maximum number of TCP connections. It is half of the 1,024 requests, lists and watches that a node keeps open, so the
/// other half is left for the Unix socket.
const MAX_TCP: u64 = 512;
/// Maximum number of connections to the Unix socket.
const MAX_UNIX: u64 = 16_384;
/// Number of open files that are kept for the node, its witness, DNS and the key file.
const OWN_FILES: u64 = 64;

/// Returns the maximum numbers of connections to the Unix socket and over TCP. Both fit into the limit for open files.
fn capacities() -> (u32, u32) {
    let files = getrlimit(Resource::RLIMIT_NOFILE).map_or(1024, |(files, _)| files);
    let files = files.saturating_sub(OWN_FILES);
    let tcp = (files / 4).min(MAX_TCP);
    // A connection to the Unix socket needs two files.
    let unix = ((files - tcp) / 2).min(MAX_UNIX);
    (unix as u32, tcp as u32)
}

/// Serves the Unix socket until the node has left, and all answers are complete.
pub(super) async fn unix(listener: UnixListener, api: Api, cluster: Cluster) {
    let (capacity, _) = capacities();
    let mut server = Server::new("the Unix socket", capacity, api, cluster);
    server.http.half_close(true);
    let accept = || async {
        let (stream, _) = listener.accept().await?;
        Ok((Hangup::new(&stream)?, stream))
    };
    while let Some(((hangup, stream), slot)) = server.admit(accept).await {
        let mut caller = Caller::new(&describe_peer(&stream));
        let peer = SockRef::from(&stream).peer_addr().ok();
        if let Some(name) = peer.as_ref().and_then(SockAddr::as_abstract_namespace) {
            caller = caller.with_socket_name(name);
        }
        tokio::spawn(server.serve(stream, slot, caller, Some(hangup)));
    }
    drop(listener);
    server.slots.all_free().await;
}

/// Returns the user and the process that have opened a connection.
fn describe_peer(stream: &UnixStream) -> String {
    match stream.peer_cred().map(|peer| (peer.uid(), peer.pid())) {
        Ok((uid, Some(pid))) => format!("uid {uid}, pid {pid}"),
        Ok((uid, None)) => format!("uid {uid}"),
        Err(_) => "the Unix socket".to_owned(),
    }
}

/// Serves TCP until the node has left. A thread of its own does it, so that a flood of requests does not occupy the
/// thread of the node and the Unix socket.
pub(super) fn spawn_tcp(listener: TcpListener, api: Api, cluster: Cluster) -> anyhow::Result<()> {
    let spawn = || -> io::Result<_> {
        let listener = listener.into_std()?;
        SockRef::from(&listener).listen(BACKLOG)?;
        thread::Builder::new().name("tcp".to_owned()).spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            if let Err(error) = runtime.and_then(|runtime| runtime.block_on(tcp(listener, api, cluster))) {
                tracing::error!(%error, "the address of --http is not served");
            }
        })
    };
    spawn().map(drop).context("cannot serve the address of --http")
}

async fn tcp(listener: std::net::TcpListener, api: Api, cluster: Cluster) -> io::Result<()> {
    let listener = TcpListener::from_std(listener)?;
    let (_, capacity) = capacities();
    let server = Server::new("the address of --http", capacity, api, cluster);
    while let Some(((stream, addr), slot)) = server.admit(|| listener.accept()).await {
        // Without these, a client that was cut off would keep its lock for a quarter of an hour. If the system refuses
        // them, that is the only consequence.
        let socket = SockRef::from(&stream);
        let _ = socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(DEAD_CONNECTION / 3));
        #[cfg(target_os = "linux")]
        let _ = socket.set_tcp_user_timeout(Some(DEAD_CONNECTION));
        tokio::spawn(server.serve(stream, slot, Caller::new(&addr.to_string()), None));
    }
    drop(listener);
    server.slots.all_free().await;
    Ok(())
}

/// The connections of one listener.
struct Server {
    slots: Arc<Slots>,
    http: http1::Builder,
    api: Api,
    cluster: Cluster,
}

impl Server {
    fn new(listener: &'static str, capacity: u32, api: Api, cluster: Cluster) -> Self {
        let mut http = http1::Builder::new();
        http.timer(TokioTimer::new())
            .header_read_timeout(REQUEST_TIME)
            .max_buf_size(MAX_HEAD);
        Self {
            slots: Slots::new(listener, capacity),
            http,
            api,
            cluster,
        }
    }

    /// Waits for the next connection, and for a slot for it. Returns `None` when the node has left.
    async fn admit<C, F>(&self, accept: impl Fn() -> F) -> Option<(C, Slot)>
    where
        F: Future<Output = io::Result<C>>,
    {
        let next = async {
            loop {
                match accept().await {
                    Ok(connection) => return (connection, self.slots.take().await),
                    Err(error) if error.kind() == ErrorKind::ConnectionAborted => {}
                    Err(error) => {
                        tracing::warn!(%error, "a connection was not accepted");
                        sleep(ACCEPT_PAUSE).await;
                    }
                }
            }
        };
        tokio::select! {
            next = next => Some(next),
            _ = self.cluster.closed() => None,
        }
    }

    /// Returns the task that answers the requests of a connection. With `hangup`, a response lives until the client has
    /// closed both directions.
    fn serve<S>(
        &self,
        stream: S,
        slot: Slot,
        caller: Caller,
        hangup: Option<Hangup>,
    ) -> impl Future<Output = ()> + use<S>
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let (api, cluster, slot) = (self.api.clone(), self.cluster.clone(), Arc::new(slot));
        let service = service_fn({
            let slot = Arc::clone(&slot);
            move |mut request: Request<Incoming>| {
                request.extensions_mut().insert(caller.clone());
                let answer = answer(api.clone(), Arc::clone(&slot), request);
                async { Ok::<_, Infallible>(answer.await.unwrap_or_else(too_many)) }
            }
        });
        let connection = self.http.serve_connection(TokioIo::new(stream), service);
        async move {
            let mut connection = pin!(connection);
            let served = async {
                // The errors of a connection concern only its client.
                let result = tokio::select! {
                    result = &mut connection => result,
                    _ = cluster.closed() => {
                        connection.as_mut().graceful_shutdown();
                        return drop(connection.as_mut().await);
                    }
                };
                // The failed connection still has the response, and so holds its lock.
                if hangup.is_some() && result.is_err_and(|error| is_broken_pipe(&error)) {
                    let _ = cluster.closed().await;
                }
            };
            let closed = async {
                match &hangup {
                    Some(hangup) => hangup.wait().await,
                    None => pending().await,
                }
            };
            tokio::select! {
                biased;
                () = slot.evicted() => {}
                () = served => {}
                () = closed => {}
            }
        }
    }
}

/// Answers a request. A connection is protected while it waits for a lock, holds or releases a lock, or receives a stream.
async fn answer(mut api: Api, slot: Arc<Slot>, request: Request<Incoming>) -> Result<Response<Body>, NoSlot> {
    let is_for_lease = request.uri().path().starts_with("/v1/leases/");
    let protection = match *request.method() {
        Method::POST if is_for_lease => Some(slot.protect_second()?),
        Method::POST => Some(slot.protect()?),
        Method::DELETE if is_for_lease => slot.protect_release(),
        _ => None,
    };
    let Ok(response) = yield_if_ready(api.call(request.map(TimelyBody::new))).await;
    if response.body().size_hint().exact().is_some() {
        return Ok(response);
    }
    let protection = protection.map_or_else(|| slot.protect(), Ok)?;
    let keep_protection = move |frame| {
        let _ = &protection;
        frame
    };
    Ok(response.map(|body| body.map_frame(keep_protection).boxed_unsync()))
}

/// Runs a future, and yields once if the future has not waited. Otherwise each connection could answer many pipelined
/// requests in one turn, and the node on the same thread would renew its leases too late.
async fn yield_if_ready<T>(mut future: impl Future<Output = T> + Unpin) -> T {
    match poll_fn(|cx| Poll::Ready(Pin::new(&mut future).poll(cx))).await {
        Poll::Ready(output) => {
            tokio::task::yield_now().await;
            output
        }
        Poll::Pending => future.await,
    }
}

fn too_many(error: NoSlot) -> Response<Body> {
    let status = StatusCode::TOO_MANY_REQUESTS;
    let problem = serde_json::json!({
        "type": "urn:quorate:limit",
        "status": status.as_u16(),
        "title": status.canonical_reason(),
        "detail": error.to_string(),
    });
    let mut response = Response::new(Full::from(format!("{problem}\n")).boxed_unsync());
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/problem+json"));
    headers.insert(RETRY_AFTER, 1.into());
    response
}

/// The body of a request. It fails if it is not complete after [`REQUEST_TIME`].
struct TimelyBody {
    body: Incoming,
    end: Pin<Box<Sleep>>,
}

impl TimelyBody {
    fn new(body: Incoming) -> Self {
        Self {
            body,
            end: Box::pin(sleep(REQUEST_TIME)),
        }
    }
}

impl hyper::body::Body for TimelyBody {
    type Data = Bytes;
    type Error = anyhow::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<anyhow::Result<Frame<Bytes>>>> {
        let frame = Pin::new(&mut self.body).poll_frame(cx);
        if frame.is_pending() && self.end.as_mut().poll(cx).is_ready() {
            let error = anyhow::anyhow!("it has not arrived within {} s", REQUEST_TIME.as_secs());
            return Poll::Ready(Some(Err(error)));
        }
        frame.map_err(Into::into)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use core::future::ready;

    #[tokio::test]
    async fn other_task_runs_between_answers_that_need_no_wait() {
        let node = tokio::spawn(ready(()));
        assert_eq!(yield_if_ready(ready(7)).await, 7);
        assert!(node.is_finished());
    }
}
