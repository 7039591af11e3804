//! Captures the datagrams of the cluster at the router, for the page.

use super::history::now;
use super::{lock, network, spawn};
use anyhow::Context as _;
use socket2::{Domain, Socket, Type};
use std::io::Read as _;
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

const ETH_P_ALL: u16 = 3;
/// The field "time to live" of a packet before the router has lowered it.
const INITIAL_TTL: u8 = 64;
/// Maximum number of datagrams that enter the router while one passes it.
const MAX_OVERTAKING: usize = 64;

/// A datagram that reached the router.
pub(super) struct Packet {
    pub(super) at: Duration,
    pub(super) header: Header,
    /// Time at which it left the router.
    pub(super) forwarded: Option<Duration>,
}

#[derive(PartialEq)]
pub(super) struct Header {
    pub(super) from: Ipv4Addr,
    pub(super) to: Ipv4Addr,
    pub(super) len: usize,
    pub(super) head: [u8; 2],
    /// The end of the authentication tag, which distinguishes datagrams.
    tail: [u8; 4],
}

pub(super) struct Capture(Arc<Mutex<Vec<Packet>>>);

impl Capture {
    pub(super) fn start() -> anyhow::Result<Self> {
        let protocol = i32::from(ETH_P_ALL.to_be()).into();
        let mut socket =
            Socket::new(Domain::PACKET, Type::DGRAM, Some(protocol)).context("cannot capture packets")?;
        socket.set_recv_buffer_size(8 << 20)?;
        let packets = Arc::new(Mutex::new(Vec::new()));
        let capture = Self(packets.clone());
        spawn("the packet capture", move || {
            let mut buffer = [0; 2048];
            loop {
                let len = socket.read(&mut buffer)?;
                let Some((ttl, header)) = parse(&buffer[..len]) else {
                    continue;
                };
                let (at, mut packets) = (now(), lock(&packets));
                let mut latest = packets.iter_mut().rev().take(MAX_OVERTAKING);
                if ttl == INITIAL_TTL {
                    packets.push(Packet {
                        at,
                        header,
                        forwarded: None,
                    });
                } else if let Some(packet) = latest.find(|packet| packet.header == header) {
                    packet.forwarded = Some(at);
                }
            }
        });
        Ok(capture)
    }

    /// Returns the packets so far, with times since `start`.
    pub(super) fn take(&self, start: Duration) -> Vec<Packet> {
        let mut packets = std::mem::take(&mut *lock(&self.0));
        for packet in &mut packets {
            packet.at -= start;
            packet.forwarded = packet.forwarded.map(|at| at - start);
        }
        packets
    }
}

/// Returns the time to live and the header, if the packet is UDP over IPv4 to the port of the cluster.
fn parse(packet: &[u8]) -> Option<(u8, Header)> {
    let (ip, rest) = packet.split_first_chunk::<20>()?;
    let (udp, payload) = rest.split_first_chunk::<8>()?;
    let address = |at: usize| Ipv4Addr::new(ip[at], ip[at + 1], ip[at + 2], ip[at + 3]);
    let header = Header {
        from: address(12),
        to: address(16),
        len: payload.len(),
        head: *payload.first_chunk()?,
        tail: *payload.last_chunk()?,
    };
    let is_udp = ip[0] == 0x45 && ip[9] == 17;
    (is_udp && udp[2..4] == network::PORT.to_be_bytes()).then_some((ip[8], header))
}
