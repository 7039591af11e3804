//! Runs the handlers of a topic.

use super::queues::{Queued, Reader};
use super::{Format, Topic};
use crate::cluster::concurrent::Tasks;
use crate::cluster::shared::Shared;
use crate::cluster::work::{Accepted, end_of_loop};
use crate::cluster::{Cluster, Lease, ReplyPath, unless};
use crate::envelope::encode_reply;
use crate::error::{MessageError, WorkError};
use crate::log;
use alloc::boxed::Box;
use alloc::format;
use alloc::string::{String, ToString as _};
use alloc::sync::Arc;
use bytes::Bytes;
use core::future::poll_fn;
use core::panic::AssertUnwindSafe;
use core::pin::pin;
use core::task::{Poll, ready};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use quorate_core::{Instant, NodeId};

/// The error of a handler. `?` converts any error into it, and `.into()` a text. The caller gets its text.
pub type HandlerError = Box<dyn core::error::Error + Send + Sync>;

/// The origin of a message, for its handler.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Caller {
    /// The sender, which can be this node.
    pub from: NodeId,
    /// The lease of this node, if the request is addressed to the [leader of an election](crate::Election::request) or
    /// to the [owner of a shard](crate::Shards::request). The handler then runs under that lock, as work does in
    /// [`LockBuilder::run`](crate::LockBuilder::run): it is dropped if the lock is lost. A planned handover waits up to
    /// `message_timeout` for it.
    pub lease: Option<Lease>,
    /// With a lease: this node, and when the sender stops waiting.
    deadline: Option<(Cluster, Instant)>,
}

impl Caller {
    /// Returns the value that the work of the shard or the leader has [shared](Lease::share). It waits while the work has
    /// shared nothing yet, for example because it still loads its state.
    ///
    /// # Errors
    /// If the request is not addressed to a shard or a leader, if the work has ended without a value, if the time limit
    /// of the request has passed, or if the value is not a `T`.
    ///
    /// # Cancel safety
    /// Cancel safe: dropping the future has no effect.
    pub async fn state<T: Send + Sync + 'static>(&self) -> Result<Arc<T>, HandlerError> {
        let (Some(lease), Some((cluster, deadline))) = (&self.lease, &self.deadline) else {
            return Err("the request is not addressed to a shard or a leader".into());
        };
        // Otherwise the handlers for one shard that hangs would use up the concurrency of the topic.
        let (key, left) = (lease.key(), deadline.saturating_since(cluster.instant()));
        let value = cluster.within(left, lease.shared_value()).await;
        let value = value.ok_or_else(|| format!("the work of {key:?} has not shared its state in time"))?;
        let value =
            value.ok_or_else(|| format!("the work of {key:?} has ended before it shared its state"))?;
        let other_type = |_| format!("the state of {key:?} is not a {}", core::any::type_name::<T>()).into();
        value.downcast().map_err(other_type)
    }
}

impl<Q, R> Topic<Q, R> {
    /// Calls `handler` for each message and request of this topic, until the node has left. Then it returns `Ok`, as all
    /// [loops](WorkError#loops) do.
    ///
    /// The topic is served from this call on, even before the future is polled. Call it right after the start of the node:
    /// for one second, the messages of other nodes wait for that, and later they fail with [`MessageError::NotServed`].
    ///
    /// Handlers begin in the order of arrival.
    /// They run concurrently in the task of this future, so they must not block. If a handler returns an error or
    /// panics, only its request fails. A request whose caller's time has passed is not handled.
    ///
    /// [`Cluster::shutdown_within`](crate::Cluster::shutdown_within) waits for all accepted messages. When all work under locks
    /// has ended, other nodes get [`MessageError::NotServed`].
    ///
    /// # Errors
    /// [`WorkError::Invalid`], at once, if the name is out of range or this node serves the topic already.
    ///
    /// # Cancel safety
    /// Dropping the future drops the running handlers, whose callers get [`MessageError::Dropped`]. The callers of
    /// waiting requests get [`MessageError::NotServed`], and waiting messages are logged.
    ///
    /// # Limits
    /// The queue of the topic has room for `message_queue_size` (256) messages, with eight times `window_bytes` (8 MiB)
    /// in total. Further senders wait. Up to 64 times `window_bytes` of replies wait for the network. Beyond that,
    /// callers get [`MessageError::BadReply`].
    pub fn serve<H, F>(&self, mut handler: H) -> impl Future<Output = Result<(), WorkError>> + use<H, F, Q, R>
    where
        H: FnMut(Q, Caller) -> F,
        F: Future<Output = Result<R, HandlerError>>,
    {
        let reader = self.check_name().and_then(|()| {
            let reader = Reader::open(&self.cluster.handle.shared, &self.name, self.cluster.config());
            reader.ok_or_else(|| {
                format!(
                    "this node already serves the topic {:?}",
                    String::from_utf8_lossy(&self.name)
                )
            })
        });
        let topic = self.clone();
        async move {
            let reader = reader.map_err(WorkError::Invalid)?;
            let Tasks(handlers) = &mut Tasks(FuturesUnordered::new());
            let serving = poll_fn(|cx| {
                // The limit lets other tasks run during a flood of messages.
                for _ in 0..super::CONCURRENCY {
                    while handlers.poll_next_unpin(cx) == Poll::Ready(Some(())) {}
                    if handlers.len() >= topic.concurrency {
                        return Poll::<()>::Pending;
                    }
                    let message = ready!(reader.poll_next(cx));
                    if let Some(handling) = topic.begin(message, &mut handler) {
                        handlers.push(Box::pin(handling));
                    }
                }
                cx.waker().wake_by_ref();
                Poll::Pending
            });
            unless(topic.cluster.closed(), serving).await;
            end_of_loop(&topic.cluster.handle.shared).await
        }
    }

    /// Calls the handler for a message. Returns the future that awaits the handler and replies, or `None` if the message
    /// is already answered.
    fn begin<H, F>(
        &self,
        message: Queued,
        handler: &mut H,
    ) -> Option<impl Future<Output = ()> + use<H, F, Q, R>>
    where
        H: FnMut(Q, Caller) -> F,
        F: Future<Output = Result<R, HandlerError>>,
    {
        let shared = &self.cluster.handle.shared;
        let Queued {
            from,
            envelope,
            path,
            deadline,
            accepted,
        } = message;
        if envelope.is_request && deadline <= shared.now() {
            shared.close_request(path, None);
            return None;
        }
        let responder = Responder {
            shared: Arc::clone(shared),
            topic: envelope.topic,
            from,
            path: envelope.is_request.then_some(path),
            result: Err(MessageError::Dropped),
            _accepted: accepted,
        };
        let call = || {
            let permit = match &*envelope.holder_of {
                [] => None,
                key => Some(shared.endpoints.permit(key).ok_or(MessageError::NoHolder)?),
            };
            let value = (self.requests.read)(envelope.value).map_err(MessageError::BadRequest)?;
            let lease = permit.as_ref().map(|permit| permit.lease.clone());
            let deadline = lease.as_ref().map(|_| (self.cluster.clone(), deadline));
            Ok((
                handler(
                    value,
                    Caller {
                        from,
                        lease,
                        deadline,
                    },
                ),
                permit,
            ))
        };
        let (future, permit) = match catch_panic(call).flatten() {
            Ok(begun) => begun,
            Err(error) => {
                responder.finish(Err(error));
                return None;
            }
        };
        let (format, max_size) = (self.replies, self.cluster.config().max_message_size);
        Some(async move {
            let result = {
                let mut work = pin!(async {
                    let reply = future
                        .await
                        .map_err(|error| MessageError::Failed(error.to_string()))?;
                    write_reply(format, max_size, &reply)
                });
                let steps = pin!(poll_fn(|cx| {
                    let step = catch_panic(|| work.as_mut().poll(cx));
                    step.unwrap_or_else(|panic| Poll::Ready(Err(panic)))
                }));
                match &permit {
                    Some(permit) => permit
                        .lease
                        .run(steps)
                        .await
                        .unwrap_or(Err(MessageError::Dropped)),
                    None => steps.await,
                }
            };
            responder.finish(result);
        })
    }
}

fn write_reply<R>(format: Format<R>, max_size: usize, reply: &R) -> Result<Bytes, MessageError> {
    let bytes = (format.write)(reply).map_err(MessageError::BadReply)?;
    // The status needs one byte.
    match bytes.len() + 1 {
        size if size <= max_size => Ok(bytes),
        size => Err(MessageError::BadReply(format!(
            "it has {size} bytes; the limit is max_message_size = {max_size}"
        ))),
    }
}

fn catch_panic<T>(call: impl FnOnce() -> T) -> Result<T, MessageError> {
    std::panic::catch_unwind(AssertUnwindSafe(call)).map_err(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
        MessageError::Panicked(text.unwrap_or("no message").into())
    })
}

/// Reports the result of a handler when it is dropped, so that each request gets an answer.
struct Responder {
    shared: Arc<Shared>,
    topic: Bytes,
    from: NodeId,
    /// `None` if the sender does not wait for the result.
    path: Option<ReplyPath>,
    result: Result<Bytes, MessageError>,
    _accepted: Accepted,
}

impl Responder {
    fn finish(mut self, result: Result<Bytes, MessageError>) {
        self.result = result;
    }
}

impl Drop for Responder {
    fn drop(&mut self) {
        match (self.path, &self.result) {
            (Some(path), result) => self
                .shared
                .close_request(path, Some(encode_reply(result.as_deref()))),
            (None, Err(error)) => log::message_failed(&self.topic, self.from, error),
            (None, Ok(_)) => {}
        }
    }
}
