//! Runs several futures in one task, without a runtime.

use crate::cluster::lock;
use alloc::boxed::Box;
use alloc::sync::{Arc, Weak};
use alloc::task::Wake;
use alloc::vec::Vec;
use core::future::poll_fn;
use core::mem;
use core::pin::{Pin, pin};
use core::sync::atomic::{AtomicBool, Ordering};
use core::task::{Context, Poll, Waker};
use std::sync::Mutex;

/// Returns the output of `future`, or `None` if `stop` ends first. `stop` is polled first.
pub(crate) async fn unless<T>(stop: impl Future, future: impl Future<Output = T>) -> Option<T> {
    let (mut stop, mut future) = (pin!(stop), pin!(future));
    poll_fn(|cx| match stop.as_mut().poll(cx) {
        Poll::Ready(_) => Poll::Ready(None),
        Poll::Pending => future.as_mut().poll(cx).map(Some),
    })
    .await
}

/// A set of futures, of which only the woken futures are polled, in the order of their wake-ups.
pub(crate) struct Tasks<F> {
    tasks: Vec<Task<F>>,
    /// The indexes of the tasks without a future.
    free: Vec<usize>,
    woken: Arc<Mutex<Woken>>,
}

struct Task<F> {
    future: Option<Pin<Box<F>>>,
    signal: Arc<Signal>,
}

/// The tasks to poll, and the waker of the whole set.
#[derive(Default)]
struct Woken {
    indexes: Vec<usize>,
    waker: Option<Waker>,
}

/// The waker of one task.
struct Signal {
    index: usize,
    /// Whether the task is listed in [`Woken`], which bounds that list.
    is_listed: AtomicBool,
    woken: Weak<Mutex<Woken>>,
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        if !self.is_listed.swap(true, Ordering::AcqRel)
            && let Some(woken) = self.woken.upgrade()
        {
            let mut woken = lock(&woken);
            woken.indexes.push(self.index);
            let waker = woken.waker.take();
            drop(woken);
            waker.into_iter().for_each(Waker::wake);
        }
    }
}

impl<F: Future> Tasks<F> {
    pub(crate) fn new() -> Self {
        Self {
            tasks: Vec::new(),
            free: Vec::new(),
            woken: Arc::default(),
        }
    }

    pub(crate) const fn len(&self) -> usize {
        self.tasks.len() - self.free.len()
    }

    /// Adds a future and polls it for the first time, so that futures begin in the order of these calls.
    pub(crate) fn start(&mut self, future: F) -> Poll<F::Output> {
        let index = self.free.pop().unwrap_or(self.tasks.len());
        if index == self.tasks.len() {
            let signal = Arc::new(Signal {
                index,
                is_listed: AtomicBool::new(false),
                woken: Arc::downgrade(&self.woken),
            });
            self.tasks.push(Task { future: None, signal });
        }
        self.tasks[index].future = Some(Box::pin(future));
        self.poll_task(index)
    }

    /// Polls each woken future once, and passes the outputs to `on_output`. The next wake-up of a future wakes `cx`.
    pub(crate) fn poll(&mut self, cx: &Context<'_>, mut on_output: impl FnMut(F::Output)) {
        let mut woken = lock(&self.woken);
        woken.waker = Some(cx.waker().clone());
        let indexes = mem::take(&mut woken.indexes);
        drop(woken);
        for index in indexes {
            self.tasks[index].signal.is_listed.swap(false, Ordering::AcqRel);
            if let Poll::Ready(output) = self.poll_task(index) {
                on_output(output);
            }
        }
    }

    fn poll_task(&mut self, index: usize) -> Poll<F::Output> {
        let task = &mut self.tasks[index];
        // A future can be woken after its end.
        let Some(future) = &mut task.future else {
            return Poll::Pending;
        };
        let waker = Waker::from(Arc::clone(&task.signal));
        let result = future.as_mut().poll(&mut Context::from_waker(&waker));
        if result.is_ready() {
            task.future = None;
            self.free.push(index);
        }
        result
    }
}

/// Limits how many futures do something at the same time.
#[derive(Debug)]
pub(crate) struct Turns(async_channel::Sender<()>, async_channel::Receiver<()>);

impl Turns {
    pub(crate) fn new(at_once: usize) -> Self {
        let (sender, receiver) = async_channel::bounded(at_once);
        Self(sender, receiver)
    }

    /// Waits for a turn, and then for `future`. Dropping the result ends the turn.
    pub(crate) async fn run<F: Future>(&self, future: F) -> F::Output {
        struct Turn<'a>(&'a async_channel::Receiver<()>);
        impl Drop for Turn<'_> {
            fn drop(&mut self) {
                let _ = self.0.try_recv();
            }
        }
        // The channel cannot close, because this value has both ends.
        let _ = self.0.send(()).await;
        let _turn = Turn(&self.1);
        future.await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use core::cell::RefCell;
    use futures_lite::future::yield_now;

    #[test]
    fn future_is_polled_only_when_it_was_woken() {
        let polls = RefCell::new(Vec::new());
        let wakers = RefCell::new(Vec::new());
        let future = |number: usize| {
            let (polls, wakers) = (&polls, &wakers);
            poll_fn(move |cx| {
                polls.borrow_mut().push(number);
                wakers.borrow_mut().push(cx.waker().clone());
                Poll::<()>::Pending
            })
        };
        let mut tasks = Tasks::new();
        assert!((0..3).all(|number| tasks.start(future(number)).is_pending()));
        for number in [2, 0, 2] {
            wakers.borrow()[number].wake_by_ref();
        }
        tasks.poll(&Context::from_waker(Waker::noop()), drop);
        assert_eq!(*polls.borrow(), [0, 1, 2, 2, 0]);
    }

    #[test]
    fn poll_returns_when_future_always_wakes_itself() {
        let mut tasks = Tasks::new();
        let busy = async {
            for _ in 0..2 {
                yield_now().await;
            }
        };
        assert!(tasks.start(busy).is_pending());
        for left in [1, 0] {
            tasks.poll(&Context::from_waker(Waker::noop()), drop);
            assert_eq!(tasks.len(), left);
        }
    }
}
