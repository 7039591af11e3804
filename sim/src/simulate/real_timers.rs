//! Notices timers that run in real time.
//!
//! A task that waits for such a timer looks like any other waiting task, and the run is usually over before the timer
//! fires. But timer libraries start a named thread on first use. Another test in the same process may have started
//! that thread, so it only justifies a warning.

use std::fs;

/// The timer threads of smol and async-std, and of the `futures-timer` crate.
const TIMER_THREADS: [&str; 2] = ["async-io", "futures-timer"];

/// Returns a warning if this process has used a real timer. Only Linux lists threads in this way.
pub(super) fn warning() -> Option<String> {
    let threads = fs::read_dir("/proc/self/task").ok()?;
    let name = threads
        .flatten()
        .filter_map(|thread| fs::read_to_string(thread.path().join("comm")).ok())
        .find(|name| TIMER_THREADS.contains(&name.trim()))?;

    Some(format!(
        "this process uses real timers or sockets (thread `{}`). If the simulated service waits for one, \
         such as `smol::Timer`, the code after that wait goes untested. Use `Cluster::sleep` instead",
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

        let thread = std::thread::Builder::new().name("async-io".into());
        let warning = thread.spawn(warning).unwrap().join().unwrap();
        assert!(warning.unwrap().contains("thread `async-io`"));
    }
}
