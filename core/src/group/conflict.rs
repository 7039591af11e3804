//! Resolves conflicts between two groups with a quorum each. They arise only if too many voters were alive.

use super::leader::Leader;
use super::sightings::Sighting;
use super::view::View;
use crate::base::{GroupId, Instant};
use crate::raft::Gate;

/// The reaction of a node to a conflict.
#[derive(Clone, Copy, Debug)]
pub(super) enum Resolution {
    /// Abandon this group.
    Yield,
    /// Stop granting locks until the leases of the other group have ended.
    Close,
}

/// Returns the rank of a group. The group with the lower rank yields: a group in its grace period, else the older one.
fn rank(gate: Gate, token_base: u64, group: GroupId) -> (bool, u64, GroupId) {
    (gate != Gate::Initial, token_base, group)
}

/// Returns what this node has to do now about another group, which it first `detected` at that instant.
pub(super) fn resolve(
    view: &View<'_>,
    leader: Option<&Leader>,
    other: &Sighting,
    detected: Instant,
) -> Option<Resolution> {
    let decisions = view.raft.decisions()?;
    let ours = &decisions.bootstrap;
    let own = leader.and_then(|leader| leader.sighting(view));
    let own = own.or_else(|| view.sightings.get(ours.group).copied())?;
    // There is a conflict only if both groups have confirmed a quorum since the detection.
    if other.confirmed <= detected || own.confirmed <= detected {
        return None;
    }
    if rank(decisions.gate, ours.token_base, ours.group) < rank(other.gate, other.token_base, other.group) {
        // SAFETY (close): this group keeps its grants until the other one has stopped granting.
        return (other.gate == Gate::Closed).then_some(Resolution::Yield);
    }
    view.raft.leadership().is_some().then_some(Resolution::Close)
}

#[cfg(test)]
mod tests {
    use super::super::announcement::Announcement;
    use super::super::testing::{Tested, announcement, group_of, sighting};
    use super::*;
    use crate::base::Duration;

    /// The process is paused between reading its clock and appending `Close`.
    #[test]
    fn close_wait_counts_from_next_clock_reading() {
        let at = |secs: u64| Instant::from_millis(secs * 1000);
        let mut leader = Tested::leader(1);
        assert_eq!(leader.raft().gate(), Gate::Open);
        for now in [at(20), at(21)] {
            let sighting = Some((sighting(group_of(2), 0), Duration::ZERO));
            leader.hear(
                now,
                Announcement {
                    sighting,
                    ..announcement(2)
                },
            );
            leader.run_timers(now);
        }
        assert_eq!(leader.raft().gate(), Gate::Closed);
        leader.run_timers(at(81));
        assert_eq!(
            leader.raft().opens_at(),
            Some(at(81) + leader.raft().rules().grace)
        );
    }
}
