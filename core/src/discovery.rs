//! Resolves the seeds and decides which of their addresses to dial.
//!
//! A DNS answer is only a hint: it never adds a member, and a missing answer never removes one. Answers may
//! be empty or stale, and may contain duplicates, hundreds of addresses or this node's own address. This
//! module only dials seeds. Reconnecting to failed members is up to `membership`.

mod listing;
mod source;
#[cfg(test)]
mod tests;
mod virtual_seeds;

use crate::base::{Backoff, Duration, Instant, NodeId, Usage, earliest};
use crate::config::{Config, LockMode, Role, Seed};
use crate::context::Context;
use crate::crypto::Rng;
use crate::event::{ClusterEvent, ResolveId, ResolveRequest};
use crate::status::NotReady;
use alloc::collections::{BTreeMap, VecDeque, btree_map::Entry};
use alloc::format;
use alloc::vec::Vec;
use core::net::SocketAddr;
use listing::FailedVoters;
use source::{ANSWERS_PER_LIST, Lookup, Source, usable_addrs};
use virtual_seeds::VirtualSeeds;

pub(crate) use listing::{Answers, Listing};

/// Maximum number of addresses used from one answer.
const MAX_ANSWER: usize = 256;
/// Minimum time from startup until the node is ready, so that slow peers' first answers still count.
const READY_DELAY: Duration = Duration::from_millis(200);
/// Time from startup after which the node becomes ready even if a full exchange with a peer is still running.
const READY_LIMIT: Duration = Duration::from_secs(10);
/// Time after which an unanswered DNS lookup is reported, and may be repeated. Its answer is still accepted.
const SLOW_LOOKUP: Duration = Duration::from_secs(10);
/// While the node has no members, the interval between dials and the initial interval between DNS lookups.
/// The lookup interval doubles from there.
const ALONE_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between lookups, and between dials, while the seeds keep a group from starting. Also the
/// interval between the lookups that confirm that an address is gone.
const URGENT_INTERVAL: Duration = Duration::from_secs(1);
/// How long an address is assumed to belong to the process that answered there.
const ANSWER_TTL: Duration = Duration::from_secs(600);
/// How long an address is assumed to belong to this node.
const OWN_TTL: Duration = Duration::from_secs(30);

/// Returns whether a seed currently resolves to this address.
fn is_named(sources: &[Source], addr: &SocketAddr) -> bool {
    sources.iter().any(|source| source.names(addr))
}

/// Returns whether this node compares its seeds with its members before it helps to start a group.
pub(crate) fn counts_voters(config: &Config) -> bool {
    config.role == Role::Eligible && matches!(config.locks.mode(), LockMode::ClusterSize | LockMode::Voters)
}

/// Returns for how many answers an address is kept. A node that only dials its seeds needs just the last one.
fn memory(config: &Config) -> u8 {
    if counts_voters(config) {
        ANSWERS_PER_LIST
    } else {
        1
    }
}

/// What a node needs its seeds for, besides finding members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Need {
    /// Nothing: the node has a leader, or never counts the voters.
    None,
    /// The node may have to start a group.
    Listing,
    /// A new group is waiting for more answers, or for a silent address.
    Urgent,
}

/// What we know about one seed address.
#[derive(Clone, Debug, PartialEq, Eq)]
enum SeedState {
    /// Dialled for the first time, without a result yet.
    Dialing,
    /// This process answered. While it is a member, even at another address, this address is not redialled
    /// before `until`. Otherwise every dial would move the member from one of its addresses to the other.
    Reached { peer: NodeId, until: Instant },
    /// No session was established. `backoff` holds the current interval between dials.
    Silent {
        retry_at: Instant,
        backoff: Backoff,
        reason: NotReady,
    },
    /// One of this node's own addresses, or so we assume until this time.
    Own(Instant),
}

/// Returns the initial backoff for redialling a silent address.
fn dial_backoff(config: &Config) -> Backoff {
    let heal_interval = config.tuning.heal_interval;
    Backoff::new(heal_interval.min(ALONE_INTERVAL), heal_interval * 6)
}

/// Seeds, their addresses, and when to resolve and dial them.
#[derive(Debug)]
pub(crate) struct Discovery {
    sources: Vec<Source>,
    virtual_seeds: VirtualSeeds,
    contacts: BTreeMap<SocketAddr, SeedState>,
    requests: VecDeque<ResolveRequest>,
    dials: VecDeque<SocketAddr>,
    next_resolve: u64,
    refresh_at: Option<Instant>,
    heal_at: Instant,
    /// Current interval between DNS lookups.
    lookup_interval: Duration,
    /// Wakes the node at the earliest time at which it can become ready.
    ready_at: Option<Instant>,
    started: Instant,
    ready: bool,
    need: Need,
    /// The `cluster_size`, or the number of `voters`.
    fixed_voters: usize,
    failed_voters: FailedVoters,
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

        // A standalone node has no peers to wait for.
        let ready_at = if config.locks.mode() == LockMode::Alone {
            None
        } else {
            Some(now + READY_DELAY)
        };

        let mut this = Self {
            sources: seeds.into_iter().map(Source::new).collect(),
            virtual_seeds: VirtualSeeds::default(),
            contacts: BTreeMap::new(),
            requests: VecDeque::new(),
            dials: VecDeque::new(),
            next_resolve: 0,
            refresh_at: None,
            heal_at: now + ALONE_INTERVAL,
            lookup_interval: ALONE_INTERVAL,
            ready_at,
            started: now,
            ready: false,
            need: Need::None,
            fixed_voters: config.locks.fixed_voters(),
            failed_voters: FailedVoters::default(),
            rng,
        };
        this.refresh(config, now);
        this
    }

    /// Resolves every name again and dials new addresses.
    pub(crate) fn refresh(&mut self, config: &Config, now: Instant) {
        for (index, source) in self.sources.iter_mut().enumerate() {
            let Seed::Name { host, port } = &source.seed else {
                continue;
            };

            // A request that the adapter has not taken yet keeps its place in the queue.
            let is_queued = self.requests.iter().any(|request| request.id.seed == index);

            // A slow resolver must not stretch the answers that a new group waits for, so those lookups overlap
            // while the name works.
            let may_overlap = self.need == Need::Urgent && source.has_resolved() && source.failure.is_none();
            if is_queued || (source.pending.is_some() && !may_overlap) {
                continue;
            }

            let id = ResolveId {
                number: self.next_resolve,
                seed: index,
            };
            self.next_resolve += 1;
            source.pending.get_or_insert(Lookup {
                id,
                deadline: now + SLOW_LOOKUP,
            });
            self.requests.push_back(ResolveRequest {
                id,
                host: host.clone(),
                port: *port,
            });
        }

        self.refresh_at = config
            .tuning
            .refresh_interval
            .map(|interval| now + interval.min(self.lookup_interval));
        self.keep_urgent_pace(now);
        self.dial_new(config, now);
    }

    /// Sets what the node needs its seeds for. While that is urgent, they are retried every second.
    pub(crate) fn set_need(&mut self, now: Instant, need: Need) {
        // The answers from while the node had a leader are minutes old, and may lack a new voter.
        if self.need == Need::None && need != Need::None {
            for source in &mut self.sources {
                source.recent_answers = 0;
            }
        }

        self.need = need;
        self.keep_urgent_pace(now);
    }

    fn keep_urgent_pace(&mut self, now: Instant) {
        if self.need == Need::Urgent {
            self.refresh_at = earliest(self.refresh_at, Some(now + URGENT_INTERVAL));
            self.heal_at = self.heal_at.min(now + URGENT_INTERVAL);
        }
    }

    /// Handles the answer to a lookup, however late. An answer without usable addresses counts as a failure.
    pub(crate) fn resolved(
        &mut self,
        cx: &mut Context<'_>,
        id: ResolveId,
        answer: Result<&[SocketAddr], &str>,
    ) {
        let Some(source) = self.sources.get_mut(id.seed) else {
            return;
        };
        let Seed::Name { port, .. } = source.seed else {
            return;
        };
        if Some(id) <= source.answered {
            return;
        }
        source.pending.take_if(|lookup| lookup.id == id);

        match answer.map(|addrs| usable_addrs(addrs, port)) {
            Err(error) => source.fail(cx, error.into()),
            Ok(addrs) if addrs.is_empty() => source.fail(cx, "no usable address found".into()),
            Ok(addrs) => {
                source.record(id, &addrs, memory(cx.config));

                // At the routine pace, a replaced voter's address would linger for minutes.
                if source.is_dropping_addr() && self.refresh_at.is_some() {
                    self.refresh_at = earliest(self.refresh_at, Some(cx.now + URGENT_INTERVAL));
                }
                self.dial_new(cx.config, cx.now);
            }
        }
    }

    /// Dials every seed address that has not been dialled yet.
    fn dial_new(&mut self, config: &Config, now: Instant) {
        // Drop addresses that are no longer in an answer. This bounds the map by the size of the answers.
        let named = |addr: &SocketAddr| is_named(&self.sources, addr);
        self.failed_voters
            .forget(|addr| self.contacts.contains_key(addr) && !named(addr));
        self.contacts.retain(|addr, contact| {
            let has_expired = matches!(contact, SeedState::Own(until) if *until <= now);
            named(addr) && !has_expired
        });
        self.virtual_seeds.retain(named);

        for addr in self.sources.iter().flat_map(Source::addrs) {
            if self.contacts.len() >= config.tuning.max_candidates {
                break;
            }
            if let Entry::Vacant(entry) = self.contacts.entry(addr) {
                self.dials.push_back(addr);
                entry.insert(SeedState::Dialing);
            }
        }
    }

    /// Records that a session with `peer` was opened at this address.
    pub(crate) fn reached(&mut self, now: Instant, addr: SocketAddr, peer: NodeId) {
        if let Some(contact) = self.contacts.get_mut(&addr) {
            let until = now + ANSWER_TTL;
            *contact = SeedState::Reached { peer, until };
        }
    }

    /// Records that datagrams to this address reach this process, which may be this node itself.
    pub(crate) fn found_at(&mut self, now: Instant, addr: SocketAddr, node: NodeId) {
        if is_named(&self.sources, &addr) {
            self.virtual_seeds.record(now, addr, node);
        }
    }

    /// Reports the seed addresses that lead to several live processes.
    pub(crate) fn report_virtual_seeds(&mut self, cx: &mut Context<'_>, is_alive: impl Fn(NodeId) -> bool) {
        if self.heal_at > cx.now {
            return;
        }

        // Allow enough time for a process that was merely restarted to be declared failed.
        let wait = cx.config.tuning.heartbeat_timeout * 2;
        for addr in self.virtual_seeds.check(cx.now, wait, is_alive) {
            cx.emit(ClusterEvent::VirtualSeed { addr });
        }
    }

    pub(crate) fn virtual_seeds(&self) -> Vec<SocketAddr> {
        self.virtual_seeds.addrs()
    }

    /// Schedules a retry after a dial to this address failed to open a session.
    pub(crate) fn dial_failed(&mut self, cx: &mut Context<'_>, addr: SocketAddr, reason: NotReady) {
        let Some(contact) = self.contacts.get_mut(&addr) else {
            return;
        };

        let backoff = match *contact {
            SeedState::Silent { mut backoff, .. } => {
                backoff.advance();
                backoff
            }
            _ => dial_backoff(cx.config),
        };

        // Add up to 25 % of jitter. Nodes that lost each other at the same time would otherwise dial in
        // lockstep.
        let delay = backoff.delay();
        let jitter = Duration::from_nanos(self.rng.below(delay.as_nanos() as u64 / 4 + 1));
        *contact = SeedState::Silent {
            retry_at: cx.now + delay + jitter,
            backoff,
            reason,
        };
    }

    /// Records that this address belongs to this node.
    pub(crate) fn dialed_self(&mut self, now: Instant, addr: SocketAddr) {
        if let Some(contact) = self.contacts.get_mut(&addr) {
            *contact = SeedState::Own(now + OWN_TTL);
        }
    }

    /// Handles the deadlines that are due.
    ///
    /// `alone` is set if there are no other members. `is_live` returns whether the given process is a member,
    /// or whether any member has the given address.
    pub(crate) fn handle_timeout(
        &mut self,
        cx: &mut Context<'_>,
        alone: bool,
        is_live: impl Fn(Option<NodeId>, SocketAddr) -> bool,
    ) {
        self.ready_at = self.ready_at.filter(|&at| at > cx.now);
        self.report_slow_lookups(cx);

        // Frequent lookups are only needed while the node is looking for its first member.
        if !alone {
            let interval = cx.config.tuning.refresh_interval.unwrap_or(Duration::MAX);
            self.lookup_interval = interval.max(ALONE_INTERVAL);
        }

        if self.refresh_at.is_some_and(|at| at <= cx.now) {
            if alone {
                self.lookup_interval = self.next_lookup_interval(cx.config);
            }
            self.refresh(cx.config, cx.now);
        }

        if self.heal_at <= cx.now {
            self.heal(cx, alone, is_live);

            let interval = if alone {
                ALONE_INTERVAL
            } else {
                cx.config.tuning.heal_interval
            };
            self.heal_at = cx.now + interval;
        }
    }

    /// Goes back to frequent lookups and dials after the last member is lost.
    pub(crate) fn on_last_member_lost(&mut self, config: &Config, now: Instant) {
        self.lookup_interval = ALONE_INTERVAL;
        self.heal_at = self.heal_at.min(now + ALONE_INTERVAL);
        if config.tuning.refresh_interval.is_some() {
            self.refresh_at = earliest(self.refresh_at, Some(now + ALONE_INTERVAL));
        }
    }

    fn next_lookup_interval(&self, config: &Config) -> Duration {
        let max = config.tuning.refresh_interval.unwrap_or(self.lookup_interval);
        (self.lookup_interval * 2).min(max)
    }

    fn report_slow_lookups(&mut self, cx: &mut Context<'_>) {
        for source in &mut self.sources {
            let slow = source.pending.take_if(|lookup| lookup.deadline <= cx.now);
            if slow.is_some() {
                source.fail(cx, format!("no answer after {SLOW_LOOKUP:?}, still waiting"));
            }
        }
    }

    /// Dials the most overdue seed address that no live member has. While that is urgent, also dials all those
    /// that have not answered.
    ///
    /// A node without members also dials its own address, because its address may have changed and another
    /// process may have the old one.
    fn heal(&mut self, cx: &Context<'_>, alone: bool, is_live: impl Fn(Option<NodeId>, SocketAddr) -> bool) {
        let mut due: Option<(Instant, SocketAddr)> = None;
        for (&addr, contact) in &mut self.contacts {
            if let SeedState::Reached { peer, until } = *contact {
                // Once `until` has passed, only a member at this very address keeps us from dialling it.
                let assumed_peer = (cx.now < until).then_some(peer);
                if !is_live(assumed_peer, addr) {
                    *contact = SeedState::Silent {
                        retry_at: cx.now,
                        backoff: dial_backoff(cx.config),
                        reason: NotReady::NoAnswer { addr, others: 0 },
                    };
                }
            }

            let is_unanswered = matches!(
                contact,
                SeedState::Silent {
                    reason: NotReady::NoAnswer { .. },
                    ..
                }
            );
            if self.need == Need::Urgent && is_unanswered && !is_live(None, addr) {
                self.dials.push_back(addr);
                continue;
            }

            let retry_at = match *contact {
                SeedState::Silent { retry_at, .. } if !is_live(None, addr) => retry_at,
                SeedState::Own(until) if alone => until,
                _ => continue,
            };

            // `contacts` is ordered by address, so the lowest address wins a tie.
            if retry_at <= cx.now && due.is_none_or(|(first, _)| retry_at < first) {
                due = Some((retry_at, addr));
            }
        }

        if let Some((_, addr)) = due {
            self.dials.push_back(addr);
        }
    }

    /// Returns `true` exactly once, when every seed has been tried and no full exchange with a peer is in
    /// progress.
    pub(crate) fn check_ready(&mut self, now: Instant, exchanging: bool) -> bool {
        if self.ready || self.ready_at.is_some_and(|at| at > now) {
            return false;
        }

        let is_resolving = self.sources.iter().any(Source::is_untried);
        let is_dialing = self
            .contacts
            .values()
            .any(|contact| *contact == SeedState::Dialing);
        if is_resolving || is_dialing {
            return false;
        }

        // An exchange that never finishes must not hold the node back forever.
        if exchanging && now < self.started + READY_LIMIT {
            return false;
        }

        self.ready = true;
        true
    }

    pub(crate) const fn is_ready(&self) -> bool {
        self.ready
    }

    /// Returns whether the seeds name an address at which no node answers.
    pub(crate) fn has_silent_seed(&self) -> bool {
        self.silent_reasons().next().is_some()
    }

    /// Returns the seed addresses that did not answer their last dial.
    pub(crate) fn unanswered(&self) -> impl Iterator<Item = SocketAddr> {
        self.silent_reasons().filter_map(|reason| match reason {
            NotReady::NoAnswer { addr, .. } => Some(*addr),
            _ => None,
        })
    }

    /// Returns why the seeds lead to no member, if a reason is known.
    ///
    /// Faults that an administrator has to fix come first, then seeds that may just be late. Addresses that
    /// have no route or an unsupported family come last, because a name often has one address of each family.
    pub(crate) fn problem(&self) -> Option<NotReady> {
        let is_unroutable =
            |reason: &NotReady| matches!(reason, NotReady::NoRoute { .. } | NotReady::AddressFamily { .. });
        let is_unanswered = |reason: &NotReady| matches!(reason, NotReady::NoAnswer { .. });

        // Among the faults, prefer one that will not go away by itself.
        let fault = self
            .silent_reasons()
            .filter(|reason| !is_unroutable(reason) && !is_unanswered(reason))
            .min_by_key(|reason| !reason.is_lasting());
        if let Some(reason) = fault {
            return Some(reason.clone());
        }

        for source in &self.sources {
            if let Seed::Name { host, .. } = &source.seed
                && let Some(reason) = &source.failure
                && !source.has_resolved()
            {
                return Some(NotReady::NotResolved {
                    host: host.clone(),
                    reason: reason.clone(),
                });
            }
        }

        let mut unanswered = self.silent_reasons().filter(|reason| is_unanswered(reason));
        if let Some(&NotReady::NoAnswer { addr, .. }) = unanswered.next() {
            let others = unanswered.count();
            return Some(NotReady::NoAnswer { addr, others });
        }

        // Only unroutable addresses are left, and they matter only if there is no other address.
        if self.silent_reasons().count() == self.contacts.len() {
            return self
                .silent_reasons()
                .min_by_key(|reason| reason.is_lasting())
                .cloned();
        }

        self.only_own_addr().map(|addr| NotReady::OnlyItself { addr })
    }

    /// Returns why each silent address is silent.
    fn silent_reasons(&self) -> impl Iterator<Item = &NotReady> {
        self.contacts.values().filter_map(|contact| match contact {
            SeedState::Silent { reason, .. } => Some(reason),
            _ => None,
        })
    }

    /// Returns this node's first seed address, unless another address has answered or is still being dialled.
    fn only_own_addr(&self) -> Option<SocketAddr> {
        let mut own = None;
        for (&addr, contact) in &self.contacts {
            match contact {
                SeedState::Dialing | SeedState::Reached { .. } => return None,
                SeedState::Own(_) => own = own.or(Some(addr)),
                SeedState::Silent { .. } => {}
            }
        }
        own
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
        let answer = self.sources.iter().map(|source| source.addrs().len()).max();
        usage.row(
            "seed addresses",
            self.contacts.len(),
            config.tuning.max_candidates,
        );
        let max_addrs = MAX_ANSWER * usize::from(memory(config));
        usage.row("worst addresses of a seed", answer.unwrap_or(0), max_addrs);
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        let resolve = self
            .sources
            .iter()
            .filter_map(|source| source.pending)
            .map(|lookup| lookup.deadline)
            .min();
        let heal = (!self.contacts.is_empty()).then_some(self.heal_at);

        earliest(earliest(resolve, self.ready_at), earliest(self.refresh_at, heal))
    }
}
