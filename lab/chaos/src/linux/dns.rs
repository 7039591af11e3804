//! A DNS server that returns the running nodes' addresses, like a Kubernetes headless service.

use super::{lock, network, spawn};
use anyhow::Context as _;
use simple_dns::rdata::RData;
use simple_dns::{CLASS, Packet, PacketFlag, RCODE, ResourceRecord, TYPE};
use std::net::{Ipv4Addr, UdpSocket};
use std::sync::{Arc, Mutex};

/// Every node's only seed.
pub(super) const NAME: &str = "cluster.chaos.test";

#[derive(Default)]
pub(super) enum Mode {
    #[default]
    Correct,
    Silent,
    Error,
    Fixed(Vec<Ipv4Addr>),
}

#[derive(Default)]
struct Zone {
    addresses: Vec<Ipv4Addr>,
    mode: Mode,
    queries: usize,
}

pub(super) struct Dns(Arc<Mutex<Zone>>);

impl Dns {
    pub(super) fn start() -> anyhow::Result<Self> {
        let socket =
            UdpSocket::bind((network::NAME_SERVER, 53)).context("failed to start the name server")?;
        let zone = Arc::<Mutex<Zone>>::default();
        let dns = Self(zone.clone());
        spawn("the name server", move || {
            let mut buffer = [0; 1500];
            loop {
                let (len, client) = socket.recv_from(&mut buffer)?;
                if let Some(answer) = lock(&zone).answer(&buffer[..len]) {
                    // The client may have lost its address.
                    let _ = socket.send_to(&answer, client);
                }
            }
        });
        Ok(dns)
    }

    pub(super) fn add(&self, ip: Ipv4Addr) {
        lock(&self.0).addresses.push(ip);
    }

    pub(super) fn remove(&self, ip: Ipv4Addr) {
        lock(&self.0).addresses.retain(|&listed| listed != ip);
    }

    pub(super) fn addresses(&self) -> Vec<Ipv4Addr> {
        lock(&self.0).addresses.clone()
    }

    pub(super) fn set_mode(&self, mode: Mode) {
        lock(&self.0).mode = mode;
    }

    pub(super) fn queries(&self) -> usize {
        lock(&self.0).queries
    }
}

impl Zone {
    fn answer(&mut self, query: &[u8]) -> Option<Vec<u8>> {
        let query = Packet::parse(query).ok()?;
        let question = query.questions.first()?;
        self.queries += 1;

        let mut reply = Packet::new_reply(query.id());
        reply.set_flags(PacketFlag::AUTHORITATIVE_ANSWER | PacketFlag::RECURSION_AVAILABLE);
        reply.questions.push(question.clone());

        let addresses = match &self.mode {
            Mode::Correct => &self.addresses[..],
            Mode::Fixed(addresses) => addresses,
            Mode::Silent => return None,
            Mode::Error => {
                *reply.rcode_mut() = RCODE::ServerFailure;
                &[]
            }
        };

        if question.qtype == TYPE::A.into() && question.qname.to_string() == NAME {
            for &ip in addresses {
                let record = ResourceRecord::new(question.qname.clone(), CLASS::IN, 0, RData::A(ip.into()));
                reply.answers.push(record);
            }
        }
        reply.build_bytes_vec().ok()
    }
}
