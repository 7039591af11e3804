//! Events about the leader, the seats and the bootstrap of the group. Each change is reported once.

use super::surplus::Surplus;
use super::view::{ReplicaState, View};
use super::{founding, witness};
use crate::base::{BootstrapRefusal, ConsensusProblem, Duration, RaftId};
use crate::event::{ClusterEvent, CoordinatorLostReason, Event};
use crate::outbox::Context;
use crate::raft::Seats;

/// The facts that were last reported to the application.
#[derive(Debug, Default)]
pub(super) struct Reports {
    /// The seats after the last applied entry.
    seats: Option<Seats>,
    refusal: Option<BootstrapRefusal>,
    surplus: Surplus,
    /// While the witness fails: whether the leader is affected, and if so, whether its mandate has ended.
    witness_failure: Option<Option<bool>>,
    has_too_many_jobs: bool,
}

impl Reports {
    /// Reports the changes of the leader and of the seats since the state `before`.
    pub(super) fn report_changes(&mut self, cx: &mut Context<'_>, view: &View<'_>, before: &ReplicaState) {
        let leader = view.raft.leader();
        if leader != before.leader {
            cx.emit(ClusterEvent::CoordinatorChanged {
                coordinator: leader.map(|leader| leader.node),
                term: view.raft.term(),
                reason: leader.is_none().then(|| leader_lost_reason(view, before)),
            });
        }
        let seats = view.raft.decisions().map(|decisions| &decisions.seats);
        if seats == self.seats.as_ref() {
            return;
        }
        if let (Some(old), Some(new)) = (core::mem::replace(&mut self.seats, seats.cloned()), seats)
            && before.group == view.raft.group()
        {
            let emptied = old.iter().filter(|&replica| !new.contains(replica));
            let filled = new.iter().filter(|&replica| !old.contains(replica));
            cx.events.extend(emptied.chain(filled).map(|replica| {
                let is_voter = new.contains(replica);
                Event::Cluster(ClusterEvent::VoterChanged {
                    voter: replica,
                    is_voter,
                })
            }));
        }
    }

    /// Reports why no group may be bootstrapped, if this node could otherwise take part in a bootstrap.
    pub(super) fn update_refusal(&mut self, cx: &mut Context<'_>, view: &View<'_>) {
        let refusal = if founding::needs_group(view) {
            founding::refusal(view)
        } else {
            None
        };
        if refusal.is_some() || self.refusal != Some(BootstrapRefusal::TokensExhausted) {
            self.report_refusal(cx, refusal);
        }
    }

    /// Reports that this node could not create a group, because the group would run out of tokens.
    pub(super) fn report_exhausted_tokens(&mut self, cx: &mut Context<'_>) {
        self.report_refusal(cx, Some(BootstrapRefusal::TokensExhausted));
    }

    fn report_refusal(&mut self, cx: &mut Context<'_>, refusal: Option<BootstrapRefusal>) {
        if core::mem::replace(&mut self.refusal, refusal) != refusal {
            cx.events
                .extend(refusal.map(|reason| Event::Cluster(ClusterEvent::BootstrapRefused { reason })));
        }
    }

    pub(super) const fn refusal(&self) -> Option<BootstrapRefusal> {
        self.refusal
    }

    /// Reports surplus voters once they have stayed for long. This needs no timer: a node announces itself regularly.
    pub(super) fn report_surplus(&mut self, cx: &mut Context<'_>, view: &View<'_>) {
        let too_many = founding::too_many_voters(view);
        if self.surplus.update(cx.now, too_many.is_some())
            && let Some((seen, allowed)) = too_many
        {
            cx.emit(ClusterEvent::SurplusVoters { seen, allowed });
        }
    }

    /// Reports that the witness has begun to fail, that the effect on locks has changed, or that it works again. Also
    /// reports that it has no room for all jobs.
    pub(super) fn report_witness(&mut self, cx: &mut Context<'_>, view: &View<'_>) {
        let problem = witness::failure(view);
        let failure = match &problem {
            Some(ConsensusProblem::WitnessFails { locks_lost_in, .. }) => {
                Some(locks_lost_in.as_ref().map(Duration::is_zero))
            }
            _ => None,
        };
        if core::mem::replace(&mut self.witness_failure, failure) != failure {
            cx.emit(problem.map_or(ClusterEvent::WitnessRecovered, ClusterEvent::WitnessFailed));
        }
        let has_too_many_jobs = view.locks.has_too_many_jobs();
        if !core::mem::replace(&mut self.has_too_many_jobs, has_too_many_jobs) && has_too_many_jobs {
            cx.emit(ClusterEvent::WitnessFull);
        }
    }

    pub(super) fn has_lasting_surplus(&self) -> bool {
        self.surplus == Surplus::Lasting
    }
}

/// Returns why the leader of the state `before` is no longer known.
fn leader_lost_reason(view: &View<'_>, before: &ReplicaState) -> CoordinatorLostReason {
    let is_leaving = |leader: RaftId| {
        let announcement = view.peers.last_announcement(leader.node);
        view.monitor.has_departed(leader.node) || announcement.is_some_and(|last| last.leaving)
    };
    let is_new_term = before.term != view.raft.term();
    // A follower campaigns without a pre-vote only if its leader hands over to it.
    let hands_over = is_new_term && view.raft.vote() == Some(view.raft.id());
    let leaves = before.leader.is_some_and(is_leaving) || (before.leads && view.is_leaving);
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
    use super::super::testing::{NOW, Tested};
    use super::super::view::view;
    use super::*;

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
