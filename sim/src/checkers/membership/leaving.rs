//! Rules for leaving: a process leaves only on request, after its goodbye, and in time.

use super::super::truth::Truth;
use super::SLACK;
use crate::world::{NodeIndex, World};
use quorate_core::{Config, Duration, Instant, LockMode, Role};

/// The facts about a process that decide how long it may take to leave.
#[derive(Debug, Default)]
pub(super) struct Leaving {
    /// Start of the time that leaving may take, on the clock of the process. `None` until it is requested to leave.
    since: Option<Instant>,
    /// Whether it was requested to leave and has received no input since.
    no_input: bool,
    /// Number of locks that it holds.
    locks: usize,
    /// Number of releases whose confirmation it waits for.
    unconfirmed: usize,
    /// Whether it may wait for a commit before it leaves: it has used the records of planned runs, has abandoned a
    /// group, or has waited for a confirmation while it was leaving.
    may_await_commit: bool,
}

impl Leaving {
    pub(super) const fn is_requested(&self) -> bool {
        self.since.is_some()
    }

    /// Records a request to leave. Only the first request starts the time.
    pub(super) fn on_request(&mut self, world: &World, node: NodeIndex) {
        self.no_input = self.since.is_none();
        if self.since.is_some() {
            return;
        }
        self.since = Some(world.clock(world.process(node).host));
    }

    /// Records a datagram or a timer.
    pub(super) const fn on_input(&mut self) {
        self.no_input = false;
    }

    pub(super) const fn on_runs_used(&mut self) {
        self.may_await_commit = true;
    }

    pub(super) const fn on_confirmation_awaited(&mut self) {
        self.unconfirmed += 1;
    }

    /// Records that a release was confirmed, or that the wait for the confirmation has ended.
    pub(super) const fn on_confirmation_ended(&mut self) {
        self.unconfirmed = self.unconfirmed.saturating_sub(1);
        self.may_await_commit |= self.since.is_some();
    }

    pub(super) const fn on_lock_granted(&mut self) {
        self.locks += 1;
    }

    /// Restarts the time, because a node that leaves first waits for the holders of its locks.
    pub(super) const fn on_lock_ended(&mut self, now: Instant) {
        self.locks = self.locks.saturating_sub(1);
        if self.since.is_some() {
            self.since = Some(now);
        }
    }

    /// Returns for how long the process has been leaving, if it should have left by `now`.
    pub(super) fn overdue(&self, now: Instant, config: &Config) -> Option<Duration> {
        let elapsed = now.saturating_since(self.since?);
        (self.locks == 0 && elapsed > self.max_duration(config) + SLACK).then_some(elapsed)
    }

    /// Returns the maximum time that leaving may take.
    fn max_duration(&self, config: &Config) -> Duration {
        let is_needed = config.role == Role::Voter
            && config.locks.mode() != LockMode::Off
            && !matches!(config.locks.fixed_voters(), 1 | 2);
        if is_needed || self.may_await_commit || self.unconfirmed > 0 {
            config.max_leave_duration()
        } else {
            config.tuning.leave_timeout
        }
    }

    /// Checks the report of a process that it has left.
    pub(super) fn check_done(&self, world: &World, truth: &Truth, node: NodeIndex) -> Result<(), String> {
        let process = world.process(node);
        let now = world.clock(process.host);
        let leaving = require!(
            LeavingNeedsRequest,
            self.since,
            "{node} reports that it has left, but it was not asked to leave"
        )?;
        let elapsed = now.saturating_since(leaving);
        let since = world.now() - elapsed;
        let alone = truth.node(node).member_count == 0;
        check!(
            LeavingSaysGoodbye,
            !self.no_input || alone,
            "{node} reports that it has left before any member could receive its goodbye"
        )?;
        let undisturbed = truth.undisturbed_since(node, since);
        let config = &process.config;
        // Without delays, a round trip takes less than this. Before the goodbye, a node with a seat waits for its
        // replacement.
        let limit = self.max_duration(config);
        let replacement_time = limit - config.tuning.leave_timeout;
        let is_prompt =
            elapsed < replacement_time + config.tuning.probe_timeout.max(config.tuning.leave_timeout / 2);
        // After simultaneous handshakes, it takes a moment until both sides use the same session.
        let handshake_time = truth.node(node).interval * 2;
        let all_received_goodbye = || {
            truth.node(node).members.iter().all(|(&other, listed)| {
                if listed.present {
                    // A goodbye that goes to an old address, or waits for a session, is late although nothing is lost.
                    let due = since + replacement_time + config.tuning.probe_timeout / 2;
                    let is_late = truth
                        .member_entry(other, node)
                        .is_some_and(|entry| entry.left && entry.until > due);
                    !is_late
                        && listed.since + handshake_time < since
                        && truth.received_goodbye(world, node, other, since)
                } else {
                    // The process may have waited for the answer of a member that departed meanwhile.
                    listed.until < since
                }
            })
        };
        check!(
            LeavingEndsWithAcks.unless(!undisturbed || !all_received_goodbye()),
            is_prompt,
            "{node} took {elapsed:.3?} to leave, though all members received its goodbye at once: it ignores their acks"
        )?;
        check!(
            LeavingEndsInTime.unless(!undisturbed),
            elapsed <= limit + SLACK,
            "{node} took {elapsed:.3?} to leave; its settings allow {limit:.3?}"
        )
    }
}
