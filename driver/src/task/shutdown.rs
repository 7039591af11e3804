//! Decides when a node that is shutting down leaves the cluster, and when its driver stops.

use super::Driver;
use super::locks::ForLeases;
use crate::error::DriverError;
use crate::io::Io;
use crate::log;
use crate::mailbox::Backlog;
use crate::shared::work::Awaited;
use quorate_core::{Duration, Instant};

/// Extra time on top of the configured limit for leaving, after which the driver stops even if the node has
/// not finished.
pub(super) const LEAVE_GRACE: Duration = Duration::from_secs(1);
/// How long a shutdown may overrun its limit to pass queued replies and values to the node.
const FLUSH_GRACE: Duration = Duration::from_secs(1);

/// The progress of a shutdown: the application's work ends, its outputs are flushed, and the node leaves.
#[derive(Debug)]
pub(super) struct Shutdown {
    stage: Stage,
    pub(super) for_leases: ForLeases,
    /// When a shutdown that has reached its limit stops waiting for queued outputs.
    flush_deadline: Option<Instant>,
    has_left: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// No shutdown has begun, or it is waiting for work. The node starts to leave at `leave_at` at the latest.
    Working { leave_at: Option<Instant> },
    /// The node has started to leave, but still holds locks. The shutdown calls wait for them until then.
    Holding { until: Instant },
    /// The handles are closed, and the node only runs to renew the locks whose leases remain.
    Staying,
    /// The node renews no lock. The driver stops at `stop_at` even if the node has not left yet.
    Leaving { stop_at: Instant },
}

impl Shutdown {
    pub(super) const fn new(for_leases: ForLeases) -> Self {
        Self {
            stage: Stage::Working { leave_at: None },
            for_leases,
            flush_deadline: None,
            has_left: false,
        }
    }

    /// Notes that the node is leaving, and has until `stop_at` to finish.
    pub(super) const fn stop_by(&mut self, stop_at: Instant) {
        self.stage = Stage::Leaving { stop_at };
    }

    pub(super) const fn on_left(&mut self) {
        self.has_left = true;
    }

    pub(super) const fn has_left(&self) -> bool {
        self.has_left
    }

    pub(super) const fn poll_timeout(&self) -> Option<Instant> {
        match self.stage {
            Stage::Working { leave_at } => leave_at,
            Stage::Holding { until } => Some(until),
            Stage::Staying => None,
            Stage::Leaving { stop_at } => Some(stop_at),
        }
    }
}

impl<I: Io> Driver<I> {
    /// Moves a shutdown on, if one has begun.
    pub(super) fn advance_shutdown(&mut self) {
        match self.shutdown.stage {
            Stage::Working { .. } if self.shared.works.is_finishing() => self.start_leaving(),
            Stage::Holding { .. } | Stage::Staying => self.await_locks(self.io.now()),
            Stage::Working { .. } | Stage::Leaving { .. } => {}
        }
    }

    /// Makes the node leave once a shutdown has reached its limit, or once the work that it waits for has
    /// ended and no request or cast is in flight.
    fn start_leaving(&mut self) {
        // Check the mailboxes before the work, because a handler can start work just before it ends.
        let backlog = self.messages.mailboxes().backlog_at_shutdown(self.io.now());
        let Some(progress) = self.shared.works.progress() else {
            return;
        };
        let limit = progress.limit;

        let awaits_only_saves = progress.awaited == Awaited::Saves;
        if awaits_only_saves && self.io.now() < limit {
            let for_leases = self.for_leases();
            self.locks
                .stop_before_saves(&mut self.node, self.io.now(), for_leases);
        }

        // Work that has just ended may have queued releases, replies and values. The deadline is for work
        // that outlasts the limit and keeps producing more.
        let is_flushed = self.flush(self.io.now()) && !self.messages.mailboxes().has_outputs();
        let now = self.io.now();
        if now >= limit {
            self.shutdown.flush_deadline.get_or_insert(now + FLUSH_GRACE);
        }
        if !is_flushed && self.shutdown.flush_deadline.is_none_or(|deadline| now < deadline) {
            self.more = true;
            return;
        }

        // Late messages only stop coming when the node has left, so a plain shutdown waits for them after that.
        let allowed = if awaits_only_saves {
            Backlog::LateMessages
        } else {
            Backlog::Empty
        };
        let mut is_early = now < limit && progress.is_idle && backlog <= allowed;

        // A thread may need the cluster to finish, so a graceful shutdown also waits for leases before it leaves.
        if is_early && !awaits_only_saves {
            let has_leases = self.locks.recall_leases(now);
            is_early = !has_leases;
        }

        // An idle node leaves as soon as it has given notice to the other members, and its casts have arrived.
        let leave_at = if is_early {
            let prepared_at = self.node.prepare_leave(now);
            prepared_at.min(limit)
        } else {
            limit
        };
        self.shutdown.stage = Stage::Working {
            leave_at: Some(leave_at),
        };
        if now < leave_at {
            return;
        }

        if !is_flushed {
            tracing::warn!(
                target: log::MESSAGES, node = %self.node.id(),
                "shutdown timed out, so queued replies and values may not be sent"
            );
        }
        self.leave_now(now);
    }

    pub(super) fn for_leases(&self) -> ForLeases {
        match self.shared.works.progress().map(|progress| progress.awaited) {
            Some(Awaited::Nothing) => ForLeases::Leaves,
            _ => self.shutdown.for_leases,
        }
    }

    /// Makes the node start to leave, unless it has.
    pub(super) fn leave_now(&mut self, now: Instant) {
        if !matches!(self.shutdown.stage, Stage::Working { .. }) {
            return;
        }

        if self.for_leases() == ForLeases::Stays {
            let kept = self.locks.keep_for_leases(now);
            self.node.leave_keeping(now, &kept);
        } else {
            self.node.leave(now);
        }
        self.await_locks(now);

        // Leaving may make calls to the witness due, which the next pass starts.
        self.more = true;
    }

    /// Keeps a leaving node running until its locks have ended, and lets the shutdown calls return in time.
    fn await_locks(&mut self, now: Instant) {
        if self.for_leases() == ForLeases::Leaves {
            self.locks.stop_keeping(&mut self.node, now);
        }

        let Some(until) = self.locks.awaited_until() else {
            // The node may still have to wait until leases have expired, which can take `max_ttl`.
            let config = self.node.config();
            let longest = config.max_ttl + config.max_leave_duration() + LEAVE_GRACE;
            self.shutdown.stop_by(now + longest);
            return;
        };

        if self.shutdown.stage == Stage::Staying {
            return;
        }
        self.shutdown.stage = Stage::Holding { until };
        if until <= now {
            self.stay(Ok(()));
        }
    }

    /// Makes the node look stopped to the application, but keeps it running for the leases that remain.
    pub(super) fn stay(&mut self, result: Result<(), DriverError>) {
        if !matches!(self.shutdown.stage, Stage::Holding { .. }) {
            return;
        }
        self.shutdown.stage = Stage::Staying;

        // No guard may count as held, and no call may be left waiting, once the handles have closed.
        self.deliver_events(None);
        self.locks.on_handles_closed();
        self.stop_guard.close(result);
        self.next_commands.clear();
        self.sleepers.clear();
    }

    /// Returns whether the driver has nothing left to do.
    pub(super) fn has_shut_down(&mut self, now: Instant) -> bool {
        let has_left = self.shutdown.has_left() && !self.more;
        let Stage::Leaving { stop_at } = self.shutdown.stage else {
            return has_left;
        };
        if !has_left {
            return now >= stop_at;
        }

        // The handlers get the rest of the limit for the messages that the node has confirmed.
        let backlog = self.messages.mailboxes().backlog_at_shutdown(now);
        let time_left = self
            .shared
            .works
            .time_left(now)
            .min(stop_at.saturating_since(now));
        self.shutdown.stop_by(now + time_left);
        backlog < Backlog::LateMessages || time_left.is_zero()
    }
}
