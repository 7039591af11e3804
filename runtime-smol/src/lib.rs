//! quorate for smol. A node has a thread of its own, so the crate also works inside any other executor.
//! `docs/guide/runtimes.md` in the repository compares the runtimes.
#![forbid(unsafe_code)]

extern crate alloc;

use alloc::boxed::Box;
use alloc::string::String;
use alloc::sync::Arc;
use core::net::SocketAddr;
use core::pin::Pin;
use core::task::{Context, Poll, ready};
use core::time::Duration;
#[cfg(feature = "testing")]
use quorate_driver::PacketFilter;
use quorate_driver::runtime::{
    Alarm, Clock, Driver, Instant, Io, Path, ResolveFuture, SendBatch, Setup, SteadyClock, Udp, WallTime,
    prepare, resolve_blocking, spawn_thread,
};
use quorate_driver::witness::Witness;
use quorate_driver::{Cluster, Config, StartError};
use smol::future::Boxed;
use smol::{Async, Executor, Task, Timer};
use std::io;
use std::net::UdpSocket;

/// Starts a node, and returns a handle to it. The node has a thread of its own, or runs on smol's global executor if
/// [`Config::own_thread`] is false.
///
/// The watchdog takes the global executor as the sign that the service is alive. Once that executor has been
/// unresponsive for 10 s, the node renews no locks until it responds again. If the service has its own executor,
/// use [`start_on`].
///
/// Returns as soon as the socket is bound. [`Cluster::ready`] waits until the node takes part in the cluster.
///
/// [`StartError`] names all invalid settings, or the resource that the system refused.
///
/// Cancel safe: if the future is dropped before it completes, no node is started.
pub async fn start(config: Config) -> Result<Cluster, StartError> {
    let (setup, udp) = prepare(config)?;
    launch(setup, udp)
}

/// Works like [`start`], but uses `executor` instead of smol's global executor.
///
/// The executor must keep running: the watchdog withholds all renewals while it is blocked, and dropping it stops
/// the node.
///
/// Cancel safe: if the future is dropped before it completes, no node is started.
///
/// # Errors
/// Those of [`start`].
pub async fn start_on(executor: &Executor<'_>, config: Config) -> Result<Cluster, StartError> {
    let (setup, udp) = prepare(config)?;
    launch_with(setup, udp, |task| executor.spawn(task))
}

/// Starts a node with a witness of your own. For the witnesses that a URL can name, use [`start`] and
/// [`Locks::witness`](quorate_driver::Locks::witness).
///
/// Set such a URL here too if a rollout could mix different witnesses: nodes compare that text. Any other value of `locks`
/// is ignored.
///
/// Cancel safe: if the future is dropped before it completes, no node is started.
///
/// # Errors
/// Those of [`start`].
pub async fn start_with_witness(config: Config, witness: impl Witness) -> Result<Cluster, StartError> {
    let (setup, udp) = prepare(config)?;
    launch(setup.witness(witness), udp)
}

/// Starts a cluster of `count` nodes in this process, for a test. Returns within a second, when all nodes know each other
/// and grant locks.
///
/// The nodes have the names `node-0`, `node-1` and so on. They use ports on loopback that the system chooses, a new key,
/// and a witness in memory, so tests can run side by side. The other settings are those of `config`.
///
/// If the future is dropped before it completes, the nodes leave.
///
/// # Errors
/// Those of [`start`].
pub async fn start_test_nodes(config: Config, count: usize) -> Result<Vec<Cluster>, StartError> {
    quorate_driver::runtime::start_test_nodes(config, count, launch).await
}

/// Starts a node whose outgoing datagrams pass through a filter. Exists only with the feature `testing`.
///
/// # Errors
/// Those of [`start`].
#[cfg(feature = "testing")]
pub async fn start_filtered(config: Config, filter: PacketFilter) -> Result<Cluster, StartError> {
    let (setup, udp) = prepare(config)?;
    launch(setup.filter(filter), udp)
}

fn launch(setup: Setup, udp: Udp) -> Result<Cluster, StartError> {
    launch_with(setup, udp, smol::spawn)
}

fn launch_with(
    setup: Setup,
    udp: Udp,
    spawn: impl FnOnce(Boxed<()>) -> Task<()>,
) -> Result<Cluster, StartError> {
    let has_own_thread = setup.config().own_thread;
    let (cluster, driver) = create(setup, udp)?;

    if has_own_thread {
        let (driver, pulse) = driver.run_apart();
        spawn_thread(|| smol::block_on(driver))?;
        spawn(Box::pin(pulse)).detach();
    } else {
        spawn(Box::pin(driver.run())).detach();
    }
    Ok(cluster)
}

/// Creates a node and the future that drives it. Use this instead of [`start`] to run the future yourself,
/// for example on your own executor.
///
/// The node runs only while the future is polled. Dropping the future stops the node without notifying the other
/// members, and [`Cluster::closed`] returns [`DriverError::Aborted`](quorate_driver::status::DriverError::Aborted).
///
/// ```no_run
/// # use quorate_driver::{Config, StartError, runtime::prepare};
/// # fn spawn(driver: impl Future<Output = ()> + Send + 'static) {}
/// # async fn example(config: Config) -> Result<(), StartError> {
/// let (setup, udp) = prepare(config)?;
/// let (cluster, driver) = quorate_smol::node(setup, udp)?;
/// spawn(driver);
/// # Ok(())
/// # }
/// ```
///
/// # Errors
/// Those of [`start`].
pub fn node(
    setup: Setup,
    udp: Udp,
) -> Result<(Cluster, impl Future<Output = ()> + Send + 'static), StartError> {
    let (cluster, driver) = create(setup, udp)?;
    Ok((cluster, driver.run()))
}

fn create(setup: Setup, udp: Udp) -> Result<(Cluster, Driver<SmolIo>), StartError> {
    let io = SmolIo::new(udp).map_err(|error| StartError::System {
        what: "socket",
        error,
    })?;
    Ok(Driver::new(setup, io)?)
}

struct SmolIo {
    clock: Clock,
    udp: Udp,
    socket: Async<UdpSocket>,
    /// Whether the socket may have datagrams. `false` after `WouldBlock`, until the reactor reports the socket as
    /// readable. The reactor does not store this itself.
    readable: bool,
    writable: bool,
    alarm: Alarm<SmolTimer>,
}

impl SmolIo {
    fn new(udp: Udp) -> io::Result<Self> {
        Ok(Self {
            clock: Clock::new(),
            socket: Async::new_nonblocking(udp.try_clone_socket()?)?,
            udp,
            readable: true,
            writable: true,
            alarm: Alarm::new(SmolTimer(Timer::never())),
        })
    }
}

impl Io for SmolIo {
    fn now(&self) -> Instant {
        self.clock.now()
    }

    fn clock(&self) -> Arc<dyn SteadyClock> {
        Arc::new(self.clock)
    }

    fn wall(&self) -> WallTime {
        self.clock.wall()
    }

    fn local_addr(&self) -> SocketAddr {
        self.udp.local_addr()
    }

    fn poll_recv(
        &mut self,
        cx: &mut Context<'_>,
        sink: &mut dyn FnMut(Path, &mut [u8]),
    ) -> Poll<io::Result<()>> {
        loop {
            if !self.readable {
                ready!(self.socket.poll_readable(cx))?;
                self.readable = true;
            }
            match self.udp.recv() {
                Ok(()) => {
                    self.udp.deliver(sink);
                    return Poll::Ready(Ok(()));
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => self.readable = false,
                Err(error) => return Poll::Ready(Err(error)),
            }
        }
    }

    fn poll_send(&mut self, cx: &mut Context<'_>, batch: &mut SendBatch) -> Poll<()> {
        while !batch.is_empty() {
            if !self.writable {
                // An error of the reactor is ignored. The next attempt to send shows whether the socket works.
                let _ = ready!(self.socket.poll_writable(cx));
                self.writable = true;
            }
            // Fails only with `WouldBlock`.
            self.writable = self.udp.send_front(batch).is_ok();
        }
        Poll::Ready(())
    }

    fn take_undelivered(&mut self) -> Option<SocketAddr> {
        self.udp.take_undelivered()
    }

    fn poll_sleep(&mut self, cx: &mut Context<'_>, until: Instant) -> Poll<()> {
        self.alarm.poll(cx, until, || self.clock.now())
    }

    fn resolve(&self, host: String) -> ResolveFuture {
        Box::pin(smol::unblock(move || resolve_blocking(&host)))
    }
}

struct SmolTimer(Timer);

impl quorate_driver::runtime::Timer for SmolTimer {
    fn set_after(&mut self, after: Duration) {
        self.0.set_after(after);
    }

    fn poll_expired(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        Pin::new(&mut self.0).poll(cx).map(drop)
    }
}
