//! The stream of cluster events.

use crate::command::Handle;
use crate::coop::StreamBudget;
use crate::delivery::event_queue::EventQueue;
use futures_core::Stream;
use quorate_core::ClusterEvent;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

/// A stream of the events that have occurred since [`Cluster::events`](crate::Cluster::events) was called.
///
/// It starts with a [`ClusterEvent::MemberJoined`] for each existing member, so no join is missed or reported
/// twice. If this node only knows a member through gossip, it holds back the join event for up to 1 s, until
/// the member's name arrives. The member can appear in [`Cluster::members`](crate::Cluster::members) and in
/// other events before that.
///
/// The stream ends when the node has left the cluster. It is a [handle](crate::Cluster) that keeps the node
/// running.
///
/// # Limits
/// Buffers up to 1,024 unread events. Beyond that, the oldest are dropped, and [`ClusterEvent::Lagged`]
/// reports how many. The initial joins do not count towards this limit, and are never dropped. Any
/// [`ClusterEvent::MessagesLost`] among the dropped events are merged into one, which follows `Lagged`. A
/// [`ClusterEvent::MemberUpdated`] replaces an unread one about the same member.
#[derive(Debug)]
pub struct Events {
    pub(crate) queue: Arc<EventQueue>,
    pub(crate) handle: Arc<Handle>,
    budget: StreamBudget,
}

impl Events {
    pub(crate) fn new(handle: Arc<Handle>) -> Self {
        let queue = Arc::new(EventQueue::default());
        handle.shared.subscribe(&queue);

        Self {
            budget: StreamBudget::new(&handle.shared),
            queue,
            handle,
        }
    }

    /// Waits for the next event. Returns `None` once the node has left and all events have been read.
    ///
    /// # Cancel safety
    /// Cancel safe: dropping the future loses no event.
    pub async fn next(&mut self) -> Option<ClusterEvent> {
        poll_fn(|cx| Pin::new(&mut *self).poll_next(cx)).await
    }
}

impl Stream for Events {
    type Item = ClusterEvent;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<ClusterEvent>> {
        let this = self.get_mut();
        let now = this.handle.shared.now();
        this.budget.poll(cx, now, |cx| this.queue.poll_next(cx))
    }
}
