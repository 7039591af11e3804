//! An HTTP server for anonymous clients, each of which may be slow on purpose.
//!
//! `axum::serve` has no limits, so a client that never reads or never finishes its request would keep its
//! memory and its file descriptor forever.

use axum::Router;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::graceful::GracefulShutdown;
use hyper_util::service::TowerToHyperService;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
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
pub async fn serve(listener: TcpListener, router: Router, max_connections: usize, stop: impl Future) {
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new());
    http.header_read_timeout(IDLE_TIMEOUT);
    http.max_buf_size(BUFFER);

    let permits = Arc::new(Semaphore::new(max_connections));
    let connections = GracefulShutdown::new();
    let mut stop = pin!(stop);

    loop {
        let (stream, permit) = tokio::select! {
            accepted = accept(&listener, &permits) => accepted,
            _ = &mut stop => break,
        };

        let mut stream = TimeoutStream::new(stream);
        stream.set_write_timeout(Some(WRITE_TIMEOUT));
        let io = TokioIo::new(Box::pin(stream));
        let service = TowerToHyperService::new(router.clone());
        let connection = connections.watch(http.serve_connection(io, service));

        tokio::spawn(async move {
            // An error means that the client has gone or was too slow.
            let _ = connection.await;
            drop(permit);
        });
    }

    drop(listener);
    connections.shutdown().await;
}

/// Waits until there is room for another connection, and accepts it. Cancel safe.
async fn accept(listener: &TcpListener, permits: &Arc<Semaphore>) -> (TcpStream, OwnedSemaphorePermit) {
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
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}
