//! Lists the shards' locks whenever something has changed, and starts and stops this replica's shards.
//!
//! While all that changes is that a few shards fail, it reads only their locks, and takes the rest from its last list.

use super::replicas::{ReplicaInfo, Stage, sort_for_ties};
use super::running::{Running, StopReason};
use super::steps::{ListFacts, Listed, Memory, Step};
use super::{Names, ShardSet, log, releases};
use crate::command::Origin;
use crate::concurrent::first_of;
use crate::error::LockError;
use crate::locking::LockWatch;
use futures_util::FutureExt as _;
use futures_util::future::try_join_all;
use quorate_core::internal::Backoff;
use quorate_core::{Duration, Instant, MemberState};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The pause between two lists while shards have to move. It grows while nothing changes.
const LIST_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));
/// That pause while the shards only wait for a dead replica's locks. The watch reports their end, and the coordinator hands
/// them over without a list.
const EXPIRY_PAUSE: Duration = Duration::from_secs(8);
/// The cap on a list's measured duration. A slower list has waited for a coordinator, so the next one will be
/// faster.
const MAX_LIST_TIME: Duration = Duration::from_secs(2);
/// How often a replica checks for lost replicas and lost locks. The check sends no messages.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The minimum time between two lists when no change is known.
///
/// These lists are only a last resort. The watch is repeated every second, so it makes up for a lost
/// notification or a new coordinator by itself, and an owner that loses a shard requests it again. That leaves
/// a shard whose lock has ended while its owner hangs, but still holds the replica lock.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);
/// What each shard adds to [`IDLE_INTERVAL`].
const IDLE_INTERVAL_PER_SHARD: Duration = Duration::from_millis(5);
/// With fewer shards per replica, some replicas have twice the load of others, or none at all.
const MIN_SHARDS_PER_REPLICA: usize = 2;
/// Up to this many shards are read one by one, unless they are more than an eighth of the set.
const MAX_SINGLE_READS: usize = 64;

/// The shards' locks, as far as this replica knows them.
struct Known {
    listed: Listed,
    /// When the last full list began.
    listed_at: Instant,
    /// The only shards that may have changed since a list found nothing to move. `None` if any may have.
    focus: Option<BTreeSet<usize>>,
}

/// One replica's loop that collects the [`ListFacts`], and carries out the steps that follow from them.
pub(super) struct Planner<'a> {
    set: &'a ShardSet,
    running: &'a Running,
    names: Arc<Names>,
    /// The replicas as of the last list.
    replicas: Vec<ReplicaInfo>,
    /// The replicas as they were last read, unless the watch has reported a change since.
    current_replicas: Option<Vec<ReplicaInfo>>,
    known: Option<Known>,
    /// Whether the set has too few shards for these replicas, which has then been logged.
    has_too_few_shards: bool,
    /// When a failing shard next needs a list: at the end of its backoff, or of its probation elsewhere.
    next_retry: Option<Instant>,
    /// The number of lost replicas at the last list, if the shards only wait for their locks to end.
    awaited_deaths: Option<usize>,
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
            current_replicas: None,
            known: None,
            has_too_few_shards: false,
            next_retry: None,
            awaited_deaths: None,
        }
    }

    /// Follows changes to the replicas and the names. Returns only on an error.
    pub(super) async fn run(mut self) -> Result<!, LockError> {
        let cluster = &self.set.cluster;
        let key = self.set.replicas_key();
        let mut watch = cluster
            .retry(|| cluster.watch_lock_as(Origin::Internal, &key))
            .await?;

        // A watch starts by reporting the current state, which is not a change.
        watch.changed().await?;

        let mut backoff = LIST_BACKOFF;
        let mut last_unsettled = 0;
        let mut logged_count = 0;
        loop {
            self.follow_names();

            let began = cluster.instant();
            let (replicas, mut known) = match self.read_changes(&mut watch).await? {
                Some(read) => read,
                None => self.list(&mut watch).await?,
            };
            let took = (cluster.instant() - began).min(MAX_LIST_TIME);

            let unsettled = self.carry_out(replicas, &mut known, took);
            self.known = Some(known);
            if unsettled == last_unsettled {
                backoff.advance();
            } else {
                backoff = LIST_BACKOFF;
            }
            last_unsettled = unsettled;
            self.warn_of_too_few_shards();

            // Log only the settled count, because a line per shard would flood the log at every start.
            let count = self.running.count();
            if is_large_change(logged_count, count) && !self.running.has_requests() {
                log::shards_settled(cluster.id(), &self.set.name, count);
                logged_count = count;
            }

            // Pause for at least as long as the list took, so that long lists cannot monopolise the
            // coordinator.
            let pause = if self.awaited_deaths.is_some() {
                Some(EXPIRY_PAUSE)
            } else if unsettled > 0 {
                Some(backoff.delay().max(took))
            } else {
                None
            };
            self.wait(&mut watch, pause).await?;
        }
    }

    async fn list(&mut self, watch: &mut LockWatch) -> Result<(Vec<ReplicaInfo>, Known), LockError> {
        let cluster = &self.set.cluster;
        let known = Known {
            listed_at: cluster.instant(),
            listed: cluster.retry(|| self.set.list(&self.names)).await?,
            focus: None,
        };

        // Read the replicas last, because they would go stale during a long list.
        Ok((self.current_replicas(watch).await?, known))
    }

    /// Reads the few shards that may have changed. Returns `None` if that takes a list.
    async fn read_changes(
        &mut self,
        watch: &mut LockWatch,
    ) -> Result<Option<(Vec<ReplicaInfo>, Known)>, LockError> {
        let set = self.set;
        let is_list_due = self.idle_list_at() <= set.cluster.instant();
        let Some(Known {
            mut listed,
            listed_at,
            focus: Some(mut focus),
        }) = self.known.take().filter(|_| !is_list_due)
        else {
            return Ok(None);
        };

        let replicas = self.current_replicas(watch).await?;
        let Some(released) = releases::between(&self.replicas, &replicas, self.names.id) else {
            return Ok(None);
        };
        focus.extend(released);

        let is_outside = |name: &str| {
            self.names
                .position(name)
                .is_none_or(|index| !focus.contains(&index))
        };
        let has_lost = replicas.iter().any(|replica| replica.is_lost(&set.cluster));
        let limit = MAX_SINGLE_READS.min(self.names.id.count / 8);
        if focus.len() > limit || has_lost || self.running.has_request_for(is_outside) {
            return Ok(None);
        }

        let names = &self.names.list;
        let reads = focus
            .iter()
            .map(|&index| set.cluster.retry(move || set.read_lock(&names[index])));
        for (&index, lock) in focus.iter().zip(try_join_all(reads).await?) {
            listed.locks[index] = lock;
        }
        let focus = Some(focus);
        Ok(Some((
            replicas,
            Known {
                listed,
                listed_at,
                focus,
            },
        )))
    }

    /// Returns when all shards are listed even if no change is known.
    fn idle_list_at(&self) -> Instant {
        let shard_count = u32::try_from(self.names.id.count).unwrap_or(u32::MAX);
        let idle_interval = IDLE_INTERVAL + IDLE_INTERVAL_PER_SHARD * shard_count;
        self.known
            .as_ref()
            .map_or(Instant::ZERO, |known| known.listed_at + idle_interval)
    }

    /// Returns the replicas, sorted for the plan. They are read only if the watch has reported a change.
    async fn current_replicas(&mut self, watch: &mut LockWatch) -> Result<Vec<ReplicaInfo>, LockError> {
        // One read covers all changes so far.
        while let Some(change) = watch.changed().now_or_never() {
            change?;
            self.current_replicas = None;
        }
        if let Some(replicas) = &self.current_replicas {
            return Ok(replicas.clone());
        }

        let set = self.set;
        let info = set
            .cluster
            .retry(|| set.cluster.lock_info_as(Origin::Internal, set.replicas_key()))
            .await?;

        let mut replicas = set.replicas(&info)?;
        sort_for_ties(&mut replicas, &set.name);
        self.current_replicas = Some(replicas.clone());
        Ok(replicas)
    }

    /// Warns once when the replicas have outgrown the shards. Named shards are exempt, because their number is
    /// not a setting.
    fn warn_of_too_few_shards(&mut self) {
        // Leave out new replicas, which a rollout adds only for a moment.
        let is_settled = |replica: &&ReplicaInfo| replica.stage == Stage::Settled;
        let replicas = self.replicas.iter().filter(is_settled).count();

        let id = self.names.id;
        let has_too_few = id.is_numbered() && replicas > 1 && id.count < MIN_SHARDS_PER_REPLICA * replicas;
        if has_too_few && !self.has_too_few_shards {
            log::too_few_shards(self.set.cluster.id(), &self.set.name, id.count, replicas);
        }
        self.has_too_few_shards = has_too_few;
    }

    /// Switches to the set's latest names, and stops the shards that were removed.
    fn follow_names(&mut self) {
        let names = self.set.names();
        if names.id != self.names.id {
            self.memory.follow_names(&self.names, &names);
            self.running
                .stop_unless(StopReason::Removed, |name| names.position(name).is_some());
            self.names = names;
            self.known = None;
        }
    }

    /// Waits until the next list is due: after `pause`, or the idle interval if there is none, or as soon as
    /// something changes.
    async fn wait(&mut self, watch: &mut LockWatch, pause: Option<Duration>) -> Result<(), LockError> {
        let set = self.set;
        let set_id = self.names.id;
        let cluster = &set.cluster;

        let until = pause.map_or(self.idle_list_at(), |pause| cluster.instant() + pause);
        let until = self.next_retry.map_or(until, |retry| retry.min(until));

        let failing = self.running.retries.count_failing();

        loop {
            let step = until.saturating_since(cluster.instant()).min(CHECK_INTERVAL);
            let names_changed = async {
                set.names_differ(set_id).await;
                Ok(())
            };
            let replicas_changed = async {
                watch.changed().await?;
                self.current_replicas = None;
                Ok(())
            };
            let changed = first_of(names_changed, replicas_changed);
            if let Some(result) = cluster.timeout(step, changed).await {
                return result;
            }

            // The watch reports neither a lost shard lock nor a replica that has died but still holds its
            // lease, so poll for those.
            let is_lost = |replica: &&ReplicaInfo| replica.is_lost(cluster);
            let lost = self.replicas.iter().filter(is_lost).count();
            let has_trouble = match self.awaited_deaths {
                Some(awaited) => lost != awaited,
                None => pause.is_none() && (self.running.has_requests() || lost > 0),
            };

            // A shard that has recovered here counts towards this replica's load again.
            let has_recovery = self.running.retries.count_failing() < failing;
            if until <= cluster.instant() || has_recovery || has_trouble {
                return Ok(());
            }
        }
    }

    /// Starts and stops shards according to the plan for this list, which took the time `took`. Returns the
    /// number of things that may still change.
    fn carry_out(&mut self, replicas: Vec<ReplicaInfo>, known: &mut Known, took: Duration) -> usize {
        let listed = &known.listed;
        let cluster = &self.set.cluster;
        let lost = replicas.iter().filter(|replica| replica.is_lost(cluster));
        let lost: BTreeSet<_> = lost.map(|replica| replica.id).collect();
        let deaths = lost.len();
        let is_suspect = |replica: &ReplicaInfo| {
            let member = cluster.member(replica.id);
            member.is_some_and(|member| member.state == MemberState::Suspect)
        };

        // A shard can fail after its name was removed, so forget such shards after every list.
        let retries = &self.running.retries;
        retries.retain(|name| self.names.position(name).is_some());

        let names = &self.names.list;
        let holders = names.iter().zip(&listed.locks);
        let failing: Vec<_> = holders
            .map(|(name, lock)| retries.on_holder(name, lock.holder))
            .collect();
        let mut open: BTreeSet<_> = (0..failing.len())
            .filter(|&index| failing[index].is_some())
            .collect();
        let decision = self.memory.decide(&ListFacts {
            me: cluster.id(),
            now: cluster.instant(),
            set_id: self.names.id,
            replicas: &replicas,
            lost,
            has_suspect: self.replicas.iter().any(is_suspect),
            listed,
            failing,
            took,
            kept: names.iter().map(|name| self.running.is_kept(name)).collect(),
            stopping: self.running.count_stopping(),
        });

        // The other shards may have moved since the last list, so it takes a new one to act on them.
        let is_read = |index: &usize| known.focus.as_ref().is_none_or(|focus| focus.contains(index));
        for (index, (name, step)) in names.iter().zip(decision.steps).enumerate() {
            match step {
                _ if !is_read(&index) => {}
                Step::Request { moves, source } => self.running.start(name, moves, source),
                Step::CancelRequest => self.running.cancel_request(name),
                Step::GiveUp => self.running.stop(name, StopReason::EvensOut),
                Step::Wait => {}
            }
        }

        let is_contained = match known.focus {
            Some(_) => decision.moving.iter().all(is_read),
            // A shard that was released during the list may still appear in it as held.
            None => {
                let released = releases::between(&self.replicas, &replicas, self.names.id);
                open.extend(released.iter().flatten());
                released.is_some() && decision.unsettled == 0
            }
        };
        open.extend(decision.moving);
        known.focus = is_contained.then_some(open);

        // However many shards are failing, they must not cause one list after another.
        let earliest = cluster.instant() + took.max(CHECK_INTERVAL);
        self.next_retry = decision.next_retry.map(|retry| retry.max(earliest));

        self.awaited_deaths = (decision.awaits_expiry && deaths > 0).then_some(deaths);
        self.running.set_unowned(decision.unowned);
        self.replicas = replicas;
        decision.unsettled + usize::from(self.running.has_requests())
    }
}

/// Returns whether a shard count differs from the last logged one by more than a quarter. Each replica that
/// joins or leaves moves a few shards everywhere, which is not worth a line on every replica.
const fn is_large_change(logged: usize, count: usize) -> bool {
    logged.abs_diff(count) * 4 > logged
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_large_changes_of_the_shard_count_are_logged() {
        for (logged, count) in [(0, 1), (1, 0), (43, 64), (64, 43), (8, 11)] {
            assert!(is_large_change(logged, count), "{logged} to {count}");
        }
        for (logged, count) in [(0, 0), (42, 43), (43, 42), (4, 5), (8, 6)] {
            assert!(!is_large_change(logged, count), "{logged} to {count}");
        }
    }
}
