//! Runs many seeds in parallel and returns the results in seed order.

#[cfg(test)]
mod tests;

use super::args::Seeds;
use anyhow::Context as _;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::sync_channel;
use std::thread;

/// Maximum number of results that each worker queues while earlier seeds are still running.
const QUEUE: usize = 64;

static INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// Installs a Ctrl-C handler. The first Ctrl-C lets running simulations finish but starts no new ones. The
/// second exits immediately.
pub(crate) fn stop_on_interrupt() -> anyhow::Result<()> {
    ctrlc::set_handler(|| {
        if INTERRUPTED.swap(true, Ordering::Relaxed) {
            // Shells report 130 for a process that was killed by SIGINT.
            std::process::exit(130);
        }
    })
    .context("failed to install the Ctrl-C handler")
}

pub(crate) fn interrupted() -> bool {
    INTERRUPTED.load(Ordering::Relaxed)
}

/// Calls `work` for each seed on `jobs` threads, and passes the results to `each` in seed order until it
/// breaks. Ctrl-C stops early, but never leaves gaps in the sequence of seeds.
pub(crate) fn in_order<T: Send>(
    seeds: Seeds,
    jobs: usize,
    work: impl Fn(u64) -> T + Sync,
    mut each: impl FnMut(u64, T) -> anyhow::Result<ControlFlow<()>>,
) -> anyhow::Result<()> {
    thread::scope(|scope| {
        // Each worker runs every `jobs`-th seed, so we always know which queue holds the next result and need
        // no reorder buffer.
        let mut queues = Vec::new();
        for worker in 0..jobs {
            let (results, queue) = sync_channel(QUEUE);
            queues.push(queue);

            let work = &work;
            scope.spawn(move || {
                for seed in seeds.iter().skip(worker).step_by(jobs) {
                    if interrupted() || results.send(work(seed)).is_err() {
                        return;
                    }
                }
            });
        }

        for (seed, queue) in seeds.iter().zip(queues.iter().cycle()) {
            let Ok(result) = queue.recv() else {
                return Ok(());
            };
            if each(seed, result)?.is_break() {
                return Ok(());
            }
        }
        Ok(())
    })
}
