//! The records of jobs in the record of a witness, as one word (docs/design/wire.md).

use super::{Attempt, RunOutcome, RunRecord, Runs};
use crate::base::WallTime;
use crate::locks::key::Key;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

/// Maximum length of the text, in bytes. With the other fields, a record of a witness stays below 4,096 bytes.
const ROOM: usize = 3400;
/// More records than this never fit.
const MAX_RECORDS: usize = ROOM / 8;
const MICROS_PER_SECOND: u64 = 1_000_000;

/// The records that a write to the witness carries.
#[derive(Debug)]
pub(crate) struct Carried {
    pub(crate) text: String,
    /// Whether a job with a finished run did not fit.
    pub(crate) is_full: bool,
}

impl Carried {
    /// Merges the records of a table with the `stored` records of the witness, and keeps the latest runs that fit.
    pub(crate) fn new(table: &Runs, stored: impl Iterator<Item = (Key, RunRecord)>) -> Self {
        let mut merged = Runs::default();
        let newest = table.newest_first().take(MAX_RECORDS);
        for (key, given) in stored.chain(newest.map(|(key, record)| (key.clone(), record.clone()))) {
            let record = table.get(&key).map_or(given.clone(), |known| known.merge(&given));
            merged.insert(&key, &record, usize::MAX);
        }
        let mut text = String::new();
        for (key, record) in merged.newest_first() {
            // An attempt that did not finish its run decides nothing.
            if record.due.is_none() && record.removal == 0 {
                continue;
            }
            let entry = encode(key, record);
            if text.len() + entry.len() > ROOM {
                let is_full = record.due.is_some();
                return Self { text, is_full };
            }
            text.push_str(&entry);
        }
        Self { text, is_full: false }
    }
}

fn encode(key: &Key, record: &RunRecord) -> String {
    let escape = |byte: u8| match byte.is_ascii_graphic() && !b"%,;".contains(&byte) {
        true => String::from(char::from(byte)),
        false => format!("%{byte:02x}"),
    };
    let hex = |number: Option<u64>| number.map(|number| format!("{number:x}")).unwrap_or_default();
    let success = record.success.as_ref();
    let succeeded = match success.map(|success| success.due) {
        due if due.is_some() && due == record.due => "+".into(),
        due => hex(due.map(WallTime::as_unix_micros)),
    };
    let ended = success.and_then(|success| success.ended);
    format!(
        "{},{},{:x},{:x},{succeeded},{};",
        key.bytes().map(escape).collect::<String>(),
        hex(record.due.map(WallTime::as_unix_micros)),
        record.token,
        record.removal,
        hex(ended.map(|ended| ended.as_unix_micros() / MICROS_PER_SECOND)),
    )
}

/// Returns the records in a text. It skips malformed entries, and the fields that later versions add to an entry.
pub(crate) fn parse(text: &str) -> impl Iterator<Item = (Key, RunRecord)> {
    text.split_terminator(';').filter_map(decode)
}

fn decode(entry: &str) -> Option<(Key, RunRecord)> {
    let number = |text: &str| u64::from_str_radix(text, 16).ok();
    let time = |text: &str, unit: u64| match text {
        "" => Some(None),
        text => Some(Some(WallTime::from_unix_micros(number(text)?.checked_mul(unit)?))),
    };
    let mut fields = entry.split(',');
    let key = unescape(fields.next()?)?;
    let due = time(fields.next()?, 1)?;
    let (token, removal) = (number(fields.next()?)?, number(fields.next()?)?);
    let succeeded = match fields.next()? {
        "+" => due,
        text => time(text, 1)?.min(due),
    };
    let ended = time(fields.next()?, MICROS_PER_SECOND)?;
    let success = succeeded.map(|due| Attempt {
        ended,
        ..Attempt::new(due, RunOutcome::Succeeded)
    });
    let failed = due.filter(|_| succeeded < due);
    let record = RunRecord {
        due,
        token,
        removal,
        success,
        setback: failed.map(|due| Attempt::new(due, RunOutcome::Failed { retry: false })),
    };
    Some((key, record))
}

fn unescape(text: &str) -> Option<Key> {
    let mut parts = text.split('%');
    let mut bytes = Vec::from(parts.next()?);
    for part in parts {
        let (digits, rest) = part.split_at_checked(2)?;
        bytes.push(u8::from_str_radix(digits, 16).ok()?);
        bytes.extend(rest.bytes());
    }
    Key::new(core::str::from_utf8(&bytes).ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use quickcheck::quickcheck;

    fn finished(due: u64, outcome: RunOutcome, last: Option<&RunRecord>) -> RunRecord {
        let due = WallTime::from_unix_micros((1_800_000_000 + due) * MICROS_PER_SECOND);
        let attempt = Attempt {
            ended: (outcome == RunOutcome::Succeeded).then_some(due),
            ..Attempt::new(due, outcome)
        };
        RunRecord::after(last, 1 << 60, Some(&attempt))
    }

    #[test]
    fn text_is_as_documented() {
        let (key, record) = (
            Key::new("a job").unwrap(),
            finished(0, RunOutcome::Succeeded, None),
        );
        assert_eq!(
            encode(&key, &record),
            "a%20job,6651728988000,1000000000000000,0,+,6b49d200;"
        );
    }

    #[test]
    fn fifty_jobs_fit_and_oldest_runs_are_left_out_of_more() {
        let mut table = Runs::default();
        for job in 0..100 {
            let key = Key::new(&format!("{job:020}")).unwrap();
            table.insert(&key, &finished(job, RunOutcome::Succeeded, None), usize::MAX);
            let carried = Carried::new(&table, parse(""));
            assert!(job >= 50 || !carried.is_full);
            assert_eq!(carried.is_full, parse(&carried.text).count() <= job as usize);
            assert_eq!(parse(&carried.text).next().unwrap().0, key);
            // Otherwise a leader would write once a second for ever.
            assert_eq!(Carried::new(&table, parse(&carried.text)).text, carried.text);
        }
        assert!(Carried::new(&table, parse("")).is_full);
    }

    #[test]
    fn stored_run_is_kept_unless_table_has_its_removal() {
        let (key, record) = (Key::new("a").unwrap(), finished(0, RunOutcome::Succeeded, None));
        let (stored, mut table) = (encode(&key, &record), Runs::default());
        assert_eq!(Carried::new(&table, parse(&stored)).text, stored);
        let removal = RunRecord::after(Some(&record), 5, None);
        table.insert(&key, &removal, usize::MAX);
        assert!(parse(&Carried::new(&table, parse(&stored)).text).eq([(key, removal)]));
    }

    quickcheck! {
        fn record_round_trips(key: String, successes: Vec<bool>) -> bool {
            let Some(key) = Key::new(&key) else { return true };
            let mut record = RunRecord::after(None, 7, None);
            for (due, is_success) in (0..).zip(successes) {
                let outcome = if is_success { RunOutcome::Succeeded } else { RunOutcome::Failed { retry: false } };
                record = finished(due, outcome, Some(&record));
            }
            let text = encode(&key, &record);
            text.bytes().all(|byte| byte.is_ascii_graphic()) && parse(&text).eq([(key, record)])
        }

        fn malformed_entry_is_skipped(text: String) -> bool {
            parse(&format!("%{text};a,1,2,0,+,;")).last().is_some_and(|(key, _)| &*key == "a")
        }
    }
}
