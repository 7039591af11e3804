//! Notifications about changes of a lock.

use super::query::Query;
use super::{LockInfo, lock_key};
use crate::cluster::{Call, Cluster};
use crate::error::{Closed, LockError};
use crate::shared::command::{Command, LockCommand};
use crate::shared::slot::Wake;
use futures_core::Stream;
use quorate_core::LockKey;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

impl Cluster {
    /// Watches a lock. The returned stream yields the holders and waiters of the lock now and after each change.
    ///
    /// # Errors
    /// - [`LockError::Invalid`] if the key is empty or longer than 255 bytes.
    /// - [`LockError::TooManyRequests`] if this node already has 1,024 watches.
    /// - [`LockError::Closed`] if the node is leaving or has left the cluster.
    ///
    /// # Cancel safety
    /// Cancel safe: if the future is dropped before it completes, nothing is watched.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(cluster: quorate_driver::Cluster) -> Result<(), Box<dyn std::error::Error>> {
    /// let mut watch = cluster.watch_lock("orders/export").await?;
    /// while let Some(info) = watch.next().await {
    ///     match info.holders.first() {
    ///         Some(holder) => println!("held by {} under token {:?}", holder.owner, holder.token),
    ///         None => println!("not held, {} requests wait", info.waiters.len()),
    ///     }
    /// }
    /// println!("this node has left the cluster");
    /// # Ok(())
    /// # }
    /// ```
    pub async fn watch_lock(&self, key: impl Into<String>) -> Result<LockWatch, LockError> {
        let key = lock_key(&key.into())?;
        let command = |slot| Command::Lock(LockCommand::Watch(key.clone(), slot));
        let mut call = Call::begin(&self.handle, Wake::Each, command).await?;
        match call.next().await {
            Some(Ok(result)) => result?,
            Some(Err(Closed)) | None => return Err(Closed.into()),
        }
        Ok(LockWatch {
            call: Some(call),
            cluster: self.clone(),
            key,
            changed: false,
            query: Query::default(),
        })
    }
}

/// A stream of the holders and waiters of a lock: those at the call of [`Cluster::watch_lock`], and those after each change.
///
/// It ends when the node leaves the cluster.
/// Dropping it ends the watch. It is a [handle](crate::Cluster) that keeps the node running.
///
/// # Limits
/// Without a quorum, no change is reported. Changes in quick succession are reported as one. A report can be equal to
/// the one before. The coordinator keeps 4,096 watches of all nodes together. More watches read their lock once a second.
#[derive(Debug)]
pub struct LockWatch {
    /// `None` after the end of the stream.
    call: Option<Call<Result<(), quorate_core::LockError>>>,
    cluster: Cluster,
    key: LockKey,
    /// Whether the lock has changed since its state was last returned.
    changed: bool,
    query: Query<Option<LockInfo>>,
}

impl LockWatch {
    /// Waits until the lock has changed since the last item, and returns its state as [`Cluster::lock_info`] does. The
    /// first call returns as soon as the group answers. Returns `None` at the end.
    ///
    /// # Cancel safety
    /// Cancel safe: dropping the future loses no change.
    pub async fn next(&mut self) -> Option<LockInfo> {
        poll_fn(|cx| self.poll(cx)).await
    }

    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<LockInfo>> {
        let Some(call) = &mut self.call else {
            return Poll::Ready(None);
        };
        if !self.changed {
            self.changed = matches!(ready!(call.reader.poll_next(cx)), Some(Ok(Ok(()))));
        }
        let info = match self.changed {
            true => ready!(
                self.query
                    .poll(cx, || lock_state(self.cluster.clone(), self.key.clone()))
            ),
            false => None,
        };
        self.changed = false;
        if info.is_none() {
            self.call = None;
        }
        Poll::Ready(info)
    }
}

impl Stream for LockWatch {
    type Item = LockInfo;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<LockInfo>> {
        self.poll(cx)
    }
}

/// Returns the state of a lock as soon as the group answers, or `None` if it never will.
async fn lock_state(cluster: Cluster, key: LockKey) -> Option<LockInfo> {
    loop {
        // Listen before the query, so that the end of another one is not missed.
        let query_ended = cluster.handle.shared.query_ended.listen();
        match cluster.lock_info(&*key).await {
            Ok(info) => return Some(info),
            Err(LockError::TooManyRequests) => query_ended.await,
            Err(error) if error.retry_after().is_some() => {}
            Err(_) => return None,
        }
    }
}
