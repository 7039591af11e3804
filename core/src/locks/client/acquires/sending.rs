//! Decides which acquires, keepalives and cancels are sent, and when.

use super::{Acquires, Stage, Submission};
use crate::base::{Duration, Instant, earliest};
use crate::locks::Actions;
use crate::locks::call::LockCall;
use crate::locks::client::link::Link;
use crate::locks::client::window::Lane;
use crate::locks::client::{RESEND_AFTER, burst};
use crate::locks::limits::{MAX_LIST, MAX_OPEN};
use crate::locks::numbers::{LockId, RequestNumber, SentAt};
use alloc::vec::Vec;

/// Keepalives that are due within this time are sent early, along with other calls.
const KEEPALIVE_SLACK: Duration = Duration::from_millis(100);

impl Acquires {
    /// Makes all requests and cancels due, so that they are resent to a new leader.
    pub(in crate::locks::client) fn resend(&mut self, now: Instant) {
        for &request in self.queued.keys() {
            self.keepalives.bring_forward(request, now);
        }
        self.unanswered.resend(now);
        self.cancels.resend(now);
    }

    /// Returns the number below which every request has ended or is queued.
    ///
    /// Queued requests do not count, because the group remembers all ended requests above this number. Nor do
    /// their cancels, which would otherwise keep all much later requests waiting.
    pub(super) fn lowest_open(&self) -> RequestNumber {
        let open = [self.unanswered.first(), self.unanswered_cancels.first()];
        open.into_iter()
            .flatten()
            .min()
            .unwrap_or(self.last_number.after(1))
    }

    /// Returns whether the leader would accept the next number. Otherwise it has to answer earlier requests first.
    fn has_number(&self, lowest_open: RequestNumber) -> bool {
        self.last_number.after(1) < lowest_open.after(MAX_OPEN)
    }

    /// Sends the cancels, keepalives and acquires that are due.
    pub(in crate::locks::client) fn send_due(&mut self, now: Instant, link: &mut Link, out: &mut Actions) {
        let lowest_open = self.lowest_open();
        for request in self.cancels.take_due(now, link) {
            debug_assert!(self.submission(request).is_none());
            let lowest_open = lowest_open.min(request);
            out.calls.push(LockCall::Cancel { request, lowest_open });
        }
        self.send_withdrawals(now, link, out);

        // Keepalives go first, because a burst of acquires can fill the outbox.
        let repeats = self.unanswered.take_due(now, link);
        let has_acquires = !repeats.is_empty() || self.ready.next_timeout(&link.window).is_some();
        if has_acquires || self.keepalives.next().is_some_and(|at| at <= now) {
            self.send_keepalives(now, link, out);
        }

        // A request that the leader has forgotten can lower `lowest_open` again.
        for request in repeats {
            if request < lowest_open.after(MAX_OPEN) {
                self.send(now, request, lowest_open, out);
            }
        }

        while self.has_number(lowest_open)
            && let Some((lane, id)) = self.ready.pop(&link.window)
        {
            if let Some(request) = self.submit(now, lane, id, link) {
                self.send(now, request, lowest_open, out);
            }
        }
    }

    /// Gives a ready request its number, and returns that if the acquire has to be sent now.
    fn submit(&mut self, now: Instant, lane: Lane, id: LockId, link: &mut Link) -> Option<RequestNumber> {
        let request = self.last_number.after(1);
        let acquire = self.set_stage(id, Stage::Unanswered(request))?;
        let paused_until = acquire.paused_until.unwrap_or(now);

        // A request that has waited here until its answer would come too late only takes the room of a later one.
        let left = acquire.expires_at() - now;
        if left < now - acquire.requested_at && link.leader().is_some() && left < link.clock.answer_time() {
            acquire.stage = Stage::Late;
            return None;
        }

        self.last_number = request;
        let submission = Submission {
            id,
            numbered_at: now,
            copies: 0,
        };
        if paused_until > now {
            self.unanswered
                .start_at(paused_until, request, lane, submission, link);
            return None;
        }
        let must_send = self.unanswered.start(now, request, lane, submission, link);
        must_send.then_some(request)
    }

    fn send(&mut self, now: Instant, request: RequestNumber, lowest_open: RequestNumber, out: &mut Actions) {
        debug_assert!(lowest_open <= request && request <= self.last_number);
        if let Some(submission) = self.unanswered.get_mut(request)
            && let Some(acquire) = self.requests.get(&submission.id)
        {
            submission.copies = (submission.copies + 1).min(2);
            out.calls.push(LockCall::Acquire {
                sent_at: SentAt::new(now),
                request,
                lowest_open,
                spec: acquire.spec.clone(),
            });
        }
    }

    /// Takes the waiters that are about to time out from the leader's queue. They still accept a grant.
    fn send_withdrawals(&mut self, now: Instant, link: &Link, out: &mut Actions) {
        while let Some(id) = self.withdrawals.pop_due(now) {
            if let Some(acquire) = self.requests.get(&id)
                && let Stage::Queued(request) = acquire.stage
            {
                self.lines.set_queued(id, &acquire.spec, false);
                self.keepalives.clear(request);
                out.calls.push(LockCall::Withdraw { request });

                // There is no reply, and a waiter whose withdrawal is lost would be first in the queue.
                self.withdrawals.set(id, now + link.clock.answer_time() / 2);
            }
        }
    }

    /// Sends one burst of the keepalives that are due, or will be due soon.
    fn send_keepalives(&mut self, now: Instant, link: &Link, out: &mut Actions) {
        if link.leader().is_none() {
            while let Some(request) = self.keepalives.pop_due(now) {
                self.keepalives.set(request, now + RESEND_AFTER);
            }
            return;
        }

        let mut waiting: Vec<_> = self
            .keepalives
            .due(now + KEEPALIVE_SLACK)
            .take(burst::GROUP * MAX_LIST)
            .collect();
        waiting.sort_unstable();
        for request in &waiting {
            if let Some(submission) = self.queued.get(request)
                && let Some(acquire) = self.requests.get(&submission.id)
            {
                self.keepalives.set(*request, now + acquire.keepalive_interval());
            }
        }

        let postponed: Vec<_> = self.keepalives.due(now).collect();
        for (place, request) in (waiting.len()..).zip(postponed) {
            self.keepalives.set(request, now + burst::delay(place / MAX_LIST));
        }

        let sent_at = SentAt::new(now);
        for requests in waiting.chunks(MAX_LIST) {
            let requests = requests.to_vec();
            out.calls.push(LockCall::Wait { sent_at, requests });
        }
    }

    pub(in crate::locks::client) fn next_timeout(&self, link: &Link) -> Option<Instant> {
        let ready = self.ready.next_timeout(&link.window);
        let times = [
            ready.filter(|_| self.has_number(self.lowest_open())),
            self.unanswered.next_timeout(),
            self.keepalives.next(),
            self.withdrawals.next(),
            self.deadlines.first().map(|(at, _)| at),
            self.cancels.next_timeout(link),
        ];
        times.into_iter().fold(None, earliest)
    }
}
