//! The leader's side of leases: their deadlines, the waiters that are still alive, and the replies that are
//! waiting for a quorum round.
//!
//! None of this state is replicated. A new leader rebuilds it from the table.

mod calls;
mod granting;
mod page;
#[cfg(test)]
mod tests;
mod watches;

use super::Actions;
use super::ages::Ages;
use super::call::{Grant, LockReply, LockSpec, PagePart};
use super::change::{Change, Offer};
use super::key::Key;
use super::limits::LockLimits;
use super::list::{LockCursor, LockFilter};
use super::numbers::{ClientRequest, RequestNumber, SentAt, Token};
use super::table::{Holder, Lock, Table};
use crate::base::{ChurnMap, Duration, Instant, RaftId, RisingMap, RisingSet};
use crate::log::debug;
use crate::raft::Round;
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::vec::Vec;
pub(super) use page::page;
use watches::Watches;

/// Maximum number of replies waiting for a quorum round, not counting pages. Further calls go unanswered, and
/// their clients retry.
const MAX_PENDING: usize = 4096;
/// Maximum number of pages waiting for a quorum round. A page costs far more than any other reply, and this
/// bounds the time for which the pages of one round keep the leader from its renewals.
const MAX_PENDING_PAGES: usize = 1024;
/// Maximum number of pages that the lists of one round get in addition to their first pages.
const MAX_EXTRA_PAGES: usize = 512;
/// The units of an exclusive holder.
const EXCLUSIVE: u32 = u32::MAX;
/// How often a revocation is resent to the holder.
const RESEND_AFTER: Duration = Duration::from_millis(250);

/// What the leader can tell about a client's knowledge of its grant.
#[derive(Clone, Copy, Debug)]
enum ClientState {
    /// The client was queued or is still asking for the lock. It may be dead, or unable to receive.
    Waiting,
    /// The client was granted the lock without queueing, or has shown that it knows its token.
    Holding,
}

impl LockLimits {
    /// **SAFETY (leader's clock)** Returns the latest time at which a lease can end at its holder, for a call
    /// received at `at`. The leader's clock may run fast, so the maximum drift is added.
    fn deadline(self, at: Instant, lease: u32) -> Instant {
        let nanos = u64::from(lease) * 1_000_000;
        at + Duration::from_nanos(nanos + (nanos / 1000 + 1) * u64::from(self.drift_permille))
    }

    /// **SAFETY (first lease)** Returns the length of a lease, in milliseconds.
    ///
    /// A client that is only waiting, and has not renewed the lease, may be dead or unable to receive. Its
    /// lease is therefore no longer than a waiter may stay silent.
    fn first_lease(self, holder_ttl: u32, client: ClientState) -> u32 {
        match client {
            ClientState::Waiting => holder_ttl.min(self.waiter_ttl),
            ClientState::Holding => holder_ttl,
        }
    }
}

/// The time, limits and table that a call to [`Leases`] works with.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeaseContext<'a> {
    pub(crate) now: Instant,
    pub(crate) limits: LockLimits,
    pub(crate) table: &'a Table,
    pub(crate) ages: &'a Ages,
    /// **SAFETY (cap)** The longest lease that a reply may promise right now, in milliseconds. `None` without
    /// a mandate: the leader then grants and renews nothing, and answers no queries.
    pub(crate) cap: Option<u32>,
    /// The number of tokens below the ceiling that no unapplied change can use up.
    pub(crate) spare_tokens: u64,
    /// A client that finds the result of the change that is being applied in its own log, and needs no reply.
    pub(crate) log_reader: Option<RaftId>,
}

impl<'a> LeaseContext<'a> {
    /// **SAFETY (lease in the log)** Returns the lease to offer in the entry that follows the changes in
    /// `actions`. The leader cannot take the offer back, so it must fit the mandate now, whichever token the
    /// entry ends up with.
    ///
    /// **SAFETY (ceiling)** Returns `None` if the entry must not be appended: there is no mandate, or its
    /// token could be above the ceiling.
    fn offer(&self, receipt: Receipt, lease: u32, actions: &Actions) -> Option<Offer> {
        // Each change ahead of this one may use up a token.
        if self.spare_tokens <= actions.changes.len() as u64 {
            return None;
        }

        Some(Offer {
            sent_at: receipt.sent_at,
            lease: lease.min(self.cap?),
        })
    }

    fn holder(&self, token: Token) -> Option<&'a Holder> {
        self.table.holder(token).map(|(_, holder)| holder)
    }
}

/// When a client sent a message, and when the leader received it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Receipt {
    sent_at: SentAt,
    received_at: Instant,
}

/// An acquire that has been appended to the log but not yet applied.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct AppendedAcquire {
    /// The call that the lease will count from.
    receipt: Receipt,
    spec: LockSpec,
}

/// What this leader knows about a waiter, beyond its entry in the table.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct WaiterState {
    /// The waiter's latest message in this term.
    receipt: Option<Receipt>,
    /// When the waiter is dropped unless it sends another message.
    until: Instant,
    /// The message that the lease counts from, while a `Grant` is appended but not yet applied.
    granting: Option<Receipt>,
    /// Whether an entry that ends the request has been appended.
    ending: bool,
}

/// A reply that is waiting for a quorum round.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct PendingReply {
    /// The round that must complete first.
    round: Round,
    to: RaftId,
    call: DeferredCall,
}

/// Removes and returns the replies that wait for `round` or an earlier one.
fn take_due(queue: &mut VecDeque<PendingReply>, round: Round) -> Vec<PendingReply> {
    let count = queue.partition_point(|pending| pending.round <= round);
    queue.drain(..count).collect()
}

/// A call that is only answered after a quorum round.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum DeferredCall {
    Renew {
        sent_at: SentAt,
        /// Each token with the length of its renewed lease in milliseconds, or 0 if the client does not hold
        /// the lock.
        leases: Vec<(Token, u32)>,
        /// The request number, if the call was a retry of a request that had already been granted.
        request: Option<RequestNumber>,
    },
    List(DeferredList),
    /// A revocation that needs no new entry.
    Revoke {
        request: RequestNumber,
        token: Token,
    },
    /// A release of tokens above the last token in this leader's table.
    Release {
        tokens: Vec<Token>,
    },
}

/// A list that is waiting for a quorum round.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct DeferredList {
    request: RequestNumber,
    at: Instant,
    filter: LockFilter,
    after: Option<LockCursor>,
    /// How many pages may follow the first.
    extra_pages: u8,
}

/// The state of the leader's log when a call arrives.
#[derive(Clone, Copy, Debug)]
pub(super) struct LogState {
    /// The newest quorum round that has begun.
    pub(super) round: Round,
    /// Whether the group grants locks as of the last log entry.
    pub(super) open: bool,
    /// Whether too many changes are waiting for a quorum.
    pub(super) full: bool,
}

/// The leases and waiters that a leader keeps track of.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
pub struct Leases {
    /// The latest time at which each lease can end at its holder.
    deadlines: RisingMap<Token, Instant>,
    /// The deadlines that have not fired yet, earliest first.
    due: RisingSet<(Instant, Token)>,
    /// **SAFETY (ended)** Tokens whose end has been appended to the log, with their units. They are still in
    /// the table, but their leases are never renewed again.
    ended: RisingMap<Token, u32>,
    /// Sum of the units in `ended`, by lock. Exclusive holders are left out, because each is its lock's only one.
    ended_units: BTreeMap<Key, u64>,
    appended: ChurnMap<ClientRequest, AppendedAcquire>,
    waiting: BTreeMap<ClientRequest, WaiterState>,
    /// The waiters, ordered by when they are dropped.
    waiters_due: BTreeSet<(Instant, ClientRequest)>,
    /// Replies other than pages that are waiting for a quorum round, oldest first.
    pending: VecDeque<PendingReply>,
    /// Pages wait in a queue of their own, so that a flood of lists cannot crowd out renewals.
    pending_pages: VecDeque<PendingReply>,
    /// The last [`PagePart::answer`]. It starts from the leader's clock, to differ from those of other leaders.
    last_answer: Option<u32>,
    /// Revoked tokens whose holders have not stopped yet, and when to resend each revocation.
    revoked: BTreeMap<Token, Instant>,
    /// The requests that are waiting for the result of each token's revocation.
    revokers: BTreeMap<Token, BTreeSet<ClientRequest>>,
    watches: Watches,
}

impl Leases {
    /// Builds the state for answering calls, once the leader has applied an entry from its own term.
    ///
    /// **SAFETY (new leader)** An earlier leader may have extended any lease up to this moment. Every lease
    /// therefore restarts now with its full ttl from the table, even one that was granted from the queue and
    /// never renewed.
    pub(crate) fn serve(cx: &LeaseContext<'_>) -> Self {
        let mut leases = Self::default();

        for token in cx.table.tokens() {
            let Some(holder) = cx.holder(token) else {
                continue;
            };
            leases.extend(token, cx.limits.deadline(cx.now, holder.ttl));

            // The holder may never have heard of the revocation, so resend it right away.
            if holder.revoked {
                leases.revoked.insert(token, cx.now);
            }
        }

        // Waiters keep their places, but none is granted a lock until this leader has heard from it.
        for (_, waiter) in cx.table.waiters() {
            leases.record_waiter(cx, waiter.owner, waiter.request, None);
        }

        leases
    }

    /// Returns the latest time at which a lease can end at its holder, on the leader's clock.
    pub fn deadline(&self, token: Token) -> Option<Instant> {
        self.deadlines.get(&token).copied()
    }

    /// **SAFETY (never earlier)** Moves a deadline to `until`, unless that would bring it forward.
    fn extend(&mut self, token: Token, until: Instant) {
        let before = self.deadline(token);
        if before.is_some_and(|before| before >= until) {
            return;
        }

        if let Some(before) = before {
            self.due.remove(&(before, token));
        }
        self.deadlines.insert(token, until);
        self.due.insert((until, token));
        debug_assert!(self.due.len() <= self.deadlines.len(), "a lease is due once");
    }

    /// Forgets a token that has been freed. Returns whether this leader had appended its end.
    fn remove_token(&mut self, key: &Key, token: Token) -> bool {
        if let Some(until) = self.deadlines.remove(&token) {
            self.due.remove(&(until, token));
        }
        self.revoked.remove(&token);

        let Some(units) = self.ended.remove(&token) else {
            return false;
        };

        // The table now counts these units as free, so they must not be counted a second time.
        if units < EXCLUSIVE
            && let Some(ended_units) = self.ended_units.get_mut(key)
        {
            *ended_units -= u64::from(units);
            if *ended_units == 0 {
                self.ended_units.remove(key);
            }
        }
        true
    }

    /// Records that an entry ending this token's lease is being appended. Returns `false` if the token is not
    /// held, or if its end has already been appended.
    fn end(&mut self, cx: &LeaseContext<'_>, token: Token) -> bool {
        let Some((key, holder)) = cx.table.holder(token) else {
            return false;
        };
        if self.ended.contains_key(&token) {
            return false;
        }

        self.ended.insert(token, holder.units);
        if holder.units < EXCLUSIVE {
            *self.ended_units.entry(key.clone()).or_default() += u64::from(holder.units);
        }
        true
    }

    /// Returns how many of a lock's units belong to leases whose end has been appended.
    fn ended_units(&self, key: &Key, lock: &Lock) -> u64 {
        match lock.tokens().next().and_then(|first| self.ended.get(&first)) {
            Some(&EXCLUSIVE) => EXCLUSIVE.into(),
            _ => self.ended_units.get(key).copied().unwrap_or_default(),
        }
    }

    /// Returns whether `owner` holds this token and may still renew its lease.
    fn may_hold(&self, cx: &LeaseContext<'_>, owner: RaftId, token: Token) -> bool {
        let Some(holder) = cx.holder(token) else {
            return false;
        };
        holder.owner == owner && !holder.revoked && !self.ended.contains_key(&token)
    }

    /// Starts tracking a waiter, or restarts its timeout if `receipt` is a message from it.
    fn record_waiter(
        &mut self,
        cx: &LeaseContext<'_>,
        owner: RaftId,
        request: RequestNumber,
        receipt: Option<Receipt>,
    ) {
        let id = ClientRequest { owner, request };
        let until = cx.limits.deadline(cx.now, cx.limits.waiter_ttl);
        let waiting = self.waiting.entry(id).or_insert(WaiterState {
            receipt: None,
            until,
            granting: None,
            ending: false,
        });

        if receipt.is_some() {
            self.waiters_due.remove(&(waiting.until, id));
            // Messages can be reordered, so keep the one that was sent last.
            waiting.receipt = waiting.receipt.max(receipt);
            waiting.until = until;
        }

        self.waiters_due.insert((waiting.until, id));
        debug_assert!(
            self.waiters_due.len() <= self.waiting.len(),
            "a waiter is due once"
        );
    }

    /// Stops tracking a waiter and returns its state.
    fn end_waiting(&mut self, id: ClientRequest) -> Option<WaiterState> {
        let waiting = self.waiting.remove(&id)?;
        self.waiters_due.remove(&(waiting.until, id));
        Some(waiting)
    }

    /// Defers the reply to a call until the round after `round`, the newest one that has begun, completes.
    fn defer_reply(&mut self, round: Round, to: RaftId, call: DeferredCall) {
        let (queue, limit) = match call {
            DeferredCall::List { .. } => (&mut self.pending_pages, MAX_PENDING_PAGES),
            _ => (&mut self.pending, MAX_PENDING),
        };
        debug_assert!(
            queue.back().is_none_or(|last| last.round <= round + 1),
            "rounds only rise"
        );

        // A round that began before the call arrived cannot prove that this replica still led at that time.
        if queue.len() < limit {
            queue.push_back(PendingReply {
                round: round + 1,
                to,
                call,
            });
        }
    }

    /// Returns the round that the oldest pending reply is waiting for.
    pub(crate) fn awaited_round(&self) -> Option<Round> {
        let oldest = [self.pending.front(), self.pending_pages.front()];
        oldest.into_iter().flatten().map(|pending| pending.round).min()
    }

    /// **SAFETY (rounds)** Sends the replies that were waiting for this round, which proves that a quorum
    /// still followed this leader after the calls arrived. Without a mandate, the replies keep waiting.
    pub(crate) fn round_completed(&mut self, cx: &LeaseContext<'_>, round: Round, actions: &mut Actions) {
        if cx.cap.is_none() {
            return;
        }

        // Pages go last, so that no renewal queues behind them on its way to the client.
        let mut due = take_due(&mut self.pending, round);
        due.append(&mut take_due(&mut self.pending_pages, round));

        let mut spare_pages = MAX_EXTRA_PAGES;
        for mut pending in due {
            if let DeferredCall::List(DeferredList { extra_pages, .. }) = &mut pending.call {
                *extra_pages = u8::try_from(spare_pages).unwrap_or(u8::MAX).min(*extra_pages);
                spare_pages -= usize::from(*extra_pages);
            }
            self.send_reply(cx, pending, actions);
        }
    }

    /// Answers a deferred call from the current state of the table.
    fn send_reply(&mut self, cx: &LeaseContext<'_>, pending: PendingReply, actions: &mut Actions) {
        let to = pending.to;

        match pending.call {
            DeferredCall::Renew {
                sent_at,
                leases,
                request,
            } => self.send_renewal_reply(cx, to, sent_at, leases, request, actions),
            DeferredCall::List(list) => self.send_pages(cx, to, list, actions),
            DeferredCall::Revoke { request, token } => {
                // The revoked holder may have released the lock already, leaving only the record.
                let is_revoked = cx.holder(token).is_some_and(|holder| holder.revoked);
                let held = is_revoked || cx.table.was_revoked(token);
                actions.reply(to, LockReply::Revoked { request, held });
            }
            DeferredCall::Release { tokens } => {
                // Skip any token that has been granted to this client since the call arrived.
                for token in tokens {
                    if cx.holder(token).is_none_or(|holder| holder.owner != to) {
                        actions.confirm_release(to, token);
                    }
                }
            }
        }
    }

    /// Returns a new [`PagePart::answer`].
    pub(super) fn next_answer(&mut self, now: Instant) -> u32 {
        let answer = self.last_answer.unwrap_or(now.as_nanos() as u32).wrapping_add(1);
        self.last_answer = Some(answer);
        answer
    }

    /// Answers a list with consecutive pages.
    fn send_pages(&mut self, cx: &LeaseContext<'_>, to: RaftId, list: DeferredList, actions: &mut Actions) {
        let answer = self.next_answer(cx.now);

        let deadline = |token| self.deadline(token);
        let since = |owner, request| cx.ages.since(cx.table, owner, request);

        let request = list.request;
        let mut after = list.after;
        for index in 0..=list.extra_pages {
            let page = page(cx.table, &list.filter, after.as_ref(), list.at, deadline, since);
            after.clone_from(&page.next);

            let has_more = after.is_some() && index < list.extra_pages;
            let part = PagePart {
                answer,
                index,
                has_more,
            };
            actions.reply(to, LockReply::Page { request, page, part });
            if !has_more {
                return;
            }
        }
    }

    /// Tells a client which of its leases were renewed, which are revoked, and which it no longer holds.
    fn send_renewal_reply(
        &self,
        cx: &LeaseContext<'_>,
        to: RaftId,
        sent_at: SentAt,
        renewals: Vec<(Token, u32)>,
        request: Option<RequestNumber>,
        actions: &mut Actions,
    ) {
        let mut leases = Vec::new();
        let mut not_held = Vec::new();
        let mut revoked = Vec::new();

        // Check each token again: its lease may have ended or been revoked while the round was in flight.
        for (token, lease) in renewals {
            if lease > 0 && self.may_hold(cx, to, token) {
                if let Some(cap) = cx.cap {
                    leases.push((token, lease.min(cap)));
                }
            } else if let Some(holder) = cx.holder(token)
                && holder.owner == to
                && holder.revoked
            {
                revoked.push(token);
            } else {
                not_held.push(token);
            }
        }

        if !not_held.is_empty() {
            let reply = LockReply::NotHeld {
                tokens: not_held,
                revoked: false,
            };
            actions.reply(to, reply);
        }
        if !revoked.is_empty() {
            actions.reply(to, LockReply::Stop { tokens: revoked });
        }

        if let Some(request) = request {
            // The client is still asking for the lock, so it needs the grant itself.
            for (token, lease) in leases {
                let grant = Grant {
                    request,
                    token,
                    sent_at,
                    lease,
                };
                actions.reply(to, LockReply::Granted(grant));
            }
        } else if !leases.is_empty() {
            actions.reply(to, LockReply::Renewed { sent_at, leases });
        }
    }

    /// Ends expired leases, drops silent waiters, and resends revocations.
    pub(crate) fn handle_timeout(&mut self, cx: &LeaseContext<'_>, actions: &mut Actions) {
        self.expire_leases(cx, actions);
        self.drop_silent_waiters(cx, actions);
        self.resend_revocations(cx, actions);
    }

    /// Ends the leases whose deadlines have passed, and grants their locks to the next waiters.
    fn expire_leases(&mut self, cx: &LeaseContext<'_>, actions: &mut Actions) {
        // Collect the keys first, so that each queue is visited once even if many of a lock's holders expire.
        let mut freed = BTreeSet::new();
        while let Some((until, token)) = self.due.first()
            && until <= cx.now
        {
            self.due.pop_first();

            // Append the expiry even if another end is already in the log, since that one may have no effect.
            self.end(cx, token);
            actions.changes.push(Change::Expire { token });
            debug!("locks", ?token, "lease expired");

            if let Some((key, _)) = cx.table.holder(token) {
                freed.insert(key);
            }
        }

        for key in freed {
            self.grant_next(cx, key, actions);
        }
    }

    /// Ends the requests of waiters that have been silent for `waiter_ttl`.
    fn drop_silent_waiters(&mut self, cx: &LeaseContext<'_>, actions: &mut Actions) {
        while let Some(&(until, id)) = self.waiters_due.first()
            && until <= cx.now
        {
            self.waiters_due.pop_first();

            // If a grant that is in flight has no effect, the waiter is due again.
            self.drop_waiter(id, actions);
        }
    }

    /// Ends a waiting request, unless its grant is in flight.
    fn drop_waiter(&mut self, id: ClientRequest, actions: &mut Actions) {
        if let Some(waiting) = self.waiting.get_mut(&id)
            && waiting.granting.is_none()
            && !waiting.ending
        {
            waiting.ending = true;
            let ClientRequest { owner, request } = id;
            actions.changes.push(Change::DropWaiter { owner, request });
        }
    }

    /// Reminds the holders of revoked locks to stop.
    fn resend_revocations(&mut self, cx: &LeaseContext<'_>, actions: &mut Actions) {
        let due: Vec<Token> = self
            .revoked
            .iter()
            .filter(|&(_, &at)| at <= cx.now)
            .map(|(&token, _)| token)
            .collect();

        for token in due {
            if let Some(holder) = cx.holder(token) {
                self.send_revocation(cx, holder.owner, token, actions);
            } else {
                self.revoked.remove(&token);
            }
        }
    }

    /// Tells `owner` that its lock is revoked, and schedules the next reminder.
    fn send_revocation(&mut self, cx: &LeaseContext<'_>, owner: RaftId, token: Token, actions: &mut Actions) {
        self.revoked.insert(token, cx.now + RESEND_AFTER);

        let tokens = [token].into();
        let reply = match cx.holder(token) {
            Some(_) => LockReply::Stop { tokens },
            None => LockReply::NotHeld {
                tokens,
                revoked: true,
            },
        };
        actions.reply(owner, reply);
    }

    /// Returns when [`handle_timeout`](Self::handle_timeout) should be called next.
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        let next_expiry = self.due.first().map(|(at, _)| at);
        let next_silent_waiter = self.waiters_due.first().map(|&(at, _)| at);
        let next_revocation = self.revoked.values().copied().min();

        [next_expiry, next_silent_waiter, next_revocation]
            .into_iter()
            .flatten()
            .min()
    }
}
