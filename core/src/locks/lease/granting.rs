//! Grants to waiters, and the leader's reactions to applied entries.

use super::{Actions, LeaseContext, Leases, Receipt};
use crate::base::{NodeId, RaftId};
use crate::locks::call::{Denial, Grant, LockReply};
use crate::locks::change::{Change, Effect};
use crate::locks::key::Key;
use crate::locks::numbers::{RequestNumber, Token};
use alloc::collections::BTreeSet;
use alloc::vec::Vec;

impl Leases {
    /// Removes a failed process from the table, if it neither holds nor waits for a lock.
    ///
    /// **SAFETY (failed owners)** A failed process may only be unreachable, and a lease is a promise. So the process
    /// keeps its locks and requests, also those that it gets before the entry is applied.
    pub(crate) fn owner_failed(&self, cx: &LeaseContext<'_>, node: NodeId, actions: &mut Actions) {
        if cx.table.contains_node(node) && cx.table.is_idle(node) {
            actions.changes.push(Change::ForgetOwner { node });
        }
    }

    /// Frees the locks of a process that has left, and drops its requests. Its local leases ended before it sent
    /// LEAVE.
    pub(crate) fn owner_left(&mut self, cx: &LeaseContext<'_>, node: NodeId, actions: &mut Actions) {
        if !cx.table.contains_node(node) {
            return;
        }
        actions.changes.push(Change::DropOwner { node });
        let held = cx
            .table
            .owners_of(node)
            .flat_map(|raft_id| cx.table.tokens_of(raft_id));
        let ended: Vec<Token> = held.filter(|&token| self.end(cx, token)).collect();
        let freed = ended.into_iter().filter_map(|token| cx.table.holder(token));
        for key in freed.map(|(key, _)| key).collect::<BTreeSet<_>>() {
            self.grant_next(cx, key, actions);
        }
    }

    /// Appends the grants that have waited for a mandate.
    pub(crate) fn grant_all(&mut self, cx: &LeaseContext<'_>, actions: &mut Actions) {
        for (key, _) in cx.table.locks() {
            self.grant_next(cx, key, actions);
        }
    }

    pub(super) fn grant_next_of(&mut self, cx: &LeaseContext<'_>, token: Token, actions: &mut Actions) {
        if let Some((key, _)) = cx.table.holder(token) {
            self.grant_next(cx, key, actions);
        }
    }

    /// Appends grants for the first waiters, as far as units are free after all appended changes.
    ///
    /// **SAFETY (queue grants)** A grant counts from the last message of the waiter that this leader received in its
    /// term before it appended the grant. A waiter without such a message is not granted.
    pub(super) fn grant_next(&mut self, cx: &LeaseContext<'_>, key: &Key, actions: &mut Actions) {
        let Some(lock) = cx
            .table
            .lock(key)
            .filter(|lock| cx.cap.is_some() && lock.waiting() > 0)
        else {
            return;
        };
        let ended_units = self.ended_units.get(key).copied().unwrap_or_default();
        let mut free = lock.free_without(ended_units);
        for waiter in lock.queue() {
            let Some(waiting) = self.waiting.get_mut(&(waiter.owner, waiter.request)) else {
                return;
            };
            if waiting.ending {
                continue;
            }
            if free < waiter.spec.units {
                return;
            }
            free -= waiter.spec.units;
            if waiting.granting.is_some() {
                continue;
            }
            let recent = waiting.receipt.filter(|_| waiting.until > cx.now);
            let Some(receipt) = recent else { return };
            // A lease that has ended when its grant arrives would only block the other waiters.
            let lease = cx.limits.first_lease(waiter.spec.ttl, true);
            if cx.limits.deadline(receipt.received_at, lease) <= cx.now {
                return;
            }
            waiting.granting = Some(receipt);
            let offer = cx.offer(receipt, lease, actions);
            actions.changes.push(Change::Grant {
                key: key.clone(),
                owner: waiter.owner,
                request: waiter.request,
                offer,
            });
        }
    }

    /// Notifies the watchers of the locks that the applied entries have changed.
    pub(crate) fn notify_watchers(&mut self, cx: &LeaseContext<'_>, actions: &mut Actions) {
        self.watches.notify(cx, actions);
    }

    /// Handles the effect of an applied entry of the leader's own term.
    pub(crate) fn applied(&mut self, cx: &LeaseContext<'_>, effect: &Effect, actions: &mut Actions) {
        self.watches.record(cx, effect);
        match *effect {
            Effect::Granted {
                owner,
                request,
                token,
                queued,
                ..
            } => {
                let waiter = self.end_waiting(owner, request);
                let acquire_receipt = self
                    .appended
                    .remove(&(owner, request))
                    .map(|(receipt, _)| receipt);
                let receipt = match waiter {
                    Some(waiting) if queued => waiting.granting,
                    _ => acquire_receipt,
                };
                self.start_lease(cx, owner, request, token, receipt, actions);
            }
            Effect::Queued {
                owner,
                request,
                ref key,
            } => {
                let receipt = self
                    .appended
                    .remove(&(owner, request))
                    .map(|(receipt, _)| receipt);
                self.record_waiter(cx, owner, request, receipt);
                actions.replies.push((owner, LockReply::Queued { request }));
                self.grant_next(cx, key, actions);
            }
            Effect::Denied {
                owner,
                request,
                mut reason,
            } => {
                self.appended.remove(&(owner, request));
                if let Denial::Held { token, left, .. } = &mut reason {
                    let until = self.deadline(*token).unwrap_or(cx.now);
                    *left = u32::try_from((until - cx.now).as_millis()).unwrap_or(u32::MAX);
                }
                actions
                    .replies
                    .push((owner, LockReply::Denied { request, reason }));
            }
            Effect::NotGranted {
                owner,
                request,
                ref key,
            } => {
                if let Some(waiting) = self.waiting.get_mut(&(owner, request)) {
                    waiting.granting = None;
                    // The waiter may have been silent for too long in the meantime.
                    self.waiters_due.insert((waiting.until, (owner, request)));
                }
                self.grant_next(cx, key, actions);
            }
            Effect::Freed {
                owner,
                ref key,
                token,
            } => {
                actions.confirm_release(owner, token);
                for (to, request) in self.revokers.remove(&token).unwrap_or_default() {
                    let held = cx.table.was_revoked(token);
                    actions.replies.push((to, LockReply::Revoked { request, held }));
                }
                // If this leader appended the end, it granted the lock to the next waiters at the same time.
                if !self.remove_token(key, token) {
                    self.grant_next(cx, key, actions);
                }
            }
            Effect::Raised { .. } => {}
            Effect::Recorded { owner, number } => {
                actions.replies.push((owner, LockReply::Recorded { number }))
            }
            Effect::Ended {
                owner,
                request,
                ref key,
            } => {
                self.appended.remove(&(owner, request));
                self.end_waiting(owner, request);
                match key {
                    Some(key) => self.grant_next(cx, key, actions),
                    None => actions.replies.push((owner, LockReply::Cancelled { request })),
                }
            }
            Effect::Revoked { owner, token } => {
                for (to, request) in self.revokers.remove(&token).unwrap_or_default() {
                    actions
                        .replies
                        .push((to, LockReply::Revoked { request, held: true }));
                }
                self.send_revocation(cx, owner, token, actions);
            }
        }
    }

    fn start_lease(
        &mut self,
        cx: &LeaseContext<'_>,
        owner: RaftId,
        request: RequestNumber,
        token: Token,
        receipt: Option<Receipt>,
        actions: &mut Actions,
    ) {
        let Some(holder) = cx.holder(token) else { return };
        let Some(receipt) = receipt else {
            // This leader has not received the request in its term. The next message of the client renews the lease.
            return self.extend(token, cx.limits.deadline(cx.now, holder.ttl));
        };
        let lease = cx.limits.first_lease(holder.ttl, holder.queued);
        self.extend(token, cx.limits.deadline(receipt.received_at, lease));
        // If the mandate has ended since the grant was appended, the client finds the grant with a later call.
        let Some(cap) = cx.cap else { return };
        let granted = LockReply::Granted(Grant {
            request,
            token,
            sent_at: receipt.sent_at,
            lease: lease.min(cap),
        });
        actions.replies.push((owner, granted));
    }
}
