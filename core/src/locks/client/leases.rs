//! The local leases of held locks: their beginning, their renewal and their end.

use super::acquires::OpenRequest;
use super::{Actions, MAX_RESEND_AFTER, burst};
use crate::base::{Duration, GroupId, Instant, RisingMap, RisingSet};
use crate::locks::call::{Grant, LockCall};
use crate::locks::error::LockError;
use crate::locks::key::Key;
use crate::locks::limits::MAX_LIST;
use crate::locks::numbers::{LockId, SentAt, Token};
use crate::locks::outcome::{LockEvent, LostReason};
use crate::log::debug;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;

/// Minimum interval between two renewals of a lease.
const MIN_INTERVAL: Duration = Duration::from_millis(80);

/// The effect of the end of a lease that is still renewed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Expiry {
    Loses,
    Suspends,
    HasSuspended,
}

/// Lock that this node holds, or whose lease is suspended.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Held {
    id: LockId,
    key: Key,
    group: GroupId,
    /// When the request got its number. Replies with an earlier `sent_at` are invalid.
    numbered_at: Instant,
    /// Requested length of the lease, in milliseconds.
    ttl: u32,
    /// Length of the lease in the last renewal, in milliseconds; at first `ttl`. It is below `ttl` if the leader has a
    /// lower `max_ttl`, or if its mandate ends earlier.
    lease: u32,
    /// End of the local lease.
    until: Instant,
    renew_at: Instant,
    /// When two thirds of the lease have passed without a renewal, and whether that was reported.
    risk_at: Instant,
    at_risk: bool,
    /// Whether a longer `ttl` still has to be confirmed by the leader.
    raising: bool,
    /// Whether the group of the lock, or the replica that was granted the lock, has ended. No leader takes calls about the lock then.
    abandoned: bool,
    /// Why the lease is no longer renewed; `None` if it is renewed.
    end_reason: Option<LostReason>,
    /// Whether renewals are paused. Unlike `end_reason`, this can be undone.
    is_withheld: bool,
    expiry: Expiry,
}

impl Held {
    /// Returns when the lock has to be renewed, reported as at risk, or ended.
    fn due_at(&self) -> Instant {
        if self.is_suspended() && self.end_reason.is_none() {
            return self.renew_at;
        }
        let next = self.renew_at.min(self.until);
        if self.at_risk {
            next
        } else {
            next.min(self.risk_at)
        }
    }

    fn is_suspended(&self) -> bool {
        self.expiry == Expiry::HasSuspended
    }

    /// **SAFETY (resume)** Returns whether the lease stays after its end. Each other end of a lease is final, because a
    /// release follows it.
    fn may_resume(&self) -> bool {
        self.expiry != Expiry::Loses && self.end_reason.is_none() && !self.is_withheld
    }

    /// Suspends a lease that has run out, and reports that once.
    fn suspend(&mut self, out: &mut Actions) {
        if !self.is_suspended() {
            self.expiry = Expiry::HasSuspended;
            self.at_risk = true;
            out.events.push(LockEvent::Suspended { id: self.id });
        }
    }

    /// Returns how long a renewal waits for its reply before it is sent again.
    ///
    /// The leader does not answer the first call for a longer ttl. That call is repeated soon, while the current,
    /// shorter lease lasts.
    fn resend_after(&self) -> Duration {
        let lease = if self.raising { 0 } else { self.lease.min(self.ttl) };
        Duration::from_millis(u64::from(lease / 12)).clamp(MIN_INTERVAL, MAX_RESEND_AFTER)
    }

    /// Plans the next renewal by the length of the lease in a reply.
    fn follow(&mut self, now: Instant, sent_at: Instant, lease: u32, has_extended: bool) {
        let lease = lease.min(self.ttl);
        // On a slow path, several renewals are in flight, and the next one is overdue when a reply arrives. If each reply
        // caused a renewal at once, their number would keep growing.
        let earliest = self.renew_at.min(now + MIN_INTERVAL);
        let next = (sent_at + third(lease).max(MIN_INTERVAL)).max(earliest);
        if has_extended && !self.raising {
            self.renew_at = next;
        } else if lease < self.ttl {
            // The present lease is longer than any that this leader gives. The next renewal must not come too late.
            self.renew_at = self.renew_at.min(next);
        }
        if has_extended || lease < self.lease {
            self.lease = lease;
        }
    }

    fn is_due_soon(&self, now: Instant) -> bool {
        self.renew_at <= now + self.resend_after()
    }

    fn stop_renewing(&mut self, reason: LostReason) {
        self.end_reason = Some(reason);
        self.is_withheld = false;
        self.at_risk = true;
        // The leader does not extend a revoked lease. Renewals are sent all the same: the reply shows when another
        // holder may already have the lock.
        if reason != LostReason::Revoked {
            self.renew_at = Instant::FAR_FUTURE;
        }
    }

    /// Returns the event for the loss of the lock, for the reason why its renewals stopped.
    fn lost(&self, Token(token): Token) -> LockEvent {
        let (id, reason) = (self.id, self.end_reason.unwrap_or(LostReason::Expired));
        LockEvent::Lost { id, token, reason }
    }
}

/// The locks that this node holds.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
pub(super) struct LocalLeases {
    drift_permille: u16,
    held: RisingMap<Token, Held>,
    /// The token of each lock in `held`.
    tokens: RisingMap<LockId, Token>,
    /// The locks in `held`, by [`Held::due_at`].
    due: RisingSet<(Instant, Token)>,
    /// Held locks whose runs have finished. Each is released when the group has committed its record.
    finishing: BTreeSet<LockId>,
    /// Since when the node has heard of a leader that answers renewals, without a break.
    served_since: Option<Instant>,
}

impl LocalLeases {
    pub(super) const fn set_drift(&mut self, drift_permille: u16) {
        self.drift_permille = drift_permille;
    }

    pub(super) fn is_at_risk(&self, id: LockId) -> bool {
        self.tokens
            .get(&id)
            .and_then(|token| self.held.get(token))
            .is_some_and(|held| held.at_risk)
    }

    pub(super) fn set_served(&mut self, now: Instant, is_served: bool) {
        self.served_since = is_served.then(|| self.served_since.unwrap_or(now));
    }

    /// **SAFETY (holder's clock)** Returns the end of a lease that counts from `sent_at`. This clock may be slow, so
    /// the lease is shortened by the maximum drift.
    fn local_expiry(&self, sent_at: Instant, lease: u32) -> Instant {
        sent_at + Duration::from_nanos(u64::from(lease) * 1000 * u64::from(1000 - self.drift_permille))
    }

    /// Begins the local lease of a request, by the same rule as [`extend`](Self::extend). Returns `false` if the grant
    /// is of no use, so that the request stays open.
    pub(super) fn begin(
        &mut self,
        now: Instant,
        group: GroupId,
        grant: Grant,
        request: OpenRequest<'_>,
        out: &mut Actions,
    ) -> bool {
        let (token, ttl) = (grant.token, request.spec.ttl);
        let sent_at = grant.sent_at.instant();
        if sent_at < request.numbered_at || sent_at > now {
            return false;
        }
        let lease = grant.lease.min(ttl);
        let until = self.local_expiry(sent_at, lease);
        if until <= now {
            debug!("locks", ?token, delay = ?(now - sent_at), "a grant has arrived too late");
            // The lease ended before the grant arrived. The next acquire or keepalive renews it.
            return false;
        }
        let held = Held {
            id: request.id,
            key: request.spec.key.clone(),
            group,
            numbered_at: request.numbered_at,
            ttl,
            lease: ttl,
            until,
            // A lease that was granted from the queue is short, so it is renewed at once.
            renew_at: if lease < ttl { now } else { sent_at + third(ttl) },
            risk_at: sent_at + 2 * third(lease),
            at_risk: false,
            raising: false,
            abandoned: false,
            end_reason: None,
            is_withheld: false,
            expiry: match request.is_resumable {
                true => Expiry::Suspends,
                false => Expiry::Loses,
            },
        };
        out.events.push(LockEvent::Granted {
            id: held.id,
            key: held.key.clone(),
            token: token.0,
            until,
            ttl: Duration::from_millis(ttl.into()),
        });
        self.due.insert((held.due_at(), token));
        self.tokens.insert(held.id, token);
        self.held.insert(token, held);
        debug_assert!(self.has_mirrored_indexes());
        true
    }

    pub(super) fn on_renewed(
        &mut self,
        now: Instant,
        group: GroupId,
        sent_at: SentAt,
        leases: &[(Token, u32)],
        out: &mut Actions,
    ) {
        let sent_at = sent_at.instant();
        for &(token, lease) in leases {
            let renewed = self.extend(now, group, token, sent_at, lease, out);
            let is_current = |held: &Held| held.group == group && held.end_reason.is_none() && sent_at <= now;
            if self.held.get(&token).is_some_and(is_current) {
                self.change(token, |held| held.follow(now, sent_at, lease, renewed));
            }
        }
    }

    /// Handles a late copy of a grant. It may have a shorter lease, so the renewal that is under way goes on.
    pub(super) fn on_granted_again(&mut self, now: Instant, group: GroupId, grant: Grant, out: &mut Actions) {
        self.extend(now, group, grant.token, grant.sent_at.instant(), grant.lease, out);
    }

    pub(super) fn on_raised(&mut self, group: GroupId, token: Token, ttl: u32) {
        if self.is_of_group(token, group) {
            self.change(token, |held| held.raising &= ttl < held.ttl);
        }
    }

    /// **SAFETY (stamps)** Extends a local lease. The lease counts from the `sent_at` that the leader answers, and
    /// lasts no longer than the reply allows. A lease that has ended is extended only if it is resumable.
    /// Returns whether the lease was extended.
    fn extend(
        &mut self,
        now: Instant,
        group: GroupId,
        token: Token,
        sent_at: Instant,
        lease: u32,
        out: &mut Actions,
    ) -> bool {
        let Some(held) = self.held.get(&token) else {
            return false;
        };
        let has_expired = held.until <= now && !held.may_resume();
        // A lease that is no longer renewed keeps the end that the holder received.
        let is_ending = held.end_reason.is_some();
        if held.group != group || sent_at < held.numbered_at || sent_at > now || has_expired || is_ending {
            return false;
        }
        let lease = lease.min(held.ttl);
        let until = self.local_expiry(sent_at, lease);
        if until <= held.until.max(now) {
            return false;
        }
        self.change(token, |held| {
            if held.until <= now && held.may_resume() {
                // After a pause, the reply can come before the timer.
                held.suspend(out);
                held.expiry = Expiry::Suspends;
            }
            // While the mandate of the leader runs out, each renewal names almost the same end, with an ever shorter
            // lease. The warning then keeps its distance from the end.
            let extension = until - held.until;
            let is_full = lease == held.ttl || extension >= third(lease) / 2;
            held.risk_at = if is_full {
                sent_at + 2 * third(lease)
            } else {
                held.risk_at + extension
            };
            held.at_risk &= !is_full && held.risk_at <= now;
            held.until = until;
            out.events.push(LockEvent::Renewed { id: held.id, until });
        });
        true
    }

    /// Changes the length of a lease, and returns its current end.
    pub(super) fn set_ttl(&mut self, now: Instant, id: LockId, ttl: u32) -> Result<Instant, LockError> {
        let until = self.local_expiry(now, ttl);
        self.change_renewed(id, |held| {
            held.raising |= ttl > held.ttl;
            if ttl < held.ttl {
                held.until = held.until.min(until);
                held.risk_at = held.risk_at.min(now + 2 * third(ttl));
            }
            held.ttl = ttl;
            held.renew_at = now;
            held.until
        })
    }

    /// Renews the leases that are due, together with the leases that will be due soon.
    pub(super) fn send_due(&mut self, now: Instant, out: &mut Actions) {
        let is_due = |token| self.held.get(&token).is_some_and(|held| held.renew_at <= now);
        if !self.due_tokens(now).any(is_due) {
            return;
        }
        let sent_at = SentAt::new(now);
        let mut tokens = Vec::new();
        for (token, delay) in self.next_burst(now) {
            self.change(token, |held| {
                if !delay.is_zero() {
                    held.renew_at = now + delay;
                    return;
                }
                held.renew_at = now + held.resend_after();
                if held.is_withheld {
                    return;
                }

                let ttl = held.ttl;
                if held.raising {
                    out.calls.push(LockCall::Raise { sent_at, token, ttl });
                } else {
                    tokens.push(token);
                }
            });
        }
        for tokens in tokens.chunks(MAX_LIST) {
            let tokens = tokens.to_vec();
            out.calls.push(LockCall::Renew { sent_at, tokens });
        }
    }

    /// Returns the leases that are due, each with the time that its renewal has to wait. If there is room, it adds the
    /// leases that will be due soon.
    fn next_burst(&self, now: Instant) -> Vec<(Token, Duration)> {
        let leases = self.due_tokens(now + MAX_RESEND_AFTER);
        let leases = leases.filter_map(|token| Some((token, self.held.get(&token)?)));
        let (mut planned, mut places) = (Vec::new(), 0);
        for (token, held) in leases.filter(|(_, held)| held.is_due_soon(now)) {
            let delay = burst::delay(places / MAX_LIST);
            if !delay.is_zero() && held.renew_at > now {
                break;
            }
            // A longer ttl needs a call of its own.
            places += if held.raising { MAX_LIST } else { 1 };
            planned.push((token, delay));
        }
        planned.sort_unstable();
        planned
    }

    /// Sends the unanswered renewals again, to a new leader.
    pub(super) fn resend(&mut self, now: Instant) {
        for token in self.select(|held| held.is_due_soon(now)) {
            self.change(token, |held| held.renew_at = now);
        }
    }

    pub(super) fn withhold_renewals(&mut self, id: LockId) -> Result<(), LockError> {
        self.change_renewed(id, |held| held.is_withheld = true)
    }

    pub(super) fn resume_renewals(&mut self, now: Instant, id: LockId) -> Result<(), LockError> {
        self.change_renewed(id, |held| {
            // A lease that ran out while it was withheld is lost, even if its timer has not fired yet.
            if held.is_withheld && now < held.until {
                held.is_withheld = false;
                held.renew_at = now;
            }
        })
    }

    pub(super) fn stop_renewing(&mut self, id: LockId) -> Result<(), LockError> {
        self.change_renewed(id, |held| held.stop_renewing(LostReason::Expired))
    }

    /// Stops renewing a lock, and emits [`LockEvent::Stop`] once, so that its holder releases the lock.
    pub(super) fn stop_holder(&mut self, token: Token, reason: LostReason, out: &mut Actions) {
        self.change(token, |held| {
            if held
                .end_reason
                .is_none_or(|earlier| earlier == LostReason::Expired)
            {
                let (id, until) = (held.id, held.until);
                out.events.push(LockEvent::Stop { id, reason, until });
                held.stop_renewing(reason);
            }
        });
    }

    pub(super) fn stop_all(&mut self, reason: LostReason, out: &mut Actions) {
        for token in self.select(|_| true) {
            self.stop_holder(token, reason, out);
        }
    }

    /// Stops the holders of all groups except `kept`. Their leases stay, but no further call mentions them.
    pub(super) fn abandon(&mut self, kept: Option<GroupId>, reason: LostReason, out: &mut Actions) {
        for token in self.select(|held| Some(held.group) != kept) {
            self.stop_holder(token, reason, out);
            self.change(token, |held| {
                held.abandoned = true;
                held.renew_at = Instant::FAR_FUTURE;
            });
        }
    }

    /// Marks a lock whose run has finished.
    pub(super) fn finish(&mut self, id: LockId) -> Result<(), LockError> {
        self.token_of(id)?;
        self.finishing.insert(id);
        Ok(())
    }

    /// Returns the locks whose runs have finished and are recorded.
    pub(super) fn finished(&self, is_recorded: impl Fn(&Key) -> bool) -> Vec<LockId> {
        let key = |id| self.key_of(self.token_of(id).ok()?);
        let finishing = self.finishing.iter().copied();
        finishing
            .filter(|&id| key(id).is_some_and(&is_recorded))
            .collect()
    }

    /// Ends a local lease. Returns the key if the lock has to be released at its group.
    pub(super) fn release(&mut self, now: Instant, token: Token, out: &mut Actions) -> Option<Key> {
        let held = self.remove(token)?;
        // After a pause, the lease may have ended unnoticed. Then the lock was lost before it was released.
        out.events.push(match held.until <= now {
            true => held.lost(token),
            false => LockEvent::Released { id: held.id },
        });
        (!held.abandoned).then_some(held.key)
    }

    /// **SAFETY (expiry)** Ends local leases on time, before any other work. Returns the locks that have to be released
    /// at their group.
    pub(super) fn expire(&mut self, now: Instant, out: &mut Actions) -> Vec<(Token, Key)> {
        let mut ended = Vec::new();
        for token in self.due_tokens(now).collect::<Vec<_>>() {
            let Some(held) = self.held.get(&token) else {
                continue;
            };
            let (id, until) = (held.id, held.until);
            // If its renewals arrive and their replies come too late, a suspended lease would block the lock forever.
            let patience = 2 * Duration::from_millis(held.ttl.into());
            if held.may_resume() && !held.is_suspended() && until + patience <= now {
                // This process was paused, so it has sent no renewal that a leader could have answered.
                self.served_since = self.served_since.map(|_| now);
            }
            let is_hopeless = self
                .served_since
                .is_some_and(|since| since.max(until) + patience <= now);
            if until <= now && held.may_resume() && !is_hopeless {
                self.change(token, |held| held.suspend(out));
            } else if until <= now {
                ended.extend(self.release(now, token, out).map(|key| (token, key)));
            } else if held.risk_at <= now && !held.at_risk {
                self.change(token, |held| held.at_risk = true);
                out.events.push(LockEvent::AtRisk { id, until });
            }
        }
        ended
    }

    /// Ends a local lease that the leader of `group` does not have. Returns its key.
    pub(super) fn lose(
        &mut self,
        group: GroupId,
        token: Token,
        revoked: bool,
        out: &mut Actions,
    ) -> Option<Key> {
        if !self.is_of_group(token, group) {
            return None;
        }
        let mut held = self.remove(token)?;
        debug!("locks", ?token, revoked, "the leader no longer has this lease");
        if revoked {
            held.end_reason = Some(LostReason::Revoked);
        }
        out.events.push(held.lost(token));
        Some(held.key)
    }

    pub(super) fn next_timeout(&self) -> Option<Instant> {
        self.due.first().map(|(at, _)| at)
    }

    pub(super) fn contains(&self, token: Token) -> bool {
        self.held.contains_key(&token)
    }

    pub(super) fn is_of_group(&self, token: Token, group: GroupId) -> bool {
        self.held.get(&token).is_some_and(|held| held.group == group)
    }

    pub(super) fn token_of(&self, id: LockId) -> Result<Token, LockError> {
        self.tokens.get(&id).copied().ok_or(LockError::UnknownId)
    }

    pub(super) fn key_of(&self, token: Token) -> Option<&Key> {
        self.held.get(&token).map(|held| &held.key)
    }

    /// Returns id, key, token and end of each lease that is not suspended.
    pub(super) fn iter(&self) -> impl Iterator<Item = (LockId, &Key, Token, Instant)> {
        let held = self.held.iter().filter(|(_, held)| !held.is_suspended());
        held.map(|(&token, held)| (held.id, &held.key, token, held.until))
    }

    fn select(&self, selects: impl Fn(&Held) -> bool) -> Vec<Token> {
        let selected = self.held.iter().filter(|(_, held)| selects(held));
        selected.map(|(&token, _)| token).collect()
    }

    fn due_tokens(&self, now: Instant) -> impl Iterator<Item = Token> {
        let due = self.due.iter().take_while(move |&&(at, _)| at <= now);
        due.map(|&(_, token)| token)
    }

    /// Changes a held lock, and updates `due`.
    fn change<T>(&mut self, token: Token, change: impl FnOnce(&mut Held) -> T) -> Option<T> {
        let held = self.held.get_mut(&token)?;
        self.due.remove(&(held.due_at(), token));
        let result = change(held);
        self.due.insert((held.due_at(), token));
        debug_assert!(self.has_mirrored_indexes());
        Some(result)
    }

    /// Changes a lock that is still renewed.
    fn change_renewed<T>(&mut self, id: LockId, change: impl FnOnce(&mut Held) -> T) -> Result<T, LockError> {
        let if_renewed = |held: &mut Held| held.end_reason.is_none().then(|| change(held));
        let result = self.change(self.token_of(id)?, if_renewed);
        result.flatten().ok_or(LockError::UnknownId)
    }

    fn remove(&mut self, token: Token) -> Option<Held> {
        let held = self.held.remove(&token)?;
        self.tokens.remove(&held.id);
        self.finishing.remove(&held.id);
        self.due.remove(&(held.due_at(), token));
        debug_assert!(self.has_mirrored_indexes());
        Some(held)
    }

    fn has_mirrored_indexes(&self) -> bool {
        let len = self.held.len();
        self.tokens.len() == len && self.due.len() == len && self.finishing.len() <= len
    }
}

/// Returns a third of a lease. The lease is renewed after one third, and is at risk after two.
fn third(lease: u32) -> Duration {
    Duration::from_millis(u64::from(lease / 3))
}

#[cfg(test)]
mod tests {
    use super::super::tests::{at, group, spec};
    use super::*;
    use crate::locks::numbers::RequestNumber;

    #[test]
    fn expired_lease_leaves_no_state_and_is_released_unless_abandoned() {
        let grant = Grant {
            request: RequestNumber(1),
            token: Token(101),
            sent_at: SentAt::new(at(0)),
            lease: 3000,
        };
        let request = OpenRequest {
            id: grant.request.id(),
            spec: &spec(3000),
            numbered_at: at(0),
            is_resumable: false,
        };
        let (mut leases, mut out) = (LocalLeases::default(), Actions::default());
        assert!(leases.begin(at(10), group(), grant, request, &mut out));
        leases.finish(request.id).unwrap();
        assert_eq!(leases.expire(at(2999), &mut out), []);
        let mut abandoned = leases.clone();
        abandoned.abandon(None, LostReason::Abandoned, &mut out);
        assert_eq!(
            leases.expire(at(3000), &mut out),
            [(grant.token, request.spec.key.clone())]
        );
        assert_eq!(abandoned.expire(at(3000), &mut out), []);
        assert!(leases == LocalLeases::default() && abandoned == leases);
    }
}
