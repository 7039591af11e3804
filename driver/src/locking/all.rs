//! Requests for several locks at once.

use super::{Lease, LockBuilder, LockGuard, lock_key};
use crate::cluster::Cluster;
use crate::concurrent::{first_of, unless};
use crate::error::{LockError, WorkError};
use crate::shared::work::Work;
use futures_util::future::{FutureExt as _, join_all};
use futures_util::stream::{FuturesOrdered, FuturesUnordered, StreamExt as _};
use quorate_core::{Duration, Instant, LostReason};
use std::collections::{BTreeMap, BTreeSet};
use std::future::{pending, poll_fn};
use std::ops::{Deref, DerefMut};
use std::pin::{Pin, pin};
use std::task::Poll;

/// A request with no more than this time left takes its keys one by one.
///
/// Keys that are requested together can be granted out of order, so two rivals can refuse each other. Sorting that out
/// takes a few round trips of waiting. In order, a request is only refused by a rival that has got further, so the
/// one that gets furthest succeeds.
const SHORT_WAIT: Duration = Duration::from_secs(1);

impl Cluster {
    /// Prepares a request to lock all of `keys` exclusively. Duplicate keys are locked once.
    ///
    /// Free locks are acquired together. The request waits for the others in the byte order of their keys, and
    /// never while it holds a later key. Two such requests therefore cannot deadlock, unless a caller already
    /// holds other locks while it waits.
    ///
    /// ```no_run
    /// # use quorate_driver as quorate;
    /// # async fn example(cluster: quorate::Cluster) -> Result<(), Box<dyn std::error::Error>> {
    /// # async fn store(lease: quorate::Lease) {}
    /// let guards = cluster.lock_all(["accounts/bob", "accounts/alice"]).await?;
    /// for guard in &guards {
    ///     store(guard.lease()).await;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn lock_all(&self, keys: impl IntoIterator<Item = impl Into<String>>) -> LockAllBuilder {
        LockAllBuilder {
            cluster: self.clone(),
            keys: keys.into_iter().map(Into::into).collect(),
            ttl: None,
            wait: Duration::MAX,
        }
    }
}

/// A prepared request for several locks, which can be cloned and reused. It is a [handle](crate::Cluster)
/// that keeps the node running.
#[derive(Clone, Debug)]
#[must_use = "no request is sent until the builder, `acquire` or `run` is awaited"]
pub struct LockAllBuilder {
    cluster: Cluster,
    keys: BTreeSet<String>,
    ttl: Option<Duration>,
    wait: Duration,
}

/// Awaiting the builder is the same as [`LockAllBuilder::acquire`].
impl IntoFuture for LockAllBuilder {
    type Output = Result<LockGuards, LockError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.acquire())
    }
}

impl LockAllBuilder {
    /// Sets the length of each lease, as [`LockBuilder::ttl`](crate::LockBuilder::ttl) does.
    pub const fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = Some(ttl);
        self
    }

    /// Sets the maximum total time to wait for the locks. By default, there is no limit. Once the time is up,
    /// the remaining locks are only taken if they are free, so zero never waits for another holder.
    ///
    /// If several requests compete for free keys, one of them succeeds, however short their waits are. To ensure
    /// that, a request with 1 s or less left takes its keys one by one, which costs a round trip each.
    pub const fn wait(mut self, at_most: Duration) -> Self {
        self.wait = at_most;
        self
    }

    /// Waits for all locks, and returns their guards in the order of the keys. If there are no keys, the
    /// result is empty.
    ///
    /// All locks are held when the call returns. If one is lost while the call is waiting for a later one,
    /// the call releases the rest and starts over. After it returns, each guard has its own token and lease,
    /// and can lose its lock independently.
    ///
    /// # Errors
    /// After an error, the locks are released as if their guards were dropped.
    ///
    /// - [`LockError::Invalid`] if a key is empty or longer than 255 bytes. No lock was requested.
    /// - [`LockError::Timeout`] if the time set with [`wait`](Self::wait) has passed, or [`LockError::Held`]
    ///   if the call reached a held lock with no time left to wait for it.
    /// - The other errors of [`LockBuilder::acquire`](crate::LockBuilder::acquire).
    ///
    /// # Cancel safety
    /// Dropping the future cancels the request, and releases the locks that were granted.
    ///
    /// # Limits
    /// A request may wait up to `message_timeout` for its first answer even if `wait` has passed. Earlier locks
    /// stay held while the call waits for a later one.
    pub async fn acquire(self) -> Result<LockGuards, LockError> {
        for key in &self.keys {
            lock_key(key)?;
        }

        let began = self.cluster.instant();
        let time_left = || {
            self.wait
                .saturating_sub(self.cluster.instant().saturating_since(began))
        };

        loop {
            // If a lock was lost, dropping the guards releases the others before the next attempt.
            let guards = self.acquire_until_loss(&time_left).await?;
            if guards.iter().all(|guard| guard.is_held()) {
                return Ok(LockGuards(guards));
            }
            if time_left().is_zero() {
                return Err(LockError::Timeout);
            }
        }
    }

    /// Acquires all locks, but stops early if one is lost while it waits for another.
    async fn acquire_until_loss(
        &self,
        time_left: &impl Fn() -> Duration,
    ) -> Result<Vec<LockGuard>, LockError> {
        let keys = Vec::from_iter(&self.keys);
        let mut guards = Vec::with_capacity(keys.len());
        let mut losses = FuturesUnordered::new();

        // Trying all remaining keys after each wait would take quadratic time if most of them are held.
        let mut batch = keys.len();
        while guards.len() < keys.len() {
            if time_left() <= SHORT_WAIT {
                batch = 1;
            }

            let end = keys.len().min(guards.len() + batch);
            let Err(refusal) = self.try_together(&keys[guards.len()..end], &mut guards).await else {
                batch *= 2;
                continue;
            };
            batch = 2;

            let wait = time_left();
            if wait.is_zero() {
                return Err(refusal);
            }

            for guard in &guards[losses.len()..] {
                let lease = guard.view();
                losses.push(async move { lease.ended().await });
            }
            let any_lost = async {
                if losses.next().await.is_none() {
                    pending().await
                }
            };

            let refused = self.lock(keys[guards.len()]).wait(wait);
            match unless(any_lost, refused.acquire()).await {
                Some(guard) => guards.push(guard?),
                None => break,
            }
        }
        Ok(guards)
    }

    /// Requests these locks without waiting, and adds the guards up to the first refusal. Any later locks are
    /// released.
    async fn try_together(&self, keys: &[&String], guards: &mut Vec<LockGuard>) -> Result<(), LockError> {
        let mut attempts = FuturesOrdered::new();
        for key in keys {
            attempts.push_back(self.lock(key).try_acquire());
        }

        while let Some(attempt) = attempts.next().await {
            guards.push(attempt?);
        }
        Ok(())
    }

    fn lock(&self, key: &str) -> LockBuilder {
        let mut lock = self.cluster.lock(key);
        lock.request.ttl = self.ttl;
        lock
    }

    /// Waits for all locks, runs `work` while holding them, and then releases them. The work gets each key's
    /// [`Lease`].
    ///
    /// The work is dropped as soon as any of the locks is about to be lost. Apart from that, this works like
    /// [`LockBuilder::run`].
    ///
    /// # Errors
    /// - [`WorkError::NotAcquired`] if the locks were not acquired. The work was not started.
    /// - [`WorkError::Lost`] if a lock was lost before the work was finished.
    ///
    /// # Cancel safety
    /// Dropping the future drops the work, and each lock is released with its last lease. If the work has
    /// finished, its output is dropped.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use quorate_driver as quorate;
    /// # async fn example(cluster: quorate::Cluster) -> Result<(), Box<dyn std::error::Error>> {
    /// # async fn book(lease: &quorate::Lease, amount: i64) {}
    /// let accounts = cluster.lock_all(["accounts/bob", "accounts/alice"]);
    /// let transfer = accounts.run(async |leases| {
    ///     book(&leases["accounts/bob"], -10).await;
    ///     book(&leases["accounts/alice"], 10).await;
    /// });
    /// transfer.await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn run<F: Future>(
        self,
        work: impl FnOnce(BTreeMap<String, Lease>) -> F,
    ) -> Result<F::Output, WorkError> {
        let cluster = self.cluster.clone();
        let guards = self.acquire().await?;

        // A graceful shutdown waits until this is dropped.
        let _work = Work::new(&cluster.handle.shared);

        let mut leases = BTreeMap::new();
        for guard in &guards {
            leases.insert(guard.key().into(), guard.lease());
        }

        // The work is dropped with this statement, before any lock is released.
        let output = first_of(any_must_stop(&cluster, &guards).map(Err), work(leases).map(Ok)).await;
        let output = output.map_err(WorkError::Lost)?;

        let releases = Vec::from_iter(guards.into_iter().map(LockGuard::release_after_work));
        for release in join_all(releases).await {
            release.map_err(WorkError::Lost)?;
        }
        Ok(output)
    }
}

/// The guards of [`Cluster::lock_all`], in the order of their keys. Dereferences to a `Vec`.
///
/// Unlike a plain `Vec`, it makes the compiler warn about `lock_all(..).await?;`, which would release the
/// locks at once.
///
/// ```compile_fail
/// # use quorate_driver as quorate;
/// # #![deny(unused_must_use)]
/// # async fn example(cluster: quorate::Cluster) -> Result<(), quorate::LockError> {
/// cluster.lock_all(["a", "b"]).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "the locks are released when their guards are dropped"]
pub struct LockGuards(Vec<LockGuard>);

impl LockGuards {
    /// Returns the guard of the lock with this key.
    pub fn guard(&self, key: &str) -> Option<&LockGuard> {
        // The guards are sorted, unless the application has rearranged them.
        match self.binary_search_by(|guard| guard.key().cmp(key)) {
            Ok(index) => self.get(index),
            Err(_) => self.iter().find(|guard| guard.key() == key),
        }
    }
}

impl Deref for LockGuards {
    type Target = Vec<LockGuard>;

    fn deref(&self) -> &Vec<LockGuard> {
        &self.0
    }
}

impl DerefMut for LockGuards {
    fn deref_mut(&mut self) -> &mut Vec<LockGuard> {
        &mut self.0
    }
}

impl IntoIterator for LockGuards {
    type Item = LockGuard;
    type IntoIter = std::vec::IntoIter<LockGuard>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}

impl<'a> IntoIterator for &'a LockGuards {
    type Item = &'a LockGuard;
    type IntoIter = std::slice::Iter<'a, LockGuard>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.iter()
    }
}

/// Waits until the work under one of these locks has to stop, and gives that lock up.
async fn any_must_stop(cluster: &Cluster, guards: &[LockGuard]) -> LostReason {
    let mut stops = FuturesUnordered::new();
    for guard in guards {
        stops.push(async move {
            guard.run(pin!(pending::<()>())).await;
            guard.stop_reason()
        });
    }

    // A lease's future is only polled when the driver wakes it. But the work must take no step after a pause in
    // which a lease has run out, so each poll also checks the clock.
    let mut earliest_stop = Instant::ZERO;
    poll_fn(|cx| {
        if let Poll::Ready(Some(reason)) = stops.poll_next_unpin(cx) {
            return Poll::Ready(reason);
        }

        let now = cluster.instant();
        if now >= earliest_stop
            && let Some(guard) = guards.iter().min_by_key(|guard| guard.view().stop_at())
        {
            earliest_stop = guard.view().stop_at();
            if now >= earliest_stop {
                guard.give_up();
                return Poll::Ready(guard.stop_reason());
            }
        }
        Poll::Pending
    })
    .await
}
