//! The elections and shards that this node holds, so that requests can be addressed to their holder.

use super::shared::Shared;
use super::{Lease, lock};
use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use quorate_core::LockKey;
use std::sync::Mutex;

/// The leases of all [`Role`]s of a node.
#[derive(Debug, Default)]
pub(crate) struct Roles(Mutex<BTreeMap<LockKey, Lease>>);

impl Roles {
    /// Returns the lease of the role with this key, if it is held now.
    pub(super) fn held(&self, key: &[u8]) -> Option<Lease> {
        let key = LockKey::new(str::from_utf8(key).ok()?)?;
        let lease = lock(&self.0).get(&key).cloned();
        lease.filter(Lease::is_held)
    }
}

/// While this value exists, the node accepts the requests for the holder of a lock.
#[derive(Debug)]
pub(super) struct Role {
    shared: Arc<Shared>,
    lease: Lease,
}

impl Role {
    pub(super) fn new(shared: &Arc<Shared>, lease: Lease) -> Self {
        lock(&shared.roles.0).insert(lease.lock_key().clone(), lease.clone());
        let shared = Arc::clone(shared);
        Self { shared, lease }
    }
}

impl Drop for Role {
    fn drop(&mut self) {
        let (mut roles, key) = (lock(&self.shared.roles.0), self.lease.lock_key());
        // This node may have lost the lock and acquired it again.
        if roles
            .get(key)
            .is_some_and(|lease| lease.token() == self.lease.token())
        {
            roles.remove(key);
        }
    }
}
