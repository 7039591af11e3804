//! The replicas of a set of shards. Each one holds the shared lock `shards:NAME`, the *replica lock*, and
//! describes itself in the lock's metadata.

use super::releases::Releases;
use crate::cluster::Cluster;
use crate::locking::{LockBuilder, LockInfo, LockRow};
use quorate_core::NodeId;
use twox_hash::XxHash64;

/// The prefix of the replica lock's key.
pub(super) const PREFIX: &str = "shards:";

/// The metadata entry with the holder's number of shards. Each shard's lock has it too, with 0 for named
/// shards.
pub(super) const COUNT: &str = "count";

// The names of the other metadata entries.
const SINCE: &str = "since";
const NAMES: &str = "names";
const STAGE: &str = "stage";
const RELEASED: &str = "released";

/// How long a replica has taken part. Each replica declares its own stage, because a lock's age can restart
/// under a new coordinator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    New,
    Settled,
    /// The replica has just released failing shards, and [gets no others](super::standing) for a while.
    Failing,
    /// The replica is shutting down, and only finishes its work.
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
    pub(super) releases: Releases,
}

/// Identifies a set of shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SetId {
    pub(super) count: usize,
    /// The hash of the names, or `None` for numbered shards.
    pub(super) names_hash: Option<u64>,
}

impl SetId {
    pub(super) const fn is_numbered(self) -> bool {
        self.names_hash.is_none()
    }

    /// Returns the number of shards on which all replicas have to agree, or 0 for named shards.
    pub(super) const fn numbered(self) -> usize {
        match self.names_hash {
            Some(_) => 0,
            None => self.count,
        }
    }
}

impl ReplicaInfo {
    /// Adds these facts to the metadata of a request for the replica lock.
    pub(super) fn describe(self, mut request: LockBuilder) -> LockBuilder {
        let stage = match self.stage {
            Stage::New => "new",
            Stage::Settled => "settled",
            Stage::Failing => "failing",
            Stage::Finishing => "finishing",
        };

        if let Some(since) = self.since {
            request = request.metadata(SINCE, since.to_string());
        }
        if self.releases != Releases::default() {
            request = request.metadata(RELEASED, self.releases.to_string());
        }
        if let Some(hash) = self.set_id.names_hash {
            request = request.metadata(NAMES, hash.to_string());
        }
        request
            .metadata(COUNT, self.set_id.count.to_string())
            .metadata(STAGE, stage)
    }

    /// Reads the facts from a row of the replica lock. Returns `None` if the row does not describe a replica.
    pub(super) fn of(row: &LockRow) -> Option<Self> {
        let number = |name| row.get(name).and_then(|text| text.parse().ok());
        Some(Self {
            id: row.owner,
            since: number(SINCE).or(row.token),
            set_id: SetId {
                count: row.get(COUNT)?.parse().ok()?,
                names_hash: number(NAMES),
            },
            stage: match row.get(STAGE)? {
                "settled" => Stage::Settled,
                "failing" => Stage::Failing,
                "finishing" => Stage::Finishing,
                _ => Stage::New,
            },
            releases: row.get(RELEASED).and_then(Releases::parse).unwrap_or_default(),
        })
    }

    /// Returns the replicas that hold the lock, oldest first.
    pub(super) fn all(info: &LockInfo) -> Vec<Self> {
        // A replica holds the lock twice while it changes its metadata. Use the later entry.
        let mut replicas: Vec<Self> = Vec::new();
        for replica in info.holders.iter().rev().filter_map(Self::of) {
            if replicas.iter().all(|known| known.id != replica.id) {
                replicas.push(replica);
            }
        }

        replicas.sort_by_key(|replica| replica.since);
        replicas
    }

    /// Returns whether this replica may have died. Even then, it keeps its locks until their leases expire.
    pub(super) fn is_lost(&self, cluster: &Cluster) -> bool {
        self.stage != Stage::Finishing && !cluster.is_alive(self.id)
    }
}

/// Sorts the replicas of the set called `name` for the plan, in which a tie goes to the later replica.
///
/// New replicas come last, because in a rollout the others leave first. Otherwise each set has an order of its
/// own, so that the same replicas don't get the extra shard of every set.
pub(super) fn sort_for_ties(replicas: &mut [ReplicaInfo], name: &str) {
    let seed = XxHash64::oneshot(0, name.as_bytes());
    replicas.sort_by_cached_key(|replica| {
        let is_new = replica.stage == Stage::New;
        (is_new, XxHash64::oneshot(seed, &replica.id.to_bytes()))
    });
}

/// Returns the key of the replica lock for the set called `name`.
pub(super) fn key(name: &str) -> String {
    format!("{PREFIX}{name}")
}
