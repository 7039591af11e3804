//! Rules for messages, requests and replies. Each message arrives at most once, unchanged and in order. Each command
//! has its outcomes in time.

mod outcome;
#[cfg(test)]
mod tests;

use super::truth::{LATE, Shared};
use super::{Interval, describe_id, slot};
use crate::observe::{Command, Observer, SimEvent};
use crate::world::{NodeIndex, World};
use bytes::Bytes;
use quorate_core::{
    ClusterEvent, Duration, Event, Instant, LeaveReason, Message, NodeId, ReplyRefusal, ReplyTo, RequestId,
    SendId, Target,
};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Maximum number of messages that are followed on one path.
const MAX_IN_TRANSIT: usize = 200_000;
/// Time without a loss after which all datagrams that were lost before have been retransmitted and received.
/// Retransmissions are at most 2 s apart.
const CLEAR: Duration = Duration::from_millis(4_500);

/// A message or a request, with the id that its sender gave it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Op {
    Send(SendId),
    Request(RequestId),
}

#[derive(Debug)]
struct Pending {
    payload: Bytes,
    /// Deadline on the clock of its host.
    deadline: Instant,
    /// Targets without an outcome. `None` while it waits for a quorum and has no targets.
    open_targets: Option<Vec<NodeId>>,
    /// Targets that have received a later message. They will never receive this one.
    skipped: Vec<NodeIndex>,
    /// Replies to it, with the processes that gave them.
    replies: Vec<(NodeIndex, Bytes)>,
    cancelled: bool,
}

/// A message in transit to one target.
#[derive(Clone, Debug)]
struct Item {
    op: Op,
    payload: Bytes,
    sent_at: Instant,
    /// Deadline on the clock of the sender's host.
    deadline: Instant,
    /// Whether the sender has learned that it is in the receiver's queue.
    is_acknowledged: bool,
}

/// Messages from one process to another, in order. The first queue has those to this receiver alone, the second one
/// the broadcasts. The two wait for different things, so order holds only within each.
#[derive(Debug, Default)]
struct Channel {
    items: [VecDeque<Item>; 2],
    /// Whether the order can no longer be checked: both queues had the same payload, or too many messages were in
    /// transit.
    order_unknown: bool,
    /// Whether two messages with the same payload were in transit at the same time.
    same_payloads: bool,
    /// Whether the receiver has ever removed the sender from its members. Then it has lost its state for these messages.
    removed_by_receiver: bool,
    /// Whether the sender has removed the receiver without a goodbye, and has not listed it again.
    is_absent: bool,
    /// When the last message was lost whose loss was not reported to the receiver yet.
    unreported_loss: Option<Instant>,
}

#[derive(Debug, Default)]
struct NodeState {
    ops: BTreeMap<Op, Pending>,
    deadlines: BTreeSet<(Instant, Op)>,
    /// Broadcasts that wait for a quorum.
    held: Vec<Op>,
    cancelled: Vec<Op>,
    /// Requests that its application has taken and not answered.
    unanswered: BTreeMap<ReplyTo, (NodeIndex, Option<RequestId>)>,
    channels: BTreeMap<NodeIndex, Channel>,
}

/// Checks every message and its outcomes.
#[derive(Debug)]
pub(super) struct Messaging {
    truth: Shared,
    states: Vec<NodeState>,
    overdue_interval: Interval,
}

impl Observer for Messaging {
    fn name(&self) -> &'static str {
        "messaging"
    }

    fn observe(&mut self, world: &World, sim_event: &SimEvent<'_>) -> Result<(), String> {
        match *sim_event {
            SimEvent::Command { node, command } => self.on_command(world, node, command),
            SimEvent::Event { node, event } => self.on_event(world, node, event),
            SimEvent::Message { node, message } => self.on_message(world, node, message),
            SimEvent::Settled { node } => {
                if let Some(state) = self.states.get_mut(node.0)
                    && !state.cancelled.is_empty()
                {
                    for op in std::mem::take(&mut state.cancelled) {
                        state.forget(op);
                    }
                }
                if self.overdue_interval.is_due(world.now()) {
                    return self.check_overdue(world);
                }
                Ok(())
            }
            SimEvent::Stopped { node } => {
                self.on_stopped(node);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn finish(&mut self, world: &World) -> Result<(), String> {
        let truth = self.truth.borrow();
        let now = world.now();
        let is_calm = truth.disturbed_until(world) < now - CLEAR;
        for (index, state) in self.states.iter().enumerate() {
            let from = NodeIndex(index);
            for (&to, channel) in &state.channels {
                let process = world.process(to);
                if !process.is_live() {
                    continue;
                }
                let undisturbed = truth.undisturbed_since(world, to, now - CLEAR);
                let lists = |node: NodeIndex, other: NodeIndex| {
                    let node = world.process(node).node();
                    node.is_some_and(|node| node.member(world.process(other).id).is_some())
                };
                let is_connected =
                    is_calm && world.process(from).is_live() && lists(from, to) && lists(to, from);
                check!(
                    LostMessageIsReported.unless(!is_connected),
                    channel.unreported_loss.is_none_or(|at| at > now - CLEAR),
                    "{to} receives no report that a message from {from} to it was lost"
                )?;
                // A program need not take its messages. If several have the same payload, it is unknown which one
                // arrived.
                let is_excused = !undisturbed
                    || channel.removed_by_receiver
                    || channel.order_unknown
                    || channel.same_payloads;
                let lost = channel
                    .items
                    .iter()
                    .flatten()
                    .find(|item| item.is_acknowledged)
                    .map(|item| item.op);
                check!(
                    AcknowledgedMessageArrives.unless(is_excused),
                    lost.is_none(),
                    "{from} received an ack of {lost:?} from {to}, whose application never received it"
                )?;
            }
        }
        Ok(())
    }
}

impl NodeState {
    fn forget(&mut self, op: Op) -> Option<Pending> {
        let pending = self.ops.remove(&op)?;
        self.deadlines.remove(&(pending.deadline, op));
        Some(pending)
    }

    fn channel(&mut self, to: NodeIndex) -> &mut Channel {
        self.channels.entry(to).or_default()
    }

    /// Records the loss of a broadcast for all receivers that were not members when it was sent.
    fn record_loss_for_absent(&mut self, now: Instant) {
        for channel in self.channels.values_mut().filter(|channel| channel.is_absent) {
            channel.unreported_loss = Some(now);
        }
    }

    /// Adds a message in transit to one target.
    fn dispatch(&mut self, to: NodeIndex, all: bool, item: Item) {
        let channel = self.channel(to);
        let queue = &mut channel.items[usize::from(all)];
        queue.push_back(item);
        if queue.len() > MAX_IN_TRANSIT {
            queue.pop_front();
            channel.order_unknown = true;
        }
    }
}

impl Messaging {
    pub(super) const fn new(truth: Shared) -> Self {
        Self {
            truth,
            states: Vec::new(),
            overdue_interval: Interval::new(Duration::from_millis(250)),
        }
    }

    fn state(&mut self, node: NodeIndex) -> &mut NodeState {
        slot(&mut self.states, node.0)
    }

    fn on_command(&mut self, world: &World, node: NodeIndex, command: &Command) -> Result<(), String> {
        match command {
            Command::Send {
                to,
                payload,
                deadline,
                result: Ok(id),
            } => self.on_send(world, node, *to, payload, *deadline, Op::Send(*id)),
            Command::Request {
                to,
                payload,
                deadline,
                result: Ok(id),
            } => self.on_send(world, node, *to, payload, *deadline, Op::Request(*id)),
            Command::Reply { to, payload, result } => return self.on_reply(node, *to, payload, *result),
            Command::Ignore(to) => _ = self.state(node).unanswered.remove(to),
            Command::CancelSend(id) => self.on_cancelled(node, Op::Send(*id)),
            Command::CancelRequest(id) => self.on_cancelled(node, Op::Request(*id)),
            _ => {}
        }
        Ok(())
    }

    fn on_send(
        &mut self,
        world: &World,
        node: NodeIndex,
        to: Target,
        payload: &Bytes,
        deadline: Option<Instant>,
        op: Op,
    ) {
        let process = world.process(node);
        let Some(core_node) = process.node() else {
            return;
        };
        let (held, targets) = match to {
            Target::Node(peer) => (false, vec![peer]),
            Target::All if core_node.has_quorum() || core_node.quorum_size() == 0 => {
                (false, core_node.members().map(|member| member.id).collect())
            }
            Target::All => (true, Vec::new()),
        };
        if to == Target::All && !held {
            // The broadcasts that waited were sent before this one, even if the event about the quorum is still
            // queued.
            self.on_quorum(world, node);
        }
        let local = world.clock(process.host);
        let deadline = deadline.unwrap_or_else(|| local + process.config.message_timeout);
        let state = slot(&mut self.states, node.0);
        if to == Target::All && !held {
            state.record_loss_for_absent(world.now());
        }
        let item = Item {
            op,
            payload: payload.clone(),
            sent_at: world.now(),
            deadline,
            is_acknowledged: false,
        };
        for target in targets.iter().filter_map(|&id| world.find(id)) {
            state.dispatch(target, to == Target::All, item.clone());
        }
        if held {
            state.held.push(op);
        }
        state.deadlines.insert((deadline, op));
        state.ops.insert(
            op,
            Pending {
                payload: payload.clone(),
                deadline,
                open_targets: (!held).then_some(targets),
                skipped: Vec::new(),
                replies: Vec::new(),
                cancelled: false,
            },
        );
    }

    /// Events that were queued before the cancellation may still follow until the node settles.
    fn on_cancelled(&mut self, node: NodeIndex, op: Op) {
        let state = self.state(node);
        if let Some(pending) = state.ops.get_mut(&op) {
            pending.cancelled = true;
            state.held.retain(|&held| held != op);
            state.cancelled.push(op);
        }
    }

    fn on_reply(
        &mut self,
        node: NodeIndex,
        to: ReplyTo,
        payload: &Bytes,
        result: Result<(), ReplyRefusal>,
    ) -> Result<(), String> {
        if matches!(result, Err(ReplyRefusal::TooLarge { .. })) {
            return Ok(());
        }
        let request_source = self.state(node).unanswered.remove(&to);
        if result.is_err() {
            return Ok(());
        }
        let (caller, request) = require!(
            ReplyFitsRequest,
            request_source,
            "{node} accepts a reply to a request that is not open: answered before, or never delivered to its application"
        )?;
        if let Some(request) = request
            && let Some(pending) = self.state(caller).ops.get_mut(&Op::Request(request))
        {
            pending.replies.push((node, payload.clone()));
        }
        Ok(())
    }

    fn on_event(&mut self, world: &World, node: NodeIndex, event: &Event) -> Result<(), String> {
        match event {
            Event::SendDone { id, to, result } => {
                self.on_outcome(world, node, Op::Send(*id), *to, result.err(), None)
            }
            Event::Reply { id, from, payload } => {
                self.on_outcome(world, node, Op::Request(*id), Some(*from), None, Some(payload))
            }
            Event::RequestFailed { id, to, error } => {
                self.on_outcome(world, node, Op::Request(*id), *to, Some(*error), None)
            }
            Event::SendFinished(id) => self.on_finished(world, node, Op::Send(*id)),
            Event::RequestDone(id) => self.on_finished(world, node, Op::Request(*id)),
            Event::Cluster(ClusterEvent::QuorumChanged { has_quorum: true, .. }) => {
                self.on_quorum(world, node);
                Ok(())
            }
            Event::Cluster(ClusterEvent::MemberJoined(member)) => {
                if let Some(other) = world.find(member.id) {
                    self.state(node).channel(other).is_absent = false;
                }
                Ok(())
            }
            Event::Cluster(ClusterEvent::MessagesLost { from }) => {
                if let Some(from) = world.find(*from) {
                    self.state(from).channel(node).unreported_loss = None;
                }
                Ok(())
            }
            Event::Cluster(ClusterEvent::MemberLeft { member, reason }) => {
                if let Some(other) = world.find(member.id) {
                    self.state(node).channel(other).is_absent = *reason != LeaveReason::Left;
                    self.state(other).channel(node).removed_by_receiver = true;
                    if *reason == LeaveReason::Left {
                        self.state(node)
                            .unanswered
                            .retain(|_, (caller, _)| *caller != other);
                    }
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Sends the waiting broadcasts to all present members.
    fn on_quorum(&mut self, world: &World, node: NodeIndex) {
        let Some(core_node) = world.process(node).node() else {
            return;
        };
        let state = slot(&mut self.states, node.0);
        if state.held.is_empty() {
            return;
        }
        let members: Vec<NodeId> = core_node.members().map(|member| member.id).collect();
        state.record_loss_for_absent(world.now());
        for op in std::mem::take(&mut state.held) {
            let Some(pending) = state.ops.get_mut(&op) else {
                continue;
            };
            pending.open_targets = Some(members.clone());
            let item = Item {
                op,
                payload: pending.payload.clone(),
                sent_at: world.now(),
                deadline: pending.deadline,
                is_acknowledged: false,
            };
            for target in members.iter().filter_map(|&id| world.find(id)) {
                state.dispatch(target, true, item.clone());
            }
        }
    }

    fn on_message(&mut self, world: &World, node: NodeIndex, message: &Message) -> Result<(), String> {
        let violation = |detail: &str| {
            format!(
                "the application of {node} received a {} of {} bytes from {}{detail}",
                if message.reply_to.is_some() {
                    "request"
                } else {
                    "message"
                },
                message.payload.len(),
                describe_id(world, message.from)
            )
        };
        let from = require!(
            MessageArrivesOnceInOrder,
            world.find(message.from).filter(|&from| from != node),
            "{}",
            violation(", which is not another process")
        )?;
        let is_request = message.reply_to.is_some();
        let state = slot(&mut self.states, from.0);
        let matches =
            |item: &Item| matches!(item.op, Op::Request(_)) == is_request && item.payload == message.payload;
        let channel = state.channels.entry(node).or_default();
        let positions = channel
            .items
            .each_ref()
            .map(|items| items.iter().position(matches));
        let found = match positions {
            [Some(a), Some(b)] => {
                channel.order_unknown |= a + b > 0;
                Some(if b < a { (1, b) } else { (0, a) })
            }
            [a, b] => a.map(|a| (0, a)).or(b.map(|b| (1, b))),
        };
        check!(
            MessageArrivesOnceInOrder.unless(channel.order_unknown),
            found.is_some(),
            "{}",
            violation(
                ", which was never sent to it, or was delivered before, or is older than a delivered message"
            )
        )?;
        let Some((queue, position)) = found else {
            if let Some(to) = message.reply_to {
                self.state(node).unanswered.insert(to, (from, None));
            }
            return Ok(());
        };
        // If several messages have this payload, it is unknown which one arrived. Any of them may have been lost.
        channel.same_payloads |= channel.items[queue].iter().skip(position + 1).any(matches);
        let mut received = None;
        let order_unknown = channel.order_unknown || channel.same_payloads;
        for _ in 0..=position {
            if let Some(passed) = received.replace(channel.items[queue].pop_front()).flatten() {
                check!(
                    AcknowledgedMessageArrives.unless(order_unknown || channel.removed_by_receiver),
                    !passed.is_acknowledged,
                    "{}",
                    violation(&format!(
                        ", before {:?}, which was sent earlier and acknowledged",
                        passed.op
                    ))
                )?;
                if let Some(pending) = state.ops.get_mut(&passed.op)
                    && !order_unknown
                {
                    pending.skipped.push(node);
                }
            }
        }
        if let (
            Some(to),
            Some(Some(Item {
                op: Op::Request(id),
                sent_at,
                deadline,
                ..
            })),
        ) = (message.reply_to, received)
        {
            let clock = |node| world.clock(world.process(node).host);
            // The receiver learns the remaining time, so a delay of that datagram makes its deadline later.
            let is_given_up = !order_unknown
                && clock(from).saturating_since(deadline) > LATE
                && self.truth.borrow().disturbed_until(world) < sent_at;
            let before_deadline =
                !is_given_up && message.deadline.is_some_and(|deadline| deadline > clock(node));
            let previous = self.state(node).unanswered.insert(to, (from, Some(id)));
            check!(
                ExpiredRequestIsDropped,
                before_deadline,
                "{}",
                violation(", after its deadline")
            )?;
            check!(
                MessageArrivesOnceInOrder,
                previous.is_none(),
                "{}",
                violation(" twice")
            )?;
        }
        Ok(())
    }

    fn on_stopped(&mut self, node: NodeIndex) {
        let state = self.state(node);
        state.ops.clear();
        state.deadlines.clear();
        state.held.clear();
        state.unanswered.clear();
        // A process that has left may still deliver the messages that it has.
        for channel in self
            .states
            .iter_mut()
            .filter_map(|state| state.channels.get_mut(&node))
        {
            *channel = Channel {
                order_unknown: true,
                ..Channel::default()
            };
        }
    }
}
