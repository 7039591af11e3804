//! Calls of clients, and the limits that apply to them.

use super::{Actions, LeaseContext, Leases, LogState, Query, Receipt};
use crate::base::RaftId;
use crate::locks::call::{Denial, LockCall, LockReply, LockSpec};
use crate::locks::change::Change;
use crate::locks::key::MAX_METADATA_BYTES;
use crate::locks::limits::{MAX_COST, MAX_OPEN, MAX_REPLICAS_PER_NODE, MIN_TTL, cost};
use crate::locks::numbers::{RequestNumber, SentAt, Token};
use crate::locks::table::{Lock, Table};
use crate::raft::Round;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;

/// Maximum number of calls that wait for the revocation of one token. Further calls get their reply when their clients
/// repeat them.
pub(super) const MAX_REVOKERS: usize = 64;

impl Leases {
    /// Handles a call of a client.
    ///
    /// Uncommitted entries cannot be compacted. So a full log takes no call that needs an entry, and the client
    /// retransmits it. Renewals and keepalives still count, so leases and places in the queue do not expire. A leader
    /// without a mandate drops new requests and queries in the same way.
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
                if self.handle_retransmission(cx, from, request, receipt(sent_at), round, actions)
                    || request < lowest_open
                    || log.full
                    || cx.cap.is_none()
                {
                    return;
                }
                if !log.open {
                    let reason = Denial::NotOpen;
                    return actions
                        .replies
                        .push((from, LockReply::Denied { request, reason }));
                }
                self.acquire(cx, from, request, lowest_open, spec, receipt(sent_at), actions);
            }
            LockCall::Wait {
                sent_at,
                ref requests,
            } => {
                let mut unknown = Vec::new();
                for &request in requests {
                    if !self.handle_retransmission(cx, from, request, receipt(sent_at), round, actions) {
                        unknown.push(request);
                    }
                }
                if !unknown.is_empty() {
                    actions
                        .replies
                        .push((from, LockReply::Unknown { requests: unknown }));
                }
            }
            LockCall::Renew { sent_at, ref tokens } => {
                let mut leases = Vec::with_capacity(tokens.len());
                for &token in tokens {
                    leases.push((token, self.renew(cx, from, token, receipt(sent_at), true)));
                }
                self.defer_renewal_reply(from, sent_at, leases, None, round);
            }
            LockCall::Raise { sent_at, token, ttl } => {
                let lease = self.renew(cx, from, token, receipt(sent_at), true);
                let allowed = ttl.min(cx.limits.max_ttl);
                if allowed <= lease {
                    actions.replies.push((from, LockReply::Raised { token, ttl }));
                }
                if allowed <= lease || lease == 0 || log.full {
                    self.defer_renewal_reply(from, sent_at, [(token, lease)].into(), None, round);
                } else {
                    // SAFETY (raise): a longer lease is promised only when it is committed.
                    let (owner, ttl) = (from, allowed);
                    actions.changes.push(Change::Raise { owner, token, ttl });
                }
            }
            LockCall::Revoke { .. } | LockCall::List { .. } | LockCall::Watch { .. } if cx.cap.is_none() => {}
            LockCall::Release { .. } | LockCall::Cancel { .. } | LockCall::Revoke { .. } if log.full => {}
            LockCall::Release { ref tokens } => self.release(cx, from, tokens, round, actions),
            LockCall::Cancel { request, lowest_open } => self.cancel(cx, from, request, lowest_open, actions),
            LockCall::Revoke { request, token } => {
                self.revoke(cx, from, request, token, actions);
                let query = Query::Revoke { request, token };
                if cx.holder(token).is_none_or(|holder| holder.revoked) {
                    self.defer_reply(round, from, query);
                }
            }
            LockCall::List {
                request,
                ref filter,
                ref after,
            } => {
                let query = Query::List {
                    request,
                    at: cx.now,
                    filter: filter.clone(),
                    after: after.clone(),
                };
                self.defer_reply(round, from, query);
            }
            LockCall::Watch { request, ref key } => self.watches.watch(cx, from, request, key, actions),
            // The service answers these calls, because they concern no lease.
            LockCall::Run(_) => {}
        }
    }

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
            return actions
                .replies
                .push((from, LockReply::Denied { request, reason }));
        }
        let spec = LockSpec {
            // The client may have a higher `max_ttl` than this leader.
            ttl: spec.ttl.min(cx.limits.max_ttl),
            ..spec.clone()
        };
        // The lease counts from the first copy of the acquire, so it is no longer than its client expects.
        self.appended.insert((from, request), (receipt, spec.clone()));
        let offer = cx.offer(receipt, spec.ttl, actions);
        actions.changes.push(Change::Acquire {
            owner: from,
            request,
            lowest_open,
            spec,
            offer,
        });
    }

    /// Returns why a request is refused before it is appended.
    pub(in crate::locks) fn denial(
        &self,
        cx: &LeaseContext<'_>,
        from: RaftId,
        request: RequestNumber,
        lowest_open: RequestNumber,
        spec: &LockSpec,
    ) -> Option<Denial> {
        let (table, limits) = (cx.table, cx.limits);
        let units = (1..=spec.capacity).contains(&spec.units);
        if !units || spec.metadata.len() > MAX_METADATA_BYTES || spec.ttl < MIN_TTL {
            return Some(Denial::Invalid);
        }
        if exceeds_limits(cx, from, request, lowest_open) {
            return Some(Denial::TooManyRequests);
        }
        let count = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
        let lock = table.lock(&spec.key);
        // Usually there is enough room. The requests that are not applied yet are counted exactly only if space is
        // short.
        let waiting = lock.map_or(0, Lock::waiting);
        let near_limit = count(waiting + self.appended.len()) >= limits.max_waiters;
        if spec.wait && near_limit && count(self.projected_waiters(lock, spec)) > limits.max_waiters {
            return Some(Denial::TooManyWaiters(limits.max_waiters));
        }
        let near_limit = count(table.locks().len() + self.appended.len()) >= limits.max_locks;
        if lock.is_none() && near_limit && count(self.projected_locks(table, spec)) > limits.max_locks {
            return Some(Denial::TableFull);
        }
        let near_limit = count(table.bytes() + (self.appended.len() + 1) * MAX_COST) > limits.max_bytes;
        let full = near_limit && count(self.projected_bytes(table, spec)) > limits.max_bytes;
        full.then_some(Denial::TableFull)
    }

    /// Returns the maximum number of waiters for a lock after all appended requests and this one are applied.
    fn projected_waiters(&self, lock: Option<&Lock>, spec: &LockSpec) -> usize {
        // A request with another capacity is refused, unless the lock is free by then. In both cases the current
        // waiters do not count.
        let lock = lock.filter(|lock| lock.capacity() == spec.capacity);
        let waiting = lock.map_or(0, Lock::waiting);
        let same = |other: &&LockSpec| (&other.key, other.capacity) == (&spec.key, spec.capacity);
        let others = self.appended.values().map(|(_, other)| other).filter(same);
        let (mut units, mut without_wait) = (alloc::vec![spec.units], 0);
        for other in others {
            units.push(other.units);
            without_wait += usize::from(!other.wait);
        }
        // No request is granted directly while others wait.
        let free = if waiting == 0 {
            lock.map_or(spec.capacity, Lock::free)
        } else {
            0
        };
        // If the largest requests come first, the fewest are granted directly. The real order can only be better.
        units.sort_unstable_by(|a, b| b.cmp(a));
        let left = units.iter().scan(free, |left, &units| {
            *left = left.checked_sub(units)?;
            Some(*left)
        });
        let direct_grants = left.count();
        // All direct grants may go to requests that do not wait.
        waiting + units.len() - without_wait - direct_grants.saturating_sub(without_wait)
    }

    /// Returns the maximum number of locks after all appended requests and this one are applied.
    fn projected_locks(&self, table: &Table, spec: &LockSpec) -> usize {
        let keys = self.appended.values().map(|(_, other)| &other.key);
        let keys = keys.chain([&spec.key]).filter(|key| table.lock(key).is_none());
        table.locks().len() + keys.collect::<BTreeSet<_>>().len()
    }

    /// Returns the maximum size of the table after all appended requests and this one are applied, in bytes.
    fn projected_bytes(&self, table: &Table, spec: &LockSpec) -> usize {
        let specs = self.appended.values().map(|(_, other)| other).chain([spec]);
        let bytes = specs.map(|spec| cost(&spec.key, &spec.metadata));
        table.bytes() + bytes.sum::<usize>()
    }

    /// Handles another copy of a request. Returns `false` if the leader does not have the request yet.
    fn handle_retransmission(
        &mut self,
        cx: &LeaseContext<'_>,
        from: RaftId,
        request: RequestNumber,
        receipt: Receipt,
        round: Round,
        actions: &mut Actions,
    ) -> bool {
        if self.appended.contains_key(&(from, request)) {
            return true;
        }
        if let Some(key) = cx.table.waits_for(from, request) {
            self.record_waiter(cx, from, request, Some(receipt));
            self.grant_next(cx, key, actions);
            actions.replies.push((from, LockReply::Queued { request }));
            return true;
        }
        // **SAFETY (retransmission)** Another copy of a granted request renews the lease, but only for a short time:
        // it proves that the client sends, not that it receives. The reply contains the same length.
        if let Some(token) = cx.table.granted(from, request) {
            let lease = self.renew(cx, from, token, receipt, false);
            let leases = [(token, lease)].into();
            self.defer_renewal_reply(from, receipt.sent_at, leases, Some(request), round);
            return true;
        }
        if cx.table.has_ended(from, request) {
            actions.replies.push((from, LockReply::Cancelled { request }));
            return true;
        }
        false
    }

    /// **SAFETY (renewal)** Extends a lease at once. Returns its length in milliseconds, or 0 if the client does not
    /// hold the lock. The reply waits for a round that begins later. Only a client that knows its grant gets the
    /// whole lease.
    fn renew(
        &mut self,
        cx: &LeaseContext<'_>,
        from: RaftId,
        token: Token,
        receipt: Receipt,
        knows_grant: bool,
    ) -> u32 {
        let may_hold = self.may_hold(cx, from, token);
        let Some(holder) = cx.holder(token).filter(|_| may_hold) else {
            return 0;
        };
        let lease = cx.limits.first_lease(holder.ttl, !knows_grant);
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
        let query = Query::Renew {
            sent_at,
            leases,
            request,
        };
        self.defer_reply(round, to, query);
    }

    /// Revokes a lock. Another copy of the call has no effect while the first one is not committed.
    fn revoke(
        &mut self,
        cx: &LeaseContext<'_>,
        from: RaftId,
        request: RequestNumber,
        token: Token,
        actions: &mut Actions,
    ) {
        if cx.holder(token).is_none_or(|holder| holder.revoked) {
            return;
        }
        let revokers = self.revokers.entry(token).or_default();
        let is_first = revokers.is_empty();
        if revokers.len() < MAX_REVOKERS {
            revokers.insert((from, request));
        }
        // The client gets its reply when the earlier entry is applied.
        if !is_first || self.ended.contains_key(&token) {
            return;
        }
        let by = from.node;
        actions.changes.push(Change::Revoke { by, token });
    }

    /// Releases locks. The reply for a token means that its end is committed.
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
                    if self.end(cx, token) {
                        actions.changes.push(Change::Release { owner: from, token });
                        self.grant_next_of(cx, token, actions);
                    }
                }
                // A later leader may have granted this token. A quorum round shows that no such leader exists.
                None if token.0 > cx.table.last_token() => unknown.push(token),
                _ => actions.confirm_release(from, token),
            }
        }
        if !unknown.is_empty() {
            self.defer_reply(round, from, Query::Release { tokens: unknown });
        }
    }

    fn cancel(
        &mut self,
        cx: &LeaseContext<'_>,
        from: RaftId,
        request: RequestNumber,
        lowest_open: RequestNumber,
        actions: &mut Actions,
    ) {
        let is_appended = self.appended.contains_key(&(from, request));
        // An acquire beyond the same limit is not appended either, so there is no need to remember this cancel.
        let has_ended = cx.table.has_ended(from, request) || exceeds_limits(cx, from, request, lowest_open);
        if has_ended && !is_appended {
            return actions.replies.push((from, LockReply::Cancelled { request }));
        }
        if let Some(waiting) = self.waiting.get_mut(&(from, request)) {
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
        if let Some(token) = cx.table.granted(from, request) {
            self.end(cx, token);
            self.grant_next_of(cx, token, actions);
        }
    }
}

/// Returns whether a request is beyond the memory of the table: its number is too far above `lowest_open`, or its
/// process has too many replicas.
///
/// No replica is dropped to make room, because late copies of its requests would then be granted again.
fn exceeds_limits(
    cx: &LeaseContext<'_>,
    owner: RaftId,
    request: RequestNumber,
    lowest_open: RequestNumber,
) -> bool {
    let raft_ids = cx.table.owners_of(owner.node).take(MAX_REPLICAS_PER_NODE).count();
    let too_many = raft_ids == MAX_REPLICAS_PER_NODE && !cx.table.contains_replica(owner);
    let too_far = request >= lowest_open.max(cx.table.lowest_open_of(owner)).after(MAX_OPEN);
    too_far || too_many
}
