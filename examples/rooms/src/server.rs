//! An HTTP server for anonymous clients, each of which may be slow on purpose.
//!
//! `axum::serve` has no limits, so a client that never reads or never finishes its request would keep its
//! memory and its file descriptor forever.

use crate::counters::CONNECTION_LIMIT_REACHED;
use axum::Router;
use futures_util::future::{BoxFuture, Shared};
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;
use tokio_io_timeout::TimeoutStream;

/// How long a write may wait for a client that does not read.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a connection may wait for the headers of its next request. It has to exceed the idle timeout of the
/// load balancer, or that would send requests into connections that are just closing.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// The size of a connection's buffers in this process.
const BUFFER: usize = 16 * 1024;
/// The size of its buffers in the kernel, which count towards a container's memory too.
const KERNEL_BUFFER: u32 = 32 * 1024;

/// Completes when the process is told to stop.
pub type Stop = Shared<BoxFuture<'static, ()>>;

pub fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };

    // Accepted connections inherit the buffer sizes.
    socket.set_send_buffer_size(KERNEL_BUFFER)?;
    socket.set_recv_buffer_size(KERNEL_BUFFER)?;
    socket.set_reuseaddr(cfg!(unix))?;
    socket.bind(address)?;
    socket.listen(1024)
}

/// Serves until `stop` completes, and then finishes the requests in flight.
pub async fn serve(listener: TcpListener, router: Router, max_connections: u32, stop: Stop) {
    let permits = Arc::new(Semaphore::new(max_connections as usize));

    loop {
        let (stream, permit) = tokio::select! {
            accepted = accept(&listener, &permits) => accepted,
            () = stop.clone() => break,
        };

        let connection = serve_connection(stream, router.clone(), stop.clone());
        tokio::spawn(async move {
            connection.await;
            drop(permit);
        });
    }

    drop(listener);
    let _all_closed = permits.acquire_many(max_connections).await;
}

async fn serve_connection(mut stream: TcpStream, router: Router, stop: Stop) {
    let result = {
        let mut io = pin!(TimeoutStream::new(&mut stream));
        io.as_mut().set_write_timeout_pinned(Some(WRITE_TIMEOUT));

        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(IDLE_TIMEOUT)
            .max_buf_size(BUFFER)
            .serve_connection(TokioIo::new(io), TowerToHyperService::new(router));
        let mut connection = pin!(connection);

        tokio::select! {
            result = &mut connection => result,
            () = stop.clone() => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        }
    };

    // After an ordinary close, the kernel would keep the unread data for minutes, outside of all our limits.
    // So give the client time to read it and to hang up, and then discard whatever is left.
    if result.is_ok() {
        let mut ignored = tokio::io::sink();
        tokio::select! {
            _ = timeout(WRITE_TIMEOUT, tokio::io::copy(&mut stream, &mut ignored)) => {}
            () = stop => return,
        }
    }
    let _ = stream.set_zero_linger();
}

/// Waits until there is room for another connection, and accepts it. Cancel safe.
async fn accept(listener: &TcpListener, permits: &Arc<Semaphore>) -> (TcpStream, OwnedSemaphorePermit) {
    if permits.available_permits() == 0 {
        CONNECTION_LIMIT_REACHED.increment();
    }
    let permit = Arc::clone(permits).acquire_owned().await;
    let permit = permit.expect("the semaphore is never closed");

    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                // Events are small, and must not wait for the acknowledgement of the last one.
                let _ = stream.set_nodelay(true);
                return (stream, permit);
            }
            Err(error) => {
                tracing::warn!(%error, "failed to accept a connection");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}
