//! Runs the node on its own thread, while still tying its lifetime to the application's runtime.

use super::Driver;
use crate::io::Io;
use crate::shared::concurrent::unless;
use crate::shared::watchdog::{Monitor, Subject};
use async_channel::Sender;
use quorate_core::Duration;
use std::pin::pin;
use std::sync::mpsc;

/// How long a runtime's shutdown waits for the node's thread at most.
const STOP_WITHIN: Duration = Duration::from_secs(1);

/// Stops the node when dropped, and waits until it has stopped. This ensures that no guard counts as held
/// after its runtime has shut down.
struct Tie {
    alive: Sender<()>,
    /// Disconnects when the driver has been dropped.
    stopped: mpsc::Receiver<()>,
}

impl Drop for Tie {
    fn drop(&mut self) {
        self.alive.close();
        let _ = self.stopped.recv_timeout(STOP_WITHIN);
    }
}

impl<I: Io> Driver<I> {
    /// Returns two futures: [`run`](Self::run) for the node's own thread, and a small task for the
    /// application's runtime. Both complete when the node has left the cluster.
    ///
    /// The watchdog uses the small task to tell whether the application is alive. Once that task has waited
    /// 10 s for a poll, the node renews no locks until it is polled again. Dropping either future stops the
    /// node at once.
    pub fn run_apart(self) -> (impl Future<Output = ()> + Send, impl Future<Output = ()> + Send) {
        let (alive, ended) = async_channel::bounded::<()>(1);
        let (running, stopped) = mpsc::sync_channel(0);
        let tie = Tie { alive, stopped };

        let monitor = Monitor::new(&self.shared, self.node.id(), Subject::Runtime);
        let task = async move {
            // The channel closes when the driver's future is dropped.
            monitor.watch(pin!(tie.alive.closed())).await;
            drop(tie);
        };

        let driver = async move {
            let _running = running;
            unless(ended.recv(), self.run()).await;
        };
        (driver, task)
    }
}
