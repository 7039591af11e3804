//! Reads the application's table into the timetable.
//!
//! A *sweep* reads the whole table up to the horizon. Normally that is a page or two, and every pass is a
//! sweep. A backlog makes sweeps expensive, so they become rarer, and are spread over several passes. Each pass
//! that does not finish a sweep also reads the *recent* rows, so that the backlog cannot hide a new alarm.

use super::{Alarm, AlarmQuery, Alarms, whole_second};
use crate::entities::{MAX_KEY, check_length, log};
use quorate_core::{Duration, Instant};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fmt::Display;
use std::time::SystemTime;

/// The time from the start of one pass to the start of the next.
const INTERVAL: Duration = Duration::from_secs(1);
/// The minimum pause between two passes.
const MIN_PAUSE: Duration = Duration::from_millis(50);
/// How far a pass looks ahead, so that one slow or failed pass delays no alarm.
const HORIZON: Duration = Duration::from_secs(3);
/// How far the recent rows reach into the past. A row for "now" may take a moment to commit.
const LOOKBACK: Duration = Duration::from_secs(3);
/// The timeout of the query for one page.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

/// The next sweep waits a second for this many rows that the last one has read.
const ROWS_PER_SECOND: u64 = 1000;
/// The longest pause between two sweeps, which is also the longest pause before a retry.
const MAX_SWEEP_PAUSE: Duration = Duration::from_secs(30);
/// How long one pass reads old rows before it turns to the recent ones.
const SWEEP_SLICE: Duration = Duration::from_millis(500);
/// A sweep waits while this many alarms are queued. Recent rows may take as much room again.
const MAX_QUEUED: usize = 100_000;
/// This many rows with exactly the same time are a *crowd*, which only a sweep reads again.
const CROWD: usize = 1000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Scope {
    Sweep,
    Recent,
}

/// How far a series of pages has been read.
#[derive(Debug, Default)]
struct Cursor {
    after: Option<Alarm>,
    rows: u64,
    /// The number of rows in the latest pages that had only the time of `after`.
    rows_at_one_time: usize,
}

/// Why the reading of pages has stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stop {
    AtHorizon,
    /// The timetable is full, or it is time for the recent rows.
    Early,
}

pub(super) struct Reader<'a, Q, R, W> {
    alarms: &'a Alarms<Q, R>,
    query: W,
    /// The sweep in progress.
    sweep: Option<Cursor>,
    next_sweep_at: Instant,
    /// The number of shards that had started when the last sweep began. It skipped the rows of later shards.
    shards_at_sweep: u64,
    /// How overdue the first row of the last sweep was.
    first_row_delay: Duration,
    /// Any key from the table. A cursor needs one, and a made-up key might not fit the column's type.
    sample_key: Option<String>,
    /// The last known row of each recent crowd.
    crowds: BTreeMap<SystemTime, Alarm>,
}

impl<'a, Q, R, W, F, E> Reader<'a, Q, R, W>
where
    W: Fn(AlarmQuery) -> F,
    F: Future<Output = Result<Vec<Alarm>, E>>,
    E: Display,
{
    pub(super) const fn new(alarms: &'a Alarms<Q, R>, query: W) -> Self {
        Self {
            alarms,
            query,
            sweep: None,
            next_sweep_at: Instant::ZERO,
            shards_at_sweep: 0,
            first_row_delay: Duration::ZERO,
            sample_key: None,
            crowds: BTreeMap::new(),
        }
    }

    /// Makes one pass after another.
    pub(super) async fn run(mut self) -> Infallible {
        let alarms = self.alarms;
        let cluster = alarms.cluster();

        loop {
            // Listen before the pass, which skips the rows of a shard that this replica does not own yet.
            let new_shard = alarms.counts.next_shard();
            let began = cluster.instant();

            if let Err(error) = self.pass(began).await {
                alarms.counts.on_query_failed();
                log::query_failed(cluster, &alarms.name, &error);
            }

            // A backlog may have grown since the last sweep.
            let own_delay = alarms.timetable().longest_delay(cluster.system_time());
            alarms.counts.set_alarm_delay(self.first_row_delay.max(own_delay));

            // Give a slow database as much time for other work as this pass took.
            let pause = (cluster.instant() - began).clamp(MIN_PAUSE, INTERVAL);
            let _ = cluster.sleep(pause).await;

            let rest_of_interval = (began + INTERVAL).saturating_since(cluster.instant());
            cluster.within(rest_of_interval, new_shard).await;
        }
    }

    async fn pass(&mut self, began: Instant) -> Result<(), String> {
        let recent_from = self.recent_from();
        self.crowds.retain(|&time, _| recent_from <= time);

        let shards = self.alarms.counts.shards_started();
        let is_sweep_due = self.next_sweep_at <= began || self.shards_at_sweep != shards;
        if self.sweep.is_none() && is_sweep_due {
            self.sweep = Some(Cursor::default());
            self.shards_at_sweep = shards;
            self.alarms.timetable().begin_sweep();
        }

        if let Some(mut cursor) = self.sweep.take() {
            let result = self.read_pages(Scope::Sweep, &mut cursor).await;
            if result != Ok(Stop::Early) {
                self.end_sweep(began, &cursor, &result);
                return result.map(drop);
            }

            self.sweep = Some(cursor);
            self.alarms.timetable().limit_memory();
        }

        self.read_recent().await
    }

    fn end_sweep(&mut self, began: Instant, cursor: &Cursor, result: &Result<Stop, String>) {
        let pause = Duration::from_secs(cursor.rows / ROWS_PER_SECOND);
        self.next_sweep_at = began + pause.min(MAX_SWEEP_PAUSE);

        let mut timetable = self.alarms.timetable();
        match (result, &cursor.after) {
            (Ok(_), _) => timetable.forget_missing(None),
            (Err(_), Some(last)) => timetable.forget_missing(Some(last.at)),
            (Err(_), None) => {}
        }
    }

    /// Returns the time at which the recent rows begin. It is a whole second, which any database can store.
    fn recent_from(&self) -> SystemTime {
        whole_second(self.alarms.cluster().system_time() - LOOKBACK)
    }

    async fn read_recent(&mut self) -> Result<(), String> {
        let at = self.recent_from();
        let mut cursor = Cursor {
            after: self.sample_key.clone().map(|key| Alarm { at, key }),
            ..Cursor::default()
        };

        self.read_pages(Scope::Recent, &mut cursor).await.map(drop)
    }

    /// Reads pages, and advances `cursor` past each page that it has processed.
    async fn read_pages(&mut self, scope: Scope, cursor: &mut Cursor) -> Result<Stop, String> {
        let cluster = self.alarms.cluster();
        let began = cluster.instant();
        let until = cluster.system_time() + HORIZON;

        while !self.must_stop(scope, cursor, began) {
            let asked_at = cluster.instant();
            let page = self.read_page(cursor.after.clone(), until).await?;

            if scope == Scope::Sweep && cursor.after.is_none() {
                let now = cluster.system_time();
                self.first_row_delay = page.first().map_or(Duration::ZERO, |first| first.delay(now));
            }
            let Some(last) = page.last() else {
                return Ok(Stop::AtHorizon);
            };

            // The rows of a faulty page are still valid alarms, but paging on from it might never end.
            self.add_page(&page, asked_at, until);
            if !continues_after(&page, cursor.after.as_ref()) {
                return Err("a page has to be sorted by time and key, and has to begin after `after`".into());
            }

            if last.at > until {
                return Ok(Stop::AtHorizon);
            }
            self.advance(scope, cursor, &page);

            // Yield, because the query may always be ready at once, and the table may be large.
            let _ = cluster.sleep(Duration::ZERO).await;
        }

        Ok(Stop::Early)
    }

    fn must_stop(&self, scope: Scope, cursor: &Cursor, began: Instant) -> bool {
        let queued = self.alarms.timetable().queued();
        if scope == Scope::Recent {
            return queued >= 2 * MAX_QUEUED;
        }

        let is_slice_over = began + SWEEP_SLICE <= self.alarms.cluster().instant();
        let is_in_backlog = cursor
            .after
            .as_ref()
            .is_some_and(|last| last.at < self.recent_from());
        queued >= MAX_QUEUED || (is_slice_over && is_in_backlog)
    }

    /// Takes `&mut self` so that the future is `Send` even if the query is not `Sync`.
    async fn read_page(&mut self, after: Option<Alarm>, until: SystemTime) -> Result<Vec<Alarm>, String> {
        let page = (self.query)(AlarmQuery { after, until });
        let page = async { page.await.map_err(|error| error.to_string()) };

        match self.alarms.cluster().within(QUERY_TIMEOUT, page).await {
            Some(page) => page,
            None => Err(format!("no answer within {QUERY_TIMEOUT:?}")),
        }
    }

    /// Moves the cursor past a page, or past the rest of a crowd that has been read before.
    fn advance(&mut self, scope: Scope, cursor: &mut Cursor, page: &[Alarm]) {
        let (Some(first), Some(last)) = (page.first(), page.last()) else {
            return;
        };
        cursor.rows += page.len() as u64;
        self.sample_key = Some(last.key.clone());

        let is_new_time = cursor.after.as_ref().is_none_or(|after| after.at != last.at);
        if is_new_time {
            cursor.rows_at_one_time = 0;
        }

        if scope == Scope::Recent
            && is_new_time
            && let Some(end_of_crowd) = self.crowds.get(&last.at)
        {
            cursor.after = Some(end_of_crowd.clone());
            return;
        }

        if first.at == last.at {
            cursor.rows_at_one_time += page.len();
        }
        if cursor.rows_at_one_time >= CROWD {
            self.crowds.insert(last.at, last.clone());
        }
        cursor.after = Some(last.clone());
    }

    /// Adds the alarms up to `until` whose shards this replica owns.
    fn add_page(&self, page: &[Alarm], asked_at: Instant, until: SystemTime) {
        let alarms = self.alarms;

        for alarm in page.iter().filter(|alarm| alarm.at <= until) {
            if let Err(error) = check_length("the key", alarm.key.len(), MAX_KEY) {
                log::alarm_skipped(alarms.cluster(), &alarms.name, &alarm.key, &error);
                continue;
            }

            let lock = alarms.lock_of(&alarm.key);
            if alarms.cluster().mailboxes.lease(&lock).is_some() {
                alarms.timetable().add(alarm, asked_at);
            }
        }

        alarms.changed.notify(1);
    }
}

/// Returns whether a page is sorted, and starts after the last row of the previous page.
fn continues_after(page: &[Alarm], after: Option<&Alarm>) -> bool {
    // The database may collate keys differently from Rust, so only the times are checked for order.
    if !page.is_sorted_by_key(|alarm| alarm.at) {
        return false;
    }
    let Some(after) = after else {
        return true;
    };

    let starts_later = page.first().is_none_or(|first| after.at <= first.at);
    starts_later && !page.contains(after)
}
