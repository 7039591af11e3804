//! The Redlock recipe. With one server, it is the usual `SET NX PX`.

use super::servers::Status;
use anyhow::{Context as _, ensure};
use core::net::SocketAddr;
use core::time::Duration;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use redis::aio::MultiplexedConnection;
use redis::io::tcp::TcpSettings;
use redis::{AsyncConnectionConfig, Client, Cmd, InfoDict, IntoConnectionInfo as _, cmd};
use std::sync::Arc;

const TTL_MS: u64 = 30_000;
const RELEASE_SCRIPT: &str =
    "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) end return 0";
/// Maximum random delay after a refusal, in µs. The timer rounds it up to whole milliseconds.
const MAX_RETRY_MICROS: u64 = 2000;
/// How many commands can be queued for a server. If the queue filled up, a release could overtake its `SET`.
const QUEUE_LENGTH: usize = 1 << 16;

async fn connect(addr: SocketAddr) -> anyhow::Result<MultiplexedConnection> {
    let info = (addr.ip().to_string(), addr.port()).into_connection_info()?;
    let client = Client::open(info.set_tcp_settings(TcpSettings::default().set_nodelay(true)))?;
    // The callers apply their own timeouts, which are the same for all systems.
    let config = AsyncConnectionConfig::new()
        .set_connection_timeout(None)
        .set_response_timeout(None)
        .set_pipeline_buffer_size(QUEUE_LENGTH);
    Ok(client
        .get_multiplexed_async_connection_with_config(&config)
        .await?)
}

pub(super) async fn status(addr: SocketAddr) -> anyhow::Result<Status> {
    let mut server = connect(addr).await?;
    let info: InfoDict = cmd("INFO").arg("server").query_async(&mut server).await?;
    Ok(Status {
        version: info.get("redis_version").context("INFO has no version")?,
        // The servers are independent, so each counts as a leader.
        leads: true,
    })
}

pub(crate) async fn locks(addrs: &[SocketAddr], keys: &[String]) -> anyhow::Result<Vec<Lock>> {
    let mut servers = Vec::new();
    let mut script_hash = String::new();
    for &addr in addrs {
        let mut server = connect(addr).await?;
        script_hash = cmd("SCRIPT")
            .arg("LOAD")
            .arg(RELEASE_SCRIPT)
            .query_async(&mut server)
            .await?;
        servers.push(server);
    }

    let lock = |key: &String| Lock {
        servers: servers.clone(),
        script_hash: script_hash.clone(),
        key: key.clone(),
        value: 0,
    };
    Ok(keys.iter().map(lock).collect())
}

pub(crate) struct Lock {
    servers: Vec<MultiplexedConnection>,
    script_hash: String,
    key: String,
    /// Random value of the current attempt.
    value: u64,
}

impl Lock {
    pub(crate) async fn acquire(&mut self) -> anyhow::Result<()> {
        loop {
            self.value = fastrand::u64(..);
            let mut set = cmd("SET");
            set.arg(&self.key).arg(self.value).arg("NX").arg("PX").arg(TTL_MS);
            if self.majority_accepts(set).await? {
                return Ok(());
            }
            // A minority may have accepted the value.
            if self.servers.len() > 1 {
                self.delete().await?;
            }
            tokio::time::sleep(Duration::from_micros(fastrand::u64(..MAX_RETRY_MICROS))).await;
        }
    }

    pub(crate) async fn release(&self) -> anyhow::Result<()> {
        ensure!(self.delete().await?, "the lock was lost before its release");
        Ok(())
    }

    async fn delete(&self) -> anyhow::Result<bool> {
        let mut delete = cmd("EVALSHA");
        delete
            .arg(&self.script_hash)
            .arg(1)
            .arg(&self.key)
            .arg(self.value);
        self.majority_accepts(delete).await
    }

    /// Sends a command to all servers at once. Returns as soon as a majority has accepted it, or no longer can.
    async fn majority_accepts(&self, command: Cmd) -> anyhow::Result<bool> {
        let command = Arc::new(command);
        let send = |mut server: MultiplexedConnection| {
            let command = Arc::clone(&command);
            async move { command.query_async::<bool>(&mut server).await }
        };
        let mut replies: FuturesUnordered<_> = self.servers.iter().cloned().map(send).collect();
        let mut missing = self.servers.len() / 2 + 1;
        while (1..=replies.len()).contains(&missing) {
            if replies.next().await.transpose()? == Some(true) {
                missing -= 1;
            }
        }
        if !replies.is_empty() {
            // Dropping a future discards its command if it is still unsent, leaving the lock held on that
            // server.
            tokio::spawn(replies.count());
        }
        Ok(missing == 0)
    }
}
