//! The connection limit of one listener.
//!
//! When all slots are taken, a new connection evicts the oldest one, so that idle clients cannot lock others
//! out. Connections for locks and streams are *protected* from eviction. They get at most three quarters of
//! the slots, and the second connections of held locks get another eighth, so releases and probes always find
//! a slot.

use core::fmt;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

/// How long a new connection is safe from eviction, so that its request can arrive.
const MIN_AGE: Duration = Duration::from_millis(250);
/// How often a listener without a free slot looks for a connection that is old enough to evict.
const RETRY: Duration = Duration::from_millis(10);
/// The minimum time between two warnings that a listener is full.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The slots of one listener.
pub(super) struct Slots {
    /// The listener's name, for messages.
    listener: &'static str,
    capacity: u32,
    state: Mutex<State>,
    /// Wakes the listener when a slot has become free.
    freed: Notify,
}

#[derive(Default)]
struct State {
    taken: u32,
    protected: u32,
    /// The number of the next connection.
    next: u64,
    /// The connections that are neither protected nor evicted, by their number.
    evictable: BTreeMap<u64, Arc<Connection>>,
    warned: Option<Instant>,
}

struct Connection {
    accepted: Instant,
    evicted: Notify,
}

impl Slots {
    pub(super) fn new(listener: &'static str, capacity: u32) -> Arc<Self> {
        Arc::new(Self {
            listener,
            // With fewer slots, there would be no room for both a lock and its release.
            capacity: capacity.max(4),
            state: Mutex::default(),
            freed: Notify::new(),
        })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for a slot, and evicts a connection if no slot is free. Cancel safe.
    pub(super) async fn take(self: &Arc<Self>) -> Slot {
        loop {
            if let Some(slot) = self.take_or_evict() {
                return slot;
            }
            let _ = timeout(RETRY, self.freed.notified()).await;
        }
    }

    fn take_or_evict(self: &Arc<Self>) -> Option<Slot> {
        let mut state = self.state();
        if state.taken < self.capacity {
            let connection = Arc::new(Connection {
                accepted: Instant::now(),
                evicted: Notify::new(),
            });

            let number = state.next;
            state.next += 1;
            state.taken += 1;
            state.evictable.insert(number, Arc::clone(&connection));

            return Some(Slot {
                slots: Arc::clone(self),
                number,
                connection,
            });
        }

        // An evicted connection keeps its slot until its task has closed it. Evict only one at a time.
        let is_evicting = (state.taken - state.protected) as usize > state.evictable.len();
        if !is_evicting
            && let Some(oldest) = state.evictable.first_entry()
            && oldest.get().accepted.elapsed() >= MIN_AGE
        {
            oldest.remove().evicted.notify_one();
            self.warn(&mut state);
        }

        None
    }

    /// Logs that the listener is full, at most once per [`WARNING_INTERVAL`].
    fn warn(&self, state: &mut State) {
        if state.warned.is_some_and(|at| at.elapsed() < WARNING_INTERVAL) {
            return;
        }

        state.warned = Some(Instant::now());
        tracing::warn!(
            listener = self.listener,
            connections = state.taken,
            "connection limit reached"
        );
    }

    /// Waits until all connections are closed.
    pub(super) async fn all_free(&self) {
        while self.state().taken > 0 {
            self.freed.notified().await;
        }
    }
}

/// The slot of one connection. Dropping it frees the slot.
pub(super) struct Slot {
    slots: Arc<Slots>,
    number: u64,
    connection: Arc<Connection>,
}

impl Slot {
    /// Waits until the connection has to be closed.
    pub(super) async fn evicted(&self) {
        self.connection.evicted.notified().await;
    }

    /// Protects the connection from eviction until the result is dropped. Fails if too many connections are
    /// protected, or if this one has already been evicted.
    pub(super) fn protect(self: &Arc<Self>) -> Result<Protection, NoSlot> {
        self.protect_up_to(self.slots.capacity * 3 / 4)
    }

    /// Protects an additional connection for a held lock. Its limit is higher, because that lock's waiters
    /// may have taken all the other slots.
    pub(super) fn protect_second(self: &Arc<Self>) -> Result<Protection, NoSlot> {
        self.protect_up_to(self.slots.capacity * 7 / 8)
    }

    fn protect_up_to(self: &Arc<Self>, limit: u32) -> Result<Protection, NoSlot> {
        let slots = &self.slots;
        let mut state = slots.state();

        let is_allowed = state.protected < limit && state.evictable.contains_key(&self.number);
        if !is_allowed {
            slots.warn(&mut state);
            return Err(NoSlot {
                listener: slots.listener,
                limit,
            });
        }

        state.evictable.remove(&self.number);
        state.protected += 1;
        Ok(Protection(Arc::clone(self)))
    }

    /// Protects the connection during a release, even beyond the limit, because a reused connection may be
    /// the oldest one.
    pub(super) fn protect_release(self: &Arc<Self>) -> Option<Protection> {
        let mut state = self.slots.state();
        state.evictable.remove(&self.number)?;
        state.protected += 1;
        Some(Protection(Arc::clone(self)))
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut state = self.slots.state();
        state.evictable.remove(&self.number);
        state.taken -= 1;
        self.slots.freed.notify_one();
    }
}

/// Keeps a connection from being evicted.
pub(super) struct Protection(Arc<Slot>);

impl Drop for Protection {
    fn drop(&mut self) {
        let slot = &self.0;
        let mut state = slot.slots.state();
        state.protected -= 1;
        state.evictable.insert(slot.number, Arc::clone(&slot.connection));
    }
}

/// The error returned when a listener has no room for another lock or stream.
#[derive(Debug)]
pub(super) struct NoSlot {
    listener: &'static str,
    limit: u32,
}

impl fmt::Display for NoSlot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { listener, limit } = self;
        write!(
            f,
            "{listener} is at its limit of {limit} lock and stream connections; retry after one closes"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn oldest_connection_is_not_evicted_during_release() {
        let slots = Slots::new("a listener", 5);
        let [oldest, idle, others @ ..] = [(); 5].map(|()| Arc::new(slots.take_or_evict().expect("room")));
        let _locks = others
            .each_ref()
            .map(|slot| slot.protect().expect("room for locks"));
        let _release = oldest.protect_release().expect("no limit");
        tokio::time::sleep(MIN_AGE).await;
        assert!(slots.take_or_evict().is_none());
        assert!(timeout(MIN_AGE, idle.evicted()).await.is_ok());
        assert!(timeout(RETRY, oldest.evicted()).await.is_err());
    }
}
