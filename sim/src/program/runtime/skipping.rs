//! A runtime that runs only when it has work, or a timer is due.
//!
//! tokio's unstable `EventLoop` reveals the next timer, but not while a paused clock may advance by itself. A blocking
//! task prevents that, as the documentation of `tokio::time::pause` says. So each runtime has one thread, which only waits.

use crate::program::tasks::TURNS;
use quorate_core::Instant;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::task::{Context, Waker};
use tokio::runtime::EnterGuard;
use tokio::runtime::event_loop::EventLoop;
use tokio::time;

/// The stack of the thread that only waits. Any other thread fails the test anyway.
const STACK_BYTES: usize = 256 << 10;

pub(crate) struct Runtime {
    tokio: EventLoop,
    /// The start of the process, on the host's clock.
    started: Instant,
    /// The start of the process, on tokio's clock.
    origin: time::Instant,
    /// The time of the last run, at which tokio's clock stands still.
    ran_at: Instant,
    is_busy: bool,
    /// Dropping this ends the blocking task.
    _keeps_clock_still: mpsc::SyncSender<()>,
}

impl Runtime {
    pub(crate) fn new(
        now: Instant,
        seed: u64,
        on_thread: impl Fn() + Send + Sync + 'static,
        on_poke: impl Fn() + Send + Sync + 'static,
    ) -> Self {
        let mut builder = super::builder(seed);
        builder.on_work_available(on_poke);

        // Unlike `on_thread_start`, this function runs in the task that causes the thread.
        let has_own_thread = AtomicBool::new(false);
        builder.thread_stack_size(STACK_BYTES).thread_name_fn(move || {
            if has_own_thread.swap(true, Ordering::Relaxed) {
                on_thread();
            }
            "blocking".to_owned()
        });

        let tokio = builder.build_event_loop();
        let tokio = tokio.expect("a runtime without I/O needs no resources");
        let (keeps_clock_still, ended) = mpsc::sync_channel(0);
        tokio.handle().spawn_blocking(move || ended.recv());
        let origin = {
            let _entered = tokio.enter();
            time::Instant::now()
        };

        Self {
            tokio,
            started: now,
            origin,
            ran_at: now,
            is_busy: false,
            _keeps_clock_still: keeps_clock_still,
        }
    }

    pub(crate) fn run(&mut self, now: Instant, act: &mut dyn FnMut()) -> u32 {
        self.ran_at = now;
        let target = self.origin + now.saturating_since(self.started);

        // The first poll of `advance` moves the clock, and the tick then fires the timers.
        self.tokio.tick_with(0, || {
            let advance = time::advance(target.saturating_duration_since(time::Instant::now()));
            let _ = pin!(advance).poll(&mut Context::from_waker(Waker::noop()));
        });

        // Only `block_on` gives `act` a cooperative budget, without which a loop over a ready channel never yields.
        self.tokio.handle().block_on(async { act() });

        let mut polls = 0;
        while polls < TURNS && self.tokio.tick(1) > 0 {
            polls += 1;
        }
        self.is_busy = polls == TURNS;
        polls
    }

    pub(crate) fn due(&self) -> Option<Instant> {
        self.tokio.next_sleep().map(|sleep| self.ran_at + sleep)
    }

    pub(crate) const fn is_busy(&self) -> bool {
        self.is_busy
    }

    pub(crate) fn enter(&self) -> EnterGuard<'_> {
        self.tokio.enter()
    }

    pub(crate) fn end(self) {
        // The blocking task ends afterwards, so that its thread pokes nobody.
        self.tokio.shutdown_background();
    }
}
