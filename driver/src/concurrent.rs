//! Runs several futures in one task.

use futures_util::FutureExt as _;
use futures_util::stream::{FuturesUnordered, Stream, StreamExt as _};
use pin_project_lite::pin_project;
use std::future::poll_fn;
use std::mem;
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::task::{Context, Poll};

/// Returns the output of `future`, or `None` if `stop` ends first. `stop` is polled first.
pub(crate) fn unless<T>(
    stop: impl Future,
    future: impl Future<Output = T>,
) -> impl Future<Output = Option<T>> {
    first_of(stop.map(|_| None), future.map(Some))
}

/// Returns the output of the future that ends first. `preferred` is polled first, and dropped last.
pub(crate) const fn first_of<T>(
    preferred: impl Future<Output = T>,
    other: impl Future<Output = T>,
) -> impl Future<Output = T> {
    FirstOf { other, preferred }
}

/// Lets the executor's other tasks run.
pub(crate) fn yield_once() -> impl Future<Output = ()> {
    let mut has_yielded = false;
    poll_fn(move |cx| {
        if mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
}

pin_project! {
    /// The future of [`first_of`]. An async function would store each argument twice, so that a few nested
    /// calls would overflow the stack.
    struct FirstOf<A, B> {
        #[pin]
        other: B,
        #[pin]
        preferred: A,
    }
}

impl<A: Future, B: Future<Output = A::Output>> Future for FirstOf<A, B> {
    type Output = A::Output;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<A::Output> {
        let this = self.project();
        match this.preferred.poll(cx) {
            Poll::Pending => this.other.poll(cx),
            ready => ready,
        }
    }
}

/// Calls application code. If it panics, returns the panic message as the error.
pub(crate) fn catch_panic<T>(call: impl FnOnce() -> T) -> Result<T, String> {
    std::panic::catch_unwind(AssertUnwindSafe(call)).map_err(|panic| {
        if let Some(text) = panic.downcast_ref::<String>() {
            text.clone()
        } else if let Some(text) = panic.downcast_ref::<&str>() {
            String::from(*text)
        } else {
            String::from("no message")
        }
    })
}

/// A future from outside the driver, such as a resolver's or a witness's. A panic while it is created, polled or
/// dropped does not reach the driver.
pub(crate) struct CatchPanic<T>(Result<Pin<Box<dyn Future<Output = T> + Send>>, String>);

impl<T> CatchPanic<T> {
    pub(crate) fn new(create: impl FnOnce() -> Pin<Box<dyn Future<Output = T> + Send>>) -> Self {
        Self(catch_panic(create))
    }

    /// Polls for the future's output. If it panics, the error is the panic message.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<T, String>> {
        let polled = match &mut self.0 {
            Ok(future) => catch_panic(|| future.as_mut().poll(cx)),
            Err(panic) => Err(mem::take(panic)),
        };
        match polled {
            Ok(poll) => poll.map(Ok),
            Err(panic) => Poll::Ready(Err(panic)),
        }
    }
}

impl<T> Drop for CatchPanic<T> {
    fn drop(&mut self) {
        let future = mem::replace(&mut self.0, Err(String::new()));

        // The panic hook has printed the message, and nobody is waiting for the output any more.
        let _ = catch_panic(|| drop(future));
    }
}

/// A set of futures that run application code. They are polled in the order in which they were added or
/// woken.
pub(crate) struct Tasks<F>(FuturesUnordered<Pin<Box<F>>>);

impl<F> Tasks<F> {
    pub(crate) fn new() -> Self {
        Self(FuturesUnordered::new())
    }

    pub(crate) fn push(&mut self, task: Pin<Box<F>>) {
        self.0.push(task);
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Yields the output of each future that ends, and `None` while the set is empty.
impl<F: Future> Stream for Tasks<F> {
    type Item = F::Output;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<F::Output>> {
        self.0.poll_next_unpin(cx)
    }
}

impl<F> Drop for Tasks<F> {
    fn drop(&mut self) {
        // If one future's destructor panics, `FuturesUnordered` leaks the others, whose locks would then be
        // renewed forever. A `Vec` drops them all.
        let futures: Vec<_> = mem::take(&mut self.0).into_iter().collect();
        drop(futures);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::rc::Rc;

    #[test]
    fn all_futures_are_dropped_when_one_destructor_panics() {
        struct Work(Rc<()>, bool);

        impl Drop for Work {
            fn drop(&mut self) {
                assert!(!self.1, "a destructor panics");
            }
        }

        let lock = Rc::new(());
        let work = [false, true, false].map(|panics| Work(Rc::clone(&lock), panics));
        assert_eq!(Rc::strong_count(&work[0].0), 4);
        let tasks = Tasks(work.into_iter().map(Box::pin).collect());
        assert!(std::panic::catch_unwind(AssertUnwindSafe(|| drop(tasks))).is_err());
        assert_eq!(Rc::strong_count(&lock), 1);
    }
}
