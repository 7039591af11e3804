//! Runs a scenario many times, each time with another interleaving of its threads.

use super::runtime;
use fastrand::Rng;
use shuttle::scheduler::{Schedule, Scheduler, Task, TaskId};
use shuttle::{Config, FailurePersistence, Runner};
use std::cell::Cell;
use std::fmt::Display;
use std::ops::RangeInclusive;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::{self, Thread};
use std::time::Duration;
use std::{env, panic, process};

/// The limit in real time for one run, which normally takes milliseconds.
const HANGS_AFTER: Duration = Duration::from_secs(60);
const HANG: &str = "the run hangs, probably on a mutex that shuttle cannot see. `event-listener` calls wakers \
    under such a mutex, so a waker that it can reach must not use `crate::sync`";

thread_local! {
    /// The seed of the run in progress, for the panic hook.
    static SEED: Cell<u64> = const { Cell::new(0) };
}

/// Runs a scenario with the seeds from 1 to `runs`, or with those in `SHUTTLE_SEEDS`.
pub(super) fn explore<F: Future<Output = ()> + Send + 'static>(runs: u64, scenario: fn() -> F) {
    exit_on_panic();

    let mut config = Config::new();
    config.failure_persistence = FailurePersistence::None;
    // Shuttle would warn that it treats every atomic ordering as `SeqCst`.
    config.silence_warnings = true;

    let scheduler = PriorityScheduler::new(seeds_from_env().unwrap_or(1..=runs), exit_on_hang());
    let finished = Runner::new(scheduler, config).run(move || runtime::run(scenario()));
    assert!(finished > 0, "the range of seeds is empty");
}

fn seeds_from_env() -> Option<RangeInclusive<u64>> {
    let text = env::var("SHUTTLE_SEEDS").ok()?;
    let (first, last) = text.split_once('-').unwrap_or((&text, &text));
    match (first.parse(), last.parse()) {
        (Ok(first), Ok(last)) => Some(first..=last),
        _ => panic!("SHUTTLE_SEEDS is {text:?}: use a seed such as 7, or a range such as 1-5000"),
    }
}

/// Ends the process at the first panic. The driver catches the panics of handlers, which would hide a failed
/// check.
fn exit_on_panic() {
    panic::set_hook(Box::new(|panic| fail(&thread::current(), SEED.get(), panic)));
}

/// Ends the process if a run blocks the test's thread. Each run sends its seed to the returned channel when
/// it starts.
fn exit_on_hang() -> Sender<u64> {
    let test = thread::current();
    let (started, seeds) = mpsc::channel();

    thread::spawn(move || {
        let mut seed = 0;
        loop {
            match seeds.recv_timeout(HANGS_AFTER) {
                Ok(next) => seed = next,
                Err(RecvTimeoutError::Disconnected) => return,
                Err(RecvTimeoutError::Timeout) => fail(&test, seed, HANG),
            }
        }
    });
    started
}

fn fail(test: &Thread, seed: u64, reason: impl Display) -> ! {
    let scenario = test
        .name()
        .unwrap_or_default()
        .trim_start_matches("sync::tests::");
    eprintln!("{reason}\nreplay with: SHUTTLE_SEEDS={seed} .ci/interleavings {scenario}");
    process::exit(1);
}

/// Always runs the thread with the highest priority, and now and then demotes the running thread to the
/// lowest.
///
/// A demoted thread stands still while the others get far, which is what most races need. Shuttle's
/// `PctScheduler` has the same idea, but its runs depend on the runs before them, and it has no idle thread
/// to advance the clock.
struct PriorityScheduler {
    seeds: RangeInclusive<u64>,
    started: Sender<u64>,
    rng: Rng,
    /// All threads but the idle thread, highest priority first.
    threads: Vec<TaskId>,
    /// The mean number of steps between two demotions.
    time_slice: u32,
}

impl PriorityScheduler {
    fn new(seeds: RangeInclusive<u64>, started: Sender<u64>) -> Self {
        Self {
            seeds,
            started,
            rng: Rng::with_seed(0),
            threads: Vec::new(),
            time_slice: 1,
        }
    }
}

impl Scheduler for PriorityScheduler {
    fn new_execution(&mut self) -> Option<Schedule> {
        let seed = self.seeds.next()?;
        SEED.set(seed);
        self.started.send(seed).unwrap();

        self.rng = Rng::with_seed(seed);
        self.threads.clear();
        self.time_slice = 1 << self.rng.u32(2..=8);
        Some(Schedule::new(seed))
    }

    fn next_task(&mut self, runnable: &[&Task], current: Option<TaskId>, _: bool) -> Option<TaskId> {
        let idle = TaskId::from(0);

        // A new thread starts with a random priority.
        for task in runnable {
            if task.id() != idle && !self.threads.contains(&task.id()) {
                let rank = self.rng.usize(0..=self.threads.len());
                self.threads.insert(rank, task.id());
            }
        }

        let is_demoted = self.rng.u32(..self.time_slice) == 0;
        if is_demoted && let Some(rank) = self.threads.iter().position(|&id| Some(id) == current) {
            self.threads[rank..].rotate_left(1);
        }

        let is_runnable = |id: &TaskId| runnable.iter().any(|task| task.id() == *id);
        Some(self.threads.iter().copied().find(is_runnable).unwrap_or(idle))
    }

    fn next_u64(&mut self) -> u64 {
        self.rng.u64(..)
    }
}
