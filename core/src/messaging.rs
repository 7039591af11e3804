//! Messages and requests between members. Each arrives at most once, and both sides use bounded memory.
//!
//! **Calls.** A *call* is a message or request for one receiver. It waits for room in its topic's window
//! (`windows`), is sent, and completes with an answer or an error (`calls`). The receiver remembers each call
//! until its answer has arrived (`delivered`). A broadcast is one call per receiver, and skips a receiver
//! that falls too far behind the others (`audiences`).
//!
//! **Streams.** A subscription is a request whose answer can be preceded by a *stream* of values. Its call
//! ends when the stream begins. The owner's side is `streams`, and the subscriber's side is `subscriptions`.
//!
//! **Channels.** A *channel* connects two processes and outlives their sessions. Each direction has three
//! lanes: an ordered lane for calls, an unordered lane for answers, and an ordered lane for values. The lanes
//! take turns by datagram, and the topics and keys in a lane by message.
//!
//! A message is split into fragments, each with a sequence number in its lane. The receiver acknowledges
//! fragments cumulatively and selectively, and the sender retransmits lost ones (modelled on SCTP, RFC 9260).
//! When the sender abandons a message, it sends the sequence number below which the receiver need not wait
//! (RFC 3758).
//!
//! The receiver draws a random *epoch* when it creates its state for a sender, and every fragment carries
//! that epoch. If the receiver has lost this state, it reports the epoch as stale. The sender then fails the
//! calls that it had sent completely instead of retransmitting them, so no request runs twice.
//!
//! **Losses.** A sender reports each plain message that it gives up to its receiver (`sender/loss`), and each
//! broadcast to the processes that were not members at the time (`absences`). Requests are never reported.

mod absences;
mod audiences;
mod broadcasts;
mod calls;
mod delivered;
mod frame;
mod numbers;
mod outcomes;
mod peer;
mod receiver;
mod sender;
mod streams;
mod subscriptions;
#[cfg(test)]
mod tests;
mod windows;

use crate::base::{
    DeliveryError, Duration, Instant, NodeId, SendRefusal, Timers, Usage, earliest, fair_share,
    total_for_share,
};
use crate::config::Config;
use crate::context::{BadFrame, Context};
use crate::crypto::Rng;
use crate::event::{
    Event, LeaveReason, Message, MessageId, MessageKind, NewMessage, Pressure, ReplyTo, SubscriberSetId,
    Target,
};
use crate::recovery::ACK_DELAY;
use crate::stats::Stats;
use crate::wire::{FrameWriter, Wire as _, kind};
use absences::Absences;
use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::format;
use alloc::vec::Vec;
use audiences::Audiences;
use broadcasts::{Broadcast, Broadcasts};
use bytes::Bytes;
use calls::{LastCasts, Submission};
use core::cmp::Reverse;
use core::net::SocketAddr;
use frame::{CallResult, Lost, STATUS_OK, encode_answer};
use numbers::Generation;
use outcomes::{Outcomes, Receivers, finish};
use peer::{Common, Peer};
use streams::Streams;
use windows::{Held, MAX_QUEUED, Room, Windows};

/// Length of the receive window, in fragments. It is large enough for the default `window_bytes`.
const RECEIVE_WINDOW: usize = 1024;
/// Time after which a peer without a session is dialled again, if there is still something to send to it.
const REDIAL_AFTER: Duration = Duration::from_millis(500);
/// Number of received fragments after which an acknowledgement is sent immediately.
const ACK_EVERY: u32 = 16;
/// How long a leaving node waits for its leave notices to be confirmed and its last answers to arrive.
const NOTICE_TIME: Duration = Duration::from_secs(1);

/// Limits derived from the config.
#[derive(Clone, Copy, Debug)]
struct Limits {
    peers: usize,
    max_message: usize,
    /// The send window: messages and bytes in flight to a peer. These also limit a peer's unread messages.
    window_messages: usize,
    window_bytes: usize,
    /// Maximum bytes in one topic's window for one peer, and in the unacknowledged values of one stream or
    /// feed.
    topic_bytes: usize,
    /// The bytes in all windows, and again in all queued broadcasts, of which each peer gets its [`fair_share`].
    held_bytes: usize,
    /// The bytes of unacknowledged answers of which each peer gets its [`fair_share`].
    answer_bytes: usize,
    /// Maximum bytes of unacknowledged values in all streams.
    value_bytes: usize,
}

impl Limits {
    const fn new(config: &Config) -> Self {
        let window_bytes = config.tuning.window_bytes;
        Self {
            peers: config.tuning.max_members,
            max_message: config.max_message_size,
            window_messages: config.tuning.window_messages,
            window_bytes,
            topic_bytes: window_bytes.saturating_mul(8),
            held_bytes: window_bytes.saturating_mul(64),
            answer_bytes: total_for_share(window_bytes.saturating_mul(64)),
            value_bytes: window_bytes.saturating_mul(64),
        }
    }

    /// Checks the size of a reply or a value, and counts it as refused if it is too large.
    fn check_reply(&self, cx: &mut Context<'_>, reply: &[u8]) -> Result<(), DeliveryError> {
        let size = reply.len();
        let max = self.max_message;
        if size <= max {
            return Ok(());
        }

        cx.stats.messages_refused += 1;
        let text = format!("{size} bytes exceeds max_message_size ({max})");
        Err(DeliveryError::BadReply(text))
    }
}

/// A peer, and which of [`Messaging`]'s queues it is in.
#[derive(Debug)]
struct PeerEntry {
    peer: Peer,
    /// Whether the peer is in `ready`.
    is_ready: bool,
    /// Whether the peer is in `unread`.
    has_messages: bool,
}

/// A stream or a feed, with the size of its unacknowledged values.
#[derive(Debug)]
struct MemoryUser<K> {
    bytes: usize,
    peer: NodeId,
    key: K,
}

/// A node's messaging component. It keeps state only for this node and for members.
#[derive(Debug)]
pub(crate) struct Messaging {
    id: NodeId,
    common: Common,
    peers: BTreeMap<NodeId, Box<PeerEntry>>,
    /// Peers for which there are frames to send.
    ready: VecDeque<NodeId>,
    /// Peers with messages for the application.
    unread: VecDeque<NodeId>,
    /// A peer's timer is never later than its next deadline, but can be earlier.
    timers: Timers<NodeId>,
    answer_bytes: usize,
    value_bytes: usize,
    absences: Absences,
    /// Whether a plain broadcast was refused because this node is leaving. Its caller cannot retry, so all members
    /// have missed it.
    has_abandoned_broadcast: bool,
    last_id: MessageId,
    leave_start: Option<LastCasts>,
}

impl Messaging {
    /// Creates the messaging component. `rng` is the random stream reserved for messaging.
    pub(crate) fn new(id: NodeId, config: &Config, rng: Rng) -> Self {
        Self {
            id,
            common: Common {
                limits: Limits::new(config),
                rng,
                outcomes: Outcomes::default(),
                audiences: Audiences::default(),
                broadcasts: Broadcasts::default(),
                held: Held::default(),
                generation: Generation::NONE,
                deliveries: 0,
            },
            peers: BTreeMap::new(),
            ready: VecDeque::new(),
            unread: VecDeque::new(),
            timers: Timers::default(),
            answer_bytes: 0,
            value_bytes: 0,
            absences: Absences::default(),
            has_abandoned_broadcast: false,
            last_id: MessageId(0),
            leave_start: None,
        }
    }

    /// Runs `act` on a peer's state, creating it if necessary, and then updates the totals, queues and timer.
    fn with_peer<T>(
        &mut self,
        cx: &mut Context<'_>,
        id: NodeId,
        act: impl FnOnce(&mut Peer, &mut Context<'_>, &mut Common) -> T,
    ) -> T {
        let entry = self.peers.entry(id).or_insert_with(|| {
            Box::new(PeerEntry {
                peer: Peer::new(id, id == self.id),
                is_ready: false,
                has_messages: false,
            })
        });

        // Take the peer's share out of the totals while it may change.
        self.answer_bytes -= entry.peer.answer_bytes();
        self.value_bytes -= entry.peer.streams().bytes();
        self.common.held -= entry.peer.calls().windows().held();
        let result = act(&mut entry.peer, cx, &mut self.common);
        entry.peer.settle(cx, &mut self.common);
        self.answer_bytes += entry.peer.answer_bytes();
        self.value_bytes += entry.peer.streams().bytes();
        self.common.held += entry.peer.calls().windows().held();

        if !entry.is_ready && entry.peer.is_ready(&self.common.limits) {
            entry.is_ready = true;
            self.ready.push_back(id);
        }
        if !entry.has_messages && entry.peer.has_messages() {
            entry.has_messages = true;
            self.unread.push_back(id);
        }
        wake_by(&mut self.timers, id, entry.peer.timer());

        result
    }

    /// Accepts a message for a member, for this node, or for all. A broadcast waits for `release_broadcasts`.
    pub(crate) fn send(
        &mut self,
        cx: &mut Context<'_>,
        to: Target,
        message: NewMessage,
    ) -> Result<MessageId, SendRefusal> {
        self.validate(to, &message)?;

        self.last_id.0 += 1;
        let id = self.last_id;
        let deadline = message.deadline.unwrap_or(cx.now + cx.config.message_timeout);

        if let Target::Node(to) = to {
            self.common.outcomes.expect(cx, id, Receivers::One(to));
            let submission = Submission {
                id,
                message,
                deadline,
                is_broadcast: false,
            };
            self.with_peer(cx, to, |peer, cx, common| peer.submit(cx, common, submission));
        } else if self.common.broadcasts.len() < MAX_QUEUED {
            let broadcast = Broadcast {
                message,
                sent_at: cx.now,
                deadline,
                includes_self: to == Target::All,
            };
            self.common.broadcasts.push(id, broadcast);
        } else {
            refuse_broadcast(cx, id, DeliveryError::Full);
        }
        Ok(id)
    }

    /// Checks a message against the size limits, and that its kind and key suit its target.
    fn validate(&self, to: Target, message: &NewMessage) -> Result<(), SendRefusal> {
        let len = message.topic.len();
        if len == 0 || len > usize::from(u8::MAX) {
            return Err(SendRefusal::Topic { len });
        }

        // Only a request to a single node can have a key or be a subscription.
        let is_direct_request = message.kind.is_request() && matches!(to, Target::Node(_));
        let len = message.key.len();
        if len > NewMessage::MAX_KEY || (len > 0 && !is_direct_request) {
            return Err(SendRefusal::Key { len });
        }
        if message.kind == MessageKind::Subscription && !is_direct_request {
            return Err(SendRefusal::SubscriptionForAll);
        }

        let size = message.size();
        let max = self.common.limits.max_message;
        if size > max {
            return Err(SendRefusal::TooLarge { size, max });
        }
        Ok(())
    }

    /// Returns whether [`release_broadcasts`](Self::release_broadcasts) may have something to do.
    pub(crate) fn has_due_broadcasts(&self) -> bool {
        self.common.broadcasts.has_due()
    }

    /// Sends the waiting broadcasts that no receiver holds up. The node must be ready and have a quorum.
    pub(crate) fn release_broadcasts(&mut self, cx: &mut Context<'_>, members: &[NodeId]) {
        while let Some((id, broadcast)) = self.pop_releasable_broadcast(cx.now, members) {
            // A cast's deadline applies only until it departs.
            let deadline = if broadcast.message.kind == MessageKind::Cast {
                Instant::FAR_FUTURE
            } else {
                broadcast.deadline
            };

            if !broadcast.message.kind.is_request() {
                self.absences.on_broadcast();
            }
            cx.events.push_back(Event::Departed(id));
            let count = broadcast.receivers(members, self.id).count();
            self.common.outcomes.expect(cx, id, Receivers::Many(count));

            // Decide for all receivers first. The copy for one takes room from the others, and must not make a
            // receiver look full that the broadcast has not waited for.
            let message = &broadcast.message;
            let is_skipped = |&to: &NodeId| {
                self.common.audiences.is_skipped(&message.topic, to) || self.is_full(to, message)
            };
            let skipped: BTreeSet<NodeId> =
                broadcast.receivers(members, self.id).filter(is_skipped).collect();

            for to in broadcast.receivers(members, self.id) {
                if skipped.contains(&to) {
                    self.skip(cx, id, message, to);
                    continue;
                }

                let submission = Submission {
                    id,
                    message: message.clone(),
                    deadline,
                    is_broadcast: true,
                };
                self.with_peer(cx, to, |peer, cx, common| peer.submit(cx, common, submission));
            }
        }
    }

    /// Removes and returns a broadcast that may depart. Those that may not are postponed.
    fn pop_releasable_broadcast(
        &mut self,
        now: Instant,
        members: &[NodeId],
    ) -> Option<(MessageId, Broadcast)> {
        loop {
            let id = self.common.broadcasts.pop_due()?;
            let departs_at = self.departs_at(self.common.broadcasts.get(id)?, members);
            if departs_at.is_some_and(|at| at <= now) {
                return Some((id, self.common.broadcasts.remove(id)?));
            }
            self.common.broadcasts.postpone(now, id, departs_at);
        }
    }

    /// Returns from when a broadcast may skip all receivers that have no room for it, or `None` if it has to
    /// wait for one of them.
    fn departs_at(&self, broadcast: &Broadcast, members: &[NodeId]) -> Option<Instant> {
        let audiences = &self.common.audiences;
        let topic = &broadcast.message.topic;
        let has_backlog = |id| self.windows(id).is_some_and(|windows| windows.has_backlog(topic));

        let mut departs_at = Instant::ZERO;
        for to in broadcast.receivers(members, self.id) {
            if self.is_full(to, &broadcast.message) && !audiences.is_skipped(topic, to) {
                let skip_at = audiences.skip_at(broadcast, to, members, self.id, has_backlog)?;
                departs_at = departs_at.max(skip_at);
            }
        }
        Some(departs_at)
    }

    fn windows(&self, id: NodeId) -> Option<&Windows> {
        Some(self.peers.get(&id)?.peer.calls().windows())
    }

    /// Returns the limits for a peer's windows, between two of its steps.
    fn room(&self, windows: &Windows) -> Room<'_> {
        let mut others = self.common.held;
        others -= windows.held();
        Room {
            limits: &self.common.limits,
            others,
        }
    }

    /// Returns how many more casts fit into a topic's window, if they total at most `bytes`.
    pub(crate) fn room_for_casts(&self, to: NodeId, topic: &Bytes, bytes: usize) -> usize {
        self.windows(to).map_or(0, |windows| {
            windows.room_for_casts(self.room(windows), topic, bytes)
        })
    }

    /// Returns whether a receiver's queue has no room for a broadcast.
    ///
    /// There is always room for one, because only an open broadcast shows whether its receiver should be skipped.
    /// A steady flow of direct messages to a hung receiver could otherwise block all broadcasts.
    fn is_full(&self, to: NodeId, message: &NewMessage) -> bool {
        let has_no_room = |windows: &Windows| !windows.can_keep(self.room(windows), message);
        self.windows(to).is_some_and(has_no_room) && self.common.audiences.has_open(&message.topic, to)
    }

    /// Fails a broadcast for one receiver.
    fn skip(&mut self, cx: &mut Context<'_>, id: MessageId, message: &NewMessage, to: NodeId) {
        let missed = self.common.audiences.skip(&message.topic, to);
        if missed == 1 {
            let topic = message.topic.clone();
            cx.events
                .push_back(Event::Pressure(Pressure::SkippingBegan { to, topic }));
        }

        if !message.kind.is_request() {
            self.with_peer(cx, to, |peer, cx, common| {
                peer.with_calls(cx, common, |calls, scope| calls.on_skipped(scope, &message.topic))
            });
        }

        cx.stats.messages_refused += 1;
        self.common.outcomes.report(cx, id, to, Err(DeliveryError::Full));
    }

    /// Cancels a message, as far as that is still possible. No more events follow.
    pub(crate) fn cancel(&mut self, cx: &mut Context<'_>, id: MessageId) {
        self.common.broadcasts.remove(id);
        if let Some(Receivers::One(to)) = self.common.outcomes.cancel(id) {
            self.with_peer(cx, to, |peer, cx, common| peer.cancel(cx, common, id));
        }
    }

    /// Returns the next message for the application. The peers take turns.
    pub(crate) fn poll_message(&mut self, cx: &mut Context<'_>) -> Option<Message> {
        loop {
            let id = self.unread.pop_front()?;
            self.peers.get_mut(&id)?.has_messages = false;
            if let Some(message) = self.with_peer(cx, id, Peer::poll_message) {
                return Some(message);
            }
        }
    }

    /// Sends the answer to a delivered message.
    ///
    /// A reply that is too large or finds no room is replaced by an error. An error that finds no room loses
    /// its text.
    pub(crate) fn answer(&mut self, cx: &mut Context<'_>, to: ReplyTo, answer: CallResult) {
        let Some(entry) = self.peers.get(&to.sender) else {
            return;
        };

        // A peer may always use its own `window_bytes`, even if other peers have exhausted the shared budget.
        let limits = &self.common.limits;
        let used = entry.peer.answer_bytes();
        let limit = fair_share(limits.answer_bytes, self.answer_bytes - used).max(limits.window_bytes);

        let size = answer.as_ref().map_or(0, |reply| reply.len());
        let has_room = used + size <= limit;
        let is_over_budget = used > limit.saturating_add(limits.window_bytes);

        let answer = if let Ok(reply) = &answer
            && let Err(error) = self.common.limits.check_reply(cx, reply)
        {
            Err(error)
        } else if size > 0 && !has_room {
            cx.stats.messages_refused += 1;
            self.report_refused_reply(cx, to.sender, limit);
            Err(DeliveryError::BadReply(format!(
                "{used} bytes of replies are already queued for this caller (limit {limit})"
            )))
        } else {
            answer
        };

        // Errors are always sent, so their texts must not be allowed to pile up.
        let mut answer = encode_answer(answer);
        if answer.status != STATUS_OK && !answer.payload.is_empty() && is_over_budget {
            answer.payload = Bytes::from_static(b"reply queue is full");
        }
        self.with_peer(cx, to.sender, |peer, cx, _| peer.answer(cx.now, to, answer));

        // The end of a stream adds a mark to its feed.
        self.limit_values(cx);
    }

    fn report_refused_reply(&self, cx: &mut Context<'_>, to: NodeId, limit: usize) {
        let sizes = self
            .peers
            .iter()
            .map(|(&id, entry)| (entry.peer.answer_bytes(), id));
        let largest = sizes.max().map_or(to, |(_, id)| id);
        cx.events
            .push_back(Event::Pressure(Pressure::ReplyRefused { to, limit, largest }));
    }

    /// Sends a subscription its first value, and adds it to a set. Returns whether further values can follow.
    pub(crate) fn open_stream(
        &mut self,
        cx: &mut Context<'_>,
        to: ReplyTo,
        set: SubscriberSetId,
        first: Bytes,
    ) -> bool {
        let is_subscription = self
            .peers
            .get(&to.sender)
            .is_some_and(|entry| entry.peer.can_open_stream(to));

        // A plain request takes the value as its reply. An oversized value goes the same way, and `answer`
        // turns it into an error.
        if !is_subscription || first.len() > self.common.limits.max_message {
            self.answer(cx, to, Ok(first));
            return false;
        }

        self.with_peer(cx, to.sender, |peer, cx, _| {
            peer.open_stream(cx.now, to, set, first)
        });
        self.limit_values(cx);
        true
    }

    /// Sends a value to one subscriber.
    pub(crate) fn send_private(&mut self, cx: &mut Context<'_>, to: ReplyTo, value: Bytes) {
        if self.peers.contains_key(&to.sender) {
            self.with_peer(cx, to.sender, |peer, cx, common| {
                peer.send_private(cx, common, to, value)
            });
            self.limit_values(cx);
        }
    }

    /// Sends a value to a set's subscribers on one node.
    pub(crate) fn send_shared(
        &mut self,
        cx: &mut Context<'_>,
        to: NodeId,
        set: SubscriberSetId,
        value: Bytes,
    ) {
        if self.peers.contains_key(&to) {
            self.with_peer(cx, to, |peer, cx, common| {
                peer.send_shared(cx, common, set, value)
            });
            self.limit_values(cx);
        }
    }

    /// Aborts streams if all values together exceed their limit. It frees an eighth of the room at once, so
    /// that this search is rare.
    fn limit_values(&mut self, cx: &mut Context<'_>) {
        let limit = self.common.limits.value_bytes;
        if self.value_bytes <= limit {
            return;
        }

        // Private values go first, because aborting a stream affects only one subscriber. But if they use
        // less than half of the room, it is the feeds that are to blame.
        let target = limit / 8 * 7;
        let streams = self.largest_first(Streams::stream_sizes);
        let mut private_bytes: usize = streams.iter().map(|stream| stream.bytes).sum();
        for MemoryUser { bytes, peer, key } in streams {
            if self.value_bytes <= target || private_bytes <= target / 2 {
                break;
            }
            private_bytes -= bytes;
            self.with_peer(cx, peer, |peer, cx, _| {
                peer.abort_stream(cx, key, DeliveryError::TooSlow)
            });
        }

        for MemoryUser { peer, key, .. } in self.largest_first(Streams::feed_sizes) {
            if self.value_bytes <= target {
                break;
            }
            self.with_peer(cx, peer, |peer, cx, _| {
                peer.abort_feed(cx, key, &DeliveryError::TooSlow)
            });
        }
    }

    /// Lists the streams or the feeds of all peers by falling size.
    fn largest_first<'a, K, I>(&'a self, sizes: impl Fn(&'a Streams) -> I) -> Vec<MemoryUser<K>>
    where
        I: Iterator<Item = (K, usize)>,
    {
        let mut all = Vec::new();
        for (&peer, entry) in &self.peers {
            all.extend(sizes(entry.peer.streams()).map(|(key, bytes)| MemoryUser { bytes, peer, key }));
        }

        all.sort_by_key(|item| Reverse(item.bytes));
        all
    }

    /// Sends the leave notices. Returns until when the node has to stay, unless an input ends the wait
    /// earlier.
    pub(crate) fn prepare_leave(&mut self, cx: &mut Context<'_>, members: &[NodeId]) -> Instant {
        let start = *self.leave_start.get_or_insert(LastCasts {
            last_id: self.last_id,
            progress_at: cx.now,
        });

        // Wait only for casts from before the first call, so that a task that keeps casting cannot hold the
        // node up.
        let peers = self.peers.values_mut();
        let progress_at = peers
            .filter_map(|entry| entry.peer.follow_last_casts(start))
            .max();

        let notice_deadline = start.progress_at + NOTICE_TIME;
        if cx.now < notice_deadline {
            let mut all_confirmed = true;
            for &id in members {
                all_confirmed &= self.with_peer(cx, id, |peer, _, _| peer.give_notice());
            }
            if !all_confirmed {
                return notice_deadline;
            }
        }

        progress_at.map_or(cx.now, |at| at + cx.config.message_timeout)
    }

    /// Fails all outgoing messages because this node is leaving. The application can still read and answer
    /// incoming ones.
    pub(crate) fn leave(&mut self, cx: &mut Context<'_>) {
        while let Some((id, broadcast)) = self.common.broadcasts.pop_expired(Instant::FAR_FUTURE) {
            self.abandon_broadcast(broadcast.message.kind);
            refuse_broadcast(cx, id, DeliveryError::Leaving);
        }

        let peers: Vec<NodeId> = self.peers.keys().copied().collect();
        for id in peers {
            self.with_peer(cx, id, Peer::leave);
        }
    }

    /// Records a broadcast, or a cast whose caller has returned, that cannot be sent because this node is leaving.
    pub(crate) const fn abandon_broadcast(&mut self, kind: MessageKind) {
        self.has_abandoned_broadcast |= !kind.is_request();
    }

    /// Records a cast whose caller has returned, but whose receiver has been removed since.
    pub(crate) const fn on_cast_for_former_member(&mut self) {
        self.absences.on_untold_loss();
    }

    /// Returns whether no process at all can have missed a message from this node without having been told.
    pub(crate) fn is_quiet(&self) -> bool {
        let owes_report = self.peers.keys().any(|&id| id != self.id && self.owes_report(id));
        !owes_report && !self.absences.has_missable() && !self.has_abandoned_broadcast
    }

    fn owes_report(&self, id: NodeId) -> bool {
        let entry = self.peers.get(&id);
        self.has_abandoned_broadcast || entry.is_some_and(|entry| entry.peer.has_unacknowledged_loss())
    }

    /// Tells those of `members` that know of all their losses that there will be no more. Call this only after
    /// [`leave`](Self::leave).
    ///
    /// The report is not retransmitted. A member that doesn't get it merely assumes a loss.
    pub(crate) fn send_final_reports(&self, cx: &mut Context<'_>, members: &[NodeId]) {
        for &id in members {
            if !self.owes_report(id) {
                cx.send(id, kind::LOST, |buf| Lost::FINAL.put(buf));
            }
        }
    }

    /// Returns whether a member has sent its [final report](Self::send_final_reports).
    pub(crate) fn has_final_report(&self, id: NodeId) -> bool {
        self.peers
            .get(&id)
            .is_some_and(|entry| entry.peer.has_final_report())
    }

    /// Returns whether a process was removed without having left, and has not returned.
    pub(crate) fn is_absent(&self, id: NodeId) -> bool {
        self.absences.contains(id)
    }

    pub(crate) fn has_absent_members(&self) -> bool {
        self.absences.len() > 0
    }

    /// Drops all state for a member that left, failed or was replaced. All messages for it fail.
    pub(crate) fn member_left(&mut self, cx: &mut Context<'_>, id: NodeId, reason: LeaveReason) {
        let mut has_missed = false;
        if let Some(entry) = self.peers.remove(&id) {
            self.timers.clear(id);
            self.ready.retain(|&listed| listed != id);
            self.unread.retain(|&listed| listed != id);
            self.answer_bytes -= entry.peer.answer_bytes();
            self.value_bytes -= entry.peer.streams().bytes();
            self.common.held -= entry.peer.calls().windows().held();
            has_missed = entry.peer.close(cx, &mut self.common);
            self.common.audiences.remove(id);
        }

        // A member that did not leave on purpose may return, and must then be told if it has missed anything.
        if reason != LeaveReason::Left {
            self.absences.on_removed(id, self.common.limits.peers);
            if has_missed {
                self.absences.on_untold_loss();
            }
        }
    }

    /// Handles a process that became a member, perhaps again. If it has missed a message, the loss is
    /// reported to it.
    pub(crate) fn member_joined(&mut self, cx: &mut Context<'_>, id: NodeId) {
        let has_missed = self.absences.on_joined(id);
        if has_missed {
            self.with_peer(cx, id, |peer, cx, _| peer.sender_mut().report_loss(cx.now, None));
        }
    }

    /// Retransmits everything outstanding, because a session with the peer is open again.
    pub(crate) fn link_up(&mut self, cx: &mut Context<'_>, id: NodeId) {
        if self.peers.contains_key(&id) {
            self.with_peer(cx, id, |peer, _, _| peer.sender_mut().link_up());
        }
    }

    /// Handles one messaging frame from a member.
    pub(crate) fn handle_frame(
        &mut self,
        cx: &mut Context<'_>,
        from: NodeId,
        kind: u8,
        body: &[u8],
    ) -> Result<(), BadFrame> {
        self.with_peer(cx, from, |peer, cx, common| {
            peer.handle_frame(cx, common, kind, body)
        })
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        earliest(self.timers.next(), self.common.broadcasts.timer())
    }

    /// Handles the due timers. `obstacle` is what keeps all broadcasts from departing, if anything.
    /// `addr_if_alive` returns the address of a member that is not suspected.
    pub(crate) fn handle_timeout(
        &mut self,
        cx: &mut Context<'_>,
        obstacle: Option<&DeliveryError>,
        addr_if_alive: impl Fn(NodeId) -> Option<SocketAddr>,
    ) {
        while let Some(id) = self.timers.pop_due(cx.now) {
            self.with_peer(cx, id, |peer, cx, common| {
                peer.handle_timeout(cx, common);
                if let Some(addr) = addr_if_alive(id) {
                    peer.report_if_unreachable(cx, addr);
                }
            });
        }

        while let Some((id, Broadcast { message, .. })) = self.common.broadcasts.pop_expired(cx.now) {
            if let Some(error) = obstacle {
                refuse_broadcast(cx, id, error.clone());
                continue;
            }

            // The broadcast can only have been waiting for room.
            let is_full = |&&to: &&NodeId| self.is_full(to, &message);
            let full = self.peers.keys().filter(is_full).copied().collect();
            let topic = message.topic;
            cx.events
                .push_back(Event::Pressure(Pressure::BroadcastRefused { topic, full }));
            refuse_broadcast(cx, id, DeliveryError::Full);
        }
    }

    /// Returns the members that were reported as unreachable, and are still silent.
    pub(crate) fn unreachable(&self) -> impl Iterator<Item = NodeId> {
        self.peers
            .iter()
            .filter(|(_, entry)| entry.peer.is_reported())
            .map(|(&id, _)| id)
    }

    /// Returns the next peer for which there are frames to send.
    ///
    /// The caller then passes a datagram to `fill`. If the peer has no session, the caller instead calls
    /// `retry_later`, opens a session and calls `link_up`.
    pub(crate) fn next_peer(&mut self) -> Option<NodeId> {
        let id = self.ready.pop_front()?;
        self.peers.get_mut(&id)?.is_ready = false;
        Some(id)
    }

    /// Schedules another attempt for a peer that has no session. The dial may fail, in which case `link_up`
    /// is never called.
    pub(crate) fn retry_later(&mut self, now: Instant, id: NodeId) {
        if let Some(entry) = self.peers.get_mut(&id) {
            entry.peer.sender_mut().on_blocked(now);
            let next = earliest(entry.peer.timer(), Some(now + REDIAL_AFTER));
            wake_by(&mut self.timers, id, next);
        }
    }

    /// Writes this peer's frames into a datagram. If some do not fit, the peer is queued again.
    pub(crate) fn fill(&mut self, now: Instant, stats: &mut Stats, id: NodeId, writer: &mut FrameWriter<'_>) {
        let Some(entry) = self.peers.get_mut(&id) else {
            return;
        };

        let result = entry.peer.fill(now, stats, &mut self.common, writer);
        if result.is_err() && !entry.is_ready {
            entry.is_ready = true;
            self.ready.push_back(id);
        }
        wake_by(&mut self.timers, id, entry.peer.timer());
    }

    pub(crate) fn usage(&self, usage: &mut Usage) {
        let limits = &self.common.limits;
        usage.row("channels", self.peers.len(), limits.peers + 1);
        usage.row("absent members", self.absences.len(), limits.peers);
        usage.row("waiting broadcasts", self.common.broadcasts.len(), MAX_QUEUED);
        usage.row("bytes of values", self.value_bytes, limits.value_bytes);

        // For per-peer limits, report the highest value of any peer. An empty peer supplies the names and
        // limits.
        let mut worst = Peer::new(self.id, true).usage(limits);
        for entry in self.peers.values() {
            for (worst_row, row) in worst.iter_mut().zip(entry.peer.usage(limits)) {
                worst_row.used = worst_row.used.max(row.used);
            }
        }
        for row in worst {
            usage.row(row.name, row.used, row.limit);
        }
    }
}

fn refuse_broadcast(cx: &mut Context<'_>, id: MessageId, error: DeliveryError) {
    cx.stats.messages_refused += 1;
    finish(cx, id, Err(error));
}

/// Makes sure that a peer's timer fires no later than `next`.
///
/// A timer that is too early is left alone and re-armed when it fires, which is cheaper than moving it with
/// every frame.
fn wake_by(timers: &mut Timers<NodeId>, id: NodeId, next: Option<Instant>) {
    if let Some(next) = next
        && timers.get(id).is_none_or(|at| next < at)
    {
        timers.set(id, next);
    }
}
