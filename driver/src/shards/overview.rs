//! Shows which replica runs how many shards.

use super::replicas::{PREFIX, ReplicaInfo};
use super::steps::ShardLock;
use super::{MAX_COUNT, for_each_lock};
use crate::cluster::Cluster;
use crate::error::LockError;
use crate::locking::LockInfo;
use quorate_core::{LockFilter, NodeId};
use std::collections::BTreeMap;

/// The state of one set of shards, from [`Cluster::list_shards`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ShardsInfo {
    /// The number of shards. If the replicas have different names, it is that of the oldest replica.
    pub count: usize,
    /// The number of shards that each replica runs. A replica that may have died is left out.
    pub running: BTreeMap<NodeId, usize>,
    /// The number of shards without an owner, or whose owner may have died.
    pub unowned: usize,
    /// Those shards. A shard with a name is missing if no process holds its lock or waits for it.
    pub unowned_names: Vec<String>,
    /// How often the present shards have moved from one replica to another. A full shutdown resets it.
    pub moves: u64,
}

impl Cluster {
    /// Returns each set of [shards](Cluster::shards) that has a replica, by its name. This node need not take part.
    ///
    /// # Errors
    /// Those of [`Cluster::lock_info`].
    ///
    /// # Cancel safety
    /// Cancel safe: dropping the future has no effect.
    ///
    /// # Limits
    /// It takes a round trip for about each 12 shards, and each part of the result is from its own moment.
    pub async fn list_shards(&self) -> Result<BTreeMap<String, ShardsInfo>, LockError> {
        let mut holders: BTreeMap<String, LockInfo> = BTreeMap::new();
        let filter = LockFilter::new().key(&format!("{PREFIX}*")).held();
        for row in self.list_locks(filter).all().await? {
            let name = row.key.strip_prefix(PREFIX).unwrap_or_default();
            holders.entry(name.into()).or_default().holders.push(row);
        }
        let mut sets = BTreeMap::new();
        for (name, info) in holders {
            let replicas = ReplicaInfo::all(&info);
            if let Some(oldest) = replicas.first() {
                let numbers = 0..oldest.set_id.numbered().min(MAX_COUNT);
                let mut locks: BTreeMap<String, ShardLock> = numbers
                    .map(|number| (number.to_string(), ShardLock::default()))
                    .collect();
                for_each_lock(self, &name, |shard, row| {
                    locks.entry(shard.into()).or_default().add(row)
                })
                .await?;
                sets.insert(name, self.summarise(oldest.set_id.count, &replicas, locks));
            }
        }
        Ok(sets)
    }

    fn summarise(
        &self,
        count: usize,
        replicas: &[ReplicaInfo],
        locks: BTreeMap<String, ShardLock>,
    ) -> ShardsInfo {
        let alive = replicas.iter().filter(|replica| !replica.is_lost(self));
        let mut info = ShardsInfo {
            count,
            running: alive.map(|replica| (replica.id, 0)).collect(),
            ..ShardsInfo::default()
        };
        for (name, lock) in locks {
            info.moves += u64::from(lock.moves);
            match lock.holder.and_then(|holder| info.running.get_mut(&holder)) {
                Some(running) => *running += 1,
                None => info.unowned_names.push(name),
            }
        }
        let missing = count.saturating_sub(info.running.values().sum());
        info.unowned = missing.max(info.unowned_names.len());
        info
    }
}
