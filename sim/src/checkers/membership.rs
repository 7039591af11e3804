//! Rules for member lists: which processes a node may list, and for which reasons it may remove them.

mod evidence;
mod leaving;
mod lists;
mod readiness;
#[cfg(test)]
mod tests;

use super::truth::{MemberEntry, Shared, Truth, isolation_timeout};
use super::{Interval, ago, describe_id, slot};
use crate::dns;
use crate::fault::{DnsFault, FaultKind};
use crate::observe::{Command, Observer, SimEvent};
use crate::world::{NodeIndex, Process, World};
use evidence::{check_failure, check_goodbye, check_source};
use leaving::Leaving;
use quorate_core::{
    ClusterEvent, Config, Duration, Event, Instant, LeaveReason, LockEvent, LockMode, Member, NodeId, Role,
};
use std::collections::{BTreeMap, BTreeSet};

/// Tolerance for late timers, and for the time that leaving takes.
const SLACK: Duration = Duration::from_millis(150);
/// Time after the last disturbance in which a process that has moved may still be reported as replaced.
const CALM: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
struct NodeState {
    /// Last `has_quorum` that the application received.
    quorum: Option<bool>,
    /// Whether the list changed since the node last settled, so that the quorum has to be checked.
    list_changed: bool,
    ready: bool,
    /// When one of its datagrams last arrived at an address without a process.
    undelivered_at: Instant,
    leaving: Leaving,
    /// Whether its present input is a datagram, not a timer.
    handles_datagram: bool,
    left: bool,
    quarantined: BTreeSet<NodeId>,
    /// Last reported details of each member.
    members: BTreeMap<NodeId, Member>,
    /// When it last opened a datagram, on its own clock.
    last_contact: Instant,
    /// When it started, on its own clock.
    started: Instant,
    /// When it last removed all its members. A process that departed before that may return in the same incarnation.
    cleared_at: Instant,
    /// Members that it must remove before it settles, because it was isolated for too long.
    must_remove: Vec<NodeIndex>,
    was_isolated: bool,
}

/// Checks the member lists of all processes.
#[derive(Debug)]
pub(super) struct Membership {
    truth: Shared,
    states: Vec<NodeState>,
    /// Pairs of a process and a member on its list that has ended.
    departed: BTreeSet<(NodeIndex, NodeIndex)>,
    departed_interval: Interval,
    list_interval: Interval,
    /// The next process whose list is compared with its events.
    next_process: usize,
    /// The fault that delays answers of DNS, and when the last delayed answer arrives.
    slow_dns: Option<usize>,
    answers_until: Instant,
}

impl Observer for Membership {
    fn name(&self) -> &'static str {
        "membership"
    }

    fn observe(&mut self, world: &World, sim_event: &SimEvent<'_>) -> Result<(), String> {
        match *sim_event {
            SimEvent::Event { node, event } => self.on_event(world, node, event),
            SimEvent::Arrived { node, opened, .. } => {
                let state = slot(&mut self.states, node.0);
                state.leaving.on_input();
                state.handles_datagram = true;
                if opened {
                    state.last_contact = world.clock(world.process(node).host);
                }
                Ok(())
            }
            SimEvent::Woke { node, .. } => {
                let state = slot(&mut self.states, node.0);
                state.leaving.on_input();
                state.handles_datagram = false;
                self.on_woke(world, node);
                Ok(())
            }
            SimEvent::Undelivered { datagram } => {
                if let Some(sender) = datagram.sender {
                    slot(&mut self.states, sender.0).undelivered_at = world.now();
                }
                Ok(())
            }
            SimEvent::FaultBegan {
                number,
                kind: FaultKind::Dns {
                    how: DnsFault::Timeout,
                },
            } => {
                self.slow_dns = Some(number);
                Ok(())
            }
            SimEvent::FaultEnded { number } if self.slow_dns == Some(number) => {
                self.answers_until = world.now() + dns::TIMEOUT;
                Ok(())
            }
            SimEvent::Settled { node } => self.on_settled(world, node),
            SimEvent::Started { node, .. } => {
                let now = world.clock(world.process(node).host);
                let state = slot(&mut self.states, node.0);
                state.started = now;
                state.last_contact = now;
                Ok(())
            }
            SimEvent::Stopped { node } => {
                let truth = self.truth.borrow();
                for other in (0..truth.count()).map(NodeIndex) {
                    if truth.lists_since(other, node, world.now()) {
                        self.departed.insert((other, node));
                    }
                }
                Ok(())
            }
            SimEvent::Command { node, command } => {
                let leaving = &mut slot(&mut self.states, node.0).leaving;
                match command {
                    Command::Leave => leaving.on_request(world, node),
                    Command::Unlock {
                        confirms: true,
                        result: Ok(()),
                        ..
                    } => leaving.on_confirmation_awaited(),
                    _ => {}
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn finish(&mut self, world: &World) -> Result<(), String> {
        self.check_final_lists(world)
    }
}

impl Membership {
    pub(super) const fn new(truth: Shared) -> Self {
        Self {
            truth,
            states: Vec::new(),
            departed: BTreeSet::new(),
            departed_interval: Interval::new(Duration::from_millis(500)),
            list_interval: Interval::new(Duration::from_millis(100)),
            next_process: 0,
            slow_dns: None,
            answers_until: Instant::ZERO,
        }
    }

    fn on_event(&mut self, world: &World, node: NodeIndex, event: &Event) -> Result<(), String> {
        check!(
            NoEventAfterLeaving,
            !slot(&mut self.states, node.0).left,
            "{node} reports {event:?} after it has left"
        )?;
        match event {
            Event::Cluster(ClusterEvent::MemberJoined(member)) => self.on_joined(world, node, member),
            Event::Cluster(ClusterEvent::MemberUpdated(member)) => self.on_updated(world, node, member),
            Event::Cluster(ClusterEvent::MemberLeft { member, reason }) => {
                self.on_left(world, node, member, *reason)
            }
            Event::Cluster(ClusterEvent::QuorumChanged { has_quorum, present }) => {
                self.on_quorum(world, node, *has_quorum, *present)
            }
            Event::Cluster(ClusterEvent::Ready) => {
                let truth = self.truth.borrow();
                self.check_ready_in_time(world, &truth, node)?;
                self.check_ready_list(world, &truth, node)?;
                drop(truth);
                let was_ready = std::mem::replace(&mut slot(&mut self.states, node.0).ready, true);
                check!(
                    ReadyIsReportedOnce,
                    !was_ready,
                    "{node} reports twice that it is ready"
                )
            }
            Event::Lock(LockEvent::ReleaseConfirmed { .. } | LockEvent::ReleaseUnconfirmed { .. }) => {
                slot(&mut self.states, node.0).leaving.on_confirmation_ended();
                Ok(())
            }
            Event::LeaveDone => {
                let state = slot(&mut self.states, node.0);
                state.left = true;
                state.leaving.check_done(world, &self.truth.borrow(), node)
            }
            Event::Cluster(ClusterEvent::GroupAbandoned { .. }) | Event::Lock(LockEvent::RunRead { .. }) => {
                slot(&mut self.states, node.0).leaving.on_runs_used();
                Ok(())
            }
            Event::Lock(LockEvent::Granted { .. }) => {
                slot(&mut self.states, node.0).leaving.on_lock_granted();
                Ok(())
            }
            Event::Lock(LockEvent::Released { .. } | LockEvent::Lost { .. }) => {
                let now = world.clock(world.process(node).host);
                slot(&mut self.states, node.0).leaving.on_lock_ended(now);
                Ok(())
            }
            Event::Cluster(ClusterEvent::Quarantined { id, .. }) => self.on_quarantined(world, node, *id),
            Event::Cluster(ClusterEvent::QuarantineEnded { id }) => {
                let was_quarantined = slot(&mut self.states, node.0).quarantined.remove(id);
                check!(
                    QuarantineIsConsistent,
                    was_quarantined,
                    "{node} ends a quarantine of {} that never existed",
                    describe_id(world, *id)
                )
            }
            _ => Ok(()),
        }
    }

    fn on_joined(&mut self, world: &World, node: NodeIndex, member: &Member) -> Result<(), String> {
        let truth = self.truth.borrow();
        let (process, now) = (world.process(node), world.now());
        check!(MemberIsReal, member.id != process.id, "{node} lists itself")?;
        let subject = require!(
            MemberIsReal,
            world.find(member.id),
            "{node} lists {}",
            describe_id(world, member.id)
        )?;
        let peer = world.process(subject);
        plausible(world, &truth, node, subject, member)?;
        let is_quarantined = self
            .states
            .get(node.0)
            .is_some_and(|state| state.quarantined.contains(&member.id));
        check!(
            QuarantineIsConsistent,
            !is_quarantined,
            "{node} lists {subject}, which it holds in quarantine"
        )?;
        check!(
            MemberIsCompatible,
            may_meet(process, peer),
            "{node} lists {subject}, whose settings or keys differ"
        )?;
        let previous = truth.member_entry(node, subject).copied();
        check!(
            JoinsAndDeparturesAlternate,
            !previous.is_some_and(|previous| previous.present),
            "{node} reports twice that {subject} joined, the first time {}",
            previous.map_or_else(String::new, |previous| ago(now, previous.since))
        )?;
        // A process without members may have discarded its tombstones without an event, if it was isolated for long.
        let local = world.clock(process.host);
        let state = slot(&mut self.states, node.0);
        if truth.node(node).member_count == 0
            && local.saturating_since(state.started) > isolation_timeout(process)
        {
            state.cleared_at = now;
        }
        let cleared_at = state.cleared_at;
        if let Some(previous) = previous
            && (previous.left || previous.until > cleared_at)
            && !previous.quarantined
            && truth.max_clock_time(world) < process.config.tuning.tombstone_timeout
            && truth.count() <= process.config.tuning.max_tombstones
        {
            check!(
                LeaverStaysAway,
                !previous.left,
                "{node} lists {subject} again, which had left"
            )?;
            check!(
                ReturnNeedsHigherIncarnation,
                member.incarnation > previous.incarnation,
                "{node} lists {subject} again in incarnation {}; it was removed {} in incarnation {} and needs a higher one",
                member.incarnation,
                ago(now, previous.until),
                previous.incarnation
            )?;
        }
        slot(&mut self.states, node.0)
            .members
            .insert(member.id, member.clone());
        let last_received = truth.node(node).last_received;
        check_source(world, &truth, node, subject, last_received)?;
        drop(truth);
        if peer.ended.is_some() {
            self.departed.insert((node, subject));
        }
        slot(&mut self.states, node.0).list_changed = true;
        Ok(())
    }

    fn on_updated(&mut self, world: &World, node: NodeIndex, member: &Member) -> Result<(), String> {
        let truth = self.truth.borrow();
        let (subject, _) = check_listed(world, &truth, node, member, "changed")?;
        plausible(world, &truth, node, subject, member)?;
        slot(&mut self.states, node.0)
            .members
            .insert(member.id, member.clone());
        Ok(())
    }

    fn on_left(
        &mut self,
        world: &World,
        node: NodeIndex,
        member: &Member,
        reason: LeaveReason,
    ) -> Result<(), String> {
        let truth = self.truth.borrow();
        let (subject, listed) = check_listed(world, &truth, node, member, "left")?;
        let peer = world.process(subject);
        match reason {
            LeaveReason::Left => check!(
                GoodbyeIsReal,
                peer.leaving.is_some(),
                "{node} reports a goodbye from {subject}, which was not asked to leave"
            )?,
            LeaveReason::Replaced => {
                // Another member may have seen it at an address that it had before it moved, and found another
                // process there.
                let mut addrs = truth.addresses_of(subject).chain([member.addr]);
                let is_other_owner = |addr| truth.owners(addr).iter().any(|&other| other != subject);
                check!(
                    ReplacementIsReal,
                    addrs.any(is_other_owner),
                    "{node} reports that {subject} was replaced at {}, where no other process ever ran",
                    member.addr
                )?;
                let now = world.now();
                check!(
                    ReplacedMemberHasEnded.unless(peer.is_live() && truth.last_disturbance + CALM > now),
                    !peer.is_live(),
                    "{node} reports that {subject} was replaced, which runs, and nothing has happened since {}",
                    ago(now, truth.last_disturbance)
                )?;
            }
            LeaveReason::Quarantined => {
                let is_quarantined = self
                    .states
                    .get(node.0)
                    .is_some_and(|state| state.quarantined.contains(&member.id));
                check!(
                    QuarantineIsConsistent,
                    is_quarantined,
                    "{node} reports that {subject} is in quarantine, but it is not"
                )?;
            }
            LeaveReason::Failed => {
                if self
                    .states
                    .get(node.0)
                    .is_some_and(|state| state.handles_datagram)
                {
                    check_goodbye(world, &truth, node, subject)?;
                }
                check_failure(world, &truth, node, subject, &listed)?;
            }
            _ => check!(
                JoinsAndDeparturesAlternate,
                false,
                "this checker does not know the reason {reason:?}"
            )?,
        }
        let alone = truth.node(node).member_count == 1;
        drop(truth);
        self.departed.remove(&(node, subject));
        let local = world.clock(world.process(node).host);
        let state = slot(&mut self.states, node.0);
        if alone && local.saturating_since(state.started) > isolation_timeout(world.process(node)) {
            state.cleared_at = world.now();
        }
        state.members.remove(&member.id);
        state.must_remove.retain(|&other| other != subject);
        state.list_changed = true;
        Ok(())
    }

    fn on_quorum(
        &mut self,
        world: &World,
        node: NodeIndex,
        has_quorum: bool,
        present: usize,
    ) -> Result<(), String> {
        let (expected, before) = {
            let truth = self.truth.borrow();
            let own = truth.node(node);
            (
                own.voter_count + usize::from(own.voter),
                self.quorum_before(world, node),
            )
        };
        slot(&mut self.states, node.0).quorum = Some(has_quorum);
        check!(
            QuorumEventIsTrue,
            present == expected,
            "{node} counts {present} voters for its quorum; the joined and left events make it {expected}"
        )?;
        check!(
            QuorumEventIsTrue,
            has_quorum != before,
            "{node} reports twice in a row that has_quorum is {has_quorum}"
        )?;
        let config = &world.process(node).config;
        check!(
            QuorumEventIsTrue,
            config.role == Role::Observer
                || config.locks.witness_url().is_some()
                || has_quorum == (present >= config.locks.quorum_size()),
            "{node} reports that has_quorum is {has_quorum} with {present} voters; it needs {}",
            config.locks.quorum_size()
        )
    }

    /// Returns whether the node had a quorum by the last event about it, or in the beginning if there was none.
    fn quorum_before(&self, world: &World, node: NodeIndex) -> bool {
        let config = &world.process(node).config;
        let state = self.states.get(node.0).and_then(|state| state.quorum);
        state.unwrap_or_else(|| {
            config.locks.witness_url().is_none()
                && usize::from(config.role == Role::Voter) >= config.locks.quorum_size()
        })
    }

    fn on_quarantined(&mut self, world: &World, node: NodeIndex, id: NodeId) -> Result<(), String> {
        slot(&mut self.states, node.0).quarantined.insert(id);
        let subject = require!(
            MemberIsReal,
            world.find(id),
            "{node} quarantines {}",
            describe_id(world, id)
        )?;
        let (process, peer) = (world.process(node), world.process(subject));
        let any_observer = process.config.role == Role::Observer || peer.config.role == Role::Observer;
        check!(
            QuarantineNeedsOtherSettings,
            any_observer || !same_settings(&process.config, &peer.config),
            "{node} quarantines {subject}, whose settings are the same"
        )
    }

    /// Records the members that a node must remove. It must remove all when a timer fires after too long an
    /// isolation.
    fn on_woke(&mut self, world: &World, node: NodeIndex) {
        let local = world.clock(world.process(node).host);
        let state = slot(&mut self.states, node.0);
        if local.saturating_since(state.last_contact)
            <= isolation_timeout(world.process(node)) + Duration::from_secs(60)
        {
            return;
        }
        state.last_contact = local;
        if state.leaving.is_requested() {
            return;
        }
        let truth = self.truth.borrow();
        let members = truth.node(node).members.iter();
        state.was_isolated = true;
        state.must_remove = members
            .filter(|(_, entry)| entry.present)
            .map(|(&subject, _)| subject)
            .collect();
    }

    fn on_settled(&mut self, world: &World, node: NodeIndex) -> Result<(), String> {
        let state = slot(&mut self.states, node.0);
        if state.was_isolated || state.list_changed {
            self.check_settled(world, node)?;
        }
        let now = world.now();
        if self.departed_interval.is_due(now) {
            self.check_departed(world)?;
        }
        if self.list_interval.is_due(now) {
            self.check_next_list(world)?;
        }
        Ok(())
    }

    fn check_settled(&mut self, world: &World, node: NodeIndex) -> Result<(), String> {
        let before = self.quorum_before(world, node);
        let state = &mut self.states[node.0];
        if std::mem::take(&mut state.was_isolated) {
            check!(
                IsolatedNodeForgetsMembers,
                state.must_remove.is_empty(),
                "{node} has received nothing for far too long, but still lists {:?}",
                state.must_remove
            )?;
        }
        state.list_changed = false;
        let process = world.process(node);
        let (Some(core_node), false) = (process.node(), state.left) else {
            return Ok(());
        };
        let truth = self.truth.borrow();
        let own = truth.node(node);
        let present = own.voter_count + usize::from(own.voter);
        // With a witness, the report is about the leader's mandate.
        let counts_voters = process.config.locks.witness_url().is_none();
        check!(
            QuorumChangeIsReported.unless(!counts_voters),
            before == (present >= core_node.quorum_size()),
            "{node} lists {present} voters with itself and needs {}, but last reported has_quorum as {before}",
            core_node.quorum_size()
        )
    }
}

/// An event about a member needs its entry in the list, and does not lower its incarnation. Returns both.
fn check_listed(
    world: &World,
    truth: &Truth,
    node: NodeIndex,
    member: &Member,
    what: &str,
) -> Result<(NodeIndex, MemberEntry), String> {
    let listed = world
        .find(member.id)
        .and_then(|subject| Some((subject, truth.member_entry(node, subject).copied()?)))
        .filter(|(_, listed)| listed.present);
    let (subject, listed) = require!(
        JoinsAndDeparturesAlternate,
        listed,
        "{node} reports that {} {what}, which it does not list",
        describe_id(world, member.id)
    )?;
    check!(
        IncarnationRises,
        member.incarnation >= listed.incarnation,
        "for {node} the incarnation of {subject} fell from {} to {}",
        listed.incarnation,
        member.incarnation
    )?;
    Ok((subject, listed))
}

/// The reported details of a member must have been true at some time: its role and its address.
fn plausible(
    world: &World,
    truth: &Truth,
    node: NodeIndex,
    subject: NodeIndex,
    member: &Member,
) -> Result<(), String> {
    let config = &world.process(subject).config;
    check!(
        MemberIsReal,
        member.role == config.role,
        "{node} lists {subject} with the wrong role {:?}",
        member.role
    )?;
    let had_addr = truth.owners(member.addr).contains(&subject) || config.advertise == Some(member.addr);
    check!(
        MemberIsReal,
        had_addr,
        "{node} lists {subject} at {}, where it never ran",
        member.addr
    )
}

/// Returns whether the settings that must match are equal.
fn same_settings(a: &Config, b: &Config) -> bool {
    let max_ttl = |config: &Config| (config.locks.quorum_size() > 0).then_some(config.max_ttl.as_millis());
    (&a.locks, max_ttl(a)) == (&b.locks, max_ttl(b))
}

/// Returns whether two processes should list each other, if they have a common key.
pub(super) fn compatible(a: &Config, b: &Config) -> bool {
    let fits_anywhere =
        |config: &Config| config.role == Role::Observer && config.locks.mode() == LockMode::Off;
    a.cluster_name == b.cluster_name && (fits_anywhere(a) || fits_anywhere(b) || same_settings(a, b))
}

/// Returns whether a process may list another one. A stranger with the same name and settings has another key.
fn may_meet(a: &Process, b: &Process) -> bool {
    compatible(&a.config, &b.config) && (a.member == b.member || !same_settings(&a.config, &b.config))
}
