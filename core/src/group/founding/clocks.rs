//! Chooses the wall-clock time from which a new group's tokens begin, so that one wrong clock can't make them
//! fall.
//!
//! See `docs/design/safety.md#tokens`.

use crate::base::{Duration, NodeId, RaftId, WallTime};
use crate::group::view::View;
use crate::locks::MAX_CLOCK_BASE;
use alloc::vec::Vec;

/// Clocks that differ by at most this much agree. A restart takes longer, so no token falls because of them.
const MAX_DIFFERENCE: Duration = Duration::from_secs(5);

/// **SAFETY (tokens across groups)** Returns the median of the clocks of the replicas that get a seat if this
/// candidate creates its group now.
pub(in crate::group) fn for_bootstrap(view: &View<'_>) -> WallTime {
    let voters = view.raft.candidacy().voters().take(view.raft.rules().seats() - 1);
    let voters: Vec<NodeId> = voters.map(|voter| voter.node).collect();
    median(&sorted(view, |node| voters.contains(&node)))
}

/// **SAFETY (tokens across groups)** Returns whether no majority of this node and these voters agrees with the
/// median of their clocks, so that one wrong clock could decide it.
pub(in crate::group) fn are_disputed(view: &View<'_>, founders: impl Iterator<Item = RaftId>) -> bool {
    let founders: Vec<NodeId> = founders.map(|founder| founder.node).collect();
    let clocks = sorted(view, |node| founders.contains(&node));
    let median = median(&clocks);

    let agrees =
        |&&clock: &&WallTime| clock.max(median).saturating_since(clock.min(median)) <= MAX_DIFFERENCE;
    clocks.iter().filter(agrees).count() * 2 <= clocks.len()
}

/// Returns the time for a takeover, which needs no votes: this node's clock, unless it is behind the median
/// of the voters that it hears.
pub(in crate::group) fn for_takeover(view: &View<'_>) -> WallTime {
    median(&sorted(view, |_| true)).max(view.locks.wall(view.now))
}

/// Returns the clocks of this node and of the voters that `counts` selects, in ascending order.
fn sorted(view: &View<'_>, counts: impl Fn(NodeId) -> bool) -> Vec<WallTime> {
    let mut clocks = Vec::from([view.locks.wall(view.now)]);
    for (age, voter) in view.peers.voter_announcements(view.now, view.config) {
        let clock = voter.wall.after(age);

        // An absurd clock gives no tokens at all, and must not keep the other voters from starting.
        if counts(voter.raft_id.node) && clock.as_unix_micros() <= MAX_CLOCK_BASE {
            clocks.push(clock);
        }
    }

    clocks.sort_unstable();
    clocks
}

/// Returns the median. Of two middle values it takes the later one, because tokens that begin too low fall at
/// once.
fn median(sorted: &[WallTime]) -> WallTime {
    // The list is never empty, because it has this node's own clock.
    sorted[sorted.len() / 2]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::group::duties::view;
    use crate::group::gossip::Announcement;
    use crate::group::testing::{NOW, Tested, announcement};

    const MINUTE: i64 = 60_000_000;

    /// Returns a node that has heard voters whose clocks are this far ahead of its own.
    fn node_among(others: &[i64]) -> Tested {
        let mut node = Tested::new(1, 5);
        let own = node.state.locks.wall(NOW).as_unix_micros();
        for (name, &offset) in (2..).zip(others) {
            let peer = Announcement {
                wall: WallTime::from_unix_micros(own.saturating_add_signed(offset)),
                ..announcement(name)
            };
            node.hear(NOW, peer);
        }
        node
    }

    /// Returns how far the median and the time for a takeover are ahead of this node's clock.
    fn offsets(others: &[i64]) -> [i64; 2] {
        let node = node_among(others);
        let own = node.state.locks.wall(NOW).as_unix_micros();
        let view = view!(node.state, NOW, &node.config);
        [median(&sorted(view, |_| true)), for_takeover(view)]
            .map(|time| time.as_unix_micros() as i64 - own as i64)
    }

    #[test]
    fn one_wrong_clock_of_three_has_no_effect() {
        assert_eq!(offsets(&[0, -MINUTE]), [0, 0]);
        assert_eq!(offsets(&[0, MINUTE]), [0, 0]);
        assert_eq!(offsets(&[MINUTE, MINUTE]), [MINUTE, MINUTE]);
        assert_eq!(offsets(&[-MINUTE, -MINUTE]), [-MINUTE, 0]);
    }

    #[test]
    fn clocks_are_disputed_unless_most_are_within_five_seconds_of_the_median() {
        for (others, expected) in [
            (&[][..], false),
            (&[5_000_000], false),
            (&[5_000_001], true),
            (&[-5_000_001], true),
            (&[0, MINUTE], false),
            (&[-MINUTE, MINUTE], true),
            (&[0, MINUTE, MINUTE], true),
        ] {
            let node = node_among(others);
            let view = view!(node.state, NOW, &node.config);
            let founders = view.voters().map(|voter| voter.raft_id);
            assert_eq!(are_disputed(view, founders), expected, "{others:?}");
        }
    }

    #[test]
    fn later_of_two_clocks_counts_unless_it_is_absurd() {
        assert_eq!(offsets(&[-MINUTE]), [0, 0]);
        assert_eq!(offsets(&[MINUTE]), [MINUTE, MINUTE]);
        assert_eq!(offsets(&[i64::MAX]), [0, 0]);
    }
}
