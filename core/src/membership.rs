//! Cluster membership: joining and leaving, failure detection, gossip, and reconnecting to failed members.
//!
//! The session layer reports open and closed sessions with [`Membership::peer_up`] and [`Membership::peer_down`]. A
//! session alone makes no member. A process becomes a member when its JOIN or a record from another member arrives. It
//! stops being one when it leaves, fails or is quarantined, or when another process answers at its address.

mod contact;
mod details;
mod detector;
mod exchange;
mod gossip;
mod heal;
mod join;
mod leave;
mod merge;
mod neighbours;
mod quarantine;
mod record;
mod relay;
mod suspicion;
mod table;
#[cfg(test)]
mod tests;
mod timers;

#[cfg(feature = "simulation")]
use crate::base::Usage;
use crate::base::{
    Config, DropReason, Duration, IdMap, Instant, Member, MemberState, NodeId, Role, Timers, canonical,
};
use crate::crypto::{Rng, Stream};
use crate::event::{Event, LeaveReason};
use crate::outbox::{BadFrame, Context};
use crate::wire::{PROTOCOL_VERSIONS, kind};
use alloc::collections::{BTreeSet, VecDeque};
use alloc::vec::Vec;
use core::net::{IpAddr, Ipv6Addr, SocketAddr};
use record::{Record, State, is_plausible};
use table::{Entry, Table};
use timers::Timer;

/// Delay beyond which timers are late. This node may have been paused, so silence does not count against others.
const LATE: Duration = Duration::from_millis(100);
/// Maximum number of actions in the queue.
const MAX_ACTIONS: usize = 64;

/// An action that the node has to take for the membership protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Open a session to this address.
    Dial {
        addr: SocketAddr,
        /// The process that is expected at this address.
        expect: Option<NodeId>,
    },
}

/// Origin of a record.
#[derive(Clone, Copy, Debug)]
enum Source {
    /// Gossip from this peer.
    Gossip(NodeId),
    /// A page of a full exchange with this peer. With `relay`, other members may not have its records yet.
    Digest { from: NodeId, relay: bool },
}

impl Source {
    const fn sender(self) -> NodeId {
        match self {
            Self::Gossip(from) | Self::Digest { from, .. } => from,
        }
    }

    const fn is_relayed(self) -> bool {
        match self {
            Self::Gossip(_) => true,
            Self::Digest { relay, .. } => relay,
        }
    }
}

/// A peer with an open session.
#[derive(Debug)]
struct Peer {
    addr: SocketAddr,
    /// Role from the handshake.
    role: Role,
    /// Address of this node as the peer sees it, if the peer has sent it.
    observed: Option<SocketAddr>,
    /// JOIN of this node to the peer, until it is acknowledged.
    join: Option<join::Pending>,
    /// Whether readiness still waits for the JOIN of the peer.
    join_awaited: bool,
}

#[derive(Debug)]
pub(crate) struct Membership {
    me: NodeId,
    incarnation: u32,
    role: Role,
    /// Address at which others reach this node, once it is known.
    addr: Option<SocketAddr>,
    rng: Rng,
    table: Table,
    peers: IdMap<NodeId, Peer>,
    /// The keys of `peers` in an array, to draw random samples from.
    peer_ids: Vec<NodeId>,
    awaited_joins: usize,
    join_number: u32,
    timers: Timers<Timer>,
    gossip_queue: gossip::GossipQueue,
    detector: detector::Detector,
    exchanges: exchange::Exchanges,
    details: details::MissingDetails,
    lost: heal::Lost,
    leaving: Option<leave::Leaving>,
    /// Processes in quarantine. The session layer limits their number.
    quarantined: BTreeSet<NodeId>,
    actions: VecDeque<Action>,
    /// When the newest echo arrived. An echo proves that another node receives the datagrams of this one.
    last_echo: Instant,
    scratch: Vec<NodeId>,
}

impl Membership {
    pub(crate) fn new(me: NodeId, config: &Config, seed: &[u8; 32], now: Instant) -> Self {
        let mut table = Table::new(config.tuning.tombstone_timeout);
        if config.role == Role::Voter {
            table.add_voter(me);
        }
        Self {
            me,
            incarnation: 0,
            role: config.role,
            addr: config.advertise.map(canonical),
            rng: Rng::new(seed, Stream::Membership),
            table,
            peers: IdMap::default(),
            peer_ids: Vec::new(),
            awaited_joins: 0,
            join_number: 0,
            timers: Timers::default(),
            gossip_queue: gossip::GossipQueue::default(),
            detector: detector::Detector::default(),
            exchanges: exchange::Exchanges::default(),
            details: details::MissingDetails::default(),
            lost: heal::Lost::default(),
            leaving: None,
            quarantined: BTreeSet::new(),
            actions: VecDeque::new(),
            last_echo: now,
            scratch: Vec::new(),
        }
    }

    /// Handles one frame of kind 0x01 to 0x0f from a peer with an open session.
    pub(crate) fn handle_frame(
        &mut self,
        cx: &mut Context<'_>,
        from: NodeId,
        kind: u8,
        body: &[u8],
    ) -> Result<(), BadFrame> {
        if self.has_left() || from == self.me {
            return Ok(());
        }
        self.check_isolation(cx);
        match kind {
            kind::HEARTBEAT => self.handle_heartbeat(cx, from, body),
            kind::GOSSIP => self.handle_gossip(cx, from, body),
            kind::PROBE_REQUEST => self.handle_probe_request(cx, from, body),
            kind::PROBE_RESULT => self.handle_probe_result(cx, from, body),
            kind::JOIN => self.handle_join(cx, from, body),
            kind::LEAVE => self.handle_leave(cx, from, body),
            kind::LEAVE_ACK => {
                self.handle_leave_ack(from);
                Ok(())
            }
            kind::DIGEST => self.handle_digest(cx, from, body),
            kind::DIGEST_ACK => self.handle_digest_ack(cx, from, body),
            kind::DETAILS_REQUEST => self.handle_details_request(cx, from, body),
            kind::DETAILS => self.handle_details(cx, from, body),
            _ => {
                cx.stats.drop(DropReason::UnknownFrame);
                Ok(())
            }
        }
    }

    /// Returns when [`handle_timeout`](Self::handle_timeout) should be called next.
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.timers.next()
    }

    /// Handles the timers that are due.
    pub(crate) fn handle_timeout(&mut self, cx: &mut Context<'_>) {
        let Some(due) = self.timers.next().filter(|&due| due <= cx.now) else {
            return;
        };
        let late = cx.now - due > LATE;
        if late {
            cx.stats.late_timeouts += 1;
            self.detector.worsen();
            self.extend_partner_deadlines(cx);
        }
        self.check_isolation(cx);
        // The number of iterations is fixed in advance. Timers that are armed again for the same instant wait for the
        // next call, so that the work of one call is bounded.
        for _ in 0..self.timers.len() {
            let Some(timer) = self.timers.pop_due(cx.now) else {
                break;
            };
            match timer {
                Timer::Heartbeat => self.heartbeat(cx),
                Timer::Period => self.period(cx),
                Timer::Gossip => self.gossip(cx),
                Timer::Heal => self.heal(cx),
                Timer::Compare => self.compare(cx),
                Timer::Tombstones => {
                    self.table.expire(cx.now);
                    self.arm_tombstones();
                }
                Timer::Leave => self.leave_due(cx),
                Timer::Details => self.details_due(cx),
                Timer::Join(peer) => self.join_due(cx, peer),
                Timer::Partner(peer) => self.partner_due(cx, peer),
                Timer::Departure(peer) => self.departure_due(cx, peer, late),
                Timer::Probe(peer) => self.probe_due(cx, peer, late),
                Timer::Suspicion(peer) => self.suspicion_due(cx, peer, late),
                Timer::Relay(peer) => self.relay_due(cx, peer),
                Timer::Pull(peer) => self.pull_due(cx, peer),
                Timer::Push(peer) => self.push_due(cx, peer),
            }
        }
    }

    /// Returns the next action for the node.
    pub(crate) fn poll_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// Returns the recipients of heartbeats and probes since the last call. Further frames to them cost no datagram.
    pub(crate) fn take_recipients(&mut self) -> impl Iterator<Item = NodeId> {
        core::iter::from_fn(|| self.detector.recipients.pop())
    }

    /// Returns the other members.
    pub(crate) fn members(&self) -> impl Iterator<Item = &Member> {
        self.table.iter().map(|entry| &entry.member)
    }

    /// Returns the number of other members.
    pub(crate) fn member_count(&self) -> usize {
        self.table.len()
    }

    pub(crate) fn get(&self, id: NodeId) -> Option<&Member> {
        self.table.get(id).map(|entry| &entry.member)
    }

    /// Returns the address of a member, or of the session with a peer that is not a member.
    pub(crate) fn address(&self, id: NodeId) -> Option<SocketAddr> {
        let member = self.table.get(id).map(|entry| entry.member.addr);
        member.or_else(|| self.peers.get(&id).map(|peer| peer.addr))
    }

    /// Returns the live member at an address.
    pub(crate) fn member_at(&self, addr: SocketAddr) -> Option<NodeId> {
        self.table.at(canonical(addr))
    }

    /// Returns the number of live voters, including suspects and, if it is a voter, this node.
    pub(crate) fn voters_present(&self) -> usize {
        self.table.voters().len()
    }

    /// Returns the address at which others reach this node, if it is known.
    pub(crate) const fn own_addr(&self) -> Option<SocketAddr> {
        self.addr
    }

    #[cfg(feature = "simulation")]
    pub(crate) fn usage(&self, config: &Config, usage: &mut Usage) {
        let (members, tombstones) = (config.tuning.max_members, config.tuning.max_tombstones);
        usage.row("members", self.table.len(), members);
        usage.row("tombstones", self.table.tombstones().count(), tombstones);
        usage.row("news", self.gossip_queue.len(), gossip::max_queue_len(config));
        usage.row("wanted details", self.details.len(), members);
        usage.row("actions", self.actions.len(), MAX_ACTIONS);
        self.lost.usage(usage);
        self.exchanges.usage(usage);
        self.detector.relays.usage(usage);
    }

    pub(crate) const fn own_incarnation(&self) -> u32 {
        self.incarnation
    }

    /// Returns Lifeguard's local health multiplier, from 0 (healthy) to 8.
    pub(crate) const fn health(&self) -> u8 {
        self.detector.health
    }

    fn push_action(&mut self, action: Action) {
        // If the queue is full, the action is dropped. The timer that caused it will request it again.
        if self.actions.len() < MAX_ACTIONS && !self.actions.contains(&action) {
            self.actions.push_back(action);
        }
    }

    /// Returns the record of this node about itself.
    fn own_record(&self) -> Record {
        let unknown = SocketAddr::new(IpAddr::V6(Ipv6Addr::UNSPECIFIED), 0);
        Record {
            id: self.me,
            addr: self.addr.unwrap_or(unknown),
            incarnation: self.incarnation,
            state: State::Alive,
            role: self.role,
            version: PROTOCOL_VERSIONS.1,
            replaced: false,
            details: join::OWN_DETAILS,
            accuser: NodeId::MIN,
            age: 0,
        }
    }

    /// Returns the present record of this node, a member or a departed member.
    fn record_of(&self, cx: &Context<'_>, id: NodeId) -> Option<Record> {
        if id == self.me {
            // Other members refuse a record without an address. Until it is known, only JOIN introduces this node.
            return self.addr.map(|_| self.own_record());
        }
        match self.table.get(id) {
            Some(entry) => Some(entry.record()),
            None => self.table.tombstone(cx.now, id),
        }
    }

    /// Merges one record. Returns the record of this node about the same process if that of the sender is outdated.
    fn merge_record(&mut self, cx: &mut Context<'_>, record: &Record, source: Source) -> Option<Record> {
        if record.id == self.me {
            self.merge_own_record(cx, record, source.sender());
            return None;
        }
        let is_from_subject = record.id == source.sender();
        if !is_from_subject && !is_plausible(self.table.incarnation(record.id), record.incarnation) {
            cx.stats.drop(DropReason::ImplausibleNumber);
            self.contact_subject(cx, record);
            return None;
        }
        if self.table.get(record.id).is_some() {
            return self.merge_member_record(cx, record, source);
        }
        if let Some(old) = self.table.tombstone(cx.now, record.id) {
            if record.rank() <= old.rank() {
                return match record.state.is_live() {
                    true if is_from_subject => self.table.tombstone_to_send(cx.now, record.id),
                    true => Some(old),
                    false => None,
                };
            }
        } else if !record.state.is_live()
            && u64::from(record.age) >= cx.config.tuning.tombstone_timeout.as_secs()
        {
            return None;
        }
        if record.state.is_live() {
            self.admit(cx, record, source);
        } else {
            self.add_tombstone(cx, *record);
            if source.is_relayed() {
                self.spread(cx, record.id);
            }
        }
        None
    }

    /// Like `merge_record`, for a record about a process that is a member here.
    fn merge_member_record(
        &mut self,
        cx: &mut Context<'_>,
        record: &Record,
        source: Source,
    ) -> Option<Record> {
        let id = record.id;
        let entry = self.table.get_mut(id)?;
        let (ours, theirs) = (entry.rank(), record.rank());
        if record.details > entry.details {
            entry.details = record.details;
            self.request_details(cx, id, source.sender());
        }
        let entry = self.table.get_mut(id)?;
        if theirs < ours {
            return (record.incarnation < entry.member.incarnation).then(|| entry.record());
        }
        if theirs == ours {
            if record.state == State::Suspect {
                self.confirm(cx, id, record.accuser);
            }
            return None;
        }
        match record.state {
            State::Left if self.may_be_alive(cx, id) => self.check_departure(cx, id),
            State::Left => self.remove_member(cx, id, LeaveReason::Left, record.incarnation),
            State::Failed if self.is_responsive(cx, id) || matches!(source, Source::Digest { .. }) => {
                // A reported failure only starts a suspicion if this node has recent evidence of life, or if the record
                // comes from a full exchange. When two halves of a cluster meet again after a partition, each would
                // otherwise remove its own live members. The subject receives the record and can refute it for all
                // members. Otherwise, it fails when the suspicion expires.
                let suspect = Record {
                    state: State::Suspect,
                    accuser: source.sender(),
                    ..*record
                };
                if suspect.rank() > ours {
                    self.update(cx, &suspect, Source::Gossip(source.sender()));
                    Self::send_record(cx, id, record);
                }
            }
            State::Failed => {
                let reason = if record.replaced {
                    LeaveReason::Replaced
                } else {
                    LeaveReason::Failed
                };
                self.remove_member(cx, id, reason, record.incarnation);
            }
            State::Suspect | State::Alive => self.update(cx, record, source),
        }
        None
    }

    /// Applies a live record that has a higher rank than the stored one.
    fn update(&mut self, cx: &mut Context<'_>, record: &Record, source: Source) {
        let id = record.id;
        self.table.set_incarnation(id, record.incarnation);
        let Some(entry) = self.table.get_mut(id) else {
            return;
        };
        let moved = record.state == State::Alive && entry.member.addr != record.addr;
        entry.accuser = record.accuser;
        entry.suspicion = None;
        if record.state == State::Alive {
            entry.member.state = MemberState::Alive;
            self.timers.clear(Timer::Suspicion(id));
        } else {
            entry.member.state = MemberState::Suspect;
            if !entry.contact.is_partner {
                self.begin_suspicion(cx, id, record.accuser);
            }
        }
        if moved {
            self.table.set_addr(id, record.addr);
            self.emit_update(cx, id);
        }
        if source.is_relayed() {
            self.spread(cx, id);
        }
    }

    /// Adds a process as a member because of a record from another member.
    fn admit(&mut self, cx: &mut Context<'_>, record: &Record, source: Source) {
        if self.is_quarantined(record.id) || !self.add_member(cx, Entry::new(record)) {
            return;
        }
        if record.state == State::Suspect
            && self
                .table
                .get(record.id)
                .is_some_and(|entry| !entry.contact.is_partner)
        {
            self.begin_suspicion(cx, record.id, record.accuser);
        }
        self.request_details(cx, record.id, source.sender());
        if source.is_relayed() {
            self.spread(cx, record.id);
        }
    }

    /// Adds a member and emits an event. Returns `false` if the table is full.
    fn add_member(&mut self, cx: &mut Context<'_>, entry: Entry) -> bool {
        if self.table.len() >= cx.config.tuning.max_members {
            cx.stats.drop(DropReason::MembersFull);
            return false;
        }
        let id = entry.member.id;
        cx.events.push_back(Event::MemberJoined(entry.member.clone()));
        self.table.insert(entry);
        if let Some(session) = self.peers.get_mut(&id) {
            // Another member may have introduced it, so readiness no longer waits for its own JOIN.
            self.awaited_joins -= usize::from(core::mem::take(&mut session.join_awaited));
        }
        self.lost.remove(id);
        self.arm_compare(cx, cx.config.tuning.heal_interval);
        self.choose_partners(cx);
        // A process may become a member by its own JOIN or by gossip, whichever arrives first, and more than once. In
        // both cases, request all its records: each side has to learn the changes that it missed while they were apart.
        if self.peers.contains_key(&id) && self.leaving.is_none() {
            self.pull(cx, id);
        }
        if self.table.get(id).is_some_and(|entry| !entry.contact.is_partner) {
            self.add_target(id);
        }
        true
    }

    fn emit_update(&self, cx: &mut Context<'_>, id: NodeId) {
        if let Some(entry) = self.table.get(id) {
            cx.events.push_back(Event::MemberUpdated(entry.member.clone()));
        }
    }

    /// Removes a member on this node's own evidence.
    fn fail(&mut self, cx: &mut Context<'_>, id: NodeId, reason: LeaveReason) {
        let Some(entry) = self.table.get(id) else {
            return;
        };
        let incarnation = entry.member.incarnation;
        self.remove_member(cx, id, reason, incarnation);
        // If the process is still alive, it receives the tombstone over its open session and joins again.
        if self.peers.contains_key(&id) {
            self.send_tombstone(cx, id);
        }
    }

    /// Removes a member, stores its tombstone and gossips the departure.
    fn remove_member(&mut self, cx: &mut Context<'_>, id: NodeId, reason: LeaveReason, incarnation: u32) {
        let Some(entry) = self.table.remove(id) else {
            return;
        };
        let record = Record {
            state: if reason == LeaveReason::Left {
                State::Left
            } else {
                State::Failed
            },
            incarnation,
            replaced: reason == LeaveReason::Replaced,
            accuser: NodeId::MIN,
            ..entry.record()
        };
        self.stop_monitoring(id);
        self.details.remove(id);
        if reason == LeaveReason::Failed {
            self.add_lost(cx, id, entry.member.addr);
        }
        cx.events.push_back(Event::MemberLeft {
            member: entry.member,
            reason,
        });
        self.add_tombstone(cx, record);
        self.choose_partners(cx);
        self.spread(cx, id);
    }

    fn add_tombstone(&mut self, cx: &mut Context<'_>, record: Record) {
        if record.state == State::Left {
            self.lost.remove(record.id);
        }
        let evicted = self
            .table
            .add_tombstone(cx.now, record, cx.config.tuning.max_tombstones);
        for _ in 0..evicted {
            cx.stats.drop(DropReason::TombstoneEvicted);
        }
        self.arm_tombstones();
    }

    fn arm_tombstones(&mut self) {
        match self.table.next_expiry() {
            Some(at) => self.timers.set(Timer::Tombstones, at),
            None => self.timers.clear(Timer::Tombstones),
        }
    }
}
