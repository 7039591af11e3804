//! Entities with subscribers and alarms.
//!
//! Each instance numbers its values and records who each one is for. A subscriber therefore knows which value
//! has to come next, and notices any that is missing, repeated, reordered or meant for someone else.

use super::services::first_of;
use super::{Program, User};
use crate::workload::report;
use bytes::{Buf as _, Bytes};
use quorate_core::Duration;
use quorate_driver::messages::HandlerError;
use quorate_driver::{
    Alarm, AlarmQuery, Cluster, Entities, Inbox, MessageError, Reply, SubscriberId, Subscribers,
    Subscription, WorkError,
};
use quorate_sim::{Env, NodeIndex};
use std::cell::{Cell, RefCell, RefMut};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::rc::Rc;
use std::time::SystemTime;

/// The start of a request to subscribe. A [`StreamNumber`] follows.
const WATCH: &[u8] = b"watch";
const PUBLISH: Bytes = Bytes::from_static(b"publish");
const WAKE: Bytes = Bytes::from_static(b"wake");
const KEYS: u64 = 3;
/// The number of rows in a page of alarms.
const PAGE: usize = 2;
/// The maximum padding of a shared value, in bytes.
const SHARED_PADDING: u64 = 3_000;
/// The maximum padding of a private value, in bytes. It fits the smallest `max_message_size` of any run.
const PRIVATE_PADDING: u64 = 24_000;
/// Private values go to this many of an instance's latest subscribers, whether or not they have left.
const RECENT_SUBSCRIBERS: usize = 6;

/// Identifies one attempt to subscribe. The subscriber chooses it, and names it in its request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct StreamNumber(u64);

impl StreamNumber {
    fn to_request(self) -> Bytes {
        [WATCH, self.0.to_be_bytes().as_slice()].concat().into()
    }

    fn from_request(request: &[u8]) -> Option<Self> {
        let mut number = request.strip_prefix(WATCH)?;
        Some(Self(number.get_u64()))
    }
}

/// Identifies a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Position {
    /// The number of the instance that sent the value.
    instance: u64,
    /// The number of the value among those of that instance.
    value: usize,
}

impl Position {
    fn encode(self, padding: u64) -> Bytes {
        let mut bytes = [self.instance, self.value as u64].map(u64::to_be_bytes).concat();
        bytes.resize(bytes.len() + padding as usize, 0);
        bytes.into()
    }

    fn decode(mut bytes: Bytes) -> Self {
        Self {
            instance: bytes.get_u64(),
            value: bytes.get_u64() as usize,
        }
    }
}

/// Who a value is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Audience {
    All,
    Only(StreamNumber),
    /// The value was sent to a subscriber that had already been reported as gone.
    Nobody,
}

/// What an instance has done. It is kept after the instance ends, because values may still be in flight.
#[derive(Debug)]
struct History {
    /// The instance's process, or `None` once the instance has returned or been dropped.
    running_in: Option<NodeIndex>,
    /// The audience of each value, by its number.
    values: Vec<Audience>,
    /// The subscribers that were added, and that `left` has not reported yet.
    present: BTreeMap<SubscriberId, StreamNumber>,
    /// Whether the instance has returned by itself, with a valid lease.
    has_ended_in_order: bool,
}

/// A subscription that has yielded a value, and has neither ended nor been dropped.
#[derive(Clone, Copy, Debug)]
struct OpenStream {
    process: Option<NodeIndex>,
    last: Position,
}

/// The state that all processes share.
#[derive(Debug, Default)]
pub(super) struct Feeds {
    last_number: Cell<u64>,
    instances: RefCell<BTreeMap<u64, History>>,
    streams: RefCell<BTreeMap<StreamNumber, OpenStream>>,
    /// The table of alarms. Each alarm has a key of its own.
    alarms: RefCell<BTreeSet<Alarm>>,
}

impl Feeds {
    fn next_number(&self) -> u64 {
        self.last_number.update(|number| number + 1);
        self.last_number.get()
    }

    /// Returns the value with which an instance has accepted a stream.
    fn first_value(&self, stream: StreamNumber, instance: u64) -> Option<Position> {
        let instances = self.instances.borrow();
        let values = &instances.get(&instance)?.values;
        let value = values
            .iter()
            .position(|&audience| audience == Audience::Only(stream))?;
        Some(Position { instance, value })
    }

    /// Returns the value that a stream has to yield after `last`, if it has been sent yet.
    fn next_value(&self, stream: StreamNumber, last: Position) -> Option<Position> {
        let instances = self.instances.borrow();
        let values = &instances.get(&last.instance)?.values;
        let audiences = [Audience::All, Audience::Only(stream)];
        let value = (last.value + 1..values.len()).find(|&value| audiences.contains(&values[value]))?;
        Some(Position { value, ..last })
    }

    /// Checks that a process's open streams have all their values, and that their instances still run.
    fn check_open_streams(&self, process: Option<NodeIndex>) -> Result<(), String> {
        for (&stream, open) in self.streams.borrow().iter() {
            if open.process != process {
                continue;
            }

            let last = open.last;
            let is_running = self.instances.borrow()[&last.instance].running_in.is_some();
            check!(
                OpenStreamIsCurrent,
                is_running,
                "{stream:?} is open after {last:?}, but its instance has ended"
            )?;

            let missing = self.next_value(stream, last);
            check!(
                OpenStreamIsCurrent,
                missing.is_none(),
                "{stream:?} is open after {last:?}, but lacks {missing:?}"
            )?;
        }
        Ok(())
    }

    /// Checks that the subscribers present in a process's instances are exactly their open streams.
    fn check_presence(&self, process: Option<NodeIndex>) -> Result<(), String> {
        let streams = self.streams.borrow();
        for (&instance, history) in self.instances.borrow().iter() {
            if history.running_in != process {
                continue;
            }

            let present: BTreeSet<_> = history.present.values().copied().collect();
            let open: BTreeSet<_> = streams
                .iter()
                .filter(|(_, open)| open.last.instance == instance)
                .map(|(&stream, _)| stream)
                .collect();
            check!(
                PresenceMatchesStreams,
                present == open,
                "instance {instance} counts {present:?} as present, but its open streams are {open:?}"
            )?;
        }
        Ok(())
    }
}

/// An instance, for as long as its future exists.
struct Instance {
    program: Rc<Program>,
    env: Env,
    number: u64,
    subscribers: Subscribers<Bytes>,
    /// All subscribers so far, oldest first.
    added: Vec<SubscriberId>,
}

/// What an instance waits for.
enum Input {
    Left(SubscriberId),
    Inbox(Option<(Bytes, Reply<Bytes>)>),
}

impl Instance {
    fn start(program: Rc<Program>, env: Env) -> Self {
        let number = program.feeds.next_number();
        let history = History {
            running_in: env.process(),
            values: Vec::new(),
            present: BTreeMap::new(),
            has_ended_in_order: false,
        };
        program.feeds.instances.borrow_mut().insert(number, history);

        Self {
            program,
            env,
            number,
            subscribers: Subscribers::with_presence(),
            added: Vec::new(),
        }
    }

    fn history(&self) -> RefMut<'_, History> {
        RefMut::map(self.program.feeds.instances.borrow_mut(), |instances| {
            instances
                .get_mut(&self.number)
                .expect("a history is never removed")
        })
    }

    /// Records and encodes the next value. During the chaos, some values are padded.
    fn new_value(&self, audience: Audience) -> Bytes {
        let mut history = self.history();
        let position = Position {
            instance: self.number,
            value: history.values.len(),
        };
        history.values.push(audience);

        let (one_in, max_padding) = match audience {
            Audience::All => (4, SHARED_PADDING),
            Audience::Only(_) | Audience::Nobody => (8, PRIVATE_PADDING),
        };
        let is_padded = self.env.true_time() < self.program.until && self.env.random().is_multiple_of(one_in);
        let padding = if is_padded {
            self.env.random() % max_padding
        } else {
            0
        };
        position.encode(padding)
    }

    /// Waits for the next request, and keeps track of who leaves in the meantime.
    async fn next_request(&mut self, inbox: &mut Inbox<Bytes, Bytes>) -> Option<(Bytes, Reply<Bytes>)> {
        loop {
            let left = async { Input::Left(call!(self.subscribers.left()).await) };
            let request = async { Input::Inbox(inbox.next().await) };
            let input = first_of(left, request).await;

            match input {
                Input::Left(id) => report(&self.env, self.on_left(id)),
                Input::Inbox(request) => return request,
            }
        }
    }

    fn on_left(&self, id: SubscriberId) -> Result<(), String> {
        let was_present = self.history().present.remove(&id).is_some();
        check!(
            SubscriberLeavesOnce,
            was_present,
            "{id:?} leaves instance {}, but was never added or has left before",
            self.number
        )
    }

    fn add(&mut self, stream: StreamNumber, reply: Reply<Bytes>) {
        let first = self.new_value(Audience::Only(stream));
        let id = call!(self.subscribers.add(reply, &first));
        self.added.push(id);
        self.history().present.insert(id, stream);
    }

    /// Records that the instance is about to return.
    fn end(self, inbox: &Inbox<Bytes, Bytes>) {
        self.history().has_ended_in_order = inbox.lease().check().is_ok();
    }

    /// Sends a burst of shared and private values.
    fn publish(&self) {
        let recent = &self.added[self.added.len().saturating_sub(RECENT_SUBSCRIBERS)..];
        for _ in 0..=self.env.random() % 24 {
            if recent.is_empty() || !self.env.random().is_multiple_of(4) {
                call!(self.subscribers.send(&self.new_value(Audience::All)));
                continue;
            }

            let id = recent[(self.env.random() % recent.len() as u64) as usize];
            let stream = self.history().present.get(&id).copied();
            let audience = stream.map_or(Audience::Nobody, Audience::Only);
            call!(self.subscribers.send_to(id, &self.new_value(audience)));
        }
    }
}

impl Drop for Instance {
    fn drop(&mut self) {
        self.history().running_in = None;
    }
}

/// The reader of a stream, for as long as its future exists. A crash drops it too.
struct Reader {
    program: Rc<Program>,
    process: Option<NodeIndex>,
    stream: StreamNumber,
}

impl Reader {
    fn on_value(&self, received: Position) -> Result<(), String> {
        let feeds = &self.program.feeds;
        let stream = self.stream;
        let open = OpenStream {
            process: self.process,
            last: received,
        };
        let before = feeds.streams.borrow_mut().insert(stream, open);

        let expected = match before {
            Some(before) => feeds.next_value(stream, before.last),
            None => feeds.first_value(stream, received.instance),
        };
        check!(
            StreamHasNoGap,
            expected == Some(received),
            "{stream:?} yields {received:?} instead of {expected:?}"
        )
    }

    /// Checks that a stream which its instance has ended in order has yielded everything that was sent before.
    fn on_end(&self, error: &MessageError) -> Result<(), String> {
        let feeds = &self.program.feeds;
        let stream = self.stream;
        let Some(OpenStream { last, .. }) = feeds.streams.borrow().get(&stream).copied() else {
            return Ok(());
        };

        // `Dropped` also stands for a lease that was suspended or lost, which cuts the stream off.
        let history = &feeds.instances.borrow()[&last.instance];
        let was_present = history.present.values().any(|&other| other == stream);
        let is_orderly = match error {
            MessageError::Moved => true,
            MessageError::Dropped => history.has_ended_in_order && was_present,
            _ => false,
        };

        let missing = feeds.next_value(stream, last);
        check!(
            EndedStreamIsComplete.unless(!is_orderly),
            missing.is_none(),
            "{stream:?} ends with {error:?} after {last:?}, but lacks {missing:?}"
        )
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.program.feeds.streams.borrow_mut().remove(&self.stream);
    }
}

pub(super) fn entities(cluster: &Cluster) -> Entities<Bytes, Bytes> {
    cluster.byte_topic("feeds").entities().shards(2)
}

impl Program {
    /// Runs one instance. During the chaos, it may be slow, fail, or ignore an alarm.
    async fn feed(
        self: Rc<Self>,
        env: Env,
        cluster: Cluster,
        key: String,
        mut inbox: Inbox<Bytes, Bytes>,
    ) -> Result<(), HandlerError> {
        let one_in = |count: u64| env.true_time() < self.until && env.random().is_multiple_of(count);
        let mut instance = Instance::start(Rc::clone(&self), env.clone());

        while let Some((request, reply)) = instance.next_request(&mut inbox).await {
            self.take_time(&env, 4, Duration::from_millis(400)).await;
            if one_in(64) {
                // With a last burst, the end of each stream arrives behind unread values.
                instance.publish();
                instance.end(&inbox);
                return Err("on purpose".into());
            }

            if let Some(stream) = StreamNumber::from_request(&request) {
                instance.add(stream, reply);
            } else if request == PUBLISH {
                instance.publish();
                reply.send(Bytes::new());
            } else if !one_in(4) {
                // Any other request is an alarm.
                report(&env, self.on_alarm(&key, cluster.system_time()));
            }
        }

        instance.end(&inbox);
        Ok(())
    }

    fn on_alarm(&self, key: &str, now: SystemTime) -> Result<(), String> {
        let mut alarms = self.feeds.alarms.borrow_mut();
        let Some(alarm) = alarms.iter().find(|alarm| alarm.key == key).cloned() else {
            return Ok(());
        };
        alarms.remove(&alarm);
        let time = alarm.at;

        // The wall clock of a node has a resolution of 1 µs, and is read again in each pass.
        let latest = now + Duration::from_millis(1);
        check!(
            AlarmIsNotEarly.unless(self.has_wrong_time),
            time <= latest,
            "the alarm of {key} for {time:?} arrives at {now:?}"
        )
    }

    async fn read_alarms(self: Rc<Self>, env: Env, query: AlarmQuery) -> Result<Vec<Alarm>, &'static str> {
        let start = query.after.map_or(Bound::Unbounded, Bound::Excluded);
        let page = {
            let alarms = self.feeds.alarms.borrow();
            alarms
                .range((start, Bound::Unbounded))
                .take_while(|alarm| alarm.at <= query.until)
                .take(PAGE)
                .cloned()
                .collect::<Vec<_>>()
        };

        self.take_time(&env, 8, Duration::from_millis(1_500)).await;
        let fails = env.true_time() < self.until && env.random().is_multiple_of(16);
        if fails { Err("on purpose") } else { Ok(page) }
    }
}

impl User {
    pub(super) fn run_feeds(&mut self) -> impl Future<Output = Result<(), WorkError>> + use<> {
        let feeds = self
            .feeds
            .clone()
            .ttl(self.draw_ttl())
            .idle_after(self.random.scaled_millis(10, 10_000));
        let feeds = call!(feeds.alarm_concurrency(self.random.choose(&[1, 4, 32])));

        let program = Rc::clone(&self.program);
        let env = self.env.clone();
        let read = move |query| Rc::clone(&program).read_alarms(env.clone(), query);
        let alarms = call!(feeds.alarms(&WAKE, read));

        let program = Rc::clone(&self.program);
        let env = self.env.clone();
        let cluster = self.cluster.clone();
        let owner =
            feeds.run(move |key, inbox| Rc::clone(&program).feed(env.clone(), cluster.clone(), key, inbox));

        first_of(owner, alarms)
    }

    /// Subscribes, publishes or sets an alarm. Any error is a valid result during the chaos.
    pub(super) async fn use_feeds(&mut self) {
        let key = format!("f{}", self.random.below(KEYS));
        match self.random.below(16) {
            0..4 => {
                // Subscriptions of one process to one key share a feed.
                for _ in 0..=self.random.below(3) {
                    self.start_watching(&key).await;
                }
            }
            4 => {
                // The instance adds this caller too, although it opens no stream.
                let request = StreamNumber(self.program.feeds.next_number()).to_request();
                let _ = self.feeds.request(&key, &request).await;
            }
            5..12 => {
                let _ = self.feeds.request(&key, &PUBLISH).await;
            }
            _ => {
                let feeds = &self.program.feeds;
                let alarm = Alarm {
                    at: self.cluster.system_time() + self.random.scaled_millis(1, 5_000),
                    key: format!("a{}", feeds.next_number()),
                };
                feeds.alarms.borrow_mut().insert(alarm);
            }
        }
    }

    /// Subscribes to a key, and reads the stream in another task.
    async fn start_watching(&mut self, key: &str) {
        let stream = StreamNumber(self.program.feeds.next_number());
        let Ok(values) = call!(self.feeds.subscribe(key, &stream.to_request())).await else {
            return;
        };

        let limit = if self.random.one_in(2) {
            Duration::MAX
        } else {
            self.random.scaled_millis(1, 10_000)
        };
        self.env.spawn(self.fork().watch(stream, values, limit));
    }

    /// Reads a stream until its end, or for at most this time.
    async fn watch(self, stream: StreamNumber, mut values: Subscription<Bytes>, limit: Duration) {
        let reader = Reader {
            program: Rc::clone(&self.program),
            process: self.env.process(),
            stream,
        };

        let read = async {
            // A reader that starts late finds a backlog, and sometimes the end of its stream behind that.
            self.program.take_time(&self.env, 4, Duration::from_secs(3)).await;

            let end = loop {
                match call!(values.next()).await {
                    Some(Ok(value)) => self.report(reader.on_value(Position::decode(value))),
                    end => break end.and_then(Result::err).map(|error| error.cause),
                }
            };

            let is_expected = matches!(
                end,
                Some(
                    MessageError::Dropped
                        | MessageError::Moved
                        | MessageError::Disconnected
                        | MessageError::TooSlow
                        | MessageError::Closed
                )
            );
            self.report(check!(
                StreamEndsWithError,
                is_expected,
                "a stream ends with {end:?}"
            ));
            if let Some(error) = end {
                self.report(reader.on_end(&error));
            }
        };

        self.env.timeout(limit, read).await;
    }

    /// Checks the streams, the presence and the alarms, long after the last value and the last fault. By then,
    /// each reader with a time limit has dropped its stream, and each dead process has been noticed.
    pub(super) async fn check_feeds(&self) -> Result<(), String> {
        let feeds = &self.program.feeds;
        feeds.check_open_streams(self.env.process())?;
        feeds.check_presence(self.env.process())?;

        // A row from a clock that was ahead may not be due yet.
        let due = self.cluster.system_time() - Duration::from_secs(10);
        let missed = || {
            feeds
                .alarms
                .borrow()
                .first()
                .filter(|alarm| alarm.at <= due)
                .cloned()
        };
        let has_fired = self
            .becomes_true(Duration::from_secs(10), async || missed().is_none())
            .await;
        check!(DueAlarmFires, has_fired, "the alarm {:?} has not fired", missed())
    }
}
