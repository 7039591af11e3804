//! Polls the application's table for rows that are due, and wakes this replica's entities on time.

use super::counts::{AllEntities, Counts};
use super::timetable::{Alarm, Next, Timetable};
use super::{Entities, MAX_KEY, check_length, log};
use crate::cluster::Cluster;
use crate::error::{MessageError, WorkError};
use crate::mailbox::holder_key;
use crate::shared::concurrent::{first_of, unless};
use crate::shared::slot::lock;
use crate::shared::work::end_of_loop;
use crate::sync::{Event, Mutex, MutexGuard};
use async_lock::{Semaphore, SemaphoreGuard};
use futures_util::stream::{self, StreamExt as _};
use quorate_core::{Duration, NewMessage};
use std::convert::Infallible;
use std::fmt::Display;
use std::pin::pin;
use std::sync::Arc;
use std::time::SystemTime;

/// How often the table is read.
const INTERVAL: Duration = Duration::from_secs(1);
/// The minimum pause between two passes over the table.
const MIN_PAUSE: Duration = Duration::from_millis(50);
/// How far a pass looks ahead, so that one slow or failed pass delays no alarm.
const HORIZON: Duration = Duration::from_secs(3);
/// The timeout of the query for one page.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of alarms in flight. They compete with ordinary requests for the application's connections.
const MAX_IN_FLIGHT: usize = 32;

/// The time and the key of an alarm, as the application's query sees them.
type Row = (SystemTime, String);

impl<Q, R> Entities<Q, R> {
    /// Sends `request` to each of this replica's entities at the time that is stored in its database row.
    ///
    /// Await it on every replica that [runs](Self::run) the entities. Returns `Ok` once the node has shut
    /// down, as all [loops](WorkError#loops) do.
    ///
    /// Store an alarm's time in its entity's row, and write it in the same fenced save as the state. That way
    /// it survives a full shutdown.
    ///
    /// `query(after, until)` has to return one page of `(time, key)` pairs, sorted by time and then by key.
    /// The page contains the pairs that come after `after` and whose time is at most `until`. For the first
    /// page of each pass over the table, `after` is `(UNIX_EPOCH, "")`.
    ///
    /// ```sql
    /// select ends_at, id from auctions
    /// where open and (ends_at, id) > ($1, $2) and ends_at <= $3
    /// order by ends_at, id limit 1000
    /// ```
    ///
    /// Each replica makes a pass once a second, and whenever it acquires a shard. A pass looks 3 s ahead, and
    /// reads pages until one is empty. An alarm that is set less than a second ahead can therefore be up to a
    /// second late.
    ///
    /// # Promises
    /// - **Never early**, according to the owner's [clock](Cluster::system_time). If that clock is ahead, the
    ///   alarm fires early.
    /// - **At least once, until the row changes.** If the query returns the same time and key again, the
    ///   alarm is retried after a pause that grows from 1 s to 30 s. The pause starts when the instance sends
    ///   or drops the alarm's [`Reply`](crate::Reply). An alarm can be stale, so the instance has to check
    ///   its own state.
    /// - **Failing alarms cannot starve new ones.** First attempts, oldest first, take priority over retries.
    ///   Every 32 keys that hang delay the later keys by one timeout.
    ///
    /// # Limits
    /// A replica has at most 32 alarms in flight, and at most one per key. An alarm that has been in flight
    /// for longer than the topic's [timeout](crate::Topic::timeout) no longer counts towards the 32.
    ///
    /// A query that fails or takes more than 10 s is logged and retried. A key whose length is out of range
    /// is logged and skipped. [`TopicStats::alarm_delay`](crate::status::TopicStats) shows the age of the
    /// oldest overdue row.
    ///
    /// # Errors
    /// [`WorkError::Invalid`] if the length of the topic's name or the number of shards is out of range, or
    /// if `request` cannot be sent.
    ///
    /// # Cancel safety
    /// Dropping the future cancels the alarms that no instance has taken. Their rows remain, so a later call
    /// finds them.
    pub fn alarms<W, F, E>(
        &self,
        request: &Q,
        query: W,
    ) -> impl Future<Output = Result<(), WorkError>> + use<Q, R, W, F, E>
    where
        W: Fn((SystemTime, String), SystemTime) -> F,
        F: Future<Output = Result<Vec<(SystemTime, String)>, E>>,
        E: Display,
    {
        let alarms = Alarms::new(self.clone(), request);

        async move {
            let alarms = alarms?;
            let shared = &alarms.cluster().handle.shared;

            // Keep going until the node has closed, because during a shutdown shards serve until their turn.
            unless(
                alarms.cluster().closed(),
                first_of(alarms.send_all(), alarms.read_table(query)),
            )
            .await;
            end_of_loop(shared).await
        }
    }
}

/// The state of one call to [`Entities::alarms`].
struct Alarms<Q, R> {
    entities: Entities<Q, R>,
    name: String,
    request: NewMessage,
    counts: Arc<Counts>,
    timetable: Mutex<Timetable>,
    /// Notified when the timetable has new rows.
    changed: Event,
    /// One permit for each alarm in flight.
    permits: Semaphore,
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
            entities,
            name,
            timetable: Mutex::default(),
            changed: Event::new(),
            permits: Semaphore::new(MAX_IN_FLIGHT),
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

    /// Makes one pass over the application's table after another.
    async fn read_table<F, E>(&self, query: impl Fn(Row, SystemTime) -> F) -> Infallible
    where
        F: Future<Output = Result<Vec<Row>, E>>,
        E: Display,
    {
        let cluster = self.cluster();

        loop {
            // Listen before the pass, which skips the rows of a shard that this replica does not own yet.
            let new_shard = self.counts.next_shard();
            let began = cluster.instant();

            self.timetable().begin_pass(began);
            let mut after = Alarm {
                at: SystemTime::UNIX_EPOCH,
                key: String::new(),
            };
            let result = self.read_pages(&query, &mut after).await;
            let failed_at = if result.is_err() { Some(after.at) } else { None };
            self.timetable().end_pass(failed_at);

            if let Err(error) = result {
                self.counts.on_query_failed();
                log::query_failed(cluster, &self.name, &error);
            }

            // Give a slow database as much time for other work as this pass took.
            let pause = (cluster.instant() - began).clamp(MIN_PAUSE, INTERVAL);
            let _ = cluster.sleep(pause).await;

            let rest_of_interval = (began + INTERVAL).saturating_since(cluster.instant());
            cluster.within(rest_of_interval, new_shard).await;
        }
    }

    /// Reads all pages after `after`, and advances `after` past each page that it has processed.
    async fn read_pages<F, E>(
        &self,
        query: impl Fn(Row, SystemTime) -> F,
        after: &mut Alarm,
    ) -> Result<(), String>
    where
        F: Future<Output = Result<Vec<Row>, E>>,
        E: Display,
    {
        let cluster = self.cluster();
        let until = cluster.system_time() + HORIZON;
        let mut oldest = None;

        loop {
            let rows = async {
                query((after.at, after.key.clone()), until)
                    .await
                    .map_err(|error| error.to_string())
            };
            let Some(rows) = cluster.within(QUERY_TIMEOUT, rows).await else {
                return Err(format!("no answer within {QUERY_TIMEOUT:?}"));
            };
            let page: Vec<_> = rows?.into_iter().map(|(at, key)| Alarm { at, key }).collect();

            oldest = oldest.or(page.first().map(|alarm| alarm.at));
            let delay = oldest.and_then(|at| cluster.system_time().duration_since(at).ok());
            self.counts.set_alarm_delay(delay.unwrap_or_default());

            let Some(last) = page.last().cloned() else {
                return Ok(());
            };

            // The rows of a faulty page are still valid alarms, but paging on from it might never end.
            let is_in_order = continues_after(&page, after);
            self.add_page(page, until);
            if !is_in_order {
                return Err(
                    "a page has to be sorted by time and key, and has to begin after the row `after`".into(),
                );
            }

            if last.at > until {
                return Ok(());
            }
            *after = last;

            // Yield, because the query may always be ready at once, and the table may be large.
            let _ = cluster.sleep(Duration::ZERO).await;
        }
    }

    /// Adds the alarms up to `until` whose shards this replica owns.
    fn add_page(&self, page: Vec<Alarm>, until: SystemTime) {
        for alarm in page {
            if alarm.at > until {
                continue;
            }

            if let Err(error) = check_length("the key", alarm.key.len(), MAX_KEY) {
                log::alarm_skipped(self.cluster(), &self.name, &alarm.key, &error);
            } else if self
                .cluster()
                .mailboxes
                .lease(&self.lock_of(&alarm.key))
                .is_some()
            {
                self.timetable().add(alarm);
            }
        }

        self.changed.notify(1);
    }

    /// Sends each alarm as soon as it is due and a permit is free.
    async fn send_all(&self) -> Infallible {
        loop {
            let due = stream::repeat(()).then(|()| async {
                let permit = self.permits.acquire().await;
                let alarm = self.next_due().await;
                (permit, alarm)
            });

            due.for_each_concurrent(None, |(permit, alarm)| self.send(permit, alarm))
                .await;
        }
    }

    async fn next_due(&self) -> Alarm {
        let cluster = self.cluster();

        loop {
            // Listen first, so that rows which are added after the check are not missed.
            let changed = self.changed.listen();
            let now = cluster.system_time();
            let next = self.timetable().pop(now);

            match next {
                Next::Due(alarm) => return alarm,
                Next::In(wait) => {
                    // Cap the wait, because the wall clock may jump in the meantime.
                    cluster.within(wait.min(INTERVAL), changed).await;
                }
                Next::Empty => changed.await,
            }
        }
    }

    /// Sends one alarm, and waits until its instance has sent or dropped the reply.
    async fn send(&self, permit: SemaphoreGuard<'_>, alarm: Alarm) {
        let cluster = self.cluster();
        let topic = &self.entities.topic;
        let request = NewMessage {
            key: holder_key(&self.lock_of(&alarm.key), &alarm.key),
            ..self.request.clone()
        };

        let mut reply = pin!(topic.request_until_dropped(request));
        let result = match cluster.within(topic.time_limit(), &mut reply).await {
            Some(result) => result,
            None => {
                // The instance may hang, so let another key have the permit.
                drop(permit);
                reply.await
            }
        };

        match result {
            // The shard has moved or is suspended. Its next owner makes a first attempt.
            Err(MessageError::NoHolder) => self.timetable().remove(&alarm),
            _ => {
                self.counts.on_alarm_sent();
                self.timetable().on_ended(cluster.instant(), &alarm);
            }
        }
    }
}

/// Returns whether a page is sorted, and starts after the last row of the previous page.
fn continues_after(page: &[Alarm], after: &Alarm) -> bool {
    // The database may collate keys differently from Rust, so only the times are checked for order.
    let is_sorted = page.is_sorted_by_key(|alarm| alarm.at);
    let starts_later = page.first().is_none_or(|first| after.at <= first.at);
    is_sorted && starts_later && !page.contains(after)
}
