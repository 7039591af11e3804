//! Drives the sans-IO core from a `std::net::UdpSocket`, without an async runtime.
//!
//!     cargo run --example sans_io
//!
//! ```text
//! holding orders/export with token 1795348630889966
//! holding orders/export with token 1795348630889967
//! both nodes have left
//! ```
//!
//! Two threads run one node each, and take the same lock in turn. A copy of this file needs `anyhow`,
//! `getrandom` with its `std` feature, and `quorate-core`.

use anyhow::{Result, bail};
use quorate_core::{
    Config, DeliveryError, Event, Instant, LockEvent, LockRequest, Locks, MAX_DATAGRAM, Node, SecretKey,
    WallTime,
};
use std::io::ErrorKind;
use std::net::{ToSocketAddrs, UdpSocket};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, UNIX_EPOCH};

/// The longest time that one turn of the loop waits, so that its caller can pass in new commands.
const MAX_WAIT: Duration = Duration::from_millis(50);

/// The number of nodes that have had the lock. Neither may leave earlier, because the majority needs both.
static GRANTS: AtomicUsize = AtomicUsize::new(0);

fn main() -> Result<()> {
    let first = UdpSocket::bind("127.0.0.1:0")?;
    let second = UdpSocket::bind("127.0.0.1:0")?;
    let config = Config::default()
        .key(SecretKey::from_bytes(random_bytes()?))
        .seed(first.local_addr()?.to_string())
        .locks(Locks::cluster_size(2))
        // A new cluster waits this long for leases from an earlier run to expire. The default is 30 s.
        .max_ttl(Duration::from_secs(3));

    let first = Driver::new(config.clone().name("first"), first)?;
    let second = Driver::new(config.name("second"), second)?;

    let other = thread::spawn(|| take_lock(second));
    take_lock(first)?;
    other.join().expect("the second thread panicked")?;

    println!("both nodes have left");
    Ok(())
}

/// The application: it gives the node commands, and reacts to events.
fn take_lock(mut driver: Driver) -> Result<()> {
    let request = LockRequest::new("orders/export").wait(Duration::from_secs(60));
    driver.node.lock(driver.now(), request)?;

    while GRANTS.load(Ordering::Relaxed) < 2 {
        match driver.turn()? {
            Some(Event::Lock(LockEvent::Granted { id, key, token, .. })) => {
                // Longer work must stop by the `until` of this event, or of the latest `Renewed`.
                println!("holding {key} with token {token}");
                driver.node.unlock(driver.now(), id)?;
                GRANTS.fetch_add(1, Ordering::Relaxed);
            }
            Some(Event::Lock(LockEvent::Failed { error, .. })) => bail!("failed to lock: {error}"),
            _ => {}
        }
    }

    driver.node.leave(driver.now());
    loop {
        if let Some(Event::LeaveDone) = driver.turn()? {
            return Ok(());
        }
    }
}

/// Supplies what the core lacks: a socket, clocks, a resolver and randomness.
struct Driver {
    node: Node,
    socket: UdpSocket,
    origin: std::time::Instant,
    entropy_due: Instant,
}

impl Driver {
    fn new(config: Config, socket: UdpSocket) -> Result<Self> {
        Ok(Self {
            origin: std::time::Instant::now(),
            node: Node::new(config, random_bytes()?, Instant::ZERO, wall_time()?)?,
            socket,
            entropy_due: Instant::ZERO,
        })
    }

    /// Reads the clock that leases are measured on.
    ///
    /// On Linux and macOS, std's clock stops while the machine is suspended, so a holder could outlive its
    /// lease. The documentation of `quorate_core` says which clock to use in production.
    fn now(&self) -> Instant {
        Instant::ZERO + self.origin.elapsed()
    }

    /// Returns the next event, or else waits for one datagram or timer.
    fn turn(&mut self) -> Result<Option<Event>> {
        if self.entropy_due <= self.now() {
            self.node.add_entropy(&random_bytes()?);
            self.entropy_due = self.now() + Duration::from_secs(1);
        }

        self.handle_outputs();
        if let Some(event) = self.node.poll_event() {
            return Ok(Some(event));
        }

        self.receive()?;
        let wall = wall_time()?;
        self.node.set_wall(self.now(), wall);
        self.node.handle_timeout(self.now());
        Ok(None)
    }

    fn handle_outputs(&mut self) {
        // A slow lookup would delay heartbeats, so a production driver resolves names on another thread.
        while let Some(name) = self.node.poll_resolve() {
            match (&*name.host, name.port).to_socket_addrs() {
                Ok(addrs) => self
                    .node
                    .handle_resolved(self.now(), name.id, Ok(addrs.as_slice())),
                Err(error) => self
                    .node
                    .handle_resolved(self.now(), name.id, Err(&error.to_string())),
            }
        }

        while let Some(message) = self.node.poll_message(self.now()) {
            self.node
                .answer(self.now(), message.reply_to, Err(DeliveryError::NotServed));
        }

        // Sending comes last, because the steps above can produce datagrams.
        let mut datagram = Vec::new();
        while let Some(path) = self.node.poll_transmit(self.now(), &mut datagram) {
            // To the protocol, a failed send is just a lost datagram.
            if let Err(error) = self.socket.send_to(&datagram, path.remote) {
                eprintln!("failed to send to {}: {error}", path.remote);
            }
        }
    }

    /// Waits for a datagram until the node's next timer is due.
    fn receive(&mut self) -> Result<()> {
        let due = self.node.poll_timeout().unwrap_or(Instant::FAR_FUTURE);
        let wait = due.saturating_since(self.now());
        // The socket rejects a timeout of zero.
        self.socket
            .set_read_timeout(Some(wait.clamp(Duration::from_micros(1), MAX_WAIT)))?;

        let mut buffer = [0; MAX_DATAGRAM];
        match self.socket.recv_from(&mut buffer) {
            // The clock must be read after the datagram has arrived, because leases count from that moment.
            Ok((len, from)) => self.node.handle_datagram(self.now(), from, &mut buffer[..len]),
            Err(error) if is_harmless(error.kind()) => {}
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }
}

fn is_harmless(error: ErrorKind) -> bool {
    matches!(
        error,
        ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::Interrupted | ErrorKind::ConnectionReset
    )
}

/// Reads the wall clock. Tokens start from it, which keeps them rising when the whole cluster restarts.
fn wall_time() -> Result<WallTime> {
    let micros = UNIX_EPOCH.elapsed()?.as_micros();
    Ok(WallTime::from_unix_micros(micros.try_into()?))
}

fn random_bytes() -> Result<[u8; 32]> {
    let mut bytes = [0; 32];
    getrandom::fill(&mut bytes)?;
    Ok(bytes)
}
