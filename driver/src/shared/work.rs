//! Tracks the work that runs under locks, so that a shutdown can let it finish before the node leaves.

use super::Shared;
use crate::concurrent::unless;
use crate::error::{Closed, WorkError};
use crate::sync::{Mutex, lock};
use quorate_core::{Duration, Instant};
use std::sync::Arc;

/// The delay before a leader's or shard's work is restarted after it has returned on its own.
pub(crate) const RESTART_PAUSE: Duration = Duration::from_secs(1);

/// How long [`Cluster::shutdown`](crate::Cluster::shutdown) waits for all saves and the last messages together.
const SAVE_WITHIN: Duration = Duration::from_secs(10);

/// Counts the work that runs on a node.
#[derive(Debug, Default)]
pub(crate) struct Works {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    running: usize,
    /// The number of [`Saver`]s.
    savers: usize,
    /// When the node leaves even if work is still running. `None` before a shutdown.
    finish_by: Option<Instant>,
    awaited: Awaited,
}

impl State {
    /// The earliest of several limits applies.
    fn limit_to(&mut self, limit: Instant) {
        self.finish_by = Some(self.finish_by.map_or(limit, |earlier| earlier.min(limit)));
    }
}

/// What a shutdown waits for before the node leaves. Of several, the last in this order applies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Awaited {
    /// Each [`Work`], and the handlers of all topics.
    #[default]
    AllWork,
    /// Each [`Saver`], and the messages that the node has confirmed.
    Saves,
    /// Not even a lease.
    Nothing,
}

/// The state of a shutdown that has begun.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ShutdownProgress {
    /// When the node leaves even if work is still running.
    pub(crate) limit: Instant,
    pub(crate) awaited: Awaited,
    /// Whether all work that is awaited has ended.
    pub(crate) is_idle: bool,
}

impl Works {
    /// Starts a shutdown, in which work has until `limit` to finish.
    pub(crate) fn finish_by(&self, limit: Instant) {
        lock(&self.state).limit_to(limit);
    }

    /// Starts a shutdown that waits for no work but saves.
    pub(crate) fn finish_saves(&self, now: Instant) {
        let mut state = lock(&self.state);
        state.awaited = state.awaited.max(Awaited::Saves);
        state.limit_to(now + SAVE_WITHIN);
    }

    /// Starts a shutdown that waits for nothing.
    pub(crate) fn abort(&self) {
        let mut state = lock(&self.state);
        state.awaited = Awaited::Nothing;
        state.limit_to(Instant::ZERO);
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
        let state = lock(&self.state);
        state.running + state.savers
    }

    /// Returns the shutdown's progress, or `None` before a shutdown.
    pub(crate) fn progress(&self) -> Option<ShutdownProgress> {
        let state = lock(&self.state);
        let left = match state.awaited {
            Awaited::AllWork => state.running,
            Awaited::Saves => state.savers,
            Awaited::Nothing => 0,
        };
        Some(ShutdownProgress {
            limit: state.finish_by?,
            awaited: state.awaited,
            is_idle: left == 0,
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

/// One piece of running work. A graceful shutdown waits until all of these have been dropped.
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
        count_end(&self.shared, |state| state.running -= 1);
    }
}

/// A shard whose work has state to save. Even a plain shutdown waits until all of these have been dropped.
#[derive(Debug)]
pub(crate) struct Saver {
    shared: Arc<Shared>,
}

impl Saver {
    pub(crate) fn new(shared: &Arc<Shared>) -> Self {
        lock(&shared.works.state).savers += 1;
        Self {
            shared: Arc::clone(shared),
        }
    }
}

impl Drop for Saver {
    fn drop(&mut self) {
        count_end(&self.shared, |state| state.savers -= 1);
    }
}

/// Lowers a count, and wakes the driver if a shutdown may be waiting for that.
fn count_end(shared: &Shared, lower: impl FnOnce(&mut State)) {
    let mut state = lock(&shared.works.state);
    lower(&mut state);
    let is_awaited = state.finish_by.is_some();
    drop(state);

    if is_awaited {
        shared.doorbell.ring();
    }
}
