//! The premises behind the claim that a local lease ends before its lock becomes free.

use super::{GroupTerm, History, Now};
use crate::checkers::Rule;
use crate::checkers::consensus::ledger::Ledger;
use quorate_core::internal::GroupId;
use quorate_core::locks::{Change, Grant, LockCall, LockReply, Token};
use quorate_core::raft::{self, Index, Round};
use quorate_core::{Config, Duration, Instant, LockEvent, LockId};
use quorate_sim::lab::Command;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Maximum number of calls that are kept for a leader. A reply to an older call is not checked.
const MAX_CALLS: usize = 1024;

/// Returns a length in milliseconds as a duration, extended by the maximum drift.
fn plus_drift(config: &Config, millis: u32) -> Duration {
    let permille = 1000 + u64::from(config.drift_permille);
    Duration::from_micros(u64::from(millis) * permille)
}

/// Returns a length in milliseconds as a duration, shortened by the maximum drift.
fn minus_drift(config: &Config, millis: u32) -> Duration {
    let permille = u64::from(config.drift_permille).abs_diff(1000);
    Duration::from_micros(u64::from(millis) * permille)
}

/// A lease that a reply promises.
#[derive(Clone, Copy, Debug)]
struct Promise {
    token: Token,
    /// The stamp of the call that the reply answers.
    sent_at: Instant,
    /// The length of the lease, in milliseconds.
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
    /// For each token that the calls renew, whether its end or revocation had already been appended.
    has_ended: BTreeMap<Token, bool>,
}

impl Arrival {
    /// Returns whether the call arrived before `grant`, the entry that grants its lock, was appended.
    /// Committing that entry then proves a quorum after the call, just as a round does.
    fn precedes(&self, grant: Option<Index>) -> bool {
        grant.is_some_and(|index| index > self.last)
    }
}

/// The calls of a term that has ended.
#[derive(Debug)]
struct PastTerm {
    arrivals: BTreeMap<Instant, Arrival>,
    /// The last round that a quorum answered in that term.
    confirmed: Round,
}

/// The calls that a leader has received, by stamp. Two clients rarely use the same stamp, and when they do,
/// it only weakens the checks.
#[derive(Debug, Default)]
struct Calls {
    /// The first arrivals of the last [`MAX_CALLS`] calls of this term.
    arrivals: BTreeMap<Instant, Arrival>,
    /// The keys of `arrivals`, oldest first. The leader's clock cannot provide this order because it may be
    /// frozen.
    order: VecDeque<Instant>,
    /// The stamps of all calls of this term.
    stamps: BTreeSet<Instant>,
    /// The stamps of earlier terms. They are kept because a reply can wait in the outbox.
    earlier_stamps: BTreeSet<Instant>,
    past_terms: Vec<PastTerm>,
}

impl Calls {
    /// Ends a term in which a quorum has answered the round `confirmed`.
    fn for_next_term(mut self, confirmed: Round) -> Self {
        self.earlier_stamps.extend(self.stamps);
        self.past_terms.push(PastTerm {
            arrivals: self.arrivals,
            confirmed,
        });
        Self {
            earlier_stamps: self.earlier_stamps,
            past_terms: self.past_terms,
            ..Self::default()
        }
    }

    /// Returns whether the process was entitled to answer this call in an earlier term. Such a reply can wait
    /// for a session until the process leads again. If the reply is a grant, `grant` is the entry that grants
    /// the lock.
    fn was_answerable(&self, stamp: Instant, grant: Option<Index>) -> bool {
        self.past_terms.iter().any(|past| {
            let arrival = past.arrivals.get(&stamp);
            arrival.is_some_and(|arrival| past.confirmed > arrival.round || arrival.precedes(grant))
        })
    }

    /// Records a copy of a call. Returns the arrival of its first copy, if that is still kept.
    fn record(&mut self, stamp: Instant, arrival: Arrival) -> Option<&mut Arrival> {
        let is_first_copy = self.stamps.insert(stamp);
        if is_first_copy {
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
    /// The end of the log and the round as of the previous input, since a call is observed only after it has
    /// been handled.
    last: Index,
    round: Round,
    /// The newest round that a quorum has answered.
    confirmed: Round,
    calls: Calls,
    /// The promises made during the current input. They are checked once the ledger has that input's commits.
    unchecked: Vec<Promise>,
    /// For each token, the earliest instant at which the leader may end its lease.
    owed: BTreeMap<Token, Instant>,
    /// The tokens whose end has been appended to the log.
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
            LockCall::Acquire { sent_at, .. }
            | LockCall::Acquires { sent_at, .. }
            | LockCall::Wait { sent_at, .. } => (sent_at, &[][..]),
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

        // Only a token's state when it is first named counts, so later copies of the call change nothing.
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

        if now.service.leases().is_some() && !self.serves {
            self.serves = true;
            self.check_restart(now, ledger)?;
        }

        for promise in std::mem::take(&mut self.unchecked) {
            self.check_promise(now, ledger, promise)?;
        }
        self.check_new_entries(now)
    }

    /// Checks that a new leader grants each lease from an earlier term its full length again.
    fn check_restart(&mut self, now: &Now<'_>, ledger: &Ledger) -> Result<(), String> {
        let table = now.service.table();
        for (_, lock) in table.locks() {
            for (token, holder) in table.holders_of(lock) {
                let is_inherited = ledger
                    .lease(token.0)
                    .is_some_and(|lease| lease.term < now.replica.term());
                if is_inherited {
                    let until = now.local + plus_drift(now.config, holder.ttl);
                    self.owe(now, token, until, "new leader")?;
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

        let Some(call) = self.calls.first_arrival(promise.sent_at) else {
            return Ok(());
        };
        let Some(grant) = ledger.lease(token.0) else {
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

        // The remaining rules compare the reply with the call's arrival in this term, so they do not apply to
        // a reply that is left over from an earlier one.
        let quorum_rule = if promise.is_grant {
            Rule::GrantNeedsLaterQuorum
        } else {
            Rule::RenewalNeedsLaterRound
        };
        let is_left_over = !precedes_grant && self.calls.was_answerable(promise.sent_at, granting_entry);
        if quorum_rule.is_excused(is_left_over) {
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
            call.local + plus_drift(now.config, lease),
            "leader's clock",
        )
    }

    /// Records that a lease must last until `until`, and checks that the leader's deadline covers everything
    /// owed so far.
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
        let first = self.last + 1;
        self.last = now.replica.last().index;

        let entries = (first..=self.last).filter_map(|index| now.replica.log()?.get(index));
        let appended = entries.filter_map(|entry| match &entry.command {
            raft::Command::Data(data) => Change::from_entry(data),
            _ => None,
        });

        // A change counts from when it is decided, even if it still waits for its entry.
        for change in appended.flatten().chain(now.service.batch().iter().cloned()) {
            match change {
                Change::Expire { token } => {
                    let owed = self.owed.get(&token).copied().unwrap_or_default();
                    check!(
                        LeaseExpiresAfterPromises,
                        owed <= now.local,
                        "ends the lease of {token} at {:?}, before {owed:?} (leader's clock)",
                        now.local
                    )?;
                    self.ended.insert(token);
                }
                Change::Grant { offer, .. } => {
                    check!(
                        QueueGrantIsShort,
                        Duration::from_millis(offer.lease.into()) <= now.config.waiter_ttl,
                        "appends {offer:?} for a waiter (first lease)"
                    )?;
                }
                Change::Release { token, .. } => {
                    self.ended.insert(token);
                }
                Change::DropOwner { node } => {
                    let owner = now.world.find(node).map(|index| now.world.process(index));
                    check!(
                        OnlyLeaverLosesLocks,
                        owner.is_none_or(|owner| owner.leaving.is_some()),
                        "frees the locks of {node}, which has not begun to leave (failed owners)"
                    )?;
                }
                _ => {}
            }
        }
        Ok(())
    }
}

/// A local lease that no reply accounts for, so it must come from the log entry that granted it.
#[derive(Debug)]
struct FromLog {
    token: Token,
    until: Instant,
    /// The group of the holder's replica, and its commit index.
    group: Option<GroupId>,
    commit: Index,
}

/// Whether the checker sees every reply that a process receives to its lock calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReplyVisibility {
    Visible,
    Hidden,
}

/// A process as the holder of leases.
#[derive(Debug, Default)]
pub(super) struct Holder {
    /// For each token, the latest end that a received reply allows.
    allowed: BTreeMap<Token, Instant>,
    /// The token of each lock that the application holds.
    held: BTreeMap<LockId, Token>,
    /// The leases that no reply allows. They are checked once the ledger has the current input's commits.
    from_log: Vec<FromLog>,
}

impl Holder {
    pub(super) fn on_reply(&mut self, now: &Now<'_>, reply: &LockReply) {
        for promise in Promise::all_of(reply) {
            let until = promise.sent_at + minus_drift(now.config, promise.lease);
            let allowed = self.allowed.entry(promise.token).or_default();
            *allowed = until.max(*allowed);
        }
    }

    /// Handles a reply that a process sends although it has never led. Its leases have to come from the log too.
    pub(super) fn on_sponsored(&mut self, now: &Now<'_>, group: GroupId, reply: &LockReply) {
        for promise in Promise::all_of(reply) {
            self.from_log.push(FromLog {
                token: promise.token,
                until: promise.sent_at + minus_drift(now.config, promise.lease),
                group: Some(group),
                commit: now.replica.commit(),
            });
        }
    }

    pub(super) fn on_command(&mut self, command: &Command) {
        if let Command::Unlock { id, .. } | Command::FinishRun { id, .. } = command {
            self.held.remove(id);
        }
    }

    /// Handles an event. If replies are visible, the reported end of a lease must be allowed by a received
    /// reply or a committed entry.
    pub(super) fn on_event(&mut self, now: &Now<'_>, event: &LockEvent, replies: ReplyVisibility) {
        let (id, token, until) = match *event {
            LockEvent::Granted { id, token, until, .. } => (id, Token(token), until),
            LockEvent::Renewed { id, until, .. } => match self.held.get(&id) {
                Some(&token) => (id, token, until),
                None => return,
            },
            LockEvent::Lost { id, .. } | LockEvent::Released { id, .. } => {
                self.held.remove(&id);
                return;
            }
            _ => return,
        };
        self.held.insert(id, token);

        if Rule::LeaseNeedsReply.is_excused(replies == ReplyVisibility::Hidden) {
            return;
        }
        if self.allowed.get(&token) < Some(&until) {
            self.from_log.push(FromLog {
                token,
                until,
                group: now.replica.group(),
                commit: now.replica.commit(),
            });
        }
    }

    /// Checks each lease without a reply against the entry that granted its token.
    pub(super) fn check(&mut self, now: &Now<'_>, ledgers: &BTreeMap<GroupId, Ledger>) -> Result<(), String> {
        for lease in std::mem::take(&mut self.from_log) {
            // The holder can only rely on an entry that it knew to be committed.
            let grant = lease
                .group
                .and_then(|group| ledgers.get(&group)?.lease(lease.token.0));
            let offer = grant
                .filter(|grant| grant.index <= lease.commit)
                .and_then(|grant| grant.offer);

            let allowed = offer.map(|offer| offer.sent_at.instant() + minus_drift(now.config, offer.lease));
            check!(
                LeaseNeedsReply,
                allowed >= Some(lease.until),
                "has {lease:?} without a reply, and its entry allows {allowed:?} \
                 (lease in the log, holder's clock)"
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
