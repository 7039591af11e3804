//! Random messages and requests, and their handler.

use super::User;
use super::hogs::Overload;
use super::ledger::Ledger;
use crate::workload::report;
use bytes::Bytes;
use quorate_core::{Duration, NodeId};
use quorate_driver::{Lease, MessageError, Topic};
use std::rc::Rc;

const TOPIC: &str = "echo";
/// The topic whose replies take up an eighth of the window.
pub(super) const LARGE: &str = "large";
/// Maximum number of requests that a process sends at once. It exceeds the number of commands that the driver
/// keeps for callers that are gone.
pub(super) const BURST: u64 = 300;
const SLOW_STEP: Duration = Duration::from_secs(1);
/// Length of the number and the lane at the start of each payload, in bytes.
const HEADER: usize = 16;
/// Overhead in bytes that counts towards a message's size, besides its payload. A request for a leader or a
/// shard also carries the key of its lock.
const FIELDS: usize = 7 + TOPIC.len();

/// The two sequences of one task's messages that keep their order: those for single nodes, and those for all
/// nodes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Lanes {
    single: u64,
    all: u64,
}

impl Lanes {
    pub(super) fn new(ledger: &Ledger) -> Self {
        Self {
            single: ledger.next_number(),
            all: ledger.next_number(),
        }
    }
}

/// The start of each payload.
#[derive(Clone, Copy, Debug)]
pub(super) struct Header {
    /// Identifies the message.
    pub(super) number: u64,
    /// The sequence within which the message must keep its order, if any.
    lane: Option<u64>,
}

pub(super) fn read_header(payload: &[u8]) -> Header {
    let header = u128::from_le_bytes(payload.first_chunk().copied().unwrap_or_default());
    let lane = (header >> 64) as u64;
    Header {
        number: header as u64,
        lane: (lane > 0).then_some(lane),
    }
}

impl User {
    pub(super) fn topic(&self) -> Topic<Bytes, Bytes> {
        self.cluster.byte_topic(TOPIC)
    }

    /// Creates a message that differs from all others.
    fn payload(&self, lane: Option<u64>, size: u64) -> Bytes {
        let number = self.program.ledger.next_number();
        let mut payload = [number, lane.unwrap_or(0)].map(u64::to_le_bytes).concat();
        payload.resize(size as usize, number as u8);
        payload.into()
    }

    /// Creates a message of at most this size. Most messages are short.
    pub(super) fn draw_payload(&mut self, lane: Option<u64>, max_size: u64) -> Bytes {
        let max_size = if self.random.one_in(8) { max_size } else { 400 };
        let size = self.random.scale(HEADER as u64, max_size);
        self.payload(lane, size)
    }

    /// Creates a message of any size. A few have exactly the size `max_message_size`, and a few are one byte
    /// too long.
    fn draw_any_payload(&mut self, lane: Option<u64>) -> Bytes {
        let limit = (self.cluster.config().max_message_size - FIELDS) as u64;
        match self.random.below(64) {
            0 => self.payload(lane, limit),
            1 => self.payload(lane, limit + 1),
            _ => self.draw_payload(lane, limit),
        }
    }

    pub(super) async fn serve_large(self) {
        let config = self.cluster.config();
        let size = (config.tuning.window_bytes / 8).min(config.max_message_size / 2);
        let reply = Bytes::from(vec![0; size]);
        let topic = self.cluster.byte_topic(LARGE);
        let _ = topic.serve(|_, _| std::future::ready(Ok(reply.clone()))).await;
    }

    /// Serves the topic. During the chaos, some handlers fail, take long or hang.
    pub(super) async fn serve(mut self) {
        let topic = call!(self.topic().concurrency(self.random.choose(&[1, 4, 256])));
        self.keep_running(|user| {
            let program = Rc::clone(&user.program);
            let env = user.env.clone();
            let node = user.cluster.id();

            let handler = move |payload: Bytes, _| {
                let Header { number, lane } = read_header(&payload);
                let has_chaos = env.true_time() < program.until;
                report(&env, program.ledger.on_handled(number, lane, node));

                let env = env.clone();
                let program = Rc::clone(&program);
                async move {
                    program.take_time(&env, 8, SLOW_STEP).await;
                    if has_chaos && number % 16 == 1 {
                        Err("on purpose".into())
                    } else {
                        Ok(payload)
                    }
                }
            };
            call!(topic.serve(handler))
        })
        .await;
    }

    /// Serves the requests for a leader or a shard, and never returns. During the chaos, some fail, are slow
    /// or hang.
    pub(super) fn serve_inbox(&self, lease: &Lease) -> impl Future<Output = ()> + use<> {
        let program = Rc::clone(&self.program);
        let env = self.env.clone();
        let node = self.cluster.id();
        let mut inbox = self.topic().inbox(lease);

        async move {
            while let Some((payload, reply)) = inbox.next().await {
                let number = read_header(&payload).number;
                let lease = inbox.lease();
                let checked = check!(
                    InboxEndsWithWork,
                    !lease.should_finish(),
                    "{lease:?} gets a request after its end"
                )
                .and_then(|()| program.ledger.on_handled(number, None, node));
                report(&env, checked);

                let has_chaos = env.true_time() < program.until;
                program.take_time(&env, 8, SLOW_STEP).await;
                // During the chaos, one request in 16 is dropped without a reply.
                if !has_chaos || number % 16 != 1 {
                    reply.send(payload);
                }
            }
            std::future::pending().await
        }
    }

    /// Checks the result of a call to the node `at`, or to any node if it is `None`. A message has no reply.
    pub(super) fn on_result(
        &self,
        payload: &Bytes,
        at: Option<NodeId>,
        result: Result<Option<Bytes>, MessageError>,
    ) {
        let number = read_header(payload).number;
        let ledger = &self.program.ledger;

        self.report(match result {
            Ok(Some(reply)) => check!(
                ReplyComesFromHandler,
                reply == payload && ledger.has_run(number, at),
                "message {number} has a reply that its handler has not given"
            ),
            Err(error) if !error.may_have_run() => ledger
                .on_refused(number, at)
                .map_err(|message| format!("{message}: {error}")),
            Ok(None) | Err(_) => Ok(()),
        });
    }

    pub(super) async fn use_messages(&mut self, lanes: Lanes) {
        let topic = call!(self.topic().timeout(self.random.scaled_millis(1, 5_000)));
        match self.random.below(32) {
            0 => {
                // The second burst meets what the first has left behind.
                for _ in 0..2 {
                    self.begin_overload(Overload::Requests);
                    let count = self.random.scale(2, BURST);
                    self.request_at_once(&topic, count, 100_000).await;
                }
            }
            1 => {
                let topic = self.cluster.byte_topic("not served");
                self.send_to_one(&topic, lanes.single).await;
            }
            2..12 => self.send_to_one(&topic, lanes.single).await,
            12..20 => self.send_to_all(topic, lanes.all).await,
            20..24 => {
                let payload = self.draw_any_payload(None);
                let result = call!(self.election.request(&topic, &payload)).await;
                self.on_result(&payload, None, result.map(Some).map_err(|error| error.cause));
            }
            _ => {
                let payload = self.draw_any_payload(None);
                let shard = self.draw_shard();
                let result = call!(self.named.request(shard, &topic, &payload)).await;
                self.on_result(&payload, None, result.map(Some).map_err(|error| error.cause));
            }
        }
    }

    /// Draws a member, or this node.
    pub(super) fn draw_node(&mut self) -> NodeId {
        let members = self.cluster.members();
        let member = members.get(self.random.below(members.len() as u64 + 1) as usize);
        member.map_or(self.cluster.id(), |member| member.id)
    }

    /// Sends requests from many tasks to one node. Returns their errors.
    pub(super) async fn request_at_once(
        &mut self,
        topic: &Topic<Bytes, Bytes>,
        count: u64,
        max_size: u64,
    ) -> Vec<MessageError> {
        let to = self.draw_node();
        let mut requests = Vec::new();
        for _ in 0..count {
            let lane = self.program.ledger.next_number();
            let topic = topic.clone();
            let payload = self.draw_payload(Some(lane), max_size);
            let request = async move { (topic.request(to, &payload).await, payload) };
            requests.push(self.env.spawn(request));
        }

        let mut errors = Vec::new();
        for request in requests {
            let (result, payload) = request.await;
            if let Err(error) = &result {
                errors.push(error.clone());
            }
            self.on_result(&payload, Some(to), result.map(Some));
        }
        errors
    }

    async fn send_to_one(&mut self, topic: &Topic<Bytes, Bytes>, lane: u64) {
        let to = self.draw_node();

        // The longest bursts fill the window of the topic.
        let burst = if self.random.one_in(4) {
            self.random.scale(1, 600)
        } else {
            0
        };
        if burst > self.cluster.config().tuning.window_messages as u64 {
            self.begin_overload(Overload::Casts);
        }
        for _ in 0..burst {
            let payload = self.draw_payload(Some(lane), 2_000);
            if let Err(error) = call!(topic.cast(to, &payload)).await {
                self.on_result(&payload, Some(to), Err(error));
                break;
            }
        }

        let payload = self.draw_any_payload(Some(lane));
        let result = if self.random.one_in(2) {
            call!(topic.send(to, &payload)).await.map(|()| None)
        } else {
            call!(topic.request(to, &payload)).await.map(Some)
        };
        self.on_result(&payload, Some(to), result);
    }

    async fn send_to_all(&mut self, topic: Topic<Bytes, Bytes>, lane: u64) {
        let payload = self.draw_any_payload(Some(lane));
        let with_self = self.random.one_in(2);
        let topic = if with_self {
            topic
        } else {
            call!(topic.without_self())
        };

        let mut receivers = Vec::new();
        let mut on_answer = |user: &Self, from, result| {
            receivers.push(from);
            user.on_result(&payload, Some(from), result);
        };
        let result = match self.random.below(4) {
            0 => {
                let result = call!(topic.cast_all(&payload)).await;
                self.on_result(&payload, None, result.map(|()| None));
                return;
            }
            1 => call!(topic.broadcast(&payload)).await.map(|answers| {
                for answer in answers {
                    on_answer(self, answer.from, answer.result.map(|()| None));
                }
            }),
            2 => call!(topic.request_all(&payload)).await.map(|answers| {
                for answer in answers {
                    on_answer(self, answer.from, answer.result.map(Some));
                }
            }),
            _ => match call!(topic.request_each(&payload)).await {
                Ok(mut answers) => {
                    while let Some(answer) = call!(answers.next()).await {
                        on_answer(self, answer.from, answer.result.map(Some));
                    }
                    // The stream also ends when the node stops.
                    call!(self.cluster.stats())
                        .await
                        .map(drop)
                        .map_err(MessageError::from)
                }
                Err(error) => Err(error),
            },
        };
        if let Err(error) = result {
            self.on_result(&payload, None, Err(error));
            return;
        }

        // No node may answer twice, and this node must answer exactly if it was included.
        receivers.sort_unstable();
        let is_distinct = receivers.is_sorted_by(|earlier, later| earlier < later);
        let is_complete = is_distinct && receivers.contains(&self.cluster.id()) == with_self;
        self.report(check!(
            EachNodeAnswersOnce,
            is_complete,
            "a call for all nodes has the answers of {receivers:?}"
        ));
    }
}
