//! The timed duties of a leader: heartbeats, the check for a quorum, learners and seats.

use super::rounds::Rounds;
use super::runs::Handover;
use super::sightings::{Sighting, max_age};
use super::view::View;
use crate::base::{Duration, Instant, RaftId};
use crate::raft::{Leadership, Progress, Round};
use alloc::collections::BTreeMap;
use alloc::collections::btree_map::Entry;
use alloc::vec::Vec;

/// Maximum number of learners that receive the log. That is enough to fill all seats of the largest cluster.
pub(super) const MAX_LEARNERS: usize = 16;

/// A step that a [`Leader`] wants the replica to take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    AddLearner(RaftId),
    RemoveLearner(RaftId),
    FillSeat(RaftId),
    EmptySeat(RaftId),
    /// Append that all members have handed over their records of planned runs.
    EndHandover,
    ResendSnapshots,
    BeginRound,
}

/// The state of a node while it leads one group in one term.
#[derive(Debug)]
pub(super) struct Leader {
    since: Instant,
    rounds: Rounds,
    /// When lost snapshot pieces are retransmitted.
    resend_at: Instant,
    /// When the last reply of each follower and learner arrived.
    last_contact: BTreeMap<RaftId, Instant>,
    /// When each learner was added.
    learners: BTreeMap<RaftId, Instant>,
    /// For each seat that leaves, the newest round at the time when the leader noticed it.
    leaving: BTreeMap<RaftId, Round>,
    /// Whether the leader has begun to answer lock calls.
    serves: bool,
    handover: Handover,
}

impl Leader {
    pub(super) fn new(view: &View<'_>, leadership: &Leadership) -> Self {
        let is_quorum = view.raft.rules().quorum() <= 1;
        let rounds = Rounds::new(view.now, view.config, leadership.round(), is_quorum);
        Self {
            since: view.now,
            resend_at: rounds.poll_timeout(),
            rounds,
            last_contact: BTreeMap::new(),
            learners: BTreeMap::new(),
            leaving: BTreeMap::new(),
            serves: false,
            handover: Handover::default(),
        }
    }

    pub(super) const fn poll_timeout(&self) -> Instant {
        self.rounds.poll_timeout()
    }

    /// Lets the next round begin at the end of this pass.
    pub(super) const fn expedite_round(&mut self, now: Instant) {
        self.rounds.expedite(now);
    }

    /// Records that the leader answers lock calls. Returns `true` the first time.
    pub(super) const fn begin_to_serve(&mut self) -> bool {
        !core::mem::replace(&mut self.serves, true)
    }

    pub(super) const fn awaits_runs(&self) -> bool {
        self.handover.is_awaited()
    }

    pub(super) const fn handover(&mut self) -> &mut Handover {
        &mut self.handover
    }

    /// Returns for how long a follower or learner has not replied.
    pub(super) fn silence(&self, now: Instant, peer: RaftId) -> Duration {
        let last = self.last_contact.get(&peer).or_else(|| self.learners.get(&peer));
        now - *last.unwrap_or(&self.since)
    }

    pub(super) fn is_responsive(&self, view: &View<'_>, peer: RaftId) -> bool {
        self.silence(view.now, peer) < view.config.tuning.election_timeout
    }

    /// Returns the leader's sighting of itself, if a quorum answered recently.
    pub(super) fn sighting(&self, view: &View<'_>) -> Option<Sighting> {
        let (confirmed, decisions) = (self.rounds.confirmed()?, view.raft.decisions()?);
        let has_committed = view.raft.leadership()?.term_start() <= view.raft.commit();
        (has_committed && view.now - confirmed < max_age(view.config)).then_some(Sighting {
            group: decisions.bootstrap.group,
            leader: view.raft.id(),
            confirmed,
            token_base: decisions.bootstrap.token_base,
            gate: decisions.gate,
            opens_after: view.raft.opens_at().map_or(Duration::ZERO, |at| at - confirmed),
            awaits_runs: self.awaits_runs(),
        })
    }

    /// Records that [`Step::BeginRound`] has begun this round. Returns whether the round is already complete.
    pub(super) fn on_round_begun(&mut self, view: &View<'_>, round: Round) -> bool {
        let is_complete = view.raft.completed_round() >= round;
        self.rounds.begin(view.now, view.config, round, is_complete);
        is_complete
    }

    /// Handles the reply of a follower or learner. If the reply completes a round, returns when that round began.
    pub(super) fn on_reply(&mut self, view: &View<'_>, from: RaftId) -> Option<Instant> {
        self.last_contact.insert(from, view.now);
        if let Some(leadership) = view.raft.leadership()
            && leadership
                .peers()
                .all(|(_, peer)| peer.round() == leadership.round())
        {
            self.rounds.on_answered_by_all(view.now, view.config);
        }
        self.rounds.complete(view.raft.completed_round())
    }

    /// Returns whether a change of seats only waits for replies.
    pub(super) fn awaits_seat_change(&self, view: &View<'_>) -> bool {
        !self.leaving.is_empty() || (!self.learners.is_empty() && has_empty_seat(view))
    }

    /// Check-quorum (Ongaro 2014, section 6.2): a leader that no quorum follows steps down and serves no clients.
    pub(super) fn has_lost_quorum(&self, view: &View<'_>) -> bool {
        let silence = view.now - self.rounds.confirmed().unwrap_or(self.since);
        silence >= view.config.tuning.election_timeout * 2 && view.raft.rules().quorum() > 1
    }

    /// Updates the list of learners: voters without a group, and voters of this group without a seat.
    pub(super) fn update_learners(&mut self, view: &View<'_>) -> Vec<Step> {
        let mut steps = Vec::new();
        // A replica that joins a group without a quorum cannot help to bootstrap the replacement of that group.
        let is_recent = |confirmed| view.now - confirmed < view.config.tuning.election_timeout;
        if !self.rounds.confirmed().is_some_and(is_recent) {
            return steps;
        }
        let desired: Vec<RaftId> = view
            .connected_voters()
            .filter(|voter| voter.log.is_none() || voter.group() == view.raft.group())
            .filter(|voter| !voter.leaving && !view.is_seated(voter.raft_id))
            .map(|voter| voter.raft_id)
            .take(MAX_LEARNERS)
            .collect();
        for (peer, _) in view.raft.leadership().into_iter().flat_map(Leadership::peers) {
            if !view.is_seated(peer) && !desired.contains(&peer) {
                self.learners.remove(&peer);
                self.last_contact.remove(&peer);
                steps.push(Step::RemoveLearner(peer));
            }
        }
        for learner in desired {
            if let Entry::Vacant(entry) = self.learners.entry(learner) {
                entry.insert(view.now);
                // A learner needs rounds to take a seat.
                self.rounds.end_calm(view.now, view.config);
            }
            steps.push(Step::AddLearner(learner));
        }
        steps
    }

    /// Fills an empty seat with a learner, or empties a seat. A seat is emptied only for a learner that can take it,
    /// or as the permission for a voter to leave. In all other cases the group would lose a vote when a voter that
    /// was only unreachable returns.
    pub(super) fn update_seats(&mut self, view: &View<'_>) -> Option<Step> {
        self.notice_leaving_seats(view);
        let learner = self.next_learner(view);
        if has_empty_seat(view) && learner.is_some() {
            return learner.map(Step::FillSeat);
        }
        let replaced = learner.and_then(|_| self.least_active_seat(view));
        let mut leaving = self.leaving.iter().map(|(&seat, &round)| (seat, round));
        let leaving =
            leaving.find(|&(seat, round)| view.is_seated(seat) && self.can_spare(view, seat, round));
        replaced.or(leaving.map(|(seat, _)| seat)).map(Step::EmptySeat)
    }

    /// Records the round in which the leader noticed that a seat leaves. The next round begins at once. It shows
    /// whether a quorum answers without that seat.
    fn notice_leaving_seats(&mut self, view: &View<'_>) {
        for seat in view.seats() {
            // A node that holds locks keeps its seat and its vote until all holders have stopped.
            if view.announcement_of(seat.node).is_some_and(|last| last.leaving)
                && view.locks.table().tokens_of(seat).is_empty()
                && let Entry::Vacant(entry) = self.leaving.entry(seat)
            {
                entry.insert(view.raft.leadership().map_or(0, Leadership::round));
                self.rounds.expedite(view.now);
            }
        }
    }

    /// Returns the learner that has waited longest, of the learners that can take a seat.
    fn next_learner(&self, view: &View<'_>) -> Option<RaftId> {
        let is_ready = |learner| view.raft.can_take_seat(learner) && self.is_responsive(view, learner);
        let ready = self.learners.iter().filter(|&(&learner, _)| is_ready(learner));
        let (_, learner) = ready.map(|(&learner, &since)| (since, learner)).min()?;
        Some(learner)
    }

    /// Returns the seat that a learner should take: a seat whose replica has ended, or else the longest silent seat.
    fn least_active_seat(&self, view: &View<'_>) -> Option<RaftId> {
        view.seats()
            .filter(|&seat| seat != view.raft.id() && self.can_spare(view, seat, 0))
            .filter(|&seat| view.has_ended(seat) || !self.is_responsive(view, seat))
            .max_by_key(|&seat| (view.has_ended(seat), self.silence(view.now, seat), seat))
    }

    /// Returns whether a quorum without `seat` has answered a round after `round`, and still answers.
    fn can_spare(&self, view: &View<'_>, seat: RaftId, round: Round) -> bool {
        let answers = |other: RaftId| {
            let progress = view
                .raft
                .leadership()
                .and_then(|leadership| leadership.peer(other));
            progress.map_or(0, Progress::round) > round && self.is_responsive(view, other)
        };
        let others = view.seats().filter(|&other| other != seat);
        others
            .filter(|&other| other == view.raft.id() || answers(other))
            .count()
            >= view.raft.rules().quorum()
    }

    pub(super) fn end_handover_if_complete(&mut self, view: &View<'_>) -> Option<Step> {
        self.handover.end_if_complete(view).then_some(Step::EndHandover)
    }

    pub(super) fn resend_snapshots_if_due(&mut self, view: &View<'_>) -> Option<Step> {
        if self.resend_at > view.now {
            return None;
        }
        self.resend_at = view.now + view.config.tuning.consensus_heartbeat * 2;
        Some(Step::ResendSnapshots)
    }

    pub(super) fn begin_round_if_due(&mut self, view: &View<'_>) -> Option<Step> {
        (self.rounds.poll_timeout() <= view.now).then_some(Step::BeginRound)
    }

    /// Drops the records of replicas that are no longer followers or learners.
    pub(super) fn prune(&mut self, leadership: &Leadership) {
        self.last_contact
            .retain(|&peer, _| leadership.peer(peer).is_some());
        self.learners.retain(|&peer, _| leadership.peer(peer).is_some());
        self.leaving.retain(|&peer, _| leadership.peer(peer).is_some());
    }

    #[cfg(feature = "simulation")]
    pub(super) fn follower_count(&self) -> usize {
        self.last_contact.len().max(self.learners.len())
    }
}

fn has_empty_seat(view: &View<'_>) -> bool {
    view.seats().count() < view.raft.rules().seats()
}

#[cfg(test)]
mod tests {
    use super::super::announcement::Announcement;
    use super::super::testing::{NOW, Tested, announcement, replica};
    use super::super::view::view;
    use super::*;

    #[test]
    fn staying_voter_becomes_learner_only_while_leader_has_quorum() {
        let mut node = Tested::leader(1);
        node.hear(NOW, announcement(2));
        node.hear(
            NOW,
            Announcement {
                leaving: true,
                ..announcement(3)
            },
        );
        let view = view!(node.state, NOW, &node.config);
        let mut leader = Leader::new(view, view.raft.leadership().unwrap());
        assert_eq!(leader.update_learners(view), [Step::AddLearner(replica(2))]);
        let now = NOW + node.config.tuning.election_timeout;
        assert_eq!(leader.update_learners(&View { now, ..*view }), []);
    }

    #[test]
    fn snapshots_are_resent_at_every_second_heartbeat() {
        let node = Tested::leader(1);
        let view = view!(node.state, NOW, &node.config);
        let mut leader = Leader::new(view, view.raft.leadership().unwrap());
        let resends = [10, 11, 12].map(|heartbeats| {
            let now = NOW + node.config.tuning.consensus_heartbeat * heartbeats;
            leader.resend_snapshots_if_due(&View { now, ..*view }).is_some()
        });
        assert_eq!(resends, [true, false, true]);
    }
}
