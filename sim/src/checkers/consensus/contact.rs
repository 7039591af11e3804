//! Rules for contact with a quorum: a leader needs answers from one, and a candidate must have received them before
//! its election.

#[cfg(test)]
mod tests;

use super::ObservedReplica;
use super::view::{ReplicaRole, ReplicaSummary};
use crate::checkers::Rule;
use crate::checkers::truth::Truth;
use crate::world::{NodeIndex, World};
use quorate_core::raft::{Leadership, Progress, Seats};
use quorate_core::{Config, Duration, Instant, Node, RaftId, Role};

/// Tolerance for delays on a host without a fault.
const SLACK: Duration = Duration::from_millis(500);
/// Maximum time from a fault of the witness until the election that its leader requests. The call takes up to 10 s to
/// fail, and the network can hold the request back.
const HANDOVER: Duration = Duration::from_secs(30);

/// Returns the time without answers from a quorum after which no replica may lead or begin an election.
fn contact_timeout(config: &Config) -> Duration {
    config.tuning.election_timeout * 2 + SLACK
}

/// Returns the number of other seats from which `node` has opened a datagram since then.
fn count_contacted(world: &World, truth: &Truth, node: NodeIndex, seats: &Seats, since: Instant) -> usize {
    let contacted = |seat: RaftId| {
        let other = world.find(seat.node).filter(|&other| other != node);
        other.is_some_and(|other| truth.path(other, node).opened_at >= since)
    };
    seats.iter().filter(|&seat| contacted(seat)).count()
}

/// Checks that a leader still receives answers from a quorum (check-quorum; Ongaro 2014, section 6.2).
pub(super) fn check_leader(
    world: &World,
    truth: &Truth,
    node: NodeIndex,
    observed: &ObservedReplica,
    seats: &Seats,
    quorum: usize,
) -> Result<(), String> {
    let config = &world.process(node).config;
    let since = world.now() - contact_timeout(config);
    // Such a leader waits for the witness to let it go on alone.
    let is_one_of_two = config.locks.witness_url().is_some() && seats.len() == 2;
    let may_go_on = is_one_of_two && observed.summary.commit >= observed.seats_index;
    let is_new_or_disturbed = observed.leads_since >= since || !truth.undisturbed_since(node, since - SLACK);
    if Rule::LeaderHearsQuorum.is_excused(may_go_on || is_new_or_disturbed) {
        return Ok(());
    }
    let contacted = count_contacted(world, truth, node, seats, since);
    check!(
        LeaderHearsQuorum,
        contacted + 1 >= quorum,
        "{} leads in term {}, but only {contacted} other seats were in contact within {:?}: a quorum is {quorum}",
        observed.summary.raft_id,
        observed.summary.term,
        contact_timeout(config)
    )
}

/// Checks that a leader empties a seat only while a quorum of the other seats answers. Otherwise, the group would end
/// when the process leaves.
pub(super) fn check_emptied(
    world: &World,
    truth: &Truth,
    node: NodeIndex,
    remaining: &Seats,
    quorum: usize,
    raft_id: RaftId,
) -> Result<(), String> {
    let since = world.now() - contact_timeout(&world.process(node).config);
    let contacted = count_contacted(world, truth, node, remaining, since);
    check!(
        QuorumStaysWhenSeatIsEmptied.unless(!truth.undisturbed_since(node, since - SLACK)),
        contacted + 1 >= quorum,
        "the seat of {raft_id} is emptied, but only {contacted} other seats were in contact: a quorum is {quorum}"
    )
}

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

/// Returns whether a replica has led since then, or was in contact with such a leader all the time. It cannot have
/// approved a pre-vote meanwhile.
fn follows_leader_since(
    world: &World,
    truth: &Truth,
    observed: &[Option<ObservedReplica>],
    seat: RaftId,
    since: Instant,
) -> bool {
    let replica_of = |raft_id: RaftId| {
        let index = world.find(raft_id.node)?;
        let replica = world.process(index).node().map(Node::replica)?;
        (replica.id() == raft_id).then_some((index, replica))
    };
    let Some((index, replica)) = replica_of(seat) else {
        return false;
    };
    let Some((leader, leading)) = replica.leader().and_then(replica_of) else {
        return false;
    };
    let leads = observed[leader.0].as_ref().is_some_and(|observed| {
        observed.summary.leads()
            && observed.leads_since < since
            && (observed.summary.group, observed.summary.term) == (replica.group(), replica.term())
    });
    let sends = leading.seats().is_some_and(|seats| seats.contains(seat));
    // The removal of a key silences a leader without any disturbance of the path.
    let is_heard = truth.path(leader, index).opened_at + world.process(index).config.tuning.election_timeout
        > world.now();
    leads && sends && (leader == index || (is_heard && truth.connected_since(world, leader, index, since)))
}

/// Checks that a replica begins an election in a new term only if a quorum can have granted its pre-vote (section
/// 9.6). Seats in contact with a leader refuse it, so that a replica without that contact deposes no leader. A leader
/// may have requested the election, so the rule does not apply while a seat is leaving or the witness fails for it.
pub(super) fn check_candidate(
    world: &World,
    truth: &Truth,
    observed: &[Option<ObservedReplica>],
    node: NodeIndex,
    (before, summary): (&ReplicaSummary, &ReplicaSummary),
    seats: &Seats,
    quorum: usize,
) -> Result<(), String> {
    let has_begun = matches!(summary.role, ReplicaRole::Candidate) && summary.term > before.term;
    let since = world.now() - contact_timeout(&world.process(node).config);
    let may_be_transfer = seats.iter().any(|seat| {
        world.find(seat.node).is_some_and(|other| {
            world.process(other).leaving.is_some()
                || truth.may_miss_witness(world, other, world.now() - HANDOVER)
        })
    });
    let is_excused =
        may_be_transfer || before.group != summary.group || !truth.undisturbed_since(node, since - SLACK);
    if !has_begun || Rule::ElectionNeedsPreVotes.is_excused(is_excused) {
        return Ok(());
    }
    // An approval may be as old as `since`, and the contact with the leader must have begun before it. A late approval
    // may be older.
    let earlier = since - contact_timeout(&world.process(node).config);
    let refused = |seat: &RaftId| {
        let in_time = |other: NodeIndex| other != node && truth.path(other, node).disturbed_until < earlier;
        world.find(seat.node).is_some_and(in_time)
            && follows_leader_since(world, truth, observed, *seat, earlier)
    };
    let may_approve = seats.iter().filter(|seat| !refused(seat)).collect();
    let contacted = count_contacted(world, truth, node, &may_approve, since);
    check!(
        ElectionNeedsPreVotes,
        contacted + 1 >= quorum,
        "{} stands for election in term {}, but at most {contacted} other seats accepted its pre-vote: a quorum is {quorum}",
        summary.raft_id,
        summary.term
    )
}

/// Checks that a replica gives up a group without a quorum only while enough voters for a new one are in contact.
/// Otherwise, the group could not recover when its other members return.
pub(super) fn check_abandoned(world: &World, truth: &Truth, node: NodeIndex) -> Result<(), String> {
    let config = &world.process(node).config;
    let since = world.now() - config.tuning.heartbeat_timeout - SLACK;
    let voters = world.processes().filter(|&(other, process)| {
        let votes = process.member && process.config.role == Role::Voter;
        votes && other != node && truth.path(other, node).opened_at >= since
    });
    let ready = voters.count() + 1;
    let needed = config.locks.quorum_size();
    check!(
        AbandonNeedsNewQuorum.unless(!truth.undisturbed_since(node, since - SLACK)),
        ready >= needed,
        "a group is abandoned for a new one, but only {ready} voters are in contact: must be {needed}"
    )
}

/// Checks that a replica waits two election timeouts for the commit of a `Bootstrap`.
pub(super) fn check_patience(
    world: &World,
    truth: &Truth,
    node: NodeIndex,
    created: Instant,
) -> Result<(), String> {
    let age = world.now() - created;
    let has_waited = age >= 2 * world.process(node).config.tuning.election_timeout;
    check!(
        BootstrapGetsItsTime.unless(!truth.undisturbed_since(node, created)),
        has_waited,
        "a group is abandoned {age:?} after its creation"
    )
}

/// Checks that the first group of a process has all seats filled, or that the process has waited for more voters.
pub(super) fn check_wait(config: &Config, uptime: Duration, filled: usize) -> Result<(), String> {
    let wait = config.tuning.bootstrap_delay + config.tuning.bootstrap_wait;
    let is_full = filled >= config.locks.fixed_voters();
    check!(
        BootstrapWaitsForAllVoters,
        is_full || uptime >= wait,
        "a group begins with {filled} seats {uptime:?} after the start of its creator: must wait for {wait:?}"
    )
}

/// Checks a new vote: the candidate must have campaigned in this term, and its log must have ended no earlier
/// than that of the voter (section 3.6.1).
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
