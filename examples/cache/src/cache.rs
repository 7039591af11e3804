//! A cache of database rows in each replica. A write in one replica drops the row in all of them.

use quorate::{Closed, Cluster, ClusterEvent, Events, Messages, SendError};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The message that drops all rows. Other messages have the key of one row.
const ALL: &str = "all";

/// The cached rows of one replica, by their key. Clones share the rows.
#[derive(Clone, Debug)]
pub struct Cache<T> {
    cluster: Cluster,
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
    ///
    /// The cache takes all messages of the node.
    pub fn new(cluster: Cluster) -> (Self, impl Future<Output = ()>) {
        let (messages, events) = (cluster.messages(), cluster.events());
        let state = State {
            rows: BTreeMap::new(),
            drops: 0,
        };
        let cache = Self {
            cluster,
            state: Arc::new(Mutex::new(state)),
        };
        let follower = cache.clone();
        let follow = async move {
            tokio::join!(follower.follow_messages(messages), follower.follow_events(events));
        };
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
            self.cluster.wait_for_quorum().await?;
            match self.cluster.broadcast(key.to_string()).await {
                // A member that did not get the message will get `MessagesLost`.
                Ok(_) => return Ok(()),
                Err(SendError::Closed(closed)) => return Err(closed),
                Err(_) => {}
            }
        }
    }

    async fn follow_messages(&self, mut messages: Messages) {
        while let Some(message) = messages.next().await {
            let key = str::from_utf8(&message.payload).ok();
            // Drops everything if the message has no key.
            self.drop_row(key.and_then(|key| key.parse().ok()));
        }
    }

    async fn follow_events(&self, mut events: Events) {
        while let Some(event) = events.next().await {
            // Sending only fails after this node has left.
            match event {
                ClusterEvent::MemberJoined(member) => {
                    // It may have cached rows that this replica wrote before they met.
                    let _ = self.cluster.cast(member.id, ALL).await;
                }
                // Messages of a former member may be missing: it may have written a row and crashed.
                ClusterEvent::MemberLeft { .. } | ClusterEvent::MessagesLost { .. } => self.drop_row(None),
                ClusterEvent::Lagged(_) => {
                    self.drop_row(None);
                    let _ = self.cluster.cast_all(ALL).await;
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
