//! A runtime that runs every millisecond, which is the resolution of tokio's timers. tokio's stable API does not reveal
//! when the next one is due.

use crate::program::tasks::TURNS;
use quorate_core::{Duration, Instant};
use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Poll, Waker};
use tokio::runtime::{EnterGuard, RuntimeMetrics};
use tokio::task::yield_now;
use tokio::time;

pub(crate) struct Runtime {
    tokio: tokio::runtime::Runtime,
    metrics: RuntimeMetrics,
    /// The start of the process, on the host's clock.
    started: Instant,
    /// The start of the process, on tokio's clock.
    origin: time::Instant,
    /// The next instant at which a timer can be due, on the host's clock.
    next_tick: Instant,
    marker: Arc<Marker>,
    /// Whether the last run has left tasks in the queue.
    is_busy: bool,
}

impl Runtime {
    pub(crate) fn new(
        now: Instant,
        seed: u64,
        on_thread: impl Fn() + Send + Sync + 'static,
        _on_poke: impl Fn() + Send + Sync + 'static,
    ) -> Self {
        let mut builder = super::builder(seed);

        // Each `yield_now` in `run` then polls exactly one task.
        builder.event_interval(1);

        // Unlike `on_thread_start`, this function runs in the task that causes the thread.
        builder.thread_name_fn(move || {
            on_thread();
            "blocking".to_owned()
        });

        let tokio = builder.build().expect("a runtime without I/O needs no resources");
        let origin = {
            let _entered = tokio.enter();
            time::Instant::now()
        };

        Self {
            metrics: tokio.metrics(),
            started: now,
            origin,
            next_tick: now,
            marker: Marker::spawn(&tokio),
            is_busy: false,
            tokio,
        }
    }

    pub(crate) fn run(&mut self, now: Instant, act: &mut dyn FnMut()) -> u32 {
        let age = now.saturating_since(self.started);
        self.next_tick = self.started + Duration::from_millis(age.as_millis() as u64 + 1);

        // `advance` yields once, which polls a task if one is queued.
        let mut polls = u32::from(self.has_work());
        let is_busy = self.tokio.block_on(async {
            time::advance((self.origin + age).saturating_duration_since(time::Instant::now())).await;
            act();

            // Each yield polls one task. If that was not the marker, it was one of the program's. The queue
            // is empty once the marker runs immediately after being queued.
            while polls < TURNS {
                let was_last = self.marker.enqueue();
                yield_now().await;
                if self.marker.is_queued() {
                    polls += 1;
                } else if was_last {
                    return false;
                }
            }
            true
        });

        self.is_busy = is_busy;
        polls
    }

    pub(crate) fn due(&self) -> Option<Instant> {
        Some(if self.has_work() {
            self.started
        } else {
            self.next_tick
        })
    }

    pub(crate) const fn is_busy(&self) -> bool {
        self.is_busy
    }

    fn has_work(&self) -> bool {
        self.is_busy || self.metrics.global_queue_depth() > 0
    }

    pub(crate) fn enter(&self) -> EnterGuard<'_> {
        self.tokio.enter()
    }

    pub(crate) fn end(self) {
        self.tokio.shutdown_background();
    }
}

/// A no-op task that reveals whether the runtime's queue is empty. It joins the back of the queue, so if it
/// is the next task to run, no other task was waiting for its turn.
struct Marker {
    waker: OnceLock<Waker>,
    is_queued: AtomicBool,
}

impl Marker {
    fn spawn(runtime: &tokio::runtime::Runtime) -> Arc<Self> {
        let marker = Arc::new(Self {
            waker: OnceLock::new(),
            is_queued: AtomicBool::new(true),
        });

        let task = Arc::clone(&marker);
        runtime.spawn(poll_fn(move |cx| {
            task.waker.get_or_init(|| cx.waker().clone());
            task.is_queued.store(false, Ordering::Relaxed);
            Poll::<()>::Pending
        }));
        marker
    }

    /// Adds the task to the end of the queue. Returns `false` if it is in the queue already.
    fn enqueue(&self) -> bool {
        let was_queued = self.is_queued.swap(true, Ordering::Relaxed);
        if let Some(waker) = self.waker.get() {
            waker.wake_by_ref();
        }
        !was_queued
    }

    fn is_queued(&self) -> bool {
        self.is_queued.load(Ordering::Relaxed)
    }
}
