//! The built-in users: an application that exchanges messages with all members, and takes locks.

pub(crate) mod deployments;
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
    ClusterEvent, DeliveryError, Duration, Event, Instant, Message, MessageId, MessageKind, NewMessage,
    NodeId, ReplyTo, Target,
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
/// Size in bytes of most messages and requests of the trial.
pub(crate) const TRIAL_SIZE: usize = 2_000;
/// Bytes that a message counts beside its payload.
const FIELDS: usize = 7 + Cx::TOPIC.len();
/// Size of the header of each payload: the id of its sender, and its number.
const HEADER: usize = 16 + 8;

/// The application that generates the load of one member.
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
    attempts: BTreeMap<MessageId, Attempt>,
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
            trial: Trial::default(),
        }
    }

    /// Ends the load earlier than planned.
    pub fn stop(&mut self, cx: &mut Cx<'_>) {
        self.until = self.until.min(cx.true_time());
        self.run_due(cx);
    }

    /// Sends a message of this size and a request to a member. Both must succeed.
    pub fn start_trial(&mut self, cx: &mut Cx<'_>, peer: NodeId, size: usize) {
        for (request, size) in [(false, size.saturating_sub(FIELDS)), (true, TRIAL_SIZE)] {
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
        let result = match attempt.request {
            true => cx.request(to, payload, None),
            false => cx.send(to, payload, None),
        };
        match result {
            Ok(id) => drop(self.trial.attempts.insert(id, attempt)),
            Err(error) => self
                .trial
                .failures
                .push(format!("{attempt} was refused: {error}")),
        }
    }

    fn failed(&mut self, cx: &mut Cx<'_>, attempt: Attempt, error: &DeliveryError) {
        // If the peer had declared this member failed, it no longer knows which messages it has received. This member
        // learns that from the first answer, so the first attempt may have an unknown outcome. The second may not.
        if *error == DeliveryError::Disconnected && !attempt.is_retry {
            self.attempt(
                cx,
                Attempt {
                    is_retry: true,
                    ..attempt
                },
            );
        } else {
            self.trial.failures.push(format!("{attempt}: {error:?}"));
        }
    }

    /// Returns the number of trials without an outcome, and the first failure.
    pub fn trials(&self) -> (usize, Option<&String>) {
        let trial = &self.trial;
        let pending = trial.attempts.len();
        let failure = trial.failures.first().or_else(|| self.locks.failures.first());
        let pending = pending + self.locks.trials() + usize::from(self.runs.has_trial());
        (pending, failure.or_else(|| self.runs.failure()))
    }

    /// Creates a payload of about this size that differs from all others.
    fn payload(&mut self, cx: &Cx<'_>, size: usize) -> Bytes {
        self.sent += 1;
        let mut bytes = cx.id().to_bytes().to_vec();
        bytes.extend(self.sent.to_be_bytes());
        let fill = (self.sent as u8).wrapping_mul(31);
        bytes.resize(size.max(HEADER), fill);
        bytes.into()
    }

    /// Returns the payload of a message that has the maximum size of the workload.
    fn max_payload(&self) -> usize {
        (self.workload.max_size as usize)
            .saturating_sub(FIELDS)
            .max(HEADER + 1)
    }

    fn size(&self, cx: &mut Cx<'_>) -> usize {
        let max = self.max_payload() as u64;
        let limit = if cx.random().is_multiple_of(8) {
            match cx.random() % 4 {
                0 => return max as usize,
                1 if max >= FRAGMENT => {
                    return (FRAGMENT * (1 + cx.random() % (max / FRAGMENT))) as usize - Cx::TOPIC.len();
                }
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
        match cx.random() % 20 {
            0 => return Some(Target::Node(cx.id())),
            1 | 2 => return Some(Target::All),
            3 | 4 => return Some(Target::Others),
            _ => {}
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
        let kind = match cx.random() % 2 {
            _ if request => MessageKind::Request,
            0 => MessageKind::Message,
            _ => MessageKind::Cast,
        };
        let mut message = NewMessage::new(kind, Cx::TOPIC, self.payload(cx, size));
        message.deadline = Self::deadline(cx);
        if request && matches!(to, Target::Node(_)) && cx.random().is_multiple_of(3) {
            message.key = vec![b'k'; 1 + (cx.random() % 511) as usize].into();
        }
        let cancels = cx.random().is_multiple_of(16);
        // A refusal is a valid result. The checkers follow the calls that were accepted.
        if let Ok(id) = cx.node_mut(|node, now| node.send(now, to, message))
            && cancels
        {
            cx.cancel(id);
        }
    }

    /// Sends many short messages at once, or a few requests of the maximum size. Some may be refused, or fill the queue
    /// of a peer.
    fn burst(&mut self, cx: &mut Cx<'_>, to: Target, requests: bool) {
        if requests && matches!(to, Target::Node(_)) {
            for _ in 0..3 {
                let payload = self.payload(cx, self.max_payload());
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
                cx.reply(to, payload);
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
        // Users release their locks when they stop, at the latest.
        let left = self.until.saturating_since(cx.true_time());
        let is_busy = self.locks.is_busy() || self.runs.is_busy();
        let release_at = (is_busy && !left.is_zero()).then(|| now + left);
        let timeouts = [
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
            Event::Outcome { id, result, .. } => {
                if let (Some(attempt), Err(error)) = (self.trial.attempts.remove(&id), result) {
                    self.failed(cx, attempt, &error);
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
        let to = message.reply_to;
        if !message.is_request {
            return;
        }
        let has_stopped = cx.true_time() >= self.until;
        match cx.random() % 10 {
            0..2 if !has_stopped && self.delayed_replies.len() < MAX_DELAYED_REPLIES => {
                let at = cx.now() + Duration::from_nanos(cx.random() % MAX_REPLY_DELAY);
                let at = self.delayed_replies.back().map_or(at, |(last, ..)| at.max(*last));
                self.delayed_replies.push_back((at, to, message.payload));
                self.run_due(cx);
            }
            // This request times out.
            2 if !has_stopped => {}
            _ => cx.reply(to, message.payload),
        }
    }

    fn timeout(&mut self, cx: &mut Cx<'_>) {
        self.run_due(cx);
    }
}
