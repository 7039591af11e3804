//! Cluster membership: joining and leaving, failure detection, gossip, and reconnecting to failed members.
//!
//! The session layer reports open and closed sessions with [`Membership::peer_up`] and [`Membership::peer_down`]. A
//! session alone makes no member. A process becomes a member when its JOIN or a record from another member arrives. It
//! stops being a member when it leaves, fails or is quarantined, or when another process answers at its address.
//!
//! [`Membership`] owns the parts and passes frames and timers to them. Only `Membership` changes the table of members
//! (`join.rs`, `merge.rs`). The parts read the table through a [`Scope`], and return what they have found out.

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

use crate::base::{Config, DropReason, Duration, Instant, Member, NodeId, Timers, Usage, canonical};
use crate::crypto::{Rng, Stream};
use crate::log::debug;
use crate::outbox::{BadFrame, Context};
use crate::wire::{Reader, kind};
use alloc::collections::{BTreeSet, VecDeque};
use core::net::SocketAddr;
use details::MissingDetails;
use detector::Detector;
use exchange::Exchanges;
use full_size::FullSize;
use gossip::Gossip;
use heal::Lost;
use leave::Leave;
use peers::Peers;
pub(crate) use scope::Dial;
use scope::{Scope, Timer};
use table::MemberTable;

/// Delay beyond which timers are late. This node may have been paused, so silence does not count against others.
const LATE: Duration = Duration::from_millis(100);

/// Origin of a record.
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
    lost: Lost,
    full_size: FullSize,
    leave: Leave,
    /// Processes in quarantine. The session layer limits their number.
    quarantined: BTreeSet<NodeId>,
    timers: Timers<Timer>,
    rng: Rng,
    dials: VecDeque<Dial>,
}

/// Builds the [`Scope`] of a call to a part. It is a macro because it borrows single fields.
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
            lost: Lost::default(),
            full_size: FullSize::default(),
            leave: Leave::NotStarted,
            quarantined: BTreeSet::new(),
            timers: Timers::default(),
            rng: Rng::new(seed, Stream::Membership),
            dials: VecDeque::new(),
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
            kind::HEARTBEAT if self.full_size.handle_heartbeat(scope, from, body) => {}
            kind::HEARTBEAT => {
                let verdict = self.detector.handle_heartbeat(scope, from, body)?;
                self.apply_verdict(cx, verdict);
            }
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

    fn handle_digest(&mut self, cx: &mut Context<'_>, from: NodeId, body: &[u8]) -> Result<(), BadFrame> {
        let scope = lend!(self, cx);
        let Some(page) = self.exchanges.handle_digest(scope, &self.peers, from, body)? else {
            return Ok(());
        };
        let is_news = page.is_news;
        let result = self.merge_records(cx, page.records, Source::Digest { from, is_news });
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
        let late = cx.now - due > LATE;
        if late {
            debug!("membership", late_by = ?(cx.now - due), "a timer fired late");
            cx.stats.late_timeouts += 1;
            self.detector.handle_late_timers(lend!(self, cx));
        }
        self.check_isolation(cx);
        // The number of iterations is fixed in advance. Timers that are armed again for the same instant wait for the
        // next call, so that the work of one call is bounded.
        for _ in 0..self.timers.len() {
            let Some(timer) = self.timers.pop_due(cx.now) else {
                break;
            };
            self.handle_timer(cx, timer, late);
        }
        // This needs no timer of its own, because heartbeats or probes wake each node that has members.
        if !self.leave.has_started() {
            let (now, config) = (cx.now, cx.config);
            let answers = |id| {
                let contact = self.detector.contact(id);
                self.peers.contains(id) && contact.is_some_and(|contact| contact.is_responsive(now, config))
            };
            self.full_size.send_due(lend!(self, cx), answers);
        }
    }

    fn handle_timer(&mut self, cx: &mut Context<'_>, timer: Timer, late: bool) {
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
            Timer::Departure(id) => verdict = self.detector.departure_due(scope, id, late),
            Timer::Partner(id) => verdict = self.detector.partner_due(scope, id),
            Timer::Probe(id) => verdict = self.detector.probe_due(scope, &mut self.peers, id, late),
            Timer::Suspicion(id) => verdict = self.detector.suspicion_due(scope, id, late),
            Timer::Indirect(id) => self.detector.indirect_due(scope, id),
            Timer::Pull(id) => self.exchanges.pull_due(scope, id),
            Timer::Push(id) => self.exchanges.push_due(scope, id),
        }
        self.apply_verdict(cx, verdict);
    }

    fn send_gossip(&mut self, cx: &mut Context<'_>) {
        let count = self.peers.ids().len().min(cx.config.tuning.gossip_fanout.into());
        if count > 0 {
            self.check_addr(cx);
            self.sample_peers(cx, count);
            let sample = &self.peers.ids()[..count];
            self.gossip.send_round(lend!(self, cx), sample);
        }
    }

    /// Moves a random sample of peers to the front. In a large cluster it prefers peers with a recent heartbeat.
    /// Otherwise the seeds, which have sessions with all new members, would be in most samples.
    fn sample_peers(&mut self, cx: &Context<'_>, count: usize) {
        let heard_at = |id| self.detector.contact(id)?.heard_at();
        let is_recent = |at| cx.now - at < cx.config.tuning.heartbeat_timeout;
        let suitable = |id| !self.table.is_large() || heard_at(id).is_some_and(is_recent);
        self.peers.sample(&mut self.rng, count, suitable);
    }

    /// Sends the heartbeats now if they are nearly due, because datagrams to partners are about to leave anyway.
    pub(crate) fn expedite_heartbeats(&mut self, cx: &mut Context<'_>) {
        let soon = cx.now..cx.now + cx.config.tuning.heartbeat_interval / 5;
        let due = self.timers.get(Timer::Heartbeat);
        if due.is_some_and(|at| soon.contains(&at)) {
            self.detector.send_heartbeats(lend!(self, cx), &mut self.peers);
        }
    }

    /// Returns the addresses of the members whose path loses datagrams of full size.
    pub(crate) fn narrow_paths(&self) -> impl Iterator<Item = SocketAddr> {
        let members = self.full_size.narrow_paths().filter_map(|id| self.get(id));
        members.map(|member| member.addr)
    }

    /// Probes a member at once, and asks the `helpers` to do the same. A missing answer has no effect on the member.
    pub(crate) fn probe_now(&mut self, cx: &mut Context<'_>, id: NodeId, helpers: &[NodeId]) {
        self.detector.probe_now(lend!(self, cx), id, helpers);
    }

    /// Starts to leave. The acknowledgement of `leader` is required. Calling it again has no effect.
    pub(crate) fn leave(&mut self, cx: &mut Context<'_>, leader: Option<NodeId>) {
        let (cx, partners) = (lend!(self, cx), self.detector.partners());
        self.leave.start(cx, &mut self.peers, partners, leader);
    }

    /// Returns whether leaving is complete. After that, nothing is sent or handled.
    pub(crate) const fn has_left(&self) -> bool {
        matches!(self.leave, Leave::Done)
    }

    /// Returns the next address that the node has to dial.
    pub(crate) fn poll_dial(&mut self) -> Option<Dial> {
        self.dials.pop_front()
    }

    /// Returns the recipients of heartbeats and probes since the last call. Further frames to them cost no datagram.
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

    /// Returns the address of a member, or of the session with a peer that is not a member.
    pub(crate) fn address(&self, id: NodeId) -> Option<SocketAddr> {
        let addr = self.get(id).map(|member| member.addr);
        addr.or_else(|| self.peers.addr(id))
    }

    /// Returns the live member at an address.
    pub(crate) fn member_at(&self, addr: SocketAddr) -> Option<NodeId> {
        self.table.at(canonical(addr))
    }

    /// Returns the number of live voters, including suspects and, if it is a voter, this node.
    pub(crate) fn eligible_present(&self) -> usize {
        self.table.voters().len()
    }

    /// Returns how many peers have not sent all records yet, because their JOIN or their exchange is unfinished.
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
        let (members, tombstones) = (config.tuning.max_members, config.tuning.max_tombstones);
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
