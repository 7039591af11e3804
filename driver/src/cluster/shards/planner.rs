//! Lists the locks of the shards when something has changed, and starts and stops the shards of this replica.

use super::plan::{Shard, Taker, plan};
use super::replicas::{ReplicaInfo, Stage};
use super::running::{Running, StopReason};
use super::{MOVES, Names, ShardSet};
use crate::cluster::{LockRow, LockWatch, unless};
use crate::error::LockError;
use alloc::collections::BTreeSet;
use alloc::sync::Arc;
use alloc::vec;
use alloc::vec::Vec;
use core::convert::Infallible;
use core::mem;
use quorate_core::{Duration, Instant, MemberState, NodeId};

/// The shortest and the longest pause between two lists while shards have to move.
const PAUSES: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));
/// A longer list has waited for a coordinator, and the next list will be faster.
const MAX_LIST_TIME: Duration = Duration::from_secs(2);
/// Interval at which a replica looks for lost replicas and lost locks. That sends no message.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Minimum time between two lists without a known change, and the further time for each shard.
const ROUTINE: (Duration, Duration) = (Duration::from_secs(10), Duration::from_millis(5));
/// Minimum time without progress after which a replica takes the shards that its plan gives to others. Their plans may differ.
const PATIENCE: Duration = Duration::from_millis(500);
/// A replica gives up this many shards at a time, or this fraction of its shards if that is more.
const FEW: (usize, usize) = (4, 8);

/// The last holder of a shard, and how often the shard had moved then.
#[derive(Clone, Copy, Debug, Default)]
struct History {
    holder: Option<NodeId>,
    moves: u32,
}

/// The state that a replica keeps from one plan to the next.
pub(super) struct Planner<'a> {
    set: &'a ShardSet,
    running: &'a Running,
    names: Arc<Names>,
    /// One entry for each of the names.
    history: Vec<History>,
    replicas: Vec<ReplicaInfo>,
    /// The replicas that were lost at the last check.
    lost: BTreeSet<NodeId>,
    /// Whether a replica has died, and some shards have had no owner since.
    has_death: bool,
    /// The number of shards that no replica requests, and since when it has not fallen.
    unclaimed: (usize, Instant),
}

impl<'a> Planner<'a> {
    pub(super) fn new(set: &'a ShardSet, running: &'a Running) -> Self {
        let names = set.names();
        Self {
            set,
            running,
            history: vec![History::default(); names.list.len()],
            names,
            replicas: Vec::new(),
            lost: BTreeSet::new(),
            has_death: false,
            unclaimed: (0, Instant::ZERO),
        }
    }

    /// Follows the replicas and the names. Returns only after an error.
    pub(super) async fn run(mut self) -> Result<Infallible, LockError> {
        let (cluster, key) = (&self.set.cluster, self.set.replicas_key());
        let mut watch = cluster.retry(|| cluster.watch_lock(&key)).await?;
        // The first report of a watch is no change.
        watch.next().await;
        let (mut pause, mut was_open) = (PAUSES.0, 0);
        loop {
            self.follow_names();
            let began = cluster.instant();
            let shards = cluster.retry(|| self.set.list(&self.names)).await?;
            // The replicas come last, because a long list would make them outdated.
            let info = cluster.retry(|| cluster.lock_info(&key)).await?;
            self.update_replicas(self.set.replicas(&info)?);
            let took = (cluster.instant() - began).min(MAX_LIST_TIME);
            let open = self.carry_out(&shards, took);
            pause = if open == was_open {
                (pause * 2).min(PAUSES.1)
            } else {
                PAUSES.0
            };
            was_open = open;
            // The pause keeps long lists from taking all the time of the coordinator.
            self.wait(&mut watch, (open > 0).then_some(pause.max(took)))
                .await?;
        }
    }

    fn update_replicas(&mut self, replicas: Vec<ReplicaInfo>) {
        let cluster = &self.set.cluster;
        let lost = replicas.iter().filter(|replica| replica.is_lost(cluster));
        let lost_before = mem::replace(&mut self.lost, lost.map(|replica| replica.id).collect());
        // A replica that leaves is never suspected. It is listed without being a member only for a moment.
        let is_suspect = |id| {
            cluster
                .member(id)
                .is_some_and(|member| member.state == MemberState::Suspect)
        };
        self.has_death |= self.replicas.iter().any(|replica| is_suspect(replica.id));
        self.has_death |= !self.lost.is_disjoint(&lost_before);
        self.replicas = replicas;
    }

    fn follow_names(&mut self) {
        let names = self.set.names();
        if names.id != self.names.id {
            let known = |name: &Arc<str>| Some(self.history[self.names.place(name)?]);
            self.history = names
                .list
                .iter()
                .map(|name| known(name).unwrap_or_default())
                .collect();
            self.running
                .stop_unless(StopReason::Removed, |name| names.place(name).is_some());
            self.names = names;
        }
    }

    /// Waits until the next list is due: after `pause`, or without it when something has changed.
    async fn wait(&self, watch: &mut LockWatch, pause: Option<Duration>) -> Result<(), LockError> {
        let set = self.set;
        let set_id = self.names.id;
        let cluster = &set.cluster;
        let routine = ROUTINE.0 + ROUTINE.1 * u32::try_from(set_id.count).unwrap_or(u32::MAX);
        let until = cluster.instant() + pause.unwrap_or(routine);
        loop {
            let step = until.saturating_since(cluster.instant()).min(CHECK_INTERVAL);
            let change = cluster.within(step, unless(set.names_differ(set_id), watch.next()));
            if let Some(change) = change.await {
                return change.map_or(Ok(()), |info| info.map(drop).ok_or(LockError::Closed));
            }
            let is_lost = |replica: &ReplicaInfo| replica.is_lost(cluster);
            let has_trouble = self.running.has_requests() || self.replicas.iter().any(is_lost);
            if until <= cluster.instant() || (pause.is_none() && has_trouble) {
                return Ok(());
            }
        }
    }

    /// Returns the replicas that may get shards, and whether all replicas are new.
    fn takers(&self) -> (Vec<Taker>, bool) {
        let is_present =
            |replica: &&ReplicaInfo| replica.stage != Stage::Finishing && !self.lost.contains(&replica.id);
        let is_settled = |replica: &ReplicaInfo| replica.stage == Stage::Settled;
        let is_cold = !self.replicas.iter().filter(is_present).any(is_settled);
        // A replica with other names may not know a shard. It plans together with the replicas that have its names.
        let agrees =
            |replica: &&ReplicaInfo| replica.set_id == self.names.id || replica.id == self.set.cluster.id();
        let agreeing = || self.replicas.iter().filter(is_present).filter(agrees);
        // A replica that keeps crashing is always new, and would take the shards of its last process down again.
        let avoids_new = self.has_death && agreeing().any(is_settled);
        let takers = agreeing().map(|replica| Taker {
            id: replica.id,
            adopts: is_settled(replica) || !avoids_new,
            evens_out: is_settled(replica) || is_cold,
        });
        (takers.collect(), is_cold)
    }

    /// Starts and stops shards as the plan for this list demands. The list has taken the time `took`. Returns the number
    /// of things that may still change.
    fn carry_out(&mut self, locks: &[ShardLock], took: Duration) -> usize {
        let active = self
            .replicas
            .iter()
            .filter(|replica| replica.stage != Stage::Finishing);
        let active: BTreeSet<_> = active.map(|replica| replica.id).collect();
        let to_shard = |lock: &ShardLock| Shard {
            owner: lock.holder.filter(|id| active.contains(id)),
            next: lock
                .next
                .filter(|id| active.contains(id) && !self.lost.contains(id)),
        };
        let shards: Vec<_> = locks.iter().map(to_shard).collect();
        let (takers, is_cold) = self.takers();
        let plan = plan(&takers, &shards);
        let takes_unclaimed = self.is_stuck(&shards, PATIENCE.max(took * 8));

        let me = Some(self.set.cluster.id());
        let load = shards.iter().filter(|shard| shard.owner == me).count();
        // After a cold start, no shard has state that is worth keeping.
        let limit = if is_cold { load } else { FEW.0.max(load / FEW.1) };
        let mut room = limit.saturating_sub(self.running.count_stopping());
        for (place, name) in self.names.list.iter().enumerate() {
            let (shard, history) = (shards[place], &mut self.history[place]);
            if let Some(holder) = locks[place].holder {
                history.holder = Some(holder);
                history.moves = locks[place].moves;
            }
            if plan[place] == me || (takes_unclaimed && shard == Shard::default()) {
                let is_move = history.holder.is_some() && history.holder != me;
                self.running.start(name, history.moves, is_move);
            } else if shard.owner != me {
                self.running.cancel_request(name);
            } else if room > 0 && plan[place] == shard.next {
                // The next owner waits for the lock already, so the shard pauses for one round trip.
                room -= usize::from(self.running.stop(name, StopReason::EvensOut));
            }
        }

        let is_unowned = |shard: &&Shard| shard.owner.is_none_or(|owner| self.lost.contains(&owner));
        let unowned = shards.iter().filter(is_unowned).count();
        self.running.set_unowned(unowned);
        self.has_death &= unowned > 0;
        let moving = shards.iter().zip(&plan).filter(|&(shard, &id)| shard.owner != id);
        // A replica with other names can give up a shard at any time.
        let differing = self
            .replicas
            .iter()
            .filter(|replica| replica.set_id != self.names.id);
        moving.count() + differing.count() + self.lost.len() + usize::from(self.running.has_requests())
    }

    /// Returns whether shards without an owner have stayed without a request for too long.
    fn is_stuck(&mut self, shards: &[Shard], patience: Duration) -> bool {
        let now = self.set.cluster.instant();
        let count = shards.iter().filter(|&&shard| shard == Shard::default()).count();
        let (before, since) = self.unclaimed;
        let has_progress = count == 0 || before == 0 || count < before;
        self.unclaimed = (count, if has_progress { now } else { since });
        now - self.unclaimed.1 >= patience
    }
}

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
