//! Rules for evidence: when a process may add a member to its list, and when it may report one as failed.

use super::super::ago;
use super::super::truth::{LATE, MemberEntry, Truth, isolation_timeout};
use super::SLACK;
use crate::checkers::Rule;
use crate::observe::{Datagram, Provenance};
use crate::world::{NodeIndex, World};
use quorate_core::Duration;

/// Time for which frames may wait for a session before they are sent.
const MAX_QUEUED: Duration = Duration::from_secs(15);

/// A process may learn of a member only from that member, or from a process that listed it when it sent the datagram.
pub(super) fn check_source(
    world: &World,
    truth: &Truth,
    node: NodeIndex,
    subject: NodeIndex,
    received: Option<Datagram>,
) -> Result<(), String> {
    let Some((received, from)) = received.and_then(|received| Some((received, received.sender?))) else {
        return Ok(());
    };
    let is_copy = !matches!(received.provenance, Provenance::Original | Provenance::Duplicate);
    let (false, Some(sent)) = (from == subject || is_copy, truth.sent_at(received.number)) else {
        return Ok(());
    };
    let queue_time = match truth.node(from).last_pause {
        Some((_, since, until)) if sent.saturating_since(until) < MAX_QUEUED => {
            sent.saturating_since(since) + MAX_QUEUED
        }
        _ => MAX_QUEUED,
    };
    let listed_it = truth
        .member_entry(from, subject)
        .is_some_and(|listed| listed.present || listed.until + queue_time >= sent);
    check!(
        MemberHasSource,
        listed_it,
        "{node} lists {subject} because of a datagram from {from}, which did not list it when it sent the datagram {}",
        ago(world.now(), sent)
    )
}

/// A process that receives a goodbye must report that the member has left, not that it failed.
pub(super) fn check_goodbye(
    world: &World,
    truth: &Truth,
    node: NodeIndex,
    subject: NodeIndex,
) -> Result<(), String> {
    let from_subject = truth
        .node(node)
        .last_received
        .is_some_and(|cause| cause.sender == Some(subject) && cause.provenance == Provenance::Original);
    // After such a long run, the process may have been isolated. Then any datagram makes it remove all its members.
    let may_be_isolated = truth.max_clock_time(world) > isolation_timeout(world.process(node));
    check!(
        GoodbyeIsNoFailure.unless(may_be_isolated),
        !from_subject || world.process(subject).leaving.is_none(),
        "{node} declares {subject} failed because of a datagram from that node, which is leaving"
    )
}

/// A process may report a direct partner as failed only if datagrams between them were lost or late, or if another
/// process has reported that before.
pub(super) fn check_failure(
    world: &World,
    truth: &Truth,
    node: NodeIndex,
    subject: NodeIndex,
    listed: &MemberEntry,
) -> Result<(), String> {
    let now = world.now();
    let own = truth.node(node);
    let has_heartbeats = truth.are_partners(node, subject) && own.timeout >= own.interval * 3;
    if Rule::ReachableMemberStays.is_excused(!world.process(node).is_live() || !has_heartbeats) {
        return Ok(());
    }
    let since = now - own.timeout;
    let is_new_partner = listed.since > since || own.crowded_at > Some(since);
    check!(
        ReachableMemberStays.unless(is_new_partner),
        !truth.connected_since(world, node, subject, since),
        "{node} declares {subject} failed, which runs, although all datagrams between them arrived for {:.3} s",
        own.timeout.as_secs_f64()
    )?;
    if truth.was_declared(subject, listed.incarnation) {
        return Ok(());
    }
    // The report is based on the evidence of this process alone. After a pause, it must first give each member the
    // time to answer. The rule does not apply after a long pause or a jump of the clock. They look like an isolation,
    // after which the process removes all members and reports them as failed.
    let jumped = truth.jumped() >= isolation_timeout(world.process(node));
    if let Some((before, paused, resumed)) = own.last_pause
        && !jumped
        && truth.undisturbed_since(node, resumed + Duration::from_nanos(1))
        && resumed.saturating_since(paused) + own.timeout * 2 < isolation_timeout(world.process(node))
        && resumed.saturating_since(paused) > own.interval + LATE * 2
        && paused.saturating_since(before) >= own.timeout * 2
        && listed.since + own.timeout * 2 <= paused
    {
        let running_for = now.saturating_since(resumed);
        check!(
            PauseIsNoEvidence,
            running_for + SLACK >= own.timeout,
            "{node} declares {subject} failed {running_for:.3?} after it resumed from a pause of {:.3} s: no node had time to answer",
            resumed.saturating_since(paused).as_secs_f64()
        )?;
    }
    check_indirect_probes(world, truth, node, subject, listed)
}

/// A process must not report a member as failed while all its other members reach both sides. They are requested to
/// probe a member that does not answer directly.
fn check_indirect_probes(
    world: &World,
    truth: &Truth,
    node: NodeIndex,
    subject: NodeIndex,
    listed: &MemberEntry,
) -> Result<(), String> {
    let own = truth.node(node);
    let since = world.now() - own.timeout * 2;
    let is_excused = listed.since > since
        || !truth.undisturbed_since(node, since)
        || !truth.undisturbed_since(subject, since);
    if !world.process(subject).is_live() || Rule::FailureNeedsIndirectProbes.is_excused(is_excused) {
        return Ok(());
    }
    let mut helpers = 0;
    for (&other, entry) in &own.members {
        if other == subject || !entry.present {
            continue;
        }
        let reaches_both = entry.since <= since
            && truth.are_partners(node, other)
            && truth.lists_since(other, subject, since)
            && truth.lists_since(subject, other, since)
            && truth.connected_since(world, other, node, since)
            && truth.connected_since(world, other, subject, since);
        if !reaches_both {
            return Ok(());
        }
        helpers += 1;
    }
    check!(
        FailureNeedsIndirectProbes,
        helpers == 0 || helpers > 3,
        "{node} declares {subject} failed, while all {helpers} others reach both of them"
    )
}
