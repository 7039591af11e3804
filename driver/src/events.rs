//! The stream of the events of the cluster.

use crate::shared::command::Handle;
use crate::shared::coop::StreamBudget;
use crate::shared::event_queue::Subscriber;
use futures_core::Stream;
use quorate_core::{ClusterEvent, Duration};
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

/// A stream of the events since the call of [`Cluster::events`](crate::Cluster::events).
///
/// It starts with a [`ClusterEvent::MemberJoined`] for each existing member, so no join is missed or reported twice.
/// The join of a member that is known only through gossip waits up to 1 s for its name. The member can appear in
/// [`Cluster::members`](crate::Cluster::members) and in other events before that.
///
/// The stream ends when the node has left the cluster. It is a [handle](crate::Cluster) that keeps the node running.
///
/// # Limits
/// Stores up to 1,024 unread events. Beyond that, the oldest events are lost, and [`ClusterEvent::Lagged`] reports
/// their number. The initial joins do not count towards this limit, and are never lost.
#[derive(Debug)]
pub struct Events {
    subscriber: Arc<Subscriber>,
    handle: Arc<Handle>,
    budget: StreamBudget,
}

impl Events {
    pub(crate) fn new(handle: Arc<Handle>) -> Self {
        let subscriber = Arc::new(Subscriber::default());
        handle.shared.subscribe(&subscriber);

        Self {
            budget: StreamBudget::new(&handle.shared),
            subscriber,
            handle,
        }
    }

    /// Leaves out the joins of the members that existed before this stream.
    #[must_use]
    #[doc(hidden)]
    pub fn without_initial_joins(self) -> Self {
        self.subscriber.skip_initial_joins();
        self
    }

    /// Returns the last 100 events of the node, also those from before this stream, the oldest first. Each has its time on
    /// the [clock of the node](crate::Cluster::now). Use it for a page that shows what has happened before it was opened.
    #[doc(hidden)]
    pub fn recent(&self) -> Vec<(Duration, ClusterEvent)> {
        self.handle.shared.history.to_vec()
    }

    /// Waits for the next event. Returns `None` when the node has left and all events were read.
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
        this.budget.poll(cx, now, |cx| this.subscriber.poll_next(cx))
    }
}
