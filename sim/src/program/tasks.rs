//! The tasks of one process, or those outside all processes.

use super::TaskFuture;
use super::env::{Env, TaskContext};
use super::hub::{DRIVER, TOKIO, Turn, Wakeup};
use super::runtime::Runtime;
use quorate_core::Instant;
use std::any::Any;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::task::{Context, Poll, Wake as _, Waker};

/// A task's future and its waker.
pub(crate) struct Spawned {
    pub(crate) future: TaskFuture,
    pub(crate) wakeup: Arc<Wakeup>,
}

impl Spawned {
    fn poll(&mut self) -> Poll<()> {
        self.wakeup.begin_turn();
        let waker = Waker::from(Arc::clone(&self.wakeup));
        self.future.as_mut().poll(&mut Context::from_waker(&waker))
    }
}

/// A task that was just spawned, and has yet to be added to its owner's [`Tasks`].
pub(crate) struct NewTask {
    pub(crate) turn: Turn,
    pub(crate) task: Spawned,
}

/// A process's tokio runtime, and the waker for its turns.
pub(super) struct Tokio {
    pub(super) runtime: Runtime,
    pub(super) wakeup: Arc<Wakeup>,
}

/// Payload of a panic.
pub(crate) type Panic = Box<dyn Any + Send>;

/// The outcome of a turn.
#[derive(Default)]
pub(crate) struct TurnOutcome {
    pub(crate) spawned: Vec<NewTask>,
    pub(crate) panic: Option<Panic>,
    /// How many times tokio tasks were polled.
    pub(crate) tokio_polls: u32,
}

/// The tasks of one process, or those outside all processes.
pub(crate) struct Tasks {
    pub(crate) env: Env,
    tasks: BTreeMap<u64, Spawned>,
    /// The driver's waker.
    driver: Option<Arc<Wakeup>>,
    tokio: Option<Tokio>,
    /// Turns that were postponed because the process was paused or busy.
    waiting: VecDeque<Turn>,
    /// The task that runs the program.
    main: Option<u64>,
    turns: Turns,
}

/// The number of turns at one instant after which a process is busy for a while. This lets time pass even if
/// a task never waits.
pub(crate) const TURNS: u32 = 1_000;

/// Turn counts, excluding the driver's turns.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Turns {
    at: Instant,
    /// Turns at the instant `at`.
    pub(crate) now: u32,
    /// Turns since all tasks were last idle.
    pub(crate) turns_without_wait: u32,
    /// Whether turns were postponed.
    postponed: bool,
}

impl Tasks {
    pub(crate) fn new(env: Env, driver: Option<Arc<Wakeup>>) -> Self {
        Self {
            env,
            tasks: BTreeMap::new(),
            driver,
            tokio: None,
            waiting: VecDeque::new(),
            main: None,
            turns: Turns::default(),
        }
    }

    /// Gives the process a tokio runtime.
    pub(crate) fn add_tokio(&mut self) {
        self.tokio = Some(self.env.new_runtime());
    }

    /// Returns when the next timer of any task is due, on the host's clock.
    #[inline]
    pub(crate) fn next_timer(&self) -> Option<Instant> {
        self.env.next_timer().into_iter().chain(self.tokio_due()).min()
    }

    /// Returns when tokio needs its next turn, unless that turn is queued.
    fn tokio_due(&self) -> Option<Instant> {
        let tokio = self.tokio.as_ref()?;
        if tokio.wakeup.is_queued() {
            return None;
        }
        tokio.runtime.due()
    }

    /// Wakes all tasks that are due at `now` on the host's clock.
    pub(crate) fn fire(&self, now: Instant) {
        self.env.fire();
        if let Some(Tokio { runtime, wakeup }) = &self.tokio
            && runtime.due().is_some_and(|due| due <= now)
        {
            wakeup.wake_by_ref();
        }
    }

    /// Adds `count` turns, and returns the updated counts.
    pub(crate) fn count_turns(&mut self, now: Instant, count: u32) -> Turns {
        let turns = &mut self.turns;
        if turns.at != now {
            // Turns that were postponed because the host is slow do not mean that a task never waits.
            let continues = turns.postponed && turns.now >= TURNS;
            let turns_without_wait = if continues { turns.turns_without_wait } else { 0 };
            *turns = Turns {
                at: now,
                turns_without_wait,
                ..Turns::default()
            };
        }

        turns.now += count;
        turns.turns_without_wait += count;
        *turns
    }

    pub(crate) fn postpone(&mut self, turn: Turn) {
        self.turns.postponed |= turn.task != DRIVER;
        self.waiting.push_back(turn);
    }

    #[inline]
    pub(crate) fn has_postponed(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Removes and returns the postponed turns.
    pub(crate) fn take_postponed(&mut self) -> impl Iterator<Item = Turn> {
        self.waiting.drain(..)
    }

    pub(crate) fn driver(&self) -> Option<Arc<Wakeup>> {
        self.driver.clone()
    }

    pub(crate) fn wake_driver(&self) {
        if let Some(driver) = &self.driver {
            driver.wake_by_ref();
        }
    }

    pub(crate) fn add(&mut self, number: u64, task: Spawned) {
        self.tasks.insert(number, task);
    }

    /// Sets the task that runs the program.
    pub(crate) const fn set_main(&mut self, number: u64) {
        self.main = Some(number);
    }

    pub(crate) fn is_main(&self, number: u64) -> bool {
        self.main == Some(number)
    }

    /// Returns whether the program has returned, or never existed.
    pub(crate) fn has_ended(&self) -> bool {
        self.main.is_none_or(|main| !self.tasks.contains_key(&main))
    }

    /// Polls a task, and then any tokio tasks that are ready. [`TOKIO`] polls only the tokio tasks.
    pub(crate) fn poll(&mut self, number: u64) -> TurnOutcome {
        let mut task = self.tasks.get_mut(&number);
        if task.is_none() && number != TOKIO {
            return TurnOutcome::default();
        }

        let mut poll = Poll::Pending;
        let mut poll_task = || {
            if let Some(task) = &mut task {
                poll = task.poll();
            }
        };
        let entered = TaskContext::enter(&self.env, || {
            let Some(Tokio { runtime, wakeup }) = &mut self.tokio else {
                poll_task();
                return 0;
            };

            if number == TOKIO {
                wakeup.begin_turn();
            }

            // Poll the task inside the runtime, so that it can use tokio's timers and `spawn`.
            let polls = runtime.run(self.env.now(), &mut poll_task);
            if runtime.is_busy() {
                wakeup.wake_by_ref();
            }
            polls
        });

        let mut outcome = TurnOutcome {
            spawned: entered.spawned,
            panic: None,
            tokio_polls: 0,
        };
        match entered.result {
            Ok(polls) => {
                outcome.tokio_polls = polls;
                if poll.is_ready() {
                    // Dropping the finished task can still panic.
                    outcome.panic = self.remove(number);
                }
            }
            Err(panic) => {
                self.remove(number);
                outcome.panic = Some(panic);
            }
        }
        outcome
    }

    /// Drops a task, and returns the panic if that caused one. Tasks that it spawns while being dropped never
    /// run.
    fn remove(&mut self, number: u64) -> Option<Panic> {
        let task = self.tasks.remove(&number);
        let _entered = self.tokio.as_ref().map(|tokio| tokio.runtime.enter());
        TaskContext::enter(&self.env, || drop(task)).result.err()
    }

    /// Drops all tasks, newest first. Returns the first panic, with the number of its task.
    pub(crate) fn end(&mut self) -> Option<(u64, Panic)> {
        self.waiting.clear();

        let mut first_panic = None;
        while let Some(number) = self.tasks.keys().next_back().copied() {
            let panic = self.remove(number);
            if first_panic.is_none() {
                first_panic = panic.map(|panic| (number, panic));
            }
        }

        if let Some(Tokio { runtime, .. }) = self.tokio.take() {
            // Ignore the result: tokio catches the panics of its tasks, and the panic hook reports them.
            TaskContext::enter(&self.env, || runtime.end());
        }

        first_panic
    }
}

impl Drop for Tasks {
    fn drop(&mut self) {
        self.end();
    }
}

impl std::fmt::Debug for Tasks {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Tasks")
            .field("count", &self.tasks.len())
            .finish_non_exhaustive()
    }
}
