//! Read-only views of a node's state.

use super::{Node, State};
use crate::base::Instant;
use crate::base::NodeId;
use crate::config::Config;
use crate::stats::Stats;
use crate::status::{ConsensusProblem, ConsensusStatus, Member, MemberState, NotReady, Quarantined, Status};
use alloc::format;
use alloc::string::ToString as _;
use bytes::Bytes;
use core::fmt;

impl Node {
    /// Returns this node's id.
    pub const fn id(&self) -> NodeId {
        self.id
    }

    /// Returns the settings that the node was created with. The keys are removed: `security` is always
    /// `Unset`. A node whose name is not in `voters` has the observer role.
    pub const fn config(&self) -> &Config {
        &self.config
    }

    /// Returns this node's current metadata.
    pub const fn metadata(&self) -> &Bytes {
        self.membership.metadata()
    }

    /// Returns the other members, ordered by id.
    pub fn members(&self) -> impl Iterator<Item = Member> + '_ {
        self.membership.members().cloned()
    }

    /// Returns the member with this id.
    pub fn member(&self, id: NodeId) -> Option<Member> {
        self.membership.get(id).cloned()
    }

    /// Returns how many voters make a quorum, or 0 if neither `cluster_size` nor `voters` is set.
    pub fn quorum_size(&self) -> usize {
        self.config.locks.quorum_size()
    }

    /// Returns whether at least [`quorum_size`](Self::quorum_size) voters are present, including this node if
    /// it is a voter. Broadcasts wait for that.
    ///
    /// With a witness, broadcasts need no quorum, and this instead returns whether the node knows a
    /// coordinator that can grant locks.
    pub const fn has_quorum(&self) -> bool {
        self.has_quorum
    }

    /// Returns the counters since the node started.
    pub const fn stats(&self) -> &Stats {
        &self.stats
    }

    /// Returns whether this voter has fully joined its cluster. Always true for observers, and unless locks
    /// use `cluster_size`, `voters` or a witness.
    ///
    /// - With `cluster_size` or `voters`: it has a seat, or is ready to take one while live members occupy
    ///   all seats.
    /// - With a witness: it has verified its write access and heard from the coordinator named in the record,
    ///   if that coordinator is alive; or a coordinator has reported that the witness is failing for
    ///   everyone. Once true, the result stays true.
    pub fn is_settled(&self) -> bool {
        self.participant.is_settled()
    }

    /// Returns why this node is not ready, or `None` if it is ready or nothing is known yet.
    ///
    /// If a node has found no members only because of a different key, a different address family or
    /// `max_members`, it is not ready, even though it could continue alone.
    pub fn not_ready(&self, now: Instant) -> Option<NotReady> {
        let is_alone = self.membership.member_count() == 0;

        // A lasting problem counts even once discovery is ready, for as long as it keeps this node alone.
        let seed_problem = self.discovery.problem().or_else(|| self.participant.obstacle());
        if is_alone && seed_problem.as_ref().is_some_and(NotReady::is_lasting) {
            return seed_problem;
        }
        if self.discovery.is_ready() && self.is_settled() {
            return None;
        }

        // A quarantined process does answer, so its mismatch matters more than the silence of other seeds.
        if is_alone
            && let Some(Quarantined { addr, reasons, .. }) = self.sessions.quarantined().first()
            && let Some(&reason) = reasons.first()
        {
            return Some(NotReady::OtherSettings { addr: *addr, reason });
        }
        if let Some(obstacle) = self.participant.obstacle() {
            return Some(obstacle);
        }

        // A node with a group has found the others before, so its seeds are not the problem.
        let has_group = self.participant.locks().raft().group().is_some();
        if (self.has_enough_voters() || has_group) && self.discovery.is_ready() {
            return self.consensus_obstacle(now);
        }
        seed_problem.or_else(|| self.consensus_obstacle(now))
    }

    /// Returns the problem with consensus or the witness that keeps this node from being ready, if any.
    fn consensus_obstacle(&self, now: Instant) -> Option<NotReady> {
        let awaits_witness = self.config.locks.witness_url().is_some() && !self.is_settled();

        match self.consensus_status(now).problem {
            None | Some(ConsensusProblem::InProgress) if awaits_witness => Some(NotReady::AwaitsWitness),
            // A witness that fails only for this node does not block locks, but it keeps the node from
            // settling.
            Some(problem) if awaits_witness || problem.blocks_locks() => Some(problem.into()),
            _ => None,
        }
    }

    /// Returns whether [`poll_event`](Self::poll_event) has an event, for simulators.
    #[cfg(feature = "simulation")]
    pub fn has_events(&self) -> bool {
        !self.events.is_empty()
    }

    /// Returns the consensus replica, for simulators.
    #[cfg(feature = "simulation")]
    pub const fn replica(&self) -> &crate::raft::Replica {
        self.locks().raft()
    }

    /// Returns the lock service, for a simulator's checkers.
    #[cfg(feature = "simulation")]
    pub const fn locks(&self) -> &crate::locks::Service {
        self.participant.locks()
    }

    /// Returns the lock service as it was when this node last abandoned a group, for a simulator's checkers.
    #[cfg(feature = "simulation")]
    pub fn abandoned_locks(&self) -> Option<&crate::locks::Service> {
        self.participant.abandoned_locks()
    }

    /// Returns the state of the node at `now`.
    pub fn status(&self, now: Instant) -> Status {
        let alive = self
            .membership
            .members()
            .filter(|member| member.state == MemberState::Alive)
            .count();
        let unreachable = self
            .messaging
            .unreachable()
            .filter_map(|id| Some((id, self.membership.get(id)?.addr)))
            .collect();

        // An address is not redialled once a member has it. Behind a NAT, a node may be unable to dial itself.
        // A quarantined process answers, but counts as unanswered during each new dial.
        let quarantined = self.sessions.quarantined();
        let silent_seeds = self
            .discovery
            .unanswered()
            .filter(|&addr| {
                self.membership.member_at(addr).is_none() && self.membership.own_addr() != Some(addr)
            })
            .filter(|&addr| quarantined.iter().all(|process| process.addr != addr))
            .collect();

        Status {
            id: self.id,
            cluster_name: self.config.cluster_name.clone(),
            secured: self.sessions.secured(),
            role: self.config.role,
            addr: self.membership.own_addr(),
            settings: self.sessions.settings(),
            ready: self.discovery.is_ready(),
            not_ready: self.not_ready(now),
            unreachable_seeds: self.unreachable_seeds(),
            leaving: self.state != State::Running,
            members_alive: alive,
            members_suspect: self.membership.member_count() - alive,
            eligible_present: self.membership.eligible_present(),
            quorum_size: self.quorum_size(),
            has_quorum: self.has_quorum,
            sessions: self.sessions.open_count(),
            quarantined,
            key_usage: self.sessions.key_usage(),
            unknown_keys: self.sessions.unknown_keys(now),
            silent_seeds,
            virtual_seeds: self.discovery.virtual_seeds(),
            narrow_paths: self.membership.narrow_paths().collect(),
            unreachable,
            health: self.membership.health(),
            incarnation: self.membership.own_incarnation(),
            consensus: self.consensus_status(now),
        }
    }

    /// Returns why this node is alone although its seeds name other addresses.
    fn unreachable_seeds(&self) -> Option<NotReady> {
        if self.membership.member_count() > 0 || !self.discovery.has_silent_seed() {
            return None;
        }

        // A quarantined process does answer, and has a warning of its own.
        if !self.sessions.quarantined().is_empty() {
            return None;
        }

        self.discovery
            .problem()
            .filter(|reason| !matches!(reason, NotReady::OnlyItself { .. }))
    }

    fn consensus_status(&self, now: Instant) -> ConsensusStatus {
        let describe = |id| match self.membership.get(id) {
            Some(member) => format!("{:?} at {}", member.name, member.addr),
            None => id.to_string(),
        };
        self.participant.status(now, &self.config, describe)
    }
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node")
            .field("id", &self.id)
            .field("state", &self.state)
            .field("members", &self.membership.member_count())
            .finish_non_exhaustive()
    }
}
