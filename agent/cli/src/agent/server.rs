//! Serves HTTP on the Unix socket and over TCP, and limits the time, memory and files that a client can use.

mod hangup;
mod slots;

use anyhow::{Context as _, anyhow};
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
use quorate::{Cluster, StartError};
use quorate_driver::internal::bind_or_ipv4;
use quorate_http::{Api, Body, Caller};
use slots::{NoSlot, Slot, Slots};
use socket2::{Domain, SockAddr, SockRef, Socket, TcpKeepalive, Type};
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;
use std::thread;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::time::{Sleep, sleep};
use tower_service::Service as _;

/// How long a client has to send the headers of its next request. It gets the same time again for the body.
const REQUEST_TIME: Duration = Duration::from_secs(10);
/// The maximum length of the request line and headers, in bytes.
const MAX_HEAD: usize = 16 << 10;
/// How long a TCP client can be unresponsive before its connection counts as broken.
const DEAD_CONNECTION: Duration = Duration::from_secs(15);
/// The pause after a failure to accept a connection.
const ACCEPT_PAUSE: Duration = Duration::from_secs(1);
/// The number of TCP connections that the system queues until the agent accepts them.
const BACKLOG: i32 = 1024;

/// The maximum number of TCP connections. This is half of the 1,024 lists or watches that a node
/// can have in flight, which leaves the other half for the Unix socket.
const MAX_TCP: u64 = 512;
/// The maximum number of connections to the Unix socket.
const MAX_UNIX: u64 = 16_384;
/// The number of open files reserved for the node, its witness, DNS and the key file.
const OWN_FILES: u64 = 64;

/// The maximum number of connections for each listener.
struct Capacities {
    unix: u32,
    tcp: u32,
}

/// Returns capacities that together fit within the limit on open files.
fn capacities() -> Capacities {
    let limit = getrlimit(Resource::RLIMIT_NOFILE).map_or(1024, |(soft_limit, _)| soft_limit);
    let files = limit.saturating_sub(OWN_FILES);

    let tcp = (files / 4).min(MAX_TCP);
    // A connection to the Unix socket needs two files.
    let unix = ((files - tcp) / 2).min(MAX_UNIX);

    Capacities {
        unix: unix as u32,
        tcp: tcp as u32,
    }
}

/// Serves the Unix socket until the node has left and all responses are complete.
pub(super) async fn unix(listener: UnixListener, api: Api, cluster: Cluster) {
    let mut server = Server::new("the Unix socket", capacities().unix, api, cluster);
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

/// Returns the user and process that opened a connection.
fn describe_peer(stream: &UnixStream) -> String {
    match stream.peer_cred().map(|peer| (peer.uid(), peer.pid())) {
        Ok((uid, Some(pid))) => format!("uid {uid}, pid {pid}"),
        Ok((uid, None)) => format!("uid {uid}"),
        Err(_) => "the Unix socket".to_owned(),
    }
}

/// Binds the `--http` address. As with `--bind`, `[::]` also accepts IPv4, and becomes `0.0.0.0` if the
/// system has no IPv6.
pub(super) fn listen_tcp(addr: SocketAddr) -> anyhow::Result<std::net::TcpListener> {
    let listen = |addr: SocketAddr| -> io::Result<_> {
        let socket = Socket::new(Domain::for_address(addr), Type::STREAM, None)?;
        if addr.is_ipv6() && addr.ip().is_unspecified() {
            socket.set_only_v6(false)?;
        }
        // A restarted agent must not have to wait for its old connections to time out.
        socket.set_reuse_address(true)?;
        socket.set_nonblocking(true)?;

        socket.bind(&addr.into())?;
        socket.listen(BACKLOG)?;
        Ok(socket.into())
    };

    bind_or_ipv4(addr, |addr| {
        listen(addr).map_err(|error| StartError::bind(addr, error))
    })
    .map_err(|error| anyhow!("--http: {error}"))
}

/// Serves TCP until the node has left. This runs on a dedicated thread, so that a flood of requests cannot
/// tie up the thread that runs the node and the Unix socket.
pub(super) fn spawn_tcp(listener: std::net::TcpListener, api: Api, cluster: Cluster) -> anyhow::Result<()> {
    let serve = move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        if let Err(error) = runtime.and_then(|runtime| runtime.block_on(tcp(listener, api, cluster))) {
            tracing::error!(%error, "failed to serve the --http address");
        }
    };

    let thread = thread::Builder::new().name("tcp".to_owned()).spawn(serve);
    thread.context("failed to serve the --http address")?;
    Ok(())
}

async fn tcp(listener: std::net::TcpListener, api: Api, cluster: Cluster) -> io::Result<()> {
    let listener = TcpListener::from_std(listener)?;
    let server = Server::new("the --http address", capacities().tcp, api, cluster);

    while let Some(((stream, addr), slot)) = server.admit(|| listener.accept()).await {
        set_options(&stream);
        tokio::spawn(server.serve(stream, slot, Caller::new(&addr.to_string()), None));
    }

    drop(listener);
    server.slots.all_free().await;
    Ok(())
}

/// Sets the options of a client's connection. It also works if the system refuses them.
fn set_options(stream: &TcpStream) {
    // Without these, a partitioned client would keep its lock for a quarter of an hour.
    let socket = SockRef::from(stream);
    let _ = socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(DEAD_CONNECTION / 3));
    #[cfg(target_os = "linux")]
    let _ = socket.set_tcp_user_timeout(Some(DEAD_CONNECTION));

    // A grant follows its response's head, and would otherwise wait 40 ms for the client's delayed ACK.
    let _ = stream.set_nodelay(true);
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

    /// Waits for the next connection and a slot for it. Returns `None` once the node has left.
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
                        tracing::warn!(%error, "failed to accept a connection");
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

    /// Returns the task that answers a connection's requests. With `hangup`, a response lives until the
    /// client has closed both directions.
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
        let api = self.api.clone();
        let cluster = self.cluster.clone();
        let slot = Arc::new(slot);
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
                // Connection errors are not logged, because they concern only the client.
                let result = tokio::select! {
                    result = &mut connection => result,
                    _ = cluster.closed() => {
                        connection.as_mut().graceful_shutdown();
                        let _ = connection.as_mut().await;
                        return;
                    }
                };

                // A client that has only stopped reading may still be working. The failed connection owns the
                // response, so keeping it keeps the lock.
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

/// Answers a request. The connection is protected from eviction while it waits for, holds or releases a lock,
/// or receives a stream.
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

    // A body of unknown size is a stream. Moving the protection into it keeps that alive as long as the body.
    let protection = match protection {
        Some(protection) => protection,
        None => slot.protect()?,
    };
    let keep_protection = move |frame| {
        let _ = &protection;
        frame
    };
    Ok(response.map(|body| body.map_frame(keep_protection).boxed_unsync()))
}

/// Runs a future, and yields once if it completes without waiting. Otherwise each connection could answer
/// many pipelined requests in a single turn, and the node, which shares the thread, would renew its leases
/// too late.
async fn yield_if_ready<T>(mut future: impl Future<Output = T> + Unpin) -> T {
    match poll_fn(|cx| Poll::Ready(Pin::new(&mut future).poll(cx))).await {
        Poll::Ready(output) => {
            tokio::task::yield_now().await;
            output
        }
        Poll::Pending => future.await,
    }
}

/// Returns the problem document for a request that found no free slot.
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

/// A request body that fails if it is not complete within [`REQUEST_TIME`].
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
            let error = anyhow::anyhow!("not received within {} s", REQUEST_TIME.as_secs());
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
    async fn small_writes_to_a_client_are_not_delayed() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let _client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (stream, _) = listener.accept().await.unwrap();

        assert!(!stream.nodelay().unwrap());
        set_options(&stream);
        assert!(stream.nodelay().unwrap());
    }

    #[tokio::test]
    async fn other_task_runs_between_answers_that_need_no_wait() {
        let node = tokio::spawn(ready(()));
        assert_eq!(yield_if_ready(ready(7)).await, 7);
        assert!(node.is_finished());
    }
}
