//! Lock requests that have not been granted yet, and their cancellation.

use super::backlog::Backlog;
use super::link::Link;
use super::{Actions, MAX_RESEND_AFTER, RESEND_AFTER, RESEND_BACKOFF};
use crate::base::{Backoff, Duration, Instant, RisingMap};
use crate::locks::call::{Denial, Grant, LockCall, LockReply, LockSpec};
use crate::locks::error::LockError;
use crate::locks::key::Key;
use crate::locks::limits::{MAX_LIST, MAX_OPEN, MAX_OPEN_REQUESTS, MAX_OWN_WAITERS, MAX_REQUESTS_PER_KEY};
use crate::locks::numbers::{LockId, RequestNumber, SentAt};
use crate::locks::outcome::LockEvent;
use crate::locks::request::Deadline;
use alloc::vec::Vec;

/// A new request delays its first retransmission by one more timeout for every `BURST` open requests.
const BURST: u32 = 32;
/// Time after which a request without a reply counts as unanswered.
const UNANSWERED_AFTER: Duration = Duration::from_secs(1);
/// Minimum time between the acquires for two successive new numbers. If every denial is lost, the leader
/// answers the second copy of each acquire with `Cancelled`, and the request would be renumbered on every
/// round trip.
const RENUMBER_AFTER: Duration = Duration::from_millis(10);

/// Keepalives that are due within this time are sent early, along with other calls.
const KEEPALIVE_SLACK: Duration = Duration::from_millis(100);

/// The parts of a request that its local lease needs once it is granted.
#[derive(Clone, Copy, Debug)]
pub(super) struct OpenRequest<'a> {
    pub(super) id: LockId,
    pub(super) spec: &'a LockSpec,
    pub(super) numbered_at: Instant,
    pub(super) is_resumable: bool,
}

/// A lock request that has been neither granted nor failed.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Acquire {
    id: LockId,
    spec: LockSpec,
    /// When the request got its current number. Replies with an earlier `sent_at` are invalid.
    numbered_at: Instant,
    /// `None` if the request has no time limit.
    deadline: Option<Deadline>,
    is_resumable: bool,
    /// Whether the request would wait in the queue if this node had room for another waiter.
    is_crowded_out: bool,
    /// Whether the leader has queued the request.
    queued: bool,
    /// Number of acquires sent under the current number; saturates at 2.
    copies: u8,
    /// When to send the next acquire or, once queued, the next keepalive.
    send_at: Instant,
    backoff: Backoff,
}

impl Acquire {
    /// Returns when the request times out. A request with a short wait still gets a free lock, because the
    /// first answer has its own deadline.
    fn ends_at(&self) -> Option<Instant> {
        let deadline = self.deadline?;
        if self.queued {
            Some(deadline.queue)
        } else {
            Some(deadline.queue.max(deadline.answer))
        }
    }

    /// Returns whether the caller wants to wait out a temporary problem.
    const fn is_patient(&self) -> bool {
        self.spec.wait || self.is_crowded_out
    }

    fn has_timed_out(&self, now: Instant) -> bool {
        self.ends_at().is_some_and(|at| at <= now)
    }

    /// Returns the interval between a waiter's keepalives.
    fn keepalive_interval(&self) -> Duration {
        Duration::from_millis(u64::from(self.spec.ttl / 4).min(1000))
    }
}

/// The requests that the group may still grant.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
pub(super) struct Acquires {
    open: RisingMap<RequestNumber, Acquire>,
    cancels: Backlog<RequestNumber>,
}

impl Acquires {
    pub(super) fn insert(
        &mut self,
        now: Instant,
        request: RequestNumber,
        mut spec: LockSpec,
        deadline: Option<Deadline>,
        link: &Link,
    ) {
        // Without room for another waiter, the request can still get a free lock.
        let is_crowded_out = spec.wait && self.has_at_least(MAX_OWN_WAITERS, |acquire| acquire.spec.wait);
        spec.wait &= !is_crowded_out;

        // The leader answers a burst in order, and retransmitting all of it would only delay the answers.
        let first_retry = RESEND_AFTER.min(link.resend_after() * (1 + self.open.len() as u32 / BURST));

        let acquire = Acquire {
            id: request.id(),
            spec,
            numbered_at: now,
            deadline,
            is_resumable: false,
            is_crowded_out,
            queued: false,
            copies: 0,
            send_at: now,
            backoff: Backoff::new(first_retry, MAX_RESEND_AFTER),
        };
        let previous = self.open.insert(request, acquire);
        debug_assert!(previous.is_none(), "a number is used once");
    }

    pub(super) fn get(&self, request: RequestNumber) -> Option<OpenRequest<'_>> {
        self.open.get(&request).map(|acquire| OpenRequest {
            id: acquire.id,
            spec: &acquire.spec,
            numbered_at: acquire.numbered_at,
            is_resumable: acquire.is_resumable,
        })
    }

    pub(super) fn make_resumable(&mut self, id: LockId) {
        if let Some(acquire) = self.open.get_mut(&RequestNumber(id.0)) {
            acquire.is_resumable = true;
        }
    }

    /// Returns the key of a request, even if the request was cancelled.
    pub(super) fn key_of(&self, request: RequestNumber) -> Option<Key> {
        let key = self.open.get(&request).map(|acquire| &acquire.spec.key);
        key.or_else(|| self.cancels.key(request)).cloned()
    }

    /// Removes a request that needs no cancel.
    pub(super) fn remove(&mut self, request: RequestNumber) {
        self.open.remove(&request);
    }

    pub(super) fn on_queued(&mut self, now: Instant, request: RequestNumber) {
        // Further copies of the reply may be stale, so they must not delay a keepalive.
        if let Some(acquire) = self.open.get_mut(&request)
            && !acquire.queued
        {
            acquire.queued = true;
            acquire.send_at = now + acquire.keepalive_interval();
        }
    }

    /// Brings a waiter's next keepalive forward, because only a new call gets a new lease and the lock sits
    /// idle until then. Pausing after the answered call keeps very short leases from making the client spin.
    pub(super) fn on_unusable_grant(&mut self, now: Instant, grant: Grant) {
        if let Some(acquire) = self.open.get_mut(&grant.request)
            && acquire.queued
        {
            let earliest = now.max(grant.sent_at.instant() + RESEND_AFTER);
            acquire.send_at = acquire.send_at.min(earliest);
        }
    }

    /// Falls back from keepalives to full acquires for the requests that the leader does not know.
    pub(super) fn on_unknown(&mut self, now: Instant, requests: &[RequestNumber]) {
        for request in requests {
            if let Some(acquire) = self.open.get_mut(request) {
                acquire.queued = false;
                acquire.send_at = now;
            }
        }
    }

    pub(super) fn on_denied(
        &mut self,
        now: Instant,
        request: RequestNumber,
        denial: Denial,
        link: &Link,
        out: &mut Actions,
    ) {
        let Some(acquire) = self.open.get_mut(&request) else {
            return;
        };

        // A node that is within its limits only has too many open requests until the group learns that some
        // have ended.
        let is_temporary = matches!(denial, Denial::NotOpen | Denial::TooManyRequests);
        if is_temporary && acquire.is_patient() {
            acquire.send_at = now + acquire.backoff.delay();
            return;
        }

        // The denial answers one copy of the acquire. Another copy may still be granted.
        acquire.copies = acquire.copies.saturating_sub(1);
        let error = match denial {
            Denial::Held { .. } if acquire.is_crowded_out => {
                LockError::TooManyWaiters(MAX_OWN_WAITERS as u32)
            }
            _ => error_of(denial, &acquire.spec),
        };
        self.fail(now, request, error, link, out);
    }

    pub(super) fn on_cancelled(&mut self, now: Instant, request: RequestNumber, last: &mut RequestNumber) {
        let was_cancelled_here = self.cancels.acknowledge(now, request);
        if !was_cancelled_here {
            // The leader has ended the request, as if this replica had departed.
            self.renumber(now, request, last);
        }
    }

    /// Returns how long the leader took, if `reply` is the first answer to an open request.
    pub(super) fn round_trip(&self, now: Instant, reply: &LockReply) -> Option<Duration> {
        let (request, sent_at) = match *reply {
            LockReply::Granted(grant) => (grant.request, Some(grant.sent_at.instant())),
            LockReply::Queued { request } | LockReply::Denied { request, .. } => (request, None),
            _ => return None,
        };
        let acquire = self.open.get(&request).filter(|acquire| !acquire.queued)?;

        match sent_at {
            Some(sent_at) => Some(now - sent_at),
            None if acquire.copies == 1 => Some(now - acquire.numbered_at),
            // Karn's rule (RFC 6298, section 3): a reply that does not identify its copy may answer any of
            // them.
            None => None,
        }
    }

    /// Retries a request under the number after `last`, because its old number can no longer be granted.
    pub(super) fn renumber(&mut self, now: Instant, request: RequestNumber, last: &mut RequestNumber) {
        let Some(old) = self.open.remove(&request) else {
            return;
        };

        // Delay a request that was only just renumbered, so that refusals cannot make the client spin.
        let is_repeated = old.id != request.id() && now - old.numbered_at < 2 * RENUMBER_AFTER;
        let acquire = Acquire {
            numbered_at: now,
            queued: false,
            copies: 0,
            send_at: if is_repeated { now + RENUMBER_AFTER } else { now },
            backoff: RESEND_BACKOFF,
            ..old
        };
        self.open.insert(last.advance(), acquire);
    }

    /// Drops the cancels of a replica that is ending, and renumbers its requests for the next replica.
    pub(super) fn abandon(&mut self, now: Instant, last: &mut RequestNumber) {
        self.cancels = Backlog::default();
        for request in self.select(|_| true) {
            self.renumber(now, request, last);
        }
    }

    pub(super) fn cancel(
        &mut self,
        now: Instant,
        id: LockId,
        link: &Link,
        out: &mut Actions,
    ) -> Result<(), LockError> {
        // A request starts out with its id as its number, and most requests keep that number.
        let (&request, _) = self
            .open
            .iter_from(RequestNumber(id.0))
            .find(|(_, acquire)| acquire.id == id)
            .ok_or(LockError::UnknownId)?;

        self.fail(now, request, LockError::Cancelled, link, out);
        Ok(())
    }

    /// Fails the requests whose deadlines have passed.
    pub(super) fn expire(&mut self, now: Instant, link: &Link, out: &mut Actions) {
        for request in self.select(|acquire| acquire.has_timed_out(now)) {
            self.fail(now, request, LockError::Timeout, link, out);
        }
    }

    /// Fails requests that no leader has queued: after their deadlines, or `at_once` if they do not wait.
    pub(super) fn fail_unanswered(
        &mut self,
        now: Instant,
        error: LockError,
        at_once: bool,
        link: &Link,
        out: &mut Actions,
    ) {
        let ends = |acquire: &Acquire| (at_once && !acquire.is_patient()) || acquire.has_timed_out(now);
        for request in self.select(|acquire| !acquire.queued && ends(acquire)) {
            self.fail(now, request, error, link, out);
        }
    }

    pub(super) fn fail_all(&mut self, now: Instant, error: LockError, link: &Link, out: &mut Actions) {
        for request in self.select(|_| true) {
            self.fail(now, request, error, link, out);
        }
    }

    /// Collects the numbers of the matching requests, so that the caller can change them in a loop.
    fn select(&self, predicate: impl Fn(&Acquire) -> bool) -> Vec<RequestNumber> {
        self.open
            .iter()
            .filter(|(_, acquire)| predicate(acquire))
            .map(|(&request, _)| request)
            .collect()
    }

    /// Fails a request, and asks the group to cancel it if a copy may get there.
    fn fail(
        &mut self,
        now: Instant,
        request: RequestNumber,
        error: LockError,
        link: &Link,
        out: &mut Actions,
    ) {
        let Some(Acquire { id, spec, copies, .. }) = self.open.remove(&request) else {
            return;
        };

        if copies > 0 {
            self.cancels
                .insert(now, request, Some(spec.key), link.resend_after());
        }
        out.events.push(LockEvent::Failed { id, error });
    }

    /// Schedules all requests and cancels to be resent to a new leader. The requests are spread over 16 ms.
    pub(super) fn resend(&mut self, now: Instant) {
        for (request, acquire) in self.open.iter_mut() {
            acquire.send_at = acquire.send_at.min(now + Duration::from_millis(request.0 % 16));
            acquire.backoff = RESEND_BACKOFF;
        }
        self.cancels.resend(now);
    }

    /// Returns the keys of the acquires that are due.
    pub(super) fn due_keys(&self, now: Instant) -> impl Iterator<Item = &Key> {
        let is_due = move |acquire: &&Acquire| !acquire.queued && acquire.send_at <= now;
        self.open.values().filter(is_due).map(|acquire| &acquire.spec.key)
    }

    /// Returns the number below which every request has ended or is queued. `last` is the last number in use.
    ///
    /// Queued requests do not count, because the group remembers all ended requests above this number.
    fn lowest_open(&self, last: RequestNumber) -> RequestNumber {
        let first_unqueued = self
            .open
            .iter()
            .find(|(_, acquire)| !acquire.queued)
            .map(|(&request, _)| request);
        let first_cancelled = self.cancels.first();

        [first_unqueued, first_cancelled]
            .into_iter()
            .flatten()
            .min()
            .unwrap_or(last.after(1))
    }

    /// Sends the cancels, acquires and keepalives that are due. `last` is the last number in use.
    pub(super) fn send_due(&mut self, now: Instant, last: RequestNumber, link: &Link, out: &mut Actions) {
        let sent_at = SentAt::new(now);
        let lowest_open = self.lowest_open(last);

        for request in self.cancels.take_due(now) {
            debug_assert!(lowest_open <= request && !self.open.contains_key(&request));
            out.calls.push(LockCall::Cancel { request, lowest_open });
        }

        if self.open.values().all(|acquire| acquire.send_at > now) {
            return;
        }

        // Without a leader, postpone the requests without counting a copy or backing off.
        if link.leader().is_none() {
            for acquire in self.open.values_mut().filter(|acquire| acquire.send_at <= now) {
                acquire.send_at = now + RESEND_AFTER;
            }
            return;
        }

        // Keepalives go first, because a burst of acquires can fill the outbox.
        self.send_keepalives(now, out);

        for (&request, acquire) in self.open.iter_mut() {
            if acquire.send_at > now {
                continue;
            }

            // The leader would refuse this number until it has acknowledged earlier requests.
            if request >= lowest_open.after(MAX_OPEN) {
                acquire.send_at = now + RESEND_AFTER;
                continue;
            }

            debug_assert!(lowest_open <= request && request <= last);
            acquire.send_at = now + acquire.backoff.advance();
            acquire.copies = (acquire.copies + 1).min(2);
            out.calls.push(LockCall::Acquire {
                sent_at,
                request,
                lowest_open,
                spec: acquire.spec.clone(),
            });
        }
    }

    /// Sends the keepalives that are due, along with those that will be due soon.
    fn send_keepalives(&mut self, now: Instant, out: &mut Actions) {
        let mut waiting = Vec::new();
        for (&request, acquire) in self.open.iter_mut() {
            if acquire.queued && acquire.send_at <= now + KEEPALIVE_SLACK {
                acquire.send_at = now + acquire.keepalive_interval();
                waiting.push(request);
            }
        }

        let sent_at = SentAt::new(now);
        for requests in waiting.chunks(MAX_LIST) {
            let requests = requests.to_vec();
            out.calls.push(LockCall::Wait { sent_at, requests });
        }
    }

    pub(super) fn next_timeout(&self) -> Option<Instant> {
        let due_at = |acquire: &Acquire| acquire.send_at.min(acquire.ends_at().unwrap_or(acquire.send_at));
        self.open
            .values()
            .map(due_at)
            .chain(self.cancels.next_timeout())
            .min()
    }

    pub(super) fn len(&self) -> usize {
        self.open.len()
    }

    /// Returns an error if there is no room for another request for this lock.
    pub(super) fn check_room(&self, key: &Key) -> Result<(), LockError> {
        if self.has_at_least(MAX_OPEN_REQUESTS, |acquire| !acquire.queued) {
            return Err(LockError::TooManyRequests);
        }
        if self.has_at_least(MAX_REQUESTS_PER_KEY, |acquire| acquire.spec.key == *key) {
            return Err(LockError::TooManyWaiters(MAX_REQUESTS_PER_KEY as u32));
        }
        Ok(())
    }

    fn has_at_least(&self, count: usize, matches: impl Fn(&Acquire) -> bool) -> bool {
        // Check the total first, which usually avoids counting.
        self.open.len() >= count && self.open.values().filter(|acquire| matches(acquire)).count() >= count
    }

    #[cfg(test)]
    pub(super) fn cancels(&self) -> usize {
        self.cancels.len()
    }

    pub(super) fn count_unanswered(&self, now: Instant) -> usize {
        let is_unanswered =
            |acquire: &&Acquire| !acquire.queued && now - acquire.numbered_at > UNANSWERED_AFTER;
        self.open.values().filter(is_unanswered).count()
    }
}

/// Returns the error that the application sees for a denial.
fn error_of(denial: Denial, spec: &LockSpec) -> LockError {
    match denial {
        Denial::Held {
            token,
            owner,
            left,
            waiting,
        } => LockError::Held {
            token: token.0,
            owner,
            left: Duration::from_millis(left.into()),
            waiting,
        },
        Denial::OtherCapacity(capacity) => LockError::OtherCapacity(capacity),
        Denial::TooManyWaiters(limit) => LockError::TooManyWaiters(limit),
        Denial::TableFull => LockError::TableFull,
        Denial::TooManyRequests => LockError::TooManyRequests,
        Denial::Invalid => LockError::Units {
            units: spec.units,
            capacity: spec.capacity,
        },
        Denial::NotOpen => LockError::NotOpen,
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{at, group, raft_id, spec};
    use super::*;

    #[test]
    fn lowest_open_skips_queued_requests_but_not_cancelled_requests() {
        let (mut acquires, mut out) = (Acquires::default(), Actions::default());
        let link = Link::new(Some((group(), raft_id(1))));
        let [first, last] = [1, 2].map(RequestNumber);
        acquires.insert(at(0), first, spec(10_000), None, &link);
        acquires.insert(at(0), last, spec(10_000), None, &link);
        acquires.send_due(at(0), last, &link, &mut out);
        assert_eq!(acquires.lowest_open(last), first);
        acquires.on_queued(at(1), first);
        assert_eq!(acquires.lowest_open(last), last);
        acquires.cancel(at(2), last.id(), &link, &mut out).unwrap();
        assert_eq!(acquires.lowest_open(last), last);
        acquires.on_cancelled(at(3), last, &mut { last });
        assert_eq!(acquires.lowest_open(last), last.after(1));
    }

    #[test]
    fn reply_to_one_of_several_copies_measures_no_round_trip() {
        let (mut acquires, mut out) = (Acquires::default(), Actions::default());
        let link = Link::new(Some((group(), raft_id(1))));
        let request = RequestNumber(1);
        let queued = LockReply::Queued { request };
        acquires.insert(at(0), request, spec(10_000), None, &link);
        acquires.send_due(at(0), request, &link, &mut out);
        assert_eq!(acquires.round_trip(at(3), &queued), Some(at(3) - at(0)));
        acquires.send_due(at(500), request, &link, &mut out);
        assert_eq!(acquires.round_trip(at(503), &queued), None);
    }

    #[test]
    fn request_that_is_renumbered_again_and_again_is_paced() {
        let (mut acquires, mut out) = (Acquires::default(), Actions::default());
        let link = Link::new(Some((group(), raft_id(1))));
        let mut last = RequestNumber(1);
        acquires.insert(at(0), last, spec(10_000), None, &link);
        for millis in 0..100 {
            let sent = out.calls.len();
            acquires.send_due(at(millis), last, &link, &mut out);
            if out.calls.len() > sent {
                acquires.on_cancelled(at(millis), last, &mut last);
            }
        }
        assert_eq!(out.calls.len(), 11);
    }

    #[test]
    fn keepalives_precede_acquires() {
        let (mut acquires, mut out) = (Acquires::default(), Actions::default());
        let link = Link::new(Some((group(), raft_id(1))));
        let [first, last] = [1, 2].map(RequestNumber);
        acquires.insert(at(0), first, spec(10_000), None, &link);
        acquires.insert(at(0), last, spec(10_000), None, &link);
        acquires.on_queued(at(0), last);
        acquires.send_due(at(950), last, &link, &mut out);
        assert!(
            matches!(out.calls[..], [LockCall::Wait { .. }, LockCall::Acquire { .. }]),
            "{:?}",
            out.calls
        );
    }
}
