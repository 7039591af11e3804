//! `quorate-bench links`: messages over real sockets, through a relay that limits the rate, delays and loses datagrams.
//!
//! The relay does the work of netem, but needs neither Linux nor privileges.

use crate::args;
use crate::child::{ORDER_TIMEOUT, Peer, Peers, ProcessSettings};
use crate::output::round;
use crate::protocol::{Load, Order};
use crate::report::{Case, Reporter, Setup};
use core::net::SocketAddr;
use core::sync::atomic::{AtomicBool, Ordering};
use core::time::Duration;
use serde::Serialize;
use std::net::UdpSocket;
use std::sync::{OnceLock, mpsc};
use std::time::Instant;
use std::{io, thread};

const MESSAGE_BYTES: usize = 16 << 10;

/// The limits of a link, in each direction.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub(crate) struct Limits {
    pub(crate) mbit_per_second: u64,
    pub(crate) round_trip_ms: u64,
    /// Maximum time that a datagram waits for its turn.
    pub(crate) queue_ms: u64,
    pub(crate) loss_percent: u32,
}

const LINKS: [(u64, u64, u64, u32); 4] = [(50, 80, 40, 0), (50, 80, 40, 1), (10, 20, 5, 0), (2, 40, 50, 0)];

/// The result for one link.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Link {
    #[serde(flatten)]
    pub(crate) limits: Limits,
    /// Payload of delivered messages, relative to the rate.
    pub(crate) used_percent: f64,
    /// Retransmitted fragments, relative to all datagrams of the caller.
    pub(crate) retransmitted_percent: f64,
    pub(crate) errors: u64,
}

pub(crate) fn run(args: &args::Links) -> anyhow::Result<()> {
    let mut out = io::stdout();
    let mut reporter = Reporter::new(Setup::new("links", "tokio", 2, args.seconds), args.json, &mut out);
    for (mbit_per_second, round_trip_ms, queue_ms, loss_percent) in LINKS {
        reporter.progress(&format!("{mbit_per_second} Mbit/s, {round_trip_ms} ms"));
        let limits = Limits {
            mbit_per_second,
            round_trip_ms,
            queue_ms,
            loss_percent,
        };
        let mut peers = Peers::start(1, 2, ProcessSettings::default())?;
        let (first, second, done) = (Side::new()?, Side::new()?, AtomicBool::new(false));
        first.node.get_or_init(|| peers.peers[0].addr);
        let seed = second.socket.local_addr()?;
        let link = thread::scope(|scope| {
            scope.spawn(|| relay(&first, &second, limits, &done));
            scope.spawn(|| relay(&second, &first, limits, &done));
            let link = measure(&mut peers, seed, limits, args.seconds);
            done.store(true, Ordering::Relaxed);
            link
        })?;
        reporter.add(Case::Link(link))?;
    }
    reporter.finish()
}

/// Starts a second node that knows only the relay, and lets it send messages to the first.
fn measure(peers: &mut Peers, relay: SocketAddr, limits: Limits, seconds: u32) -> anyhow::Result<Link> {
    let mut start = peers.start_order();
    if let Order::Start { seeds, .. } = &mut start {
        *seeds = vec![relay];
    }
    let caller = Peer::start(peers.spawn()?, &start)?;
    peers.peers.push(caller);
    peers.await_members()?;
    let load = Load {
        size: MESSAGE_BYTES,
        // As many as in the simulator's benchmark, unless they would wait longer than the timeout of a message.
        in_flight: (limits.mbit_per_second as usize * 4).min(100),
        millis: u64::from(seconds) * 1000,
    };
    let (to, caller) = (peers.peers[0].id.clone(), &mut peers.peers[1].child);
    let slice = caller.slice(
        &Order::Send { to, load },
        ORDER_TIMEOUT + Duration::from_millis(load.millis),
    )?;
    let usage = caller.usage()?;
    let mbit = slice.per_second * MESSAGE_BYTES as f64 * 8e-6;
    Ok(Link {
        limits,
        used_percent: round(100.0 * mbit / limits.mbit_per_second as f64, 0),
        retransmitted_percent: round(100.0 * usage.retransmits as f64 / usage.datagrams_sent as f64, 1),
        errors: slice.errors,
    })
}

/// The socket of the relay that one node talks to.
struct Side {
    socket: UdpSocket,
    node: OnceLock<SocketAddr>,
}

impl Side {
    fn new() -> io::Result<Self> {
        let socket = UdpSocket::bind("127.0.0.1:0")?;
        // A whole window can arrive at once, and only the queue of the link should lose datagrams.
        #[cfg(unix)]
        socket2::SockRef::from(&socket).set_recv_buffer_size(4 << 20)?;
        socket.set_read_timeout(Some(Duration::from_millis(100)))?;
        Ok(Self {
            socket,
            node: OnceLock::new(),
        })
    }
}

/// Relays one direction until `done` is set. A datagram that a socket refuses is lost, as on any link.
fn relay(from: &Side, to: &Side, limits: Limits, done: &AtomicBool) {
    let (queue, queued) = mpsc::sync_channel::<(Instant, Vec<u8>)>(1 << 14);
    thread::scope(|scope| {
        scope.spawn(move || {
            for (arrival, datagram) in queued {
                thread::sleep(arrival.saturating_duration_since(Instant::now()));
                let _ = to.node.get().map(|node| to.socket.send_to(&datagram, node));
            }
        });
        let (mut buf, mut busy_until) = ([0; 2048], Instant::now());
        while !done.load(Ordering::Relaxed) {
            let Ok((len, sender)) = from.socket.recv_from(&mut buf) else {
                continue;
            };
            from.node.get_or_init(|| sender);
            let now = Instant::now();
            let is_lost = fastrand::u32(..100) < limits.loss_percent;
            if !is_lost && busy_until <= now + Duration::from_millis(limits.queue_ms) {
                busy_until =
                    busy_until.max(now) + Duration::from_nanos(len as u64 * 8_000 / limits.mbit_per_second);
                let _ = queue.try_send((
                    busy_until + Duration::from_millis(limits.round_trip_ms) / 2,
                    buf[..len].to_vec(),
                ));
            }
        }
        drop(queue);
    });
}
