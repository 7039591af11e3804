//! Runs the node apart from the application, and still ties it to the runtime of that application.

use super::Driver;
use crate::cluster::stalls::Monitor;
use crate::cluster::unless;
use crate::io::Io;
use alloc::sync::Arc;
use async_channel::Sender;

/// Measures how long the runtime of the application takes to poll a task.
pub(super) struct Pulse {
    monitor: Arc<Monitor>,
    probes: Sender<()>,
}

impl Pulse {
    pub(super) fn probe(&self) {
        self.monitor.begin_step(None);
        // If the channel is full, the last probe still waits.
        let _ = self.probes.try_send(());
    }
}

impl<I: Io> Driver<I> {
    /// Returns two futures: [`run`](Self::run) for a thread of the node's own, and a small task for the runtime of the
    /// application. Both end when the node has left the cluster.
    ///
    /// While that task is not polled for 10 s, the node renews no locks. Dropping either future stops the node at once.
    pub fn run_apart(mut self) -> (impl Future<Output = ()> + Send, impl Future<Output = ()> + Send) {
        let monitor = self.shared.stalls.monitor(self.node.id(), None, |_, _| true);
        let (probes, received) = async_channel::bounded(1);
        let (alive, ended) = async_channel::bounded::<()>(1);
        self.runtime = Some(Pulse {
            monitor: Arc::clone(&monitor),
            probes,
        });
        let task = async move {
            let _alive = alive;
            while received.recv().await.is_ok() {
                monitor.end_step();
            }
        };
        (async move { _ = unless(ended.recv(), self.run()).await }, task)
    }
}
