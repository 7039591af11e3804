//! Lock client of a node: its requests, its locks, and the ends of their leases.
//!
//! The client has deadlines, but no clock. Its caller passes the time and the current leader.

mod acquires;
mod leases;
mod queries;
mod records;
mod releases;
mod replies;
mod runs;
mod stopping;
#[cfg(test)]
mod tests;

use super::Actions;
use super::call::{Grant, LockCall, LockReply, LockSpec};
use super::key::Key;
use super::numbers::{RequestNumber, Token};
use super::outcome::{LockError, LockEvent, LockId, LostReason};
use crate::base::{Duration, GroupId, Instant, ReplicaId, Rtt};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use queries::PendingQueries;
use records::Records;
use releases::PendingReleases;

/// First and maximum interval between retransmissions of a call. The first is shorter if the leader is known to be fast.
const RESEND_AFTER: Duration = Duration::from_millis(200);
const MAX_RESEND_AFTER: Duration = Duration::from_secs(1);
/// Time without a direct reply from the leader after which other nodes relay the calls.
const RELAY_AFTER: Duration = Duration::from_millis(400);
/// Time after which a request without a reply counts as unanswered.
const UNANSWERED_AFTER: Duration = Duration::from_secs(1);
/// Maximum number of open lock requests. The same limit applies to watches, and to other queries.
pub(super) const MAX_OPEN_REQUESTS: usize = 1024;

/// When a lock request ends without a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Deadline {
    /// While no leader has answered it.
    pub answer: Instant,
    /// While it waits in the queue.
    pub queue: Instant,
}

/// Lock request that is not granted yet.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct PendingAcquire {
    id: LockId,
    spec: LockSpec,
    /// When the request got its current number. Replies with an earlier `sent_at` are invalid.
    numbered_at: Instant,
    /// `None` if it has no time limit.
    deadline: Option<Deadline>,
    /// Whether the leader has queued the request.
    queued: bool,
    /// Number of acquires sent under the current number; 2 stands for more.
    copies: u8,
    send_at: Instant,
    backoff: Duration,
}

/// Lock that this node holds.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Held {
    id: LockId,
    key: Key,
    group: GroupId,
    /// When the request got its number. Replies with an earlier `sent_at` are invalid.
    numbered_at: Instant,
    /// Requested length of the lease, in milliseconds.
    ttl: u32,
    /// End of the local lease.
    until: Instant,
    renew_at: Instant,
    /// When two thirds of the lease have passed without a renewal, and whether that was reported.
    risk_at: Instant,
    at_risk: bool,
    /// Whether a longer `ttl` still has to be confirmed by the leader.
    raising: bool,
    /// Whether another group granted the lock, and the current group has not renewed it yet.
    moved: bool,
    /// Whether the replica that was granted the lock has ended. No leader takes calls about the lock then.
    abandoned: bool,
    /// Why the lease is no longer renewed; `None` if it is renewed.
    end_reason: Option<LostReason>,
}

/// Lock client of one node.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
pub struct Client {
    /// Last number used. Lock ids and request numbers share this counter.
    last_number: RequestNumber,
    drift_permille: u16,
    max_ttl: u32,
    /// Whether locks and requests move to the group that takes over. Only groups without `cluster_size` do this.
    may_move: bool,
    /// By request number.
    acquires: BTreeMap<RequestNumber, PendingAcquire>,
    /// By token.
    held: BTreeMap<Token, Held>,
    /// Token of each held lock.
    tokens: BTreeMap<LockId, Token>,
    /// Held locks by the time when each is due.
    due: BTreeSet<(Instant, Token)>,
    releases: PendingReleases<Token>,
    cancels: PendingReleases<RequestNumber>,
    queries: PendingQueries,
    records: Records,
    /// Held locks whose runs have finished. Each is released when the group has committed its record.
    finishing: BTreeSet<LockId>,
    /// Highest revoked token of a group, and when the latest revocation arrived. The grant of a revoked lock may
    /// arrive later.
    highest_revoked: Option<(GroupId, Token, Instant)>,
    leader: Option<(GroupId, ReplicaId)>,
    /// When the first call was sent since the last direct reply of the leader.
    unanswered_since: Option<Instant>,
    /// Time that the leader needs to answer an acquire.
    rtt: Rtt,
}

impl Client {
    /// Applies the settings of the cluster: maximum lease in milliseconds, maximum clock drift in thousandths, and
    /// whether locks and requests move to the group that takes over.
    ///
    /// Requests that were not sent yet get at most the new `max_ttl`.
    pub fn apply_settings(&mut self, max_ttl: u32, drift_permille: u16, may_move: bool) {
        self.max_ttl = max_ttl;
        self.drift_permille = drift_permille;
        self.may_move = may_move;
        for acquire in self.acquires.values_mut().filter(|acquire| acquire.copies == 0) {
            acquire.spec.ttl = acquire.spec.ttl.min(max_ttl);
        }
    }

    /// Returns the maximum length of a lease, in milliseconds.
    pub const fn max_ttl(&self) -> u32 {
        self.max_ttl
    }

    /// Releases a lock, or cancels a request, a query or a watch.
    ///
    /// **SAFETY (local lease ends first)** The local lease ends before the first release is sent.
    pub fn release(&mut self, now: Instant, id: LockId, out: &mut Actions) -> Result<(), LockError> {
        if let Some(token) = self.token_of(id) {
            let held = self.give_back(now, token).ok_or(LockError::UnknownId)?;
            // After a pause, the lease may have ended unnoticed. Then the lock was lost before it was released.
            let reason = held.end_reason.unwrap_or(LostReason::Expired);
            out.events.push(match held.until <= now {
                true => LockEvent::Lost {
                    id,
                    token: token.0,
                    reason,
                },
                false => LockEvent::Released { id },
            });
            return Ok(());
        }
        if self.queries.cancel(id, out) {
            return Ok(());
        }
        let request = self.request_of(id).ok_or(LockError::UnknownId)?;
        self.cancel_request(now, request);
        let error = LockError::Cancelled;
        out.events.push(LockEvent::Failed { id, error });
        Ok(())
    }

    /// **SAFETY (abandon)** Tells all holders to stop, because the replica ends. Each local lease stays until it is
    /// released or expires, because its holder may rely on the end that it was told. The next replica repeats the open
    /// requests.
    pub fn abandon_group(&mut self, now: Instant, reason: LostReason, out: &mut Actions) {
        self.expire_leases(now, out);
        for token in self.held_tokens() {
            self.stop_holder(token, reason, out);
            self.change(token, |held| {
                held.abandoned = true;
                held.renew_at = Instant::FAR_FUTURE;
            });
        }
        self.releases.clear();
        self.cancels.clear();
        let requests: Vec<RequestNumber> = self.acquires.keys().copied().collect();
        self.renumber(now, &requests);
    }

    /// Stops all holders and ends all requests of an observer that may no longer use locks.
    ///
    /// The cluster was restarted with `allow_observers` off. It has no locks of this node, so nothing is released.
    pub fn deny_access(&mut self, now: Instant, out: &mut Actions) {
        self.abandon_group(now, LostReason::Abandoned, out);
        self.fail_requests(now, LockError::Observer, out);
        self.queries.fail_all(LockError::Observer, out);
    }

    /// Sets the leader that receives the calls; `None` if it is unknown.
    pub fn set_leader(&mut self, now: Instant, leader: Option<(GroupId, ReplicaId)>) {
        if self.leader == leader {
            return;
        }
        (self.leader, self.rtt) = (leader, Rtt::default());
        self.unanswered_since = None;
        if let Some((group, _)) = leader.filter(|_| self.may_move) {
            self.move_to(now, group);
        }
        // The new leader has received no keepalives yet. They are sent soon, but not all at the same time.
        for (request, acquire) in &mut self.acquires {
            acquire.send_at = acquire.send_at.min(now + Duration::from_millis(request.0 % 16));
            acquire.backoff = RESEND_AFTER;
        }
        self.releases.restart(now);
        self.cancels.restart(now);
        self.queries.resend(now);
        self.records.resend(now);
        let overdue: Vec<_> = self
            .held
            .iter()
            .filter(|(_, held)| held.renew_at <= now + held.resend_after())
            .map(|(&token, _)| token)
            .collect();
        for token in overdue {
            self.change(token, |held| held.renew_at = now);
        }
    }

    /// Records a reply that was not relayed by another node.
    pub(crate) fn on_direct_reply(&mut self, now: Instant, from: ReplicaId, reply: &LockReply) {
        if self.leader.is_none_or(|(_, leader)| leader != from) {
            return;
        }
        self.unanswered_since = None;
        let (request, sent_at) = match *reply {
            LockReply::Granted(Grant { request, sent_at, .. }) => (request, Some(sent_at.instant())),
            LockReply::Queued { request } | LockReply::Denied { request, .. } => (request, None),
            _ => return,
        };
        if let Some(acquire) = self.acquires.get(&request).filter(|acquire| !acquire.queued) {
            self.rtt.sample(now - sent_at.unwrap_or(acquire.numbered_at));
        }
    }

    /// Returns the time until the first retransmission of an acquire, a release or a cancel.
    fn resend_after(&self) -> Duration {
        self.rtt.timeout(0).min(RESEND_AFTER)
    }

    /// Returns whether the leader does not answer directly. Other nodes may still reach it.
    pub(crate) fn needs_relay(&self, now: Instant) -> bool {
        self.unanswered_since
            .is_some_and(|since| now - since >= RELAY_AFTER)
    }

    /// Ends expired leases and requests, and sends the calls that are due.
    pub fn handle_timeout(&mut self, now: Instant, out: &mut Actions) {
        self.expire_leases(now, out);
        let timed_out: Vec<_> = self
            .acquires
            .iter()
            .filter(|(_, acquire)| acquire.ends_at().is_some_and(|at| at <= now))
            .map(|(&request, _)| request)
            .collect();
        for request in timed_out {
            if let Some(id) = self.acquires.get(&request).map(|acquire| acquire.id) {
                self.cancel_request(now, request);
                let error = LockError::Timeout;
                out.events.push(LockEvent::Failed { id, error });
            }
        }
        self.renew(now, out);
        // Releases go first, because the next request may be for the same lock.
        self.expedite_releases(now);
        self.send_releases(now, out);
        self.send_acquires(now, out);
        self.queries.send_due(now, out);
        self.records.send_due(now, out);
        if !out.calls.is_empty() {
            self.unanswered_since = self.unanswered_since.or(Some(now));
        }
    }

    /// Returns when [`handle_timeout`](Self::handle_timeout) has to be called next.
    pub fn poll_timeout(&self) -> Option<Instant> {
        let acquires = self.acquires.values();
        let acquires = acquires.map(|acquire| {
            acquire
                .ends_at()
                .map_or(acquire.send_at, |at| at.min(acquire.send_at))
        });
        let held = self.due.first().map(|&(at, _)| at);
        let times = held
            .into_iter()
            .chain(acquires)
            .chain(self.queries.next_timeout());
        let times = times
            .chain(self.releases.next_timeout())
            .chain(self.cancels.next_timeout())
            .chain(self.records.next_timeout());
        times.min()
    }
}
