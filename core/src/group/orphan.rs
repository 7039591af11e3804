//! Decides when a node abandons its group.

use super::Group;
use super::announce::{AnnouncedLog, window};
use crate::base::{Config, Instant, ReplicaId};
use crate::event::AbandonReason;
use crate::outbox::Context;
use alloc::vec::Vec;

impl Group {
    /// Returns how many seats of the group have announced themselves recently, including this node's own.
    pub(super) fn seats_answering(&self, now: Instant, config: &Config) -> usize {
        let (Some(seats), group) = (self.locks.raft().seats(), self.locks.raft().group()) else {
            return 0;
        };
        let announcements = self
            .voter_announcements(now, config)
            .map(|(_, announcement)| announcement);
        let ours =
            announcements.filter(|announcement| announcement.log.as_ref().map(|log| log.group) == group);
        ours.filter(|announcement| seats.contains(announcement.replica_id))
            .count()
            + usize::from(self.locks.raft().is_seated())
    }

    /// Returns whether the group is lost, as far as this node can tell: it has had no leader with a quorum for
    /// `max_ttl`, or can never have one again.
    pub(super) fn is_orphan(&self, now: Instant, config: &Config) -> bool {
        if self.locks.raft().rules().is_best_effort() || self.locks.raft().group().is_none() {
            return false;
        }
        self.has_too_few_seats(now, config)
            || now - self.last_quorum >= config.max_ttl
            || (!self.locks.raft().is_seated() && self.seats_are_orphans(now, config))
    }

    /// Returns whether all seats that still send announcements are orphans. A replica that joined after the loss of
    /// the quorum does not know which other seats have departed, so it cannot detect the loss itself.
    fn seats_are_orphans(&self, now: Instant, config: &Config) -> bool {
        let Some(seats) = self.locks.raft().seats() else {
            return false;
        };
        let mut announcements = self
            .voter_announcements(now, config)
            .map(|(_, announcement)| announcement)
            .filter(|announcement| seats.contains(announcement.replica_id))
            .peekable();
        announcements.peek().is_some() && announcements.all(|announcement| announcement.orphan)
    }

    /// Returns whether fewer than Q seats remain. The others left, were replaced, or continue as another replica.
    fn has_too_few_seats(&self, now: Instant, config: &Config) -> bool {
        let Some(seats) = self.locks.raft().seats() else {
            return false;
        };
        let remaining = seats.iter().filter(|&seat| !self.has_ended(now, config, seat));
        remaining.count() < self.locks.raft().rules().quorum()
    }

    /// Returns whether a replica has ended: its process left, was replaced, or continues as another replica.
    pub(super) fn has_ended(&self, now: Instant, config: &Config, replica_id: ReplicaId) -> bool {
        let announcement = self.announcement_of(now, config, replica_id.node);
        self.departed_seats.contains(&replica_id.node)
            || announcement.is_some_and(|announcement| announcement.replica_id > replica_id)
    }

    /// Returns whether the group has no leader with a quorum, as far as this node can tell.
    pub(super) fn is_leaderless(&self, now: Instant, config: &Config) -> bool {
        now - self.last_quorum >= window(config)
    }

    /// Abandons the group if another one has replaced it, or if it is lost and enough voters are ready for a new one.
    pub(super) fn abandon_if_lost(&mut self, cx: &mut Context<'_>) {
        let (now, config) = (cx.now, cx.config);
        let Some(group) = self.locks.raft().group() else {
            return;
        };
        // A group that this node has created in the same pass has no `last_quorum` yet.
        if self.last_state.group != Some(group) {
            return;
        }
        let superseded = self
            .sightings
            .live(now, config)
            .any(|sighting| sighting.group != group);
        if superseded && self.is_leaderless(now, config) {
            return self.abandon(cx, AbandonReason::Superseded);
        }
        if self.is_orphan(now, config) && self.is_replaceable(now, config) {
            self.replaceable_since.get_or_insert(now);
        } else {
            self.replaceable_since = None;
        }
        let patience = config.tuning.heartbeat_timeout * 2;
        let has_waited = self
            .replaceable_since
            .is_some_and(|since| now - since >= patience);
        // A holder would have to stop early, and its lease would make the next group wait for the whole grace.
        if !self.client.is_holder() && (has_waited || self.is_outnumbered(now, config)) {
            self.abandon(cx, AbandonReason::QuorumLost);
        }
    }

    /// Returns whether the group has no leader, and N + s - Q + 1 voters without a log are alive. At most N + s voters
    /// are alive, so fewer than Q seats remain, and waiting for them is useless.
    fn is_outnumbered(&self, now: Instant, config: &Config) -> bool {
        // If too many voters are present, some of those without a log may have ended.
        if !self.is_leaderless(now, config) || self.refusal().is_some() {
            return false;
        }
        let raft = self.locks.raft();
        // A replica that `Bootstrap` names can still join the group.
        let has_seat = |replica: &ReplicaId| raft.seats().is_some_and(|seats| seats.contains(*replica));
        let fresh = self.fresh_peers(now, config);
        let outsiders = fresh.iter().filter(|replica| !has_seat(replica)).count();
        outsiders > raft.rules().max_voters() - raft.rules().quorum()
    }

    /// Returns whether Q + s voters, including this one, are fresh or orphans, and could not elect a leader of this
    /// group. To be elected, a candidate needs a seat and the votes of Q seats. Its own log decides which replicas
    /// have a seat, and replicas with a newer log do not vote for it.
    fn is_replaceable(&self, now: Instant, config: &Config) -> bool {
        let Some(group) = self.locks.raft().group() else {
            return false;
        };
        let mine = AnnouncedLog {
            group,
            last: self.locks.raft().last(),
            seats: self.locks.raft().seats().cloned().unwrap_or_default(),
        };
        let mut ready = 1;
        let mut ours = Vec::from([(self.locks.raft().id(), &mine)]);
        let announcements = self
            .voter_announcements(now, config)
            .map(|(_, announcement)| announcement);
        for announcement in announcements.filter(|announcement| announcement.fresh || announcement.orphan) {
            ready += 1;
            let log = announcement.log.as_ref().filter(|log| log.group == group);
            ours.extend(log.map(|log| (announcement.replica_id, log)));
        }
        let rules = self.locks.raft().rules();
        let electable = |&(candidate, log): &(ReplicaId, &AnnouncedLog)| {
            let votes = ours
                .iter()
                .filter(|(voter, theirs)| log.seats.contains(*voter) && theirs.last <= log.last);
            log.seats.contains(candidate) && votes.count() >= rules.quorum()
        };
        ready >= rules.bootstrap_quorum() && !ours.iter().any(electable)
    }
}
