//! Detects stale reads and copies of the witness record, by comparing its version with the newest one that
//! other nodes have gossiped.
//!
//! The proof assumes a single record that is never rolled back. This check only limits the damage if that
//! assumption is broken.
//!
//! See `docs/design/group.md#copies-and-discovery`.

use crate::base::{GroupId, RecordVersion};
use crate::locks::WitnessRecord;

/// How many times the known version must rise while the record stands still before it counts as a copy.
/// Writes that a failover has undone can still be heard of once.
const RISES_OF_COPY: u8 = 2;

/// A run of consecutive reads that were behind and showed the same record.
#[derive(Clone, Copy, Debug)]
struct Lag {
    nonce: u128,
    /// The newest version that was known before the last of these reads.
    heard: RecordVersion,
    /// How often that version has risen from one read to the next.
    rises: u8,
}

/// Compares this node's reads with the writes that it knows one group to have made.
#[derive(Debug, Default)]
pub(super) struct Versions {
    /// The newest version that this node has read, written or heard.
    newest: RecordVersion,
    /// The value of `newest` when the last read was sent. A slow read may miss writes heard of later.
    before_read: RecordVersion,
    lag: Option<Lag>,
    /// Whether this node has seen a write of the group arrive in its record.
    has_advanced: bool,
}

impl Versions {
    /// Returns the version that this node passes on.
    pub(super) const fn newest(&self) -> RecordVersion {
        self.newest
    }

    /// Returns whether the last read missed a write that this node already knew of. Either that read was
    /// stale, or the record is a copy, or the witness has undone writes.
    pub(super) const fn is_behind(&self) -> bool {
        self.lag.is_some()
    }

    pub(super) fn is_copy(&self) -> bool {
        self.lag.is_some_and(|lag| lag.rises >= RISES_OF_COPY)
    }

    /// Returns whether another read could show that the record is, or is not, a copy.
    pub(super) fn needs_read(&self, record: &WitnessRecord) -> bool {
        self.is_behind() || (!self.has_advanced && self.newest.is_ahead_of(record.version()))
    }

    /// Follows this node's group or, failing that, its record's group, and learns the record's version.
    pub(super) fn follow(&mut self, own: Option<GroupId>, record: Option<&WitnessRecord>) {
        let Some(group) = own.or(record.and_then(|record| record.group)) else {
            return;
        };

        // Versions of different groups cannot be compared, so start afresh.
        let first = RecordVersion::new(Some(group), 0);
        if first.group != self.newest.group {
            *self = Self {
                newest: first,
                ..Self::default()
            };
        }

        if let Some(record) = record {
            self.hear(record.version());
        }
    }

    /// Records a version. Returns whether it is news.
    pub(super) const fn hear(&mut self, version: RecordVersion) -> bool {
        let is_news = version.is_ahead_of(self.newest);
        if is_news {
            self.newest = version;
        }
        is_news
    }

    pub(super) const fn on_read_sent(&mut self) {
        self.before_read = self.newest;
    }

    /// Records the result of a read. `before` is the version of the record that this node had until now.
    pub(super) fn on_read(&mut self, before: RecordVersion, record: Option<&WitnessRecord>) {
        let earlier = self.lag.take();
        let Some(record) = record else {
            return;
        };
        self.has_advanced |= record.version().is_ahead_of(before);

        let heard = self.before_read;
        if !heard.is_ahead_of(record.version()) {
            return;
        }

        // Reads that are merely stale move on to other records, which restarts the count.
        let nonce = record.nonce;
        let rises = match earlier {
            Some(lag) if lag.nonce != nonce => 0,
            Some(lag) if heard.is_ahead_of(lag.heard) => lag.rises.saturating_add(1),
            Some(lag) => lag.rises,
            None => 0,
        };
        self.lag = Some(Lag { nonce, heard, rises });
    }

    pub(super) const fn on_written(&mut self) {
        self.lag = None;
        self.has_advanced = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::group::testing::{group_of, record};

    fn version(number: u64) -> RecordVersion {
        RecordVersion::new(Some(group_of(1)), number)
    }

    /// Returns a node that has read the record with the number 5.
    fn after_first_read() -> Versions {
        let mut versions = Versions::default();
        versions.follow(None, Some(&record(group_of(1), 5)));
        versions
    }

    #[test]
    fn record_is_copy_when_it_stands_still_while_number_rises_twice() {
        let mut versions = after_first_read();
        // Each row has the number that is heard, the number that is then read, and whether that is behind and
        // a copy.
        for (heard, read, expected) in [
            (5, 5, (false, false)),
            (9, 5, (true, false)),
            (9, 5, (true, false)),
            (20, 5, (true, false)),
            // Reads that are only late show other records.
            (21, 6, (true, false)),
            (22, 6, (true, false)),
            (23, 6, (true, true)),
            (23, 6, (true, true)),
            (23, 23, (false, false)),
        ] {
            versions.hear(version(heard));
            versions.on_read_sent();
            versions.on_read(version(5), Some(&record(group_of(1), read)));
            assert_eq!(
                (versions.is_behind(), versions.is_copy()),
                expected,
                "{heard} {read}"
            );
        }
    }

    #[test]
    fn read_is_not_behind_when_number_is_heard_after_read_was_sent() {
        let mut versions = after_first_read();
        versions.on_read_sent();
        assert!(versions.hear(version(6)) && !versions.hear(version(6)));
        let old = record(group_of(1), 5);
        versions.on_read(version(5), Some(&old));
        assert!(!versions.is_behind() && versions.needs_read(&old));

        let new = record(group_of(1), 6);
        versions.on_read_sent();
        versions.on_read(version(5), Some(&new));
        assert!(versions.hear(version(7)) && !versions.needs_read(&new));
    }

    #[test]
    fn numbers_of_other_groups_count_for_nothing() {
        let mut versions = after_first_read();
        assert!(!versions.hear(RecordVersion::new(Some(group_of(2)), 9)));
        versions.follow(None, None);
        assert_eq!(versions.newest(), version(5));
        versions.follow(Some(group_of(2)), Some(&record(group_of(1), 5)));
        assert_eq!(versions.newest(), RecordVersion::new(Some(group_of(2)), 0));
    }
}
