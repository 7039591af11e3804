//! Results of messages and requests, one per member.

use super::{Call, Outcome};
use crate::error::SendError;
use alloc::vec::Vec;
use bytes::Bytes;
use core::future::poll_fn;
use core::pin::Pin;
use core::task::{Context, Poll, ready};
use futures_core::Stream;
use quorate_core::{DeliveryError, NodeId};

/// The result of a broadcast for one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Delivery {
    /// The recipient.
    pub to: NodeId,
    /// `Ok` if the message is in the member's queue.
    pub result: Result<(), DeliveryError>,
}

/// The answer of one member to a request.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Answer {
    /// The member that answered, or failed to answer.
    pub from: NodeId,
    /// The reply, or why there is none.
    pub result: Result<Bytes, DeliveryError>,
}

/// A stream of the answers to a request to all members, in the order of arrival.
///
/// The stream ends when every member has answered, left or failed, or after the first `Err` item. Dropping it cancels
/// the requests that have no answer yet. It is a [handle](crate::Cluster) that keeps the node running.
#[derive(Debug)]
pub struct Answers {
    call: Call<Outcome>,
    ended: bool,
}

impl Answers {
    pub(super) fn new(call: Call<Outcome>) -> Self {
        Self { call, ended: false }
    }

    /// Waits for the next answer. Returns `None` at the end.
    ///
    /// # Errors
    /// Those of [`Cluster::request_all`](crate::Cluster::request_all), as the last item.
    ///
    /// # Cancel safety
    /// Cancel safe: dropping the future loses no answer.
    pub async fn next(&mut self) -> Option<Result<Answer, SendError>> {
        poll_fn(|cx| self.poll(cx)).await
    }

    pub(super) async fn all(mut self) -> Result<Vec<Answer>, SendError> {
        let mut answers = Vec::new();
        while let Some(answer) = self.next().await {
            answers.push(answer?);
        }
        Ok(answers)
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Answer, SendError>>> {
        while !self.ended {
            let error = match ready!(self.call.reader.poll_next(cx)) {
                Some(Ok(Outcome::Target(Some(from), result))) => {
                    return Poll::Ready(Some(Ok(Answer { from, result })));
                }
                Some(Ok(Outcome::Target(None, Ok(_)))) => continue,
                Some(Ok(Outcome::Target(None, Err(error)))) => error.into(),
                Some(Ok(Outcome::Refused(error))) => error.into(),
                Some(Err(closed)) => SendError::Closed(closed),
                None => break,
            };
            self.ended = true;
            return Poll::Ready(Some(Err(error)));
        }
        self.ended = true;
        Poll::Ready(None)
    }
}

impl Stream for Answers {
    type Item = Result<Answer, SendError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poll(cx)
    }
}
