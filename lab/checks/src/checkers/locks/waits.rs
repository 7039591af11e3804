//! Rules for deadlines: each request gets its outcome in time, a free lock goes to the next waiter, and
//! unused locks are eventually removed.

use super::local_leases::Judge;
use super::{Client, LockChecker, NextWaiter, PendingRequest, SLACK, serving};
use quorate_core::locks::{Service, Table};
use quorate_core::{Duration, Instant, LockId};
use quorate_sim::{NodeIndex, World};
use std::collections::BTreeSet;

/// Extra time for which unused locks may stay in the table, since releases may be retransmitted this late.
const CLEANUP_TIME: Duration = Duration::from_secs(10);

/// How long a process may keep its oldest request for a lock to itself, on top of `waiter_ttl`. For that long,
/// the leader may turn it away because of an earlier waiter.
const SUBMISSION_TIME: Duration = Duration::from_secs(10);

/// The period in which a request may time out, on its host's clock.
struct TimeoutWindow {
    first: Instant,
    last: Instant,
}

impl PendingRequest {
    /// Returns when this request may time out. When its wait ends, it may still be waiting for a leader's
    /// first answer.
    fn timeout_window(&self, world: &World, node: NodeIndex) -> TimeoutWindow {
        let answer = world.process(node).config.message_timeout;
        let wait = self.request.wait.filter(|wait| !wait.is_zero()).unwrap_or(answer);
        TimeoutWindow {
            first: self.local_time + wait,
            last: self.local_time + wait.max(answer),
        }
    }
}

impl LockChecker {
    /// Checks that a request times out at its deadline, or at most [`SLACK`] later.
    pub(super) fn check_timeout(
        &self,
        world: &World,
        node: NodeIndex,
        id: LockId,
        pending: &PendingRequest,
    ) -> Result<(), String> {
        let local = world.clock(world.process(node).host);
        let TimeoutWindow { first, last } = pending.timeout_window(world, node);
        let late = local.saturating_since(last);
        check!(
            RequestEndsInTime,
            local >= first && (late <= SLACK || self.is_disturbed(world, node)),
            "{node} ends {id:?} at {local:?} on its clock: its deadline is {first:?} to {last:?}"
        )
    }

    /// **No endless wait** In the absence of disturbances, a lock does not stay free while a request waits.
    /// Within twice `waiter_ttl`, the next waiter either gets it or is dropped for being silent.
    pub(super) fn check_waiters(
        &mut self,
        world: &World,
        leader: NodeIndex,
        service: &Service,
    ) -> Result<(), String> {
        let replica = service.raft();
        let Some(group) = replica.group() else {
            return Ok(());
        };
        let Some(decisions) = replica.decisions() else {
            return Ok(());
        };

        // Find the locks that have enough free units for their first waiter.
        let mut free = Vec::new();
        if decisions.is_open {
            for (key, lock) in service.table().locks() {
                if let Some(next) = lock.queue().next()
                    && next.spec.units <= lock.free()
                {
                    free.push((key.clone(), next));
                }
            }
        }
        if free.is_empty() && self.next_waiters.is_empty() {
            return Ok(());
        }

        // Time spent under disturbances does not count.
        let now = world.now();
        let waiter_ttl = world.process(leader).config.waiter_ttl;
        let truth = self.truth.borrow();
        let mut calm_since = truth.disturbed_until(world) + waiter_ttl;

        // A leader that was disturbed around a failover of the witness waits for earlier leases to end.
        if truth.has_failed_over() {
            calm_since += replica.rules().grace;
        }

        // Rebuild this group's entries. A waiter that is still first keeps its start time.
        let mut previous = std::mem::take(&mut self.next_waiters);
        for (key, next) in free {
            let owner = next.owner;
            let request = next.request.0;
            let slot = (group, key);
            let since = match previous.get(&slot) {
                Some(known) if known.owner == owner && known.request == request => known.since,
                _ => now,
            };
            check!(
                FreeLockReachesWaiter.unless(now < calm_since),
                now <= since.max(calm_since) + 2 * waiter_ttl,
                "{leader} leads, and {owner} is the first waiter for the free lock {} \
                 but does not receive it",
                slot.1
            )?;
            self.next_waiters.insert(
                slot,
                NextWaiter {
                    owner,
                    request,
                    since,
                },
            );
        }

        // The entries of other groups stay as they were.
        previous.retain(|(other, _), _| *other != group);
        self.next_waiters.append(&mut previous);
        Ok(())
    }

    /// **No request is stranded** Requests may wait inside their process, but only behind one that has a place
    /// in the lock's queue. A process whose status shows that it gets no answers is judged by the rules for the
    /// calm instead.
    pub(super) fn check_submissions(&mut self, judge: &Judge<'_>) -> Result<(), String> {
        let world = judge.world;
        let calm_since = self.truth.borrow().disturbed_until(world);
        let previous = std::mem::take(&mut self.unsubmitted);

        for (&node, client) in &self.clients {
            let process = world.process(node);
            let (Some(ledger), Some(core)) = (judge.group_of(node), process.node()) else {
                continue;
            };

            let mut keys = BTreeSet::new();
            for (&id, PendingRequest { request, .. }) in &client.pending {
                let is_oldest = request.wait.is_some() && keys.insert(&request.key);
                if !is_oldest {
                    continue;
                }

                let lock = ledger.table().lock(&request.key);
                if lock.is_some_and(|lock| lock.queue().any(|waiter| waiter.owner.node == core.id())) {
                    continue;
                }

                let status = core.status(world.clock(process.host)).consensus;
                if status.problem.is_some() || status.locks.own_unanswered > 0 {
                    break;
                }

                let since = previous.get(&(node, id)).copied().unwrap_or(world.now());
                self.unsubmitted.insert((node, id), since);
                check!(
                    RequestReachesTable.unless(world.now() < calm_since),
                    world.now() <= since.max(calm_since) + process.config.waiter_ttl + SUBMISSION_TIME,
                    "{node} waits for {}, but has no place in its queue",
                    request.key
                )?;
            }
        }
        Ok(())
    }

    /// **Limits** A leader's table stays near its limits.
    pub(super) fn check_limits(world: &World, leader: NodeIndex, table: &Table) -> Result<(), String> {
        let config = &world.process(leader).config;
        let waiters = table.locks().map(|(_, lock)| lock.waiting()).max().unwrap_or(0);

        // The limits are soft: a request for a lock in use is admitted, but the lock may be gone by the time
        // the request is applied.
        let fits =
            table.lock_count() <= 2 * config.max_locks as usize && waiters <= 2 * config.max_waiters as usize;
        check!(
            MemoryIsBounded,
            fits,
            "{leader} has {} locks, and {waiters} waiters for one",
            table.lock_count()
        )
    }

    /// Checks that no request is still pending after its deadline.
    pub(super) fn check_overdue(&self, world: &World) -> Result<(), String> {
        for (&node, client) in &self.clients {
            let local = world.clock(world.process(node).host);
            let late = client
                .pending
                .iter()
                .find(|(_, pending)| pending.timeout_window(world, node).last + SLACK < local);
            check!(
                RequestEndsInTime.unless(self.is_disturbed(world, node)),
                late.is_none(),
                "{late:?} of {node} has no outcome in its time"
            )?;
            self.check_queries(world, node, client)?;
        }
        Ok(())
    }

    /// Checks that a process that has left has no pending requests and no locks.
    pub(super) fn check_left(&self, node: NodeIndex) -> Result<(), String> {
        let Some(client) = self.clients.get(&node) else {
            return Ok(());
        };

        let remaining = client
            .pending
            .keys()
            .chain(client.queries.keys())
            .chain(client.held.keys())
            .next();
        check!(
            RequestHasOneOutcome,
            remaining.is_none(),
            "{node} has left, and {remaining:?} has no outcome"
        )
    }

    /// Checks that the lock table is empty once no application has held or requested a lock for long enough.
    pub(super) fn check_unused_locks(&self, world: &World) -> Result<(), String> {
        let is_busy = |client: &Client| !client.pending.is_empty() || !client.held.is_empty();
        if self.clients.values().any(is_busy) {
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
