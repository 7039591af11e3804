//! The runs that are waiting or working on this node, and the reports about them.

use super::log;
use super::step::{MAX_EARLY_START, Notice};
use crate::cluster::Cluster;
use crate::failures::Failure;
use crate::shared::{Extension, Shared};
use crate::sync::{Mutex, lock};
use crate::time::reported;
use quorate_core::{ClusterEvent, Duration, Instant, LockKey, NodeId, Stats, WallTime};
use std::collections::BTreeMap;
use std::future::pending;
use std::ops::RangeInclusive;
use std::sync::Arc;

/// How often a waiting run checks for a later one. The delay keeps a batch of runs from replacing each other
/// while the lock passes quickly from one to the next.
const PATIENCE: Duration = Duration::from_secs(1);

/// Identifies an open run. Runs of the same job sort next to each other.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct RunId {
    /// The job's key.
    key: LockKey,
    number: u64,
}

/// A node's open runs, and counters for their outcomes.
#[derive(Debug, Default)]
struct Runs {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    last_number: u64,
    /// Each entry belongs to an [`OpenRun`].
    open: BTreeMap<RunId, Entry>,
    finished: u64,
    failed: u64,
    interrupted: u64,
    overdue: u64,
    missed: u64,
}

#[derive(Debug)]
struct Entry {
    /// A run for any of these times counts as the same run. The run is planned for the last of them.
    times: RangeInclusive<WallTime>,
    phase: Phase,
    /// Whether the run is overdue, or is waiting in place of an overdue run.
    is_late: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Waiting,
    /// A scheduled run that has been waiting for too long.
    Blocked,
    Working,
}

impl State {
    fn of_job(&mut self, key: &LockKey) -> impl Iterator<Item = &mut Entry> {
        let id = |number| RunId {
            key: key.clone(),
            number,
        };
        self.open.range_mut(id(0)..=id(u64::MAX)).map(|(_, entry)| entry)
    }
}

impl Extension for Runs {
    #[cfg(feature = "simulation")]
    fn pending(&self) -> usize {
        lock(&self.state).open.len()
    }

    fn add_to(&self, stats: &mut Stats) {
        let state = lock(&self.state);
        stats.runs_finished = state.finished;
        stats.runs_failed = state.failed;
        stats.runs_interrupted = state.interrupted;
        stats.runs_overdue = state.overdue;
        stats.runs_missed = state.missed;
        stats.runs_late = state.open.values().filter(|entry| entry.is_late).count() as u64;
    }
}

/// Returns the jobs whose loops on this node cannot get the lock for a run.
pub(crate) fn blocked_jobs(shared: &Shared) -> BTreeMap<String, Failure> {
    let runs = shared.extension::<Runs>();
    let state = lock(&runs.state);
    let blocked = state
        .open
        .iter()
        .filter(|(_, entry)| entry.phase == Phase::Blocked);

    let error = "a run has not begun, because the job's lock is taken; `quorate locks` shows by whom";
    blocked
        .map(|(id, entry)| {
            (
                String::from(&*id.key),
                Failure::once(error.into(), reported(*entry.times.end())),
            )
        })
        .collect()
}

/// Reports the events of one job to the node's counters, log and subscribers.
#[derive(Clone, Debug)]
pub(super) struct Reporter {
    shared: Arc<Shared>,
    runs: Arc<Runs>,
    node: NodeId,
    host: String,
    key: LockKey,
}

impl Reporter {
    pub(super) fn new(cluster: &Cluster, key: LockKey) -> Self {
        Self {
            shared: Arc::clone(&cluster.handle.shared),
            runs: cluster.handle.shared.extension(),
            node: cluster.id(),
            host: cluster.config().name.clone(),
            key,
        }
    }

    pub(super) const fn lock_key(&self) -> &LockKey {
        &self.key
    }

    pub(super) fn key(&self) -> &str {
        &self.key
    }

    pub(super) fn host(&self) -> &str {
        &self.host
    }

    pub(super) fn now(&self) -> Instant {
        self.shared.now()
    }

    pub(super) fn wall(&self) -> WallTime {
        self.shared.wall()
    }

    pub(super) fn report(&self, event: &ClusterEvent) {
        let mut state = lock(&self.runs.state);
        match *event {
            ClusterEvent::RunFinished { .. } => state.finished += 1,
            ClusterEvent::RunFailed { .. } => state.failed += 1,
            ClusterEvent::RunInterrupted { .. } => state.interrupted += 1,
            ClusterEvent::RunOverdue { .. } => state.overdue += 1,
            ClusterEvent::RunsMissed { count, .. } => state.missed += u64::from(count),
            _ => {}
        }
        drop(state);

        log::event(self.node, event);
        self.shared.publish(event);
    }

    pub(super) fn notify(&self, notices: &[Notice]) {
        let key = self.key();
        for notice in notices {
            match *notice {
                Notice::Planned { next } => log::planned(self.node, key, next),
                Notice::Died(ref ending) => log::died(self.node, key, ending),
                Notice::Doubted { due } => log::doubted(self.node, key, due),
                Notice::Missed { last, count } => {
                    self.report(&ClusterEvent::runs_missed(key.into(), reported(last), count));
                }
                Notice::Overdue { due } => self.report(&ClusterEvent::run_overdue(key.into(), reported(due))),
            }
        }
    }

    /// Reports the job's run on this node as overdue, if it is working and was planned before `next`.
    pub(super) fn next_is_due(&self, next: WallTime) {
        let mut state = lock(&self.runs.state);
        let is_overdue =
            |entry: &&mut Entry| entry.phase == Phase::Working && !entry.is_late && *entry.times.end() < next;
        let Some(entry) = state.of_job(&self.key).find(is_overdue) else {
            return;
        };

        entry.is_late = true;
        let due = *entry.times.end();
        drop(state);

        self.notify(&[Notice::Overdue { due }]);
    }

    fn is_due(&self, time: WallTime) -> bool {
        time.saturating_since(self.wall()) <= MAX_EARLY_START
    }
}

/// A run that is waiting for its job's lock, or working under it.
#[derive(Debug)]
pub(super) struct OpenRun {
    reporter: Reporter,
    id: RunId,
    due: WallTime,
}

impl OpenRun {
    /// Registers a run for the last of these `times`. A run for any of them counts as the same run.
    pub(super) fn new(reporter: Reporter, times: RangeInclusive<WallTime>) -> Self {
        let due = *times.end();

        // An earlier run that is still working becomes overdue once this one is due.
        if reporter.is_due(*times.start()) {
            reporter.next_is_due(*times.start());
        }

        let mut state = lock(&reporter.runs.state);
        state.last_number += 1;
        let id = RunId {
            key: reporter.key.clone(),
            number: state.last_number,
        };
        let entry = Entry {
            times,
            phase: Phase::Waiting,
            is_late: false,
        };
        state.open.insert(id.clone(), entry);
        drop(state);

        Self { reporter, id, due }
    }

    /// Registers a scheduled run that is overdue because the lock is taken.
    pub(super) fn blocked(reporter: Reporter, due: WallTime) -> Self {
        let run = Self::new(reporter, due..=due);
        run.set(due, Phase::Blocked);
        run
    }

    pub(super) const fn reporter(&self) -> &Reporter {
        &self.reporter
    }

    /// Notes that the run has the lock, and is for `due`.
    pub(super) fn begin(&self, due: WallTime) {
        self.set(due, Phase::Working);
    }

    fn set(&self, due: WallTime, phase: Phase) {
        let entry = Entry {
            times: due..=due,
            phase,
            is_late: phase == Phase::Blocked,
        };
        lock(&self.reporter.runs.state)
            .open
            .insert(self.id.clone(), entry);
    }

    /// Waits until a later run of the job is due and waiting on this node. Cancel safe.
    pub(super) async fn replaced(&self, cluster: &Cluster) {
        loop {
            if cluster.sleep(PATIENCE).await.is_err() {
                // The node has stopped. Leave it to the lock request to report that.
                return pending().await;
            }

            if self.mark_replacement() {
                self.reporter.notify(&[Notice::Overdue { due: self.due }]);
                return;
            }
        }
    }

    /// Marks the latest run that can take this one's place as late. Returns whether there is such a run.
    fn mark_replacement(&self) -> bool {
        let is_later = |entry: &&mut Entry| {
            let first = *entry.times.start();
            entry.phase == Phase::Waiting && first > self.due && self.reporter.is_due(first)
        };

        let mut state = lock(&self.reporter.runs.state);
        let later_runs = state.of_job(&self.id.key).filter(is_later);
        let Some(latest) = later_runs.max_by_key(|entry| *entry.times.end()) else {
            return false;
        };
        latest.is_late = true;
        true
    }
}

impl Drop for OpenRun {
    fn drop(&mut self) {
        lock(&self.reporter.runs.state).open.remove(&self.id);
    }
}
