//! The leader's leases: their deadlines, the waiters that are still alive, and the replies that wait for a quorum
//! round.
//!
//! None of this is replicated. A new leader begins with the table.

mod calls;
mod granting;
mod page;
#[cfg(test)]
mod tests;
mod watches;

use super::Actions;
use super::ages::Ages;
use super::call::{Grant, LockReply, LockSpec};
use super::change::{Change, Offer};
use super::key::Key;
use super::limits::LockLimits;
use super::list::{LockCursor, LockFilter};
use super::numbers::{RequestNumber, SentAt, Token};
use super::table::{Holder, Table};
use crate::base::{Duration, Instant, RaftId, RisingMap, RisingSet};
use crate::log::debug;
use crate::raft::Round;
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::vec::Vec;
pub(super) use page::page;
use watches::Watches;

/// Maximum number of replies that wait for a quorum round. Beyond it there is no reply, and the client repeats its
/// call.
const MAX_PENDING: usize = 4096;
/// Interval between repetitions of a revocation to the holder.
const RESEND_AFTER: Duration = Duration::from_millis(250);

impl LockLimits {
    /// **SAFETY (leader's clock)** Returns the latest end of a lease at its holder, if the call was received at `at`.
    /// This clock may be fast, so the maximum drift is added.
    fn deadline(self, at: Instant, lease: u32) -> Instant {
        let nanos = u64::from(lease) * 1_000_000;
        at + Duration::from_nanos(nanos + (nanos / 1000 + 1) * u64::from(self.drift_permille))
    }

    /// **SAFETY (first lease)** Returns the length of a lease, in milliseconds. A client that only `waits`, and has
    /// not renewed the lease, may be dead or receive nothing. Then the lease is no longer than a waiter may be
    /// silent.
    fn first_lease(self, holder_ttl: u32, waits: bool) -> u32 {
        if waits {
            holder_ttl.min(self.waiter_ttl)
        } else {
            holder_ttl
        }
    }
}

/// Time, limits and table for a call to [`Leases`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeaseContext<'a> {
    pub(crate) now: Instant,
    pub(crate) limits: LockLimits,
    pub(crate) table: &'a Table,
    pub(crate) ages: &'a Ages,
    /// **SAFETY (cap)** The longest lease that a reply may name now, in milliseconds. `None` without a mandate: the
    /// leader then grants and renews nothing, and answers no query.
    pub(crate) cap: Option<u32>,
    /// The number of tokens below the ceiling that no entry of the log can take.
    pub(crate) spare_tokens: u64,
}

impl<'a> LeaseContext<'a> {
    /// **SAFETY (lease in the log)** Returns the lease for the entry that follows the changes in `actions`. The leader
    /// cannot take it back, so it has to fit the mandate now, whichever token the entry gets.
    fn offer(&self, receipt: Receipt, lease: u32, actions: &Actions) -> Offer {
        let has_token = self.spare_tokens > actions.changes.len() as u64;
        let cap = if has_token { self.cap.unwrap_or(0) } else { 0 };
        Offer {
            sent_at: receipt.sent_at,
            lease: lease.min(cap),
        }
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

/// State of a waiter at this leader.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Waiting {
    /// Latest message of the waiter in this term.
    receipt: Option<Receipt>,
    /// When the waiter is dropped if it sends nothing more.
    until: Instant,
    /// Message from which the lease counts, if a `Grant` is appended and not applied yet.
    granting: Option<Receipt>,
    /// Whether the end of the request is appended.
    ending: bool,
}

/// Reply that waits for a quorum round.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Pending {
    /// Round that has to be complete.
    round: Round,
    to: RaftId,
    query: Query,
}

/// Call that is answered after a quorum round.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Query {
    Renew {
        sent_at: SentAt,
        /// Tokens, each with the length of its renewed lease in milliseconds; 0 if the client does not hold the lock.
        leases: Vec<(Token, u32)>,
        /// Request number, if the call was an acquire that had already been granted.
        request: Option<RequestNumber>,
    },
    List {
        request: RequestNumber,
        at: Instant,
        filter: LockFilter,
        after: Option<LockCursor>,
    },
    /// Result of a revocation.
    Revoke { request: RequestNumber, token: Token },
    /// Release of tokens above the last token in this leader's table.
    Release { tokens: Vec<Token> },
}

/// The state of the leader's log when a call arrives.
#[derive(Clone, Copy, Debug)]
pub(super) struct LogState {
    /// The newest quorum round that has begun.
    pub(super) round: Round,
    /// Whether the group grants locks at the end of the log.
    pub(super) open: bool,
    /// Whether too many entries wait for a quorum.
    pub(super) full: bool,
}

/// Leases and waiters of a leader.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
pub struct Leases {
    /// Latest end of each lease at its holder, by token.
    deadlines: RisingMap<Token, Instant>,
    due: RisingSet<(Instant, Token)>,
    /// **SAFETY (ended)** Tokens whose end is appended, with their units. Their leases are never renewed again,
    /// although they are still in the table.
    ended: RisingMap<Token, u32>,
    /// Sum of the units in `ended`, by lock.
    ended_units: BTreeMap<Key, u64>,
    /// Acquires that are appended and not applied yet. The lease counts from the receipt.
    appended: BTreeMap<(RaftId, RequestNumber), (Receipt, LockSpec)>,
    waiting: BTreeMap<(RaftId, RequestNumber), Waiting>,
    /// Waiters by the time at which they are dropped.
    waiters_due: BTreeSet<(Instant, (RaftId, RequestNumber))>,
    pending: VecDeque<Pending>,
    /// Revoked tokens whose holders have not stopped, and when each revocation is sent again.
    revoked: BTreeMap<Token, Instant>,
    /// Clients that wait for the result of a revocation, by token: replica and request number.
    revokers: BTreeMap<Token, BTreeSet<(RaftId, RequestNumber)>>,
    watches: Watches,
}

impl Leases {
    /// Begins to answer calls, because an entry of the leader's own term is applied.
    ///
    /// **SAFETY (new leader)** An earlier leader may have extended any lease until now. So each lease lasts for the
    /// whole ttl in the table from now on, also a lease that was granted from the queue and never renewed.
    pub(crate) fn serve(cx: &LeaseContext<'_>) -> Self {
        let mut leases = Self::default();
        for token in cx.table.tokens() {
            if let Some(holder) = cx.holder(token) {
                leases.extend(token, cx.limits.deadline(cx.now, holder.ttl));
                if holder.revoked {
                    leases.revoked.insert(token, cx.now);
                }
            }
        }
        for (_, waiter) in cx.table.waiters() {
            leases.record_waiter(cx, waiter.owner, waiter.request, None);
        }
        leases
    }

    /// Returns the latest end of a lease at its holder, on the leader's clock.
    pub fn deadline(&self, token: Token) -> Option<Instant> {
        self.deadlines.get(&token).copied()
    }

    /// **SAFETY (never earlier)** Moves a deadline, but never to an earlier instant.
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

    /// Drops the state of a token that is free. Returns whether this leader had appended its end.
    fn remove_token(&mut self, key: &Key, token: Token) -> bool {
        if let Some(until) = self.deadlines.remove(&token) {
            self.due.remove(&(until, token));
        }
        self.revoked.remove(&token);
        let ended = self.ended.remove(&token);
        if let Some(units) = ended
            && let Some(ended_units) = self.ended_units.get_mut(key)
        {
            *ended_units -= u64::from(units);
            if *ended_units == 0 {
                self.ended_units.remove(key);
            }
        }
        ended.is_some()
    }

    /// Records that the end of a token is appended. Returns `false` if the token is free or has an earlier end.
    fn end(&mut self, cx: &LeaseContext<'_>, token: Token) -> bool {
        let Some((key, holder)) = cx
            .table
            .holder(token)
            .filter(|_| !self.ended.contains_key(&token))
        else {
            return false;
        };
        self.ended.insert(token, holder.units);
        *self.ended_units.entry(key.clone()).or_default() += u64::from(holder.units);
        true
    }

    /// Returns whether a replica holds a token whose lease may be renewed.
    fn may_hold(&self, cx: &LeaseContext<'_>, owner: RaftId, token: Token) -> bool {
        let holds = |holder: &Holder| holder.owner == owner && !holder.revoked;
        cx.holder(token).is_some_and(holds) && !self.ended.contains_key(&token)
    }

    fn record_waiter(
        &mut self,
        cx: &LeaseContext<'_>,
        owner: RaftId,
        request: RequestNumber,
        receipt: Option<Receipt>,
    ) {
        let until = cx.limits.deadline(cx.now, cx.limits.waiter_ttl);
        let waiting = self.waiting.entry((owner, request)).or_insert(Waiting {
            receipt: None,
            until,
            granting: None,
            ending: false,
        });
        if receipt.is_some() {
            self.waiters_due.remove(&(waiting.until, (owner, request)));
            waiting.receipt = waiting.receipt.max(receipt);
            waiting.until = until;
        }
        self.waiters_due.insert((waiting.until, (owner, request)));
        debug_assert!(
            self.waiters_due.len() <= self.waiting.len(),
            "a waiter is due once"
        );
    }

    fn end_waiting(&mut self, owner: RaftId, request: RequestNumber) -> Option<Waiting> {
        let waiting = self.waiting.remove(&(owner, request))?;
        self.waiters_due.remove(&(waiting.until, (owner, request)));
        Some(waiting)
    }

    /// Answers a call after the next round that begins. `round` is the newest one that has begun.
    fn defer_reply(&mut self, round: Round, to: RaftId, query: Query) {
        debug_assert!(
            self.pending.back().is_none_or(|last| last.round <= round + 1),
            "rounds only rise"
        );
        if self.pending.len() < MAX_PENDING {
            self.pending.push_back(Pending {
                round: round + 1,
                to,
                query,
            });
        }
    }

    /// Returns the round that the oldest reply waits for.
    pub(crate) fn awaited_round(&self) -> Option<Round> {
        self.pending.front().map(|pending| pending.round)
    }

    /// **SAFETY (rounds)** Sends the replies that waited for this round. A quorum followed this leader after it had
    /// received the calls. Without a mandate, the replies go on waiting.
    pub(crate) fn round_completed(&mut self, cx: &LeaseContext<'_>, round: Round, actions: &mut Actions) {
        while cx.cap.is_some()
            && self.awaited_round().is_some_and(|needed| needed <= round)
            && let Some(pending) = self.pending.pop_front()
        {
            self.send_reply(cx, pending, actions);
        }
    }

    fn send_reply(&self, cx: &LeaseContext<'_>, pending: Pending, actions: &mut Actions) {
        let to = pending.to;
        match pending.query {
            Query::Renew {
                sent_at,
                leases,
                request,
            } => self.send_renewal_reply(cx, to, sent_at, leases, request, actions),
            Query::List {
                request,
                at,
                filter,
                after,
            } => {
                let deadline = |token| self.deadline(token);
                let since = |owner, request| cx.ages.since(cx.table, owner, request);
                let page = page(cx.table, &filter, after.as_ref(), at, deadline, since);
                actions.replies.push((to, LockReply::Page { request, page }));
            }
            Query::Revoke { request, token } => {
                let revoked = cx.holder(token).is_some_and(|holder| holder.revoked);
                let held = revoked || cx.table.was_revoked(token);
                actions.replies.push((to, LockReply::Revoked { request, held }));
            }
            Query::Release { tokens } => {
                for token in tokens {
                    if cx.holder(token).is_none_or(|holder| holder.owner != to) {
                        actions.confirm_release(to, token);
                    }
                }
            }
        }
    }

    fn send_renewal_reply(
        &self,
        cx: &LeaseContext<'_>,
        to: RaftId,
        sent_at: SentAt,
        renewals: Vec<(Token, u32)>,
        request: Option<RequestNumber>,
        actions: &mut Actions,
    ) {
        let (mut leases, mut not_held, mut revoked) = (Vec::new(), Vec::new(), Vec::new());
        for (token, lease) in renewals {
            let is_revoked = |holder: &Holder| holder.owner == to && holder.revoked;
            if lease > 0 && self.may_hold(cx, to, token) {
                leases.extend(cx.cap.map(|cap| (token, lease.min(cap))));
            } else if cx.holder(token).is_some_and(is_revoked) {
                revoked.push(token);
            } else {
                not_held.push(token);
            }
        }
        if !not_held.is_empty() {
            let (tokens, revoked) = (not_held, false);
            actions.replies.push((to, LockReply::NotHeld { tokens, revoked }));
        }
        if !revoked.is_empty() {
            actions.replies.push((to, LockReply::Stop { tokens: revoked }));
        }
        let Some(request) = request else {
            if !leases.is_empty() {
                actions.replies.push((to, LockReply::Renewed { sent_at, leases }));
            }
            return;
        };
        for (token, lease) in leases {
            let granted = LockReply::Granted(Grant {
                request,
                token,
                sent_at,
                lease,
            });
            actions.replies.push((to, granted));
        }
    }

    /// Ends expired leases, drops silent waiters, and repeats revocations.
    pub(crate) fn handle_timeout(&mut self, cx: &LeaseContext<'_>, actions: &mut Actions) {
        // Collected first, so that each lock is granted again only once, even if many of its holders end.
        let mut freed = BTreeSet::new();
        while let Some((until, token)) = self.due.first()
            && until <= cx.now
        {
            self.due.pop_first();
            // Appended even after another end, because that one may have no effect.
            self.end(cx, token);
            actions.changes.push(Change::Expire { token });
            debug!("locks", ?token, "a lease has expired");
            freed.extend(cx.table.holder(token).map(|(key, _)| key));
        }
        for key in freed {
            self.grant_next(cx, key, actions);
        }
        while let Some(&(until, (owner, request))) = self.waiters_due.first()
            && until <= cx.now
        {
            self.waiters_due.pop_first();
            if let Some(waiting) = self.waiting.get_mut(&(owner, request))
                && waiting.granting.is_none()
                && !waiting.ending
            {
                waiting.ending = true;
                actions.changes.push(Change::DropWaiter { owner, request });
            }
        }
        let due: Vec<Token> = self
            .revoked
            .iter()
            .filter(|&(_, &at)| at <= cx.now)
            .map(|(&token, _)| token)
            .collect();
        for token in due {
            match cx.holder(token) {
                Some(holder) => self.send_revocation(cx, holder.owner, token, actions),
                None => drop(self.revoked.remove(&token)),
            }
        }
    }

    fn send_revocation(&mut self, cx: &LeaseContext<'_>, owner: RaftId, token: Token, actions: &mut Actions) {
        self.revoked.insert(token, cx.now + RESEND_AFTER);
        let (tokens, revoked) = ([token].into(), true);
        let reply = match cx.holder(token) {
            Some(_) => LockReply::Stop { tokens },
            None => LockReply::NotHeld { tokens, revoked },
        };
        actions.replies.push((owner, reply));
    }

    /// Returns when [`handle_timeout`](Self::handle_timeout) has to be called next.
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        let times = self.due.first().map(|(at, _)| at).into_iter();
        let times = times
            .chain(self.waiters_due.first().map(|&(at, _)| at))
            .chain(self.revoked.values().copied());
        times.min()
    }
}
