//! A fleet of chitchat nodes, whose datagrams pass through the same [`Wire`] as quorate's.

use super::{Fleet, Wire};
use anyhow::Context as _;
use async_trait::async_trait;
use chitchat::transport::{RecvOutcome, SendOutcome, Socket, Transport, UdpTransport};
use chitchat::{
    ChitchatConfig, ChitchatEnvelope, ChitchatHandle, ChitchatId, FailureDetectorConfig, ProtocolVersion,
    spawn_chitchat,
};
use core::net::{Ipv4Addr, SocketAddr};
use core::time::Duration;
use smol::lock::Mutex;
use std::sync::Arc;

/// chitchat exports no defaults. This is the interval in the `Default` that it keeps to itself.
const GOSSIP_INTERVAL: Duration = Duration::from_secs(1);
const KEY: &str = "metadata";

pub(super) struct Chitchats(Vec<ChitchatHandle>);

impl Fleet for Chitchats {
    const NAME: &str = "chitchat";

    async fn start(count: usize, wire: &Arc<Wire>) -> anyhow::Result<Self> {
        let mut nodes: Vec<ChitchatHandle> = Vec::new();
        for number in 0..count {
            let socket = UdpTransport.open((Ipv4Addr::LOCALHOST, 0).into()).await?;
            let addr = socket.local_addr()?;
            let seed = nodes
                .first()
                .map(|first| first.chitchat_id().gossip_advertise_addr);

            let config = ChitchatConfig {
                chitchat_id: ChitchatId::new(format!("node-{number}"), 0, addr),
                cluster_id: "quorate-bench".into(),
                gossip_interval: GOSSIP_INTERVAL,
                listen_addr: addr,
                seed_nodes: seed.iter().map(ToString::to_string).collect(),
                failure_detector_config: FailureDetectorConfig::default(),
                marked_for_deletion_grace_period: Duration::from_secs(3600),
                catchup_callback: None,
                extra_liveness_predicate: None,
                // This version compresses its digests.
                protocol_version: ProtocolVersion::V1,
            };
            let wire = Arc::clone(wire);
            let bound = Bound(Mutex::new(Some(WiredSocket { socket, wire })));
            nodes.push(spawn_chitchat(config, Vec::new(), &bound).await?);

            // Real members don't gossip in lockstep.
            tokio::time::sleep(GOSSIP_INTERVAL / count as u32).await;
        }
        Ok(Self(nodes))
    }

    async fn set(&self, owner: usize, value: &str) -> anyhow::Result<()> {
        let node = self.0[owner].chitchat();
        node.lock().await.self_node_state().set(KEY, value);
        Ok(())
    }

    async fn knows(&self, member: usize, owner: usize, value: &str) -> bool {
        let node = self.0[member].chitchat();
        let node = node.lock().await;
        let state = node.node_state(self.0[owner].chitchat_id());
        state.and_then(|state| state.get(KEY)) == Some(value)
    }
}

impl Drop for Chitchats {
    fn drop(&mut self) {
        self.0.iter().for_each(ChitchatHandle::abort);
    }
}

/// Hands chitchat a socket that is already bound, because a node's config has to contain its port.
struct Bound(Mutex<Option<WiredSocket>>);

#[async_trait]
impl Transport for Bound {
    async fn open(&self, _: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        let socket = self.0.lock().await.take();
        Ok(Box::new(socket.context("a node opens only one socket")?))
    }
}

struct WiredSocket {
    socket: Box<dyn Socket>,
    wire: Arc<Wire>,
}

#[async_trait]
impl Socket for WiredSocket {
    fn local_addr(&self) -> anyhow::Result<SocketAddr> {
        self.socket.local_addr()
    }

    async fn send(&mut self, to: SocketAddr, envelope: ChitchatEnvelope) -> anyhow::Result<SendOutcome> {
        let sent = self.socket.send(to, envelope).await?;
        self.wire.count(sent.num_bytes_sent);
        Ok(sent)
    }

    async fn recv(&mut self) -> anyhow::Result<RecvOutcome> {
        // Only sending reveals a datagram's size, so the loss happens here.
        loop {
            let received = self.socket.recv().await?;
            if self.wire.delivers() {
                return Ok(received);
            }
        }
    }
}
