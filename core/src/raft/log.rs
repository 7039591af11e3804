//! The Raft log: recent entries, and a snapshot that stands in for the compacted ones.

use super::decisions::Decisions;
use super::entry::{Entry, Index, Position, Term};
use super::seats::Seats;
use crate::wire::{Reader, Wire};
use alloc::collections::VecDeque;
use alloc::vec::Vec;
use bytes::Bytes;

/// The state of a group after one entry.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Snapshot {
    /// The last entry that the snapshot covers.
    pub last: Position,
    /// The seats after that entry.
    pub seats: Seats,
    /// The encoded [`Decisions`], followed by the application's state.
    pub data: Bytes,
}

impl Snapshot {
    /// Creates the snapshot after the entry `last`. `save` appends the application's state.
    pub(super) fn new(decisions: &Decisions, last: Position, save: impl FnOnce(&mut Vec<u8>)) -> Self {
        let mut data = decisions.encode();
        save(&mut data);
        Self {
            last,
            seats: decisions.seats.clone(),
            data: data.into(),
        }
    }

    /// Splits snapshot data into Raft's state and the application's. Returns `None` if it is malformed.
    pub fn split(data: &[u8]) -> Option<(Decisions, &[u8])> {
        let mut reader = Reader::new(data);
        Some((Decisions::read(&mut reader)?, reader.rest()))
    }
}

/// The log of one replica.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
pub struct Log {
    /// The last entry before those in `entries`.
    base: Position,
    entries: VecDeque<Entry>,
    /// Approximate memory used by `entries`, in bytes.
    bytes: usize,
    /// Covers all entries up to `base`, and maybe some of those in `entries`.
    snapshot: Option<Snapshot>,
}

/// Size in bytes up to which compaction is postponed while a peer catches up.
pub(super) const MAX_KEPT_BYTES: usize = 16 << 20;
/// Approximate memory that an entry uses on top of its encoded content, in bytes.
const OVERHEAD: usize = 64;
/// Maximum number of entries that fit into [`MAX_KEPT_BYTES`].
pub(crate) const MAX_KEPT_ENTRIES: usize = MAX_KEPT_BYTES / OVERHEAD;

fn memory_size(entry: &Entry) -> usize {
    entry.wire_len() + OVERHEAD
}

impl Log {
    /// Returns the position of the last entry.
    pub fn last(&self) -> Position {
        match self.entries.back() {
            Some(entry) => Position {
                term: entry.term,
                index: self.base.index + self.entries.len() as Index,
            },
            None => self.base,
        }
    }

    /// Returns whether the log has never stored an entry.
    pub fn is_empty(&self) -> bool {
        self.last().index == 0
    }

    /// Returns the index of the first retained entry, or of the next one if none is retained.
    pub const fn first_index(&self) -> Index {
        self.base.index + 1
    }

    /// Returns the position of the last entry before the retained ones.
    pub const fn base(&self) -> Position {
        self.base
    }

    /// Returns an entry, unless it was compacted or does not exist yet.
    pub fn get(&self, index: Index) -> Option<&Entry> {
        let offset = index.checked_sub(self.first_index())?;
        self.entries.get(usize::try_from(offset).ok()?)
    }

    /// Returns the term of a retained entry or of [`base`](Self::base); `None` for every other index.
    pub fn term(&self, index: Index) -> Option<Term> {
        if index == self.base.index {
            return Some(self.base.term);
        }
        self.get(index).map(|entry| entry.term)
    }

    /// Returns the retained entries with their indexes.
    pub fn iter(&self) -> impl Iterator<Item = (Index, &Entry)> {
        (self.first_index()..).zip(&self.entries)
    }

    /// Returns the number of retained entries.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns the approximate memory used by the retained entries, in bytes.
    pub const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn append(&mut self, entry: Entry) -> Index {
        self.bytes += memory_size(&entry);
        self.entries.push_back(entry);
        self.last().index
    }

    /// Drops the entry at `index` and all later ones.
    pub(super) fn truncate_from(&mut self, index: Index) {
        let offset = usize::try_from(index.saturating_sub(self.first_index())).unwrap_or(usize::MAX);
        let keep = offset.min(self.entries.len());

        for entry in self.entries.drain(keep..) {
            self.bytes -= memory_size(&entry);
        }
    }

    /// Returns the snapshot, if there is one.
    pub const fn snapshot(&self) -> Option<&Snapshot> {
        self.snapshot.as_ref()
    }

    /// Stores a snapshot and drops all but the last `keep` of the entries that it covers.
    pub(super) fn compact(&mut self, snapshot: Snapshot, keep: usize) {
        let covered = snapshot.last.index.saturating_sub(self.base.index);
        let surplus = usize::try_from(covered)
            .unwrap_or(usize::MAX)
            .saturating_sub(keep);

        for _ in 0..surplus {
            let Some(entry) = self.entries.pop_front() else {
                break;
            };
            self.bytes -= memory_size(&entry);
            self.base = Position {
                term: entry.term,
                index: self.base.index + 1,
            };
        }

        // Give memory back if the log used to be much longer.
        self.entries.shrink_to(4 * self.entries.len());
        self.snapshot = Some(snapshot);
    }

    /// Replaces the whole log with a snapshot from the leader.
    pub(super) fn install(&mut self, snapshot: Snapshot) {
        self.base = snapshot.last;
        self.entries.clear();
        self.bytes = 0;
        self.snapshot = Some(snapshot);
    }

    /// Returns up to `limit` entries starting at index `from`, with an encoded size of at most `bytes`.
    pub(super) fn slice(&self, from: Index, limit: usize, bytes: usize) -> Vec<Entry> {
        let skip = usize::try_from(from.saturating_sub(self.first_index())).unwrap_or(usize::MAX);
        let entries = self.entries.iter().skip(skip);

        // Count first, so that the vector is allocated only once.
        let mut room = bytes;
        let mut count = 0;
        for entry in entries.clone().take(limit) {
            let Some(left) = room.checked_sub(entry.wire_len()) else {
                break;
            };
            room = left;
            count += 1;
        }

        entries.take(count).cloned().collect()
    }
}
