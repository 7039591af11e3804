//! Rules for complete member lists. Each process must remove ended members in time. At the end, each member must
//! list all others.

use super::super::truth::Truth;
use super::super::{ago, describe_id};
use super::{Membership, SLACK, compatible};
use crate::world::{NodeIndex, World};
use quorate_core::{Config, Duration, Member, MemberState, NodeId};
use std::collections::BTreeSet;

/// Time after the last disturbance in which all suspicions end and all details of members become equal. In halves of
/// `heartbeat_timeout`.
const REST: u32 = 5;

impl Membership {
    /// At the end of a run, each member lists exactly the live members, with their true details.
    pub(super) fn check_final_lists(&self, world: &World) -> Result<(), String> {
        let truth = self.truth.borrow();
        let calm = world.now().saturating_since(truth.last_disturbance);
        let is_live = |index: NodeIndex| {
            let process = world.process(index);
            process.member && process.is_live() && process.paused.is_none()
        };
        for (index, process) in world.processes().filter(|&(index, _)| is_live(index)) {
            let Some(node) = process.node() else { continue };
            let listed: BTreeSet<NodeId> = node.members().map(|member| member.id).collect();
            for (other, peer) in world.processes() {
                let expected = other != index && is_live(other) && compatible(&process.config, &peer.config);
                let listed = listed.contains(&peer.id);
                check!(
                    FinalListIsExact,
                    !expected || listed,
                    "at the end {index} does not list {other}, which is a live member; calm since {:.1} s",
                    calm.as_secs_f64()
                )?;
                let has_not_ended = peer.ended.is_none() && peer.leaving.is_none();
                check!(
                    FinalListIsExact,
                    !listed || has_not_ended,
                    "at the end {index} still lists {other}, which has ended; calm since {:.1} s",
                    calm.as_secs_f64()
                )?;
            }
            if calm >= process.config.tuning.heartbeat_timeout * REST / 2 {
                for member in node.members() {
                    check_details(world, index, &member)?;
                }
                let status = node.status(world.clock(process.host));
                for usage in &status.key_usage {
                    check!(
                        OldKeyIsUnused,
                        usage.sealing || usage.peers == 0,
                        "at the end {} peers of {index} still use a key that does not seal",
                        usage.peers
                    )?;
                }
            }
        }
        Ok(())
    }

    /// A process must remove an ended member within a time that does not depend on the state of the network.
    pub(super) fn check_departed(&mut self, world: &World) -> Result<(), String> {
        let truth = self.truth.borrow();
        let now = world.now();
        let mut resolved = Vec::new();
        for &(node, subject) in &self.departed {
            let process = world.process(node);
            if !process.is_live() {
                resolved.push((node, subject));
                continue;
            }
            let (Some(ended), Some(listed)) =
                (world.process(subject).ended, truth.member_entry(node, subject))
            else {
                continue;
            };
            let disturbed_until = truth.disturbed_until(node);
            let own = truth.node(node);
            // A member becomes a direct partner only when the list of voters gets short.
            let are_partners = truth.are_partners(node, subject);
            let partner_since = own.crowded_at.filter(|_| are_partners).unwrap_or_default();
            let since = ended.max(listed.since).max(disturbed_until).max(partner_since);
            let bound = detection_bound(&process.config, own.member_count, are_partners);
            check!(
                FailureIsDetectedInTime.unless(since > now),
                now.saturating_since(since) <= bound,
                "{node} still lists {subject}, which ended {}; the limit is {:.1} s",
                ago(now, ended),
                bound.as_secs_f64()
            )?;
        }
        for pair in resolved {
            self.departed.remove(&pair);
        }
        Ok(())
    }

    /// The list of a node must match the events that it emitted. A node that was requested to leave must have left in
    /// time.
    pub(super) fn check_next_list(&mut self, world: &World) -> Result<(), String> {
        let truth = self.truth.borrow();
        if truth.count() == 0 {
            return Ok(());
        }
        self.next_process = (self.next_process + 1) % truth.count();
        let index = NodeIndex(self.next_process);
        let process = world.process(index);
        let left = self.states.get(self.next_process).is_some_and(|state| state.left);
        let (Some(node), false) = (process.node(), left || process.paused.is_some()) else {
            return Ok(());
        };
        let local = world.clock(process.host);
        let state = self.states.get(self.next_process);
        let overdue = state.and_then(|state| state.leaving.overdue(local, &process.config));
        if let (Some(elapsed), None) = (overdue, process.ended) {
            check!(
                LeavingEndsInTime.unless(!truth.undisturbed_since(index, world.now() - elapsed - SLACK)),
                false,
                "{index} was asked to leave {elapsed:.3?} ago and has not left"
            )?;
        }
        let own = truth.node(index);
        let mut count = 0;
        for member in node.members() {
            count += 1;
            let listed = world
                .find(member.id)
                .and_then(|subject| Some((subject, own.members.get(&subject)?)))
                .filter(|(_, listed)| listed.present);
            let (subject, listed) = require!(
                ListMatchesEvents,
                listed,
                "{index} lists {} and has not reported it",
                describe_id(world, member.id)
            )?;
            check!(
                IncarnationRises,
                member.incarnation >= listed.incarnation,
                "for {index} the incarnation of {subject} fell from {} to {}",
                listed.incarnation,
                member.incarnation
            )?;
        }
        for member in node.members() {
            check_addr(world, &truth, index, &member)?;
            let last = self.states[self.next_process].members.get(&member.id);
            let last = last.map(|last| (last.addr, &last.name, &last.metadata));
            check!(
                ListMatchesEvents,
                last == Some((member.addr, &member.name, &member.metadata)),
                "{index} lists {} at {} as {:?} and has not reported it",
                describe_id(world, member.id),
                member.addr,
                member.name
            )?;
        }
        check!(
            ListMatchesEvents,
            count == own.member_count,
            "{index} lists {count} members and has reported {}",
            own.member_count
        )?;
        self.check_ready_in_time(world, &truth, index)
    }
}

/// A process must list a member at its present address if it has listed that member for some time, and the two have
/// exchanged datagrams all that time. A new entry can come from gossip with an old address.
fn check_addr(world: &World, truth: &Truth, node: NodeIndex, member: &Member) -> Result<(), String> {
    let Some(subject) = world.find(member.id) else {
        return Ok(());
    };
    let peer = world.process(subject);
    let since = world.now() - truth.node(node).timeout * 10 - SLACK;
    if !truth.node(subject).moved && member.addr == peer.config.advertise.unwrap_or(peer.addr) {
        return Ok(());
    }
    let is_known = truth.node(subject).addr == peer.addr
        && truth.node(subject).addr_since < since
        && truth
            .node(node)
            .members
            .get(&subject)
            .is_some_and(|listed| listed.since < since)
        && truth.connected_since(world, node, subject, since);
    check!(
        AddressFollowsMove.unless(!is_known),
        member.addr == peer.config.advertise.unwrap_or(peer.addr),
        "{node} lists {subject} at {}, which moved to {} {}",
        member.addr,
        peer.addr,
        ago(world.now(), truth.node(subject).addr_since)
    )
}

/// After a calm, a member is listed as alive, with its true incarnation, address, name and metadata.
fn check_details(world: &World, node: NodeIndex, member: &Member) -> Result<(), String> {
    let Some(subject) = world.find(member.id) else {
        return Ok(());
    };
    let peer = world.process(subject);
    let Some(peer_node) = peer.node().filter(|_| peer.is_live() && peer.paused.is_none()) else {
        return Ok(());
    };
    let own_incarnation = peer_node.status(world.clock(peer.host)).incarnation;
    let violation = |detail: String| format!("at the end, in calm, {node} lists {subject} as {detail}");
    check!(
        FinalDetailsAreTrue,
        member.state == MemberState::Alive,
        "{}",
        violation("suspect".to_owned())
    )?;
    check!(
        FinalDetailsAreTrue,
        member.incarnation == own_incarnation,
        "{}",
        violation(format!(
            "in incarnation {}; it is in {own_incarnation}",
            member.incarnation
        ))
    )?;
    let addr = peer.config.advertise.unwrap_or(peer.addr);
    check!(
        FinalDetailsAreTrue,
        member.addr == addr,
        "{}",
        violation(format!("reachable at {}; it is at {addr}", member.addr))
    )?;
    let same_details = member.name == peer.config.name && member.metadata == peer.config.metadata;
    check!(
        FinalDetailsAreTrue,
        same_details,
        "{}",
        violation("a node with another name or metadata".to_owned())
    )
}

/// Returns the maximum time for which an undisturbed process may list a member that has ended.
fn detection_bound(config: &Config, listed: usize, partners: bool) -> Duration {
    let (interval, timeout) = (config.tuning.heartbeat_interval, config.tuning.heartbeat_timeout);
    // An echo in transit may extend the deadline by one timeout, and late timers by another one.
    let direct = timeout * 4 + interval * 2;
    if partners {
        return direct;
    }
    let listed = u32::try_from(listed).unwrap_or(u32::MAX / 64);
    let rounds = interval * (listed / 3 + 1) * 4;
    let probes = (interval + config.tuning.probe_timeout) * 9 * 2;
    let spread = interval * (listed + 2).ilog2().saturating_add(1);
    // A suspicion lasts for up to twice its minimum, and three times that with bad health. Late timers double it.
    direct + rounds + probes + config.tuning.suspect_timeout.max(spread) * 6 * 2
}
