//! Tracks the work that runs under locks, so that a shutdown can let it finish before the node leaves.

use super::Shared;
use super::concurrent::unless;
use super::slot::lock;
use crate::error::{Closed, WorkError};
use crate::sync::Mutex;
use quorate_core::{Duration, Instant};
use std::sync::Arc;

/// The delay before a leader's or shard's work is restarted after it has returned on its own.
pub(crate) const RESTART_PAUSE: Duration = Duration::from_secs(1);

/// Counts the work that runs on a node.
#[derive(Debug, Default)]
pub(crate) struct Works {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    running: usize,
    /// When the node leaves even if work is still running. `None` before a shutdown.
    finish_by: Option<Instant>,
}

/// The state of a shutdown that has begun.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ShutdownProgress {
    /// When the node leaves even if work is still running.
    pub(crate) limit: Instant,
    /// Whether all work has ended.
    pub(crate) is_idle: bool,
}

impl Works {
    /// Starts a shutdown, in which work has until `limit` to finish. The earliest of several limits applies.
    pub(crate) fn finish_by(&self, limit: Instant) {
        let mut state = lock(&self.state);
        state.finish_by = Some(state.finish_by.map_or(limit, |earlier| earlier.min(limit)));
    }

    pub(crate) fn is_finishing(&self) -> bool {
        lock(&self.state).finish_by.is_some()
    }

    /// Returns the time until the shutdown's limit, or `Duration::MAX` before a shutdown.
    pub(crate) fn time_left(&self, now: Instant) -> Duration {
        lock(&self.state)
            .finish_by
            .map_or(Duration::MAX, |limit| limit.saturating_since(now))
    }

    /// Returns the number of pieces of work.
    #[cfg(feature = "simulation")]
    pub(crate) fn len(&self) -> usize {
        lock(&self.state).running
    }

    /// Returns the shutdown's progress, or `None` before a shutdown.
    pub(crate) fn progress(&self) -> Option<ShutdownProgress> {
        let state = lock(&self.state);
        Some(ShutdownProgress {
            limit: state.finish_by?,
            is_idle: state.running == 0,
        })
    }
}

/// Returns what a loop should return now that its node is leaving or has stopped.
pub(crate) async fn end_of_loop(shared: &Shared) -> Result<(), WorkError> {
    // A call can fail with `Closed` just before the reason is known.
    shared.leaving().await;

    match &shared.view().stopped {
        Some(Err(error)) => Err(WorkError::Aborted(error.to_string())),
        Some(Ok(())) | None => Ok(()),
    }
}

/// One piece of running work. A shutdown waits until all of these have been dropped.
#[derive(Debug)]
pub(crate) struct Work {
    shared: Arc<Shared>,
}

impl Work {
    /// Waits for `prepare`, usually a lock request, and then registers a loop's next piece of work. Fails as
    /// soon as a shutdown starts.
    pub(crate) fn begin<T>(
        shared: &Arc<Shared>,
        prepare: impl Future<Output = T>,
    ) -> impl Future<Output = Result<(Self, T), Closed>> {
        // Every async function that passes a future on stores a copy of it, so box it to keep the caller's
        // future small.
        let prepare = Box::pin(prepare);

        async move {
            let prepared = unless(shared.leaving(), prepare).await.ok_or(Closed)?;

            // Check and count under one lock, so that no work starts after a shutdown has begun.
            let mut state = lock(&shared.works.state);
            if state.finish_by.is_some() {
                return Err(Closed);
            }
            state.running += 1;

            let work = Self {
                shared: Arc::clone(shared),
            };
            Ok((work, prepared))
        }
    }

    /// Registers the work of a single call. Unlike a loop's work, it may start during a shutdown.
    pub(crate) fn new(shared: &Arc<Shared>) -> Self {
        lock(&shared.works.state).running += 1;
        Self {
            shared: Arc::clone(shared),
        }
    }
}

impl Drop for Work {
    fn drop(&mut self) {
        let mut state = lock(&self.shared.works.state);
        state.running -= 1;
        let is_awaited = state.finish_by.is_some();
        drop(state);

        if is_awaited {
            self.shared.doorbell.ring();
        }
    }
}
