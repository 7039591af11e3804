//! The leader's handling of client calls, and the limits it enforces on them.

use super::{
    Actions, AppendedAcquire, ClientState, DeferredCall, DeferredList, LeaseContext, Leases, LogState,
    Receipt,
};
use crate::base::RaftId;
use crate::locks::call::{Denial, LockCall, LockReply, LockSpec};
use crate::locks::change::Change;
use crate::locks::key::MAX_METADATA_BYTES;
use crate::locks::limits::{MAX_COST, MAX_OPEN, MAX_REPLICAS_PER_NODE, MIN_TTL, cost};
use crate::locks::numbers::{ClientRequest, RequestNumber, SentAt, Token};
use crate::locks::table::{Lock, Table};
use crate::raft::Round;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;

/// Maximum number of calls waiting for the revocation of one token. Further calls are answered when their
/// clients retry.
pub(super) const MAX_REVOKERS: usize = 64;

/// The number of waiters that a lock can have even in the last quarter of the table.
const SHORT_QUEUE: usize = 8;

/// What the leader knows of a request that has arrived again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Retransmission {
    Unknown,
    /// It waits in the queue, and has not been answered.
    Queued,
    /// It has been answered, or will be.
    Handled,
}

impl Leases {
    /// Handles a call from a client.
    ///
    /// A leader without a mandate drops new requests and queries, and their clients retry.
    pub(in crate::locks) fn handle_call(
        &mut self,
        cx: &LeaseContext<'_>,
        from: RaftId,
        call: &LockCall,
        log: LogState,
        actions: &mut Actions,
    ) {
        let round = log.round;
        let receipt = |sent_at| Receipt {
            sent_at,
            received_at: cx.now,
        };

        match *call {
            LockCall::Acquire {
                sent_at,
                request,
                lowest_open,
                ref spec,
            } => {
                let receipt = receipt(sent_at);
                let found = self.handle_retransmission(cx, from, request, receipt, round, actions);
                if found == Retransmission::Queued {
                    actions.reply(from, LockReply::Queued { request });
                }
                if found != Retransmission::Unknown || request < lowest_open || cx.cap.is_none() {
                    return;
                }

                if log.open {
                    self.acquire(cx, from, request, lowest_open, spec, receipt, actions);
                } else {
                    let reason = Denial::NotOpen;
                    actions.reply(from, LockReply::Denied { request, reason });
                }
            }
            LockCall::Wait {
                sent_at,
                ref requests,
            } => {
                self.handle_keepalive(cx, from, requests, receipt(sent_at), round, actions);
            }
            LockCall::Renew { sent_at, ref tokens } => {
                let mut leases = Vec::with_capacity(tokens.len());
                for &token in tokens {
                    let lease = self.renew(cx, from, token, receipt(sent_at), ClientState::Holding);
                    leases.push((token, lease));
                }
                self.defer_renewal_reply(from, sent_at, leases, None, round);
            }
            LockCall::Raise { sent_at, token, ttl } => {
                // A raise also renews the lease, at the length that is already committed.
                let lease = self.renew(cx, from, token, receipt(sent_at), ClientState::Holding);
                let allowed = ttl.min(cx.limits.max_ttl);
                let is_raised = allowed <= lease;
                if is_raised {
                    actions.reply(from, LockReply::Raised { token, ttl });
                }

                if is_raised || lease == 0 || log.full {
                    self.defer_renewal_reply(from, sent_at, [(token, lease)].into(), None, round);
                } else {
                    // SAFETY (raise): a longer lease is promised only once it is committed.
                    let raise = Change::Raise {
                        owner: from,
                        token,
                        ttl: allowed,
                    };
                    actions.changes.push(raise);
                }
            }

            LockCall::Revoke { .. } | LockCall::List { .. } | LockCall::Watch { .. } if cx.cap.is_none() => {}

            LockCall::Release { ref tokens } => self.release(cx, from, tokens, round, actions),
            LockCall::Cancel { request, lowest_open } => self.cancel(cx, from, request, lowest_open, actions),
            LockCall::Withdraw { request } => {
                // A grant that comes too late only harms the waiters behind this one.
                let lock = cx
                    .table
                    .waits_for(from, request)
                    .and_then(|key| cx.table.lock(key));
                let last = lock.and_then(Lock::last_waiter);
                if last.is_some_and(|last| (last.owner, last.request) != (from, request)) {
                    self.drop_waiter(ClientRequest { owner: from, request }, actions);
                }
            }
            LockCall::Revoke { request, token } => self.revoke(cx, from, request, token, round, actions),
            LockCall::List {
                request,
                ref filter,
                ref after,
                pages,
            } => {
                let list = DeferredList {
                    request,
                    at: cx.now,
                    filter: filter.clone(),
                    after: after.clone(),
                    extra_pages: pages.saturating_sub(1),
                };
                self.defer_reply(round, from, DeferredCall::List(list));
            }
            LockCall::Watch {
                request,
                ref key,
                is_exempt,
            } => self.watches.watch(cx, from, request, key, is_exempt, actions),
            // These calls involve no lease, so the service answers them itself.
            LockCall::Run(_) => {}
            LockCall::Acquires { .. } => debug_assert!(false, "each acquire has to catch up by itself"),
        }
    }

    /// Appends a new request to the log, or denies it.
    #[expect(clippy::too_many_arguments, reason = "the parts of one message")]
    fn acquire(
        &mut self,
        cx: &LeaseContext<'_>,
        from: RaftId,
        request: RequestNumber,
        lowest_open: RequestNumber,
        spec: &LockSpec,
        receipt: Receipt,
        actions: &mut Actions,
    ) {
        if let Some(reason) = self.denial(cx, from, request, lowest_open, spec) {
            actions.reply(from, LockReply::Denied { request, reason });
            return;
        }

        let spec = LockSpec {
            // The client may have a higher `max_ttl` than this leader.
            ttl: spec.ttl.min(cx.limits.max_ttl),
            ..spec.clone()
        };

        // Drop the request if there is no token to spare. Its client retries.
        let Some(offer) = cx.offer(receipt, spec.ttl, actions) else {
            return;
        };

        // The lease counts from the first copy of the acquire, so it is no longer than the client expects.
        let id = ClientRequest { owner: from, request };
        let appended = AppendedAcquire {
            receipt,
            spec: spec.clone(),
        };
        self.appended.get_or_insert_with(id, || appended);

        actions.changes.push(Change::Acquire {
            owner: from,
            request,
            lowest_open,
            spec,
            offer,
        });
    }

    /// Returns the reason to deny a request without appending it, if there is one.
    pub(in crate::locks) fn denial(
        &self,
        cx: &LeaseContext<'_>,
        from: RaftId,
        request: RequestNumber,
        lowest_open: RequestNumber,
        spec: &LockSpec,
    ) -> Option<Denial> {
        let LeaseContext { table, limits, .. } = *cx;

        let has_valid_units = (1..=spec.capacity).contains(&spec.units);
        if !has_valid_units || spec.metadata.len() > MAX_METADATA_BYTES || spec.ttl < MIN_TTL {
            return Some(Denial::Invalid);
        }
        if exceeds_limits(cx, from, request, lowest_open) {
            return Some(Denial::TooManyRequests);
        }

        if self.has_plenty_of_room(cx) {
            return None;
        }

        if spec.wait && self.is_crowded(cx, spec) && self.has_waiter_like(table, from, spec) {
            return Some(Denial::Crowded);
        }
        if spec.wait && self.takes_reserve(cx, spec) {
            return Some(Denial::TableFull);
        }

        // Unapplied requests count towards the limits too. There is usually plenty of room, so each check
        // starts with a cheap upper bound and only counts exactly when that bound reaches the limit.
        let count = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
        let lock = table.lock(&spec.key);

        let waiting = lock.map_or(0, Lock::waiting);
        let near_limit = count(waiting + self.appended.len()) >= limits.max_waiters;
        if spec.wait && near_limit && count(self.projected_waiters(lock, spec)) > limits.max_waiters {
            return Some(Denial::TooManyWaiters(limits.max_waiters));
        }

        let near_limit = count(table.lock_count() + self.appended.len()) >= limits.max_locks;
        if lock.is_none() && near_limit && count(self.projected_locks(table, spec)) > limits.max_locks {
            return Some(Denial::TableFull);
        }

        let near_limit = count(table.bytes() + (self.appended.len() + 1) * MAX_COST) > limits.max_bytes;
        if near_limit && count(self.projected_bytes(table, spec)) > limits.max_bytes {
            return Some(Denial::TableFull);
        }

        None
    }

    /// Returns whether no request can reach a limit of the table, whichever lock it is for.
    fn has_plenty_of_room(&self, cx: &LeaseContext<'_>) -> bool {
        let LeaseContext { table, limits, .. } = *cx;
        let new = self.appended.len() + 1;
        table.waiter_count() + new < limits.max_waiters as usize / 2
            && table.lock_count() + new < limits.max_locks as usize
            && table.bytes() + new * MAX_COST <= limits.max_bytes as usize / 2
    }

    /// Returns whether a request would wait in the second half of its lock's queue, or of the table. That room
    /// is kept for each client's first waiter, so that no client can crowd out another.
    fn is_crowded(&self, cx: &LeaseContext<'_>, spec: &LockSpec) -> bool {
        let lock = cx.table.lock(&spec.key);
        let waiting = lock.map_or(0, Lock::waiting);
        if waiting > 0 && cx.table.bytes() > cx.limits.max_bytes as usize / 2 {
            return true;
        }

        let half = cx.limits.max_waiters as usize / 2;
        waiting + self.appended.len() >= half && self.projected_waiters(lock, spec) > half
    }

    /// Returns whether a request would join a long queue in the last quarter of the table. That room is kept for
    /// holders and short queues, because each replica can be waiting for thousands of elections and jobs.
    fn takes_reserve(&self, cx: &LeaseContext<'_>, spec: &LockSpec) -> bool {
        let total = cx.limits.max_bytes as usize;
        let used = cx.table.bytes() + self.appended.len() * cost(&spec.key, &spec.metadata);
        let free = total.saturating_sub(used);
        if free >= total / 4 {
            return false;
        }

        // Enough short queues would fill the table too, so they get shorter still in its last eighth.
        let longest = (SHORT_QUEUE * free / (total / 8).max(1)).clamp(1, SHORT_QUEUE);
        let lock = cx.table.lock(&spec.key);

        // A higher priority gets a request into the front of a long queue.
        let last = lock.and_then(|lock| lock.queue().nth(longest - 1));
        let overtakes = last.is_some_and(|last| last.spec.priority < spec.priority);
        !overtakes && self.projected_waiters(lock, spec) > longest
    }

    /// Returns whether a client has a request for the same lock, with the same priority, that is queued or may
    /// be about to be.
    fn has_waiter_like(&self, table: &Table, client: RaftId, spec: &LockSpec) -> bool {
        let lock = table.lock(&spec.key);
        let queue = lock.into_iter().flat_map(|lock| lock.queue_of(spec.priority));
        let queued = queue.map(|waiter| (waiter.owner, &waiter.spec));
        let appended = self
            .appended
            .unordered()
            .map(|(id, acquire)| (id.owner, &acquire.spec));

        queued.chain(appended).any(|(owner, other)| {
            let is_alike = other.wait && other.priority == spec.priority && other.capacity == spec.capacity;
            owner == client && is_alike && other.key == spec.key
        })
    }

    /// Returns the requests that have been appended but not yet applied.
    fn appended_specs(&self) -> impl Iterator<Item = &LockSpec> {
        self.appended.unordered().map(|(_, acquire)| &acquire.spec)
    }

    /// Returns an upper bound on a lock's waiters once all appended requests and this one are applied.
    fn projected_waiters(&self, lock: Option<&Lock>, spec: &LockSpec) -> usize {
        // A request with a different capacity is denied, unless the lock is free by then. Either way, the
        // current waiters do not count.
        let lock = lock.filter(|lock| lock.capacity() == spec.capacity);
        let waiting = lock.map_or(0, Lock::waiting);

        let mut requested_units = alloc::vec![spec.units];
        let mut without_wait = 0;
        for other in self.appended_specs() {
            if other.key == spec.key && other.capacity == spec.capacity {
                requested_units.push(other.units);
                without_wait += usize::from(!other.wait);
            }
        }

        // No request is granted directly while others are waiting.
        let mut free = if waiting == 0 {
            lock.map_or(spec.capacity, Lock::free)
        } else {
            0
        };

        // Assume the worst order: the fewest requests are granted directly when the largest come first.
        requested_units.sort_unstable_by(|left, right| right.cmp(left));
        let mut direct_grants: usize = 0;
        for &units in &requested_units {
            if units > free {
                break;
            }
            free -= units;
            direct_grants += 1;
        }

        // In the worst case, the direct grants go to the requests that would not have waited anyway.
        waiting + requested_units.len() - without_wait - direct_grants.saturating_sub(without_wait)
    }

    /// Returns an upper bound on the number of locks once all appended requests and this one are applied.
    fn projected_locks(&self, table: &Table, spec: &LockSpec) -> usize {
        let new_keys: BTreeSet<_> = self
            .appended_specs()
            .chain([spec])
            .map(|spec| &spec.key)
            .filter(|key| table.lock(key).is_none())
            .collect();
        table.lock_count() + new_keys.len()
    }

    /// Returns an upper bound on the table's size in bytes once all appended requests and this one are
    /// applied.
    fn projected_bytes(&self, table: &Table, spec: &LockSpec) -> usize {
        let new_bytes: usize = self
            .appended_specs()
            .chain([spec])
            .map(|spec| cost(&spec.key, &spec.metadata))
            .sum();
        table.bytes() + new_bytes
    }

    /// Handles a keepalive for queued requests, and tells the client which of them this leader does not know.
    fn handle_keepalive(
        &mut self,
        cx: &LeaseContext<'_>,
        from: RaftId,
        requests: &[RequestNumber],
        receipt: Receipt,
        round: Round,
        actions: &mut Actions,
    ) {
        let mut unknown = Vec::new();
        let mut queued = None;
        for &request in requests {
            match self.handle_retransmission(cx, from, request, receipt, round, actions) {
                Retransmission::Unknown => unknown.push(request),
                Retransmission::Queued => queued = Some(request),
                Retransmission::Handled => {}
            }
        }

        // The client knows that these requests are queued, so one reply is enough to show that its call has arrived.
        if let Some(request) = queued {
            actions.reply(from, LockReply::Queued { request });
        }
        if !unknown.is_empty() {
            actions.reply(from, LockReply::Unknown { requests: unknown });
        }
    }

    /// Handles a retransmission of a request.
    fn handle_retransmission(
        &mut self,
        cx: &LeaseContext<'_>,
        from: RaftId,
        request: RequestNumber,
        receipt: Receipt,
        round: Round,
        actions: &mut Actions,
    ) -> Retransmission {
        // The client is answered when the entry is applied.
        if self
            .appended
            .contains_key(&ClientRequest { owner: from, request })
        {
            return Retransmission::Handled;
        }

        // A waiter is only granted a lock after a recent message, so this one may unblock the queue.
        if let Some(key) = cx.table.waits_for(from, request) {
            self.record_waiter(cx, from, request, Some(receipt));
            self.grant_next(cx, key, actions);
            return Retransmission::Queued;
        }

        // **SAFETY (retransmission)** Retransmitting a granted request renews the lease, but only briefly: it
        // proves that the client can send, not that it can receive. The reply carries the same length.
        if let Some(token) = cx.table.granted(from, request) {
            let lease = self.renew(cx, from, token, receipt, ClientState::Waiting);
            let leases = [(token, lease)].into();
            self.defer_renewal_reply(from, receipt.sent_at, leases, Some(request), round);
            return Retransmission::Handled;
        }

        if cx.table.has_ended(from, request) {
            actions.reply(from, LockReply::Cancelled { request });
            return Retransmission::Handled;
        }

        Retransmission::Unknown
    }

    /// **SAFETY (renewal)** Extends a lease immediately, and returns its length in milliseconds, or 0 if the
    /// client does not hold the lock.
    ///
    /// The reply must wait for a round that begins later. Only a client that knows of its grant gets the full
    /// lease.
    fn renew(
        &mut self,
        cx: &LeaseContext<'_>,
        from: RaftId,
        token: Token,
        receipt: Receipt,
        client: ClientState,
    ) -> u32 {
        if !self.may_hold(cx, from, token) {
            return 0;
        }
        let Some(holder) = cx.holder(token) else {
            return 0;
        };

        let lease = cx.limits.first_lease(holder.ttl, client);
        self.extend(token, cx.limits.deadline(receipt.received_at, lease));
        lease
    }

    fn defer_renewal_reply(
        &mut self,
        to: RaftId,
        sent_at: SentAt,
        leases: Vec<(Token, u32)>,
        request: Option<RequestNumber>,
        round: Round,
    ) {
        let renewal = DeferredCall::Renew {
            sent_at,
            leases,
            request,
        };
        self.defer_reply(round, to, renewal);
    }

    /// Revokes a lock. Retransmissions append nothing while the first entry is uncommitted.
    fn revoke(
        &mut self,
        cx: &LeaseContext<'_>,
        from: RaftId,
        request: RequestNumber,
        token: Token,
        round: Round,
        actions: &mut Actions,
    ) {
        // With nothing to append, it takes a quorum round to show that this leader's table is current.
        if cx.holder(token).is_none_or(|holder| holder.revoked) {
            self.defer_reply(round, from, DeferredCall::Revoke { request, token });
            return;
        }

        let revokers = self.revokers.entry(token).or_default();
        let is_first = revokers.is_empty();
        if revokers.len() < MAX_REVOKERS {
            revokers.insert(ClientRequest { owner: from, request });
        }

        // If an earlier entry revokes or ends the lease, the client is answered when that one is applied.
        if !is_first || self.ended.contains_key(&token) {
            return;
        }
        actions.changes.push(Change::Revoke { by: from.node, token });
    }

    /// Releases locks. A token is only confirmed once the end of its lease is committed.
    fn release(
        &mut self,
        cx: &LeaseContext<'_>,
        from: RaftId,
        tokens: &[Token],
        round: Round,
        actions: &mut Actions,
    ) {
        let mut unknown = Vec::new();
        for &token in tokens {
            match cx.holder(token) {
                Some(holder) if holder.owner == from => {
                    let is_first_end = self.end(cx, token);
                    if is_first_end {
                        actions.changes.push(Change::Release { owner: from, token });
                        self.grant_next_of(cx, token, actions);
                    }
                }
                // A later leader may have granted this token. A quorum round rules that out.
                None if token.0 > cx.table.last_token() => unknown.push(token),
                _ => actions.confirm_release(from, token),
            }
        }

        if !unknown.is_empty() {
            self.defer_reply(round, from, DeferredCall::Release { tokens: unknown });
        }
    }

    /// Ends a request, whether it is queued, granted, or has not arrived yet.
    fn cancel(
        &mut self,
        cx: &LeaseContext<'_>,
        from: RaftId,
        request: RequestNumber,
        lowest_open: RequestNumber,
        actions: &mut Actions,
    ) {
        let id = ClientRequest { owner: from, request };
        let is_appended = self.appended.contains_key(&id);

        // An acquire beyond these limits is not appended either, so its cancel need not be remembered.
        let has_ended = cx.table.has_ended(from, request) || exceeds_limits(cx, from, request, lowest_open);
        if has_ended && !is_appended {
            actions.reply(from, LockReply::Cancelled { request });
            return;
        }

        if let Some(waiting) = self.waiting.get_mut(&id) {
            if waiting.ending {
                return;
            }
            waiting.ending = true;
        }
        actions.changes.push(Change::Cancel {
            owner: from,
            request,
            lowest_open,
        });

        // If the cancel crossed with the grant, it also acts as a release.
        if let Some(token) = cx.table.granted(from, request) {
            self.end(cx, token);
            self.grant_next_of(cx, token, actions);
        }
    }
}

/// Returns whether the table has no room to remember a request: its number is too far above `lowest_open`, or
/// its process has too many replicas.
///
/// No replica is evicted to make room, because late copies of its requests would then be granted again.
fn exceeds_limits(
    cx: &LeaseContext<'_>,
    owner: RaftId,
    request: RequestNumber,
    lowest_open: RequestNumber,
) -> bool {
    let is_new = !cx.table.contains_replica(owner);
    let too_many = is_new
        && cx
            .table
            .owners_of(owner.node)
            .nth(MAX_REPLICAS_PER_NODE - 1)
            .is_some();
    let too_far =
        request >= lowest_open.after(MAX_OPEN) && request >= cx.table.lowest_open_of(owner).after(MAX_OPEN);
    too_far || too_many
}
