//! Lock requests that have not been granted yet, and their cancellation.
//!
//! A request is *deferred* while it waits in its [line](super::lines), then *ready* until the
//! [window](super::window) has room, and then *submitted* to the leader under a request number. Most requests are
//! submitted at once. Only a change of leader or replica visits all of them.

mod answers;
mod sending;
#[cfg(test)]
mod tests;

use super::Actions;
use super::clock::Sent;
use super::flights::Flights;
use super::lines::{Exit, Lines, Place};
use super::link::Link;
use super::pending::PendingCalls;
use super::window::{Lane, Queue};
use crate::base::{Duration, Instant, RisingMap, RisingSet, Timers};
use crate::locks::call::LockSpec;
use crate::locks::error::LockError;
use crate::locks::key::Key;
use crate::locks::numbers::{LockId, RequestNumber};
use crate::locks::outcome::LockEvent;
use crate::locks::request::Deadline;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;

/// Time after which a request without a reply counts as overdue.
const OVERDUE_AFTER: Duration = Duration::from_secs(1);

/// The parts of a request that its local lease needs once it is granted.
#[derive(Clone, Copy, Debug)]
pub(super) struct OpenRequest<'a> {
    pub(super) id: LockId,
    pub(super) spec: &'a LockSpec,
    pub(super) numbered_at: Instant,
    pub(super) is_resumable: bool,
}

/// How far a request has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Stage {
    Deferred,
    Ready,
    /// Its turn has come too late for an answer, so it only waits for its deadline.
    Late,
    /// The leader has not accepted the request yet.
    Unanswered(RequestNumber),
    /// The request waits in the leader's queue.
    Queued(RequestNumber),
}

impl Stage {
    const fn number(self) -> Option<RequestNumber> {
        match self {
            Self::Deferred | Self::Ready | Self::Late => None,
            Self::Unanswered(request) | Self::Queued(request) => Some(request),
        }
    }
}

/// A lock request that has been neither granted nor failed.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Acquire {
    spec: LockSpec,
    requested_at: Instant,
    deadline: Deadline,
    stage: Stage,
    is_resumable: bool,
    waits_for_room: bool,
    /// Since when the leader has answered that the table is full.
    refused_at: Option<Instant>,
    /// The earliest time for its next acquire, once the request has had to give up a number.
    paused_until: Option<Instant>,
}

impl Acquire {
    const fn lane(&self) -> Lane {
        if self.refused_at.is_some() {
            return Lane::Retries;
        }
        Lane::Acquires {
            may_wait: self.spec.wait,
            priority: self.spec.priority,
        }
    }

    /// Returns when the request times out in its present stage. A request with a short wait still gets a free lock,
    /// because the first answer has its own deadline.
    fn expires_at(&self) -> Instant {
        match self.stage {
            Stage::Ready | Stage::Late | Stage::Unanswered(_) if self.refused_at.is_none() => {
                self.deadline.queue.max(self.deadline.answer)
            }
            _ => self.deadline.queue,
        }
    }

    const fn timeout_error(&self) -> LockError {
        if self.refused_at.is_some() {
            LockError::TableFull
        } else {
            LockError::Timeout
        }
    }

    /// Returns the interval between a waiter's keepalives.
    fn keepalive_interval(&self) -> Duration {
        Duration::from_millis(u64::from(self.spec.ttl / 4).min(1000))
    }
}

/// The state of a request under one request number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Submission {
    id: LockId,
    /// When the number was first used. Replies with an earlier `sent_at` are invalid.
    numbered_at: Instant,
    /// Number of acquires that were sent and not denied; saturates at 2.
    copies: u8,
}

/// The requests that the group may still grant.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Acquires {
    requests: RisingMap<LockId, Acquire>,
    /// The requests with a time limit, by [`Acquire::expires_at`].
    deadlines: RisingSet<(Instant, LockId)>,
    lines: Lines,
    ready: Queue<LockId>,
    /// Only submissions use up numbers, because the leader limits how far they may be apart.
    last_number: RequestNumber,
    unanswered: Flights<RequestNumber, Submission>,
    queued: RisingMap<RequestNumber, Submission>,
    /// When to send the next keepalive of each queued request.
    keepalives: Timers<RequestNumber>,
    /// When each queued request leaves the queue, because a later grant would not arrive in time.
    withdrawals: Timers<LockId>,
    /// When a refused request has last found room in the table.
    found_room_at: Instant,
    /// The cancelled requests, each with its key.
    cancels: PendingCalls<RequestNumber, Key>,
    /// The requests in `cancels` that the leader had not queued.
    unanswered_cancels: RisingSet<RequestNumber>,
}

impl Default for Acquires {
    fn default() -> Self {
        Self {
            requests: RisingMap::default(),
            deadlines: RisingSet::default(),
            lines: Lines::default(),
            ready: Queue::default(),
            last_number: RequestNumber::default(),
            unanswered: Flights::default(),
            queued: RisingMap::default(),
            keepalives: Timers::default(),
            withdrawals: Timers::default(),
            found_room_at: Instant::ZERO,
            cancels: PendingCalls::new(Lane::Cancels),
            unanswered_cancels: RisingSet::default(),
        }
    }
}

impl Acquires {
    pub(super) fn insert(
        &mut self,
        now: Instant,
        id: LockId,
        spec: LockSpec,
        deadline: Option<Deadline>,
        link: &mut Link,
    ) {
        let place = if spec.wait {
            self.lines.join(id, &spec)
        } else {
            Place::Front
        };
        let is_admitted = place != Place::Deferred;

        // Only a lock that may be free is worth an answer that comes after the end of the wait.
        let mut deadline = deadline.unwrap_or(Deadline::NEVER);
        if place != Place::Front {
            deadline.answer = deadline.queue;
        }

        let acquire = Acquire {
            spec,
            requested_at: now,
            deadline,
            stage: if is_admitted {
                Stage::Ready
            } else {
                Stage::Deferred
            },
            is_resumable: false,
            waits_for_room: true,
            refused_at: None,
            paused_until: None,
        };

        if is_admitted {
            self.ready.push(now, acquire.lane(), id, &mut link.window);
        }
        add_deadline(&mut self.deadlines, id, &acquire);
        let previous = self.requests.insert(id, acquire);
        debug_assert!(previous.is_none(), "an id is used once");
    }

    fn set_stage(&mut self, id: LockId, stage: Stage) -> Option<&mut Acquire> {
        self.update(id, |acquire| acquire.stage = stage)
    }

    /// Changes a request, and moves its deadline accordingly.
    fn update(&mut self, id: LockId, change: impl FnOnce(&mut Acquire)) -> Option<&mut Acquire> {
        let Some(acquire) = self.requests.get_mut(&id) else {
            debug_assert!(false, "only an open request has a stage");
            return None;
        };

        let expired_at = acquire.expires_at();
        change(acquire);
        if acquire.expires_at() != expired_at {
            self.deadlines.remove(&(expired_at, id));
            add_deadline(&mut self.deadlines, id, acquire);
        }
        Some(acquire)
    }

    /// Makes these requests ready.
    fn admit(&mut self, now: Instant, ids: &[LockId], link: &mut Link) {
        for &id in ids {
            if let Some(acquire) = self.set_stage(id, Stage::Ready) {
                let lane = acquire.lane();
                self.ready.push(now, lane, id, &mut link.window);
            }
        }
    }

    fn stage_of(&self, id: LockId) -> Option<Stage> {
        self.requests.get(&id).map(|acquire| acquire.stage)
    }

    fn submission(&self, request: RequestNumber) -> Option<&Submission> {
        self.unanswered.get(request).or_else(|| self.queued.get(&request))
    }

    pub(super) fn get(&self, request: RequestNumber) -> Option<OpenRequest<'_>> {
        let submission = self.submission(request)?;
        let acquire = self.requests.get(&submission.id)?;
        Some(OpenRequest {
            id: submission.id,
            spec: &acquire.spec,
            numbered_at: submission.numbered_at,
            is_resumable: acquire.is_resumable,
        })
    }

    /// Returns the latest copy of a request's acquire, or else of its cancel, if that is still unanswered.
    pub(super) fn sent(&self, request: RequestNumber) -> Option<Sent> {
        self.unanswered
            .sent(request)
            .or_else(|| self.cancels.sent(request))
    }

    pub(super) fn make_resumable(&mut self, id: LockId) {
        if let Some(acquire) = self.requests.get_mut(&id) {
            acquire.is_resumable = true;
        }
    }

    pub(super) fn fail_without_room(&mut self, id: LockId) {
        if let Some(acquire) = self.requests.get_mut(&id) {
            acquire.waits_for_room = false;
        }
    }

    /// Returns the key of a request, even if the request was cancelled.
    pub(super) fn key_of(&self, request: RequestNumber) -> Option<Key> {
        let key = self.get(request).map(|open| &open.spec.key);
        key.or_else(|| self.cancels.get(request)).cloned()
    }

    /// Drops the cancels of a replica that is ending, and renumbers its requests for the next replica.
    pub(super) fn abandon(&mut self, now: Instant, link: &mut Link) {
        self.cancels.clear(now, link);
        self.unanswered_cancels = RisingSet::default();

        let unanswered = self.unanswered.iter().map(|(request, _)| request);
        let requests: Vec<_> = unanswered.chain(self.queued.keys().copied()).collect();
        for request in requests {
            self.renumber(now, request, link);
        }
    }

    pub(super) fn cancel(
        &mut self,
        now: Instant,
        id: LockId,
        link: &mut Link,
        out: &mut Actions,
    ) -> Result<(), LockError> {
        if !self.requests.contains_key(&id) {
            return Err(LockError::UnknownId);
        }

        self.pass_place_on(id);
        self.fail(now, id, LockError::Cancelled, link, out);
        Ok(())
    }

    /// Swaps the places of a waiter that gives up and of this node's next identical one. Its grant may be on its way,
    /// and would otherwise be wasted. If that happened to each waiter in turn, a busy lock would go to nobody.
    ///
    /// **SAFETY (stamps, revoke)** A number keeps its `numbered_at`, and no cancel has been sent for either.
    fn pass_place_on(&mut self, id: LockId) -> Option<()> {
        let Acquire {
            spec,
            stage: Stage::Queued(front),
            ..
        } = self.requests.get(&id)?
        else {
            return None;
        };
        let front = *front;
        let (heir, back) =
            self.lines
                .queued_behind(id, spec)
                .find_map(|heir| match self.requests.get(&heir)? {
                    Acquire {
                        spec: other,
                        stage: Stage::Queued(back),
                        ..
                    } if other == spec => Some((heir, *back)),
                    _ => None,
                })?;

        for (id, request) in [(heir, front), (id, back)] {
            self.queued.get_mut(&request)?.id = id;
            self.set_stage(id, Stage::Queued(request));
        }
        Some(())
    }

    /// Fails the requests whose deadlines have passed.
    pub(super) fn expire(&mut self, now: Instant, link: &mut Link, out: &mut Actions) {
        // Collect them first. Each failure can admit another request, which would then get a later deadline.
        let expired: Vec<_> = self.expired(now).collect();
        for id in expired {
            let error = self
                .requests
                .get(&id)
                .map_or(LockError::Timeout, Acquire::timeout_error);
            self.fail(now, id, error, link, out);
        }
    }

    fn expired(&self, now: Instant) -> impl Iterator<Item = LockId> {
        let due = self.deadlines.iter().take_while(move |&&(at, _)| at <= now);
        due.map(|&(_, id)| id)
    }

    /// Fails requests that no leader has queued: after their deadlines, or `at_once` if they do not wait.
    pub(super) fn fail_unanswered(
        &mut self,
        now: Instant,
        error: LockError,
        at_once: bool,
        link: &mut Link,
        out: &mut Actions,
    ) {
        let mut ids: BTreeSet<_> = self.expired(now).collect();
        ids.retain(|&id| !matches!(self.stage_of(id), Some(Stage::Queued(_))));

        if at_once {
            let is_attempt = |id: &LockId| self.requests.get(id).is_some_and(|acquire| !acquire.spec.wait);
            let unanswered = self.unanswered.iter().map(|(_, submission)| submission.id);
            ids.extend(unanswered.filter(is_attempt));
            ids.extend(
                self.ready
                    .iter(|lane| matches!(lane, Lane::Acquires { may_wait: false, .. })),
            );
        }

        for id in ids {
            self.fail(now, id, error, link, out);
        }
    }

    pub(super) fn fail_all(&mut self, now: Instant, error: LockError, link: &mut Link, out: &mut Actions) {
        while let Some(id) = self.requests.first_key() {
            self.fail(now, id, error, link, out);
        }
    }

    fn fail(&mut self, now: Instant, id: LockId, error: LockError, link: &mut Link, out: &mut Actions) {
        if let Some(request) = self.stage_of(id).and_then(Stage::number) {
            self.give_up_number(now, request, link);
        }
        self.remove(now, id, Exit::Failed, link);
        out.events.push(LockEvent::Failed { id, error });
    }

    /// Forgets a request number, and asks the group to cancel it if a copy may get there.
    fn give_up_number(
        &mut self,
        now: Instant,
        request: RequestNumber,
        link: &mut Link,
    ) -> Option<Submission> {
        let is_queued = self.queued.contains_key(&request);
        let submission = self.take_submission(now, request, link)?;

        if is_queued || submission.copies > 0 {
            let key = self.requests.get(&submission.id)?.spec.key.clone();
            let is_pending = self.cancels.insert(now, request, key, link);
            if is_pending && !is_queued {
                self.unanswered_cancels.insert(request);
            }
        }
        Some(submission)
    }

    /// Forgets a request number. The caller has to remove the request, or move it to another stage.
    fn take_submission(
        &mut self,
        now: Instant,
        request: RequestNumber,
        link: &mut Link,
    ) -> Option<Submission> {
        if let Some(submission) = self.unanswered.finish(now, request, link) {
            return Some(submission);
        }

        let submission = self.queued.remove(&request)?;
        self.keepalives.clear(request);
        self.withdrawals.clear(submission.id);
        Some(submission)
    }

    /// Removes a request that has no submission, and lets its line advance.
    fn remove(&mut self, now: Instant, id: LockId, exit: Exit, link: &mut Link) -> Option<Acquire> {
        let acquire = self.requests.remove(&id)?;
        self.deadlines.remove(&(acquire.expires_at(), id));
        if acquire.stage == Stage::Ready {
            self.ready.remove(acquire.lane(), id);
        }

        if acquire.spec.wait {
            let admitted = self.lines.leave(id, &acquire.spec, exit);
            self.admit(now, &admitted, link);
        }
        Some(acquire)
    }

    pub(super) fn len(&self) -> usize {
        self.requests.len()
    }

    #[cfg(test)]
    pub(super) fn cancels(&self) -> usize {
        self.cancels.len()
    }

    /// Returns the number of requests whose answers are overdue, and of the ready requests behind them.
    pub(super) fn count_unanswered(&self, now: Instant) -> usize {
        let submissions = self.unanswered.iter().map(|(_, submission)| submission);
        let overdue = submissions
            .take_while(|submission| now - submission.numbered_at > OVERDUE_AFTER)
            .filter(|submission| {
                self.requests
                    .get(&submission.id)
                    .is_some_and(|acquire| acquire.refused_at.is_none())
            })
            .count();

        if overdue == 0 {
            0
        } else {
            overdue + self.ready.len()
        }
    }
}

fn add_deadline(deadlines: &mut RisingSet<(Instant, LockId)>, id: LockId, acquire: &Acquire) {
    let at = acquire.expires_at();
    if at < Instant::FAR_FUTURE {
        deadlines.insert((at, id));
    }
}
