//! Locks that this client releases, and revocations that arrive before their grants.

use super::Actions;
use super::backlog::Backlog;
use super::link::Link;
use super::records::Records;
use crate::base::{GroupId, Instant, Timers};
use crate::locks::call::LockCall;
use crate::locks::key::Key;
use crate::locks::limits::MAX_LIST;
use crate::locks::numbers::{LockId, Token};
use crate::locks::outcome::LockEvent;
use alloc::collections::{BTreeMap, BTreeSet};

/// The tokens that must not begin a local lease, because the client releases them or may have released them.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
pub(super) struct Releases {
    backlog: Backlog<Token>,
    /// The releases whose confirmation the application waits for, and when each wait ends.
    awaited: BTreeMap<Token, LockId>,
    deadlines: Timers<Token>,
    /// Highest token of a group that was revoked before its grant arrived, and when the latest such revocation arrived.
    highest_revoked: Option<(GroupId, Token, Instant)>,
}

impl Releases {
    pub(super) fn insert(&mut self, now: Instant, token: Token, key: Option<Key>, link: &Link) {
        let key = key.or_else(|| self.backlog.key(token).cloned());
        self.backlog.insert(now, token, key, link.resend_after());
    }

    pub(super) fn contains(&self, token: Token) -> bool {
        self.backlog.contains(token)
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.backlog.len()
    }

    /// Reports by `deadline` whether the group has confirmed a release that has just begun.
    pub(super) fn await_confirmation(
        &mut self,
        token: Token,
        id: LockId,
        deadline: Instant,
        out: &mut Actions,
    ) {
        // The release is not sent if its group has ended, or if the backlog is full.
        if !self.backlog.contains(token) {
            return out.events.push(LockEvent::ReleaseUnconfirmed { id });
        }
        self.awaited.insert(token, id);
        self.deadlines.set(token, deadline);
    }

    pub(super) fn is_any_awaited(&self) -> bool {
        !self.awaited.is_empty()
    }

    pub(super) fn on_released(&mut self, now: Instant, tokens: &[Token], out: &mut Actions) {
        for &token in tokens {
            self.backlog.acknowledge(now, token);
            if let Some(id) = self.awaited.remove(&token) {
                self.deadlines.clear(token);
                out.events
                    .push(LockEvent::ReleaseConfirmed { id, token: token.0 });
            }
        }
    }

    /// Ends the waits for confirmations whose deadlines are at or before `until`. Their releases are still retransmitted.
    pub(super) fn expire(&mut self, until: Instant, out: &mut Actions) {
        while let Some(token) = self.deadlines.pop_due(until) {
            let id = self.awaited.remove(&token);
            out.events
                .extend(id.map(|id| LockEvent::ReleaseUnconfirmed { id }));
        }
    }

    /// Records the revocation of a token without a local lease. A release with a key shows that the grant has arrived.
    pub(super) fn on_early_revocation(&mut self, now: Instant, group: GroupId, token: Token) {
        if self.backlog.key(token).is_none() {
            let before = self
                .highest_revoked
                .filter(|&(revoked_in, ..)| revoked_in == group);
            let highest = before.map_or(token, |(_, highest, _)| highest.max(token));
            self.highest_revoked = Some((group, highest, now));
        }
    }

    /// Returns whether the revocation of a token may have overtaken its grant to a request from `numbered_at`.
    ///
    /// A request that is newer than the revocation was granted after the revocation. So a revocation with an absurd
    /// token costs at most one more round trip.
    pub(super) fn may_be_revoked(&self, group: GroupId, token: Token, numbered_at: Instant) -> bool {
        self.highest_revoked
            .is_some_and(|(revoked_in, highest, revoked_at)| {
                revoked_in == group && token <= highest && numbered_at <= revoked_at
            })
    }

    /// Drops all releases, because no leader takes calls about the locks of a replica that has ended.
    pub(super) fn abandon(&mut self, out: &mut Actions) {
        self.expire(Instant::FAR_FUTURE, out);
        self.backlog = Backlog::default();
    }

    /// Sends all releases again, to a new leader.
    pub(super) fn resend(&mut self, now: Instant) {
        self.backlog.resend(now);
    }

    /// Makes the releases of these locks due, because the locks are about to be requested again.
    ///
    /// An earlier release may be lost or late, and the acquire would then find this client's own lock. On a network
    /// that reorders datagrams, or through relays, the acquire may still arrive first. Then a request that does not
    /// wait is refused, and a request that waits is granted when the release arrives.
    pub(super) fn expedite<'a>(&mut self, now: Instant, keys: impl Iterator<Item = &'a Key>) {
        if !self.backlog.is_all_due() {
            for key in keys.collect::<BTreeSet<_>>() {
                self.backlog.expedite(now, key);
            }
        }
    }

    /// Sends the releases that are due. A release must not overtake the record of a run, or the next holder would
    /// repeat the run. Such a release is retransmitted later, like a lost release.
    pub(super) fn send_due(&mut self, now: Instant, records: &Records, out: &mut Actions) {
        let mut due = self.backlog.take_due(now);
        due.retain(|&token| self.backlog.key(token).is_none_or(|key| !records.is_pending(key)));
        for tokens in due.chunks(MAX_LIST) {
            let tokens = tokens.to_vec();
            out.calls.push(LockCall::Release { tokens });
        }
    }

    pub(super) fn next_timeout(&self) -> Option<Instant> {
        let times = [self.backlog.next_timeout(), self.deadlines.next()];
        times.into_iter().flatten().min()
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{at, group};
    use super::*;

    #[test]
    fn early_revocation_covers_lower_tokens_of_older_requests() {
        let mut releases = Releases::default();
        releases.insert(at(0), Token(9), Key::new("a"), &Link::default());
        for token in [9, 7, 5] {
            releases.on_early_revocation(at(10), group(), Token(token));
        }
        let covers = |token, millis| releases.may_be_revoked(group(), Token(token), at(millis));
        assert!(covers(1, 0) && covers(7, 10));
        assert!(!covers(8, 10) && !covers(7, 11));
    }
}
