//! The requests behind an [`Inbox`](super::Inbox): those that wait, and those that were taken and have no reply yet.

use crate::cluster::topics::Queued;
use crate::cluster::work::Accepted;
use crate::cluster::{ReplyPath, Shared, lock};
use crate::envelope::encode_reply;
use crate::error::MessageError;
use alloc::collections::VecDeque;
use alloc::sync::{Arc, Weak};
use alloc::vec::Vec;
use bytes::Bytes;
use core::mem;
use core::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use core::task::{Context, Poll, Waker, ready};
use quorate_core::{Config, Duration, Instant, NodeId};
use std::sync::{Mutex, MutexGuard};

/// The bytes that a waiting request counts beside its value.
const OVERHEAD: usize = 256;
/// One inbox has room for this many times `window_bytes`, and all inboxes of a node for the second number.
const WINDOWS: (usize, usize) = (8, 64);
/// Minimum time between two searches for expired requests in all inboxes.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// The state that all inboxes of a node have in common.
#[derive(Debug)]
pub(crate) struct AllInboxes {
    window_bytes: usize,
    /// The bytes of all waiting requests.
    bytes: AtomicUsize,
    refused: AtomicU64,
    list: Mutex<List>,
}

#[derive(Debug, Default)]
struct List {
    queues: Vec<Weak<InboxQueue>>,
    next_sweep: Instant,
}

impl AllInboxes {
    pub(crate) fn new(config: &Config) -> Self {
        Self {
            window_bytes: config.tuning.window_bytes,
            bytes: AtomicUsize::new(0),
            refused: AtomicU64::new(0),
            list: Mutex::default(),
        }
    }

    /// Returns the number of requests that were refused for good.
    pub(crate) fn refused(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }

    pub(crate) fn count_refusal(&self) {
        self.refused.fetch_add(1, Ordering::Relaxed);
    }

    /// Creates an open queue.
    pub(in crate::cluster) fn add(&self) -> Arc<InboxQueue> {
        let queue = Arc::new(InboxQueue(Mutex::default()));
        let queues = &mut lock(&self.list).queues;
        if queues.len() == queues.capacity() {
            queues.retain(|queue| queue.strong_count() > 0);
            queues.reserve(queues.len());
        }
        queues.push(Arc::downgrade(&queue));
        queue
    }

    fn has_room(&self, size: usize, now: Instant) -> bool {
        let fits =
            || self.bytes.load(Ordering::Relaxed) + size <= self.window_bytes.saturating_mul(WINDOWS.1);
        if !fits() {
            // An inbox whose work hangs does not drop its expired requests itself.
            let mut list = lock(&self.list);
            if list.next_sweep <= now {
                list.next_sweep = now + SWEEP_INTERVAL;
                let queues = list.queues.iter().filter_map(Weak::upgrade);
                queues.for_each(|queue| queue.state().drop_expired(now));
            }
        }
        fits()
    }
}

/// The duty to answer a request. The answer is sent when this value is dropped.
#[derive(Debug)]
struct Ticket {
    path: ReplyPath,
    /// `None` if the caller no longer waits.
    answer: Option<Result<Bytes, MessageError>>,
    /// Its part of [`AllInboxes::bytes`].
    size: usize,
    accepted: Accepted,
}

impl Ticket {
    fn free_room(&mut self) {
        let bytes = &self.accepted.shared().inboxes.bytes;
        bytes.fetch_sub(mem::take(&mut self.size), Ordering::Relaxed);
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.free_room();
        let reply = self.answer.as_ref().map(|answer| encode_reply(answer.as_deref()));
        self.accepted.shared().close_request(self.path, reply);
    }
}

/// A request that no work has taken. If it is dropped, its caller sends it to the next holder.
#[derive(Debug)]
pub(in crate::cluster) struct Request {
    from: NodeId,
    entity: Bytes,
    value: Bytes,
    deadline: Instant,
    ticket: Ticket,
}

impl Request {
    /// Returns `None` if the inboxes of the node have no room.
    pub(in crate::cluster) fn new(queued: Queued) -> Option<Self> {
        let shared = queued.accepted.shared();
        let size = queued.envelope.value.len() + OVERHEAD;
        if !shared.inboxes.has_room(size, shared.now()) {
            shared.inboxes.count_refusal();
            return None;
        }
        shared.inboxes.bytes.fetch_add(size, Ordering::Relaxed);
        Some(Self {
            from: queued.from,
            entity: queued.envelope.entity,
            value: queued.envelope.value,
            deadline: queued.deadline,
            ticket: Ticket {
                path: queued.path,
                answer: Some(Err(MessageError::NoHolder)),
                size,
                accepted: queued.accepted,
            },
        })
    }

    /// Returns the key of the entity. It is empty in a request for a shard or a leader.
    pub(in crate::cluster) fn entity(&self) -> &[u8] {
        &self.entity
    }

    /// Answers with an error that says that the request has not run.
    pub(in crate::cluster) fn refuse(mut self, error: MessageError) {
        debug_assert!(!error.may_have_run());
        self.shared().inboxes.count_refusal();
        self.ticket.answer = Some(Err(error));
    }

    fn shared(&self) -> &Shared {
        self.ticket.accepted.shared()
    }
}

/// A request that work has taken.
#[derive(Debug)]
pub(super) struct Taken {
    /// Names the request in [`InboxQueue::answer`].
    pub(super) number: u64,
    pub(super) from: NodeId,
    pub(super) value: Bytes,
}

#[derive(Debug, Default)]
struct State {
    waiting: VecDeque<Request>,
    /// The sizes of the waiting requests.
    bytes: usize,
    /// The unanswered requests, in the order of their numbers.
    taken: VecDeque<(u64, Ticket)>,
    /// The number of the requests that were ever taken.
    count: u64,
    /// Whether no further request may be taken.
    is_stopped: bool,
    /// Whether further requests are refused.
    is_closed: bool,
    /// Whether the work has asked for a request since it took the last one.
    is_waiting: bool,
    /// When the work began to wait, or gave its last reply.
    active_at: Instant,
    waker: Option<Waker>,
}

impl State {
    /// Returns the first request whose caller still waits.
    fn pop(&mut self, now: Instant) -> Option<Request> {
        while let Some(mut request) = self.waiting.pop_front() {
            self.bytes -= request.ticket.size;
            if now < request.deadline {
                return Some(request);
            }
            request.ticket.answer = None;
        }
        debug_assert_eq!(self.bytes, 0);
        // An idle entity keeps no buffer.
        self.waiting = VecDeque::new();
        None
    }

    fn drop_expired(&mut self, now: Instant) {
        self.waiting.retain_mut(|request| {
            if request.deadline <= now {
                self.bytes -= request.ticket.size;
                request.ticket.answer = None;
            }
            now < request.deadline
        });
    }

    fn poll_pop(&mut self, cx: &Context<'_>, now: Instant) -> Poll<Option<Request>> {
        if self.is_stopped {
            return Poll::Ready(None);
        }
        let request = self.pop(now);
        if request.is_some() {
            self.is_waiting = false;
            return Poll::Ready(request);
        }
        if !mem::replace(&mut self.is_waiting, true) {
            self.active_at = now;
        }
        self.waker = Some(cx.waker().clone());
        Poll::Pending
    }
}

/// The requests for one piece of work, or for one instance of an entity. Each request gets exactly one answer.
#[derive(Debug)]
pub(in crate::cluster) struct InboxQueue(Mutex<State>);

impl InboxQueue {
    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.0)
    }

    /// Adds a request, or refuses it.
    pub(in crate::cluster) fn push(&self, request: Request) {
        let mut state = self.state();
        if state.is_closed {
            return;
        }
        let limit = request.shared().inboxes.window_bytes.saturating_mul(WINDOWS.0);
        if state.bytes >= limit {
            state.drop_expired(request.shared().now());
        }
        if state.bytes >= limit {
            return request.refuse(MessageError::Full);
        }
        state.bytes += request.ticket.size;
        state.waiting.push_back(request);
        wake(state);
    }

    /// Returns the next request, to be passed on to another queue. Returns `None` after [`stop`](Self::stop).
    pub(in crate::cluster) fn poll_pop(&self, cx: &Context<'_>, now: Instant) -> Poll<Option<Request>> {
        self.state().poll_pop(cx, now)
    }

    /// Takes the next request, which may have run from now on. Returns `None` after [`stop`](Self::stop).
    pub(super) fn poll_take(&self, cx: &Context<'_>, now: Instant) -> Poll<Option<Taken>> {
        let mut state = self.state();
        let Some(mut request) = ready!(state.poll_pop(cx, now)) else {
            return Poll::Ready(None);
        };
        request.ticket.free_room();
        request.ticket.answer = Some(Err(MessageError::Dropped));
        state.count += 1;
        let number = state.count;
        state.taken.push_back((number, request.ticket));
        Poll::Ready(Some(Taken {
            number,
            from: request.from,
            value: request.value,
        }))
    }

    /// Answers a taken request, unless it has its answer already.
    pub(super) fn answer(&self, number: u64, answer: Result<Bytes, MessageError>) {
        let mut state = self.state();
        let place = state.taken.binary_search_by_key(&number, |&(number, _)| number);
        let Some((_, mut ticket)) = place.ok().and_then(|place| state.taken.remove(place)) else {
            return;
        };
        if state.taken.is_empty() {
            state.taken = VecDeque::new();
            state.active_at = ticket.accepted.shared().now();
        }
        drop(state);
        ticket.answer = Some(answer);
    }

    /// Returns since when the work waits for a request, and owes no reply.
    pub(in crate::cluster) fn idle_since(&self, now: Instant) -> Option<Instant> {
        let mut state = self.state();
        state.drop_expired(now);
        let is_idle = state.is_waiting && state.waiting.is_empty() && state.taken.is_empty();
        is_idle.then_some(state.active_at)
    }

    pub(in crate::cluster) fn has_taken(&self) -> bool {
        self.state().count > 0
    }

    pub(in crate::cluster) fn is_stopped(&self) -> bool {
        self.state().is_stopped
    }

    /// Ends the inbox for its reader. Requests still wait here, for the next instance of an entity.
    pub(in crate::cluster) fn stop(&self) {
        let mut state = self.state();
        state.is_stopped = true;
        wake(state);
    }

    /// Ends the inbox, and refuses further requests. Returns the waiting requests. Replies can still be sent.
    pub(in crate::cluster) fn close(&self) -> VecDeque<Request> {
        let mut state = self.state();
        state.is_stopped = true;
        state.is_closed = true;
        state.bytes = 0;
        let waiting = mem::take(&mut state.waiting);
        wake(state);
        waiting
    }

    /// Closes the inbox, and fails the unanswered requests, because the work has ended.
    pub(in crate::cluster) fn end(&self) {
        self.close();
        let _unanswered = mem::take(&mut self.state().taken);
    }
}

/// Releases the lock before it wakes the reader, which would otherwise have to wait for that lock.
fn wake(mut state: MutexGuard<'_, State>) {
    let waker = state.waker.take();
    drop(state);
    waker.into_iter().for_each(Waker::wake);
}
