//! Checks the promise of `cluster_size` or `voters` before a bootstrap, by counting the voters that may be
//! alive: those that this node sees, and one for each listed address that is silent.
//!
//! See `docs/design/safety.md#counting-the-voters`.

use crate::base::NodeId;
use crate::config::LockMode;
use crate::discovery::{Answers, Listing};
use crate::group::view::View;
use crate::raft::Founders;
use crate::status::BootstrapRefusal;

/// What the count allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::group) enum Census {
    /// The node may help to start a group, with at least these founders.
    Allows(Founders),
    Forbids(BootstrapRefusal),
    /// Voters are missing, and the node needs more DNS answers to tell how many. That is part of a normal
    /// start, so it is not reported as a refusal.
    AwaitsAnswers,
    /// The node has not counted, because it is an observer, is still trying its seeds, or has a leader.
    NotTaken,
}

/// **SAFETY (listed voters)** Returns which replicas must store a new group's first entry, so that the other
/// voters that may be alive are fewer than a quorum.
pub(in crate::group) fn take(view: &View<'_>) -> Census {
    if !view.has_fixed_seats() {
        return Census::Allows(Founders::Quorum);
    }
    let Some(listing) = &view.cluster.listing else {
        return Census::NotTaken;
    };

    let rules = view.raft.rules();
    let needed = rules.seats();
    let seen = view.cluster.voters;

    // The seeds of named voters may list any number of observers, so only a known voter counts as silent.
    if view.mode() == LockMode::Voters {
        return match failed_namesake(view, listing) {
            None => Census::Allows(Founders::Quorum),
            Some(_) if seen == needed => Census::Allows(Founders::All),
            Some(_) if listing.answers == Answers::Awaited => Census::AwaitsAnswers,
            Some(id) => Census::Forbids(BootstrapRefusal::NameUsedTwice { id }),
        };
    }

    // Seeds that miss a voter which this node sees may miss others too. But a node need not list itself, if it
    // lists all the others.
    let silent = listing.silent.len() + listing.unresolved_hosts.len();
    let lists_members = view.peers.voters().is_subset(&listing.members);
    let lists_all = lists_members && (listing.is_listed || seen + silent == needed);

    if seen + silent <= needed && lists_all && listing.answers == Answers::Complete {
        return Census::Allows(Founders::Quorum);
    }
    if seen == needed && silent < rules.bootstrap_quorum() {
        return Census::Allows(Founders::All);
    }

    if seen + silent > needed {
        return Census::Forbids(BootstrapRefusal::SilentSeeds {
            seen,
            silent,
            allowed: needed,
        });
    }
    match listing.answers {
        Answers::Awaited => Census::AwaitsAnswers,
        Answers::Failing(_) => Census::Forbids(BootstrapRefusal::UnresolvedSeed { seen, needed }),
        Answers::Complete => Census::Forbids(BootstrapRefusal::NotListed { seen, needed }),
    }
}

/// **SAFETY (namesake)** Returns a failed voter that may be alive behind a partition, although this node or a member has its name.
fn failed_namesake(view: &View<'_>, listing: &Listing) -> Option<NodeId> {
    let own = view.raft.id().node;
    let is_name_present = |failed: &NodeId| {
        let mut present = view.peers.voters().iter().chain([&own]);
        present.any(|voter| voter.voter_index() == failed.voter_index())
    };
    listing.failed_voters.iter().copied().find(is_name_present)
}

/// Returns the founders of a group that this node would create now.
///
/// The proof needs only the creator's own count, but another voter may have a newer DNS answer.
pub(in crate::group) fn founders(view: &View<'_>) -> Founders {
    let needs_all =
        take(view) == Census::Allows(Founders::All) || view.voters().any(|voter| voter.needs_all_founders);

    if needs_all {
        Founders::All
    } else {
        Founders::Quorum
    }
}

/// Returns whether a newer DNS answer, or an answer from a silent address, could help a group to start.
pub(in crate::group) fn awaits_seeds(view: &View<'_>) -> bool {
    !matches!(take(view), Census::Allows(Founders::Quorum) | Census::NotTaken)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Role;
    use crate::group::duties::view;
    use crate::group::gossip::Announcement;
    use crate::group::testing::{NOW, Tested, announcement, node};
    use core::net::SocketAddr;

    fn census_with(size: u8, seen: usize, silent: u16, change: impl FnOnce(&mut Listing)) -> Census {
        let mut tested = Tested::new(1, size);
        tested.state.cluster.voters = seen;
        for name in 2..=seen as u8 {
            tested.state.member_joined(node(name), Role::Eligible);
        }

        let listing = tested.state.cluster.listing.as_mut().unwrap();
        listing.silent = (0..silent)
            .map(|port| SocketAddr::from(([10, 0, 0, 9], port)))
            .collect();
        change(listing);
        take(view!(tested.state, NOW, &tested.config))
    }

    fn census(size: u8, seen: usize, silent: u16, is_listed: bool) -> Census {
        census_with(size, seen, silent, |listing| listing.is_listed = is_listed)
    }

    #[test]
    fn voters_outside_the_founders_are_always_fewer_than_a_quorum() {
        for size in 1..=15 {
            let seats = usize::from(size);
            let quorum = seats / 2 + 1;
            for seen in 1..=seats {
                for silent in 0..20 {
                    let founders = match census(size, seen, silent, true) {
                        Census::Allows(Founders::Quorum) => quorum,
                        Census::Allows(Founders::All) => seats,
                        _ => continue,
                    };
                    let alive = seen + usize::from(silent);
                    assert!(alive < founders + quorum, "{size} {seen} {silent}");
                }
            }
        }
    }

    #[test]
    fn silent_addresses_count_as_voters_unless_all_voters_are_present() {
        let silent_seeds = |seen, silent| {
            Census::Forbids(BootstrapRefusal::SilentSeeds {
                seen,
                silent,
                allowed: 3,
            })
        };
        assert_eq!(census(3, 2, 1, true), Census::Allows(Founders::Quorum));
        assert_eq!(census(3, 2, 2, true), silent_seeds(2, 2));
        assert_eq!(census(3, 3, 1, true), Census::Allows(Founders::All));
        assert_eq!(census(3, 3, 2, true), silent_seeds(3, 2));
    }

    #[test]
    fn voter_that_is_not_listed_needs_all_the_others_listed_or_present() {
        let not_listed = BootstrapRefusal::NotListed { seen: 2, needed: 3 };
        assert_eq!(census(3, 2, 0, false), Census::Forbids(not_listed));
        assert_eq!(census(3, 2, 1, false), Census::Allows(Founders::Quorum));
        assert_eq!(census(3, 3, 1, false), Census::Allows(Founders::All));
    }

    #[test]
    fn seeds_that_miss_a_member_need_all_voters_present() {
        let unlist = |listing: &mut Listing| listing.members.retain(|&member| member != node(2));
        let not_listed = BootstrapRefusal::NotListed { seen: 2, needed: 3 };
        assert_eq!(census_with(3, 2, 1, unlist), Census::Forbids(not_listed));
        assert_eq!(census_with(3, 3, 0, unlist), Census::Allows(Founders::All));
    }

    #[test]
    fn incomplete_answers_need_all_voters_present() {
        let unresolved = Census::Forbids(BootstrapRefusal::UnresolvedSeed { seen: 2, needed: 3 });
        for (answers, without_all) in [
            (Answers::Awaited, Census::AwaitsAnswers),
            (Answers::Failing("east".into()), unresolved),
        ] {
            let census = |seen| census_with(3, seen, 0, |listing| listing.answers = answers.clone());
            assert_eq!(census(2), without_all);
            assert_eq!(census(3), Census::Allows(Founders::All));
        }
    }

    #[test]
    fn one_voter_that_needs_all_founders_binds_the_candidate() {
        let mut node = Tested::new(1, 3);
        for (needs_all_founders, expected) in [(false, Founders::Quorum), (true, Founders::All)] {
            let peer = Announcement {
                fresh: true,
                needs_all_founders,
                ..announcement(2)
            };
            node.hear(NOW, peer);
            assert_eq!(founders(view!(node.state, NOW, &node.config)), expected);
        }
    }
}
