//! The job records inside the witness record, encoded as one word (docs/design/wire.md).

use super::{Attempt, RunOutcome, RunRecord, Runs};
use crate::base::WallTime;
use crate::locks::key::Key;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

/// Maximum length of the text, in bytes. With the other fields, a witness record stays below 8,192 bytes.
pub(crate) const ROOM: usize = 3400;
/// An upper bound on the number of records that fit.
const MAX_RECORDS: usize = ROOM / 8;
const MICROS_PER_SECOND: u64 = 1_000_000;

/// Whether an entry includes the last attempt that left its run unfinished.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Setback {
    Include,
    Omit,
}

/// The records that a write to the witness carries.
#[derive(Debug)]
pub(crate) struct Carried {
    pub(crate) text: String,
    /// Whether a job with a finished run did not fit.
    pub(crate) is_full: bool,
}

impl Carried {
    /// Merges a table's records with those `stored` in the witness, and keeps the latest runs that fit.
    pub(crate) fn new(table: &Runs, stored: impl Iterator<Item = (Key, RunRecord)>) -> Self {
        let mut merged = Runs::default();
        let newest = table.newest_first().take(MAX_RECORDS);
        for (key, given) in stored.chain(newest.map(|(key, record)| (key.clone(), record.clone()))) {
            let record = table.get(&key).map_or(given.clone(), |known| known.merge(&given));
            merged.insert(&key, &record, usize::MAX);
        }

        let all: String = merged
            .newest_first()
            .map(|(key, record)| encode(key, record, Setback::Include))
            .collect();
        if all.len() <= ROOM {
            return Self {
                text: all,
                is_full: false,
            };
        }

        // An attempt that did not finish its run decides nothing, so leave those out first, and then the
        // oldest runs.
        let mut text = String::new();
        for (key, record) in merged.newest_first() {
            let entry = encode(key, record, Setback::Omit);
            if text.len() + entry.len() > ROOM {
                let is_full = record.due.is_some();
                return Self { text, is_full };
            }
            text.push_str(&entry);
        }

        Self { text, is_full: false }
    }
}

/// Returns a job's entry, which is empty if there is nothing to keep.
fn encode(key: &Key, record: &RunRecord, setback: Setback) -> String {
    let setback = match &record.setback {
        Some(attempt) if setback == Setback::Include => encode_setback(attempt),
        _ => String::new(),
    };
    if setback.is_empty() && record.due.is_none() && record.removal == 0 {
        return String::new();
    }

    // `+` abbreviates the case in which the last finished run is also the last success.
    let success = record.success.as_ref();
    let succeeded = match success.map(|success| success.due) {
        due if due.is_some() && due == record.due => "+".into(),
        due => encode_time(due),
    };
    let ended = success.and_then(|success| success.ended).map(whole_seconds);

    format!(
        "{},{},{:x},{:x},{succeeded},{}{setback};",
        escape(key),
        encode_time(record.due),
        record.token,
        record.removal,
        encode_time(ended),
    )
}

/// Returns the field for an attempt that left its run unfinished, or nothing for a final attempt.
fn encode_setback(attempt: &Attempt) -> String {
    match attempt.outcome {
        RunOutcome::Failed { retry: true } => format!(",f{}", encode_time(Some(attempt.due))),
        RunOutcome::Interrupted => format!(",i{}", encode_time(Some(attempt.due))),
        RunOutcome::Failed { retry: false } | RunOutcome::Succeeded => String::new(),
    }
}

fn whole_seconds(time: WallTime) -> WallTime {
    WallTime::from_unix_micros(time.as_unix_micros() / MICROS_PER_SECOND * MICROS_PER_SECOND)
}

/// Percent-encodes the separators in a key, and every byte that is not a visible ASCII character.
fn escape(key: &Key) -> String {
    let mut text = String::new();
    for byte in key.bytes() {
        if byte.is_ascii_graphic() && !b"%,;".contains(&byte) {
            text.push(char::from(byte));
        } else {
            text.push_str(&format!("%{byte:02x}"));
        }
    }
    text
}

fn encode_time(time: Option<WallTime>) -> String {
    let Some(micros) = time.map(WallTime::as_unix_micros) else {
        return String::new();
    };

    let seconds = micros / MICROS_PER_SECOND;
    match micros % MICROS_PER_SECOND {
        0 => format!("{seconds:x}"),
        rest => format!("{seconds:x}.{rest:x}"),
    }
}

/// Parses the records in a text, skipping malformed entries and any fields that later versions add to an
/// entry.
pub(crate) fn parse(text: &str) -> impl Iterator<Item = (Key, RunRecord)> {
    text.split_terminator(';').filter_map(decode)
}

fn decode(entry: &str) -> Option<(Key, RunRecord)> {
    let mut fields = entry.split(',');
    let key = unescape(fields.next()?)?;
    let due = decode_optional_time(fields.next()?)?;
    let token = decode_number(fields.next()?)?;
    let removal = decode_number(fields.next()?)?;

    let succeeded = match fields.next()? {
        "+" => due,
        text => decode_optional_time(text)?.min(due),
    };
    let ended = decode_optional_time(fields.next()?)?;
    let success = succeeded.map(|due| Attempt {
        ended,
        ..Attempt::new(due, RunOutcome::Succeeded)
    });

    let setback = match fields.next().and_then(|text| text.split_at_checked(1)) {
        Some(("f", text)) => Some(Attempt::new(
            decode_time(text)?,
            RunOutcome::Failed { retry: true },
        )),
        Some(("i", text)) => Some(Attempt::new(decode_time(text)?, RunOutcome::Interrupted)),
        // A final failure has no field: it is implied by a finished run that is later than the last success.
        _ if succeeded < due => Some(Attempt::new(due?, RunOutcome::Failed { retry: false })),
        _ => None,
    };

    let record = RunRecord {
        due,
        token,
        removal,
        success,
        setback,
    };
    Some((key, record))
}

fn decode_number(text: &str) -> Option<u64> {
    u64::from_str_radix(text, 16).ok()
}

fn decode_time(text: &str) -> Option<WallTime> {
    let (seconds, rest) = text.split_once('.').unwrap_or((text, "0"));
    let micros = decode_number(seconds)?
        .checked_mul(MICROS_PER_SECOND)?
        .checked_add(decode_number(rest)?)?;
    Some(WallTime::from_unix_micros(micros))
}

/// Decodes a time field that may be empty. Returns `None` if it is malformed, and `Some(None)` if it is
/// empty.
fn decode_optional_time(text: &str) -> Option<Option<WallTime>> {
    if text.is_empty() {
        return Some(None);
    }
    decode_time(text).map(Some)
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
            encode(&key, &record, Setback::Include),
            "a%20job,6b49d200,1000000000000000,0,+,6b49d200;"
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
            // Otherwise a leader would write once a second forever.
            assert_eq!(Carried::new(&table, parse(&carried.text)).text, carried.text);
        }
        assert!(Carried::new(&table, parse("")).is_full);
    }

    #[test]
    fn thirty_six_jobs_fit_when_each_has_its_longest_entry() {
        let time = WallTime::from_unix_micros(1_800_000_000_999_999);
        let record = RunRecord {
            due: Some(time.after(core::time::Duration::from_secs(1))),
            token: 1 << 62,
            removal: 1 << 62,
            success: Some(Attempt {
                ended: Some(time),
                ..Attempt::new(time, RunOutcome::Succeeded)
            }),
            setback: Some(Attempt::new(time, RunOutcome::Interrupted)),
        };
        let jobs = (0..36).map(|job| (Key::new(&format!("{job:020}")).unwrap(), record.clone()));
        let carried = Carried::new(&Runs::default(), jobs);
        assert!(parse(&carried.text).map(|(_, job)| job.due).eq([record.due; 36]));
    }

    #[test]
    fn stored_run_is_kept_unless_table_has_its_removal() {
        let key = Key::new("a").unwrap();
        let record = finished(0, RunOutcome::Succeeded, None);
        let stored = encode(&key, &record, Setback::Include);
        let mut table = Runs::default();
        assert_eq!(Carried::new(&table, parse(&stored)).text, stored);
        let removal = RunRecord::after(Some(&record), 5, None);
        table.insert(&key, &removal, usize::MAX);
        assert!(parse(&Carried::new(&table, parse(&stored)).text).eq([(key, removal)]));
    }

    quickcheck! {
        fn record_round_trips(key: String, outcomes: Vec<usize>) -> bool {
            let Some(key) = Key::new(&key) else { return true };
            let mut record = RunRecord::after(None, 7, None);
            let [failed, retried] = [false, true].map(|retry| RunOutcome::Failed { retry });
            for (due, outcome) in (0..).zip(outcomes) {
                let outcome = [RunOutcome::Succeeded, RunOutcome::Interrupted, failed, retried][outcome % 4];
                record = finished(due, outcome, Some(&record));
            }
            let text = encode(&key, &record, Setback::Include);
            text.bytes().all(|byte| byte.is_ascii_graphic()) && parse(&text).eq([(key, record)])
        }

        fn malformed_entry_is_skipped(text: String) -> bool {
            parse(&format!("%{text};a,1,2,0,+,;")).last().is_some_and(|(key, _)| &*key == "a")
        }
    }
}
