//! State that the driver shares with all handles.

pub(crate) mod command;
pub(crate) mod concurrent;
pub(crate) mod coop;
pub(crate) mod event_queue;
pub(crate) mod slot;
pub(crate) mod unread;
pub(crate) mod watchdog;
pub(crate) mod work;

use crate::error::DriverError;
use crate::io::SteadyClock;
use crate::log::Limiter;
use crate::sync::{AtomicBool, AtomicU64, Event, Mutex, Ordering, PoisonError, RwLock, RwLockReadGuard};
use coop::YieldFn;
use event_queue::{Audience, History, Subscriber};
use quorate_core::{ClusterEvent, Instant, Member, NodeId, NotReady, Stats, WallTime};
use slot::{OpKey, Reader, lock};
use std::any::Any;
use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::sync::Arc;
use std::task::Waker;
use watchdog::Watchdog;
use work::Works;

/// State that handles can read without a command to the driver.
#[derive(Debug, Default)]
pub(crate) struct View {
    pub(crate) members: BTreeMap<NodeId, Member>,
    pub(crate) has_quorum: bool,
    pub(crate) ready: bool,
    /// Whether the node takes part in consensus, or does not have to.
    pub(crate) settled: bool,
    /// The configuration error because of which this node will never find a member.
    pub(crate) misconfigured: Option<NotReady>,
    /// The result of the driver, after it has stopped.
    pub(crate) stopped: Option<Result<(), DriverError>>,
}

/// State that a higher layer keeps once for each node, such as the counters of all shards.
pub(crate) trait Extension: Any + fmt::Debug + Send + Sync {
    /// Adds the counters of the layer to the statistics of the node.
    fn add_to(&self, stats: &mut Stats);

    /// Returns the number of operations in progress.
    #[cfg(feature = "simulation")]
    fn pending(&self) -> usize {
        0
    }
}

#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) doorbell: Doorbell,
    pub(crate) works: Works,
    pub(crate) watchdog: Watchdog,
    /// The runtime's [`Io::yield_now`](crate::runtime::Io::yield_now).
    pub(crate) yield_now: YieldFn,
    pub(crate) warnings: Limiter,
    /// At most one value of each type.
    extensions: Mutex<Vec<Arc<dyn Extension>>>,
    pub(crate) history: History,
    view: RwLock<View>,
    /// Notified after each change of the view.
    changed: Event,
    /// Notified when a shutdown starts, and when the driver stops.
    began_leaving: Event,
    /// Notified when a list or revocation ends, because the node then accepts another one.
    pub(crate) query_ended: Event,
    /// Whether the members were read since they were last copied from the node.
    view_read: AtomicBool,
    /// The driver's clock.
    clock: Arc<dyn SteadyClock>,
    /// The wall clock minus the driver's clock at the last pass, in microseconds. The arithmetic wraps.
    wall_offset: AtomicU64,
    /// Operations of dropped futures and guards, which the driver has to cancel. Each started as a command, so the
    /// limits for commands also bound this list.
    abandoned: Mutex<VecDeque<OpKey>>,
    audience: Mutex<Audience>,
}

impl Shared {
    pub(crate) fn new(view: View, clock: Arc<dyn SteadyClock>, yield_now: YieldFn) -> Self {
        Self {
            doorbell: Doorbell::default(),
            works: Works::default(),
            watchdog: Watchdog::new(),
            yield_now,
            warnings: Limiter::default(),
            extensions: Mutex::default(),
            history: History::default(),
            view: RwLock::new(view),
            changed: Event::new(),
            began_leaving: Event::new(),
            query_ended: Event::new(),
            view_read: AtomicBool::new(false),
            clock,
            wall_offset: AtomicU64::new(0),
            abandoned: Mutex::default(),
            audience: Mutex::default(),
        }
    }

    /// Returns the state of a higher layer, which the first call creates.
    pub(crate) fn extension<T: Extension + Default>(&self) -> Arc<T> {
        let mut all = lock(&self.extensions);
        let downcast = |any: Arc<dyn Any + Send + Sync>| any.downcast().ok();
        all.iter()
            .find_map(|known| downcast(Arc::<dyn Extension>::clone(known)))
            .unwrap_or_else(|| {
                let new = Arc::new(T::default());
                all.push(Arc::<T>::clone(&new));
                new
            })
    }

    pub(crate) fn extensions(&self) -> Vec<Arc<dyn Extension>> {
        lock(&self.extensions).clone()
    }

    /// Returns the view for reading. Callers must release it quickly, because the driver waits for it.
    pub(crate) fn view(&self) -> RwLockReadGuard<'_, View> {
        self.view.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the view for reading the members. The driver then copies the members again soon, because their states
    /// change without an event.
    pub(crate) fn members(&self) -> RwLockReadGuard<'_, View> {
        self.view_read.store(true, Ordering::Relaxed);
        self.view()
    }

    /// Returns whether the members were read since the last call.
    pub(crate) fn take_view_read(&self) -> bool {
        self.view_read.load(Ordering::Relaxed) && self.view_read.swap(false, Ordering::Relaxed)
    }

    pub(crate) fn update(&self, change: impl FnOnce(&mut View)) {
        change(&mut self.view.write().unwrap_or_else(PoisonError::into_inner));
        self.changed.notify(usize::MAX);
    }

    /// Waits until `check` returns a value for the view.
    pub(crate) async fn wait<T>(&self, check: impl Fn(&View) -> Option<T>) -> T {
        loop {
            if let Some(found) = check(&self.view()) {
                return found;
            }
            let listener = self.changed.listen();
            // The view may have changed before the listener existed.
            if let Some(found) = check(&self.view()) {
                return found;
            }
            listener.await;
        }
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.view().stopped.is_some()
    }

    /// Requests that the node leaves the cluster and the driver stops.
    pub(crate) fn leave(&self) {
        self.leave_by(Instant::ZERO);
    }

    /// Requests that the node leaves when its work has finished, and at the latest at this instant.
    pub(crate) fn leave_by(&self, limit: Instant) {
        self.works.finish_by(limit);
        self.began_leaving.notify(usize::MAX);
        self.doorbell.ring();
    }

    /// Waits until a shutdown has started, or the driver has stopped. Cancel safe.
    pub(crate) async fn leaving(&self) {
        let listener = self.began_leaving.listen();
        if !self.works.is_finishing() {
            listener.await;
        }
    }

    pub(crate) fn abandon<T>(&self, reader: &mut Reader<T>) {
        if let Some(key) = reader.abandon() {
            self.cancel(key);
        }
    }

    /// Queues an operation for cancellation by the driver. It needs no room in a bounded queue and no runtime.
    pub(crate) fn cancel(&self, key: OpKey) {
        lock(&self.abandoned).push_back(key);
        self.doorbell.ring();
    }

    pub(crate) fn now(&self) -> Instant {
        self.clock.now()
    }

    pub(crate) fn set_wall(&self, now: Instant, wall: WallTime) {
        let offset = wall.as_unix_micros().wrapping_sub(now.as_nanos() / 1000);
        self.wall_offset.store(offset, Ordering::Relaxed);
    }

    pub(crate) fn wall(&self) -> WallTime {
        let offset = self.wall_offset.load(Ordering::Relaxed);
        WallTime::from_unix_micros(offset.wrapping_add(self.now().as_nanos() / 1000))
    }

    /// Removes the oldest abandoned operations, at most `limit`.
    pub(crate) fn take_abandoned(&self, limit: usize) -> Vec<OpKey> {
        let mut abandoned = lock(&self.abandoned);
        let count = limit.min(abandoned.len());
        abandoned.drain(..count).collect()
    }

    pub(crate) fn subscribe(&self, subscriber: &Arc<Subscriber>) {
        lock(&self.audience).add(subscriber);
        if self.is_stopped() {
            subscriber.skip_initial_joins();
            subscriber.close();
        }
    }

    /// Adds an event to the history, and sends it to all subscribers.
    pub(crate) fn publish(&self, event: &ClusterEvent) {
        self.history.push(self.now(), event.clone());

        // Release the lock before waking any task, because that task may subscribe at once.
        let subscribers = lock(&self.audience).record(event);
        for subscriber in subscribers {
            subscriber.push(event.clone());
        }
    }

    /// Records that the driver has stopped, and wakes all waiting tasks.
    pub(crate) fn stop(&self, result: Result<(), DriverError>) {
        self.update(|view| {
            view.stopped.get_or_insert(result);
            view.has_quorum = false;
        });
        self.leave_by(Instant::ZERO);
        self.query_ended.notify(usize::MAX);

        let subscribers = lock(&self.audience).subscribers();
        for subscriber in subscribers {
            subscriber.close();
        }
    }
}

/// Wakes the driver after there is something new for it.
#[derive(Debug, Default)]
pub(crate) struct Doorbell {
    rung: AtomicBool,
    waker: Mutex<Option<Waker>>,
}

impl Doorbell {
    /// Wakes the driver, unless it is already awake or being woken.
    pub(crate) fn ring(&self) {
        if !self.rung.swap(true, Ordering::AcqRel) {
            let waker = lock(&self.waker).clone();
            if let Some(waker) = waker {
                waker.wake();
            }
        }
    }

    /// Resets the doorbell. The driver calls this before it checks its queues, so that every later addition wakes it
    /// again.
    pub(crate) fn reset(&self, waker: &Waker) {
        let mut current = lock(&self.waker);
        match &mut *current {
            Some(old) => old.clone_from(waker),
            none => *none = Some(waker.clone()),
        }
        drop(current);
        // A swap, not a store: the driver then sees everything that was queued before the ring that it resets.
        self.rung.swap(false, Ordering::AcqRel);
    }
}
