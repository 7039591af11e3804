//! The interface between the driver and a runtime or a simulator.

mod batch;

pub use batch::{Run, SendBatch};
use quorate_core::{Instant, Path, WallTime};
use std::fmt;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

/// Future of a name resolution.
pub type ResolveFuture = Pin<Box<dyn Future<Output = io::Result<Vec<IpAddr>>> + Send>>;

/// A monotonic clock that any thread can read.
///
/// The holder of a lock checks its lease against this clock, also while the driver does not run.
pub trait SteadyClock: fmt::Debug + Send + Sync {
    /// Returns the same time as [`Io::now`].
    fn now(&self) -> Instant;
}

/// A socket, a clock, a timer and a resolver: everything that differs between runtimes and simulators.
///
/// The driver calls the `poll_` methods from one task only, always with the context of that task. They must not block.
pub trait Io: Send + 'static {
    /// Returns the time of a monotonic clock, which also runs while the machine is suspended.
    ///
    /// The driver calls this several times in each pass, so it must be cheap.
    fn now(&self) -> Instant;

    /// Returns the clock that [`Io::now`] reads, for other threads. Called once, when the node starts.
    fn clock(&self) -> Arc<dyn SteadyClock>;

    /// Returns the time of the wall clock. The driver calls this once in each pass, so it must be cheap.
    fn wall(&self) -> WallTime;

    /// Returns the address that the socket is bound to.
    fn local_addr(&self) -> SocketAddr;

    /// Receives the datagrams that are available, up to about one batch of the operating system, and passes each to
    /// `sink`. The number must not exceed about 1,000.
    ///
    /// `sink` decrypts a datagram in place. It reads [`Io::clock`] for the time of receipt. If this machine may have
    /// several addresses, the path must contain the one at which the datagram arrived. Empty datagrams are passed to
    /// `sink` too.
    ///
    /// - `Ready(Ok)`: `sink` was called, or a harmless event such as an ICMP error occurred. There may be more to
    ///   receive. After 64 calls in a row without a datagram, the driver waits 20 ms.
    /// - `Pending`: there is nothing to receive. The task will be woken when there is.
    /// - `Ready(Err)`: the socket failed. The driver tries again after 20 ms, and gives up after 500 failures in a row.
    fn poll_recv(
        &mut self,
        cx: &mut Context<'_>,
        sink: &mut dyn FnMut(Path, &mut [u8]),
    ) -> Poll<io::Result<()>>;

    /// Sends the datagrams of the batch. Removes those that were sent ([`SendBatch::advance`]) and those that cannot
    /// be sent ([`SendBatch::refuse`]).
    ///
    /// A run leaves from the local address of its path, if the path has one. An error for one destination is not an
    /// error of the socket: the other datagrams must still be sent.
    ///
    /// - `Ready`: the batch is empty.
    /// - `Pending`: the socket accepts no more datagrams now. The rest stays in the batch, and the task will be woken
    ///   when the socket accepts more.
    fn poll_send(&mut self, cx: &mut Context<'_>, batch: &mut SendBatch) -> Poll<()>;

    /// Returns the destination of an earlier datagram that has caused an ICMP error, once for each report. With these
    /// reports, the voters replace a crashed coordinator sooner. The default returns `None`.
    ///
    /// The driver calls this in each pass until it returns `None`. [`Io::poll_recv`] should wake the task for a report.
    fn take_undelivered(&mut self) -> Option<SocketAddr> {
        None
    }

    /// Waits until [`Io::now`] reaches `until`. There is only one timer: each call replaces the previous deadline.
    ///
    /// - `Ready`: the time is reached.
    /// - `Pending`: the task will be woken at that time or earlier.
    ///
    /// A system timer that stops while the machine is suspended must be set for at most one second at a time.
    fn poll_sleep(&mut self, cx: &mut Context<'_>, until: Instant) -> Poll<()>;

    /// Starts to resolve a host name without a port.
    ///
    /// The driver runs at most 8 resolutions at a time, and drops a future after 10 seconds.
    fn resolve(&self, host: String) -> ResolveFuture;

    /// Schedules the task of `cx` to be polled again after the other ready tasks have had a turn.
    ///
    /// Busy loops and streams call this from the application's tasks, on any thread, before they return
    /// `Pending`. The default wakes the task at once, which is right for an executor with a fair queue.
    fn yield_now(cx: &mut Context<'_>) {
        cx.waker().wake_by_ref();
    }
}
