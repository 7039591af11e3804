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

/// Minimum time without progress before a replica takes the unclaimed shards that its plan gives to others,
/// whose plans may differ.
const PATIENCE: Duration = Duration::from_millis(500);
/// The number of shards that a replica gives up at a time, unless [`BATCH_DIVISOR`] allows more.
const MIN_BATCH: usize = 4;
/// A replica's load divided by this is the number of shards that it gives up at a time, if that exceeds
/// [`MIN_BATCH`].
const BATCH_DIVISOR: usize = 8;

/// One shard's lock, as a list shows it.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ShardLock {
    pub(super) holder: Option<NodeId>,
    /// The first waiter.
    next: Option<NodeId>,
    /// How often the shard has moved, according to its holder.
    pub(super) moves: u32,
}

impl ShardLock {
    /// Adds a row of this lock: its holder, or one of its waiters in queue order.
    pub(super) fn add(&mut self, row: &LockRow) {
        if row.token.is_some() {
            self.holder = Some(row.owner);
            self.moves = row.get(MOVES).and_then(|moves| moves.parse().ok()).unwrap_or(0);
        } else {
            self.next.get_or_insert(row.owner);
        }
    }
}

/// What a replica knows after a list.
pub(super) struct ListFacts<'a> {
    pub(super) me: NodeId,
    pub(super) now: Instant,
    /// The shards that this replica knows.
    pub(super) set_id: SetId,
    /// All replicas, [sorted for ties](super::replicas::sort_for_ties).
    pub(super) replicas: &'a [ReplicaInfo],
    /// The replicas that may have died.
    pub(super) lost: BTreeSet<NodeId>,
    /// Whether any replica from the previous list is now suspected.
    pub(super) has_suspect: bool,
    /// The lock of each shard.
    pub(super) locks: &'a [ShardLock],
    /// How long the list took.
    pub(super) took: Duration,
    /// For each shard, whether this replica requests or runs it, and has not given it up.
    pub(super) kept: Vec<bool>,
    /// The number of shards that this replica has given up, but whose work is still running.
    pub(super) stopping: usize,
}

/// What this replica does with one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Requests the shard, unless it is already requested or running. `moves` does not include this move.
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
    /// When that number last fell, or was zero.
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

    /// Switches from the `old` names to the `new` ones, keeping the history of the shards that are in both.
    pub(super) fn follow_names(&mut self, old: &Names, new: &Names) {
        let history = |name: &Arc<str>| match old.position(name) {
            Some(index) => self.history[index],
            None => History::default(),
        };
        self.history = new.list.iter().map(history).collect();
    }

    /// Returns the steps that follow from a list.
    pub(super) fn decide(&mut self, facts: &ListFacts<'_>) -> Decision {
        debug_assert_eq!(facts.locks.len(), self.history.len());
        debug_assert_eq!(facts.kept.len(), self.history.len());

        // Tell a death from a graceful exit. A replica that leaves is never suspected, and is listed without
        // being a member for only a moment, so it is not lost in two lists in a row.
        self.has_death |= facts.has_suspect || !facts.lost.is_disjoint(&self.lost);
        self.lost.clone_from(&facts.lost);

        let shards = facts.shards();
        let plan = plan(&facts.takers(self.has_death), &shards);
        let takes_unclaimed = self.is_stuck(&shards, facts);

        let me = Some(facts.me);
        let load = shards.iter().filter(|shard| shard.owner == me).count();
        let mut may_give_up = facts.give_up_limit(load);
        let mut steps = Vec::with_capacity(shards.len());
        for (index, &shard) in shards.iter().enumerate() {
            let lock = facts.locks[index];
            let history = &mut self.history[index];
            if lock.holder.is_some() {
                history.holder = lock.holder;
                history.moves = lock.moves;
            }

            let step = if plan[index] == me || (takes_unclaimed && shard == Shard::default()) {
                Step::Request {
                    moves: history.moves,
                    is_move: history.holder.is_some() && history.holder != me,
                }
            } else if shard.owner != me {
                Step::CancelRequest
            } else if may_give_up > 0 && plan[index] == shard.next && facts.kept[index] {
                // The next owner is already waiting for the lock, so the shard pauses for only one round
                // trip.
                may_give_up -= 1;
                Step::GiveUp
            } else {
                Step::Wait
            };
            steps.push(step);
        }

        let is_unowned = |shard: &&Shard| shard.owner.is_none_or(|owner| facts.lost.contains(&owner));
        let unowned = shards.iter().filter(is_unowned).count();
        // A death is over once every shard has a live owner again.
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

    /// Updates the count of unclaimed shards, and returns whether it has failed to fall for too long.
    fn is_stuck(&mut self, shards: &[Shard], facts: &ListFacts<'_>) -> bool {
        let count = shards.iter().filter(|&&shard| shard == Shard::default()).count();
        if count == 0 || self.unclaimed == 0 || count < self.unclaimed {
            self.unclaimed_since = facts.now;
        }
        self.unclaimed = count;

        // The other replicas need a list to notice their shards, so be more patient when lists are slow.
        facts.now - self.unclaimed_since >= PATIENCE.max(facts.took * 8)
    }
}

impl ListFacts<'_> {
    /// Returns the replicas that are not shutting down.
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
        // A replica with different names may not know a shard, so only replicas with the same names plan
        // together.
        let agrees = |replica: &&ReplicaInfo| replica.set_id == self.set_id || replica.id == self.me;

        // After a death, avoid new replicas. One that keeps crashing is always new, and would take its
        // previous process's shards down with it again.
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
    fn give_up_limit(&self, load: usize) -> usize {
        // After a cold start, no shard has state that is worth keeping.
        let limit = if self.is_cold() {
            load
        } else {
            MIN_BATCH.max(load / BATCH_DIVISOR)
        };
        limit.saturating_sub(self.stopping)
    }
}

fn is_settled(replica: &ReplicaInfo) -> bool {
    replica.stage == Stage::Settled
}
