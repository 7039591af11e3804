//! Rules for locks: the events that each application receives, and its local leases.
//!
//! A local lease ([`LocalLease`]) begins when the application receives the grant. In true time, it ends as
//! soon as the application is told that the lock has ended, its process stops, or its host's clock reaches
//! the latest expiry that it received.
//!
//! [`requests`] and [`grants`] have the rules for individual events, [`local_leases`] the rules between local
//! leases, and [`waits`] the rules for deadlines.

pub(super) mod filters;
mod grants;
mod local_leases;
mod queries;
mod requests;
mod resource;
#[cfg(test)]
mod tests;
mod waits;
mod watches;

use super::truth::Shared;
use super::{Interval, consensus};
use crate::coverage::{Situation, Tally};
use local_leases::{HighestLeases, Judge, LocalLease};
use queries::{Listing, Query, Subject};
use quorate_core::internal::{GroupId, RaftId};
use quorate_core::locks::{Key, LockCall, LockMessage, Service, Token};
use quorate_core::tap::Content;
use quorate_core::{Duration, Event, Instant, LockEvent, LockId, LockRequest, LostReason};
use quorate_sim::lab::{Command, Observer, SimEvent};
use quorate_sim::{NodeIndex, Process, World};
use resource::Resources;
use std::collections::{BTreeMap, BTreeSet};
use watches::Watch;

/// Maximum delay of an event after its deadline, on an undisturbed host's clock.
const SLACK: Duration = Duration::from_millis(200);
/// Maximum delay in reporting the end of a lease. The shortest lease has a drift margin of 50 ms.
const EXPIRY_SLACK: Duration = Duration::from_millis(2);
/// Deadlines apply only to a process that has run for this long without a disturbance.
const UNDISTURBED: Duration = Duration::from_secs(2);
/// Number of local leases that are compared with the leader's deadlines after each input. With many locks,
/// comparing all of them every time would dominate the run time.
const LEASES_PER_INPUT: usize = 32;

/// A request that has no outcome yet.
#[derive(Debug)]
struct PendingRequest {
    request: LockRequest,
    at: Instant,
    local_time: Instant,
}

/// The requests and locks of one process.
#[derive(Debug, Default)]
struct Client {
    pending: BTreeMap<LockId, PendingRequest>,
    held: BTreeMap<LockId, LocalLease>,
    /// Locks and requests that it has released or cancelled, until the corresponding event arrives.
    releasing: BTreeSet<LockId>,
    /// Locks whose runs have finished, which the node releases on its own.
    finishing: BTreeSet<LockId>,
    queries: BTreeMap<LockId, Query>,
    /// The most recent listing that still has pages to come.
    listing: Option<Box<Listing>>,
    watches: BTreeMap<LockId, Watch>,
    /// When each former watch ended.
    unwatched: BTreeMap<LockId, Instant>,
}

/// The waiter at the head of a free lock's queue.
#[derive(Debug)]
struct NextWaiter {
    owner: RaftId,
    request: u64,
    /// When it was first seen there.
    since: Instant,
}

/// Which of a leader's grants to check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum GrantScope {
    /// Only those made since the group was last checked.
    New,
    All,
}

/// Checks all lock requests and their outcomes.
#[derive(Debug)]
pub(super) struct LockChecker {
    truth: Shared,
    consensus: consensus::Shared,
    tally: Tally,
    clients: BTreeMap<NodeIndex, Client>,
    reported_tokens: BTreeSet<(GroupId, u64)>,
    highest: BTreeMap<Key, HighestLeases>,
    resources: Resources,
    /// For each group, the highest token at the time its leader was last checked.
    checked_tokens: BTreeMap<GroupId, u64>,
    /// For each free lock, the waiter that must get it next.
    next_waiters: BTreeMap<(GroupId, Key), NextWaiter>,
    /// The requests that should be in the table but are not, and when that was first seen.
    unsubmitted: BTreeMap<(NodeIndex, LockId), Instant>,
    /// Time of the last lock request or lock event.
    last_activity: Instant,
    check_interval: Interval,
}

impl Observer for LockChecker {
    fn name(&self) -> &'static str {
        "locks"
    }

    fn observe(&mut self, world: &World, sim_event: &SimEvent<'_>) -> Result<(), String> {
        match *sim_event {
            SimEvent::Settled { node } => self.on_settled(world, node),
            SimEvent::Woke { node, .. } => self.write(world, node),
            SimEvent::Resumed { node } => {
                let consensus = self.consensus.borrow();
                let judge = Judge::new(world, &consensus);
                self.resources.write_late(&judge, node, &self.tally)
            }
            SimEvent::Event { node, event } => match event {
                Event::Lock(event) => {
                    self.last_activity = world.now();
                    self.on_event(world, node, event)
                }
                Event::LeaveDone => self.check_left(node),
                _ => Ok(()),
            },
            SimEvent::Command { node, command } => self.on_command(world, node, command),
            SimEvent::FrameSent {
                node,
                content: Content::Lock(envelope),
            } => match &envelope.message {
                LockMessage::Call(LockCall::Release { tokens }) => {
                    self.check_released(world, node, envelope.group, tokens)
                }
                _ => Ok(()),
            },
            SimEvent::Stopped { node } => {
                self.clients.remove(&node);
                self.resources.remove_process(node);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn finish(&mut self, world: &World) -> Result<(), String> {
        self.check_overdue(world)?;
        self.check_watches(world)?;
        self.check_unused_locks(world)
    }
}

impl LockChecker {
    pub(super) const fn new(truth: Shared, consensus: consensus::Shared, tally: Tally) -> Self {
        Self {
            truth,
            consensus,
            tally,
            clients: BTreeMap::new(),
            reported_tokens: BTreeSet::new(),
            highest: BTreeMap::new(),
            resources: Resources::new(),
            checked_tokens: BTreeMap::new(),
            next_waiters: BTreeMap::new(),
            unsubmitted: BTreeMap::new(),
            last_activity: Instant::ZERO,
            check_interval: Interval::new(Duration::from_millis(500)),
        }
    }

    fn on_command(&mut self, world: &World, node: NodeIndex, command: &Command) -> Result<(), String> {
        match command {
            Command::Lock {
                request,
                result: Ok(id),
            } => {
                self.last_activity = world.now();
                self.on_request(world, node, request, *id)
            }
            Command::FinishRun {
                id, result: Ok(()), ..
            } => {
                self.local_lease(node, *id)?;
                self.clients.entry(node).or_default().finishing.insert(*id);
                Ok(())
            }
            Command::StopRenewing { id, result: Ok(()) } => {
                if let Some(local_lease) = self.clients.entry(node).or_default().held.get_mut(id) {
                    local_lease.is_renewed = false;
                }
                Ok(())
            }
            &Command::ReadRun {
                result: Ok(query), ..
            } => self.on_query(world, node, query, Subject::Run),
            &Command::ListRuns { result: Ok(query) } => self.on_query(world, node, query, Subject::Runs),
            Command::Unlock {
                id, result: Ok(()), ..
            } => self.on_unlock(world, node, *id),
            Command::SetLockTtl {
                id,
                ttl,
                result: Ok(_),
            } => {
                self.on_ttl_changed(world, node, *id, *ttl);
                Ok(())
            }
            Command::ListLocks {
                filter,
                after,
                result: Ok(id),
            } => {
                let listing = self.continue_listing(world, node, filter, after.as_ref());
                self.on_query(world, node, *id, Subject::List(listing))
            }
            Command::WatchLock { key, result: Ok(id) } => {
                let watch = Watch::new(key.clone());
                let before = self.clients.entry(node).or_default().watches.insert(*id, watch);
                check!(RequestHasOneOutcome, before.is_none(), "{node} has {id:?} twice")
            }
            &Command::RevokeLock {
                token,
                result: Ok(id),
            } => self.on_query(world, node, id, Subject::Revoke { token }),
            _ => Ok(()),
        }
    }

    /// Handles a call that ends a watch, releases a lock, or cancels a request or query.
    fn on_unlock(&mut self, world: &World, node: NodeIndex, id: LockId) -> Result<(), String> {
        let client = self.clients.entry(node).or_default();
        if client.watches.remove(&id).is_some() {
            client.unwatched.insert(id, world.now());
            return Ok(());
        }

        client.releasing.insert(id);

        let has_request = client.pending.contains_key(&id) || client.queries.contains_key(&id);
        check!(
            RequestHasOneOutcome,
            has_request || client.held.contains_key(&id),
            "{node} releases {id:?}, which it does not have"
        )
    }

    fn on_ttl_changed(&mut self, world: &World, node: NodeIndex, id: LockId, ttl: Duration) {
        let client = self.clients.entry(node).or_default();
        let Some(local_lease) = client.held.get_mut(&id) else {
            return;
        };

        if ttl > local_lease.ttl {
            self.tally.count(Situation::LockTtlRaised);
            local_lease.ttl = ttl;
        } else {
            self.tally.count(Situation::LockTtlLowered);
        }

        // A shorter lease takes effect immediately.
        let process = world.process(node);
        let latest = world.clock(process.host) + client_ttl(ttl, process);
        local_lease.until = local_lease.until.min(latest);

        // Events that are still queued must not report an expiry beyond the lowest cap. A cap no longer
        // counts once the lease has been extended past it.
        let previous_cap = local_lease.capped_until.filter(|&cap| cap >= local_lease.until);
        local_lease.capped_until = Some(previous_cap.map_or(latest, |cap| cap.min(latest)));
    }

    fn on_event(&mut self, world: &World, node: NodeIndex, event: &LockEvent) -> Result<(), String> {
        match *event {
            LockEvent::Granted {
                id,
                ref key,
                token,
                until,
                ..
            } => self.on_granted(world, node, id, key, token, until),
            LockEvent::Renewed { id, until, .. } => self.on_renewed(world, node, id, until),
            LockEvent::Suspended { id, .. } => self.on_suspended(world, node, id),
            LockEvent::Changed { id, .. } => self.on_changed(world, node, id),
            LockEvent::Failed { id, error, .. } if self.has_query(node, id) => {
                self.query_failed(node, id, error)
            }
            LockEvent::Failed { id, error, .. } => self.on_failed(world, node, id, error),
            LockEvent::Listed { id, ref page, .. } => self.on_listed(world, node, id, page),
            LockEvent::Revoked { id, revoked, .. } => self.on_revoked(world, node, id, revoked),
            LockEvent::RunRead { id, .. } => self.on_run_read(node, id),
            LockEvent::RunsListed { id, .. } => self.on_runs_listed(node, id),
            LockEvent::ReleaseConfirmed { token, .. } => self.on_release_confirmed(world, node, token),
            LockEvent::AtRisk { id, .. } => {
                self.tally.count(Situation::LockAtRisk);
                self.local_lease(node, id)?;
                Ok(())
            }
            // The application may continue until it releases the lock or the lease ends.
            LockEvent::Stop {
                id, reason, until, ..
            } => {
                self.count_end(reason);
                let local_lease = self.local_lease(node, id)?;
                local_lease.must_stop = true;
                check!(
                    StopIsWithinLease,
                    local_lease.until >= until,
                    "{node} must stop using {id:?} only after its local lease expires"
                )
            }
            LockEvent::Lost {
                id, token, reason, ..
            } => self.on_lost(world, node, id, token, reason),
            LockEvent::Released { id, .. } => self.on_released(node, id),
            _ => Ok(()),
        }
    }

    fn on_changed(&mut self, world: &World, node: NodeIndex, id: LockId) -> Result<(), String> {
        let client = self.clients.entry(node).or_default();
        if let Some(watch) = client.watches.get_mut(&id) {
            watch.report(&Judge::new(world, &self.consensus.borrow()));
        }

        // The node may have queued the event just before the watch ended.
        let was_queued = client.unwatched.get(&id) == Some(&world.now());
        check!(
            RequestHasOneOutcome,
            client.watches.contains_key(&id) || was_queued,
            "{node} receives an event of {id:?}, which it does not watch"
        )
    }

    fn on_released(&mut self, node: NodeIndex, id: LockId) -> Result<(), String> {
        self.tally.count(Situation::LockReleased);

        // Finishing a run counts as asking for the release.
        let client = self.clients.entry(node).or_default();
        if client.finishing.contains(&id) {
            client.releasing.insert(id);
        }

        self.remove_held(node, id)?;
        self.confirm_release(node, id)
    }

    /// **Expiry** A lease is lost at its last reported end. Only a broken assumption ends it earlier.
    fn on_lost(
        &mut self,
        world: &World,
        node: NodeIndex,
        id: LockId,
        token: u64,
        reason: LostReason,
    ) -> Result<(), String> {
        self.count_end(reason);
        let local_lease = self.remove_held(node, id)?;
        if local_lease.is_suspended {
            self.tally.count(Situation::SuspendedLockLost);
        }

        // The lease may have expired before the lock was released.
        let was_released = self.clients.entry(node).or_default().releasing.remove(&id);
        let may_end_early =
            !was_released && !Judge::new(world, &self.consensus.borrow()).is_subject_to_rules(&local_lease);

        check!(
            RequestHasOneOutcome,
            local_lease.token == token,
            "{node} loses token {token}, but has {local_lease:?}"
        )?;
        check!(
            LeaseIsNotLostEarly.unless(may_end_early),
            !local_lease.is_valid(world),
            "{node} loses token {token} ({reason}), but has {local_lease:?}"
        )?;
        self.check_expiry(world, &local_lease)
    }

    /// Returns whether a fault on its host may have made a process miss a deadline.
    fn is_disturbed(&self, world: &World, node: NodeIndex) -> bool {
        !self
            .truth
            .borrow()
            .undisturbed_since(world, node, world.now() - UNDISTURBED)
    }

    /// Checks that the loss of a lease is not overdue.
    fn check_expiry(&self, world: &World, local_lease: &LocalLease) -> Result<(), String> {
        let node = local_lease.node;
        let is_overdue = local_lease.until + EXPIRY_SLACK < world.clock(world.process(node).host);
        check!(
            LossIsOnTime.unless(self.is_disturbed(world, node)),
            !is_overdue || local_lease.is_suspended,
            "{node} receives no loss of its lease of {}, which expired at {:?}",
            local_lease.key,
            local_lease.until
        )
    }

    /// **Local lease ends first** A client sends a release only after the application has stopped using the
    /// lock.
    fn check_released(
        &mut self,
        world: &World,
        node: NodeIndex,
        group: GroupId,
        tokens: &[Token],
    ) -> Result<(), String> {
        let Some(client) = self.clients.get_mut(&node) else {
            return Ok(());
        };

        for local_lease in client.held.values_mut() {
            if local_lease.group == group && tokens.contains(&Token(local_lease.token)) {
                local_lease.has_release = true;
            }
        }

        let consensus = self.consensus.borrow();
        let judge = Judge::new(world, &consensus);
        let used = client.held.iter().find(|&(id, local_lease)| {
            tokens.contains(&Token(local_lease.token))
                && local_lease.is_valid(world)
                && !(client.releasing.contains(id) || client.finishing.contains(id))
                && judge.is_subject_to_rules(local_lease)
        });
        check!(
            LocalLeaseEndsFirst,
            used.is_none(),
            "{node} releases a lock that is in use: {used:?}"
        )
    }

    fn count_end(&self, reason: LostReason) {
        self.tally.count(match reason {
            LostReason::Expired => Situation::LockLost,
            LostReason::Revoked => Situation::LockRevoked,
            LostReason::Leaving => Situation::LockLostByLeaving,
            _ => Situation::LockLostWithGroup,
        });
    }

    fn on_settled(&mut self, world: &World, node: NodeIndex) -> Result<(), String> {
        // Borrow through a second handle, so that the judge does not keep `self` borrowed.
        let shared = self.consensus.clone();
        let consensus = shared.borrow();
        let judge = Judge::new(world, &consensus);

        self.check_client(&judge, node)?;

        // A grant by a younger group must not overlap any lease of an older one.
        if judge.any_grants_now() {
            for local_lease in self.local_leases() {
                judge.check_groups(local_lease)?;
            }
        }

        let is_due = self.check_interval.is_due(world.now());
        if let Some(locks) = serving(world.process(node)) {
            let limit = if is_due { usize::MAX } else { LEASES_PER_INPUT };
            judge.check_deadlines(node, locks, self.local_leases().take(limit))?;
            self.check_grants(&judge, node, locks, GrantScope::New)?;
            self.check_waiters(world, node, locks)?;
        }

        if is_due {
            self.check_overdue(world)?;
            self.check_submissions(&judge)?;
            self.check_leaders(&judge)?;
        }
        Ok(())
    }

    /// Returns the local leases of all processes.
    fn local_leases(&self) -> impl Iterator<Item = &LocalLease> {
        self.clients.values().flat_map(|client| client.held.values())
    }

    /// Checks that a process has received every event that is due by the end of an input.
    fn check_client(&self, judge: &Judge<'_>, node: NodeIndex) -> Result<(), String> {
        let Some(client) = self.clients.get(&node) else {
            return Ok(());
        };

        check!(
            RequestHasOneOutcome,
            client.releasing.is_empty(),
            "{node} released {:?} and receives no confirmation",
            client.releasing.first()
        )?;
        for local_lease in client.held.values() {
            self.check_expiry(judge.world, local_lease)?;
        }
        judge.check_raft_id(node, client.held.values())
    }

    /// Checks the grants and the table size of every leader.
    fn check_leaders(&mut self, judge: &Judge<'_>) -> Result<(), String> {
        for (index, process) in judge.world.processes() {
            // A process that has left no longer leads, even if its replica still does.
            if process.ended.is_none()
                && let Some(locks) = serving(process)
            {
                self.check_grants(judge, index, locks, GrantScope::All)?;
                Self::check_limits(judge.world, index, locks.table())?;
            }
        }
        Ok(())
    }

    fn check_grants(
        &mut self,
        judge: &Judge<'_>,
        node: NodeIndex,
        locks: &Service,
        scope: GrantScope,
    ) -> Result<(), String> {
        let Some(group) = locks.raft().group() else {
            return Ok(());
        };

        let last_token = locks.table().last_token();
        let previous = self.checked_tokens.insert(group, last_token).unwrap_or(0);
        let above = match scope {
            GrantScope::New if previous == last_token => return Ok(()),
            GrantScope::New => previous,
            GrantScope::All => 0,
        };

        let is_reported = |token| self.reported_tokens.contains(&(group, token));
        judge.check_first_lease(node, locks, above, is_reported)
    }

    /// Writes to the resource of each lock that a process holds. An application may do so at any time, even
    /// if it has not checked its lease for a long while.
    fn write(&mut self, world: &World, node: NodeIndex) -> Result<(), String> {
        let Some(client) = self.clients.get(&node) else {
            return Ok(());
        };

        let consensus = self.consensus.borrow();
        let judge = Judge::new(world, &consensus);
        for local_lease in client.held.values() {
            self.resources.write(&judge, local_lease, &self.tally)?;
        }
        Ok(())
    }
}

/// Returns a process's lock service if it leads and answers lock requests.
fn serving(process: &Process) -> Option<&Service> {
    let locks = process.node()?.locks();
    locks.leases().map(|_| locks)
}

/// Returns the length of a lease on its client's clock, counted from when the request was sent.
fn client_ttl(ttl: Duration, process: &Process) -> Duration {
    let drift_permille = process.config.drift_permille;
    Duration::from_nanos(ttl.as_millis() as u64 * 1000 * (1000 - u64::from(drift_permille)))
}
