//! The tokio runtime of a process.
//!
//! The runtime has a paused clock and runs only inside `Runtime::run`, which first sets that clock to the host's. As
//! a result, tokio's tasks and timers follow the host's pauses and drift.
//!
//! The two implementations give different runs for one seed, for three reasons:
//!
//! - When another process wakes a tokio task, a runtime that ticks notices that only at its next tick.
//! - It can move tokio's clock only by yielding, which polls one waiting task before `act`.
//! - Each of its ticks draws a number for the order of simultaneous events.
//!
//! Both have these methods. All times are on the host's clock.
//!
//! - `new` takes two callbacks. `on_thread` runs before a thread for blocking work starts. `on_poke` may run when
//!   something outside the runtime has changed `due`.
//! - `run` fires the timers that are due, and calls `act` inside the runtime. It then polls tasks until all are idle, or
//!   about [`TURNS`](super::tasks::TURNS) times, and returns the number of polls.
//! - `due` returns when the runtime has to run next, and `is_busy` whether the last run has left tasks in the queue.
//! - `enter` makes the runtime the current one, for `Drop` code. `end` drops all tasks, and waits for no thread.

#[cfg(quorate_skip_time)]
mod skipping;
#[cfg(not(quorate_skip_time))]
mod ticking;

#[cfg(quorate_skip_time)]
pub(crate) use skipping::Runtime;
#[cfg(not(quorate_skip_time))]
pub(crate) use ticking::Runtime;
use tokio::runtime::Builder;

#[cfg(all(quorate_skip_time, not(tokio_unstable)))]
compile_error!("`--cfg quorate_skip_time` needs `--cfg tokio_unstable`");

fn builder(seed: u64) -> Builder {
    let mut builder = Builder::new_current_thread();
    builder.enable_time().start_paused(true);

    // Tasks that were woken from outside come first.
    builder.global_queue_interval(1);
    set_seed(&mut builder, seed);
    builder
}

/// Seeds the random choices of `select!` and `watch`.
#[cfg(tokio_unstable)]
fn set_seed(builder: &mut Builder, seed: u64) {
    builder.rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_le_bytes()));
}

/// tokio's stable API cannot set a seed.
#[cfg(not(tokio_unstable))]
const fn set_seed(_: &mut Builder, _: u64) {}
