//! Reliable messages, requests and replies between members. Each arrives at most once, and both sides use bounded
//! memory.
//!
//! A *channel* connects two processes and outlives their sessions. Each direction has two lanes: an ordered one for
//! messages and requests, and an unordered one for replies. A message is split into fragments (`Fragment`). Each
//! fragment has a sequence number in its lane. The receiver acknowledges it cumulatively and selectively, and the
//! sender retransmits it if it is lost (after SCTP, RFC 9260). If a message is not acknowledged by its deadline, the
//! sender gives it up and sends the number below which the receiver need not wait (RFC 3758).
//!
//! The receiver draws a random *epoch* when it creates its state for a sender, and every fragment names it. If the
//! receiver has lost this state, it reports the epoch as stale. The sender then reports the messages that it had sent
//! completely as of unknown outcome, and does not retransmit them. So no request is processed twice.

mod broadcasts;
mod frame;
mod lane;
mod leftovers;
mod numbers;
mod outgoing;
mod receiver;
mod sender;
#[cfg(test)]
mod tests;
mod usage;

use crate::base::{
    ACK_DELAY, Config, DeliveryError, DropReason, Duration, Instant, NodeId, ReplyRefusal, SendRefusal,
    Stats, Timers, earliest,
};
use crate::crypto::Rng;
use crate::event::{ClusterEvent, LeaveReason, Message, ReplyTo, RequestId, SendId};
use crate::outbox::{BadFrame, Context};
use crate::wire::{FrameWriter, Wire, kind};
use alloc::boxed::Box;
use alloc::collections::btree_map::Entry;
use alloc::collections::{BTreeMap, VecDeque};
use broadcasts::{Broadcasts, Outcome, Owner};
use bytes::Bytes;
use frame::{Ack, Fragment, Lost, Open, Opened, Refused, Skip, Stale};
use leftovers::Leftovers;
use numbers::{Epoch, Generation, Sequence};
use outgoing::NoRoom;
use receiver::Receiver;
use sender::Sender;

/// Length of the receive window in fragments. It holds the default of `window_bytes`.
const RECEIVE_WINDOW: usize = 1024;
/// Time after which a peer without a session is dialled again, if there is still something to send to it.
const REDIAL_AFTER: Duration = Duration::from_millis(500);
/// Number of received fragments after which an acknowledgement is sent at once.
const ACK_EVERY: u32 = 16;
/// Maximum number and total bytes of unacknowledged replies to one peer. The bytes allow at least one reply of the
/// maximum message size.
const REPLY_MESSAGES: usize = 1024;
const REPLY_BYTES: usize = 1 << 20;

/// Bounds that follow from the config.
#[derive(Clone, Copy, Debug)]
struct Limits {
    peers: usize,
    max_message: usize,
    /// The send window: messages and bytes in flight to a peer. The bytes also bound the queue of a peer's messages
    /// for the application.
    window_messages: usize,
    window_bytes: usize,
    /// Messages of a peer that wait for the application.
    queue_messages: usize,
    /// Messages and bytes that wait to be sent to a peer.
    send_queue: usize,
    send_queue_bytes: usize,
    /// Unanswered requests in each direction. Also the unacknowledged notices that a reply was lost, so that each
    /// caller receives one.
    open_requests: usize,
    reply_messages: usize,
    reply_bytes: usize,
}

impl Limits {
    fn new(config: &Config) -> Self {
        Self {
            peers: config.tuning.max_members,
            max_message: config.max_message_size,
            window_messages: config.tuning.window_messages,
            window_bytes: config.tuning.window_bytes,
            queue_messages: config.tuning.message_queue_size,
            send_queue: config.tuning.send_queue_size,
            send_queue_bytes: config.tuning.window_bytes.saturating_mul(8),
            open_requests: config
                .tuning
                .send_queue_size
                .saturating_add(config.tuning.window_messages),
            reply_messages: REPLY_MESSAGES,
            reply_bytes: REPLY_BYTES.max(config.max_message_size),
        }
    }
}

#[derive(Debug)]
struct Peer {
    sender: Sender,
    receiver: Receiver,
    /// Whether the peer is in `Lists::ready`.
    listed: bool,
    /// Whether the peer is in `Lists::inbox`.
    has_messages: bool,
}

/// Peers that need attention, so that no call has to search all peers.
#[derive(Debug, Default)]
struct Lists {
    /// Peers to which frames have to be sent.
    ready: VecDeque<NodeId>,
    /// Peers with messages for the application.
    inbox: VecDeque<NodeId>,
    /// The timer of a peer is never later than its next deadline, but can be earlier.
    timers: Timers<NodeId>,
}

/// All channels of a node.
///
/// Memory for the messages to one peer: `send_queue_size` waiting messages with at most 8 x `window_bytes`, one
/// send window in flight, and 1,024 replies with 1 MiB in total (or `max_message_size`, if that is larger). Memory for
/// the messages from one peer: at most 2 x `window_bytes` + `max_message_size` (see `receiver`), `send_queue_size` +
/// `window_messages` open requests, and as many notices that a reply was lost.
#[derive(Debug)]
pub(crate) struct Messaging {
    limits: Limits,
    rng: Rng,
    peers: BTreeMap<NodeId, Box<Peer>>,
    broadcasts: Broadcasts,
    /// Newest generation of any channel.
    generation: Generation,
    lists: Lists,
    leftovers: Leftovers,
    /// Members that failed and may return, in the order of their failure. Each has the number of the last broadcast
    /// that it did not miss.
    absent: VecDeque<(NodeId, u64)>,
    /// Number of the latest broadcast. It starts at 1, so that a lower number exists.
    last_broadcast: u64,
    leaving: bool,
}

impl Messaging {
    /// Creates the messaging part of a node. `rng` is the random stream for messaging.
    pub(crate) fn new(config: &Config, rng: Rng) -> Self {
        Self {
            limits: Limits::new(config),
            rng,
            peers: BTreeMap::new(),
            broadcasts: Broadcasts::default(),
            generation: Generation::NONE,
            lists: Lists::default(),
            leftovers: Leftovers::default(),
            absent: VecDeque::new(),
            last_broadcast: 1,
            leaving: false,
        }
    }

    /// Sends a message to each target. One `SendDone` follows for each target, and `SendFinished` after the last one.
    ///
    /// # Errors
    /// [`SendRefusal`]; nothing is queued then. A full queue is an error only if there is a single target. With several
    /// targets, it is reported in the `SendDone` of that target.
    pub(crate) fn send(
        &mut self,
        cx: &mut Context<'_>,
        id: SendId,
        targets: &[NodeId],
        payload: Bytes,
        deadline: Instant,
    ) -> Result<(), SendRefusal> {
        self.submit(cx, Owner::Send(id), targets, &payload, deadline)
    }

    /// Sends a request to each target. One `Reply` or `RequestFailed` follows for each target, and `RequestDone`
    /// after the last one.
    ///
    /// # Errors
    /// Those of `send`.
    pub(crate) fn request(
        &mut self,
        cx: &mut Context<'_>,
        id: RequestId,
        targets: &[NodeId],
        payload: Bytes,
        deadline: Instant,
    ) -> Result<(), SendRefusal> {
        self.submit(cx, Owner::Request(id), targets, &payload, deadline)
    }

    fn submit(
        &mut self,
        cx: &mut Context<'_>,
        owner: Owner,
        targets: &[NodeId],
        payload: &Bytes,
        deadline: Instant,
    ) -> Result<(), SendRefusal> {
        if self.leaving {
            return Err(SendRefusal::Leaving);
        }
        let (size, max) = (payload.len(), self.limits.max_message);
        if size > max {
            return Err(SendRefusal::TooLarge { size, max });
        }
        if let &[target] = targets
            && !self.has_room(target, matches!(owner, Owner::Request(_)), size)
        {
            return Err(SendRefusal::QueueFull {
                limit: self.limits.send_queue,
            });
        }
        self.broadcasts.begin(cx.events, owner, targets);
        for &target in targets {
            if self.has_room(target, matches!(owner, Owner::Request(_)), size) {
                let peer = (self.peers.entry(target)).or_insert_with(|| Peer::new(target));
                peer.sender.submit(cx.now, owner, payload.clone(), deadline);
                peer.update_lists(target, &mut self.lists);
            } else {
                cx.stats.messages_refused += 1;
                let full = Outcome::Failed(DeliveryError::QueueFull);
                self.broadcasts.finish(cx.events, owner, target, full);
                self.report_loss(Some(target));
            }
        }
        Ok(())
    }

    /// Returns whether a message or request of this size would be queued for a peer.
    pub(crate) fn has_room(&self, id: NodeId, is_request: bool, size: usize) -> bool {
        match self.peers.get(&id) {
            Some(peer) => peer.sender.has_room(&self.limits, is_request, size),
            None => self.peers.len() < self.limits.peers,
        }
    }

    /// Sends the reply to a received request.
    ///
    /// # Errors
    /// See [`ReplyRefusal`].
    pub(crate) fn reply(
        &mut self,
        cx: &mut Context<'_>,
        to: ReplyTo,
        payload: Bytes,
    ) -> Result<(), ReplyRefusal> {
        let limits = self.limits;
        let peer = self.peers.get_mut(&to.peer).ok_or(ReplyRefusal::NotOpen)?;
        let deadline = peer
            .receiver
            .request_deadline(cx.now, &to)
            .ok_or(ReplyRefusal::NotOpen)?;
        let (size, max) = (payload.len(), limits.max_message);
        if size > max {
            return Err(ReplyRefusal::TooLarge { size, max });
        }
        peer.receiver
            .close_request(&limits, cx.stats, Sequence(to.sequence));
        let request = (Epoch(to.epoch), Sequence(to.sequence));
        let queued = (peer.sender).submit_reply(&limits, cx.stats, request, payload, deadline);
        peer.update_lists(to.peer, &mut self.lists);
        if queued { Ok(()) } else { Err(ReplyRefusal::Full) }
    }

    pub(crate) fn are_replies_full(&self, to: ReplyTo, size: usize) -> bool {
        let peer = self.peers.get(&to.peer);
        size <= self.limits.max_message
            && peer.is_some_and(|peer| !peer.sender.has_room_for_reply(&self.limits, size))
    }

    pub(crate) fn has_replies_in_flight(&self) -> bool {
        self.peers
            .values()
            .any(|peer| peer.sender.replies_in_flight() > 0)
    }

    /// Closes a received request without a reply. The request of the caller times out.
    pub(crate) fn ignore(&mut self, cx: &mut Context<'_>, to: ReplyTo) {
        let limits = self.limits;
        if let Some(peer) = self.peers.get_mut(&to.peer)
            && peer.receiver.request_deadline(cx.now, &to).is_some()
        {
            peer.receiver
                .close_request(&limits, cx.stats, Sequence(to.sequence));
            peer.update_lists(to.peer, &mut self.lists);
        }
    }

    /// Cancels a request. No more events follow. A target does not receive it if its transmission there has not
    /// begun.
    pub(crate) fn cancel(&mut self, id: RequestId) {
        self.cancel_owner(Owner::Request(id));
    }

    /// Cancels a message. No more events follow. A target does not receive it if its transmission there has not
    /// begun.
    pub(crate) fn cancel_send(&mut self, id: SendId) {
        self.cancel_owner(Owner::Send(id));
    }

    fn cancel_owner(&mut self, owner: Owner) {
        for target in self.broadcasts.cancel(owner) {
            if let Some(peer) = self.peers.get_mut(&target) {
                peer.sender.cancel(owner);
                peer.update_lists(target, &mut self.lists);
            }
        }
    }

    /// Ends the channel with a member that left, failed or was replaced. Everything pending with it fails. Its
    /// acknowledged messages are still delivered, as far as they fit into one queue for all departed members. That
    /// queue has the bounds of one peer.
    pub(crate) fn member_left(&mut self, cx: &mut Context<'_>, id: NodeId, reason: LeaveReason) {
        let may_return = reason != LeaveReason::Left;
        if may_return {
            // The member that failed first is the least likely to return.
            if self.absent.len() >= self.limits.peers {
                self.absent.pop_front();
            }
            self.absent.push_back((id, self.last_broadcast));
        }
        let Some(mut peer) = self.peers.remove(&id) else {
            return;
        };
        self.lists.timers.clear(id);
        if peer.listed {
            self.lists.ready.retain(|&listed| listed != id);
        }
        if peer.has_messages {
            self.lists.inbox.retain(|&listed| listed != id);
        }
        peer.sender
            .close(cx, &mut self.broadcasts, DeliveryError::PeerDisconnected, true);
        if may_return
            && peer.sender.has_unacknowledged_loss()
            && let Some((_, last_received)) = self.absent.back_mut()
        {
            *last_received -= 1;
        }
        let mut lost = false;
        for message in peer.receiver.into_leftovers() {
            if !self.leftovers.push(&self.limits, message) {
                cx.stats.drop(DropReason::SenderDeparted);
                lost = true;
            }
        }
        if lost {
            cx.emit(ClusterEvent::MessagesLost { from: id });
        }
    }

    /// Handles a process that became a member, perhaps again. If it missed a broadcast while it was absent, a loss is
    /// reported to it.
    pub(crate) fn member_joined(&mut self, id: NodeId) {
        let Some(at) = self.absent.iter().position(|&(absent, _)| absent == id) else {
            return;
        };
        if self
            .absent
            .remove(at)
            .is_some_and(|(_, last_received)| last_received < self.last_broadcast)
        {
            self.report_loss(Some(id));
        }
    }

    /// Counts a broadcast, which all failed members miss.
    pub(crate) fn count_broadcast(&mut self) {
        self.last_broadcast += 1;
    }

    /// Reports to a member that a message to it was lost before it entered the member's channel.
    pub(crate) fn report_loss(&mut self, id: Option<NodeId>) {
        let Some(id) = id else { return };
        if self.peers.len() < self.limits.peers || self.peers.contains_key(&id) {
            let peer = self.peers.entry(id).or_insert_with(|| Peer::new(id));
            peer.sender.report_loss();
            peer.update_lists(id, &mut self.lists);
        }
    }

    /// Reports a loss to a member that has failed, if it returns.
    pub(crate) fn report_loss_on_return(&mut self, id: NodeId) {
        if let Some((_, last_received)) = self.absent.iter_mut().find(|(absent, _)| *absent == id) {
            *last_received = 0;
        }
    }

    /// Handles a report that messages from this member were lost, or the acknowledgement of such a report.
    fn on_lost(&mut self, cx: &mut Context<'_>, from: NodeId, lost: Lost) {
        if lost.acknowledged {
            if let Some(peer) = self.peers.get_mut(&from) {
                peer.sender.on_loss_ack(lost.number);
            }
            return;
        }
        self.with_receiver(cx, from, |_, _, cx, peer| {
            if peer.receiver.on_lost(lost.number) {
                cx.emit(ClusterEvent::MessagesLost { from });
            }
        });
    }

    /// Retransmits everything outstanding, because a session with the peer is open again.
    pub(crate) fn link_up(&mut self, id: NodeId) {
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.sender.link_up();
            peer.update_lists(id, &mut self.lists);
        }
    }

    /// Fails everything pending and refuses new messages, because this node leaves. The application can still read
    /// received messages, and replies are still sent.
    pub(crate) fn shutdown(&mut self, cx: &mut Context<'_>) {
        self.leaving = true;
        for peer in self.peers.values_mut() {
            peer.sender
                .close(cx, &mut self.broadcasts, DeliveryError::Leaving, false);
        }
    }

    /// Handles one messaging frame (types 0x10 to 0x21).
    pub(crate) fn handle_frame(
        &mut self,
        cx: &mut Context<'_>,
        from: NodeId,
        kind: u8,
        body: &[u8],
    ) -> Result<(), BadFrame> {
        match kind {
            kind::DATA | kind::REQUEST | kind::RESPONSE => {
                let fragment = Fragment::decode(kind, body)?;
                self.with_receiver(cx, from, |limits, _, cx, peer| {
                    peer.receiver.on_fragment(cx.now, limits, cx.stats, &fragment);
                });
            }
            kind::SKIP => {
                let skip = Skip::decode_exact(body)?;
                self.with_receiver(cx, from, |limits, _, cx, peer| {
                    peer.receiver.on_skip(limits, cx.stats, skip);
                });
            }
            kind::OPEN => {
                let open = Open::decode_exact(body)?;
                self.with_receiver(cx, from, |_, rng, cx, peer| {
                    peer.receiver.on_open(rng, cx.stats, open);
                });
            }
            kind::LOST => {
                let lost = Lost::decode_exact(body)?;
                self.on_lost(cx, from, lost);
            }
            kind::ACK => {
                let ack = Ack::decode_exact(body)?;
                return self.with_sender(cx, from, |cx, broadcasts, tx| tx.on_ack(cx, broadcasts, &ack));
            }
            kind::OPENED => {
                let opened = Opened::decode_exact(body)?;
                return self.with_sender(cx, from, |cx, broadcasts, tx| {
                    tx.on_opened(cx, broadcasts, opened);
                    Ok(())
                });
            }
            kind::REFUSED => {
                let refused = Refused::decode_exact(body)?;
                return self.with_sender(cx, from, |cx, broadcasts, tx| {
                    tx.on_refused(cx, broadcasts, refused);
                    Ok(())
                });
            }
            kind::STALE => {
                let stale = Stale::decode_exact(body)?;
                return self.with_sender(cx, from, |cx, broadcasts, tx| {
                    tx.on_stale(cx, broadcasts, stale.epoch);
                    Ok(())
                });
            }
            _ => return Err(BadFrame),
        }
        Ok(())
    }

    /// Handles a frame for the receiver of a channel.
    fn with_receiver(
        &mut self,
        cx: &mut Context<'_>,
        from: NodeId,
        handle: impl FnOnce(&Limits, &mut Rng, &mut Context<'_>, &mut Peer),
    ) {
        let full = self.peers.len() >= self.limits.peers;
        let peer = match self.peers.entry(from) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(_) if full => {
                cx.stats.drop(DropReason::MembersFull);
                return;
            }
            Entry::Vacant(entry) => entry.insert(Peer::new(from)),
        };
        handle(&self.limits, &mut self.rng, cx, peer);
        peer.receiver.check_accounts(&self.limits);
        while let Some(reply) = peer.receiver.next_reply() {
            (peer.sender).on_reply(
                cx,
                &mut self.broadcasts,
                reply.request,
                reply.status,
                reply.payload,
            );
        }
        peer.update_lists(from, &mut self.lists);
    }

    /// Handles a frame for the sender of a channel. Without a channel, the frame is stale.
    fn with_sender(
        &mut self,
        cx: &mut Context<'_>,
        from: NodeId,
        handle: impl FnOnce(&mut Context<'_>, &mut Broadcasts, &mut Sender) -> Result<(), BadFrame>,
    ) -> Result<(), BadFrame> {
        let Some(peer) = self.peers.get_mut(&from) else {
            cx.stats.drop(DropReason::StaleFrame);
            return Ok(());
        };
        let result = handle(cx, &mut self.broadcasts, &mut peer.sender);
        peer.update_lists(from, &mut self.lists);
        result
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.lists.timers.next()
    }

    pub(crate) fn handle_timeout(&mut self, cx: &mut Context<'_>) {
        while let Some(id) = self.lists.timers.pop_due(cx.now) {
            let Some(peer) = self.peers.get_mut(&id) else {
                continue;
            };
            peer.sender.handle_timeout(cx, &mut self.broadcasts);
            peer.receiver.handle_timeout(cx.now, &self.limits, cx.stats);
            peer.update_lists(id, &mut self.lists);
        }
    }

    /// Returns the next message for the application. The peers take turns.
    pub(crate) fn poll_message(&mut self, now: Instant, stats: &mut Stats) -> Option<Message> {
        if let Some(message) = self.leftovers.pop() {
            return Some(message);
        }
        for _ in 0..self.lists.inbox.len() {
            let id = self.lists.inbox.pop_front()?;
            let Some(peer) = self.peers.get_mut(&id) else {
                continue;
            };
            peer.has_messages = false;
            let message = peer.receiver.poll(now, &self.limits, stats);
            peer.update_lists(id, &mut self.lists);
            if message.is_some() {
                return message;
            }
        }
        None
    }

    /// Returns the next peer to which frames have to be sent. The caller passes a datagram to `fill`. If the peer has
    /// no session, the caller opens one and then calls `link_up`.
    pub(crate) fn next_peer(&mut self) -> Option<NodeId> {
        let id = self.lists.ready.pop_front()?;
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.listed = false;
        }
        Some(id)
    }

    /// Lists a peer from `next_peer` again later, because it has no session. A dial may fail, and `link_up` then never
    /// follows.
    pub(crate) fn retry_later(&mut self, now: Instant, id: NodeId) {
        let at = now + REDIAL_AFTER;
        if self.peers.contains_key(&id) && self.lists.timers.get(id).is_none_or(|timer| at < timer) {
            self.lists.timers.set(id, at);
        }
    }

    /// Writes frames for this peer into a datagram. If some do not fit, the peer is listed again.
    pub(crate) fn fill(&mut self, now: Instant, stats: &mut Stats, id: NodeId, writer: &mut FrameWriter<'_>) {
        let Some(peer) = self.peers.get_mut(&id) else {
            return;
        };
        let result = peer.receiver.fill(&self.limits, writer).and_then(|()| {
            peer.sender
                .fill(now, stats, &self.limits, &mut self.generation, writer)
        });
        if matches!(result, Err(NoRoom)) && !peer.listed {
            peer.listed = true;
            self.lists.ready.push_back(id);
        }
        peer.schedule(id, &mut self.lists);
    }

    #[cfg(test)]
    fn receive_bytes(&self, id: NodeId) -> usize {
        self.peers.get(&id).map_or(0, |peer| peer.receiver.stored_bytes())
    }

    #[cfg(test)]
    fn stored_items(&self) -> usize {
        let peers = self.peers.values();
        let items: usize = peers
            .map(|peer| peer.sender.stored_items() + peer.receiver.stored_items())
            .sum();
        items + self.lists.ready.len() + self.lists.inbox.len() + self.lists.timers.len()
    }
}

impl Peer {
    fn new(id: NodeId) -> Box<Self> {
        Box::new(Self {
            sender: Sender::new(id),
            receiver: Receiver::new(id),
            listed: false,
            has_messages: false,
        })
    }

    /// Adds the peer to the lists that it belongs to after a change.
    fn update_lists(&mut self, id: NodeId, lists: &mut Lists) {
        if !self.listed && (self.receiver.is_ready() || self.sender.is_ready()) {
            self.listed = true;
            lists.ready.push_back(id);
        }
        if !self.has_messages && self.receiver.has_messages() {
            self.has_messages = true;
            lists.inbox.push_back(id);
        }
        self.schedule(id, lists);
        self.sender.check_accounts();
    }

    /// Updates the peer's timer. If the deadline moved to a later instant, the old entry stays, and the peer is
    /// listed again when it fires. That costs less than moving the entry with every frame.
    fn schedule(&mut self, id: NodeId, lists: &mut Lists) {
        let next = earliest(self.sender.timer(), self.receiver.timer());
        if let Some(next) = next
            && lists.timers.get(id).is_none_or(|at| next < at)
        {
            lists.timers.set(id, next);
        }
    }
}
