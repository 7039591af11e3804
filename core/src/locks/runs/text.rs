//! The job records inside the witness record, encoded as one word (docs/design/wire.md).

use super::{Attempt, Retries, RunOutcome, RunRecord, Runs};
use crate::base::WallTime;
use crate::locks::key::Key;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

/// Maximum length of the jobs' entries, in bytes. With the other fields, a witness record stays below 8,192 bytes.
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
    /// `stored_mark` is the latest run that earlier writes have left out.
    pub(crate) fn new(
        table: &Runs,
        stored: impl Iterator<Item = (Key, RunRecord)>,
        stored_mark: Option<WallTime>,
    ) -> Self {
        let mark = stored_mark.max(table.forgotten());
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
                text: all + &encode_mark(mark),
                is_full: false,
            };
        }

        // An attempt that did not finish its run decides nothing, so leave those out first, and then the
        // oldest runs.
        let mut text = String::new();
        let mut left_out = None;
        for (key, record) in merged.newest_first() {
            let entry = encode(key, record, Setback::Omit);
            if text.len() + entry.len() > ROOM {
                left_out = record.due;
                break;
            }
            text.push_str(&entry);
        }

        Self {
            text: text + &encode_mark(mark.max(left_out)),
            is_full: left_out.is_some(),
        }
    }
}

/// Returns the entry for the `forgotten` mark, which has no key.
fn encode_mark(mark: Option<WallTime>) -> String {
    match mark {
        Some(_) => format!(",{};", encode_time(mark)),
        None => String::new(),
    }
}

/// Returns a job's entry, which is empty if there is nothing to keep.
fn encode(key: &Key, record: &RunRecord, setback: Setback) -> String {
    let setback = match setback {
        Setback::Include => encode_unfinished(record),
        Setback::Omit => String::new(),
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

/// Returns the fields for the last attempt, unless it has finished its run. Its error and its host stay out of
/// the witness, which other people may be able to read.
fn encode_unfinished(record: &RunRecord) -> String {
    let (letter, attempt) = match (&record.started, &record.setback) {
        (Some(started), _) => ('s', started),
        (None, Some(setback)) if setback.outcome == RunOutcome::Interrupted => ('i', setback),
        (None, Some(setback)) if !setback.outcome.is_final() => ('f', setback),
        (None, _) => return String::new(),
    };

    let due = encode_time(Some(attempt.due));
    if attempt.retries == Retries::FIRST {
        return format!(",{letter}{due}");
    }
    let since = encode_time(attempt.retries.since.map(whole_seconds));
    format!(",{letter}{due},{:x},{since}", attempt.retries.number)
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

/// Returns the `forgotten` mark in a text.
pub(crate) fn parse_mark(text: &str) -> Option<WallTime> {
    let entry = text
        .rsplit_terminator(';')
        .find_map(|entry| entry.strip_prefix(','))?;
    decode_time(entry.split(',').next()?)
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

    let mut record = RunRecord {
        due,
        token,
        removal,
        success,
        ..RunRecord::default()
    };

    // A final failure has no field: it is implied by a finished run that is later than the last success.
    if succeeded < due {
        record.setback = Some(Attempt::new(due?, RunOutcome::Failed { retry: false }));
    }

    let failed = RunOutcome::Failed { retry: true };
    match fields.next().and_then(|text| text.split_at_checked(1)) {
        Some(("f", due)) => record.setback = Some(decode_unfinished(due, failed, fields)?),
        Some(("i", due)) => record.setback = Some(decode_unfinished(due, RunOutcome::Interrupted, fields)?),
        Some(("s", due)) => record.started = Some(decode_unfinished(due, RunOutcome::Interrupted, fields)?),
        _ => {}
    }
    Some((key, record))
}

fn decode_unfinished<'a>(
    due: &str,
    outcome: RunOutcome,
    mut fields: impl Iterator<Item = &'a str>,
) -> Option<Attempt> {
    let mut attempt = Attempt::new(decode_time(due)?, outcome);
    if let Some(number) = fields.next().and_then(|text| u32::from_str_radix(text, 16).ok()) {
        attempt.retries = Retries {
            number,
            since: fields.next().and_then(decode_time),
            // Assume the worst, so that a run that keeps killing the only replica backs off.
            was_interrupted: number > 1,
        };
    }
    Some(attempt)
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
    use crate::locks::RunUpdate;
    use crate::locks::runs::tests::History;
    use quickcheck::quickcheck;

    fn finished(due: u64, outcome: RunOutcome, last: Option<&RunRecord>) -> RunRecord {
        let due = WallTime::from_unix_micros((1_800_000_000 + due) * MICROS_PER_SECOND);
        let attempt = Attempt {
            ended: (outcome == RunOutcome::Succeeded).then_some(due),
            ..Attempt::new(due, outcome)
        };
        RunRecord::after(last, 1 << 60, &RunUpdate::Ended(attempt))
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
            let carried = Carried::new(&table, parse(""), None);
            assert!(job >= 50 || !carried.is_full);
            assert_eq!(carried.is_full, parse(&carried.text).count() <= job as usize);
            assert_eq!(parse(&carried.text).next().unwrap().0, key);
            // Otherwise a leader would write once a second forever.
            assert_eq!(
                Carried::new(&table, parse(&carried.text), parse_mark(&carried.text)).text,
                carried.text
            );
        }
        assert!(Carried::new(&table, parse(""), None).is_full);
    }

    #[test]
    fn mark_is_the_latest_run_that_any_write_has_left_out() {
        let mut table = Runs::default();
        for job in 0..100 {
            let key = Key::new(&format!("{job:020}")).unwrap();
            table.insert(&key, &finished(job, RunOutcome::Succeeded, None), usize::MAX);
        }
        let text = Carried::new(&table, parse(""), None).text;
        let mark = parse_mark(&text);
        let kept = parse(&text).count() as u64;
        assert_eq!(mark, finished(99 - kept, RunOutcome::Succeeded, None).due);

        // After a restart, all records that are left fit.
        let rewritten = Carried::new(&Runs::default(), parse(&text), mark);
        assert_eq!((rewritten.text, rewritten.is_full), (text, false));
    }

    #[test]
    fn retries_are_stored_without_error_or_host() {
        let due = WallTime::from_unix_micros(16 * MICROS_PER_SECOND);
        let retries = Retries {
            number: 11,
            since: Some(WallTime::from_unix_micros(17 * MICROS_PER_SECOND)),
            was_interrupted: true,
        };
        let stored = |outcome| Attempt {
            retries,
            ..Attempt::new(due, outcome)
        };
        let reported = |outcome| Attempt {
            host: Key::new("host"),
            error: Key::new("secret"),
            ..stored(outcome)
        };

        let key = Key::new("a").unwrap();
        let failed = RunOutcome::Failed { retry: true };
        for (update, outcome, text) in [
            (RunUpdate::Ended as fn(_) -> _, failed, "a,,0,0,,,f10,b,11;"),
            (RunUpdate::Started, RunOutcome::Interrupted, "a,,0,0,,,s10,b,11;"),
        ] {
            let record = |attempt| RunRecord::after(None, 1, &update(attempt));
            assert_eq!(encode(&key, &record(reported(outcome)), Setback::Include), text);
            assert!(parse(text).eq([(key.clone(), record(stored(outcome)))]));
        }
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
            ..RunRecord::default()
        };
        let jobs = (0..36).map(|job| (Key::new(&format!("{job:020}")).unwrap(), record.clone()));
        let carried = Carried::new(&Runs::default(), jobs, None);
        assert!(parse(&carried.text).map(|(_, job)| job.due).eq([record.due; 36]));
    }

    #[test]
    fn stored_run_is_kept_unless_table_has_its_removal() {
        let key = Key::new("a").unwrap();
        let record = finished(0, RunOutcome::Succeeded, None);
        let stored = encode(&key, &record, Setback::Include);
        let mut table = Runs::default();
        assert_eq!(Carried::new(&table, parse(&stored), None).text, stored);
        let removal = RunRecord::after(Some(&record), 5, &RunUpdate::Removed);
        table.insert(&key, &removal, usize::MAX);
        assert!(parse(&Carried::new(&table, parse(&stored), None).text).eq([(key, removal)]));
    }

    /// Returns what the witness keeps of an attempt that has not finished its run.
    fn kept_of_unfinished(attempt: &Attempt) -> Attempt {
        Attempt {
            due: attempt.due,
            ended: None,
            outcome: attempt.outcome,
            host: None,
            took_ms: None,
            retries: Retries {
                number: attempt.retries.number,
                since: attempt.retries.since.map(whole_seconds),
                was_interrupted: attempt.retries.number > 1,
            },
            next_attempt: None,
            error: None,
        }
    }

    /// Returns what the witness keeps of a record.
    fn kept(record: &RunRecord) -> RunRecord {
        let success = record.success.as_ref().map(|success| {
            let mut kept = Attempt::new(success.due, RunOutcome::Succeeded);
            kept.ended = success.ended.map(whole_seconds);
            kept
        });
        let failed_run = record
            .due
            .filter(|&due| success.as_ref().is_none_or(|success| success.due < due));
        let failure = failed_run.map(|due| Attempt::new(due, RunOutcome::Failed { retry: false }));

        let is_unfinished = |setback: &&Attempt| record.started.is_none() && !setback.outcome.is_final();
        let unfinished = record.setback.as_ref().filter(is_unfinished);
        RunRecord {
            due: record.due,
            token: record.token,
            removal: record.removal,
            success,
            setback: unfinished.map(kept_of_unfinished).or(failure),
            started: record.started.as_ref().map(kept_of_unfinished),
            missed: None,
            revision: 0,
        }
    }

    quickcheck! {
        fn record_round_trips(key: String, history: History) -> bool {
            let Some(key) = Key::new(&key) else { return true };
            for record in &history.0 {
                let text = encode(&key, record, Setback::Include);
                assert!(text.bytes().all(|byte| byte.is_ascii_graphic()), "{text}");
                assert_eq!(Vec::from_iter(parse(&text)), [(key.clone(), kept(record))]);
            }
            true
        }

        fn malformed_entry_is_skipped(text: String) -> bool {
            parse(&format!("%{text};a,1,2,0,+,;")).last().is_some_and(|(key, _)| &*key == "a")
        }
    }
}
