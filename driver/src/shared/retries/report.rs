//! The report of a node's failing leaders, shards and leases, which any member can request.
//! `docs/design/wire.md` describes its format.
//!
//! The driver answers the request itself, so the report is available even while the application is blocked.

use super::Scope;
use crate::jobs::schedule::system_time;
use crate::shared::failure::{Failure, bounded};
use bytes::{Buf as _, BufMut as _, Bytes};
use quorate_core::WallTime;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use twox_hash::XxHash64;

/// The topic of the request. It is not UTF-8, so no application can use it.
pub(crate) const TOPIC: &[u8] = b"\xfffailures";
/// Marks the group of [`Scope::Leases`] in place of a name's length. No set of shards has such a long name.
const LEASES: u8 = u8::MAX;
/// Maximum number of failures in a group that come with their details.
const MAX_ROWS: usize = 100;
/// Maximum length of an encoded report. It has room for a set of 10,000 failing shards.
const MAX_BYTES: usize = 256 * 1024;
/// The length of a hash, in bytes.
const HASH_LEN: usize = 8;

/// The failing elections, or the failing shards of one set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Group {
    /// The highest number of failing keys on any one node.
    most: u32,
    /// The hash of each key. A key usually fails on several nodes, so their numbers cannot simply be added.
    hashes: BTreeSet<u64>,
    /// The first keys.
    pub(crate) rows: BTreeMap<String, Failure>,
}

fn hash(key: &str) -> u64 {
    XxHash64::oneshot(0, key.as_bytes())
}

impl Group {
    pub(super) fn new<T>(records: &BTreeMap<String, T>, to_failure: impl Fn(&T) -> Failure) -> Self {
        let first = records.iter().take(MAX_ROWS);
        Self {
            most: u32::try_from(records.len()).unwrap_or(u32::MAX),
            hashes: records.keys().map(|key| hash(key)).collect(),
            rows: first
                .map(|(key, record)| (key.clone(), to_failure(record)))
                .collect(),
        }
    }

    /// Returns the number of failing keys. It can be too low only if a report had no room for all hashes.
    pub(crate) fn count(&self) -> usize {
        self.hashes.len().max(self.most as usize)
    }

    pub(crate) fn contains(&self, key: &str) -> bool {
        self.hashes.contains(&hash(key))
    }

    fn merge(&mut self, other: Self) {
        self.most = self.most.max(other.most);
        self.hashes.extend(other.hashes);

        for (key, failure) in other.rows {
            match self.rows.entry(key) {
                Entry::Vacant(entry) => {
                    entry.insert(failure);
                }
                Entry::Occupied(mut entry) => merge_failures(entry.get_mut(), failure),
            }
        }
        while self.rows.len() > MAX_ROWS {
            self.rows.pop_last();
        }
    }

    /// Encodes the group in at most `max_len` bytes, leaving out the hashes and rows that do not fit.
    fn encode(&self, scope: &Scope, max_len: usize) -> Option<Vec<u8>> {
        let mut buf = Vec::new();
        match scope {
            Scope::Elections => put_name(&mut buf, ""),
            Scope::Shards(name) => put_name(&mut buf, name),
            Scope::Leases => buf.put_u8(LEASES),
        }
        buf.put_u32(self.most);

        // Leave half of the room to the rows. The two counts take three bytes.
        let room = max_len.checked_sub(buf.len() + 3)?;
        let hash_count = self.hashes.len().min(room / 2 / HASH_LEN);
        buf.put_u16(hash_count as u16);
        for &hash in self.hashes.iter().take(hash_count) {
            buf.put_u64(hash);
        }

        let mut rows = Vec::new();
        let mut row_count = 0;
        for (key, failure) in &self.rows {
            let row = encode_row(key, failure);
            if buf.len() + 1 + rows.len() + row.len() > max_len {
                break;
            }
            rows.extend(row);
            row_count += 1;
        }

        buf.put_u8(row_count);
        buf.extend(rows);
        Some(buf)
    }

    fn decode(bytes: &mut Bytes, host: Option<&str>) -> Option<(Scope, Self)> {
        let scope = match bytes.try_get_u8().ok()? {
            0 => Scope::Elections,
            LEASES => Scope::Leases,
            len => Scope::Shards(get_text(bytes, len.into())?),
        };

        let mut group = Self {
            most: bytes.try_get_u32().ok()?,
            ..Self::default()
        };
        for _ in 0..bytes.try_get_u16().ok()? {
            group.hashes.insert(bytes.try_get_u64().ok()?);
        }
        for _ in 0..bytes.try_get_u8().ok()? {
            let key = get_name(bytes)?;
            group.hashes.insert(hash(&key));
            group.rows.insert(key, decode_failure(bytes, host)?);
        }
        Some((scope, group))
    }
}

/// Combines the failures of one key on two nodes.
fn merge_failures(sum: &mut Failure, other: Failure) {
    let attempts = sum.attempts.saturating_add(other.attempts);

    // `None` is the smallest value, and means that an attempt is under way.
    let next_attempt = sum.next_attempt.min(other.next_attempt);

    if other.at > sum.at {
        *sum = other;
    }
    sum.attempts = attempts;
    sum.next_attempt = next_attempt;
}

/// What is failing on one node, or on several.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Report {
    pub(crate) groups: BTreeMap<Scope, Group>,
}

impl Report {
    pub(super) fn add(&mut self, scope: Scope, group: Group) {
        self.groups.entry(scope).or_default().merge(group);
    }

    pub(crate) fn merge(&mut self, other: Self) {
        for (scope, group) in other.groups {
            self.add(scope, group);
        }
    }

    /// Encodes as much as fits into `max_len` bytes. Each group gets an equal part of the room that is left.
    pub(crate) fn encode(&self, max_len: usize) -> Bytes {
        let max_len = max_len.min(MAX_BYTES);
        let mut buf = Vec::new();
        for (done, (scope, group)) in self.groups.iter().enumerate() {
            let room = (max_len - buf.len()) / (self.groups.len() - done);
            buf.extend(group.encode(scope, room).unwrap_or_default());
        }
        buf.into()
    }

    /// Decodes the report of the member called `host`. Returns `None` if it is truncated.
    pub(crate) fn decode(mut bytes: Bytes, host: Option<&str>) -> Option<Self> {
        let mut report = Self::default();
        while bytes.has_remaining() {
            let (scope, group) = Group::decode(&mut bytes, host)?;
            report.add(scope, group);
        }
        Some(report)
    }
}

fn encode_row(key: &str, failure: &Failure) -> Vec<u8> {
    let micros = |time| WallTime::from(time).as_unix_micros();

    let mut buf = Vec::new();
    put_name(&mut buf, key);
    buf.put_u32(failure.attempts);
    buf.put_u64(micros(failure.at));
    buf.put_u64(failure.next_attempt.map_or(0, micros));
    buf.put_u16(failure.error.len() as u16);
    buf.put_slice(failure.error.as_bytes());
    buf
}

fn decode_failure(bytes: &mut Bytes, host: Option<&str>) -> Option<Failure> {
    let time = |micros| system_time(WallTime::from_unix_micros(micros));

    let attempts = bytes.try_get_u32().ok()?;
    let at = time(bytes.try_get_u64().ok()?)?;
    let next_attempt = match bytes.try_get_u64().ok()? {
        0 => None,
        micros => Some(time(micros)?),
    };
    let error_len = bytes.try_get_u16().ok()?;

    Some(Failure {
        attempts,
        error: bounded(get_text(bytes, error_len.into())?),
        at,
        host: host.map(String::from),
        next_attempt,
    })
}

/// Writes a name and its length. Every name is part of a lock's key, so it has at most 255 bytes.
fn put_name(buf: &mut Vec<u8>, name: &str) {
    buf.put_u8(name.len() as u8);
    buf.put_slice(name.as_bytes());
}

fn get_name(bytes: &mut Bytes) -> Option<String> {
    let len = bytes.try_get_u8().ok()?;
    get_text(bytes, len.into())
}

fn get_text(bytes: &mut Bytes, len: usize) -> Option<String> {
    if len > bytes.len() {
        return None;
    }
    Some(String::from_utf8_lossy(&bytes.split_to(len)).into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use quickcheck::quickcheck;
    use std::time::{Duration, SystemTime};

    fn at(micros: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_micros(micros)
    }

    fn failure(error: &str, failed_at: u64, next_attempt: Option<u64>) -> Failure {
        Failure {
            attempts: 3,
            error: error.into(),
            at: at(failed_at),
            host: None,
            next_attempt: next_attempt.map(at),
        }
    }

    /// Returns the report of a node on which these shards of the set `s` have the same failure.
    fn report(shards: impl IntoIterator<Item = usize>, failure: &Failure) -> Report {
        let records = shards.into_iter().map(|shard| (shard.to_string(), ())).collect();
        let mut report = Report::default();
        report.add(
            Scope::Shards("s".into()),
            Group::new(&records, |()| failure.clone()),
        );
        report
    }

    fn only_group(report: &Report) -> &Group {
        &report.groups[&Scope::Shards("s".into())]
    }

    #[test]
    fn report_is_decoded_only_when_complete() {
        let report = report([7], &failure("no", 1, Some(2)));
        let bytes = report.encode(usize::MAX);

        let header = b"\x01s\0\0\0\x01\0\x01";
        let row = b"\x01\x017\0\0\0\x03\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x02\0\x02no";
        assert_eq!(bytes, [header, &hash("7").to_be_bytes()[..], row].concat());
        assert_eq!(Report::decode(bytes.clone(), None), Some(report));
        assert!((1..bytes.len()).all(|len| Report::decode(bytes.slice(..len), None).is_none()));
    }

    #[test]
    fn merging_adds_the_attempts_and_keeps_the_latest_error_and_the_earliest_retry() {
        let mut sum = report([1, 2], &failure("old", 1, Some(5)));
        sum.merge(report([1], &failure("new", 2, Some(9))));
        sum.merge(report([2, 3], &failure("older", 0, None)));

        let twice = |failure| Failure {
            attempts: 6,
            ..failure
        };
        let group = only_group(&sum);
        assert_eq!(group.count(), 3);
        assert_eq!(group.rows["1"], twice(failure("new", 2, Some(5))));
        assert_eq!(group.rows["2"], twice(failure("old", 1, None)));
    }

    #[test]
    fn largest_set_is_reported_with_every_key() {
        let bytes = report(0..10_000, &failure(&"x".repeat(1024), 1, None)).encode(usize::MAX);
        assert!(bytes.len() <= MAX_BYTES);

        let decoded = Report::decode(bytes, None).unwrap();
        let group = only_group(&decoded);
        assert_eq!((group.count(), group.rows.len()), (10_000, MAX_ROWS));
        assert!(group.contains("9999") && !group.contains("10000"));
    }

    quickcheck! {
        fn short_report_fits_and_keeps_its_count(count: u8, error: String, extra: u16) -> bool {
            let count = usize::from(count) + 1;
            let max_len = 9 + usize::from(extra);
            let bytes = report(0..count, &failure(&bounded(error), 1, None)).encode(max_len);
            bytes.len() <= max_len && only_group(&Report::decode(bytes, None).unwrap()).count() == count
        }

        fn report_round_trips(attempts: u32, texts: (String, Option<String>), times: (u64, Option<u64>)) -> bool {
            let (error, host) = texts;
            let (failed_at, next_attempt) = times;
            let failure = Failure {
                attempts,
                error: bounded(error),
                at: at(failed_at >> 8),
                host: host.clone(),
                next_attempt: next_attempt.map(|micros| at(1 + (micros >> 8))),
            };

            let sent = report(0..2, &failure);
            Report::decode(sent.encode(usize::MAX), host.as_deref()) == Some(sent)
        }

        fn arbitrary_bytes_never_panic(bytes: Vec<u8>) -> bool {
            let decoded = Report::decode(bytes.into(), None).unwrap_or_default();
            decoded.groups.values().all(|group| group.rows.len() <= MAX_ROWS)
        }
    }
}
