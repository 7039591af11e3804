//! Entities with subscribers and alarms. Each instance numbers its values, so a subscriber sees each gap.

use super::{Program, User};
use crate::program::Env;
use crate::workload::report;
use bytes::{Buf as _, Bytes};
use quorate_core::Duration;
use quorate_driver::messages::HandlerError;
use quorate_driver::{Cluster, Entities, Inbox, MessageError, Subscribers, Subscription, WorkError};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::rc::Rc;
use std::time::SystemTime;

const WATCH: Bytes = Bytes::from_static(b"watch");
const PUBLISH: Bytes = Bytes::from_static(b"publish");
const WAKE: Bytes = Bytes::from_static(b"wake");
const KEYS: u64 = 3;
/// The number of rows in a page of alarms.
const PAGE: usize = 2;

/// Identifies a value in a feed.
#[derive(Clone, Copy, Debug)]
pub(super) struct FeedPosition {
    /// The number of the instance that sent the value.
    instance: u64,
    /// The number of the value among those of that instance.
    value: u64,
}

/// The state that all processes share.
#[derive(Debug, Default)]
pub(super) struct Feeds {
    last_number: Cell<u64>,
    /// The number of the last value of each instance that has neither returned nor been dropped.
    instances: RefCell<BTreeMap<u64, u64>>,
    /// The table of alarms. Each alarm has a key of its own.
    alarms: RefCell<BTreeSet<(SystemTime, String)>>,
}

impl Feeds {
    fn next_number(&self) -> u64 {
        self.last_number.update(|number| number + 1);
        self.last_number.get()
    }
}

/// The last value of each stream that one process reads until its end.
pub(super) type Watches = Rc<RefCell<BTreeMap<u64, FeedPosition>>>;

/// An instance, for as long as its future exists.
struct Instance {
    program: Rc<Program>,
    number: u64,
}

impl Instance {
    /// Encodes the last value, followed by `padding` bytes.
    fn value(&self, padding: u64) -> Bytes {
        let last = self.program.feeds.instances.borrow()[&self.number];
        let mut bytes = [self.number, last].map(u64::to_be_bytes).concat();
        bytes.resize(bytes.len() + padding as usize, 0);
        bytes.into()
    }

    fn advance(&self) {
        let mut instances = self.program.feeds.instances.borrow_mut();
        instances.entry(self.number).and_modify(|last| *last += 1);
    }
}

impl Drop for Instance {
    fn drop(&mut self) {
        self.program.feeds.instances.borrow_mut().remove(&self.number);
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
        let instance = Instance {
            program: Rc::clone(&self),
            number: self.feeds.next_number(),
        };
        self.feeds.instances.borrow_mut().insert(instance.number, 0);

        let mut subscribers = Subscribers::new();
        while let Some((request, reply)) = inbox.next().await {
            self.take_time(&env, 4, Duration::from_millis(400)).await;
            if one_in(64) {
                return Err("on purpose".into());
            }

            if request == WATCH {
                subscribers.add(reply, &instance.value(0));
            } else if request == PUBLISH {
                for _ in 0..=env.random() % 24 {
                    instance.advance();
                    let padding = if one_in(4) { env.random() % 3_000 } else { 0 };
                    subscribers.send(&instance.value(padding));
                }
                reply.send(Bytes::new());
            } else if !one_in(4) {
                // Any other request is an alarm.
                report(&env, self.on_alarm(&key, cluster.system_time()));
            }
        }
        Ok(())
    }

    fn on_alarm(&self, key: &str, now: SystemTime) -> Result<(), String> {
        let mut alarms = self.feeds.alarms.borrow_mut();
        let Some((time, _)) = alarms.iter().find(|(_, other)| other == key).cloned() else {
            return Ok(());
        };
        alarms.remove(&(time, key.into()));

        // The wall clock of a node has a resolution of 1 µs, and is read again in each pass.
        let latest = now + Duration::from_millis(1);
        check!(
            AlarmIsNotEarly.unless(self.has_wrong_time),
            time <= latest,
            "the alarm of {key} for {time:?} arrives at {now:?}"
        )
    }

    async fn read_alarms(
        self: Rc<Self>,
        env: Env,
        after: (SystemTime, String),
        until: SystemTime,
    ) -> Result<Vec<(SystemTime, String)>, &'static str> {
        let page = {
            let alarms = self.feeds.alarms.borrow();
            alarms
                .range((Bound::Excluded(after), Bound::Unbounded))
                .take_while(|&&(time, _)| time <= until)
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

        let program = Rc::clone(&self.program);
        let env = self.env.clone();
        let alarms = feeds.alarms(&WAKE, move |after, until| {
            Rc::clone(&program).read_alarms(env.clone(), after, until)
        });

        let program = Rc::clone(&self.program);
        let env = self.env.clone();
        let cluster = self.cluster.clone();
        let owner =
            feeds.run(move |key, inbox| Rc::clone(&program).feed(env.clone(), cluster.clone(), key, inbox));

        super::services::first_of(owner, alarms)
    }

    /// Subscribes, publishes or sets an alarm. Any error is a valid result during the chaos.
    pub(super) async fn use_feeds(&mut self) {
        let key = format!("f{}", self.random.below(KEYS));
        match self.random.below(8) {
            0..3 => {
                if let Ok(values) = self.feeds.subscribe(&key, &WATCH).await {
                    let limit = if self.random.one_in(2) {
                        Duration::MAX
                    } else {
                        self.random.scaled_millis(1, 10_000)
                    };
                    self.env.spawn(self.fork().watch(values, limit));
                }
            }
            3..6 => {
                let _ = self.feeds.request(&key, &PUBLISH).await;
            }
            _ => {
                let feeds = &self.program.feeds;
                let time = self.cluster.system_time() + self.random.scaled_millis(1, 5_000);
                feeds
                    .alarms
                    .borrow_mut()
                    .insert((time, format!("a{}", feeds.next_number())));
            }
        }
    }

    /// Reads a stream until its end, or for at most this time.
    async fn watch(self, mut values: Subscription<Bytes>, limit: Duration) {
        let id = self.program.feeds.next_number();
        let read = async {
            let end = loop {
                let mut value = match values.next().await {
                    Some(Ok(value)) => value,
                    end => break end.and_then(Result::err).map(|error| error.cause),
                };

                // All values of a stream must come from one instance, without a gap.
                let position = FeedPosition {
                    instance: value.get_u64(),
                    value: value.get_u64(),
                };
                let previous = self.watches.borrow_mut().insert(id, position);
                if let Some(FeedPosition {
                    instance,
                    value: last,
                }) = previous
                {
                    self.report(check!(
                        StreamHasNoGap,
                        position.instance == instance && position.value == last + 1,
                        "({}, {}) follows the value {last} of instance {instance}",
                        position.instance,
                        position.value
                    ));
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
        };

        self.env.timeout(limit, read).await;
        self.watches.borrow_mut().remove(&id);
    }

    /// Checks the streams and the alarms, long after the last value and the last fault.
    pub(super) async fn check_feeds(&self) -> Result<(), String> {
        let feeds = &self.program.feeds;
        for &FeedPosition {
            instance,
            value: received,
        } in self.watches.borrow().values()
        {
            let sent = feeds.instances.borrow().get(&instance).copied();
            check!(
                OpenStreamIsCurrent,
                sent == Some(received),
                "an open stream has the value {received} of instance {instance}, whose last value is {sent:?}"
            )?;
        }

        // A row from a clock that was ahead may not be due yet.
        let due = self.cluster.system_time() - Duration::from_secs(10);
        let missed = || {
            feeds
                .alarms
                .borrow()
                .first()
                .filter(|&&(time, _)| time <= due)
                .cloned()
        };
        let has_fired = self
            .becomes_true(Duration::from_secs(10), async || missed().is_none())
            .await;
        check!(DueAlarmFires, has_fired, "the alarm {:?} has not fired", missed())
    }
}
