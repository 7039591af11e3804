//! Takes part in a set of shards: holds the shared replica lock, and follows the plan while it is held.

use super::ShardSet;
use super::planner::Planner;
use super::releases::Releases;
use super::replicas::{ReplicaInfo, Stage};
use super::running::{Running, StopReason};
use crate::concurrent::{first_of, unless};
use crate::error::LockError;
use crate::locking::LockGuard;
use quorate_core::{Duration, Instant};
use std::future::pending;

/// How long a replica has to take part before it gets shards from healthy replicas. This outlasts a typical
/// step of a rollout, and the life of a process in a crash loop.
const SETTLES_AFTER: Duration = Duration::from_secs(30);

/// This replica's hold on the replica lock, and what it has published in the lock's metadata.
struct Published {
    guard: LockGuard,
    info: ReplicaInfo,
}

/// Why a replica no longer follows the plan.
enum End {
    /// It has lost the replica lock, and starts over as a new replica.
    LockLost,
    Shutdown,
    Failed(LockError),
}

impl From<LockError> for End {
    fn from(error: LockError) -> Self {
        match error {
            LockError::Closed => Self::Shutdown,
            error => Self::Failed(error),
        }
    }
}

impl ShardSet {
    /// Follows the plan until the node shuts down, and then lets the work finish. Returns only on an error.
    pub(super) async fn take_part(&self, running: &Running) -> LockError {
        let mut published = None;
        loop {
            let shutdown = async {
                self.cluster.leaving().await;
                Err(End::Shutdown)
            };
            let Err(end) = first_of(shutdown, self.follow_plan(running, &mut published)).await;

            match end {
                // Give up every shard.
                End::LockLost => running.stop_unless(StopReason::NoShare, |_| false),
                End::Shutdown => break,
                End::Failed(error) => return error,
            }
        }

        // The other replicas may request the shards now. But keep holding the replica lock, so that no
        // replica with a different number of shards can start while the work finishes here.
        let _finishing = match published {
            Some(Published {
                guard: _previous,
                info,
            }) => {
                let finishing = ReplicaInfo {
                    stage: Stage::Finishing,
                    ..info
                };
                Some(self.publish(finishing).await)
            }
            None => None,
        };
        pending().await
    }

    /// Joins as a new replica, and runs the planner. The lock goes into `published`, so that it outlives this
    /// future.
    async fn follow_plan(&self, running: &Running, published: &mut Option<Published>) -> Result<!, End> {
        let info = ReplicaInfo {
            id: self.cluster.id(),
            since: None,
            set_id: self.names().id,
            stage: Stage::New,
            releases: Releases::default(),
        };
        let mut first = self.publish(info).await?;

        // Later locks carry the first token, so the replica keeps its age when it replaces its lock.
        first.info.since = Some(first.guard.token());

        let plan = async { Planner::new(self, running).run().await.map_err(Into::into) };
        first_of(self.keep_published(running, published.insert(first)), plan).await
    }

    /// Acquires the replica lock with `info` as its metadata.
    async fn publish(&self, info: ReplicaInfo) -> Result<Published, LockError> {
        let request = info.describe(self.cluster.lock_shared(self.replicas_key()));
        let guard = self.acquire(request).await?;
        Ok(Published { guard, info })
    }

    /// Replaces this replica's lock whenever it has something new to tell.
    async fn keep_published(&self, running: &Running, published: &mut Published) -> Result<!, End> {
        let settles_at = self.cluster.instant() + SETTLES_AFTER;

        loop {
            let replace = async {
                let info = self.next_info(running, published.info, settles_at).await;
                self.publish(info).await
            };

            // The old lock is released only once the new one is held, so the replica never drops off the
            // list.
            let replacement = unless(published.guard.lost(), replace).await;
            *published = replacement.ok_or(End::LockLost)??;
        }
    }

    /// Waits until this replica's stage or names differ from `current`, or it has to announce that it has
    /// released failing shards. Returns what to publish. Cancel safe.
    async fn next_info(&self, running: &Running, current: ReplicaInfo, settles_at: Instant) -> ReplicaInfo {
        loop {
            // Listen first, so that a release right after the check is not missed.
            let released = running.next_release();
            let now = self.cluster.instant();

            let next_change = {
                let mut standing = running.standing();
                let stage = if standing.is_failing(now) {
                    Stage::Failing
                } else if now < settles_at {
                    Stage::New
                } else {
                    Stage::Settled
                };
                let names = self.names();
                let info = ReplicaInfo {
                    stage,
                    set_id: names.id,
                    ..current
                };

                if info != current || standing.must_announce(now) {
                    let releases = standing.announce(now, &names);
                    return ReplicaInfo { releases, ..info };
                }
                standing.next_change(now)
            };

            let changed = first_of(self.names_differ(current.set_id), released);
            let settles = (now < settles_at).then_some(settles_at);
            match next_change.into_iter().chain(settles).min() {
                Some(at) => {
                    self.cluster.timeout(at - now, changed).await;
                }
                None => changed.await,
            }
        }
    }
}
