//! Routes each received message to its mailbox, and decides whether that mailbox has room for it.

mod holder;
mod missed;
#[cfg(test)]
mod tests;

use super::MailboxEvent;
use super::activity::{GaveUp, NamedCounts};
use super::ledger::{Ledger, QueueId, Warning};
use super::load::{HolderLoad, Limit, MAILBOXES};
use super::overview::Row;
use super::queue::{Address, Queue, ReaderId, TopicQueue, cost};
use crate::lease::Lease;
use crate::shared::work::Work;
use bytes::Bytes;
use holder::{Holder, Inboxes, Named, Opened};
pub(super) use missed::Missed;
use quorate_core::{Config, DeliveryError, Duration, Instant, Message, MessageId, NodeId, ReplyTo};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::Waker;

/// How long after the node's start a message may wait for its topic to be served.
///
/// A node joins its cluster within milliseconds, so the first messages would otherwise race with the
/// application's calls to `serve`.
const SERVE_WITHIN: Duration = Duration::from_secs(1);
/// How long a topic's mailbox may be full, with nothing taken from it, before that is logged.
const STALL_PATIENCE: Duration = Duration::from_secs(10);
/// Time between two such warnings.
const STALL_REMINDER: Duration = Duration::from_secs(60);
/// How often the holders' leases are checked while there are streams.
const LEASE_CHECK: Duration = Duration::from_millis(250);
/// Maximum number of request timers that one pass of the driver handles. The rest stay due.
const TIMEOUT_BOUND: usize = 1024;

/// The node's first second, during which messages may wait for topics that are not served yet.
#[derive(Clone, Copy, Debug)]
struct Startup {
    until: Instant,
    /// How many more bytes of such messages may be admitted.
    room: usize,
}

/// Why a message is not admitted.
#[derive(Debug)]
enum Refusal {
    Error(DeliveryError),
    NoRoom(Limit),
}

impl From<DeliveryError> for Refusal {
    fn from(error: DeliveryError) -> Self {
        Self::Error(error)
    }
}

/// What the log says about a mailbox.
#[derive(Debug)]
pub(super) struct Description {
    pub(super) topic: String,
    pub(super) key: Option<String>,
}

/// All of a node's mailboxes, indexed by their addresses.
#[derive(Debug)]
pub(super) struct Routes {
    node: NodeId,
    /// The size of a full inbox, which is also the size of a sender's window for one topic.
    mailbox_bytes: usize,
    message_queue_size: usize,

    queues: BTreeMap<QueueId, Box<Queue>>,
    last_id: QueueId,
    topics: BTreeMap<Bytes, QueueId>,
    /// Indexed by the key of the lock.
    holders: BTreeMap<String, Holder>,
    holder_load: HolderLoad,
    /// When to check whether each topic that has been full is stalled.
    stall_checks: BTreeMap<QueueId, Instant>,
    /// No entry of `stall_checks` is earlier. The driver needs this in every pass.
    next_stall_check: Option<Instant>,

    /// `None` once the first second is over.
    startup: Option<Startup>,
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
            queues: BTreeMap::new(),
            last_id: QueueId::default(),
            topics: BTreeMap::new(),
            holders: BTreeMap::new(),
            holder_load: HolderLoad::new(mailbox_bytes),
            stall_checks: BTreeMap::new(),
            next_stall_check: None,
            startup: Some(Startup {
                until: now + SERVE_WITHIN,
                room: mailbox_bytes,
            }),
            leases_checked_at: now,
            ledger: Ledger::new(mailbox_bytes),
        }
    }

    pub(super) const fn ledger(&mut self) -> &mut Ledger {
        &mut self.ledger
    }

    /// Returns a count that is zero if nothing is stored apart from the mailboxes of topics.
    #[cfg(feature = "simulation")]
    pub(super) fn len(&self) -> usize {
        usize::from(self.ledger.backlog() != super::Backlog::Empty)
            + self.ledger.streams().len()
            + self.holders.len()
            + self.queues.len()
            - self.topics.len()
    }

    /// Returns the byte limit for the stream values that the driver has not taken yet.
    pub(super) const fn value_bytes(&self) -> usize {
        self.mailbox_bytes.saturating_mul(MAILBOXES)
    }

    // Creating, changing and removing mailboxes.

    /// Runs `act` on a mailbox, or returns `None` if the mailbox no longer exists.
    ///
    /// Every change to a mailbox goes through here, so that the totals and indexes stay up to date.
    pub(super) fn with_queue<T>(
        &mut self,
        id: QueueId,
        act: impl FnOnce(&mut Queue, &mut Ledger) -> T,
    ) -> Option<T> {
        let queue = self.queues.get_mut(&id)?;

        let before = queue.sample(&self.ledger);
        let load_before = queue.load();
        let result = act(queue, &mut self.ledger);
        let after = queue.sample(&self.ledger);

        match queue.address() {
            Address::Topic(_) => self.ledger.topic_load().update(load_before, queue.load()),
            Address::Inbox { topic, .. } | Address::Named { topic, .. } => {
                self.holder_load.update(topic, load_before, queue.load());
            }
        }
        if let Some(since) = queue.full_since() {
            let at = *self.stall_checks.entry(id).or_insert(since + STALL_PATIENCE);
            self.next_stall_check = Some(self.next_stall_check.map_or(at, |next| next.min(at)));
        }
        if let Address::Named { counts, .. } = queue.address() {
            counts.update(before, after);
        }

        if queue.is_unused(&self.ledger) {
            self.remove_queue(id);
            return Some(result);
        }

        // A holder starts and watches the readers of its named mailboxes, so tell it if one needs attention.
        let found_stuck = queue.take_found_stuck();
        if (found_stuck || !queue.has_reader())
            && let Address::Named { lock, name, .. } = queue.address()
            && let Some(named) = self.holders.get_mut(&**lock).and_then(Holder::named_mut)
        {
            if found_stuck {
                named.on_stuck(&mut self.ledger, name);
            } else {
                named.on_unread(&mut self.ledger, id);
            }
        }

        Some(result)
    }

    fn add_queue(&mut self, address: Address) -> QueueId {
        self.last_id.0 += 1;
        let id = self.last_id;
        self.queues.insert(id, Box::new(Queue::new(id, address)));
        id
    }

    fn remove_queue(&mut self, id: QueueId) {
        let Some(queue) = self.queues.remove(&id) else {
            return;
        };

        match queue.address() {
            Address::Topic(topic) => {
                self.topics.remove(topic.name());
                self.stall_checks.remove(&id);
            }
            // The holder keeps the stale id, which tells a closed inbox from one that was never opened.
            Address::Inbox { .. } => {}
            Address::Named { lock, name, .. } => {
                if let Some(named) = self.holders.get_mut(&**lock).and_then(Holder::named_mut) {
                    named.remove(id, name);
                }
            }
        }
    }

    fn add_topic(&mut self, name: &[u8]) -> QueueId {
        // Copy the name, because a slice would keep the whole message alive.
        let name = Bytes::copy_from_slice(name);
        let topic = TopicQueue::new(name.clone(), self.message_queue_size);
        let id = self.add_queue(Address::Topic(Box::new(topic)));
        self.topics.insert(name, id);
        id
    }

    /// Creates one of the named mailboxes of this lock's holder.
    fn add_named(&mut self, lock: &str, name: &str) -> Option<QueueId> {
        let holder = self.holders.get(lock)?;
        let named = holder.named()?;
        let name = Arc::<str>::from(name);
        let id = self.add_queue(Address::Named {
            topic: named.topic.clone(),
            lock: holder.lease.lock_key().clone(),
            name: Arc::clone(&name),
            counts: Arc::clone(&named.counts),
        });

        self.holders.get_mut(lock)?.named_mut()?.by_name.insert(name, id);
        Some(id)
    }

    // Delivery and admission.

    /// Puts a message into its mailbox, or refuses it. `members` is the number of other members.
    pub(super) fn deliver(&mut self, now: Instant, members: usize, message: Message) {
        let admitted = if message.key.is_empty() {
            self.admit_to_topic(members, &message).map_err(Refusal::Error)
        } else {
            self.admit_to_holder(&message)
        };

        match admitted {
            Ok(id) => {
                self.with_queue(id, |queue, ledger| queue.push(ledger, now, message));
            }
            Err(Refusal::Error(error)) => self.refuse(&message, error),
            Err(Refusal::NoRoom(limit)) => self.refuse_for_lack_of_room(message, limit),
        }
    }

    /// Answers a message that has not entered a mailbox with an error.
    pub(super) fn refuse(&mut self, message: &Message, error: DeliveryError) {
        self.ledger.answer(message.reply_to, Err(error));
        if message.is_request {
            return;
        }

        let is_served = self.topic_queue(&message.topic).is_some_and(Queue::has_reader);
        let missed = self.ledger.missed();
        if is_served {
            missed.on_unhandled(&message.topic, message.reply_to.sender());
        } else {
            missed.on_unserved(&message.topic);
        }
    }

    fn refuse_for_lack_of_room(&mut self, message: Message, limit: Limit) {
        self.ledger.answer(message.reply_to, Err(DeliveryError::Full));

        let (lock, name) = split_key(&message.key).unwrap_or_default();
        let key = if name.is_empty() { lock } else { name };
        self.ledger.warn(Warning::NoRoom {
            key: key.into(),
            limit,
            largest: self.holder_load.largest().unwrap_or(&message.topic).clone(),
            topic: message.topic,
        });
    }

    /// Returns the mailbox for a message without a key, if that mailbox may take it.
    fn admit_to_topic(&mut self, members: usize, message: &Message) -> Result<QueueId, DeliveryError> {
        let existing = self.topics.get(&message.topic).copied();
        if let Some(id) = existing
            && self.queues[&id].has_reader()
        {
            // A well-behaved sender has at most one window of requests here, and the queued messages take up
            // one more. A window is as large as `mailbox_bytes`. The limit is twice that total, so only a
            // broken sender can reach it.
            let senders = members + 1;
            let expected = self.mailbox_bytes.saturating_mul(senders + 1);
            let limit = expected.saturating_mul(2);
            let waiting = self.queues[&id].bytes();
            if waiting >= limit {
                return Err(DeliveryError::Full);
            }

            let load = self.ledger.topic_load();
            if !load.may_admit(waiting, cost(message)) {
                let limit = load.total();
                let topic = message.topic.clone();
                self.ledger.warn(Warning::TopicsFull { topic, limit });
                return Err(DeliveryError::Full);
            }
            return Ok(id);
        }

        // The topic is not served. Only other nodes' messages may wait for that, and only during startup.
        if message.reply_to.sender() == self.node {
            return Err(DeliveryError::NotServed);
        }
        let Some(startup) = &mut self.startup else {
            return Err(DeliveryError::NotServed);
        };
        startup.room = startup
            .room
            .checked_sub(cost(message))
            .ok_or(DeliveryError::Full)?;

        Ok(existing.unwrap_or_else(|| self.add_topic(&message.topic)))
    }

    /// Returns the mailbox for a request to the holder of a lock, if that mailbox may take it.
    fn admit_to_holder(&mut self, message: &Message) -> Result<QueueId, Refusal> {
        let (lock, name) = split_key(&message.key).ok_or_else(invalid_key)?;
        let holder = self.holders.get(lock).ok_or(DeliveryError::NoHolder)?;
        if !holder.lease.is_lock_held() {
            return Err(DeliveryError::NoHolder.into());
        }

        match &holder.opened {
            Opened::Inboxes(inboxes) => self.admit_to_inbox(inboxes, message),
            Opened::Named(named) if named.topic == message.topic => {
                // The first request with a name creates its mailbox.
                let existing = self.admit_to_named(named, name, message)?;
                let id = existing.or_else(|| self.add_named(lock, name));
                Ok(id.ok_or(DeliveryError::NoHolder)?)
            }
            Opened::Nothing | Opened::Named(_) => Err(DeliveryError::NotServed.into()),
        }
    }

    fn admit_to_inbox(&self, inboxes: &Inboxes, message: &Message) -> Result<QueueId, Refusal> {
        let Some(&id) = inboxes.by_topic.get(&message.topic) else {
            return Err(DeliveryError::NotServed.into());
        };

        let waiting = self.open_queue(id)?.bytes();
        self.holder_load
            .check_room(&message.topic, waiting, cost(message))
            .map_err(Refusal::NoRoom)?;
        Ok(id)
    }

    /// Admits a request to a named mailbox. Returns `None` if that mailbox has to be created first.
    fn admit_to_named(
        &self,
        named: &Named,
        name: &str,
        message: &Message,
    ) -> Result<Option<QueueId>, Refusal> {
        if named.is_moving {
            return Err(DeliveryError::NoHolder.into());
        }
        if name.is_empty() {
            return Err(invalid_key().into());
        }

        let existing = named.by_name.get(name).copied();
        let waiting = match existing {
            Some(id) => self.open_queue(id)?.bytes(),
            None => 0,
        };

        if let Err(limit) = self
            .holder_load
            .check_room(&message.topic, waiting, cost(message))
        {
            named.counts.on_refused();
            return Err(Refusal::NoRoom(limit));
        }
        Ok(existing)
    }

    /// Returns a holder's mailbox if it is still open. Otherwise the caller has to retry with the next
    /// holder.
    fn open_queue(&self, id: QueueId) -> Result<&Queue, DeliveryError> {
        match self.queues.get(&id) {
            Some(queue) if !queue.is_closed() => Ok(queue),
            _ => Err(DeliveryError::NoHolder),
        }
    }

    /// Answers a [`Query`] with the encoded list of the highest-ranking named mailboxes.
    pub(super) fn overview(&self, now: Instant, limit: usize, topic: &str) -> Vec<Row> {
        let mut rows = Vec::new();
        for named in self.holders.values().filter_map(Holder::named) {
            if !topic.is_empty() && named.topic != topic {
                continue;
            }

            for (name, id) in &named.by_name {
                rows.push(self.queues[id].row(now, &named.topic, name));
            }

            // Trim along the way, so that the list never holds a row for every mailbox of the node.
            if rows.len() > 2 * limit {
                keep_highest(&mut rows, limit);
            }
        }

        keep_highest(&mut rows, limit);
        rows
    }

    // Cancellation and timers.

    /// Removes a waiting request, or forgets a stream. A request that is being handled is not affected.
    pub(super) fn cancel(&mut self, now: Instant, request: ReplyTo) {
        if let Some(id) = self.ledger.clear_timer(request) {
            self.with_queue(id, |queue, ledger| {
                queue.cancel(ledger, now, request, GaveUp::Caller)
            });
        } else if let Some(id) = self.ledger.remove_stream(request) {
            self.with_queue(id, |queue, _| queue.on_stream_ended(now));
        }
    }

    /// Ends one of this node's own requests at its timeout, if it is still waiting in the named mailbox with
    /// this key.
    pub(super) fn withdraw(&mut self, now: Instant, key: &[u8], id: MessageId) {
        if let Some(queue) = self.named_queue(key)
            && let Some(request) = queue.find(self.node, id)
            && let Some(id) = self.ledger.clear_timer(request)
        {
            self.with_queue(id, |queue, ledger| {
                queue.cancel(ledger, now, request, GaveUp::Timeout)
            });
        }
    }

    /// Asks the holder to end a named mailbox's reader, if that is idle and has taken nothing but this node's
    /// request `id`. Returns whether there is a reader with that history, idle or not.
    pub(super) fn retire_reader(&mut self, key: &[u8], id: MessageId) -> bool {
        let Some(queue) = self.named_queue(key) else {
            return false;
        };
        let only_message = queue.only_message();
        if !only_message.is_some_and(|to| to.sender() == self.node && to.id() == id) {
            return false;
        }

        if !queue.is_stopped()
            && queue.idle_since(&self.ledger).is_some()
            && let Some((lock, name)) = split_key(key)
            && let Some(named) = self.holders.get_mut(lock).and_then(Holder::named_mut)
        {
            named.retire(&mut self.ledger, name);
        }
        true
    }

    /// Tells the holder that an alarm for the named mailbox with this key has been unanswered since `sent_at`.
    pub(super) fn remind_of_alarm(&mut self, key: &[u8], sent_at: Instant) {
        if let Some((lock, name)) = split_key(key)
            && let Some(named) = self.holders.get_mut(lock).and_then(Holder::named_mut)
            && named.by_name.contains_key(name)
        {
            named.remind_of_alarm(&mut self.ledger, name, sent_at);
        }
    }

    /// Returns the names of the topics that have a mailbox.
    pub(super) fn topic_names(&self) -> Vec<String> {
        let names = self.topics.keys();
        names
            .map(|name| String::from_utf8_lossy(name).into_owned())
            .collect()
    }

    /// Returns the mailbox that serves a topic.
    pub(super) fn topic_queue(&self, topic: &[u8]) -> Option<&Queue> {
        self.queues.get(self.topics.get(topic)?).map(Box::as_ref)
    }

    /// Returns the topic of a mailbox, and the key of its entity or lock.
    pub(super) fn describe(&self, id: QueueId) -> Option<Description> {
        let (topic, key) = match self.queues.get(&id)?.address() {
            Address::Topic(topic) => (topic.name(), None),
            Address::Inbox { topic, lock } => (topic, Some(lock.to_string())),
            Address::Named { topic, name, .. } => (topic, Some(name.to_string())),
        };

        Some(Description {
            topic: String::from_utf8_lossy(topic).into_owned(),
            key,
        })
    }

    fn named_queue(&self, key: &[u8]) -> Option<&Queue> {
        let (lock, name) = split_key(key)?;
        let id = self.holders.get(lock)?.named()?.by_name.get(name)?;
        self.queues.get(id).map(Box::as_ref)
    }

    /// Returns when [`handle_timeout`](Self::handle_timeout) is due.
    pub(super) fn timer(&self) -> Option<Instant> {
        let end_of_startup = self.startup.map(|startup| startup.until);
        [
            end_of_startup,
            self.ledger.timer(),
            self.lease_timer(),
            self.next_stall_check,
        ]
        .into_iter()
        .flatten()
        .min()
    }

    fn lease_timer(&self) -> Option<Instant> {
        if self.ledger.streams().len() == 0 {
            return None;
        }
        Some(self.leases_checked_at + LEASE_CHECK)
    }

    pub(super) fn handle_timeout(&mut self, now: Instant) {
        if self.startup.is_some_and(|startup| startup.until <= now) {
            self.end_startup();
        }

        if self.lease_timer().is_some_and(|at| at <= now) {
            self.check_leases(now);
        }
        if self.next_stall_check.is_some_and(|at| at <= now) {
            self.check_stalls(now);
        }

        for _ in 0..TIMEOUT_BOUND {
            let Some((id, message)) = self.ledger.pop_due(now) else {
                break;
            };
            self.with_queue(id, |queue, ledger| {
                queue.expire_or_reschedule(ledger, now, message)
            });
        }
    }

    /// Warns about the topics that have long been full without their handlers taking anything.
    fn check_stalls(&mut self, now: Instant) {
        self.stall_checks.retain(|id, check_at| {
            if now < *check_at {
                return true;
            }
            let queue = &self.queues[id];
            let (Address::Topic(topic), Some(since)) = (queue.address(), queue.full_since()) else {
                return false;
            };

            let time = now - since;
            if time < STALL_PATIENCE {
                *check_at = since + STALL_PATIENCE;
            } else {
                *check_at = now + STALL_REMINDER;
                let topic = topic.name().clone();
                self.ledger.warn(Warning::Stalled { topic, time });
            }
            true
        });
        self.next_stall_check = self.stall_checks.values().copied().min();
    }

    /// Refuses the messages that are still waiting for their topics to be served.
    fn end_startup(&mut self) {
        self.startup = None;

        let unserved: Vec<_> = self
            .topics
            .values()
            .copied()
            .filter(|id| !self.queues[id].has_reader())
            .collect();
        for id in unserved {
            self.with_queue(id, Queue::close);
        }
    }

    /// Ends the streams of holders whose leases have ended. The driver does this because the holders' own
    /// tasks may be blocked.
    fn check_leases(&mut self, now: Instant) {
        self.leases_checked_at = now;

        let expired: Vec<_> = self
            .holders
            .values()
            .filter(|holder| !holder.lease.is_lock_held())
            .flat_map(Holder::queues)
            .filter(|&id| self.ledger.streams().has_any(id))
            .collect();

        for id in expired {
            self.ledger.end_streams(id, &DeliveryError::Dropped);
            self.with_queue(id, |queue, _| queue.on_stream_ended(now));
        }
    }

    // Readers and holders.

    /// Attaches a reader to a topic's mailbox. Returns `None` if the topic is already served.
    pub(super) fn serve(&mut self, now: Instant, topic: &Bytes) -> Option<ReaderId> {
        let id = match self.topics.get(topic) {
            Some(id) if self.queues[id].has_reader() => return None,
            Some(&id) => id,
            None => self.add_topic(topic),
        };

        self.ledger.missed().on_served(topic);
        self.with_queue(id, |queue, ledger| queue.begin_reading(ledger, now))
    }

    /// Opens a holder's inbox for a topic, and closes the one that it replaces.
    ///
    /// Returns `None` if the lease is not that of a holder that may have inboxes. `work` is called only for
    /// the holder's first inbox.
    pub(super) fn open_inbox(
        &mut self,
        now: Instant,
        lease: &Lease,
        topic: &Bytes,
        work: impl FnOnce() -> Work,
    ) -> Option<ReaderId> {
        let holder = self.holder(lease)?;
        match holder.opened {
            Opened::Nothing => holder.opened = Opened::Inboxes(Inboxes::new(work())),
            Opened::Inboxes(_) => {}
            // All of its readers share the lease, so none of them may claim its requests.
            Opened::Named(_) => return None,
        }

        let id = self.add_queue(Address::Inbox {
            topic: topic.clone(),
            lock: lease.lock_key().clone(),
        });
        let reader = self.with_queue(id, |queue, ledger| queue.begin_reading(ledger, now))?;

        let inboxes = self.holder(lease)?.inboxes_mut()?;
        if let Some(earlier) = inboxes.by_topic.insert(topic.clone(), id) {
            self.with_queue(earlier, Queue::close);

            // A closed inbox lives on while it has taken requests or streams, and has to end with its holder.
            let inboxes = self.holders.get_mut(lease.key())?.inboxes_mut()?;
            inboxes.replaced.push(earlier);
            inboxes.replaced.retain(|id| self.queues.contains_key(id));
        }

        Some(reader)
    }

    pub(super) fn has_inbox(&mut self, lease: &Lease) -> bool {
        self.holder(lease).and_then(Holder::inboxes_mut).is_some()
    }

    /// Lets a holder that has opened nothing yet receive a topic's requests in named mailboxes.
    pub(super) fn open_named(&mut self, lease: &Lease, topic: &Bytes, counts: Arc<NamedCounts>) {
        let Some(holder) = self.holder(lease) else {
            return;
        };

        debug_assert!(matches!(holder.opened, Opened::Nothing));
        holder.opened = Opened::Named(Named {
            topic: topic.clone(),
            counts,
            ..Named::default()
        });
    }

    /// Returns the next event of a holder's named mailboxes, or registers `waker` if there is none.
    ///
    /// The caller becomes the reader of a mailbox that is reported as unread.
    pub(super) fn next_event(
        &mut self,
        now: impl FnOnce() -> Instant,
        lease: &Lease,
        waker: &Waker,
    ) -> Option<MailboxEvent<ReaderId>> {
        // This borrows only the holders, unlike `holder`.
        let holder = self.holders.get_mut(lease.key())?;
        if holder.lease.id() != lease.id() {
            return None;
        }

        let named = holder.named_mut()?;
        if let Some((name, sent_at)) = named.open_alarms.pop_first() {
            return Some(MailboxEvent::OpenAlarm { name, sent_at });
        }
        if let Some(name) = named.stuck.pop_first() {
            return Some(MailboxEvent::Stuck { name });
        }
        if let Some(name) = named.retiring.pop_first() {
            return Some(MailboxEvent::Retire { name });
        }

        let Some(id) = named.unread.pop_first() else {
            self.ledger.set_waker(&mut named.waker, waker);
            return None;
        };

        self.with_queue(id, |queue, ledger| {
            let Address::Named { name, .. } = queue.address() else {
                return None;
            };
            let name = Arc::clone(name);
            let reader = queue.begin_reading(ledger, now());
            Some(MailboxEvent::Unread { name, reader })
        })?
    }

    /// Runs `act` on each of a holder's named mailboxes.
    pub(super) fn for_each_named(&mut self, lease: &Lease, act: impl Fn(&mut Queue, &mut Ledger)) {
        let Some(named) = self.holder(lease).and_then(Holder::named_mut) else {
            return;
        };

        let ids: Vec<_> = named.by_name.values().copied().collect();
        for id in ids {
            self.with_queue(id, &act);
        }
    }

    /// Closes a holder's named mailboxes because it is handing its lock over, and creates no new ones.
    pub(super) fn close_for_move(&mut self, lease: &Lease) {
        if let Some(named) = self.holder(lease).and_then(Holder::named_mut) {
            named.is_moving = true;
        }
        self.for_each_named(lease, Queue::close_for_move);
    }

    /// Registers the holder of `lease`, and ends the mailboxes of the lock's previous holder on this node.
    ///
    /// Returns the previous holder, which the caller has to drop after releasing the mutex.
    pub(super) fn add_holder(&mut self, lease: &Lease) -> Option<Holder> {
        let previous = self.end_holder(lease.key());
        self.holders.insert(lease.key().into(), Holder::new(lease.view()));
        previous
    }

    /// Removes the holder of `lease` and ends its mailboxes, unless it has been replaced.
    ///
    /// Returns the holder, which the caller has to drop after releasing the mutex.
    pub(super) fn remove_holder(&mut self, lease: &Lease) -> Option<Holder> {
        self.holder(lease)?;
        self.end_holder(lease.key())
    }

    fn end_holder(&mut self, key: &str) -> Option<Holder> {
        let holder = self.holders.remove(key)?;

        for id in holder.queues() {
            self.with_queue(id, |queue, ledger| {
                queue.close(ledger);
                queue.release(ledger);
            });
        }

        Some(holder)
    }

    /// Returns the holder of `lease`, unless a later lease of the same lock has replaced it.
    fn holder(&mut self, lease: &Lease) -> Option<&mut Holder> {
        self.holders
            .get_mut(lease.key())
            .filter(|holder| holder.lease.id() == lease.id())
    }

    pub(super) fn lease(&self, key: &str) -> Option<Lease> {
        self.holders.get(key).map(|holder| holder.lease.view())
    }
}

fn keep_highest(rows: &mut Vec<Row>, limit: usize) {
    rows.sort_by_key(|row| Reverse(row.rank()));
    rows.truncate(limit);
}

/// Splits a [`holder_key`](super::holder_key) into the lock's key and the mailbox's name.
fn split_key(key: &[u8]) -> Option<(&str, &str)> {
    let (&len, rest) = key.split_first()?;
    let (lock, name) = rest.split_at_checked(len.into())?;
    Some((str::from_utf8(lock).ok()?, str::from_utf8(name).ok()?))
}

fn invalid_key() -> DeliveryError {
    DeliveryError::BadRequest("malformed key".into())
}
