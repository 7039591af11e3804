//! Runs the node apart from the application, and still ties it to the runtime of that application.

use super::Driver;
use crate::cluster::stalls::Monitor;
use crate::cluster::unless;
use crate::io::Io;
use alloc::sync::Arc;
use async_channel::Sender;
use quorate_core::Duration;
use std::sync::mpsc;

/// Maximum time for which the shutdown of a runtime waits for the thread of its node.
const STOP_WITHIN: Duration = Duration::from_secs(1);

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

/// Stops the node when it is dropped, and waits for that. So no guard counts as held after its runtime has shut down.
struct Tie {
    alive: Sender<()>,
    /// It disconnects when the driver has been dropped.
    stopped: mpsc::Receiver<()>,
}

impl Drop for Tie {
    fn drop(&mut self) {
        self.alive.close();
        let _ = self.stopped.recv_timeout(STOP_WITHIN);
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
        let (running, stopped) = mpsc::sync_channel(0);
        let tie = Tie { alive, stopped };
        let task = async move {
            let _tie = tie;
            while received.recv().await.is_ok() {
                monitor.end_step();
            }
        };
        let driver = async move {
            let _running = running;
            unless(ended.recv(), self.run()).await;
        };
        (driver, task)
    }
}
