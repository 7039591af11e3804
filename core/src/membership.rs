//! Cluster membership: joining and leaving, failure detection, gossip, and reconnecting to failed members.
//!
//! The session layer reports sessions as they open and close, through [`Membership::peer_up`] and
//! [`Membership::peer_down`]. A session alone does not make a process a member: that happens when its JOIN
//! arrives, or a record about it from another member. It stops being a member when it leaves, fails or is
//! quarantined, or when another process answers at its address.
//!
//! [`Membership`] owns the protocol's components and dispatches frames and timers to them. Only `Membership`
//! modifies the member table (`join.rs`, `merge.rs`). The components read the table through a [`Scope`] and
//! return their findings.

mod contact;
mod details;
mod detector;
mod exchange;
mod full_size;
mod gossip;
mod heal;
mod indirect;
mod join;
mod leave;
mod merge;
mod neighbours;
mod peers;
mod record;
mod scope;
mod suspicion;
mod table;
#[cfg(test)]
mod tests;
mod tombstones;

use crate::base::{Duration, Instant, NodeId, Timers, Usage, canonical};
use crate::config::Config;
use crate::context::{BadFrame, Context};
use crate::crypto::{Rng, Stream};
use crate::event::ClusterEvent;
use crate::log::debug;
use crate::stats::DropReason;
use crate::status::Member;
use crate::wire::{Reader, kind};
use alloc::collections::{BTreeSet, VecDeque};
use bytes::Bytes;
use core::net::SocketAddr;
use details::MissingDetails;
use detector::Detector;
use exchange::Exchanges;
use full_size::FullSize;
use gossip::{Gossip, News};
use heal::LostMembers;
use leave::Leave;
use peers::Peers;
use record::Incarnation;
pub(crate) use scope::Dial;
use scope::{Scope, Timer, Timing};
use table::MemberTable;

/// How overdue a timer must be to count as late. This node may then have been paused, so the silence of other
/// members is not held against them.
const LATE: Duration = Duration::from_millis(100);
/// Number of peers that receive the news in each gossip round.
const GOSSIP_FANOUT: usize = 3;

/// Where a record came from.
#[derive(Clone, Copy, Debug)]
enum Source {
    /// Gossip from this peer.
    Gossip(NodeId),
    /// A page of a full exchange with this peer.
    Digest { from: NodeId, is_news: bool },
}

impl Source {
    const fn sender(self) -> NodeId {
        match self {
            Self::Gossip(from) | Self::Digest { from, .. } => from,
        }
    }

    /// Returns whether other members may not have the record yet.
    const fn is_news(self) -> bool {
        matches!(self, Self::Gossip(_) | Self::Digest { is_news: true, .. })
    }
}

#[derive(Debug)]
pub(crate) struct Membership {
    table: MemberTable,
    peers: Peers,
    detector: Detector,
    gossip: Gossip,
    exchanges: Exchanges,
    details: MissingDetails,
    lost: LostMembers,
    full_size: FullSize,
    leave: Leave,
    /// Quarantined processes. The session layer limits their number.
    quarantined: BTreeSet<NodeId>,
    timers: Timers<Timer>,
    rng: Rng,
    dials: VecDeque<Dial>,
    started_at: Instant,
    /// The latest incarnation in which this node is known to have been declared failed.
    last_failure: Option<Incarnation>,
}

/// Builds the [`Scope`] for a call into a component. This is a macro because it has to borrow individual
/// fields.
macro_rules! lend {
    ($this:ident, $cx:ident) => {
        &mut Scope::new(
            $cx,
            &$this.table,
            &mut $this.timers,
            &mut $this.rng,
            &mut $this.dials,
        )
    };
}
use lend;

impl Membership {
    pub(crate) fn new(me: NodeId, config: &Config, seed: &[u8; 32], now: Instant) -> Self {
        Self {
            table: MemberTable::new(me, config),
            peers: Peers::default(),
            detector: Detector::new(now),
            gossip: Gossip::default(),
            exchanges: Exchanges::default(),
            details: MissingDetails::default(),
            lost: LostMembers::default(),
            full_size: FullSize::default(),
            leave: Leave::NotStarted,
            quarantined: BTreeSet::new(),
            timers: Timers::default(),
            rng: Rng::new(seed, Stream::Membership),
            dials: VecDeque::new(),
            started_at: now,
            last_failure: None,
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
        if self.has_left() || from == self.table.me() {
            return Ok(());
        }

        self.check_isolation(cx);

        let scope = lend!(self, cx);
        match kind {
            kind::HEARTBEAT => self.handle_heartbeat(cx, from, body)?,
            kind::GOSSIP => self.merge_records(cx, Reader::new(body), Source::Gossip(from))?,
            kind::PROBE_REQUEST => self.detector.handle_probe_request(scope, from, body)?,
            kind::PROBE_RESULT => self.detector.handle_probe_result(scope, from, body)?,
            kind::JOIN => self.handle_join(cx, from, body)?,
            kind::LEAVE => self.handle_leave(cx, from, body)?,
            kind::LEAVE_ACK => self.leave.handle_ack(scope, from),
            kind::DIGEST => self.handle_digest(cx, from, body)?,
            kind::DIGEST_ACK => self.exchanges.handle_ack(scope, &self.peers, from, body)?,
            kind::DETAILS_REQUEST => details::handle_request(scope, from, body)?,
            kind::DETAILS => self.handle_details(cx, from, body)?,
            _ => cx.stats.drop(DropReason::UnknownFrame),
        }
        Ok(())
    }

    fn handle_heartbeat(&mut self, cx: &mut Context<'_>, from: NodeId, body: &[u8]) -> Result<(), BadFrame> {
        let scope = lend!(self, cx);

        // Full-size probes share the HEARTBEAT frame, but are of no interest to the failure detector.
        let was_full_size = self.full_size.handle_heartbeat(scope, from, body);
        if was_full_size {
            return Ok(());
        }

        let verdict = self.detector.handle_heartbeat(scope, from, body)?;
        self.apply_verdict(cx, verdict);
        Ok(())
    }

    fn handle_digest(&mut self, cx: &mut Context<'_>, from: NodeId, body: &[u8]) -> Result<(), BadFrame> {
        let scope = lend!(self, cx);
        let Some(page) = self.exchanges.handle_digest(scope, &self.peers, from, body)? else {
            return Ok(());
        };

        let is_news = page.is_news;
        let result = self.merge_records(cx, page.records, Source::Digest { from, is_news });

        // The page has already been acknowledged, so it completes the exchange even if it is malformed.
        if page.is_last {
            self.exchanges.end_pull(lend!(self, cx), from);
        }
        result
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

        let timing = if cx.now - due > LATE {
            Timing::Late
        } else {
            Timing::OnTime
        };
        if timing == Timing::Late {
            debug!("membership", late_by = ?(cx.now - due), "a timer fired late");
            cx.stats.late_timeouts += 1;
            self.detector.handle_late_timers(lend!(self, cx));
        }

        // The others may have removed this node during such a pause. It would not find out if it refuted an
        // earlier suspicion first, so it has to assume that broadcasts have left it out.
        if cx.now - due > cx.config.tuning.suspect_timeout && self.table.len() > 0 {
            cx.emit(ClusterEvent::messages_lost(None, None));
        }
        self.check_isolation(cx);

        // Fix the number of iterations up front to bound the work of one call. Timers that are re-armed for
        // the same instant wait for the next call.
        for _ in 0..self.timers.len() {
            let Some(timer) = self.timers.pop_due(cx.now) else {
                break;
            };
            self.handle_timer(cx, timer, timing);
        }

        // Full-size probes need no timer of their own: heartbeats or probes regularly wake any node that has
        // members.
        if !self.leave.has_started() {
            let now = cx.now;
            let config = cx.config;
            let answers = |id| {
                let contact = self.detector.contact(id);
                self.peers.contains(id) && contact.is_some_and(|contact| contact.is_responsive(now, config))
            };
            self.full_size.send_due(lend!(self, cx), answers);
        }
    }

    fn handle_timer(&mut self, cx: &mut Context<'_>, timer: Timer, timing: Timing) {
        let scope = lend!(self, cx);
        let mut verdict = None;
        match timer {
            Timer::Heartbeat => self.detector.send_heartbeats(scope, &mut self.peers),
            Timer::Period => self.detector.begin_period(scope),
            Timer::Gossip => self.send_gossip(cx),
            Timer::Heal | Timer::Compare if self.leave.has_started() => {}
            Timer::Heal => self.lost.dial_next(scope),
            Timer::Compare if self.table.len() == 0 => {}
            Timer::Compare => {
                self.sample_peers(cx, 1);
                self.exchanges.compare(lend!(self, cx), self.peers.ids());
            }
            Timer::Tombstones => {
                self.table.tombstones_mut().expire(cx.now);
                self.arm_tombstones();
            }
            Timer::Leave => self.leave.handle_timeout(scope),
            Timer::Details => self.details.handle_timeout(scope),
            Timer::Join(id) => self.peers.join_due(scope, id),
            Timer::Departure(id) => verdict = self.detector.departure_due(scope, id, timing),
            Timer::Partner(id) => verdict = self.detector.partner_due(scope, id),
            Timer::Probe(id) => verdict = self.detector.probe_due(scope, &mut self.peers, id, timing),
            Timer::Suspicion(id) => verdict = self.detector.suspicion_due(scope, id, timing),
            Timer::Indirect(id) => self.detector.indirect_due(scope, id),
            Timer::Pull(id) => self.exchanges.pull_due(scope, id),
            Timer::Push(id) => self.exchanges.push_due(scope, id),
        }

        self.apply_verdict(cx, verdict);
    }

    fn send_gossip(&mut self, cx: &mut Context<'_>) {
        let has_new_details = self.table.own_details_mut().publish();
        if has_new_details {
            let news = News::of_details(self.table.own_details().latest.is_leaving);
            self.gossip.add(cx.config, self.table.me(), news);
        }

        let count = self.peers.ids().len().min(GOSSIP_FANOUT);
        if count == 0 {
            return;
        }

        self.check_addr(cx);

        self.sample_peers(cx, count);
        let sample = &self.peers.ids()[..count];
        self.gossip.send_round(lend!(self, cx), sample);
    }

    /// Starts the next gossip round as early as possible, because applications route by a member's details.
    fn expedite_gossip(&mut self, cx: &mut Context<'_>) {
        self.gossip.expedite(lend!(self, cx));
    }

    /// Replaces this node's metadata.
    pub(crate) fn set_metadata(&mut self, cx: &mut Context<'_>, metadata: Bytes) {
        if !self.has_left() && *self.metadata() != metadata {
            self.table.own_details_mut().latest.metadata = metadata;
            self.expedite_gossip(cx);
        }
    }

    pub(crate) const fn metadata(&self) -> &Bytes {
        &self.table.own_details().latest.metadata
    }

    /// Tells the other members that this node is about to [`leave`](Self::leave).
    pub(crate) fn announce_leaving(&mut self, cx: &mut Context<'_>) {
        if !self.has_left() && !self.table.own_details().latest.is_leaving {
            self.table.own_details_mut().latest.is_leaving = true;

            // This happens only once, so it need not keep to the interval between rounds.
            self.timers.set(Timer::Gossip, cx.now);
        }
    }

    /// Moves a random sample of peers to the front of the peer list.
    ///
    /// In a large cluster, peers with a recent heartbeat are preferred. Otherwise most samples would include
    /// the seeds, which have a session with every new member.
    fn sample_peers(&mut self, cx: &Context<'_>, count: usize) {
        let heard_at = |id| self.detector.contact(id)?.heard_at();
        let is_recent = |at| cx.now - at < cx.config.tuning.heartbeat_timeout;
        let suitable = |id| !self.table.is_large() || heard_at(id).is_some_and(is_recent);
        self.peers.sample(&mut self.rng, count, suitable);
    }

    /// Sends the heartbeats early if they are nearly due, so that they can share datagrams that are about to
    /// be sent to the partners anyway.
    pub(crate) fn expedite_heartbeats(&mut self, cx: &mut Context<'_>) {
        let soon = cx.now..cx.now + cx.config.tuning.heartbeat_interval / 5;
        let due = self.timers.get(Timer::Heartbeat);
        if due.is_some_and(|at| soon.contains(&at)) {
            self.detector.send_heartbeats(lend!(self, cx), &mut self.peers);
        }
    }

    /// Returns the addresses of the members whose path drops full-size datagrams.
    pub(crate) fn narrow_paths(&self) -> impl Iterator<Item = SocketAddr> {
        self.full_size
            .narrow_paths()
            .filter_map(|id| self.get(id))
            .map(|member| member.addr)
    }

    /// Returns whether the adapter may send several datagrams as one batch.
    pub(crate) fn may_batch(&self, config: &Config) -> bool {
        self.full_size.may_batch(config)
    }

    /// Probes a member immediately and asks the `helpers` to do the same. The member is not penalised if it
    /// does not answer.
    pub(crate) fn probe_now(&mut self, cx: &mut Context<'_>, id: NodeId, helpers: &[NodeId]) {
        self.detector.probe_now(lend!(self, cx), id, helpers);
    }

    /// Starts leaving the cluster, which requires an acknowledgement from `leader`. Further calls have no
    /// effect.
    pub(crate) fn leave(&mut self, cx: &mut Context<'_>, leader: Option<NodeId>) {
        let cx = lend!(self, cx);
        let partners = self.detector.partners();
        self.leave.start(cx, &mut self.peers, partners, leader);
    }

    /// Makes this node's departure [quiet](record::Flags::quiet). Call it before [`leave`](Self::leave).
    pub(crate) const fn declare_quiet(&mut self) {
        self.table.declare_quiet();
    }

    /// Returns whether a process has departed, and has said that nobody can have missed a message from it.
    pub(crate) fn was_quiet(&self, id: NodeId) -> bool {
        self.table.tombstones().is_quiet(id)
    }

    /// Returns whether [`leave`](Self::leave) has been called.
    pub(crate) const fn is_leaving(&self) -> bool {
        self.leave.has_started()
    }

    /// Returns whether leaving is complete. After that, nothing is sent or handled.
    pub(crate) const fn has_left(&self) -> bool {
        matches!(self.leave, Leave::Done)
    }

    /// Returns the next address that the node has to dial.
    pub(crate) fn poll_dial(&mut self) -> Option<Dial> {
        self.dials.pop_front()
    }

    /// Returns the recipients of heartbeats and probes since the last call. More frames can be sent to them
    /// without an extra datagram.
    pub(crate) fn take_recipients(&mut self) -> impl Iterator<Item = NodeId> {
        core::iter::from_fn(|| self.detector.pop_recipient())
    }

    /// Returns the other members.
    pub(crate) fn members(&self) -> impl Iterator<Item = &Member> {
        self.table.members()
    }

    /// Returns the number of other members.
    pub(crate) fn member_count(&self) -> usize {
        self.table.len()
    }

    pub(crate) fn get(&self, id: NodeId) -> Option<&Member> {
        self.table.member(id)
    }

    /// Returns a member's zone, which is empty if it has none. Returns `None` until its details have arrived.
    pub(crate) fn zone(&self, id: NodeId) -> Option<&str> {
        Some(self.table.get(id)?.details()?.zone)
    }

    /// Returns the address of a member, or of the session with a peer that is not a member.
    pub(crate) fn address(&self, id: NodeId) -> Option<SocketAddr> {
        let addr = self.get(id).map(|member| member.addr);
        addr.or_else(|| self.peers.addr(id))
    }

    /// Returns the live member at an address.
    pub(crate) fn member_at(&self, addr: SocketAddr) -> Option<NodeId> {
        self.table.at(canonical(addr))
    }

    /// Returns the member that has this address, or else `peer`, which has answered there, if it is a member.
    pub(crate) fn member_behind(&self, peer: Option<NodeId>, addr: SocketAddr) -> Option<NodeId> {
        self.member_at(addr)
            .or(peer.filter(|&peer| self.get(peer).is_some()))
    }

    /// Returns the number of live voters, including suspects and, if it is a voter, this node.
    pub(crate) fn eligible_present(&self) -> usize {
        self.table.voters().len()
    }

    /// Returns the number of peers whose records are still outstanding, because their JOIN or their exchange
    /// is unfinished.
    pub(crate) fn pending_exchanges(&self) -> usize {
        self.peers.awaited() + self.exchanges.pending()
    }

    /// Returns the address at which others reach this node, if it is known.
    pub(crate) const fn own_addr(&self) -> Option<SocketAddr> {
        self.table.own_addr()
    }

    /// Returns the address at which a peer sees this node.
    pub(crate) fn observed_by(&self, peer: NodeId) -> Option<SocketAddr> {
        self.peers.observed_by(peer)
    }

    pub(crate) fn own_incarnation(&self) -> u32 {
        self.table.own_record().incarnation.0
    }

    /// Returns Lifeguard's local health multiplier, from 0 (healthy) to 8.
    pub(crate) const fn health(&self) -> u8 {
        self.detector.health().get()
    }

    pub(crate) fn usage(&self, config: &Config, usage: &mut Usage) {
        let members = config.tuning.max_members;
        let tombstones = config.tuning.max_tombstones;
        usage.row("members", self.table.len(), members);
        usage.row("tombstones", self.table.tombstones().ids().count(), tombstones);
        usage.row("news", self.gossip.len(), Gossip::capacity(config));
        usage.row("wanted details", self.details.len(), members);
        usage.row("actions", self.dials.len(), scope::MAX_DIALS);

        self.lost.usage(usage);
        self.exchanges.usage(usage);
        self.detector.usage(usage);
    }
}
