//! Which replicas a leader sends the log to, and which replicas get a seat.

use super::plan::{self, Learners, Seat, SeatLimit};
use super::{Leader, MAX_LEARNERS, Step};
use crate::base::{Instant, LockMode, RaftId};
use crate::group::view::View;
use crate::group::{standby, witness};
use crate::raft::{Leadership, Progress, Round};
use alloc::collections::btree_map::Entry;
use alloc::vec::Vec;

/// Number of learners beyond `max_voters`, which can replace failed seats at once. Each costs as much as a seat.
const SPARE_LEARNERS: usize = 2;

impl Leader {
    /// Updates the list of learners: voters without a group, and voters of this group without a seat.
    pub(in crate::group) fn update_learners(&mut self, view: &View<'_>) -> Vec<Step> {
        let mut steps = Vec::new();
        // A replica that joins a group without a quorum cannot help to bootstrap the replacement of that group.
        let is_recent = |confirmed| view.now - confirmed < view.config.tuning.election_timeout;
        if !self.rounds.confirmed().is_some_and(is_recent) {
            return steps;
        }
        let desired = self.desired_learners(view);
        for (peer, _) in view.raft.leadership().into_iter().flat_map(Leadership::peers) {
            if !view.is_seated(peer) && !desired.contains(&peer) {
                self.learners.remove(&peer);
                self.contacts.remove(&peer);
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

    fn desired_learners(&mut self, view: &View<'_>) -> Vec<RaftId> {
        let mut desired: Vec<RaftId> = view
            .connected_voters()
            .filter(|voter| voter.log.is_none() || voter.group() == view.raft.group())
            .filter(|voter| voter.stays() && !view.is_seated(voter.raft_id))
            .map(|voter| voter.raft_id)
            .collect();
        let mut limit = MAX_LEARNERS;
        if !view.has_fixed_seats() {
            let staying = view.seats().filter(|&seat| !is_leaving(view, seat)).count();
            limit = usize::from(view.config.max_voters).saturating_sub(staying) + SPARE_LEARNERS;
            self.lacks_learners = desired.len() < limit;
            // Learners that answer keep their place, and silent learners make room for other voters.
            desired.sort_by_key(|&voter| match self.learners.contains_key(&voter) {
                true if self.is_responsive(view, voter) => 0,
                false => 1,
                true => 2,
            });
        }
        desired.truncate(limit);
        desired
    }

    /// Returns the next change of seats.
    pub(in crate::group) fn update_seats(&mut self, view: &View<'_>) -> Option<Step> {
        if view.has_fixed_seats() {
            self.keep_seats_filled(view)
        } else {
            self.follow_replicas(view)
        }
    }

    /// Fills an empty seat with a learner, or empties a seat. A seat is emptied only for a learner that can take it,
    /// or as the permission for a voter to leave. In all other cases the group would lose a vote when a voter that
    /// was only unreachable returns.
    fn keep_seats_filled(&mut self, view: &View<'_>) -> Option<Step> {
        self.notice_leaving_seats(view);
        let has_empty_seat = view.seats().count() < view.raft.rules().seats();
        self.awaits_seat_change = !self.leaving.is_empty() || (!self.learners.is_empty() && has_empty_seat);
        // A learner can only replace the seat with its name, if the seats have names.
        let namesake = |learner| view.raft.seat_with_name_of(learner);
        let is_replaceable =
            |seat| seat != view.raft.id() && !self.answers(view, seat) && self.can_spare(view, seat, 0);
        let learners = self.ready_learners(view);
        let learner = learners
            .filter(|&(_, learner)| namesake(learner).is_none_or(is_replaceable))
            .min();
        let replaced = match learner.map(|(_, learner)| (learner, namesake(learner))) {
            Some((learner, None)) if has_empty_seat => return Some(Step::FillSeat(learner)),
            Some((_, None)) => view
                .seats()
                .filter(|&seat| is_replaceable(seat))
                .max_by_key(|&seat| (view.has_ended(seat), self.silence(view.now, seat), seat)),
            Some((_, namesake)) => namesake,
            None => None,
        };
        let mut leaving = self.leaving.iter().map(|(&seat, &round)| (seat, round));
        let leaving =
            leaving.find(|&(seat, round)| view.is_seated(seat) && self.can_spare(view, seat, round));
        replaced.or(leaving.map(|(seat, _)| seat)).map(Step::EmptySeat)
    }

    /// Returns the next step of the [plan](plan::plan) for seats that follow the number of replicas.
    fn follow_replicas(&mut self, view: &View<'_>) -> Option<Step> {
        let tuning = &view.config.tuning;
        let seat = |id| {
            let is_leader = id == view.raft.id();
            let has_failed = || view.has_ended(id) || self.silence(view.now, id) >= tuning.heartbeat_timeout;
            Seat {
                id,
                is_leader,
                is_leaving: is_leaving(view, id),
                answers: match standby::other_seat(view) {
                    Some(other) if other == id => !self.gives_up(view, other),
                    _ => self.answers(view, id),
                },
                is_gone: !is_leader && has_failed(),
            }
        };
        let seats: Vec<Seat> = view.seats().map(seat).collect();
        let is_spare = |&&learner: &&RaftId| {
            !view.is_seated(learner)
                && self.is_responsive(view, learner)
                && progress(view, learner).is_some_and(Progress::is_caught_up)
        };
        let spare = self.learners.keys().filter(is_spare).count();
        let limit = SeatLimit {
            max_voters: view.config.max_voters.into(),
            has_witness: view.mode() == LockMode::Witness,
        };
        let seeks_standby = limit.has_witness
            && matches!(seats[..], [only] if !only.is_leaving)
            && limit.target(1 + spare) == 2;
        // With two seats, the group ends if the new seat never answers. So that learner must have answered just now.
        let ready = self.ready_learners(view).filter(|&(_, learner)| {
            self.silence(view.now, learner) <= tuning.consensus_heartbeat
                && (!seeks_standby || self.has_passed_probation(view, learner))
        });
        let learners = Learners {
            count: self.learners.len(),
            spare,
            next: ready.min().map(|(_, learner)| learner),
        };
        let plan = plan::plan(&seats, learners, limit, |seat| self.can_spare(view, seat, 0));
        self.awaits_seat_change = plan.awaits_change;
        // A write that names a standby forbids all seat changes until a later write is confirmed.
        let may_name = !is_leaving(view, view.raft.id()) && !view.witness.is_failing();
        let named = view.locks.witness().record().and_then(|record| record.standby);
        let is_wanted = |&other: &RaftId| {
            plan.keeps_two_seats && (named == Some(other) || (may_name && can_stand_by(view, other)))
        };
        self.standby = view.locks.possible_standby().filter(is_wanted);
        plan.step
    }

    /// Returns whether a leader of two seats should go on without the other seat: it is down, silent or slow.
    fn gives_up(&self, view: &View<'_>, other: RaftId) -> bool {
        let timeout = view.config.tuning.election_timeout;
        // After a pause of this process, even a seat that seems silent first gets the time to answer a heartbeat.
        let limit = if self.is_responsive(view, other) {
            timeout
        } else {
            timeout / 2
        };
        let is_overdue = self
            .rounds
            .incomplete_since()
            .is_some_and(|since| view.now - since >= limit);
        standby::is_down(view, other) || is_overdue
    }

    /// Returns whether a learner may become the second of two seats. Only a reply ends the probation, so the learner
    /// was alive just before it gets the seat.
    fn has_passed_probation(&self, view: &View<'_>, learner: RaftId) -> bool {
        let kept_up = self
            .contacts
            .get(&learner)
            .map(|contact| contact.last - contact.since);
        kept_up >= Some(view.probation.length(view.now, view.config)) && can_stand_by(view, learner)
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

    /// Returns the learners that can take a seat, each after the time since which it is a learner.
    fn ready_learners(&self, view: &View<'_>) -> impl Iterator<Item = (Instant, RaftId)> {
        let learners = self.learners.iter().map(|(&learner, &since)| (since, learner));
        learners.filter(|&(_, learner)| view.raft.can_take_seat(learner) && self.is_responsive(view, learner))
    }

    /// Returns whether a seat is the leader's own, or has replied recently and has not ended since.
    fn answers(&self, view: &View<'_>, seat: RaftId) -> bool {
        seat == view.raft.id() || (!view.has_ended(seat) && self.is_responsive(view, seat))
    }

    /// Returns whether a quorum of the seats without `seat` has answered a round after `round`, and still answers.
    fn can_spare(&self, view: &View<'_>, seat: RaftId, round: Round) -> bool {
        let answers = |other: RaftId| {
            other == view.raft.id()
                || (progress(view, other).map_or(0, Progress::round) > round
                    && self.is_responsive(view, other))
        };
        let others = || view.seats().filter(|&other| other != seat);
        others().filter(|&other| answers(other)).count() >= view.raft.rules().quorum(others().count())
    }
}

fn progress<'a>(view: &View<'a>, peer: RaftId) -> Option<&'a Progress> {
    view.raft.leadership()?.peer(peer)
}

/// Returns whether a replica reports that it could promote itself.
pub(super) fn can_stand_by(view: &View<'_>, replica: RaftId) -> bool {
    let last = view.announcement_of(replica.node);
    last.is_some_and(|last| last.raft_id == replica && last.can_stand_by)
}

/// Returns whether a seat has to be replaced. That includes a leader that yields to a replica which reaches the witness.
fn is_leaving(view: &View<'_>, seat: RaftId) -> bool {
    if seat == view.raft.id() {
        return view.is_leaving || witness::yields(view);
    }
    view.peers.is_leaving(seat.node)
}
