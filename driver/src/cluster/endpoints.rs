//! The elections and shards that this node holds, so that requests can be addressed to their holder.

use super::inbox::{InboxQueue, Request};
use super::topics::Queued;
use super::work::Work;
use super::{Lease, lock};
use crate::error::MessageError;
use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::sync::Arc;
use bytes::Bytes;
use std::sync::Mutex;

/// The [`Endpoint`]s of a node, by the keys of their locks.
#[derive(Debug, Default)]
pub(crate) struct Endpoints(Mutex<BTreeMap<String, Holder>>);

#[derive(Debug)]
struct Holder {
    lease: Lease,
    /// The inbox of each topic.
    inboxes: BTreeMap<Bytes, Arc<InboxQueue>>,
    /// Set by the first inbox. A holder with an inbox has state to save, so a shutdown waits for it.
    work: Option<Work>,
}

impl Drop for Holder {
    fn drop(&mut self) {
        self.inboxes.values().for_each(|inbox| inbox.end());
    }
}

impl Endpoints {
    #[cfg(feature = "simulation")]
    pub(crate) fn len(&self) -> usize {
        lock(&self.0).len()
    }

    /// Returns the lease of the endpoint with this key, if its lock is held now.
    pub(super) fn lease(&self, key: &str) -> Option<Lease> {
        let lease = lock(&self.0).get(key).map(|holder| holder.lease.clone());
        lease.filter(Lease::is_held)
    }

    /// Lets the requests of a topic for the holder of `lease` reach `queue`. Returns `false` if the lease has no
    /// endpoint.
    pub(super) fn add_inbox(&self, lease: &Lease, topic: &Bytes, queue: &Arc<InboxQueue>) -> bool {
        let added = self.with_holder(lease, |holder| {
            holder.work.get_or_insert_with(|| Work::new(lease.shared()));
            holder.inboxes.insert(topic.clone(), Arc::clone(queue))
        });
        if let Some(Some(earlier)) = &added {
            earlier.close();
        }
        added.is_some()
    }

    /// Passes a request to the inbox of its holder, which answers it.
    pub(super) fn deliver(&self, queued: Queued) -> Result<(), MessageError> {
        let queue = {
            let holders = lock(&self.0);
            let key = str::from_utf8(&queued.envelope.holder_of).unwrap_or_default();
            let holder = holders.get(key).filter(|holder| holder.lease.is_held());
            let inboxes = &holder.ok_or(MessageError::NoHolder)?.inboxes;
            Arc::clone(
                inboxes
                    .get(&queued.envelope.topic)
                    .ok_or(MessageError::NotServed)?,
            )
        };
        queue.push(Request::new(queued).ok_or(MessageError::Full)?);
        Ok(())
    }

    fn with_holder<T>(&self, lease: &Lease, act: impl FnOnce(&mut Holder) -> T) -> Option<T> {
        let mut holders = lock(&self.0);
        // This node may have lost the lock and acquired it again.
        let holder = holders.get_mut(lease.key());
        holder.filter(|holder| holder.lease.id() == lease.id()).map(act)
    }
}

/// While this value exists, the holder of a lock can open inboxes. They end when it is dropped.
#[derive(Debug)]
pub(super) struct Endpoint(Lease);

impl Endpoint {
    pub(super) fn new(lease: Lease) -> Self {
        let holder = Holder {
            lease: lease.clone(),
            inboxes: BTreeMap::new(),
            work: None,
        };
        let _earlier = lock(&lease.shared().endpoints.0).insert(lease.key().into(), holder);
        Self(lease)
    }

    /// Returns whether the holder has ever opened an inbox.
    pub(super) fn has_inbox(&self) -> bool {
        let endpoints = &self.0.shared().endpoints;
        endpoints.with_holder(&self.0, |holder| holder.work.is_some()) == Some(true)
    }
}

impl Drop for Endpoint {
    fn drop(&mut self) {
        let lease = &self.0;
        let mut holders = lock(&lease.shared().endpoints.0);
        if holders
            .get(lease.key())
            .is_some_and(|holder| holder.lease.id() == lease.id())
        {
            holders.remove(lease.key());
        }
    }
}
