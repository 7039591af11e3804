//! Messages and requests between members. Each arrives at most once, and both sides use bounded memory.
//!
//! **Calls.** A message or request for one receiver is a *call*. It waits for room in the window of its topic
//! (`windows`), is sent, and ends with an answer or an error (`calls`). The receiver remembers each call until its answer
//! has arrived (`delivered`). A broadcast is one call for each receiver, so a slow receiver delays no other.
//!
//! **Streams.** A subscription is a request whose answer can follow a *stream* of values (`streams`). Its call ends with the
//! first value.
//!
//! **Channels.** A *channel* connects two processes and outlives their sessions. Each direction has three lanes: an ordered
//! lane for calls, an unordered lane for answers, and an ordered lane for values.
//! A message is split into fragments. Each fragment has a sequence
//! number in its lane. The receiver acknowledges it cumulatively and selectively, and the sender retransmits it if it is
//! lost (after SCTP, RFC 9260). If the sender gives a message up, it sends the number below which the receiver need not
//! wait (RFC 3758).
//!
//! The receiver draws a random *epoch* when it creates its state for a sender, and every fragment names it. If the
//! receiver has lost this state, it reports the epoch as stale. The sender then fails the calls that it had sent
//! completely, and does not retransmit them. So no request runs twice.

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
#[cfg(test)]
mod tests;
mod windows;

use crate::base::{
    ACK_DELAY, Config, DeliveryError, Duration, Instant, NodeId, SendRefusal, Stats, Timers, Usage, earliest,
};
use crate::crypto::Rng;
use crate::event::{
    ClusterEvent, Event, LeaveReason, Message, MessageId, MessageKind, NewMessage, ReplyTo, Target,
};
use crate::outbox::{BadFrame, Context};
use crate::wire::FrameWriter;
use alloc::boxed::Box;
use alloc::collections::{BTreeMap, VecDeque};
use alloc::format;
use alloc::vec::Vec;
use broadcasts::{Broadcast, Broadcasts};
use bytes::Bytes;
use core::mem;
use core::net::SocketAddr;
use frame::{CallResult, encode_answer};
use numbers::Generation;
use outcomes::{Outcomes, Receivers, finish};
use peer::{Common, Peer};
use windows::MAX_QUEUED;

/// Length of the receive window in fragments. It holds the default of `window_bytes`.
const RECEIVE_WINDOW: usize = 1024;
/// Time after which a peer without a session is dialled again, if there is still something to send to it.
const REDIAL_AFTER: Duration = Duration::from_millis(500);
/// Number of received fragments after which an acknowledgement is sent at once.
const ACK_EVERY: u32 = 16;
/// Maximum time for which a node waits for the confirmations of its leave notices, and until its last answers have arrived.
const NOTICE_TIME: Duration = Duration::from_secs(1);

/// Bounds that follow from the config.
#[derive(Clone, Copy, Debug)]
struct Limits {
    peers: usize,
    max_message: usize,
    /// The send window: messages and bytes in flight to a peer. They also bound the unread messages of a peer.
    window_messages: usize,
    window_bytes: usize,
    /// The bytes in the window of one topic for one peer, and the bytes of the unacknowledged values of one stream.
    topic_bytes: usize,
    /// The bytes of the unacknowledged answers to all peers. Beyond that, each peer still has room for `window_bytes`.
    /// The values of all streams have the same limit.
    answer_bytes: usize,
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
            answer_bytes: window_bytes.saturating_mul(64),
        }
    }
}

/// A peer, and whether it is in the lists of [`Messaging`].
#[derive(Debug)]
struct Entry {
    peer: Peer,
    is_ready: bool,
    has_messages: bool,
}

/// All messaging of a node. It has state only for this node and for members.
#[derive(Debug)]
pub(crate) struct Messaging {
    id: NodeId,
    common: Common,
    peers: BTreeMap<NodeId, Box<Entry>>,
    /// Peers to which frames have to be sent.
    ready: VecDeque<NodeId>,
    /// Peers with messages for the application.
    unread: VecDeque<NodeId>,
    /// The timer of a peer is never later than its next deadline, but can be earlier.
    timers: Timers<NodeId>,
    answer_bytes: usize,
    value_bytes: usize,
    broadcasts: Broadcasts,
    /// Members that failed and may return, in the order of their failure. Each has the number of the last broadcast
    /// that it did not miss.
    absent: VecDeque<(NodeId, u64)>,
    /// Number of the latest broadcast. It starts at 1, so that a lower number exists.
    last_broadcast: u64,
    last_id: MessageId,
    /// When the node began to prepare its departure, and its latest message at that time.
    notice: Option<(Instant, MessageId)>,
}

impl Messaging {
    /// Creates the messaging part of a node. `rng` is the random stream for messaging.
    pub(crate) fn new(id: NodeId, config: &Config, rng: Rng) -> Self {
        Self {
            id,
            common: Common {
                limits: Limits::new(config),
                rng,
                outcomes: Outcomes::default(),
                generation: Generation::NONE,
                deliveries: 0,
            },
            peers: BTreeMap::new(),
            ready: VecDeque::new(),
            unread: VecDeque::new(),
            timers: Timers::default(),
            answer_bytes: 0,
            value_bytes: 0,
            broadcasts: Broadcasts::default(),
            absent: VecDeque::new(),
            last_broadcast: 1,
            last_id: MessageId(0),
            notice: None,
        }
    }

    /// Changes the state for a peer, which is created if necessary, and updates the lists.
    fn with_peer<T>(
        &mut self,
        cx: &mut Context<'_>,
        id: NodeId,
        act: impl FnOnce(&mut Peer, &mut Context<'_>, &mut Common) -> T,
    ) -> T {
        let entry = self.peers.entry(id).or_insert_with(|| {
            Box::new(Entry {
                peer: Peer::new(id, id == self.id),
                is_ready: false,
                has_messages: false,
            })
        });
        self.answer_bytes -= entry.peer.answer_bytes();
        self.value_bytes -= entry.peer.streams().bytes();
        let result = act(&mut entry.peer, cx, &mut self.common);
        entry.peer.settle(cx, &mut self.common);
        self.answer_bytes += entry.peer.answer_bytes();
        self.value_bytes += entry.peer.streams().bytes();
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

    /// Accepts a message for a member, for this node, or for all. A broadcast departs in `release_broadcasts`.
    pub(crate) fn send(
        &mut self,
        cx: &mut Context<'_>,
        to: Target,
        message: NewMessage,
    ) -> Result<MessageId, SendRefusal> {
        let may_have_key = message.kind.is_request() && matches!(to, Target::Node(_));
        let (size, max) = (message.size(), self.common.limits.max_message);
        match (message.topic.len(), message.key.len()) {
            (len @ (0 | 256..), _) => return Err(SendRefusal::Topic { len }),
            (_, len @ 1..) if len > NewMessage::MAX_KEY || !may_have_key => {
                return Err(SendRefusal::Key { len });
            }
            _ if message.kind == MessageKind::Subscription && !may_have_key => {
                return Err(SendRefusal::SubscriptionForAll);
            }
            _ if size > max => return Err(SendRefusal::TooLarge { size, max }),
            _ => {}
        }
        self.last_id.0 += 1;
        let id = self.last_id;
        let deadline = message.deadline.unwrap_or(cx.now + cx.config.message_timeout);
        if let Target::Node(to) = to {
            self.common.outcomes.expect(cx, id, Receivers::One(to));
            self.with_peer(cx, to, |peer, cx, common| {
                peer.submit(cx, common, id, message, deadline, false)
            });
        } else if self.broadcasts.len() < MAX_QUEUED {
            let includes_self = to == Target::All;
            self.broadcasts.push(
                id,
                Broadcast {
                    message,
                    deadline,
                    includes_self,
                },
            );
        } else {
            refuse_broadcast(cx, id, DeliveryError::Full);
        }
        Ok(id)
    }

    pub(crate) fn has_waiting_broadcasts(&self) -> bool {
        self.broadcasts.len() > 0
    }

    /// Lets the broadcasts depart that can be kept for each of their receivers. A quorum must be present.
    pub(crate) fn release_broadcasts(&mut self, cx: &mut Context<'_>, members: &[NodeId]) {
        let own_id = self.id;
        let receivers = |includes_self: bool| members.iter().copied().chain(includes_self.then_some(own_id));
        while let Some((id, broadcast)) = self.broadcasts.pop(|broadcast| {
            let mut entries = receivers(broadcast.includes_self).filter_map(|id| self.peers.get(&id));
            entries.all(|entry| {
                entry
                    .peer
                    .calls()
                    .windows()
                    .can_keep(&self.common.limits, &broadcast.message)
            })
        }) {
            let Broadcast {
                message,
                mut deadline,
                includes_self,
            } = broadcast;
            if message.kind == MessageKind::Cast {
                deadline = Instant::FAR_FUTURE;
            }
            self.last_broadcast += 1;
            cx.events.push_back(Event::Departed(id));
            self.common
                .outcomes
                .expect(cx, id, Receivers::Many(receivers(includes_self).count()));
            for to in receivers(includes_self) {
                self.with_peer(cx, to, |peer, cx, common| {
                    peer.submit(cx, common, id, message.clone(), deadline, true)
                });
            }
        }
    }

    /// Cancels a message, as far as that is still possible. No more events follow.
    pub(crate) fn cancel(&mut self, cx: &mut Context<'_>, id: MessageId) {
        self.broadcasts.remove(id);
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

    /// Sends the answer to a delivered message. A reply that is too large, or finds no room, becomes an error. An error
    /// that finds no room loses its text.
    pub(crate) fn answer(&mut self, cx: &mut Context<'_>, to: ReplyTo, answer: CallResult) {
        let Some(entry) = self.peers.get(&to.sender) else {
            return;
        };
        let Limits {
            max_message,
            window_bytes,
            answer_bytes,
            ..
        } = self.common.limits;
        let size = answer.as_ref().map_or(0, |reply| reply.len());
        let has_room =
            self.answer_bytes + size <= answer_bytes || entry.peer.answer_bytes() + size <= window_bytes;
        let is_over_budget = self.answer_bytes > answer_bytes.saturating_add(window_bytes)
            && entry.peer.answer_bytes() > window_bytes;
        let fault = if size > max_message {
            Some(format!(
                "it has {size} bytes; the limit is max_message_size = {max_message}"
            ))
        } else if size > 0 && !has_room {
            Some(format!(
                "{answer_bytes} bytes of replies already wait for the network, which is 64 times window_bytes"
            ))
        } else {
            None
        };
        cx.stats.messages_refused += u64::from(fault.is_some());
        let answer = fault.map_or(answer, |text| Err(DeliveryError::BadReply(text)));
        let (status, mut payload) = encode_answer(answer);
        if status != 0 && !payload.is_empty() && is_over_budget {
            payload = Bytes::from_static(b"no room for more answers");
        }
        self.with_peer(cx, to.sender, |peer, _, _| peer.answer(to, (status, payload)));
    }

    /// Sends a value to a subscriber. Returns whether further values can follow.
    pub(crate) fn send_value(&mut self, cx: &mut Context<'_>, to: ReplyTo, value: Bytes) -> bool {
        let takes_values = self
            .peers
            .get(&to.sender)
            .is_some_and(|entry| entry.peer.takes_values(to));
        // A plain request takes the value as its reply. A value that is too large becomes an error there.
        if !takes_values || value.len() > self.common.limits.max_message {
            self.answer(cx, to, Ok(value));
            return false;
        }
        let is_open = self.with_peer(cx, to.sender, |peer, cx, common| {
            peer.send_value(cx, common, to, value)
        });
        if self.value_bytes > self.common.limits.answer_bytes {
            self.abort_largest_streams(cx);
        }
        is_open
    }

    /// Frees an eighth of the room for values, so that the search is rare.
    fn abort_largest_streams(&mut self, cx: &mut Context<'_>) {
        let mut streams = Vec::new();
        for (&peer, entry) in &self.peers {
            streams.extend(entry.peer.streams().sizes().map(|(id, bytes)| (bytes, peer, id)));
        }
        streams.sort_unstable();
        while self.value_bytes > self.common.limits.answer_bytes / 8 * 7
            && let Some((_, peer, id)) = streams.pop()
        {
            self.with_peer(cx, peer, |peer, cx, _| {
                peer.abort_stream(cx, id, DeliveryError::TooSlow)
            });
        }
    }

    /// Sends the leave notices. Returns until when the node has to stay, unless an input ends the wait earlier.
    pub(crate) fn prepare_leave(&mut self, cx: &mut Context<'_>, members: &[NodeId]) -> Instant {
        // A task that goes on with casts does not delay the node.
        let (began, last_id) = *self.notice.get_or_insert((cx.now, self.last_id));
        if cx.now < began + NOTICE_TIME {
            let unconfirmed = members
                .iter()
                .filter(|&&id| !self.with_peer(cx, id, |peer, _, _| peer.give_notice()));
            if unconfirmed.count() > 0 {
                return began + NOTICE_TIME;
            }
        }
        match self
            .peers
            .values()
            .any(|entry| entry.peer.calls().has_casts(last_id))
        {
            true => began + cx.config.message_timeout,
            false => cx.now,
        }
    }

    /// Fails all messages, because this node leaves. The application can still read messages and answer them.
    pub(crate) fn leave(&mut self, cx: &mut Context<'_>) {
        while let Some(id) = self.broadcasts.pop_expired(Instant::FAR_FUTURE) {
            refuse_broadcast(cx, id, DeliveryError::Leaving);
        }
        for id in Vec::from_iter(self.peers.keys().copied()) {
            self.with_peer(cx, id, Peer::leave);
        }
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
            has_missed = entry.peer.close(cx, &mut self.common);
        }
        if reason != LeaveReason::Left {
            // The member that failed first is the least likely to return.
            if self.absent.len() >= self.common.limits.peers {
                self.absent.pop_front();
            }
            self.absent
                .push_back((id, self.last_broadcast - u64::from(has_missed)));
        }
    }

    /// Handles a process that became a member, perhaps again. If it has missed a message, the loss is reported to it.
    pub(crate) fn member_joined(&mut self, cx: &mut Context<'_>, id: NodeId) {
        let place = self.absent.iter().position(|&(absent, _)| absent == id);
        if let Some((_, last_received)) = place.and_then(|place| self.absent.remove(place))
            && last_received < self.last_broadcast
        {
            self.with_peer(cx, id, |peer, _, _| peer.sender_mut().report_loss());
        }
    }

    /// Retransmits everything outstanding, because a session with the peer is open again.
    pub(crate) fn link_up(&mut self, cx: &mut Context<'_>, id: NodeId) {
        if self.peers.contains_key(&id) {
            self.with_peer(cx, id, |peer, _, _| peer.sender_mut().link_up());
        }
    }

    /// Handles one messaging frame of a member.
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
        earliest(self.timers.next(), self.broadcasts.timer())
    }

    /// Handles the due timers. `addr_if_alive` returns the address of a member that is not suspected.
    pub(crate) fn handle_timeout(
        &mut self,
        cx: &mut Context<'_>,
        has_quorum: bool,
        addr_if_alive: impl Fn(NodeId) -> Option<SocketAddr>,
    ) {
        while let Some(id) = self.timers.pop_due(cx.now) {
            self.with_peer(cx, id, |peer, cx, common| {
                peer.handle_timeout(cx, common);
                if let Some(addr) = addr_if_alive(id)
                    && peer.take_report(cx.now)
                {
                    cx.emit(ClusterEvent::MemberUnreachable { id, addr });
                }
            });
        }
        while let Some(id) = self.broadcasts.pop_expired(cx.now) {
            refuse_broadcast(
                cx,
                id,
                if has_quorum {
                    DeliveryError::Full
                } else {
                    DeliveryError::NoQuorum
                },
            );
        }
    }

    /// Returns the members that were reported as unreachable, and are still silent.
    pub(crate) fn unreachable(&self) -> impl Iterator<Item = NodeId> {
        self.peers
            .iter()
            .filter(|(_, entry)| entry.peer.is_reported())
            .map(|(&id, _)| id)
    }

    /// Returns the next peer to which frames have to be sent. The caller passes a datagram to `fill`. If the peer has
    /// no session, the caller calls `retry_later`, opens a session and then calls `link_up`.
    pub(crate) fn next_peer(&mut self) -> Option<NodeId> {
        let id = self.ready.pop_front()?;
        self.peers.get_mut(&id)?.is_ready = false;
        Some(id)
    }

    /// Lists a peer again later, because it has no session. A dial may fail, and `link_up` then never follows.
    pub(crate) fn retry_later(&mut self, now: Instant, id: NodeId) {
        if let Some(entry) = self.peers.get_mut(&id) {
            entry.peer.sender_mut().on_blocked(now);
            wake_by(
                &mut self.timers,
                id,
                earliest(entry.peer.timer(), Some(now + REDIAL_AFTER)),
            );
        }
    }

    /// Writes frames for this peer into a datagram. If some do not fit, the peer is listed again.
    pub(crate) fn fill(&mut self, now: Instant, stats: &mut Stats, id: NodeId, writer: &mut FrameWriter<'_>) {
        let Some(entry) = self.peers.get_mut(&id) else {
            return;
        };
        if entry.peer.fill(now, stats, &mut self.common, writer).is_err()
            && !mem::replace(&mut entry.is_ready, true)
        {
            self.ready.push_back(id);
        }
        wake_by(&mut self.timers, id, entry.peer.timer());
    }

    pub(crate) fn usage(&self, usage: &mut Usage) {
        let limits = &self.common.limits;
        usage.row("channels", self.peers.len(), limits.peers + 1);
        usage.row("absent members", self.absent.len(), limits.peers);
        usage.row("waiting broadcasts", self.broadcasts.len(), MAX_QUEUED);
        usage.row("bytes of values", self.value_bytes, limits.answer_bytes);
        let mut worst = Peer::new(self.id, true).usage(limits);
        for entry in self.peers.values() {
            for (row, (_, value, _)) in worst.iter_mut().zip(entry.peer.usage(limits)) {
                row.1 = row.1.max(value);
            }
        }
        for (name, value, limit) in worst {
            usage.row(name, value, limit);
        }
    }
}

fn refuse_broadcast(cx: &mut Context<'_>, id: MessageId, error: DeliveryError) {
    cx.stats.messages_refused += 1;
    finish(cx, id, Err(error));
}

/// Moves the timer of a peer forward to `next`. A timer that is too early stays, and is set again when it fires. That costs
/// less than moving it with every frame.
fn wake_by(timers: &mut Timers<NodeId>, id: NodeId, next: Option<Instant>) {
    if let Some(next) = next
        && timers.get(id).is_none_or(|at| next < at)
    {
        timers.set(id, next);
    }
}
