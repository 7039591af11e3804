//! What the leader's answers do to a request.

use super::{Acquires, Stage, Submission};
use crate::base::{Duration, Instant};
use crate::locks::Actions;
use crate::locks::call::{Denial, Grant, LockSpec};
use crate::locks::client::RESEND_AFTER;
use crate::locks::client::lines::Exit;
use crate::locks::client::link::Link;
use crate::locks::client::window::Lane;
use crate::locks::error::LockError;
use crate::locks::numbers::{LockId, RequestNumber};
use alloc::collections::BTreeSet;

/// Minimum time between the acquires for two successive new numbers. If every denial is lost, the leader
/// answers the second copy of each acquire with `Cancelled`, and the request would be renumbered on every
/// round trip.
const RENUMBER_AFTER: Duration = Duration::from_millis(10);
/// How long a request waits for room in the table, while none of this node's other requests finds any either.
const PATIENCE: Duration = Duration::from_secs(5);

impl Acquires {
    /// Removes a request whose local lease has begun.
    pub(in crate::locks::client) fn on_granted(
        &mut self,
        now: Instant,
        request: RequestNumber,
        link: &mut Link,
    ) {
        if let Some(submission) = self.take_submission(now, request, link)
            && let Some(acquire) = self.remove(now, submission.id, Exit::Granted, link)
            && acquire.refused_at.is_some()
        {
            self.found_room_at = now;
        }
    }

    pub(in crate::locks::client) fn on_queued(
        &mut self,
        now: Instant,
        request: RequestNumber,
        link: &mut Link,
    ) {
        // Further copies of the reply may be stale, so they must not delay a keepalive.
        let Some(submission) = self.unanswered.finish(now, request, link) else {
            return;
        };
        let id = submission.id;
        self.queued.insert(request, submission);

        let mut was_refused = false;
        self.update(id, |acquire| {
            acquire.stage = Stage::Queued(request);
            was_refused = acquire.refused_at.take().is_some();
        });
        if was_refused {
            self.found_room_at = now;
        }

        let Some(acquire) = self.requests.get(&id) else {
            return;
        };
        self.lines.set_queued(id, &acquire.spec, true);
        self.keepalives.set(request, now + acquire.keepalive_interval());

        // In a queue of waiters that time out, the first one is always about to. It leaves early enough that no grant
        // is wasted on it.
        let deadline = acquire.deadline.queue;
        if deadline < Instant::FAR_FUTURE {
            let notice = (link.clock.answer_time() * 3 / 2).min((deadline - acquire.requested_at) / 2);
            self.withdrawals.set(id, now.max(deadline - notice));
        }
    }

    /// Brings a waiter's next keepalive forward, because only a new call gets a new lease and the lock sits
    /// idle until then. Pausing after the answered call keeps very short leases from making the client spin.
    pub(in crate::locks::client) fn on_unusable_grant(&mut self, now: Instant, grant: Grant) {
        let earliest = now.max(grant.sent_at.instant() + RESEND_AFTER);
        self.keepalives.bring_forward(grant.request, earliest);
    }

    /// Falls back from keepalives to full acquires for the requests that the leader does not know.
    pub(in crate::locks::client) fn on_unknown(
        &mut self,
        now: Instant,
        requests: &[RequestNumber],
        link: &mut Link,
    ) {
        for &request in requests {
            if let Some(submission) = self.take_submission(now, request, link)
                && let Some(acquire) = self.set_stage(submission.id, Stage::Unanswered(request))
            {
                let lane = acquire.lane();
                self.unanswered.start_at(now, request, lane, submission, link);
            }
        }
    }

    pub(in crate::locks::client) fn on_denied(
        &mut self,
        now: Instant,
        request: RequestNumber,
        denial: Denial,
        link: &mut Link,
        out: &mut Actions,
    ) {
        let Some(open) = self.get(request) else {
            return;
        };
        let id = open.id;
        let error = error_of(denial, open.spec);

        // A node that is within its limits only has too many open requests until the group learns that some have ended.
        let is_temporary = match denial {
            Denial::NotOpen | Denial::TooManyRequests | Denial::Crowded => true,
            Denial::TableFull => self
                .requests
                .get(&id)
                .is_some_and(|acquire| acquire.waits_for_room),
            _ => false,
        };
        let keeps_trying = is_temporary && open.spec.wait;

        // The denial answers one copy of the acquire. Another copy may still be granted, or may have been queued.
        match self.unanswered.get_mut(request) {
            Some(submission) if matches!(denial, Denial::Crowded | Denial::TableFull) || !keeps_trying => {
                submission.copies = submission.copies.saturating_sub(1);
            }
            None if keeps_trying => return,
            _ => {}
        }

        match denial {
            Denial::Crowded if keeps_trying => self.send_back(now, request, link),
            Denial::TableFull if keeps_trying => self.wait_for_room(now, request, link, out),
            Denial::NotOpen | Denial::TooManyRequests if keeps_trying => {}
            _ => self.fail(now, id, error, link, out),
        }
    }

    /// Moves a request for which the table has no room to a lane of its own, where it delays no request for a lock that
    /// is already in the table.
    fn wait_for_room(&mut self, now: Instant, request: RequestNumber, link: &mut Link, out: &mut Actions) {
        let Some(Submission { id, .. }) = self.give_up_number(now, request, link) else {
            return;
        };

        // If all retries came together, the same node could get each room that becomes free.
        let pause = RESEND_AFTER / 2 + RESEND_AFTER * (request.0.wrapping_mul(13) % 32) as u32 / 32;
        self.update(id, |acquire| {
            acquire.refused_at.get_or_insert(now);
            acquire.paused_until = Some(now + pause);
        });
        self.admit(now, &[id], link);

        // The requests that have no place in the window give up along with those that have.
        let has_waited = |id: &LockId| {
            let refused_at = self.requests.get(id).and_then(|acquire| acquire.refused_at);
            refused_at.is_some_and(|at| now - at.max(self.found_room_at) >= PATIENCE)
        };
        let oldest = self
            .ready
            .iter(|lane| lane == Lane::Retries)
            .take_while(has_waited);
        let failed: BTreeSet<_> = oldest.chain(Some(id).filter(has_waited)).collect();
        for id in failed {
            self.fail(now, id, LockError::TableFull, link, out);
        }
    }

    /// Returns a request to its line, because the leader's queue has no room for it.
    fn send_back(&mut self, now: Instant, request: RequestNumber, link: &mut Link) {
        let Some(old) = self.give_up_number(now, request, link) else {
            return;
        };
        self.pause(now, old);

        self.set_stage(old.id, Stage::Deferred);
        if let Some(acquire) = self.requests.get(&old.id) {
            let admitted = self.lines.send_back(old.id, &acquire.spec);
            self.admit(now, &admitted, link);
        }
    }

    pub(in crate::locks::client) fn on_cancelled(
        &mut self,
        now: Instant,
        request: RequestNumber,
        link: &mut Link,
    ) {
        self.unanswered_cancels.remove(&request);
        let was_cancelled_here = self.cancels.remove(now, request, link).is_some();
        if !was_cancelled_here {
            // The leader has ended the request, as if this replica had departed.
            self.renumber(now, request, link);
        }
    }

    /// Submits a request again, because its old number can no longer be granted.
    pub(in crate::locks::client) fn renumber(
        &mut self,
        now: Instant,
        request: RequestNumber,
        link: &mut Link,
    ) {
        if let Some(old) = self.take_submission(now, request, link) {
            self.pause(now, old);
            self.admit(now, &[old.id], link);
        }
    }

    /// Delays a request that has only just given up a number before, so that refusals cannot make the client spin.
    fn pause(&mut self, now: Instant, old: Submission) {
        if let Some(acquire) = self.requests.get_mut(&old.id) {
            let is_repeated = acquire.paused_until.is_some() && now - old.numbered_at < 2 * RENUMBER_AFTER;
            acquire.paused_until = Some(if is_repeated { now + RENUMBER_AFTER } else { now });
        }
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
        // A leader only reports a crowd to requests that may wait, which then stay open.
        Denial::TooManyRequests | Denial::Crowded => LockError::TooManyRequests,
        Denial::Invalid => LockError::Units {
            units: spec.units,
            capacity: spec.capacity,
        },
        Denial::NotOpen => LockError::NotOpen,
    }
}
