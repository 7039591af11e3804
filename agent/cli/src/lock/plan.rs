//! When a command's processes get SIGTERM and SIGKILL.

use nix::sys::signal::Signal;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The minimum time between two searches for a command's processes, in milliseconds.
const MIN_POLL_MS: u64 = 10;
/// The longest sleep, in milliseconds. It is short because timers stop while the machine is suspended.
const MAX_SLEEP_MS: u64 = 1000;

/// The times at which a command is signalled, in milliseconds on the [`now_ms`](super::lease::now_ms) clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Plan {
    /// `None` once SIGTERM has been sent.
    term_at: Option<u64>,
    pub(super) kill_at: u64,
}

impl Plan {
    /// Returns the plan to send SIGKILL at `kill_at`, and SIGTERM `notice_ms` earlier.
    pub(super) fn new(kill_at: u64, notice_ms: u64) -> Self {
        Self {
            term_at: Some(kill_at.saturating_sub(notice_ms)),
            kill_at,
        }
    }

    /// Returns the time of the next signal.
    pub(super) fn next_at(&self) -> u64 {
        self.term_at.unwrap_or(self.kill_at)
    }

    /// Brings the plan forward so that it begins now, unless it has already begun.
    pub(super) fn begin(&mut self, now: u64) {
        if let Some(term_at) = self.term_at
            && term_at > now
        {
            self.kill_at = self.kill_at.saturating_sub(term_at - now);
            self.term_at = Some(now);
        }
    }

    /// Calls `send` with each signal that is due.
    pub(super) fn enforce(&mut self, now: u64, send: impl Fn(Signal)) {
        // Once the lease has ended, a suspended command must not continue, not even to handle SIGTERM.
        if self.kill_at <= now {
            send(Signal::SIGKILL);
        } else if self.term_at.is_some_and(|term_at| term_at <= now) {
            self.term_at = None;
            send(Signal::SIGTERM);
            // A suspended process handles the signal only once it is continued.
            send(Signal::SIGCONT);
        }
    }

    /// Returns how long to sleep before the plan and the processes are checked again.
    ///
    /// Not every process's exit is reported, so from `polls_since` on the caller polls at growing intervals.
    pub(super) fn sleep(&self, now: u64, polls_since: Option<u64>) -> Duration {
        let poll = |since: u64| (now.saturating_sub(since) / 8).max(MIN_POLL_MS);
        let until_signal = match self.next_at().checked_sub(now) {
            Some(left) => left,
            None => poll(self.next_at()),
        };

        let sleep_ms = until_signal.min(polls_since.map_or(u64::MAX, poll));
        Duration::from_millis(sleep_ms.clamp(1, MAX_SLEEP_MS))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn begin_keeps_notice_and_never_delays_sigkill() {
        for (now, term_at, kill_at) in [(1000, 1000, 6000), (9000, 9000, 14_000), (12_000, 9000, 14_000)] {
            let mut plan = Plan::new(14_000, 5000);
            plan.begin(now);
            assert_eq!((plan.next_at(), plan.kill_at), (term_at, kill_at));
        }
    }
}
