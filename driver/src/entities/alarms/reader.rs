//! Reads the application's table into the timetable.
//!
//! A *sweep* reads the whole table up to the horizon. Normally that is a page or two, and every pass is a
//! sweep. A backlog makes sweeps expensive, so they become rarer, and are spread over several passes. Each pass
//! that does not finish a sweep also reads the *recent* rows, so that new alarms are found in time.

use super::{Alarm, AlarmQuery, Alarms, whole_second};
use crate::cluster::Cluster;
use crate::entities::{MAX_KEY, check_length, log};
use crate::failures::attempt::attempt;
use quorate_core::{Duration, Instant};
use std::collections::BTreeSet;
use std::future::pending;
use std::time::SystemTime;

/// The time from the start of one pass to the start of the next.
const INTERVAL: Duration = Duration::from_secs(1);
/// The minimum pause between two passes.
const MIN_PAUSE: Duration = Duration::from_millis(50);
/// How far a pass looks ahead, so that one slow or failed pass delays no alarm.
const HORIZON: Duration = Duration::from_secs(3);
/// How far the recent rows reach back before the last pass. A row for "now" may take a moment to commit.
const LOOKBACK: Duration = Duration::from_secs(3);
/// The timeout of the query for one page.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

/// The next sweep waits a second for this many rows that the last one has read.
const ROWS_PER_SECOND: u64 = 1000;
/// The longest pause between two sweeps, which is also the longest pause before a retry.
const MAX_SWEEP_PAUSE: Duration = Duration::from_secs(30);
/// How long one pass reads old rows before it turns to the recent ones.
const SWEEP_SLICE: Duration = Duration::from_millis(500);
/// A sweep waits while this many alarms are queued. Of the recent rows, only a sample of each second is then
/// read, which may take as much room again.
const MAX_QUEUED: usize = 100_000;
/// This many rows with exactly the same time are a *crowd*, which only a sweep reads again.
const CROWD: usize = 1000;
/// How far a cursor jumps to get past a crowd. Most columns can store a difference this small.
const CROWD_STEP: Duration = Duration::from_millis(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Scope {
    Sweep,
    Recent,
}

/// How far a series of pages has been read.
#[derive(Debug, Default)]
struct Cursor {
    /// Where the next page begins. This is `last_row`, unless rows are being skipped.
    after: Option<Alarm>,
    last_row: Option<Alarm>,
    rows: u64,
    /// How many of the rows have the same time as the last one.
    rows_at_time: usize,
    /// How many are in the same second as the last one.
    rows_in_second: usize,
}

impl Cursor {
    /// Returns whether a page is sorted, and starts after the previous page.
    fn is_continued_by(&self, page: &[Alarm]) -> bool {
        // The database may collate keys differently from Rust, so only the times are checked for order.
        if !page.is_sorted_by_key(|alarm| alarm.at) {
            return false;
        }
        let Some(last_row) = &self.last_row else {
            return true;
        };

        let starts_later = page.first().is_none_or(|first| last_row.at <= first.at);
        starts_later && !page.contains(last_row)
    }

    fn advance(&mut self, page: &[Alarm]) {
        let mut previous = self.last_row.as_ref().map(|row| row.at);
        for row in page {
            if previous != Some(row.at) {
                self.rows_at_time = 0;
            }
            if previous.map(whole_second) != Some(whole_second(row.at)) {
                self.rows_in_second = 0;
            }

            self.rows += 1;
            self.rows_at_time += 1;
            self.rows_in_second += 1;
            previous = Some(row.at);
        }

        self.last_row = page.last().cloned();
        self.after = page.last().cloned();
    }

    fn is_in_crowd(&self) -> bool {
        self.rows_at_time >= CROWD
    }

    fn skip_to(&mut self, time: SystemTime) {
        if let Some(after) = &mut self.after {
            after.at = time;
        }
    }
}

/// Why the reading of pages has stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stop {
    AtHorizon,
    /// The timetable is full, or it is time for the recent rows.
    Early,
}

pub(super) struct Reader<'a, Q, R, W, E> {
    alarms: &'a Alarms<Q, R>,
    query: W,
    describe: fn(E) -> String,
    /// The sweep in progress.
    sweep: Option<Cursor>,
    next_sweep_at: Instant,
    /// If the last sweep was large, the time of its last row.
    backlog_until: Option<SystemTime>,
    /// How overdue the first row of the last sweep was.
    first_row_delay: Duration,

    /// The number of shards that had started at the last pass.
    shards_seen: u64,
    /// Whether a shard has started since the last sweep began, so that its rows were skipped.
    has_new_shard: bool,

    /// The time at which the recent rows begin. It is a whole second, which any database can store.
    recent_from: SystemTime,
    /// Any key from the table. A cursor needs one, and a made-up key might not fit the column's type.
    sample_key: Option<String>,
    /// The times of the recent crowds that have been read.
    crowds: BTreeSet<SystemTime>,
    /// The crowds that the current series of pages has found. It does not skip them itself.
    new_crowds: BTreeSet<SystemTime>,
}

impl<'a, Q, R, W, F, E> Reader<'a, Q, R, W, E>
where
    W: Fn(AlarmQuery) -> F,
    F: Future<Output = Result<Vec<Alarm>, E>>,
{
    pub(super) const fn new(alarms: &'a Alarms<Q, R>, query: W, describe: fn(E) -> String) -> Self {
        Self {
            alarms,
            query,
            describe,
            sweep: None,
            next_sweep_at: Instant::ZERO,
            backlog_until: None,
            first_row_delay: Duration::ZERO,
            shards_seen: 0,
            has_new_shard: false,
            recent_from: SystemTime::UNIX_EPOCH,
            sample_key: None,
            crowds: BTreeSet::new(),
            new_crowds: BTreeSet::new(),
        }
    }

    /// Makes one pass after another.
    pub(super) async fn run(mut self) -> ! {
        let alarms = self.alarms;
        let cluster = alarms.cluster();

        loop {
            // Listen before the pass, which skips the rows of a shard that this replica does not own yet.
            let new_shard = alarms.counts.next_shard();
            let began = cluster.instant();

            if let Err(error) = self.pass(began).await {
                // A query that the node's shutdown has cut short is no failure.
                sleep(cluster, Duration::ZERO).await;
                alarms.counts.on_query_failed();
                log::query_failed(cluster, &alarms.name, &error);
            }

            // A backlog may have grown since the last sweep.
            let now = cluster.system_time();
            let own_delay = alarms
                .timetable()
                .oldest()
                .map_or(Duration::ZERO, |alarm| alarm.delay(now));
            alarms.counts.set_alarm_delay(self.first_row_delay.max(own_delay));

            // Give a slow database as much time for other work as this pass took.
            let pause = (cluster.instant() - began).clamp(MIN_PAUSE, INTERVAL);
            sleep(cluster, pause).await;

            let rest_of_interval = (began + INTERVAL).saturating_since(cluster.instant());
            cluster.timeout(rest_of_interval, new_shard).await;
        }
    }

    async fn pass(&mut self, began: Instant) -> Result<(), String> {
        let now = self.alarms.cluster().system_time();
        let earliest = whole_second(now - self.alarms.entities.just_due());
        self.recent_from = self.recent_from.clamp(earliest, whole_second(now));

        // The alarms that became due while a shard had no owner count as recent too.
        let shards = self.alarms.counts.shards_started();
        if self.shards_seen != shards {
            self.shards_seen = shards;
            self.has_new_shard = true;
            self.recent_from = earliest;
        }

        if self.sweep.is_none() && self.is_sweep_due(began) {
            self.sweep = Some(Cursor::default());
            self.has_new_shard = false;
            self.alarms.timetable().begin_sweep();
        }

        if self.continue_sweep(began).await? == Stop::Early {
            self.alarms.timetable().limit_memory();
            self.read_recent().await?;
        }

        self.recent_from = whole_second(now - LOOKBACK);
        Ok(())
    }

    fn is_sweep_due(&self, now: Instant) -> bool {
        // Whatever a sweep found, it would have to wait for the rest of the last sweep's rows.
        let oldest = self.alarms.timetable().oldest().map(|alarm| alarm.at);
        let has_backlog = oldest.is_some_and(|at| Some(at) <= self.backlog_until);

        self.has_new_shard || (self.next_sweep_at <= now && !has_backlog)
    }

    /// Reads the next part of the sweep, if one is in progress.
    async fn continue_sweep(&mut self, began: Instant) -> Result<Stop, String> {
        let Some(mut cursor) = self.sweep.take() else {
            return Ok(Stop::Early);
        };

        let result = self.read_pages(Scope::Sweep, &mut cursor).await;
        match (&result, &cursor.last_row) {
            (Ok(Stop::Early), _) => {
                self.sweep = Some(cursor);
                return result;
            }
            (Ok(Stop::AtHorizon), _) => self.alarms.timetable().forget_missing(None),
            (Err(_), Some(last)) => self.alarms.timetable().forget_missing(Some(last.at)),
            (Err(_), None) => {}
        }

        let pause = Duration::from_secs(cursor.rows / ROWS_PER_SECOND);
        self.next_sweep_at = began + pause.min(MAX_SWEEP_PAUSE);
        self.backlog_until = None;
        if pause > INTERVAL {
            self.backlog_until = cursor.last_row.map(|last| last.at);
        }
        result
    }

    async fn read_recent(&mut self) -> Result<(), String> {
        let at = self.recent_from;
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

        self.crowds.append(&mut self.new_crowds);
        self.crowds.retain(|&time| self.recent_from <= time);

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
            if !cursor.is_continued_by(&page) {
                return Err("a page must be sorted by time and key, and start past `after`".into());
            }

            if last.at > until {
                return Ok(Stop::AtHorizon);
            }
            self.sample_key = Some(last.key.clone());
            cursor.advance(&page);
            if scope == Scope::Recent {
                self.skip_dense_rows(cursor, last.at);
            }
            if cursor.is_in_crowd() && self.recent_from <= last.at {
                self.new_crowds.insert(last.at);
            }

            // Yield, because the query may always be ready at once, and the table may be large.
            sleep(cluster, Duration::ZERO).await;
        }

        Ok(Stop::Early)
    }

    fn must_stop(&self, scope: Scope, cursor: &Cursor, began: Instant) -> bool {
        let queued = self.alarms.timetable().queued();
        if scope == Scope::Recent {
            return queued >= 2 * MAX_QUEUED;
        }

        let is_slice_over = began + SWEEP_SLICE <= self.alarms.cluster().instant();
        let is_old = cursor
            .last_row
            .as_ref()
            .is_some_and(|last| last.at < self.recent_from);
        let is_in_backlog = is_old || cursor.is_in_crowd();
        queued >= MAX_QUEUED || (is_slice_over && is_in_backlog)
    }

    /// Takes `&mut self` so that the future is `Send` even if the query is not `Sync`.
    async fn read_page(&mut self, after: Option<Alarm>, until: SystemTime) -> Result<Vec<Alarm>, String> {
        let start = || (self.query)(AlarmQuery { after, until });
        let page = attempt(start, self.describe);

        match self.alarms.cluster().timeout(QUERY_TIMEOUT, page).await {
            Some(page) => page,
            None => Err(format!("timed out after {QUERY_TIMEOUT:?}")),
        }
    }

    /// Moves the cursor past a burst that has been read before, or for which there is no room. The sweep reads
    /// those rows, and the alarms behind them must not wait for that.
    fn skip_dense_rows(&self, cursor: &mut Cursor, time: SystemTime) {
        let is_full = self.alarms.timetable().queued() >= MAX_QUEUED;
        if !is_full && !self.crowds.contains(&time) {
            return;
        }

        // The longer jump is for a burst whose times differ. It stops short of the next second, because the
        // cursor's key would hide some rows with exactly that time. A column of whole seconds rounds both jumps
        // away, and is simply read on.
        if cursor.rows_in_second >= 2 * CROWD {
            cursor.skip_to(time.max(whole_second(time) + Duration::from_secs(1) - CROWD_STEP));
        } else if cursor.is_in_crowd() {
            cursor.skip_to(time + CROWD_STEP);
        }
    }

    /// Adds the alarms up to `until` whose shards this replica owns.
    fn add_page(&self, page: &[Alarm], asked_at: Instant, until: SystemTime) {
        let alarms = self.alarms;

        for alarm in page.iter().filter(|alarm| alarm.at <= until) {
            if let Err(error) = check_length("entity key", alarm.key.len(), MAX_KEY) {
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

/// Waits for some time, or forever once the node has closed. The caller of the reader then drops it.
async fn sleep(cluster: &Cluster, time: Duration) {
    if cluster.sleep(time).await.is_err() {
        pending().await
    }
}
