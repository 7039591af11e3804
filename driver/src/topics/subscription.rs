//! The receiving end of a subscription.

use super::{Format, Topic};
use crate::cluster::Cluster;
use crate::error::{MessageError, RequestError};
use crate::shared::coop::StreamBudget;
use crate::shared::unread::Values;
use bytes::Bytes;
use futures_core::Stream;
use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

/// The stream of values that [`Entities::subscribe`](crate::Entities::subscribe) returns.
///
/// The values arrive in order, each once and without a gap. The last item is an error, unless the instance has given a plain
/// reply. Dropping the stream cancels the subscription. It is a [handle](crate::Cluster) that keeps the node running.
#[must_use = "a subscription is cancelled when it is dropped"]
pub struct Subscription<R> {
    first: Option<Bytes>,
    /// `None` after the end, and for a plain reply.
    rest: Option<Values>,
    format: Format<R>,
    /// The error with which the stream ends, except for its cause.
    error: Box<RequestError>,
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
            error: Box::new(error),
            cluster: topic.cluster.clone(),
            budget: StreamBudget::new(&topic.cluster.handle.shared),
        }
    }

    /// Waits for the next value. Returns `None` after an error, and after a plain reply.
    ///
    /// # Cancel safety
    /// Cancel safe: dropping the future loses no value.
    pub async fn next(&mut self) -> Option<Result<R, RequestError>> {
        poll_fn(|cx| Pin::new(&mut *self).poll_next(cx)).await
    }

    fn poll_bytes(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, MessageError>>> {
        match (self.first.take(), &self.rest) {
            (None, Some(rest)) => {
                let now = self.cluster.instant();
                self.budget
                    .poll(cx, now, |cx| rest.poll_next(cx.waker()))
                    .map(Some)
            }
            (first, _) => Poll::Ready(first.map(Ok)),
        }
    }
}

impl<R> Stream for Subscription<R> {
    type Item = Result<R, RequestError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let item = ready!(self.poll_bytes(cx)).map(|value| self.format.read_reply(value?));
        if !matches!(item, Some(Ok(_))) {
            self.rest = None;
        }
        Poll::Ready(item.map(|value| {
            value.map_err(|cause| RequestError {
                cause,
                ..(*self.error).clone()
            })
        }))
    }
}

impl<R> fmt::Debug for Subscription<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Subscription")
            .field("topic", &self.error.topic)
            .field("key", &self.error.key)
            .finish_non_exhaustive()
    }
}
