//! The status of consensus, for applications and for tests.

use super::peers::Peers;
use super::reports::Reports;
use super::sightings::Sighting;
use super::view::View;
use super::{Phase, founding, lost, witness};
use crate::base::{
    ConsensusProblem, ConsensusRole, ConsensusStatus, Duration, GroupId, LockCounts, LockMode, NodeId,
    RaftId, Replication, Usage,
};
use crate::locks::Client;
use crate::raft::{Leadership, RaftRole, Replica};
use alloc::string::String;
use alloc::vec::Vec;

pub(super) fn status(
    view: &View<'_>,
    phase: &Phase,
    client: &Client,
    reports: &Reports,
    describe: impl Fn(NodeId) -> String,
) -> ConsensusStatus {
    let (raft, table) = (view.raft, view.locks.table());
    let peers = raft.leadership().into_iter().flat_map(Leadership::peers);
    let peers = peers.map(|(raft_id, progress)| Replication {
        raft_id,
        is_voter: view.is_seated(raft_id),
        matched: progress.matched(),
        silent_for: phase
            .leader()
            .map_or(Duration::ZERO, |leader| leader.silence(view.now, raft_id)),
    });
    let surplus = if reports.has_lasting_surplus() {
        founding::too_many_voters(view)
    } else {
        None
    };
    let announced = match raft.group() {
        Some(_) => None,
        None => view.preferred(view.live_sightings()),
    };
    let mut problem = most_urgent(witness::failure(view), problem(view, reports));
    if problem == Some(ConsensusProblem::InProgress)
        && let Some(leader) = unheard_leader(view)
    {
        let coordinator = describe(leader);
        problem = Some(ConsensusProblem::CoordinatorNotHeard { coordinator });
    }
    // The end of the grace would not end these problems.
    let is_grace_useless = matches!(
        problem,
        Some(
            ConsensusProblem::WitnessFails { .. }
                | ConsensusProblem::CoordinatorUnreachable { .. }
                | ConsensusProblem::WitnessShared { .. }
                | ConsensusProblem::Refused(_)
        )
    );
    let sighting = own_sighting(view, phase);
    let could_have_standby =
        view.mode() == LockMode::Witness && view.cluster.voters == 2 && view.config.max_voters > 1;
    ConsensusStatus {
        raft_id: raft.id(),
        role: role(raft, phase),
        group: raft.group(),
        term: raft.term(),
        coordinator: raft.leader().map(|leader| leader.node),
        last: raft.last().index,
        commit: raft.commit(),
        applied: raft.applied(),
        has_standby: sighting.is_some_and(|sighting| sighting.has_standby),
        lacks_standby: could_have_standby && sighting.is_some_and(|sighting| !sighting.has_standby),
        is_witness_full: sighting.is_some_and(|sighting| sighting.has_too_many_jobs),
        open: raft.has_opened(),
        grace_left: if is_grace_useless { None } else { grace_left(view) },
        mandate_left: view.locks.mandate_left(view.now),
        voters: view.seats().collect(),
        announced_coordinator: announced.map(|sighting| sighting.leader.node),
        announced_voters: announced.map_or_else(Vec::new, |sighting| announced_voters(view, sighting.group)),
        peers: peers.collect(),
        group_lost: lost::is_lost(view),
        locks: LockCounts {
            own_held: client.held().count(),
            own_waiting: client.open_requests(),
            own_unanswered: client.unanswered_requests(view.now),
            locks: table.locks().len(),
            held: table.tokens().count(),
            waiting: table.waiters().count(),
            bytes: table.bytes(),
        },
        surplus_voters: surplus.map_or(0, |(seen, allowed)| seen - allowed),
        problem: problem
            .or(surplus.map(|(seen, allowed)| ConsensusProblem::SurplusVoters { seen, allowed }))
            .or_else(|| witness::copy_elsewhere(view)),
    }
}

/// Returns the sighting of this node's leader.
fn own_sighting(view: &View<'_>, phase: &Phase) -> Option<Sighting> {
    let is_relevant = |sighting: &&Sighting| {
        view.raft
            .group()
            .is_none_or(|ours| ours == sighting.group && sighting.term >= view.raft.term())
    };
    match phase.leader() {
        Some(leader) => leader.sighting(view),
        None => view.preferred(view.live_sightings().filter(is_relevant)).copied(),
    }
}

/// Returns the seats in the newest log of a group that a voter has lately announced.
fn announced_voters(view: &View<'_>, group: GroupId) -> Vec<RaftId> {
    let logs = view.voters().filter_map(|voter| voter.log_of(group));
    let newest = logs.max_by_key(|log| (log.last.term, log.last.index));
    newest.into_iter().flat_map(|log| log.seats.iter()).collect()
}

/// Returns the leader of this node's group if other members hear that leader, and this node has not for some time.
fn unheard_leader(view: &View<'_>) -> Option<NodeId> {
    let ours = view.raft.group()?;
    let sighting = view.live_sightings().find(|sighting| sighting.group == ours)?;
    let contact = view.monitor.leader_contact().unwrap_or_default();
    // In an election, the last sighting is about as old as the last message of the leader.
    let has_outlived_contact = sighting.confirmed - contact >= view.config.tuning.election_timeout * 2;
    let leader = sighting.leader.node;
    let is_silent = leader != view.raft.id().node && view.announcement_of(leader).is_none();
    (has_outlived_contact && is_silent).then_some(leader)
}

/// Returns the failure of the witness, unless locks have another problem and the failure does not block them.
fn most_urgent(
    failure: Option<ConsensusProblem>,
    other: Option<ConsensusProblem>,
) -> Option<ConsensusProblem> {
    match failure {
        Some(failure) if other.is_none() || failure.blocks_locks() => Some(failure),
        _ => other,
    }
}

/// Returns the time until the leases of an earlier group have ended, if locks wait for that.
fn grace_left(view: &View<'_>) -> Option<Duration> {
    if !view.has_fixed_seats() && view.mode() != LockMode::Off {
        let waits = !view.is_served() && !view.locks.has_own_record();
        return witness::wait_ends_at(view)
            .filter(|_| waits)
            .map(|at| at - view.now);
    }
    if view.raft.leadership().is_some() || view.raft.is_open() {
        return view.raft.opens_at().map(|at| at - view.now);
    }
    let is_relevant = |group| view.raft.group().is_none_or(|ours| ours == group);
    let sighting = view.preferred(
        view.live_sightings()
            .filter(|sighting| is_relevant(sighting.group)),
    )?;
    (!sighting.is_open).then(|| sighting.confirmed + sighting.opens_after - view.now)
}

fn role(raft: &Replica, phase: &Phase) -> ConsensusRole {
    let is_candidate = matches!(phase, Phase::Searching(search) if search.is_candidate());
    match raft.role() {
        None if is_candidate => ConsensusRole::BootstrapCandidate,
        None => ConsensusRole::None,
        Some(RaftRole::Leader(_)) => ConsensusRole::Coordinator,
        Some(RaftRole::PreCandidate { .. } | RaftRole::Candidate { .. }) => ConsensusRole::Candidate,
        Some(RaftRole::Follower { .. }) if raft.is_seated() => ConsensusRole::Follower,
        Some(RaftRole::Follower { .. }) => ConsensusRole::Learner,
    }
}

/// Returns why the group cannot grant locks now, if it cannot.
fn problem(view: &View<'_>, reports: &Reports) -> Option<ConsensusProblem> {
    let (raft, rules) = (view.raft, view.raft.rules());
    if view.mode() == LockMode::Off {
        return None;
    }
    if !view.has_fixed_seats() && !view.is_served() {
        let refusal = reports.refusal().or_else(|| founding::refusal(view));
        let grace = || {
            grace_left(view)
                .filter(|left| !left.is_zero())
                .map(|_| ConsensusProblem::Grace)
        };
        let problem = refusal
            .map(ConsensusProblem::Refused)
            .or_else(|| witness::unreachable_leader(view));
        return problem.or_else(grace).or(Some(ConsensusProblem::InProgress));
    }
    if raft.group().is_none() {
        if view.has_sighting() {
            return grace_left(view).map(|_| ConsensusProblem::Grace);
        }
        if let Some(refusal) = reports.refusal().or_else(|| founding::refusal(view)) {
            return Some(ConsensusProblem::Refused(refusal));
        }
        let ready = founding::fresh_peers(view).count() + usize::from(founding::is_fresh(view));
        let needed = rules.bootstrap_quorum();
        if ready < needed {
            return Some(ConsensusProblem::TooFewVoters { ready, needed });
        }
    } else if view.is_leaderless() {
        let seats = view
            .voters()
            .filter(|voter| voter.group() == raft.group() && view.is_seated(voter.raft_id));
        let (answering, needed) = (seats.count() + usize::from(raft.is_seated()), raft.quorum());
        if answering < needed {
            return Some(ConsensusProblem::NoQuorum { answering, needed });
        }
    }
    if raft.leader().is_none() || raft.commit() == 0 || view.is_leaderless() {
        return Some(ConsensusProblem::InProgress);
    }
    // A replica that is still receiving the log has not applied `Open` yet.
    let sighting = raft.group().and_then(|group| view.sightings.get(group));
    let is_open = raft.has_opened() || sighting.is_some_and(|sighting| sighting.is_open);
    (!is_open).then_some(ConsensusProblem::Grace)
}

pub(super) fn is_settled(raft: &Replica, peers: &Peers) -> bool {
    if !raft.rules().has_fixed_seats() || !raft.is_eligible() {
        return true;
    }
    let is_held = |&seat: &RaftId| {
        let announcement = peers.last_announcement(seat.node);
        announcement.is_some_and(|last| last.raft_id == seat && !last.leaving)
    };
    let held = raft
        .seats()
        .map_or(0, |seats| seats.iter().filter(is_held).count());
    raft.commit() > 0 && raft.leader().is_some() && (raft.is_seated() || held >= raft.rules().seats())
}

/// Adds the sizes of the lock table and of the log.
pub(super) fn log_usage(locks: &crate::locks::Service, usage: &mut Usage) {
    let (rules, table) = (locks.raft().rules(), locks.table());
    // The leader counts only the replicas in applied entries.
    let max_replicas = crate::locks::MAX_REPLICAS_PER_NODE + rules.max_uncommitted() as usize;
    usage.row(
        "worst replicas of a lock owner",
        table.most_replicas(),
        max_replicas,
    );
    // Entries that are not applied cannot be compacted. As many as `log_limit` may wait for a quorum. In addition, each
    // lease and each waiter may have an entry for its end, which is never delayed. One message may end many leases.
    let ends = table.tokens().count() + table.waiters().count() + crate::locks::MAX_LIST;
    // A leader keeps more entries for peers that catch up.
    let kept = crate::raft::MAX_KEPT_ENTRIES;
    let max_entries = rules.log_limit.max(table.locks().len()) + rules.log_limit + ends + kept;
    usage.row(
        "log entries",
        locks.raft().log().map_or(0, |log| log.len()),
        max_entries,
    );
}

#[cfg(test)]
mod tests {
    use super::super::testing::{NOW, Tested};
    use super::super::view::view;
    use super::*;

    #[test]
    fn lone_voter_reports_how_many_voters_it_needs() {
        let node = Tested::new(1, 5);
        let problem = problem(view!(node.state, NOW, &node.config), &Reports::default());
        assert_eq!(
            problem,
            Some(ConsensusProblem::TooFewVoters { ready: 1, needed: 3 })
        );
    }
}
