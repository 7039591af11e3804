//! Granting locks to waiters, and the leader's response to applied entries.

use super::{Actions, ClientState, LeaseContext, Leases, Receipt};
use crate::base::{NodeId, RaftId};
use crate::locks::call::{Denial, Grant, LockReply};
use crate::locks::change::{Change, Effect};
use crate::locks::key::Key;
use crate::locks::numbers::{ClientRequest, RequestNumber, Token};
use alloc::collections::BTreeSet;

impl Leases {
    /// Removes a failed process from the table, if it neither holds nor waits for a lock.
    ///
    /// **SAFETY (failed owners)** A failed process may merely be unreachable, and a lease is a promise. The
    /// process therefore keeps its locks and requests, including any that it gains before the entry is
    /// applied.
    pub(crate) fn owner_failed(&self, cx: &LeaseContext<'_>, node: NodeId, actions: &mut Actions) {
        if cx.table.contains_node(node) && cx.table.is_idle(node) {
            actions.changes.push(Change::ForgetOwner { node });
        }
    }

    /// Frees the locks of a process that has left, and drops its requests. Its local leases ended before it
    /// sent LEAVE.
    pub(crate) fn owner_left(&mut self, cx: &LeaseContext<'_>, node: NodeId, actions: &mut Actions) {
        if !cx.table.contains_node(node) {
            return;
        }

        actions.changes.push(Change::DropOwner { node });

        // End all its leases first, so that each queue is visited only once.
        let mut freed = BTreeSet::new();
        for owner in cx.table.owners_of(node) {
            for token in cx.table.tokens_of(owner) {
                let is_first_end = self.end(cx, token);
                if is_first_end && let Some((key, _)) = cx.table.holder(token) {
                    freed.insert(key);
                }
            }
        }

        for key in freed {
            self.grant_next(cx, key, actions);
        }
    }

    /// Appends the grants that were waiting for a mandate, or for a higher ceiling.
    pub(crate) fn grant_all(&mut self, cx: &LeaseContext<'_>, actions: &mut Actions) {
        for (key, _) in cx.table.locks() {
            self.grant_next(cx, key, actions);
        }
    }

    /// Calls [`grant_next`](Self::grant_next) for the lock that `token` holds.
    pub(super) fn grant_next_of(&mut self, cx: &LeaseContext<'_>, token: Token, actions: &mut Actions) {
        if cx.table.waiter_count() > 0
            && let Some((key, _)) = cx.table.holder(token)
        {
            self.grant_next(cx, key, actions);
        }
    }

    /// Appends grants for the waiters at the front of the queue, for as many units as will be free once all
    /// appended changes are applied.
    ///
    /// **SAFETY (queue grants)** A grant counts from the waiter's last message that this leader received in
    /// its own term, before appending the grant. A waiter that has sent no such message is not granted the
    /// lock.
    pub(super) fn grant_next(&mut self, cx: &LeaseContext<'_>, key: &Key, actions: &mut Actions) {
        let Some(lock) = cx.table.lock(key) else {
            return;
        };
        if cx.cap.is_none() || lock.waiting() == 0 {
            return;
        }

        // The grants follow the appended ends in the log, so they need not wait for those to commit.
        let mut free = lock.free_without(self.ended_units(key, lock));

        // Waiters are served strictly in order, so stop at the first one that cannot be granted the lock.
        for waiter in lock.queue() {
            let id = ClientRequest {
                owner: waiter.owner,
                request: waiter.request,
            };
            let Some(waiting) = self.waiting.get_mut(&id) else {
                return;
            };
            if waiting.ending {
                continue;
            }

            // A grant that is already in flight uses up units too.
            if free < waiter.spec.units {
                return;
            }
            free -= waiter.spec.units;
            if waiting.granting.is_some() {
                continue;
            }

            let Some(receipt) = waiting.receipt else {
                return;
            };
            if waiting.until <= cx.now {
                return;
            }

            // A lease that has already ended when its grant arrives would only block the other waiters.
            let lease = cx.limits.first_lease(waiter.spec.ttl, ClientState::Waiting);
            if cx.limits.deadline(receipt.received_at, lease) <= cx.now {
                return;
            }

            let Some(offer) = cx.offer(receipt, lease, actions) else {
                return;
            };

            waiting.granting = Some(receipt);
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

    /// Handles the effect of an applied entry from the leader's own term.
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
                let id = ClientRequest { owner, request };
                let waiter = self.end_waiting(id);
                let acquire = self.appended.remove(&id);

                // The lease counts from the message that was chosen when the entry was appended.
                let receipt = match waiter {
                    Some(waiting) if queued => waiting.granting,
                    _ => acquire.map(|acquire| acquire.receipt),
                };
                self.start_lease(cx, owner, request, token, receipt, actions);
            }
            Effect::Queued {
                owner,
                request,
                ref key,
            } => {
                let acquire = self.appended.remove(&ClientRequest { owner, request });
                self.record_waiter(cx, owner, request, acquire.map(|acquire| acquire.receipt));
                actions.reply(owner, LockReply::Queued { request });
                self.grant_next(cx, key, actions);
            }
            Effect::Denied {
                owner,
                request,
                mut reason,
            } => {
                self.appended.remove(&ClientRequest { owner, request });

                // The table has no clock, so the holder's remaining time is filled in here.
                if let Denial::Held { token, left, .. } = &mut reason {
                    let until = self.deadline(*token).unwrap_or(cx.now);
                    *left = u32::try_from((until - cx.now).as_millis()).unwrap_or(u32::MAX);
                }
                actions.reply(owner, LockReply::Denied { request, reason });
            }
            Effect::NotGranted {
                owner,
                request,
                ref key,
            } => {
                let id = ClientRequest { owner, request };
                if let Some(waiting) = self.waiting.get_mut(&id) {
                    waiting.granting = None;
                    // The waiter's timeout may have fired while the grant was in flight, so set it again.
                    self.waiters_due.insert((waiting.until, id));
                }
                self.grant_next(cx, key, actions);
            }
            Effect::Freed {
                owner,
                ref key,
                token,
            } => {
                if cx.log_reader != Some(owner) {
                    actions.confirm_release(owner, token);
                }
                for ClientRequest { owner, request } in self.revokers.remove(&token).unwrap_or_default() {
                    let held = cx.table.was_revoked(token);
                    actions.reply(owner, LockReply::Revoked { request, held });
                }

                // If this leader appended the end, it granted the lock to the next waiters at that time.
                let has_appended_end = self.remove_token(key, token);
                if !has_appended_end {
                    self.grant_next(cx, key, actions);
                }
            }
            // The client finds out when it retries its call.
            Effect::Raised { .. } => {}
            Effect::Recorded { owner, number } => actions.reply(owner, LockReply::Recorded { number }),
            Effect::Ended {
                owner,
                request,
                ref key,
            } => {
                let id = ClientRequest { owner, request };
                self.appended.remove(&id);
                self.end_waiting(id);

                match key {
                    // The request has left a queue, where it may have been blocking others.
                    Some(key) => self.grant_next(cx, key, actions),
                    None => actions.reply(owner, LockReply::Cancelled { request }),
                }
            }
            Effect::Revoked { owner, token } => {
                for ClientRequest { owner, request } in self.revokers.remove(&token).unwrap_or_default() {
                    actions.reply(owner, LockReply::Revoked { request, held: true });
                }
                self.send_revocation(cx, owner, token, actions);
            }
        }
    }

    /// Sets the first deadline of a newly granted lock and sends the grant. The lease counts from `receipt`.
    fn start_lease(
        &mut self,
        cx: &LeaseContext<'_>,
        owner: RaftId,
        request: RequestNumber,
        token: Token,
        receipt: Option<Receipt>,
        actions: &mut Actions,
    ) {
        let Some(holder) = cx.holder(token) else {
            return;
        };
        let Some(receipt) = receipt else {
            // This leader has not seen the request in its term. The client's next message renews the lease.
            self.extend(token, cx.limits.deadline(cx.now, holder.ttl));
            return;
        };

        let client = if holder.queued {
            ClientState::Waiting
        } else {
            ClientState::Holding
        };
        let lease = cx.limits.first_lease(holder.ttl, client);
        self.extend(token, cx.limits.deadline(receipt.received_at, lease));

        if cx.log_reader == Some(owner) {
            return;
        }

        // If the mandate has ended since the grant was appended, the client learns of it from a later call.
        let Some(cap) = cx.cap else {
            return;
        };
        let grant = Grant {
            request,
            token,
            sent_at: receipt.sent_at,
            lease: lease.min(cap),
        };
        actions.reply(owner, LockReply::Granted(grant));
    }
}
