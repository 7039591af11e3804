//! Runs the handlers of a topic.

use super::{Format, Topic};
use crate::concurrent::{Tasks, catch_panic, unless};
use crate::coop::TimeSlice;
use crate::error::WorkError;
use crate::failures::loops::LoopKind;
use crate::mailbox::{Mailbox, Responder};
use crate::shared::Extension;
use crate::shared::work::end_of_loop;
use crate::sync::{AtomicU64, Ordering};
use futures_util::stream::StreamExt as _;
use quorate_core::{DeliveryError, NodeId, Stats};
use std::future::poll_fn;
use std::pin::pin;
use std::task::{Context, Poll, ready};

/// The error type of handlers, entities, leaders and shards. Convert any error into it with `?`, or a string
/// with `.into()`.
pub type HandlerError = Box<dyn std::error::Error + Send + Sync>;

/// Where a message or a request came from. Handlers get it as an argument, and the readers of an inbox from
/// [`Reply::caller`](crate::Reply::caller).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Caller {
    /// The sender, which can be this node.
    pub from: NodeId,
}

/// Counts the errors and panics of all handlers on a node.
#[derive(Debug, Default)]
struct FailedHandlers(AtomicU64);

impl FailedHandlers {
    fn count(&self, error: &DeliveryError) {
        if matches!(error, DeliveryError::Failed(_) | DeliveryError::Panicked(_)) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }
}

impl Extension for FailedHandlers {
    fn add_to(&self, stats: &mut Stats) {
        stats.handlers_failed = self.0.load(Ordering::Relaxed);
    }
}

impl<Q, R> Topic<Q, R> {
    /// Calls `handler` for each message and request that this node receives on this topic.
    ///
    /// Returns `Ok` once the node has left the cluster, as all [loops](WorkError#loops) do. Requests for a
    /// shard or a leader go to an [inbox](Topic::inbox) instead.
    ///
    /// The topic is served as soon as you call this method, even before the future is polled. Call it right
    /// after starting the node: messages from other nodes wait for it during the first second, and fail with
    /// [`MessageError::NotServed`](crate::MessageError::NotServed) after that.
    ///
    /// Handlers start in order of arrival. They run concurrently in the task that polls this future, so they
    /// must not block. If a handler returns an error or panics, only its own request fails, with the text of
    /// the error or panic. That is also logged, and counted in `handlers_failed`. A request that has waited too
    /// long is [refused](Topic#overload).
    ///
    /// [`Cluster::shutdown`](crate::Cluster::shutdown) waits up to 10 s for the messages that were confirmed to their
    /// senders. [`Cluster::shutdown_within`](crate::Cluster::shutdown_within) waits until its limit, and for requests
    /// too.
    ///
    /// # Errors
    /// Fails immediately with [`WorkError::Invalid`] if the name's length is out of range, or if this node
    /// already serves the topic.
    ///
    /// # Cancel safety
    /// Dropping the future drops the running handlers, whose callers get
    /// [`MessageError::Dropped`](crate::MessageError::Dropped). The callers of waiting requests get
    /// [`MessageError::NotServed`](crate::MessageError::NotServed), and unhandled messages cause
    /// [`MessagesLost`](crate::ClusterEvent::MessagesLost).
    ///
    /// # Limits
    /// The topic's queue holds `message_queue_size` (256) messages, totalling at most eight times
    /// `window_bytes` (8 MiB). Further senders wait. Requests are bounded by their senders'
    /// [windows](Topic#limits). The replies to one node that are waiting for the network may total 64 times
    /// `window_bytes`, or less while other nodes have a backlog too. Beyond that, its callers get
    /// [`MessageError::BadReply`](crate::MessageError::BadReply), on any topic.
    ///
    /// During the node's first second, up to 8 MiB of messages can wait for topics that are not served yet.
    pub fn serve<H, F>(&self, mut handler: H) -> impl Future<Output = Result<(), WorkError>> + use<H, F, Q, R>
    where
        H: FnMut(Q, Caller) -> F,
        F: Future<Output = Result<R, HandlerError>>,
    {
        let served = self.open_mailbox();
        let topic = self.clone();

        let serving = async move {
            let Served(mailbox) = &served.map_err(WorkError::Invalid)?;
            let slice = &TimeSlice::new(&topic.cluster.handle.shared);
            let failed = &*topic.cluster.handle.shared.extension::<FailedHandlers>();
            let mut handlers = Tasks::new();

            let serving = poll_fn(|cx| {
                // The time slice never runs out in the simulator, where handlers take no time, so also limit
                // the number of handlers that one poll starts.
                for _ in 0..super::CONCURRENCY {
                    let must_yield = poll_handlers(&mut handlers, slice, cx);

                    // Even a spent slice admits one request, so that a slow handler cannot starve the rest.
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
                            let response = respond(future, topic.replies, responder, slice, failed);
                            handlers.push(Box::pin(response));
                        }
                        Err(error) => {
                            if matches!(error, DeliveryError::BadRequest(_)) {
                                mailbox.report_unreadable(&topic.name, from, &error);
                            }
                            failed.count(&error);
                            responder.answer(Err(error));
                        }
                    }

                    if must_yield {
                        break;
                    }
                }

                cx.waker().wake_by_ref();
                Poll::Pending
            });

            unless(topic.cluster.closed(), slice.run(pin!(serving))).await;
            end_of_loop(&topic.cluster.handle.shared).await
        };

        let name = String::from_utf8_lossy(&self.name);
        self.cluster.watch_loop(LoopKind::Topic, &name, serving)
    }

    fn open_mailbox(&self) -> Result<Served, String> {
        self.check_name()?;

        let Some(mailbox) = self.cluster.mailboxes.serve(&self.name) else {
            let name = String::from_utf8_lossy(&self.name);
            return Err(format!("this node already serves the topic {name:?}"));
        };
        Ok(Served(mailbox))
    }
}

/// Polls the running handlers until all of them are pending or the time slice is over.
///
/// Returns whether the task has to yield, in which case it has already been woken again.
fn poll_handlers<F>(handlers: &mut Tasks<F>, slice: &TimeSlice, cx: &mut Context<'_>) -> bool
where
    F: Future<Output = ()>,
{
    loop {
        let polled = handlers.poll_next_unpin(cx);

        if slice.is_over() {
            cx.waker().wake_by_ref();
            return true;
        }
        if polled != Poll::Ready(Some(())) {
            return false;
        }
    }
}

/// Awaits a handler, and answers with its result.
async fn respond<R>(
    handler: impl Future<Output = Result<R, HandlerError>>,
    format: Format<R>,
    responder: Responder,
    slice: &TimeSlice,
    failed: &FailedHandlers,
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

    let result = slice.run_member(pin!(answer)).await;
    if let Err(error) = &result {
        failed.count(error);
    }
    responder.answer(result);
}

/// A topic's mailbox. The topic is served until this value is dropped.
struct Served(Mailbox);

impl Drop for Served {
    fn drop(&mut self) {
        self.0.release();
    }
}
