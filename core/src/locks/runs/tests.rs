//! Tests of the records of planned runs.

use super::*;
use alloc::string::ToString as _;
use quickcheck::quickcheck;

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
    RunRecord::after(last, token, attempt.as_ref())
}

fn run(due: u64, token: u64) -> RunRecord {
    after(None, token, Some(due))
}

fn state(finished: Option<u64>, forgotten: Option<u64>) -> RunState {
    RunState {
        finished: finished.map(secs),
        succeeded: None,
        forgotten: forgotten.map(secs),
        now: secs(1000),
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
    let end = |outcome| RunRecord::after(Some(&first), 2, Some(&Attempt::new(secs(20), outcome)));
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

quickcheck! {
    /// Each record is written by a holder that has read the one before. Processes hand them over in any
    /// order.
    fn last_record_wins_in_any_order(steps: Vec<(u8, bool)>, order: Vec<usize>) -> bool {
        let mut records = Vec::from([run(0, 1)]);
        for (number, (token, is_removal)) in (1..).zip(steps) {
            let due = (!is_removal).then_some(number);
            records.push(after(records.last(), token.into(), due));
        }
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

#[test]
fn run_is_refused_when_it_may_be_forgotten() {
    for finished in [None, Some(10)] {
        let check = |due| state(finished, Some(500)).check(secs(due), Duration::MAX);
        assert!(matches!(check(500), Err(LockError::RunForgotten { .. })));
        assert_eq!(check(501), Ok(()));
    }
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
            assert!(page.iter().map(|run| run.wire_len()).sum::<usize>() <= MAX_PAGE_BYTES);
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
