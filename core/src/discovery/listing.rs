//! Compares the addresses that the seeds list with the members that this node knows.

use super::source::Source;
use super::{Discovery, SeedState, is_named};
use crate::base::NodeId;
use crate::config::Seed;
use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;
use core::net::SocketAddr;

/// Maximum number of failed voters that a node remembers.
const MAX_FAILED_VOTERS: usize = 64;

/// What the seeds say about the processes that this node does not see.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Listing {
    pub(crate) answers: Answers,
    /// Whether the seeds list this node. If not, they are out of date, list only the others, or were never
    /// meant to be complete.
    pub(crate) is_listed: bool,
    /// The members that the listed addresses lead to.
    pub(crate) members: BTreeSet<NodeId>,
    /// The listed addresses that lead to no member, in ascending order. Each may belong to a partitioned
    /// voter.
    pub(crate) silent: Vec<SocketAddr>,
    /// The names that stand for one host each, but have never resolved. They count as silent too.
    pub(crate) unresolved_hosts: Vec<String>,
    /// The voters that have failed at an address which the seeds list, or which the next answers may list.
    pub(crate) failed_voters: Vec<NodeId>,
}

/// Whether the answers for the seeds' names add up to a list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Answers {
    Complete,
    /// A name has had too few answers so far.
    Awaited,
    /// This name doesn't resolve, and may stand for any number of voters.
    Failing(String),
}

/// The voters that have fallen silent without a goodbye, with their last addresses, oldest first.
#[derive(Debug, Default)]
pub(super) struct FailedVoters(Vec<FailedVoter>);

impl FailedVoters {
    /// Forgets the voters whose addresses the seeds have dropped.
    pub(super) fn forget(&mut self, is_dropped: impl Fn(&SocketAddr) -> bool) {
        self.0.retain(|voter| !is_dropped(&voter.addr));
    }
}

#[derive(Clone, Copy, Debug)]
struct FailedVoter {
    id: NodeId,
    addr: SocketAddr,
}

/// The listed addresses of one family.
#[derive(Default)]
struct Family {
    len: usize,
    lists_node: bool,
    silent: Vec<SocketAddr>,
}

impl Discovery {
    /// Records that a voter has fallen silent at this address.
    pub(crate) fn voter_failed(&mut self, id: NodeId, addr: SocketAddr) {
        let FailedVoters(failed) = &mut self.failed_voters;
        if failed.len() >= MAX_FAILED_VOTERS {
            // A voter that keeps crashing at new addresses must not displace one that is still listed.
            let unlisted = failed
                .iter()
                .position(|voter| !is_named(&self.sources, &voter.addr));
            failed.remove(unlisted.unwrap_or(0));
        }
        failed.push(FailedVoter { id, addr });
    }

    /// Records that a member has joined or returned. A failed voter that had its address has ended.
    pub(crate) fn member_joined(&mut self, id: NodeId, addr: SocketAddr) {
        let FailedVoters(failed) = &mut self.failed_voters;
        failed.retain(|voter| voter.id != id && voter.addr != addr);
    }

    /// **SAFETY (listed voters)** Returns the listed addresses that lead neither to this node nor to a member.
    ///
    /// `own_addr` is the address at which others reach this node. `member_at` returns the member that has an
    /// address, or else the process that has answered there, if that is a member.
    pub(crate) fn listing(
        &self,
        own_addr: Option<SocketAddr>,
        member_at: impl Fn(Option<NodeId>, SocketAddr) -> Option<NodeId>,
    ) -> Listing {
        let mut ipv4 = Family::default();
        let mut ipv6 = Family::default();
        let mut lists_alias = false;
        let mut members = BTreeSet::new();

        // Go by the answers, because `contacts` lacks the addresses beyond `max_candidates`.
        let listed: BTreeSet<_> = self.sources.iter().flat_map(Source::addrs).collect();
        for &addr in &listed {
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
            } else if let Some(member) = member_at(answered, addr) {
                members.insert(member);
            } else {
                family.silent.push(addr);
            }
        }

        let is_listed = lists_alias || ipv4.lists_node || ipv6.lists_node;
        let Family { silent, .. } = counted_family(ipv4, ipv6, own_addr);
        let names_hosts = self.names_each_host(own_addr);
        let answers = self.answers(names_hosts);

        let FailedVoters(failed) = &self.failed_voters;
        let failed_voters = failed
            .iter()
            .filter(|voter| answers == Answers::Awaited || listed.contains(&voter.addr))
            .map(|voter| voter.id)
            .collect();

        let mut unresolved_hosts = Vec::new();
        for source in &self.sources {
            if let Seed::Name { host, .. } = &source.seed
                && names_hosts
                && !source.has_resolved()
            {
                unresolved_hosts.push(host.clone());
            }
        }

        Listing {
            answers,
            is_listed,
            members,
            silent,
            unresolved_hosts,
            failed_voters,
        }
    }

    /// Returns whether there is evidently one seed for each host: the seeds are at least as many as the
    /// voters, and each that has resolved has at most one address in each family.
    fn names_each_host(&self, own_addr: Option<SocketAddr>) -> bool {
        let names_one_host = |source: &Source| {
            let is_real = |&addr: &SocketAddr| own_addr.is_none_or(|own| !is_local_alias(addr, own));
            let real = || source.addrs().filter(is_real);
            real().filter(SocketAddr::is_ipv4).count() <= 1 && real().filter(SocketAddr::is_ipv6).count() <= 1
        };

        self.sources.len() >= self.fixed_voters
            && self.sources.iter().any(Source::has_resolved)
            && self.sources.iter().all(names_one_host)
    }

    fn answers(&self, names_hosts: bool) -> Answers {
        let mut answers = Answers::Complete;
        for source in self.sources.iter().filter(|source| !source.is_settled()) {
            match (&source.seed, &source.failure) {
                // A host that is down often has no address, and its name can hide only one voter.
                (_, Some(_)) if names_hosts => {}
                (Seed::Name { host, .. }, Some(_)) => return Answers::Failing(host.clone()),
                _ => answers = Answers::Awaited,
            }
        }
        answers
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
