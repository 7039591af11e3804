//! Tests of the stored form of a record.

use super::*;
use quickcheck::{Arbitrary, Gen, quickcheck};
use quorate_core::internal::WitnessRecord;

fn at(seconds: u64) -> WallTime {
    WallTime::from_unix_micros(seconds * 1_000_000)
}

/// Reads a job's entry from a witness record.
fn stored(entry: &str) -> Record {
    let text = format!("quorate/1 group=none term=0 write=ff hold_ms=0 ceiling=1 leader=a runs={entry}");
    let (_, record) = WitnessRecord::parse(&text).unwrap().runs().next().unwrap();
    Record::decode(&record)
}

#[test]
fn entries_of_version_0_2_keep_their_finished_runs_and_open_attempts() {
    use State::{Failed, Ready, Retrying, Running, Succeeded};
    const DONE: Option<u64> = Some(0x10);

    // The finished and the successful run, and then the latest run's due, state, attempts, failures and since.
    for (entry, finished, succeeded, run) in [
        (
            "a,10,6649046318d7f,0,+,15;",
            DONE,
            DONE,
            (0x10, Succeeded, 1, 0, None),
        ),
        (
            "a,10,c94b92a810a3001,c94b92a810a2000,+,15;",
            DONE,
            DONE,
            (0x10, Succeeded, 1, 0, None),
        ),
        ("a,10,7,0,,;", DONE, None, (0x10, Failed, 1, 0, None)),
        ("a,10,7,0,8,9;", DONE, Some(8), (0x10, Failed, 1, 0, None)),
        ("a,,0,0,,,f20;", None, None, (0x20, Retrying, 1, 1, None)),
        (
            "a,10,7,0,+,15,f20,b,21;",
            DONE,
            DONE,
            (0x20, Retrying, 11, 11, Some(0x21)),
        ),
        (
            "a,10,7,0,+,15,i20,2,21;",
            DONE,
            DONE,
            (0x20, Ready, 2, 0, Some(0x21)),
        ),
        (
            "a,10,7,5,+,15,s20;",
            DONE,
            DONE,
            (0x20, Running, 1, 0, Some(0x20)),
        ),
        (
            "a,,0,0,,,s20,3,21;",
            None,
            None,
            (0x20, Running, 3, 0, Some(0x21)),
        ),
        ("a,,0,0,,,s20,3,;", None, None, (0x20, Running, 3, 0, Some(0x20))),
    ] {
        let record = stored(entry);
        let (due, state, attempts, failures, since) = run;
        let run = Run {
            due: at(due),
            state,
            attempts,
            failures,
            since: since.map(at),
        };
        assert_eq!(
            (record.finished, record.succeeded),
            (finished.map(at), succeeded.map(at)),
            "{entry}"
        );
        assert_eq!((record.run, record.is_removed), (Some(run), false), "{entry}");
        assert_eq!(Record::decode(&record.encode()), record, "{entry}");
    }

    let removed = stored("a,,6649046318d83,6649046318d83,,;");
    assert_eq!(
        (removed.is_removed, removed.run, removed.note),
        (true, None, Note::default())
    );
}

#[test]
fn state_is_as_documented() {
    let record = stored("a,6b49d200,1,0,+,+5,s+15180,n+2a300;");
    let due = 0x6b49_d200;
    assert_eq!(record.succeeded_at, Some(at(due + 5)));
    assert_eq!(record.run.map(|run| run.due), Some(at(due + 86_400)));
    assert_eq!(record.next, Some(at(due + 2 * 86_400)));
    assert_eq!(&*record.encode().state, "0,+,+5,s+15180,n+2a300");
}

#[test]
fn malformed_state_keeps_the_finished_run() {
    for entry in ["a,10,1,0;", "a,10,1,0,?,;", "a,10,1,0,+,,s;", "a,10,1,0,+,,r1;"] {
        assert_eq!(stored(entry).finished, Some(at(0x10)), "{entry}");
    }
}

#[test]
fn fields_of_later_versions_are_skipped() {
    assert_eq!(stored("a,10,1,0,+,,q7,n20,w;").next, Some(at(0x20)));
}

#[test]
fn long_error_is_cut_between_two_characters() {
    let mut ending = Ending::new(at(0), RunOutcome::Failed { retry: true }, 1);
    ending.set_error(&"é".repeat(200));
    assert_eq!(ending.error.len(), 254);
}

fn any_time(g: &mut Gen) -> WallTime {
    let micros = u64::arbitrary(g);
    WallTime::from_unix_micros(
        *g.choose(&[micros, micros % 3 * 1_000_000, micros % 3_000_000])
            .unwrap(),
    )
}

fn any_option(g: &mut Gen) -> Option<WallTime> {
    bool::arbitrary(g).then(|| any_time(g))
}

fn any_text(g: &mut Gen, max_len: usize) -> String {
    "x".repeat(*g.choose(&[0, 1, max_len]).unwrap())
}

impl Arbitrary for Record {
    fn arbitrary(g: &mut Gen) -> Self {
        let mut count = || {
            let any = u32::arbitrary(g);
            *g.choose(&[0, 1, 2, any]).unwrap()
        };
        let [attempts, failures, deaths] = [count(), count(), count()];

        let state = g.choose(&LETTERS).unwrap().0;
        let due = any_time(g);
        let run = Run {
            due,
            state,
            attempts,
            failures,
            since: any_option(g).or(first_attempt(due, state).since),
        };
        let retry = bool::arbitrary(g);
        let outcomes = [
            RunOutcome::Succeeded,
            RunOutcome::Failed { retry },
            RunOutcome::Interrupted,
            RunOutcome::Missed,
        ];
        let last = Ending {
            due: any_time(g),
            outcome: *g.choose(&outcomes).unwrap(),
            number: u32::arbitrary(g),
            at: any_option(g),
            took_ms: Option::arbitrary(g),
            host: any_text(g, MAX_NAME),
            error: any_text(g, MAX_ERROR),
        };

        let succeeded = any_option(g);
        let mut record = Self {
            until: any_time(g),
            seq: u64::arbitrary(g),
            finished: any_option(g).max(succeeded),
            succeeded,
            succeeded_at: any_option(g),
            is_removed: bool::arbitrary(g),
            next: any_option(g),
            deaths,
            not_before: any_option(g),
            run: bool::arbitrary(g).then_some(run),
            note: Note {
                last: bool::arbitrary(g).then_some(last),
                missed: any_option(g),
                next_attempt: any_option(g),
                runner: any_text(g, MAX_NAME),
            },
        };
        record.run = record.run.or(record.finished_run());
        record.is_removed &= record.run.is_none();
        record
    }
}

quickcheck! {
    fn record_round_trips_within_the_limits_of_the_core(record: Record) -> bool {
        let sent = RunRecord::decode(&record.encode().encode());
        sent.map(|sent| Record::decode(&sent)) == Some(record)
    }

    fn any_state_decodes_to_a_record_that_can_be_written(picks: Vec<u8>, note: Vec<u8>) -> bool {
        let parts = [",", ",", ",", "+", "0", "f", "1.5", "s", "n", "r", "z", "k", "t", "ffffffffffff"];
        let state: String = picks.iter().map(|&pick| parts[usize::from(pick) % parts.len()]).collect();
        let stored = RunRecord { until: at(9), seq: 0, state: state.into(), note: note.into() };

        let record = Record::decode(&stored);
        Record::decode(&record.encode()) == record
    }
}
