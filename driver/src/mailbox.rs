//! Mailboxes, in which received messages and requests wait for the application. Handlers, inboxes and the instances of
//! entities all read the same kind of mailbox.
//!
//! Once the node has delivered a request, only its mailbox may answer that it has not run. All mailboxes of a node are
//! behind one mutex, so a request is either taken or refused, and never both. No code of the application runs under that
//! mutex.

mod activity;
mod ledger;
mod outbox;
pub(crate) mod overview;
mod queue;
mod routes;
mod streams;

use crate::locking::Lease;
use crate::log::{MESSAGES, warn_limited};
use crate::shared::Shared;
use crate::shared::slot::lock;
use crate::shared::work::Work;
use crate::sync::Mutex;
pub(crate) use activity::NamedCounts;
use bytes::{BufMut as _, Bytes, BytesMut};
use ledger::{Answer, Ledger, QueueId};
pub(crate) use outbox::{Addressed, Output};
use queue::Queue;
use quorate_core::{Config, DeliveryError, Instant, Message, MessageId, NodeId, ReplyTo, Stats};
use routes::Routes;
use std::fmt;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
pub(crate) use streams::GroupId;

/// Returns the key of a request for the holder of a lock. `name` selects one of the holder's mailboxes for the topic, or is
/// empty. Both have at most 255 bytes.
pub(crate) fn holder_key(lock: &str, name: &str) -> Bytes {
    let mut key = BytesMut::with_capacity(1 + lock.len() + name.len());
    key.put_u8(lock.len() as u8);
    key.put_slice(lock.as_bytes());
    key.put_slice(name.as_bytes());
    key.freeze()
}

/// All mailboxes of a node.
pub(crate) struct Mailboxes {
    shared: Arc<Shared>,
    node: NodeId,
    routes: Mutex<Routes>,
}

impl fmt::Debug for Mailboxes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Mailboxes").finish_non_exhaustive()
    }
}

impl Mailboxes {
    pub(crate) fn new(shared: Arc<Shared>, node: NodeId, config: &Config) -> Self {
        let routes = Mutex::new(Routes::new(node, config, shared.now()));
        Self { shared, node, routes }
    }

    /// Changes the mailboxes. Wakes readers and writes to the log only after it has released the mutex.
    fn change<T>(&self, act: impl FnOnce(&mut Routes) -> T) -> T {
        let mut routes = lock(&self.routes);
        let result = act(&mut routes);
        let (wakers, failures) = routes.ledger().take_effects();
        drop(routes);
        wakers.into_iter().for_each(Waker::wake);
        for (topic, from, error) in failures {
            let (topic, error) = (
                &*String::from_utf8_lossy(&topic),
                crate::MessageError::from(error),
            );
            warn_limited!(self.shared, MESSAGES, topic, "a message of a topic was not handled", node = %self.node, topic, %from, %error);
        }
        result
    }

    /// Changes the mailboxes from a task of the application, and wakes the driver if there is something for it to do.
    fn update<T>(&self, act: impl FnOnce(&mut Routes) -> T) -> T {
        let (result, has_outputs, became_empty) = self.change(|routes| {
            let was_empty = routes.ledger().is_empty();
            let result = act(routes);
            let ledger = routes.ledger();
            (
                result,
                !ledger.outbox().is_empty(),
                !was_empty && ledger.is_empty(),
            )
        });
        if has_outputs || (became_empty && self.shared.works.is_finishing()) {
            self.shared.doorbell.ring();
        }
        result
    }

    /// Opens the mailbox for the messages and requests of a topic without a key. Returns `None` if it is open already.
    pub(crate) fn serve(self: &Arc<Self>, topic: &Bytes) -> Option<Mailbox> {
        let id = self.update(|routes| routes.serve(self.shared.now(), topic))?;
        Some(self.mailbox(id, 0))
    }

    /// Opens the mailbox for the requests of a topic to the holder of `lease`, and closes an earlier mailbox for that
    /// topic. Returns `None` if the lease has no [`Endpoint`] that allows it.
    pub(crate) fn open_inbox(self: &Arc<Self>, lease: &Lease, topic: &Bytes) -> Option<Mailbox> {
        let id = self.update(|routes| {
            routes.open_inbox(self.shared.now(), lease, topic, || Work::new(&self.shared))
        })?;
        Some(self.mailbox(id, 0))
    }

    /// Lets the holder of `lease` have one mailbox for each name that the requests of a topic contain.
    pub(crate) fn open_named(
        self: &Arc<Self>,
        lease: &Lease,
        topic: &Bytes,
        counts: &Arc<NamedCounts>,
    ) -> NamedMailboxes {
        self.update(|routes| routes.open_named(lease, topic, Arc::clone(counts)));
        NamedMailboxes {
            all: Arc::clone(self),
            lease: lease.clone(),
        }
    }

    fn mailbox(self: &Arc<Self>, id: QueueId, reader: u64) -> Mailbox {
        Mailbox {
            all: Arc::clone(self),
            id,
            reader,
        }
    }

    /// Returns the lease of the endpoint with this key, if its lock is held now.
    pub(crate) fn lease(&self, key: &str) -> Option<Lease> {
        let lease = lock(&self.routes).lease(key);
        lease.map(|lease| lease.latest()).filter(Lease::is_held)
    }

    /// Refuses a request of this node for the named mailbox with this key, if no reader has taken it.
    pub(crate) fn withdraw(&self, key: &[u8], id: MessageId) {
        self.update(|routes| routes.withdraw(self.shared.now(), key, id));
    }

    // Methods for the driver.

    /// Puts messages into their mailboxes or refuses them. `members` is the number of other members.
    pub(crate) fn deliver(&self, now: Instant, members: usize, messages: impl Iterator<Item = Message>) {
        // Without this rule, the peers could keep a node busy until the limit of its shutdown.
        let serves_peers = !self.shared.works.progress().is_some_and(|(_, is_idle)| is_idle);
        self.change(|routes| {
            for message in messages {
                if serves_peers || message.reply_to.sender() == self.node {
                    routes.deliver(now, members, message);
                } else {
                    routes
                        .ledger()
                        .answer(message.reply_to, Err(DeliveryError::NotServed));
                }
            }
        });
    }

    /// Removes a request whose caller no longer waits, unless it was taken. Also forgets a stream that has ended.
    pub(crate) fn cancel(&self, request: ReplyTo) {
        self.update(|routes| routes.cancel(self.shared.now(), request));
    }

    /// Refuses the requests that have waited too long.
    pub(crate) fn handle_timeout(&self, now: Instant) {
        self.change(|routes| routes.handle_timeout(now));
    }

    /// Returns when [`handle_timeout`](Self::handle_timeout) is due.
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        lock(&self.routes).timer()
    }

    /// Moves up to `limit` replies into the empty `batch`.
    pub(crate) fn take_replies(&self, batch: &mut Vec<Addressed>, limit: usize) {
        lock(&self.routes).ledger().outbox().take_replies(batch, limit);
    }

    /// Moves up to `limit` outputs of any kind into the empty `batch`.
    pub(crate) fn take_outputs(&self, batch: &mut Vec<Addressed>, limit: usize) {
        lock(&self.routes).ledger().outbox().take_all(batch, limit);
    }

    pub(crate) fn has_outputs(&self) -> bool {
        !lock(&self.routes).ledger().outbox().is_empty()
    }

    /// Returns whether no message waits or is being handled.
    pub(crate) fn is_empty(&self) -> bool {
        lock(&self.routes).ledger().is_empty()
    }

    /// Returns the number of messages, of endpoints and of their mailboxes.
    #[cfg(feature = "simulation")]
    pub(crate) fn len(&self) -> usize {
        lock(&self.routes).len()
    }

    pub(crate) fn add_to(&self, stats: &mut Stats) {
        let mut routes = lock(&self.routes);
        stats.requests_refused = routes.ledger().refused();
        stats.subscribers = routes.ledger().streams().len() as u64;
    }
}

/// The reading end of one mailbox. It has no effect after the mailbox was [released](Self::release).
#[derive(Clone, Debug)]
pub(crate) struct Mailbox {
    all: Arc<Mailboxes>,
    id: QueueId,
    /// A named mailbox has one reader after the other.
    reader: u64,
}

impl Mailbox {
    fn with<T>(&self, act: impl FnOnce(&mut Queue, &mut Ledger) -> T) -> Option<T> {
        self.all.update(|routes| {
            routes.with_queue(self.id, |queue, ledger| {
                queue.is_read_by(self.reader).then(|| act(queue, ledger))
            })?
        })
    }

    /// Takes the next message, which may have run from now on. Returns `None` after [`stop`](Self::stop).
    pub(crate) fn poll_take(&self, cx: &Context<'_>, now: Instant) -> Poll<Option<(Bytes, Responder)>> {
        let taken = self.with(|queue, ledger| queue.poll_take(ledger, now, cx.waker()));
        taken.unwrap_or(Poll::Ready(None)).map(|taken| {
            let (request, payload) = taken?;
            Some((
                payload,
                Responder {
                    mailbox: Some(self.clone()),
                    request,
                },
            ))
        })
    }

    /// Waits without taking a message. Returns `Ready` after [`stop`](Self::stop).
    pub(crate) fn poll_stopped(&self, cx: &Context<'_>, now: Instant) -> Poll<()> {
        match self.with(|queue, _| queue.hold_back(now, cx.waker())) {
            Some(true) => Poll::Pending,
            Some(false) | None => Poll::Ready(()),
        }
    }

    /// Logs a request that its reader cannot decode. That is how a new version of a caller shows in a rollout.
    pub(crate) fn report_unreadable(&self, topic: &[u8], from: NodeId, error: &DeliveryError) {
        let (topic, node) = (&*String::from_utf8_lossy(topic), self.all.node);
        let error = crate::MessageError::from(error.clone());
        warn_limited!(self.all.shared, MESSAGES, topic, "a request cannot be read", %node, topic, %from, %error);
    }

    pub(crate) fn now(&self) -> Instant {
        self.all.shared.now()
    }

    /// Ends the mailbox for its reader. Requests still enter it, and wait for the next reader.
    pub(crate) fn stop(&self) {
        self.with(Queue::stop);
    }

    /// Ends the mailbox for its reader, and refuses all waiting and later requests. Taken requests can still be answered.
    pub(crate) fn close(&self) {
        self.with(Queue::close);
    }

    /// Answers all waiting requests with an error that says that they have not run.
    pub(crate) fn refuse_waiting(&self, error: &DeliveryError) {
        self.with(|queue, ledger| queue.refuse_waiting(ledger, error));
    }

    /// Ends the reader, and fails the requests that it has not answered. A named mailbox with waiting requests then needs
    /// a new reader. Any other mailbox refuses them.
    pub(crate) fn release(&self) {
        self.with(Queue::release);
    }

    pub(crate) fn count_streams(&self, group: GroupId) -> usize {
        lock(&self.all.routes).ledger().streams().count(self.id, group)
    }

    /// Sends a value to a group of streams, or ends those streams with an error.
    pub(crate) fn send_to_streams(&self, group: GroupId, value: Answer) {
        self.all.update(|routes| {
            let limit = routes.all_bytes();
            routes.with_queue(self.id, |_, ledger| {
                ledger.send_to_streams(self.id, group, value, limit)
            });
        });
    }

    /// Ends a group of streams that the reader has given up.
    pub(crate) fn end_streams(&self, group: GroupId) {
        self.all.update(|routes| {
            let limit = routes.all_bytes();
            routes.with_queue(self.id, |queue, ledger| {
                ledger.send_to_streams(self.id, group, Err(queue.end_of_streams()), limit)
            });
        });
    }

    /// Returns since when the reader waits for a request, owes no reply, and has no subscriber.
    pub(crate) fn idle_since(&self) -> Option<Instant> {
        self.with(|queue, ledger| queue.idle_since(ledger))?
    }

    /// Returns since when the reader is inside one step.
    pub(crate) fn busy_since(&self) -> Option<Instant> {
        self.with(|queue, _| queue.busy_since())?
    }

    /// Returns when a request has first waited in vain, if the reader has not asked for a request since.
    pub(crate) fn stuck_since(&self) -> Option<Instant> {
        self.with(|queue, _| queue.stuck_since())?
    }

    pub(crate) fn has_taken(&self) -> bool {
        self.with(|queue, _| queue.has_taken()) == Some(true)
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.with(|queue, _| queue.is_stopped()) != Some(false)
    }
}

/// The duty to answer a message that was taken from a mailbox. If it is dropped, the answer is `Dropped`.
#[derive(Debug)]
#[must_use]
pub(crate) struct Responder {
    /// `None` after the answer.
    mailbox: Option<Mailbox>,
    request: ReplyTo,
}

impl Responder {
    pub(crate) const fn sender(&self) -> NodeId {
        self.request.sender()
    }

    /// Answers a request. A message has its answer already, so an error is only logged.
    pub(crate) fn answer(mut self, answer: Answer) {
        self.finish(answer);
    }

    /// Returns whether the message was taken by this reader.
    pub(crate) fn is_from(&self, reader: &Mailbox) -> bool {
        self.mailbox.as_ref().is_some_and(|own| {
            Arc::ptr_eq(&own.all, &reader.all) && (own.id, own.reader) == (reader.id, reader.reader)
        })
    }

    /// Sends a first value, and adds the stream to a group of its mailbox, or to a new group. Returns the mailbox and the group.
    pub(crate) fn open_stream(mut self, group: Option<GroupId>, first: Bytes) -> Option<(Mailbox, GroupId)> {
        let (mailbox, group) = (self.mailbox.take()?, group.unwrap_or(GroupId(self.request)));
        let now = mailbox.now();
        mailbox.with(|queue, ledger| queue.open_stream(ledger, now, self.request, group, first))?;
        Some((mailbox, group))
    }

    fn finish(&mut self, answer: Answer) {
        if let Some(mailbox) = self.mailbox.take() {
            let now = mailbox.all.shared.now();
            mailbox.with(|queue, ledger| queue.answer(ledger, now, self.request, answer));
        }
    }
}

impl Drop for Responder {
    fn drop(&mut self) {
        self.finish(Err(DeliveryError::Dropped));
    }
}

/// The mailboxes that the holder of a lock has for one topic. The first request with a name creates its mailbox.
#[derive(Debug)]
pub(crate) struct NamedMailboxes {
    all: Arc<Mailboxes>,
    lease: Lease,
}

impl NamedMailboxes {
    pub(crate) fn poll_news(&self, cx: &Context<'_>) -> Poll<News<Mailbox>> {
        let news = lock(&self.all.routes).take_news(|| self.all.shared.now(), &self.lease, cx.waker());
        match news {
            Some(News::Unread(name, (id, reader))) => {
                Poll::Ready(News::Unread(name, self.all.mailbox(id, reader)))
            }
            Some(News::Stuck(name)) => Poll::Ready(News::Stuck(name)),
            None => Poll::Pending,
        }
    }

    /// Returns all waiting requests to their callers, which then look for the holder again.
    pub(crate) fn return_waiting(&self) {
        let refuse =
            |queue: &mut Queue, ledger: &mut Ledger| queue.refuse_waiting(ledger, &DeliveryError::NoHolder);
        self.all
            .update(|routes| routes.for_each_named(&self.lease, false, refuse));
    }

    /// Makes [`Mailbox::busy_since`] exact for the readers that owe replies, as soon as they have had a turn.
    pub(crate) fn probe_readers(&self) {
        self.all
            .update(|routes| routes.for_each_named(&self.lease, false, Queue::probe_reader));
    }

    /// [Closes](Mailbox::close) all mailboxes, and creates no more. Their streams will end with `Moved`.
    pub(crate) fn close_for_move(&self) {
        self.all
            .update(|routes| routes.for_each_named(&self.lease, true, Queue::close_for_move));
    }
}

/// A change of the mailbox with this name.
pub(crate) enum News<M> {
    /// It has requests and had no reader. The recipient of this news is its reader now.
    Unread(Arc<str>, M),
    /// A request has waited in vain for its reader.
    Stuck(Arc<str>),
}

/// While this value exists, the holder of a lock can open mailboxes. They end when it is dropped.
#[derive(Debug)]
pub(crate) struct Endpoint {
    all: Arc<Mailboxes>,
    lease: Lease,
}

impl Endpoint {
    pub(crate) fn new(all: &Arc<Mailboxes>, lease: Lease) -> Self {
        // This node may have lost the lock and acquired it again.
        drop(all.update(|routes| routes.replace_holder(lease.key(), Some(lease.clone()))));
        Self {
            all: Arc::clone(all),
            lease,
        }
    }

    /// Returns whether the holder has ever opened an inbox.
    pub(crate) fn has_inbox(&self) -> bool {
        lock(&self.all.routes).has_inbox(&self.lease)
    }
}

impl Drop for Endpoint {
    fn drop(&mut self) {
        drop(self.all.update(|routes| routes.remove_holder(&self.lease)));
    }
}
