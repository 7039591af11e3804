//! Lock requests that are not granted yet.

use super::{
    Actions, Client, Deadline, MAX_OPEN_REQUESTS, MAX_RESEND_AFTER, PendingAcquire, RESEND_AFTER,
    UNANSWERED_AFTER,
};
use crate::base::{Duration, Instant};
use crate::locks::call::{LockCall, LockSpec};
use crate::locks::codec::MAX_LIST;
use crate::locks::key::Key;
use crate::locks::lease::MAX_OPEN;
use crate::locks::numbers::{RequestNumber, SentAt};
use crate::locks::outcome::{LockError, LockEvent, LockId};
use alloc::vec::Vec;

/// Number of open requests for which the first retransmission of a new one waits one more timeout.
const BURST: u32 = 32;

impl Client {
    /// Requests a lock.
    pub fn acquire(
        &mut self,
        now: Instant,
        spec: LockSpec,
        deadline: Option<Deadline>,
    ) -> Result<LockId, LockError> {
        if self.acquires.len() >= MAX_OPEN_REQUESTS {
            return Err(LockError::TooManyRequests);
        }
        if spec.units == 0 || spec.units > spec.capacity {
            let (units, capacity) = (spec.units, spec.capacity);
            return Err(LockError::Units { units, capacity });
        }
        self.check_ttl(spec.ttl)?;
        self.last_number = self.last_number.after(1);
        let id = LockId(self.last_number.0);
        let acquire = PendingAcquire {
            id,
            spec,
            numbered_at: now,
            deadline,
            queued: false,
            copies: 0,
            send_at: now,
            // The leader answers a burst in order, and copies of all its requests would delay it further.
            backoff: RESEND_AFTER.min(self.resend_after() * (1 + self.acquires.len() as u32 / BURST)),
        };
        self.acquires.insert(self.last_number, acquire);
        Ok(id)
    }

    pub(super) fn request_of(&self, id: LockId) -> Option<RequestNumber> {
        // Most requests still have their first number.
        if self
            .acquires
            .get(&RequestNumber(id.0))
            .is_some_and(|acquire| acquire.id == id)
        {
            return Some(RequestNumber(id.0));
        }
        let mut acquires = self.acquires.iter();
        acquires
            .find(|(_, acquire)| acquire.id == id)
            .map(|(&request, _)| request)
    }

    /// Returns the lock of a request, also if the request was cancelled.
    pub(super) fn key_of(&self, request: RequestNumber) -> Option<Key> {
        let acquire = self.acquires.get(&request).map(|acquire| &acquire.spec.key);
        acquire.or_else(|| self.cancels.key(request)).cloned()
    }

    /// Returns the number below which every request has ended or is queued.
    ///
    /// The group remembers ended requests only above this number. So a request that waits for a long time must not
    /// hold it down.
    pub(super) fn lowest_open(&self) -> RequestNumber {
        let mut open = self.acquires.iter().filter(|(_, acquire)| !acquire.queued);
        let open = open.next().map(|(request, _)| request).into_iter();
        let all = open.copied().chain(self.cancels.first());
        all.min().unwrap_or(self.last_number.after(1))
    }

    pub(super) fn send_acquires(&mut self, now: Instant, out: &mut Actions) {
        let (sent_at, lowest_open) = (SentAt::new(now), self.lowest_open());
        let due = |acquire: &PendingAcquire| acquire.send_at <= now;
        if self.leader.is_none() || !self.acquires.values().any(due) {
            let later = now + RESEND_AFTER;
            for acquire in self
                .acquires
                .values_mut()
                .filter(|acquire| acquire.send_at <= now)
            {
                acquire.send_at = later;
            }
            return;
        }
        let mut waiting = Vec::new();
        for (&request, acquire) in &mut self.acquires {
            if acquire.queued && acquire.send_at <= now + Duration::from_millis(100) {
                acquire.send_at = now + keepalive_interval(acquire.spec.ttl);
                waiting.push(request);
            } else if acquire.send_at <= now && request >= lowest_open.after(MAX_OPEN) {
                // The leader would refuse a number this high above `lowest_open`. It has to acknowledge earlier
                // requests first.
                acquire.send_at = now + RESEND_AFTER;
            } else if acquire.send_at <= now {
                acquire.send_at = now + acquire.backoff;
                acquire.backoff = (acquire.backoff * 2).min(MAX_RESEND_AFTER);
                acquire.copies = (acquire.copies + 1).min(2);
                out.calls.push(LockCall::Acquire {
                    sent_at,
                    request,
                    lowest_open,
                    spec: acquire.spec.clone(),
                });
            }
        }
        for requests in waiting.chunks(MAX_LIST) {
            let requests = requests.to_vec();
            out.calls.push(LockCall::Wait { sent_at, requests });
        }
    }

    pub(super) fn cancel_request(&mut self, now: Instant, request: RequestNumber) {
        let Some(acquire) = self.acquires.remove(&request) else {
            return;
        };
        // An acquire that was never sent needs no cancel.
        if acquire.copies > 0 {
            self.cancels
                .insert(now, request, Some(acquire.spec.key), self.resend_after());
        }
    }

    /// Sends requests again under new numbers, because the old numbers can no longer be granted.
    pub(super) fn renumber(&mut self, now: Instant, requests: &[RequestNumber]) {
        for request in requests {
            if let Some(mut acquire) = self.acquires.remove(request) {
                self.last_number = self.last_number.after(1);
                (acquire.numbered_at, acquire.send_at, acquire.queued) = (now, now, false);
                (acquire.backoff, acquire.copies) = (RESEND_AFTER, 0);
                self.acquires.insert(self.last_number, acquire);
            }
        }
    }

    /// Ends the requests that no leader can answer, because there is no quorum. A request that waits continues until
    /// its deadline, because the quorum may return. So does any other one, unless it is `certain` that no further voters
    /// will be found.
    pub fn quorum_missing(&mut self, now: Instant, error: LockError, certain: bool, out: &mut Actions) {
        let has_ended = |acquire: &PendingAcquire| acquire.ends_at().is_some_and(|at| at <= now);
        let fails = |acquire: &PendingAcquire| {
            !acquire.queued && ((certain && !acquire.spec.wait) || has_ended(acquire))
        };
        self.fail_requests_if(now, error, fails, out);
    }

    pub(super) fn fail_requests(&mut self, now: Instant, error: LockError, out: &mut Actions) {
        self.fail_requests_if(now, error, |_| true, out);
    }

    fn fail_requests_if(
        &mut self,
        now: Instant,
        error: LockError,
        fails: impl Fn(&PendingAcquire) -> bool,
        out: &mut Actions,
    ) {
        let requests: Vec<_> = self
            .acquires
            .iter()
            .filter(|(_, acquire)| fails(acquire))
            .map(|(&request, acquire)| (request, acquire.id))
            .collect();
        for (request, id) in requests {
            self.cancel_request(now, request);
            out.events.push(LockEvent::Failed { id, error });
        }
    }

    /// Returns the number of open lock requests.
    pub fn open_requests(&self) -> usize {
        self.acquires.len()
    }

    /// Returns the number of open lock requests that no leader has queued for more than a second.
    pub fn unanswered_requests(&self, now: Instant) -> usize {
        let is_unanswered =
            |acquire: &&PendingAcquire| !acquire.queued && now - acquire.numbered_at > UNANSWERED_AFTER;
        self.acquires.values().filter(is_unanswered).count()
    }
}

impl PendingAcquire {
    /// Returns when the request fails with a timeout. A request with a short wait still gets a free lock, because the
    /// first answer has its own deadline.
    pub(super) fn ends_at(&self) -> Option<Instant> {
        let deadline = self.deadline?;
        Some(if self.queued {
            deadline.queue
        } else {
            deadline.queue.max(deadline.answer)
        })
    }
}

/// Returns the interval at which a waiter shows that it still waits.
pub(super) fn keepalive_interval(ttl: u32) -> Duration {
    Duration::from_millis(u64::from(ttl / 4).min(1000))
}
