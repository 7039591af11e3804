//! Helpers that the tests of queues, routes and entity instances share.

use super::ledger::Ledger;
use super::outbox::Output;
use super::streams::NewStream;
use bytes::Bytes;
use quorate_core::{
    Config, DeliveryError, Duration, Instant, Message, MessageKind, NewMessage, Node, NodeId, ReplyTo,
    SubscriberSetId, Target, WallTime,
};

pub(super) const TOPIC: Bytes = Bytes::from_static(b"topic");

/// The timeout of all test messages. A request is shed after 16 s, or after 5 s under overload.
const TIMEOUT: Duration = Duration::from_secs(20);

pub(super) const fn at(seconds: u64) -> Instant {
    Instant::from_millis(1000 * seconds)
}

/// Makes received messages. Only a node can create a [`Message`], so this has one that sends to itself.
pub(crate) struct Sender {
    node: Node,
}

impl Sender {
    pub(crate) fn new() -> Self {
        let config = Config::default().insecure();
        let wall = WallTime::from_unix_micros(1_700_000_000_000_000);
        let node = Node::new(config, [7; 32], at(0), wall).unwrap();
        Self { node }
    }

    pub(super) fn id(&self) -> NodeId {
        self.node.id()
    }

    /// Returns a request without a key that is sent at `now`.
    pub(crate) fn request(&mut self, now: Instant, payload_len: usize) -> Message {
        let request = NewMessage::new(MessageKind::Request, TOPIC, Bytes::new());
        self.node.send(at(0), Target::Node(self.id()), request).unwrap();

        // Answer at once, so that the node's window never fills up.
        let mut request = self.node.poll_message(at(0)).unwrap();
        self.node.answer(at(0), request.reply_to, Ok(Bytes::new()));

        request.payload = vec![0; payload_len].into();
        request.deadline = now + TIMEOUT;
        request
    }

    /// Returns a plain message that is sent at `now`.
    pub(super) fn message(&mut self, now: Instant, payload_len: usize) -> Message {
        let mut message = self.request(now, payload_len);
        message.is_request = false;
        message
    }
}

pub(super) fn take_sent(ledger: &mut Ledger) -> Vec<Output> {
    let mut batch = Vec::new();
    ledger.outbox().take_all(&mut batch, 1000);
    batch
}

/// Returns a stream that starts a set of its own.
pub(super) const fn new_stream(to: ReplyTo) -> NewStream {
    NewStream {
        to,
        set: SubscriberSetId::new(to),
        departures: None,
    }
}

pub(super) fn confirmed(to: ReplyTo) -> Output {
    replied(to, "")
}

pub(super) fn replied(to: ReplyTo, reply: &'static str) -> Output {
    Output::Answer {
        to,
        result: Ok(reply.into()),
    }
}

pub(super) fn failed(to: ReplyTo, error: DeliveryError) -> Output {
    Output::Answer {
        to,
        result: Err(error),
    }
}

pub(super) fn streamed(to: ReplyTo, value: &'static str) -> Output {
    Output::FirstValue {
        to,
        set: SubscriberSetId::new(to),
        value: value.into(),
    }
}
