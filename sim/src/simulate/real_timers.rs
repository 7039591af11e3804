//! Notices timers that run in real time.
//!
//! A task that waits for such a timer looks like any other waiting task, and the run is usually over before the timer
//! fires. But timer libraries start a named thread on first use. Another test in the same process may have started
//! that thread, so only a timer that wakes a simulated task fails the test. Otherwise it gets a warning.

use crate::app::Idle;
use crate::sim::Sim;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{fs, thread};

/// The timer threads of smol and async-std, and of the `futures-timer` crate.
const TIMER_THREADS: [&str; 2] = ["async-io", "futures-timer"];
/// How long a test waits for a real timer to fire.
const PATIENCE: Duration = Duration::from_secs(10);
const CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// Gives the real timers of one test a chance to give themselves away.
pub(super) struct RealTimers {
    /// Whether the test has seen a timer thread. One that is older than the test says nothing about it.
    has_seen_thread: AtomicBool,
}

impl RealTimers {
    pub(super) fn before_test() -> Self {
        Self {
            has_seen_thread: AtomicBool::new(timer_thread().is_some()),
        }
    }

    /// Keeps a finished run alive for a while if a timer thread has just appeared. A timer that wakes one of its tasks
    /// is a violation.
    pub(super) fn await_first(&self, sim: &mut Sim<Idle>) {
        if timer_thread().is_none() || self.has_seen_thread.swap(true, Ordering::Relaxed) {
            return;
        }

        let began = Instant::now();
        let timers = sim.task_timers();
        while sim.violations().is_empty() && began.elapsed() < PATIENCE {
            thread::sleep(CHECK_INTERVAL);
            sim.check_threads();

            // The waker of a tokio task is not ours, but it makes its runtime due.
            if sim.violations().is_empty() && sim.task_timers() != timers {
                sim.report_other_thread();
            }
        }
    }
}

/// Returns the name of a timer thread in this process. Only Linux lists threads in this way.
fn timer_thread() -> Option<String> {
    let threads = fs::read_dir("/proc/self/task").ok()?;
    threads
        .flatten()
        .filter_map(|thread| fs::read_to_string(thread.path().join("comm")).ok())
        .find(|name| TIMER_THREADS.contains(&name.trim()))
}

/// Returns a warning if this process has used a real timer.
pub(super) fn warning() -> Option<String> {
    let name = timer_thread()?;
    Some(format!(
        "this process uses real timers or sockets (thread `{}`). If the simulated service waits for one, \
         such as `smol::Timer`, or uses `smol::spawn`, that code goes untested. Use `Cluster::sleep` and a \
         `smol::LocalExecutor` instead",
        name.trim()
    ))
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use super::*;

    #[test]
    fn timer_thread_causes_warning() {
        assert_eq!(warning(), None);

        let thread = thread::Builder::new().name("async-io".into());
        let warning = thread.spawn(warning).unwrap().join().unwrap();
        assert!(warning.unwrap().contains("thread `async-io`"));
    }
}
