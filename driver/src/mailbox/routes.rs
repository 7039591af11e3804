//! Finds the mailbox for a received message, and decides whether that mailbox has room.

use super::News;
use super::activity::NamedCounts;
use super::ledger::{Ledger, QueueId};
use super::overview::{self, Query, Row};
use super::queue::{Address, Queue, Topic, cost};
use crate::locking::Lease;
use crate::shared::work::Work;
use bytes::Bytes;
use quorate_core::{Config, DeliveryError, Duration, Instant, LockKey, Message, MessageId, NodeId, ReplyTo};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::task::Waker;

/// Time after the start of a node in which a message waits until its topic is served. A node joins its cluster within
/// milliseconds, so without this wait the first messages would race with the application's calls of `serve`.
const SERVE_WITHIN: Duration = Duration::from_secs(1);
/// All mailboxes for holders together have room for this many full mailboxes.
const MAILBOXES: usize = 8;
/// While this many requests wait for holders, only shallow mailboxes admit more. It is below the number of open requests that a
/// sender allows for one topic.
const MANY_REQUESTS: u64 = 32_768;
/// A mailbox with fewer bytes is shallow. Also a key that keeps up gets a few requests at once.
const SHALLOW_BYTES: usize = 2048;

/// Interval at which the leases of the holders are checked, while there are streams.
const LEASE_CHECK: Duration = Duration::from_millis(250);
/// Maximum number of request timers that one pass of the driver handles. The rest stay due.
const TIMEOUT_BOUND: usize = 1024;

/// A lock whose holder on this node can get requests.
#[derive(Debug)]
pub(super) struct Holder {
    lease: Lease,
    /// The inbox of each topic.
    inboxes: BTreeMap<Bytes, QueueId>,
    /// Inboxes that were replaced, and whose taken requests may still be open.
    replaced: Vec<QueueId>,
    /// Set by the first inbox. A holder with an inbox has state to save, so a shutdown waits for it.
    work: Option<Work>,
    named: Option<Named>,
}

impl Holder {
    fn queues(&self) -> impl Iterator<Item = QueueId> {
        let named = self.named.iter().flat_map(|named| named.queues.values());
        self.inboxes.values().chain(&self.replaced).chain(named).copied()
    }
}

/// The named mailboxes of a holder.
#[derive(Debug, Default)]
struct Named {
    topic: Bytes,
    queues: BTreeMap<Arc<str>, QueueId>,
    /// The mailboxes without a reader.
    unread: BTreeSet<QueueId>,
    /// The mailboxes whose readers were found stuck since the holder has last asked.
    stuck: BTreeSet<Arc<str>>,
    counts: Arc<NamedCounts>,
    waker: Option<Waker>,
    is_closed: bool,
}

/// The first second of a node.
#[derive(Clone, Copy, Debug)]
struct Start {
    until: Instant,
    /// The bytes of additional messages that may wait for topics that are not served.
    room: usize,
}

/// All mailboxes, by their addresses.
#[derive(Debug)]
pub(super) struct Routes {
    node: NodeId,
    /// The bytes of a full inbox, which are also those of a sender's window for one topic.
    mailbox_bytes: usize,
    message_queue_size: usize,
    max_message_size: usize,
    queues: BTreeMap<QueueId, Box<Queue>>,
    last_id: QueueId,
    topics: BTreeMap<Bytes, QueueId>,
    holders: BTreeMap<String, Holder>,
    /// The number and the bytes of all requests that wait for holders.
    holder_requests: u64,
    holder_bytes: usize,
    start: Option<Start>,
    leases_checked_at: Instant,
    ledger: Ledger,
}

impl Routes {
    pub(super) fn new(node: NodeId, config: &Config, now: Instant) -> Self {
        let mailbox_bytes = config.tuning.window_bytes.saturating_mul(8);
        Self {
            node,
            mailbox_bytes,
            message_queue_size: config.tuning.message_queue_size,
            max_message_size: config.max_message_size,
            queues: BTreeMap::new(),
            last_id: QueueId::default(),
            topics: BTreeMap::new(),
            holders: BTreeMap::new(),
            holder_requests: 0,
            holder_bytes: 0,
            start: Some(Start {
                until: now + SERVE_WITHIN,
                room: mailbox_bytes,
            }),
            leases_checked_at: now,
            ledger: Ledger::default(),
        }
    }

    pub(super) const fn ledger(&mut self) -> &mut Ledger {
        &mut self.ledger
    }

    #[cfg(feature = "simulation")]
    pub(super) fn len(&self) -> usize {
        usize::from(!self.ledger.is_empty())
            + self.ledger.streams().len()
            + self.holders.len()
            + self.queues.len()
            - self.topics.len()
    }

    /// Changes a mailbox. Then removes it if it is unused, or lists it if it needs a reader.
    pub(super) fn with_queue<T>(
        &mut self,
        id: QueueId,
        act: impl FnOnce(&mut Queue, &mut Ledger) -> T,
    ) -> Option<T> {
        let queue = self.queues.get_mut(&id)?;
        let (before, bytes) = (queue.sample(&self.ledger), queue.bytes());
        let result = act(queue, &mut self.ledger);
        let after = queue.sample(&self.ledger);
        if !matches!(queue.address(), Address::Topic(_)) {
            self.holder_requests = self.holder_requests - before.waiting + after.waiting;
            self.holder_bytes = self.holder_bytes - bytes + queue.bytes();
        }
        if let Address::Named { counts, .. } = queue.address() {
            counts.update(before, after);
        }
        let (is_unused, is_stuck) = (queue.is_unused(&self.ledger), queue.take_stuck_news());
        match queue.address() {
            Address::Topic(topic) if is_unused => drop(self.topics.remove(topic.name())),
            Address::Named { lock, name, .. } if is_unused || is_stuck || !queue.has_reader() => {
                if let Some(named) = self
                    .holders
                    .get_mut(&**lock)
                    .and_then(|holder| holder.named.as_mut())
                {
                    if is_unused {
                        named.queues.remove(name);
                        named.unread.remove(&id);
                        named.stuck.remove(name);
                    } else if is_stuck {
                        named.stuck.insert(Arc::clone(name));
                        self.ledger.wake(&mut named.waker);
                    } else if named.unread.insert(id) {
                        self.ledger.wake(&mut named.waker);
                    }
                }
            }
            _ => {}
        }
        if is_unused {
            self.queues.remove(&id);
        }
        Some(result)
    }

    fn add(&mut self, address: Address) -> QueueId {
        self.last_id.0 += 1;
        self.queues
            .insert(self.last_id, Box::new(Queue::new(self.last_id, address)));
        self.last_id
    }

    fn add_topic(&mut self, name: &[u8]) -> QueueId {
        // A slice would keep the whole message alive.
        let name = Bytes::copy_from_slice(name);
        let topic = Topic::new(name.clone(), self.message_queue_size, self.mailbox_bytes);
        let id = self.add(Address::Topic(Box::new(topic)));
        self.topics.insert(name, id);
        id
    }

    pub(super) fn deliver(&mut self, now: Instant, members: usize, message: Message) {
        if message.topic == overview::TOPIC {
            let list = Query::decode(message.payload).map(|query| self.list(now, &query));
            let answer = list.ok_or_else(|| DeliveryError::BadRequest("it has no limit".into()));
            return self.ledger.answer(message.reply_to, answer);
        }
        let admitted = match message.key.is_empty() {
            true => self.admit_to_topic(members, &message),
            false => self.admit_to_holder(&message),
        };
        match admitted {
            Ok(id) => drop(self.with_queue(id, |queue, ledger| queue.push(ledger, now, message))),
            Err(error) => self.ledger.answer(message.reply_to, Err(error)),
        }
    }

    /// Returns the encoded list of the named mailboxes with the highest ranks.
    fn list(&self, now: Instant, query: &Query) -> Bytes {
        let mut rows = Vec::new();
        let keep_highest = |rows: &mut Vec<Row>| {
            rows.sort_by_key(|row| Reverse(row.rank()));
            rows.truncate(query.limit);
        };
        let all_named = self.holders.values().filter_map(|holder| holder.named.as_ref());
        for named in all_named.filter(|named| query.topic.is_empty() || named.topic == query.topic) {
            rows.extend(
                named
                    .queues
                    .iter()
                    .map(|(name, id)| self.queues[id].row(now, &named.topic, name)),
            );
            if rows.len() > 2 * query.limit {
                keep_highest(&mut rows);
            }
        }
        keep_highest(&mut rows);
        Row::encode_all(&rows, self.max_message_size)
    }

    fn admit_to_topic(&mut self, members: usize, message: &Message) -> Result<QueueId, DeliveryError> {
        let id = self.topics.get(&message.topic).copied();
        if let Some(id) = id
            && self.queues[&id].has_reader()
        {
            // The windows of correct senders keep the mailbox well below this limit.
            let limit = self.mailbox_bytes.saturating_mul(2 * members + 4);
            return (self.queues[&id].bytes() < limit)
                .then_some(id)
                .ok_or(DeliveryError::Full);
        }
        let is_own = message.reply_to.sender() == self.node;
        let (Some(start), false) = (&mut self.start, is_own) else {
            return Err(DeliveryError::NotServed);
        };
        start.room = start.room.checked_sub(cost(message)).ok_or(DeliveryError::Full)?;
        Ok(id.unwrap_or_else(|| self.add_topic(&message.topic)))
    }

    fn admit_to_holder(&mut self, message: &Message) -> Result<QueueId, DeliveryError> {
        let bad_key = || DeliveryError::BadRequest("its key is not valid".into());
        let (lock, name) = split_key(&message.key).ok_or_else(bad_key)?;
        let holder = self
            .holders
            .get(lock)
            .filter(|holder| holder.lease.is_lock_held());
        let holder = holder.ok_or(DeliveryError::NoHolder)?;
        let named = holder.named.as_ref().filter(|named| named.topic == message.topic);
        let id = match named {
            Some(named) if named.is_closed => return Err(DeliveryError::NoHolder),
            Some(_) if name.is_empty() => return Err(bad_key()),
            Some(named) => named.queues.get(name).copied(),
            None => Some(
                *holder
                    .inboxes
                    .get(&message.topic)
                    .ok_or(DeliveryError::NotServed)?,
            ),
        };
        let waiting = match id.map(|id| self.queues.get(&id)) {
            None => 0,
            Some(Some(queue)) if !queue.is_closed() => queue.bytes(),
            Some(_) => return Err(DeliveryError::NoHolder),
        };
        // The second half of the room is for mailboxes that keep up, so that busy keys cannot lock out the other keys.
        let (cost, all_bytes) = (cost(message), self.all_bytes());
        let is_half_full = self.holder_bytes >= all_bytes / 2 || self.holder_requests >= MANY_REQUESTS;
        let has_room = (waiting == 0 || waiting + cost <= self.mailbox_bytes)
            && (waiting < SHALLOW_BYTES || !is_half_full)
            && self.holder_bytes + cost <= all_bytes;
        match (id, named) {
            (Some(id), _) if has_room => Ok(id),
            (None, Some(named)) if has_room => {
                let (lock, counts) = (holder.lease.lock_key().clone(), Arc::clone(&named.counts));
                Ok(self.add_named(&lock, name.into(), counts))
            }
            _ => {
                named.inspect(|named| named.counts.on_refused());
                Err(DeliveryError::Full)
            }
        }
    }

    fn add_named(&mut self, lock: &LockKey, name: Arc<str>, counts: Arc<NamedCounts>) -> QueueId {
        let id = self.add(Address::Named {
            lock: lock.clone(),
            name: Arc::clone(&name),
            counts,
        });
        if let Some(named) = self
            .holders
            .get_mut(&**lock)
            .and_then(|holder| holder.named.as_mut())
        {
            named.queues.insert(name, id);
        }
        id
    }

    pub(super) fn cancel(&mut self, now: Instant, request: ReplyTo) {
        if let Some(id) = self.ledger.clear_timer(request) {
            self.with_queue(id, |queue, ledger| queue.cancel(ledger, now, request));
        } else if let Some(id) = self.ledger.remove_stream(request) {
            self.with_queue(id, |queue, _| queue.on_stream_ended(now));
        }
    }

    /// Cancels a request of this node for a named mailbox, if it waits there.
    pub(super) fn withdraw(&mut self, now: Instant, key: &[u8], id: MessageId) -> Option<()> {
        let (lock, name) = split_key(key)?;
        let queue = self.holders.get(lock)?.named.as_ref()?.queues.get(name)?;
        let request = self.queues.get(queue)?.find(self.node, id)?;
        self.cancel(now, request);
        Some(())
    }

    /// Returns the limit for the bytes in all mailboxes of holders, which is also that for the values of streams.
    pub(super) const fn all_bytes(&self) -> usize {
        self.mailbox_bytes.saturating_mul(MAILBOXES)
    }

    fn lease_timer(&self) -> Option<Instant> {
        (self.ledger.streams().len() > 0).then(|| self.leases_checked_at + LEASE_CHECK)
    }

    /// Ends the streams of the holders whose leases have ended. Their tasks may be blocked, so the driver does that.
    fn check_leases(&mut self, now: Instant) {
        self.leases_checked_at = now;
        let ended = self
            .holders
            .values()
            .filter(|holder| !holder.lease.is_lock_held());
        let queues = ended
            .flat_map(Holder::queues)
            .filter(|&id| self.ledger.streams().has_any(id));
        for id in Vec::from_iter(queues) {
            self.ledger.end_streams(id, &DeliveryError::Dropped);
            self.with_queue(id, |queue, _| queue.on_stream_ended(now));
        }
    }

    pub(super) fn timer(&self) -> Option<Instant> {
        self.start
            .map(|start| start.until)
            .into_iter()
            .chain(self.ledger.timer())
            .chain(self.lease_timer())
            .min()
    }

    pub(super) fn handle_timeout(&mut self, now: Instant) {
        if self.start.take_if(|start| start.until <= now).is_some() {
            let unserved = self.topics.values().filter(|id| !self.queues[id].has_reader());
            for id in Vec::from_iter(unserved.copied()) {
                self.with_queue(id, Queue::close);
            }
        }
        if self.lease_timer().is_some_and(|at| at <= now) {
            self.check_leases(now);
        }

        for _ in 0..TIMEOUT_BOUND {
            let Some((id, message)) = self.ledger.pop_due(now) else {
                break;
            };
            self.with_queue(id, |queue, ledger| queue.check(ledger, now, message));
        }
    }

    pub(super) fn serve(&mut self, now: Instant, topic: &Bytes) -> Option<QueueId> {
        let id = self
            .topics
            .get(topic)
            .copied()
            .unwrap_or_else(|| self.add_topic(topic));
        self.with_queue(id, |queue, ledger| {
            (!queue.has_reader()).then(|| queue.begin_reading(ledger, now))
        })??;
        Some(id)
    }

    fn holder(&mut self, lease: &Lease) -> Option<&mut Holder> {
        let holder = self.holders.get_mut(lease.key());
        holder.filter(|holder| holder.lease.id() == lease.id())
    }

    pub(super) fn lease(&self, key: &str) -> Option<Lease> {
        self.holders.get(key).map(|holder| holder.lease.clone())
    }

    pub(super) fn has_inbox(&mut self, lease: &Lease) -> bool {
        self.holder(lease).is_some_and(|holder| holder.work.is_some())
    }

    pub(super) fn open_inbox(
        &mut self,
        now: Instant,
        lease: &Lease,
        topic: &Bytes,
        work: impl FnOnce() -> Work,
    ) -> Option<QueueId> {
        // The requests for a holder with named mailboxes belong to all of their readers.
        self.holder(lease)
            .filter(|holder| holder.named.is_none())?
            .work
            .get_or_insert_with(work);
        let id = self.add(Address::Inbox);
        self.with_queue(id, |queue, ledger| queue.begin_reading(ledger, now));
        if let Some(earlier) = self.holder(lease)?.inboxes.insert(topic.clone(), id) {
            self.with_queue(earlier, Queue::close);
            let replaced = &mut self.holders.get_mut(lease.key())?.replaced;
            replaced.push(earlier);
            replaced.retain(|id| self.queues.contains_key(id));
        }
        Some(id)
    }

    pub(super) fn open_named(&mut self, lease: &Lease, topic: &Bytes, counts: Arc<NamedCounts>) {
        if let Some(holder) = self.holder(lease) {
            holder.named = Some(Named {
                topic: topic.clone(),
                counts,
                ..Named::default()
            });
        }
    }

    /// Returns the next change of the named mailboxes of a holder. A mailbox without a reader gets one.
    pub(super) fn take_news(
        &mut self,
        now: impl FnOnce() -> Instant,
        lease: &Lease,
        waker: &Waker,
    ) -> Option<News<(QueueId, u64)>> {
        let named = self.holder(lease)?.named.as_mut()?;
        if let Some(name) = named.stuck.pop_first() {
            return Some(News::Stuck(name));
        }
        let Some(id) = named.unread.pop_first() else {
            named.waker = Some(waker.clone());
            return None;
        };
        self.with_queue(id, |queue, ledger| match queue.address() {
            Address::Named { name, .. } => Some(News::Unread(
                Arc::clone(name),
                (id, queue.begin_reading(ledger, now())),
            )),
            Address::Topic(_) | Address::Inbox => None,
        })?
    }

    /// Changes each named mailbox of a holder. With `closes`, no more mailboxes are created.
    pub(super) fn for_each_named(
        &mut self,
        lease: &Lease,
        closes: bool,
        act: impl Fn(&mut Queue, &mut Ledger),
    ) {
        if let Some(named) = self.holder(lease).and_then(|holder| holder.named.as_mut()) {
            named.is_closed |= closes;
            for id in Vec::from_iter(named.queues.values().copied()) {
                self.with_queue(id, &act);
            }
        }
    }

    /// Ends all mailboxes of the holder of a lock, and sets the next holder. The caller drops the earlier holder after it
    /// has released the mutex.
    pub(super) fn replace_holder(&mut self, key: &str, next: Option<Lease>) -> Option<Holder> {
        let earlier = self.holders.remove(key);
        if let Some(holder) = &earlier {
            for id in holder.queues() {
                self.with_queue(id, |queue, ledger| {
                    queue.close(ledger);
                    queue.release(ledger);
                });
            }
        }
        if let Some(lease) = next {
            let holder = Holder {
                lease,
                inboxes: BTreeMap::new(),
                replaced: Vec::new(),
                work: None,
                named: None,
            };
            self.holders.insert(key.into(), holder);
        }
        earlier
    }

    pub(super) fn remove_holder(&mut self, lease: &Lease) -> Option<Holder> {
        self.holder(lease)?;
        self.replace_holder(lease.key(), None)
    }
}

/// Returns the key of the lock and the name of the mailbox, which [`holder_key`](super::holder_key) has joined.
fn split_key(key: &[u8]) -> Option<(&str, &str)> {
    let (&len, rest) = key.split_first()?;
    let (lock, name) = rest.split_at_checked(len.into())?;
    Some((str::from_utf8(lock).ok()?, str::from_utf8(name).ok()?))
}
