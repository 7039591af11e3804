//! Connects a run's tasks to the simulator, through the run queue, reports and requests.

use super::env::Request;
use super::shared::SharedValues;
use crate::random::Random;
use crate::world::NodeIndex;
use quorate_core::Instant;
use std::collections::{BTreeMap, VecDeque};
use std::mem;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::Wake;
use std::thread::{self, ThreadId};
use tokio::sync::Semaphore;

/// The task number of a process's driver.
pub(crate) const DRIVER: u64 = 0;
/// The task number that stands for all tasks in a process's tokio runtime.
pub(crate) const TOKIO: u64 = u64::MAX;
/// The task number of a turn that polls nothing. It reports that something outside a tokio runtime has made it due.
pub(crate) const POKE: u64 = u64::MAX - 1;

/// A task to be polled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Turn {
    /// `None` for a task outside all processes.
    pub(crate) owner: Option<NodeIndex>,
    pub(crate) task: u64,
}

/// The tasks that are ready to be polled.
#[derive(Debug)]
struct RunQueue {
    /// New tasks. They go first, and start in the order in which they were spawned.
    spawned: VecDeque<Turn>,
    /// Tasks that were woken. No runtime promises an order for them, and a driver usually has a thread of its
    /// own, so the seed chooses.
    woken: Vec<Turn>,
    order: Random,
}

impl RunQueue {
    fn pop(&mut self) -> Option<Turn> {
        if let Some(turn) = self.spawned.pop_front() {
            return Some(turn);
        }
        if self.woken.len() <= 1 {
            return self.woken.pop();
        }

        let index = self.order.below(self.woken.len() as u64);
        Some(self.woken.swap_remove(index as usize))
    }
}

/// A user's event for the page.
#[derive(Debug)]
pub(crate) struct Note {
    pub(crate) node: Option<NodeIndex>,
    pub(crate) text: String,
}

/// What tasks have reported since the simulator last checked.
#[derive(Debug, Default)]
pub(crate) struct TaskReports {
    pub(crate) failure: Option<String>,
    pub(crate) covered: BTreeMap<&'static str, u64>,
    /// The calls to `Env::note`.
    pub(crate) notes: Vec<Note>,
    /// Whether tokio has started a thread for blocking work.
    pub(crate) started_thread: bool,
}

/// The state that the simulator shares with all tasks of a run.
#[derive(Debug)]
pub(crate) struct Hub {
    /// The thread that runs the simulation.
    simulation_thread: ThreadId,
    /// Whether a task was woken from another thread.
    woken_by_other_thread: AtomicBool,
    /// A semaphore without permits, which the end of the chaos closes.
    pub(crate) chaos: Semaphore,
    turns: Mutex<RunQueue>,
    reports: Mutex<TaskReports>,
    requests: Mutex<VecDeque<Request>>,
    /// The first call to `Env::may_pause_before` at or after this true time pauses its process.
    next_pause: Mutex<Option<Instant>>,
    /// A weak reference, to avoid a cycle: a value may contain an environment, which owns the hub. The
    /// simulation owns the values.
    pub(super) shared: Weak<SharedValues>,
}

/// Locks a mutex, ignoring poisoning. No code panics while it holds one of these locks.
pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Hub {
    pub(crate) fn new(seed: u64, shared: &Arc<SharedValues>) -> Self {
        let turns = RunQueue {
            spawned: VecDeque::new(),
            woken: Vec::new(),
            order: Random::new(seed, "order of tasks", 0),
        };

        Self {
            shared: Arc::downgrade(shared),
            simulation_thread: thread::current().id(),
            woken_by_other_thread: AtomicBool::new(false),
            chaos: Semaphore::new(0),
            turns: Mutex::new(turns),
            reports: Mutex::default(),
            requests: Mutex::default(),
            next_pause: Mutex::default(),
        }
    }

    pub(crate) fn set_next_pause(&self, at: Option<Instant>) {
        *lock(&self.next_pause) = at;
    }

    /// Returns whether a write has to pause its process now, and disarms the pause if so.
    pub(super) fn take_pause(&self, now: Instant) -> bool {
        lock(&self.next_pause).take_if(|at| *at <= now).is_some()
    }

    /// Queues the turn of a task that was woken.
    pub(crate) fn push(&self, turn: Turn) {
        lock(&self.turns).woken.push(turn);
    }

    /// Returns the next turn.
    #[inline]
    pub(crate) fn pop(&self) -> Option<Turn> {
        lock(&self.turns).pop()
    }

    /// Returns whether a task was woken from another thread since the last call.
    pub(crate) fn was_woken_by_other_thread(&self) -> bool {
        self.woken_by_other_thread.load(Ordering::Relaxed)
            && self.woken_by_other_thread.swap(false, Ordering::Relaxed)
    }

    pub(crate) fn report(&self, update: impl FnOnce(&mut TaskReports)) {
        update(&mut lock(&self.reports));
    }

    pub(crate) fn take_reports(&self) -> TaskReports {
        mem::take(&mut *lock(&self.reports))
    }

    pub(crate) fn send_request(&self, request: Request) {
        lock(&self.requests).push_back(request);
    }

    pub(crate) fn take_request(&self) -> Option<Request> {
        lock(&self.requests).pop_front()
    }
}

/// A task's waker.
#[derive(Debug)]
pub(crate) struct Wakeup {
    turn: Turn,
    /// Whether the next turn is already queued.
    queued: AtomicBool,
    hub: Arc<Hub>,
}

impl Wakeup {
    /// Creates the waker of a new task, and queues the first turn.
    pub(crate) fn queued(turn: Turn, hub: &Arc<Hub>) -> Arc<Self> {
        lock(&hub.turns).spawned.push_back(turn);
        Arc::new(Self {
            turn,
            queued: AtomicBool::new(true),
            hub: Arc::clone(hub),
        })
    }

    #[inline]
    pub(crate) fn is_queued(&self) -> bool {
        self.queued.load(Ordering::Acquire)
    }

    /// Marks the start of a turn. From now on, the task can be woken for the next one.
    #[inline]
    pub(crate) fn begin_turn(&self) {
        self.queued.store(false, Ordering::Release);
    }
}

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if thread::current().id() != self.hub.simulation_thread {
            self.hub.woken_by_other_thread.store(true, Ordering::Relaxed);
        }
        if !self.queued.swap(true, Ordering::AcqRel) {
            self.hub.push(self.turn);
        }
    }
}
