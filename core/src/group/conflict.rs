//! Decides which of two groups with a quorum each remains. Two such groups arise in a best-effort cluster after a
//! partition, and with fixed seats if too many voters were alive. With a witness, only one group has a mandate.

use super::leader::Leader;
use super::sightings::Sighting;
use super::view::View;
use crate::base::{GroupId, Instant, LockMode};
use crate::raft::{Envelope, Message};

/// Returns the rank of a group. The group with the lower rank yields.
///
/// With fixed seats, that is a group in its grace, or else the older group, whose tokens are lower. In a best-effort
/// cluster it is the younger group, so that a node that starts alone does not take the locks from all others.
pub(super) fn rank(mode: LockMode, group: &Sighting) -> (bool, u64, GroupId) {
    match mode {
        LockMode::BestEffort => (true, u64::MAX - group.token_base, group.group),
        _ => (group.is_open, group.token_base, group.group),
    }
}

/// Returns whether this node has to abandon its group for another group, which it first `detected` at that instant.
pub(super) fn must_yield(
    view: &View<'_>,
    leader: Option<&Leader>,
    other: &Sighting,
    detected: Instant,
) -> bool {
    let own = leader.and_then(|leader| leader.sighting(view));
    let Some(own) = own.or_else(|| view.sightings.get(view.raft.group()?).copied()) else {
        return false;
    };
    // There is a conflict only if both groups have confirmed a quorum since the detection.
    other.confirmed > detected
        && own.confirmed > detected
        && rank(view.mode(), &own) < rank(view.mode(), other)
}

/// Returns whether this message would make a replica without a group join a group that it would abandon at once: a
/// best-effort group that has to yield, or a group that has lost the witness to another group.
pub(super) fn is_outranked(view: &View<'_>, envelope: &Envelope) -> bool {
    let invites = matches!(
        envelope.message,
        Message::Append { .. } | Message::Snapshot { .. }
    );
    let is_free = !view.has_fixed_seats() && view.raft.group().is_none();
    let outranks = |highest: &Sighting| highest.group != envelope.group;
    // A takeover names this replica as the creator of its group, so the replica has to stay unused.
    let is_taking_over = view.locks.witness().is_taking_over();
    is_free && invites && (is_taking_over || view.preferred(view.live_sightings()).is_some_and(outranks))
}

#[cfg(test)]
mod tests {
    use super::super::announcement::Announcement;
    use super::super::testing::{NOW, Tested, announcement, append, group_of, sighting};
    use super::super::view::view;
    use super::*;
    use crate::base::{Config, Duration, Locks};

    /// A leader without a mandate still invites learners. They would join and abandon its group in an endless loop.
    #[test]
    fn only_group_with_mandate_is_joined() {
        for (with_mandate, is_refused) in [(1, false), (3, true)] {
            let mut node = Tested::with_config(2, Config::default().locks(Locks::witness("test:record")));
            let sighting = Some((sighting(group_of(with_mandate), 1), Duration::ZERO));
            node.hear(
                NOW,
                Announcement {
                    sighting,
                    ..announcement(with_mandate)
                },
            );
            assert_eq!(
                is_outranked(view!(node.state, NOW, &node.config), &append(1)),
                is_refused
            );
        }
    }

    #[test]
    fn newer_group_has_lower_rank_when_it_is_in_its_grace() {
        let rank_of = |token_base, is_open| {
            let group = Sighting {
                is_open,
                ..sighting(group_of(1), token_base)
            };
            rank(LockMode::ClusterSize, &group)
        };
        assert!(rank_of(2, false) < rank_of(1, true));
        assert!(rank_of(1, false) < rank_of(2, false));
    }

    #[test]
    fn older_group_stays_only_in_best_effort_cluster() {
        let at = |secs: u64| Instant::from_millis(secs * 1000);
        for (cluster_size, other_is_older, stays) in [
            (1, true, true),
            (1, false, false),
            (0, true, false),
            (0, false, true),
        ] {
            let mut leader = Tested::leader(cluster_size);
            let ours = leader.raft().bootstrap().unwrap().clone();
            let other = Sighting {
                is_open: true,
                ..sighting(group_of(2), if other_is_older { 1 } else { ours.token_base + 1 })
            };
            for now in [at(11), at(12)] {
                let sighting = Some((other, Duration::ZERO));
                leader.hear(
                    now,
                    Announcement {
                        sighting,
                        ..announcement(2)
                    },
                );
                leader.run_timers(now);
            }
            assert_eq!(
                leader.raft().group() == Some(ours.group),
                stays,
                "{cluster_size} {other_is_older}"
            );
        }
    }
}
