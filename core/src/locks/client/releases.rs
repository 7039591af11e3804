//! Locks that this client is releasing, and revocations that arrive before their grants.

use super::Actions;
use super::clock::Sent;
use super::link::Link;
use super::pending::PendingCalls;
use super::records::Records;
use super::window::Lane;
use crate::base::{GroupId, Instant, RisingSet, earliest};
use crate::locks::call::LockCall;
use crate::locks::key::Key;
use crate::locks::limits::MAX_LIST;
use crate::locks::numbers::{LockId, Token};
use crate::locks::outcome::LockEvent;
use alloc::collections::BTreeSet;

/// A release that has not been acknowledged.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Release {
    /// `None` if the client does not know the key.
    key: Option<Key>,
    awaited: Option<Awaited>,
}

/// The application's wait for the confirmation of a release.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Awaited {
    id: LockId,
    deadline: Instant,
}

/// A summary of the revocations in one group that arrived before their grants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct EarlyRevocations {
    group: GroupId,
    highest_token: Token,
    /// When the latest of these revocations arrived.
    latest_at: Instant,
}

/// The tokens that must not begin a local lease, because the client is releasing them or may have released
/// them.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Releases {
    pending: PendingCalls<Token, Release>,
    by_key: BTreeSet<(Key, Token)>,
    /// The awaited releases, by their deadlines.
    deadlines: RisingSet<(Instant, Token)>,
    early_revocations: Option<EarlyRevocations>,
}

impl Default for Releases {
    fn default() -> Self {
        Self {
            pending: PendingCalls::new(Lane::Releases),
            by_key: BTreeSet::new(),
            deadlines: RisingSet::default(),
            early_revocations: None,
        }
    }
}

impl Releases {
    /// Adds a release, or sends a pending one again.
    pub(super) fn insert(&mut self, now: Instant, token: Token, key: Option<Key>, link: &mut Link) {
        if self.contains(token) {
            self.pending.expedite(now, token, link);
            return;
        }

        let release = Release {
            key: key.clone(),
            awaited: None,
        };
        let is_pending = self.pending.insert(now, token, release, link);
        if is_pending && let Some(key) = key {
            self.by_key.insert((key, token));
        }
    }

    pub(super) fn contains(&self, token: Token) -> bool {
        self.pending.get(token).is_some()
    }

    fn key_of(&self, token: Token) -> Option<&Key> {
        self.pending.get(token)?.key.as_ref()
    }

    pub(super) fn sent(&self, token: Token) -> Option<Sent> {
        self.pending.sent(token)
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.pending.len()
    }

    /// Reports by `deadline` whether the group has confirmed a release that has just begun.
    pub(super) fn await_confirmation(
        &mut self,
        token: Token,
        id: LockId,
        deadline: Instant,
        out: &mut Actions,
    ) {
        // The release is not sent if its group has ended, or if too many are pending.
        let Some(release) = self.pending.get_mut(token) else {
            out.events.push(LockEvent::ReleaseUnconfirmed { id });
            return;
        };

        release.awaited = Some(Awaited { id, deadline });
        self.deadlines.insert((deadline, token));
    }

    pub(super) fn is_any_awaited(&self) -> bool {
        !self.deadlines.is_empty()
    }

    pub(super) fn on_released(&mut self, now: Instant, tokens: &[Token], link: &mut Link, out: &mut Actions) {
        for &token in tokens {
            let Some(release) = self.pending.remove(now, token, link) else {
                continue;
            };
            if let Some(key) = release.key {
                self.by_key.remove(&(key, token));
            }

            if let Some(Awaited { id, deadline }) = release.awaited {
                self.deadlines.remove(&(deadline, token));
                out.events
                    .push(LockEvent::ReleaseConfirmed { id, token: token.0 });
            }
        }
    }

    /// Stops waiting for the confirmations that are due by `until`. The releases themselves are still
    /// retransmitted.
    pub(super) fn expire(&mut self, until: Instant, out: &mut Actions) {
        while let Some((deadline, token)) = self.deadlines.first()
            && deadline <= until
        {
            self.deadlines.pop_first();
            if let Some(release) = self.pending.get_mut(token)
                && let Some(Awaited { id, .. }) = release.awaited.take()
            {
                out.events.push(LockEvent::ReleaseUnconfirmed { id });
            }
        }
    }

    /// Records the revocation of a token that has no local lease.
    pub(super) fn on_early_revocation(&mut self, now: Instant, group: GroupId, token: Token) {
        // A release with a key shows that the grant has already arrived.
        if self.key_of(token).is_some() {
            return;
        }

        let highest_token = match self.early_revocations {
            Some(earlier) if earlier.group == group => earlier.highest_token.max(token),
            _ => token,
        };
        self.early_revocations = Some(EarlyRevocations {
            group,
            highest_token,
            latest_at: now,
        });
    }

    /// Returns whether the revocation of a token may have overtaken its grant to a request from
    /// `numbered_at`.
    ///
    /// A request that is newer than the revocation must also have been granted after it, so a revocation with
    /// an absurd token costs at most one extra round trip.
    pub(super) fn may_be_revoked(&self, group: GroupId, token: Token, numbered_at: Instant) -> bool {
        self.early_revocations.is_some_and(|revoked| {
            revoked.group == group && token <= revoked.highest_token && numbered_at <= revoked.latest_at
        })
    }

    /// Drops all releases, because no leader accepts calls about the locks of a replica that has ended.
    pub(super) fn abandon(&mut self, now: Instant, link: &mut Link, out: &mut Actions) {
        self.expire(Instant::FAR_FUTURE, out);
        self.pending.clear(now, link);
        self.by_key.clear();
    }

    /// Makes all releases due, so that they are resent to a new leader.
    pub(super) fn resend(&mut self, now: Instant) {
        self.pending.resend(now);
    }

    /// Makes the releases of a lock due, because it is about to be requested again.
    ///
    /// An earlier release may be lost or late, and the acquire would then find this client's own lock. On a
    /// network that reorders datagrams, or through relays, the acquire may still arrive first. In that case a
    /// request that does not wait is denied, and one that waits is granted when the release arrives.
    pub(super) fn expedite(&mut self, now: Instant, key: &Key, link: &mut Link) {
        if self.by_key.is_empty() {
            return;
        }

        let of_key = self.by_key.range((key.clone(), Token::NONE)..);
        for &(_, token) in of_key.take_while(|(other, _)| other == key).take(MAX_LIST) {
            self.pending.expedite(now, token, link);
        }
    }

    /// Sends the releases that are due.
    pub(super) fn send_due(&mut self, now: Instant, records: &Records, link: &mut Link, out: &mut Actions) {
        let mut due = self.pending.take_due(now, link);

        // A release must not overtake the record of a run, or the next holder would repeat the run. Such a
        // release is retransmitted later, as if it had been lost.
        if records.has_pending() {
            due.retain(|&token| self.key_of(token).is_none_or(|key| !records.is_pending(key)));
        }

        for tokens in due.chunks(MAX_LIST) {
            let tokens = tokens.to_vec();
            out.calls.push(LockCall::Release { tokens });
        }
    }

    pub(super) fn next_timeout(&self, link: &Link) -> Option<Instant> {
        let deadline = self.deadlines.first().map(|(at, _)| at);
        earliest(self.pending.next_timeout(link), deadline)
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{at, group};
    use super::*;

    #[test]
    fn early_revocation_covers_lower_tokens_of_older_requests() {
        let mut releases = Releases::default();
        releases.insert(at(0), Token(9), Key::new("a"), &mut Link::default());
        for token in [9, 7, 5] {
            releases.on_early_revocation(at(10), group(), Token(token));
        }
        let covers = |token, millis| releases.may_be_revoked(group(), Token(token), at(millis));
        assert!(covers(1, 0) && covers(7, 10));
        assert!(!covers(8, 10) && !covers(7, 11));
    }
}
