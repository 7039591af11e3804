//! Turns changes of the leader, the voters and the witness's health into cluster events. Each change is
//! reported once.
//!
//! See `docs/design/group.md#modules`.

use super::surplus::Surplus;
use crate::base::RaftId;
use crate::context::Context;
use crate::event::{ClusterEvent, CoordinatorLostReason, Event};
use crate::group::changes::ReplicaState;
use crate::group::founding::{self, Overcount};
use crate::group::view::View;
use crate::group::witness::WitnessCalls;
use crate::raft::Seats;
use crate::status::{BootstrapRefusal, ConsensusProblem};

/// Whether the witness is failing, and what that means for locks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum WitnessHealth {
    #[default]
    Working,
    /// The witness is failing for this node, but not for the leader.
    FailsLocally,
    /// The witness is failing for the leader, whose mandate is running out.
    MandateRunningOut,
    /// The witness is failing, and there is no mandate left.
    MandateEnded,
}

impl WitnessHealth {
    const fn of(problem: Option<&ConsensusProblem>) -> Self {
        let Some(ConsensusProblem::WitnessFails { locks_lost_in, .. }) = problem else {
            return Self::Working;
        };
        match locks_lost_in {
            None => Self::FailsLocally,
            Some(left) if left.is_zero() => Self::MandateEnded,
            Some(_) => Self::MandateRunningOut,
        }
    }
}

/// What was last reported to the application.
#[derive(Debug, Default)]
pub(in crate::group) struct Reports {
    /// The leader in the last event.
    leader: Option<RaftId>,
    /// The seats as of the last applied entry.
    seats: Option<Seats>,
    refusal: Option<BootstrapRefusal>,
    surplus: Surplus,
    witness_health: WitnessHealth,
    has_too_many_jobs: bool,
}

impl Reports {
    /// Reports any change of leader or seats. The replica's previous state explains why a leader was lost.
    pub(in crate::group) fn report_changes(
        &mut self,
        cx: &mut Context<'_>,
        view: &View<'_>,
        before: &ReplicaState,
    ) {
        let leader = view.reported_leader();
        if leader != self.leader {
            self.leader = leader;
            let reason = match leader {
                Some(_) => None,
                None => Some(leader_lost_reason(view, before)),
            };
            cx.emit(ClusterEvent::CoordinatorChanged {
                coordinator: leader.map(|leader| leader.node),
                term: view.raft.term(),
                reason,
            });
        }

        let seats = view.raft.decisions().map(|decisions| &decisions.seats);
        if seats == self.seats.as_ref() {
            return;
        }

        // Only changes within one group are reported.
        if let Some(old) = &self.seats
            && let Some(new) = seats
            && before.group == view.raft.group()
        {
            let emptied = old.iter().filter(|&replica| !new.contains(replica));
            let filled = new.iter().filter(|&replica| !old.contains(replica));
            for voter in emptied.chain(filled) {
                let is_voter = new.contains(voter);
                cx.events
                    .push_back(Event::Cluster(ClusterEvent::VoterChanged { voter, is_voter }));
            }
        }
        self.seats = seats.cloned();
    }

    /// Reports why no group may be bootstrapped, if this node could otherwise take part in a bootstrap.
    pub(in crate::group) fn update_refusal(&mut self, cx: &mut Context<'_>, view: &View<'_>) {
        let refusal = if founding::needs_group(view) {
            founding::refusal(view)
        } else {
            None
        };

        // `founding::refusal` never yields `TokensExhausted`, so its `None` must not clear that.
        if refusal.is_some() || self.refusal != Some(BootstrapRefusal::TokensExhausted) {
            self.report_refusal(cx, refusal);
        }
    }

    /// Reports that this node could not create a group, because the group would run out of tokens.
    pub(in crate::group) fn report_exhausted_tokens(&mut self, cx: &mut Context<'_>) {
        self.report_refusal(cx, Some(BootstrapRefusal::TokensExhausted));
    }

    fn report_refusal(&mut self, cx: &mut Context<'_>, refusal: Option<BootstrapRefusal>) {
        if self.refusal == refusal {
            return;
        }

        self.refusal = refusal;
        if let Some(reason) = refusal {
            cx.events
                .push_back(Event::Cluster(ClusterEvent::BootstrapRefused { reason }));
        }
    }

    pub(in crate::group) const fn refusal(&self) -> Option<BootstrapRefusal> {
        self.refusal
    }

    /// Reports surplus voters as soon as they are seen.
    ///
    /// This needs no timer of its own, because a node wakes up regularly to announce itself.
    pub(in crate::group) fn report_surplus(&mut self, cx: &mut Context<'_>, view: &View<'_>) {
        let too_many = founding::too_many_voters(view);
        let has_begun = self.surplus.update(cx.now, too_many.is_some());
        if has_begun && let Some(Overcount { seen, allowed }) = too_many {
            cx.emit(ClusterEvent::SurplusVoters { seen, allowed });
        }
    }

    /// Reports when the witness starts failing, when the effect on locks changes, and when it recovers. Also
    /// reports when its record runs out of room for jobs.
    pub(in crate::group) fn report_witness(
        &mut self,
        cx: &mut Context<'_>,
        view: &View<'_>,
        witness: &WitnessCalls,
    ) {
        let problem = witness.failure(view);
        let health = WitnessHealth::of(problem.as_ref());
        if health != self.witness_health {
            self.witness_health = health;
            cx.emit(problem.map_or(ClusterEvent::WitnessRecovered, ClusterEvent::WitnessFailed));
        }

        let has_too_many_jobs = view.locks.has_too_many_jobs();
        if has_too_many_jobs && !self.has_too_many_jobs {
            cx.emit(ClusterEvent::WitnessFull);
        }
        self.has_too_many_jobs = has_too_many_jobs;
    }

    pub(super) fn has_lasting_surplus(&self) -> bool {
        self.surplus == Surplus::Lasting
    }
}

/// Returns why the leader in the state `before` is no longer known.
fn leader_lost_reason(view: &View<'_>, before: &ReplicaState) -> CoordinatorLostReason {
    let is_leaving = |leader: RaftId| {
        let announcement = view.peers.last_announcement(leader.node);
        view.monitor.has_departed(leader.node) || announcement.is_some_and(|last| last.leaving)
    };
    let leaves = before.leader.is_some_and(is_leaving) || (before.leads && view.is_leaving);

    // A follower only campaigns without a pre-vote if its leader is handing over to it.
    let is_new_term = before.term != view.raft.term();
    let hands_over = is_new_term && view.raft.vote() == Some(view.raft.id());

    if before.group != view.raft.group() {
        CoordinatorLostReason::Abandoned
    } else if leaves || hands_over {
        CoordinatorLostReason::Left
    } else if is_new_term {
        CoordinatorLostReason::Election
    } else if before.leads {
        CoordinatorLostReason::NoQuorum
    } else {
        CoordinatorLostReason::Silent
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::group::duties::view;
    use crate::group::testing::{NOW, Tested, announcement, node, replica};
    use crate::locks::Actions;
    use crate::raft::Observations;
    use alloc::vec::Vec;

    /// A new group resets the monitor, which forgets the contact that made the node join. Without a sighting,
    /// the learner only trusts its leader from the next message on.
    #[test]
    fn learner_without_sighting_reports_its_coordinator() {
        let mut leader = Tested::leader(1);
        let mut learner = Tested::new(2, 1);
        learner.hear(NOW, announcement(1));

        let mut out = Actions::default();
        let locks = &mut leader.state.locks;
        locks.drive(NOW, &mut out, |raft, out| raft.add_learner(replica(2), out));

        // The learner refuses the first append, so the leader sends it a snapshot.
        for receiver in [&mut learner, &mut leader] {
            let envelope = out.sends.pop().unwrap();
            let observed = Observations {
                fresh: false,
                leader_contact: false,
            };
            receiver.state.locks.receive(NOW, &envelope, observed, &mut out);
        }
        let snapshot = out.sends.pop().unwrap();

        learner.at(NOW, |state, cx| {
            for _ in 0..2 {
                state.handle_message(cx, &snapshot);
                state.handle_changes(cx);
            }
            let reported = cx.events.iter().filter_map(|event| match event {
                Event::Cluster(ClusterEvent::CoordinatorChanged { coordinator, .. }) => Some(*coordinator),
                _ => None,
            });
            assert_eq!(reported.collect::<Vec<_>>(), [Some(node(1))]);
        });
    }

    #[test]
    fn refusal_is_reported_once_while_it_lasts() {
        let (mut node, mut reports) = (Tested::new(1, 3), Reports::default());
        for (voters, events) in [(3, 0), (4, 1), (4, 0), (3, 0), (4, 1)] {
            node.state.cluster.voters = voters;
            node.at(NOW, |state, cx| {
                reports.update_refusal(cx, view!(state, cx));
                assert_eq!(cx.events.len(), events);
            });
        }
    }
}
