//! One seed, and what its recent DNS answers say.

use super::MAX_ANSWER;
use crate::base::{Instant, canonical, is_shareable};
use crate::config::Seed;
use crate::context::Context;
use crate::event::{ClusterEvent, ResolveId};
use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use core::net::SocketAddr;

/// How many answers make a list of the voters. One answer may be a sample: Consul returns three random
/// addresses. With four voters, ten such answers all miss a given one about once in a million times.
pub(super) const ANSWERS_PER_LIST: u8 = 10;

/// A DNS lookup that the adapter has yet to answer.
#[derive(Clone, Copy, Debug)]
pub(super) struct Lookup {
    pub(super) id: ResolveId,
    pub(super) deadline: Instant,
}

/// One entry of `Config::seeds`.
#[derive(Debug)]
pub(super) struct Source {
    pub(super) seed: Seed,
    /// The seed's addresses, each with the number of answers that have omitted it since it was last listed. A
    /// failed lookup leaves them unchanged.
    addrs: BTreeMap<SocketAddr, u8>,
    /// The last lookup that succeeded. Answers to earlier lookups are out of date.
    pub(super) answered: Option<ResolveId>,
    /// Number of answers since this node last had a leader.
    pub(super) recent_answers: u8,
    /// The lookup that is being timed, until it is answered or reported as slow.
    pub(super) pending: Option<Lookup>,
    /// Why the most recent lookup failed, if it did.
    pub(super) failure: Option<String>,
}

impl Source {
    pub(super) fn new(seed: Seed) -> Self {
        // A literal address needs no lookup.
        let addrs = match seed {
            Seed::Addr(addr) => BTreeMap::from([(addr, 0)]),
            Seed::Name { .. } => BTreeMap::new(),
        };

        Self {
            seed,
            addrs,
            answered: None,
            recent_answers: 0,
            pending: None,
            failure: None,
        }
    }

    /// Returns the seed's addresses, in ascending order.
    pub(super) fn addrs(&self) -> impl ExactSizeIterator<Item = SocketAddr> {
        self.addrs.keys().copied()
    }

    pub(super) fn names(&self, addr: &SocketAddr) -> bool {
        self.addrs.contains_key(addr)
    }

    pub(super) fn has_resolved(&self) -> bool {
        !self.addrs.is_empty()
    }

    /// Returns whether the first lookup is still holding up readiness.
    pub(super) fn is_untried(&self) -> bool {
        !self.has_resolved() && self.failure.is_none()
    }

    /// **SAFETY (listed voters)** Returns whether the addresses rest on enough recent answers to be a list.
    pub(super) fn is_settled(&self) -> bool {
        matches!(self.seed, Seed::Addr(_)) || self.recent_answers >= ANSWERS_PER_LIST
    }

    /// Returns whether the last answer has omitted an address that still counts.
    pub(super) fn is_dropping_addr(&self) -> bool {
        self.addrs.values().any(|&omissions| omissions > 0)
    }

    /// **SAFETY (listed voters)** Records an answer, and drops the addresses that none of the last `memory`
    /// answers has listed.
    pub(super) fn record(&mut self, id: ResolveId, answer: &[SocketAddr], memory: u8) {
        self.answered = Some(id);
        self.recent_answers = self.recent_answers.saturating_add(1);
        self.failure = None;

        for omissions in self.addrs.values_mut() {
            *omissions += 1;
        }
        self.addrs.extend(answer.iter().map(|&addr| (addr, 0)));
        self.addrs.retain(|_, &mut omissions| omissions < memory);
    }

    /// Records and reports a lookup that has produced no address.
    pub(super) fn fail(&mut self, cx: &mut Context<'_>, reason: String) {
        if let Seed::Name { host, .. } = &self.seed {
            cx.emit(ClusterEvent::ResolveFailed {
                host: host.clone(),
                reason: reason.clone(),
            });
        }
        self.failure = Some(reason);
    }
}

/// Returns the distinct addresses in a DNS answer that can be dialled, up to [`MAX_ANSWER`].
pub(super) fn usable_addrs(answer: &[SocketAddr], seed_port: u16) -> Vec<SocketAddr> {
    let mut usable = Vec::new();
    for addr in answer {
        let port = if addr.port() == 0 { seed_port } else { addr.port() };
        let addr = canonical(SocketAddr::new(addr.ip(), port));
        if is_shareable(addr.ip()) {
            usable.push(addr);
        }
    }

    usable.sort_unstable();
    usable.dedup();
    usable.truncate(MAX_ANSWER);
    usable
}
