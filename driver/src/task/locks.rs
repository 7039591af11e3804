//! Connects the node's lock events with the handles that wait for them, and maintains the local lease of each holder.

use super::Node;
use crate::locking::{Hold, Lease, log};
use crate::shared::Shared;
use crate::shared::command::{LockCommand, RunPage};
use crate::shared::slot::{OpKey, Writer as SlotWriter};
use quorate_core::{
    ClusterEvent, Duration, FinishedRun, Histogram, Instant, LockError, LockEvent, LockId, LockKey, LockPage,
    LockRequest, LostReason, NodeId, RisingMap, RisingSet, RunState, Stats,
};
use std::collections::BTreeSet;
use std::sync::Arc;
use tracing::Span;

/// The recipient of the node's events for one id.
enum Entry {
    Acquire {
        slot: SlotWriter<Result<Hold, LockError>>,
        since: Instant,
        /// Ends with the request, not with the lock.
        span: Span,
        is_resumable: bool,
    },
    Held {
        lease: Lease,
        since: Instant,
        /// When work under the lock has to stop.
        stop_at: Instant,
        /// Whether subscribers were notified that the lock is lost.
        loss_reported: bool,
    },
    List(SlotWriter<Result<LockPage, LockError>>),
    Revoke(SlotWriter<Result<bool, LockError>>),
    Watch(SlotWriter<Result<(), LockError>>),
    ReadRun(SlotWriter<Result<RunState, LockError>>),
    ListRuns(SlotWriter<Result<RunPage, LockError>>),
    /// The holder has finished. The node releases the lock when the group has recorded the run.
    FinishRun(SlotWriter<bool>),
}

/// The locks and lock operations of all handles. Dropping it ends all local leases.
pub(super) struct Locks {
    node_id: NodeId,
    shared: Arc<Shared>,
    /// Operations that the node runs for handles. The node's own limits bound their number.
    entries: RisingMap<LockId, Entry>,
    /// Callers that wait for the confirmation of a release, each for at most `message_timeout`.
    releases: RisingMap<LockId, SlotWriter<bool>>,
    /// When to wake the tasks that work under each lock.
    alarms: RisingSet<(Instant, LockId)>,
    /// The locks that are not renewed because their holders are blocked.
    withheld: BTreeSet<LockId>,
    waits: Histogram,
    holds: Histogram,
    /// Number of locks that were reported as lost.
    lost: u64,
}

impl Locks {
    pub(super) fn new(node_id: NodeId, shared: Arc<Shared>) -> Self {
        Self {
            node_id,
            shared,
            entries: RisingMap::default(),
            releases: RisingMap::default(),
            alarms: RisingSet::default(),
            withheld: BTreeSet::new(),
            waits: Histogram::default(),
            holds: Histogram::default(),
            lost: 0,
        }
    }

    /// Adds the times of all locks to the counters of the node, and the losses as the holders see them.
    pub(super) fn add_to(&self, stats: &mut Stats) {
        stats.lock_waits.clone_from(&self.waits);
        stats.lock_holds.clone_from(&self.holds);
        stats.locks_lost = self.lost;
    }

    pub(super) fn handle_command(&mut self, node: &mut Node, now: Instant, command: LockCommand) {
        match command {
            LockCommand::Acquire(request, span, slot) => self.acquire(node, now, request, span, slot),
            LockCommand::Release(hold, slot) => self.release(node, now, &hold, slot),
            LockCommand::ReadRun(id, slot) => {
                self.query(node, now, slot, Entry::ReadRun, |node| node.read_run(now, id))
            }
            LockCommand::ListRuns(after, slot) => self.query(node, now, slot, Entry::ListRuns, |node| {
                node.list_runs(now, after)
            }),
            LockCommand::FinishRun(hold, run, slot) => self.finish_run(node, now, &hold, &run, slot),
            LockCommand::SetTtl(id, ttl, slot) => slot.finish(Some(self.set_ttl(node, now, id, ttl))),
            LockCommand::List(filter, cursor, slot) => self.query(node, now, slot, Entry::List, |node| {
                node.list_locks(now, filter, cursor)
            }),
            LockCommand::Revoke(token, slot) => self.query(node, now, slot, Entry::Revoke, |node| {
                node.revoke_lock(now, token)
            }),
            LockCommand::Watch(key, slot) => self.watch(node, now, &key, slot),
        }
    }

    fn acquire(
        &mut self,
        node: &mut Node,
        now: Instant,
        request: LockRequest,
        span: Span,
        slot: SlotWriter<Result<Hold, LockError>>,
    ) {
        if slot.is_abandoned() {
            return;
        }
        let is_resumable = request.is_resumable;
        match node.lock(now, request) {
            Ok(id) if slot.set_operation(OpKey::Lock(id)) => {
                let since = now;
                self.entries.insert(
                    id,
                    Entry::Acquire {
                        slot,
                        since,
                        span,
                        is_resumable,
                    },
                );
            }
            Ok(id) => cancel(node, now, id),
            Err(error) => {
                log::lock_refused(self.node_id, &span, &error, Duration::ZERO);
                slot.finish(Some(Err(error)));
            }
        }
    }

    fn release(&mut self, node: &mut Node, now: Instant, hold: &Hold, slot: SlotWriter<bool>) {
        let id = self.end_hold(now, hold);
        match node.unlock_and_confirm(now, id) {
            Ok(()) => drop(self.releases.insert(id, slot)),
            Err(_) => slot.finish(Some(false)),
        }
    }

    fn finish_release(&mut self, id: LockId, is_confirmed: bool) {
        if let Some(slot) = self.releases.remove(&id) {
            slot.finish(Some(is_confirmed));
        }
    }

    /// Ends the local lease of a lock that the node is about to release. Returns the id of the lock.
    fn end_hold(&mut self, now: Instant, hold: &Hold) -> LockId {
        let id = hold.end();
        if let Some(entry) = self.remove(id) {
            self.end_lease(now, &entry, LostReason::Expired);
        }
        id
    }

    /// Records a finished run. The holder's lease ends first, because the node releases the lock without asking again.
    fn finish_run(
        &mut self,
        node: &mut Node,
        now: Instant,
        hold: &Hold,
        run: &FinishedRun,
        slot: SlotWriter<bool>,
    ) {
        let id = self.end_hold(now, hold);
        match node.finish_run(now, id, run) {
            Ok(()) => drop(self.entries.insert(id, Entry::FinishRun(slot))),
            Err(_) => slot.finish(Some(false)),
        }
    }

    /// Changes the ttl of a lock, and shortens its local lease if necessary.
    ///
    /// The driver has already processed all earlier events of the node. Otherwise an earlier renewal could extend the
    /// lease again.
    pub(super) fn set_ttl(
        &mut self,
        node: &mut Node,
        now: Instant,
        id: LockId,
        ttl: Duration,
    ) -> Result<(), LockError> {
        let until = node.set_lock_ttl(now, id, ttl)?;
        if let Some(Entry::Held { lease, stop_at, .. }) = self.entries.get_mut(&id)
            && let Some(stop) = lease.set_ttl(now, ttl, until)
        {
            Self::move_alarm(&mut self.alarms, id, stop_at, stop);
        }
        Ok(())
    }

    /// Starts a query, unless its caller no longer waits.
    fn query<T>(
        &mut self,
        node: &mut Node,
        now: Instant,
        slot: SlotWriter<Result<T, LockError>>,
        entry: fn(SlotWriter<Result<T, LockError>>) -> Entry,
        start: impl FnOnce(&mut Node) -> Result<LockId, LockError>,
    ) {
        if slot.is_abandoned() {
            return;
        }
        match start(node) {
            Ok(id) if slot.set_operation(OpKey::Lock(id)) => {
                self.entries.insert(id, entry(slot));
            }
            Ok(id) => cancel(node, now, id),
            Err(error) => slot.finish(Some(Err(error))),
        }
    }

    fn watch(
        &mut self,
        node: &mut Node,
        now: Instant,
        key: &LockKey,
        slot: SlotWriter<Result<(), LockError>>,
    ) {
        match node.watch_lock(now, key) {
            Ok(id) if slot.set_operation(OpKey::Lock(id)) => {
                slot.push(Ok(()));
                self.entries.insert(id, Entry::Watch(slot));
            }
            Ok(id) => cancel(node, now, id),
            Err(error) => slot.finish(Some(Err(error))),
        }
    }

    /// Removes an entry. If it was a query, the node has room for another one, so waiting calls are woken.
    fn remove(&mut self, id: LockId) -> Option<Entry> {
        let entry = self.entries.remove(&id);
        if let Some(Entry::List(_) | Entry::Revoke(_) | Entry::ReadRun(_) | Entry::ListRuns(_)) = entry {
            self.shared.query_ended.notify(usize::MAX);
        }
        entry
    }

    /// Releases a lock or cancels an operation that no handle needs any longer.
    pub(super) fn cancel(&mut self, node: &mut Node, now: Instant, id: LockId) {
        if let Some(entry) = self.remove(id) {
            if !record_run(node, now, &entry) {
                cancel(node, now, id);
            }
            self.end_lease(now, &entry, LostReason::Expired);
        }
    }

    /// Ends the local lease of a lock that the node has lost or released. Notifies the holder, then the subscribers.
    fn end_lease(&mut self, now: Instant, entry: &Entry, reason: LostReason) {
        let Entry::Held {
            lease,
            since,
            stop_at,
            loss_reported,
        } = entry
        else {
            return;
        };
        self.alarms.remove(&(*stop_at, lease.id()));
        let held = now.saturating_since(*since);
        self.holds.record(held);
        match lease.end(reason) {
            Some(reason) if !loss_reported => self.emit_lost(lease, reason, held),
            Some(_) => {}
            None => log::lock_released(self.node_id, lease, held),
        }
    }

    fn emit_lost(&mut self, lease: &Lease, reason: LostReason, held: Duration) {
        self.lost += 1;
        log::lock_lost(&self.shared, self.node_id, lease, reason, held);
        let (key, token) = (lease.key().into(), lease.token());
        self.emit(ClusterEvent::LockLost { key, token, reason });
    }

    fn emit(&self, event: ClusterEvent) {
        self.shared.publish(&event);
    }

    fn move_alarm(alarms: &mut RisingSet<(Instant, LockId)>, id: LockId, stop_at: &mut Instant, to: Instant) {
        alarms.remove(&(*stop_at, id));
        alarms.insert((to, id));
        *stop_at = to;
    }

    pub(super) fn handle(&mut self, node: &mut Node, now: Instant, event: LockEvent) {
        match event {
            LockEvent::Granted {
                id,
                key,
                token,
                until,
                ttl,
            } => match self.entries.remove(&id) {
                Some(Entry::Acquire {
                    slot,
                    since,
                    span,
                    is_resumable,
                }) => {
                    let lease = Lease::new(id, key, token, ttl, is_resumable, Arc::clone(&self.shared));
                    let waited = now.saturating_since(since);
                    self.waits.record(waited);
                    log::lock_granted(self.node_id, &span, &lease, waited);
                    let stop_at = lease.extend(now, until, false);
                    debug_assert!(stop_at <= until, "work must stop before its lease ends");
                    self.alarms.insert((stop_at, id));
                    let hold = Hold::new(lease.clone());
                    let loss_reported = false;
                    self.entries.insert(
                        id,
                        Entry::Held {
                            lease,
                            since: now,
                            stop_at,
                            loss_reported,
                        },
                    );
                    // If the caller has dropped its future, dropping the slot releases the lock.
                    slot.finish(Some(Ok(hold)));
                }
                _ => cancel(node, now, id),
            },
            LockEvent::Renewed { id, until } => {
                if let Some(Entry::Held { lease, stop_at, .. }) = self.entries.get_mut(&id) {
                    let stop = lease.extend(now, until, node.is_lock_at_risk(id));
                    Self::move_alarm(&mut self.alarms, id, stop_at, stop);
                }
            }
            LockEvent::AtRisk { id, until } => {
                if let Some(Entry::Held { lease, .. }) = self.entries.get(&id) {
                    lease.set_at_risk();
                    let (key, token) = (lease.key().into(), lease.token());
                    let left = until.saturating_since(now);
                    log::lock_at_risk(&self.shared, self.node_id, lease, left);
                    self.emit(ClusterEvent::LockAtRisk { key, token, left });
                }
            }
            LockEvent::Suspended { id } => {
                if let Some(Entry::Held { lease, .. }) = self.entries.get(&id) {
                    lease.set_at_risk();
                    log::lock_suspended(&self.shared, self.node_id, lease);
                }
            }
            LockEvent::Stop { id, reason, .. } => {
                if let Some(Entry::Held {
                    lease,
                    since,
                    loss_reported,
                    ..
                }) = self.entries.get_mut(&id)
                    && lease.stop(reason)
                {
                    *loss_reported = true;
                    let (lease, held) = (lease.clone(), now.saturating_since(*since));
                    self.emit_lost(&lease, reason, held);
                }
            }
            LockEvent::Lost { id, reason, .. } => match self.entries.remove(&id) {
                Some(Entry::FinishRun(slot)) => slot.finish(Some(false)),
                Some(entry) => {
                    self.end_lease(now, &entry, reason);
                    record_run(node, now, &entry);
                }
                None => {}
            },
            LockEvent::Failed { id, error } => match self.remove(id) {
                Some(Entry::Acquire {
                    slot, since, span, ..
                }) => {
                    log::lock_refused(self.node_id, &span, &error, now.saturating_since(since));
                    slot.finish(Some(Err(error)));
                }
                Some(Entry::List(slot)) => slot.finish(Some(Err(error))),
                Some(Entry::Revoke(slot)) => slot.finish(Some(Err(error))),
                Some(Entry::ReadRun(slot)) => slot.finish(Some(Err(error))),
                Some(Entry::ListRuns(slot)) => slot.finish(Some(Err(error))),
                Some(Entry::Held { .. } | Entry::Watch(_) | Entry::FinishRun(_)) | None => {}
            },
            LockEvent::Listed { id, page } => {
                if let Some(Entry::List(slot)) = self.remove(id) {
                    slot.finish(Some(Ok(page)));
                }
            }
            LockEvent::Changed { id } => {
                if let Some(Entry::Watch(slot)) = self.entries.get(&id) {
                    slot.signal(Ok(()));
                }
            }
            LockEvent::Revoked { id, revoked } => {
                if let Some(Entry::Revoke(slot)) = self.remove(id) {
                    slot.finish(Some(Ok(revoked)));
                }
            }
            LockEvent::RunsListed { id, runs } => {
                if let Some(Entry::ListRuns(slot)) = self.remove(id) {
                    slot.finish(Some(Ok(runs)));
                }
            }
            LockEvent::RunRead { id, state } => {
                if let Some(Entry::ReadRun(slot)) = self.remove(id) {
                    slot.finish(Some(Ok(state)));
                }
            }
            LockEvent::ReleaseConfirmed { id, .. } => self.finish_release(id, true),
            LockEvent::ReleaseUnconfirmed { id } => self.finish_release(id, false),
            // All other releases were requested by `cancel` or `release`, which have already removed their entries.
            LockEvent::Released { id } => {
                if let Some(Entry::FinishRun(slot)) = self.remove(id) {
                    slot.finish(Some(true));
                }
            }
            _ => {}
        }
    }

    /// Withholds the renewals of the locks whose holders are blocked, and resumes all others.
    pub(super) fn follow_watchdog(&mut self, node: &mut Node, now: Instant) {
        let blocked = self.blocked_ids();

        // Both calls fail only for a lock that is no longer renewed anyway.
        for &id in blocked.difference(&self.withheld) {
            let _ = node.withhold_renewals(now, id);
        }
        for &id in self.withheld.difference(&blocked) {
            let _ = node.resume_renewals(now, id);
        }
        self.withheld = blocked;
    }

    fn blocked_ids(&self) -> BTreeSet<LockId> {
        let mut ids = BTreeSet::new();
        if !self.shared.watchdog.is_blocked() {
            return ids;
        }

        let blocked = self.shared.watchdog.blocked_locks();
        for entry in self.entries.values() {
            if let Entry::Held { lease, .. } = entry
                && blocked.contains(lease.key(), lease.token())
            {
                ids.insert(lease.id());
            }
        }
        ids
    }

    /// Wakes the tasks whose work has to stop now.
    pub(super) fn handle_timeout(&mut self, now: Instant) {
        while let Some((_, id)) = self.alarms.first().filter(|&(at, _)| at <= now) {
            self.alarms.pop_first();
            debug_assert!(
                matches!(self.entries.get(&id), Some(Entry::Held { .. })),
                "an alarm has no lock"
            );
            if let Some(Entry::Held { lease, .. }) = self.entries.get(&id) {
                lease.wake();
            }
        }
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.alarms.first().map(|(at, _)| at)
    }

    /// Returns the number of entries, awaited releases and alarms.
    #[cfg(any(test, feature = "simulation"))]
    pub(super) fn len(&self) -> usize {
        self.entries.len() + self.releases.len() + self.alarms.len()
    }

    /// Returns the id of the latest operation.
    #[cfg(test)]
    pub(super) fn newest(&self) -> Option<LockId> {
        self.entries.keys().last().copied()
    }

    #[cfg(test)]
    pub(super) fn first_alarm(&self) -> Option<Instant> {
        self.alarms.first().map(|(at, _)| at)
    }
}

/// Records the run under a lock that was dropped or lost. Returns whether the node then releases the lock.
fn record_run(node: &mut Node, now: Instant, entry: &Entry) -> bool {
    let Entry::Held { lease, .. } = entry else {
        return false;
    };
    let run = lease.close_run();
    run.is_some_and(|run| node.finish_run(now, lease.id(), &run).is_ok())
}

/// Releases a lock or cancels an operation. If the node has already removed it, nothing happens.
fn cancel(node: &mut Node, now: Instant, id: LockId) {
    let _ = node.unlock(now, id);
}

impl Drop for Locks {
    fn drop(&mut self) {
        for entry in self.entries.values() {
            if let Entry::Held { lease, .. } = entry {
                // Subscribers need no event for this loss, because their streams end with the driver.
                lease.end(LostReason::Leaving);
            }
        }
    }
}
