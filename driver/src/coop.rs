//! Cooperative scheduling: loops and streams that always have work still let other tasks run.
//!
//! Returning `Pending` after waking oneself is not enough. tokio prefers such a task to those that were woken
//! from another thread, which includes every task that the node wakes. So these types yield through the
//! runtime's own [`Io::yield_now`](crate::runtime::Io::yield_now).

use crate::io::YieldFn;
use crate::shared::Shared;
use crate::shared::watchdog::note_task;
use crate::sync::{AtomicBool, AtomicU64, Ordering};
use quorate_core::{Duration, Instant};
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker, ready};

/// How long a task works before it yields.
const TIME_SLICE: Duration = Duration::from_millis(1);
/// A stream also yields after this many items in a row, because they take no time in the simulator.
const MAX_ITEMS: u16 = 256;
/// How many early polls a yield ignores. The limit keeps a future that constantly wakes the task from
/// starving its siblings.
const MAX_EARLY_POLLS: u8 = 4;
/// How many times in a row a stream yields for the watchdog. Without a limit, a stream that is polled less
/// often than the watchdog asks would never deliver anything.
const MAX_REQUESTED_YIELDS: u8 = 8;

/// Yields without the runtime's help, which is enough inside [`TimeSlice::run`].
fn wake_self(cx: &mut Context<'_>) {
    cx.waker().wake_by_ref();
}

/// Yields to the runtime, and waits until the runtime has really given other tasks a turn.
///
/// A busy task is often polled again before that, because something woke it while it was running. Resuming
/// work at such a poll would undo the yield.
#[derive(Debug)]
struct Yielder {
    yield_now: YieldFn,
    awaited: Option<Arc<NextTurn>>,
    early_polls: u8,
}

impl Yielder {
    const fn new(yield_now: YieldFn) -> Self {
        Self {
            yield_now,
            awaited: None,
            early_polls: 0,
        }
    }

    /// Starts a yield. The caller must return `Pending`.
    fn start(&mut self, cx: &Context<'_>) {
        self.early_polls = 0;
        self.request_turn(cx);
    }

    fn request_turn(&mut self, cx: &Context<'_>) {
        let turn = Arc::new(NextTurn {
            task: cx.waker().clone(),
            has_come: AtomicBool::new(false),
        });

        self.awaited = Some(Arc::clone(&turn));
        (self.yield_now)(&mut Context::from_waker(&Waker::from(turn)));
    }

    /// Returns `Pending` while a yield is in progress.
    fn poll_turn(&mut self, cx: &Context<'_>) -> Poll<()> {
        let Some(turn) = self.awaited.take() else {
            return Poll::Ready(());
        };
        if turn.has_come.load(Ordering::Acquire) || self.early_polls == MAX_EARLY_POLLS {
            return Poll::Ready(());
        }

        // Yield afresh, because the waker may have changed, or the thread that has the old one may be
        // blocked.
        self.early_polls += 1;
        self.request_turn(cx);
        Poll::Pending
    }
}

/// The waker with which the runtime ends a yield.
#[derive(Debug)]
struct NextTurn {
    task: Waker,
    has_come: AtomicBool,
}

impl Wake for NextTurn {
    fn wake(self: Arc<Self>) {
        self.has_come.store(true, Ordering::Release);
        self.task.wake_by_ref();
    }
}

/// Makes a stream yield when its consumer has been handling items for a whole time slice.
#[derive(Debug)]
pub(crate) struct StreamBudget {
    yielder: Yielder,
    /// The number of items since the stream last returned `Pending`.
    items: u16,
    first_item_at: Instant,
    requests: Option<YieldRequests>,
}

impl StreamBudget {
    pub(crate) fn new(shared: &Arc<Shared>) -> Self {
        let requests = YieldRequests {
            shared: Arc::clone(shared),
            seen: shared.watchdog.yield_requests(),
            in_a_row: 0,
        };

        Self {
            yielder: Yielder::new(shared.yield_now),
            requests: Some(requests),
            ..Self::nested()
        }
    }

    /// Creates the budget of a stream inside [`TimeSlice::run`], which yields to the runtime on its behalf.
    pub(crate) const fn nested() -> Self {
        Self {
            yielder: Yielder::new(wake_self),
            items: 0,
            first_item_at: Instant::ZERO,
            requests: None,
        }
    }

    /// Polls for the next item, or yields if the budget is spent.
    pub(crate) fn poll<T>(
        &mut self,
        cx: &mut Context<'_>,
        now: Instant,
        poll_item: impl FnOnce(&mut Context<'_>) -> Poll<T>,
    ) -> Poll<T> {
        note_task(cx);
        let is_requested = self.requests.as_mut().is_some_and(YieldRequests::take);
        if is_requested {
            return self.start_yield(cx);
        }

        ready!(self.yielder.poll_turn(cx));
        if self.items == 0 {
            self.first_item_at = now;
        } else if self.items >= MAX_ITEMS || now >= self.first_item_at + TIME_SLICE {
            return self.start_yield(cx);
        }

        let item = poll_item(cx);
        self.items = if item.is_ready() { self.items + 1 } else { 0 };
        item
    }

    fn start_yield<T>(&mut self, cx: &Context<'_>) -> Poll<T> {
        self.items = 0;
        self.yielder.start(cx);
        Poll::Pending
    }
}

/// One stream's view of the watchdog's requests to yield.
///
/// A task that merges many streams yields only when all of them are pending at once, which their separate
/// budgets rarely achieve. A request from the watchdog reaches them together.
#[derive(Debug)]
struct YieldRequests {
    shared: Arc<Shared>,
    seen: u64,
    in_a_row: u8,
}

impl YieldRequests {
    /// Returns whether the stream should yield at this poll.
    fn take(&mut self) -> bool {
        let requests = self.shared.watchdog.yield_requests();
        let must_yield = requests != self.seen && self.in_a_row < MAX_REQUESTED_YIELDS;

        self.seen = requests;
        self.in_a_row = if must_yield { self.in_a_row + 1 } else { 0 };
        must_yield
    }
}

/// Limits each poll of a loop that runs many application futures.
#[derive(Debug)]
pub(crate) struct TimeSlice {
    shared: Arc<Shared>,
    /// The end of the current slice, in nanoseconds.
    ends_at: AtomicU64,
}

impl TimeSlice {
    pub(crate) fn new(shared: &Arc<Shared>) -> Self {
        Self {
            shared: Arc::clone(shared),
            ends_at: AtomicU64::new(0),
        }
    }

    /// Runs the loop, and starts a new slice at each poll.
    ///
    /// The loop only has to wake itself and return when its slice is over. This method yields to the runtime
    /// whenever the loop's polls add up to a whole slice.
    pub(crate) async fn run<F: Future>(&self, mut future: Pin<&mut F>) -> F::Output {
        let mut yielder = Yielder::new(self.shared.yield_now);
        let mut worked = Duration::ZERO;

        poll_fn(|cx| {
            note_task(cx);
            ready!(yielder.poll_turn(cx));

            let began = self.shared.now();
            self.ends_at
                .store((began + TIME_SLICE).as_nanos(), Ordering::Relaxed);
            let result = future.as_mut().poll(cx);

            worked += self.shared.now().saturating_since(began);
            if result.is_pending() && worked >= TIME_SLICE {
                worked = Duration::ZERO;
                yielder.start(cx);
            }
            result
        })
        .await
    }

    /// Runs one of the futures in the loop's `FuturesUnordered`, and makes that set yield when the slice is
    /// over.
    pub(crate) async fn run_member<F: Future>(&self, mut future: Pin<&mut F>) -> F::Output {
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

    pub(crate) fn is_over(&self) -> bool {
        self.shared.now().as_nanos() >= self.ends_at.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::tests::TestClock;
    use crate::shared::View;
    use crate::sync::lock;
    use std::cell::Cell;
    use std::pin::pin;

    /// Four of these steps use up a time slice.
    const STEP: Duration = Duration::from_micros(250);

    #[test]
    fn stream_yields_whenever_short_items_add_up_to_a_slice() {
        let mut budget = StreamBudget::nested();
        let mut cx = Context::from_waker(Waker::noop());
        let mut now = Instant::ZERO;

        for _ in 0..3 {
            for _ in 0..4 {
                assert!(budget.poll(&mut cx, now, |_| Poll::Ready(())).is_ready());
                now += STEP;
            }
            assert!(budget.poll(&mut cx, now, |_| Poll::Ready(())).is_pending());
        }
    }

    #[test]
    fn loop_yields_whenever_short_polls_add_up_to_a_slice() {
        thread_local! {
            static YIELDS: Cell<u32> = const { Cell::new(0) };
        }

        fn count_yield(cx: &mut Context<'_>) {
            YIELDS.set(YIELDS.get() + 1);
            wake_self(cx);
        }

        let clock = Arc::<TestClock>::default();
        let shared = Shared::new(View::default(), Arc::<TestClock>::clone(&clock), count_yield);
        let slice = TimeSlice::new(&Arc::new(shared));
        let work = pin!(poll_fn(|_| {
            *lock(&clock.0) += STEP;
            Poll::<()>::Pending
        }));
        let mut run = pin!(slice.run(work));

        let mut cx = Context::from_waker(Waker::noop());
        for polls in 1..=12 {
            assert!(run.as_mut().poll(&mut cx).is_pending());
            assert_eq!(YIELDS.get(), polls / 4);

            // The time between two polls is not the loop's work.
            *lock(&clock.0) += TIME_SLICE;
        }
    }
}
