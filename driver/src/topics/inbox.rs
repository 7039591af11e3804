//! The inbox, through which the holder of a lock takes its requests.

use super::{Format, Topic};
#[cfg(doc)]
use crate::MessageError;
use crate::locking::Lease;
use crate::log::MESSAGES;
use crate::mailbox::{Mailbox, Responder};
use crate::shared::coop::StreamBudget;
use crate::sync::EventListener;
use bytes::Bytes;
use futures_core::Stream;
use futures_util::task::AtomicWaker;
use quorate_core::{DeliveryError, Duration, NodeId};
use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};

/// Default for the time in which work with an inbox saves its state.
pub(crate) const SAVE_WITHIN: Duration = Duration::from_secs(10);

impl<Q, R> Topic<Q, R> {
    /// Opens the inbox for the requests of this topic to a [shard](crate::Shards::request) or a
    /// [leader](crate::Election::request). `lease` is the lease of the shard's work, or of the leadership. Requests wait
    /// at their callers until the inbox is open, so open it after the state is loaded.
    ///
    /// Work can have one inbox for each topic. A second inbox for a topic ends the first. The inbox of any other lease
    /// ends at once, and that is logged.
    ///
    /// When its shard moves, work with an inbox has 10 s to end, unless [`finish_within`](crate::Shards::finish_within) is
    /// set. [`shutdown_within`](crate::Cluster::shutdown_within) also waits for a [`Leadership`](crate::Leadership) that
    /// has opened an inbox, until that leadership is dropped.
    ///
    /// ```no_run
    /// # #[cfg(feature = "serde")]
    /// # async fn example(cluster: quorate_driver::Cluster) -> Result<(), Box<dyn std::error::Error>> {
    /// # async fn load(token: u64) -> u64 { 0 }
    /// # async fn save(token: u64, last: u64) {}
    /// let ids = &cluster.topic::<(), u64>("next id");
    /// let work = |lease: quorate_driver::Lease| async move {
    ///     let mut last = load(lease.token()).await;
    ///     let mut inbox = ids.inbox(&lease);
    ///     while let Some(((), reply)) = inbox.next().await {
    ///         last += 1;
    ///         save(lease.token(), last).await;
    ///         reply.send(last);
    ///     }
    /// };
    /// cluster.elect("ids").lead(work).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn inbox(&self, lease: &Lease) -> Inbox<Q, R> {
        let mailbox = self.cluster.mailboxes.open_inbox(lease, &self.name);
        if mailbox.is_none() && lease.is_held() {
            let (topic, key) = (&*String::from_utf8_lossy(&self.name), lease.key());
            tracing::warn!(target: MESSAGES, topic, key, "an inbox ends at once, because its lease is not that of a shard or a leader");
        }
        let mut inbox = Inbox::new(self, mailbox, lease.clone());
        let lease = lease.clone();
        inbox.finish = Some(Box::pin(async move { lease.finish_requested().await }));
        inbox
    }
}

/// The requests of one topic for an [entity](crate::Entities), or for the work of a [shard or a leader](Topic::inbox).
///
/// The inbox is a stream of requests, each with its [`Reply`]. It ends when the work has to end, and no request reaches
/// the work after that. So the state that the work saves after its loop is final. A request that was not taken from the
/// inbox goes to the next holder, and its caller only waits.
///
/// `for_each_concurrent` of the crate `futures` serves requests side by side, and returns when all of them are done.
///
/// # Limits
/// The requests in one inbox have up to eight times `window_bytes` (8 MiB), and those in all inboxes of a node 64 times
/// `window_bytes`. While half of that room is taken, or 32,768 requests wait, only inboxes with less than 2 KiB take more.
/// Each request counts 256 bytes more than
/// its size. More requests fail at once with [`MessageError::Full`].
///
/// A request leaves the inbox when it has [waited too long](Topic#overload), and when its caller drops the future.
#[must_use = "requests wait until they are taken from the inbox"]
pub struct Inbox<Q, R> {
    /// `None` if no request can reach the work.
    mailbox: Option<Mailbox>,
    lease: Lease,
    /// Wakes an entity whose lease is at risk.
    lease_listener: Option<EventListener>,
    topic: Bytes,
    requests: Format<Q>,
    replies: Format<R>,
    budget: StreamBudget,
    /// The entity instance that this inbox belongs to, as long as it exists.
    instance: Weak<InstanceGuard>,
    /// Waits until the work has to finish. `None` for an entity, which serves until its shard has its turn.
    finish: Option<Pin<Box<dyn Future<Output = ()> + Send + Sync>>>,
}

impl<Q, R> Inbox<Q, R> {
    fn new(topic: &Topic<Q, R>, mailbox: Option<Mailbox>, lease: Lease) -> Self {
        Self {
            mailbox,
            lease,
            lease_listener: None,
            topic: topic.name.clone(),
            requests: topic.requests,
            replies: topic.replies,
            budget: StreamBudget::new(&topic.cluster.handle.shared),
            instance: Weak::new(),
            finish: None,
        }
    }

    /// Creates the inbox of an entity instance, which must keep `instance` until it is dropped.
    pub(crate) fn for_instance(
        topic: &Topic<Q, R>,
        mailbox: Mailbox,
        lease: Lease,
        instance: &Arc<InstanceGuard>,
    ) -> Self {
        let mut inbox = Self::new(topic, Some(mailbox), lease);
        inbox.instance = Arc::downgrade(instance);
        // The entity task yields to the runtime on behalf of all its instances.
        inbox.budget = StreamBudget::nested();
        inbox
    }

    /// Returns the lease under which the work runs. Its [token](Lease::token) fences the writes of the work.
    ///
    /// The lease of an entity ends when its shard is [suspended](crate::Entities#crashes-and-outages). If the shard resumes, this
    /// method returns a new lease with the same token.
    pub fn lease(&self) -> Lease {
        self.lease.latest()
    }

    /// Waits for the next request. Returns `None` when the work has to end.
    ///
    /// For an entity, `None` means "save now", so it is never returned while the lease is lost or suspended. The
    /// call stays pending until the lease resumes or the instance is dropped. An inbox that belongs to a shard or
    /// a leader, or that has outlived its instance in another task, also ends when the lock is lost. Only
    /// fencing protects a save after that.
    ///
    /// A request that cannot be read fails with [`MessageError::BadRequest`], and is logged and skipped.
    ///
    /// # Cancel safety
    /// Cancel safe: dropping the future loses no request.
    pub async fn next(&mut self) -> Option<(Q, Reply<R>)> {
        poll_fn(|cx| Pin::new(&mut *self).poll_next(cx)).await
    }

    fn must_end(&mut self, cx: &mut Context<'_>) -> bool {
        let is_finishing = self
            .finish
            .as_mut()
            .is_some_and(|finish| finish.as_mut().poll(cx).is_ready());
        if is_finishing {
            self.finish = None;
        }
        is_finishing || (!self.lease.is_lock_held() && self.lease.has_ended())
    }

    /// Returns `Pending` while a resumable lease is at risk. The present steps can then end before the instances sleep.
    fn poll_lease(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let may_go_on = |lease: &Lease| !lease.is_resumable() || !lease.is_at_risk() || lease.has_ended();
        self.lease.poll_until(&mut self.lease_listener, cx, may_go_on)
    }

    /// Returns `Pending` while this inbox's instance must not save, because it may have a successor.
    fn poll_may_save(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Some(instance) = self.instance.upgrade() else {
            return Poll::Ready(());
        };

        instance.inbox.register(cx.waker());
        self.lease
            .poll_until(&mut self.lease_listener, cx, |lease| !lease.must_stop_work())
    }

    fn poll_request(&mut self, cx: &mut Context<'_>) -> Poll<Option<(Q, Reply<R>)>> {
        let is_held_back = self.poll_lease(cx).is_pending();
        let must_end = self.must_end(cx);
        let Self {
            mailbox: Some(mailbox),
            lease,
            requests,
            replies,
            budget,
            topic,
            ..
        } = self
        else {
            return Poll::Ready(None);
        };

        if must_end {
            mailbox.close();
        }
        let now = mailbox.now();
        if is_held_back {
            return mailbox.poll_stopped(cx, now).map(|()| None);
        }

        loop {
            let taken = budget.poll(cx, now, |cx| mailbox.poll_take(cx, now));
            let Some((request, responder)) = ready!(taken) else {
                return Poll::Ready(None);
            };

            match requests.read_request(request) {
                Ok(request) => {
                    let reply = Reply {
                        responder,
                        lease: lease.clone(),
                        format: *replies,
                    };
                    return Poll::Ready(Some((request, reply)));
                }
                Err(error) => {
                    mailbox.report_unreadable(topic, responder.sender(), &error);
                    responder.answer(Err(error));
                }
            }
        }
    }
}

impl<Q, R> Stream for Inbox<Q, R> {
    type Item = (Q, Reply<R>);

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let request = ready!(self.poll_request(cx));
        if request.is_none() {
            ready!(self.poll_may_save(cx));
        }
        Poll::Ready(request)
    }
}

impl<Q, R> Drop for Inbox<Q, R> {
    fn drop(&mut self) {
        // The requests of an entity wait for its next instance.
        if let (Some(mailbox), Some(_)) = (&self.mailbox, &self.finish) {
            mailbox.close();
        }
    }
}

impl<Q, R> fmt::Debug for Inbox<Q, R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Inbox")
            .field("lease", &self.lease)
            .finish_non_exhaustive()
    }
}

/// Lives as long as an entity instance, and wakes an inbox that outlives that instance.
#[derive(Debug, Default)]
pub(crate) struct InstanceGuard {
    inbox: AtomicWaker,
}

impl Drop for InstanceGuard {
    fn drop(&mut self) {
        self.inbox.wake();
    }
}

/// The way to answer one request from an [`Inbox`]. It can be kept, and passed to another task or thread. The reply to a
/// subscription goes to [`Subscribers::add`](crate::Subscribers::add).
///
/// If it is dropped, or if the work ends before it is sent, the caller gets [`MessageError::Dropped`].
#[must_use = "the request fails if its reply is dropped"]
pub struct Reply<R> {
    responder: Responder,
    lease: Lease,
    format: Format<R>,
}

impl<R> Reply<R> {
    pub(super) fn into_parts(self) -> (Responder, Lease, Format<R>) {
        (self.responder, self.lease, self.format)
    }

    /// Returns the node that has sent the request, which can be this node.
    pub const fn sender(&self) -> NodeId {
        self.responder.sender()
    }

    /// Sends the reply, and does not wait. It sends nothing after the work has ended, or while the lock is not held.
    ///
    /// If the value cannot be written, or is larger than `max_message_size`, the caller gets [`MessageError::BadReply`].
    pub fn send(self, value: R) {
        let reply = self.format.write_reply(&value);
        self.responder.answer(if self.lease.is_lock_held() {
            reply
        } else {
            Err(DeliveryError::Dropped)
        });
    }
}

impl<R> fmt::Debug for Reply<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reply")
            .field("sender", &self.sender())
            .finish_non_exhaustive()
    }
}
