//! Shards: a fixed number of pieces of work that the replicas divide among themselves.
//!
//! Each replica that takes part holds the read lock `NAME/replicas` and watches it. From its holders, all nodes compute
//! the same plan. The plan only decides who requests the lock `NAME/SHARD`. That lock decides who works, so a node with
//! an outdated plan does no harm.

mod plan;

use super::concurrent::Tasks;
use super::roles::Role;
use super::work::{Work, end_of_loop};
use super::{
    Cluster, Lease, LockBuilder, LockGuard, LockInfo, LockRow, LockWatch, RESTART_PAUSE, Topic, lock, unless,
};
use crate::error::{LockError, MessageError, WorkError};
use alloc::boxed::Box;
use alloc::format;
use alloc::string::{String, ToString as _};
use alloc::sync::Arc;
use alloc::vec::Vec;
use async_lock::Semaphore;
use core::convert::Infallible;
use core::future::pending;
use core::pin::pin;
use event_listener::Event;
use futures_util::future::{Either, select};
use futures_util::stream::TryStreamExt as _;
use quorate_core::{Duration, NodeId};
use std::sync::Mutex;

/// Maximum number of shards: half of the default `max_locks`.
const MAX_COUNT: usize = 10_000;
/// Maximum number of open requests for the locks of shards: half of the limit of a node.
const MAX_REQUESTS: usize = 512;
/// Name of the number of shards in the metadata of the lock `NAME/replicas`.
const COUNT: &str = "shards";
/// Name in that metadata that marks a replica which only finishes its work.
const FINISHING: &str = "finishing";

impl Cluster {
    /// Prepares `count` shards, from 1 to 10,000, with the numbers 0 to `count - 1`. They use the locks `NAME/0`,
    /// `NAME/1` and so on, and `NAME/replicas`.
    ///
    /// ```no_run
    /// # async fn example(cluster: quorate_driver::Cluster) -> Result<(), Box<dyn std::error::Error>> {
    /// # async fn next_batch(tenant: usize, token: u64) {}
    /// let work = |tenant, lease: quorate_driver::Lease| async move {
    ///     while !lease.should_finish() {
    ///         next_batch(tenant, lease.token()).await;
    ///     }
    /// };
    /// cluster.shards("tenants", 16).run(work).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn shards(&self, name: impl Into<String>, count: usize) -> Shards {
        Shards {
            cluster: self.clone(),
            name: name.into(),
            count,
            ttl: None,
            finish_within: Duration::ZERO,
            directory: Arc::new(Directory {
                turn: Semaphore::new(1),
                known: Mutex::default(),
            }),
        }
    }
}

/// A fixed number of pieces of work that the replicas divide among themselves. It can be cloned, and is a
/// [handle](crate::Cluster) that keeps the node running.
///
/// Each shard runs on at most one replica at a time, under a lock. The replicas' numbers of shards differ by at most
/// one. When a replica joins or leaves, its share of the shards moves, and on average at most as many others.
#[derive(Clone, Debug)]
#[must_use = "this node runs no shard until `run` is awaited"]
pub struct Shards {
    cluster: Cluster,
    name: String,
    count: usize,
    ttl: Option<Duration>,
    finish_within: Duration,
    directory: Arc<Directory>,
}

/// The plan that [`Shards::owner`] reads.
#[derive(Debug)]
struct Directory {
    /// Lets one caller query the replicas while the other callers wait for the result.
    ///
    /// It is not an async `Mutex`, because that reads the real clock, and simulations would not repeat.
    turn: Semaphore,
    known: Mutex<Known>,
}

#[derive(Debug, Default)]
struct Known {
    watch: Option<LockWatch>,
    /// `None` if the replicas may have changed since the last query.
    owners: Option<Vec<NodeId>>,
}

impl Shards {
    /// Sets the length of the leases, as [`LockBuilder::ttl`] does. If a replica dies, its shards pause this long.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = Some(ttl);
        self
    }

    /// Sets how long the work of a shard may continue when the shard moves to another replica. The work learns of the
    /// move from [`Lease::should_finish`]. By default, the work is dropped at once.
    ///
    /// When this node stops, the limit of [`Cluster::shutdown_within`] applies instead.
    pub fn finish_within(mut self, limit: Duration) -> Self {
        self.finish_within = limit;
        self
    }

    /// Takes part in the division of the shards, and calls `work` for each shard that this replica gets. Returns `Ok`
    /// when the node shuts down and all work has ended, as all [loops](WorkError#loops) do.
    ///
    /// The work of a shard runs as in [`LockBuilder::run`]: it is dropped if the lock is lost, and the next replica
    /// begins only after it has ended or was dropped. If it returns although the shard stays here, it begins again after
    /// 1 s, with a new token. All work runs in the task of this future. A task that the work spawns is not stopped, so
    /// that task has to check the lease.
    ///
    /// # Errors
    /// [`WorkError::NotAcquired`] with
    /// - [`LockError::OtherShardCount`] if earlier replicas use another number of shards. To change the number, stop all
    ///   of them first;
    /// - another error that no further attempt can correct, such as an invalid ttl or number of shards.
    ///
    /// # Panics
    /// If `work` panics. The other replicas then take all shards of this replica.
    ///
    /// # Cancel safety
    /// Dropping the future drops the work of all shards, and then passes them to the other replicas.
    pub async fn run<F: Future<Output = ()>>(
        self,
        work: impl Fn(usize, Lease) -> F,
    ) -> Result<(), WorkError> {
        self.check(0)?;
        let assigned = Assigned::default();
        let requests = Semaphore::new(MAX_REQUESTS);
        let run_shard = |shard| Box::pin(self.run_shard(shard, &assigned, &requests, &work));
        let Tasks(shards) = &mut Tasks((0..self.count).map(run_shard).collect());
        match select(pin!(self.take_part(&assigned)), shards.try_collect()).await {
            Either::Left((error, _)) => Err(error.into()),
            Either::Right((Ok(()), _)) => end_of_loop(&self.cluster.handle.shared).await,
            Either::Right((Err(error), _)) => Err(error.into()),
        }
    }

    /// Holds the lock of the replicas, and keeps `assigned` up to date. Returns only after an error.
    async fn take_part(&self, assigned: &Assigned) -> LockError {
        let cluster = &self.cluster;
        let request = self.with_ttl(cluster.lock_shared(self.replicas_key()));
        let request = request.metadata(COUNT, self.count.to_string());
        let mut held = None;
        let following = async {
            loop {
                let guard = cluster.retry(|| request.clone().acquire()).await;
                let guard: &LockGuard = held.insert(guard?);
                unless(guard.lost(), self.follow_plan(assigned))
                    .await
                    .transpose()?;
                assigned.set(Vec::new());
                held = None;
            }
        };
        match unless::<Result<Infallible, _>>(cluster.leaving(), following).await {
            Some(Err(LockError::Closed)) | None => {}
            Some(Err(error)) => return error,
        }
        // The other replicas may request the shards now. But no replica with another number of shards may begin while
        // the work finishes here.
        let _finishing = request.metadata(FINISHING, "").acquire().await;
        drop(held);
        pending().await
    }

    async fn follow_plan(&self, assigned: &Assigned) -> Result<Infallible, LockError> {
        let (cluster, key) = (&self.cluster, self.replicas_key());
        let mut watch = cluster.retry(|| cluster.watch_lock(&key)).await?;
        loop {
            let owners = self.plan(&watch.next().await.ok_or(LockError::Closed)?)?;
            assigned.set(owners.iter().map(|&owner| owner == cluster.id()).collect());
        }
    }

    /// Runs a shard whenever it is assigned to this replica. Returns `Ok` when the node shuts down.
    async fn run_shard<F: Future<Output = ()>>(
        &self,
        shard: usize,
        assigned: &Assigned,
        requests: &Semaphore,
        work: &impl Fn(usize, Lease) -> F,
    ) -> Result<(), LockError> {
        let (cluster, shared) = (&self.cluster, &self.cluster.handle.shared);
        let mut pause = Duration::ZERO;
        loop {
            let acquire = async {
                if !pause.is_zero() {
                    unless(assigned.wait(shard, false), cluster.sleep(pause)).await;
                }
                assigned.wait(shard, true).await;
                let request = || self.with_ttl(cluster.lock(self.key(shard))).acquire();
                let acquire_in_turn = async {
                    let _turn = requests.acquire().await;
                    cluster.retry(request).await
                };
                unless(assigned.wait(shard, false), acquire_in_turn).await
            };
            let (_work, guard) = match Work::begin(shared, acquire).await {
                Err(_) | Ok((_, Some(Err(LockError::Closed)))) => return Ok(()),
                Ok((work, Some(guard))) => (work, guard?),
                Ok((_, None)) => continue,
            };
            let role = Role::new(cluster, guard.lease());
            let moved = async {
                assigned.wait(shard, false).await;
                guard.request_finish();
                if !self.finish_within.is_zero() {
                    let _ = cluster.sleep(self.finish_within).await;
                }
            };
            let ended = unless(moved, guard.run(pin!(work(shard, guard.lease())))).await;
            role.close().await;
            let has_returned_early = ended.flatten().is_some() && !guard.should_finish();
            pause = if has_returned_early {
                RESTART_PAUSE
            } else {
                Duration::ZERO
            };
        }
    }

    /// Returns the replica to which a shard is assigned, or `None` if no replica takes part. This node does not have to
    /// take part itself.
    ///
    /// While a shard moves, the result can be a replica that does not run it yet, or no longer does. [`Shards::request`] handles
    /// that.
    ///
    /// This value and its clones keep one watch for all shards. So only the first call, and the first call after a replica
    /// has joined or left, send a query. Without a quorum, the result can be outdated.
    ///
    /// # Errors
    /// [`LockError::Invalid`] if there is no such shard, [`LockError::OtherShardCount`], and the
    /// errors of [`Cluster::lock_info`]. The call takes at most `message_timeout`.
    ///
    /// # Cancel safety
    /// Cancel safe: dropping the future has no effect.
    pub async fn owner(&self, shard: usize) -> Result<Option<NodeId>, LockError> {
        self.check(shard)?;
        let known = &self.directory.known;
        let look_up = async {
            let _turn = self.directory.turn.acquire().await;
            let has_watch = {
                let mut known = lock(known);
                while known.watch.as_mut().is_some_and(LockWatch::take_change) {
                    known.owners = None;
                }
                if let Some(owners) = &known.owners {
                    return Ok(owners.get(shard).copied());
                }
                known.watch.is_some()
            };
            if !has_watch {
                let watch = self.cluster.watch_lock(self.replicas_key()).await?;
                lock(known).watch = Some(watch);
            }
            let owners = self.plan(&self.cluster.lock_info(self.replicas_key()).await?)?;
            Ok(lock(known).owners.insert(owners).get(shard).copied())
        };
        let limit = self.cluster.config().message_timeout;
        let found = self.cluster.within(limit, look_up).await;
        found.unwrap_or(Err(LockError::Timeout))
    }

    /// Sends a request to the replica that runs a shard, which may be this node, and returns the reply of its handler for
    /// `topic`. It follows a shard that moves, as [`Election::request`](crate::Election::request) follows the leader.
    ///
    /// # Errors
    /// Those of [`Election::request`](crate::Election::request).
    ///
    /// # Cancel safety
    /// The same as for [`Topic::request`].
    pub fn request<'a, Q, R>(
        &'a self,
        shard: usize,
        topic: &'a Topic<Q, R>,
        request: &Q,
    ) -> impl Future<Output = Result<R, MessageError>> + use<'a, Q, R> {
        let payload = topic.encode(true, &self.key(shard), request);
        let find = move |has_failed| async move {
            // The previous owner may still be finishing its work.
            if has_failed {
                let info = self
                    .cluster
                    .lock_info(self.key(shard))
                    .await
                    .map_err(MessageError::Lookup)?;
                return Ok(info.holders.first().map(|holder| holder.owner));
            }
            self.owner(shard).await.map_err(MessageError::Lookup)
        };
        async move { topic.request_holder(payload?, find).await }
    }

    fn check(&self, shard: usize) -> Result<(), LockError> {
        Err(LockError::Invalid(match self.count {
            count if !(1..=MAX_COUNT).contains(&count) => {
                format!("the number of shards is {count}; allowed: 1 to {MAX_COUNT}")
            }
            count if shard >= count => format!("there is no shard {shard}; allowed: below {count}"),
            _ => return Ok(()),
        }))
    }

    /// Returns the owner of each shard. The replica that has taken part for the longest time decides their number.
    fn plan(&self, replicas: &LockInfo) -> Result<Vec<NodeId>, LockError> {
        let count_of = |row: &LockRow| row.get(COUNT).and_then(|count| count.parse().ok()).unwrap_or(0);
        let own = self.count;
        if let Some(others) = replicas
            .holders
            .first()
            .map(count_of)
            .filter(|&others| others != own)
        {
            return Err(LockError::OtherShardCount { own, others });
        }
        let takes_part = |row: &&LockRow| count_of(row) == own && row.get(FINISHING).is_none();
        let agreeing = replicas.holders.iter().filter(takes_part);
        Ok(plan::plan(own, agreeing.map(|row| row.owner)))
    }

    fn key(&self, shard: usize) -> String {
        format!("{}/{shard}", self.name)
    }

    fn replicas_key(&self) -> String {
        format!("{}/replicas", self.name)
    }

    fn with_ttl(&self, request: LockBuilder) -> LockBuilder {
        match self.ttl {
            Some(ttl) => request.ttl(ttl),
            None => request,
        }
    }
}

/// The shards that the plan gives to this replica.
#[derive(Default)]
struct Assigned {
    /// Indexed by shard. Empty while this replica has no plan.
    shards: Mutex<Vec<bool>>,
    changed: Event,
}

impl Assigned {
    fn set(&self, shards: Vec<bool>) {
        *lock(&self.shards) = shards;
        self.changed.notify(usize::MAX);
    }

    /// Waits until the shard is assigned to this replica, or with `false` until it is not.
    async fn wait(&self, shard: usize, is_assigned: bool) {
        loop {
            let listener = self.changed.listen();
            if lock(&self.shards).get(shard).copied().unwrap_or(false) == is_assigned {
                return;
            }
            listener.await;
        }
    }
}
