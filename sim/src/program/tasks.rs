//! The tasks of one process, or those outside of all processes.

use super::TaskFuture;
use super::env::{Context, Env};
use super::hub::{DRIVER, TOKIO, Turn, Wakeup};
use super::runtime::Runtime;
use quorate_core::Instant;
use std::any::Any;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::task::{Poll, Wake as _, Waker};

pub(crate) struct Spawned {
    pub(crate) future: TaskFuture,
    pub(crate) wakeup: Arc<Wakeup>,
}

/// Payload of a panic.
pub(crate) type Panic = Box<dyn Any + Send>;

/// Results of a turn.
#[derive(Default)]
pub(crate) struct TurnOutcome {
    pub(crate) spawned: Vec<(Turn, Spawned)>,
    pub(crate) panic: Option<Panic>,
    /// Number of polls of tokio's tasks.
    pub(crate) tokio_polls: u32,
}

/// The tasks of one process, or those outside of all processes.
pub(crate) struct Tasks {
    pub(crate) env: Env,
    tasks: BTreeMap<u64, Spawned>,
    /// Waker of the driver.
    driver: Option<Arc<Wakeup>>,
    /// The tokio runtime, and the waker for its turns.
    tokio: Option<(Runtime, Arc<Wakeup>)>,
    /// Turns that came while the process was paused or busy.
    waiting: VecDeque<Turn>,
    /// The task that runs the program.
    main: Option<u64>,
    turns: Turns,
}

/// Number of turns that keep a process busy for a while. So time passes even if a task never waits.
pub(crate) const TURNS: u32 = 1_000;

/// Number of turns, without those of the driver.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Turns {
    at: Instant,
    /// Turns at the current time.
    pub(crate) now: u32,
    /// Turns since the last moment at which all tasks waited.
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

    /// Returns when a task next needs a turn although nothing wakes it, on the host's clock.
    pub(crate) fn next_timer(&self) -> Option<Instant> {
        self.env.next_timer().into_iter().chain(self.tokio_due()).min()
    }

    /// Returns when tokio needs its next turn, unless that turn is queued.
    fn tokio_due(&self) -> Option<Instant> {
        let (runtime, wakeup) = self.tokio.as_ref()?;
        (!wakeup.is_queued()).then(|| runtime.due())
    }

    /// Wakes all tasks that are due at `now` on the host's clock.
    pub(crate) fn fire(&self, now: Instant) {
        self.env.fire();
        if let Some((runtime, wakeup)) = &self.tokio
            && runtime.due() <= now
        {
            wakeup.wake_by_ref();
        }
    }

    /// Counts turns. Returns the new numbers.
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

    pub(crate) fn has_postponed(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Returns the postponed turns, whose time has come.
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

    /// Polls a task, and then the tasks of tokio that can continue. [`TOKIO`] polls only the tasks of tokio.
    pub(crate) fn poll(&mut self, number: u64) -> TurnOutcome {
        let mut task = self.tasks.get_mut(&number);
        if task.is_none() && number != TOKIO {
            return TurnOutcome::default();
        }
        let mut poll = Poll::Pending;
        let mut poll_task = || {
            if let Some(task) = &mut task {
                task.wakeup.begin_turn();
                let waker = Waker::from(Arc::clone(&task.wakeup));
                poll = task
                    .future
                    .as_mut()
                    .poll(&mut std::task::Context::from_waker(&waker));
            }
        };
        let (polls, spawned) = Context::enter(&self.env, || {
            let Some((runtime, wakeup)) = &mut self.tokio else {
                poll_task();
                return 0;
            };
            if number == TOKIO {
                wakeup.begin_turn();
            }
            let polls = runtime.run(self.env.now(), &mut poll_task);
            if runtime.is_busy() {
                wakeup.wake_by_ref();
            }
            polls
        });
        let mut outcome = TurnOutcome {
            spawned,
            panic: None,
            tokio_polls: *polls.as_ref().unwrap_or(&0),
        };
        match polls.map(|_| poll) {
            Ok(Poll::Pending) => {}
            Ok(Poll::Ready(())) => outcome.panic = self.remove(number),
            Err(panic) => {
                self.remove(number);
                outcome.panic = Some(panic);
            }
        }
        outcome
    }

    /// Drops a task. Tasks that it spawns while it is dropped never run.
    fn remove(&mut self, number: u64) -> Option<Panic> {
        let task = self.tasks.remove(&number);
        let _entered = self.tokio.as_ref().map(|(runtime, _)| runtime.enter());
        Context::enter(&self.env, || drop(task)).0.err()
    }

    /// Drops all tasks, the latest ones first. Returns the first panic.
    pub(crate) fn end(&mut self) -> Option<(u64, Panic)> {
        self.waiting.clear();
        let mut first = None;
        while let Some(number) = self.tasks.keys().next_back().copied() {
            let panic = self.remove(number);
            first = first.or(panic.map(|panic| (number, panic)));
        }
        if let Some((runtime, _)) = self.tokio.take() {
            // tokio catches the panics of its tasks, and the panic hook reports them.
            drop(Context::enter(&self.env, || runtime.end()));
        }
        first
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
