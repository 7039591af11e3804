//! Resolves conflicts between two groups with a quorum each. They arise only if too many voters were alive.

use super::Group;
use super::announce::Sighting;
use crate::base::{GroupId, Instant};
use crate::event::{AbandonReason, Event};
use crate::outbox::Context;
use crate::raft::Gate;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;

/// Other groups, each with the time of its first detection.
pub(super) type OtherGroups = BTreeMap<GroupId, Instant>;

/// Returns the rank of a group. The group with the lower rank yields: one in its grace period, else the older one.
fn rank(gate: Gate, token_base: u64, group: GroupId) -> (bool, u64, GroupId) {
    (gate != Gate::Initial, token_base, group)
}

impl Group {
    /// Resolves conflicts with all other groups that have a quorum.
    pub(super) fn resolve_conflicts(&mut self, cx: &mut Context<'_>) {
        let (now, config) = (cx.now, cx.config);
        // A group without a quorum is not in conflict: `abandon_if_lost` handles it.
        if self.is_leaderless(now, config) {
            return;
        }
        let Some(ours) = self.locks.raft().group() else {
            return;
        };
        let live = self.sightings.live(now, config);
        let others: Vec<Sighting> = live.filter(|sighting| sighting.group != ours).copied().collect();
        for other in others {
            // This node may have abandoned its group in the previous iteration.
            if self.locks.raft().group() != Some(ours) {
                return;
            }
            let since = self.report_group(cx, ours, other.group);
            // There is a conflict only if both groups have confirmed a quorum since the detection.
            let own = self
                .own_sighting(now, config)
                .or_else(|| self.sightings.get(ours).copied());
            let in_conflict = other.confirmed > since && own.is_some_and(|own| own.confirmed > since);
            if in_conflict {
                self.yield_or_close(cx, &other);
            }
        }
    }

    /// Reports another group when it is first detected. Returns when that was.
    pub(super) fn report_group(&mut self, cx: &mut Context<'_>, ours: GroupId, theirs: GroupId) -> Instant {
        *self.other_groups.entry(theirs).or_insert_with(|| {
            cx.stats.conflicts += 1;
            cx.events.push_back(Event::ConflictDetected { ours, theirs });
            cx.now
        })
    }

    fn yield_or_close(&mut self, cx: &mut Context<'_>, other: &Sighting) {
        let Some(decisions) = self.locks.raft().decisions() else {
            return;
        };
        let own = rank(
            decisions.gate,
            decisions.bootstrap.token_base,
            decisions.bootstrap.group,
        );
        let theirs = rank(other.gate, other.token_base, other.group);
        if own < theirs {
            // SAFETY (close): this group keeps its grants until the other one has stopped granting.
            if other.gate == Gate::Closed {
                self.abandon(cx, AbandonReason::Conflict);
            }
            return;
        }
        if self.locks.raft().leadership().is_none() {
            return;
        }
        let now = cx.now;
        if !self.drive(cx, |raft, _| raft.close(now)) {
            self.drive(cx, |raft, _| raft.prolong_close(now));
        }
        self.wait_began = true;
    }
}

#[cfg(test)]
mod tests {
    use super::super::Peer;
    use super::super::announce::Announcement;
    use super::super::testing::{run_timers, with_context};
    use super::*;
    use crate::base::{Config, Duration, NodeId, ReplicaId, WallTime};
    use crate::wire::Wire as _;

    /// Returns the announcement of a node that leads another group, with a quorum now. That group was never opened.
    fn foreign_announcement() -> Announcement {
        let creator = ReplicaId::first(NodeId::from_bytes([2; 16]));
        // Generation and wall clock.
        let mut body = Vec::from([0; 12]);
        // Flags: only a sighting follows.
        body.push(16);
        GroupId { creator, attempt: 1 }.put(&mut body);
        creator.put(&mut body);
        // Age, token base, gate, time until it opens.
        body.extend_from_slice(&[0; 4 + 8 + 1 + 4]);
        Announcement::read(creator.node, &body).unwrap()
    }

    fn step(member: &mut Group, config: &Config, now: Instant, has_conflict: bool) {
        with_context(config, now, |cx| {
            if has_conflict {
                member.on_announcement(cx, foreign_announcement());
            }
            run_timers(member, cx);
        });
    }

    /// The process is paused between reading its clock and appending `Close`.
    #[test]
    fn close_wait_counts_from_next_clock_reading() {
        let at = |secs| Instant::ZERO + Duration::from_secs(secs);
        let config = Config::default().cluster_size(1);
        let me = NodeId::from_bytes([1; 16]);
        let mut member = Group::new(me, &config, &[0; 32], Instant::ZERO, WallTime::default());
        let peer = Peer {
            voter: true,
            open: true,
            ..Peer::default()
        };
        member.peers.insert(NodeId::from_bytes([2; 16]), peer);
        let gate = |member: &Group| member.locks.raft().gate();
        step(&mut member, &config, at(10), false);
        assert_eq!(gate(&member), Gate::Open);
        step(&mut member, &config, at(20), true);
        step(&mut member, &config, at(21), true);
        assert_eq!(gate(&member), Gate::Closed);
        step(&mut member, &config, at(81), false);
        assert_eq!(
            member.locks.raft().opens_at(),
            Some(at(81) + member.locks.raft().rules().grace)
        );
    }
}
