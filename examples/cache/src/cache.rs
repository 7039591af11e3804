//! A per-replica cache of database rows. A write on one replica evicts the row on all of them.

use quorate::{Bytes, Closed, Cluster, ClusterEvent, Events, MessageError, Topic, WorkError};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::Notify;

/// The invalidation that evicts all rows. Any other invalidation carries the key of one row.
const ALL: Bytes = Bytes::from_static(b"all");

/// One replica's cached rows, by key. Clones share the rows.
#[derive(Clone, Debug)]
pub struct Cache<T> {
    cluster: Cluster,
    invalidations: Topic<Bytes, Bytes>,
    state: Arc<Mutex<State<T>>>,
}

#[derive(Debug)]
struct State<T> {
    rows: BTreeMap<u64, T>,
    /// Counts evictions, so that `get` notices one that races with its fetch.
    evictions: u64,
}

impl<T: Clone> Cache<T> {
    /// Creates an empty cache, and the future that keeps it up to date.
    ///
    /// Spawn the future before you use the cache. It completes when the node leaves the cluster.
    pub fn new(cluster: Cluster) -> (Self, impl Future<Output = Result<(), WorkError>>) {
        let events = cluster.events();
        let state = State {
            rows: BTreeMap::new(),
            evictions: 0,
        };
        let cache = Self {
            invalidations: cluster.byte_topic("invalidations").without_self(),
            cluster,
            state: Arc::new(Mutex::new(state)),
        };

        let receiver = cache.clone();
        let serve = cache.invalidations.serve(move |message, _| {
            match parse_key(&message) {
                Some(key) => receiver.evict(key),
                None => receiver.evict_all(),
            }
            async { Ok(Bytes::new()) }
        });

        let follower = cache.clone();
        let follow = async move {
            let must_reset = Notify::new();
            let keep_up = async {
                tokio::select! {
                    biased;
                    () = follower.follow_events(events, &must_reset) => {}
                    () = follower.reset_others(&must_reset) => {}
                }
            };

            let (result, ()) = tokio::join!(serve, keep_up);
            result
        };

        (cache, follow)
    }

    /// Returns a row from the cache, or else from the database through `fetch`.
    ///
    /// The row can be stale until [`invalidate`](Self::invalidate) returns. If this replica was paused,
    /// disconnected or too slow, it can stay so for a few more seconds, until the replica learns what it missed.
    pub async fn get(&self, key: u64, fetch: impl Future<Output = T>) -> T {
        // Without a quorum, other replicas may write without this one.
        if !self.cluster.has_quorum() {
            return fetch.await;
        }

        let evictions_before = {
            let state = self.state();
            if let Some(row) = state.rows.get(&key) {
                return row.clone();
            }
            state.evictions
        };

        let row = fetch.await;

        // After an eviction, the row may predate the write that caused it, so it must not be cached.
        let mut state = self.state();
        if state.evictions == evictions_before {
            state.rows.insert(key, row.clone());
        }
        row
    }

    /// Evicts a row on all replicas. Call this after each database write.
    ///
    /// This waits for a quorum, and on a new node until that is ready. The others serve the old row meanwhile,
    /// so await [`Cluster::ready`] before your first write.
    ///
    /// Don't drop the future early, and don't write after the node has left. Either could leave the stale row
    /// on other replicas.
    ///
    /// # Errors
    /// [`Closed`] if the node leaves the cluster. The others then evict all rows.
    pub async fn invalidate(&self, key: u64) -> Result<(), Closed> {
        self.evict(key);
        self.broadcast(key.to_string().into()).await
    }

    /// Retries until each member either gets an invalidation, or is told that it has missed one.
    async fn broadcast(&self, invalidation: Bytes) -> Result<(), Closed> {
        loop {
            // A member that falls behind is skipped until its backlog is gone. With `cast_all`, whose messages
            // never time out, it could keep a stale row for much longer.
            match self.invalidations.broadcast(&invalidation).await {
                // The answers don't matter, because a member that missed the message gets `MessagesLost`.
                Ok(_) => return Ok(()),
                Err(MessageError::Closed) => return Err(Closed),
                // Nothing was sent, so nobody is told: there was no quorum or no room, or the node wasn't ready.
                Err(_) => {}
            }
        }
    }

    /// Evicts all rows whenever an invalidation may have been missed.
    async fn follow_events(&self, mut events: Events, must_reset: &Notify) {
        while let Some(event) = events.next().await {
            match event {
                ClusterEvent::MemberJoined(member) => {
                    // It may have cached rows that this replica wrote before they met.
                    let sent = self.invalidations.cast(member.id, &ALL).await;
                    if sent.is_err() {
                        must_reset.notify_one();
                    }
                }
                // A former member may have written a row and crashed before sending the invalidation.
                ClusterEvent::MemberLeft { .. } => self.evict_all(),
                // A skipped replica gets this when the gap begins, and again after it has ended. The second
                // report evicts the rows that were cached in between.
                ClusterEvent::MessagesLost { .. } => self.evict_all(),
                // The events that were skipped could be any of the above.
                ClusterEvent::Lagged(_) => {
                    self.evict_all();
                    must_reset.notify_one();
                }
                _ => {}
            }
        }
    }

    /// Evicts all rows on the other replicas after each notification. That can take long, so it must not hold
    /// up [`follow_events`](Self::follow_events).
    async fn reset_others(&self, must_reset: &Notify) {
        loop {
            must_reset.notified().await;

            // This fails only if the node leaves, which has the same effect.
            let _ = self.broadcast(ALL).await;
        }
    }

    fn evict(&self, key: u64) {
        let mut state = self.state();
        state.evictions += 1;
        state.rows.remove(&key);
    }

    fn evict_all(&self) {
        let mut state = self.state();
        state.evictions += 1;
        state.rows.clear();
    }

    fn state(&self) -> MutexGuard<'_, State<T>> {
        // Poisoning is harmless, because the state is valid between any two statements.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the key that an invalidation carries, or `None` for [`ALL`].
fn parse_key(message: &[u8]) -> Option<u64> {
    str::from_utf8(message).ok()?.parse().ok()
}

#[cfg(test)]
mod tests;
