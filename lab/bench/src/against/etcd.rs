//! etcd's lock service, which runs the `concurrency.Mutex` recipe on the server.

use super::servers::Status;
use anyhow::{Context as _, ensure};
use core::net::SocketAddr;
use etcd_client::{Client, LockOptions};

/// The lease outlasts the longest slice, so it never needs renewing.
const LEASE_SECONDS: i64 = 600;

async fn connect(addr: SocketAddr) -> anyhow::Result<Client> {
    Ok(Client::connect([addr.to_string()], None).await?)
}

pub(super) async fn status(addr: SocketAddr) -> anyhow::Result<Status> {
    let status = connect(addr).await?.status().await?;
    ensure!(status.leader() != 0, "the server has no leader");
    let header = status.header().context("the status has no header")?;
    Ok(Status {
        version: status.version().into(),
        leads: status.leader() == header.member_id(),
    })
}

pub(crate) async fn locks(addr: SocketAddr, keys: &[String]) -> anyhow::Result<Vec<Lock>> {
    let mut client = connect(addr).await?;
    let mut locks = Vec::new();
    for key in keys {
        // etcd identifies the holder by its lease, so each client needs its own lease.
        let lease = client.lease_grant(LEASE_SECONDS, None).await?.id();
        locks.push(Lock {
            client: Box::new(client.clone()),
            name: key.clone(),
            lease,
            held_key: None,
        });
    }
    Ok(locks)
}

pub(crate) struct Lock {
    client: Box<Client>,
    name: String,
    lease: i64,
    /// The key that exists in etcd while this client holds the lock.
    held_key: Option<Vec<u8>>,
}

impl Lock {
    pub(crate) async fn acquire(&mut self) -> anyhow::Result<()> {
        let options = LockOptions::new().with_lease(self.lease);
        let granted = self.client.lock(self.name.as_str(), Some(options)).await?;
        self.held_key = Some(granted.key().into());
        Ok(())
    }

    pub(crate) async fn release(&mut self) -> anyhow::Result<()> {
        let key = self.held_key.take().context("the lock was not held")?;
        // `unlock` also deletes the key, but it does not report whether the key existed.
        let reply = self.client.delete(key, None).await?;
        ensure!(reply.deleted() == 1, "the lock was lost before its release");
        Ok(())
    }
}
