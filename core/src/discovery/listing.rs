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
    len: usize,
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
        let mut lists_alias = false;

        // Go by the answers, because `contacts` lacks the addresses beyond `max_candidates`.
        let listed: BTreeSet<_> = self.sources.iter().flat_map(|source| &source.addrs).collect();
        for &addr in listed {
            if own_addr.is_some_and(|own| is_local_alias(addr, own)) {
                lists_alias = true;
                continue;
            }

            let family = if addr.is_ipv4() { &mut ipv4 } else { &mut ipv6 };
            family.len += 1;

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

        let is_listed = lists_alias || ipv4.lists_node || ipv6.lists_node;
        let Family { silent, .. } = counted_family(ipv4, ipv6, own_addr);
        Listing { is_listed, silent }
    }
}

/// Returns whether `addr` is what Debian and its relatives answer for their own host name: a loopback address,
/// which says nothing about how the other hosts are listed.
fn is_local_alias(addr: SocketAddr, own_addr: SocketAddr) -> bool {
    addr.ip().is_loopback() && !own_addr.ip().is_loopback() && addr.port() == own_addr.port()
}

/// Chooses the family that counts. A name often lists each host once in each, and one of them may not work.
fn counted_family(ipv4: Family, ipv6: Family, own_addr: Option<SocketAddr>) -> Family {
    let is_ipv6 = match (ipv4.lists_node, ipv6.lists_node) {
        (true, false) => false,
        (false, true) => true,
        // The smaller family can't list all hosts.
        (true, true) if ipv4.len != ipv6.len => ipv6.len > ipv4.len,
        // A node can reach itself in a family that doesn't work between hosts, so go by what its peers see.
        _ => own_addr.map_or(ipv6.len > ipv4.len, |own| own.is_ipv6()),
    };

    if is_ipv6 { ipv6 } else { ipv4 }
}
