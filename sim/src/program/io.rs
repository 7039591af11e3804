//! The `Io` of a simulated process.

use super::clock::HostClock;
use super::hub::lock;
use crate::network::{InFlight, Link};
use quorate_core::{Instant, WallTime};
use quorate_driver::PacketFilter;
use quorate_driver::runtime::{Io, Path, ResolveFuture, SendBatch, SteadyClock};
use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};

/// A name that is being resolved.
#[derive(Clone, Debug)]
pub(crate) struct Lookup {
    pub(crate) host: String,
    state: Arc<Mutex<LookupState>>,
}

#[derive(Debug, Default)]
struct LookupState {
    addrs: Option<Vec<IpAddr>>,
    waker: Option<Waker>,
}

impl Lookup {
    /// Completes the lookup. An empty list means that it failed.
    pub(crate) fn complete(&self, addrs: &[SocketAddr]) {
        let mut state = lock(&self.state);
        state.addrs = Some(addrs.iter().map(SocketAddr::ip).collect());
        let waker = state.waker.take();
        drop(state);

        if let Some(waker) = waker {
            waker.wake();
        }
    }

    fn poll(&self, cx: &Context<'_>) -> Poll<io::Result<Vec<IpAddr>>> {
        let mut state = lock(&self.state);
        match state.addrs.take() {
            Some(addrs) if addrs.is_empty() => Poll::Ready(Err(io::ErrorKind::NotFound.into())),
            Some(addrs) => Poll::Ready(Ok(addrs)),
            None => {
                state.waker = Some(cx.waker().clone());
                Poll::Pending
            }
        }
    }
}

/// A datagram that the driver has sent. Its bytes are in [`SimIo::sent`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sent {
    pub(crate) to: SocketAddr,
    pub(crate) len: usize,
    pub(crate) egress: Egress,
}

/// Whether an outgoing datagram gets past its sender's own packet filter.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Egress {
    Passed,
    Dropped,
}

/// A socket's send buffer. It only makes the driver wait: the network models the delay of the datagrams in it.
#[derive(Debug)]
struct SendBuffer {
    link: Link,
    /// When the buffer will be empty.
    empty_at: Instant,
}

impl SendBuffer {
    /// Returns when the driver may continue, if the buffer is full. As on Linux, that is once it is half empty.
    fn full_until(&self, now: Instant) -> Option<Instant> {
        let capacity = self.link.time_to_send(self.link.send_buffer as usize)?;
        let is_full = !capacity.is_zero() && now + capacity < self.empty_at;
        is_full.then(|| self.empty_at - capacity / 2)
    }

    fn push(&mut self, now: Instant, bytes: usize) {
        self.empty_at = self.empty_at.max(now) + self.link.time_to_send(bytes).unwrap_or_default();
    }
}

/// The socket, clock, timer and resolver of a simulated process. The simulator supplies its input and
/// collects its output.
#[derive(Debug)]
pub(crate) struct SimIo {
    clock: HostClock,
    addr: SocketAddr,
    filter: Option<PacketFilter>,
    send_buffer: SendBuffer,
    /// Datagrams that the driver has not received yet.
    pub(crate) inbox: VecDeque<InFlight>,
    /// The datagram received in this step. There is at most one, so that observers see the effect of each.
    pub(crate) received: Option<InFlight>,
    pub(crate) outbox: Vec<Sent>,
    /// The payloads of the datagrams in `outbox`, concatenated.
    pub(crate) sent: Vec<u8>,
    timer: Option<Instant>,
    /// When the full send buffer will have room again.
    writable_at: Option<Instant>,
    pub(crate) lookups: Arc<Mutex<Vec<Lookup>>>,
}

impl SimIo {
    pub(crate) fn new(clock: HostClock, addr: SocketAddr, link: Link, filter: Option<PacketFilter>) -> Self {
        Self {
            clock,
            addr,
            filter,
            send_buffer: SendBuffer {
                link,
                empty_at: Instant::ZERO,
            },
            inbox: VecDeque::new(),
            received: None,
            outbox: Vec::new(),
            sent: Vec::new(),
            timer: None,
            writable_at: None,
            lookups: Arc::default(),
        }
    }

    /// Returns when the driver has to be woken, on the host's clock.
    pub(crate) fn wakes_at(&self) -> Option<Instant> {
        [self.timer, self.writable_at].into_iter().flatten().min()
    }

    /// Clears the timers that are due, and returns whether there were any.
    pub(crate) fn fire(&mut self, now: Instant) -> bool {
        let timer = self.timer.take_if(|at| *at <= now);
        let writable = self.writable_at.take_if(|at| *at <= now);
        timer.is_some() || writable.is_some()
    }

    /// Returns the lookups that were started since the last call.
    pub(crate) fn take_lookups(&self) -> Vec<Lookup> {
        std::mem::take(&mut *lock(&self.lookups))
    }
}

impl Io for SimIo {
    fn now(&self) -> Instant {
        self.clock.now()
    }

    fn clock(&self) -> Arc<dyn SteadyClock> {
        Arc::new(self.clock.clone())
    }

    fn wall(&self) -> WallTime {
        self.clock.wall()
    }

    fn local_addr(&self) -> SocketAddr {
        self.addr
    }

    fn poll_recv(
        &mut self,
        _: &mut Context<'_>,
        sink: &mut dyn FnMut(Path, &mut [u8]),
    ) -> Poll<io::Result<()>> {
        // No waker is needed: the simulator wakes the driver for each datagram.
        let Some(mut in_flight) = self.inbox.pop_front() else {
            return Poll::Pending;
        };

        sink(in_flight.datagram.from.into(), &mut in_flight.payload);
        self.received = Some(in_flight);
        Poll::Ready(Ok(()))
    }

    fn poll_send(&mut self, _: &mut Context<'_>, batch: &mut SendBatch) -> Poll<()> {
        let now = self.now();
        while let Some(run) = batch.front(1) {
            self.writable_at = self.send_buffer.full_until(now);
            if self.writable_at.is_some() {
                return Poll::Pending;
            }

            let to = run.path.remote;
            let len = run.bytes.len();
            let passes = match &mut self.filter {
                Some(filter) => filter.passes(to, run.bytes),
                None => true,
            };
            let egress = if passes { Egress::Passed } else { Egress::Dropped };

            self.sent.extend_from_slice(run.bytes);
            self.outbox.push(Sent { to, len, egress });
            self.send_buffer.push(now, len);
            batch.advance(len);
        }
        Poll::Ready(())
    }

    fn poll_sleep(&mut self, _: &mut Context<'_>, until: Instant) -> Poll<()> {
        if self.now() >= until {
            return Poll::Ready(());
        }
        self.timer = Some(until);
        Poll::Pending
    }

    fn resolve(&self, host: String) -> ResolveFuture {
        let lookup = Lookup {
            host,
            state: Arc::default(),
        };
        lock(&self.lookups).push(lookup.clone());
        Box::pin(std::future::poll_fn(move |cx| lookup.poll(cx)))
    }
}
