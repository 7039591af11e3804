//! The status of consensus, for applications and for tests.

use super::Group;
use super::announce::Sighting;
use super::surplus::Surplus;
#[cfg(feature = "simulation")]
use crate::base::Usage;
use crate::base::{
    Config, ConsensusProblem, ConsensusRole, ConsensusStatus, Duration, Instant, LockCounts, ReplicaId,
    Replication,
};
use crate::raft::Role;
use alloc::vec::Vec;

impl Group {
    pub(crate) fn status(&self, now: Instant, config: &Config) -> ConsensusStatus {
        let replica = self.locks.raft();
        let seats: Vec<_> = replica
            .seats()
            .into_iter()
            .flat_map(|seats| seats.iter())
            .collect();
        let peers = replica
            .leadership()
            .into_iter()
            .flat_map(|leadership| leadership.peers());
        let peers = peers.map(|(replica_id, progress)| Replication {
            replica_id,
            seated: seats.contains(&replica_id),
            matched: progress.matched(),
            silent_for: self
                .leader_times
                .as_ref()
                .map_or_else(Default::default, |leader_times| {
                    now - leader_times.silent_since(replica_id)
                }),
        });
        let decisions = replica.decisions();
        let surplus = self
            .too_many_voters()
            .filter(|_| self.surplus == Surplus::Lasting);
        ConsensusStatus {
            best_effort: replica.rules().is_best_effort(),
            replica_id: replica.id(),
            role: self.role(),
            group: replica.group(),
            term: replica.term(),
            leader: replica.leader().map(|leader| leader.node),
            last: replica.last().index,
            commit: replica.commit(),
            applied: replica.applied(),
            open: decisions.is_some_and(|decisions| decisions.gate.is_open()),
            grace_left: self.grace_left(now, config),
            peers: peers.collect(),
            orphaned: self.is_orphan(now, config),
            locks: LockCounts {
                own_unanswered: self.client.unanswered_requests(now),
                ..self.lock_counts()
            },
            surplus_voters: surplus.map_or(0, |(seen, allowed)| seen - allowed),
            problem: self
                .problem(now, config)
                .or(surplus.map(|(seen, allowed)| ConsensusProblem::SurplusVoters { seen, allowed })),
            seats,
        }
    }

    /// Returns the time until the group opens, if its leader waits for the leases of another group to end.
    fn grace_left(&self, now: Instant, config: &Config) -> Option<Duration> {
        let replica = self.locks.raft();
        if replica.leadership().is_some() || replica.is_open() {
            return replica.opens_at().map(|at| at - now);
        }
        let is_relevant = |sighting: &&Sighting| replica.group().is_none_or(|group| group == sighting.group);
        let sighting = self.preferred(self.sightings.live(now, config).filter(is_relevant))?;
        (!sighting.gate.is_open()).then(|| sighting.confirmed + sighting.opens_after - now)
    }

    fn lock_counts(&self) -> LockCounts {
        let table = self.locks.table();
        LockCounts {
            own_held: self.client.held().count(),
            own_waiting: self.client.open_requests(),
            locks: table.locks().len(),
            held: table.tokens().count(),
            waiting: table.waiters().count(),
            bytes: table.bytes(),
            ..LockCounts::default()
        }
    }

    fn role(&self) -> ConsensusRole {
        let seated = self.locks.raft().is_seated();
        match self.locks.raft().role() {
            None if self.is_bootstrap_candidate() => ConsensusRole::BootstrapCandidate,
            None => ConsensusRole::None,
            Some(Role::Leader(_)) => ConsensusRole::Leader,
            Some(Role::PreCandidate { .. } | Role::Candidate { .. }) => ConsensusRole::Candidate,
            Some(Role::Follower { .. }) if seated => ConsensusRole::Follower,
            Some(Role::Follower { .. }) => ConsensusRole::Learner,
        }
    }

    /// Returns why the group cannot grant locks now, if it cannot.
    fn problem(&self, now: Instant, config: &Config) -> Option<ConsensusProblem> {
        let (replica, rules) = (self.locks.raft(), self.locks.raft().rules());
        if replica.group().is_none() {
            if self.sightings.live(now, config).next().is_some() {
                return self.grace_left(now, config).map(|_| ConsensusProblem::Grace);
            }
            let refusal = self.reported_refusal().or_else(|| self.refusal());
            if let Some(refusal) = refusal {
                return Some(ConsensusProblem::Refused(refusal));
            }
            let (ready, needed) = (self.fresh_count(now, config), rules.bootstrap_quorum());
            return Some(if ready < needed {
                ConsensusProblem::TooFewVoters { ready, needed }
            } else {
                ConsensusProblem::InProgress
            });
        }
        if self.is_leaderless(now, config) && rules.is_best_effort() {
            return Some(ConsensusProblem::InProgress);
        }
        if self.is_leaderless(now, config) {
            let answering = self.seats_answering(now, config);
            let needed = rules.quorum();
            return Some(if answering < needed {
                ConsensusProblem::NoQuorum { answering, needed }
            } else {
                ConsensusProblem::InProgress
            });
        }
        if replica.leader().is_none() || replica.commit() == 0 {
            return Some(ConsensusProblem::InProgress);
        }
        let open = replica.gate().is_open();
        (!open).then_some(ConsensusProblem::Grace)
    }

    /// Returns whether a voter has fully joined its group: it has a seat, or live members hold all seats.
    pub(crate) fn is_settled(&self) -> bool {
        let replica = self.locks.raft();
        if replica.rules().is_best_effort() || !replica.is_eligible() {
            return true;
        }
        let holds = |seat: ReplicaId| {
            let announcement = self
                .peers
                .get(&seat.node)
                .and_then(|peer| peer.announcement.as_ref());
            announcement
                .is_some_and(|(_, announcement)| announcement.replica_id == seat && !announcement.leaving)
        };
        let held = replica
            .seats()
            .map(|seats| seats.iter().filter(|&seat| holds(seat)).count());
        let full = held.is_some_and(|held| held >= replica.rules().seats());
        replica.commit() > 0 && replica.leader().is_some() && (replica.is_seated() || full)
    }

    #[cfg(feature = "simulation")]
    pub(crate) fn usage(&self, config: &Config, usage: &mut Usage) {
        use super::announce::max_sightings;
        use super::leading::max_learners;
        use crate::base::MAX_CLUSTER_SIZE;
        let sessions = config.tuning.max_sessions + config.tuning.max_members;
        usage.row("consensus peers", self.peers.len(), sessions);
        usage.row("listed members", self.members.len(), config.tuning.max_members);
        usage.row("sightings", self.sightings.len(), max_sightings());
        self.routes.usage(usage);
        self.repair.usage(usage);
        usage.row(
            "ended processes",
            self.departed_seats.len(),
            MAX_CLUSTER_SIZE.into(),
        );
        let followers = self
            .leader_times
            .as_ref()
            .map_or(0, |leader_times| leader_times.follower_count());
        usage.row(
            "followers",
            followers,
            usize::from(MAX_CLUSTER_SIZE) * 2 + max_learners(),
        );
        let entries = self.locks.raft().log().map_or(0, |log| log.len());
        // Entries that are not applied cannot be compacted. As many as `limit` may wait for a quorum. In addition,
        // each lease and each waiter may have an entry for its end, which is never delayed.
        let limit = self.locks.raft().rules().log_limit;
        let replica_ids = self.locks.table().most_replicas();
        // The leader counts only the replicas in applied entries.
        let undecided = self.locks.raft().rules().max_uncommitted() as usize;
        usage.row(
            "worst replicas of a lock owner",
            replica_ids,
            crate::locks::MAX_REPLICAS_PER_NODE + undecided,
        );
        let counts = self.lock_counts();
        // One message may end many leases.
        let ends = counts.held + counts.waiting + crate::locks::codec::MAX_LIST;
        // A leader keeps more entries for peers that catch up.
        let kept = crate::raft::MAX_KEPT_ENTRIES;
        usage.row(
            "log entries",
            entries,
            limit.max(counts.locks) + limit + ends + kept,
        );
    }
}
