//! The messages and requests of this node for one peer, from their submission to their outcome.

use super::Limits;
use super::frame::{CallHead, CallResult, Head, LaneId, Timeout};
use super::numbers::Ticket;
use super::outcomes::Outcomes;
use super::sender::{Outgoing, Report, Sender};
use super::windows::{Cost, MAX_QUEUED, WindowId, WindowTurn, Windows};
use crate::base::{DeliveryError, DropReason, Duration, Instant, NodeId, RisingMap, Timers};
use crate::event::{MessageId, MessageKind, NewMessage};
use crate::outbox::Context;
use alloc::vec::Vec;
use bytes::Bytes;
use core::mem;

/// Time after which an unsent request with a key fails if its peer is silent. Its caller can then look for another holder.
const REROUTE_AFTER: Duration = Duration::from_millis(200);

/// The inputs and outputs of one step.
pub(super) struct Scope<'a, 'b> {
    pub(super) cx: &'a mut Context<'b>,
    pub(super) limits: &'a Limits,
    pub(super) outcomes: &'a mut Outcomes,
    pub(super) peer: NodeId,
    pub(super) sender: &'a mut Sender,
}

#[derive(Debug)]
enum Stage {
    /// It waits in front of its window.
    Queued {
        key: Bytes,
        payload: Bytes,
    },
    InLane(Ticket),
    /// The peer has acknowledged it, and has not answered.
    Arrived,
}

/// One message or request for one receiver.
#[derive(Debug)]
struct Call {
    kind: MessageKind,
    window: WindowId,
    cost: Cost,
    /// Its place in the queue of its window, if it had to wait.
    place: Option<WindowTurn>,
    submitted_at: Instant,
    deadline: Instant,
    stage: Stage,
    is_broadcast: bool,
    /// Whether a caller learns its outcome.
    is_awaited: bool,
}

impl Call {
    const fn has_key(&self) -> bool {
        self.window.1
    }

    fn is_unsent(&self, sender: &Sender) -> bool {
        match self.stage {
            Stage::Queued { .. } => true,
            Stage::InLane(ticket) => sender.is_unsent(ticket),
            Stage::Arrived => false,
        }
    }

    /// Returns whether the peer has to learn that it misses this message, or may miss it.
    fn is_lost(&self, error: &DeliveryError) -> bool {
        let is_request = self.kind.is_request();
        match error {
            DeliveryError::Full | DeliveryError::Unreachable | DeliveryError::TooLarge => {
                self.is_broadcast || !(self.is_awaited || is_request)
            }
            // A message can also expire at its receiver, in front of a full queue.
            DeliveryError::Timeout | DeliveryError::Disconnected | DeliveryError::Leaving => match self.stage
            {
                Stage::Queued { .. } => self.is_broadcast,
                Stage::InLane(_) => true,
                Stage::Arrived => !is_request,
            },
            _ => false,
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Calls {
    calls: RisingMap<MessageId, Call>,
    windows: Windows,
    /// When each call has to be [checked](Self::check) next.
    timers: Timers<MessageId>,
    /// The number of calls that have arrived.
    arrived: usize,
}

impl Calls {
    pub(super) fn submit(
        &mut self,
        scope: &mut Scope<'_, '_>,
        id: MessageId,
        message: NewMessage,
        deadline: Instant,
        is_broadcast: bool,
    ) {
        let cost = Cost::of(&message);
        let NewMessage {
            kind,
            topic,
            key,
            payload,
            ..
        } = message;
        let window = (topic, !key.is_empty());
        let queued = self.windows.push(scope.limits, &window, id, &key, cost);
        let mut call = Call {
            kind,
            window,
            cost,
            place: queued.map(|(place, _)| place),
            submitted_at: scope.cx.now,
            deadline,
            stage: Stage::Queued { key, payload },
            is_broadcast,
            is_awaited: true,
        };
        if queued.is_none() {
            Self::start(scope, id, &mut call);
        }
        self.calls.insert(id, call);
        match queued {
            Some((_, len)) if len > MAX_QUEUED => self.end(scope, id, Err(DeliveryError::Full)),
            _ => self.check(scope, id),
        }
    }

    /// Passes a call to the lane, after it has got room in its window.
    fn start(scope: &mut Scope<'_, '_>, id: MessageId, call: &mut Call) {
        let Stage::Queued { key, payload } = &mut call.stage else {
            return;
        };
        if call.kind == MessageKind::Cast {
            // Its caller would not learn of a timeout. So the cast keeps its slot until it is queued, and later casts wait.
            call.deadline = Instant::FAR_FUTURE;
            call.is_awaited = false;
            if !call.is_broadcast {
                scope.outcomes.depart(scope.cx, id);
            }
        }
        let topic = call.window.0.clone();
        // `Node::send` has checked both lengths.
        let fields = CallHead {
            id,
            timeout: Timeout::NONE,
            topic_len: topic.len() as u8,
            key_len: key.len() as u16,
        };
        let message = Outgoing {
            head: match call.kind {
                MessageKind::Request => Head::Request(fields),
                MessageKind::Subscription => Head::Subscribe(fields),
                MessageKind::Cast | MessageKind::Message => Head::Data(fields),
            },
            parts: [topic, mem::take(key), mem::take(payload)],
            deadline: call.deadline,
        };
        call.stage = Stage::InLane(scope.sender.push(message));
    }

    /// Starts the calls that have room now. Follows each step, so that no call starts while others are given up.
    pub(super) fn admit(&mut self, scope: &mut Scope<'_, '_>) {
        while let admitted = self.windows.admit(scope.limits)
            && !admitted.is_empty()
        {
            for id in admitted {
                if let Some(call) = self.calls.get_mut(&id) {
                    Self::start(scope, id, call);
                }
                // The queue may have become overloaded since the last check.
                self.check(scope, id);
            }
        }
    }

    /// Ends a call that has waited too long. Otherwise sets its timer.
    fn check(&mut self, scope: &mut Scope<'_, '_>, id: MessageId) {
        let (Some(call), now) = (self.calls.get(&id), scope.cx.now) else {
            return;
        };
        let Some(shedding) = self.windows.shedding(&call.window) else {
            return;
        };
        let (is_unsent, is_request) = (call.is_unsent(scope.sender), call.kind.is_request());
        let is_silent = scope.sender.silent_since().is_some();
        let mut next_check = (now < call.deadline).then_some(call.deadline);
        if is_unsent && is_request {
            next_check = shedding.next_check(now, call.submitted_at, call.deadline);
        }
        if is_unsent && call.has_key() {
            let may_wait = !is_silent || now < call.submitted_at + REROUTE_AFTER;
            next_check = match may_wait {
                true => next_check.map(|at| at.min(now + REROUTE_AFTER)),
                false => None,
            };
        }
        let error = match next_check {
            Some(at) => return self.timers.set(id, at),
            None if !is_unsent => DeliveryError::Timeout,
            None if is_silent || scope.sender.is_opening() => DeliveryError::Unreachable,
            None => DeliveryError::Full,
        };
        if is_request && error != DeliveryError::Unreachable {
            shedding.on_failure(now, call.deadline - call.submitted_at);
        }
        self.end(scope, id, Err(error));
    }

    fn remove(&mut self, id: MessageId) -> Option<Call> {
        let call = self.calls.remove(&id)?;
        self.timers.clear(id);
        self.windows.remove(&call.window, call.place, call.cost);
        self.arrived -= usize::from(matches!(call.stage, Stage::Arrived));
        Some(call)
    }

    /// Removes a call, and reports its outcome.
    fn end(&mut self, scope: &mut Scope<'_, '_>, id: MessageId, answer: CallResult) {
        let Some(call) = self.remove(id) else {
            return;
        };
        if let Err(error) = &answer {
            if call.is_lost(error) {
                scope.sender.report_loss();
            }
            let is_cancelled_request = call.kind.is_request() && !call.is_awaited;
            let is_refused = !is_cancelled_request && (call.is_unsent(scope.sender) || !call.is_awaited);
            scope.cx.stats.messages_refused += u64::from(is_refused);
        }
        // An error such as `Unreachable` is final, because the rest of the message never leaves.
        if let Stage::InLane(ticket) = call.stage {
            scope.sender.withdraw(LaneId::Ordered, ticket);
        }
        scope.outcomes.report(scope.cx, id, scope.peer, answer);
    }

    /// Handles the answer of the peer.
    pub(super) fn on_answer(&mut self, scope: &mut Scope<'_, '_>, id: MessageId, answer: CallResult) {
        if self
            .calls
            .get(&id)
            .is_none_or(|call| call.is_unsent(scope.sender))
        {
            // The call has timed out, or belongs to an earlier epoch.
            return scope.cx.stats.drop(DropReason::StaleFrame);
        }
        // The answer can overtake the acknowledgement, which the lane still awaits.
        self.on_arrival(id);
        self.end(scope, id, answer);
    }

    /// Removes a subscription without an outcome, because its stream begins. Returns whether a caller waits for that stream.
    pub(super) fn on_first_value(&mut self, scope: &Scope<'_, '_>, id: MessageId) -> bool {
        let is_sent_subscription =
            |call: &Call| call.kind == MessageKind::Subscription && !call.is_unsent(scope.sender);
        if !self.calls.get(&id).is_some_and(is_sent_subscription) {
            return false;
        }
        self.on_arrival(id);
        self.remove(id).is_some_and(|call| call.is_awaited)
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

    pub(super) fn on_report(&mut self, scope: &mut Scope<'_, '_>, report: Report) {
        match report {
            Report::Acknowledged(Head::Data(call) | Head::Request(call) | Head::Subscribe(call)) => {
                self.on_arrival(call.id)
            }
            Report::Refused(Head::Data(call) | Head::Request(call) | Head::Subscribe(call)) => {
                self.end(scope, call.id, Err(DeliveryError::TooLarge));
            }
            Report::Acknowledged(_) | Report::Refused(_) => {}
            Report::EpochLost => self.end_all(scope, |_, is_unsent| {
                (!is_unsent).then_some(DeliveryError::Disconnected)
            }),
        }
    }

    /// Handles a call whose caller no longer waits. A call that goes on keeps its room, because it has room at the peer too.
    pub(super) fn cancel(&mut self, scope: &mut Scope<'_, '_>, id: MessageId) {
        let Some(call) = self.calls.get_mut(&id) else {
            return;
        };
        let is_request = call.kind.is_request();
        if !is_request && matches!(call.stage, Stage::Queued { .. }) {
            return self.end(scope, id, Err(DeliveryError::Full));
        }
        call.is_awaited = false;
        if is_request && call.is_unsent(scope.sender) {
            self.end(scope, id, Err(DeliveryError::Full));
        } else if is_request {
            scope.sender.push(Outgoing::new(Head::Cancel(id), Bytes::new()));
        }
    }

    /// Ends the calls for which `error_of` returns an error. It gets whether a call has a key, and whether it is unsent.
    pub(super) fn end_all(
        &mut self,
        scope: &mut Scope<'_, '_>,
        error_of: impl Fn(bool, bool) -> Option<DeliveryError>,
    ) {
        let ended = (self.calls.iter())
            .filter_map(|(&id, call)| Some((id, error_of(call.has_key(), call.is_unsent(scope.sender))?)));
        for (id, error) in Vec::from_iter(ended) {
            self.end(scope, id, Err(error));
        }
    }

    pub(super) fn handle_timeout(&mut self, scope: &mut Scope<'_, '_>) {
        while let Some(id) = self.timers.pop_due(scope.cx.now) {
            self.check(scope, id);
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

    /// Returns whether a cast up to this id has departed, and is not queued at the peer.
    pub(super) fn has_casts(&self, last: MessageId) -> bool {
        let mut calls = self.calls.iter().take_while(|&(&id, _)| id <= last);
        calls.any(|(_, call)| call.kind == MessageKind::Cast && call.deadline == Instant::FAR_FUTURE)
    }
}
