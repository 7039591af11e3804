//! Runs several futures in one task, without a runtime.

use core::future::poll_fn;
use core::pin::pin;
use core::task::Poll;

/// Returns the output of `future`, or `None` if `stop` ends first. `stop` is polled first.
pub(crate) async fn unless<T>(stop: impl Future, future: impl Future<Output = T>) -> Option<T> {
    let (mut stop, mut future) = (pin!(stop), pin!(future));
    poll_fn(|cx| match stop.as_mut().poll(cx) {
        Poll::Ready(_) => Poll::Ready(None),
        Poll::Pending => future.as_mut().poll(cx).map(Some),
    })
    .await
}
