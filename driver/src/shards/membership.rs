//! Takes part in a set of shards: holds the lock of the replicas, and follows the plan while that lock is held.

use super::ShardSet;
use super::planner::Planner;
use super::replicas::{ReplicaInfo, Stage};
use super::running::{Running, StopReason};
use crate::error::LockError;
use crate::locking::LockGuard;
use crate::shared::concurrent::{first_of, unless};
use quorate_core::Duration;
use std::convert::Infallible;
use std::future::pending;

/// Time after which a replica gets shards from healthy replicas. It is longer than a usual step of a rollout, and than the
/// life of a process that keeps crashing.
const SETTLES_AFTER: Duration = Duration::from_secs(30);

/// The lock of the replicas, and the facts in its metadata.
struct Published {
    guard: LockGuard,
    info: ReplicaInfo,
}

/// Why a replica no longer follows the plan.
enum End {
    /// It has lost the lock of the replicas, and starts again as a new replica.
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
    /// Returns only after an error.
    pub(super) async fn take_part(&self, running: &Running) -> LockError {
        let mut published = None;
        loop {
            let shutdown = async {
                self.cluster.leaving().await;
                Err(End::Shutdown)
            };
            let Err(end) = first_of(shutdown, self.follow_plan(running, &mut published)).await;
            match end {
                End::LockLost => running.stop_unless(StopReason::NoShare, |_| false),
                End::Shutdown => break,
                End::Failed(error) => return error,
            }
        }
        // The other replicas may request the shards now. But no replica with another number of shards may begin while
        // the work finishes here.
        let _finishing = match published {
            Some(Published { guard: _guard, info }) => Some(
                self.publish(ReplicaInfo {
                    stage: Stage::Finishing,
                    ..info
                })
                .await,
            ),
            None => None,
        };
        pending().await
    }

    async fn follow_plan(
        &self,
        running: &Running,
        published: &mut Option<Published>,
    ) -> Result<Infallible, End> {
        let mut first = self
            .publish(ReplicaInfo {
                id: self.cluster.id(),
                since: None,
                set_id: self.names().id,
                stage: Stage::New,
            })
            .await?;
        first.info.since = Some(first.guard.token());
        let plan = async { Ok(Planner::new(self, running).run().await?) };
        first_of(self.keep_published(published.insert(first)), plan).await
    }

    async fn publish(&self, info: ReplicaInfo) -> Result<Published, LockError> {
        let request = info.describe(self.configure(self.cluster.lock_shared(self.replicas_key())));
        let guard = self.cluster.retry(|| request.clone().acquire()).await?;
        Ok(Published { guard, info })
    }

    /// Replaces the lock of this replica whenever its metadata has changed.
    async fn keep_published(&self, published: &mut Published) -> Result<Infallible, End> {
        let cluster = &self.cluster;
        let settles_at = cluster.instant() + SETTLES_AFTER;
        loop {
            let mut info = published.info;
            let replace = async move {
                let changed = self.names_differ(info.set_id);
                if info.stage != Stage::New {
                    changed.await;
                } else if cluster
                    .within(settles_at.saturating_since(cluster.instant()), changed)
                    .await
                    .is_none()
                {
                    info.stage = Stage::Settled;
                }
                info.set_id = self.names().id;
                self.publish(info).await
            };
            *published = unless(published.guard.lost(), replace)
                .await
                .ok_or(End::LockLost)??;
        }
    }
}
