//! Planned runs in the group: the time of the cluster, and the handover of records to a new group.
//!
//! A new group begins without records. When the first holder asks for the record of its job, the leader announces that
//! it waits. Each member answers when the group has committed all its records. So a cluster without planned jobs sends
//! nothing for them.

use super::Group;
use crate::base::{Config, GroupId, Instant, NodeId, ReplicaId, WallTime};
use crate::locks::{Actions, RunCall, median};
use crate::outbox::Context;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;

/// How far a leader has collected the records of the members.
#[derive(Debug, Default)]
pub(super) enum Handover {
    /// No holder has asked this leader for a record, or an earlier leader has collected them.
    #[default]
    NotNeeded,
    /// The leader waits. These members have handed over their records.
    Awaited(BTreeSet<NodeId>),
    /// The leader has appended the end of the handover.
    Complete,
}

impl Handover {
    pub(super) const fn is_awaited(&self) -> bool {
        matches!(self, Self::Awaited(_))
    }
}

impl Group {
    /// Sets the wall clock at `now`.
    pub(crate) const fn set_wall(&mut self, now: Instant, wall: WallTime) {
        self.locks.set_wall(now, wall);
    }

    /// Returns the median of the wall clocks of this voter and the voters that it hears. `None` if they are fewer than
    /// a quorum, because a single wrong clock could then decide.
    fn cluster_time(&self, now: Instant, config: &Config) -> Option<WallTime> {
        let mut clocks = Vec::from([self.locks.wall(now)]);
        for peer in self.peers.values().filter(|peer| peer.voter) {
            if let Some((at, announcement)) = &peer.announcement
                && now - *at < config.tuning.heartbeat_timeout
            {
                clocks.push(announcement.wall.after(now - *at));
            }
        }
        if clocks.len() < self.locks.raft().rules().quorum() {
            return None;
        }
        median(clocks)
    }

    /// Handles a call about planned runs, if this node leads `group` and answers calls.
    pub(super) fn on_run_call(
        &mut self,
        cx: &Context<'_>,
        group: GroupId,
        from: ReplicaId,
        call: &RunCall,
        actions: &mut Actions,
    ) {
        let serves = self.locks.raft().group() == Some(group) && self.locks.leases().is_some();
        let (true, Some(time)) = (serves, self.cluster_time(cx.now, cx.config)) else {
            return;
        };
        match *call {
            RunCall::Read { request, token } => {
                self.begin_handover(cx.now);
                self.locks.read_run(from, request, token, time, actions);
            }
            RunCall::Record { number, ref batch } => {
                self.locks.record_runs(from, number, batch, time, actions)
            }
            RunCall::HandedOver => self.record_handover(from.node),
        }
    }

    fn begin_handover(&mut self, now: Instant) {
        if let Some(leader_times) = &mut self.leader_times
            && matches!(leader_times.handover, Handover::NotNeeded)
            && !self.locks.table().is_handed_over()
        {
            leader_times.handover = Handover::Awaited(BTreeSet::new());
            self.announce_news(now);
        }
    }

    fn record_handover(&mut self, node: NodeId) {
        let me = self.locks.raft().id().node;
        if let Some(leader_times) = &mut self.leader_times
            && let Handover::Awaited(done) = &mut leader_times.handover
        {
            // Only members are kept, which bounds the set.
            if done.len() > self.members.len() {
                done.retain(|node| *node == me || self.members.contains(node));
            }
            done.insert(node);
            self.wake_now = true;
        }
    }

    /// Ends the handover if each member that may use locks has handed over. A failed process is not a member.
    pub(super) fn end_handover_if_complete(&mut self) {
        let Some(leader_times) = &mut self.leader_times else {
            return;
        };
        let Handover::Awaited(done) = &leader_times.handover else {
            return;
        };
        let raft = self.locks.raft();
        let users = match raft.rules().allow_observers {
            true => &self.members,
            false => &self.voters,
        };
        if self.cluster.ready && done.contains(&raft.id().node) && users.is_subset(done) {
            leader_times.handover = Handover::Complete;
            self.locks.end_handover();
        }
    }

    /// Tells the client whether to send its records to `group`, the group of the leader that takes its calls.
    pub(super) fn update_handover(&mut self, now: Instant, group: Option<GroupId>) {
        // A replica of another group has records that the client gets only when the replica ends.
        let group = group.filter(|&group| self.locks.raft().group().is_none_or(|own| own == group));
        let is_awaited = match &self.leader_times {
            Some(leader_times) => leader_times.handover.is_awaited(),
            None => {
                let sighting = group.and_then(|group| self.sightings.get(group));
                sighting.is_some_and(|sighting| sighting.awaits_runs)
            }
        };
        self.client.hand_over_to(now, group, is_awaited);
    }
}
