//! The lease of a lock that the agent holds, on this process's clock.

use super::job::{Job, OnLost};
use super::millis;
use super::plan::Plan;
use crate::client::answers::Text;
use nix::time::{ClockId, clock_gettime};
use serde::Deserialize;
use std::time::Duration;

/// The command is killed this fraction of the TTL before the deadline. Together with the twelfth that the agent
/// holds back, that is a tenth of the TTL before the lease ends.
const MARGIN_DIVISOR: u32 = 60;

/// A clock that keeps running while the machine is suspended. The agent's deadlines follow it.
#[cfg(any(target_os = "linux", target_os = "android"))]
const CLOCK: ClockId = ClockId::CLOCK_BOOTTIME;
#[cfg(not(any(target_os = "linux", target_os = "android")))]
const CLOCK: ClockId = ClockId::CLOCK_MONOTONIC;

/// Returns the current time on the clock that deadlines refer to, in milliseconds.
pub(super) fn now_ms() -> u64 {
    // These clocks exist on every supported system. If one were missing, all leases would count as expired.
    let Ok(now) = clock_gettime(CLOCK) else {
        return u64::MAX;
    };

    let seconds = now.tv_sec().unsigned_abs();
    let nanos = now.tv_nsec().unsigned_abs();
    seconds * 1000 + nanos / 1_000_000
}

/// A report from the agent about a lock.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct Line {
    pub(super) event: String,
    /// The end of the lease. Missing once the lock is lost.
    pub(super) deadline_ms: Option<u64>,
    pub(super) reason: Option<Text>,
}

/// A lease, which determines when the command has to stop.
#[derive(Clone, Debug)]
pub(super) struct Lease {
    pub(super) ttl: Duration,
    deadline_ms: u64,
    /// The time that the command gets between SIGTERM and SIGKILL, or `None` if it keeps running after the
    /// lock is lost.
    notice_ms: Option<u64>,
    /// How long before the deadline the command is killed.
    margin_ms: u64,
    /// Why the holder has to stop, if the agent has requested it.
    pub(super) stop: Option<String>,
}

impl Lease {
    pub(super) fn new(granted: &Line, ttl: Duration, job: &Job) -> Self {
        let notice_ms = match job.on_lost {
            OnLost::Term => Some(millis(job.kill_after(ttl))),
            OnLost::Kill => Some(0),
            OnLost::Ignore => None,
        };

        let mut lease = Self {
            ttl,
            deadline_ms: 0,
            notice_ms,
            margin_ms: millis(ttl / MARGIN_DIVISOR),
            stop: None,
        };
        lease.update(granted);
        lease
    }

    pub(super) fn update(&mut self, line: &Line) {
        // A line from the stream can be older than the answer to the last query. Renewals only ever extend
        // the deadline, so keep the later one.
        self.deadline_ms = line
            .deadline_ms
            .map_or(0, |deadline_ms| deadline_ms.max(self.deadline_ms));

        if matches!(&*line.event, "stop" | "lost") {
            let reason = line.reason.as_ref().map_or("lost".to_owned(), Text::to_string);
            self.stop.get_or_insert_with(|| reason.replace('_', " "));
        }
    }

    /// Returns how much of the lease is left, in milliseconds.
    pub(super) fn left_ms(&self, now_ms: u64) -> u64 {
        self.deadline_ms.saturating_sub(now_ms)
    }

    /// Returns how much of the lease must be left to start the command, in milliseconds. The next renewal
    /// comes after a third of the lease, which is 4/11 of the time until the agent's deadline. The command must
    /// not have to stop before then.
    pub(super) fn needed_ms(&self) -> u64 {
        self.notice_ms
            .map_or(0, |notice| (notice + self.margin_ms) * 11 / 7)
    }

    /// Returns whether the command has to be stopped now.
    pub(super) fn must_stop(&self, now_ms: u64) -> bool {
        self.notice_ms.is_some() && (self.stop.is_some() || self.plan().next_at() <= now_ms)
    }

    /// Returns the plan for stopping the command if the lease is not renewed.
    pub(super) fn plan(&self) -> Plan {
        match self.notice_ms {
            Some(notice_ms) => Plan::new(self.deadline_ms.saturating_sub(self.margin_ms), notice_ms),
            None => Plan::new(u64::MAX, 0),
        }
    }
}
