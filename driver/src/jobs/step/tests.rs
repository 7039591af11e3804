//! Tests of single steps, for a job with a run every 100 s, a `max_delay` of 30 s, and a backoff from 2 s to 10 s.
//! Times are in seconds.

#![expect(
    clippy::redundant_closure,
    reason = "a variant takes a loop of one lifetime only"
)]

mod search;
mod world;

use super::*;

fn at(seconds: u64) -> WallTime {
    WallTime::from_unix_micros(seconds * 1_000_000)
}

fn seconds(time: WallTime) -> u64 {
    time.as_unix_micros().div_ceil(1_000_000)
}

/// A run every `period` seconds, at `offset`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Every {
    period: u64,
    offset: u64,
}

impl Every {
    const fn last(self, time: u64) -> u64 {
        time - (time + self.period - self.offset % self.period) % self.period
    }

    const fn next(self, time: u64) -> u64 {
        self.last(time) + self.period
    }
}

impl Timetable for Every {
    fn after(&self, time: WallTime) -> Option<WallTime> {
        Some(at(self.next(time.as_unix_micros() / 1_000_000)))
    }

    fn latest(&self, time: WallTime) -> Option<WallTime> {
        Some(at(self.last(time.as_unix_micros() / 1_000_000)))
    }
}

const ERROR: RunOutcome = RunOutcome::Failed { retry: true };

/// A job with one loop.
struct Tested {
    record: Record,
    settings: Settings,
    timetable: Every,
    forgotten: Option<u64>,
    last_turn: u64,
    own_failure: Option<Start>,
    start: Option<Start>,
}

impl Tested {
    fn started_at(last_turn: u64) -> Self {
        Self {
            record: Record::default(),
            settings: Settings {
                max_delay: Duration::from_secs(30),
                backoff: Backoff::new(Duration::from_secs(2), Duration::from_secs(10)),
                catches_up: false,
            },
            timetable: Every {
                period: 100,
                offset: 0,
            },
            forgotten: None,
            last_turn,
            own_failure: None,
            start: None,
        }
    }

    /// Applies an event, and describes the step.
    fn apply(&mut self, now: u64, event: impl FnOnce(Loop<'_>) -> Event<'_>) -> String {
        let me = Loop {
            timetable: &self.timetable,
            host: "host",
            last_turn: at(self.last_turn),
            untried_since: None,
            own_failure: self.own_failure,
            stagger: 0,
        };
        let view = View {
            now: at(now),
            forgotten: self.forgotten.map(at),
            began: at(self.forgotten.unwrap_or(0)),
        };
        let event = event(me);
        let is_turn = matches!(event, Event::Turn(_) | Event::RunNow(_));
        let step = step(&self.record, self.settings, view, event);

        if let Some(record) = step.record {
            assert!(record.encode() > self.record.encode());
            self.record = Record::decode(&record.encode());
            assert_eq!(self.record, record);
        }

        let mut parts = Vec::new();
        for notice in step.notices {
            match notice {
                Notice::Missed { last, count } => {
                    parts.push(format!("missed {count} up to {}", seconds(last)))
                }
                Notice::Overdue { due } => parts.push(format!("overdue {}", seconds(due))),
                Notice::Planned { .. } | Notice::Died(_) | Notice::Doubted { .. } => {}
            }
        }
        match step.action {
            Action::Start(start) => {
                parts.push(format!("start {} #{}", seconds(start.due), start.number));
                self.start = Some(start);
            }
            Action::Refuse(error) => parts.push(format!("{error:?}").split(' ').next().unwrap().into()),
            Action::Nothing if is_turn => parts.push(format!("wake {}", seconds(step.wake))),
            Action::Nothing => {}
        }

        if is_turn {
            self.last_turn = now;
        }
        parts.join(", ")
    }

    fn turn(&mut self, now: u64) -> String {
        self.apply(now, |me| Event::Turn(me))
    }

    fn run_now(&mut self, now: u64) -> String {
        self.apply(now, |me| Event::RunNow(me))
    }

    fn once(&mut self, now: u64, due: u64) -> String {
        let due = at(due);
        self.apply(now, |_| Event::Once { earliest: due, due })
    }

    fn end(&mut self, now: u64, outcome: RunOutcome) -> String {
        let start = self.start.unwrap();
        self.apply(now, |_| Event::End(Ending::new(start.due, outcome, start.number)))
    }

    /// Returns a job whose run at 1,000 has started.
    fn running() -> Self {
        let mut job = Self::started_at(990);
        assert_eq!(job.turn(1000), "start 1000 #1");
        job
    }

    fn succeeded() -> Self {
        let mut job = Self::running();
        job.end(1001, RunOutcome::Succeeded);
        job
    }
}

#[test]
fn new_job_begins_with_its_next_run_unless_it_catches_up() {
    for (catches_up, now, expected) in [
        (false, 1010, "wake 1100"),
        (true, 1030, "start 1000 #1"),
        (true, 1031, "wake 1100"),
    ] {
        let mut job = Tested::started_at(now);
        job.settings.catches_up = catches_up;
        assert_eq!(job.turn(now), expected);
    }
}

#[test]
fn only_the_latest_run_starts_after_an_outage() {
    for (now, expected) in [
        (1310, "missed 2 up to 1200, start 1300 #1"),
        (1350, "missed 3 up to 1300, wake 1400"),
        (900_050, "missed 1000 up to 900000, wake 900100"),
    ] {
        let mut job = Tested::succeeded();
        job.last_turn = now;
        assert_eq!(job.turn(now), expected);
    }
}

#[test]
fn backoff_doubles_until_the_run_is_missed() {
    let mut job = Tested::running();
    for (number, failed_at, retry_at) in [(2, 1001, 1003), (3, 1004, 1008), (4, 1009, 1017), (5, 1018, 1028)]
    {
        job.end(failed_at, ERROR);
        assert_eq!(job.turn(failed_at), format!("wake {retry_at}"));
        assert_eq!(job.turn(retry_at), format!("start 1000 #{number}"));
    }

    job.end(1029, ERROR);
    assert_eq!(job.turn(1029), "wake 1032");
    assert_eq!(job.turn(1032), "missed 1 up to 1000, wake 1100");
    assert_eq!(job.turn(1100), "start 1100 #1");
}

#[test]
fn loop_that_has_failed_lets_the_others_go_first() {
    let mut job = Tested::running();
    job.end(1001, ERROR);
    job.own_failure = job.start;
    assert_eq!(job.turn(1003), "wake 1004");
    assert_eq!(job.turn(1004), "start 1000 #2");
}

#[test]
fn fifth_death_ends_the_run_and_slows_the_later_ones() {
    let mut job = Tested::started_at(99_990);
    job.timetable.period = 100_000;
    job.settings.max_delay = Duration::from_hours(1);
    job.turn(100_000);

    let mut now = 100_000;
    assert_eq!(job.turn(now), "start 100000 #2");
    for (number, wait) in [(3, 60), (4, 240), (5, 960)] {
        assert_eq!(job.turn(now), format!("wake {}", now + wait.min(600)));
        now += wait;
        assert_eq!(job.turn(now), format!("start 100000 #{number}"));
    }
    assert!(job.turn(now).starts_with("missed 1 up to 100000"));

    assert_eq!(job.turn(200_000), "start 200000 #1");
    assert!(job.turn(200_000).starts_with("missed 1 up to 200000"));
}

#[test]
fn second_death_ends_a_run_whose_retries_are_off() {
    let mut job = Tested::running();
    job.settings.backoff = Backoff::new(Duration::MAX, Duration::MAX);
    assert_eq!(job.turn(1010), "start 1000 #2");
    assert_eq!(job.turn(1020), "missed 1 up to 1000, wake 1100");
}

#[test]
fn lost_lock_counts_as_a_death_and_a_clean_stop_does_not() {
    let mut job = Tested::running();
    for number in 2..=20 {
        job.end(1000 + 4 * number, RunOutcome::Interrupted);
        assert_eq!(job.turn(1000 + 4 * number), format!("start 1000 #{number}"));
    }
    job.end(1090, RunOutcome::Interrupted);
    assert_eq!(
        (job.turn(1090).as_str(), job.record.deaths),
        ("missed 1 up to 1000, wake 1100", 0)
    );

    job.turn(1100);
    job.apply(1101, |_| {
        Event::Lost(Ending::new(at(1100), RunOutcome::Interrupted, 1))
    });
    assert_eq!((job.turn(1101).as_str(), job.record.deaths), ("start 1100 #2", 1));
}

#[test]
fn job_that_is_moved_runs_once_in_its_period() {
    for (offset, now, expected) in [
        (20, 1040, "wake 1100"),
        (80, 1090, "start 1080 #1"),
        (60, 1095, "missed 1 up to 1060, wake 1100"),
        (80, 1105, "start 1080 #1"),
    ] {
        let mut job = Tested::succeeded();
        job.timetable.offset = offset;
        job.last_turn = now;
        assert_eq!(job.turn(now), expected, "{offset}");
    }
}

#[test]
fn job_that_gets_a_sparser_schedule_does_not_repeat_its_last_run() {
    // The new schedule's latest run is just after the one at 1,000, or just before the one that was planned.
    for (offset, expected) in [(305, "wake 1100"), (385, "start 1085 #1")] {
        let mut job = Tested::succeeded();
        job.timetable = Every { period: 700, offset };
        job.last_turn = 1090;
        assert_eq!(job.turn(1090), expected, "{offset}");
    }
}

#[test]
fn run_before_the_mark_is_doubted_even_with_an_older_record() {
    let mut job = Tested::succeeded();
    job.forgotten = Some(1105);
    assert_eq!(job.once(1110, 1100), "missed 1 up to 1100, Forgotten");
    assert_eq!(job.turn(1110), "missed 1 up to 1100, wake 1200");

    // The request lifts the doubt for a takeover too.
    assert_eq!(job.run_now(1115), "start 1100 #1");
    assert_eq!(job.turn(1120), "start 1100 #2");
}

#[test]
fn request_performs_the_latest_run_unless_it_has_succeeded() {
    assert_eq!(Tested::started_at(1090).run_now(1090), "start 1000 #1");
    assert_eq!(Tested::succeeded().run_now(1090), "wake 1100");

    let mut job = Tested::running();
    job.end(1001, RunOutcome::Failed { retry: false });
    assert_eq!(job.turn(1010), "wake 1100");
    assert_eq!(job.run_now(1090), "start 1000 #2");
}

#[test]
fn single_run_begins_between_its_limits() {
    for (due, expected) in [
        (1000, ""),
        (1069, "TooLate"),
        (1070, "start 1070 #1"),
        (1105, "start 1105 #1"),
        (1106, "TooEarly"),
    ] {
        assert_eq!(Tested::succeeded().once(1100, due), expected);
    }
}

#[test]
fn loops_neither_retry_a_single_run_nor_stop_for_its_failure() {
    let mut job = Tested::succeeded();
    job.once(1010, 1010);
    job.end(1011, ERROR);
    assert_eq!(job.turn(1020), "wake 1100");

    job.turn(1100);
    job.end(1101, ERROR);
    job.once(1102, 1102);
    job.end(1102, ERROR);
    assert_eq!(job.turn(1103), "start 1100 #2");

    job.end(1104, ERROR);
    job.once(1105, 1105);
    assert_eq!(job.end(1105, RunOutcome::Succeeded), "missed 1 up to 1100");
}

#[test]
fn finished_run_beats_a_takeover_even_after_a_removal() {
    let mut job = Tested::succeeded();
    job.apply(1010, |_| Event::Remove);
    assert_eq!(job.turn(1020), "start 1000 #1");

    let mut rival = Tested::started_at(1020);
    rival.record = job.record.clone();
    rival.turn(1021);
    rival.end(1022, ERROR);
    job.end(1023, RunOutcome::Succeeded);
    assert!(job.record.encode() > rival.record.encode());
}

#[test]
fn removal_repairs_a_false_record() {
    let mut job = Tested::succeeded();
    job.record.seq = u64::MAX;
    assert_eq!(
        (job.once(500, 500).as_str(), job.turn(500).as_str()),
        ("InFuture", "InFuture")
    );
    job.turn(1100);

    job.apply(500, |_| Event::Remove);
    assert_eq!(job.once(510, 500), "start 500 #1");
}

#[test]
fn waiting_loop_reports_only_a_run_that_nobody_has_begun() {
    let waited = |mut job: Tested, now| job.apply(now, |me| Event::Waited(me));
    assert_eq!(waited(Tested::succeeded(), 1159), "");
    assert_eq!(waited(Tested::succeeded(), 1160), "overdue 1100");
    assert_eq!(waited(Tested::running(), 1090), "");

    let mut failed = Tested::running();
    failed.end(1001, ERROR);
    assert_eq!(waited(failed, 1063), "overdue 1000");
}

#[test]
fn clean_stop_of_a_requested_run_leaves_no_backoff() {
    let mut job = Tested::running();
    job.settings.backoff = Backoff::new(Duration::MAX, Duration::MAX);
    job.end(1001, ERROR);
    assert_eq!(job.run_now(1002), "start 1000 #2");
    job.end(1003, RunOutcome::Interrupted);
    assert_eq!(job.turn(1003), "start 1000 #3");
}

/// This has the events that the search lacks.
#[test]
fn no_sequence_of_events_stops_a_job_for_good() {
    use RunOutcome::{Failed, Interrupted, Succeeded};

    for seed in 0..2000 {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut job = Tested::running();
        job.settings.backoff = Backoff::new(Duration::MAX, Duration::MAX);

        let mut now = 1000;
        for _ in 0..12 {
            now += random.choice([0, 1, 40, 100]).unwrap();
            let Start { due, number, .. } = job.start.unwrap();
            let outcome = random.choice([Succeeded, ERROR, Failed { retry: false }, Interrupted]);
            let ending = Ending::new(due, outcome.unwrap(), number);
            match random.u8(..10) {
                0 | 1 => job.turn(now),
                2 | 3 => job.run_now(now),
                4 => job.once(now, random.choice([now, now / 100 * 100]).unwrap()),
                5 => job.apply(now, |_| Event::Remove),
                6 => job.apply(now, |_| Event::Lost(ending)),
                _ => job.apply(now, |_| Event::End(ending)),
            };
        }

        // The first turn may find a death, or start an attempt that dies.
        job.turn(5_050);
        let last = job.turn(10_000);
        assert!(last.ends_with("start 10000 #1"), "seed {seed}: {last}");
    }
}

#[test]
fn run_is_owed_after_an_unfinished_one_from_version_0_2() {
    let mut job = Tested::running();
    job.end(1001, ERROR);
    job.record.next = None;
    job.last_turn = 1110;
    assert_eq!(job.turn(1110), "missed 1 up to 1000, start 1100 #1");
}

#[test]
fn stagger_never_makes_a_run_too_late() {
    let mut job = Tested::succeeded();
    job.settings.max_delay = Duration::from_millis(10);
    let view = View {
        now: at(1050),
        forgotten: None,
        began: at(0),
    };
    let me = Loop {
        timetable: &job.timetable,
        host: "",
        last_turn: view.now,
        untried_since: None,
        own_failure: None,
        stagger: 249_999,
    };
    let wake = step(&job.record, job.settings, view, Event::Turn(me)).wake;
    assert!(wake < later(at(1100), job.settings.max_delay), "{wake}");
}

#[test]
fn removal_has_no_state_until_a_loop_plans_the_job() {
    let mut job = Tested::succeeded();
    job.apply(1050, |_| Event::Remove);
    assert_eq!(&*job.record.encode().state, "");
    assert_eq!(job.turn(1060), "wake 1100");
    assert_ne!(&*job.record.encode().state, "");
}
