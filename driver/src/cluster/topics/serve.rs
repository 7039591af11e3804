//! Runs the handlers of a topic.

use super::Topic;
use super::queues::{Queued, Reader};
use crate::cluster::concurrent::{Tasks, catch_panic};
use crate::cluster::shared::Shared;
use crate::cluster::work::{Accepted, end_of_loop};
use crate::cluster::{ReplyPath, unless};
use crate::envelope::encode_reply;
use crate::error::{MessageError, WorkError};
use crate::log;
use alloc::boxed::Box;
use alloc::format;
use alloc::string::{String, ToString as _};
use alloc::sync::Arc;
use bytes::Bytes;
use core::future::poll_fn;
use core::pin::pin;
use core::task::{Poll, ready};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use quorate_core::NodeId;

/// The error of a handler or an entity. `?` converts any error into it, and `.into()` a text.
pub type HandlerError = Box<dyn core::error::Error + Send + Sync>;

/// The origin of a message, for its handler.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Caller {
    /// The sender, which can be this node.
    pub from: NodeId,
}

impl<Q, R> Topic<Q, R> {
    /// Calls `handler` for each message and request of this topic to this node, until the node has left. Then it returns
    /// `Ok`, as all [loops](WorkError#loops) do. Requests for a shard or a leader go to an [inbox](Topic::inbox) instead.
    ///
    /// The topic is served from this call on, even before the future is polled. Call it right after the start of the node:
    /// for one second, the messages of other nodes wait for that, and later they fail with [`MessageError::NotServed`].
    ///
    /// Handlers begin in the order of arrival.
    /// They run concurrently in the task of this future, so they must not block. If a handler returns an error or
    /// panics, only its request fails, with that text. A request whose caller's time has passed is not handled.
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
            Ok(handler(
                self.requests.read_request(envelope.value)?,
                Caller { from },
            ))
        };
        let future = match catch_panic(call).map_err(MessageError::Panicked).flatten() {
            Ok(future) => future,
            Err(error) => {
                responder.finish(Err(error));
                return None;
            }
        };
        let format = self.replies;
        let max_size = self.cluster.config().max_message_size;
        Some(async move {
            let result = {
                let mut work = pin!(async {
                    let reply = future
                        .await
                        .map_err(|error| MessageError::Failed(error.to_string()))?;
                    format.write_reply(&reply, max_size)
                });
                poll_fn(|cx| {
                    let step = catch_panic(|| work.as_mut().poll(cx));
                    step.unwrap_or_else(|text| Poll::Ready(Err(MessageError::Panicked(text))))
                })
                .await
            };
            responder.finish(result);
        })
    }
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
