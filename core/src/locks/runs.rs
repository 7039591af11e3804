//! The last finished run of each planned job (docs/design/safety.md, "Planned runs").
//!
//! A job is known by the key of its lock, and a run by the time for which it is planned, its `due`. The lock table has
//! a set of records, and so has each process. Two sets can be merged any number of times, so a process can hand its
//! records over to each new group.

#[cfg(test)]
mod tests;

use super::codec::{MAX_LIST, MAX_PAGE_BYTES};
use super::key::Key;
use super::outcome::LockError;
use super::table::cost;
use crate::base::{Duration, WallTime};
use crate::wire::Wire as _;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::ops::Bound;

/// How long before its `due` a run may begin. This allows for small differences between wall clocks.
pub const MAX_EARLY_START: Duration = Duration::from_secs(5);

/// The last finished run of a job, or the removal of its record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct RunRecord {
    /// When the run was planned. `None` if the record was removed, and no run has finished since.
    pub due: Option<WallTime>,
    /// Token of the lock under which the record was written, or that of the previous record if tokens have fallen.
    pub token: u64,
    /// The last removal before this record: the highest token that it cancels. 0 if there was no removal.
    pub removal: u64,
}

impl RunRecord {
    /// Returns the record that the holder of `token` writes. `last` is the record that it has read.
    pub(super) fn after(last: Option<Self>, token: u64, due: Option<WallTime>) -> Self {
        let (last_token, last_removal) = last.map_or((0, 0), |last| (last.token, last.removal));
        // Tokens can fall from one group to the next, and a removal has to cancel all earlier records.
        let token = token.max(last_token);
        let removal = match due {
            Some(_) => last_removal,
            None => token.max(last_removal.saturating_add(1)),
        };
        Self { due, token, removal }
    }

    /// Returns the record with the later `due`. A removal cancels a record with a lower token, unless the writer of
    /// that record knew of the removal.
    fn merge(self, other: Self) -> Self {
        let removal = self.removal.max(other.removal);
        let rank = |record: &Self| {
            let is_valid = record.removal == removal || record.token > removal;
            (is_valid, record.due, record.token)
        };
        let winner = core::cmp::max_by_key(self, other, rank);
        Self { removal, ..winner }
    }
}

/// Some records of one process or table.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
pub struct RunBatch {
    /// The highest `due` of all records that the source has dropped for lack of room; `None` if it has dropped none.
    pub forgotten: Option<WallTime>,
    /// The records, each with the key of its job.
    pub records: Vec<(Key, RunRecord)>,
}

/// The record of a job and the time of the cluster, from [`Node::read_run`](crate::Node::read_run).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default)]
#[non_exhaustive]
pub struct RunState {
    /// When the last finished run was planned; `None` if there is no record of a run.
    pub finished: Option<WallTime>,
    /// Runs that were planned for this time or earlier may have lost their records for lack of room.
    pub forgotten: Option<WallTime>,
    /// The time of the cluster: the median of the wall clocks of the voters that the leader hears.
    pub now: WallTime,
}

impl RunState {
    /// Checks whether the run that is planned for `due` may begin, at most `max_delay` late.
    ///
    /// # Errors
    /// The first one that applies of [`LockError::RunInFuture`], [`LockError::RunFinished`],
    /// [`LockError::RunTooEarly`], [`LockError::RunTooLate`] and [`LockError::RunForgotten`].
    pub fn check(&self, due: WallTime, max_delay: Duration) -> Result<(), LockError> {
        let now = self.now;
        let is_in_future = |time: WallTime| time.saturating_since(now) > MAX_EARLY_START;
        match self.finished {
            Some(finished) if is_in_future(finished) => return Err(LockError::RunInFuture { finished, now }),
            Some(finished) if finished >= due => return Err(LockError::RunFinished),
            _ => {}
        }
        if is_in_future(due) {
            return Err(LockError::RunTooEarly { due, now });
        }
        if now.saturating_since(due) > max_delay {
            return Err(LockError::RunTooLate { due, now, max_delay });
        }
        match self.forgotten {
            Some(forgotten) if forgotten >= due => Err(LockError::RunForgotten { due, forgotten }),
            _ => Ok(()),
        }
    }
}

/// The record of each job.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
pub(crate) struct Runs {
    by_key: BTreeMap<Key, RunRecord>,
    /// The order in which records are dropped: removals first, then the oldest `due`.
    by_due: BTreeSet<(Option<WallTime>, Key)>,
    /// Sum of [`cost`] over all keys.
    bytes: usize,
    /// The highest `due` of all records that were dropped for lack of room, here or in a set that was merged.
    forgotten: Option<WallTime>,
}

impl Runs {
    pub(super) fn get(&self, key: &Key) -> Option<RunRecord> {
        self.by_key.get(key).copied()
    }

    /// Returns the records in the order of their keys.
    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = (&Key, &RunRecord)> {
        self.by_key.iter()
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) const fn forgotten(&self) -> Option<WallTime> {
        self.forgotten
    }

    /// Returns all records.
    pub(super) fn to_batch(&self) -> RunBatch {
        RunBatch {
            forgotten: self.forgotten,
            records: self.iter().map(|(key, &record)| (key.clone(), record)).collect(),
        }
    }

    /// Returns the last finished runs of the jobs behind the key `after`, as many as fit into one frame.
    pub(super) fn page(&self, after: Option<&Key>) -> Vec<(Key, WallTime)> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let records = self.by_key.range::<Key, _>((from, Bound::Unbounded));
        let runs = records.filter_map(|(key, record)| Some((key.clone(), record.due?)));
        let mut bytes = 0;
        let fits = |run: &(Key, WallTime)| {
            bytes += run.wire_len();
            bytes <= MAX_PAGE_BYTES
        };
        runs.take(MAX_LIST).take_while(fits).collect()
    }

    /// Returns whether [`merge`](Self::merge) would learn nothing from a batch.
    pub(super) fn covers(&self, batch: &RunBatch) -> bool {
        let is_known = |(key, record): &(Key, RunRecord)| {
            self.get(key).is_some_and(|known| known.merge(*record) == known)
        };
        batch.forgotten <= self.forgotten && batch.records.iter().all(is_known)
    }

    /// Merges a batch into this set, which may take `room` bytes.
    pub(super) fn merge(&mut self, batch: &RunBatch, room: usize) {
        self.forgotten = self.forgotten.max(batch.forgotten);
        for (key, record) in &batch.records {
            self.insert(key, *record, room);
        }
    }

    /// Merges one record into this set, and returns the result. To make room for a new key, it drops other records.
    pub(super) fn insert(&mut self, key: &Key, record: RunRecord, room: usize) -> RunRecord {
        let record = self.remove(key).map_or(record, |known| known.merge(record));
        while self.bytes + cost(key, &[]) > room
            && let Some((due, oldest)) = self.by_due.first().cloned()
        {
            self.remove(&oldest);
            self.forgotten = self.forgotten.max(due);
        }
        self.bytes += cost(key, &[]);
        self.by_due.insert((record.due, key.clone()));
        self.by_key.insert(key.clone(), record);
        debug_assert_eq!(self.by_key.len(), self.by_due.len());
        record
    }

    fn remove(&mut self, key: &Key) -> Option<RunRecord> {
        let record = self.by_key.remove(key)?;
        self.by_due.remove(&(record.due, key.clone()));
        self.bytes -= cost(key, &[]);
        Some(record)
    }
}

/// Returns the median of some wall clocks; of two middle values, the earlier one. `None` if there are no clocks.
pub(crate) fn median(mut clocks: Vec<WallTime>) -> Option<WallTime> {
    clocks.sort_unstable();
    clocks.get(clocks.len().checked_sub(1)? / 2).copied()
}
