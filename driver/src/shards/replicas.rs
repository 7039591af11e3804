//! The replicas of a set of shards. Each holds the shared lock `shards:NAME`, whose metadata describes the replica.

use crate::cluster::Cluster;
use crate::locking::{LockBuilder, LockInfo, LockRow};
use quorate_core::NodeId;

/// The start of the key of that lock. No name of a set may begin with it, so no shard has such a key.
pub(super) const PREFIX: &str = "shards:";

// Names in the metadata.
const SINCE: &str = "since";
const COUNT: &str = "count";
const NAMES: &str = "names";
const STAGE: &str = "stage";

/// How long a replica has taken part. A replica declares its stage itself, because the age of a lock can restart with a
/// new coordinator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    New,
    Settled,
    /// It only finishes its work.
    Finishing,
}

/// The facts that a replica publishes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ReplicaInfo {
    pub(super) id: NodeId,
    /// The token of its first lock, which orders the replicas by age. `None` in the request for that lock.
    pub(super) since: Option<u64>,
    pub(super) set_id: SetId,
    pub(super) stage: Stage,
}

/// Identifies a set of shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SetId {
    pub(super) count: usize,
    /// The hash of the names. `None` for numbered shards.
    pub(super) names: Option<u64>,
}

impl SetId {
    /// Returns the number of shards, on which all replicas have to agree. 0 stands for shards with names.
    pub(super) const fn numbered(self) -> usize {
        match self.names {
            Some(_) => 0,
            None => self.count,
        }
    }
}

impl ReplicaInfo {
    pub(super) fn describe(self, mut request: LockBuilder) -> LockBuilder {
        let stage = match self.stage {
            Stage::New => "new",
            Stage::Settled => "settled",
            Stage::Finishing => "finishing",
        };
        for (name, number) in [(SINCE, self.since), (NAMES, self.set_id.names)] {
            if let Some(number) = number {
                request = request.metadata(name, number.to_string());
            }
        }
        request
            .metadata(COUNT, self.set_id.count.to_string())
            .metadata(STAGE, stage)
    }

    fn of(row: &LockRow) -> Option<Self> {
        let number = |name| row.get(name).and_then(|text| text.parse().ok());
        Some(Self {
            id: row.owner,
            since: number(SINCE).or(row.token),
            set_id: SetId {
                count: row.get(COUNT)?.parse().ok()?,
                names: number(NAMES),
            },
            stage: match row.get(STAGE)? {
                "settled" => Stage::Settled,
                "finishing" => Stage::Finishing,
                _ => Stage::New,
            },
        })
    }

    /// Returns the replicas that hold the lock, the oldest first. A replica has two locks while it changes its metadata.
    pub(super) fn all(info: &LockInfo) -> Vec<Self> {
        let mut replicas: Vec<Self> = Vec::new();
        for replica in info.holders.iter().rev().filter_map(Self::of) {
            if replicas.iter().all(|known| known.id != replica.id) {
                replicas.push(replica);
            }
        }
        replicas.sort_by_key(|replica| replica.since);
        replicas
    }

    /// Returns whether this replica may have died. It keeps its locks until their leases end.
    pub(super) fn is_lost(&self, cluster: &Cluster) -> bool {
        self.stage != Stage::Finishing && !cluster.is_alive(self.id)
    }
}

pub(super) fn key(name: &str) -> String {
    format!("{PREFIX}{name}")
}
