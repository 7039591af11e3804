//! Rules for deadlines: each request has its outcome in time, a free lock is granted to the next waiter, and unused
//! locks are removed in the end.

use super::{Locks, PendingRequest, SLACK, serving};
use crate::world::{NodeIndex, World};
use quorate_core::locks::{Service, Table};
use quorate_core::{ConsensusProblem, Duration, Instant, LockId, NodeId, Role};

/// Maximum time between the end of a lease and the grant to the next waiter, in a quiet cluster.
const HANDOVER: Duration = Duration::from_millis(30);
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
            RequestTimesOutAtDeadline,
            local >= first && (late <= SLACK || self.is_disturbed(world, node)),
            "{node} ends {id:?} at {local:?} on its clock: its deadline is {first:?} to {last:?}"
        )
    }

    /// A request fails for lack of a quorum only if too few voters are in contact with its process.
    pub(super) fn check_no_quorum(
        &self,
        world: &World,
        node: NodeIndex,
        answering: usize,
        needed: usize,
    ) -> Result<(), String> {
        let since = world.now() - 2 * world.process(node).config.tuning.heartbeat_timeout;
        let truth = self.truth.borrow();
        let voters = world
            .processes()
            .filter(|(_, process)| process.config.role == Role::Voter && process.member);
        let in_contact = voters
            // Gossip can remove a member that is in contact. The checker of membership judges that.
            .filter(|&(other, _)| other == node || truth.lists_since(node, other, since))
            .filter(|&(other, _)| truth.in_contact_since(world, node, other, since))
            .count();
        check!(
            NoQuorumIsTrue,
            answering < needed && in_contact < needed,
            "{node} reports {answering} of {needed} voters, and is in contact with {in_contact}"
        )
    }

    /// A voter that has received no datagram for long reports that it has no quorum.
    pub(super) fn check_isolated(&self, world: &World) -> Result<(), String> {
        let truth = self.truth.borrow();
        for (index, process) in world.processes().filter(|(_, process)| process.is_live()) {
            let Some(node) = process.node().filter(|node| node.replica().is_seated()) else {
                continue;
            };
            let tuning = &process.config.tuning;
            let since = world.now() - 4 * tuning.election_timeout - 2 * tuning.heartbeat_timeout;
            let is_isolated = process.config.locks.quorum_size() > 1
                && truth.undisturbed_since(index, since)
                && world
                    .processes()
                    .all(|(other, _)| truth.path(other, index).opened_at < since);
            if is_isolated {
                let problem = node.status(world.clock(process.host)).consensus.problem;
                check!(
                    IsolationIsReported,
                    matches!(problem, Some(ConsensusProblem::NoQuorum { answering: 1, .. })),
                    "{index} is isolated, but reports the problem {problem:?}"
                )?;
            }
        }
        Ok(())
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
    /// `waiter_ttl`, the next waiter gets it, or is dropped because it is silent. In a quiet cluster, a waiter that
    /// runs gets it within [`HANDOVER`].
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
        let may_grant = decisions.is_open && !self.truth.borrow().may_lack_mandate(world, leader);
        let locks = service.table().locks().filter(|_| may_grant);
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
        let calm_since = self.truth.borrow().last_disturbance + waiter_ttl;
        for (key, owner, request) in free {
            let slot = (group, key);
            let same = others
                .get(&slot)
                .filter(|&&(process, number, _)| (process, number) == (owner, request.0));
            let since = same.map_or(now, |&(_, _, since)| since);
            let endless = world.healed().is_some() && since.max(calm_since) + 2 * waiter_ttl < now;
            let waiter = world
                .find(owner.node)
                .and_then(|index| world.process(index).node());
            let is_quiet = world.quiet_since.is_some_and(|quiet| quiet <= since)
                && waiter.is_some_and(|node| node.replica().id() == owner);
            if endless || is_quiet {
                check!(
                    FreeLockReachesWaiter.unless(!endless && self.truth.borrow().was_overloaded(since)),
                    now <= since + HANDOVER,
                    "{leader} leads, and {owner} is the first waiter for the free lock {} but does not receive it",
                    slot.1
                )?;
            }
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
            TableIsBounded,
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
            LeavingEndsRequests,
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
        let since = self.truth.borrow().last_disturbance.max(self.last_activity);
        for (index, process) in world.processes().filter(|(_, process)| process.is_live()) {
            let Some(service) = serving(process) else {
                continue;
            };
            let is_overdue =
                since + service.raft().rules().grace + process.config.waiter_ttl + CLEANUP_TIME < world.now();
            let truth = self.truth.borrow();
            let has_left = |&owner: &NodeId| {
                let entry = world
                    .find(owner)
                    .and_then(|owner| truth.member_entry(index, owner));
                entry.is_some_and(|entry| entry.left && entry.until + CLEANUP_TIME < world.now())
            };
            let departed = service.table().owners().find(has_left);
            check!(
                TableForgetsLeavers.unless(!is_overdue),
                departed.is_none(),
                "{index} keeps the requests of {departed:?}, which has left"
            )?;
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
