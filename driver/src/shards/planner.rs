//! Lists the locks of the shards when something has changed, and starts and stops the shards of this replica.

use super::replicas::ReplicaInfo;
use super::running::{Running, StopReason};
use super::steps::{Facts, Memory, ShardLock, Step};
use super::{Names, ShardSet, log};
use crate::error::LockError;
use crate::locking::LockWatch;
use crate::shared::concurrent::unless;
use quorate_core::{Duration, MemberState};
use std::convert::Infallible;
use std::sync::Arc;

/// The shortest and the longest pause between two lists while shards have to move.
const PAUSES: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));
/// A longer list has waited for a coordinator, and the next list will be faster.
const MAX_LIST_TIME: Duration = Duration::from_secs(2);
/// Interval at which a replica looks for lost replicas and lost locks. That sends no message.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Minimum time between two lists without a known change, and the further time for each shard.
const ROUTINE: (Duration, Duration) = (Duration::from_secs(10), Duration::from_millis(5));

/// The loop of one replica that collects the [`Facts`] and takes the steps.
pub(super) struct Planner<'a> {
    set: &'a ShardSet,
    running: &'a Running,
    names: Arc<Names>,
    /// The replicas of the last list.
    replicas: Vec<ReplicaInfo>,
    memory: Memory,
}

impl<'a> Planner<'a> {
    pub(super) fn new(set: &'a ShardSet, running: &'a Running) -> Self {
        let names = set.names();
        Self {
            set,
            running,
            memory: Memory::new(&names),
            names,
            replicas: Vec::new(),
        }
    }

    /// Follows the replicas and the names. Returns only after an error.
    pub(super) async fn run(mut self) -> Result<Infallible, LockError> {
        let cluster = &self.set.cluster;
        let key = self.set.replicas_key();
        let mut watch = cluster.retry(|| cluster.watch_lock(&key)).await?;
        // The first report of a watch is no change.
        watch.next().await;
        let mut pause = PAUSES.0;
        let mut was_open = 0;
        let mut logged_count = 0;
        loop {
            self.follow_names();
            let began = cluster.instant();
            let shards = cluster.retry(|| self.set.list(&self.names)).await?;
            // The replicas come last, because a long list would make them outdated.
            let info = cluster.retry(|| cluster.lock_info(&key)).await?;
            let replicas = self.set.replicas(&info)?;
            let took = (cluster.instant() - began).min(MAX_LIST_TIME);
            let open = self.carry_out(replicas, &shards, took);
            pause = if open == was_open {
                (pause * 2).min(PAUSES.1)
            } else {
                PAUSES.0
            };
            was_open = open;
            let count = self.running.count();
            // A line for each shard would flood the log at each start.
            if count != logged_count && !self.running.has_requests() {
                log::shards_settled(cluster.id(), &self.set.name, count);
                logged_count = count;
            }
            // The pause keeps long lists from taking all the time of the coordinator.
            self.wait(&mut watch, (open > 0).then_some(pause.max(took)))
                .await?;
        }
    }

    fn follow_names(&mut self) {
        let names = self.set.names();
        if names.id != self.names.id {
            self.memory.follow_names(&self.names, &names);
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

    /// Starts and stops shards as the plan for this list demands. The list has taken the time `took`. Returns the number
    /// of things that may still change.
    fn carry_out(&mut self, replicas: Vec<ReplicaInfo>, locks: &[ShardLock], took: Duration) -> usize {
        let cluster = &self.set.cluster;
        let lost = replicas.iter().filter(|replica| replica.is_lost(cluster));
        let is_suspect = |replica: &ReplicaInfo| {
            let member = cluster.member(replica.id);
            member.is_some_and(|member| member.state == MemberState::Suspect)
        };
        let names = &self.names.list;
        let decision = self.memory.decide(&Facts {
            me: cluster.id(),
            now: cluster.instant(),
            set_id: self.names.id,
            replicas: &replicas,
            lost: lost.map(|replica| replica.id).collect(),
            has_suspect: self.replicas.iter().any(is_suspect),
            locks,
            took,
            kept: names.iter().map(|name| self.running.is_kept(name)).collect(),
            stopping: self.running.count_stopping(),
        });
        for (name, step) in names.iter().zip(decision.steps) {
            match step {
                Step::Request { moves, is_move } => self.running.start(name, moves, is_move),
                Step::CancelRequest => self.running.cancel_request(name),
                Step::GiveUp => self.running.stop(name, StopReason::EvensOut),
                Step::Wait => {}
            }
        }
        self.running.set_unowned(decision.unowned);
        self.replicas = replicas;
        decision.unsettled + usize::from(self.running.has_requests())
    }
}
