//! Held locks that are no longer renewed, because their holders have to stop.

use super::{Actions, Client, Held};
use crate::base::{Instant, NodeId};
use crate::locks::numbers::Token;
use crate::locks::outcome::{LockError, LockEvent, LockId, LostReason};

impl Client {
    /// Stops renewing a lock. The lock is held until it is released or its lease ends.
    pub fn stop_renewing(&mut self, id: LockId) -> Result<(), LockError> {
        let token = self.renewed_token(id)?;
        self.set_end_reason(token, LostReason::Expired);
        Ok(())
    }

    pub(super) fn renewed_token(&self, id: LockId) -> Result<Token, LockError> {
        let token = self.token_of(id).ok_or(LockError::UnknownId)?;
        let is_renewed = self
            .held
            .get(&token)
            .is_some_and(|held| held.end_reason.is_none());
        is_renewed.then_some(token).ok_or(LockError::UnknownId)
    }

    /// Stops renewing a lock, and emits [`LockEvent::Stop`] so that its holder releases it.
    pub(super) fn stop_holder(&mut self, token: Token, reason: LostReason, out: &mut Actions) {
        let was_notified = |held: &Held| held.end_reason.is_some_and(|cause| cause != LostReason::Expired);
        if let Some(held) = self.held.get(&token).filter(|held| !was_notified(held)) {
            let (id, until) = (held.id, held.until);
            out.events.push(LockEvent::Stop { id, reason, until });
            self.set_end_reason(token, reason);
        }
    }

    fn set_end_reason(&mut self, token: Token, reason: LostReason) {
        self.change(token, |held| {
            held.end_reason = Some(reason);
            held.at_risk = true;
            // The leader does not extend a revoked lease. Renewals are sent all the same: the reply shows when
            // another holder may already have the lock.
            if reason != LostReason::Revoked {
                held.renew_at = Instant::FAR_FUTURE;
            }
        });
    }

    /// Requests all holders to stop, and fails all requests. The node leaves when the locks are released.
    pub fn leave(&mut self, now: Instant, out: &mut Actions) {
        for token in self.held_tokens() {
            self.stop_holder(token, LostReason::Leaving, out);
        }
        self.fail_requests(now, LockError::Leaving, out);
        self.queries.end(LockError::Leaving, out);
    }

    /// Returns whether a lease that this client has reported may still be in use.
    pub fn is_holder(&self) -> bool {
        !self.held.is_empty()
    }

    /// Returns the node that receives the releases.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        self.leader.map(|(_, leader)| leader.node)
    }
}
