//! The elections and shards that this node holds, so that requests can be addressed to their holder.

use super::{Cluster, Lease, lock};
use alloc::collections::BTreeMap;
use async_channel::{Receiver, Sender};
use core::convert::Infallible;
use core::pin::pin;
use quorate_core::LockKey;
use std::sync::Mutex;

/// The [`Endpoint`]s of a node that accept requests.
#[derive(Debug, Default)]
pub(crate) struct Endpoints(Mutex<BTreeMap<LockKey, Permit>>);

/// The permission to handle a request for the holder of a lock. [`Endpoint::close`] waits until all permits are dropped.
#[derive(Clone, Debug)]
pub(super) struct Permit {
    pub(super) lease: Lease,
    _open: Sender<Infallible>,
}

impl Endpoints {
    #[cfg(feature = "simulation")]
    pub(crate) fn len(&self) -> usize {
        lock(&self.0).len()
    }

    /// Returns a permit of the endpoint with this key, if its lock is held now.
    pub(super) fn permit(&self, key: &[u8]) -> Option<Permit> {
        let key = LockKey::new(str::from_utf8(key).ok()?)?;
        let permit = lock(&self.0).get(&key).cloned();
        permit.filter(|permit| permit.lease.is_held())
    }
}

/// While this value exists, the node accepts the requests for the holder of a lock.
#[derive(Debug)]
pub(super) struct Endpoint {
    cluster: Cluster,
    lease: Lease,
    /// Closes when the last permit is dropped.
    permits: Receiver<Infallible>,
}

impl Endpoint {
    pub(super) fn new(cluster: &Cluster, lease: Lease) -> Self {
        lease.set_endpoint(true);
        let (_open, permits) = async_channel::bounded(1);
        let permit = Permit {
            lease: lease.clone(),
            _open,
        };
        lock(&cluster.handle.shared.endpoints.0).insert(lease.lock_key().clone(), permit);
        Self {
            cluster: cluster.clone(),
            lease,
            permits,
        }
    }

    /// Refuses further requests, and waits for the running handlers: at most `message_timeout`, and only while the lock
    /// is held.
    pub(super) async fn close(self) {
        self.withdraw();
        let handlers = pin!(self.permits.recv());
        let limit = self.cluster.config().message_timeout;
        self.cluster.within(limit, self.lease.run(handlers)).await;
    }

    fn withdraw(&self) {
        self.lease.set_endpoint(false);
        let mut endpoints = lock(&self.cluster.handle.shared.endpoints.0);
        let key = self.lease.lock_key();
        // This node may have lost the lock and acquired it again.
        if endpoints
            .get(key)
            .is_some_and(|permit| permit.lease.token() == self.lease.token())
        {
            endpoints.remove(key);
        }
    }
}

impl Drop for Endpoint {
    fn drop(&mut self) {
        self.withdraw();
        self.lease.unshare();
    }
}
