//! Rules for member lists: each node lists only real members, its events describe its list, and the list is
//! eventually exact.

#[cfg(test)]
mod tests;

use super::truth::Shared;
use super::{Interval, describe_id, slot};
use quorate_core::{
    ClusterEvent, Config, Duration, Event, Instant, LeaveReason, LockEvent, LockMode, Member, MemberState,
    NodeId, Role,
};
use quorate_sim::lab::{Command, Observer, SimEvent};
use quorate_sim::{NodeIndex, Process, World};
use std::collections::{BTreeMap, BTreeSet};

/// Tolerance for the time that leaving takes.
const SLACK: Duration = Duration::from_secs(1);

/// The state that one process's events have reported to its application.
#[derive(Debug, Default)]
struct Reported {
    members: BTreeMap<NodeId, Member>,
    /// The members that have left with a goodbye.
    leavers: BTreeSet<NodeId>,
    has_quorum: Option<bool>,
    is_ready: bool,
    /// When the process was first asked to leave, or has last renewed a lock that it stays for, in true time.
    leaving_since: Option<Instant>,
    has_left: bool,
}

impl Reported {
    fn on_event(&mut self, world: &World, node: NodeIndex, event: &Event) -> Result<(), String> {
        check!(
            NoEventAfterLeaving,
            !self.has_left,
            "{node} reports {event:?} after it has left"
        )?;

        match event {
            Event::Cluster(ClusterEvent::MemberJoined(member)) => self.on_joined(world, node, member),
            Event::Cluster(ClusterEvent::MemberUpdated(member)) => {
                let subject = check_real(world, node, member)?;
                let previous = self.members.insert(member.id, member.clone());
                check!(
                    JoinsAndDeparturesAlternate,
                    previous.is_some(),
                    "{node} reports that {subject} changed, which it does not list"
                )
            }
            Event::Cluster(ClusterEvent::MemberLeft { member, reason, .. }) => {
                self.on_left(world, node, member.id, *reason)
            }
            &Event::Cluster(ClusterEvent::QuorumChanged {
                has_quorum, present, ..
            }) => self.on_quorum(world, node, has_quorum, present),
            Event::Cluster(ClusterEvent::Ready) => {
                let was_ready = std::mem::replace(&mut self.is_ready, true);
                check!(
                    JoinsAndDeparturesAlternate,
                    !was_ready,
                    "{node} reports twice that it is ready"
                )
            }
            // A program's node stays for as long as it renews a lock that a `Lease` keeps.
            Event::Lock(LockEvent::Renewed { .. }) if world.process(node).pending() > 0 => {
                self.leaving_since = self.leaving_since.map(|_| world.now());
                Ok(())
            }
            Event::LeaveDone => {
                self.has_left = true;
                check!(
                    GoodbyeIsReal,
                    self.leaving_since.is_some(),
                    "{node} reports that it has left, but it was not asked to leave"
                )
            }
            _ => Ok(()),
        }
    }

    fn on_joined(&mut self, world: &World, node: NodeIndex, member: &Member) -> Result<(), String> {
        let subject = check_real(world, node, member)?;
        let process = world.process(node);
        check!(
            MemberIsCompatible,
            may_meet(process, world.process(subject)),
            "{node} lists {subject}, whose settings or keys differ"
        )?;

        let previous = self.members.insert(member.id, member.clone());
        check!(
            JoinsAndDeparturesAlternate,
            previous.is_none(),
            "{node} reports twice that {subject} joined"
        )?;

        // A node remembers a departure only as long as it keeps the tombstone. Its clock may be fast.
        let tuning = &process.config.tuning;
        let may_forget = world.elapsed() * 101 / 100 >= tuning.tombstone_timeout
            || world.processes().count() > tuning.max_tombstones;
        check!(
            LeaverStaysAway.unless(may_forget),
            !self.leavers.contains(&member.id),
            "{node} lists {subject} again, which had left"
        )
    }

    fn on_left(
        &mut self,
        world: &World,
        node: NodeIndex,
        id: NodeId,
        reason: LeaveReason,
    ) -> Result<(), String> {
        let previous = self.members.remove(&id);
        check!(
            JoinsAndDeparturesAlternate,
            previous.is_some(),
            "{node} reports that {} left, which it does not list",
            describe_id(world, id)
        )?;

        if reason != LeaveReason::Left {
            return Ok(());
        }
        self.leavers.insert(id);
        let subject = world.find(id).map(|subject| world.process(subject));
        check!(
            GoodbyeIsReal,
            subject.is_some_and(|subject| subject.leaving.is_some()),
            "{node} reports a goodbye from {}, which was not asked to leave",
            describe_id(world, id)
        )
    }

    fn on_quorum(
        &mut self,
        world: &World,
        node: NodeIndex,
        has_quorum: bool,
        present: usize,
    ) -> Result<(), String> {
        let config = &world.process(node).config;
        let voters = self.voters(config);
        check!(
            QuorumEventIsTrue,
            present == voters,
            "{node} counts {present} voters for its quorum; the joined and left events make it {voters}"
        )?;
        check!(
            QuorumEventIsTrue,
            has_quorum != self.has_quorum(config),
            "{node} reports twice in a row that has_quorum is {has_quorum}"
        )?;
        self.has_quorum = Some(has_quorum);

        // An observer without a lock setting of its own takes the quorum size from its members.
        if config.role == Role::Observer {
            return Ok(());
        }
        self.check_quorum(node, config, config.locks.quorum_size())
    }

    /// Returns the number of voters among the members and the process itself.
    fn voters(&self, config: &Config) -> usize {
        self.members
            .values()
            .map(|member| member.role)
            .chain([config.role])
            .filter(|&role| role == Role::Eligible)
            .count()
    }

    /// Returns the last reported `has_quorum`, or its initial value.
    fn has_quorum(&self, config: &Config) -> bool {
        self.has_quorum.unwrap_or_else(|| {
            config.locks.witness_url().is_none()
                && usize::from(config.role == Role::Eligible) >= config.locks.quorum_size()
        })
    }

    fn check_quorum(&self, node: NodeIndex, config: &Config, needed: usize) -> Result<(), String> {
        // With a witness, the report is about the leader's mandate.
        if config.locks.witness_url().is_some() {
            return Ok(());
        }

        let voters = self.voters(config);
        let has_quorum = self.has_quorum(config);
        check!(
            QuorumEventIsTrue,
            has_quorum == (voters >= needed),
            "{node} lists {voters} voters with itself and needs {needed}, \
             but last reported has_quorum as {has_quorum}"
        )
    }

    /// Checks that the events so far describe a node's current member list and quorum.
    fn check_list(&self, world: &World, index: NodeIndex, node: &quorate_core::Node) -> Result<(), String> {
        for member in node.members() {
            check!(
                ListMatchesEvents,
                self.members.get(&member.id) == Some(&member),
                "{index} lists {} at {} as {:?} and has not reported it",
                describe_id(world, member.id),
                member.addr,
                member.name
            )?;
        }

        let count = node.members().count();
        check!(
            ListMatchesEvents,
            count == self.members.len(),
            "{index} lists {count} members and has reported {}",
            self.members.len()
        )?;

        self.check_quorum(index, &world.process(index).config, node.quorum_size())
    }
}

/// Checks the member lists of all processes.
#[derive(Debug)]
pub(super) struct Membership {
    truth: Shared,
    reported: Vec<Reported>,
    check_interval: Interval,
    /// The process that was checked last. They take turns, because checking all lists at once would be too
    /// slow in a large cluster.
    last_checked: usize,
}

impl Observer for Membership {
    fn name(&self) -> &'static str {
        "membership"
    }

    fn observe(&mut self, world: &World, sim_event: &SimEvent<'_>) -> Result<(), String> {
        match *sim_event {
            SimEvent::Event { node, event } => slot(&mut self.reported, node.0).on_event(world, node, event),
            SimEvent::Command {
                node,
                command: Command::Leave,
            } => {
                slot(&mut self.reported, node.0)
                    .leaving_since
                    .get_or_insert(world.now());
                Ok(())
            }
            SimEvent::Settled { .. } if self.check_interval.is_due(world.now()) => self.check_next(world),
            _ => Ok(()),
        }
    }

    fn finish(&mut self, world: &World) -> Result<(), String> {
        let calm = world.now() - self.truth.borrow().disturbed_until(world);
        for (index, process) in world.processes() {
            if is_working(process) {
                check_final_list(world, index, calm)?;
            }
        }
        Ok(())
    }
}

impl Membership {
    pub(super) const fn new(truth: Shared) -> Self {
        Self {
            truth,
            reported: Vec::new(),
            check_interval: Interval::new(Duration::from_millis(100)),
            last_checked: 0,
        }
    }

    fn check_next(&mut self, world: &World) -> Result<(), String> {
        self.last_checked = (self.last_checked + 1) % world.processes().count().max(1);
        let index = NodeIndex(self.last_checked);

        let process = world.process(index);
        let reported = slot(&mut self.reported, index.0);
        let Some(node) = process.node() else {
            return Ok(());
        };
        if reported.has_left || process.paused.is_some() {
            return Ok(());
        }

        if let Some(since) = reported.leaving_since {
            // A leaving node first waits for its leases to end.
            let limit = process.config.max_ttl + process.config.max_leave_duration();
            let elapsed = world.now() - since;
            check!(
                LeavingEndsInTime.unless(!self.truth.borrow().undisturbed_since(world, index, since)),
                elapsed <= limit + SLACK,
                "{index} was asked to leave {elapsed:.3?} ago and has not left; its settings allow {limit:?}"
            )?;
        }

        reported.check_list(world, index, node)
    }
}

/// Checks that a reported member is another process, with its true role and address. Returns that process.
fn check_real(world: &World, node: NodeIndex, member: &Member) -> Result<NodeIndex, String> {
    let subject = require!(
        MemberIsReal,
        world.find(member.id).filter(|&subject| subject != node),
        "{node} lists {}, which is not another process",
        describe_id(world, member.id)
    )?;

    let process = world.process(subject);
    check!(
        MemberIsReal,
        member.role == process.config.role,
        "{node} lists {subject} with the wrong role {:?}",
        member.role
    )?;
    check!(
        MemberIsReal,
        member.addr == process.addr || process.config.advertise == Some(member.addr),
        "{node} lists {subject} at {}, where it never ran",
        member.addr
    )?;
    Ok(subject)
}

fn is_working(process: &Process) -> bool {
    process.member && process.is_live() && process.paused.is_none()
}

/// Checks that a member lists exactly the live members, after the run has been undisturbed for `calm`.
fn check_final_list(world: &World, index: NodeIndex, calm: Duration) -> Result<(), String> {
    let process = world.process(index);
    let Some(node) = process.node() else {
        return Ok(());
    };

    // This is long enough for all suspicions to end and for all member details to converge.
    let has_settled = calm >= process.config.tuning.heartbeat_timeout * 5 / 2;
    for (other, peer) in world.processes() {
        let Some(member) = node.member(peer.id) else {
            check!(
                FinalListIsExact,
                other == index || !is_working(peer) || !compatible(&process.config, &peer.config),
                "at the end {index} does not list {other}, which is a live member; calm for {calm:.1?}"
            )?;
            continue;
        };
        check!(
            FinalListIsExact,
            peer.is_live(),
            "at the end {index} still lists {other}, which has ended; calm for {calm:.1?}"
        )?;

        if !has_settled {
            continue;
        }
        let Some(peer_node) = peer.node() else {
            continue;
        };
        let listed = (
            member.state,
            member.incarnation,
            member.addr,
            &member.name,
            &member.zone,
            &member.metadata[..],
        );
        let truth = (
            MemberState::Alive,
            peer_node.status(world.clock(peer.host)).incarnation,
            peer.config.advertise.unwrap_or(peer.addr),
            &peer.config.name,
            &peer.config.zone,
            &peer_node.metadata()[..],
        );
        check!(
            FinalListIsExact,
            listed == truth,
            "at the end {index} lists {other} as {listed:?}, but the truth is {truth:?}"
        )?;
    }

    let key_usage = node.status(world.clock(process.host)).key_usage;
    check!(
        OldKeyIsUnused.unless(!has_settled),
        key_usage.iter().all(|usage| usage.sealing || usage.peers == 0),
        "at the end, peers of {index} still use a key that does not seal"
    )
}

/// Returns whether the settings that must match are equal.
fn same_settings(one: &Config, other: &Config) -> bool {
    if one.locks != other.locks {
        return false;
    }

    // `max_ttl` has to match only if there is a quorum size.
    one.locks.quorum_size() == 0 || one.max_ttl.as_millis() == other.max_ttl.as_millis()
}

/// Returns whether two processes should list each other, if they have a common key.
pub(super) fn compatible(one: &Config, other: &Config) -> bool {
    let fits_anywhere =
        |config: &Config| config.role == Role::Observer && config.locks.mode() == LockMode::Off;
    one.cluster_name == other.cluster_name
        && (fits_anywhere(one) || fits_anywhere(other) || same_settings(one, other))
}

/// Returns whether a process may list a peer. A stranger with the same cluster name and settings has another
/// key.
fn may_meet(process: &Process, peer: &Process) -> bool {
    compatible(&process.config, &peer.config)
        && (process.member == peer.member || !same_settings(&process.config, &peer.config))
}
