//! The bootstrap of a group with fixed seats: when a fresh node becomes a candidate, and which candidate it votes for.

use super::election_timeout;
use super::founding::{fresh_peers, is_fresh};
use super::view::View;
use crate::base::{Instant, RaftId};
use crate::crypto::Rng;
use crate::log::debug;
use crate::raft::Replica;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;

/// A step that a [`Search`] wants the replica to take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    BecomeCandidate,
    RequestVote(RaftId),
    /// Remove the vote of a voter that has become silent.
    RemoveVote(RaftId),
    /// Withdraw for lack of votes.
    GiveUp,
    CreateGroup,
}

/// An attempt of this replica to bootstrap a group.
#[derive(Debug)]
struct Candidacy {
    since: Instant,
    /// When the candidate gives up if it lacks votes.
    until: Instant,
    /// When the next requests for votes are sent.
    request_at: Instant,
    /// Since when the candidate has enough votes.
    quorum_since: Option<Instant>,
    /// When the last vote of each voter arrived.
    voters: BTreeMap<RaftId, Instant>,
}

impl Candidacy {
    /// Counts the votes. Returns the step that ends the candidacy, if the result is certain.
    fn count_votes(&mut self, view: &View<'_>) -> Option<Step> {
        let (votes, rules) = (self.voters.len() + 1, view.raft.rules());
        if votes < rules.bootstrap_quorum() {
            self.quorum_since = None;
            return (self.until <= view.now).then_some(Step::GiveUp);
        }
        let waited = view.now - *self.quorum_since.get_or_insert(view.now);
        (votes >= rules.seats() || waited >= view.config.tuning.bootstrap_wait).then_some(Step::CreateGroup)
    }
}

/// The state of a node while it has no group.
#[derive(Debug, Default)]
pub(super) struct Search {
    candidacy: Option<Candidacy>,
    /// The last candidate that this replica voted for, and the time of the vote.
    vote: Option<(RaftId, Instant)>,
    /// Whether the last candidacy failed for lack of votes. Other nodes then get the next chance.
    has_given_up: bool,
}

impl Search {
    pub(super) const fn is_candidate(&self) -> bool {
        self.candidacy.is_some()
    }

    pub(super) fn withdraw(&mut self) {
        self.candidacy = None;
    }

    /// Handles that this node has become [fresh](is_fresh).
    pub(super) const fn on_fresh(&mut self) {
        self.has_given_up = false;
    }

    /// Returns the candidate that this replica is bound to by its vote. The candidate repeats its requests, and each
    /// new vote binds for another `election_timeout`.
    fn voted_candidate(&self, view: &View<'_>) -> Option<RaftId> {
        let (candidate, voted_at) = self.vote?;
        (view.now - voted_at < view.config.tuning.election_timeout).then_some(candidate)
    }

    /// Returns whether this replica votes for a candidate now.
    pub(super) fn would_vote_for(&self, view: &View<'_>, candidate: RaftId) -> bool {
        if !is_fresh(view) {
            return false;
        }
        let Some(own) = &self.candidacy else {
            return self.voted_candidate(view).is_none_or(|voted| voted == candidate);
        };
        // A candidate without enough votes votes for a rival with a lower id. It also votes for a rival with a higher
        // id if it has received no vote within two heartbeats, because the rival then has the votes.
        let is_late = view.now - own.since >= view.config.tuning.consensus_heartbeat * 2;
        let is_outvoted = is_late && own.voters.is_empty();
        own.quorum_since.is_none() && (candidate < view.raft.id() || is_outvoted)
    }

    /// Records that this replica has voted for a candidate.
    pub(super) fn on_vote_sent(&mut self, now: Instant, candidate: RaftId) {
        self.candidacy = None;
        self.vote = Some((candidate, now));
    }

    /// Records a vote for this replica, if the replica has counted it. Returns whether it has.
    pub(super) fn on_vote_received(&mut self, now: Instant, raft: &Replica, voter: RaftId) -> bool {
        if let Some(candidacy) = &mut self.candidacy
            && counted_voters(raft).any(|counted| counted == voter)
        {
            candidacy.voters.insert(voter, now);
            return true;
        }
        false
    }

    /// Lets a fresh node become a candidate, continue as a candidate, or end its candidacy.
    pub(super) fn handle_timeout(
        &mut self,
        view: &View<'_>,
        election_at: Instant,
        rng: &mut Rng,
    ) -> Vec<Step> {
        debug_assert!(is_fresh(view));
        let (now, tuning) = (view.now, &view.config.tuning);
        let mut steps = Vec::new();
        if let Some(candidacy) = &self.candidacy {
            debug_assert!(candidacy.voters.keys().copied().eq(counted_voters(view.raft)));
        } else if self.should_become_candidate(view, election_at) {
            debug!(
                "group",
                fresh_peers = fresh_peers(view).count(),
                "asking for votes to create a group"
            );
            steps.push(Step::BecomeCandidate);
            self.candidacy = Some(Candidacy {
                since: now,
                until: now + election_timeout(rng, view.config.tuning.election_timeout) * 2,
                request_at: now,
                quorum_since: None,
                voters: BTreeMap::new(),
            });
        }
        let Some(candidacy) = &mut self.candidacy else {
            return steps;
        };
        candidacy.voters.retain(|&voter, &mut voted_at| {
            let is_silent = voted_at <= now - tuning.election_timeout;
            steps.extend(is_silent.then_some(Step::RemoveVote(voter)));
            !is_silent
        });
        if let Some(end) = candidacy.count_votes(view) {
            debug!("group", outcome = ?end, voters = ?candidacy.voters.keys(), "bootstrap votes counted");
            self.candidacy = None;
            self.has_given_up |= end == Step::GiveUp;
            steps.push(end);
        } else if candidacy.request_at <= now {
            candidacy.request_at = now + tuning.consensus_heartbeat;
            steps.extend(fresh_peers(view).map(Step::RequestVote));
        }
        steps
    }

    /// Once all N voters are fresh, the voter with the lowest id becomes the candidate. Before that, nodes may disagree
    /// on which id is the lowest. Then, and after a failed attempt, a node waits for its election timeout.
    fn should_become_candidate(&self, view: &View<'_>, election_at: Instant) -> bool {
        let (fresh, rules) = (fresh_peers(view).count() + 1, view.raft.rules());
        if fresh < rules.bootstrap_quorum() || self.voted_candidate(view).is_some() {
            return false;
        }
        let is_lowest = fresh_peers(view).all(|peer| view.raft.id() < peer);
        (fresh >= rules.seats() && is_lowest && !self.has_given_up) || election_at <= view.now
    }

    pub(super) fn poll_timeout(&self, view: &View<'_>, election_at: Instant) -> Option<Instant> {
        if let Some(candidacy) = &self.candidacy {
            let create_at = candidacy
                .quorum_since
                .map(|since| since + view.config.tuning.bootstrap_wait);
            return Some(candidacy.request_at.min(create_at.unwrap_or(candidacy.until)));
        }
        let tuning = &view.config.tuning;
        let delay_end = Some(view.started + tuning.bootstrap_delay);
        let vote_end = self.vote.map(|(_, voted_at)| voted_at + tuning.election_timeout);
        let waits = [delay_end, vote_end, is_fresh(view).then_some(election_at)];
        waits.into_iter().flatten().find(|&end| end > view.now)
    }
}

/// Returns the voters that the replica has counted for its candidacy.
fn counted_voters(raft: &Replica) -> impl Iterator<Item = RaftId> {
    raft.candidacy()
        .current()
        .into_iter()
        .flat_map(|(_, voters)| voters)
}

#[cfg(test)]
mod tests {
    use super::super::announcement::Announcement;
    use super::super::testing::{NOW, Tested, announcement, replica};
    use super::super::view::view;
    use super::*;
    use crate::base::Duration;

    #[test]
    fn lowest_of_all_fresh_voters_becomes_candidate_unless_it_has_voted() {
        let mut node = Tested::new(1, 3);
        for name in [2, 3] {
            node.hear(
                NOW,
                Announcement {
                    fresh: true,
                    ..announcement(name)
                },
            );
        }
        let (view, mut search) = (view!(node.state, NOW, &node.config), Search::default());
        search.on_vote_sent(NOW, replica(3));
        assert!(search.would_vote_for(view, replica(3)) && !search.would_vote_for(view, replica(2)));
        assert_eq!(search.handle_timeout(view, NOW, &mut node.state.rng), []);
        let mut candidate = Search::default();
        let steps = candidate.handle_timeout(view, Instant::FAR_FUTURE, &mut node.state.rng);
        let [second, third] = [2, 3].map(|name| Step::RequestVote(replica(name)));
        assert_eq!(steps, [Step::BecomeCandidate, second, third]);
        assert!(candidate.is_candidate() && !search.is_candidate());
    }

    #[test]
    fn vote_binds_for_one_election_timeout() {
        let (mut node, mut search) = (Tested::new(1, 3), Search::default());
        search.on_vote_sent(NOW, replica(3));
        let end = NOW + node.config.tuning.election_timeout;
        for (now, is_free) in [(end - Duration::from_millis(1), false), (end, true)] {
            let fresh = Announcement {
                fresh: true,
                ..announcement(2)
            };
            node.hear(now, fresh);
            let view = view!(node.state, now, &node.config);
            assert_eq!(search.would_vote_for(view, replica(2)), is_free);
        }
    }

    #[test]
    fn candidate_without_votes_gives_others_the_next_chance() {
        let (mut node, mut search) = (Tested::new(1, 3), Search::default());
        let mut steps_at = |now| {
            for name in [2, 3] {
                node.hear(
                    now,
                    Announcement {
                        fresh: true,
                        ..announcement(name)
                    },
                );
            }
            search.handle_timeout(
                view!(node.state, now, &node.config),
                Instant::FAR_FUTURE,
                &mut node.state.rng,
            )
        };
        assert_eq!(steps_at(NOW).first(), Some(&Step::BecomeCandidate));
        let later = NOW + Duration::from_secs(10);
        assert_eq!(steps_at(later), [Step::GiveUp]);
        assert_eq!(steps_at(later), []);
    }
}
