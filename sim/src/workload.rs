//! The built-in users: an application that exchanges messages with all members, and checks everything that it receives.

mod locks;
mod probe;
pub(crate) mod program;
mod runs;

use crate::app::{App, Cx};
use crate::random::Random;
use crate::schedule::Workload;
use bytes::Bytes;
use locks::Locks;
use probe::Probe;
use quorate_core::{
    ClusterEvent, DeliveryError, Duration, Event, Instant, Message, NodeId, ReplyTo, RequestId, SendId,
    SendRefusal, Target,
};
use runs::Runs;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Number of hosts that have users. The further members of a large cluster only answer.
pub(crate) const MAX_USERS: usize = 12;
/// Maximum delay of a late reply, in nanoseconds.
const MAX_REPLY_DELAY: u64 = 2_000_000_000;
/// Maximum number of requests that wait for a late reply. Further ones get their reply at once.
const MAX_DELAYED_REPLIES: usize = 32;
/// One message in `BURST_ONE_IN` comes with a burst of `BURST` short messages.
const BURST_ONE_IN: u64 = 32;
const BURST: usize = 50;
/// One message in `TO_DEPARTED_ONE_IN` goes to the member that departed last, if there is one.
const TO_DEPARTED_ONE_IN: u64 = 16;
/// Bytes of a message in one fragment. Multiples of it fill the last fragment exactly, which is a special case.
const FRAGMENT: u64 = 1_100;
/// Most messages are shorter than this, in bytes, and so are all messages of a burst.
const SHORT: u64 = 400;
/// Size in bytes of most messages and requests of the trial, and the time until one is retried if a queue was full.
pub(crate) const TRIAL_SIZE: usize = 2_000;
const RETRY_AFTER: Duration = Duration::from_millis(50);
/// Size of the header of each payload: the id of its sender, and its number.
const HEADER: usize = 16 + 8;

/// The application that generates the load of one member. Payloads name their sender and have a pattern, so that the
/// receiver can check them.
#[derive(Debug)]
pub struct Users {
    workload: Workload,
    /// End of the load, in true time.
    until: Instant,
    sent: u64,
    next_send: Option<Instant>,
    next_request: Option<Instant>,
    locks: Locks,
    runs: Runs,
    pub(crate) probe: Probe,
    /// The last reported leader and quorum, and the members by all reports so far.
    pub(crate) known: Known,
    /// The member that departed last.
    departed: Option<NodeId>,
    delayed_replies: VecDeque<(Instant, ReplyTo, Bytes)>,
    /// Messages and requests after the chaos that have no outcome yet.
    trial: Trial,
}

/// The state of the cluster, as an application knows it from its events.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Known {
    pub(crate) leader: Option<NodeId>,
    pub(crate) has_quorum: Option<bool>,
    pub(crate) members: BTreeSet<NodeId>,
}

/// Returns a random stream that depends only on the process. So each user draws the same numbers with and without the
/// other users.
fn random_of(cx: &Cx<'_>, purpose: &str) -> Random {
    Random::new(u128::from_be_bytes(cx.id().to_bytes()) as u64, purpose, 0)
}

/// Messages and requests that must all succeed.
#[derive(Debug, Default)]
struct Trial {
    /// Attempts for which a queue had no room yet.
    waiting: Vec<Attempt>,
    sends: BTreeMap<SendId, Attempt>,
    requests: BTreeMap<RequestId, Attempt>,
    failures: Vec<String>,
}

#[derive(Clone, Copy, Debug)]
struct Attempt {
    peer: NodeId,
    request: bool,
    size: usize,
    is_retry: bool,
}

impl Users {
    /// Creates the users of one member. They stop at `until` (true time).
    pub fn new(workload: Workload, until: Instant) -> Self {
        Self {
            workload,
            until,
            sent: 0,
            next_send: None,
            next_request: None,
            locks: Locks::new(workload.locks),
            runs: Runs::new(),
            probe: Probe::default(),
            known: Known::default(),
            departed: None,
            delayed_replies: VecDeque::new(),
            trial: Trial {
                waiting: Vec::new(),
                sends: BTreeMap::new(),
                requests: BTreeMap::new(),
                failures: Vec::new(),
            },
        }
    }

    /// Ends the load earlier than planned.
    pub fn stop(&mut self, cx: &mut Cx<'_>) {
        self.until = self.until.min(cx.true_time());
        self.run_due(cx);
    }

    /// Sends a message of this size and a request to a member. Both must succeed. If a queue is full, they are sent
    /// later.
    pub fn start_trial(&mut self, cx: &mut Cx<'_>, peer: NodeId, size: usize) {
        for (request, size) in [(false, size), (true, TRIAL_SIZE)] {
            let is_retry = false;
            self.attempt(
                cx,
                Attempt {
                    peer,
                    request,
                    size,
                    is_retry,
                },
            );
        }
        self.run_due(cx);
    }

    /// Requests two locks, as all other members do, and releases them at once. Both must be granted in time: within
    /// `fresh` the one that was never used, and within `used` the one that may still be leased to a departed process.
    pub fn lock(&mut self, cx: &mut Cx<'_>, fresh: Duration, used: Duration) {
        self.locks.start_trial(cx, fresh, used);
        self.run_due(cx);
    }

    /// Cancels the lock requests that have no deadline, because no group has to grant them.
    pub(crate) fn cancel_locks(&mut self, cx: &mut Cx<'_>) {
        self.locks.cancel_all(cx);
    }

    /// Reads the record of a job under its lock. The lock must be granted within `wait`, and the read must be answered.
    pub(crate) fn read_run(&mut self, cx: &mut Cx<'_>, wait: Duration) {
        self.runs.start_trial(cx, wait);
    }

    fn attempt(&mut self, cx: &mut Cx<'_>, attempt: Attempt) {
        let (to, payload) = (Target::Node(attempt.peer), self.payload(cx, attempt.size));
        let trial = &mut self.trial;
        let result = if attempt.request {
            cx.request(to, payload, None)
                .map(|id| trial.requests.insert(id, attempt))
        } else {
            cx.send(to, payload, None)
                .map(|id| trial.sends.insert(id, attempt))
        };
        match result {
            Ok(_) => {}
            Err(SendRefusal::QueueFull { .. }) => trial.waiting.push(attempt),
            Err(error) => trial.failures.push(format!("{attempt} was refused: {error}")),
        }
    }

    fn failed(&mut self, cx: &mut Cx<'_>, attempt: Attempt, error: DeliveryError) {
        // If the peer had declared this member failed, it no longer knows which messages it has received. This member
        // learns that from the first answer, so the first attempt may have an unknown outcome. The second may not.
        if error == DeliveryError::ReplyLost {
            // Large replies from the time of the chaos are still in flight, and leave no room for this one.
            self.trial.waiting.push(attempt);
            cx.set_timer_in(RETRY_AFTER);
        } else if error == DeliveryError::OutcomeUnknown && !attempt.is_retry {
            self.attempt(
                cx,
                Attempt {
                    is_retry: true,
                    ..attempt
                },
            );
        } else {
            self.trial.failures.push(format!("{attempt}: {error}"));
        }
    }

    /// Returns the number of trials without an outcome, and the first failure.
    pub fn trials(&self) -> (usize, Option<&String>) {
        let trial = &self.trial;
        let pending = trial.waiting.len() + trial.sends.len() + trial.requests.len();
        let failure = trial.failures.first().or_else(|| self.locks.failures.first());
        let pending = pending + self.locks.trials() + usize::from(self.runs.has_trial());
        (pending, failure.or_else(|| self.runs.failure()))
    }

    /// Creates a payload of about this size that the receiver can check.
    fn payload(&mut self, cx: &Cx<'_>, size: usize) -> Bytes {
        self.sent += 1;
        let mut bytes = cx.id().to_bytes().to_vec();
        bytes.extend(self.sent.to_be_bytes());
        let fill = (self.sent as u8).wrapping_mul(31);
        bytes.resize(size.max(HEADER), fill);
        bytes.into()
    }

    fn size(&self, cx: &mut Cx<'_>) -> usize {
        let max = u64::from(self.workload.max_size.max(HEADER as u32 + 1));
        let limit = if cx.random().is_multiple_of(8) {
            match cx.random() % 4 {
                0 => return max as usize,
                1 if max >= FRAGMENT => return (FRAGMENT * (1 + cx.random() % (max / FRAGMENT))) as usize,
                _ => max,
            }
        } else {
            max.min(SHORT)
        };
        (cx.random() % limit) as usize
    }

    fn target(&self, cx: &mut Cx<'_>) -> Option<Target> {
        if let Some(departed) = self.departed
            && cx.random().is_multiple_of(TO_DEPARTED_ONE_IN)
        {
            return Some(Target::Node(departed));
        }
        if cx.random().is_multiple_of(5) {
            return Some(Target::All);
        }
        let count = cx.node().members().count() as u64;
        let nth = (count > 0).then(|| (cx.random() % count) as usize)?;
        let member = cx.node().members().nth(nth)?.id;
        Some(Target::Node(member))
    }

    /// Draws a deadline: mostly the default, sometimes an early or a late one.
    fn deadline(cx: &mut Cx<'_>) -> Option<Instant> {
        match cx.random() % 8 {
            0 => Some(cx.now() + Duration::from_millis(cx.random() % 500)),
            1 => Some(cx.now() + Duration::from_millis(cx.random() % 20_000)),
            _ => None,
        }
    }

    fn send_random(&mut self, cx: &mut Cx<'_>, request: bool) {
        let Some(to) = self.target(cx) else {
            return;
        };
        if cx.random().is_multiple_of(BURST_ONE_IN) {
            self.burst(cx, to, request);
        }
        let size = self.size(cx);
        let (payload, deadline) = (self.payload(cx, size), Self::deadline(cx));
        let cancels = cx.random().is_multiple_of(16);
        // A refusal is a valid result. The checkers follow the calls that were accepted.
        if request {
            if let Ok(id) = cx.request(to, payload, deadline)
                && cancels
            {
                cx.cancel_request(id);
            }
        } else if let Ok(id) = cx.send(to, payload, deadline)
            && cancels
        {
            cx.cancel_send(id);
        }
    }

    /// Sends many short messages at once, or a few requests of the maximum size. Some may be refused, or fill the queue
    /// of a peer.
    fn burst(&mut self, cx: &mut Cx<'_>, to: Target, requests: bool) {
        if requests && to != Target::All {
            for _ in 0..3 {
                let payload = self.payload(cx, self.workload.max_size as usize);
                let _ = cx.request(to, payload, None);
            }
            return;
        }
        for _ in 0..BURST {
            let size = (cx.random() % SHORT) as usize;
            let payload = self.payload(cx, size);
            if cx.send(to, payload, None).is_err() {
                return;
            }
        }
    }

    fn run_due(&mut self, cx: &mut Cx<'_>) {
        let now = cx.now();
        while self.delayed_replies.front().is_some_and(|(at, ..)| *at <= now) {
            if let Some((_, to, payload)) = self.delayed_replies.pop_front() {
                // The caller may have cancelled the request, or may have departed.
                let _ = cx.reply(to, payload);
            }
        }
        if cx.true_time() < self.until {
            if self.next_send.is_some_and(|at| at <= now) {
                self.send_random(cx, false);
                self.next_send = Self::next(cx, self.workload.messages);
            }
            if self.next_request.is_some_and(|at| at <= now) {
                self.send_random(cx, true);
                self.next_request = Self::next(cx, self.workload.requests);
            }
        } else {
            (self.next_send, self.next_request) = (None, None);
        }
        self.locks.run_due(cx, cx.true_time() >= self.until);
        self.runs.run_due(cx, cx.true_time() >= self.until);
        for attempt in std::mem::take(&mut self.trial.waiting) {
            self.attempt(cx, attempt);
        }
        // Users release their locks when they stop, at the latest.
        let left = self.until.saturating_since(cx.true_time());
        let is_busy = self.locks.is_busy() || self.runs.is_busy();
        let release_at = (is_busy && !left.is_zero()).then(|| now + left);
        let retry_at = (!self.trial.waiting.is_empty()).then(|| now + RETRY_AFTER);
        let timeouts = [
            retry_at,
            self.next_send,
            self.next_request,
            self.locks.next_at(),
            self.runs.next_at(),
            release_at,
            self.delayed_replies.front().map(|(at, ..)| *at),
        ];
        cx.set_timer(timeouts.into_iter().flatten().min());
    }

    /// Draws the time of the next event, with `per_minute` events in a minute on average.
    fn next(cx: &mut Cx<'_>, per_minute: u32) -> Option<Instant> {
        let mean = 60_000_000_000 / u64::from(per_minute.max(1));
        let after = Duration::from_nanos(cx.random() % (2 * mean));
        (per_minute > 0).then(|| cx.now() + after)
    }

    /// Reports a violation if a payload differs from the one that its sender created.
    fn check_payload(cx: &mut Cx<'_>, from: NodeId, payload: &[u8]) {
        let number = payload
            .get(16..HEADER)
            .and_then(|bytes| bytes.try_into().ok())
            .map(u64::from_be_bytes);
        let fill = number.map(|number| (number as u8).wrapping_mul(31));
        let is_intact = payload.get(..16) == Some(&from.to_bytes()[..])
            && payload.get(HEADER..).is_some_and(|body| {
                fill.is_some_and(|fill| body.chunks(256).all(|chunk| *chunk == [fill; 256][..chunk.len()]))
            });
        if !is_intact {
            cx.fail(format!(
                "a message of {from} arrived with other bytes than it sent"
            ));
        }
    }
}

impl std::fmt::Display for Attempt {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let kind = if self.request { "request" } else { "message" };
        write!(f, "{kind} to {}", self.peer)
    }
}

impl App for Users {
    fn start(&mut self, cx: &mut Cx<'_>) {
        self.next_send = Self::next(cx, self.workload.messages);
        self.next_request = Self::next(cx, self.workload.requests);
        self.locks.start(cx);
        if self.workload.locks > 0 {
            self.runs.start(cx);
        }
        self.run_due(cx);
    }

    fn event(&mut self, cx: &mut Cx<'_>, event: Event) {
        match event {
            Event::SendDone { id, result, .. } => {
                if let Some(attempt) = self.trial.sends.remove(&id)
                    && let Err(error) = result
                {
                    self.failed(cx, attempt, error);
                }
            }
            Event::Reply { id, .. } => drop(self.trial.requests.remove(&id)),
            Event::RequestFailed { id, error, .. } => {
                if let Some(attempt) = self.trial.requests.remove(&id) {
                    self.failed(cx, attempt, error);
                }
            }
            Event::Lock(event) => {
                self.locks.event(cx, &event);
                self.runs.event(cx, &event);
                self.probe.event(cx, &event);
                self.run_due(cx);
            }
            Event::Cluster(ClusterEvent::MemberJoined(member)) => _ = self.known.members.insert(member.id),
            Event::Cluster(ClusterEvent::MemberLeft { member, .. }) => {
                self.known.members.remove(&member.id);
                self.departed = Some(member.id);
            }
            Event::Cluster(ClusterEvent::CoordinatorChanged {
                coordinator: leader, ..
            }) => self.known.leader = leader,
            Event::Cluster(ClusterEvent::QuorumChanged { has_quorum, .. }) => {
                self.known.has_quorum = Some(has_quorum)
            }
            _ => {}
        }
    }

    fn message(&mut self, cx: &mut Cx<'_>, message: Message) {
        Self::check_payload(cx, message.from, &message.payload);
        let Some(to) = message.reply_to else {
            return;
        };
        let has_stopped = cx.true_time() >= self.until;
        match cx.random() % 10 {
            0..2 if !has_stopped && self.delayed_replies.len() < MAX_DELAYED_REPLIES => {
                let at = cx.now() + Duration::from_nanos(cx.random() % MAX_REPLY_DELAY);
                let at = self.delayed_replies.back().map_or(at, |(last, ..)| at.max(*last));
                self.delayed_replies.push_back((at, to, message.payload));
                self.run_due(cx);
            }
            2 if !has_stopped => cx.ignore(to),
            // The reply may come too late.
            _ => drop(cx.reply(to, message.payload)),
        }
    }

    fn timeout(&mut self, cx: &mut Cx<'_>) {
        self.run_due(cx);
    }
}
