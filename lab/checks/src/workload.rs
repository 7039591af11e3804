//! The built-in users: an application that exchanges messages with all members, and takes locks.

pub(crate) mod deployments;
mod locks;
mod probe;
pub(crate) mod program;
mod runs;

use bytes::Bytes;
use locks::LockUsers;
use probe::Probe;
use quorate_core::{
    ClusterEvent, DeliveryError, Duration, Event, Instant, MAX_METADATA, Message, MessageId, MessageKind,
    NewMessage, NodeId, ReplyTo, Target,
};
use quorate_sim::lab::{Random, Workload};
use quorate_sim::{App, Cx, Env};
use runs::Runs;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Number of hosts that have users. The remaining members of a large cluster only answer.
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
/// One message in `METADATA_ONE_IN` comes with new metadata.
const METADATA_ONE_IN: u64 = 8;
/// Bytes of a message in one fragment. Multiples of it fill the last fragment exactly, which is a special
/// case.
const FRAGMENT: u64 = 1_100;
/// Most messages are shorter than this, in bytes, and so are all messages of a burst.
const SHORT: u64 = 400;
/// Size in bytes of most messages and requests of the trial.
pub(crate) const TRIAL_SIZE: usize = 2_000;
/// Overhead in bytes that counts towards a message's size, besides its payload.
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
    locks: LockUsers,
    runs: Runs,
    pub(crate) probe: Probe,
    /// The last reported leader and quorum, and the members according to all events so far.
    pub(crate) known: Known,
    /// The member that departed last.
    departed: Option<NodeId>,
    /// Replies that are held back, in the order in which they are due.
    delayed_replies: VecDeque<DelayedReply>,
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

/// Returns a random stream that depends only on the process. So each user draws the same numbers with and
/// without the other users.
fn random_of(cx: &Cx<'_>, purpose: &str) -> Random {
    Random::new(u128::from_be_bytes(cx.id().to_bytes()) as u64, purpose, 0)
}

/// Reports a failed check of a program as a violation.
fn report(env: &Env, result: Result<(), String>) {
    if let Err(message) = result {
        env.fail(message);
    }
}

#[derive(Debug)]
struct DelayedReply {
    due: Instant,
    to: ReplyTo,
    payload: Bytes,
}

/// The two kinds of calls that users make.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Traffic {
    Message,
    Request,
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
    traffic: Traffic,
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
            locks: LockUsers::new(workload.locks),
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
        let message = Attempt {
            peer,
            traffic: Traffic::Message,
            size: size.saturating_sub(FIELDS),
            is_retry: false,
        };
        let request = Attempt {
            traffic: Traffic::Request,
            size: TRIAL_SIZE,
            ..message
        };

        if cx.node().config().may_cast {
            self.attempt(cx, message);
        }
        self.attempt(cx, request);
        self.run_due(cx);
    }

    /// Requests the same two locks as all other members, and releases them at once. The one that was never
    /// used must be granted within `fresh`, and the one that may still be leased to a departed process within
    /// `used`.
    pub fn lock(&mut self, cx: &mut Cx<'_>, fresh: Duration, used: Duration) {
        self.locks.start_trial(cx, fresh, used);
        self.run_due(cx);
    }

    /// Cancels the lock requests that have no deadline, because no group has to grant them.
    pub(crate) fn cancel_locks(&mut self, cx: &mut Cx<'_>) {
        self.locks.cancel_all(cx);
    }

    /// Reads the record of a job under its lock. The lock must be granted within `wait`, and the read must be
    /// answered.
    pub(crate) fn read_run(&mut self, cx: &mut Cx<'_>, wait: Duration) {
        self.runs.start_trial(cx, wait);
    }

    fn attempt(&mut self, cx: &mut Cx<'_>, attempt: Attempt) {
        let to = Target::Node(attempt.peer);
        let payload = self.payload(cx, attempt.size);
        let result = match attempt.traffic {
            Traffic::Request => cx.request(to, payload, None),
            Traffic::Message => cx.send(to, payload, None),
        };

        match result {
            Ok(id) => {
                self.trial.attempts.insert(id, attempt);
            }
            Err(error) => self
                .trial
                .failures
                .push(format!("{attempt} was refused: {error}")),
        }
    }

    fn failed(&mut self, cx: &mut Cx<'_>, attempt: Attempt, error: &DeliveryError) {
        // If the peer had declared this member failed, it no longer knows which messages it has received.
        // This member learns that from the first answer, so the first attempt may have an unknown outcome.
        // The second may not.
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
        let pending = self.trial.attempts.len() + self.locks.trials() + usize::from(self.runs.has_trial());
        let failure = self
            .trial
            .failures
            .first()
            .or_else(|| self.locks.failures.first())
            .or_else(|| self.runs.failure());
        (pending, failure)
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

    /// Returns the payload length of a message that has the workload's maximum size.
    fn max_payload(&self) -> usize {
        (self.workload.max_size as usize)
            .saturating_sub(FIELDS)
            .max(HEADER + 1)
    }

    /// Draws the length of a payload. Most are short.
    fn draw_size(&self, cx: &mut Cx<'_>) -> usize {
        let max = self.max_payload() as u64;
        let is_short = !cx.random().is_multiple_of(8);
        if is_short {
            return (cx.random() % max.min(SHORT)) as usize;
        }

        // Favour the edge cases: the maximum size, and sizes that fill the last fragment exactly.
        match cx.random() % 4 {
            0 => max as usize,
            1 if max >= FRAGMENT => {
                let fragments = 1 + cx.random() % (max / FRAGMENT);
                (FRAGMENT * fragments) as usize - Cx::TOPIC.len()
            }
            _ => (cx.random() % max) as usize,
        }
    }

    /// Draws the recipients of a call. Returns `None` if it should go to another member, but there is none.
    fn draw_target(&self, cx: &mut Cx<'_>) -> Option<Target> {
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
        if count == 0 {
            return None;
        }
        let nth = (cx.random() % count) as usize;
        let member = cx.node().members().nth(nth)?.id;
        Some(Target::Node(member))
    }

    /// Draws a deadline: mostly the default, sometimes an early or a late one.
    fn draw_deadline(cx: &mut Cx<'_>) -> Option<Instant> {
        match cx.random() % 8 {
            0 => Some(cx.now() + Duration::from_millis(cx.random() % 500)),
            1 => Some(cx.now() + Duration::from_millis(cx.random() % 20_000)),
            _ => None,
        }
    }

    fn change_metadata(&mut self, cx: &mut Cx<'_>) {
        let size = cx.random() as usize % (MAX_METADATA + 1);
        let metadata = self.payload(cx, size);
        let result = cx.node_mut(|node, now| node.set_metadata(now, metadata));
        assert_eq!(result, Ok(()));
    }

    fn send_random(&mut self, cx: &mut Cx<'_>, traffic: Traffic) {
        if cx.random().is_multiple_of(METADATA_ONE_IN) {
            self.change_metadata(cx);
        }

        let Some(to) = self.draw_target(cx) else {
            return;
        };
        if cx.random().is_multiple_of(BURST_ONE_IN) {
            self.burst(cx, to, traffic);
        }

        let size = self.draw_size(cx);
        let wants_confirmation = cx.random().is_multiple_of(2);
        let kind = match traffic {
            Traffic::Request => MessageKind::Request,
            Traffic::Message if wants_confirmation => MessageKind::Message,
            Traffic::Message => MessageKind::Cast,
        };
        let mut message = NewMessage::new(kind, Cx::TOPIC, self.payload(cx, size));
        message.deadline = Self::draw_deadline(cx);
        if traffic == Traffic::Request && matches!(to, Target::Node(_)) && cx.random().is_multiple_of(3) {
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

    /// Sends many short messages at once, or a few requests of the maximum size. Some may be refused, or fill
    /// the queue of a peer.
    fn burst(&mut self, cx: &mut Cx<'_>, to: Target, traffic: Traffic) {
        if traffic == Traffic::Request && matches!(to, Target::Node(_)) {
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

    /// Does everything that is due, and sets the timer for the next step.
    fn run_due(&mut self, cx: &mut Cx<'_>) {
        let now = cx.now();
        let due_replies = self
            .delayed_replies
            .iter()
            .take_while(|reply| reply.due <= now)
            .count();
        for reply in self.delayed_replies.drain(..due_replies) {
            // The caller may have cancelled the request, or may have departed.
            cx.reply(reply.to, reply.payload);
        }

        if cx.true_time() < self.until {
            if self.next_send.is_some_and(|at| at <= now) {
                self.send_random(cx, Traffic::Message);
                self.next_send = Self::draw_next(cx, self.workload.messages);
            }
            if self.next_request.is_some_and(|at| at <= now) {
                self.send_random(cx, Traffic::Request);
                self.next_request = Self::draw_next(cx, self.workload.requests);
            }
        } else {
            self.next_send = None;
            self.next_request = None;
        }

        self.locks.run_due(cx, self.until);
        self.runs.run_due(cx, self.until);

        // Wake up at the end of the load, so that the users release their locks by then.
        let left = self.until.saturating_since(cx.true_time());
        let is_busy = self.locks.is_busy() || self.runs.is_busy();
        let release_at = if is_busy && !left.is_zero() {
            Some(now + left)
        } else {
            None
        };
        let timeouts = [
            self.next_send,
            self.next_request,
            self.locks.next_at(),
            self.runs.next_at(),
            release_at,
            self.delayed_replies.front().map(|reply| reply.due),
        ];
        cx.set_timer(timeouts.into_iter().flatten().min());
    }

    /// Draws the time of the next event, with `per_minute` events in a minute on average.
    fn draw_next(cx: &mut Cx<'_>, per_minute: u32) -> Option<Instant> {
        let mean = 60_000_000_000 / u64::from(per_minute.max(1));
        let after = Duration::from_nanos(cx.random() % (2 * mean));

        if per_minute == 0 {
            return None;
        }
        Some(cx.now() + after)
    }
}

impl std::fmt::Display for Attempt {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let kind = match self.traffic {
            Traffic::Request => "request",
            Traffic::Message => "message",
        };
        write!(f, "{kind} to {}", self.peer)
    }
}

impl App for Users {
    fn start(&mut self, cx: &mut Cx<'_>) {
        self.next_send = Self::draw_next(cx, self.workload.messages);
        self.next_request = Self::draw_next(cx, self.workload.requests);
        self.locks.start(cx);
        if self.workload.locks > 0 {
            self.runs.start(cx);
        }
        self.run_due(cx);
    }

    fn event(&mut self, cx: &mut Cx<'_>, event: Event) {
        match event {
            Event::Outcome { id, result, .. } => {
                let attempt = self.trial.attempts.remove(&id);
                if let Some(attempt) = attempt
                    && let Err(error) = result
                {
                    self.failed(cx, attempt, &error);
                }
            }
            Event::Lock(event) => {
                self.locks.event(cx, &event);
                self.runs.event(cx, &event);
                self.probe.event(cx, &event);
                self.run_due(cx);
            }
            Event::Cluster(ClusterEvent::MemberJoined(member)) => {
                self.known.members.insert(member.id);
            }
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
                let drawn = cx.now() + Duration::from_nanos(cx.random() % MAX_REPLY_DELAY);
                // Keep the queue sorted: a reply never overtakes an earlier delayed one.
                let due = self
                    .delayed_replies
                    .back()
                    .map_or(drawn, |last| drawn.max(last.due));
                self.delayed_replies.push_back(DelayedReply {
                    due,
                    to,
                    payload: message.payload,
                });
                self.run_due(cx);
            }
            // Let this request time out.
            2 if !has_stopped => {}
            _ => cx.reply(to, message.payload),
        }
    }

    fn timeout(&mut self, cx: &mut Cx<'_>) {
        self.run_due(cx);
    }
}
