//! Runs the handlers of a topic.

use super::{Format, Topic};
#[cfg(doc)]
use crate::MessageError;
use crate::error::WorkError;
use crate::mailbox::{Mailbox, Responder};
use crate::shared::concurrent::{Tasks, catch_panic, unless};
use crate::shared::coop::TimeSlice;
use crate::shared::work::end_of_loop;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use quorate_core::{DeliveryError, NodeId};
use std::future::poll_fn;
use std::pin::pin;
use std::task::{Poll, ready};

/// The error of a handler or an entity. `?` converts any error into it, and `.into()` a text.
pub type HandlerError = Box<dyn std::error::Error + Send + Sync>;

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
    /// panics, only its request fails, with that text.
    /// A request that has waited too long is [refused](Topic#overload).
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
    /// in total. More senders wait. Requests are bounded by the [windows](Topic#limits) of their senders. Up to 64 times
    /// `window_bytes` of replies wait for the network. Beyond that, callers get [`MessageError::BadReply`].
    pub fn serve<H, F>(&self, mut handler: H) -> impl Future<Output = Result<(), WorkError>> + use<H, F, Q, R>
    where
        H: FnMut(Q, Caller) -> F,
        F: Future<Output = Result<R, HandlerError>>,
    {
        let served = self.check_name().and_then(|()| {
            let mailbox = self.cluster.mailboxes.serve(&self.name).map(Served);
            mailbox.ok_or_else(|| {
                format!(
                    "this node already serves the topic {:?}",
                    String::from_utf8_lossy(&self.name)
                )
            })
        });
        let topic = self.clone();
        async move {
            let Served(mailbox) = &served.map_err(WorkError::Invalid)?;
            let slice = &TimeSlice::new(&topic.cluster.handle.shared);
            let Tasks(handlers) = &mut Tasks(FuturesUnordered::new());

            let serving = poll_fn(|cx| {
                // Handlers take no time in the simulator, so their number is limited too.
                for _ in 0..super::CONCURRENCY {
                    let mut is_over = false;
                    while !is_over {
                        let finished = handlers.poll_next_unpin(cx);
                        is_over = slice.is_over();
                        if finished != Poll::Ready(Some(())) {
                            break;
                        }
                    }
                    if is_over {
                        cx.waker().wake_by_ref();
                    }

                    // Even a spent slice admits one request, so that a long handler cannot shut out all others.
                    if handlers.len() >= topic.concurrency {
                        return Poll::Pending;
                    }
                    let Some((request, responder)) = ready!(mailbox.poll_take(cx, mailbox.now())) else {
                        return Poll::Ready(());
                    };

                    let from = responder.sender();
                    let call = || Ok(handler(topic.requests.read_request(request)?, Caller { from }));
                    match catch_panic(call).map_err(DeliveryError::Panicked).flatten() {
                        Ok(future) => {
                            handlers.push(Box::pin(respond(future, topic.replies, responder, slice)))
                        }
                        Err(error) => {
                            if matches!(error, DeliveryError::BadRequest(_)) {
                                mailbox.report_unreadable(&topic.name, from, &error);
                            }
                            responder.answer(Err(error));
                        }
                    }

                    if is_over {
                        break;
                    }
                }

                cx.waker().wake_by_ref();
                Poll::Pending
            });

            unless(topic.cluster.closed(), slice.run(pin!(serving))).await;
            end_of_loop(&topic.cluster.handle.shared).await
        }
    }
}

/// Awaits a handler, and answers with its result.
async fn respond<R>(
    handler: impl Future<Output = Result<R, HandlerError>>,
    format: Format<R>,
    responder: Responder,
    slice: &TimeSlice,
) {
    let mut work = pin!(async {
        let reply = handler
            .await
            .map_err(|error| DeliveryError::Failed(error.to_string()))?;
        format.write_reply(&reply)
    });
    let answer = poll_fn(|cx| {
        let step = catch_panic(|| work.as_mut().poll(cx));
        step.unwrap_or_else(|text| Poll::Ready(Err(DeliveryError::Panicked(text))))
    });

    responder.answer(slice.run_member(pin!(answer)).await);
}

/// The mailbox of a topic, which is served while this value exists.
struct Served(Mailbox);

impl Drop for Served {
    fn drop(&mut self) {
        self.0.release();
    }
}
