//! The premises of the claim that a local lease ends before its lock is free.

use super::{GroupTerm, History, Now};
use crate::checkers::Rule;
use crate::checkers::consensus::ledger::Ledger;
use crate::observe::Command;
use quorate_core::locks::{Change, Grant, LockCall, LockReply, Token};
use quorate_core::raft::{self, Index, Round};
use quorate_core::{Config, Duration, GroupId, Instant, LockEvent, LockId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Maximum number of calls that are kept for a leader. A reply to an older call is not checked.
const MAX_CALLS: usize = 1024;

/// Returns a length in milliseconds as a duration, longer (`sign` 1) or shorter (`sign` -1) by the maximum drift.
fn with_drift(config: &Config, millis: u32, sign: i64) -> Duration {
    let permille = 1000 + sign * i64::from(config.drift_permille);
    Duration::from_micros(u64::from(millis) * permille.unsigned_abs())
}

/// A lease that a reply promises.
#[derive(Clone, Copy, Debug)]
struct Promise {
    token: Token,
    /// The stamp of the call that is answered, and the length of the lease in milliseconds.
    sent_at: Instant,
    lease: u32,
    is_grant: bool,
}

impl Promise {
    fn all_of(reply: &LockReply) -> Vec<Self> {
        match *reply {
            LockReply::Granted(Grant {
                token,
                sent_at,
                lease,
                ..
            }) => {
                vec![Self {
                    token,
                    sent_at: sent_at.instant(),
                    lease,
                    is_grant: true,
                }]
            }
            LockReply::Renewed { sent_at, ref leases } => {
                let renewal = |&(token, lease)| Self {
                    token,
                    sent_at: sent_at.instant(),
                    lease,
                    is_grant: false,
                };
                leases.iter().map(renewal).collect()
            }
            _ => Vec::new(),
        }
    }
}

/// The state of a leader when the first call with a stamp arrived.
#[derive(Debug)]
struct Arrival {
    local: Instant,
    round: Round,
    /// The end of the log before the call.
    last: Index,
    /// For each token that the calls renew: whether its end or its revocation was appended before.
    has_ended: BTreeMap<Token, bool>,
}

impl Arrival {
    /// Returns whether the call arrived before this entry was appended, which grants its lock. The commit of a grant
    /// shows a quorum after the call, as a round does.
    fn precedes(&self, grant: Option<Index>) -> bool {
        grant.is_some_and(|index| index > self.last)
    }
}

/// The calls that a leader has received, by their stamps. Equal stamps of two clients are rare, and only make the checks
/// weaker.
#[derive(Debug, Default)]
struct Calls {
    /// The first arrivals of the last [`MAX_CALLS`] calls of this term.
    arrivals: BTreeMap<Instant, Arrival>,
    /// The keys of `arrivals`, oldest first. The leader's clock cannot give this order, because it can stand still.
    order: VecDeque<Instant>,
    /// The stamps of all calls of this term.
    stamps: BTreeSet<Instant>,
    /// The stamps of earlier terms. They are kept because a reply can wait in the outbox.
    earlier_stamps: BTreeSet<Instant>,
    /// The arrivals of earlier terms, each with the last round that a quorum has answered in its term.
    earlier_arrivals: Vec<(BTreeMap<Instant, Arrival>, Round)>,
}

impl Calls {
    /// Ends a term in which a quorum has answered the round `confirmed`.
    fn for_next_term(mut self, confirmed: Round) -> Self {
        self.earlier_stamps.extend(self.stamps);
        self.earlier_arrivals.push((self.arrivals, confirmed));
        Self {
            earlier_stamps: self.earlier_stamps,
            earlier_arrivals: self.earlier_arrivals,
            ..Self::default()
        }
    }

    /// Returns whether the process had the right to answer this call in an earlier term. That reply can wait for a
    /// session until the process leads again. `grant` is the entry that grants the lock, if the reply is a grant.
    fn was_answerable(&self, stamp: Instant, grant: Option<Index>) -> bool {
        self.earlier_arrivals.iter().any(|(arrivals, confirmed)| {
            let arrival = arrivals.get(&stamp);
            arrival.is_some_and(|arrival| *confirmed > arrival.round || arrival.precedes(grant))
        })
    }

    /// Records a copy of a call. Returns the arrival of its first copy, unless that arrival is no longer kept.
    fn record(&mut self, stamp: Instant, arrival: Arrival) -> Option<&mut Arrival> {
        if self.stamps.insert(stamp) {
            if self.order.len() >= MAX_CALLS
                && let Some(oldest) = self.order.pop_front()
            {
                self.arrivals.remove(&oldest);
            }
            self.order.push_back(stamp);
            self.arrivals.insert(stamp, arrival);
        }
        self.arrivals.get_mut(&stamp)
    }

    fn first_arrival(&self, stamp: Instant) -> Option<&Arrival> {
        self.arrivals.get(&stamp)
    }

    fn has_received(&self, stamp: Instant) -> bool {
        self.stamps.contains(&stamp) || self.earlier_stamps.contains(&stamp)
    }
}

/// A process as the grantor of leases, in the last term that it has led.
#[derive(Debug, Default)]
pub(super) struct Lessor {
    term: Option<GroupTerm>,
    serves: bool,
    /// The end of the log and the round after the last input. A call is observed only after it was handled.
    last: Index,
    round: Round,
    /// The newest round that a quorum has answered.
    confirmed: Round,
    calls: Calls,
    /// The promises of the present input. They are checked when the ledger has the commits of this input.
    unchecked: Vec<Promise>,
    /// For each token: the instant before which the leader must not end its lease.
    owed: BTreeMap<Token, Instant>,
    /// The tokens whose end is appended.
    ended: BTreeSet<Token>,
}

impl Lessor {
    pub(super) const fn has_led(&self) -> bool {
        self.term.is_some()
    }

    fn begin_term_if_new(&mut self, now: &Now<'_>, term: GroupTerm) {
        if self.term != Some(term) {
            *self = Self {
                term: Some(term),
                last: now.replica.last().index,
                calls: std::mem::take(&mut self.calls).for_next_term(self.confirmed),
                ..Self::default()
            };
        }
    }

    pub(super) fn on_call(&mut self, now: &Now<'_>, call: &LockCall) {
        let Some(term) = now.leads() else {
            return;
        };
        // A call can share its datagram with the vote that decides the election.
        self.begin_term_if_new(now, term);
        let (sent_at, tokens) = match call {
            LockCall::Acquire { sent_at, .. } | LockCall::Wait { sent_at, .. } => (sent_at, &[][..]),
            LockCall::Renew { sent_at, tokens } => (sent_at, &tokens[..]),
            LockCall::Raise { sent_at, token, .. } => (sent_at, std::slice::from_ref(token)),
            _ => return,
        };
        let arrival = Arrival {
            local: now.local,
            round: self.round,
            last: self.last,
            has_ended: BTreeMap::new(),
        };
        let Some(arrival) = self.calls.record(sent_at.instant(), arrival) else {
            return;
        };
        for &token in tokens {
            let is_revoked = now
                .service
                .table()
                .holder(token)
                .is_some_and(|(_, holder)| holder.revoked);
            arrival
                .has_ended
                .entry(token)
                .or_insert(is_revoked || self.ended.contains(&token));
        }
    }

    pub(super) fn on_reply(&mut self, reply: &LockReply) {
        self.unchecked.extend(Promise::all_of(reply));
    }

    /// Checks the process after an input.
    pub(super) fn check(
        &mut self,
        now: &Now<'_>,
        history: &History,
        ledger: Option<&Ledger>,
    ) -> Result<(), String> {
        let (Some(term), Some(ledger)) = (now.leads(), ledger) else {
            self.unchecked.clear();
            return Ok(());
        };
        self.begin_term_if_new(now, term);
        self.round = now
            .replica
            .leadership()
            .map_or(0, |leadership| leadership.round());
        self.confirmed = history.confirmed;
        if now.service.leases().is_some() && !std::mem::replace(&mut self.serves, true) {
            self.check_restart(now, ledger)?;
        }
        for promise in std::mem::take(&mut self.unchecked) {
            self.check_promise(now, ledger, promise)?;
        }
        self.check_new_entries(now)
    }

    /// Checks that a new leader counts each lease of an earlier leader in full.
    fn check_restart(&mut self, now: &Now<'_>, ledger: &Ledger) -> Result<(), String> {
        for (_, lock) in now.service.table().locks() {
            for (token, holder) in now.service.table().holders_of(lock) {
                if ledger
                    .lease(token.0)
                    .is_some_and(|lease| lease.term < now.replica.term())
                {
                    self.owe(
                        now,
                        token,
                        now.local + with_drift(now.config, holder.ttl, 1),
                        "new leader",
                    )?;
                }
            }
        }
        Ok(())
    }

    fn check_promise(&mut self, now: &Now<'_>, ledger: &Ledger, promise: Promise) -> Result<(), String> {
        let Promise { token, lease, .. } = promise;
        check!(
            LeaseAnswersCall,
            self.calls.has_received(promise.sent_at),
            "sends {promise:?}, but has received no such call as leader (stamps, addressed replicas)"
        )?;
        let (Some(call), Some(grant)) = (self.calls.first_arrival(promise.sent_at), ledger.lease(token.0))
        else {
            return Ok(());
        };
        let granting_entry = promise.is_grant.then_some(grant.index);
        let precedes_grant = call.precedes(granting_entry);
        let require = |holds, rule: Rule| check!(rule, holds, "sends {promise:?} for a call with {call:?}");
        let is_short = Duration::from_millis(lease.into()) <= now.config.waiter_ttl;
        let holder = now.service.table().holder(token);
        require(
            is_short || !(promise.is_grant && grant.queued),
            Rule::QueueGrantIsShort,
        )?;
        require(
            holder.is_none_or(|(_, holder)| lease <= holder.ttl),
            Rule::LeaseIsWithinCommittedTtl,
        )?;
        // The other rules compare the reply with the arrival of the call in this term.
        let quorum_rule = match promise.is_grant {
            true => Rule::GrantNeedsLaterQuorum,
            false => Rule::RenewalNeedsLaterRound,
        };
        if quorum_rule
            .is_excused(!precedes_grant && self.calls.was_answerable(promise.sent_at, granting_entry))
        {
            return Ok(());
        }
        require(precedes_grant || self.confirmed > call.round, quorum_rule)?;
        require(
            promise.is_grant || call.has_ended.get(&token) != Some(&true),
            Rule::EndedLeaseIsNotRenewed,
        )?;
        require(
            is_short || !promise.is_grant || precedes_grant,
            Rule::RepeatedGrantIsShort,
        )?;
        if holder.is_none() {
            return Ok(());
        }
        self.owe(
            now,
            token,
            call.local + with_drift(now.config, lease, 1),
            "leader's clock",
        )
    }

    /// Records that a lease lasts until then, and checks that the leader's deadline covers all such records.
    fn owe(&mut self, now: &Now<'_>, token: Token, until: Instant, rule: &str) -> Result<(), String> {
        let owed = self.owed.entry(token).or_insert(until);
        let rule = if *owed > until { "never earlier" } else { rule };
        *owed = until.max(*owed);
        let deadline = now.service.leases().and_then(|leases| leases.deadline(token));
        check!(
            LeaderCoversPromises,
            deadline >= Some(*owed),
            "ends the lease of {token} at {deadline:?}, before {owed:?} ({rule})"
        )
    }

    fn check_new_entries(&mut self, now: &Now<'_>) -> Result<(), String> {
        let last = now.replica.last().index;
        let indexes = std::mem::replace(&mut self.last, last) + 1..=last;
        for entry in indexes.filter_map(|index| now.replica.log()?.get(index)) {
            let raft::Command::Data(data) = &entry.command else {
                continue;
            };
            let token = match Change::from_entry(data) {
                Some(Change::Expire { token }) => {
                    let owed = self.owed.get(&token).copied().unwrap_or_default();
                    check!(
                        LeaseExpiresAfterPromises,
                        owed <= now.local,
                        "ends the lease of {token} at {:?}, before {owed:?} (leader's clock)",
                        now.local
                    )?;
                    token
                }
                Some(Change::Grant { offer, .. }) => {
                    check!(
                        QueueGrantIsShort,
                        Duration::from_millis(offer.lease.into()) <= now.config.waiter_ttl,
                        "appends {offer:?} for a waiter (first lease)"
                    )?;
                    continue;
                }
                Some(Change::Release { token, .. }) => token,
                Some(Change::DropOwner { node }) => {
                    let owner = now.world.find(node).map(|index| now.world.process(index));
                    check!(
                        OnlyLeaverLosesLocks,
                        owner.is_none_or(|owner| owner.leaving.is_some()),
                        "frees the locks of {node}, which has not begun to leave (failed owners)"
                    )?;
                    continue;
                }
                _ => continue,
            };
            self.ended.insert(token);
        }
        Ok(())
    }
}

/// A local lease that has to come from the entry of its grant.
#[derive(Debug)]
struct FromLog {
    token: Token,
    until: Instant,
    /// The group of the holder's replica, and its commit index.
    group: Option<GroupId>,
    commit: Index,
}

/// A process as the holder of leases.
#[derive(Debug, Default)]
pub(super) struct Holder {
    /// For each token: the latest end that a received reply allows.
    allowed: BTreeMap<Token, Instant>,
    /// The token and the last reported end of each lock that the application holds.
    held: BTreeMap<LockId, (Token, Instant)>,
    /// The leases that no reply allows. They are checked when the ledger has the commits of this input.
    from_log: Vec<FromLog>,
}

impl Holder {
    pub(super) fn on_reply(&mut self, now: &Now<'_>, reply: &LockReply) {
        for Promise {
            token,
            sent_at,
            lease,
            ..
        } in Promise::all_of(reply)
        {
            let allowed = self.allowed.entry(token).or_default();
            *allowed = (sent_at + with_drift(now.config, lease, -1)).max(*allowed);
        }
    }

    pub(super) fn on_command(&mut self, command: &Command) {
        match *command {
            Command::Unlock { id, .. } | Command::FinishRun { id, .. } => _ = self.held.remove(&id),
            Command::SetLockTtl {
                id,
                result: Ok(until),
                ..
            } => _ = self.held.entry(id).and_modify(|held| held.1 = until),
            _ => {}
        }
    }

    /// Handles an event. If `sees_replies`, a received reply or a committed entry has to allow the reported end of a lease.
    pub(super) fn on_event(&mut self, now: &Now<'_>, event: &LockEvent, sees_replies: bool) {
        let (id, token, until) = match *event {
            LockEvent::Granted { id, token, until, .. } => (id, Token(token), until),
            LockEvent::Renewed { id, until } => match self.held.get(&id) {
                Some(&(token, _)) => (id, token, until),
                None => return,
            },
            LockEvent::Lost { id, .. } | LockEvent::Released { id } => {
                self.held.remove(&id);
                return;
            }
            _ => return,
        };
        self.held.insert(id, (token, until));
        let allowed = self.allowed.get(&token);
        if !Rule::LeaseNeedsReply.is_excused(!sees_replies) && allowed < Some(&until) {
            let (group, commit) = (now.replica.group(), now.replica.commit());
            self.from_log.push(FromLog {
                token,
                until,
                group,
                commit,
            });
        }
    }

    /// Checks each lease without a reply against the entry that has granted its token.
    pub(super) fn check(&mut self, now: &Now<'_>, ledgers: &BTreeMap<GroupId, Ledger>) -> Result<(), String> {
        for lease in std::mem::take(&mut self.from_log) {
            let grant = lease
                .group
                .and_then(|group| ledgers.get(&group)?.lease(lease.token.0));
            let offer = grant
                .filter(|grant| grant.index <= lease.commit)
                .and_then(|grant| grant.offer);
            let allowed =
                offer.map(|offer| offer.sent_at.instant() + with_drift(now.config, offer.lease, -1));
            check!(
                LeaseNeedsReply,
                allowed >= Some(lease.until),
                "has {lease:?} without a reply, and its entry allows {allowed:?} (lease in the log, holder's clock)"
            )?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records a copy of a call while the leader's clock stands still. Returns the round of the first copy.
    fn record(calls: &mut Calls, stamp: u64, round: Round) -> Option<Round> {
        let arrival = Arrival {
            local: Instant::ZERO,
            round,
            last: 0,
            has_ended: BTreeMap::new(),
        };
        let first = calls.record(Instant::from_millis(stamp), arrival)?;
        Some(first.round)
    }

    #[test]
    fn second_copy_never_counts_as_first_when_clock_stands_still() {
        let mut calls = Calls::default();
        for stamp in 0..=MAX_CALLS as u64 {
            assert_eq!(record(&mut calls, stamp, 1), Some(1));
        }
        assert_eq!(record(&mut calls, 0, 2), None);
        for stamp in 1..=MAX_CALLS as u64 {
            assert_eq!(record(&mut calls, stamp, 2), Some(1));
        }
    }

    #[test]
    fn copy_counts_as_first_when_it_arrives_in_next_term() {
        let mut calls = Calls::default();
        record(&mut calls, 5, 9);
        let mut calls = calls.for_next_term(9);
        assert!(calls.has_received(Instant::from_millis(5)));
        assert!(!calls.has_received(Instant::from_millis(6)));
        assert_eq!(record(&mut calls, 5, 1), Some(1));
    }

    #[test]
    fn call_was_answerable_only_when_its_term_had_later_round_or_grant() {
        let stamp = Instant::from_millis(5);
        for (confirmed, grant, expected) in [
            (9, None, false),
            (10, None, true),
            (9, Some(0), false),
            (9, Some(1), true),
        ] {
            let mut calls = Calls::default();
            record(&mut calls, 5, 9);
            assert!(!calls.was_answerable(stamp, grant));
            let calls = calls.for_next_term(confirmed);
            assert_eq!(
                calls.was_answerable(stamp, grant),
                expected,
                "{confirmed} {grant:?}"
            );
        }
    }
}
