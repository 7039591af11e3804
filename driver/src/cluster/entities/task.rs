//! One task of the application in which instances run: its budget of time, and its monitor.

use crate::cluster::Shared;
use crate::cluster::stalls::Monitor;
use crate::cluster::topics::TIME_SLICE;
use crate::sync::{AtomicU64, AtomicUsize, Ordering};
use alloc::sync::Arc;
use core::future::poll_fn;
use core::pin::pin;
use core::task::{Context, Poll};
use quorate_core::Instant;

/// The task also yields after this many short steps. A node in the same runtime can then send the first replies while the
/// other instances work.
const STEPS: usize = 24;

#[derive(Debug)]
pub(super) struct Task {
    shared: Arc<Shared>,
    monitor: Arc<Monitor>,
    /// The end of the present time slice in nanoseconds, and the steps in that slice.
    slice_ends_at: AtomicU64,
    steps: AtomicUsize,
}

impl Task {
    pub(super) const fn new(shared: Arc<Shared>, monitor: Arc<Monitor>) -> Self {
        Self {
            shared,
            monitor,
            slice_ends_at: AtomicU64::new(0),
            steps: AtomicUsize::new(0),
        }
    }

    /// Runs the outermost future of the task. Each poll starts a time slice.
    pub(super) async fn run<T>(&self, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        poll_fn(|cx| {
            self.slice_ends_at
                .store((self.shared.now() + TIME_SLICE).as_nanos(), Ordering::Relaxed);
            self.steps.store(0, Ordering::Relaxed);
            self.monitor.on_polled(cx.waker());
            future.as_mut().poll(cx)
        })
        .await
    }

    /// Polls the instance of a key once.
    pub(super) fn step<T>(
        &self,
        key: &Arc<str>,
        cx: &mut Context<'_>,
        poll: impl FnOnce(&mut Context<'_>) -> Poll<T>,
    ) -> Poll<T> {
        self.monitor.begin_step(Some(Arc::clone(key)));
        let result = poll(cx);
        self.monitor.end_step();
        self.steps.fetch_add(1, Ordering::Relaxed);
        // `FuturesUnordered` yields when its futures wake themselves. No step is skipped for that, so no instance starves.
        if result.is_pending() && self.must_yield() {
            cx.waker().wake_by_ref();
        }
        result
    }

    pub(super) fn must_yield(&self) -> bool {
        self.steps.load(Ordering::Relaxed) >= STEPS
            || Instant::from_nanos(self.slice_ends_at.load(Ordering::Relaxed)) <= self.shared.now()
    }
}
