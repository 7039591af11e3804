//! Decides when this node bootstraps a group, and which candidate it votes for.

use super::Group;
use crate::base::{BootstrapRefusal, Config, Duration, Instant, ReplicaId};
use crate::event::Event;
use crate::locks::Actions;
use crate::outbox::Context;
use crate::raft::BootstrapError;
use crate::raft::Envelope;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;

/// An attempt of this replica to bootstrap a group.
#[derive(Debug)]
pub(super) struct Candidacy {
    since: Instant,
    /// When the candidate withdraws if it lacks votes.
    until: Instant,
    /// When the next requests for votes are sent.
    heartbeat_at: Instant,
    /// Since when the candidate has enough votes.
    quorum_since: Option<Instant>,
    /// When the last vote of each voter arrived.
    voters: BTreeMap<ReplicaId, Instant>,
}

impl Group {
    /// Returns whether this node can take part in a bootstrap: it has searched for a group and found none, and
    /// nothing forbids a new one.
    pub(super) fn is_fresh(&self, now: Instant, config: &Config) -> bool {
        let has_leader = self.sightings.live(now, config).next().is_some();
        self.locks.raft().is_eligible()
            && self.locks.raft().group().is_none()
            && self.leaving.is_none()
            && self.cluster.ready
            && now - self.started >= config.tuning.bootstrap_delay
            && !has_leader
            && self.takes_part()
            && !self.awaits_successor(now, config)
            && self.refusal().is_none()
    }

    /// Returns the reason why no group may be bootstrapped, if there is one.
    pub(super) fn refusal(&self) -> Option<BootstrapRefusal> {
        if let Some(id) = self.cluster.quarantined {
            return Some(BootstrapRefusal::OtherSettings { id });
        }
        let (seen, allowed) = self.too_many_voters()?;
        Some(BootstrapRefusal::TooManyVoters { seen, allowed })
    }

    /// Returns the number of voters present and its maximum, if there are too many.
    pub(super) fn too_many_voters(&self) -> Option<(usize, usize)> {
        let rules = self.locks.raft().rules();
        let (seen, allowed) = (self.cluster.voters, rules.max_voters());
        (!rules.is_best_effort() && seen > allowed).then_some((seen, allowed))
    }

    /// Reports surplus voters once they have stayed for long. This needs no timer: a node announces itself regularly.
    pub(super) fn update_surplus(&mut self, cx: &mut Context<'_>) {
        let too_many = self.too_many_voters();
        if self.surplus.update(cx.now, too_many.is_some())
            && let Some((seen, allowed)) = too_many
        {
            cx.events.push_back(Event::SurplusVoters { seen, allowed });
        }
    }

    /// Returns the candidate that this replica is bound to by its vote. The candidate repeats its requests, and each
    /// new vote binds for another `election_timeout`.
    fn voted_candidate(&self, now: Instant, config: &Config) -> Option<ReplicaId> {
        let (candidate, voted_at) = self.bootstrap_vote?;
        (now - voted_at < config.tuning.election_timeout).then_some(candidate)
    }

    /// Returns whether this replica votes for a bootstrap candidate now.
    pub(super) fn would_vote_for(&self, cx: &Context<'_>, candidate: ReplicaId) -> bool {
        if !self.is_fresh(cx.now, cx.config) {
            return false;
        }
        match (&self.candidacy, self.voted_candidate(cx.now, cx.config)) {
            // A candidate without enough votes votes for another one with a lower id. It also votes for one with a
            // higher id if no vote arrived within two heartbeats: in that case the other one has enough votes.
            (Some(candidacy), _) => {
                let due = cx.now - candidacy.since >= cx.config.tuning.consensus_heartbeat * 2;
                let outvoted = due && candidacy.voters.is_empty();
                candidacy.quorum_since.is_none() && (candidate < self.locks.raft().id() || outvoted)
            }
            (None, Some(voted)) => candidate == voted,
            (None, None) => true,
        }
    }

    /// Records the arrival of a vote for this replica's candidacy.
    pub(super) fn record_vote(&mut self, now: Instant, envelope: &Envelope) {
        let counted = |(_, mut voters): (u64, _)| Iterator::any(&mut voters, |voter| voter == envelope.from);
        if let Some(candidacy) = &mut self.candidacy
            && self.locks.raft().candidacy().current().is_some_and(counted)
        {
            candidacy.voters.insert(envelope.from, now);
            self.wake_now = true;
        }
    }

    pub(super) fn fresh_peers(&self, now: Instant, config: &Config) -> Vec<ReplicaId> {
        let announcements = self.voter_announcements(now, config);
        announcements
            .filter(|(peer, announcement)| peer.open && announcement.fresh)
            .map(|(_, announcement)| announcement.replica_id)
            .collect()
    }

    /// Returns the number of nodes that are ready for a bootstrap, including this one.
    pub(super) fn fresh_count(&self, now: Instant, config: &Config) -> usize {
        self.fresh_peers(now, config).len() + usize::from(self.is_fresh(now, config))
    }

    /// Runs the bootstrap of a node without a group: becomes a candidate, continues as one, or withdraws.
    pub(super) fn bootstrap(&mut self, cx: &mut Context<'_>) {
        self.update_refusal(cx);
        if !self.is_fresh(cx.now, cx.config) {
            self.candidacy = None;
            self.drive(cx, |raft, _| raft.withdraw());
            return;
        }
        if !self.last_state.fresh {
            // `handle_changes` first has to announce that this node is fresh, and to start its election timeout.
            return;
        }
        let fresh = self.fresh_peers(cx.now, cx.config);
        if self.candidacy.is_some() {
            return self.continue_candidacy(cx, &fresh);
        }
        let enough = fresh.len() + 1 >= self.locks.raft().rules().bootstrap_quorum();
        if !enough || self.voted_candidate(cx.now, cx.config).is_some() {
            return;
        }
        // Once all N voters are ready, the one with the lowest id becomes the candidate. Before that, nodes may
        // disagree on which id is the lowest. Then, or after a failed attempt, a node becomes a candidate when its
        // election timeout has passed.
        let lowest = fresh.iter().all(|&peer| self.locks.raft().id() < peer);
        let timed_out = self.election_at <= cx.now;
        let may_start = if self.locks.raft().rules().is_best_effort() {
            // The number of voters is unknown. The election timeout gives nodes that start together the time to find
            // each other.
            lowest && timed_out
        } else {
            let all = fresh.len() + 1 >= self.locks.raft().rules().seats();
            (all && !self.was_candidate && lowest) || timed_out
        };
        if may_start && self.drive(cx, |raft, _| raft.start_bootstrap()) {
            self.candidacy = Some(Candidacy {
                since: cx.now,
                until: cx.now + self.election_timeout(cx.config) * 2,
                heartbeat_at: cx.now,
                quorum_since: None,
                voters: BTreeMap::new(),
            });
            self.continue_candidacy(cx, &fresh);
        }
    }

    /// Drops silent voters and counts the votes. Then creates the group, or repeats the requests.
    fn continue_candidacy(&mut self, cx: &mut Context<'_>, fresh: &[ReplicaId]) {
        let (now, rules) = (cx.now, *self.locks.raft().rules());
        let stale = now - cx.config.tuning.election_timeout;
        let voters = self.candidacy.iter().flat_map(|candidacy| &candidacy.voters);
        let silent: Vec<ReplicaId> = voters
            .filter(|&(_, &at)| at <= stale)
            .map(|(&voter, _)| voter)
            .collect();
        for voter in silent {
            self.drive(cx, |raft, _| raft.remove_vote(voter));
        }
        let Some(candidacy) = &mut self.candidacy else {
            return;
        };
        candidacy.voters.retain(|_, &mut at| at > stale);
        let votes = candidacy.voters.len() + 1;
        if votes < rules.bootstrap_quorum() {
            candidacy.quorum_since = None;
            if candidacy.until <= now {
                (self.candidacy, self.was_candidate) = (None, true);
                self.drive(cx, |raft, _| raft.withdraw());
                self.election_at = now + self.election_timeout(cx.config);
                return;
            }
        } else {
            let since = *candidacy.quorum_since.get_or_insert(now);
            let may_wait = |candidacy: &Candidacy| now - since < self.bootstrap_wait(candidacy, cx.config);
            if votes >= rules.seats() || !self.candidacy.as_ref().is_some_and(may_wait) {
                return self.create_group(cx);
            }
        }
        if let Some(candidacy) = self
            .candidacy
            .as_mut()
            .filter(|candidacy| candidacy.heartbeat_at <= now)
        {
            candidacy.heartbeat_at = now + cx.config.tuning.consensus_heartbeat;
            for &peer in fresh {
                self.drive(cx, |raft, out| raft.request_bootstrap_vote(peer, out));
            }
        }
    }

    /// Returns how long a candidate with enough votes waits for the remaining ones. With all votes, the new group
    /// opens without a grace period. So the wait is longer if more voters are present: they may first have to abandon
    /// a group that has ended.
    fn bootstrap_wait(&self, candidacy: &Candidacy, config: &Config) -> Duration {
        let rules = self.locks.raft().rules();
        let others_present = self.cluster.voters > candidacy.voters.len() + 1;
        let may_skip = rules.surge == 0 && !rules.allow_observers && !config.external_holders;
        if others_present && may_skip {
            config.tuning.bootstrap_wait + config.tuning.heartbeat_timeout * 2
        } else {
            config.tuning.bootstrap_wait
        }
    }

    fn create_group(&mut self, cx: &mut Context<'_>) {
        let wall = self.locks.wall(cx.now);
        let mut actions = Actions::default();
        match self.locks.create_group(cx.now, wall, &mut actions) {
            Ok(_) => {
                cx.stats.groups_bootstrapped += 1;
                self.wait_began = true;
            }
            Err(BootstrapError::TooFewVotes) => self.drive(cx, |raft, _| raft.withdraw()),
            Err(BootstrapError::TokensExhausted) => {
                self.drive(cx, |raft, _| raft.withdraw());
                self.set_refusal(cx, Some(BootstrapRefusal::TokensExhausted));
            }
        }
        self.candidacy = None;
        self.election_at = cx.now + self.election_timeout(cx.config);
        self.apply(cx, actions);
    }

    /// Reports the reason for a refusal once, if this node could otherwise take part in a bootstrap.
    fn update_refusal(&mut self, cx: &mut Context<'_>) {
        let can_bootstrap = self.locks.raft().is_eligible() && self.leaving.is_none() && self.cluster.ready;
        let has_leader = self.sightings.live(cx.now, cx.config).next().is_some();
        let refusal = self.refusal().filter(|_| can_bootstrap && !has_leader);
        if refusal.is_some() || self.reported_refusal != Some(BootstrapRefusal::TokensExhausted) {
            self.set_refusal(cx, refusal);
        }
    }

    pub(super) fn set_refusal(&mut self, cx: &mut Context<'_>, refusal: Option<BootstrapRefusal>) {
        if self.reported_refusal != refusal {
            self.reported_refusal = refusal;
            cx.events
                .extend(refusal.map(|reason| Event::BootstrapRefused { reason }));
        }
    }

    /// Returns when a node without a group has to act next.
    pub(super) fn bootstrap_timeout(&self, now: Instant, config: &Config) -> Option<Instant> {
        if let Some(candidacy) = &self.candidacy {
            let wait = self.bootstrap_wait(candidacy, config);
            let enough = candidacy.quorum_since.map(|since| since + wait);
            return Some(candidacy.heartbeat_at.min(enough.unwrap_or(candidacy.until)));
        }
        let delay_end = self.started + config.tuning.bootstrap_delay;
        if delay_end > now {
            return Some(delay_end);
        }
        let vote_end = self
            .bootstrap_vote
            .map(|(_, voted_at)| voted_at + config.tuning.election_timeout);
        match vote_end.filter(|&until| until > now) {
            Some(until) => Some(until),
            None => (self.is_fresh(now, config) && self.election_at > now).then_some(self.election_at),
        }
    }

    pub(super) const fn is_bootstrap_candidate(&self) -> bool {
        self.candidacy.is_some()
    }

    pub(super) const fn reported_refusal(&self) -> Option<BootstrapRefusal> {
        self.reported_refusal
    }
}
