//! Compares the addresses that the seeds list with the members that this node knows.

use super::{Discovery, SeedState};
use crate::base::NodeId;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::net::SocketAddr;

/// What the seeds' latest answers say about the processes that this node does not see.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Listing {
    /// Whether the seeds list this node. If not, they are out of date or were never meant to be complete.
    pub(crate) is_listed: bool,
    /// The listed addresses that lead to no member, in ascending order. Each may belong to a partitioned
    /// voter.
    pub(crate) silent: Vec<SocketAddr>,
}

/// The listed addresses of one family.
#[derive(Default)]
struct Family {
    lists_node: bool,
    silent: Vec<SocketAddr>,
}

impl Discovery {
    /// **SAFETY (listed voters)** Returns the listed addresses that lead neither to this node nor to a member.
    ///
    /// `own_addr` is the address at which others reach this node. `is_live` is as in
    /// [`handle_timeout`](Self::handle_timeout).
    pub(crate) fn listing(
        &self,
        own_addr: Option<SocketAddr>,
        is_live: impl Fn(Option<NodeId>, SocketAddr) -> bool,
    ) -> Listing {
        let mut ipv4 = Family::default();
        let mut ipv6 = Family::default();

        // Go by the answers, because `contacts` lacks the addresses beyond `max_candidates`.
        let listed: BTreeSet<_> = self.sources.iter().flat_map(|source| &source.addrs).collect();
        for &addr in listed {
            let family = if addr.is_ipv4() { &mut ipv4 } else { &mut ipv6 };
            let state = self.contacts.get(&addr);
            let answered = match state {
                Some(&SeedState::Reached { peer, .. }) => Some(peer),
                _ => None,
            };

            // Behind a NAT, a node may be unable to dial its own address.
            if own_addr == Some(addr) || matches!(state, Some(SeedState::Own(_))) {
                family.lists_node = true;
            } else if !is_live(answered, addr) {
                family.silent.push(addr);
            }
        }

        // A name often lists each host once in each family, and one of the families may not work at all. So
        // only one family counts: the one that lists this node, or else the one that it uses.
        let is_listed = ipv4.lists_node || ipv6.lists_node;
        let uses_ipv6 = if ipv4.lists_node != ipv6.lists_node {
            ipv6.lists_node
        } else if !is_listed && let Some(own_addr) = own_addr {
            own_addr.is_ipv6()
        } else {
            ipv6.silent.len() > ipv4.silent.len()
        };

        let Family { silent, .. } = if uses_ipv6 { ipv6 } else { ipv4 };
        Listing { is_listed, silent }
    }
}
