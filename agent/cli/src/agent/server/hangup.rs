//! Tells a closed Unix socket from a half-closed one.
//!
//! A client that has closed one direction still lives, and may work under its lock. Reads and writes cannot show that:
//! they end in the same way as after the close of the socket.

use std::io;
use std::os::fd::AsFd as _;
use tokio::io::Interest;
use tokio::net::UnixStream;

/// Watches a connection. It has its own copy of the file, because clearing the readiness would stall the server's writes.
pub(super) struct Hangup(UnixStream);

impl Hangup {
    pub(super) fn new(stream: &UnixStream) -> io::Result<Self> {
        let copy = stream.as_fd().try_clone_to_owned()?;
        UnixStream::from_std(copy.into()).map(Self)
    }

    /// Waits until the client has closed both directions, also if it has left bytes unread. Cancel safe.
    pub(super) async fn wait(&self) {
        // It fails only while the runtime ends.
        while let Ok(ready) = self.0.ready(Interest::WRITABLE).await {
            // This is `EPOLLHUP`, which one closed direction does not cause.
            if ready.is_write_closed() {
                return;
            }
            // This clears the readiness, so that the loop waits for the next event.
            let _: io::Result<()> = self
                .0
                .try_io(Interest::WRITABLE, || Err(io::ErrorKind::WouldBlock.into()));
        }
    }
}

/// Returns whether a connection has failed because its client no longer reads.
pub(super) fn is_broken_pipe(error: &hyper::Error) -> bool {
    let cause = core::error::Error::source(error).and_then(|cause| cause.downcast_ref::<io::Error>());
    cause.is_some_and(|cause| cause.kind() == io::ErrorKind::BrokenPipe)
}
