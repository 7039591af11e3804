//! Polls the application's table for rows that are due, and wakes this replica's entities on time.
//!
//! Three choices keep a backlog of alarms from hurting the rest of a service:
//!
//! - **Reading.** Every replica has to read every row, because the database doesn't know which keys are
//!   whose. So a backlog makes its sweeps of the table rarer.
//! - **Sending.** A quarter of the slots serve the newest alarms. A plain reserve would not do, because a
//!   burst has just become due too, and would fill it. So the alarms of one second get at most half of the
//!   reserve's free slots.
//! - **Memory.** An instance that has taken nothing but an alarm ends as soon as it is idle, and the alarm
//!   keeps its slot until then. The number of such instances is therefore bounded by the concurrency instead
//!   of by the backlog.
//!
//! A grant does not say whether the previous holder released its lock or died. To log the alarms that may
//! have killed it, the new owner goes by their age instead.

mod reader;
mod slots;
mod timetable;

use super::counts::{AllEntities, Counts};
use super::{Entities, MAX_KEY, log, watch_loop};
use crate::cluster::Cluster;
use crate::concurrent::{first_of, unless};
use crate::error::{MessageError, WorkError};
use crate::failures::attempt::AnyError;
use crate::failures::loops::LoopKind;
use crate::mailbox::holder_key;
use crate::shared::work::end_of_loop;
use crate::sync::{Event, Mutex, MutexGuard, lock};
use futures_util::stream::{self, StreamExt as _};
use quorate_core::internal::Backoff;
use quorate_core::{Duration, MessageId, NewMessage};
use reader::Reader;
use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::SystemTime;
use timetable::{Dispatch, Next, Timetable};

/// The longest wait for an alarm without a look at the wall clock, which may jump.
const CLOCK_CHECK: Duration = Duration::from_secs(1);
/// The pause between two checks of whether an instance hangs with an alarm.
const HANG_CHECK: Duration = Duration::from_secs(1);
/// The pause between two checks of whether an instance that only an alarm has woken has ended.
const END_CHECK: Backoff = Backoff::new(Duration::from_millis(1), Duration::from_millis(100));

/// One row of the application's table of [alarms](Entities::alarms). Alarms are ordered by time, then by key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Alarm {
    /// When to wake the entity.
    pub at: SystemTime,
    /// The entity's key, 1 to 255 bytes long.
    pub key: String,
}

impl Alarm {
    /// Returns the time until the alarm is due, or zero if it is already due.
    fn due_in(&self, now: SystemTime) -> Duration {
        self.at.duration_since(now).unwrap_or_default()
    }

    /// Returns how long the alarm has been due, or zero if it is not due yet.
    fn delay(&self, now: SystemTime) -> Duration {
        now.duration_since(self.at).unwrap_or_default()
    }
}

/// Asks the application for one page of [alarms](Entities::alarms).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct AlarmQuery {
    /// The page begins with the first row after this time and key, or with the very first row if it is `None`.
    ///
    /// Its key is always one that the query has returned before, so it is safe to parse as a UUID or a number.
    /// A row with exactly this time and key need not exist.
    pub after: Option<Alarm>,
    /// The latest time to include.
    pub until: SystemTime,
}

impl AlarmQuery {
    /// Creates a query, so that you can test the function that answers it.
    pub const fn new(after: Option<Alarm>, until: SystemTime) -> Self {
        Self { after, until }
    }
}

/// Rounds a time down to a whole second.
fn whole_second(time: SystemTime) -> SystemTime {
    let since_epoch = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    time - Duration::from_nanos(since_epoch.subsec_nanos().into())
}

impl<Q, R> Entities<Q, R> {
    /// Returns for how long an alarm counts as having just become due. This outlasts a takeover after a crash.
    fn just_due(&self) -> Duration {
        // `run` refuses a longer lease.
        self.ttl.min(self.topic.cluster().config().max_ttl) + Duration::from_secs(7)
    }

    /// Sends `request` to each of this replica's entities at the time that is stored in its database row.
    ///
    /// Await it on every replica that [runs](Self::run) the entities. Returns `Ok` once the node has shut
    /// down, as all [loops](WorkError#loops) do.
    ///
    /// Store an alarm's time in its entity's row, and write it in the same fenced save as the state. That way
    /// it survives a full shutdown.
    ///
    /// `query` has to return one page of alarms, sorted by time and then by key. You choose the size of a page,
    /// and an empty page ends the table.
    ///
    /// ```sql
    /// -- $1 and $2 are the time and key of `after`, or null. $3 is `until`.
    /// select ends_at, id from auctions
    /// where open and (ends_at, id) > (coalesce($1, timestamptz '-infinity'), $2) and ends_at <= $3
    /// order by ends_at, id limit 1000
    /// ```
    ///
    /// An alarm whose handler crashes the process will crash the key's next owner too. [The guide][poison] shows
    /// how to count attempts and park such a row.
    ///
    /// [poison]: https://github.com/quorate/quorate/blob/main/docs/guide/alarms.md#alarms-that-crash-the-process
    ///
    /// # Promises
    /// - **Never early**, according to the owner's [clock](Cluster::system_time). If that clock is ahead, the
    ///   alarm fires early.
    /// - **At least once, until the row changes.** If the query returns the same time and key again, the
    ///   alarm is retried after a pause that grows from 1 s to 30 s. The pause starts when the instance sends
    ///   or drops the alarm's [`Reply`](crate::Reply). An alarm can be stale, so the instance has to check
    ///   its own state.
    /// - **An instance that hangs is replaced.** If it neither answers the alarm nor asks its inbox for
    ///   [`stuck_after`](Self::stuck_after), it is logged and dropped, and the alarm is retried. Raise that limit
    ///   if your alarms take longer.
    /// - **A backlog rarely delays new alarms.** First attempts take priority over retries, and part of the
    ///   [concurrency](Self::alarm_concurrency) is reserved for alarms that have just become due.
    /// - **An instance that only an alarm has woken ends right away.** Its inbox ends as soon as it is
    ///   [idle](Self::idle_after), unless it has had another request. Keep the `Reply` until the work is done.
    ///
    /// # Limits
    /// Each replica reads the table once a second, and whenever it acquires a shard. It looks 3 s ahead, so
    /// only an alarm that is set less than a second ahead can be up to a second late.
    ///
    /// A backlog of 2,000 rows or more is only read again once this replica has attempted its share, and after a
    /// pause of 1 s per 1,000 rows, up to 30 s. In between, only the rows within 3 s of the present are read. So
    /// retries wait for the backlog, and so does a new row whose time is further in the past or is shared by
    /// 1,000 other rows.
    ///
    /// If times are stored in whole seconds, a replica cannot skip the rows of a burst. It then rereads them
    /// for a few seconds, and more than 200,000 of its own alarms at once can delay later ones.
    ///
    /// A query that fails, panics or takes more than 10 s is logged and counted. The next one follows as usual,
    /// and reads a backlog again from its first row.
    /// A key whose length is out of range is logged and skipped.
    /// The `alarm_delay` [metric](crate::status::Stats#metrics) shows the age of the oldest overdue row.
    ///
    /// If an alarm was more than 1 s overdue when this replica acquired its shard, as after a crash of the
    /// previous owner, its key is logged before it is sent. That applies to the first 8 such alarms of a
    /// shard. A rolling update during a backlog causes these lines too.
    ///
    /// # Errors
    /// [`WorkError::Invalid`] if the length of the topic's name or the number of shards is out of range, or
    /// if `request` cannot be sent.
    ///
    /// # Cancel safety
    /// Dropping the future cancels the alarms that no instance has taken. Their rows remain, so a later call
    /// finds them.
    pub fn alarms<W, F, E, K>(
        &self,
        request: &Q,
        query: W,
    ) -> impl Future<Output = Result<(), WorkError>> + use<Q, R, W, F, E, K>
    where
        W: Fn(AlarmQuery) -> F,
        F: Future<Output = Result<Vec<Alarm>, E>>,
        E: AnyError<K>,
    {
        let alarms = Alarms::new(self.clone(), request);

        watch_loop(&self.topic, LoopKind::Alarms, async move {
            let alarms = alarms?;
            let shared = &alarms.cluster().handle.shared;

            // Keep going until the node has closed, because during a shutdown shards serve until their turn.
            let work = first_of(alarms.send_all(), Reader::new(&alarms, query, E::describe).run());
            unless(alarms.cluster().closed(), work).await;
            end_of_loop(shared).await
        })
    }
}

/// The state of one call to [`Entities::alarms`].
struct Alarms<Q, R> {
    entities: Entities<Q, R>,
    name: String,
    request: NewMessage,
    counts: Arc<Counts>,
    timetable: Mutex<Timetable>,
    /// Notified when the timetable has new rows, a free slot or a free key.
    changed: Event,
}

impl<Q, R> Alarms<Q, R> {
    fn new(entities: Entities<Q, R>, request: &Q) -> Result<Self, WorkError> {
        entities.check_name().map_err(WorkError::Invalid)?;

        // Encode the request with the longest possible keys, to check that it fits with any key.
        let last_shard = entities.shards.lock_of(entities.shards.checked_count()? - 1);
        let request = entities
            .topic
            .encode_for_holder(&last_shard, &"k".repeat(MAX_KEY), request);

        let name = String::from_utf8_lossy(entities.topic.name()).into_owned();
        let all: Arc<AllEntities> = entities.topic.cluster().handle.shared.extension();

        Ok(Self {
            request: request.map_err(|error| WorkError::Invalid(error.to_string()))?,
            counts: all.counts_of(&name),
            timetable: Mutex::new(Timetable::new(entities.alarm_concurrency, entities.just_due())),
            entities,
            name,
            changed: Event::new(),
        })
    }

    const fn cluster(&self) -> &Cluster {
        self.entities.topic.cluster()
    }

    fn timetable(&self) -> MutexGuard<'_, Timetable> {
        lock(&self.timetable)
    }

    /// Returns the key of the lock on the shard that an entity's key belongs to.
    fn lock_of(&self, key: &str) -> String {
        self.entities.shards.lock_of(self.entities.shards.shard_of(key))
    }

    /// Sends each alarm as soon as it is due and has a slot.
    async fn send_all(&self) -> ! {
        loop {
            let due = stream::repeat(()).then(|()| self.next_due());
            due.for_each_concurrent(None, |dispatch| self.dispatch(dispatch))
                .await;
        }
    }

    async fn next_due(&self) -> Dispatch {
        let cluster = self.cluster();

        loop {
            // Listen first, so that a change right after the check is not missed.
            let changed = self.changed.listen();
            let now = cluster.system_time();
            let next = self.timetable().pop(now);

            match next {
                Next::Due(dispatch) => return dispatch,
                Next::In(wait) => {
                    cluster.timeout(wait.min(CLOCK_CHECK), changed).await;
                }
                Next::Empty => changed.await,
            }
        }
    }

    /// Sends one alarm, and then gives back its slot and its key.
    async fn dispatch(&self, Dispatch { alarm, slot }: Dispatch) {
        let cluster = self.cluster();
        let timeout = self.entities.topic.time_limit();

        // Release the slot after the timeout at the latest, because the instance may hang.
        let mut sending = pin!(self.send(&alarm));
        let in_time = cluster.timeout(timeout, &mut sending).await;
        self.timetable().release(slot);

        let result = match in_time {
            Some(result) => result,
            None => {
                self.changed.notify(1);
                sending.await
            }
        };

        if result == Err(MessageError::NoHolder) {
            // The shard has moved or is suspended. Its next owner makes a first attempt.
            self.timetable().remove(&alarm);
        } else {
            self.counts.on_alarm_sent();
            self.timetable().on_ended(cluster.instant(), &alarm);
        }
        self.changed.notify(1);
    }

    /// Sends an alarm, and waits until its instance is done with it.
    async fn send(&self, alarm: &Alarm) -> Result<(), MessageError> {
        let lock = self.lock_of(&alarm.key);

        // If this alarm has killed the previous owner, the line may be the last that this process writes.
        if self.counts.count_inherited_alarm(&lock, alarm.at) {
            let delay = alarm.delay(self.cluster().system_time());
            log::alarm_inherited(self.cluster(), &self.name, &alarm.key, delay);
        }

        let key = holder_key(&lock, &alarm.key);
        let mut request = self.request.clone();
        request.key = key.clone();
        let answered = self.entities.topic.request_until_dropped(request);
        let ended = first_of(answered, self.keep_reminding(&key)).await;

        if let Some(id) = ended.id {
            self.end_woken_instance(&key, id).await;
        }
        ended.result
    }

    /// Has a key's shard check regularly whether its instance hangs with an alarm. Never returns.
    async fn keep_reminding<T>(&self, key: &[u8]) -> T {
        let cluster = self.cluster();
        let sent_at = cluster.instant();

        while cluster.sleep(HANG_CHECK).await.is_ok() {
            cluster.mailboxes.remind_of_alarm(key, sent_at);
        }
        pending().await
    }

    /// Ends the instance that has taken an alarm, unless it has had other requests.
    ///
    /// The alarm keeps its slot meanwhile, so that instances cannot start faster than they end. One that is
    /// still busy after the topic's timeout is left to the usual idle time.
    async fn end_woken_instance(&self, key: &[u8], alarm: MessageId) {
        let cluster = self.cluster();
        let deadline = cluster.instant() + self.entities.topic.time_limit();
        let mut backoff = END_CHECK;

        loop {
            let is_running = cluster.mailboxes.retire_reader(key, alarm);
            if !is_running || deadline <= cluster.instant() {
                return;
            }
            if cluster.sleep(backoff.advance()).await.is_err() {
                return;
            }
        }
    }
}
