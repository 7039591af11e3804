//! Notices code of the application that blocks, while the node itself goes on running.
//!
//! The node would otherwise renew the locks of such code forever.

use super::shared::Shared;
use super::slot::lock;
use crate::log::{CLUSTER, ENTITIES, warn_limited};
use crate::sync::Mutex;
use alloc::boxed::Box;
use alloc::string::String;
use alloc::sync::{Arc, Weak};
use alloc::vec::Vec;
use core::fmt;
use core::task::Waker;
use quorate_core::{Duration, NodeId};
use tracing::{info, warn};

/// Interval between two checks. A step is measured in checks, so a pause of the whole process does not count.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The numbers of checks after which a step is logged, and after which its locks are no longer renewed.
const REPORT_AFTER: u32 = 5;
const GIVE_UP_AFTER: u32 = 41;
/// A task that has not run for this many checks is woken, and that starts a step.
const PROBE_AFTER: u32 = 4;

/// Returns whether a task works under the lock with this key and token.
type Covers = Box<dyn Fn(&str, u64) -> bool + Send + Sync>;

/// A step in progress.
#[derive(Clone, Debug)]
struct Step {
    /// The key of its entity.
    key: Option<Arc<str>>,
    /// The number of checks that have seen it.
    checks: u32,
}

/// Watches the steps of one task of entities, or the time until the runtime of the application polls a task.
pub(crate) struct Monitor {
    node: NodeId,
    /// The topic of the entities. `None` for the runtime.
    topic: Option<String>,
    covers: Covers,
    step: Mutex<Option<Step>>,
    /// The waker of the task, and the number of checks since that task has last run.
    task: Mutex<(Option<Waker>, u32)>,
}

impl fmt::Debug for Monitor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Monitor")
            .field("topic", &self.topic)
            .finish_non_exhaustive()
    }
}

impl Monitor {
    /// Starts a step, unless one is in progress.
    pub(crate) fn begin_step(&self, key: Option<Arc<str>>) {
        lock(&self.step).get_or_insert(Step { key, checks: 0 });
    }

    /// Records that the task runs. Other code can block it too: a future beside it in a `join!`, or a task before it on its thread.
    pub(crate) fn on_polled(&self, waker: &Waker) {
        let (_, checks) = core::mem::replace(&mut *lock(&self.task), (Some(waker.clone()), 0));
        if checks >= PROBE_AFTER {
            self.end_step();
        }
    }

    fn probe_task(&self) {
        let mut task = lock(&self.task);
        task.1 = task.1.saturating_add(1);
        if task.1 == PROBE_AFTER
            && let Some(waker) = task.0.take()
        {
            self.begin_step(None);
            drop(task);
            waker.wake();
        }
    }

    pub(crate) fn end_step(&self) {
        let step = lock(&self.step).take();
        if let Some(Step {
            key,
            checks: GIVE_UP_AFTER..,
        }) = step
        {
            let (node, topic, key) = (self.node, self.topic.as_deref(), key.as_deref());
            info!(target: CLUSTER, %node, topic, key, "the application is no longer blocked");
        }
    }

    pub(crate) fn covers(&self, key: &str, token: u64) -> bool {
        (self.covers)(key, token)
    }

    fn is_blocked(&self) -> bool {
        lock(&self.step)
            .as_ref()
            .is_some_and(|step| step.checks >= GIVE_UP_AFTER)
    }

    fn check(&self, shared: &Shared) {
        let Some(Step { key, checks }) = lock(&self.step).as_mut().map(|step| {
            step.checks = step.checks.saturating_add(1);
            step.clone()
        }) else {
            return;
        };
        let (node, key) = (self.node, key.as_deref());
        match (checks, self.topic.as_deref()) {
            (REPORT_AFTER, Some(topic)) if key.is_none() => {
                warn_limited!(shared, ENTITIES, topic, "other code has kept a task of entities from running for more than 1 s", %node, topic);
            }
            (REPORT_AFTER, Some(topic)) => {
                warn_limited!(shared, ENTITIES, topic, "an entity has blocked its thread for more than 1 s", %node, topic, key);
            }
            (REPORT_AFTER, None) => {
                warn_limited!(shared, CLUSTER, "", "the runtime of the application has not run for more than 1 s", %node);
            }
            (GIVE_UP_AFTER, Some(topic)) => {
                warn!(target: ENTITIES, %node, topic, key, "a task of entities has been blocked for 10 s, so its shards are given up");
            }
            (GIVE_UP_AFTER, None) => {
                warn!(target: CLUSTER, %node, "the runtime of the application has not run for 10 s, so all locks are given up");
            }
            _ => {}
        }
    }
}

/// All monitors of a node.
#[derive(Debug, Default)]
pub(crate) struct StallDetector(Mutex<Vec<Weak<Monitor>>>);

impl StallDetector {
    /// Returns a new monitor, which is checked until it is dropped.
    pub(crate) fn monitor(
        &self,
        node: NodeId,
        topic: Option<String>,
        covers: impl Fn(&str, u64) -> bool + Send + Sync + 'static,
    ) -> Arc<Monitor> {
        let monitor = Arc::new(Monitor {
            node,
            topic,
            covers: Box::new(covers),
            step: Mutex::new(None),
            task: Mutex::default(),
        });
        lock(&self.0).push(Arc::downgrade(&monitor));
        monitor
    }

    fn monitors(&self) -> Vec<Arc<Monitor>> {
        let mut monitors = lock(&self.0);
        monitors.retain(|monitor| monitor.strong_count() > 0);
        monitors.iter().filter_map(Weak::upgrade).collect()
    }

    /// Checks all steps, and returns the monitors whose locks must no longer be renewed.
    pub(crate) fn check(&self, shared: &Shared) -> Vec<Arc<Monitor>> {
        let mut monitors = self.monitors();
        monitors.retain(|monitor| {
            monitor.check(shared);
            monitor.probe_task();
            monitor.is_blocked()
        });
        monitors
    }

    pub(crate) fn is_blocked(&self) -> bool {
        self.monitors().iter().any(|monitor| monitor.is_blocked())
    }
}
