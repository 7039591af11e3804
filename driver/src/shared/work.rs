//! The work that runs under locks, and the phase in which it finishes before the node leaves.

use super::Shared;
use super::concurrent::unless;
use super::slot::lock;
use crate::error::{Closed, WorkError};
use crate::sync::Mutex;
use quorate_core::{Duration, Instant};
use std::sync::Arc;

/// Pause before the work of a leader or of a shard starts again, after it has returned by itself.
pub(crate) const RESTART_PAUSE: Duration = Duration::from_secs(1);

/// Counts the work that runs on a node.
#[derive(Debug, Default)]
pub(crate) struct Works(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    running: usize,
    /// When the node leaves even if work still runs. `None` before a shutdown.
    finish_by: Option<Instant>,
}

impl Works {
    /// Starts the phase in which work finishes. Of several limits, the earliest counts.
    pub(crate) fn finish_by(&self, limit: Instant) {
        let mut state = lock(&self.0);
        state.finish_by = Some(state.finish_by.map_or(limit, |earlier| earlier.min(limit)));
    }

    pub(crate) fn is_finishing(&self) -> bool {
        lock(&self.0).finish_by.is_some()
    }

    /// Returns the time until the limit of the shutdown.
    pub(crate) fn time_left(&self, now: Instant) -> Duration {
        lock(&self.0)
            .finish_by
            .map_or(Duration::MAX, |limit| limit.saturating_since(now))
    }

    /// Returns the number of pieces of work.
    #[cfg(feature = "simulation")]
    pub(crate) fn len(&self) -> usize {
        lock(&self.0).running
    }

    /// Returns the limit of the shutdown, and whether all work has ended. `None` before a shutdown.
    pub(crate) fn progress(&self) -> Option<(Instant, bool)> {
        let state = lock(&self.0);
        Some((state.finish_by?, state.running == 0))
    }
}

/// Returns the result of a loop whose node leaves or has stopped.
pub(crate) async fn end_of_loop(shared: &Shared) -> Result<(), WorkError> {
    // A call can fail with `Closed` just before the reason is known.
    shared.leaving().await;
    match &shared.view().stopped {
        Some(Err(error)) => Err(WorkError::Aborted(error.to_string())),
        Some(Ok(())) | None => Ok(()),
    }
}

/// One piece of work. A node that shuts down waits until all these values are dropped.
#[derive(Debug)]
pub(crate) struct Work(Arc<Shared>);

impl Work {
    /// Waits for `prepare`, usually the request for a lock, and then counts new work of a loop. Fails when a shutdown starts.
    pub(crate) fn begin<T>(
        shared: &Arc<Shared>,
        prepare: impl Future<Output = T>,
    ) -> impl Future<Output = Result<(Self, T), Closed>> {
        // Each async function that passes a future on stores a copy of it. The box keeps the caller's future small.
        let prepare = Box::pin(prepare);
        async move {
            let prepared = unless(shared.leaving(), prepare).await.ok_or(Closed)?;
            let mut state = lock(&shared.works.0);
            if state.finish_by.is_some() {
                return Err(Closed);
            }
            state.running += 1;
            Ok((Self(Arc::clone(shared)), prepared))
        }
    }

    /// Counts the work of a single call. Unlike the work of a loop, it may start during a shutdown.
    pub(crate) fn new(shared: &Arc<Shared>) -> Self {
        lock(&shared.works.0).running += 1;
        Self(Arc::clone(shared))
    }
}

impl Drop for Work {
    fn drop(&mut self) {
        let mut state = lock(&self.0.works.0);
        state.running -= 1;
        let is_awaited = state.finish_by.is_some();
        drop(state);
        if is_awaited {
            self.0.doorbell.ring();
        }
    }
}
