//! Requests for several locks at once.

use super::{LockGuard, lock_key};
use crate::cluster::Cluster;
use crate::error::LockError;
use crate::shared::concurrent::unless;
use quorate_core::Duration;
use std::collections::BTreeSet;
use std::future::poll_fn;
use std::ops::{Deref, DerefMut};
use std::pin::Pin;
use std::task::Poll;

impl Cluster {
    /// Prepares a request to lock all of `keys` exclusively. Duplicate keys are locked once.
    ///
    /// The locks are acquired one at a time, in the byte order of their keys. Two such requests therefore
    /// cannot deadlock, unless a caller already holds other locks while it waits.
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
#[must_use = "no request is sent until the builder or `acquire` is awaited"]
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
    /// Each key takes one lock request, which may wait up to `message_timeout` for its first answer even if
    /// `wait` has passed. Earlier locks stay held while the call waits for a later one.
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
            let mut guards = Vec::with_capacity(self.keys.len());
            for key in &self.keys {
                let mut lock = self.cluster.lock(key).wait(time_left());
                if let Some(ttl) = self.ttl {
                    lock = lock.ttl(ttl);
                }

                // Stop waiting as soon as an earlier lock is lost.
                match unless(any_lost(&guards), lock.acquire()).await {
                    Some(guard) => guards.push(guard?),
                    None => break,
                }
            }

            // If a lock was lost, dropping the guards releases the others before the next attempt.
            if guards.iter().all(|guard| guard.is_held()) {
                return Ok(LockGuards(guards));
            }
            if time_left().is_zero() {
                return Err(LockError::Timeout);
            }
        }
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

/// Waits until one of these locks is lost.
async fn any_lost(guards: &[LockGuard]) {
    let mut losses: Vec<_> = guards.iter().map(|guard| Box::pin(guard.lost())).collect();

    poll_fn(|cx| {
        for loss in &mut losses {
            if loss.as_mut().poll(cx).is_ready() {
                return Poll::Ready(());
            }
        }
        Poll::Pending
    })
    .await;
}
