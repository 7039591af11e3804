//! Rules between the local leases of several holders, and between holders and the leader.

use crate::checkers::Rule;
use crate::checkers::consensus::Consensus;
use crate::checkers::consensus::between::{created_by_member, tokens_must_rise};
use crate::checkers::consensus::ledger::{Lease, Ledger};
use quorate_core::internal::{GroupId, RaftId};
use quorate_core::locks::{Key, Service, Token};
use quorate_core::raft::Term;
use quorate_core::{Duration, Instant, NodeId};
use quorate_sim::{Host, NodeIndex, World};

/// Allowance for rounding, since leases are counted in whole milliseconds.
const ROUNDED: Duration = Duration::from_millis(1);

/// A holder's local lease, as its application knows it.
#[derive(Clone, Debug)]
pub(super) struct LocalLease {
    pub(super) node: NodeIndex,
    pub(super) key: Key,
    pub(super) units: u32,
    pub(super) capacity: u32,
    pub(super) token: u64,
    pub(super) group: GroupId,
    /// The replica that was granted the lock. A process that abandons its group continues as a new replica.
    pub(super) raft_id: RaftId,
    /// When the lock was requested.
    pub(super) requested_at: Instant,
    /// Longest lease that the application has requested.
    pub(super) ttl: Duration,
    /// Expiry on the host's clock.
    pub(super) until: Instant,
    /// The expiry imposed by lowering the TTL. All events that were queued at that time report this expiry.
    pub(super) capped_until: Option<Instant>,
    /// Whether the holder has received `Stop`.
    pub(super) must_stop: bool,
    /// Whether the application still lets the node renew the lease.
    pub(super) is_renewed: bool,
    pub(super) is_resumable: bool,
    pub(super) is_suspended: bool,
    /// Whether its client has sent a release.
    pub(super) has_release: bool,
    /// The group's newest term when the lease was last extended.
    pub(super) term: Term,
}

impl LocalLease {
    /// Returns whether the holder has all units, so that no other holder is allowed.
    pub(super) const fn is_exclusive(&self) -> bool {
        self.units == self.capacity
    }

    /// Returns whether the lease has not expired on its host's clock. The process must still exist.
    pub(super) fn is_valid(&self, world: &World) -> bool {
        world.clock(world.process(self.node).host) < self.until
    }
}

/// The local leases with the highest tokens that one lock has had so far.
#[derive(Debug)]
pub(super) struct HighestLeases {
    /// The highest of all leases.
    pub(super) any: LocalLease,
    /// The highest of the leases that had all units.
    pub(super) exclusive: Option<LocalLease>,
}

impl HighestLeases {
    pub(super) fn new(first: &LocalLease) -> Self {
        Self {
            any: first.clone(),
            exclusive: first.is_exclusive().then(|| first.clone()),
        }
    }

    pub(super) fn record(&mut self, local_lease: &LocalLease) {
        let is_lower = |other: &LocalLease| other.token < local_lease.token;
        if is_lower(&self.any) {
            self.any = local_lease.clone();
        }
        if local_lease.is_exclusive() && self.exclusive.as_ref().is_none_or(is_lower) {
            self.exclusive = Some(local_lease.clone());
        }
    }

    /// Returns the highest lease that cannot be held at the same time as `local_lease`.
    fn latest_rival(&self, local_lease: &LocalLease) -> Option<&LocalLease> {
        if local_lease.is_exclusive() {
            Some(&self.any)
        } else {
            self.exclusive.as_ref()
        }
    }
}

/// Applies the rules, given the true state of the run and the committed entries of all groups.
pub(super) struct Judge<'a> {
    pub(super) world: &'a World,
    consensus: &'a Consensus,
}

impl<'a> Judge<'a> {
    pub(super) const fn new(world: &'a World, consensus: &'a Consensus) -> Self {
        Self { world, consensus }
    }

    fn ledger(&self, group: GroupId) -> Option<&'a Ledger> {
        self.consensus.groups().get(&group)
    }

    /// Returns the cluster's youngest bootstrapped group. Returns `None` if an assumption is broken, since
    /// several groups may then be active.
    pub(super) fn current_group(&self) -> Option<&'a Ledger> {
        if self.consensus.is_broken() {
            return None;
        }

        self.consensus
            .groups()
            .values()
            .filter(|ledger| ledger.is_bootstrapped() && created_by_member(self.world, ledger.group))
            .max_by_key(|ledger| ledger.created)
    }

    /// Returns the group that a process belongs to, unless it has been replaced. In that case, the newer
    /// group may be the one that answers the process's calls.
    pub(super) fn group_of(&self, node: NodeIndex) -> Option<&'a Ledger> {
        let group = self.world.process(node).node()?.replica().group()?;
        let current = self.current_group()?;

        let is_stranger = !created_by_member(self.world, group);
        if !is_stranger && current.group != group {
            return None;
        }
        self.ledger(group)
    }

    pub(super) fn newest_term(&self, group: GroupId) -> Term {
        self.ledger(group).map_or(0, Ledger::newest_term)
    }

    /// Returns the grant of a token to a process. If several groups granted the same token, the youngest one
    /// wins.
    pub(super) fn grant(&self, owner: NodeId, key: &Key, token: u64) -> Option<(&'a Ledger, &'a Lease)> {
        self.consensus
            .groups()
            .values()
            .filter_map(|ledger| Some((ledger, ledger.lease(token)?)))
            .filter(|(_, lease)| lease.owner.node == owner && lease.key == *key)
            .max_by_key(|(ledger, _)| ledger.created)
    }

    pub(super) fn lease(&self, local_lease: &LocalLease) -> Option<&'a Lease> {
        self.ledger(local_lease.group)?.lease(local_lease.token)
    }

    /// Returns whether a clock has been within the drift bound since `at`, and for the length of the longest
    /// lease before that. Errors before `requested_at` do not count.
    fn clock_is_right(&self, host: Host, group: GroupId, at: Instant, requested_at: Instant) -> bool {
        let longest = self.ledger(group).map_or(Duration::ZERO, |ledger| {
            self.consensus.longest_lease(ledger) * 6 / 5
        });
        let since = (at - longest).max(requested_at);
        self.consensus.clocks().within_bound_since(host, since)
    }

    /// Returns whether the lease rules apply to a local lease.
    ///
    /// They apply if the holder's clock was within the bound, and so was the clock of the leader that expired
    /// the lease. There must also never have been a second best-effort group, because it may have granted the
    /// lock too.
    pub(super) fn is_subject_to_rules(&self, local_lease: &LocalLease) -> bool {
        if self.consensus.is_split() {
            return false;
        }

        let world = self.world;
        let group = local_lease.group;
        let holder_host = world.process(local_lease.node).host;
        if !self.clock_is_right(holder_host, group, world.now(), local_lease.requested_at) {
            return false;
        }

        if let Some(lease) = self.lease(local_lease)
            && let Some(end) = lease.end
            && let Some(expired_by) = end.expired_by
            && let Some(leader) = world.find(expired_by.node)
        {
            return self.clock_is_right(world.process(leader).host, group, end.at, Instant::ZERO);
        }
        true
    }

    /// Returns whether the rules apply between two local leases. They do if both belong to the same group, or
    /// if all leases of the older group must end before the younger one grants a lock.
    pub(super) fn are_related(&self, one: &LocalLease, other: &LocalLease) -> bool {
        if one.group == other.group {
            return true;
        }

        let (Some(one), Some(other)) = (self.ledger(one.group), self.ledger(other.group)) else {
            return false;
        };
        self.ends_before(one, other) || self.ends_before(other, one)
    }

    /// Returns whether all leases of `older` must have ended before `younger` grants a lock, because
    /// `younger` has waited for them.
    fn ends_before(&self, older: &Ledger, younger: &Ledger) -> bool {
        older.created < younger.created
            && younger.opened_in_time
            && !self.consensus.is_broken()
            && created_by_member(self.world, older.group)
            && created_by_member(self.world, younger.group)
    }

    /// Returns whether any group has granted a lock at this instant.
    pub(super) fn any_grants_now(&self) -> bool {
        let now = self.world.now();
        self.consensus
            .groups()
            .values()
            .any(|ledger| ledger.last_grant == now)
    }

    /// **Groups** After a group has granted a lock, no lease of an older group is valid.
    pub(super) fn check_groups(&self, local_lease: &LocalLease) -> Result<(), String> {
        let Some(own) = self.ledger(local_lease.group) else {
            return Ok(());
        };
        let has_granted = |other: &&Ledger| other.tokens.is_some() && self.ends_before(own, other);
        let Some(younger) = self.consensus.groups().values().find(has_granted) else {
            return Ok(());
        };

        check!(
            OlderGroupHasNoLease.unless(!self.is_subject_to_rules(local_lease)),
            !local_lease.is_valid(self.world),
            "{} has a local lease of {} with token {} of the group {}, \
             and the younger group {} has granted a lock",
            local_lease.node,
            local_lease.key,
            local_lease.token,
            local_lease.group,
            younger.group
        )
    }

    /// Returns whether the later of two grants must have the higher token.
    fn must_have_higher_token(&self, earlier: &LocalLease, later: &LocalLease) -> bool {
        if earlier.group == later.group {
            return true;
        }

        let (Some(older), Some(younger)) = (self.ledger(earlier.group), self.ledger(later.group)) else {
            return false;
        };
        older.created < younger.created && tokens_must_rise(older, younger)
    }

    /// Returns whether a younger group, whose tokens must be higher, has already written to a resource.
    pub(super) fn is_overtaken<'g>(
        &self,
        group: GroupId,
        mut written: impl Iterator<Item = &'g GroupId>,
    ) -> bool {
        if self.consensus.is_broken() {
            return false;
        }
        let Some(own) = self.ledger(group) else {
            return false;
        };

        let overtakes = |other: &Ledger| {
            other.created > own.created
                && created_by_member(self.world, own.group)
                && created_by_member(self.world, other.group)
                && tokens_must_rise(own, other)
        };
        written.any(|&other| self.ledger(other).is_some_and(overtakes))
    }

    /// Returns whether a local lease that begins, or is used, after another one must have the higher token.
    pub(super) fn are_ordered(&self, local_lease: &LocalLease, after: &LocalLease) -> bool {
        let is_younger = match (self.ledger(local_lease.group), self.ledger(after.group)) {
            (Some(own), Some(other)) => own.created > other.created,
            _ => false,
        };

        // A younger group may have lower tokens if none of its voters knew the older group's.
        if is_younger && !self.must_have_higher_token(after, local_lease) {
            return false;
        }
        self.is_subject_to_rules(local_lease) && self.are_related(local_lease, after)
    }

    /// **Exclusive** At any time, the holders of a lock have no more units than its capacity.
    pub(super) fn check_exclusive<'b>(
        &self,
        local_lease: &LocalLease,
        others: impl Iterator<Item = &'b LocalLease>,
    ) -> Result<(), String> {
        if Rule::HoldersFitCapacity.is_excused(!self.is_subject_to_rules(local_lease)) {
            return Ok(());
        }

        let others: Vec<_> = others
            .filter(|other| other.key == local_lease.key && other.is_valid(self.world))
            .filter(|other| self.are_related(local_lease, other) && self.is_subject_to_rules(other))
            .collect();

        // If the holders disagree on the capacity, the smallest one applies.
        let mut held = u64::from(local_lease.units);
        let mut capacity = local_lease.capacity;
        for other in &others {
            held += u64::from(other.units);
            capacity = capacity.min(other.capacity);
        }

        check!(HoldersFitCapacity, held <= u64::from(capacity), "{}", {
            let names: Vec<_> = others
                .iter()
                .map(|other| format!("{} with token {}", other.node, other.token))
                .collect();
            format!(
                "{} has a local lease of {} with token {}, as does {}: {held} units of {capacity}",
                local_lease.node,
                local_lease.key,
                local_lease.token,
                names.join(", and ")
            )
        })
    }

    /// **Tokens** A key's tokens rise in the order in which its holders receive them. Holders that share the
    /// lock are compared only with those that have all units.
    pub(super) fn check_order(
        &self,
        local_lease: &LocalLease,
        highest: Option<&HighestLeases>,
    ) -> Result<(), String> {
        let Some(before) = highest.and_then(|highest| highest.latest_rival(local_lease)) else {
            return Ok(());
        };
        check!(
            TokensRise.unless(!self.are_ordered(local_lease, before)),
            local_lease.token > before.token,
            "{} begins a local lease of {} with token {}, after another holder with token {}",
            local_lease.node,
            local_lease.key,
            local_lease.token,
            before.token
        )
    }

    /// **Resume** No conflicting holder has had the lock while a lease was suspended.
    pub(super) fn check_resumed(
        &self,
        local_lease: &LocalLease,
        highest: Option<&HighestLeases>,
    ) -> Result<(), String> {
        let Some(latest) = highest.and_then(|highest| highest.latest_rival(local_lease)) else {
            return Ok(());
        };
        check!(
            SuspensionKeepsLock.unless(!self.are_ordered(local_lease, latest)),
            latest.token <= local_lease.token,
            "{} resumes its lease of {} with token {}, after another holder with token {}",
            local_lease.node,
            local_lease.key,
            local_lease.token,
            latest.token
        )
    }

    /// **Abandon** When a process continues as a new replica, all holders under the old replica must stop.
    pub(super) fn check_raft_id<'b>(
        &self,
        node: NodeIndex,
        mut held: impl Iterator<Item = &'b LocalLease>,
    ) -> Result<(), String> {
        let raft_id = self.world.process(node).node().map(|node| node.replica().id());
        let old = held.find(|local_lease| {
            Some(local_lease.raft_id) != raft_id && local_lease.is_valid(self.world) && !local_lease.must_stop
        });
        check!(
            AbandonStopsHolders,
            old.is_none(),
            "{node} has abandoned its group, but has not told a holder to stop: {old:?}"
        )
    }

    /// **First lease** Until the client has received a grant from the queue, the leader's deadline for it is
    /// at most `waiter_ttl` (1 + drift) away. Signs that the client is still waiting do not extend it beyond
    /// that.
    ///
    /// Checks the tokens above `above` that were granted in the leader's current term.
    pub(super) fn check_first_lease(
        &self,
        leader: NodeIndex,
        locks: &Service,
        above: u64,
        is_reported: impl Fn(u64) -> bool,
    ) -> Result<(), String> {
        let Some(ledger) = locks.raft().group().and_then(|group| self.ledger(group)) else {
            return Ok(());
        };
        let Some(leases) = locks.leases() else {
            return Ok(());
        };

        let process = self.world.process(leader);
        let first = process.config.waiter_ttl;
        let drift = first * u32::from(process.config.drift_permille) / 1_000;
        let latest = self.world.clock(process.host) + first + drift + ROUNDED;

        for token in locks.table().tokens() {
            if token.0 <= above || is_reported(token.0) {
                continue;
            }
            let Some(lease) = ledger.lease(token.0) else {
                continue;
            };

            // A group that takes over from another inherits leases with its first entry. Those restart, as
            // they do under every new leader.
            let is_of_this_term = lease.index > 1 && lease.term == locks.raft().term();
            if !is_of_this_term || !lease.queued {
                continue;
            }

            let deadline = leases.deadline(token);
            check!(
                FirstLeaseIsShort,
                deadline.is_none_or(|deadline| deadline <= latest),
                "{leader} has granted {} with token {token} from the queue, \
                 and keeps it until {deadline:?}; the limit is {latest:?} before the holder is notified",
                lease.key
            )?;
        }
        Ok(())
    }

    /// **Inside the service's view** The leader knows every local lease of its group, and its deadline is no
    /// earlier than the end of that lease.
    pub(super) fn check_deadlines<'b>(
        &self,
        leader: NodeIndex,
        locks: &Service,
        local_leases: impl Iterator<Item = &'b LocalLease>,
    ) -> Result<(), String> {
        let Some(group) = locks.raft().group() else {
            return Ok(());
        };
        let Some(leases) = locks.leases() else {
            return Ok(());
        };

        // A deposed leader need not know what its successor has granted.
        if self.newest_term(group) != locks.raft().term() {
            return Ok(());
        }

        let now = self.world.now();
        let host = self.world.process(leader).host;
        let clock = |node: NodeIndex| self.world.host_clock(self.world.process(node).host);
        for local_lease in local_leases {
            if local_lease.group != group || !local_lease.is_valid(self.world) {
                continue;
            }

            let is_binding =
                self.is_subject_to_rules(local_lease) && self.clock_is_right(host, group, now, Instant::ZERO);
            // A follower may apply its grant first. The leader cannot end the lease until it has applied it
            // too.
            let is_unapplied = local_lease.token > locks.table().last_token()
                && locks.raft().applied() < locks.raft().last().index;
            if Rule::LeaderOutlastsHolder.is_excused(!is_binding || is_unapplied) {
                continue;
            }

            // The two clocks differ, so compare both ends in true time.
            let deadline = leases.deadline(Token(local_lease.token));
            let leader_expiry = deadline.map_or(Some(Instant::ZERO), |at| clock(leader).due(at));
            let holder_expiry = clock(local_lease.node).due(local_lease.until);
            let is_covered =
                matches!((holder_expiry, leader_expiry), (Some(holder), Some(leader)) if holder <= leader);
            check!(
                LeaderOutlastsHolder,
                is_covered,
                "{} has a local lease of {} with token {} until {holder_expiry:?}, \
                 but {leader} ends the lease at {:?}",
                local_lease.node,
                local_lease.key,
                local_lease.token,
                deadline.and(leader_expiry)
            )?;
        }
        Ok(())
    }
}
