//! The work that runs under locks, and the phase in which it finishes before the node leaves.

use super::shared::Shared;
use super::slot::lock;
use crate::error::Closed;
use crate::tasks::unless;
use alloc::boxed::Box;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::cell::RefCell;
use quorate_core::Instant;
use std::sync::Mutex;

std::thread_local! {
    /// The nodes whose work this thread is in a step of, the outermost first. The addresses are only compared.
    static IN_WORK: RefCell<Vec<*const Shared>> = const { RefCell::new(Vec::new()) };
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
    pub(crate) fn begin<T>(
        shared: &Arc<Shared>,
        prepare: impl Future<Output = T>,
    ) -> impl Future<Output = Result<(Self, T), Closed>> {
        // Each async function that passes a future on stores a copy of it. The box keeps the caller's future small.
        let prepare = Box::pin(prepare);
        async move {
            let prepared = unless(shared.leaving(), prepare).await.ok_or(Closed)?;
            Ok((Self::begin_now(shared)?, prepared))
        }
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

    /// Works like [`Work::begin`], unless the caller is running work of this node itself. Such a call is a part of that
    /// work, and is allowed during a shutdown.
    pub(crate) fn begin_or_continue<T>(
        shared: &Arc<Shared>,
        prepare: impl Future<Output = T>,
    ) -> impl Future<Output = Result<(Self, T), Closed>> {
        let prepare = Box::pin(prepare);
        async move {
            if !IN_WORK.with_borrow(|nodes| nodes.contains(&Arc::as_ptr(shared))) {
                return Self::begin(shared, prepare).await;
            }
            // The call counts too, because its future can outlive the work that began it.
            lock(&shared.works.0).running += 1;
            let work = Self(Arc::clone(shared));
            Ok((work, prepare.await))
        }
    }

    /// Runs one step of work.
    pub(crate) fn step<T>(shared: &Shared, step: impl FnOnce() -> T) -> T {
        struct Restore;
        impl Drop for Restore {
            fn drop(&mut self) {
                IN_WORK.with_borrow_mut(Vec::pop);
            }
        }
        IN_WORK.with_borrow_mut(|nodes| nodes.push(shared));
        let _restore = Restore;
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
