//! Watching a lock for changes.

use super::query::Query;
use super::{LockInfo, lock_key};
use crate::cluster::{Call, Cluster};
use crate::command::{Command, LockCommand, Origin};
use crate::delivery::slot::Wake;
use crate::error::{Closed, LockError};
use futures_core::Stream;
use quorate_core::LockKey;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

impl Cluster {
    /// Watches a lock. The returned stream yields the lock's current holders and waiters, and then yields
    /// them again after each change.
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
    /// # use quorate_driver as quorate;
    /// # async fn example(cluster: quorate::Cluster) -> Result<(), Box<dyn std::error::Error>> {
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
        self.watch_lock_as(Origin::Application, &key.into()).await
    }

    pub(crate) async fn watch_lock_as(&self, origin: Origin, key: &str) -> Result<LockWatch, LockError> {
        let key = lock_key(key)?;
        let command = |slot| Command::Lock(LockCommand::Watch(key.clone(), origin, slot));
        let mut call = Call::begin(&self.handle, Wake::Each, command);

        // The first item only tells whether the node has accepted the watch.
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

/// A stream of a lock's holders and waiters: first those at the time of [`Cluster::watch_lock`], then those
/// after each change.
///
/// The stream ends when the node leaves the cluster, and dropping it cancels the watch. It is a
/// [handle](crate::Cluster) that keeps the node running.
///
/// # Limits
/// No changes are reported without a quorum. Changes in quick succession are reported as one, and a report
/// can equal the previous one. The coordinator keeps up to 4,096 watches across all nodes. Any further
/// watches poll their lock once a second.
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
    /// Waits until the lock has changed since the last item, and returns its state as [`Cluster::lock_info`]
    /// does. The first call returns as soon as the cluster answers. Returns `None` once the stream has ended.
    ///
    /// # Cancel safety
    /// Cancel safe: dropping the future loses no change.
    pub async fn next(&mut self) -> Option<LockInfo> {
        poll_fn(|cx| self.poll(cx)).await
    }

    /// Waits until the lock has changed, without reading its state. Cancel safe.
    pub(crate) async fn changed(&mut self) -> Result<(), Closed> {
        poll_fn(|cx| self.poll_notification(cx)).await
    }

    fn poll_notification(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Closed>> {
        let Some(call) = &mut self.call else {
            return Poll::Ready(Err(Closed));
        };

        let notification = ready!(call.reader.poll_next(cx));
        if !matches!(notification, Some(Ok(Ok(())))) {
            self.call = None;
            return Poll::Ready(Err(Closed));
        }
        Poll::Ready(Ok(()))
    }

    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<LockInfo>> {
        // Remember the notification, because reading the lock's state can take several polls.
        if !self.changed {
            if ready!(self.poll_notification(cx)).is_err() {
                return Poll::Ready(None);
            }
            self.changed = true;
        }

        let begin = || lock_state(self.cluster.clone(), self.key.clone());
        let info = ready!(self.query.poll(cx, begin));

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
        match cluster.lock_info_as(Origin::Internal, &*key).await {
            Ok(info) => return Some(info),
            Err(error) if error.retry_after().is_some() => {}
            Err(_) => return None,
        }
    }
}
