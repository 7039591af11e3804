//! Decides which alarm is sent next. It mirrors the rows that the passes over the application's table have returned.

use quorate_core::{Duration, Instant};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::SystemTime;

/// The time and the key of an alarm.
pub(super) type Row = (SystemTime, String);

/// Pause before an alarm is repeated. It doubles from the first to the second value.
const PAUSES: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));
/// Maximum number of rows that wait for their first attempts. A later pass finds the other rows.
const MAX_WAITING: usize = 100_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Waiting,
    Open,
    /// It is repeated if a pass that begins at this instant or later returns its row. An earlier pass may have read the row
    /// before the instance has changed it.
    PausedUntil(Instant),
}

#[derive(Debug)]
struct Alarm {
    state: State,
    pause: Duration,
    /// The number of the last pass that has returned the row.
    pass: u64,
}

#[derive(Debug, Default)]
pub(super) struct Timetable {
    alarms: BTreeMap<Row, Alarm>,
    first_attempts: BTreeSet<Row>,
    /// In the order in which their pauses have ended, so that old rows cannot starve newer rows.
    repeats: VecDeque<Row>,
    /// The keys with an open alarm, each with the latest row that has become due since then.
    open_keys: BTreeMap<String, Option<Row>>,
    pass: u64,
    pass_began: Instant,
}

impl Timetable {
    pub(super) const fn begin_pass(&mut self, now: Instant) {
        self.pass += 1;
        self.pass_began = now;
    }

    /// Records a row that the present pass has returned.
    pub(super) fn add(&mut self, row: Row) {
        if let Some(alarm) = self.alarms.get_mut(&row) {
            alarm.pass = self.pass;
            if matches!(alarm.state, State::PausedUntil(end) if end <= self.pass_began) {
                alarm.state = State::Waiting;
                self.repeats.push_back(row);
            }
        } else if self.first_attempts.len() < MAX_WAITING {
            let alarm = Alarm {
                state: State::Waiting,
                pause: Duration::ZERO,
                pass: self.pass,
            };
            self.first_attempts.insert(row.clone());
            self.alarms.insert(row, alarm);
        }
    }

    /// Forgets the rows that the pass has not returned. A pass that has failed knows only the rows before `failed_at`.
    pub(super) fn end_pass(&mut self, failed_at: Option<SystemTime>) {
        self.alarms.retain(|(time, _), alarm| {
            alarm.pass == self.pass || alarm.state == State::Open || failed_at.is_some_and(|at| at <= *time)
        });
        self.first_attempts.retain(|row| self.alarms.contains_key(row));
        self.repeats.retain(|row| self.alarms.contains_key(row));
        for next in self.open_keys.values_mut() {
            next.take_if(|row| !self.alarms.contains_key(row));
        }
    }

    /// Opens the next alarm that is due. Otherwise returns the time until the next alarm, if there is one.
    ///
    /// A key has one open alarm, so a key that hangs cannot take all slots. One more alarm then covers all rows that have become
    /// due meanwhile. If they stay, a later pass returns them.
    pub(super) fn pop(&mut self, now: SystemTime) -> Result<Row, Option<Duration>> {
        loop {
            let row = self.pop_due(now)?;
            let Some(next) = self.open_keys.get_mut(&row.1) else {
                self.open_keys.insert(row.1.clone(), None);
                if let Some(alarm) = self.alarms.get_mut(&row) {
                    debug_assert_eq!(alarm.state, State::Waiting);
                    alarm.state = State::Open;
                }
                return Ok(row);
            };
            if let Some(earlier) = next.replace(row) {
                self.alarms.remove(&earlier);
            }
        }
    }

    fn close(&mut self, key: &str) {
        self.first_attempts.extend(self.open_keys.remove(key).flatten());
    }

    fn pop_due(&mut self, now: SystemTime) -> Result<Row, Option<Duration>> {
        // A repeat can lie in the future too, after the clock has jumped back.
        let wait = |(time, _): &Row| time.duration_since(now).unwrap_or_default();
        let waits = [self.first_attempts.first(), self.repeats.front()].map(|row| row.map(wait));
        let row = match waits {
            [Some(Duration::ZERO), _] => self.first_attempts.pop_first(),
            [_, Some(Duration::ZERO)] => self.repeats.pop_front(),
            _ => None,
        };
        row.ok_or_else(|| waits.into_iter().flatten().min())
    }

    /// Records that the instance no longer has an open alarm, or has never got it.
    pub(super) fn on_ended(&mut self, now: Instant, row: &Row) {
        self.close(&row.1);
        if let Some(alarm) = self.alarms.get_mut(row) {
            alarm.pause = (alarm.pause * 2).clamp(PAUSES.0, PAUSES.1);
            alarm.state = State::PausedUntil(now + alarm.pause);
        }
    }

    /// Forgets an open alarm.
    pub(super) fn remove(&mut self, row: &Row) {
        self.close(&row.1);
        let alarm = self.alarms.remove(row);
        debug_assert!(alarm.is_some_and(|alarm| alarm.state == State::Open));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wall(secs: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(secs)
    }

    fn row(secs: u64) -> Row {
        (wall(secs), format!("key {}", secs % 10))
    }

    fn pass(timetable: &mut Timetable, secs: u64, rows: &[u64]) {
        timetable.begin_pass(Instant::from_millis(1000 * secs));
        rows.iter().for_each(|&secs| timetable.add(row(secs)));
        timetable.end_pass(None);
    }

    #[test]
    fn pause_doubles_up_to_30_seconds_when_the_row_stays() {
        let (mut timetable, mut sent) = (Timetable::default(), Vec::new());
        for secs in 0..100 {
            pass(&mut timetable, secs, &[2]);
            if let Ok(row) = timetable.pop(wall(secs)) {
                timetable.on_ended(Instant::from_millis(1000 * secs), &row);
                sent.push(secs);
            }
        }
        assert_eq!(sent, [2, 3, 5, 9, 17, 33, 63, 93]);
    }

    #[test]
    fn key_has_one_open_alarm_when_it_has_many_rows() {
        let mut timetable = Timetable::default();
        pass(&mut timetable, 99, &[1, 11, 21, 32]);
        let next = [(); 3].map(|()| timetable.pop(wall(99)));
        assert_eq!(next, [Ok(row(1)), Ok(row(32)), Err(None)]);
        timetable.on_ended(Instant::from_millis(99_000), &row(1));
        assert_eq!(
            [timetable.pop(wall(99)), timetable.pop(wall(99))],
            [Ok(row(21)), Err(None)]
        );
    }

    #[test]
    fn first_attempt_goes_before_an_older_repeat() {
        let mut timetable = Timetable::default();
        pass(&mut timetable, 1, &[1]);
        assert_eq!(timetable.pop(wall(1)), Ok(row(1)));
        timetable.on_ended(Instant::from_millis(1000), &row(1));
        pass(&mut timetable, 5, &[1, 5, 7]);
        let next = [(); 3].map(|()| timetable.pop(wall(5)));
        assert_eq!(next, [Ok(row(5)), Ok(row(1)), Err(Some(Duration::from_secs(2)))]);
    }

    #[test]
    fn row_is_forgotten_only_when_a_pass_has_covered_its_time() {
        let mut timetable = Timetable::default();
        pass(&mut timetable, 0, &[1, 2, 3]);
        timetable.begin_pass(Instant::from_millis(1000));
        timetable.end_pass(Some(wall(2)));
        assert_eq!(timetable.pop(wall(9)), Ok(row(2)));
        pass(&mut timetable, 2, &[]);
        assert_eq!(timetable.pop(wall(9)), Err(None));
        // The open alarm has stayed, so it is not sent a second time.
        pass(&mut timetable, 3, &[2]);
        assert_eq!(timetable.pop(wall(9)), Err(None));
    }
}
