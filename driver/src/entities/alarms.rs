//! Reads the rows that are due from the application's table, and wakes the entities of this replica at their times.

use super::counts::{AllEntities, Counts};
use super::timetable::{Row, Timetable};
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

/// Interval at which the table is read, and the minimum pause between two passes.
const INTERVAL: Duration = Duration::from_secs(1);
const MIN_PAUSE: Duration = Duration::from_millis(50);
/// How far a pass looks ahead. So one slow or failed pass delays no alarm.
const HORIZON: Duration = Duration::from_secs(3);
/// Timeout of the query for one page.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of open alarms. Their instances share the application's connections with ordinary requests.
const OPEN: usize = 32;

impl<Q, R> Entities<Q, R> {
    /// Sends `request` to each entity of this replica at the time in its row. Await it on each replica that
    /// [runs](Self::run) the entities. Returns `Ok` when the node has shut down, as all [loops](WorkError#loops) do.
    ///
    /// The time of an alarm belongs into the row of its entity, and is written by the same fenced save as the state. So it
    /// survives a full shutdown. `query(after, until)` returns one page of pairs of a time and a key, sorted by both:
    /// those after the pair `after`, with a time up to `until`. The first page of a pass comes after `(UNIX_EPOCH, "")`.
    ///
    /// ```sql
    /// select ends_at, id from auctions
    /// where open and (ends_at, id) > ($1, $2) and ends_at <= $3
    /// order by ends_at, id limit 1000
    /// ```
    ///
    /// Each replica reads page after page until a page is empty, once a second and whenever it gets a shard. It looks 3 s ahead.
    /// So an alarm that is set less than a second ahead can be a second late.
    ///
    /// # Promises
    /// - **Never early** by the [clock](Cluster::system_time) of the owner. If that clock is ahead, the alarm is early.
    /// - **At least once, until the row changes.** A row that returns with the same time and key is woken again, after a pause
    ///   that grows from 1 s to 30 s. That pause starts when the instance has sent or dropped the [`Reply`](crate::Reply) of the
    ///   alarm. An alarm can be stale, so the instance has to check its own state.
    /// - **No key hides another.** First attempts go before repeats, the oldest row first. Each 32 keys that hang delay the later
    ///   keys by one timeout.
    ///
    /// # Limits
    /// A replica has 32 open alarms, and one for each key. An alarm that is open for longer than the [timeout](crate::Topic::timeout) of the topic no
    /// longer counts. A query that fails or takes more than 10 s is logged and repeated. A key that is out of range is logged and
    /// skipped. [`TopicStats::alarm_delay`](crate::status::TopicStats) shows the age of the oldest overdue row.
    ///
    /// # Errors
    /// [`WorkError::Invalid`] if the name of the topic or the number of shards is out of range, or if `request` cannot be sent.
    ///
    /// # Cancel safety
    /// Dropping the future cancels the alarms that no instance has taken. Their rows stay, so a later call finds them.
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
            // The shards of a node that shuts down still run until their turn.
            unless(
                alarms.cluster().closed(),
                first_of(alarms.send_all(), alarms.read_table(query)),
            )
            .await;
            end_of_loop(shared).await
        }
    }
}

struct Alarms<Q, R> {
    entities: Entities<Q, R>,
    name: String,
    request: NewMessage,
    counts: Arc<Counts>,
    timetable: Mutex<Timetable>,
    /// Notified when the timetable has new rows.
    changed: Event,
    open: Semaphore,
}

impl<Q, R> Alarms<Q, R> {
    fn new(entities: Entities<Q, R>, request: &Q) -> Result<Self, WorkError> {
        entities.check_name().map_err(WorkError::Invalid)?;
        let last_shard = entities.shards.lock_of(entities.shards.checked_count()? - 1);
        // The request has to fit beside any key.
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
            open: Semaphore::new(OPEN),
        })
    }

    const fn cluster(&self) -> &Cluster {
        self.entities.topic.cluster()
    }

    fn timetable(&self) -> MutexGuard<'_, Timetable> {
        lock(&self.timetable)
    }

    fn lock_of(&self, key: &str) -> String {
        self.entities.shards.lock_of(self.entities.shards.shard_of(key))
    }

    async fn read_table<F, E>(&self, query: impl Fn(Row, SystemTime) -> F) -> Infallible
    where
        F: Future<Output = Result<Vec<Row>, E>>,
        E: Display,
    {
        let cluster = self.cluster();
        loop {
            let (new_shard, began) = (self.counts.next_shard(), cluster.instant());
            self.timetable().begin_pass(began);
            let mut after = (SystemTime::UNIX_EPOCH, String::new());
            let result = self.read_pages(&query, &mut after).await;
            self.timetable().end_pass(result.is_err().then_some(after.0));
            if let Err(error) = result {
                self.counts.on_query_failed();
                log::query_failed(cluster, &self.name, &error);
            }
            // A slow database gets as much time for other work as this pass has taken.
            let _ = cluster
                .sleep((cluster.instant() - began).clamp(MIN_PAUSE, INTERVAL))
                .await;
            cluster
                .within((began + INTERVAL).saturating_since(cluster.instant()), new_shard)
                .await;
        }
    }

    /// Reads all pages after `after`, which follows the progress.
    async fn read_pages<F, E>(
        &self,
        query: impl Fn(Row, SystemTime) -> F,
        after: &mut Row,
    ) -> Result<(), String>
    where
        F: Future<Output = Result<Vec<Row>, E>>,
        E: Display,
    {
        let cluster = self.cluster();
        let until = cluster.system_time() + HORIZON;
        let mut oldest = None;
        loop {
            let page = async {
                query(after.clone(), until)
                    .await
                    .map_err(|error| error.to_string())
            };
            let page = cluster.within(QUERY_TIMEOUT, page).await;
            let page = page.ok_or_else(|| format!("no answer within {QUERY_TIMEOUT:?}"))??;
            oldest = oldest.or(page.first().map(|&(time, _)| time));
            let delay = oldest.and_then(|time| cluster.system_time().duration_since(time).ok());
            self.counts.set_alarm_delay(delay.unwrap_or_default());
            let Some(last) = page.last().cloned() else {
                return Ok(());
            };
            // The database may sort the keys in another way than Rust does, so only the times are compared.
            let is_sorted = after.0 <= page[0].0 && page.is_sorted_by_key(|&(time, _)| time);
            let repeats_after = page.contains(after);
            page.into_iter()
                .filter(|&(time, _)| time <= until)
                .for_each(|row| self.add(row));
            self.changed.notify(1);
            if !is_sorted || repeats_after {
                return Err(
                    "a page has to be sorted by time and key, and has to begin after the row `after`".into(),
                );
            }
            if last.0 > until {
                return Ok(());
            }
            *after = last;
            // The query may be ready at once, and the table may be large.
            let _ = cluster.sleep(Duration::ZERO).await;
        }
    }

    fn add(&self, row: Row) {
        if let Err(error) = check_length("the key", row.1.len(), MAX_KEY) {
            log::alarm_skipped(self.cluster(), &self.name, &row.1, &error);
        } else if self.cluster().mailboxes.lease(&self.lock_of(&row.1)).is_some() {
            self.timetable().add(row);
        }
    }

    async fn send_all(&self) -> Infallible {
        loop {
            let due =
                stream::repeat(()).then(|()| async { (self.open.acquire().await, self.next_due().await) });
            due.for_each_concurrent(None, |(place, row)| self.send(place, row))
                .await;
        }
    }

    async fn next_due(&self) -> Row {
        let cluster = self.cluster();
        loop {
            let (changed, now) = (self.changed.listen(), cluster.system_time());
            let next = self.timetable().pop(now);
            match next {
                Ok(row) => return row,
                // The wall clock may jump meanwhile.
                Err(Some(wait)) => drop(cluster.within(wait.min(INTERVAL), changed).await),
                Err(None) => changed.await,
            }
        }
    }

    async fn send(&self, place: SemaphoreGuard<'_>, row: Row) {
        let (cluster, topic) = (self.cluster(), &self.entities.topic);
        let request = NewMessage {
            key: holder_key(&self.lock_of(&row.1), &row.1),
            ..self.request.clone()
        };
        let mut reply = pin!(topic.request_until_dropped(request));
        let result = match cluster.within(topic.time_limit(), &mut reply).await {
            Some(result) => result,
            None => {
                drop(place);
                reply.await
            }
        };
        match result {
            // The shard has moved or is suspended. Its next owner makes a first attempt.
            Err(MessageError::NoHolder) => self.timetable().remove(&row),
            _ => {
                self.counts.on_alarm_sent();
                self.timetable().on_ended(cluster.instant(), &row);
            }
        }
    }
}
