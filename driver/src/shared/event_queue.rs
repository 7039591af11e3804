//! The queues that deliver the events of the cluster to subscribers.

use super::slot::lock;
use crate::sync::Mutex;
use quorate_core::{ClusterEvent, Duration, Instant, Member, NodeId};
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};

/// Maximum number of unread events per subscriber.
const EVENT_QUEUE: usize = 1024;
/// Number of events that a node remembers.
const HISTORY: usize = 100;

/// The last events of a node with their times, the oldest first.
#[derive(Debug, Default)]
pub(crate) struct History(Mutex<VecDeque<(Duration, ClusterEvent)>>);

impl History {
    pub(crate) fn push(&self, now: Instant, event: ClusterEvent) {
        let mut events = lock(&self.0);
        if events.len() == HISTORY {
            events.pop_front();
        }
        events.push_back((now - Instant::ZERO, event));
    }

    pub(crate) fn to_vec(&self) -> Vec<(Duration, ClusterEvent)> {
        lock(&self.0).iter().cloned().collect()
    }
}

/// All subscribers, and the members that they were told of. One lock guards both, so a new subscriber learns of each
/// member exactly once: from its initial joins, or from a later event.
#[derive(Debug, Default)]
pub(crate) struct Audience {
    subscribers: Vec<Weak<Subscriber>>,
    members: BTreeMap<NodeId, Member>,
}

impl Audience {
    pub(crate) fn add(&mut self, subscriber: &Arc<Subscriber>) {
        lock(&subscriber.0).initial_joins = self.members.values().cloned().collect();

        self.subscribers.retain(|weak| weak.strong_count() > 0);
        self.subscribers.push(Arc::downgrade(subscriber));
    }

    /// Records an event, and returns the subscribers that must receive it.
    pub(crate) fn record(&mut self, event: &ClusterEvent) -> Vec<Arc<Subscriber>> {
        match event {
            ClusterEvent::MemberJoined(member) | ClusterEvent::MemberUpdated(member) => {
                self.members.insert(member.id, member.clone());
            }
            ClusterEvent::MemberLeft { member, .. } => {
                self.members.remove(&member.id);
            }
            _ => {}
        }
        self.subscribers()
    }

    pub(crate) fn subscribers(&mut self) -> Vec<Arc<Subscriber>> {
        self.subscribers.retain(|weak| weak.strong_count() > 0);
        self.subscribers.iter().filter_map(Weak::upgrade).collect()
    }
}

/// The event queue of one subscriber.
#[derive(Debug, Default)]
pub(crate) struct Subscriber(Mutex<Queue>);

#[derive(Debug, Default)]
struct Queue {
    /// The members at the time of subscribing. They do not count towards [`EVENT_QUEUE`].
    initial_joins: VecDeque<Member>,
    events: VecDeque<ClusterEvent>,
    lost: u64,
    closed: bool,
    waker: Option<Waker>,
}

impl Subscriber {
    pub(crate) fn push(&self, event: ClusterEvent) {
        let mut queue = lock(&self.0);
        if queue.events.len() == EVENT_QUEUE {
            queue.events.pop_front();
            queue.lost += 1;
        }
        queue.events.push_back(event);
        let waker = queue.waker.take();
        drop(queue);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    pub(crate) fn skip_initial_joins(&self) {
        lock(&self.0).initial_joins = VecDeque::new();
    }

    pub(crate) fn close(&self) {
        let mut queue = lock(&self.0);
        queue.closed = true;
        let waker = queue.waker.take();
        drop(queue);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    pub(crate) fn poll_next(&self, cx: &mut Context<'_>) -> Poll<Option<ClusterEvent>> {
        let mut queue = lock(&self.0);
        if let Some(member) = queue.initial_joins.pop_front() {
            return Poll::Ready(Some(ClusterEvent::MemberJoined(member)));
        }
        if queue.lost > 0 {
            return Poll::Ready(Some(ClusterEvent::Lagged(std::mem::take(&mut queue.lost))));
        }
        if let Some(event) = queue.events.pop_front() {
            return Poll::Ready(Some(event));
        }
        if queue.closed {
            return Poll::Ready(None);
        }
        queue.waker = Some(cx.waker().clone());
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_forgets_oldest_events_when_it_is_full() {
        let history = History::default();
        for millis in 0..HISTORY as u64 + 3 {
            history.push(Instant::from_millis(millis), ClusterEvent::Ready);
        }
        let times = history.to_vec().into_iter().map(|(time, _)| time);
        assert!(times.eq((3..HISTORY as u64 + 3).map(Duration::from_millis)));
    }

    #[test]
    fn lagged_reports_lost_events_when_queue_overflows() {
        let subscriber = Subscriber::default();
        let id = |i: u128| NodeId::from_bytes(i.to_be_bytes());
        for i in 0..EVENT_QUEUE as u128 + 3 {
            subscriber.push(ClusterEvent::QuarantineEnded { id: id(i) });
        }
        subscriber.close();
        let mut cx = Context::from_waker(Waker::noop());
        assert_eq!(
            subscriber.poll_next(&mut cx),
            Poll::Ready(Some(ClusterEvent::Lagged(3)))
        );
        for i in 3..EVENT_QUEUE as u128 + 3 {
            let event = ClusterEvent::QuarantineEnded { id: id(i) };
            assert_eq!(subscriber.poll_next(&mut cx), Poll::Ready(Some(event)));
        }
        assert_eq!(subscriber.poll_next(&mut cx), Poll::Ready(None));
    }
}
