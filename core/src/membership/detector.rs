//! The failure detector: heartbeats between direct partners, and SWIM with Lifeguard for all other members.
//!
//! The first 24 voters by id are each other's direct partners. They exchange echoed heartbeats every
//! interval, so that consensus has first-hand information. In a small cluster, that covers all nodes. Any
//! other member is probed by its neighbours, so the load per node does not depend on the cluster size (SWIM,
//! sections 3 and 4.3).

#[cfg(test)]
mod tests;

use super::contact::{Contact, FLAG_ECHO, ProbeNumber, Prober};
use super::indirect::{FLAG_ALIVE, HelpRequest, IndirectProbes, MAX_INDIRECT, Requester};
use super::neighbours::Neighbours;
use super::peers::Peers;
use super::scope::{Scope, Timer, Timing};
use super::suspicion::{Health, Suspicion};
use crate::base::{Duration, IdMap, Instant, NodeId, SMALL_CLUSTER, Usage};
use crate::config::Config;
use crate::context::BadFrame;
use crate::wire::{Wire as _, kind};
use alloc::vec::Vec;

/// Maximum number of voters that are each other's direct partners. Each partner costs every other partner two
/// datagrams per interval, and SWIM is nearly as fast.
const PARTNERS: usize = SMALL_CLUSTER;
/// Number of members probed in each protocol period.
const TARGETS: usize = 3;

/// The detector's conclusion about a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Suspect(NodeId),
    Failed(NodeId),
    /// Another member has reported that this member left, and it no longer answers.
    Left(NodeId),
    /// A heartbeat came from a process that is not a member.
    Unknown(NodeId),
}

/// How a member is currently being checked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Check {
    /// The member is waiting for its turn to be probed.
    #[default]
    Idle,
    /// A SWIM probe is in progress.
    Probe {
        /// The number of its first datagram.
        number: ProbeNumber,
        stage: ProbeStage,
        /// Whether the deadline was extended once because timers ran late.
        extended: bool,
    },
    /// The member is a direct partner.
    Partner {
        /// Whether this node itself has suspected it since the last evidence of life.
        suspected: bool,
    },
}

/// How far a probe has come. Each stage begins with a datagram to the member, because most silences are lost datagrams,
/// and an echo of any of them counts. Two stages share each wait, so the repeats delay no suspicion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ProbeStage {
    Direct,
    DirectRepeat,
    /// Helpers are probing the member too.
    Indirect,
    IndirectRepeat,
}

impl ProbeStage {
    const fn next(self) -> Option<Self> {
        match self {
            Self::Direct => Some(Self::DirectRepeat),
            Self::DirectRepeat => Some(Self::Indirect),
            Self::Indirect => Some(Self::IndirectRepeat),
            Self::IndirectRepeat => None,
        }
    }

    const fn ends_wait(self) -> bool {
        matches!(self, Self::DirectRepeat | Self::IndirectRepeat)
    }

    /// Returns the wait of which this stage is one half.
    fn wait(self, config: &Config) -> Duration {
        let direct = config.tuning.probe_timeout;
        match self {
            Self::Direct | Self::DirectRepeat => direct,
            // The helpers get the rest of the protocol period, but no less time than a direct probe.
            Self::Indirect | Self::IndirectRepeat => config
                .tuning
                .heartbeat_interval
                .saturating_sub(direct)
                .max(direct),
        }
    }
}

/// The detector's state for one member. The fields that every heartbeat touches come first.
#[derive(Debug, Default)]
#[repr(C)]
struct Watch {
    check: Check,
    contact: Contact,
    /// The newest request for indirect probes.
    help: Option<HelpRequest>,
    /// Set while the member is suspected. Direct partners have deadlines of their own instead.
    suspicion: Option<Suspicion>,
    /// When another member first reported that this member has left. Set while this node checks the report.
    leave_report: Option<Instant>,
}

impl Watch {
    const fn is_partner(&self) -> bool {
        matches!(self.check, Check::Partner { .. })
    }

    /// Requests indirect probes of a member that is not answering.
    fn request_help(&mut self, cx: &mut Scope<'_>, peers: &mut Peers, prober: &mut Prober, id: NodeId) {
        // If only one side still has the session, the side that receives nothing must dial. The other side
        // must not dial for every lost echo. But if the member has moved, it may still be sending from its old
        // address without being able to receive there.
        let may_have_lost_session = self.contact.may_have_lost_session(cx.now, cx.config);
        if let Some(member) = cx.table.member(id)
            && (may_have_lost_session || peers.is_elsewhere(id, member.addr))
        {
            cx.dial(member.addr, Some(id));
        }

        self.help = HelpRequest::send(cx, peers, prober.next_number(), id);
    }
}

#[derive(Debug, Default)]
pub(super) struct Detector {
    /// One entry for each member in the table.
    watches: IdMap<NodeId, Watch>,
    /// Direct partners, sorted by id.
    partners: Vec<NodeId>,
    neighbours: Neighbours,
    prober: Prober,
    indirect: IndirectProbes,
    health: Health,
    /// When the newest echo arrived. An echo proves that this node's datagrams reach another node.
    last_echo: Instant,
}

impl Detector {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            last_echo: now,
            ..Self::default()
        }
    }

    pub(super) fn partners(&self) -> &[NodeId] {
        &self.partners
    }

    pub(super) fn is_partner(&self, id: NodeId) -> bool {
        self.watches.get(&id).is_some_and(Watch::is_partner)
    }

    pub(super) fn contact(&self, id: NodeId) -> Option<&Contact> {
        self.watches.get(&id).map(|watch| &watch.contact)
    }

    pub(super) const fn health(&self) -> Health {
        self.health
    }

    /// Returns the next recipient of a heartbeat that was just queued.
    pub(super) fn pop_recipient(&mut self) -> Option<NodeId> {
        self.prober.pop_recipient()
    }

    pub(super) fn usage(&self, usage: &mut Usage) {
        usage.row("indirect probes", self.indirect.len(), MAX_INDIRECT);
    }

    /// Returns whether no echo has arrived for more than a quarter of `tombstone_timeout`.
    pub(super) fn is_isolated(&self, now: Instant, config: &Config) -> bool {
        now - self.last_echo > config.isolation()
    }

    /// Starts over after all members have been removed, keeping only the health and the sequence of probe
    /// numbers.
    pub(super) fn restart(&mut self, cx: &mut Scope<'_>) {
        self.prober.clear_recipients();
        *self = Self {
            prober: core::mem::take(&mut self.prober),
            health: self.health,
            ..Self::new(cx.now)
        };
        self.choose_partners(cx);
    }

    /// Starts watching a member that was added to the table.
    pub(super) fn add(&mut self, cx: &mut Scope<'_>, id: NodeId) {
        self.watches.insert(id, Watch::default());
        self.choose_partners(cx);
    }

    /// Adds a member to the probe order, unless it is a direct partner.
    pub(super) fn schedule_probes(&mut self, cx: &mut Scope<'_>, id: NodeId) {
        if !self.is_partner(id) {
            self.neighbours.add(cx, id);
        }
    }

    /// Stops watching a member that was removed from the table. `choose_partners` or `restart` must follow.
    pub(super) fn remove(&mut self, cx: &mut Scope<'_>, id: NodeId) {
        self.watches.remove(&id);
        for timer in [Timer::Departure, Timer::Partner, Timer::Probe, Timer::Suspicion] {
            cx.timers.clear(timer(id));
        }
    }

    /// Selects the direct partners after the set of members has changed.
    pub(super) fn choose_partners(&mut self, cx: &mut Scope<'_>) {
        debug_assert_eq!(self.watches.len(), cx.table.len());

        // This node has partners only if it is one of the first voters itself.
        let first = cx.table.voters().iter().copied().take(PARTNERS);
        let mut chosen = Vec::new();
        if first.clone().any(|id| id == cx.table.me()) {
            chosen.extend(first.filter(|&id| id != cx.table.me()));
        }

        // Former partners that are still members go back to being probed.
        for id in core::mem::take(&mut self.partners) {
            if chosen.binary_search(&id).is_err()
                && let Some(watch) = self.watches.get_mut(&id)
            {
                watch.check = Check::Idle;
                cx.timers.clear(Timer::Partner(id));
                self.update_suspicion(cx, id);
                self.neighbours.add(cx, id);
            }
        }

        // New partners switch from probes to heartbeats, and start with a full timeout.
        for &id in &chosen {
            if let Some(watch) = self.watches.get_mut(&id)
                && !watch.is_partner()
            {
                watch.check = Check::Partner { suspected: false };
                watch.contact.reset(cx.now);
                cx.timers.clear(Timer::Probe(id));
                cx.arm(Timer::Partner(id), cx.config.tuning.suspect_timeout);
                self.update_suspicion(cx, id);
            }
        }
        self.partners = chosen;

        self.update_periodic_timers(cx);
    }

    /// Runs the heartbeat timer while there are direct partners, and the probe timer while there are other
    /// members.
    ///
    /// Both start at a random phase, so that nodes that start together do not all send at the same time.
    fn update_periodic_timers(&self, cx: &mut Scope<'_>) {
        let interval = cx.config.tuning.heartbeat_interval;

        if self.partners.is_empty() {
            cx.timers.clear(Timer::Heartbeat);
        } else if cx.timers.get(Timer::Heartbeat).is_none() {
            let phase = cx.rng.duration_below(interval);
            cx.arm(Timer::Heartbeat, phase / 4);
        }

        if cx.table.len() == self.partners.len() {
            cx.timers.clear(Timer::Period);
        } else if cx.timers.get(Timer::Period).is_none() {
            let phase = cx.rng.duration_below(interval);
            cx.arm(Timer::Period, phase);
        }
    }

    /// Sends a heartbeat to each direct partner. One timer serves all of them, which is cheaper than one for
    /// each.
    pub(super) fn send_heartbeats(&mut self, cx: &mut Scope<'_>, peers: &mut Peers) {
        let interval = cx.config.tuning.heartbeat_interval;
        let mut missing = 0;

        for &id in &self.partners {
            debug_assert!(self.is_partner(id));
            let Some(watch) = self.watches.get_mut(&id) else {
                continue;
            };

            // After a lost heartbeat, the partner's next one must not be the only chance to avoid a suspicion.
            let flags = if watch.contact.misses_an_echo(cx.now, cx.config) {
                FLAG_ECHO
            } else {
                0
            };
            self.prober.probe(cx, id, &mut watch.contact, flags);
            if cx.table.is_suspect(id) {
                cx.notify(id);
            }

            // Every echo moves the deadline, so only arm the timer if the deadline may come before the next
            // pass. Jitter can only make that pass earlier.
            let deadline = watch.contact.silent_since() + cx.config.tuning.suspect_timeout;
            if deadline <= cx.now + interval {
                cx.timers.set_if_unset(Timer::Partner(id), deadline);
            }

            if watch.contact.misses_echoes(cx.now, cx.config) {
                missing += 1;
                watch.request_help(cx, peers, &mut self.prober, id);
            }
        }

        if missing == 0 {
            self.health.improve();
        } else if missing > 1 && missing == self.partners.len() {
            // This node is more likely to be faulty than all of its partners.
            self.health.worsen();
        }

        let jitter = cx.rng.duration_below(interval / 16);
        cx.arm(Timer::Heartbeat, interval - jitter);
    }

    /// Handles a direct partner's deadline. The partner may have answered since the timer was armed.
    pub(super) fn partner_due(&mut self, cx: &mut Scope<'_>, id: NodeId) -> Option<Verdict> {
        let watch = self.watches.get_mut(&id)?;
        debug_assert!(watch.is_partner());

        let silent_since = watch.contact.silent_since();
        let suspect_at = silent_since + cx.config.tuning.suspect_timeout;
        let fail_at = silent_since + cx.config.tuning.heartbeat_timeout;
        if cx.now >= fail_at {
            return Some(Verdict::Failed(id));
        }

        let suspected = cx.now >= suspect_at;
        let before = core::mem::replace(&mut watch.check, Check::Partner { suspected });
        if suspected {
            cx.timers.set(Timer::Partner(id), fail_at);
            // Report each period of silence only once.
            if before == watch.check {
                return None;
            }
            return Some(Verdict::Suspect(id));
        }

        // The partner has answered. If its new deadline comes after the next heartbeat pass, that pass will
        // arm the timer.
        let next_pass = cx.timers.get(Timer::Heartbeat);
        if next_pass.is_none_or(|pass| suspect_at <= pass) {
            cx.timers.set(Timer::Partner(id), suspect_at);
        }
        None
    }

    /// Starts a protocol period by probing the next neighbours.
    pub(super) fn begin_period(&mut self, cx: &mut Scope<'_>) {
        cx.arm(Timer::Period, cx.config.tuning.heartbeat_interval);

        let mut targets = TARGETS.min(cx.table.len() - self.partners.len());
        let mut began_round = false;
        while targets > 0 {
            match self.neighbours.advance() {
                Some(id) => {
                    let was_sent = self.probe(cx, id);
                    if was_sent {
                        targets -= 1;
                    }
                }
                // A whole round has passed in this call, so all neighbours are being probed.
                None if began_round => break,
                None => {
                    self.neighbours.begin_round(cx, &self.partners);
                    began_round = true;
                }
            }
        }
    }

    /// Probes a member, unless it is a direct partner or a probe is already in flight. Returns whether a
    /// probe was sent.
    pub(super) fn probe(&mut self, cx: &mut Scope<'_>, id: NodeId) -> bool {
        let Some(watch) = self.watches.get_mut(&id) else {
            return false;
        };
        if watch.check != Check::Idle {
            return false;
        }

        let number = self.prober.probe(cx, id, &mut watch.contact, FLAG_ECHO);
        watch.check = Check::Probe {
            number,
            stage: ProbeStage::Direct,
            extended: false,
        };
        if cx.table.is_suspect(id) {
            cx.notify(id);
        }

        let timeout = self.health.scale(ProbeStage::Direct.wait(cx.config) / 2);
        cx.arm(Timer::Probe(id), timeout);
        true
    }

    /// Sends a probe and requests for indirect probes, without a deadline for their answers.
    pub(super) fn probe_now(&mut self, cx: &mut Scope<'_>, id: NodeId, helpers: &[NodeId]) {
        let Some(watch) = self.watches.get_mut(&id) else {
            return;
        };

        let number = self.prober.probe(cx, id, &mut watch.contact, FLAG_ECHO);
        for &helper in helpers.iter().filter(|helper| self.watches.contains_key(helper)) {
            cx.send(helper, kind::PROBE_REQUEST, |buf| (number, id).put(buf));
        }
    }

    /// Handles a missing echo: moves the probe to its next stage, or suspects the member after the last.
    pub(super) fn probe_due(
        &mut self,
        cx: &mut Scope<'_>,
        peers: &mut Peers,
        id: NodeId,
        timing: Timing,
    ) -> Option<Verdict> {
        let watch = self.watches.get_mut(&id)?;
        let Check::Probe { stage, extended, .. } = &mut watch.check else {
            return None;
        };

        // If this node was paused, the answer may be waiting in the socket. Repeat the current wait, but only
        // once.
        if timing == Timing::Late && !*extended && stage.ends_wait() {
            *extended = true;
            cx.arm(Timer::Probe(id), self.health.scale(stage.wait(cx.config)));
            return None;
        }

        if let Some(next) = stage.next() {
            *stage = next;
            self.prober.probe(cx, id, &mut watch.contact, FLAG_ECHO);
            if next == ProbeStage::Indirect {
                watch.request_help(cx, peers, &mut self.prober, id);
            }
            cx.arm(Timer::Probe(id), self.health.scale(next.wait(cx.config) / 2));
            return None;
        }

        // The indirect probes have failed too.
        watch.check = Check::Idle;
        let help = watch.help.take();

        // A helper that does not even send a nack points to a fault in this node (Lifeguard, section IV-A).
        if help.is_none_or(|help| help.has_silent_helper()) {
            self.health.worsen();
        }
        Some(Verdict::Suspect(id))
    }

    /// Counts a handshake as a sign of life, so that the detector does not immediately dial the member again.
    pub(super) fn handle_handshake(&mut self, now: Instant, id: NodeId) {
        if let Some(watch) = self.watches.get_mut(&id) {
            watch.contact.hear(now, ProbeNumber::NONE);
        }
    }

    pub(super) fn handle_heartbeat(
        &mut self,
        cx: &mut Scope<'_>,
        from: NodeId,
        body: &[u8],
    ) -> Result<Option<Verdict>, BadFrame> {
        let (number, echo, flags) = <(ProbeNumber, ProbeNumber, u8)>::decode(body).ok_or(BadFrame)?;
        let Some(watch) = self.watches.get_mut(&from) else {
            // The echo proves only that this process runs. It does not make the sender a member.
            self.prober.echo(cx, from, number);
            return Ok(Some(Verdict::Unknown(from)));
        };

        // A partner's probe is normally echoed by the next heartbeat. Other members get no regular
        // heartbeats.
        watch.contact.hear(cx.now, number);
        if flags & FLAG_ECHO != 0 || !watch.is_partner() {
            self.prober.echo(cx, from, number);
        }

        let horizon = cx.config.tuning.heartbeat_timeout;
        if !watch.contact.accept_echo(cx.now, echo, horizon) {
            return Ok(None);
        }

        // The member is alive, which settles any check that was waiting for this echo.
        self.last_echo = cx.now;
        watch.help = None;
        match watch.check {
            Check::Partner { suspected: true } => {
                watch.check = Check::Partner { suspected: false };
                cx.arm(Timer::Partner(from), cx.config.tuning.suspect_timeout);
            }
            Check::Probe { number, .. } if !number.is_after(echo) => {
                watch.check = Check::Idle;
                cx.timers.clear(Timer::Probe(from));
                self.health.improve();
            }
            Check::Idle | Check::Probe { .. } | Check::Partner { .. } => {}
        }

        // Other members may have asked this node to probe the sender.
        self.indirect.handle_echo(cx, from, echo);
        Ok(None)
    }

    /// Probes a member on behalf of the sender.
    pub(super) fn handle_probe_request(
        &mut self,
        cx: &mut Scope<'_>,
        from: NodeId,
        body: &[u8],
    ) -> Result<(), BadFrame> {
        let (request, target) = <(ProbeNumber, NodeId)>::decode(body).ok_or(BadFrame)?;
        let requester = Requester {
            id: from,
            number: request,
        };

        match self.watches.get_mut(&target) {
            Some(watch) if self.indirect.len() < MAX_INDIRECT => {
                let number = self.prober.probe(cx, target, &mut watch.contact, FLAG_ECHO);
                self.indirect.add(cx, requester, target, number);
            }
            // The target is unknown, or too many probes are in flight: send a nack right away.
            _ => requester.answer(cx, target, 0),
        }
        Ok(())
    }

    /// Handles the deadline of the probes that this node has sent on behalf of other members.
    pub(super) fn indirect_due(&mut self, cx: &mut Scope<'_>, target: NodeId) {
        self.indirect.handle_timeout(cx, target);
    }

    pub(super) fn handle_probe_result(
        &mut self,
        cx: &mut Scope<'_>,
        from: NodeId,
        body: &[u8],
    ) -> Result<(), BadFrame> {
        let (number, target, flags) = <(ProbeNumber, NodeId, u8)>::decode(body).ok_or(BadFrame)?;
        let Some(watch) = self.watches.get_mut(&target) else {
            return Ok(());
        };
        let Some(help) = &mut watch.help else {
            return Ok(());
        };

        // Record nacks too: they show that this node can reach the helper.
        let is_accepted = help.accept(from, number);
        if !is_accepted || flags & FLAG_ALIVE == 0 {
            return Ok(());
        }

        watch.contact.record_indirect_answer(cx.now);
        if !watch.is_partner() {
            watch.check = Check::Idle;
            cx.timers.clear(Timer::Probe(target));
        }
        Ok(())
    }

    /// Starts a new suspicion if the table shows the member as suspected and it is not a direct partner.
    /// Otherwise ends its suspicion.
    pub(super) fn update_suspicion(&mut self, cx: &mut Scope<'_>, id: NodeId) {
        let Some(watch) = self.watches.get_mut(&id) else {
            return;
        };
        let Some(entry) = cx.table.get(id) else {
            return;
        };

        if cx.table.is_suspect(id) && !watch.is_partner() {
            let suspicion = Suspicion::new(cx.now, entry.record().accuser, cx.config, cx.table.len() + 1);
            watch.suspicion = Some(suspicion);
            cx.timers
                .set(Timer::Suspicion(id), suspicion.deadline(self.health));
        } else {
            watch.suspicion = None;
            cx.timers.clear(Timer::Suspicion(id));
        }
    }

    /// Adds an accuser to a suspicion. Returns whether the accuser is new, which shortens the timeout.
    pub(super) fn confirm(&mut self, cx: &mut Scope<'_>, id: NodeId, accuser: NodeId) -> bool {
        let Some(watch) = self.watches.get_mut(&id) else {
            return false;
        };
        let Some(suspicion) = &mut watch.suspicion else {
            return false;
        };

        let is_new = suspicion.confirm(accuser);
        if is_new {
            debug_assert!(cx.table.is_suspect(id));
            cx.timers
                .set(Timer::Suspicion(id), suspicion.deadline(self.health));
        }
        is_new
    }

    /// Handles a suspicion that was not refuted in time.
    pub(super) fn suspicion_due(
        &mut self,
        cx: &mut Scope<'_>,
        id: NodeId,
        timing: Timing,
    ) -> Option<Verdict> {
        let watch = self.watches.get_mut(&id)?;
        let suspicion = watch.suspicion.as_mut()?;

        let is_renewed = suspicion.renew(cx.now, watch.contact.answered_at(), timing);
        if !is_renewed {
            return Some(Verdict::Failed(id));
        }

        // Give the member another chance to refute the suspicion.
        cx.timers
            .set(Timer::Suspicion(id), suspicion.deadline(self.health));
        cx.notify(id);
        None
    }

    /// Handles a report by another member that member `id` has left.
    ///
    /// A LEAVE from the member itself takes effect immediately, but a second-hand report only after the
    /// member has been silent for `suspect_timeout`.
    pub(super) fn check_departure(&mut self, cx: &mut Scope<'_>, id: NodeId) {
        let Some(watch) = self.watches.get_mut(&id) else {
            return;
        };
        if watch.leave_report.is_some() {
            return;
        }
        watch.leave_report = Some(cx.now);

        let timeout = cx.config.tuning.suspect_timeout;
        match watch.contact.echo_received_at() {
            Some(at) if cx.now < at + timeout => cx.timers.set(Timer::Departure(id), at + timeout),
            _ => {
                // This node may not have probed the member for that long, so the silence proves nothing yet.
                self.probe(cx, id);
                cx.arm(Timer::Departure(id), timeout);
            }
        }
    }

    /// Decides whether a reported departure takes effect, now that the member has had time to answer.
    pub(super) fn departure_due(
        &mut self,
        cx: &mut Scope<'_>,
        id: NodeId,
        timing: Timing,
    ) -> Option<Verdict> {
        let watch = self.watches.get_mut(&id)?;
        let timeout = cx.config.tuning.suspect_timeout;
        let is_responsive = watch.contact.is_responsive(cx.now, cx.config);

        // A leaving member keeps answering probes until its LEAVE is acknowledged, for at most
        // `leave_timeout`. An answer to a probe sent after that time therefore refutes the report.
        let gone_at = watch.leave_report? + cx.config.tuning.leave_timeout;
        if is_responsive && watch.contact.echoed_probe_sent_at() >= Some(gone_at) {
            watch.leave_report = None;
        } else if timing == Timing::Late {
            cx.arm(Timer::Departure(id), timeout);
        } else if is_responsive {
            let last_echo = watch.contact.echo_received_at()?;
            cx.timers.set(Timer::Departure(id), last_echo + timeout);
        } else {
            return Some(Verdict::Left(id));
        }
        None
    }

    /// Handles a suspicion about this node, which is a sign that this node is slow.
    pub(super) fn handle_accusation(&mut self) {
        self.health.worsen();
    }

    /// Extends every direct partner's deadline after timers ran late, because this node may have missed their
    /// heartbeats.
    ///
    /// Each partner gets only one extension until it answers. Probes and suspicions are extended when their
    /// own timers fire.
    pub(super) fn handle_late_timers(&mut self, cx: &mut Scope<'_>) {
        self.health.worsen();

        for &id in &self.partners {
            let Some(watch) = self.watches.get_mut(&id) else {
                continue;
            };
            let is_extended = watch.contact.extend(cx.now);
            if is_extended {
                cx.arm(Timer::Partner(id), cx.config.tuning.suspect_timeout);
            }
        }
    }
}
