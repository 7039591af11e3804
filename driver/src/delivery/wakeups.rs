//! Passes the wake-ups of a driver's pass to the application's runtime in one batch.
//!
//! Waking a task from another thread takes a lock and often a system call, whereas waking it from inside its
//! runtime is cheap. So a node on its own thread wakes a single *relay* task, which wakes the others.

use crate::sync::{Mutex, lock, replace_waker, thread_local};
use quorate_core::{Duration, Instant};
use std::cell::RefCell;
use std::future::poll_fn;
use std::mem;
use std::sync::Arc;
use std::task::{Poll, Waker};

/// How long the relay may take, after which the driver wakes the tasks itself. They may be on other threads, and
/// the application's runtime may even be blocked until one of them has finished.
const RELAY_WITHIN: Duration = Duration::from_millis(2);
/// From this many wake-ups on, a pass counts as busy.
const BUSY: usize = 4;

thread_local! {
    /// The wake-ups of the pass that is running on this thread.
    #[allow(clippy::missing_const_for_thread_local, reason = "shuttle's macro has no such form")]
    static PASS: RefCell<Option<Pass>> = RefCell::new(None);
}

#[derive(Default)]
struct Pass {
    /// Whether the next wake-up waits for the end of the pass. The first is often the only one, so it usually does not.
    collects: bool,
    wakers: Vec<Waker>,
}

/// Wakes a task, at the latest when the current pass has ended.
pub(crate) fn wake(waker: Waker) {
    let mut waker = Some(waker);

    // This fails only while the thread exits, when no pass is running.
    let _ = PASS.try_with(|pass| {
        if let Some(pass) = &mut *pass.borrow_mut() {
            if pass.collects {
                pass.wakers.extend(waker.take());
            }
            pass.collects = true;
        }
    });

    if let Some(waker) = waker {
        waker.wake();
    }
}

fn end_collecting() -> Vec<Waker> {
    let pass = PASS.try_with(RefCell::take).unwrap_or_default();
    pass.unwrap_or_default().wakers
}

#[derive(Default)]
struct Batch {
    wakers: Vec<Waker>,
    relay: Option<Waker>,
    is_closed: bool,
}

/// The driver's end. Dropping it wakes all tasks that are still waiting for the relay.
pub(crate) struct Wakeups {
    batch: Arc<Mutex<Batch>>,
    /// When the relay has to have taken the batch.
    deadline: Option<Instant>,
    /// Whether the relay has missed a deadline, and has not run since.
    is_late: bool,
    /// Whether the last pass with wake-ups had many. Waking the runtime early would then only wake it twice.
    is_busy: bool,
}

impl Wakeups {
    /// Returns the driver's end, and the relay, which completes when that end is dropped.
    pub(crate) fn new() -> (Self, impl Future<Output = ()> + Send) {
        let batch = Arc::<Mutex<Batch>>::default();
        let wakeups = Self {
            batch: Arc::clone(&batch),
            deadline: None,
            is_late: false,
            is_busy: false,
        };

        let relay = poll_fn(move |cx| {
            let mut batch = lock(&batch);
            let stale = replace_waker(&mut batch.relay, cx.waker());
            let wakers = mem::take(&mut batch.wakers);
            let is_closed = batch.is_closed;
            drop(batch);
            drop(stale);

            wakers.into_iter().for_each(Waker::wake);
            if is_closed { Poll::Ready(()) } else { Poll::Pending }
        });
        (wakeups, relay)
    }

    pub(crate) fn begin_pass(&self) {
        let next = Pass {
            collects: self.is_busy,
            wakers: Vec::new(),
        };
        PASS.with(|pass| pass.replace(Some(next)));
    }

    /// Hands the wake-ups of this pass to the relay, or performs them if the relay is late.
    pub(crate) fn end_pass(&mut self, now: Instant) {
        let mut wakers = end_collecting();
        if !wakers.is_empty() {
            self.is_busy = wakers.len() >= BUSY;
        } else if self.deadline.is_none() {
            return;
        }

        // The relay leaves its waker each time it runs.
        let mut batch = lock(&self.batch);
        if batch.relay.is_some() {
            self.deadline = None;
            self.is_late = false;
        } else if self.deadline.is_some_and(|deadline| deadline <= now) {
            self.deadline = None;
            self.is_late = true;
        }

        if self.is_late {
            wakers.splice(..0, mem::take(&mut batch.wakers));
        } else if !wakers.is_empty() {
            self.deadline.get_or_insert(now + RELAY_WITHIN);
            batch.wakers.append(&mut wakers);
            wakers.extend(batch.relay.take());
        }
        drop(batch);

        wakers.into_iter().for_each(Waker::wake);
    }

    pub(crate) const fn poll_timeout(&self) -> Option<Instant> {
        self.deadline
    }
}

impl Drop for Wakeups {
    fn drop(&mut self) {
        let mut batch = lock(&self.batch);
        batch.is_closed = true;
        let mut wakers = mem::take(&mut batch.wakers);
        wakers.extend(batch.relay.take());
        drop(batch);

        // A pass that has panicked is still collecting.
        wakers.extend(end_collecting());
        wakers.into_iter().for_each(Waker::wake);
    }
}

#[cfg(all(test, not(shuttle)))]
mod tests {
    use super::*;
    use std::pin::pin;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::{Context, Wake};

    #[derive(Default)]
    struct Task(AtomicUsize);

    impl Wake for Task {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    impl Task {
        fn wakes(&self) -> usize {
            self.0.load(Ordering::Relaxed)
        }
    }

    /// Runs a pass that wakes a task three times.
    fn pass(wakeups: &mut Wakeups, now: Instant, task: &Arc<Task>) {
        wakeups.begin_pass();
        for _ in 0..3 {
            wake(Arc::clone(task).into());
        }
        wakeups.end_pass(now);
    }

    #[test]
    fn relay_performs_all_but_the_first_wake_up() {
        let (task, relay_task) = (Arc::<Task>::default(), Arc::<Task>::default());
        let waker = Waker::from(Arc::clone(&relay_task));
        let (mut wakeups, relay) = Wakeups::new();
        let mut relay = pin!(relay);
        let mut run_relay = || relay.as_mut().poll(&mut Context::from_waker(&waker));

        assert!(run_relay().is_pending());
        pass(&mut wakeups, Instant::ZERO, &task);
        assert_eq!((task.wakes(), relay_task.wakes()), (1, 1));
        assert!(run_relay().is_pending());
        assert_eq!(task.wakes(), 3);

        pass(&mut wakeups, Instant::ZERO, &task);
        drop(wakeups);
        assert_eq!(task.wakes(), 6);
        assert!(run_relay().is_ready());
    }

    #[test]
    fn blocked_runtime_delays_wake_ups_only_once() {
        let task = Arc::<Task>::default();
        let (mut wakeups, _relay) = Wakeups::new();

        pass(&mut wakeups, Instant::ZERO, &task);
        assert_eq!(task.wakes(), 1);

        let deadline = wakeups.poll_timeout().unwrap();
        wakeups.end_pass(deadline);
        assert_eq!(task.wakes(), 3);

        pass(&mut wakeups, deadline, &task);
        assert_eq!((task.wakes(), wakeups.poll_timeout()), (6, None));
    }
}
