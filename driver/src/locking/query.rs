//! The queries behind lock lists and watches.

use crate::sync::{Mutex, PoisonError};
use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

/// A stream's query in flight. The next poll resumes it, so dropping a `next` future loses no answer.
///
/// The mutex is never locked. It only makes the stream `Sync`, which the future is not.
pub(super) struct Query<T>(Mutex<Option<Pin<Box<dyn Future<Output = T> + Send>>>>);

impl<T> Query<T> {
    /// Polls the query in flight. If there is none, calls `begin` to start one.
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
