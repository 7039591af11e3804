//! Rules for deadlines: each request has its outcome in time, a free lock is granted to the next waiter, and unused
//! locks are removed in the end.

use super::{Locks, PendingRequest, SLACK, serving};
use crate::world::{NodeIndex, World};
use quorate_core::locks::{Service, Table};
use quorate_core::{Duration, Instant, LockId};

/// Additional time for which unused locks may stay in the table: releases may be retransmitted this late.
const CLEANUP_TIME: Duration = Duration::from_secs(10);

impl PendingRequest {
    /// Returns the first and the last time for a timeout, on the clock of the host. The request may still have waited
    /// for the first answer of a leader when its wait ended.
    fn deadlines(&self, world: &World, node: NodeIndex) -> (Instant, Instant) {
        let answer = world.process(node).config.message_timeout;
        let wait = self.request.wait.filter(|wait| !wait.is_zero()).unwrap_or(answer);
        (self.local_time + wait, self.local_time + wait.max(answer))
    }
}

impl Locks {
    /// A request times out at its deadline, or at most [`SLACK`] later.
    pub(super) fn check_timeout(
        &self,
        world: &World,
        node: NodeIndex,
        id: LockId,
        pending: &PendingRequest,
    ) -> Result<(), String> {
        let process = world.process(node);
        let (local, (first, last)) = (world.clock(process.host), pending.deadlines(world, node));
        let late = local.saturating_since(last);
        check!(
            RequestEndsInTime,
            local >= first && (late <= SLACK || self.is_disturbed(world, node)),
            "{node} ends {id:?} at {local:?} on its clock: its deadline is {first:?} to {last:?}"
        )
    }

    /// **Places in a queue** A leader drops a request only if its owner may have been silent for `waiter_ttl`, or no
    /// longer waits.
    pub(super) fn check_dropped(&self) -> Result<(), String> {
        let dropped = std::mem::take(&mut self.consensus.borrow_mut().dropped);
        dropped.into_iter().try_for_each(|(waiter, request)| {
            let client = self.clients.get(&waiter);
            let waits = client.is_some_and(|client| client.pending.keys().any(|id| id.number() == request));
            check!(
                WaiterKeepsItsPlace,
                !waits,
                "a request of {waiter} loses its place in a queue, although it was in contact with the leader"
            )
        })
    }

    /// **No endless wait** Without a disturbance, a lock does not stay free while a request waits. Within twice
    /// `waiter_ttl`, the next waiter gets it, or is dropped because it is silent.
    pub(super) fn check_waiters(
        &mut self,
        world: &World,
        leader: NodeIndex,
        service: &Service,
    ) -> Result<(), String> {
        let replica = service.raft();
        let (Some(group), Some(decisions)) = (replica.group(), replica.decisions()) else {
            return Ok(());
        };
        let now = world.now();
        let locks = service.table().locks().filter(|_| decisions.is_open);
        let free = locks.filter_map(|(key, lock)| {
            let next = lock
                .queue()
                .next()
                .filter(|next| next.spec.units <= lock.free())?;
            Some((key.clone(), next.owner, next.request))
        });
        let free: Vec<_> = free.collect();
        if free.is_empty() && self.next_waiters.is_empty() {
            return Ok(());
        }
        let mut others = std::mem::take(&mut self.next_waiters);
        let waiter_ttl = world.process(leader).config.waiter_ttl;
        // Time with disturbances does not count.
        let calm_since = self.truth.borrow().disturbed_until(world) + waiter_ttl;
        for (key, owner, request) in free {
            let slot = (group, key);
            let same = others
                .get(&slot)
                .filter(|&&(process, number, _)| (process, number) == (owner, request.0));
            let since = same.map_or(now, |&(_, _, since)| since);
            check!(
                FreeLockReachesWaiter.unless(now < calm_since),
                now <= since.max(calm_since) + 2 * waiter_ttl,
                "{leader} leads, and {owner} is the first waiter for the free lock {} but does not receive it",
                slot.1
            )?;
            self.next_waiters.insert(slot, (owner, request.0, since));
        }
        others.retain(|(process, _), _| *process != group);
        self.next_waiters.append(&mut others);
        Ok(())
    }

    /// **Limits** The table of a leader stays near its limits.
    pub(super) fn check_limits(world: &World, leader: NodeIndex, table: &Table) -> Result<(), String> {
        let config = &world.process(leader).config;
        let waiters = table.locks().map(|(_, lock)| lock.waiting()).max().unwrap_or(0);
        // A request for a lock in use is admitted, but the lock may be gone when the request is applied.
        let fits = table.locks().len() <= 2 * config.max_locks as usize
            && waiters <= 2 * config.max_waiters as usize;
        check!(
            MemoryIsBounded,
            fits,
            "{leader} has {} locks, and {waiters} waiters for one",
            table.locks().len()
        )
    }

    /// No request stays open after its deadline.
    pub(super) fn check_overdue(&self, world: &World) -> Result<(), String> {
        for (&node, client) in &self.clients {
            let local = world.clock(world.process(node).host);
            let late = client
                .pending
                .iter()
                .find(|(_, pending)| pending.deadlines(world, node).1 + SLACK < local);
            check!(
                RequestEndsInTime.unless(self.is_disturbed(world, node)),
                late.is_none(),
                "{late:?} of {node} has no outcome in its time"
            )?;
            self.check_queries(world, node, client)?;
        }
        Ok(())
    }

    /// A process that has left has no open request and no lock.
    pub(super) fn check_left(&self, node: NodeIndex) -> Result<(), String> {
        let Some(client) = self.clients.get(&node) else {
            return Ok(());
        };
        let requests = client.pending.keys().chain(client.queries.keys());
        let remaining = requests.chain(client.held.keys()).next();
        check!(
            RequestHasOneOutcome,
            remaining.is_none(),
            "{node} has left, and {remaining:?} has no outcome"
        )
    }

    /// The lock table keeps no lock without a holder and a waiter.
    pub(super) fn check_unused_locks(&self, world: &World) -> Result<(), String> {
        let used = self.clients.values();
        if used
            .into_iter()
            .any(|client| !client.pending.is_empty() || !client.held.is_empty())
        {
            return Ok(());
        }
        let since = self.truth.borrow().disturbed_until(world).max(self.last_activity);
        for (index, process) in world.processes().filter(|(_, process)| process.is_live()) {
            let Some(service) = serving(process) else {
                continue;
            };
            let is_overdue =
                since + service.raft().rules().grace + process.config.waiter_ttl + CLEANUP_TIME < world.now();
            let unused = service.table().locks().next();
            check!(
                TableForgetsUnusedLocks.unless(!is_overdue),
                unused.is_none(),
                "{index} keeps {unused:?}, which has no holder or waiter"
            )?;
        }
        Ok(())
    }
}
