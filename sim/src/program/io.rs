//! The `Io` of a simulated process.

use super::clock::HostClock;
use super::hub::lock;
use crate::network::InFlight;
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

/// The socket, clock, timer and resolver of a simulated process. The simulator supplies its input and
/// collects its output.
#[derive(Debug)]
pub(crate) struct SimIo {
    clock: HostClock,
    addr: SocketAddr,
    filter: Option<PacketFilter>,
    /// Datagrams that the driver has not received yet.
    pub(crate) inbox: VecDeque<InFlight>,
    /// The datagram received in this step. There is at most one, so that observers see the effect of each.
    pub(crate) received: Option<InFlight>,
    pub(crate) outbox: Vec<Sent>,
    /// The payloads of the datagrams in `outbox`, concatenated.
    pub(crate) sent: Vec<u8>,
    pub(crate) timer: Option<Instant>,
    pub(crate) lookups: Arc<Mutex<Vec<Lookup>>>,
}

impl SimIo {
    pub(crate) fn new(clock: HostClock, addr: SocketAddr, filter: Option<PacketFilter>) -> Self {
        Self {
            clock,
            addr,
            filter,
            inbox: VecDeque::new(),
            received: None,
            outbox: Vec::new(),
            sent: Vec::new(),
            timer: None,
            lookups: Arc::default(),
        }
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
        while let Some(run) = batch.front(usize::MAX) {
            for datagram in run.datagrams() {
                let passes = match &mut self.filter {
                    Some(filter) => filter.passes(run.path.remote, datagram),
                    None => true,
                };
                self.sent.extend_from_slice(datagram);
                self.outbox.push(Sent {
                    to: run.path.remote,
                    len: datagram.len(),
                    egress: if passes { Egress::Passed } else { Egress::Dropped },
                });
            }

            let len = run.bytes.len();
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
