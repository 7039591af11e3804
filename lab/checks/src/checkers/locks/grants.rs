//! Rules for grants and renewals: the group really granted the lock, and the local lease lasts no longer than
//! requested.

use super::local_leases::{HighestLeases, Judge, LocalLease};
use super::{LockChecker, client_ttl};
use crate::coverage::Situation;
use quorate_core::locks::Key;
use quorate_core::{DEFAULT_LOCK_TTL, Instant, LockId};
use quorate_sim::{NodeIndex, World};

impl LockChecker {
    pub(super) fn on_granted(
        &mut self,
        world: &World,
        node: NodeIndex,
        id: LockId,
        key: &Key,
        token: u64,
        until: Instant,
    ) -> Result<(), String> {
        let pending = self.take_request(node, id)?;
        let request = &pending.request;
        let process = world.process(node);

        let local = world.clock(process.host);
        let ttl = request
            .ttl
            .or(process.config.lock_ttl)
            .unwrap_or(DEFAULT_LOCK_TTL);
        let is_correct = until > local && until.saturating_since(local) <= ttl;
        check!(
            LeaseFitsRequest,
            is_correct && **key == *request.key,
            "{node} has a wrong local lease of {key} with token {token} until {until:?}; \
             its clock shows {local:?}, and it requested {request:?}"
        )?;

        // The event must match a grant in some group's committed log.
        let consensus = self.consensus.borrow();
        let judge = Judge::new(world, &consensus);
        let (ledger, granted) = require!(
            GrantIsCommitted,
            judge.grant(process.id, key, token),
            "{node} receives a grant of {key} with token {token}, which it was not granted"
        )?;
        check!(
            GrantFitsRequest,
            granted.units == request.units && granted.capacity == request.capacity,
            "{node} is granted {} of {} of {key}, but requested {request:?}",
            granted.units,
            granted.capacity
        )?;

        let group = ledger.group;
        let is_new_token = self.reported_tokens.insert((group, token));
        check!(
            TokensRise,
            is_new_token,
            "token {token} of the group {group} is reported twice"
        )?;

        if granted.queued {
            self.tally.count(Situation::LockGrantedLater);
        } else {
            self.tally.count(Situation::LockGranted);
        }

        // The lease counts from when the answered call was sent. If the lock was granted before then, a retry
        // has found the grant of an earlier attempt.
        let full_lease_end = local + client_ttl(ttl, process);
        let age = full_lease_end.saturating_since(until);
        if world.now() - age > granted.since {
            self.tally.count(Situation::GrantFoundByRetry);
        }

        let local_lease = LocalLease {
            node,
            key: key.clone(),
            units: request.units,
            capacity: request.capacity,
            token,
            group,
            raft_id: granted.owner,
            requested_at: pending.at,
            ttl,
            until,
            capped_until: None,
            must_stop: false,
            is_renewed: true,
            is_resumable: request.is_resumable,
            is_suspended: false,
            has_release: false,
            term: ledger.newest_term(),
        };
        judge.check_exclusive(&local_lease, self.local_leases())?;
        judge.check_groups(&local_lease)?;
        judge.check_order(&local_lease, self.highest.get(key))?;
        self.resources.write(&judge, &local_lease, &self.tally)?;

        self.highest
            .entry(key.clone())
            .and_modify(|highest| highest.record(&local_lease))
            .or_insert_with(|| HighestLeases::new(&local_lease));
        self.clients.entry(node).or_default().held.insert(id, local_lease);
        Ok(())
    }

    pub(super) fn on_renewed(
        &mut self,
        world: &World,
        node: NodeIndex,
        id: LockId,
        until: Instant,
    ) -> Result<(), String> {
        let shared = self.consensus.clone();
        let consensus = shared.borrow();
        let judge = Judge::new(world, &consensus);
        let local = world.clock(world.process(node).host);
        let local_lease = self.local_lease(node, id)?;

        // A renewal must move the expiry forward, unless it was queued before the TTL was lowered.
        let repeats_cap = until == local_lease.until && local_lease.capped_until == Some(until);
        let advances = until > local_lease.until || repeats_cap;

        // Only a suspended lease may be renewed after it has run out.
        let resumes = std::mem::take(&mut local_lease.is_suspended);
        let is_valid = if resumes {
            until > local
        } else {
            local_lease.until > local
        };

        let is_correct = is_valid && advances && until.saturating_since(local) <= local_lease.ttl;
        check!(
            RenewalExtendsValidLease,
            is_correct,
            "{node} renews its local lease of {} until {until:?} instead of {:?}; \
             its clock shows {local:?}, and the longest requested ttl is {:?}",
            local_lease.key,
            local_lease.until,
            local_lease.ttl
        )?;

        let term = judge.newest_term(local_lease.group);
        let previous_term = std::mem::replace(&mut local_lease.term, term);
        local_lease.until = until;
        let local_lease = local_lease.clone();

        if resumes {
            self.tally.count(Situation::LockResumed);
            judge.check_resumed(&local_lease, self.highest.get(&local_lease.key))?;
            check!(
                SuspensionKeepsLock,
                !local_lease.has_release && !local_lease.must_stop,
                "{node} resumes a lease after its release or its end: {local_lease:?}"
            )?;
        }
        if previous_term < term {
            self.tally.count(Situation::LockRenewedByOther);
        }

        let others = self
            .local_leases()
            .filter(|other| other.token != local_lease.token || other.group != local_lease.group);
        judge.check_exclusive(&local_lease, others)?;
        judge.check_groups(&local_lease)?;
        self.resources.write(&judge, &local_lease, &self.tally)
    }

    pub(super) fn on_suspended(&mut self, world: &World, node: NodeIndex, id: LockId) -> Result<(), String> {
        self.tally.count(Situation::LockSuspended);
        let local_lease = self.local_lease(node, id)?;
        let was_suspended = std::mem::replace(&mut local_lease.is_suspended, true);
        check!(
            LeaseIsNotLostEarly,
            local_lease.is_resumable && !was_suspended && !local_lease.is_valid(world),
            "{node} suspends {local_lease:?}"
        )
    }

    pub(super) fn local_lease(&mut self, node: NodeIndex, id: LockId) -> Result<&mut LocalLease, String> {
        let held = self
            .clients
            .get_mut(&node)
            .and_then(|client| client.held.get_mut(&id));
        require!(
            RequestHasOneOutcome,
            held,
            "{node} receives an event of {id:?}, which it does not hold"
        )
    }

    pub(super) fn remove_held(&mut self, node: NodeIndex, id: LockId) -> Result<LocalLease, String> {
        self.local_lease(node, id)?;
        let client = self.clients.entry(node).or_default();
        client.finishing.remove(&id);
        require!(
            RequestHasOneOutcome,
            client.held.remove(&id),
            "{node} receives an event of {id:?}"
        )
    }
}
