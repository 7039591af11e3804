//! `zookeeper-client` locks, which follow the same recipe as Curator's `InterProcessMutex`.

use super::servers::Status;
use anyhow::Context as _;
use core::net::SocketAddr;
use core::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use zookeeper_client::{Acls, Client, CreateMode, LockPrefix};

const SESSION_TIMEOUT: Duration = Duration::from_secs(30);

/// Uses the `srvr` admin command, because the client protocol exposes neither the version nor the role.
pub(super) async fn status(addr: SocketAddr) -> anyhow::Result<Status> {
    let mut stream = TcpStream::connect(addr).await?;
    stream.write_all(b"srvr").await?;
    let mut text = String::new();
    stream.read_to_string(&mut text).await?;
    let field = |name| {
        let value = text
            .lines()
            .find_map(|line| line.strip_prefix(name)?.split(['-', ',']).next());
        value.with_context(|| format!("ZooKeeper answered {text:?}"))
    };
    Ok(Status {
        version: field("Zookeeper version: ")?.into(),
        leads: field("Mode: ")? == "leader",
    })
}

pub(crate) async fn locks(addr: SocketAddr, keys: &[String]) -> anyhow::Result<Vec<Lock>> {
    // The caller retries with a new client. The client's own retries would add their delay to the failover
    // time.
    let connector = Client::connector()
        .with_session_timeout(SESSION_TIMEOUT)
        .with_fail_eagerly();
    let client = connector.connect(&addr.to_string()).await?;

    let mut locks = Vec::new();
    for key in keys {
        let parent = format!("/{key}");
        client
            .mkdir(&parent, &CreateMode::Persistent.with_acls(Acls::anyone_all()))
            .await?;
        locks.push(Lock {
            client: client.clone(),
            parent,
            held_path: None,
        });
    }
    Ok(locks)
}

pub(crate) struct Lock {
    client: Client,
    parent: String,
    /// The child of `parent` that exists while this client holds the lock.
    held_path: Option<String>,
}

impl Lock {
    pub(crate) async fn acquire(&mut self) -> anyhow::Result<()> {
        let prefix = LockPrefix::new_curator(&self.parent, "lock-")?;
        let guard = self.client.lock(prefix, b"", Acls::anyone_all()).await?;
        self.held_path = Some(guard.lock_path().into());
        // The guard can only release in the background, but `release` must wait for the answer. Dropping the guard
        // afterwards would cost ZooKeeper a second write. Forgetting it leaks only its copy of the path.
        core::mem::forget(guard);
        Ok(())
    }

    pub(crate) async fn release(&mut self) -> anyhow::Result<()> {
        let path = self.held_path.take().context("the lock was not held")?;
        let deleted = self.client.delete(&path, None).await;
        deleted.context("failed to release the lock")
    }
}
