//! Tests of the records of planned runs.

use super::*;
use alloc::string::ToString as _;
use quickcheck::{Arbitrary, Gen, quickcheck};

/// Size of a record whose key has one byte.
const COST: usize = 65;

const fn secs(secs: u64) -> WallTime {
    WallTime::from_unix_micros(secs * 1_000_000)
}

fn key(name: &str) -> Key {
    Key::new(name).unwrap()
}

fn after(last: Option<&RunRecord>, token: u64, due: Option<u64>) -> RunRecord {
    let attempt = due.map(|due| Attempt::new(secs(due), RunOutcome::Succeeded));
    RunRecord::after(last, token, &attempt.map_or(RunUpdate::Removed, RunUpdate::Ended))
}

fn run(due: u64, token: u64) -> RunRecord {
    after(None, token, Some(due))
}

fn state(finished: Option<u64>, forgotten: Option<u64>) -> RunState {
    RunState {
        finished: finished.map(secs),
        forgotten: forgotten.map(secs),
        now: secs(1000),
        ..RunState::default()
    }
}

#[test]
fn later_due_wins_whatever_the_tokens() {
    assert_eq!(run(20, 1).merge(&run(10, 2)), run(20, 1));
    assert_eq!(run(10, 1).merge(&run(10, 2)), run(10, 2));
}

#[test]
fn removal_cancels_only_records_with_lower_tokens() {
    let removal = after(None, 5, None);
    assert_eq!(run(99, 4).merge(&removal), removal);
    assert_eq!(run(10, 6).merge(&removal).due, Some(secs(10)));
    // The next run carries the removal, so the removed record loses although it has the later `due`.
    let next = after(Some(&removal), 6, Some(10));
    assert_eq!(run(99, 4).merge(&next), next);
    // So does a run that has learned of the removal only in a merge.
    assert_eq!(run(10, 6).merge(&removal).merge(&run(99, 4)), next);
}

#[test]
fn removal_and_next_run_count_when_tokens_have_fallen() {
    let wrong = run(99, 1000);
    let removal = after(Some(&wrong), 5, None);
    assert_eq!(wrong.merge(&removal), removal);
    let next = after(Some(&removal), 6, Some(10));
    assert_eq!((removal.token, next.token), (wrong.token, wrong.token));
    assert_eq!(removal.merge(&next).merge(&wrong), next);
    let again = after(Some(&next), 7, None);
    assert_eq!(next.merge(&again), again);
}

#[test]
fn only_final_outcome_finishes_a_run_and_last_success_stays() {
    let first = run(10, 1);
    let end = |outcome| {
        RunRecord::after(
            Some(&first),
            2,
            &RunUpdate::Ended(Attempt::new(secs(20), outcome)),
        )
    };
    let [interrupted, failed] = [RunOutcome::Interrupted, RunOutcome::Failed { retry: false }].map(end);
    assert_eq!((interrupted.due, failed.due), (Some(secs(10)), Some(secs(20))));
    assert_eq!(failed.success, first.success);
    // A holder that has lost its lock sends its record late.
    assert_eq!(interrupted.merge(&failed), failed);
    assert_eq!(interrupted.merge(&run(20, 3)), run(20, 3));
    assert_eq!(
        interrupted.merge(&after(Some(&first), 1, None)).last_attempt(),
        None
    );
}

/// The record of a job after each of its updates. Each is written by a holder that has read the one before.
#[derive(Clone, Debug)]
pub(super) struct History(pub(super) Vec<RunRecord>);

/// Returns a time within a minute of `due`.
fn near(g: &mut Gen, due: WallTime) -> Option<WallTime> {
    let micros = Option::<u64>::arbitrary(g)?;
    Some(WallTime::from_unix_micros(
        due.as_unix_micros() + micros % 60_000_000,
    ))
}

fn any_attempt(g: &mut Gen, due: WallTime, outcome: RunOutcome) -> Attempt {
    let errors: &[&str] = if outcome == RunOutcome::Succeeded {
        &[""]
    } else {
        &["", "error"]
    };
    Attempt {
        due,
        ended: near(g, due),
        outcome,
        host: Key::new(g.choose(&["", "a", "b"]).unwrap()),
        took_ms: Option::arbitrary(g),
        retries: Retries {
            number: u32::arbitrary(g).max(1),
            since: near(g, due),
            was_interrupted: bool::arbitrary(g),
        },
        next_attempt: near(g, due),
        error: Key::new(g.choose(errors).unwrap()),
    }
}

impl Arbitrary for History {
    fn arbitrary(g: &mut Gen) -> Self {
        let mut records = Vec::from([run(0, 1)]);
        for number in 1..u64::arbitrary(g) % 12 {
            let fraction = if bool::arbitrary(g) {
                0
            } else {
                u64::arbitrary(g) % 1_000_000
            };
            let due = WallTime::from_unix_micros(secs(100 * number).as_unix_micros() + fraction);
            let failed = RunOutcome::Failed {
                retry: bool::arbitrary(g),
            };
            let outcomes = [
                RunOutcome::Succeeded,
                failed,
                RunOutcome::Interrupted,
                RunOutcome::Missed,
            ];
            let outcome = *g.choose(&outcomes).unwrap();

            let update = match u8::arbitrary(g) % 6 {
                0 => RunUpdate::Removed,
                1 => RunUpdate::Started(any_attempt(g, due, RunOutcome::Interrupted)),
                _ => RunUpdate::Ended(any_attempt(g, due, outcome)),
            };
            let token = u64::arbitrary(g) >> (2 + u8::arbitrary(g) % 62);
            records.push(RunRecord::after(records.last(), token, &update));
        }
        Self(records)
    }
}

#[test]
fn generator_varies_each_field() {
    // These change only if an update returns to an earlier run, and each update here is for a later one.
    let constant = ["MissedRun.is_made_up", "RunRecord.revision"];
    crate::generators::assert_each_field_varies(|g| History::arbitrary(g).0.pop(), &constant);
}

quickcheck! {
    /// Processes hand the records over in any order.
    fn last_record_wins_in_any_order(history: History, order: Vec<usize>) -> bool {
        let History(records) = history;
        let last = records[records.len() - 1].clone();
        let earlier = order.iter().map(|index| &records[index % records.len()]);
        let merge = |merged: RunRecord, record| merged.merge(record);
        earlier.clone().fold(last.clone(), merge) == last && earlier.fold(records[0].clone(), merge).merge(&last) == last
    }
}

#[test]
fn oldest_due_is_dropped_when_room_is_short() {
    let mut runs = Runs::default();
    for (name, due) in [("a", 30), ("b", 10), ("c", 20), ("a", 40)] {
        runs.insert(&key(name), &run(due, 1), 3 * COST);
    }
    assert_eq!((runs.bytes(), runs.forgotten()), (3 * COST, None));
    runs.insert(&key("d"), &run(50, 1), 3 * COST);
    assert_eq!((runs.get(&key("b")), runs.forgotten()), (None, Some(secs(10))));
    assert_eq!(runs.bytes(), 3 * COST);

    let mut next = Runs::default();
    assert!(!next.covers(&runs.to_batch()));
    next.merge(&runs.to_batch(), 3 * COST);
    assert!(next.covers(&runs.to_batch()));
    assert_eq!(next, runs);
}

#[test]
fn finished_run_is_skipped_at_any_age() {
    for due in [0, 10] {
        let result = state(Some(10), Some(500)).check(secs(due), Duration::ZERO);
        assert_eq!(result, Err(LockError::RunFinished));
    }
}

#[test]
fn run_begins_between_its_limits() {
    let check = |due| state(Some(10), None).check(secs(due), Duration::from_secs(60));
    assert_eq!((check(940), check(1005)), (Ok(()), Ok(())));
    assert!(matches!(check(939), Err(LockError::RunTooLate { .. })));
    assert_eq!(
        check(1006).unwrap_err().retry_after(),
        Some(Duration::from_secs(6))
    );
}

#[test]
fn record_in_the_future_is_named() {
    for due in [1000, 2000, 3000] {
        let error = state(Some(2000), None)
            .check(secs(due), Duration::MAX)
            .unwrap_err();
        assert!(matches!(error, LockError::RunInFuture { .. }), "{error}");
        assert!(error.to_string().contains("1970-01-01 00:33:20 UTC"), "{error}");
    }
}

const FAILED: RunOutcome = RunOutcome::Failed { retry: true };

fn attempt(due: u64, number: u32, outcome: RunOutcome) -> Attempt {
    let mut attempt = Attempt::new(secs(due), outcome);
    attempt.retries.number = number;
    attempt
}

fn started(due: u64, number: u32) -> RunUpdate {
    RunUpdate::Started(attempt(due, number, RunOutcome::Interrupted))
}

fn ended(due: u64, number: u32, outcome: RunOutcome) -> RunUpdate {
    RunUpdate::Ended(attempt(due, number, outcome))
}

/// Returns the record after the updates, having checked that no earlier record changes it in a merge.
fn history(updates: &[RunUpdate]) -> RunRecord {
    let mut records = Vec::from([RunRecord::default()]);
    for (token, update) in (1..).zip(updates) {
        records.push(RunRecord::after(records.last(), token, update));
    }

    let last = records.pop().unwrap();
    for earlier in &records {
        assert_eq!((&last.merge(earlier), &earlier.merge(&last)), (&last, &last));
    }
    last
}

#[test]
fn mark_refuses_only_the_runs_of_a_job_without_a_record() {
    for (updates, is_refused) in [
        (&[][..], true),
        (&[ended(500, 1, RunOutcome::Missed)], true),
        (&[ended(10, 1, RunOutcome::Succeeded)], false),
        (&[ended(500, 1, FAILED)], false),
        (&[started(500, 1)], false),
        (&[RunUpdate::Removed], false),
    ] {
        let state = RunState::new(history(updates), Some(secs(500)), secs(1000));
        let result = state.check(secs(500), Duration::MAX);
        assert_eq!(
            matches!(result, Err(LockError::RunForgotten { .. })),
            is_refused,
            "{updates:?}"
        );
        assert_eq!(state.check(secs(501), Duration::MAX), Ok(()));
    }
}

#[test]
fn start_stays_until_its_attempt_or_its_run_has_ended() {
    let first = [started(10, 1), ended(10, 1, FAILED), started(10, 2)];
    let state = RunState::new(history(&first), None, secs(1000));
    assert_eq!(state.abandoned, Some(attempt(10, 2, RunOutcome::Interrupted)));
    assert_eq!(state.next_retries(secs(10)).number, 3);
    assert_eq!(state.next_retries(secs(20)), Retries::FIRST);

    for end in [ended(10, 2, FAILED), ended(10, 1, RunOutcome::Succeeded)] {
        assert_eq!(history(&[&first[..], &[end]].concat()).started, None);
    }
}

#[test]
fn start_displaces_unfinished_attempts_at_a_later_run() {
    for later in [started(20, 1), ended(20, 1, FAILED)] {
        let record = history(&[ended(10, 1, FAILED), later, started(10, 2), ended(10, 2, FAILED)]);
        assert_eq!(
            (record.setback, record.started),
            (Some(attempt(10, 2, FAILED)), None)
        );
    }
}

#[test]
fn superseded_run_is_missed_until_it_succeeds() {
    let success = |due| ended(due, 1, RunOutcome::Succeeded);
    for unfinished in [started(10, 1), ended(10, 1, FAILED)] {
        let missed =
            |later: &[RunUpdate]| history(&[core::slice::from_ref(&unfinished), later].concat()).open_miss();
        assert_eq!(missed(&[success(15)]), Some(secs(10)));
        assert_eq!(missed(&[success(15), ended(10, 2, FAILED)]), Some(secs(10)));
        assert_eq!(missed(&[success(15), success(10)]), None);
        assert_eq!(missed(&[success(10), success(15)]), None);
    }
}

#[test]
fn largest_record_fits_into_a_batch_and_a_page() {
    let largest = |due, outcome| {
        let mut attempt = attempt(due, 1, outcome);
        attempt.set_error(&"e".repeat(1000));
        attempt.host = Key::new(&"h".repeat(crate::config::MAX_NAME));
        attempt.took_ms = Some(1);
        attempt.ended = Some(secs(1));
        attempt.next_attempt = Some(secs(1));
        attempt.retries.since = Some(secs(1));
        attempt
    };
    let record = history(&[
        RunUpdate::Ended(largest(1, RunOutcome::Succeeded)),
        RunUpdate::Ended(largest(2, RunOutcome::Missed)),
        RunUpdate::Ended(largest(3, FAILED)),
        RunUpdate::Started(largest(4, RunOutcome::Interrupted)),
    ]);

    let mut runs = Runs::default();
    runs.insert(&key(&"k".repeat(255)), &record, usize::MAX);
    assert_eq!(runs.page(None).len(), 1);
    let batch = RunBatch::fill(Some(secs(1)), &mut runs.listed(None).peekable());
    assert_eq!(batch.records.len(), 1);
    assert_eq!(RunBatch::decode(&batch.encode()), Some(batch));
}

#[test]
fn median_is_the_earlier_middle_value() {
    let median = |clocks: &[u64]| median(clocks.iter().copied().map(secs).collect());
    assert_eq!(median(&[]), None);
    assert_eq!(median(&[9, 1]), Some(secs(1)));
    assert_eq!(median(&[9, 1, 5]), Some(secs(5)));
    assert_eq!(median(&[9, 1, 5, 7]), Some(secs(5)));
}

#[test]
fn pages_list_each_finished_run_once_when_keys_are_short_or_long() {
    for width in [3, 255] {
        let key = |number: u64| Key::new(&alloc::format!("{number:0width$}")).unwrap();
        let mut runs = Runs::default();
        for number in 0..300 {
            runs.insert(&key(number), &run(number, 1), 1 << 20);
        }

        // More removals than a page has rows must not look like the end of the list.
        for number in 0..100 {
            runs.insert(&key(number), &after(None, 2, None), 1 << 20);
        }

        let mut listed: Vec<(Key, RunRecord)> = Vec::new();
        loop {
            let page = runs.page(listed.last().map(|(key, _)| key));
            assert!(page.iter().map(|run| run.wire_len()).sum::<usize>() <= MAX_BATCH_BYTES);
            if page.is_empty() {
                break;
            }
            listed.extend(page);
        }

        assert!(
            listed
                .into_iter()
                .eq((100..300).map(|number| (key(number), run(number, 1))))
        );
    }
}
