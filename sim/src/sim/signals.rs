//! Stops processes as a platform does: with a signal, and by force after a timeout.

use super::Sim;
use crate::app::App;
use crate::fault::Host;
use crate::world::NodeIndex;
use quorate_core::Duration;

/// Default time from the stop signal until a process is killed, as in Kubernetes.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(30);

impl<A: App> Sim<A> {
    /// Makes a process leave the cluster, as an operator does.
    pub(super) fn request_leave(&mut self, index: NodeIndex) {
        let _span = self.enter_span(index);

        // A program that handles the signal has until the timeout to shut down.
        if let Some(tasks) = &self.slots[index.0].tasks
            && tasks.env.handles_stop()
        {
            tasks.env.request_stop();
            let timeout = self.stop_timeout.unwrap_or(STOP_TIMEOUT);
            self.agenda.kill(self.world.now + timeout, index);
            self.rearm(index);
            return;
        }

        // On a platform, an unhandled signal kills the process immediately, as it would a real one.
        if self.stop_timeout.is_some() {
            self.crash(index);
            return;
        }

        match self.world.processes[index.0].driver_mut() {
            Some(driver) => driver.leave(),
            None => self.with(index, |cx| cx.leave()),
        }
    }

    /// Returns whether a process's program has received the stop signal, and has not ended yet.
    pub(super) fn is_stopping(&self, index: NodeIndex) -> bool {
        self.slots[index.0]
            .tasks
            .as_ref()
            .is_some_and(|tasks| tasks.env.is_stop_requested())
    }

    /// Returns whether a process is stopping on this host. The next process starts there when it has ended.
    pub(super) fn has_stopping_process(&self, host: Host) -> bool {
        self.last_process_on(host)
            .is_some_and(|index| self.is_stopping(index))
    }

    /// Returns whether a process is stopping, or has stopped and is about to be replaced.
    pub(crate) fn is_replacing(&self) -> bool {
        self.agenda.has_start() || self.world.processes().any(|(index, _)| self.is_stopping(index))
    }
}
