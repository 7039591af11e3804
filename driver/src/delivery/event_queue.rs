//! The queues that deliver cluster events to subscribers.

use crate::sync::{Mutex, lock, replace_waker};
use quorate_core::{ClusterEvent, Duration, Instant, Member, NodeId};
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};

/// Maximum number of unread events per subscriber.
const MAX_UNREAD: usize = 1024;
/// Number of events that a node remembers.
const HISTORY: usize = 100;

/// The fields of a [`ClusterEvent::MessagesLost`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Loss {
    pub(crate) from: Option<NodeId>,
    pub(crate) topic: Option<String>,
}

impl Loss {
    /// Returns the loss that an event reports, if any.
    pub(crate) fn of(event: &ClusterEvent) -> Option<Self> {
        let ClusterEvent::MessagesLost { from, topic, .. } = event else {
            return None;
        };
        Some(Self {
            from: *from,
            topic: topic.clone(),
        })
    }

    /// Widens `merged` so that it also covers this loss.
    pub(crate) fn merge_into(self, merged: &mut Option<Self>) {
        let Some(earlier) = merged else {
            *merged = Some(self);
            return;
        };

        if earlier.from != self.from {
            earlier.from = None;
        }
        if earlier.topic != self.topic {
            earlier.topic = None;
        }
    }

    pub(crate) fn into_event(self) -> ClusterEvent {
        ClusterEvent::messages_lost(self.from, self.topic)
    }
}

/// A node's most recent events with their times, oldest first.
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

/// The queues of all subscribers, and the members that they have been told about.
///
/// One mutex guards both, so a new subscriber learns of each member exactly once: either from its initial
/// joins, or from a later event.
#[derive(Debug, Default)]
pub(crate) struct Audience {
    queues: Vec<Weak<EventQueue>>,
    members: BTreeMap<NodeId, Member>,
}

impl Audience {
    /// Registers a queue, and fills it with a join for each current member.
    pub(crate) fn add(&mut self, queue: &Arc<EventQueue>) {
        lock(&queue.0).initial_joins = self.members.values().cloned().collect();

        self.queues.retain(|weak| weak.strong_count() > 0);
        self.queues.push(Arc::downgrade(queue));
    }

    /// Records an event, and returns the queues that must receive it.
    pub(crate) fn record(&mut self, event: &ClusterEvent) -> Vec<Arc<EventQueue>> {
        match event {
            ClusterEvent::MemberJoined(member) | ClusterEvent::MemberUpdated(member) => {
                self.members.insert(member.id, member.clone());
            }
            ClusterEvent::MemberLeft { member, .. } => {
                self.members.remove(&member.id);
            }
            _ => {}
        }

        self.queues()
    }

    /// Returns the queues whose streams still exist.
    pub(crate) fn queues(&mut self) -> Vec<Arc<EventQueue>> {
        self.queues.retain(|weak| weak.strong_count() > 0);
        self.queues.iter().filter_map(Weak::upgrade).collect()
    }
}

/// The unread events of one [`Events`](crate::Events) stream.
#[derive(Debug, Default)]
pub(crate) struct EventQueue(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The members at the time of subscribing. They do not count towards [`MAX_UNREAD`].
    initial_joins: VecDeque<Member>,
    events: VecDeque<ClusterEvent>,
    /// The number of events that were dropped since the last `Lagged`.
    lost: u64,
    /// The reports of lost messages among the dropped events.
    dropped_loss: Option<Loss>,
    closed: bool,
    waker: Option<Waker>,
}

impl EventQueue {
    pub(crate) fn push(&self, event: ClusterEvent) {
        let mut state = lock(&self.0);

        // Metadata may change all the time, and must not displace other events.
        if let ClusterEvent::MemberUpdated(member) = &event {
            let is_outdated =
                |unread: &_| matches!(unread, ClusterEvent::MemberUpdated(old) if old.id == member.id);
            if let Some(place) = state.events.iter().rposition(is_outdated) {
                state.events.remove(place);
            }
        }

        if state.events.len() == MAX_UNREAD {
            let dropped = state.events.pop_front();
            state.lost += 1;
            if let Some(loss) = dropped.as_ref().and_then(Loss::of) {
                loss.merge_into(&mut state.dropped_loss);
            }
        }
        state.events.push_back(event);

        let waker = state.waker.take();
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    pub(crate) fn skip_initial_joins(&self) {
        lock(&self.0).initial_joins = VecDeque::new();
    }

    pub(crate) fn close(&self) {
        let mut state = lock(&self.0);
        state.closed = true;

        let waker = state.waker.take();
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    pub(crate) fn poll_next(&self, cx: &mut Context<'_>) -> Poll<Option<ClusterEvent>> {
        let mut state = lock(&self.0);
        if let Some(member) = state.initial_joins.pop_front() {
            return Poll::Ready(Some(ClusterEvent::MemberJoined(member)));
        }

        // The lost events were older than those still queued, so report the gap first.
        if state.lost > 0 {
            let lost = std::mem::take(&mut state.lost);
            return Poll::Ready(Some(ClusterEvent::Lagged(lost)));
        }
        if let Some(loss) = state.dropped_loss.take() {
            return Poll::Ready(Some(loss.into_event()));
        }
        if let Some(event) = state.events.pop_front() {
            return Poll::Ready(Some(event));
        }

        if state.closed {
            return Poll::Ready(None);
        }

        let stale = replace_waker(&mut state.waker, cx.waker());
        drop(state);
        drop(stale);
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
    fn reports_of_lost_messages_survive_an_overflow_as_one() {
        let queue = EventQueue::default();
        let from = Some(NodeId::from_bytes([1; 16]));
        for topic in ["a", "b"] {
            queue.push(ClusterEvent::messages_lost(from, Some(topic.into())));
        }
        for _ in 0..MAX_UNREAD {
            queue.push(ClusterEvent::Ready);
        }

        let mut cx = Context::from_waker(Waker::noop());
        let merged = ClusterEvent::messages_lost(from, None);
        for event in [ClusterEvent::Lagged(2), merged, ClusterEvent::Ready] {
            assert_eq!(queue.poll_next(&mut cx), Poll::Ready(Some(event)));
        }
    }

    #[test]
    fn lagged_reports_lost_events_when_queue_overflows() {
        let queue = EventQueue::default();
        let id = |i: u128| NodeId::from_bytes(i.to_be_bytes());
        for i in 0..MAX_UNREAD as u128 + 3 {
            queue.push(ClusterEvent::quarantine_ended(id(i)));
        }
        queue.close();
        let mut cx = Context::from_waker(Waker::noop());
        assert_eq!(
            queue.poll_next(&mut cx),
            Poll::Ready(Some(ClusterEvent::Lagged(3)))
        );
        for i in 3..MAX_UNREAD as u128 + 3 {
            let event = ClusterEvent::quarantine_ended(id(i));
            assert_eq!(queue.poll_next(&mut cx), Poll::Ready(Some(event)));
        }
        assert_eq!(queue.poll_next(&mut cx), Poll::Ready(None));
    }
}
