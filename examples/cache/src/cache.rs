//! A per-replica cache of database rows. A write on one replica evicts the row on all of them.

use quorate::messages::HandlerError;
use quorate::{Bytes, Closed, Cluster, ClusterEvent, Events, MessageError, Topic, WorkError};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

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
            // An error counts as a lost message, which evicts all rows.
            let result = parse_key(&message).map(|key| receiver.evict(key));
            async { result.map(|()| Bytes::new()) }
        });

        let follower = cache.clone();
        let follow = async move {
            let (result, ()) = tokio::join!(serve, follower.follow_events(events));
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
    /// Don't drop the future early, and stop writing before you shut the node down. Otherwise the invalidation
    /// may never be sent, which leaves the stale row on other replicas.
    ///
    /// # Errors
    /// [`Closed`] if the node leaves the cluster.
    pub async fn invalidate(&self, key: u64) -> Result<(), Closed> {
        self.evict(key);

        let invalidation = key.to_string().into();
        loop {
            // Unlike a cast, a broadcast expires, so a replica whose handler hangs soon learns of a loss.
            match self.invalidations.broadcast(&invalidation).await {
                // The answers don't matter, because a replica that missed the message gets `MessagesLost`.
                Ok(_) => return Ok(()),
                Err(MessageError::Closed) => return Err(Closed),
                // Nothing was sent: there was no quorum or no room, or the node wasn't ready.
                Err(_) => {}
            }
        }
    }

    /// Evicts all rows whenever an invalidation may have been missed.
    async fn follow_events(&self, mut events: Events) {
        while let Some(event) = events.next().await {
            if let ClusterEvent::MessagesLost { .. } = event {
                self.evict_all();
            }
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

/// Returns the key that an invalidation carries.
fn parse_key(message: &[u8]) -> Result<u64, HandlerError> {
    Ok(str::from_utf8(message)?.parse()?)
}

#[cfg(test)]
mod tests;
