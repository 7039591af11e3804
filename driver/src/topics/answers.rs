//! The answers of all nodes to a message or request.

use super::Format;
use crate::cluster::Call;
use crate::command::Outcome;
use crate::error::MessageError;
use futures_core::Stream;
use quorate_core::NodeId;
use std::fmt;
use std::future::poll_fn;
use std::ops::Deref;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

/// One node's answer to a broadcast.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Answer<R> {
    /// The node that answered, or failed to answer.
    pub from: NodeId,
    /// The reply, or why there is none.
    pub result: Result<R, MessageError>,
}

/// Each node's answer to [`Topic::broadcast`](crate::Topic::broadcast) or
/// [`Topic::request_all`](crate::Topic::request_all), in order of arrival. Dereferences to a slice.
///
/// Getting this list only means that the message has departed. It may have failed at any node, or at all of
/// them, so the compiler warns if you ignore the list:
///
/// ```compile_fail
/// # use quorate_driver as quorate;
/// # #![deny(unused_must_use)]
/// # async fn example(cluster: quorate::Cluster) -> Result<(), quorate::MessageError> {
/// cluster.byte_topic("news").broadcast(&"hello".into()).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "the message may have failed at some or all nodes: check `all_ok()`, or use `cast_all`"]
pub struct AnswerList<R = ()>(Vec<Answer<R>>);

impl<R> AnswerList<R> {
    /// Returns whether every node has answered without an error. That includes the case of no nodes at all.
    ///
    /// A member that does not serve the topic, such as an agent, answers [`MessageError::NotServed`]. If your
    /// cluster has such members, look at the individual answers instead.
    pub fn all_ok(&self) -> bool {
        self.iter().all(|answer| answer.result.is_ok())
    }
}

impl<R> Deref for AnswerList<R> {
    type Target = [Answer<R>];

    fn deref(&self) -> &[Answer<R>] {
        &self.0
    }
}

impl<R> IntoIterator for AnswerList<R> {
    type Item = Answer<R>;
    type IntoIter = std::vec::IntoIter<Answer<R>>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}

impl<'a, R> IntoIterator for &'a AnswerList<R> {
    type Item = &'a Answer<R>;
    type IntoIter = std::slice::Iter<'a, Answer<R>>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

/// A stream of the answers to [`Topic::request_each`](crate::Topic::request_each), in order of arrival.
///
/// The stream yields one answer per node, unless this node's driver stops. It is a [handle](crate::Cluster)
/// that keeps the node running.
pub struct Answers<R> {
    call: Call<Outcome>,
    format: Format<R>,
}

impl<R> Answers<R> {
    pub(super) const fn new(call: Call<Outcome>, format: Format<R>) -> Self {
        Self { call, format }
    }

    /// Waits for the next answer. Returns `None` after the last one.
    ///
    /// # Cancel safety
    /// Cancel safe: dropping the future loses no answer.
    pub async fn next(&mut self) -> Option<Answer<R>> {
        poll_fn(|cx| Pin::new(&mut *self).poll_next(cx)).await
    }

    pub(super) async fn all(mut self) -> Result<AnswerList<R>, MessageError> {
        // Decode the replies only at the end, so that this future is `Send` even if `R` is not.
        let mut outcomes = Vec::new();
        while let Some(outcome) = self.call.next().await {
            outcomes.push(outcome?);
        }

        let answers = outcomes.into_iter().filter_map(|outcome| self.read(outcome));
        Ok(AnswerList(answers.collect()))
    }

    fn read(&self, outcome: Outcome) -> Option<Answer<R>> {
        let Outcome::Answer(from, result) = outcome else {
            return None;
        };
        let result = result.and_then(|reply| self.format.read_reply(reply));
        Some(Answer { from, result })
    }
}

impl<R> Stream for Answers<R> {
    type Item = Answer<R>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Answer<R>>> {
        let outcome = ready!(self.call.reader.poll_next(cx)).and_then(Result::ok);
        Poll::Ready(outcome.and_then(|outcome| self.read(outcome)))
    }
}

impl<R> fmt::Debug for Answers<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Answers").finish_non_exhaustive()
    }
}
