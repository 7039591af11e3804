//! Rules for grants and renewals: the group has granted the lock, and the local lease lasts no longer than requested.

use super::local_leases::{Judge, LocalLease};
use super::{Locks, client_ttl};
use crate::coverage::Situation;
use crate::world::{NodeIndex, World};
use quorate_core::locks::Key;
use quorate_core::raft::Term;
use quorate_core::{DEFAULT_LOCK_TTL, Instant, LockId};

impl Locks {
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
        let (process, request) = (world.process(node), &pending.request);
        let local = world.clock(process.host);
        let ttl = request
            .ttl
            .or(process.config.lock_ttl)
            .unwrap_or(DEFAULT_LOCK_TTL);
        let is_correct = until > local && until.saturating_since(local) <= ttl;
        check!(
            LeaseFitsRequest,
            is_correct && **key == *request.key,
            "{node} has a wrong local lease of {key} with token {token} until {until:?}; its clock shows {local:?}, and it requested {request:?}"
        )?;
        let consensus = self.consensus.borrow();
        let judge = Judge::new(world, &consensus);
        let (ledger, granted) = require!(
            GrantIsCommitted,
            judge.grant(process.id, key, token),
            "{node} receives a grant of {key} with token {token}, which it was not granted"
        )?;
        check!(
            GrantFitsRequest,
            (granted.units, granted.capacity) == (request.units, request.capacity),
            "{node} is granted {} of {} of {key}, but requested {request:?}",
            granted.units,
            granted.capacity
        )?;
        let group = ledger.group;
        check!(
            TokensRise,
            self.reported_tokens.insert((group, token)),
            "token {token} of the group {group} is reported twice"
        )?;
        self.tally.count(match granted.queued {
            false => Situation::LockGranted,
            true => Situation::LockGrantedLater,
        });
        // The lease counts from the send time of the message that was answered. If the lock had been granted before
        // that, a repeated request has found its grant.
        let full_lease_end = local + client_ttl(ttl, process.config.drift_permille);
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
        let others = self.clients.values().flat_map(|client| client.held.values());
        judge.check_exclusive(&local_lease, others)?;
        judge.check_groups(&local_lease)?;
        judge.check_order(&local_lease, self.highest.get(key))?;
        self.resources.write(&judge, &local_lease, &self.tally)?;
        let exclusive_lease = local_lease.is_exclusive().then(|| local_lease.clone());
        match self.highest.get_mut(key) {
            Some((newest, exclusive)) => {
                if newest.token < token {
                    *newest = local_lease.clone();
                }
                if exclusive.as_ref().is_none_or(|exclusive| exclusive.token < token)
                    && exclusive_lease.is_some()
                {
                    *exclusive = exclusive_lease;
                }
            }
            None => drop(
                self.highest
                    .insert(key.clone(), (local_lease.clone(), exclusive_lease)),
            ),
        }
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
        let local = world.clock(world.process(node).host);
        let consensus = self.consensus.clone();
        let consensus = consensus.borrow();
        let local_lease = self.local_lease(node, id)?;
        let same = until == local_lease.until && local_lease.capped_until == Some(until);
        let later = until > local_lease.until || same;
        let resumes = std::mem::take(&mut local_lease.is_suspended);
        let is_valid = if resumes {
            until > local
        } else {
            local_lease.until > local
        };
        let is_correct = is_valid && later && until.saturating_since(local) <= local_lease.ttl;
        check!(
            RenewalExtendsValidLease,
            is_correct,
            "{node} renews its local lease of {} until {until:?} instead of {:?}; its clock shows {local:?}, and the longest requested ttl is {:?}",
            local_lease.key,
            local_lease.until,
            local_lease.ttl
        )?;
        local_lease.until = until;
        let judge = Judge::new(world, &consensus);
        let term: Term = judge.newest_term(local_lease.group);
        let before = std::mem::replace(&mut local_lease.term, term);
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
        if before < term {
            self.tally.count(Situation::LockRenewedByOther);
        }
        let others = self.clients.values().flat_map(|client| client.held.values());
        let others =
            others.filter(|other| other.token != local_lease.token || other.group != local_lease.group);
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
