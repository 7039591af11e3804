//! Queries that the streams of locks send.

use crate::sync::{Mutex, PoisonError};
use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

/// The open query of a stream. The next poll continues it, so a dropped `next` future loses no answer.
///
/// The mutex is never locked. It lets threads share the stream, although they cannot share its future.
pub(super) struct Query<T>(Mutex<Option<Pin<Box<dyn Future<Output = T> + Send>>>>);

impl<T> Query<T> {
    /// Polls the open query. If there is none, `begin` returns one.
    pub(super) fn poll<F>(&mut self, cx: &mut Context<'_>, begin: impl FnOnce() -> F) -> Poll<T>
    where
        F: Future<Output = T> + Send + 'static,
    {
        let open = self.0.get_mut().unwrap_or_else(PoisonError::into_inner);
        let query = open.get_or_insert_with(|| Box::pin(begin()));
        let output = ready!(query.as_mut().poll(cx));
        *open = None;
        Poll::Ready(output)
    }
}

impl<T> Default for Query<T> {
    fn default() -> Self {
        Self(Mutex::new(None))
    }
}

impl<T> fmt::Debug for Query<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Query").finish_non_exhaustive()
    }
}
