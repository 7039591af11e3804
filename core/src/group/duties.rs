//! The participant's timer handler. Its parts decide which steps are due, and the methods here carry them
//! out. The files in `duties/` do the same for announcements, lock calls and witness calls.
//!
//! See `docs/design/group.md#one-pass`.

mod announcements;
mod locks;
mod witness;

use super::changes::ReplicaState;
use super::failover::{conflict, lost, standby};
use super::founding::{self, bootstrap, census, clocks};
use super::gossip::Sighting;
use super::leader::{self, Conditions, Leader};
use super::leaving::{self, Leaving};
use super::view::View;
use super::{Participant, Phase};
use crate::base::Instant;
use crate::config::{Config, LockMode};
use crate::context::Context;
use crate::event::{AbandonReason, ClusterEvent};
use crate::locks::{Actions, LockId};
use crate::log::debug;
use crate::raft::{BootstrapError, Replica, SeatChange};
use alloc::collections::BTreeSet;
use alloc::vec::Vec;

/// Borrows a participant's [`View`]. Unlike a method, this leaves the other fields free to be mutated.
macro_rules! view {
    ($participant:expr, $cx:expr) => {
        view!($participant, $cx.now, $cx.config)
    };
    ($participant:expr, $now:expr, $config:expr) => {
        &$crate::group::view::View {
            now: $now,
            config: $config,
            started: $participant.started,
            is_leaving: $participant.leaving.is_some(),
            cluster: &$participant.cluster,
            locks: &$participant.locks,
            raft: $participant.locks.raft(),
            peers: &$participant.gossip.peers,
            zones: &$participant.gossip.zones,
            sightings: &$participant.gossip.sightings,
            monitor: &$participant.current.monitor,
            silent: $participant.failover.silent(),
        }
    };
}
pub(super) use view;

impl Participant {
    /// Performs all steps that are due.
    pub(crate) fn handle_timeout(&mut self, cx: &mut Context<'_>) {
        let now = cx.now;
        if self.wakeup.at > now {
            return;
        }

        if self.has_only_traffic(now) {
            self.resume_backlog(cx);
            self.run_client_timers(cx);
            self.drive(cx, Replica::flush);
            self.handle_changes(cx);
            return;
        }
        self.wakeup.is_due = false;
        self.wakeup.handled_at = now;

        // The steps below compare the followers' logs with the whole of this one.
        self.resume_backlog(cx);
        self.locks.append_batch();

        // **SAFETY (grace)** The call that created the entry may have read the clock long before it did so.
        // This call's reading is newer than the entry, so the wait counts from here.
        if self.wakeup.wait_began {
            self.wakeup.wait_began = false;
            self.drive(cx, |raft, _| raft.wait_from(now));
        }

        self.gossip.expire_sightings(now, cx.config);
        self.current.monitor.prune_groups(&self.gossip.sightings);
        self.current.repair.handle_timeout(cx, &mut self.locks);
        if self.locks.raft().group().is_none() || !self.locks.raft().rules().has_fixed_seats() {
            self.reports.update_refusal(cx, view!(self, cx));
        }

        debug_assert!(ReplicaState::of(view!(self, cx)).has_phase_of(&self.current.replica));

        // A leader that has answered none of the probes is replaced without waiting for the election timeout.
        let is_leader_silent = self.failover.handle_timeout(now);
        if is_leader_silent && matches!(self.current.phase, Phase::Following) {
            self.failover.expedite_election(now);
        }

        match self.current.phase {
            Phase::Searching(_) => self.search(cx),
            Phase::Following => self.follow(cx),
            Phase::Leading(_) => self.lead(cx),
        }

        self.resolve_conflicts(cx);
        self.abandon_if_superseded(cx);
        self.replace_group_if_due(cx);

        // A node in `Alone` mode opens its group within this same instant. Hold the client back until then,
        // so that a request that does not wait does not fail first.
        let is_about_to_open = view!(self, cx).mode() == LockMode::Alone
            && !self.locks.raft().has_opened()
            && self.leaving.is_none();
        if !is_about_to_open {
            self.run_client_timers(cx);
        }
        self.run_lease_timers(cx);
        self.locks.append_batch();
        self.advance_leaving(cx);
        self.run_witness_timers(cx);

        // Flush last, so that all entries and commits from this pass share their messages.
        self.drive(cx, Replica::flush);
        self.handle_changes(cx);
        self.announce_if_due(cx);
    }

    /// Returns whether an open group has nothing due but its calls and entries, as in most passes of a busy node.
    fn has_only_traffic(&self, now: Instant) -> bool {
        let is_steady = self.current.replica.is_open && self.leaving.is_none() && !self.wakeup.wait_began;
        is_steady && !self.wakeup.is_due && now < self.wakeup.duties_at
    }

    /// Runs the bootstrap while this node has no group.
    fn search(&mut self, cx: &mut Context<'_>) {
        let view = view!(self, cx);
        if !view.has_fixed_seats() || !founding::may_vote(view) {
            self.withdraw(cx);
            return;
        }

        // Let `handle_changes` announce that this node is fresh, and start its election timer, first.
        if !self.current.replica.fresh {
            return;
        }
        let Phase::Searching(search) = &mut self.current.phase else {
            return;
        };

        for step in search.handle_timeout(view, self.failover.election_at(), &mut self.rng) {
            match step {
                bootstrap::Step::BecomeCandidate => {
                    let has_started = self.drive(cx, |raft, _| raft.start_bootstrap());
                    debug_assert!(has_started, "a fresh node is a voter without a group");
                }
                bootstrap::Step::RequestVote(to) => {
                    self.drive(cx, |raft, out| raft.request_bootstrap_vote(to, out))
                }
                bootstrap::Step::RemoveVote(voter) => self.drive(cx, |raft, _| raft.remove_vote(voter)),
                bootstrap::Step::GiveUp => {
                    self.withdraw(cx);
                    self.restart_election_timer(cx);
                }
                bootstrap::Step::CreateGroup => self.create_group(cx),
            }
        }
    }

    /// Ends this node's bootstrap candidacy, if it has one.
    fn withdraw(&mut self, cx: &mut Context<'_>) {
        if let Phase::Searching(search) = &mut self.current.phase {
            search.withdraw();
        }
        self.drive(cx, |raft, _| raft.withdraw());
    }

    fn create_group(&mut self, cx: &mut Context<'_>) {
        let wall = clocks::for_bootstrap(view!(self, cx));
        let founders = census::founders(view!(self, cx));

        let mut actions = Actions::default();
        match self.locks.create_group(cx.now, wall, founders, &mut actions) {
            Ok(_) => {
                debug!("group", "created a group");
                cx.stats.bootstraps += 1;
                self.wakeup.wait_began = true;
            }
            Err(BootstrapError::TooFewVotes) => self.withdraw(cx),
            Err(BootstrapError::TokensExhausted) => {
                self.withdraw(cx);
                self.reports.report_exhausted_tokens(cx);
            }
        }

        self.restart_election_timer(cx);
        self.apply(cx, actions);
    }

    /// Campaigns if the leader is silent.
    fn follow(&mut self, cx: &mut Context<'_>) {
        let now = cx.now;
        self.current.monitor.advance_bootstrap_wait(now);

        if self.current.monitor.has_bootstrap_failed(now) {
            self.abandon(cx, AbandonReason::NotBootstrapped);
        } else if self.failover.election_at() <= now {
            self.failover.on_election_timeout();
            self.restart_election_timer(cx);
            self.drive(cx, Replica::pre_campaign);
        }
    }

    /// Performs the leader's duties that are due. Each duty sees the replica as the previous one left it.
    fn lead(&mut self, cx: &mut Context<'_>) {
        let now = cx.now;
        let Phase::Leading(leader) = &self.current.phase else {
            return;
        };

        if leader.has_lost_quorum(view!(self, cx)) {
            debug!("group", "leader lost contact with a quorum");
            self.drive(cx, |raft, _| raft.step_down());
            self.restart_election_timer(cx);
            return;
        }

        if let Some(sighting) = self.own_sighting(now, cx.config) {
            self.current.monitor.record_sighting(sighting.confirmed);
        }

        if self.current.monitor.is_bootstrapped() {
            let conditions = self.conditions(now, cx.config);
            self.perform(cx, |leader, view| leader.update_learners(view, conditions));

            // Append entries only while no handover is under way, because a successor needs the whole log.
            if !self.is_handing_over() {
                let conditions = self.conditions(now, cx.config);
                self.perform(cx, |leader, view| leader.update_seats(view, conditions));
                self.perform(cx, Leader::end_handover_if_complete);
                self.perform(cx, Leader::lift_tokens);
            }
        }

        self.drive(cx, |raft, _| raft.open(now));
        self.perform(cx, Leader::resend_snapshots_if_due);
        self.perform(cx, Leader::begin_round_if_due);

        self.current.monitor.advance_bootstrap_wait(now);
        if self.current.monitor.has_bootstrap_failed(now) {
            self.abandon(cx, AbandonReason::NotBootstrapped);
        }
    }

    /// Returns what a leader needs to know of the other parts.
    fn conditions(&self, now: Instant, config: &Config) -> Conditions {
        let view = view!(self, now, config);
        Conditions {
            is_witness_failing: self.witness.is_failing(),
            is_witness_troubled: self.witness.is_troubled(view),
            yields: self.witness.yields(view),
            probation: self.probation.length(now, config),
        }
    }

    /// Returns this node's sighting of itself, if it is a leader with a quorum and a mandate.
    pub(super) fn own_sighting(&self, now: Instant, config: &Config) -> Option<Sighting> {
        let leader = self.current.phase.leader()?;
        leader.sighting(view!(self, now, config), self.conditions(now, config))
    }

    /// Asks the leader for the steps of one duty, and lets the replica take them.
    fn perform<Steps>(&mut self, cx: &mut Context<'_>, duty: impl FnOnce(&mut Leader, &View<'_>) -> Steps)
    where
        Steps: IntoIterator<Item = leader::Step>,
    {
        let Phase::Leading(leader) = &mut self.current.phase else {
            return;
        };

        for step in duty(leader, view!(self, cx)) {
            match step {
                leader::Step::AddLearner(id) => self.drive(cx, |raft, out| raft.add_learner(id, out)),
                leader::Step::RemoveLearner(id) => self.drive(cx, |raft, _| raft.remove_learner(id)),
                leader::Step::FillSeat(id) => self.change_seat(cx, SeatChange::Fill(id)),
                leader::Step::EmptySeat(id) => self.change_seat(cx, SeatChange::Empty(id)),
                leader::Step::LiftTokens(floor) => self.locks.lift_tokens(floor),
                leader::Step::EndHandover(end) => self.locks.end_handover(end.forgotten),
                leader::Step::ResendSnapshots => self.drive(cx, |raft, _| raft.resend_snapshots()),
                leader::Step::BeginRound => self.begin_round(cx),
            }
        }
    }

    fn change_seat(&mut self, cx: &mut Context<'_>, change: SeatChange) {
        // Emptying the second of two seats counts as its failure, unless it asked to leave.
        let gives_up = standby::other_seat(view!(self, cx)).is_some_and(|other| {
            change == SeatChange::Empty(other) && !self.gossip.peers.is_leaving(other.node)
        });

        let mut actions = Actions::default();
        let has_changed = self.locks.change_seat(cx.now, change, &mut actions);
        if has_changed {
            // The next change has to wait until the new seats have answered a round.
            self.expedite_round(cx);
            if gives_up {
                self.probation.record_failure(cx.now);
            }
            if let SeatChange::Empty(seat) = change
                && let Phase::Leading(leader) = &mut self.current.phase
            {
                leader.on_seat_emptied(view!(self, cx), seat);
            }
        }
        self.apply(cx, actions);
    }

    fn begin_round(&mut self, cx: &mut Context<'_>) {
        let round = self.drive(cx, Replica::heartbeat);
        self.has_heartbeat = true;

        if let Phase::Leading(leader) = &mut self.current.phase {
            let is_complete = leader.on_round_begun(view!(self, cx), round);
            if is_complete {
                self.current.monitor.record_quorum(cx.now);
            }
        }
    }

    /// Makes a leader start its next round at the end of this pass, so that all of the pass's steps share it.
    const fn expedite_round(&mut self, cx: &Context<'_>) {
        if let Phase::Leading(leader) = &mut self.current.phase {
            leader.expedite_round(cx.now);
        }
    }

    /// Resolves conflicts with all other groups that have a quorum.
    fn resolve_conflicts(&mut self, cx: &mut Context<'_>) {
        let view = view!(self, cx);
        let Some(ours) = view.raft.group() else {
            return;
        };

        // A group without a quorum is not in conflict, and `replace_group_if_due` deals with it. With a
        // witness, a sighting of another group is merely stale.
        if view.is_leaderless() || view.mode() == LockMode::Witness {
            return;
        }

        let others: Vec<Sighting> = view.other_groups().copied().collect();
        for other in others {
            let detected = self.current.monitor.report_group(cx, ours, &other);
            let as_leader = self.own_sighting(cx.now, cx.config);
            if conflict::must_yield(view!(self, cx), as_leader, &other, detected) {
                self.abandon(cx, AbandonReason::Conflict);
                return;
            }
        }
    }

    /// Abandons a lost group, or creates a group that needs neither votes nor a witness.
    fn replace_group_if_due(&mut self, cx: &mut Context<'_>) {
        // If this node bootstrapped a group in this same pass, the monitor has not switched to it yet.
        if self.locks.raft().group() != self.current.replica.group {
            return;
        }

        let Some(step) = self
            .current
            .founding
            .handle_timeout(view!(self, cx), self.calls.client.is_holder())
        else {
            return;
        };

        self.abandon(cx, AbandonReason::QuorumLost);
        if step == founding::Step::Create {
            let mut actions = Actions::default();
            match self.locks.create_best_effort_group(cx.now, &mut actions) {
                Ok(()) => cx.stats.bootstraps += 1,
                Err(_) => self.reports.report_exhausted_tokens(cx),
            }
            self.apply(cx, actions);
            self.handle_changes(cx);
        }
    }

    /// Abandons the group if another group has replaced it.
    fn abandon_if_superseded(&mut self, cx: &mut Context<'_>) {
        let view = view!(self, cx);
        if view.raft.group().is_some()
            && view.raft.group() == self.current.replica.group
            && lost::is_superseded(view)
        {
            self.abandon(cx, AbandonReason::Superseded);
        }
    }

    /// Abandons the group and continues with an empty log. The holders of its locks are told to stop.
    fn abandon(&mut self, cx: &mut Context<'_>, reason: AbandonReason) {
        let Some(group) = self.locks.raft().group() else {
            return;
        };

        self.stop_holders(cx, reason);
        self.calls.client.keep_runs(&self.locks.known_runs());
        cx.emit(ClusterEvent::LockStateAbandoned { group, reason });
        debug!("group", ?group, ?reason, "abandoning the group");
        cx.stats.lock_state_abandoned += 1;

        #[cfg(feature = "simulation")]
        self.abandoned.replace(self.locks.clone().into());
        self.drive(cx, |raft, _| raft.abandon());

        self.restart_election_timer(cx);
        self.handle_changes(cx);
        debug_assert!(matches!(self.current.phase, Phase::Searching(_)));
    }

    /// Starts leaving. The node may send LEAVE once [`can_leave`](Self::can_leave) returns `true`.
    pub(crate) fn leave(&mut self, cx: &mut Context<'_>, kept: &BTreeSet<LockId>) {
        let now = cx.now;
        self.leaving = Some(Leaving::new(now));
        self.withdraw(cx);

        self.with_client(cx, |client, actions| client.leave(now, kept, actions));
        self.run_client_timers(cx);

        self.gossip.announcer.announce_news(now);
        self.rearm(cx);
        self.advance_leaving(cx);
    }

    /// Returns whether the group no longer needs this node, or the node has waited long enough.
    pub(crate) fn can_leave(&self) -> bool {
        self.leaving.as_ref().is_some_and(Leaving::is_done)
    }

    /// Returns whether this replica leads, but is refusing new requests so that a successor can catch up.
    pub(super) fn is_handing_over(&self) -> bool {
        let hands_over = self.leaving.as_ref().is_some_and(Leaving::hands_over)
            || self.current.phase.leader().is_some_and(Leader::is_transferring);
        hands_over && self.locks.raft().leadership().is_some()
    }

    /// Returns whether this replica leads, is leaving, and knows of no voter that stays.
    fn is_closing(&self) -> bool {
        self.leaving.as_ref().is_some_and(Leaving::closes)
    }

    fn advance_leaving(&mut self, cx: &mut Context<'_>) {
        let view = view!(self, cx);
        let Some(leaving) = &mut self.leaving else {
            return;
        };

        match leaving.advance(
            view,
            self.current.phase.leader(),
            &self.calls.client,
            &self.witness,
        ) {
            Some(leaving::Step::Transfer(to)) => {
                let successor = self.drive(cx, |raft, out| raft.transfer(&to, out));
                if let Some(leaving) = &mut self.leaving {
                    leaving.on_transfer(successor, cx.now + cx.config.tuning.election_timeout);
                }
            }
            Some(leaving::Step::StepDown) => {
                self.drive(cx, |raft, _| raft.step_down());
                self.handle_changes(cx);
            }
            None => {}
        }
    }
}
