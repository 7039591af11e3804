//! Tells a closed Unix socket from a half-closed one.
//!
//! A client that has closed one direction is still alive, and may be working under its lock. Reads and writes
//! cannot detect this, because they end the same way as after a full close.

use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::net::UnixStream;

/// Linux reports `EPOLLHUP` for any interest, and only once both directions are closed. This interest
/// produces no other events, whereas a socket becomes writable again whenever its client reads.
#[cfg(target_os = "linux")]
const INTEREST: Interest = Interest::PRIORITY;
#[cfg(not(target_os = "linux"))]
const INTEREST: Interest = Interest::WRITABLE;

/// Watches a connection for a hangup. It has its own copy of the file descriptor, because clearing the
/// readiness would stall the server's writes.
pub(super) struct Hangup(AsyncFd<OwnedFd>);

impl Hangup {
    #[allow(
        deprecated,
        reason = "it is sound with an `OwnedFd`, and its replacement is an unsafe function"
    )]
    pub(super) fn new(stream: &UnixStream) -> io::Result<Self> {
        AsyncFd::with_interest(stream.as_fd().try_clone_to_owned()?, INTEREST).map(Self)
    }

    /// Waits until the client has closed both directions, even if it has left bytes unread. Cancel safe.
    pub(super) async fn wait(&self) {
        // This fails only while the runtime shuts down.
        while let Ok(mut event) = self.0.ready(INTEREST).await {
            // Each interest reports only one of these two states.
            if event.ready().is_read_closed() || event.ready().is_write_closed() {
                return;
            }
            event.clear_ready();
        }
    }
}

/// Returns whether a connection has failed because its client no longer reads.
pub(super) fn is_broken_pipe(error: &hyper::Error) -> bool {
    let cause = core::error::Error::source(error).and_then(|cause| cause.downcast_ref::<io::Error>());
    cause.is_some_and(|cause| cause.kind() == io::ErrorKind::BrokenPipe)
}
