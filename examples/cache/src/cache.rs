//! A per-replica cache of database rows. A write on one replica evicts the row on all of them.

use quorate::{Bytes, Closed, Cluster, ClusterEvent, Events, MessageError, Topic, WorkError};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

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
            let (result, ()) = tokio::join!(serve, follower.follow_events(events));
            result
        };

        (cache, follow)
    }

    /// Returns a row from the cache, or else from the database through `fetch`.
    ///
    /// The row can be stale for a few seconds: while an invalidation is in flight, and until this replica
    /// notices that it was paused or disconnected.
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

    /// Evicts a row on all replicas, waiting for a quorum if necessary. Call this after each database write.
    ///
    /// Don't drop the future early, and don't write after the node has left. Either could leave the stale row
    /// on other replicas.
    ///
    /// # Errors
    /// [`Closed`] if the node leaves the cluster. The others then evict all rows.
    pub async fn invalidate(&self, key: u64) -> Result<(), Closed> {
        self.evict(key);

        loop {
            match self.invalidations.broadcast(&key.to_string().into()).await {
                // A member that missed the message will get a `MessagesLost` event.
                Ok(_) => return Ok(()),
                Err(MessageError::Closed) => return Err(Closed),
                Err(_) => {}
            }
        }
    }

    /// Evicts all rows whenever an invalidation may have been missed.
    async fn follow_events(&self, mut events: Events) {
        while let Some(event) = events.next().await {
            // A failed cast needs no retry: its receiver has either left, or gets `MessagesLost`.
            match event {
                ClusterEvent::MemberJoined(member) => {
                    // It may have cached rows that this replica wrote before they met.
                    let _ = self.invalidations.cast(member.id, &ALL).await;
                }
                // A former member may have written a row and crashed before sending the invalidation.
                ClusterEvent::MemberLeft { .. } | ClusterEvent::MessagesLost { .. } => self.evict_all(),
                // The events that were skipped could be any of the above.
                ClusterEvent::Lagged(_) => {
                    self.evict_all();
                    let _ = self.invalidations.cast_all(&ALL).await;
                }
                _ => {}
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

/// Returns the key that an invalidation carries, or `None` for [`ALL`].
fn parse_key(message: &[u8]) -> Option<u64> {
    str::from_utf8(message).ok()?.parse().ok()
}

#[cfg(test)]
mod tests;
