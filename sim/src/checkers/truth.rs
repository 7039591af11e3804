//! The true events of a run that the rules of several checkers need.

use super::slot;
use crate::fault::{FaultKind, Host};
use crate::observe::{Datagram, Fate, Provenance, SimEvent};
use crate::world::{ATTACKER, NodeIndex, Process, World};
use quorate_core::{ClusterEvent, Duration, Event, Instant, LeaveReason, MAX_DATAGRAM, Role, WitnessAnswer};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::rc::Rc;

/// The record of true events, shared by the checkers of one run.
pub(super) type Shared = Rc<RefCell<Truth>>;

/// Maximum number of voters that exchange heartbeats with each other. All other members are probed in turn.
pub(super) const PARTNERS: usize = 24;
/// Delay above which a timer counts as late. Rules also use it as their tolerance.
pub(super) const LATE: Duration = Duration::from_millis(100);

/// Second byte of a sealed datagram, and of the last two datagrams of a handshake.
pub(super) const SEALED: u8 = 5;
pub(super) const M1: u8 = 3;
pub(super) const M2: u8 = 4;
/// Number of newest datagrams whose send times are stored.
const SENT_KEPT: usize = 1 << 16;
/// Returns the time without an echo after which a process removes all its members.
pub(super) fn isolation_timeout(process: &Process) -> Duration {
    process.config.tuning.tombstone_timeout / 4
}

/// Number of heartbeat intervals without an opened datagram after which a sender counts as silent.
///
/// If datagrams pass in both directions for as long, an echo has also returned. The probe is sent within one
/// interval, and the echo with a heartbeat within another. Each travels for less than a fifth of the probe timeout,
/// which is at most one interval.
const SILENCE: u32 = 3;

/// Number of uncommitted entries at which a leader takes no new requests, unless `log_entries` is lower.
const MAX_UNCOMMITTED: usize = 1024;

/// Time after a fault or an overload until all parts of a node have recovered, and each open call was repeated.
pub(crate) const RECOVERY: Duration = Duration::from_secs(3);

/// End of a trouble that still lasts: later than every event.
const ONGOING: Instant = Instant::FAR_FUTURE;

/// The entry of one process in the member list of another, as the application was informed.
#[derive(Clone, Copy, Debug)]
pub(super) struct MemberEntry {
    pub(super) present: bool,
    /// When it was last added to the list.
    pub(super) since: Instant,
    /// When it was last removed from the list.
    pub(super) until: Instant,
    pub(super) incarnation: u32,
    pub(super) voter: bool,
    /// Whether it has left with a goodbye. Then it never returns.
    pub(super) left: bool,
    /// Whether it was removed because of quarantine. Then it may return in the same incarnation.
    pub(super) quarantined: bool,
}

/// A process.
#[derive(Clone, Debug)]
pub(super) struct Node {
    pub(super) voter: bool,
    pub(super) host: Host,
    pub(super) addr: SocketAddr,
    /// Whether its address ever changed, and since when it has sent from its present one.
    pub(super) moved: bool,
    pub(super) addr_since: Instant,
    pub(super) interval: Duration,
    pub(super) probe: Duration,
    pub(super) timeout: Duration,
    pub(super) started: Instant,
    pub(super) paused: Option<Instant>,
    /// When the last disturbance ended that kept it from working in time.
    disturbed_until: Instant,
    /// The last pause that has ended: the end of the trouble before it, its start and its end. Timers fire late after
    /// it.
    pub(super) last_pause: Option<(Instant, Instant, Instant)>,
    pub(super) members: BTreeMap<NodeIndex, MemberEntry>,
    pub(super) voter_count: usize,
    /// When it last listed at least `PARTNERS` voters. Then only some voters are its partners.
    pub(super) crowded_at: Option<Instant>,
    pub(super) member_count: usize,
    pub(super) last_sent: Instant,
    /// When it last sent enough to fill its outbox, or led a group with a full log or without recent writes to the witness.
    pub(super) overloaded_at: Instant,
    /// The bytes that it has sent at `last_sent`.
    burst: usize,
    /// When it sent its last call to the witness, and its last write that was confirmed.
    called_at: Instant,
    written_at: Instant,
    /// When its last input was handled.
    last_input: Instant,
    /// The last datagram that it received.
    pub(super) last_received: Option<Datagram>,
}

/// The path from one process to another.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Path {
    /// When a datagram was last sent.
    pub(super) sent_at: Instant,
    /// Until when datagrams were lost, late or altered.
    pub(super) lost_until: Instant,
    /// Until when datagrams were lost, late, altered or refused by the receiver.
    pub(super) disturbed_until: Instant,
    /// When the receiver last accepted a sealed datagram as authentic and new.
    pub(super) opened_at: Instant,
    /// Since when that happens without a silence.
    pub(super) contact_since: Instant,
    /// When the first unaltered datagram after `opened_at` was refused.
    pub(super) refused_at: Option<Instant>,
    /// Highest number of the datagrams that the receiver has opened.
    pub(super) newest: u64,
}

impl Path {
    fn record_loss(&mut self, until: Instant) {
        self.lost_until = self.lost_until.max(until);
        self.disturbed_until = self.disturbed_until.max(until);
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct HostDisturbance {
    /// Number of present faults of its clock or speed.
    faults: usize,
    /// When the last of these faults ended.
    disturbed_until: Instant,
}

/// The true events of a run.
#[derive(Debug, Default)]
pub(super) struct Truth {
    nodes: Vec<Node>,
    paths: Vec<Vec<Path>>,
    hosts: Vec<HostDisturbance>,
    /// For each present fault that keeps a host from working in time: the host.
    disturbed_hosts: BTreeMap<usize, Host>,
    pub(super) faults: usize,
    /// The present faults of the witness, and when the last one ended.
    witness_faults: BTreeSet<usize>,
    witness_failed_until: Instant,
    /// When the last event happened from which a cluster has to recover.
    pub(super) last_disturbance: Instant,
    /// For each process that any other one reported as failed: one more than the highest incarnation in such a
    /// report.
    declared: BTreeMap<NodeIndex, u32>,
    /// All processes that ever had this address.
    owners: BTreeMap<SocketAddr, Vec<NodeIndex>>,
    /// Numbers of the datagrams that processes have sent to the attacker.
    sent_to_attacker: BTreeSet<u64>,
    sent: VecDeque<Instant>,
    first_sent: u64,
    /// Sum of all forward jumps of clocks, and the highest rate of any clock in millionths of the correct one.
    jumped: Duration,
    fastest: u64,
}

impl Truth {
    pub(super) fn observe(&mut self, world: &World, sim_event: &SimEvent<'_>) {
        let now = world.now();
        match *sim_event {
            SimEvent::Sent { datagram, fate } => self.on_sent(now, datagram, fate),
            SimEvent::Arrived {
                node,
                datagram,
                received_before,
                opened,
            } => self.on_arrived(now, node, datagram, received_before, opened),
            SimEvent::Undelivered { datagram } => {
                if let (Some(from), Some(to)) = (datagram.sender, datagram.recipient) {
                    self.path_mut(from, to).record_loss(now);
                }
            }
            SimEvent::Woke { node, late } if late > LATE && self.lateness(now, node, late) > LATE => {
                let node = &mut self.nodes[node.0];
                node.disturbed_until = node.disturbed_until.max(now);
            }
            SimEvent::Settled { node } => self.on_settled(world, node),
            SimEvent::Event { node, event } => self.on_event(world, node, event),
            SimEvent::Started { node, .. } => self.on_started(world, node),
            SimEvent::Stopped { .. } => self.last_disturbance = now,
            SimEvent::Paused { node } => {
                self.last_disturbance = now;
                self.nodes[node.0].paused = Some(now);
            }
            SimEvent::Resumed { node } => self.on_resumed(now, node),
            SimEvent::FaultBegan { number, kind } => self.on_fault(world, number, kind),
            SimEvent::FaultEnded { number } => {
                self.last_disturbance = now;
                self.faults = self.faults.saturating_sub(1);
                if self.witness_faults.remove(&number) {
                    self.witness_failed_until = now;
                }
                if let Some(host) = self.disturbed_hosts.remove(&number) {
                    let disturbance = slot(&mut self.hosts, host.0);
                    disturbance.faults -= 1;
                    disturbance.disturbed_until = now;
                }
            }
            SimEvent::WitnessCalled { node, .. } => self.nodes[node.0].called_at = now,
            SimEvent::WitnessAnswered {
                node,
                answer: WitnessAnswer::Swapped(true),
            } => {
                self.nodes[node.0].written_at = self.nodes[node.0].called_at;
            }
            SimEvent::Healed => self.last_disturbance = now,
            _ => {}
        }
    }

    fn on_started(&mut self, world: &World, index: NodeIndex) {
        let now = world.now();
        let process = world.process(index);
        let config = &process.config;
        self.last_disturbance = now;
        self.owners.entry(process.addr).or_default().push(index);
        self.nodes.push(Node {
            voter: config.role == Role::Voter,
            host: process.host,
            addr: process.addr,
            moved: false,
            addr_since: now,
            interval: config.tuning.heartbeat_interval,
            probe: config.tuning.probe_timeout,
            timeout: config.tuning.heartbeat_timeout,
            started: now,
            paused: None,
            disturbed_until: Instant::ZERO,
            last_pause: None,
            members: BTreeMap::new(),
            voter_count: 0,
            crowded_at: None,
            member_count: 0,
            last_sent: now,
            overloaded_at: Instant::ZERO,
            burst: 0,
            called_at: Instant::ZERO,
            written_at: Instant::ZERO,
            last_input: now,
            last_received: None,
        });
        self.paths.push(Vec::new());
    }

    fn on_settled(&mut self, world: &World, index: NodeIndex) {
        let (now, process) = (world.now(), world.process(index));
        let tuning = &process.config.tuning;
        let leader = process
            .node()
            .map(|node| node.replica())
            .filter(|replica| replica.leadership().is_some());
        let may_refuse = leader.is_some_and(|leader| {
            leader.last().index - leader.commit() >= tuning.log_entries.min(MAX_UNCOMMITTED) as u64
                || self.may_lack_mandate(world, index)
        });
        let own = &mut self.nodes[index.0];
        own.last_input = now;
        if may_refuse || (own.last_sent == now && own.burst + MAX_DATAGRAM >= tuning.outbox_bytes) {
            own.overloaded_at = now;
        }
    }

    /// Returns whether a full queue of any process, or a leader without a mandate, may have delayed a call since then.
    pub(super) fn was_overloaded(&self, since: Instant) -> bool {
        self.nodes
            .iter()
            .any(|node| node.overloaded_at + RECOVERY >= since)
    }

    /// Returns whether a fault may have made a call of a process to the witness fail since then.
    pub(super) fn may_miss_witness(&self, world: &World, node: NodeIndex, since: Instant) -> bool {
        let has_failed = !self.witness_faults.is_empty()
            || self.witness_failed_until.max(self.disturbed_until(node)) > since;
        has_failed && world.process(node).config.locks.witness_url().is_some()
    }

    /// Returns whether faults may have kept a leader from writing to the witness, so that it cannot give whole leases.
    pub(super) fn may_lack_mandate(&self, world: &World, leader: NodeIndex) -> bool {
        let (now, config) = (world.now(), &world.process(leader).config);
        let had_fault = self.faults > 0 || now < self.last_disturbance + config.max_ttl;
        let is_overdue = self.nodes[leader.0].written_at + config.max_ttl / 5 < now;
        self.may_miss_witness(world, leader, now - config.max_ttl)
            || (had_fault && is_overdue && config.locks.witness_url().is_some())
    }

    fn on_sent(&mut self, now: Instant, datagram: &Datagram, fate: Fate) {
        let is_original = matches!(datagram.provenance, Provenance::Original | Provenance::Altered);
        let Some(from) = datagram.sender.filter(|_| is_original) else {
            return;
        };
        // Numbers rise with small gaps. Copies have the number of the original.
        let next_number = self.first_sent + self.sent.len() as u64;
        if self.sent.is_empty() || datagram.number > next_number + SENT_KEPT as u64 {
            self.sent.clear();
            self.first_sent = datagram.number;
        }
        while self.first_sent + (self.sent.len() as u64) <= datagram.number {
            self.sent.push_back(now);
        }
        while self.sent.len() > SENT_KEPT {
            self.sent.pop_front();
            self.first_sent += 1;
        }
        let sender = &mut self.nodes[from.0];
        sender.burst = datagram.len + if sender.last_sent == now { sender.burst } else { 0 };
        sender.last_sent = now;
        if sender.addr != datagram.from {
            sender.addr = datagram.from;
            self.on_moved(now, from, datagram.from);
        }
        if datagram.to == ATTACKER {
            self.sent_to_attacker.insert(datagram.number);
        }
        // A delay that can already make an indirect probe fail.
        let slow = self.nodes[from.0].probe / 5;
        let disturbed_until = match fate {
            Fate::Arrives(at) if at.saturating_since(now) > slow => at,
            Fate::Arrives(_) if datagram.provenance == Provenance::Altered => now,
            Fate::Arrives(_) => Instant::ZERO,
            Fate::Waits | Fate::Lost | Fate::Cut | Fate::TooLong => now,
        };
        if disturbed_until > Instant::ZERO {
            self.last_disturbance = self.last_disturbance.max(disturbed_until);
        }
        if let Some(to) = datagram.recipient {
            let path = self.path_mut(from, to);
            path.sent_at = now;
            path.record_loss(disturbed_until);
        }
    }

    fn on_moved(&mut self, now: Instant, node: NodeIndex, addr: SocketAddr) {
        self.nodes[node.0].moved = true;
        self.nodes[node.0].addr_since = now;
        self.last_disturbance = now;
        let owners = self.owners.entry(addr).or_default();
        if !owners.contains(&node) {
            owners.push(node);
        }
    }

    fn on_arrived(
        &mut self,
        now: Instant,
        node: NodeIndex,
        datagram: &Datagram,
        received_before: bool,
        opened: bool,
    ) {
        self.nodes[node.0].last_received = Some(*datagram);
        let Some(from) = datagram.sender else {
            return;
        };
        if opened {
            let silence = self.nodes[from.0].interval * SILENCE;
            let path = self.path_mut(from, node);
            if path.opened_at == Instant::ZERO || now.saturating_since(path.opened_at) > silence {
                path.contact_since = now;
            }
            path.opened_at = now;
            path.refused_at = None;
            path.newest = path.newest.max(datagram.number);
            // The attacker has forwarded a path challenge, as a NAT would. So its address now leads to this process.
            if datagram.from == ATTACKER && self.sent_to_attacker.remove(&datagram.number) {
                self.on_moved(now, node, ATTACKER);
            }
        } else if datagram.head[1] == SEALED
            && !received_before
            && datagram.provenance == Provenance::Original
        {
            let path = self.path_mut(from, node);
            path.disturbed_until = now;
            path.refused_at.get_or_insert(now);
        }
    }

    fn on_resumed(&mut self, now: Instant, node: NodeIndex) {
        self.last_disturbance = now;
        let host = slot(&mut self.hosts, self.nodes[node.0].host.0);
        let (is_disturbed, disturbed_until) = (host.faults > 0, host.disturbed_until);
        let node = &mut self.nodes[node.0];
        let Some(since) = node.paused.take() else {
            return;
        };
        let before = if is_disturbed {
            since
        } else {
            node.disturbed_until.max(disturbed_until)
        };
        node.last_pause = Some((before.max(node.started), since, now));
        node.disturbed_until = now;
    }

    fn on_fault(&mut self, world: &World, number: usize, kind: FaultKind) {
        self.last_disturbance = world.now();
        self.faults += 1;
        let host = match kind {
            FaultKind::Jump { host, by } => {
                self.jumped += by;
                host
            }
            FaultKind::Drift { host, ppm } => {
                let rate = u64::try_from(1_000_000 + i64::from(ppm)).unwrap_or(0);
                self.fastest = self.fastest.max(rate);
                host
            }
            FaultKind::Freeze { host }
            | FaultKind::Slow { host, .. }
            | FaultKind::Rebind { host }
            | FaultKind::Swap { host, .. } => host,
            FaultKind::Witness { .. } | FaultKind::DeleteRecord => {
                self.witness_faults.insert(number);
                return;
            }
            _ => return,
        };
        if let FaultKind::Swap { with, .. } = kind {
            slot(&mut self.hosts, with.0).disturbed_until = world.now();
        }
        self.disturbed_hosts.insert(number, host);
        let disturbance = slot(&mut self.hosts, host.0);
        disturbance.faults += 1;
        disturbance.disturbed_until = world.now();
    }

    fn on_event(&mut self, world: &World, node: NodeIndex, event: &Event) {
        let now = world.now();
        let (member, present, reason) = match event {
            Event::Cluster(ClusterEvent::MemberJoined(member)) => (member, true, None),
            Event::Cluster(ClusterEvent::MemberUpdated(member)) => (member, true, None),
            Event::Cluster(ClusterEvent::MemberLeft { member, reason }) => (member, false, Some(*reason)),
            _ => return,
        };
        let Some(subject) = world.find(member.id) else {
            return;
        };
        let node = &mut self.nodes[node.0];
        let old = node.members.get(&subject).copied();
        let was_present = old.is_some_and(|old| old.present);
        let voter = member.role == Role::Voter;
        let change = |count: &mut usize, counts: bool| match (was_present, present) {
            (false, true) if counts => *count += 1,
            (true, false) if counts => *count = count.saturating_sub(1),
            _ => {}
        };
        if node.voter_count >= PARTNERS {
            node.crowded_at = Some(now);
        }
        change(&mut node.voter_count, voter);
        change(&mut node.member_count, true);
        let since = match old {
            Some(old) if was_present || !present => old.since,
            _ => now,
        };
        let listed = MemberEntry {
            present,
            since,
            until: if present {
                old.map_or(now, |old| old.until)
            } else {
                now
            },
            // A process that removed all its members may add one again in an earlier incarnation.
            incarnation: match old {
                Some(old) if was_present => member.incarnation.max(old.incarnation),
                _ => member.incarnation,
            },
            voter,
            left: reason == Some(LeaveReason::Left) || old.is_some_and(|old| old.left),
            quarantined: reason == Some(LeaveReason::Quarantined),
        };
        node.members.insert(subject, listed);
        if reason == Some(LeaveReason::Failed) {
            let highest = self.declared.entry(subject).or_default();
            *highest = (*highest).max(member.incarnation + 1);
        }
    }

    pub(super) fn node(&self, index: NodeIndex) -> &Node {
        &self.nodes[index.0]
    }

    pub(super) const fn count(&self) -> usize {
        self.nodes.len()
    }

    fn path_mut(&mut self, from: NodeIndex, to: NodeIndex) -> &mut Path {
        slot(&mut self.paths[from.0], to.0)
    }

    pub(super) fn path(&self, from: NodeIndex, to: NodeIndex) -> Path {
        self.paths[from.0].get(to.0).copied().unwrap_or_default()
    }

    /// Returns the entry of `subject` in the member list of `node`.
    pub(super) fn member_entry(&self, node: NodeIndex, subject: NodeIndex) -> Option<&MemberEntry> {
        self.nodes[node.0].members.get(&subject)
    }

    /// Returns whether `subject` has been on the list of `node` since then without a break.
    pub(super) fn lists_since(&self, node: NodeIndex, subject: NodeIndex, since: Instant) -> bool {
        self.member_entry(node, subject)
            .is_some_and(|listed| listed.present && listed.since <= since)
    }

    /// Returns all processes that ever had an address.
    pub(super) fn owners(&self, addr: SocketAddr) -> &[NodeIndex] {
        self.owners.get(&addr).map_or(&[], Vec::as_slice)
    }

    /// Returns all addresses that a process ever had.
    pub(super) fn addresses_of(&self, process: NodeIndex) -> impl Iterator<Item = SocketAddr> {
        let addrs = self.owners.keys().copied();
        addrs.filter(move |&addr| self.owners(addr).contains(&process))
    }

    /// Returns the number of addresses that any process ever had.
    pub(super) fn addresses(&self) -> usize {
        self.owners.len()
    }

    /// Returns whether any process reported `subject` as failed in this incarnation or a higher one.
    pub(super) fn was_declared(&self, subject: NodeIndex, incarnation: u32) -> bool {
        self.declared
            .get(&subject)
            .is_some_and(|&highest| highest > incarnation)
    }

    /// Returns when a datagram was sent. `None` if that is too long ago.
    pub(super) fn sent_at(&self, number: u64) -> Option<Instant> {
        let at = usize::try_from(number.checked_sub(self.first_sent)?).ok()?;
        self.sent.get(at).copied()
    }

    /// Returns until when a pause, a slow host or a wrong clock kept a process from working in time.
    pub(super) fn disturbed_until(&self, node: NodeIndex) -> Instant {
        let node = &self.nodes[node.0];
        let disturbance = self.hosts.get(node.host.0).copied().unwrap_or_default();
        if node.paused.is_some() || disturbance.faults > 0 {
            return ONGOING;
        }
        node.disturbed_until.max(disturbance.disturbed_until)
    }

    /// Returns by how much the timer of a process really fired too late. An input may have set the timer to the past,
    /// so only the time since that input counts.
    pub(super) fn lateness(&self, now: Instant, node: NodeIndex, late: Duration) -> Duration {
        late.min(now.saturating_since(self.nodes[node.0].last_input))
    }

    /// Returns whether a process has run without a disturbance since then.
    pub(super) fn undisturbed_since(&self, node: NodeIndex, since: Instant) -> bool {
        self.nodes[node.0].started <= since && self.disturbed_until(node) < since
    }

    /// Returns whether two processes could communicate without a disturbance since then.
    ///
    /// Both ran undisturbed, and each datagram between them arrived in time and was accepted. They also exchanged
    /// datagrams for long enough that each has received an echo.
    pub(super) fn connected_since(&self, world: &World, a: NodeIndex, b: NodeIndex, since: Instant) -> bool {
        let is_running = |process: &Process| process.is_live() && process.member;
        let now = world.now();
        let communicated = |from: NodeIndex, to: NodeIndex| {
            let (path, silence) = (self.path(from, to), self.node(from).interval * SILENCE);
            path.disturbed_until < since
                && now.saturating_since(path.opened_at) <= silence
                && now.saturating_since(path.contact_since) >= silence
        };
        is_running(world.process(a))
            && is_running(world.process(b))
            && self.undisturbed_since(a, since)
            && self.undisturbed_since(b, since)
            && communicated(a, b)
            && communicated(b, a)
    }

    /// As [`connected_since`](Self::connected_since). A process is always connected to itself while it runs undisturbed.
    pub(super) fn in_contact_since(&self, world: &World, a: NodeIndex, b: NodeIndex, since: Instant) -> bool {
        match a == b {
            true => self.undisturbed_since(a, since),
            false => self.connected_since(world, a, b, since),
        }
    }

    /// Returns whether `other` has received the goodbye of `leaver`, and nothing between the two was lost since then.
    /// `since` is the time at which the leaver was requested to leave.
    pub(super) fn received_goodbye(
        &self,
        world: &World,
        leaver: NodeIndex,
        other: NodeIndex,
        since: Instant,
    ) -> bool {
        let (receiver, path) = (world.process(other), self.path(leaver, other));
        receiver.is_live()
            && receiver.member
            && self.undisturbed_since(other, since)
            && path.disturbed_until < since
            && path.opened_at >= since
            && self.path(other, leaver).disturbed_until < since
            && self.member_entry(other, leaver).is_some_and(|listed| listed.left)
    }

    /// Returns whether `node` exchanges heartbeats with `other`, judging by the members that `node` lists.
    pub(super) fn are_partners(&self, node: NodeIndex, other: NodeIndex) -> bool {
        let (a, b) = (self.node(node), self.node(other));
        a.voter && b.voter && a.voter_count < PARTNERS
    }

    /// Returns the sum of all forward jumps of clocks.
    pub(super) const fn jumped(&self) -> Duration {
        self.jumped
    }

    /// Returns an upper bound of the time that any clock has measured since the start of the run.
    pub(super) fn max_clock_time(&self, world: &World) -> Duration {
        let rate = self.fastest.max(1_000_000);
        let micros = u64::try_from(world.elapsed().as_micros()).unwrap_or(u64::MAX / 2);
        Duration::from_micros(micros.saturating_mul(rate) / 1_000_000).saturating_add(self.jumped)
    }
}
