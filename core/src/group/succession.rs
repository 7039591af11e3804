//! Best-effort groups, which have no quorum: how another node takes over from a departed leader, and which of two
//! groups remains.
//!
//! All nodes sort groups in the same order, and a node moves to each younger group that is announced. So one group
//! remains after a partition, a pause or two bootstraps at once, as soon as all nodes can reach each other.

use super::Group;
use super::announce::Sighting;
use crate::base::{BootstrapRefusal, Config, GroupId, Instant, NodeId, ReplicaId};
use crate::event::AbandonReason;
use crate::locks::{Actions, FLOOR_AHEAD};
use crate::outbox::Context;
use crate::raft::{Envelope, Message};
use core::cmp::Reverse;

/// Order of groups; the greatest is the youngest. A group with a higher attempt is younger. Of two with the same
/// attempt, the one that was created first counts as younger. So a node that starts late and alone does not displace
/// an existing group.
type GroupOrder = (u64, Reverse<u64>, ReplicaId);

const fn group_order(group: GroupId, token_base: u64) -> GroupOrder {
    (group.attempt, Reverse(token_base), group.creator)
}

impl Sighting {
    const fn order(&self) -> GroupOrder {
        group_order(self.group, self.token_base)
    }
}

impl Group {
    /// Returns the sighting that was confirmed last, or in best-effort groups the one of the youngest group.
    pub(super) fn preferred<'a>(
        &self,
        sightings: impl Iterator<Item = &'a Sighting>,
    ) -> Option<&'a Sighting> {
        if self.locks.raft().rules().is_best_effort() {
            sightings.max_by_key(|sighting| sighting.order())
        } else {
            sightings.max_by_key(|sighting| sighting.confirmed)
        }
    }

    /// Returns the leader whose departure this node has to notice, because it may have to take over.
    pub(crate) fn followed_leader(&self) -> Option<NodeId> {
        let is_follower =
            self.locks.raft().rules().is_best_effort() && self.locks.raft().leadership().is_none();
        let leader = self.locks.raft().leader().filter(|_| is_follower)?;
        Some(leader.node)
    }

    /// Returns whether the leader of this replica left, was replaced, failed, or moved to another group. That other
    /// group may have ended since, without any other node having found it.
    fn has_leader_departed(&self, now: Instant, config: &Config) -> bool {
        let Some(leader) = self.followed_leader() else {
            return false;
        };
        let announcement = self
            .peers
            .get(&leader)
            .and_then(|peer| peer.announcement.as_ref());
        let group_of = |announcement: &super::Announcement| announcement.log.as_ref().map(|log| log.group);
        let has_moved =
            announcement.is_some_and(|(_, announcement)| group_of(announcement) != self.locks.raft().group());
        let failed = !self.cluster.leader_present || has_moved;
        self.departed_seats.contains(&leader) || (failed && self.is_leaderless(now, config))
    }

    /// Returns whether another voter has the locks of a best-effort group and can take over. Until it does, no new
    /// group is bootstrapped.
    pub(super) fn awaits_successor(&self, now: Instant, config: &Config) -> bool {
        let can_succeed =
            |(_, latest): (&super::Peer, &super::Announcement)| latest.log.is_some() && !latest.leaving;
        self.locks.raft().rules().is_best_effort() && self.voter_announcements(now, config).any(can_succeed)
    }

    /// Returns whether this message would make a replica without a group follow one, although a younger one is known.
    pub(super) fn is_outranked(&self, now: Instant, config: &Config, envelope: &Envelope) -> bool {
        let invites = matches!(
            envelope.message,
            Message::Append { .. } | Message::Snapshot { .. }
        );
        let free = self.locks.raft().rules().is_best_effort() && self.locks.raft().group().is_none();
        let outranks = |youngest: &Sighting| youngest.group != envelope.group;
        free && invites
            && self
                .preferred(self.sightings.live(now, config))
                .is_some_and(outranks)
    }

    /// Moves to a younger group, if one is announced. If the other group is older, its holders and resources move to
    /// this one. So a leader makes sure that its tokens are above those of the older group.
    pub(super) fn merge_groups(&mut self, cx: &mut Context<'_>) {
        let (now, config) = (cx.now, cx.config);
        let Some(bootstrap) = self.locks.raft().bootstrap() else {
            return;
        };
        let (ours, own) = (
            bootstrap.group,
            group_order(bootstrap.group, bootstrap.token_base),
        );
        let live = self.sightings.live(now, config);
        let others = live.filter(|sighting| sighting.group != ours);
        let Some(other) = self.preferred(others).copied() else {
            return;
        };
        let leader = self.locks.raft().leader();
        // The successor of a departed leader is not a conflict.
        let leaderless = self.is_leaderless(now, config) || self.has_leader_departed(now, config);
        if !leaderless && leader != Some(other.leader) {
            self.report_group(cx, ours, other.group);
        }
        if other.order() > own {
            let conflict = !leaderless && leader != Some(other.leader);
            return self.abandon(
                cx,
                if conflict {
                    AbandonReason::Conflict
                } else {
                    AbandonReason::Superseded
                },
            );
        }
        // All open lock calls are first committed and answered in the present group.
        let is_idle = self.locks.raft().leadership().is_some() && !self.locks.raft().has_unsent();
        if is_idle && self.may_have_higher_tokens(&other) {
            self.create_successor_group(cx);
        }
    }

    /// Returns whether another best-effort group may have granted higher tokens than the group of this node.
    pub(super) fn may_have_higher_tokens(&self, other: &Sighting) -> bool {
        self.locks.raft().rules().is_best_effort()
            && self.locks.table().last_token() < other.token_base.saturating_add(FLOOR_AHEAD)
    }

    /// Takes over from a departed leader, if this replica has the lowest id of all voters. If its id is the lowest
    /// only among the voters that announce this group, it first waits for an election timeout: another voter may have
    /// joined the group and not announced it yet.
    pub(super) fn take_over(&mut self, cx: &mut Context<'_>) {
        let (now, config) = (cx.now, cx.config);
        if self.leaving.is_some() || !self.has_leader_departed(now, config) {
            return;
        }
        let (me, group, leader) = (
            self.locks.raft().id(),
            self.locks.raft().group(),
            self.locks.raft().leader(),
        );
        let is_lowest_member = self
            .voter_announcements(now, config)
            .filter(|(peer, latest)| peer.open && !latest.leaving && Some(latest.replica_id) != leader)
            .filter(|(_, latest)| latest.log.as_ref().map(|log| log.group) == group)
            .all(|(_, latest)| me < latest.replica_id);
        let is_lowest_voter = self
            .peers
            .iter()
            .filter(|(_, peer)| peer.open && peer.voter)
            .all(|(&node, _)| me.node < node || self.departed_seats.contains(&node));
        if is_lowest_member && (is_lowest_voter || self.election_at <= now) {
            self.create_successor_group(cx);
        }
    }

    fn create_successor_group(&mut self, cx: &mut Context<'_>) {
        let mut actions = Actions::default();
        match self.locks.create_successor(cx.now, &mut actions) {
            Ok(_) => cx.stats.groups_bootstrapped += 1,
            Err(_) => self.set_refusal(cx, Some(BootstrapRefusal::TokensExhausted)),
        }
        self.apply(cx, actions);
        self.handle_changes(cx);
    }
}
