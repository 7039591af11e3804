//! Random traffic on a bad network between nodes that start and stop, and the rules that always hold.

use crate::ms;
use bytes::Bytes;
use quorate_core::{
    Config, DeliveryError, DropReason, Event, Locks, Message, NodeId, ReplyTo, RequestId, SendId, Target,
};
use quorate_sim::{Duration, Instant, Link, NodeIndex, Sim, config};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum time between a deadline and the outcome. Timers fire on time in the simulator.
const SLACK: Duration = Duration::from_millis(10);
/// Maximum number of datagrams, and of events, that an idle node may cause in a second.
const MAX_IDLE_RATE: u64 = 400;

/// Random numbers for the actions of the test, independent of the simulator's.
struct Dice(u64);

impl Dice {
    /// SplitMix64.
    fn roll(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.roll() % bound
    }

    fn index(&mut self, len: usize) -> usize {
        usize::try_from(self.below(len as u64)).unwrap()
    }

    fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }

    fn pick<T: Copy>(&mut self, from: &[T]) -> Option<T> {
        (!from.is_empty()).then(|| from[self.index(from.len())])
    }

    /// Returns a size that is mostly small, rarely the maximum of a message, and often at the boundary of a fragment.
    fn size(&mut self) -> usize {
        let spread = match self.below(200) {
            0..=149 => 300,
            150..=184 => 3000,
            185..=196 => 30_000,
            197..=198 => 100_000,
            _ => return (1 << 20) - self.index(2),
        };
        if self.one_in(8) {
            1100 * (1 + self.index(3)) + self.index(3) - 1
        } else {
            HEADER + self.index(spread)
        }
    }
}

/// Size of the header of a payload: its kind, its number and its size. All other bytes are derived from these.
const HEADER: usize = 17;

/// The kinds of messages. Messages are ordered only within each, because a broadcast may have to wait for a quorum.
const DIRECT: u8 = 0;
const TO_ALL: u8 = 1;
const REPLY: u8 = 2;

fn payload(kind: u8, number: u64, size: usize) -> Bytes {
    let mut bytes = vec![kind];
    bytes.extend(number.to_be_bytes());
    bytes.extend((size as u64).to_be_bytes());
    bytes.extend((HEADER..size).map(|i| (number as usize * 31 + i / 7) as u8));
    bytes.into()
}

/// Checks every byte, and returns the kind and the number.
fn parse(bytes: &Bytes) -> (u8, u64) {
    let word = |at: usize| u64::from_be_bytes(bytes[at..at + 8].try_into().unwrap());
    let (kind, number) = (bytes[0], word(1));
    let size = usize::try_from(word(9)).unwrap();
    assert!(*bytes == payload(kind, number, size), "a payload was altered");
    (kind, number)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Op {
    Send(SendId),
    Request(RequestId),
}

#[derive(Debug)]
struct Pending {
    number: u64,
    /// `None` for all members.
    to: Option<NodeId>,
    deadline: Instant,
    reported: BTreeSet<Option<NodeId>>,
    cancelled: bool,
    finished: bool,
}

/// A reply that an application sends later.
struct DelayedReply {
    at: Instant,
    node: NodeIndex,
    to: ReplyTo,
    number: u64,
}

#[derive(Default)]
struct Ledger {
    ops: BTreeMap<Op, Pending>,
    events_seen: usize,
    messages_seen: usize,
    /// Number of the last message from each sender, by kind.
    last: BTreeMap<(NodeId, u8), u64>,
    /// Received messages: the sender and the number.
    received: BTreeSet<(NodeId, u64)>,
    /// Messages that were reported as delivered: the recipient and the number.
    delivered: Vec<(NodeId, u64)>,
    /// Messages with the result `OutcomeUnknown`: the recipient and the number.
    unknown: BTreeSet<(NodeId, u64)>,
    /// End of the last pause. Outcomes that were due before may come later.
    resumed: Instant,
    paused: bool,
    stopped: bool,
    reading: bool,
}

struct Traffic {
    seed: u64,
    sim: Sim,
    dice: Dice,
    ledgers: Vec<Ledger>,
    config: Config,
    delayed_replies: Vec<DelayedReply>,
    /// Requests with a reply: the caller, the number, and the node that has replied.
    answered: BTreeSet<(NodeId, u64, NodeId)>,
    next_number: u64,
    outcomes: BTreeMap<String, u64>,
}

impl Traffic {
    fn new(seed: u64) -> Self {
        let mut dice = Dice(seed);
        let mut config = config().local();
        if dice.one_in(2) {
            config = config.locks(Locks::cluster_size(3));
        }
        if dice.one_in(3) {
            config = config.tune(|tuning| {
                tuning
                    .message_queue_size(1 + dice.index(8))
                    .window_messages(1 + dice.index(8))
                    .send_queue_size(1 + dice.index(30))
            });
        }
        if dice.one_in(3) {
            config = config.message_timeout(ms(200 + dice.below(3000)));
        }
        let mut traffic = Self {
            seed,
            sim: Sim::new(seed),
            dice,
            ledgers: Vec::new(),
            config,
            delayed_replies: Vec::new(),
            answered: BTreeSet::new(),
            next_number: 1,
            outcomes: BTreeMap::new(),
        };
        for _ in 0..3 + traffic.dice.below(2) {
            traffic.start();
        }
        traffic
    }

    fn start(&mut self) {
        let mut config = self.config.clone();
        // One node in four accepts only smaller messages than the others send.
        if self.dice.one_in(4) {
            config = config.max_message_size(1000 + self.dice.index(60_000));
        }
        for index in 0..self.ledgers.len() {
            config = config.seed(self.sim.addr(NodeIndex(index)).to_string());
        }
        self.sim.start(config);
        self.ledgers.push(Ledger {
            reading: true,
            ..Ledger::default()
        });
    }

    fn running(&self) -> Vec<NodeIndex> {
        let awake = |ledger: &Ledger| !ledger.stopped && !ledger.paused;
        (0..self.ledgers.len())
            .filter(|&index| awake(&self.ledgers[index]))
            .map(NodeIndex)
            .collect()
    }

    fn run(&mut self) {
        let end = self.sim.now() + ms(20_000);
        while self.sim.now() < end {
            let pause = if self.dice.one_in(20) { 1500 } else { 60 };
            let until = self.sim.now() + ms(self.dice.below(pause));
            self.advance(until);
            self.act();
        }
        self.settle();
    }

    /// Runs until a given time, and checks all events as they occur.
    fn advance(&mut self, until: Instant) {
        let (from, start) = (self.sim.now(), self.sim.handled());
        while self.sim.step(until) {
            self.check_new();
        }
        self.check_new();
        let steps = self.sim.handled() - start;
        let bound = 20_000 + 300_000 * (until - from).as_millis() as u64 / 1000 * self.ledgers.len() as u64;
        assert!(
            steps < bound,
            "seed {}: {steps} steps in {:?}",
            self.seed,
            until - from
        );
    }

    fn act(&mut self) {
        let running = self.running();
        let Some(node) = self.dice.pick(&running) else {
            return self.start();
        };
        match self.dice.below(100) {
            0..=34 => self.send(node, false),
            35..=64 => self.send(node, true),
            65..=74 => {
                (0..self.dice.below(40)).for_each(|_| self.send(node, self.next_number.is_multiple_of(2)))
            }
            75..=79 => self.cancel(node),
            80..=84 => {
                let ledger = &mut self.ledgers[node.0];
                ledger.reading = !ledger.reading;
                self.sim.set_reading(node, ledger.reading);
            }
            85..=88 => {
                let spread = ms(self.dice.below(30));
                let link = Link::default()
                    .loss(u16::try_from(self.dice.below(4) * 100).unwrap())
                    .duplicates(u16::try_from(self.dice.below(3) * 100).unwrap())
                    .delay(Duration::from_micros(100), Duration::from_micros(100) + spread);
                self.sim.set_link(link);
            }
            89..=91 => {
                let other = self.dice.pick(&running).unwrap();
                self.sim.cut(node, other);
            }
            92..=94 => self.sim.heal(),
            95 if running.len() > 2 => {
                self.sim.crash(node);
                self.ledgers[node.0].stopped = true;
            }
            96 if running.len() > 2 => {
                self.sim.with(node, |node| node.leave());
                self.ledgers[node.0].stopped = true;
            }
            97 if self.ledgers.len() < 8 => self.start(),
            98 if running.len() > 2 => {
                self.sim.pause(node);
                self.ledgers[node.0].paused = true;
            }
            _ => self.resume(),
        }
        self.check_new();
    }

    fn resume(&mut self) {
        for index in 0..self.ledgers.len() {
            if self.ledgers[index].paused {
                self.ledgers[index].paused = false;
                self.ledgers[index].resumed = self.sim.now();
                self.sim.resume(NodeIndex(index));
            }
        }
    }

    fn send(&mut self, node: NodeIndex, request: bool) {
        let members: Vec<NodeId> = self.sim.node_of(node).members().map(|member| member.id).collect();
        let to = if self.dice.one_in(4) {
            None
        } else {
            self.dice.pick(&members)
        };
        let target = to.map_or(Target::All, Target::Node);
        let kind = if to.is_none() { TO_ALL } else { DIRECT };
        let max = self.sim.node_of(node).config().max_message_size;
        let bytes = payload(kind, self.next_number, self.dice.size().clamp(HEADER, max));
        let now = self.sim.now();
        let timeout = self.dice.one_in(2).then(|| now + ms(5 + self.dice.below(6000)));
        let deadline = timeout.unwrap_or(now + self.config.message_timeout);
        let op = self.sim.with(node, |node| {
            if request {
                node.request(target, bytes, timeout).map(Op::Request)
            } else {
                node.send(target, bytes, timeout).map(Op::Send)
            }
        });
        if let Ok(op) = op {
            let pending = Pending {
                number: self.next_number,
                to,
                deadline,
                reported: BTreeSet::new(),
                cancelled: false,
                finished: false,
            };
            self.ledgers[node.0].ops.insert(op, pending);
        }
        self.next_number += 1;
    }

    fn cancel(&mut self, node: NodeIndex) {
        self.check_new();
        let open: Vec<Op> = (self.ledgers[node.0].ops.iter())
            .filter(|(_, pending)| !pending.finished && !pending.cancelled)
            .map(|(&op, _)| op)
            .collect();
        let Some(op) = self.dice.pick(&open) else {
            return;
        };
        self.sim.with(node, |node| match op {
            Op::Send(id) => node.cancel_send(id),
            Op::Request(id) => node.cancel_request(id),
        });
        self.ledgers[node.0].ops.get_mut(&op).unwrap().cancelled = true;
    }

    /// Checks the new events and messages of every node.
    fn check_new(&mut self) {
        for index in 0..self.ledgers.len() {
            let node = NodeIndex(index);
            while let Some((at, event)) = self
                .sim
                .events(node)
                .get(self.ledgers[index].events_seen)
                .cloned()
            {
                self.ledgers[index].events_seen += 1;
                self.on_event(node, at, event);
            }
            while let Some((_, message)) = self
                .sim
                .messages(node)
                .get(self.ledgers[index].messages_seen)
                .cloned()
            {
                self.ledgers[index].messages_seen += 1;
                self.on_message(node, message);
            }
        }
        let now = self.sim.now();
        while let Some(index) = self.delayed_replies.iter().position(|delayed| delayed.at <= now) {
            let delayed = self.delayed_replies.swap_remove(index);
            self.send_reply(delayed);
        }
    }

    fn on_event(&mut self, node: NodeIndex, at: Instant, event: Event) {
        let seed = self.seed;
        let (op, to, result) = match event {
            Event::SendDone { id, to, result } => (Op::Send(id), to, result.map(|()| None)),
            Event::Reply { id, from, payload } => (Op::Request(id), Some(from), Ok(Some(payload))),
            Event::RequestFailed { id, to, error } => (Op::Request(id), to, Err(error)),
            Event::SendFinished(id) => return self.on_finished(node, at, Op::Send(id)),
            Event::RequestDone(id) => return self.on_finished(node, at, Op::Request(id)),
            _ => return,
        };
        let own_id = self.sim.id(node);
        let ledger = &mut self.ledgers[node.0];
        let pending = ledger
            .ops
            .get_mut(&op)
            .unwrap_or_else(|| panic!("seed {seed}: {op:?} is unknown"));
        assert!(
            !pending.cancelled && !pending.finished,
            "seed {seed}: an outcome too late"
        );
        assert!(pending.reported.insert(to), "seed {seed}: two outcomes at {to:?}");
        let name = match &result {
            Ok(_) => "Ok".to_owned(),
            Err(error) => format!("{error:?}"),
        };
        *self.outcomes.entry(name).or_default() += 1;
        if let Some(only) = pending.to {
            assert_eq!(to, Some(only), "seed {seed}");
        }
        match (to, result) {
            (None, result) => {
                let nobody = matches!(result, Err(DeliveryError::NoQuorum | DeliveryError::Leaving));
                assert!(
                    nobody && pending.to.is_none(),
                    "seed {seed}: {result:?} of an unknown request"
                );
            }
            (Some(to), Ok(None)) => ledger.delivered.push((to, pending.number)),
            (Some(from), Ok(Some(reply))) => {
                assert_eq!(
                    parse(&reply),
                    (REPLY, pending.number),
                    "seed {seed}: reply to another request"
                );
                assert!(
                    self.answered.contains(&(own_id, pending.number, from)),
                    "seed {seed}: unknown replier"
                );
            }
            (Some(to), Err(DeliveryError::OutcomeUnknown)) => {
                ledger.unknown.insert((to, pending.number));
            }
            (Some(_), Err(_)) => {}
        }
    }

    fn on_finished(&mut self, node: NodeIndex, at: Instant, op: Op) {
        let seed = self.seed;
        let ledger = &mut self.ledgers[node.0];
        // Even if a command ends at once, this check runs only after its id was recorded.
        let Some(pending) = ledger.ops.get_mut(&op) else {
            panic!("seed {seed}: {op:?} is unknown");
        };
        assert!(
            !pending.cancelled && !pending.finished,
            "seed {seed}: finished twice"
        );
        pending.finished = true;
        let due = pending.deadline.max(ledger.resumed) + SLACK;
        assert!(at <= due, "seed {seed}: {op:?} ended {:?} late", at - due);
        if let Some(only) = pending.to {
            assert!(
                pending.reported.contains(&Some(only)),
                "seed {seed}: {op:?} ended without an outcome"
            );
        }
    }

    fn on_message(&mut self, node: NodeIndex, message: Message) {
        let seed = self.seed;
        let (kind, number) = parse(&message.payload);
        let ledger = &mut self.ledgers[node.0];
        let last = ledger.last.insert((message.from, kind), number);
        assert!(
            last.is_none_or(|last| last < number),
            "seed {seed}: {number} of {} after {last:?} at {node:?}",
            message.from
        );
        ledger.received.insert((message.from, number));
        if let Some(to) = message.reply_to {
            let wait = match self.dice.below(8) {
                0 => return,
                1 => 500 + self.dice.below(4000),
                2..=4 => self.dice.below(50),
                _ => 0,
            };
            let at = self.sim.now() + ms(wait);
            self.answered.insert((message.from, number, self.sim.id(node)));
            self.delayed_replies.push(DelayedReply { at, node, to, number });
            if self.dice.one_in(10) {
                // A second reply to the same request must have no effect.
                let at = at + ms(self.dice.below(20));
                self.delayed_replies.push(DelayedReply { at, node, to, number });
            }
        }
    }

    fn send_reply(&mut self, delayed: DelayedReply) {
        let ledger = &self.ledgers[delayed.node.0];
        if ledger.stopped {
            return;
        }
        if ledger.paused {
            let at = self.sim.now() + ms(100);
            return self.delayed_replies.push(DelayedReply { at, ..delayed });
        }
        let max = self.sim.node_of(delayed.node).config().max_message_size;
        let bytes = payload(REPLY, delayed.number, self.dice.size().clamp(HEADER, max));
        if self.dice.one_in(20) {
            let huge = Bytes::from(vec![0; max + 1]);
            let refused = self.sim.with(delayed.node, |node| node.reply(delayed.to, huge));
            assert!(refused.is_err());
        }
        let _ = self.sim.with(delayed.node, |node| node.reply(delayed.to, bytes));
    }

    /// Ends all faults, lets all applications read, and checks the rules for this state.
    fn settle(&mut self) {
        let seed = self.seed;
        self.sim.heal();
        self.sim.set_link(Link::default());
        self.resume();
        for node in self.running() {
            self.ledgers[node.0].reading = true;
            self.sim.set_reading(node, true);
        }
        self.advance(self.sim.now() + ms(15_000));
        let running = self.running();
        // Healing dials one failed member at a time.
        for _ in 0..60 {
            if (running.iter()).all(|&node| self.sim.node_of(node).members().count() == running.len() - 1) {
                break;
            }
            self.advance(self.sim.now() + ms(1000));
        }
        for &node in &running {
            let open = self.ledgers[node.0]
                .ops
                .values()
                .find(|op| !op.finished && !op.cancelled);
            assert!(open.is_none(), "seed {seed}: {open:?} never ended");
            assert_eq!(
                self.sim.node_of(node).members().count(),
                running.len() - 1,
                "seed {seed}: {node:?}"
            );
        }
        self.check_deliveries(&running);
        self.check_idle(&running);
        // The first message can have an unknown outcome: the peer may have dropped the channel, and this node may not
        // have noticed that.
        self.check_reachable(&running, true);
        self.check_reachable(&running, false);
    }

    /// Checks that messages that were reported as delivered have been received, if both nodes still run.
    fn check_deliveries(&self, running: &[NodeIndex]) {
        for &to in running {
            if self.sim.node_of(to).stats().dropped(DropReason::SenderDeparted) > 0 {
                continue;
            }
            let received = &self.ledgers[to.0].received;
            for &from in running {
                let (from_id, to_id) = (self.sim.id(from), self.sim.id(to));
                for &(id, number) in &self.ledgers[from.0].delivered {
                    let is_received = id != to_id || received.contains(&(from_id, number));
                    assert!(
                        is_received,
                        "seed {}: {number} from {from:?} is not at {to:?}",
                        self.seed
                    );
                }
            }
        }
    }

    /// Checks that idle nodes send little.
    fn check_idle(&mut self, running: &[NodeIndex]) {
        let sent = |sim: &Sim| -> Vec<u64> {
            running
                .iter()
                .map(|&node| sim.node_of(node).stats().datagrams_sent)
                .collect()
        };
        let (before, handled) = (sent(&self.sim), self.sim.handled());
        self.advance(self.sim.now() + ms(1000));
        for (before, after) in before.into_iter().zip(sent(&self.sim)) {
            assert!(
                after - before < MAX_IDLE_RATE,
                "seed {}: {} datagrams",
                self.seed,
                after - before
            );
        }
        let handled = self.sim.handled() - handled;
        assert!(
            handled < MAX_IDLE_RATE * running.len() as u64,
            "seed {}: {handled} steps",
            self.seed
        );
    }

    /// Checks that messages pass between all nodes.
    fn check_reachable(&mut self, running: &[NodeIndex], may_fail: bool) {
        let mut expected = Vec::new();
        for &from in running {
            for &to in running {
                if from == to {
                    continue;
                }
                let (id, number, deadline) = (self.sim.id(to), self.next_number, self.sim.now() + ms(10_000));
                let bytes = payload(DIRECT, number, HEADER);
                let op = self
                    .sim
                    .with(from, |node| node.send(Target::Node(id), bytes, Some(deadline)))
                    .unwrap();
                let pending = Pending {
                    number,
                    to: Some(id),
                    deadline,
                    reported: BTreeSet::new(),
                    cancelled: false,
                    finished: false,
                };
                self.ledgers[from.0].ops.insert(Op::Send(op), pending);
                self.next_number += 1;
                expected.push((from, to, number));
            }
        }
        self.advance(self.sim.now() + ms(2000));
        for (from, to, number) in expected {
            let (from_id, to_id) = (self.sim.id(from), self.sim.id(to));
            let arrived = self.ledgers[to.0].received.contains(&(from_id, number));
            let reported = self.ledgers[from.0].delivered.contains(&(to_id, number));
            let unknown = may_fail && self.ledgers[from.0].unknown.contains(&(to_id, number));
            assert!(
                (arrived && reported) || unknown,
                "seed {}: {from:?} to {to:?} is stuck: arrived {arrived}, reported {reported}; {:?}; {:?}",
                self.seed,
                self.sim.node_of(from).stats(),
                self.sim.node_of(to).stats(),
            );
        }
    }
}

#[test]
fn random_traffic_follows_all_rules() {
    let range = std::env::var("TRAFFIC_SEEDS").ok();
    let (first, last) = match range.as_deref().and_then(|range| range.split_once("..")) {
        Some((first, last)) => (first.parse().unwrap(), last.parse().unwrap()),
        None => (0, 12),
    };
    let mut outcomes = BTreeMap::<String, u64>::new();
    for seed in first..last {
        let mut traffic = Traffic::new(seed);
        traffic.run();
        for (name, count) in traffic.outcomes {
            *outcomes.entry(name).or_default() += count;
        }
    }
    println!("{outcomes:?}");
    assert!(outcomes["Ok"] > 100, "{outcomes:?}");
}
