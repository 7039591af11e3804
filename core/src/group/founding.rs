//! Decides whether and when this node begins a group. Each setting for locks has its own way.

use super::view::View;
use super::{lost, witness};
use crate::base::{BootstrapRefusal, Duration, Instant, LockMode, RaftId};
use alloc::collections::BTreeSet;

/// Additional time before the takeover by a node that has no member, although its seeds name other addresses. Nodes
/// that reach each other are the better group.
const CUT_OFF_WAIT: Duration = Duration::from_secs(2);

/// A timer that runs while a condition holds.
#[derive(Debug, Default)]
pub(super) struct Wait(Option<Instant>);

impl Wait {
    /// Records whether the condition holds now. Returns whether it has held for the time `length`.
    fn update(&mut self, now: Instant, length: Duration, holds: bool) -> bool {
        if !holds {
            self.0 = None;
            return false;
        }
        *self.0.get_or_insert(now + length) <= now
    }
}

/// The way in which this node begins a group. A new value begins with each change of the group.
#[derive(Debug)]
pub(super) enum Founding {
    /// The node has no setting for locks.
    Never,
    /// Fresh voters [vote](super::bootstrap) for a group. So the node has to abandon a lost group before it can help.
    Votes { before_abandoning: Wait },
    /// The node writes a new group into the record of the witness.
    Witness { before_takeover: Wait },
    /// The fresh voter with the lowest id creates a group.
    BestEffort { before_creating: Wait },
    /// The node creates a group at once.
    Alone,
}

/// A step that [`Founding`] wants the participant to take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Abandon,
    /// Abandon the group, if there is one, and create a group with one seat.
    Create,
}

impl Founding {
    pub(super) fn new(mode: LockMode) -> Self {
        let wait = Wait::default();
        match mode {
            LockMode::Off => Self::Never,
            LockMode::ClusterSize | LockMode::Voters => Self::Votes {
                before_abandoning: wait,
            },
            LockMode::Witness => Self::Witness {
                before_takeover: wait,
            },
            LockMode::BestEffort => Self::BestEffort {
                before_creating: wait,
            },
            LockMode::Alone => Self::Alone,
        }
    }

    /// Returns the step that is due. `is_holder` is whether this node has a lease.
    pub(super) fn handle_timeout(&mut self, view: &View<'_>, is_holder: bool) -> Option<Step> {
        let (tuning, has_group) = (&view.config.tuning, view.raft.group().is_some());
        match self {
            Self::Votes { before_abandoning } if has_group => {
                let is_replaceable = lost::is_lost(view) && lost::is_replaceable(view);
                let has_waited =
                    before_abandoning.update(view.now, tuning.heartbeat_timeout * 2, is_replaceable);
                // A holder would have to stop before the end of its lease.
                (!is_holder && (has_waited || lost::is_outnumbered(view))).then_some(Step::Abandon)
            }
            Self::BestEffort { before_creating } => {
                let is_lowest = is_fresh(view) && fresh_peers(view).all(|peer| view.raft.id() < peer);
                // The wait lets nodes that start together, or that have lost their leader together, find each other.
                before_creating
                    .update(view.now, tuning.election_timeout, is_lowest)
                    .then_some(Step::Create)
            }
            Self::Alone => (!has_group && !view.is_leaving).then_some(Step::Create),
            Self::Never | Self::Votes { .. } | Self::Witness { .. } => None,
        }
    }

    /// Updates [`takeover_at`](Self::takeover_at). The takeover itself is one of the calls to the witness.
    pub(super) fn plan_takeover(&mut self, view: &View<'_>) {
        let Self::Witness { before_takeover } = self else {
            return;
        };
        let may_take_over = is_fresh(view)
            && witness::wait_ends_at(view).is_some_and(|at| at <= view.now)
            && view.witness.allows_takeover(view.now, view.config);
        let wait = if view.cluster.is_cut_off {
            CUT_OFF_WAIT
        } else {
            Duration::ZERO
        };
        before_takeover.update(view.now, wait, may_take_over);
    }

    pub(super) const fn takeover_at(&self) -> Option<Instant> {
        match self {
            Self::Witness { before_takeover } => before_takeover.0,
            _ => None,
        }
    }

    /// Returns the end of the wait. It stays after it has passed, if something else prevents a new group.
    pub(super) const fn poll_timeout(&self) -> Option<Instant> {
        match self {
            Self::Votes {
                before_abandoning: wait,
            }
            | Self::Witness {
                before_takeover: wait,
            }
            | Self::BestEffort {
                before_creating: wait,
            } => wait.0,
            Self::Never | Self::Alone => None,
        }
    }
}

/// Returns whether this node is ready for a new group: it has searched for a leader without success, and nothing
/// forbids a new group. A bootstrap by votes also needs an empty log.
pub(super) fn is_fresh(view: &View<'_>) -> bool {
    (view.raft.group().is_none() || !view.has_fixed_seats())
        && needs_group(view)
        && view.now - view.started >= view.config.tuning.bootstrap_delay
        && view.takes_part()
        && refusal(view).is_none()
}

/// Returns whether this node is a voter that stays, has tried all seeds, and has heard of no leader.
pub(super) fn needs_group(view: &View<'_>) -> bool {
    view.raft.is_eligible()
        && !view.is_leaving
        && view.cluster.ready
        && !view.is_served()
        && !view.has_sighting()
}

/// Returns the reason why no group may be bootstrapped, if there is one.
pub(super) fn refusal(view: &View<'_>) -> Option<BootstrapRefusal> {
    if let Some(id) = view.cluster.quarantined {
        return Some(BootstrapRefusal::OtherSettings { id });
    }
    let (seen, allowed) = too_many_voters(view)?;
    Some(BootstrapRefusal::TooManyVoters { seen, allowed })
}

/// Returns the number of voters present and its maximum, if there are too many.
pub(super) fn too_many_voters(view: &View<'_>) -> Option<(usize, usize)> {
    let allowed = match view.mode() {
        LockMode::ClusterSize => view.raft.rules().seats(),
        LockMode::Voters => {
            let me = view.raft.is_eligible().then_some(view.raft.id().node);
            let voters = view.peers.voters().iter().copied().chain(me);
            voters.map(|id| id.voter_index()).collect::<BTreeSet<_>>().len()
        }
        LockMode::Off | LockMode::Witness | LockMode::BestEffort | LockMode::Alone => return None,
    };
    (view.cluster.voters > allowed).then_some((view.cluster.voters, allowed))
}

/// Returns the peers that can take part in a bootstrap.
pub(super) fn fresh_peers(view: &View<'_>) -> impl Iterator<Item = RaftId> {
    let fresh = view.connected_voters().filter(|voter| voter.fresh);
    fresh.map(|voter| voter.raft_id)
}

#[cfg(test)]
mod tests {
    use super::super::announcement::Announcement;
    use super::super::testing::{NOW, Tested, announcement};
    use super::super::view::view;
    use super::*;

    #[test]
    fn best_effort_group_is_created_when_node_has_had_lowest_id_without_a_break() {
        let (mut node, mut founding) = (Tested::new(2, 0), Founding::new(LockMode::BestEffort));
        // A node with a lower id is fresh for a moment.
        for (millis, fresh, step) in [
            (0, false, None),
            (400, true, None),
            (500, false, None),
            (999, false, None),
            (1000, false, Some(Step::Create)),
        ] {
            let now = NOW + Duration::from_millis(millis);
            node.hear(
                now,
                Announcement {
                    fresh,
                    ..announcement(1)
                },
            );
            assert_eq!(
                founding.handle_timeout(view!(node.state, now, &node.config), false),
                step,
                "{millis}"
            );
        }
    }
}
