//! Checks the counters and gauges of a node when all of its tasks have ended.

use super::{IN_TIME, User};
use quorate_core::{ClusterEvent, Stats};
use std::cell::RefCell;
use std::rc::Rc;

/// The counters, as they follow from the events of a node.
pub(super) type Counts = Rc<RefCell<Stats>>;

/// Returns the counters of which each step is also an event.
const fn counters(stats: &Stats) -> [(&'static str, u64); 9] {
    [
        ("groups_abandoned", stats.groups_abandoned),
        ("promotions", stats.promotions),
        ("conflicts", stats.conflicts),
        ("locks_lost", stats.locks_lost),
        ("runs_finished", stats.runs_finished),
        ("runs_failed", stats.runs_failed),
        ("runs_interrupted", stats.runs_interrupted),
        ("runs_overdue", stats.runs_overdue),
        ("runs_missed", stats.runs_missed),
    ]
}

fn count(stats: &mut Stats, event: &ClusterEvent) {
    match *event {
        ClusterEvent::GroupAbandoned { .. } => stats.groups_abandoned += 1,
        ClusterEvent::Promoted { .. } => stats.promotions += 1,
        ClusterEvent::ConflictDetected { .. } => stats.conflicts += 1,
        ClusterEvent::LockLost { .. } => stats.locks_lost += 1,
        ClusterEvent::RunFinished { .. } => stats.runs_finished += 1,
        ClusterEvent::RunFailed { .. } => stats.runs_failed += 1,
        ClusterEvent::RunInterrupted { .. } => stats.runs_interrupted += 1,
        ClusterEvent::RunOverdue { .. } => stats.runs_overdue += 1,
        ClusterEvent::RunsMissed { count, .. } => stats.runs_missed += u64::from(count),
        _ => {}
    }
}

impl User {
    /// Counts the events of the node from now on.
    pub(super) fn count_events(self) -> Counts {
        let (counts, mut events) = (Counts::default(), self.cluster.events());
        let own = Rc::clone(&counts);
        self.env.spawn(async move {
            while let Some(event) = events.next().await {
                count(&mut own.borrow_mut(), &event);
            }
        });
        counts
    }

    pub(super) async fn check_stats(self, counts: &Counts) {
        self.env.sleep(IN_TIME).await;
        let Ok(stats) = self.cluster.stats().await else {
            return;
        };
        let gauges = [
            stats.locks_held,
            stats.lock_requests_open,
            stats.runs_late,
            stats.shards_running,
            stats.shards_unowned,
            stats.lock_waits.count().abs_diff(stats.lock_holds.count()),
        ];
        self.report(check!(
            GaugesReturnToZero,
            gauges == [0; 6],
            "an idle node has the gauges {gauges:?}"
        ));
        for ((name, counter), (_, events)) in counters(&stats).into_iter().zip(counters(&counts.borrow())) {
            self.report(check!(
                CountersMatchEvents,
                counter == events,
                "{name} is {counter} after {events} events"
            ));
        }
    }
}
