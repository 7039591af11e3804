//! Decides which alarm is sent next, from the rows that the passes over the application's table return.

use quorate_core::{Backoff, Duration, Instant};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::SystemTime;

/// The pause before an alarm whose row has not changed is retried.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
/// Maximum number of alarms that wait for their first attempts. A later pass finds the others.
const MAX_WAITING: usize = 100_000;

/// One row of the application's table. Alarms are ordered by time, and then by key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Alarm {
    pub(super) at: SystemTime,
    pub(super) key: String,
}

impl Alarm {
    /// Returns the time until the alarm is due, or zero if it is already due.
    fn due_in(&self, now: SystemTime) -> Duration {
        self.at.duration_since(now).unwrap_or_default()
    }
}

/// What the sender of alarms has to do next.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Next {
    /// Send this alarm.
    Due(Alarm),
    /// Wait this long for the next alarm.
    In(Duration),
    /// Wait for new rows.
    Empty,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Waiting,
    InFlight,
    /// The alarm is retried if a pass that begins at this instant or later returns its row. An earlier pass
    /// may have read the row before the instance changed it.
    PausedUntil(Instant),
}

#[derive(Debug)]
struct Entry {
    state: State,
    backoff: Backoff,
    /// The number of the last pass that returned the row.
    pass: u64,
}

#[derive(Debug, Default)]
pub(super) struct Timetable {
    entries: BTreeMap<Alarm, Entry>,
    first_attempts: BTreeSet<Alarm>,
    /// In the order in which their pauses ended, so that old rows cannot starve newer ones.
    retries: VecDeque<Alarm>,
    /// The keys with an alarm in flight, each with the latest alarm that has become due since it was sent.
    busy_keys: BTreeMap<String, Option<Alarm>>,
    pass: u64,
    pass_began: Instant,
}

impl Timetable {
    pub(super) const fn begin_pass(&mut self, now: Instant) {
        self.pass += 1;
        self.pass_began = now;
    }

    /// Records a row that the current pass has returned.
    pub(super) fn add(&mut self, alarm: Alarm) {
        if let Some(entry) = self.entries.get_mut(&alarm) {
            entry.pass = self.pass;

            if matches!(entry.state, State::PausedUntil(end) if end <= self.pass_began) {
                entry.state = State::Waiting;
                self.retries.push_back(alarm);
            }
            return;
        }

        if self.first_attempts.len() < MAX_WAITING {
            let entry = Entry {
                state: State::Waiting,
                backoff: RETRY_BACKOFF,
                pass: self.pass,
            };
            self.first_attempts.insert(alarm.clone());
            self.entries.insert(alarm, entry);
        }
    }

    /// Forgets the rows that the pass did not return. A failed pass covers only the rows before `failed_at`.
    pub(super) fn end_pass(&mut self, failed_at: Option<SystemTime>) {
        self.entries.retain(|alarm, entry| {
            let was_returned = entry.pass == self.pass;
            let was_not_covered = failed_at.is_some_and(|at| at <= alarm.at);
            was_returned || was_not_covered || entry.state == State::InFlight
        });

        self.first_attempts
            .retain(|alarm| self.entries.contains_key(alarm));
        self.retries.retain(|alarm| self.entries.contains_key(alarm));
        for deferred in self.busy_keys.values_mut() {
            deferred.take_if(|alarm| !self.entries.contains_key(alarm));
        }
    }

    /// Returns the next alarm that is due and marks it as in flight, or says how long to wait.
    ///
    /// A key has at most one alarm in flight, so that a key that hangs cannot use up all permits.
    pub(super) fn pop(&mut self, now: SystemTime) -> Next {
        while let Some(alarm) = self.pop_due(now) {
            let Some(deferred) = self.busy_keys.get_mut(&alarm.key) else {
                self.mark_in_flight(&alarm);
                return Next::Due(alarm);
            };

            // One more alarm covers all rows that become due while the key is busy. If the earlier rows stay
            // in the table, a later pass returns them.
            if let Some(earlier) = deferred.replace(alarm) {
                self.entries.remove(&earlier);
            }
        }

        let candidates = [self.first_attempts.first(), self.retries.front()];
        let shortest_wait = candidates
            .into_iter()
            .flatten()
            .map(|alarm| alarm.due_in(now))
            .min();
        match shortest_wait {
            Some(wait) => Next::In(wait),
            None => Next::Empty,
        }
    }

    /// Removes an alarm that is due from its queue. First attempts take priority over retries.
    fn pop_due(&mut self, now: SystemTime) -> Option<Alarm> {
        let is_due = |alarm: &Alarm| alarm.due_in(now).is_zero();

        if self.first_attempts.first().is_some_and(is_due) {
            return self.first_attempts.pop_first();
        }

        // Even a retry can lie in the future, if the clock has jumped back.
        if self.retries.front().is_some_and(is_due) {
            return self.retries.pop_front();
        }

        None
    }

    fn mark_in_flight(&mut self, alarm: &Alarm) {
        self.busy_keys.insert(alarm.key.clone(), None);

        if let Some(entry) = self.entries.get_mut(alarm) {
            debug_assert_eq!(entry.state, State::Waiting);
            entry.state = State::InFlight;
        }
    }

    /// Records that an alarm is no longer in flight, whether or not it reached the instance.
    pub(super) fn on_ended(&mut self, now: Instant, alarm: &Alarm) {
        self.release_key(&alarm.key);

        if let Some(entry) = self.entries.get_mut(alarm) {
            let pause = entry.backoff.advance();
            entry.state = State::PausedUntil(now + pause);
        }
    }

    /// Forgets an alarm that was in flight.
    pub(super) fn remove(&mut self, alarm: &Alarm) {
        self.release_key(&alarm.key);

        let entry = self.entries.remove(alarm);
        debug_assert!(entry.is_some_and(|entry| entry.state == State::InFlight));
    }

    /// Lets a key have another alarm in flight, and queues the one that was deferred.
    fn release_key(&mut self, key: &str) {
        if let Some(deferred) = self.busy_keys.remove(key).flatten() {
            self.first_attempts.insert(deferred);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wall(secs: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(secs)
    }

    fn row(secs: u64) -> Alarm {
        Alarm {
            at: wall(secs),
            key: format!("key {}", secs % 10),
        }
    }

    fn pass(timetable: &mut Timetable, secs: u64, rows: &[u64]) {
        timetable.begin_pass(Instant::from_millis(1000 * secs));
        rows.iter().for_each(|&secs| timetable.add(row(secs)));
        timetable.end_pass(None);
    }

    #[test]
    fn pause_doubles_up_to_30_seconds_when_the_row_stays() {
        let mut timetable = Timetable::default();
        let mut sent = Vec::new();
        for secs in 0..100 {
            pass(&mut timetable, secs, &[2]);
            if let Next::Due(row) = timetable.pop(wall(secs)) {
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
        assert_eq!(next, [Next::Due(row(1)), Next::Due(row(32)), Next::Empty]);
        timetable.on_ended(Instant::from_millis(99_000), &row(1));
        assert_eq!(
            [timetable.pop(wall(99)), timetable.pop(wall(99))],
            [Next::Due(row(21)), Next::Empty]
        );
    }

    #[test]
    fn first_attempt_goes_before_an_older_repeat() {
        let mut timetable = Timetable::default();
        pass(&mut timetable, 1, &[1]);
        assert_eq!(timetable.pop(wall(1)), Next::Due(row(1)));
        timetable.on_ended(Instant::from_millis(1000), &row(1));
        pass(&mut timetable, 5, &[1, 5, 7]);
        let next = [(); 3].map(|()| timetable.pop(wall(5)));
        assert_eq!(
            next,
            [
                Next::Due(row(5)),
                Next::Due(row(1)),
                Next::In(Duration::from_secs(2))
            ]
        );
    }

    #[test]
    fn row_is_forgotten_only_when_a_pass_has_covered_its_time() {
        let mut timetable = Timetable::default();
        pass(&mut timetable, 0, &[1, 2, 3]);
        timetable.begin_pass(Instant::from_millis(1000));
        timetable.end_pass(Some(wall(2)));
        assert_eq!(timetable.pop(wall(9)), Next::Due(row(2)));
        pass(&mut timetable, 2, &[]);
        assert_eq!(timetable.pop(wall(9)), Next::Empty);
        // The open alarm has stayed, so it is not sent a second time.
        pass(&mut timetable, 3, &[2]);
        assert_eq!(timetable.pop(wall(9)), Next::Empty);
    }
}
