//! Events about the leader and the seats of the group.

use super::{Group, ReplicaState};
use crate::base::ReplicaId;
use crate::event::{Event, LeaderLostReason};
use crate::outbox::Context;

impl Group {
    /// Returns why the leader of the state `before` is no longer known.
    pub(super) fn leader_lost_reason(&self, before: &ReplicaState) -> LeaderLostReason {
        let is_leaving = |leader: ReplicaId| {
            let peer = self.peers.get(&leader.node);
            let announcement = peer.and_then(|peer| peer.announcement.as_ref());
            self.departed_seats.contains(&leader.node)
                || announcement.is_some_and(|(_, announcement)| announcement.leaving)
        };
        let is_new_term = before.term != self.locks.raft().term();
        // A follower campaigns without a pre-vote only if its leader leaves and hands over to it.
        let hands_over = is_new_term && self.locks.raft().vote() == Some(self.locks.raft().id());
        let leaves = before.leader.is_some_and(is_leaving) || (before.leads && self.leaving.is_some());
        if before.group != self.locks.raft().group() {
            LeaderLostReason::Abandoned
        } else if leaves || hands_over {
            LeaderLostReason::Left
        } else if is_new_term {
            LeaderLostReason::Election
        } else if before.leads {
            LeaderLostReason::NoQuorum
        } else {
            LeaderLostReason::Silent
        }
    }

    /// Emits an event for each seat of the group that has changed since the last call.
    pub(super) fn report_seats(&mut self, cx: &mut Context<'_>, same_group: bool) {
        let seats = self.locks.raft().decisions().map(|decisions| &decisions.seats);
        if seats == self.last_seats.as_ref() {
            return;
        }
        let before = core::mem::replace(&mut self.last_seats, seats.cloned());
        let (Some(before), Some(seats), true) = (&before, &self.last_seats, same_group) else {
            return;
        };
        for replica in before.iter().filter(|&replica| !seats.contains(replica)) {
            let has_seat = false;
            cx.events.push_back(Event::SeatChanged { replica, has_seat });
        }
        for replica in seats.iter().filter(|&replica| !before.contains(replica)) {
            let has_seat = true;
            cx.events.push_back(Event::SeatChanged { replica, has_seat });
        }
    }
}
