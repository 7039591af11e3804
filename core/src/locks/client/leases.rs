//! Leases of held locks: their renewal and their end.

use super::{Actions, Client, Held};
use crate::base::{Duration, GroupId, Instant};
use crate::locks::call::LockCall;
use crate::locks::codec::MAX_LIST;
use crate::locks::key::Key;
use crate::locks::lease::MIN_TTL;
use crate::locks::numbers::{SentAt, Token};
use crate::locks::outcome::{LockError, LockEvent, LockId, LostReason};
use alloc::vec::Vec;

impl Client {
    /// Changes the length of a lease, in milliseconds, and returns the current end of the local lease.
    ///
    /// A shorter lease applies at once, a longer one when the leader has confirmed it.
    pub fn set_ttl(&mut self, now: Instant, id: LockId, ttl: u32) -> Result<Instant, LockError> {
        self.check_ttl(ttl)?;
        let token = self.renewed_token(id)?;
        let new_until = self.local_expiry(now, ttl);
        let mut until = new_until;
        self.change(token, |held| {
            held.raising |= ttl > held.ttl;
            if ttl < held.ttl {
                held.until = held.until.min(new_until);
                held.risk_at = held.risk_at.min(two_thirds_after(now, ttl));
            }
            (held.ttl, held.renew_at) = (ttl, now);
            until = held.until;
        });
        Ok(until)
    }

    pub(super) const fn check_ttl(&self, ttl: u32) -> Result<(), LockError> {
        if ttl < MIN_TTL || ttl > self.max_ttl {
            return Err(LockError::Ttl {
                ttl_ms: ttl as u128,
                max_ms: self.max_ttl,
            });
        }
        Ok(())
    }

    /// **SAFETY (holder's clock)** Returns the end of a lease that counts from `sent_at`. This clock may be slow, so
    /// the lease is shortened by the maximum drift.
    pub(super) fn local_expiry(&self, sent_at: Instant, lease: u32) -> Instant {
        sent_at + Duration::from_nanos(u64::from(lease) * 1000 * u64::from(1000 - self.drift_permille))
    }

    /// **SAFETY (expiry)** Ends local leases on time, before any other work.
    pub(super) fn expire_leases(&mut self, now: Instant, out: &mut Actions) {
        let due = self.due.iter().take_while(|&&(at, _)| at <= now);
        let due: Vec<Token> = due.map(|&(_, token)| token).collect();
        for token in due {
            let Some(held) = self.held.get(&token) else {
                continue;
            };
            let (id, until, end_reason) = (held.id, held.until, held.end_reason);
            if until <= now {
                self.give_back(now, token);
                let reason = end_reason.unwrap_or(LostReason::Expired);
                out.events.push(LockEvent::Lost {
                    id,
                    token: token.0,
                    reason,
                });
            } else if held.risk_at <= now && !held.at_risk {
                self.change(token, |held| held.at_risk = true);
                out.events.push(LockEvent::AtRisk { id, until });
            }
        }
    }

    /// Renews the leases that are due, together with those that will be due soon.
    pub(super) fn renew(&mut self, now: Instant, out: &mut Actions) {
        let mut due = self.due.iter().take_while(|&&(at, _)| at <= now);
        if !due.any(|(_, token)| self.held.get(token).is_some_and(|held| held.renew_at <= now)) {
            return;
        }
        let soon: Vec<Token> = self
            .held
            .iter()
            .filter(|(_, held)| held.renew_at <= now + held.resend_after())
            .map(|(&token, _)| token)
            .collect();
        let sent_at = SentAt::new(now);
        let mut tokens = Vec::new();
        for token in soon {
            self.change(token, |held| held.renew_at = now + held.resend_after());
            match self.held.get(&token) {
                Some(held) if held.raising => out.calls.push(LockCall::Raise {
                    sent_at,
                    token,
                    ttl: held.ttl,
                }),
                _ => tokens.push(token),
            }
        }
        for tokens in tokens.chunks(MAX_LIST) {
            let tokens = tokens.to_vec();
            out.calls.push(LockCall::Renew { sent_at, tokens });
        }
    }

    /// Renews the locks of an earlier group at the group that took over. Locks that this group does not have are
    /// lost.
    pub(super) fn move_to(&mut self, now: Instant, group: GroupId) {
        let others = self.held.iter().filter(|(_, held)| held.group != group);
        let others: Vec<Token> = others.map(|(&token, _)| token).collect();
        for token in others {
            self.change(token, |held| {
                (held.group, held.moved) = (group, true);
                if held.end_reason.is_none_or(|reason| reason == LostReason::Revoked) {
                    held.renew_at = now;
                }
            });
        }
    }

    /// Changes a held lock, and updates `due`.
    pub(super) fn change(&mut self, token: Token, change: impl FnOnce(&mut Held)) {
        let Some(held) = self.held.get_mut(&token) else {
            return;
        };
        self.due.remove(&(held.due_at(), token));
        change(held);
        let at = held.due_at();
        self.due.insert((at, token));
    }

    /// Removes a lock, which ends its local lease.
    pub(super) fn end_local_lease(&mut self, token: Token) -> Option<Held> {
        let held = self.held.remove(&token)?;
        self.tokens.remove(&held.id);
        self.finishing.remove(&held.id);
        self.due.remove(&(held.due_at(), token));
        Some(held)
    }

    /// Ends a local lease, and then releases the lock at its group.
    pub(super) fn give_back(&mut self, now: Instant, token: Token) -> Option<Held> {
        let held = self.end_local_lease(token)?;
        if !held.abandoned {
            self.release_token(now, token, Some(held.key.clone()));
        }
        Some(held)
    }

    pub(super) fn token_of(&self, id: LockId) -> Option<Token> {
        self.tokens.get(&id).copied()
    }

    pub(super) fn held_tokens(&self) -> Vec<Token> {
        self.held.keys().copied().collect()
    }

    /// Returns the held locks: id, key, token and end of the local lease.
    pub fn held(&self) -> impl Iterator<Item = (LockId, &Key, Token, Instant)> {
        self.held
            .iter()
            .map(|(&token, held)| (held.id, &held.key, token, held.until))
    }
}

impl Held {
    /// Returns when the lock has to be renewed, reported as at risk, or ended.
    pub(super) fn due_at(&self) -> Instant {
        let next = self.renew_at.min(self.until);
        if self.at_risk {
            next
        } else {
            next.min(self.risk_at)
        }
    }

    pub(super) fn third_after(&self, sent_at: Instant) -> Instant {
        sent_at + Duration::from_millis(u64::from(self.ttl / 3))
    }

    /// Returns how long a renewal waits for its reply before it is sent again.
    ///
    /// The leader does not answer the first call for a longer ttl. That call is repeated soon, while the current,
    /// shorter lease lasts.
    pub(super) fn resend_after(&self) -> Duration {
        let ttl = if self.raising { 0 } else { self.ttl };
        Duration::from_millis(u64::from(ttl / 12).clamp(80, 1000))
    }
}

/// Returns when a lease that counts from `sent_at` is at risk.
pub(super) fn two_thirds_after(sent_at: Instant, lease: u32) -> Instant {
    sent_at + Duration::from_millis(u64::from(lease / 3 * 2))
}
