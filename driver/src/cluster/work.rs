//! The work that runs under locks, and the phase in which it finishes before the node leaves.

use super::shared::Shared;
use super::slot::lock;
use crate::error::Closed;
use crate::tasks::unless;
use alloc::sync::Arc;
use core::cell::Cell;
use quorate_core::Instant;
use std::sync::Mutex;

std::thread_local! {
    /// Whether this thread is in a step of work under a lock.
    static IN_WORK: Cell<bool> = const { Cell::new(false) };
}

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
    /// Begins the phase in which work finishes. Of several limits, the earliest counts.
    pub(crate) fn finish_by(&self, limit: Instant) {
        let mut state = lock(&self.0);
        state.finish_by = Some(state.finish_by.map_or(limit, |earlier| earlier.min(limit)));
    }

    pub(crate) fn is_finishing(&self) -> bool {
        lock(&self.0).finish_by.is_some()
    }

    /// Returns when the node has to leave; `None` before a shutdown.
    pub(crate) fn leave_at(&self) -> Option<Instant> {
        let state = lock(&self.0);
        let limit = state.finish_by?;
        Some(if state.running == 0 { Instant::ZERO } else { limit })
    }
}

/// One piece of work. A node that shuts down waits until all these values are dropped.
#[derive(Debug)]
pub(crate) struct Work(Arc<Shared>);

impl Work {
    /// Waits for `prepare`, usually the request for a lock, and then counts new work. Fails when a shutdown begins.
    pub(crate) async fn begin<T>(
        shared: &Arc<Shared>,
        prepare: impl Future<Output = T>,
    ) -> Result<(Self, T), Closed> {
        let prepared = unless(shared.leaving(), prepare).await.ok_or(Closed)?;
        Ok((Self::begin_now(shared)?, prepared))
    }

    /// Counts new work. Fails if a shutdown has begun.
    pub(crate) fn begin_now(shared: &Arc<Shared>) -> Result<Self, Closed> {
        let mut state = lock(&shared.works.0);
        if state.finish_by.is_some() {
            return Err(Closed);
        }
        state.running += 1;
        Ok(Self(Arc::clone(shared)))
    }

    /// Works like [`Work::begin`], unless the caller is running work itself. Such a call is a part of that work, and
    /// is allowed during a shutdown.
    pub(crate) async fn begin_or_continue<T>(
        shared: &Arc<Shared>,
        prepare: impl Future<Output = T>,
    ) -> Result<(Option<Self>, T), Closed> {
        if IN_WORK.get() {
            return Ok((None, prepare.await));
        }
        let (work, prepared) = Self::begin(shared, prepare).await?;
        Ok((Some(work), prepared))
    }

    /// Runs one step of work.
    pub(crate) fn step<T>(step: impl FnOnce() -> T) -> T {
        struct Restore(bool);
        impl Drop for Restore {
            fn drop(&mut self) {
                IN_WORK.set(self.0);
            }
        }
        let _restore = Restore(IN_WORK.replace(true));
        step()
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
