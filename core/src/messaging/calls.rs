//! This node's messages and requests to one peer, from submission to outcome.

use super::audiences::{Audiences, Leg};
use super::broadcasts::Broadcasts;
use super::frame::{CallHead, CallResult, Head, LaneId, Timeout};
use super::numbers::{Flow, Ticket};
use super::outcomes::Outcomes;
use super::sender::{Outgoing, Report, Sender};
use super::windows::{Cost, MAX_QUEUED, Room, WindowId, WindowTurn, Windows};
use crate::base::{DeliveryError, Duration, Instant, NodeId, RisingMap, Timers};
use crate::context::Context;
use crate::event::{Event, MessageId, MessageKind, NewMessage, Pressure};
use crate::stats::DropReason;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use bytes::Bytes;
use core::mem;

/// How long an unsent request with a key waits for a silent peer. It then fails, so that its caller can look
/// for another holder.
const REROUTE_AFTER: Duration = Duration::from_millis(200);

/// The inputs and outputs of one step.
pub(super) struct CallScope<'a, 'b> {
    pub(super) cx: &'a mut Context<'b>,
    pub(super) room: Room<'a>,
    pub(super) outcomes: &'a mut Outcomes,
    pub(super) audiences: &'a mut Audiences,
    pub(super) broadcasts: &'a mut Broadcasts,
    pub(super) peer: NodeId,
    pub(super) sender: &'a mut Sender,
}

/// A message or request that is handed over for one receiver.
pub(super) struct Submission {
    pub(super) id: MessageId,
    pub(super) message: NewMessage,
    pub(super) deadline: Instant,
    pub(super) is_broadcast: bool,
}

/// The facts about a call that decide how [`Calls::end_all`] treats it.
#[derive(Clone, Copy, Debug)]
pub(super) struct CallState {
    pub(super) has_key: bool,
    /// Whether its last fragment has yet to be sent, so that it cannot have run.
    pub(super) is_unsent: bool,
}

#[derive(Debug)]
enum Stage {
    /// The call is waiting for room in its window.
    Queued { key: Bytes, payload: Bytes },
    /// The sender has the call, and the peer has not acknowledged it yet.
    InLane(Ticket),
    /// The peer has acknowledged the call, but not answered it.
    Arrived,
}

/// One message or request for one receiver.
#[derive(Debug)]
struct Call {
    kind: MessageKind,
    window: WindowId,
    cost: Cost,
    /// Its position in its window's queue, if it had to wait.
    turn: Option<WindowTurn>,
    /// How many calls were submitted before it. Ids don't show that, because a broadcast can depart late.
    sequence: u64,
    submitted_at: Instant,
    deadline: Instant,
    stage: Stage,
    is_broadcast: bool,
    /// Whether a caller is waiting for its outcome.
    is_awaited: bool,
}

impl Call {
    const fn has_key(&self) -> bool {
        self.window.has_key
    }

    /// Describes a broadcast for its audience. `None` for any other call.
    fn leg(&self, scope: &CallScope<'_, '_>) -> Option<Leg<'_>> {
        self.is_broadcast.then_some(Leg {
            now: scope.cx.now,
            topic: &self.window.topic,
            to: scope.peer,
            has_queued: self.turn.is_some(),
        })
    }

    fn is_unsent(&self, sender: &Sender) -> bool {
        match self.stage {
            Stage::Queued { .. } => true,
            Stage::InLane(ticket) => sender.is_unsent(ticket),
            Stage::Arrived => false,
        }
    }

    /// Returns whether the peer must be told that it has missed this message, or may have.
    fn is_lost(&self, error: &DeliveryError) -> bool {
        // The caller of a request gets its outcome, and decides what to do.
        if self.kind.is_request() {
            return false;
        }

        match error {
            DeliveryError::Full | DeliveryError::Unreachable | DeliveryError::TooLarge => {
                self.is_broadcast || !self.is_awaited
            }
            // A message can also expire at its receiver, in front of a full queue.
            DeliveryError::Timeout | DeliveryError::Disconnected | DeliveryError::Leaving => {
                self.is_broadcast || !self.is_awaited || !matches!(self.stage, Stage::Queued { .. })
            }
            _ => false,
        }
    }
}

/// A loss on a topic, whose report waits for the calls that were incomplete at the time.
#[derive(Debug)]
struct Gap {
    /// Those calls have a lower sequence number than this.
    before: u64,
    /// How many of them are left.
    calls: usize,
}

/// The casts that a leaving node waits for.
#[derive(Clone, Copy, Debug)]
pub(super) struct LastCasts {
    /// The node's latest message when it began to prepare for leaving.
    pub(super) last_id: MessageId,
    /// That time, or when the peer last answered one of them.
    pub(super) progress_at: Instant,
}

#[derive(Debug, Default)]
pub(super) struct Calls {
    calls: RisingMap<MessageId, Call>,
    windows: Windows,
    /// When each call next has to be [checked](Self::expire_or_reschedule).
    timers: Timers<MessageId>,
    /// The number of calls in [`Stage::Arrived`].
    arrived: usize,
    /// The number of calls that have ever been submitted.
    submitted: u64,
    /// The latest loss of each topic, until it is reported.
    gaps: BTreeMap<Bytes, Gap>,
    last_casts: Option<LastCasts>,
}

impl Calls {
    pub(super) fn submit(&mut self, scope: &mut CallScope<'_, '_>, submission: Submission) {
        let Submission {
            id,
            message,
            deadline,
            is_broadcast,
        } = submission;
        let cost = if is_broadcast {
            Cost::of_broadcast(&message)
        } else {
            Cost::of(&message)
        };
        let has_departed = message.has_departed && message.kind == MessageKind::Cast;
        let window = WindowId {
            topic: message.topic,
            has_key: !message.key.is_empty(),
        };

        // Start the call right away, unless it has to queue for room in its window.
        let queued = self.windows.push(scope.room, &window, id, &message.key, cost);
        let mut call = Call {
            kind: message.kind,
            window,
            cost,
            turn: queued.map(|queued| queued.turn),
            sequence: self.submitted,
            submitted_at: scope.cx.now,
            deadline,
            stage: Stage::Queued {
                key: message.key,
                payload: message.payload,
            },
            is_broadcast,
            is_awaited: true,
        };
        if let Some(leg) = call.leg(scope) {
            scope.audiences.on_started(leg);
        }
        if has_departed {
            Self::depart(scope, id, &mut call);
        }
        if queued.is_none() {
            Self::start(scope, id, &mut call);
        }
        self.calls.insert(id, call);
        self.submitted += 1;

        if queued.is_some_and(|queued| queued.queue_len > MAX_QUEUED) {
            self.refuse_for_lack_of_room(scope, id);
        } else {
            self.expire_or_reschedule(scope, id);
        }
    }

    /// Lets a cast's caller go, unless it has gone already.
    fn depart(scope: &mut CallScope<'_, '_>, id: MessageId, call: &mut Call) {
        if call.is_awaited && !call.is_broadcast {
            scope.outcomes.depart(scope.cx, id);
        }

        // The caller would never learn of a timeout. Instead, the cast keeps its slot until the receiver has queued
        // it, and later casts wait.
        call.deadline = Instant::FAR_FUTURE;
        call.is_awaited = false;
    }

    /// Passes a call to the lane once it has room in its window.
    fn start(scope: &mut CallScope<'_, '_>, id: MessageId, call: &mut Call) {
        if call.kind == MessageKind::Cast {
            Self::depart(scope, id, call);
        }
        let Stage::Queued { key, payload } = &mut call.stage else {
            return;
        };

        let topic = call.window.topic.clone();
        // `Node::send` has checked both lengths.
        let fields = CallHead {
            id,
            timeout: Timeout::NONE,
            topic_len: topic.len() as u8,
            key_len: key.len() as u16,
        };
        let head = match call.kind {
            MessageKind::Request => Head::Request(fields),
            MessageKind::Subscription => Head::Subscribe(fields),
            MessageKind::Cast | MessageKind::Message => Head::Data(fields),
        };

        let message = Outgoing {
            head,
            flow: Some(Flow::new(&topic, key)),
            parts: [topic, mem::take(key), mem::take(payload)],
            deadline: call.deadline,
        };
        call.stage = Stage::InLane(scope.sender.push(message));
    }

    /// Starts the calls that now have room.
    ///
    /// This runs after each step rather than during it, so that no call starts while others are being
    /// abandoned.
    pub(super) fn admit(&mut self, scope: &mut CallScope<'_, '_>) {
        // An admitted call can fail immediately and so make room for more.
        loop {
            let admitted = self.windows.admit(scope.room);
            if admitted.is_empty() {
                return;
            }

            for id in admitted {
                if let Some(call) = self.calls.get_mut(&id) {
                    scope.broadcasts.wake(&call.window.topic);
                    Self::start(scope, id, call);
                }
                // The queue may have become overloaded since the last check.
                self.expire_or_reschedule(scope, id);
            }
        }
    }

    /// Fails a call if it has waited too long, and otherwise schedules its next check.
    fn expire_or_reschedule(&mut self, scope: &mut CallScope<'_, '_>, id: MessageId) {
        let Some(call) = self.calls.get(&id) else {
            return;
        };
        let Some(shedding) = self.windows.shedding(&call.window) else {
            return;
        };

        let now = scope.cx.now;
        let is_unsent = call.is_unsent(scope.sender);
        let is_silent = scope.sender.silent_since().is_some();

        // Shed an unsent request early, while its caller can still be told that it has not run.
        let mut next_check = if is_unsent && call.kind.is_request() {
            shedding.next_check(now, call.submitted_at, call.deadline)
        } else {
            (now < call.deadline).then_some(call.deadline)
        };

        // A key may have moved to another holder, so do not wait long for a silent peer.
        if is_unsent && call.has_key() {
            if is_silent && now >= call.submitted_at + REROUTE_AFTER {
                next_check = None;
            } else {
                next_check = next_check.map(|at| at.min(now + REROUTE_AFTER));
            }
        }

        if let Some(at) = next_check {
            self.timers.set(id, at);
            return;
        }

        let error = if !is_unsent {
            DeliveryError::Timeout
        } else if is_silent || scope.sender.is_opening() {
            DeliveryError::Unreachable
        } else {
            DeliveryError::Full
        };

        // A broken path is not evidence of overload.
        if call.kind.is_request() && error != DeliveryError::Unreachable {
            shedding.on_failure(now, call.deadline - call.submitted_at);
        }
        if error == DeliveryError::Full {
            self.refuse_for_lack_of_room(scope, id);
        } else {
            self.end(scope, id, Err(error));
        }
    }

    fn refuse_for_lack_of_room(&mut self, scope: &mut CallScope<'_, '_>, id: MessageId) {
        if let Some(call) = self.calls.get(&id) {
            let pressure = Pressure::CallRefused {
                to: scope.peer,
                topic: call.window.topic.clone(),
            };
            scope.cx.events.push_back(Event::Pressure(pressure));
        }
        self.end(scope, id, Err(DeliveryError::Full));
    }

    fn remove(&mut self, scope: &mut CallScope<'_, '_>, id: MessageId) -> Option<Call> {
        let call = self.calls.remove(&id)?;
        self.timers.clear(id);
        self.windows.remove(&call.window, call.turn, call.cost);
        self.arrived -= usize::from(matches!(call.stage, Stage::Arrived));

        let topic = &call.window.topic;
        scope.broadcasts.wake(topic);
        if !call.has_key()
            && let Some(gap) = self.gaps.get_mut(topic)
            && call.sequence < gap.before
        {
            gap.calls -= 1;
            if gap.calls == 0 {
                self.gaps.remove(topic);
                scope.sender.report_loss(scope.cx.now, Some(topic.clone()));
            }
        }
        Some(call)
    }

    /// Reports a loss with its topic, once the topic's incomplete calls without a key have ended.
    ///
    /// The receiver delays such a report until it has handled the older messages, because they could overwrite
    /// the state that it reloads. But it can only wait for those that it has received.
    fn report_gap(&mut self, scope: &mut CallScope<'_, '_>, window: &WindowId) {
        let topic = window.topic.clone();
        let gap = Gap {
            before: self.submitted,
            calls: self.windows.count(window),
        };

        if gap.calls == 0 {
            scope.sender.report_loss(scope.cx.now, Some(topic));
        } else {
            self.gaps.insert(topic, gap);
        }
    }

    /// Reports a plain broadcast that has skipped the peer.
    pub(super) fn on_skipped(&mut self, scope: &mut CallScope<'_, '_>, topic: &Bytes) {
        let window = WindowId {
            topic: topic.clone(),
            has_key: false,
        };
        scope.sender.report_loss(scope.cx.now, None);
        self.report_gap(scope, &window);
    }

    /// Removes a call and reports its outcome.
    fn end(&mut self, scope: &mut CallScope<'_, '_>, id: MessageId, answer: CallResult) {
        let Some(call) = self.remove(scope, id) else {
            return;
        };

        if let Err(error) = &answer {
            if call.is_lost(error) {
                scope.sender.report_loss(scope.cx.now, None);

                // A message that found no room has older ones ahead of it, so it needs a second report.
                if matches!(error, DeliveryError::Full | DeliveryError::Timeout) {
                    self.report_gap(scope, &call.window);
                }
            }
            let is_cancelled_request = call.kind.is_request() && !call.is_awaited;
            let is_refused = !is_cancelled_request && (call.is_unsent(scope.sender) || !call.is_awaited);
            scope.cx.stats.messages_refused += u64::from(is_refused);
        }

        if let Some(leg) = call.leg(scope)
            && let Some(missed) = scope.audiences.on_ended(leg, &answer)
        {
            scope
                .cx
                .events
                .push_back(Event::Pressure(Pressure::SkippingEnded {
                    to: scope.peer,
                    topic: leg.topic.clone(),
                    missed,
                }));
        }

        // Withdraw whatever is left of the message. This is what makes an error such as `Unreachable` final.
        if let Stage::InLane(ticket) = call.stage {
            scope.sender.withdraw(LaneId::Ordered, ticket);
        }
        scope.outcomes.report(scope.cx, id, scope.peer, answer);
    }

    /// Handles the peer's answer.
    pub(super) fn on_answer(&mut self, scope: &mut CallScope<'_, '_>, id: MessageId, answer: CallResult) {
        let call = self.calls.get(&id);
        if call.is_none_or(|call| call.is_unsent(scope.sender)) {
            // The call has timed out, or belongs to an earlier epoch.
            scope.cx.stats.drop(DropReason::StaleFrame);
            return;
        }

        if let Some(casts) = &mut self.last_casts
            && id <= casts.last_id
            && call.is_some_and(|call| call.kind == MessageKind::Cast)
        {
            casts.progress_at = scope.cx.now;
        }

        // The answer can overtake the acknowledgement, which the lane is still waiting for.
        self.on_arrival(id);
        self.end(scope, id, answer);
    }

    /// Removes a subscription without reporting an outcome, because its stream has begun. Returns its
    /// deadline, if a caller is waiting for that stream.
    pub(super) fn on_stream_opened(
        &mut self,
        scope: &mut CallScope<'_, '_>,
        id: MessageId,
    ) -> Option<Instant> {
        let call = self.calls.get(&id)?;
        if call.kind != MessageKind::Subscription || call.is_unsent(scope.sender) {
            return None;
        }

        self.on_arrival(id);
        let call = self.remove(scope, id)?;
        call.is_awaited.then_some(call.deadline)
    }

    fn on_arrival(&mut self, id: MessageId) {
        if let Some(call) = self.calls.get_mut(&id)
            && matches!(call.stage, Stage::InLane(_))
        {
            call.stage = Stage::Arrived;
            self.arrived += 1;
            self.windows.on_arrival(&call.window, &mut call.cost);
        }
    }

    pub(super) fn on_report(&mut self, scope: &mut CallScope<'_, '_>, report: Report) {
        match report {
            Report::Acknowledged(Head::Data(call) | Head::Request(call) | Head::Subscribe(call)) => {
                self.on_arrival(call.id)
            }
            Report::Refused(Head::Data(call) | Head::Request(call) | Head::Subscribe(call)) => {
                self.end(scope, call.id, Err(DeliveryError::TooLarge));
            }
            Report::Acknowledged(_) | Report::Refused(_) => {}
            // Unsent calls cannot have run, so they carry on in the next epoch.
            Report::EpochLost => self.end_all(scope, |call| {
                if call.is_unsent {
                    None
                } else {
                    Some(DeliveryError::Disconnected)
                }
            }),
        }
    }

    /// Handles a call whose caller has stopped waiting.
    ///
    /// A call that carries on keeps its room in the window, because it still takes up room at the peer.
    pub(super) fn cancel(&mut self, scope: &mut CallScope<'_, '_>, id: MessageId) {
        let Some(call) = self.calls.get_mut(&id) else {
            return;
        };

        // A plain message can be taken back only while it is still queued, and has not departed.
        let is_request = call.kind.is_request();
        if !is_request && call.is_awaited && matches!(call.stage, Stage::Queued { .. }) {
            self.end(scope, id, Err(DeliveryError::Full));
            return;
        }

        // A request can be taken back until it is completely sent. After that, the peer has to be told.
        call.is_awaited = false;
        if is_request && call.is_unsent(scope.sender) {
            self.end(scope, id, Err(DeliveryError::Full));
        } else if is_request {
            scope.sender.push(Outgoing::new(Head::Cancel(id), Bytes::new()));
        }
    }

    /// Fails every call for which `error_of` returns an error.
    pub(super) fn end_all(
        &mut self,
        scope: &mut CallScope<'_, '_>,
        error_of: impl Fn(CallState) -> Option<DeliveryError>,
    ) {
        let mut failed = Vec::new();
        for (&id, call) in self.calls.iter() {
            let state = CallState {
                has_key: call.has_key(),
                is_unsent: call.is_unsent(scope.sender),
            };
            if let Some(error) = error_of(state) {
                failed.push((id, error));
            }
        }

        for (id, error) in failed {
            self.end(scope, id, Err(error));
        }
    }

    pub(super) fn handle_timeout(&mut self, scope: &mut CallScope<'_, '_>) {
        while let Some(id) = self.timers.pop_due(scope.cx.now) {
            self.expire_or_reschedule(scope, id);
        }
    }

    pub(super) fn timer(&self) -> Option<Instant> {
        debug_assert_eq!(self.timers.len(), self.calls.len());
        self.timers.next().filter(|&at| at < Instant::FAR_FUTURE)
    }

    pub(super) const fn windows(&self) -> &Windows {
        &self.windows
    }

    pub(super) const fn awaits_answers(&self) -> bool {
        self.arrived > 0
    }

    /// Returns when the last casts last made progress, or `None` if the peer has queued all that have departed.
    /// `start` only matters in the first call.
    pub(super) fn follow_last_casts(&mut self, start: LastCasts) -> Option<Instant> {
        let casts = *self.last_casts.get_or_insert(start);
        self.calls
            .iter()
            .take_while(|&(&id, _)| id <= casts.last_id)
            .any(|(_, call)| call.kind == MessageKind::Cast && call.deadline == Instant::FAR_FUTURE)
            .then_some(casts.progress_at)
    }
}
