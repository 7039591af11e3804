//! Rules between the local leases of several holders, and between holders and the leader.

use crate::checkers::Rule;
use crate::checkers::consensus::Consensus;
use crate::checkers::consensus::between::{created_by_member, tokens_must_rise};
use crate::checkers::consensus::ledger::{Lease, Ledger};
use crate::fault::Host;
use crate::world::{NodeIndex, World};
use quorate_core::locks::{Key, Service, Token};
use quorate_core::raft::Term;
use quorate_core::{Duration, GroupId, Instant, NodeId, RaftId};

/// Rounding of leases: they are counted in milliseconds.
const ROUNDED: Duration = Duration::from_millis(1);

/// The local lease of a holder, as its application knows it.
#[derive(Clone, Debug)]
pub(super) struct LocalLease {
    pub(super) node: NodeIndex,
    pub(super) key: Key,
    pub(super) units: u32,
    pub(super) capacity: u32,
    pub(super) token: u64,
    pub(super) group: GroupId,
    /// The replica that was granted the lock. A process that abandons its group continues as another one.
    pub(super) raft_id: RaftId,
    /// When the lock was requested.
    pub(super) requested_at: Instant,
    /// Longest lease that the application has requested.
    pub(super) ttl: Duration,
    /// Expiry on the clock of the host.
    pub(super) until: Instant,
    /// Expiry that a lower TTL has set. All events that were queued at that time report this expiry.
    pub(super) capped_until: Option<Instant>,
    /// Whether the holder has received `Stop`.
    pub(super) must_stop: bool,
    /// Whether the application still lets the node renew the lease.
    pub(super) is_renewed: bool,
    pub(super) is_resumable: bool,
    pub(super) is_suspended: bool,
    /// Whether its client has sent a release.
    pub(super) has_release: bool,
    /// Newest term of the group when the lease was last extended.
    pub(super) term: Term,
}

impl LocalLease {
    /// Returns whether the holder has all units, so that no other holder is allowed.
    pub(super) const fn is_exclusive(&self) -> bool {
        self.units == self.capacity
    }

    /// Returns whether the lease has not expired on the clock of its host. The process must still exist.
    pub(super) fn is_valid(&self, world: &World) -> bool {
        world.clock(world.process(self.node).host) < self.until
    }
}

/// Returns the lease with the highest token that excludes this lease. `highest` has the highest of all leases of the lock,
/// and the highest of those with all units.
fn latest_rival<'a>(
    local_lease: &LocalLease,
    highest: Option<&'a (LocalLease, Option<LocalLease>)>,
) -> Option<&'a LocalLease> {
    let (newest, exclusive) = highest?;
    match local_lease.is_exclusive() {
        true => Some(newest),
        false => exclusive.as_ref(),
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

    /// Returns the youngest group of the cluster that was bootstrapped. `None` if there may be several without a
    /// quorum.
    pub(super) fn current_group(&self) -> Option<&'a Ledger> {
        if self.consensus.is_broken() {
            return None;
        }
        let groups = self.consensus.groups().values();
        groups
            .filter(|ledger| ledger.is_bootstrapped() && created_by_member(self.world, ledger.group))
            .max_by_key(|ledger| ledger.created)
    }

    /// Returns the group that a process belongs to, unless another group has replaced it. That other group may answer
    /// the calls of the process.
    pub(super) fn group_of(&self, node: NodeIndex) -> Option<&'a Ledger> {
        let group = self.world.process(node).node()?.replica().group()?;
        let current = self.current_group()?;
        let is_stranger = !created_by_member(self.world, group);
        self.ledger(group)
            .filter(|_| is_stranger || current.group == group)
    }

    pub(super) fn newest_term(&self, group: GroupId) -> Term {
        self.ledger(group).map_or(0, Ledger::newest_term)
    }

    /// Returns the grant of a token to a process. If several groups granted the same token, returns that of the
    /// youngest one.
    pub(super) fn grant(&self, owner: NodeId, key: &Key, token: u64) -> Option<(&'a Ledger, &'a Lease)> {
        let groups = self.consensus.groups().values();
        let granted = groups.filter_map(|ledger| Some((ledger, ledger.lease(token)?)));
        let own = granted.filter(|(_, lease)| lease.owner.node == owner && lease.key == *key);
        own.max_by_key(|(ledger, _)| ledger.created)
    }

    pub(super) fn lease(&self, local_lease: &LocalLease) -> Option<&'a Lease> {
        self.ledger(local_lease.group)?.lease(local_lease.token)
    }

    /// Returns whether a clock has been within the bound on drift since `at`, and before that for the length of the
    /// longest lease. Errors before `requested_at` do not count.
    fn clock_is_right(&self, host: Host, group: GroupId, at: Instant, requested_at: Instant) -> bool {
        let longest = self.ledger(group).map_or(Duration::ZERO, |ledger| {
            self.consensus.longest_lease(ledger) * 6 / 5
        });
        let since = (at - longest).max(requested_at);
        self.consensus.clocks().within_bound_since(host, since)
    }

    /// Returns whether the rules for leases apply to a local lease.
    ///
    /// They apply if the clock of the holder was within the bound, and so was that of the leader that expired the
    /// lease. The lock must not have been revoked at once. There must never have been a second group without a
    /// quorum, because that may have granted the lock too.
    pub(super) fn is_subject_to_rules(&self, local_lease: &LocalLease) -> bool {
        let (world, group) = (self.world, local_lease.group);
        let host = world.process(local_lease.node).host;
        let ended = self.lease(local_lease).and_then(|lease| lease.end);
        let expired_by = ended.and_then(|end| Some((end.at, world.find(end.expired_by?.node)?)));
        !self.consensus.is_split()
            && self.clock_is_right(host, group, world.now(), local_lease.requested_at)
            && expired_by.is_none_or(|(at, expired_by)| {
                self.clock_is_right(world.process(expired_by).host, group, at, Instant::ZERO)
            })
    }

    /// Returns whether the rules apply between two local leases. Both are of one group, or all leases of the older
    /// group must have ended before the younger one grants a lock.
    pub(super) fn are_related(&self, a: &LocalLease, b: &LocalLease) -> bool {
        if a.group == b.group {
            return true;
        }
        let (Some(a), Some(b)) = (self.ledger(a.group), self.ledger(b.group)) else {
            return false;
        };
        self.ends_before(a, b) || self.ends_before(b, a)
    }

    /// Returns whether all leases of `older` must have ended before `younger` grants a lock, because `younger` has
    /// waited for that.
    fn ends_before(&self, older: &Ledger, younger: &Ledger) -> bool {
        let members = |ledger: &Ledger| created_by_member(self.world, ledger.group);
        older.created < younger.created
            && younger.opened_in_time
            && !self.consensus.is_broken()
            && members(older)
            && members(younger)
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
            "{} has a local lease of {} with token {} of the group {}, and the younger group {} has granted a lock",
            local_lease.node,
            local_lease.key,
            local_lease.token,
            local_lease.group,
            younger.group
        )
    }

    /// Returns whether the later of two grants must have the higher token.
    fn must_have_higher_token(&self, earlier: &LocalLease, later: &LocalLease) -> bool {
        let ledgers = (self.ledger(earlier.group), self.ledger(later.group));
        earlier.group == later.group
            || matches!(ledgers, (Some(a), Some(b)) if a.created < b.created && tokens_must_rise(a, b))
    }

    /// Returns whether a younger group has already written to a resource, although its tokens must be higher.
    pub(super) fn is_overtaken<'g>(
        &self,
        group: GroupId,
        mut written: impl Iterator<Item = &'g GroupId>,
    ) -> bool {
        let Some(own) = self.ledger(group).filter(|_| !self.consensus.is_broken()) else {
            return false;
        };
        let overtakes = |other: &Ledger| {
            let members = [own, other]
                .iter()
                .all(|ledger| created_by_member(self.world, ledger.group));
            other.created > own.created && members && tokens_must_rise(own, other)
        };
        written.any(|&other| self.ledger(other).is_some_and(overtakes))
    }

    /// Returns whether a local lease that begins, or is used, after another one must have the higher token.
    pub(super) fn are_ordered(&self, local_lease: &LocalLease, after: &LocalLease) -> bool {
        let younger = self.ledger(local_lease.group).zip(self.ledger(after.group));
        let younger = younger.is_some_and(|(own, other)| own.created > other.created);
        // A younger group may have lower tokens if none of its voters knew those of the older one.
        let order = !younger || self.must_have_higher_token(after, local_lease);
        self.is_subject_to_rules(local_lease) && self.are_related(local_lease, after) && order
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
        let others = others.filter(|other| other.key == local_lease.key && other.is_valid(self.world));
        let others: Vec<_> = others
            .filter(|other| self.are_related(local_lease, other) && self.is_subject_to_rules(other))
            .collect();
        let units = |local_lease: &LocalLease| u64::from(local_lease.units);
        let held = others.iter().map(|other| units(other)).sum::<u64>() + units(local_lease);
        let capacity = others.iter().map(|other| other.capacity).min();
        let capacity = capacity.map_or(local_lease.capacity, |least| least.min(local_lease.capacity));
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

    /// **Tokens** The tokens of one key rise in the order in which its holders receive them. Holders that share the
    /// lock are only compared with those that have all units.
    pub(super) fn check_order(
        &self,
        local_lease: &LocalLease,
        highest: Option<&(LocalLease, Option<LocalLease>)>,
    ) -> Result<(), String> {
        let Some(before) = latest_rival(local_lease, highest) else {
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

    /// **Resume** No holder that excludes a suspended lease has had its lock meanwhile.
    pub(super) fn check_resumed(
        &self,
        local_lease: &LocalLease,
        highest: Option<&(LocalLease, Option<LocalLease>)>,
    ) -> Result<(), String> {
        let Some(latest) = latest_rival(local_lease, highest) else {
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

    /// **Abandon** When a process continues as another replica, all holders of the earlier replica have to stop.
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

    /// **First lease** Until its client has received a grant from the queue, the leader's deadline for it is at most
    /// `waiter_ttl` (1 + drift) away. Signs of waiting do not extend it further.
    ///
    /// Checks the tokens above `above` that were granted in the leader's present term.
    pub(super) fn check_first_lease(
        &self,
        leader: NodeIndex,
        locks: &Service,
        above: u64,
        is_reported: impl Fn(u64) -> bool,
    ) -> Result<(), String> {
        let found = locks.raft().group().and_then(|group| self.ledger(group));
        let (Some(ledger), Some(leases)) = (found, locks.leases()) else {
            return Ok(());
        };
        let process = self.world.process(leader);
        let first = process.config.waiter_ttl;
        let drift = first * u32::from(process.config.drift_permille) / 1_000;
        let latest = self.world.clock(process.host) + first + drift + ROUNDED;
        let held = locks.table().tokens();
        for token in held.filter(|&token| token.0 > above && !is_reported(token.0)) {
            // A group that takes over from another one inherits leases with its first entry. They begin again, as
            // under every new leader.
            let in_this_term = |lease: &&Lease| lease.index > 1 && lease.term == locks.raft().term();
            let lease = ledger.lease(token.0).filter(in_this_term);
            let Some(lease) = lease.filter(|lease| lease.queued) else {
                continue;
            };
            let deadline = leases.deadline(token);
            check!(
                FirstLeaseIsShort,
                deadline.is_none_or(|deadline| deadline <= latest),
                "{leader} has granted {} with token {token} from the queue, and keeps it until {deadline:?}; the limit is {latest:?} before the holder is notified",
                lease.key
            )?;
        }
        Ok(())
    }

    /// **Inside the service's view** The leader knows every local lease of its group, and its deadline is not earlier
    /// than the end of that lease.
    pub(super) fn check_deadlines<'b>(
        &self,
        leader: NodeIndex,
        locks: &Service,
        local_leases: impl Iterator<Item = &'b LocalLease>,
    ) -> Result<(), String> {
        let (Some(group), Some(leases)) = (locks.raft().group(), locks.leases()) else {
            return Ok(());
        };
        let newest = self.newest_term(group) == locks.raft().term();
        for local_lease in local_leases
            .filter(|local_lease| newest && local_lease.group == group && local_lease.is_valid(self.world))
        {
            let clock = |node: NodeIndex| {
                let host = self.world.process(node).host;
                self.world.hosts[host.0].clock
            };
            let now = self.world.now();
            let host = self.world.process(leader).host;
            let is_binding =
                self.is_subject_to_rules(local_lease) && self.clock_is_right(host, group, now, Instant::ZERO);
            // A follower has applied its grant first. This leader can end the lease only after it has applied it too.
            let is_unapplied = local_lease.token > locks.table().last_token()
                && locks.raft().applied() < locks.raft().last().index;
            if Rule::LeaderOutlastsHolder.is_excused(!is_binding || is_unapplied) {
                continue;
            }
            let deadline = leases.deadline(Token(local_lease.token));
            let leader_expiry = deadline.map_or(Some(Instant::ZERO), |at| clock(leader).due(at));
            let holder_expiry = clock(local_lease.node).due(local_lease.until);
            let is_covered =
                matches!((holder_expiry, leader_expiry), (Some(holder), Some(leader)) if holder <= leader);
            check!(
                LeaderOutlastsHolder,
                is_covered,
                "{} has a local lease of {} with token {} until {holder_expiry:?}, but {leader} ends the lease at {:?}",
                local_lease.node,
                local_lease.key,
                local_lease.token,
                leader_expiry.filter(|_| deadline.is_some())
            )?;
        }
        Ok(())
    }
}
