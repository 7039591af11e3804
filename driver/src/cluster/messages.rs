//! Messages and requests from other members.

use super::shared::{Command, Handle};
use super::slot::{Wake, slot};
use crate::error::{Closed, ReplyError};
use crate::payload::IntoPayload;
use alloc::boxed::Box;
use alloc::sync::Arc;
use bytes::Bytes;
use core::future::poll_fn;
use core::pin::Pin;
use core::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use core::task::{Context, Poll, ready};
use futures_core::Stream;
use quorate_core::{Duration, NodeId, ReplyTo};

/// Maximum number of messages between the driver and the application. More messages wait in the node, in one queue
/// per sender.
const INBOX: usize = 256;

/// The way back to the caller of a request.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ReplyPath {
    Peer(ReplyTo),
    /// The number of a request of this node to itself.
    Own(u64),
}

/// A received message in the queue. It contains no handle, because an unread queue would then keep the node running.
#[derive(Debug)]
pub(crate) struct InboxMessage {
    pub(crate) from: NodeId,
    pub(crate) payload: Bytes,
    pub(crate) reply_to: Option<ReplyPath>,
    pub(crate) remaining: Option<Duration>,
}

/// The queue between the driver and all [`Messages`] of a node.
#[derive(Debug)]
pub(crate) struct Inbox {
    sender: async_channel::Sender<InboxMessage>,
    receiver: async_channel::Receiver<InboxMessage>,
    bytes: AtomicUsize,
    max_bytes: usize,
    /// Whether the driver found the queue full and must be woken when there is room.
    driver_waits: AtomicBool,
}

impl Inbox {
    pub(crate) fn new(max_bytes: usize) -> Self {
        let (sender, receiver) = async_channel::bounded(INBOX);
        Self {
            sender,
            receiver,
            bytes: AtomicUsize::new(0),
            max_bytes,
            driver_waits: AtomicBool::new(false),
        }
    }

    pub(crate) fn is_full(&self) -> bool {
        self.sender.len() >= INBOX || self.bytes.load(Ordering::SeqCst) >= self.max_bytes
    }

    /// Returns whether the driver may add a message. After `false`, the driver is woken when half of the queue is
    /// free and the byte limit is no longer reached.
    pub(crate) fn has_room(&self) -> bool {
        if !self.is_full() {
            return true;
        }
        self.driver_waits.store(true, Ordering::SeqCst);
        // Check again: a reader that emptied the queue before the flag was set does not wake the driver.
        !self.is_full()
    }

    pub(crate) fn push(&self, message: InboxMessage) {
        debug_assert!(self.sender.len() < INBOX, "the message would be lost");
        let len = message.payload.len();
        self.bytes.fetch_add(len, Ordering::SeqCst);
        // Only the driver adds messages, and only after `has_room`. So this fails only if the queue is closed, and
        // then there is no reader for the message.
        if self.sender.try_send(message).is_err() {
            self.bytes.fetch_sub(len, Ordering::SeqCst);
        }
    }

    pub(crate) fn close(&self) {
        self.sender.close();
    }

    /// Updates the byte count after a message was taken out. Returns whether the driver must be woken.
    fn record_removal(&self, message: &InboxMessage) -> bool {
        let len = message.payload.len();
        let left = self.bytes.fetch_sub(len, Ordering::SeqCst) - len;
        let half_free = self.receiver.len() <= INBOX / 2 && left < self.max_bytes;
        half_free
            && self.driver_waits.load(Ordering::SeqCst)
            && self.driver_waits.swap(false, Ordering::SeqCst)
    }
}

/// A stream of the messages and requests that were sent to this node, except those of topics.
///
/// All `Messages` of a node share one queue, and each message goes to one of them. Messages of one sender keep their
/// order. The stream ends when the node has left the cluster. It is a [handle](crate::Cluster) that keeps the node
/// running.
///
/// # Limits
/// Up to 256 unread messages wait here, and up to `message_queue_size` per sender in the node. After that, the sender
/// has to wait, and **so do its messages for [topics](crate::Topic)**. Other senders are not affected.
#[derive(Debug)]
pub struct Messages {
    receiver: Pin<Box<async_channel::Receiver<InboxMessage>>>,
    handle: Arc<Handle>,
}

impl Messages {
    pub(crate) fn new(handle: Arc<Handle>) -> Self {
        Self {
            receiver: Box::pin(handle.shared.inbox.receiver.clone()),
            handle,
        }
    }

    /// Waits for the next message. Returns `None` when the node has left and all messages were read.
    ///
    /// # Cancel safety
    /// Cancel safe: dropping the future loses no message.
    pub async fn next(&mut self) -> Option<Incoming> {
        poll_fn(|cx| Pin::new(&mut *self).poll_next(cx)).await
    }

    /// Returns the next message if there is one, without waiting.
    pub fn try_next(&mut self) -> Option<Incoming> {
        self.receiver.try_recv().ok().map(|message| self.receive(message))
    }

    fn receive(&self, message: InboxMessage) -> Incoming {
        if self.handle.shared.inbox.record_removal(&message) {
            self.handle.shared.doorbell.ring();
        }
        Incoming {
            from: message.from,
            payload: message.payload,
            remaining: message.remaining,
            request: message.reply_to.map(|to| OpenRequest {
                to,
                replied: false,
                handle: Arc::clone(&self.handle),
            }),
            _handle: Arc::clone(&self.handle),
        }
    }
}

impl Clone for Messages {
    fn clone(&self) -> Self {
        Self::new(Arc::clone(&self.handle))
    }
}

impl Stream for Messages {
    type Item = Incoming;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Incoming>> {
        let message = ready!(self.receiver.as_mut().poll_next(cx));
        Poll::Ready(message.map(|message| self.receive(message)))
    }
}

/// A message or request from another member, or from this node itself. It is a [handle](crate::Cluster) that keeps the node running.
///
/// Reply to each request or drop it. If a request is dropped, its caller gets no reply and waits until its timeout.
///
/// # Limits
/// At most `send_queue_size` + `window_messages` requests per sender can be open. A request is open until it is
/// answered, dropped or expired, even if its caller has given up. At the limit, the sender's node refuses new
/// requests to this node. However, it does not count requests whose callers have given up. New requests beyond the
/// limit then wait here, and so do all later messages of that sender.
#[derive(Debug)]
#[non_exhaustive]
pub struct Incoming {
    /// The sender.
    pub from: NodeId,
    /// The payload.
    pub payload: Bytes,
    /// Time until the caller's timeout, measured when the driver put the request into the queue. `None` if this is
    /// not a request.
    pub remaining: Option<Duration>,
    request: Option<OpenRequest>,
    _handle: Arc<Handle>,
}

/// A request without a reply. It is separate from [`Incoming`], so that fields can be moved out of `Incoming`.
#[derive(Debug)]
struct OpenRequest {
    to: ReplyPath,
    /// Whether the driver has received the reply.
    replied: bool,
    handle: Arc<Handle>,
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        if !self.replied {
            self.handle.shared.close_request(self.to, None);
        }
    }
}

impl Incoming {
    /// Returns whether this is a request, whose sender waits for a reply.
    pub const fn is_request(&self) -> bool {
        self.request.is_some()
    }

    /// Replies to the request. Returns when this node has accepted the reply, before the caller receives it.
    ///
    /// # Errors
    /// After an error, the caller does not get this reply.
    ///
    /// - [`ReplyError::NotARequest`] if this is not a request.
    /// - [`ReplyError::Refused`] if the reply is too large or too late, or if too many replies to this member are in
    ///   transit.
    /// - [`ReplyError::Closed`] if the node has left the cluster.
    ///
    /// # Cancel safety
    /// If the future is dropped, the reply is either sent as a whole or not at all. In the second case, the request
    /// counts as dropped.
    ///
    /// # Limits
    /// At most 1,024 replies and 1 MiB (or `max_message_size`, if that is more) can be in transit to one member.
    pub async fn reply(self, payload: impl IntoPayload) -> Result<(), ReplyError> {
        let mut request = self.request.ok_or(ReplyError::NotARequest)?;
        let (writer, mut reader) = slot(Wake::End);
        let command = Command::Reply(request.to, payload.into_payload(), Some(writer));
        request.handle.submit(command).await?;
        request.replied = true;
        match poll_fn(|cx| reader.poll_next(cx)).await {
            Some(Ok(result)) => result.map_err(ReplyError::Refused),
            Some(Err(_)) | None => Err(ReplyError::Closed(Closed)),
        }
    }

    /// Replies to the request without waiting. This is cheaper than [`Incoming::reply`] if there are many requests,
    /// but it does not report whether the node accepts the reply.
    ///
    /// # Errors
    /// After an error, the caller does not get this reply.
    ///
    /// - [`ReplyError::NotARequest`] if this is not a request.
    /// - [`ReplyError::Busy`] if 256 commands are queued for the driver.
    /// - [`ReplyError::Closed`] if the node has left the cluster.
    pub fn reply_now(self, payload: impl IntoPayload) -> Result<(), ReplyError> {
        let mut request = self.request.ok_or(ReplyError::NotARequest)?;
        let command = Command::Reply(request.to, payload.into_payload(), None);
        request.replied = request.handle.try_submit(command)?;
        match request.replied {
            true => Ok(()),
            false => Err(ReplyError::Busy),
        }
    }
}
