//! The failure detector: heartbeats between direct partners, and SWIM with Lifeguard for all other members.
//!
//! The first 24 voters by id are direct partners of each other. They exchange echoed heartbeats each interval, so that
//! consensus has first-hand information. In a small cluster, these are all nodes. Other members are covered by
//! probes of their neighbours, whose load per node does not depend on the size of the cluster (SWIM, sections 3 and 4.3).

use super::contact::{HELPERS, Probe, ProbeRequest, is_newer, missing_after};
use super::record::State;
use super::relay::Relays;
use super::suspicion::{self, MAX_HEALTH, Suspicion};
use super::timers::Timer;
use super::{Action, Membership};
use crate::base::{Duration, MemberState, NodeId, SMALL_CLUSTER};
use crate::event::LeaveReason;
use crate::outbox::{BadFrame, Context};
use crate::wire::{Wire as _, kind};
use alloc::vec::Vec;

/// Maximum number of voters that are direct partners of each other. Each one costs all others two datagrams per
/// interval, and SWIM is nearly as fast.
const PARTNERS: usize = SMALL_CLUSTER;
/// Number of members probed in each protocol period.
const TARGETS: usize = 3;
/// HEARTBEAT flag: the receiver answers at once.
pub(super) const FLAG_ECHO: u8 = 1;

/// State of the failure detector, apart from the `Contact` of each member.
#[derive(Debug, Default)]
pub(super) struct Detector {
    /// Direct partners, sorted by id.
    pub(super) partners: Vec<NodeId>,
    /// Neighbours in the order in which they are probed. May contain departed members.
    ring: Vec<NodeId>,
    position: usize,
    /// Hash of the members from which `ring` was selected.
    ring_hash: u64,
    /// Recipients of the heartbeats that were just queued.
    pub(super) recipients: Vec<NodeId>,
    /// Last number of a probe or of a request for indirect probes. All members share one sequence, so that an old echo
    /// never matches after a member was removed and added again.
    number: u32,
    /// Lifeguard's local health multiplier, from 0 (healthy) to 8.
    pub(super) health: u8,
    pub(super) relays: Relays,
}

impl Detector {
    pub(super) fn next_number(&mut self) -> u32 {
        self.number = self.number.wrapping_add(1).max(1);
        self.number
    }

    pub(super) fn worsen(&mut self) {
        self.health = (self.health + 1).min(MAX_HEALTH);
    }

    fn improve(&mut self) {
        self.health = self.health.saturating_sub(1);
    }

    fn scaled(&self, timeout: Duration) -> Duration {
        timeout * (1 + u32::from(self.health))
    }

    pub(super) fn clear(&mut self) {
        *self = Self {
            number: self.number,
            health: self.health,
            ..Self::default()
        };
    }

    pub(super) fn send_heartbeat(
        &mut self,
        cx: &mut Context<'_>,
        to: NodeId,
        number: u32,
        echo: u32,
        flags: u8,
    ) {
        cx.send(to, kind::HEARTBEAT, |buf| (number, echo, flags).put(buf));
        self.recipients.push(to);
    }
}

impl Membership {
    /// Selects the direct partners. Must be called after every change of the set of live members.
    pub(super) fn choose_partners(&mut self, cx: &Context<'_>) {
        let is_partner = |id: NodeId| {
            self.table
                .voters()
                .iter()
                .take(PARTNERS)
                .any(|&voter| voter == id)
        };
        let mut chosen = core::mem::take(&mut self.scratch);
        chosen.clear();
        if is_partner(self.me) {
            let me = self.me;
            chosen.extend(self.table.voters().iter().take(PARTNERS).filter(|&&id| id != me));
        }
        if chosen != self.detector.partners {
            for i in 0..self.detector.partners.len() {
                let id = self.detector.partners[i];
                if chosen.binary_search(&id).is_err() {
                    self.end_partnership(cx, id);
                }
            }
            for &id in &chosen {
                if self.detector.partners.binary_search(&id).is_err()
                    && let Some(entry) = self.table.get_mut(id)
                {
                    entry.contact.is_partner = true;
                    entry.contact.reset_at = cx.now;
                    entry.contact.suspected = false;
                    entry.contact.extended = false;
                    entry.contact.probe = None;
                    entry.suspicion = None;
                    self.timers.clear(Timer::Probe(id));
                    self.timers.clear(Timer::Suspicion(id));
                    self.timers
                        .set(Timer::Partner(id), cx.now + cx.config.tuning.suspect_timeout);
                }
            }
            core::mem::swap(&mut self.detector.partners, &mut chosen);
        }
        self.scratch = chosen;
        // A random phase: nodes that start at the same time would otherwise send their heartbeats at the same time.
        let interval = cx.config.tuning.heartbeat_interval;
        let nanos = u64::try_from(interval.as_nanos()).unwrap_or(u64::MAX);
        if self.detector.partners.is_empty() {
            self.timers.clear(Timer::Heartbeat);
        } else if self.timers.get(Timer::Heartbeat).is_none() {
            let phase = Duration::from_nanos(self.rng.below(nanos));
            self.timers.set(Timer::Heartbeat, cx.now + phase / 4);
        }
        if self.table.len() == self.detector.partners.len() {
            self.timers.clear(Timer::Period);
        } else if self.timers.get(Timer::Period).is_none() {
            let phase = Duration::from_nanos(self.rng.below(nanos));
            self.timers.set(Timer::Period, cx.now + phase);
        }
    }

    fn end_partnership(&mut self, cx: &Context<'_>, id: NodeId) {
        self.timers.clear(Timer::Partner(id));
        let Some(entry) = self.table.get_mut(id) else {
            return;
        };
        entry.contact.is_partner = false;
        entry.contact.suspected = false;
        if entry.member.state == MemberState::Suspect {
            let accuser = entry.accuser;
            self.begin_suspicion(cx, id, accuser);
        }
        self.add_target(id);
    }

    /// Adds a member at a random position of the probe order (SWIM, section 4.3).
    pub(super) fn add_target(&mut self, id: NodeId) {
        self.detector.ring_hash = 0;
        if self.is_large() {
            return;
        }
        let place = self.rng.below(self.detector.ring.len() as u64 + 1) as usize;
        self.detector.ring.insert(place, id);
        if place < self.detector.position {
            self.detector.position += 1;
        }
    }

    /// Sends the heartbeats now if they are nearly due, because datagrams to partners are about to leave anyway.
    pub(crate) fn expedite_heartbeats(&mut self, cx: &mut Context<'_>) {
        let soon = cx.now..cx.now + cx.config.tuning.heartbeat_interval / 5;
        if self
            .timers
            .get(Timer::Heartbeat)
            .is_some_and(|at| soon.contains(&at))
        {
            self.heartbeat(cx);
        }
    }

    /// Sends a heartbeat to each direct partner. One timer serves all of them, which is cheaper than one for each.
    pub(super) fn heartbeat(&mut self, cx: &mut Context<'_>) {
        let missing_after = missing_after(cx.config);
        // Latest time of the next pass: jitter only makes it earlier.
        let next_pass = cx.now + cx.config.tuning.heartbeat_interval;
        let mut missing = 0;
        for i in 0..self.detector.partners.len() {
            let id = self.detector.partners[i];
            let number = self.detector.next_number();
            let Some(entry) = self.table.get_mut(id) else {
                continue;
            };
            entry.contact.record_probe(cx.now, number);
            self.detector
                .send_heartbeat(cx, id, number, entry.contact.received_number, 0);
            if entry.member.state == MemberState::Suspect {
                let record = entry.record();
                Self::send_record(cx, id, &record);
            }
            // Each echo moves the deadline. The timer is armed only if the deadline may come before the next pass.
            let deadline = entry.contact.silent_since() + cx.config.tuning.suspect_timeout;
            if deadline <= next_pass {
                self.timers.set_if_unset(Timer::Partner(id), deadline);
            }
            let last_echo = entry
                .contact
                .echo_received_at()
                .map_or(entry.contact.reset_at, |at| at.max(entry.contact.reset_at));
            if cx.now - last_echo > missing_after {
                missing += 1;
                // If only one side still has the session, the side that receives nothing dials. The other one must not
                // dial for every lost echo.
                if entry.contact.may_have_lost_session(cx.now, cx.config) {
                    let addr = entry.member.addr;
                    self.push_action(Action::Dial {
                        addr,
                        expect: Some(id),
                    });
                }
                self.request_indirect_probes(cx, id);
            }
        }
        if missing == 0 {
            self.detector.improve();
        } else if missing > 1 && missing == self.detector.partners.len() {
            // This node is more likely to be faulty than all of its partners.
            self.detector.worsen();
        }
        let nanos = u64::try_from(cx.config.tuning.heartbeat_interval.as_nanos()).unwrap_or(u64::MAX);
        let jitter = Duration::from_nanos(self.rng.below(nanos / 16));
        self.timers.set(
            Timer::Heartbeat,
            cx.now + (cx.config.tuning.heartbeat_interval - jitter),
        );
    }

    /// Handles the deadline of a direct partner. The partner may have answered since the timer was armed.
    pub(super) fn partner_due(&mut self, cx: &mut Context<'_>, id: NodeId) {
        let Some(entry) = self.table.get_mut(id) else {
            return;
        };
        let silent_since = entry.contact.silent_since();
        let silence = cx.now - silent_since;
        if silence >= cx.config.tuning.heartbeat_timeout {
            self.fail(cx, id, LeaveReason::Failed);
            return;
        }
        if silence < cx.config.tuning.suspect_timeout {
            // The partner has answered. If its new deadline comes after the next heartbeats, their pass arms the timer.
            entry.contact.suspected = false;
            let deadline = silent_since + cx.config.tuning.suspect_timeout;
            if self
                .timers
                .get(Timer::Heartbeat)
                .is_none_or(|pass| deadline <= pass)
            {
                self.timers.set(Timer::Partner(id), deadline);
            }
            return;
        }
        self.timers.set(
            Timer::Partner(id),
            silent_since + cx.config.tuning.heartbeat_timeout,
        );
        if !entry.contact.suspected {
            entry.contact.suspected = true;
            self.suspect(cx, id);
        }
    }

    /// Starts a protocol period: probes the next members.
    pub(super) fn period(&mut self, cx: &mut Context<'_>) {
        self.timers
            .set(Timer::Period, cx.now + cx.config.tuning.heartbeat_interval);
        let targets = TARGETS.min(self.table.len() - self.detector.partners.len());
        let mut probed = 0;
        let mut rounds = 0;
        while probed < targets {
            let Some(&id) = self.detector.ring.get(self.detector.position) else {
                // All members were probed, so a new round begins in a new random order. If a second round begins in the
                // same call, all targets are being probed.
                rounds += 1;
                if rounds > 1 {
                    break;
                }
                let hash = self.table.hash();
                if self.detector.ring_hash != hash || self.detector.ring.iter().any(|&id| self.is_suspect(id))
                {
                    (self.detector.ring, self.detector.ring_hash) = (self.neighbours(), hash);
                }
                self.detector.position = 0;
                self.rng.shuffle(&mut self.detector.ring);
                continue;
            };
            self.detector.position += 1;
            probed += usize::from(self.probe(cx, id));
        }
    }

    /// Probes a member, unless it has a probe already or is a direct partner. Returns whether a probe was sent.
    pub(super) fn probe(&mut self, cx: &mut Context<'_>, id: NodeId) -> bool {
        let Some(entry) = self.table.get_mut(id) else {
            return false;
        };
        if entry.contact.is_partner || entry.contact.probe.is_some() {
            return false;
        }
        let number = self.detector.next_number();
        entry.contact.record_probe(cx.now, number);
        entry.contact.probe = Some(Probe {
            number,
            indirect: false,
            extended: false,
        });
        self.detector
            .send_heartbeat(cx, id, number, entry.contact.received_number, FLAG_ECHO);
        if entry.member.state == MemberState::Suspect {
            let record = entry.record();
            Self::send_record(cx, id, &record);
        }
        let timeout = self.detector.scaled(cx.config.tuning.probe_timeout);
        self.timers.set(Timer::Probe(id), cx.now + timeout);
        true
    }

    /// Handles a missing echo: requests indirect probes, or suspects the member if that was done already.
    pub(super) fn probe_due(&mut self, cx: &mut Context<'_>, id: NodeId, late: bool) {
        let rest = cx
            .config
            .tuning
            .heartbeat_interval
            .saturating_sub(cx.config.tuning.probe_timeout);
        let indirect_timeout = self.detector.scaled(rest.max(cx.config.tuning.probe_timeout));
        let direct_timeout = self.detector.scaled(cx.config.tuning.probe_timeout);
        let Some(entry) = self.table.get_mut(id) else {
            return;
        };
        let Some(probe) = &mut entry.contact.probe else {
            return;
        };
        if late && !probe.extended {
            probe.extended = true;
            let timeout = if probe.indirect {
                indirect_timeout
            } else {
                direct_timeout
            };
            self.timers.set(Timer::Probe(id), cx.now + timeout);
            return;
        }
        if !probe.indirect {
            probe.indirect = true;
            if entry.contact.may_have_lost_session(cx.now, cx.config) {
                let addr = entry.member.addr;
                self.push_action(Action::Dial {
                    addr,
                    expect: Some(id),
                });
            }
            self.request_indirect_probes(cx, id);
            self.timers.set(Timer::Probe(id), cx.now + indirect_timeout);
            return;
        }
        entry.contact.probe = None;
        let request = entry.contact.probe_request.take();
        // A helper that sends not even a nack points to a fault of this node (Lifeguard, section IV-A).
        if request.is_none_or(|request| request.silent.iter().any(Option::is_some)) {
            self.detector.worsen();
        }
        self.suspect(cx, id);
    }

    /// Requests indirect probes of a member from random helpers.
    fn request_indirect_probes(&mut self, cx: &mut Context<'_>, target: NodeId) {
        let number = self.detector.next_number();
        let mut silent = [None; HELPERS];
        let mut found = 0;
        // The search is bounded. With many suspects among the peers, it finds fewer helpers.
        for i in 0..self.peer_ids.len().min(4 * HELPERS) {
            let j = i + self.rng.below((self.peer_ids.len() - i) as u64) as usize;
            self.peer_ids.swap(i, j);
            let helper = self.peer_ids[i];
            let alive = |entry: &super::table::Entry| entry.member.state == MemberState::Alive;
            if helper == target || !self.table.get(helper).is_some_and(alive) {
                continue;
            }
            cx.send(helper, kind::PROBE_REQUEST, |buf| (number, target).put(buf));
            silent[found] = Some(helper);
            found += 1;
            if found == HELPERS {
                break;
            }
        }
        if let Some(entry) = self.table.get_mut(target) {
            entry.contact.probe_request = (found > 0).then_some(ProbeRequest { number, silent });
        }
    }

    pub(super) fn handle_heartbeat(
        &mut self,
        cx: &mut Context<'_>,
        from: NodeId,
        body: &[u8],
    ) -> Result<(), BadFrame> {
        let (number, echo, flags) = <(u32, u32, u8)>::decode(body).ok_or(BadFrame)?;
        let Some(entry) = self.table.get_mut(from) else {
            // The echo proves only that this process runs. It does not make the sender a member.
            if number != 0 {
                self.detector.send_heartbeat(cx, from, 0, number, 0);
            }
            self.handle_unknown_sender(cx, from);
            return Ok(());
        };
        entry.contact.received_at = Some(cx.now);
        if number != 0 {
            let contact = &mut entry.contact;
            if contact.received_number == 0 || is_newer(number, contact.received_number) {
                contact.received_number = number;
            }
            // An echo has number 0, which requests no answer. So echoes are never echoed.
            if flags & FLAG_ECHO != 0 || !contact.is_partner {
                self.detector.send_heartbeat(cx, from, 0, number, 0);
            }
        }
        if entry
            .contact
            .accept_echo(cx.now, echo, cx.config.tuning.heartbeat_timeout)
        {
            self.handle_echo(cx, from, echo);
        }
        Ok(())
    }

    /// Handles new evidence that a member is alive.
    fn handle_echo(&mut self, cx: &mut Context<'_>, id: NodeId, number: u32) {
        self.last_echo = cx.now;
        let Some(entry) = self.table.get_mut(id) else {
            return;
        };
        if core::mem::take(&mut entry.contact.suspected) {
            self.timers
                .set(Timer::Partner(id), cx.now + cx.config.tuning.suspect_timeout);
        }
        if entry
            .contact
            .probe
            .is_some_and(|probe| !is_newer(probe.number, number))
        {
            entry.contact.probe = None;
            self.timers.clear(Timer::Probe(id));
            self.detector.improve();
        }
        self.report_echo(cx, id, number);
    }

    /// Suspects a member on this node's own evidence.
    fn suspect(&mut self, cx: &mut Context<'_>, id: NodeId) {
        let me = self.me;
        let Some(entry) = self.table.get_mut(id) else {
            return;
        };
        cx.stats.suspicions += 1;
        if entry.member.state == MemberState::Alive {
            entry.member.state = MemberState::Suspect;
            entry.accuser = me;
            if !entry.contact.is_partner {
                self.begin_suspicion(cx, id, me);
            }
            self.spread(cx, id);
        } else {
            self.confirm(cx, id, me);
        }
        // The subject must receive the suspicion to refute it.
        if let Some(entry) = self.table.get(id) {
            let record = entry.record();
            Self::send_record(cx, id, &record);
        }
    }

    /// Starts a suspicion and arms its deadline.
    pub(super) fn begin_suspicion(&mut self, cx: &Context<'_>, id: NodeId, accuser: NodeId) {
        let members = self.table.len() + 1;
        let suspicion = Suspicion::new(
            cx.now,
            accuser,
            suspicion::min_timeout(cx.config, members),
            members,
        );
        if let Some(entry) = self.table.get_mut(id) {
            entry.suspicion = Some(suspicion);
            let timeout = suspicion.timeout(self.detector.health);
            self.timers.set(Timer::Suspicion(id), cx.now + timeout);
        }
    }

    /// Adds an accuser to a suspicion. A new accuser shortens the timeout, and the suspicion is gossiped again.
    pub(super) fn confirm(&mut self, cx: &Context<'_>, id: NodeId, accuser: NodeId) {
        let health = self.detector.health;
        let Some(entry) = self.table.get_mut(id) else {
            return;
        };
        let Some(suspicion) = &mut entry.suspicion else {
            return;
        };
        if suspicion.confirm(accuser) {
            entry.accuser = accuser;
            let at = suspicion.started_at + suspicion.timeout(health);
            self.timers.set(Timer::Suspicion(id), at);
            self.spread(cx, id);
        }
    }

    /// Handles a suspicion that was not refuted in time.
    pub(super) fn suspicion_due(&mut self, cx: &mut Context<'_>, id: NodeId, late: bool) {
        let health = self.detector.health;
        let Some(entry) = self.table.get_mut(id) else {
            return;
        };
        let last_answer = entry
            .contact
            .echo_received_at()
            .max(entry.contact.indirect_answer_at);
        let Some(suspicion) = &mut entry.suspicion else {
            return;
        };
        let timeout = suspicion.timeout(health);
        // A member that has answered since then is alive. It has only not received the suspicion yet.
        let answered = last_answer.is_some_and(|at| at >= suspicion.started_at);
        let extend = late && !suspicion.extended;
        if answered || extend {
            suspicion.extended = !answered;
            suspicion.started_at = cx.now;
            self.timers.set(Timer::Suspicion(id), cx.now + timeout);
            let record = entry.record();
            Self::send_record(cx, id, &record);
            return;
        }
        self.fail(cx, id, LeaveReason::Failed);
    }

    /// Extends the deadlines of all direct partners after timers ran late, because this node may have missed their
    /// heartbeats. Each partner gets one extension until it answers. Probes and suspicions are extended by their own
    /// timers.
    pub(super) fn extend_partner_deadlines(&mut self, cx: &Context<'_>) {
        for i in 0..self.detector.partners.len() {
            let id = self.detector.partners[i];
            if let Some(entry) = self.table.get_mut(id)
                && !core::mem::replace(&mut entry.contact.extended, true)
            {
                entry.contact.reset_at = cx.now;
                self.timers
                    .set(Timer::Partner(id), cx.now + cx.config.tuning.suspect_timeout);
            }
        }
    }

    /// Returns whether a member has answered this node recently. That outweighs reports of its failure.
    pub(super) fn is_responsive(&self, cx: &Context<'_>, id: NodeId) -> bool {
        let last_echo = self
            .table
            .get(id)
            .and_then(|entry| entry.contact.echo_received_at());
        last_echo.is_some_and(|at| cx.now - at < cx.config.tuning.suspect_timeout)
    }

    /// Disarms all timers for a former member.
    pub(super) fn stop_monitoring(&mut self, id: NodeId) {
        self.timers.clear(Timer::Departure(id));
        self.timers.clear(Timer::Partner(id));
        self.timers.clear(Timer::Probe(id));
        self.timers.clear(Timer::Suspicion(id));
    }

    /// Returns the direct partners, sorted by id.
    #[cfg(test)]
    pub(crate) fn partners(&self) -> &[NodeId] {
        &self.detector.partners
    }

    /// Handles a heartbeat from a process that is not a member here.
    fn handle_unknown_sender(&mut self, cx: &mut Context<'_>, from: NodeId) {
        match self.table.tombstone(cx.now, from) {
            // `Left` is final.
            Some(record) if record.state == State::Left => {}
            Some(_) => self.send_tombstone(cx, from),
            None => self.solicit(cx, from),
        }
    }
}
