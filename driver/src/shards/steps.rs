//! Decides what this replica does with each shard after a list. It reads no clock and changes no shard.

#[cfg(test)]
mod tests;

use super::plan::{Shard, Taker, plan};
use super::replicas::{ReplicaInfo, SetId, Stage};
use super::{MOVES, Names};
use crate::failures::retries::Failing;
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

/// The result of one list of a set's locks.
#[derive(Debug)]
pub(super) struct Listed {
    /// The lock of each shard that this replica knows, in the order of their names.
    pub(super) locks: Vec<ShardLock>,
    /// The number of held shards whose names it does not know.
    pub(super) unknown: usize,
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
    pub(super) listed: &'a Listed,
    /// For each shard, whether it has failed on this replica and has not recovered since.
    pub(super) failing: Vec<Option<Failing>>,
    /// How long the list took.
    pub(super) took: Duration,
    /// For each shard, whether this replica requests or runs it, and has not given it up.
    pub(super) kept: Vec<bool>,
    /// The number of shards that this replica has given up, but whose work is still running.
    pub(super) stopping: usize,
}

/// Where a requested shard is coming from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Source {
    /// Its last known holder is this replica, or it has none.
    #[default]
    Here,
    /// Another replica has released it, or is shutting down.
    Adopted,
    /// Another replica is running it.
    Taken,
}

impl Source {
    pub(super) fn is_move(self) -> bool {
        self != Self::Here
    }
}

/// What this replica does with one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Requests the shard, unless it is already requested or running. `moves` does not include this move.
    Request { moves: u32, source: Source },
    /// Cancels the request for the shard, if there is one.
    CancelRequest,
    /// Stops the work, so that the first waiter gets the shard.
    GiveUp,
    /// Changes nothing yet, although the plan gives the shard to another replica, or it is failing.
    Wait,
}

/// The result of [`Memory::decide`].
#[derive(Debug)]
pub(super) struct Decision {
    /// One step for each shard.
    pub(super) steps: Vec<Step>,
    /// The number of shards without an owner, or whose owner may have died. Failing shards do not count.
    pub(super) unowned: usize,
    /// The number of shards that have to move, and of replicas that may soon cause a move.
    pub(super) unsettled: usize,
    /// Whether those only wait for the locks of dead replicas to end, and their next owners are first in line.
    pub(super) awaits_expiry: bool,
    /// The shards that have to move.
    pub(super) moving: Vec<usize>,
    /// When the step for a failing shard changes by itself.
    pub(super) next_retry: Option<Instant>,
}

/// The last holder of a shard, and how often the shard had moved then.
#[derive(Clone, Copy, Debug, Default)]
struct History {
    holder: Option<NodeId>,
    moves: u32,
    /// Whether the shard has ever failed on this replica.
    has_failed: bool,
}

impl History {
    /// Returns the step with which the replica `me` requests the shard.
    fn request(&self, me: NodeId, shard: Shard) -> Step {
        let is_other = |holder: Option<NodeId>| holder.is_some_and(|holder| holder != me);
        let source = if is_other(shard.owner) {
            Source::Taken
        } else if is_other(self.holder) {
            Source::Adopted
        } else {
            Source::Here
        };

        Step::Request {
            moves: self.moves,
            source,
        }
    }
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
        debug_assert_eq!(facts.listed.locks.len(), self.history.len());
        debug_assert_eq!(facts.kept.len(), self.history.len());

        // Tell a death from a graceful exit. A replica that leaves is never suspected, and is listed without
        // being a member for only a moment, so it is not lost in two lists in a row.
        self.has_death |= facts.has_suspect || !facts.lost.is_disjoint(&self.lost);
        self.lost.clone_from(&facts.lost);

        self.update_history(facts);

        // Failing shards come and go, so the plan leaves them out. They would otherwise push healthy ones around.
        let all_shards = facts.shards();
        let mut steps = vec![Step::Wait; all_shards.len()];
        let mut planned = Vec::with_capacity(all_shards.len());
        for (index, &shard) in all_shards.iter().enumerate() {
            match facts.failing[index] {
                Some(failing) => steps[index] = self.step_for_failing(facts, index, shard, failing),
                None => planned.push(index),
            }
        }

        // The plan moves the first shards, and one that has failed here may well do so again.
        planned.sort_by_key(|&index| self.history[index].has_failed);
        let shards: Vec<_> = planned.iter().map(|&index| all_shards[index]).collect();
        let plan = plan(&facts.takers(self.has_death), &shards);
        let takes_unclaimed = self.is_stuck(&shards, facts);

        let me = Some(facts.me);
        let load = shards.iter().filter(|shard| shard.owner == me).count();
        let mut may_give_up = facts.give_up_limit(load);
        for ((&index, &shard), &target) in planned.iter().zip(&shards).zip(&plan) {
            let history = &self.history[index];

            // A replica with other names may not have learned of a new shard yet, so don't wait for it.
            let is_unclaimed = shard == Shard::default();
            let is_new_to_target = || history.holder.is_none() && facts.has_other_names(target);

            steps[index] = if target == me || (is_unclaimed && (takes_unclaimed || is_new_to_target())) {
                history.request(facts.me, shard)
            } else if shard.owner != me {
                Step::CancelRequest
            } else if may_give_up > 0 && target == shard.next && facts.kept[index] {
                // The next owner is already waiting for the lock, so the shard pauses for only one round
                // trip.
                may_give_up -= 1;
                Step::GiveUp
            } else {
                Step::Wait
            };
        }

        let is_unowned = |shard: &&Shard| shard.owner.is_none_or(|owner| facts.lost.contains(&owner));
        let unowned = shards.iter().filter(is_unowned).count();
        // A death is over once every shard has a live owner again.
        self.has_death &= unowned > 0;

        // A shard that this replica has given up is about to be free, even if the plan leaves it here.
        let stays =
            |index: usize, target| all_shards[index].owner == target && (target != me || facts.kept[index]);
        let targets = planned.iter().zip(&plan);
        let moving = targets.filter(|&(&index, &target)| !stays(index, target));
        let is_in_line = |(&index, &target): (&usize, &Option<NodeId>)| {
            let Shard { owner, next } = all_shards[index];
            owner.is_some_and(|owner| facts.lost.contains(&owner)) && next.is_some() && next == target
        };
        let are_in_line = moving.clone().all(is_in_line);
        let moving: Vec<_> = moving.map(|(&index, _)| index).collect();

        // A replica with other names can give up a shard at any time.
        let differing = facts
            .replicas
            .iter()
            .filter(|replica| replica.set_id != facts.set_id)
            .count();

        Decision {
            steps,
            unowned,
            unsettled: moving.len() + differing + facts.lost.len(),
            awaits_expiry: self.has_death && are_in_line && differing == 0,
            moving,
            next_retry: facts.next_retry(),
        }
    }

    fn update_history(&mut self, facts: &ListFacts<'_>) {
        for (index, history) in self.history.iter_mut().enumerate() {
            let lock = facts.listed.locks[index];
            if lock.holder.is_some() {
                history.holder = lock.holder;
                history.moves = lock.moves;
            }
            history.has_failed |= facts.failing[index].is_some();
        }
    }

    /// Returns the step for a failing shard, which goes to whichever replica first ends its backoff.
    fn step_for_failing(&self, facts: &ListFacts<'_>, index: usize, shard: Shard, failing: Failing) -> Step {
        if shard.owner.is_some_and(|owner| owner != facts.me) {
            Step::CancelRequest
        } else if failing.retry_at <= facts.now {
            self.history[index].request(facts.me, shard)
        } else {
            Step::Wait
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
        self.listed.locks.iter().map(to_shard).collect()
    }

    /// Returns whether `id` is another replica, whose names differ from those of this one.
    fn has_other_names(&self, id: Option<NodeId>) -> bool {
        let replica = self.replicas.iter().find(|replica| Some(replica.id) == id);
        replica.is_some_and(|replica| replica.id != self.me && replica.set_id != self.set_id)
    }

    /// Returns whether a replica has enough names in common with this one to plan together.
    ///
    /// Names that keep changing are hardly ever the same everywhere. Small differences do no harm, because a
    /// shard only moves once its next owner requests it. But a replica that knows few of these shards would never
    /// take its share, which would leave the others uneven.
    fn plans_with(&self, replica: &ReplicaInfo) -> bool {
        if replica.id == self.me || replica.set_id == self.set_id {
            return true;
        }

        // Each of its names is either one of ours, or among the unknown ones.
        let common = replica.set_id.count.saturating_sub(self.listed.unknown);
        common >= replica.set_id.count.max(self.set_id.count).div_ceil(2)
    }

    /// Returns the replicas that may get shards.
    fn takers(&self, has_death: bool) -> Vec<Taker> {
        let partners = || self.present().filter(|replica| self.plans_with(replica));

        // After a death, avoid new replicas. One that keeps crashing is always new, and would take its
        // previous process's shards down with it again.
        let avoids_new = has_death && partners().any(is_settled);
        let are_all_failing = partners().all(|replica| replica.stage == Stage::Failing);
        let is_cold = self.is_cold();

        let to_taker = |replica: &ReplicaInfo| {
            let is_new = replica.stage == Stage::New;
            Taker {
                id: replica.id,
                adopts: is_settled(replica) || (is_new && !avoids_new) || are_all_failing,
                evens_out: is_settled(replica) || (is_new && is_cold),
            }
        };
        partners().map(to_taker).collect()
    }

    /// Returns when the next backoff or probation of a failing shard ends.
    fn next_retry(&self) -> Option<Instant> {
        let failing = self.failing.iter().flatten();
        let times = failing.flat_map(|failing| failing.recovers_at.into_iter().chain([failing.retry_at]));
        times.filter(|&at| self.now < at).min()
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
