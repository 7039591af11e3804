//! The lease of a lock that the agent holds, on the clock of this process.

use super::job::{Job, OnLost};
use super::millis;
use super::plan::Plan;
use crate::client::answers::Text;
use nix::time::{ClockId, clock_gettime};
use serde::Deserialize;

/// The command is killed a tenth of the ttl before the lease ends, but at most this long before, in milliseconds.
const MAX_MARGIN_MS: u64 = 1000;

/// A clock that also runs while the machine is suspended. The agent has the same.
#[cfg(any(target_os = "linux", target_os = "android"))]
const CLOCK: ClockId = ClockId::CLOCK_BOOTTIME;
#[cfg(not(any(target_os = "linux", target_os = "android")))]
const CLOCK: ClockId = ClockId::CLOCK_MONOTONIC;

/// Returns the time of the clock that deadlines refer to, in milliseconds.
pub(super) fn now_ms() -> u64 {
    // These clocks exist on every supported system. If one did not, all leases would count as ended.
    let Ok(now) = clock_gettime(CLOCK) else {
        return u64::MAX;
    };
    let (seconds, nanos) = (now.tv_sec().unsigned_abs(), now.tv_nsec().unsigned_abs());
    seconds * 1000 + nanos / 1_000_000
}

/// A report of the agent about a lock.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct Line {
    pub(super) event: String,
    /// End of the lease. Missing after the lock was lost.
    pub(super) deadline_ms: Option<u64>,
    pub(super) reason: Option<Text>,
}

/// When the command has to end.
#[derive(Clone, Debug)]
pub(super) struct Lease {
    deadline_ms: u64,
    /// Time that the command needs between SIGTERM and its end. `None` if it continues after the loss of the lock.
    notice_ms: Option<u64>,
    margin_ms: u64,
    /// Why the holder has to stop, if the agent has requested it.
    pub(super) stop: Option<String>,
}

impl Lease {
    pub(super) fn new(granted: &Line, job: &Job) -> Self {
        let notice_ms = match job.on_lost {
            OnLost::Term => Some(millis(job.kill_after())),
            OnLost::Kill => Some(0),
            OnLost::Ignore => None,
        };
        let mut lease = Self {
            deadline_ms: 0,
            notice_ms,
            margin_ms: (millis(job.ttl) / 10).min(MAX_MARGIN_MS),
            stop: None,
        };
        lease.update(granted);
        lease
    }

    pub(super) fn update(&mut self, line: &Line) {
        // An unread line can be older than the last answer to a question. Renewals only move the deadline back.
        self.deadline_ms = line
            .deadline_ms
            .map_or(0, |deadline_ms| deadline_ms.max(self.deadline_ms));
        if matches!(&*line.event, "stop" | "lost") {
            let reason = line.reason.as_ref().map_or("lost".to_owned(), Text::to_string);
            self.stop.get_or_insert_with(|| reason.replace('_', " "));
        }
    }

    /// Returns the time that is left of the lease, and the minimum for the start of a command, in milliseconds. The
    /// next renewal comes after a third of the lease, and the command must not have to stop before it.
    pub(super) fn left_and_needed(&self, now_ms: u64) -> (u64, u64) {
        let needed = self
            .notice_ms
            .map_or(0, |notice| (notice + self.margin_ms) * 3 / 2);
        (self.deadline_ms.saturating_sub(now_ms), needed)
    }

    /// Returns whether the command has to be stopped now.
    pub(super) fn must_stop(&self, now_ms: u64) -> bool {
        self.notice_ms.is_some() && (self.stop.is_some() || self.plan().next_at() <= now_ms)
    }

    /// Returns how the command is stopped, unless the lease is renewed.
    pub(super) fn plan(&self) -> Plan {
        match self.notice_ms {
            Some(notice_ms) => Plan::new(self.deadline_ms.saturating_sub(self.margin_ms), notice_ms),
            None => Plan::new(u64::MAX, 0),
        }
    }
}
