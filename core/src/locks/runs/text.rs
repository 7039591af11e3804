//! The job records inside the witness record, encoded as one word (docs/design/wire.md).

use super::{RunRecord, Runs};
use crate::base::WallTime;
use crate::locks::key::Key;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use bytes::Bytes;

/// Maximum length of the jobs' entries, in bytes. With the other fields, a witness record stays below 8,192 bytes.
pub(crate) const ROOM: usize = 5800;
const MICROS_PER_SECOND: u64 = 1_000_000;

/// The records that a write to the witness carries.
#[derive(Debug)]
pub(crate) struct Carried {
    pub(crate) text: String,
    /// Whether a job did not fit.
    pub(crate) is_full: bool,
}

impl Carried {
    /// Merges a table's records with those `stored` in the witness, and keeps the latest that fit. `stored_mark`
    /// covers the records that earlier writes have left out.
    pub(crate) fn new(
        table: &Runs,
        stored: impl Iterator<Item = (Key, RunRecord)>,
        stored_mark: Option<WallTime>,
    ) -> Self {
        let mut merged = Runs::default();
        for (key, record) in stored {
            let latest = table.get(&key).map_or(&record, |known| known.max(&record));
            merged.insert(&key, latest, usize::MAX);
        }

        // The table can be far larger than the room. One record too many is enough to set the mark.
        let mut least_len = 0;
        for (key, record) in table.newest_first() {
            merged.insert(key, record, usize::MAX);
            least_len += key.len() + record.state.len();
            if least_len > ROOM {
                break;
            }
        }

        let mut text = String::new();
        let mut left_out = None;
        for (key, record) in merged.newest_first() {
            let entry = encode(key, record);
            if text.len() + entry.len() > ROOM {
                left_out = record.mark();
                break;
            }
            text.push_str(&entry);
        }

        let mark = stored_mark.max(table.forgotten());
        Self {
            text: text + &encode_mark(mark.max(left_out)),
            is_full: left_out.is_some(),
        }
    }
}

/// Returns the entry for the `forgotten` mark, which has no key.
fn encode_mark(mark: Option<WallTime>) -> String {
    match mark {
        Some(mark) => format!(",{};", encode_time(mark)),
        None => String::new(),
    }
}

fn encode(key: &Key, record: &RunRecord) -> String {
    let until = if record.until == WallTime::default() {
        String::new()
    } else {
        encode_time(record.until)
    };
    format!("{},{until},{:x},{};", escape(key), record.seq, record.state)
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

/// Writes a time as hexadecimal seconds since 1970, followed by `.` and the microseconds unless they are 0.
pub fn encode_time(time: WallTime) -> String {
    let micros = time.as_unix_micros();
    let seconds = micros / MICROS_PER_SECOND;
    match micros % MICROS_PER_SECOND {
        0 => format!("{seconds:x}"),
        rest => format!("{seconds:x}.{rest:x}"),
    }
}

/// Parses the records in a text, skipping malformed entries.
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
    let mut fields = entry.splitn(4, ',');
    let key = unescape(fields.next()?)?;
    let until = match fields.next()? {
        "" => WallTime::default(),
        text => decode_time(text)?,
    };
    let record = RunRecord {
        until,
        seq: decode_number(fields.next()?)?,
        state: fields.next()?.into(),
        note: Bytes::new(),
    };

    let is_valid = record.is_well_formed() && until.as_unix_micros() <= RunRecord::MAX_UNTIL;
    is_valid.then_some((key, record))
}

fn decode_number(text: &str) -> Option<u64> {
    u64::from_str_radix(text, 16).ok()
}

/// Reads what [`encode_time`] has written.
pub fn decode_time(text: &str) -> Option<WallTime> {
    let (seconds, rest) = text.split_once('.').unwrap_or((text, "0"));
    let micros = decode_number(seconds)?
        .checked_mul(MICROS_PER_SECOND)?
        .checked_add(decode_number(rest)?)?;
    Some(WallTime::from_unix_micros(micros))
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

    fn finished(due: u64) -> RunRecord {
        RunRecord {
            until: WallTime::from_unix_micros((1_800_000_000 + due) * MICROS_PER_SECOND),
            state: "0,+,+5,n+15180".into(),
            ..RunRecord::default()
        }
    }

    fn key(job: u64) -> Key {
        Key::new(&format!("{job:020}")).unwrap()
    }

    #[test]
    fn text_is_as_documented() {
        let key = Key::new("a job").unwrap();
        assert_eq!(encode(&key, &finished(0)), "a%20job,6b49d200,0,0,+,+5,n+15180;");
    }

    #[test]
    fn oldest_records_are_left_out_and_marked() {
        let mut table = Runs::default();
        for job in 0..200 {
            table.insert(&key(job), &finished(job), usize::MAX);
            let Carried { text, is_full } = Carried::new(&table, parse(""), None);

            let kept = parse(&text).count() as u64;
            let left_out = job.checked_sub(kept).map(|job| finished(job).until);
            assert_eq!((parse_mark(&text), is_full), (left_out, left_out.is_some()));
            assert_eq!(parse(&text).next().unwrap().0, key(job));
            assert!(kept > job.min(100));

            // Otherwise a leader would write once a second forever. After a restart, its table is empty.
            for table in [&table, &Runs::default()] {
                assert_eq!(Carried::new(table, parse(&text), left_out).text, text);
            }
        }
    }

    #[test]
    fn overflow_sets_a_mark_even_if_no_run_has_finished() {
        let mut table = Runs::default();
        let planned = RunRecord {
            until: WallTime::default(),
            ..finished(0)
        };
        for job in 0..1000 {
            table.insert(&key(job), &planned, usize::MAX);
        }
        let mark = parse_mark(&Carried::new(&table, parse(""), None).text);
        assert!(mark > Some(WallTime::default()), "{mark:?}");
    }

    #[test]
    fn removals_are_left_out_first_and_set_no_mark() {
        let mut table = Runs::default();
        table.insert(&key(0), &finished(0), usize::MAX);
        for job in 1..1000 {
            let removal = RunRecord {
                state: "".into(),
                ..finished(job)
            };
            table.insert(&key(job), &removal, 20_000);
        }

        let Carried { text, is_full } = Carried::new(&table, parse(""), None);
        assert_eq!(parse(&text).next(), Some((key(0), finished(0))));
        assert_eq!((parse_mark(&text), is_full), (None, false));
        assert_eq!(Carried::new(&table, parse(&text), None).text, text);
    }

    quickcheck! {
        fn write_carries_the_greater_record_without_its_note(key: String, own: RunRecord, stored: RunRecord) -> bool {
            let Some(key) = Key::new(&key) else { return true };
            let mut table = Runs::default();
            table.insert(&key, &own, usize::MAX);
            let text = Carried::new(&table, parse(&encode(&key, &stored)), None).text;

            let note = Bytes::new();
            text.bytes().all(|byte| byte.is_ascii_graphic())
                && parse(&text).eq([(key, RunRecord { note, ..own.max(stored) })])
        }

        fn malformed_entry_is_skipped(text: String) -> bool {
            parse(&format!("%{text};a,1,2,0,+,;")).last().is_some_and(|(key, _)| &*key == "a")
        }
    }
}
