//! Cooperative scheduling: loops and streams that always have work still let other tasks run.
//!
//! Returning `Pending` after waking oneself is not enough. tokio prefers such a task to those that were woken
//! from another thread, which includes every task that the node wakes. So these types yield through the
//! runtime's own [`Io::yield_now`](crate::runtime::Io::yield_now).

use super::shared::Shared;
use super::slot::lock;
use crate::sync::{AtomicU64, Mutex, Ordering};
use alloc::sync::Arc;
use alloc::task::Wake;
use core::future::poll_fn;
use core::mem;
use core::pin::Pin;
use core::task::{Context, Poll, Waker};
use quorate_core::{Duration, Instant};

/// How long a task works before it yields.
const TIME_SLICE: Duration = Duration::from_millis(1);
/// A stream also yields after this many items in a row, because they take no time in the simulator.
const MAX_ITEMS: u16 = 256;

/// Schedules the current task to be polled again.
pub(crate) type YieldFn = fn(&mut Context<'_>);

/// Yields without the runtime's help, which is enough inside [`TimeSlice::run`].
pub(crate) fn wake_self(cx: &mut Context<'_>) {
    cx.waker().wake_by_ref();
}

/// Makes a stream yield when its consumer has been handling items for a whole time slice.
#[derive(Debug)]
pub(super) struct StreamBudget {
    yield_now: YieldFn,
    /// The number of items since the stream last returned `Pending`.
    items: u16,
    first_item_at: Instant,
}

impl StreamBudget {
    pub(super) const fn new(yield_now: YieldFn) -> Self {
        Self {
            yield_now,
            items: 0,
            first_item_at: Instant::ZERO,
        }
    }

    /// Polls for the next item, or yields if the budget is spent.
    pub(super) fn poll<T>(
        &mut self,
        cx: &mut Context<'_>,
        now: Instant,
        poll_item: impl FnOnce(&mut Context<'_>) -> Poll<T>,
    ) -> Poll<T> {
        if self.items == 0 {
            self.first_item_at = now;
        } else if self.items >= MAX_ITEMS || now >= self.first_item_at + TIME_SLICE {
            self.items = 0;
            (self.yield_now)(cx);
            return Poll::Pending;
        }

        let item = poll_item(cx);
        self.items = if item.is_ready() { self.items + 1 } else { 0 };
        item
    }
}

/// Limits each poll of a loop that runs many application futures.
#[derive(Debug)]
pub(super) struct TimeSlice {
    shared: Arc<Shared>,
    /// The end of the current slice, in nanoseconds.
    ends_at: AtomicU64,
}

impl TimeSlice {
    pub(super) fn new(shared: &Arc<Shared>) -> Self {
        Self {
            shared: Arc::clone(shared),
            ends_at: AtomicU64::new(0),
        }
    }

    /// Runs the loop, and starts a new slice at each poll.
    ///
    /// The loop yields by waking itself, as `FuturesUnordered` does. This method intercepts that wake-up, and
    /// turns it into a runtime yield once the loop has been busy for a whole slice.
    pub(super) async fn run<F: Future>(&self, mut future: Pin<&mut F>) -> F::Output {
        let relay = Arc::new(Relay(Mutex::new(RelayState::Woken)));
        let relay_waker = Waker::from(Arc::clone(&relay));
        let mut busy_since = None;

        poll_fn(|cx| {
            let now = self.shared.now();
            let since = busy_since.take().unwrap_or(now);
            self.ends_at
                .store((now + TIME_SLICE).as_nanos(), Ordering::Relaxed);

            relay.begin_poll();
            let result = future.as_mut().poll(&mut Context::from_waker(&relay_waker));
            let was_woken = relay.end_poll(cx.waker());
            if result.is_ready() || !was_woken {
                return result;
            }

            if self.shared.now() >= since + TIME_SLICE {
                (self.shared.yield_now)(cx);
            } else {
                busy_since = Some(since);
                wake_self(cx);
            }
            Poll::Pending
        })
        .await
    }

    /// Runs one of the futures in the loop's `FuturesUnordered`, and makes that set yield when the slice is
    /// over.
    pub(super) async fn run_member<F: Future>(&self, mut future: Pin<&mut F>) -> F::Output {
        poll_fn(|cx| {
            let result = future.as_mut().poll(cx);

            // The set yields when its members wake themselves. No poll is skipped, so no member can starve.
            if result.is_pending() && self.is_over() {
                wake_self(cx);
            }
            result
        })
        .await
    }

    pub(super) fn is_over(&self) -> bool {
        self.shared.now().as_nanos() >= self.ends_at.load(Ordering::Relaxed)
    }
}

/// A waker that forwards wake-ups to a task, but only records those that arrive while the task is polled.
struct Relay(Mutex<RelayState>);

enum RelayState {
    Polling,
    Waiting(Waker),
    Woken,
}

impl Relay {
    fn begin_poll(&self) {
        *lock(&self.0) = RelayState::Polling;
    }

    /// Returns whether there was a wake-up during the poll. Later ones go to `task`.
    fn end_poll(&self, task: &Waker) -> bool {
        // The waker is stored even if the task is about to yield: tokio keeps a yielded task on its worker,
        // and if that worker then blocks, only another wake-up moves the task.
        let previous = mem::replace(&mut *lock(&self.0), RelayState::Waiting(task.clone()));
        matches!(previous, RelayState::Woken)
    }
}

impl Wake for Relay {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let previous = mem::replace(&mut *lock(&self.0), RelayState::Woken);
        if let RelayState::Waiting(task) = previous {
            task.wake();
        }
    }
}
