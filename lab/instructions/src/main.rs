//! `quorate-instructions pair|request|cast CLIENTS CALLS` makes calls among three nodes on one thread, in virtual time.
//!
//! There is no driver and no encryption, whose cost depends on the processor. `.ci/instructions` counts the instructions
//! inside `measured`.

use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use quorate_core::{
    Aead, AeadFailed, AeadProvider, Config, Duration, Event, Instant, LockEvent, LockRequest, Locks,
    MessageKind, NewMessage, Node, SecretKey, Target, WallTime,
};
use std::net::SocketAddr;

const NODES: usize = 3;
const FIRST_PORT: u16 = 5000;
const WALL: WallTime = WallTime::from_unix_micros(1_800_000_000_000_000);
const PAYLOAD: Bytes = Bytes::from_static(&[7; 100]);

#[derive(Debug)]
struct Plaintext;

impl AeadProvider for Plaintext {
    fn create(&self, _: &[u8; 32]) -> Box<dyn Aead> {
        Box::new(Self)
    }
}

impl Aead for Plaintext {
    fn seal_in_place(&self, _: u64, _: &[u8], _: &mut [u8]) -> [u8; 16] {
        [0; 16]
    }

    fn open_in_place(&self, _: u64, _: &[u8], _: &mut [u8], _: &[u8; 16]) -> Result<(), AeadFailed> {
        Ok(())
    }
}

/// What each client does again and again.
#[derive(Clone, Copy, Debug)]
enum Call {
    /// A lock and its confirmed release.
    Pair,
    Message(MessageKind),
}

struct Network {
    nodes: Vec<Node>,
    now: Instant,
    call: Call,
    started: u64,
    finished: u64,
    datagram: Vec<u8>,
}

fn address(node: usize) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, 1], FIRST_PORT + node as u16))
}

impl Network {
    /// Returns three voters that have begun to grant locks.
    fn new(call: Call) -> Result<Self> {
        let config = Config::default()
            .key(SecretKey::from_bytes([1; 32]))
            .seed(address(0).to_string())
            .locks(Locks::cluster_size(3));
        let start = |seed: usize| {
            Node::with_aead(
                config.clone(),
                [seed as u8; 32],
                Instant::ZERO,
                WALL,
                Box::new(Plaintext),
            )
        };

        let mut network = Self {
            nodes: (0..NODES).map(start).collect::<Result<_, _>>()?,
            now: Instant::ZERO,
            call,
            started: 0,
            finished: 0,
            datagram: Vec::new(),
        };
        while network.now < Instant::from_millis(40_000) {
            network.advance(Duration::from_millis(5))?;
        }
        Ok(network)
    }

    fn start_call(&mut self, node: usize) -> Result<()> {
        self.started += 1;
        match self.call {
            Call::Pair => {
                // Keys of different lengths, in no order, and with different leases.
                let number = self.started.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (self.started % 4 * 8);
                let request = LockRequest::new(format!("orders/{number:x}"))
                    .ttl(Duration::from_secs(10 + self.started / 8 % 2))
                    .wait(Duration::from_secs(60));
                self.nodes[node].lock(self.now, request)?;
            }
            Call::Message(kind) => {
                let to = Target::Node(self.nodes[(node + 1) % NODES].id());
                self.nodes[node].send(self.now, to, NewMessage::new(kind, "topic", PAYLOAD))?;
            }
        }
        Ok(())
    }

    /// Gives each node one pass.
    fn advance(&mut self, step: Duration) -> Result<()> {
        self.now += step;
        for node in 0..NODES {
            self.run_clients(node)?;
            if self.nodes[node].poll_timeout().is_some_and(|at| at <= self.now) {
                self.nodes[node].handle_timeout(self.now);
            }

            while let Some(path) = self.nodes[node].poll_transmit(self.now, &mut self.datagram) {
                let to = usize::from(path.remote.port() - FIRST_PORT);
                self.nodes[to].handle_datagram(self.now, address(node), &mut self.datagram);
                self.datagram.clear();
            }
        }
        Ok(())
    }

    fn run_clients(&mut self, node: usize) -> Result<()> {
        while let Some(message) = self.nodes[node].poll_message(self.now) {
            self.nodes[node].answer(self.now, message.reply_to, Ok(Bytes::new()));

            // Nobody waits for a cast, so its arrival lets the sender go on.
            if let Call::Message(MessageKind::Cast) = self.call {
                self.finish_call((node + NODES - 1) % NODES)?;
            }
        }

        while let Some(event) = self.nodes[node].poll_event() {
            match event {
                Event::Lock(LockEvent::Granted { id, .. }) => {
                    self.nodes[node].unlock_and_confirm(self.now, id)?
                }
                Event::Lock(LockEvent::Failed { error, .. }) => bail!(error),
                Event::Lock(LockEvent::ReleaseConfirmed { .. }) => self.finish_call(node)?,
                Event::Finished { result, .. }
                    if matches!(self.call, Call::Message(MessageKind::Request)) =>
                {
                    anyhow::ensure!(result.is_ok(), "{result:?}");
                    self.finish_call(node)?;
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn finish_call(&mut self, node: usize) -> Result<()> {
        self.finished += 1;
        self.start_call(node)
    }
}

#[inline(never)]
fn measured(network: &mut Network, calls: u64) -> Result<()> {
    let deadline = network.now + Duration::from_secs(10);
    while network.finished < calls {
        anyhow::ensure!(
            network.now < deadline,
            "only {} calls have finished",
            network.finished
        );
        network.advance(Duration::from_micros(20))?;
    }
    Ok(())
}

fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [call, clients, calls] = &arguments[..] else {
        bail!("usage: quorate-instructions pair|request|cast CLIENTS CALLS");
    };
    let call = match call.as_str() {
        "pair" => Call::Pair,
        "request" => Call::Message(MessageKind::Request),
        "cast" => Call::Message(MessageKind::Cast),
        other => bail!("unknown call {other:?}"),
    };

    let mut network = Network::new(call)?;
    for client in 0..clients.parse::<usize>().context("CLIENTS")? {
        network.start_call((client + 1) % NODES)?;
    }
    measured(&mut network, calls.parse().context("CALLS")?)
}
