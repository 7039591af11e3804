//! An application task that runs entity instances.

use crate::cluster::Cluster;
use crate::coop::TimeSlice;
use crate::shared::watchdog::{Monitor, Subject};
use crate::sync::{AtomicUsize, Ordering};
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};

/// The task also yields after this many short steps. A node on the same runtime can then send the first
/// replies while the other instances work.
const MAX_STEPS: usize = 24;

/// Makes a task yield regularly, and reports its progress to the watchdog.
#[derive(Debug)]
pub(super) struct Task {
    monitor: Arc<Monitor>,
    slice: TimeSlice,
    /// The number of steps in the current slice.
    steps: AtomicUsize,
}

impl Task {
    pub(super) fn new(cluster: &Cluster, subject: Subject) -> Self {
        let shared = &cluster.handle.shared;
        Self {
            monitor: Monitor::new(shared, cluster.id(), subject),
            slice: TimeSlice::new(shared),
            steps: AtomicUsize::new(0),
        }
    }

    /// Runs the task's outermost future.
    pub(super) async fn run<T>(&self, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        let counted = pin!(poll_fn(|cx| {
            self.steps.store(0, Ordering::Relaxed);
            future.as_mut().poll(cx)
        }));

        self.monitor.watch(pin!(self.slice.run(counted))).await
    }

    /// Polls the instance of a key once.
    pub(super) fn step<T>(
        &self,
        key: &Arc<str>,
        cx: &mut Context<'_>,
        poll: impl FnOnce(&mut Context<'_>) -> Poll<T>,
    ) -> Poll<T> {
        let result = self.monitor.step(key, || poll(cx));
        self.steps.fetch_add(1, Ordering::Relaxed);

        // As in `TimeSlice::run_member`, this makes the enclosing `FuturesUnordered` yield.
        if result.is_pending() && self.must_yield() {
            cx.waker().wake_by_ref();
        }
        result
    }

    pub(super) fn must_yield(&self) -> bool {
        self.steps.load(Ordering::Relaxed) >= MAX_STEPS || self.slice.is_over()
    }
}
