//! The receiving end of a subscription.

use super::{Format, Topic};
use crate::cluster::Cluster;
use crate::coop::StreamBudget;
use crate::error::{MessageError, RequestError};
use crate::mailbox::unread::Values;
use bytes::Bytes;
use futures_core::Stream;
use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

/// The stream of values that [`Entities::subscribe`](crate::Entities::subscribe) returns.
///
/// Values arrive in order, with no duplicates or gaps. The last item is an error, unless the instance sent a
/// plain reply. Dropping the stream cancels the subscription. It is a [handle](crate::Cluster) that keeps the
/// node running.
///
/// # Limits
/// A replica stores each value once for all its subscriptions to the same key. A subscription that falls about
/// eight times `window_bytes` (8 MiB) behind loses its unread values and ends with [`MessageError::TooSlow`],
/// without affecting the others. If all unread values on the replica reach 64 times `window_bytes`, the
/// slowest subscriptions of the set with the most unread bytes end in the same way.
#[must_use = "a subscription is cancelled when it is dropped"]
pub struct Subscription<R> {
    first: Option<Bytes>,
    /// `None` after the stream has ended, or if the instance sent a plain reply.
    rest: Option<Values>,
    format: Format<R>,
    /// The template for the error that ends the stream. Only its cause is replaced.
    error: RequestError,
    cluster: Cluster,
    budget: StreamBudget,
}

impl<R> Subscription<R> {
    pub(crate) fn new<Q>(
        topic: &Topic<Q, R>,
        first: Bytes,
        rest: Option<Values>,
        error: RequestError,
    ) -> Self {
        Self {
            first: Some(first),
            rest,
            format: topic.replies,
            error,
            cluster: topic.cluster.clone(),
            budget: StreamBudget::new(&topic.cluster.handle.shared),
        }
    }

    /// Waits for the next value. Returns `None` after an error or a plain reply.
    ///
    /// # Cancel safety
    /// Cancel safe: dropping the future loses no value.
    pub async fn next(&mut self) -> Option<Result<R, RequestError>> {
        poll_fn(|cx| Pin::new(&mut *self).poll_next(cx)).await
    }

    fn poll_bytes(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, MessageError>>> {
        if let Some(first) = self.first.take() {
            return Poll::Ready(Some(Ok(first)));
        }
        let Some(rest) = &self.rest else {
            return Poll::Ready(None);
        };

        let now = self.cluster.instant();
        self.budget
            .poll(cx, now, |cx| rest.poll_next(cx.waker()))
            .map(Some)
    }
}

impl<R> Stream for Subscription<R> {
    type Item = Result<R, RequestError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Some(bytes) = ready!(self.poll_bytes(cx)) else {
            return Poll::Ready(None);
        };

        match bytes.and_then(|bytes| self.format.read_reply(bytes)) {
            Ok(value) => Poll::Ready(Some(Ok(value))),
            Err(cause) => {
                // Even an undecodable value ends the stream, because skipping it would leave a gap.
                self.rest = None;

                let error = RequestError {
                    cause,
                    ..self.error.clone()
                };
                Poll::Ready(Some(Err(error)))
            }
        }
    }
}

impl<R> fmt::Debug for Subscription<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Subscription")
            .field("topic", &self.error.topic())
            .field("key", &self.error.key())
            .finish_non_exhaustive()
    }
}
