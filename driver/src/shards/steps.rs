//! Decides what this replica does with each shard after a list. It reads no clock and changes no shard.

#[cfg(test)]
mod tests;

use super::plan::{Shard, Taker, plan};
use super::replicas::{ReplicaInfo, SetId, Stage};
use super::{MOVES, Names};
use crate::locking::LockRow;
use quorate_core::{Duration, Instant, NodeId};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Minimum time without progress after which a replica takes the shards that its plan gives to others. Their plans may differ.
const PATIENCE: Duration = Duration::from_millis(500);
/// A replica gives up this many shards at a time, or this fraction of its shards if that is more.
const FEW: (usize, usize) = (4, 8);

/// The lock of one shard in a list.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ShardLock {
    pub(super) holder: Option<NodeId>,
    /// The first waiter.
    next: Option<NodeId>,
    /// How often the shard has moved, according to its holder.
    pub(super) moves: u32,
}

impl ShardLock {
    pub(super) fn add(&mut self, row: &LockRow) {
        if row.token.is_some() {
            self.holder = Some(row.owner);
            self.moves = row.get(MOVES).and_then(|moves| moves.parse().ok()).unwrap_or(0);
        } else {
            self.next.get_or_insert(row.owner);
        }
    }
}

/// The knowledge of a replica after a list.
pub(super) struct Facts<'a> {
    pub(super) me: NodeId,
    pub(super) now: Instant,
    /// The shards that this replica knows.
    pub(super) set_id: SetId,
    /// All replicas, the oldest first.
    pub(super) replicas: &'a [ReplicaInfo],
    /// The replicas that may have died.
    pub(super) lost: BTreeSet<NodeId>,
    /// Whether a replica of the previous list is suspected now.
    pub(super) has_suspect: bool,
    /// The lock of each shard.
    pub(super) locks: &'a [ShardLock],
    /// The time that the list has taken.
    pub(super) took: Duration,
    /// For each shard, whether this replica requests or runs it, and has not given it up.
    pub(super) kept: Vec<bool>,
    /// The number of shards that this replica has given up, and whose work still runs.
    pub(super) stopping: usize,
}

/// The action of this replica for one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Requests the shard, unless it is requested or runs. It has moved `moves` times, without this move.
    Request { moves: u32, is_move: bool },
    /// Cancels the request for the shard, if there is one.
    CancelRequest,
    /// Stops the work, so that the first waiter gets the shard.
    GiveUp,
    /// Changes nothing yet, although the plan gives the shard to another replica.
    Wait,
}

/// The result of [`Memory::decide`].
#[derive(Debug)]
pub(super) struct Decision {
    /// One step for each shard.
    pub(super) steps: Vec<Step>,
    /// The number of shards without an owner, or whose owner may have died.
    pub(super) unowned: usize,
    /// The number of shards that have to move, and of replicas that may soon cause a move.
    pub(super) unsettled: usize,
}

/// The last holder of a shard, and how often the shard had moved then.
#[derive(Clone, Copy, Debug, Default)]
struct History {
    holder: Option<NodeId>,
    moves: u32,
}

/// The state that a replica keeps from one list to the next.
#[derive(Debug)]
pub(super) struct Memory {
    /// One entry for each shard.
    history: Vec<History>,
    /// The replicas that were lost at the last list.
    lost: BTreeSet<NodeId>,
    /// Whether a replica has died, and some shards have had no owner since.
    has_death: bool,
    /// The number of shards that no replica requests.
    unclaimed: usize,
    /// The time since which that number has not fallen.
    unclaimed_since: Instant,
}

impl Memory {
    pub(super) fn new(names: &Names) -> Self {
        Self {
            history: vec![History::default(); names.list.len()],
            lost: BTreeSet::new(),
            has_death: false,
            unclaimed: 0,
            unclaimed_since: Instant::ZERO,
        }
    }

    /// Keeps the history of the shards that have both an `old` and a `new` name.
    pub(super) fn follow_names(&mut self, old: &Names, new: &Names) {
        let history = |name: &Arc<str>| match old.place(name) {
            Some(place) => self.history[place],
            None => History::default(),
        };
        self.history = new.list.iter().map(history).collect();
    }

    /// Returns the steps that follow from a list.
    pub(super) fn decide(&mut self, facts: &Facts<'_>) -> Decision {
        debug_assert_eq!(facts.locks.len(), self.history.len());
        debug_assert_eq!(facts.kept.len(), self.history.len());
        // A replica that leaves is never suspected. It is listed without being a member only for a moment.
        self.has_death |= facts.has_suspect || !facts.lost.is_disjoint(&self.lost);
        self.lost.clone_from(&facts.lost);

        let shards = facts.shards();
        let plan = plan(&facts.takers(self.has_death), &shards);
        let takes_unclaimed = self.is_stuck(&shards, facts);
        let me = Some(facts.me);
        let mut room = facts.room(shards.iter().filter(|shard| shard.owner == me).count());
        let mut steps = Vec::with_capacity(shards.len());
        for (place, &shard) in shards.iter().enumerate() {
            let lock = facts.locks[place];
            let history = &mut self.history[place];
            if lock.holder.is_some() {
                history.holder = lock.holder;
                history.moves = lock.moves;
            }
            let step = if plan[place] == me || (takes_unclaimed && shard == Shard::default()) {
                Step::Request {
                    moves: history.moves,
                    is_move: history.holder.is_some() && history.holder != me,
                }
            } else if shard.owner != me {
                Step::CancelRequest
            } else if room > 0 && plan[place] == shard.next && facts.kept[place] {
                // The next owner waits for the lock already, so the shard pauses for one round trip.
                room -= 1;
                Step::GiveUp
            } else {
                Step::Wait
            };
            steps.push(step);
        }

        let is_unowned = |shard: &&Shard| shard.owner.is_none_or(|owner| facts.lost.contains(&owner));
        let unowned = shards.iter().filter(is_unowned).count();
        self.has_death &= unowned > 0;
        let moving = shards.iter().zip(&plan).filter(|&(shard, &id)| shard.owner != id);
        // A replica with other names can give up a shard at any time.
        let differing = facts
            .replicas
            .iter()
            .filter(|replica| replica.set_id != facts.set_id);
        Decision {
            steps,
            unowned,
            unsettled: moving.count() + differing.count() + facts.lost.len(),
        }
    }

    /// Returns whether shards without an owner have stayed without a request for too long.
    fn is_stuck(&mut self, shards: &[Shard], facts: &Facts<'_>) -> bool {
        let count = shards.iter().filter(|&&shard| shard == Shard::default()).count();
        if count == 0 || self.unclaimed == 0 || count < self.unclaimed {
            self.unclaimed_since = facts.now;
        }
        self.unclaimed = count;
        facts.now - self.unclaimed_since >= PATIENCE.max(facts.took * 8)
    }
}

impl Facts<'_> {
    /// Returns the replicas that do more than finish their work.
    fn active(&self) -> impl Iterator<Item = &ReplicaInfo> {
        self.replicas
            .iter()
            .filter(|replica| replica.stage != Stage::Finishing)
    }

    /// Returns the active replicas that are not lost.
    fn present(&self) -> impl Iterator<Item = &ReplicaInfo> {
        self.active().filter(|replica| !self.lost.contains(&replica.id))
    }

    /// Returns whether all replicas are new.
    fn is_cold(&self) -> bool {
        !self.present().any(is_settled)
    }

    /// Returns the owner and the first waiter of each shard, as far as they count for the plan.
    fn shards(&self) -> Vec<Shard> {
        let active: BTreeSet<_> = self.active().map(|replica| replica.id).collect();
        let to_shard = |lock: &ShardLock| Shard {
            owner: lock.holder.filter(|id| active.contains(id)),
            next: lock
                .next
                .filter(|id| active.contains(id) && !self.lost.contains(id)),
        };
        self.locks.iter().map(to_shard).collect()
    }

    /// Returns the replicas that may get shards.
    fn takers(&self, has_death: bool) -> Vec<Taker> {
        // A replica with other names may not know a shard. It plans together with the replicas that have its names.
        let agrees = |replica: &&ReplicaInfo| replica.set_id == self.set_id || replica.id == self.me;
        // A replica that keeps crashing is always new, and would take the shards of its last process down again.
        let avoids_new = has_death && self.present().filter(agrees).any(is_settled);
        let is_cold = self.is_cold();
        let to_taker = |replica: &ReplicaInfo| Taker {
            id: replica.id,
            adopts: is_settled(replica) || !avoids_new,
            evens_out: is_settled(replica) || is_cold,
        };
        self.present().filter(agrees).map(to_taker).collect()
    }

    /// Returns how many of its `load` shards this replica may give up now.
    fn room(&self, load: usize) -> usize {
        // After a cold start, no shard has state that is worth keeping.
        let limit = if self.is_cold() {
            load
        } else {
            FEW.0.max(load / FEW.1)
        };
        limit.saturating_sub(self.stopping)
    }
}

fn is_settled(replica: &ReplicaInfo) -> bool {
    replica.stage == Stage::Settled
}
