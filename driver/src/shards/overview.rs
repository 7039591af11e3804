//! Shows which replica runs how many shards.

use super::replicas::{PREFIX, ReplicaInfo, Stage};
use super::steps::ShardLock;
use super::{ENTITIES_PREFIX, MAX_COUNT, for_each_lock};
use crate::cluster::Cluster;
use crate::error::LockError;
use crate::failures::Failures;
use crate::failures::report::Group;
use crate::failures::retries::Scope;
use crate::locking::{LockInfo, LockRow};
use quorate_core::{LockFilter, NodeId};
use std::collections::{BTreeMap, BTreeSet};

/// The state of one set of shards, from [`Cluster::list_shards`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ShardsInfo {
    /// The number of shards. If the replicas have different names, this is the oldest replica's count.
    pub count: usize,
    /// The number of shards that each replica runs, not counting failing ones. A replica that may have died is
    /// left out.
    pub running: BTreeMap<NodeId, usize>,
    /// The number of shards without an owner, or whose owner may have died, not counting failing ones.
    pub unowned: usize,
    /// The names of those shards. A named shard is missing if no process holds its lock or waits for it.
    pub unowned_names: Vec<String>,
    /// How often the current shards have moved between replicas. A full shutdown resets the count.
    pub moves: u64,
    /// The shards whose work is [failing](Cluster::list_failures), with their last errors.
    pub failing: Failures,
    /// The replicas that did not report their failures, including those that may have died. A shard that fails
    /// only there counts as running or unowned.
    pub unanswered: Vec<NodeId>,
}

impl Cluster {
    /// Returns the state of every set of [shards](Cluster::shards) that has at least one replica, by name.
    /// This includes sets that this node doesn't run.
    ///
    /// # Errors
    /// The same as for [`Cluster::lock_info`].
    ///
    /// # Cancel safety
    /// Cancel safe: dropping the future has no effect.
    ///
    /// # Limits
    /// This takes two round trips per eight shards, and up to 2 s more if a replica does not answer. The result
    /// is not a snapshot of a single moment.
    pub async fn list_shards(&self) -> Result<BTreeMap<String, ShardsInfo>, LockError> {
        // Find the sets through their replica locks.
        let mut holders: BTreeMap<String, LockInfo> = BTreeMap::new();
        let filter = LockFilter::new().key(&format!("{PREFIX}*")).held();
        for row in self.list_locks(filter).all().await? {
            let name = row.key.strip_prefix(PREFIX).unwrap_or_default();
            holders.entry(name.into()).or_default().holders.push(row);
        }

        // Ask each live replica once for its failures. The shards of entities never fail as a whole.
        let mut asked = BTreeSet::new();
        for (name, info) in &holders {
            if !name.starts_with(ENTITIES_PREFIX) {
                let ids = info.holders.iter().map(|row| row.owner);
                asked.extend(ids.filter(|&id| self.is_alive(id)));
            }
        }
        let mut reports = self.collect_reports(asked.iter().copied().collect()).await;
        let mut answered = asked;
        for (id, _) in &reports.unanswered {
            answered.remove(id);
        }

        let mut sets = BTreeMap::new();
        for (name, info) in holders {
            let replicas = ReplicaInfo::all(&info);
            let Some(oldest) = replicas.first() else {
                continue;
            };

            // A lock without a holder or a waiter is not listed, so start with an entry for every numbered
            // shard.
            let numbers = 0..oldest.set_id.numbered().min(MAX_COUNT);
            let mut locks: BTreeMap<String, ShardLock> = numbers
                .map(|number| (number.to_string(), ShardLock::default()))
                .collect();
            let add = |shard: &str, row: &LockRow| locks.entry(shard.into()).or_default().add(row);
            for_each_lock(self, &name, LockFilter::new(), add).await?;

            let failing = reports.merged.groups.remove(&Scope::Shards(name.clone()));
            let mut set = self.summarise(oldest.set_id.count, &replicas, locks, failing.unwrap_or_default());
            if !name.starts_with(ENTITIES_PREFIX) {
                // A replica that is shutting down may already have left.
                let active = replicas
                    .iter()
                    .filter(|replica| replica.stage != Stage::Finishing);
                let ids = active.map(|replica| replica.id);
                set.unanswered = ids.filter(|id| !answered.contains(id)).collect();
            }
            sets.insert(name, set);
        }

        Ok(sets)
    }

    /// Counts the shards of one set by owner.
    fn summarise(
        &self,
        count: usize,
        replicas: &[ReplicaInfo],
        locks: BTreeMap<String, ShardLock>,
        failing: Group,
    ) -> ShardsInfo {
        let alive = replicas.iter().filter(|replica| !replica.is_lost(self));
        let mut info = ShardsInfo {
            count,
            running: alive.map(|replica| (replica.id, 0)).collect(),
            ..ShardsInfo::default()
        };

        for (name, lock) in locks {
            info.moves += u64::from(lock.moves);
            if failing.contains(&name) {
                continue;
            }

            match lock.holder.and_then(|holder| info.running.get_mut(&holder)) {
                Some(running) => *running += 1,
                None => info.unowned_names.push(name),
            }
        }

        // A named shard that nobody holds or waits for shows only in the total.
        let missing = count.saturating_sub(info.running.values().sum::<usize>() + failing.count());
        info.unowned = missing.max(info.unowned_names.len());
        info.failing = Failures::new(failing);
        info
    }
}
