//! A TCP proxy that delays, freezes, resets and refuses connections. The witness tests and the chaos test put
//! it in front of real servers.

use socket2::SockRef;
use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::thread;
use std::time::{Duration, Instant};

/// What the proxy does with new connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Admission {
    /// Forwards them.
    #[default]
    Pass,
    /// Resets them immediately.
    Refuse,
    /// Accepts them but never responds.
    Ignore,
}

/// One direction of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Direction {
    ToServer,
    ToClient,
}

/// A client connection.
#[derive(Debug)]
struct Link {
    client: TcpStream,
    /// `None` if the connection is ignored.
    server: Option<TcpStream>,
    is_frozen: AtomicBool,
    /// Whether the client still has the connection open.
    is_open: AtomicBool,
}

#[derive(Debug, Default)]
struct State {
    delay: Duration,
    admission: Admission,
    links: Vec<Arc<Link>>,
    accepted: usize,
    most_open: usize,
}

/// A running proxy. Its threads run until the process exits.
#[derive(Clone, Debug)]
pub struct Proxy {
    addr: SocketAddr,
    state: Arc<Mutex<State>>,
}

impl Proxy {
    /// Listens on `addr`, and forwards each connection to `server`.
    ///
    /// # Errors
    /// Fails if `addr` cannot be bound.
    pub fn start(addr: SocketAddr, server: SocketAddr) -> io::Result<Self> {
        let listener = TcpListener::bind(addr)?;
        let proxy = Self {
            addr: listener.local_addr()?,
            state: Arc::default(),
        };
        let this = proxy.clone();
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                // If the server is down, the client just sees its connection close.
                let _ = this.admit(client, server);
            }
        });
        Ok(proxy)
    }

    /// Returns the address that the proxy is listening on.
    pub const fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Delays everything that clients send from now on. The data is still delivered if the client
    /// disconnects.
    pub fn delay(&self, delay: Duration) {
        self.state().delay = delay;
    }

    /// Sets how new connections are handled.
    pub fn admit_new(&self, admission: Admission) {
        self.state().admission = admission;
    }

    /// Stops forwarding anything on the existing connections, even EOF.
    pub fn freeze(&self) {
        for link in &self.state().links {
            link.is_frozen.store(true, SeqCst);
        }
    }

    /// Resets the existing connections.
    pub fn reset(&self) {
        for link in std::mem::take(&mut self.state().links) {
            for stream in [&link.client].into_iter().chain(&link.server) {
                let _ = SockRef::from(stream).set_linger(Some(Duration::ZERO));
                // This stops the connection's threads. Closing the socket then sends the reset.
                let _ = stream.shutdown(Shutdown::Read);
            }
            link.is_frozen.store(true, SeqCst);
        }
    }

    /// Returns the number of connections so far, including refused ones.
    pub fn accepted(&self) -> usize {
        self.state().accepted
    }

    /// Returns the peak number of concurrently open client connections.
    pub fn most_open(&self) -> usize {
        self.state().most_open
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn admit(&self, client: TcpStream, server: SocketAddr) -> io::Result<()> {
        self.state().accepted += 1;
        let admission = self.state().admission;
        let server = match admission {
            Admission::Pass => Some(TcpStream::connect(server)?),
            Admission::Refuse => return SockRef::from(&client).set_linger(Some(Duration::ZERO)),
            Admission::Ignore => None,
        };

        let link = Arc::new(Link {
            client,
            server,
            is_frozen: AtomicBool::new(false),
            is_open: AtomicBool::new(true),
        });

        // A frozen connection stays open on the server side. The others close when their threads exit.
        let is_kept = |link: &Arc<Link>| Arc::strong_count(link) > 1 || link.is_frozen.load(SeqCst);
        self.state().links.retain(is_kept);
        self.state().links.push(Arc::clone(&link));

        for direction in [Direction::ToServer, Direction::ToClient] {
            let proxy = self.clone();
            let link = Arc::clone(&link);
            thread::spawn(move || proxy.copy(&link, direction));
        }

        // The client may have just closed another connection, so give that thread a moment to notice.
        let proxy = self.clone();
        thread::spawn(move || {
            thread::sleep(Duration::from_millis(500));
            let mut state = proxy.state();
            let open = state
                .links
                .iter()
                .filter(|link| link.is_open.load(SeqCst))
                .count();
            state.most_open = state.most_open.max(open);
        });
        Ok(())
    }

    /// Copies one direction of a connection.
    fn copy(&self, link: &Link, direction: Direction) {
        let (source, sink) = match direction {
            Direction::ToServer => (Some(&link.client), link.server.as_ref()),
            Direction::ToClient => (link.server.as_ref(), Some(&link.client)),
        };
        let Some(mut source) = source else {
            return;
        };
        let _ = source.set_nodelay(true);

        // A second thread writes each chunk when it is due, so that a delay does not hold up reading. An
        // empty chunk marks the end of the stream.
        let (chunks, queue) = mpsc::sync_channel::<(Instant, Vec<u8>)>(1024);
        thread::scope(|scope| {
            scope.spawn(move || {
                for (due, chunk) in queue {
                    thread::sleep(due.saturating_duration_since(Instant::now()));
                    if link.is_frozen.load(SeqCst) {
                        continue;
                    }
                    let _ = match sink {
                        Some(sink) if chunk.is_empty() => sink.shutdown(Shutdown::Write),
                        Some(mut sink) => sink.write_all(&chunk),
                        None => Ok(()),
                    };
                }
            });

            let mut buf = [0; 1 << 14];
            loop {
                let len = source.read(&mut buf).unwrap_or(0);
                let delay = match direction {
                    Direction::ToServer => self.state().delay,
                    Direction::ToClient => Duration::ZERO,
                };
                let _ = chunks.send((Instant::now() + delay, buf[..len].to_vec()));

                if len == 0 {
                    break;
                }
            }

            if direction == Direction::ToServer {
                link.is_open.store(false, SeqCst);
            }
            // Closing the channel stops the writer thread, which the scope then joins.
            drop(chunks);
        });
    }
}
