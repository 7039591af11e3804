//! Tests of the records of planned runs.

use super::*;
use alloc::string::String;
use bytes::Bytes;
use quickcheck::{Arbitrary, Gen, quickcheck};

/// Size of a record whose key and state have one byte each.
const COST: usize = 22;

const fn secs(secs: u64) -> WallTime {
    WallTime::from_unix_micros(secs * 1_000_000)
}

fn key(name: &str) -> Key {
    Key::new(name).unwrap()
}

fn run(until: u64) -> RunRecord {
    RunRecord {
        until: secs(until),
        state: "0".into(),
        ..RunRecord::default()
    }
}

/// Each field is often one of a few values, so that the later fields decide some comparisons.
impl Arbitrary for RunRecord {
    fn arbitrary(g: &mut Gen) -> Self {
        let mut number = || {
            let any = u64::arbitrary(g) % Self::MAX_UNTIL;
            *g.choose(&[0, 1, any]).unwrap()
        };
        let until = WallTime::from_unix_micros(number());
        let seq = number();
        let state: String = (0..number() % 20)
            .map(|_| g.choose(&['0', ',', '+']).unwrap())
            .collect();
        Self {
            until,
            seq,
            state: state.into(),
            note: Vec::<u8>::arbitrary(g).into(),
        }
    }
}

#[test]
fn generator_varies_each_field() {
    crate::generators::assert_each_field_varies(RunRecord::arbitrary, &[]);
}

quickcheck! {
    /// Processes hand their records over in any order, and more than once.
    fn merge_gives_one_result_in_every_order(records: Vec<(bool, RunRecord)>, order: Vec<usize>) -> bool {
        let merge = |records: &mut dyn Iterator<Item = &(bool, RunRecord)>| {
            let mut runs = Runs::default();
            for (is_first, record) in records {
                runs.insert(&key(if *is_first { "a" } else { "b" }), record, usize::MAX);
            }
            runs
        };

        let repeated = order.iter().filter_map(|index| records.get(index % records.len().max(1)));
        merge(&mut records.iter()) == merge(&mut repeated.chain(records.iter().rev()))
    }
}

#[test]
fn later_finish_beats_any_number_of_other_writes() {
    let mut runs = Runs::default();
    let busy = RunRecord { seq: 99, ..run(10) };
    runs.insert(&key("a"), &run(20), usize::MAX);
    assert_eq!(runs.insert(&key("a"), &busy, usize::MAX), run(20));
}

#[test]
fn oldest_record_is_dropped_when_room_is_short() {
    let mut runs = Runs::default();
    for (name, due) in [("a", 30), ("b", 10), ("c", 20), ("a", 40)] {
        runs.insert(&key(name), &run(due), 3 * COST);
    }
    assert_eq!((runs.bytes(), runs.forgotten()), (3 * COST, None));
    runs.insert(&key("d"), &run(50), 3 * COST);
    assert_eq!((runs.get(&key("b")), runs.forgotten()), (None, Some(secs(10))));
    assert_eq!(runs.bytes(), 3 * COST);

    let mut next = Runs::default();
    assert!(!next.covers(&runs.to_batch()));
    next.merge(&runs.to_batch(), 3 * COST);
    assert!(next.covers(&runs.to_batch()));
    assert_eq!(next, runs);
}

#[test]
fn largest_record_fits_into_a_batch_and_a_page() {
    let record = RunRecord {
        state: "s".repeat(RunRecord::MAX_STATE).into(),
        note: Bytes::from_static(&[7; RunRecord::MAX_NOTE]),
        ..run(1)
    };

    let mut runs = Runs::default();
    runs.insert(&key(&"k".repeat(255)), &record, usize::MAX);
    let batch = RunBatch::fill(Some(secs(1)), &mut runs.after(None).peekable());
    assert_eq!(batch.records.len(), 1);
    assert_eq!(RunBatch::decode(&batch.encode()), Some(batch));
}

#[test]
fn record_that_would_damage_the_witness_is_refused() {
    for state in ["a b", "a;b", "a\nb", "é"] {
        let record = RunRecord {
            state: state.into(),
            ..run(1)
        };
        assert_eq!(RunRecord::decode(&record.encode()), None, "{state:?}");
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
fn pages_list_each_record_once_when_keys_are_short_or_long() {
    for width in [3, 255] {
        let key = |number: u64| Key::new(&alloc::format!("{number:0width$}")).unwrap();
        let mut runs = Runs::default();
        for number in 0..300 {
            runs.insert(&key(number), &run(number), 1 << 20);
        }

        let mut listed: Vec<(Key, RunRecord)> = Vec::new();
        loop {
            let page = RunBatch::fill(
                None,
                &mut runs.after(listed.last().map(|(key, _)| key)).peekable(),
            )
            .records;
            assert!(page.iter().map(|run| run.wire_len()).sum::<usize>() <= MAX_BATCH_BYTES);
            if page.is_empty() {
                break;
            }
            listed.extend(page);
        }

        assert!(
            listed
                .into_iter()
                .eq((0..300).map(|number| (key(number), run(number))))
        );
    }
}
