//! The last finished run of each job that [`LockRequest::once`](crate::LockRequest::once) guards.
//!
//! A run is known by the time for which it is planned, its `due`. The leader accepts only a `due` near its own wall
//! clock. So the table can forget old runs, and no broken member can block a job with a `due` in the distant future.

use super::key::Key;
use super::table::cost;
use crate::base::{Duration, WallTime};
use alloc::collections::{BTreeMap, BTreeSet};

/// How far a `due` may be before the leader's wall clock, and how far after it.
pub(super) const LATEST_START: Duration = Duration::from_secs(24 * 3600);
pub(super) const EARLIEST_START: Duration = Duration::from_secs(3600);
/// How much longer the table remembers a run. The wall clocks of two leaders may differ by this much.
const CLOCK_DIFFERENCE: Duration = Duration::from_secs(24 * 3600);

/// Returns whether a run that is planned for `due` may begin at `now`.
pub(super) fn may_begin(due: WallTime, now: WallTime) -> bool {
    due <= now.after(EARLIEST_START) && now <= due.after(LATEST_START)
}

/// Returns whether a run that has finished can be recorded. An earlier leader has let it begin, by its own clock.
pub(super) fn may_record(due: WallTime, now: WallTime) -> bool {
    due <= now.after(EARLIEST_START + CLOCK_DIFFERENCE)
}

/// Returns the time before which runs are forgotten.
pub(super) fn horizon(now: WallTime) -> WallTime {
    now.before(LATEST_START + CLOCK_DIFFERENCE)
}

/// A finished run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Run {
    /// When the run was planned.
    pub due: WallTime,
    /// Token of the lock under which it was done.
    pub token: u64,
}

/// The last finished run of each key.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
pub(crate) struct Runs {
    by_key: BTreeMap<Key, Run>,
    by_due: BTreeSet<(WallTime, Key)>,
    /// Sum of [`cost`] over all keys.
    bytes: usize,
}

impl Runs {
    pub(super) fn get(&self, key: &Key) -> Option<Run> {
        self.by_key.get(key).copied()
    }

    /// Returns the runs in the order of their keys.
    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = (&Key, &Run)> {
        self.by_key.iter()
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the size of the runs that [`forget`](Self::forget) would keep if no lock were in use.
    pub(super) fn bytes_since(&self, horizon: WallTime) -> usize {
        let old = self.by_due.iter().take_while(|(due, _)| *due < horizon);
        self.bytes - old.map(|(_, key)| cost(key, &[])).sum::<usize>()
    }

    /// Records a run, unless a later one of the same key has finished.
    pub(super) fn record(&mut self, key: Key, run: Run) {
        match self.by_key.get(&key) {
            Some(last) if last.due >= run.due => return,
            Some(last) => drop(self.by_due.remove(&(last.due, key.clone()))),
            None => self.bytes += cost(&key, &[]),
        }
        self.by_due.insert((run.due, key.clone()));
        self.by_key.insert(key, run);
    }

    /// Drops the runs before `horizon`, except those of locks in use: a request for the same run may still wait there.
    pub(super) fn forget(&mut self, horizon: WallTime, in_use: impl Fn(&Key) -> bool) {
        let old = self.by_due.iter().take_while(|(due, _)| *due < horizon);
        let old: alloc::vec::Vec<_> = old.filter(|(_, key)| !in_use(key)).cloned().collect();
        for run in old {
            self.by_due.remove(&run);
            self.by_key.remove(&run.1);
            self.bytes -= cost(&run.1, &[]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600_000_000;

    const fn hours(hours: u64) -> WallTime {
        WallTime::from_unix_micros(hours * HOUR)
    }

    #[test]
    fn run_begins_near_its_due_time() {
        let now = hours(100);
        assert!(may_begin(hours(76), now) && may_begin(hours(101), now));
        let micro = Duration::from_micros(1);
        assert!(!may_begin(hours(76).before(micro), now));
        assert!(!may_begin(hours(101).after(micro), now));
        // A leader whose clock is a day behind still records the run, and one whose clock is a day ahead knows it.
        assert!(may_record(hours(101), hours(76)) && !may_record(hours(102), hours(76)));
        assert_eq!(horizon(hours(124)), hours(76));
    }

    #[test]
    fn old_runs_are_forgotten_unless_their_lock_is_in_use() {
        let mut runs = Runs::default();
        let key = |name| Key::new(name).unwrap();
        for (name, due) in [("a", 1), ("b", 2), ("c", 3), ("b", 4), ("c", 2)] {
            let due = hours(due);
            runs.record(key(name), Run { due, token: 1 });
        }
        let due = |runs: &Runs, name| runs.get(&key(name)).map(|run| run.due);
        assert_eq!(
            ["a", "b", "c"].map(|name| due(&runs, name)),
            [1, 4, 3].map(|due| Some(hours(due)))
        );
        assert_eq!((runs.bytes(), runs.bytes_since(hours(4))), (3 * 65, 65));
        runs.forget(hours(4), |key| **key == *"a");
        assert_eq!(
            ["a", "b", "c"].map(|name| due(&runs, name).is_some()),
            [true, true, false]
        );
        runs.forget(hours(5), |_| false);
        assert_eq!(runs, Runs::default());
    }
}
