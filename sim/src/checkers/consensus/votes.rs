//! Rules for the votes and answers of a replica, which compare it with the state of its candidate or leader.

use super::ObservedReplica;
use super::view::ReplicaSummary;
use crate::world::World;
use quorate_core::RaftId;
use quorate_core::raft::{Leadership, Progress};

/// Checks that a leader counts an answer to a quorum round only if the replica has stored the group's `Bootstrap`.
/// Without it, the replica may still join another group.
///
/// A replica keeps its `Bootstrap` once it has stored one, so its present group shows whether it was this one.
pub(super) fn check_rounds(
    world: &World,
    observed: &[Option<ObservedReplica>],
    leader: &ObservedReplica,
    leadership: &Leadership,
) -> Result<(), String> {
    let empty = |raft_id: RaftId| {
        let peer = world.find(raft_id.node);
        let peer = peer.and_then(|peer| observed.get(peer.0)?.as_ref());
        peer.is_some_and(|peer| peer.summary.raft_id == raft_id && peer.summary.group != leader.summary.group)
    };
    let unstored = |progress: &Progress| progress.matched() == 0 && progress.round() > 0;
    let mut peers = leadership.peers();
    let wrong = peers.find(|&(raft_id, progress)| unstored(progress) && empty(raft_id));
    check!(RoundsNeedBootstrap, wrong.is_none(), "{}", {
        let (raft_id, round) = wrong.map_or((leader.summary.raft_id, 0), |(raft_id, progress)| {
            (raft_id, progress.round())
        });
        format!(
            "{} counts an ack of round {round} by {raft_id}, which has not stored the bootstrap entry",
            leader.summary.raft_id
        )
    })
}

/// Checks a new vote: the candidate must have campaigned in this term, and its log must have ended no earlier
/// than that of the voter (Ongaro 2014, section 3.6.1).
pub(super) fn check_vote(
    world: &World,
    observed: &[Option<ObservedReplica>],
    before: &ReplicaSummary,
    summary: &ReplicaSummary,
) -> Result<(), String> {
    let is_new = (before.term, before.vote) != (summary.term, summary.vote);
    let Some(vote) = summary.vote.filter(|&vote| is_new && vote != summary.raft_id) else {
        return Ok(());
    };
    let candidate = world
        .find(vote.node)
        .and_then(|index| observed.get(index.0)?.as_ref());
    // The state of a candidate that continues as another replica is no longer known.
    let Some(candidate) = candidate.filter(|candidate| candidate.summary.raft_id == vote) else {
        return Ok(());
    };
    let (term, last) = candidate.campaign;
    // The candidate may also have campaigned in a later term since then.
    check!(
        VoteNeedsCampaign,
        term >= summary.term || candidate.summary.term > summary.term,
        "{} votes for {vote} in term {}, but that replica last campaigned in term {term}",
        summary.raft_id,
        summary.term
    )?;
    // The voter may have received entries of the new leader already.
    let is_behind = term == summary.term && summary.last.term < term && last < summary.last;
    check!(
        VoteNeedsLongerLog,
        !is_behind,
        "{} votes for {vote} in term {term}, but its own log ends at {:?}, and that of the candidate at {last:?}",
        summary.raft_id,
        summary.last
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkers::testing::{A, B, cluster, expect_error};
    use crate::world::Process;
    use quorate_core::raft::Position;

    #[test]
    fn vote_is_reported_when_candidate_did_not_campaign_or_lacks_entries() {
        let sim = cluster();
        let start = |(_, process): (_, &Process)| {
            let replica = process.node().expect("it runs").replica();
            let term = 7;
            let summary = ReplicaSummary::of(replica);
            Some(ObservedReplica::new(ReplicaSummary { term, ..summary }))
        };
        let mut observed: Vec<_> = sim.world().processes().map(start).collect();
        let before = observed[A.0].as_ref().expect("it is there").summary;
        let position = |index| Position { term: 6, index };
        let candidate = sim.node_of(B).replica().id();
        let vote = |observed: &[_], last| {
            let vote = Some(candidate);
            let summary = ReplicaSummary { vote, last, ..before };
            check_vote(sim.world(), observed, &before, &summary)
        };
        expect_error(vote(&observed, position(4)), "last campaigned in term 0");
        observed[B.0].as_mut().expect("it is there").campaign = (7, position(4));
        assert_eq!(vote(&observed, position(4)), Ok(()));
        expect_error(vote(&observed, position(5)), "its own log ends at");
    }
}
