//! Decides when a node that is shutting down leaves the cluster, and when its driver stops.

use super::Driver;
use crate::io::Io;
use crate::log;
use crate::shared::work::Awaited;
use quorate_core::{Duration, Instant};

/// Extra time on top of the configured limit for leaving, after which the driver stops even if the node has
/// not finished.
pub(super) const LEAVE_GRACE: Duration = Duration::from_secs(1);
/// How long a shutdown may overrun its limit to pass queued replies and values to the node.
const FLUSH_GRACE: Duration = Duration::from_secs(1);

/// The progress of a shutdown: the application's work ends, its outputs are flushed, and the node leaves.
#[derive(Debug, Default)]
pub(super) struct Shutdown {
    /// The latest time at which the node starts to leave.
    leave_at: Option<Instant>,
    /// When a shutdown that has reached its limit stops waiting for queued outputs.
    flush_deadline: Option<Instant>,
    /// When to stop even if the node has not left yet. Set when it starts to leave.
    stop_deadline: Option<Instant>,
    has_left: bool,
}

impl Shutdown {
    const fn is_leaving(&self) -> bool {
        self.stop_deadline.is_some()
    }

    /// Notes that the node is leaving, and has until `deadline` to finish.
    pub(super) const fn stop_by(&mut self, deadline: Instant) {
        self.stop_deadline = Some(deadline);
    }

    pub(super) fn is_overdue(&self, now: Instant) -> bool {
        self.stop_deadline.is_some_and(|deadline| now >= deadline)
    }

    pub(super) const fn on_left(&mut self) {
        self.has_left = true;
    }

    pub(super) const fn has_left(&self) -> bool {
        self.has_left
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.stop_deadline.or(self.leave_at)
    }
}

impl<I: Io> Driver<I> {
    /// Makes the node leave once a shutdown has reached its limit, or once the work that it waits for has
    /// ended and no request or cast is in flight.
    pub(super) fn start_leaving(&mut self) {
        if self.shutdown.is_leaving() || !self.shared.works.is_finishing() {
            return;
        }

        // Check the mailboxes before the work, because a handler can start work just before it ends.
        let has_no_messages = self.messages.mailboxes().is_empty();
        let Some(progress) = self.shared.works.progress() else {
            return;
        };
        let limit = progress.limit;

        let awaits_only_saves = progress.awaited == Awaited::Saves;
        if awaits_only_saves && self.io.now() < limit {
            self.locks.stop_before_saves(&mut self.node, self.io.now());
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

        // Leaving would stop the renewals, so a graceful shutdown also waits for threads that have a lease.
        let mut is_early = now < limit && progress.is_idle && (has_no_messages || awaits_only_saves);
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
        self.shutdown.leave_at = Some(leave_at);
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

    pub(super) fn leave_now(&mut self, now: Instant) {
        self.node.leave(now);

        // Leaving may make calls to the witness due, which the next pass starts.
        self.more = true;

        // The node first waits until its locks are released or their leases expire, which can take `max_ttl`.
        let config = self.node.config();
        let longest = config.max_ttl + config.max_leave_duration() + LEAVE_GRACE;
        self.shutdown.stop_by(now + longest);
    }
}
