//! A cache of database rows in each replica. A write in one replica drops the row in all of them.

use quorate::{Bytes, Closed, Cluster, ClusterEvent, Events, MessageError, Topic, WorkError};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The message that drops all rows. Other messages have the key of one row.
const ALL: Bytes = Bytes::from_static(b"all");

/// The cached rows of one replica, by their key. Clones share the rows.
#[derive(Clone, Debug)]
pub struct Cache<T> {
    cluster: Cluster,
    invalidations: Topic<Bytes, Bytes>,
    state: Arc<Mutex<State<T>>>,
}

#[derive(Debug)]
struct State<T> {
    rows: BTreeMap<u64, T>,
    /// Number of times that rows were dropped.
    drops: u64,
}

impl<T: Clone> Cache<T> {
    /// Creates an empty cache. The returned future keeps it up to date: spawn it before the cache is used. It ends when
    /// the node leaves the cluster.
    pub fn new(cluster: Cluster) -> (Self, impl Future<Output = Result<(), WorkError>>) {
        let events = cluster.events();
        let state = State {
            rows: BTreeMap::new(),
            drops: 0,
        };
        let cache = Self {
            invalidations: cluster.byte_topic("invalidations").without_self(),
            cluster,
            state: Arc::new(Mutex::new(state)),
        };
        let (reader, follower) = (cache.clone(), cache.clone());
        let serve = cache.invalidations.serve(move |key, _| {
            // Drops everything if the message has no key.
            reader.drop_row(str::from_utf8(&key).ok().and_then(|key| key.parse().ok()));
            async { Ok(Bytes::new()) }
        });
        let follow = async move { tokio::join!(serve, follower.follow_events(events)).0 };
        (cache, follow)
    }

    /// Returns a row from the cache, or else from the database through `fetch`.
    ///
    /// The row can be old for some seconds: while an invalidation is on its way, and until this replica notices that it
    /// was paused or disconnected.
    pub async fn get(&self, key: u64, fetch: impl Future<Output = T>) -> T {
        // Without a quorum, other replicas may write without this one.
        if !self.cluster.has_quorum() {
            return fetch.await;
        }
        let drops = {
            let state = self.state();
            if let Some(row) = state.rows.get(&key) {
                return row.clone();
            }
            state.drops
        };
        let row = fetch.await;
        let mut state = self.state();
        // If rows were dropped meanwhile, the database may have returned this one before it was written.
        if state.drops == drops {
            state.rows.insert(key, row.clone());
        }
        row
    }

    /// Drops a row in all replicas. Call this after each write to the database. Waits for a quorum.
    ///
    /// Do not drop the future early, and do not write after the node has left: other replicas could keep the old row.
    ///
    /// # Errors
    /// [`Closed`] if the node leaves the cluster. The others then drop all rows.
    pub async fn invalidate(&self, key: u64) -> Result<(), Closed> {
        self.drop_row(Some(key));
        loop {
            match self.invalidations.broadcast(&key.to_string().into()).await {
                // A member that did not get the message will get `MessagesLost`.
                Ok(_) => return Ok(()),
                Err(MessageError::Closed) => return Err(Closed),
                Err(_) => {}
            }
        }
    }

    async fn follow_events(&self, mut events: Events) {
        while let Some(event) = events.next().await {
            // If a message fails, its receiver has left, or gets `MessagesLost`.
            match event {
                ClusterEvent::MemberJoined(member) => {
                    // It may have cached rows that this replica wrote before they met.
                    let _ = self.invalidations.cast(member.id, &ALL).await;
                }
                // Messages of a former member may be missing: it may have written a row and crashed.
                ClusterEvent::MemberLeft { .. } | ClusterEvent::MessagesLost { .. } => self.drop_row(None),
                ClusterEvent::Lagged(_) => {
                    self.drop_row(None);
                    let _ = self.invalidations.cast_all(&ALL).await;
                }
                _ => {}
            }
        }
    }

    /// Drops one row, or all rows.
    fn drop_row(&self, key: Option<u64>) {
        let mut state = self.state();
        state.drops += 1;
        match key {
            Some(key) => drop(state.rows.remove(&key)),
            None => state.rows.clear(),
        }
    }

    fn state(&self) -> MutexGuard<'_, State<T>> {
        // The state is valid between any two statements.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests;
