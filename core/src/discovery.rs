//! Resolves the seeds and decides which of their addresses to dial.
//!
//! A DNS answer is only a hint: it adds no member, and a missing answer removes none. Answers may be empty or outdated,
//! and may contain duplicates, hundreds of addresses or the address of this node. This module only dials seeds;
//! `membership` reconnects to members that failed.

#[cfg(test)]
mod tests;
mod virtual_seeds;

use crate::base::{
    Config, Duration, Instant, LockMode, NodeId, NotReady, Seed, Usage, canonical, earliest, is_shareable,
};
use crate::crypto::Rng;
use crate::event::{ClusterEvent, ResolveId, ResolveRequest};
use crate::outbox::Context;
use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;
use core::net::SocketAddr;
use virtual_seeds::VirtualSeeds;

/// Maximum number of addresses used from one answer.
const MAX_ANSWER: usize = 256;
/// Minimum time from the start until the node is ready, so that the first answers of slow peers still count.
const READY_DELAY: Duration = Duration::from_millis(200);
/// Time from the start after which the node becomes ready even if a full exchange with a peer has not ended.
const READY_LIMIT: Duration = Duration::from_secs(10);
/// Time after which a resolution without an answer has failed.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(15);
/// While the node has no members: interval between dials, and first interval between DNS lookups. The latter doubles.
const ALONE_INTERVAL: Duration = Duration::from_secs(1);
/// How long an address is assumed to belong to the process that answered there.
const ANSWER_TTL: Duration = Duration::from_secs(600);
/// How long an address is assumed to belong to this node.
const OWN_TTL: Duration = Duration::from_secs(30);

/// One entry of `Config::seeds`.
#[derive(Debug)]
struct Source {
    seed: Seed,
    /// Addresses from the newest answer that had any. A failed resolution does not change them.
    addrs: Vec<SocketAddr>,
    /// The resolution in progress and when it was requested.
    pending: Option<(ResolveId, Instant)>,
    /// Whether the first resolution has ended, successfully or not.
    tried: bool,
}

fn is_named(sources: &[Source], addr: &SocketAddr) -> bool {
    sources.iter().any(|source| source.addrs.contains(addr))
}

/// State of an address that a seed names.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Contact {
    /// Dialled for the first time, without a result yet.
    Dialing,
    /// This process answered. While it is a member, even at another address, this address is not dialled before
    /// `until`. Otherwise, each dial would move the member from one of its addresses to the other.
    Reached { peer: NodeId, until: Instant },
    /// No session was established. `backoff` is the present interval between dials.
    Silent {
        retry_at: Instant,
        backoff: Duration,
        reason: NotReady,
    },
    /// An address of this node itself. Assumed until this time.
    Own(Instant),
}

/// Seeds, their addresses, and when to resolve and dial them.
#[derive(Debug)]
pub(crate) struct Discovery {
    sources: Vec<Source>,
    virtual_seeds: VirtualSeeds,
    contacts: BTreeMap<SocketAddr, Contact>,
    requests: VecDeque<ResolveRequest>,
    dials: VecDeque<SocketAddr>,
    next_resolve: u64,
    refresh_at: Option<Instant>,
    heal_at: Instant,
    /// Present interval between DNS lookups.
    lookup_interval: Duration,
    /// Wakes the node at the earliest time at which it can become ready.
    ready_at: Option<Instant>,
    started: Instant,
    ready: bool,
    rng: Rng,
}

impl Discovery {
    pub(crate) fn new(config: &Config, rng: Rng, now: Instant) -> Self {
        let mut seeds: Vec<Seed> = config
            .seeds
            .iter()
            .filter_map(|text| Seed::parse(text, config.seed_port()).ok())
            .collect();
        seeds.sort();
        seeds.dedup();
        let source = |seed: Seed| {
            let (addrs, tried) = match &seed {
                Seed::Addr(addr) => (alloc::vec![*addr], true),
                Seed::Name { .. } => (Vec::new(), false),
            };
            Source {
                seed,
                addrs,
                pending: None,
                tried,
            }
        };
        let mut this = Self {
            sources: seeds.into_iter().map(source).collect(),
            virtual_seeds: VirtualSeeds::default(),
            contacts: BTreeMap::new(),
            requests: VecDeque::new(),
            dials: VecDeque::new(),
            next_resolve: 0,
            refresh_at: None,
            heal_at: now + ALONE_INTERVAL,
            lookup_interval: ALONE_INTERVAL,
            ready_at: (config.locks.mode() != LockMode::Alone).then_some(now + READY_DELAY),
            started: now,
            ready: false,
            rng,
        };
        this.refresh(config, now);
        this
    }

    /// Resolves every name again and dials new addresses.
    pub(crate) fn refresh(&mut self, config: &Config, now: Instant) {
        for source in &mut self.sources {
            let Seed::Name { host, port } = &source.seed else {
                continue;
            };
            if source.pending.is_none() {
                let id = ResolveId(self.next_resolve);
                self.next_resolve += 1;
                source.pending = Some((id, now));
                self.requests.push_back(ResolveRequest {
                    id,
                    host: host.clone(),
                    port: *port,
                });
            }
        }
        self.refresh_at = config
            .tuning
            .refresh_interval
            .map(|interval| now + interval.min(self.lookup_interval));
        self.dial_new(config, now);
    }

    /// Handles the answer to a request. An answer without usable addresses is a failure.
    pub(crate) fn resolved(&mut self, cx: &mut Context<'_>, id: ResolveId, addrs: &[SocketAddr]) {
        let matches = |source: &&mut Source| source.pending.is_some_and(|(pending, _)| pending == id);
        let Some(source) = self.sources.iter_mut().find(matches) else {
            return;
        };
        source.pending = None;
        source.tried = true;
        let Seed::Name { host, port } = &source.seed else {
            return;
        };
        let mut usable: Vec<SocketAddr> = addrs
            .iter()
            .map(|addr| SocketAddr::new(addr.ip(), if addr.port() == 0 { *port } else { addr.port() }))
            .map(canonical)
            .filter(|addr| is_shareable(addr.ip()))
            .collect();
        usable.sort_unstable();
        usable.dedup();
        usable.truncate(MAX_ANSWER);
        if usable.is_empty() {
            cx.emit(ClusterEvent::ResolveFailed { host: host.clone() });
        } else {
            source.addrs = usable;
            self.dial_new(cx.config, cx.now);
        }
    }

    /// Dials every address of a seed that was not dialled before.
    fn dial_new(&mut self, config: &Config, now: Instant) {
        // Drop addresses that are no longer in an answer. This bounds the map by the size of the answers.
        let named = |addr: &SocketAddr| is_named(&self.sources, addr);
        self.contacts
            .retain(|addr, contact| named(addr) && !matches!(contact, Contact::Own(until) if *until <= now));
        self.virtual_seeds.retain(named);
        for addr in self.sources.iter().flat_map(|source| &source.addrs) {
            if self.contacts.len() >= config.tuning.max_candidates {
                break;
            }
            self.contacts.entry(*addr).or_insert_with(|| {
                self.dials.push_back(*addr);
                Contact::Dialing
            });
        }
    }

    /// Records that a session with `peer` was opened at this address.
    pub(crate) fn reached(&mut self, now: Instant, addr: SocketAddr, peer: NodeId) {
        if let Some(contact) = self.contacts.get_mut(&addr) {
            let until = now + ANSWER_TTL;
            *contact = Contact::Reached { peer, until };
        }
    }

    /// Records that datagrams to this address reach this process, which may be this node itself.
    pub(crate) fn found_at(&mut self, now: Instant, addr: SocketAddr, node: NodeId) {
        if is_named(&self.sources, &addr) {
            self.virtual_seeds.record(now, addr, node);
        }
    }

    /// Reports the seed addresses that lead to several living processes.
    pub(crate) fn report_virtual_seeds(&mut self, cx: &mut Context<'_>, is_alive: impl Fn(NodeId) -> bool) {
        if self.heal_at > cx.now {
            return;
        }
        let wait = cx.config.tuning.heartbeat_timeout * 2;
        for addr in self.virtual_seeds.check(cx.now, wait, is_alive) {
            cx.emit(ClusterEvent::VirtualSeed { addr });
        }
    }

    pub(crate) fn virtual_seeds(&self) -> Vec<SocketAddr> {
        self.virtual_seeds.addrs()
    }

    /// Schedules the next dial after a dial to this address led to no session.
    pub(crate) fn dial_failed(&mut self, cx: &mut Context<'_>, addr: SocketAddr, reason: NotReady) {
        let Some(contact) = self.contacts.get_mut(&addr) else {
            return;
        };
        let backoff = match *contact {
            Contact::Silent { backoff, .. } => (backoff * 2).min(cx.config.tuning.heal_interval * 6),
            _ => cx.config.tuning.heal_interval.min(ALONE_INTERVAL),
        };
        // Up to 25 % of jitter: nodes that lost each other at the same time would otherwise dial at the same time.
        let jitter = Duration::from_nanos(self.rng.below(backoff.as_nanos() as u64 / 4 + 1));
        *contact = Contact::Silent {
            retry_at: cx.now + backoff + jitter,
            backoff,
            reason,
        };
    }

    /// Records that this address belongs to this node.
    pub(crate) fn dialed_self(&mut self, now: Instant, addr: SocketAddr) {
        if let Some(contact) = self.contacts.get_mut(&addr) {
            *contact = Contact::Own(now + OWN_TTL);
        }
    }

    /// Handles deadlines that are due. `alone` is set if the node has no other members. `is_live` returns whether
    /// the given process is a member, or any member has the given address.
    pub(crate) fn handle_timeout(
        &mut self,
        cx: &mut Context<'_>,
        alone: bool,
        is_live: impl Fn(Option<NodeId>, SocketAddr) -> bool,
    ) {
        self.ready_at = self.ready_at.filter(|&at| at > cx.now);
        self.expire_resolutions(cx);
        if !alone {
            self.lookup_interval = cx
                .config
                .tuning
                .refresh_interval
                .unwrap_or(Duration::MAX)
                .max(ALONE_INTERVAL);
        }
        if self.refresh_at.is_some_and(|at| at <= cx.now) {
            self.lookup_interval = if alone {
                self.next_lookup_interval(cx.config)
            } else {
                self.lookup_interval
            };
            self.refresh(cx.config, cx.now);
        }
        if self.heal_at <= cx.now {
            self.heal(cx, alone, is_live);
            self.heal_at = cx.now
                + if alone {
                    ALONE_INTERVAL
                } else {
                    cx.config.tuning.heal_interval
                };
        }
    }

    /// Restarts frequent lookups and dials after the last member was lost.
    pub(crate) fn on_last_member_lost(&mut self, config: &Config, now: Instant) {
        self.lookup_interval = ALONE_INTERVAL;
        self.heal_at = self.heal_at.min(now + ALONE_INTERVAL);
        if config.tuning.refresh_interval.is_some() {
            self.refresh_at = earliest(self.refresh_at, Some(now + ALONE_INTERVAL));
        }
    }

    fn next_lookup_interval(&self, config: &Config) -> Duration {
        (self.lookup_interval * 2).min(config.tuning.refresh_interval.unwrap_or(self.lookup_interval))
    }

    fn expire_resolutions(&mut self, cx: &mut Context<'_>) {
        for source in &mut self.sources {
            if source
                .pending
                .is_some_and(|(_, started)| started + RESOLVE_TIMEOUT <= cx.now)
            {
                source.pending = None;
                source.tried = true;
                if let Seed::Name { host, .. } = &source.seed {
                    cx.emit(ClusterEvent::ResolveFailed { host: host.clone() });
                }
            }
        }
    }

    /// Dials the seed address that has been due for the longest time, if no live member has it. A node without members
    /// also dials its own address: another process may have that address now, and this node a new one.
    fn heal(&mut self, cx: &Context<'_>, alone: bool, is_live: impl Fn(Option<NodeId>, SocketAddr) -> bool) {
        let mut due: Option<(Instant, SocketAddr)> = None;
        for (&addr, contact) in &mut self.contacts {
            if let Contact::Reached { peer, until } = *contact
                && !is_live(Some(peer).filter(|_| cx.now < until), addr)
            {
                // The process is no longer a member, or `until` has passed and no member has this address. Dial it now.
                *contact = Contact::Silent {
                    retry_at: cx.now,
                    backoff: cx.config.tuning.heal_interval.min(ALONE_INTERVAL),
                    reason: NotReady::NoAnswer { addr, others: 0 },
                };
            }
            let retry_at = match *contact {
                Contact::Silent { retry_at, .. } if !is_live(None, addr) => retry_at,
                Contact::Own(until) if alone => until,
                _ => continue,
            };
            if retry_at <= cx.now {
                due = Some(due.map_or((retry_at, addr), |first| first.min((retry_at, addr))));
            }
        }
        if let Some((_, addr)) = due {
            self.dials.push_back(addr);
        }
    }

    /// Returns `true` once: when every seed was tried and no full exchange with a peer is in progress.
    pub(crate) fn check_ready(&mut self, now: Instant, exchanging: bool) -> bool {
        let done = !self.ready
            && self.ready_at.is_none_or(|at| at <= now)
            && self.sources.iter().all(|source| source.tried)
            && !self.contacts.values().any(|contact| *contact == Contact::Dialing)
            && (!exchanging || now >= self.started + READY_LIMIT);
        self.ready |= done;
        done
    }

    pub(crate) const fn is_ready(&self) -> bool {
        self.ready
    }

    /// Returns whether the seeds name an address at which no node answers.
    pub(crate) fn has_silent_seed(&self) -> bool {
        let mut contacts = self.contacts.values();
        contacts.any(|contact| matches!(contact, Contact::Silent { .. }))
    }

    /// Returns why the seeds lead to no member, if a reason is known.
    ///
    /// Faults that an administrator has to fix come first, then seeds that may only be late. Addresses without a route
    /// or of an unsupported family come last, because a name often has one address of each family.
    pub(crate) fn problem(&self) -> Option<NotReady> {
        let silent = self.contacts.values().filter_map(|contact| match contact {
            Contact::Silent { reason, .. } => Some(reason),
            _ => None,
        });
        let unresolved = self.sources.iter().find_map(|source| match &source.seed {
            Seed::Name { host, .. } if source.tried && source.addrs.is_empty() => Some(host.clone()),
            _ => None,
        });
        let is_unroutable =
            |reason: &NotReady| matches!(reason, NotReady::NoRoute { .. } | NotReady::AddressFamily { .. });
        let is_unanswered = |reason: &&NotReady| matches!(reason, NotReady::NoAnswer { .. });
        let faults = silent
            .clone()
            .filter(|reason| !is_unroutable(reason) && !is_unanswered(reason));
        if let Some(reason) = faults.min_by_key(|reason| !reason.is_lasting()) {
            return Some(reason.clone());
        }
        if let Some(host) = unresolved {
            return Some(NotReady::NotResolved { host });
        }
        if let Some(&NotReady::NoAnswer { addr, .. }) = silent.clone().find(is_unanswered) {
            let others = silent.filter(is_unanswered).count() - 1;
            return Some(NotReady::NoAnswer { addr, others });
        }
        if silent.clone().count() == self.contacts.len() {
            return silent.min_by_key(|reason| reason.is_lasting()).cloned();
        }
        let own = self
            .contacts
            .iter()
            .find(|(_, contact)| matches!(contact, Contact::Own(_)));
        let others = self
            .contacts
            .values()
            .any(|contact| matches!(contact, Contact::Dialing | Contact::Reached { .. }));
        own.filter(|_| !others)
            .map(|(&addr, _)| NotReady::OnlyItself { addr })
    }

    /// Returns whether a seed names this address.
    pub(crate) fn is_seed(&self, addr: SocketAddr) -> bool {
        self.contacts.contains_key(&addr)
    }

    pub(crate) fn poll_resolve(&mut self) -> Option<ResolveRequest> {
        self.requests.pop_front()
    }

    pub(crate) fn poll_dial(&mut self) -> Option<SocketAddr> {
        self.dials.pop_front()
    }

    pub(crate) fn usage(&self, config: &Config, usage: &mut Usage) {
        let answer = self.sources.iter().map(|source| source.addrs.len()).max();
        usage.row(
            "seed addresses",
            self.contacts.len(),
            config.tuning.max_candidates,
        );
        usage.row("worst addresses of a seed", answer.unwrap_or(0), MAX_ANSWER);
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        let pending = self.sources.iter().filter_map(|source| source.pending);
        let resolve = pending.map(|(_, started)| started + RESOLVE_TIMEOUT).min();
        let heal = (!self.contacts.is_empty()).then_some(self.heal_at);
        earliest(earliest(resolve, self.ready_at), earliest(self.refresh_at, heal))
    }
}
