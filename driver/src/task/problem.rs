//! Logs why the group cannot make decisions, and that lock calls are waiting because of it. Also warns about
//! unreachable seeds, voters that would not survive the loss of a zone, and a lock table that is filling up.

use super::Node;
use crate::health::obstacle_of;
use crate::log;
use quorate_core::{ConsensusProblem, Duration, Instant, Status};

/// Time between two checks. Most elections are shorter than this, and so never appear in the log.
const INTERVAL: Duration = Duration::from_secs(1);
/// How long a problem has to last before the first warning.
const PATIENCE: Duration = Duration::from_secs(5);
/// Time between two warnings about the same problem.
const REPEAT: Duration = Duration::from_secs(60);
/// How long a zone risk has to last before each warning. Rollouts and outages cause shorter ones.
const ZONE_PATIENCE: Duration = Duration::from_secs(300);

/// The coordinator warns once the lock table has reached this percentage of either limit.
const TABLE_WARNING_PERCENT: u64 = 80;

/// Checks the node's state once a second. It needs no timer of its own, because a node wakes at least that
/// often while a lock request is in flight, while it is alone and has seeds, or while it coordinates others.
pub(super) struct ProblemLog {
    check_at: Instant,
    problem: Option<ConsensusProblem>,
    /// Whether the length of the current grace period has been logged.
    is_in_grace: bool,
    /// Whether the group has ever been able to make decisions. Until then, a problem is part of a normal
    /// start.
    was_able: bool,
    /// When to warn about waiting calls. `None` while the group answers.
    warn_at: Option<Instant>,
    /// When to warn about unreachable seeds. `None` while there is nothing to warn about.
    seed_warning_at: Option<Instant>,
    /// When to warn about the zones. `None` while there is no risk.
    zone_warning_at: Option<Instant>,
    /// The earliest time for the next warning about the lock table.
    table_warning_at: Instant,
}

impl ProblemLog {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            check_at: now + INTERVAL,
            problem: None,
            is_in_grace: false,
            was_able: false,
            warn_at: None,
            seed_warning_at: None,
            zone_warning_at: None,
            table_warning_at: now,
        }
    }

    fn check_seeds(&mut self, status: &Status, now: Instant) {
        let Some(reason) = &status.unreachable_seeds else {
            self.seed_warning_at = None;
            return;
        };

        // The `NotReady` event already logs this reason.
        if status.not_ready.as_ref() == Some(reason) {
            return;
        }

        let due = self.seed_warning_at.get_or_insert(now + PATIENCE);
        if now >= *due {
            *due = now + REPEAT;
            log::seeds_unreachable(status.id, reason);
        }
    }

    fn check_zones(&mut self, status: &Status, now: Instant) {
        // Every node knows the coordinator's verdict, but one line for the cluster is enough.
        let is_coordinator = status.consensus.coordinator == Some(status.id);
        let Some(risk) = status.consensus.zone_risk.filter(|_| is_coordinator) else {
            self.zone_warning_at = None;
            return;
        };

        let due = self.zone_warning_at.get_or_insert(now + ZONE_PATIENCE);
        if now >= *due {
            *due = now + ZONE_PATIENCE;
            log::zone_at_risk(status.id, risk);
        }
    }

    fn check_table(&mut self, node: &Node, status: &Status, now: Instant) {
        let is_coordinator = status.consensus.coordinator == Some(status.id);
        let counts = &status.consensus.locks;
        let config = node.config();

        let is_high = |used: usize, limit: u32| used as u64 * 100 >= u64::from(limit) * TABLE_WARNING_PERCENT;
        let is_filling_up =
            is_high(counts.locks, config.max_locks) || is_high(counts.bytes, config.max_lock_bytes);
        if is_coordinator && is_filling_up && now >= self.table_warning_at {
            self.table_warning_at = now + REPEAT;
            log::table_filling_up(node, counts);
        }
    }

    pub(super) fn check(&mut self, node: &Node, now: Instant) {
        if now < self.check_at {
            return;
        }
        self.check_at = now + INTERVAL;

        let status = node.status(now);
        let problem = obstacle_of(&status);
        self.check_seeds(&status, now);
        self.check_zones(&status, now);
        self.check_table(node, &status, now);
        self.check_problem(&status, problem.as_ref());
        self.check_grace(&status);
        self.check_waiting_calls(&status, problem.as_ref(), now);
    }

    /// Returns the problem that the last check found.
    pub(super) const fn problem(&self) -> Option<&ConsensusProblem> {
        self.problem.as_ref()
    }

    /// Logs the group's problem if it has changed.
    fn check_problem(&mut self, status: &Status, problem: Option<&ConsensusProblem>) {
        if problem != self.problem.as_ref() {
            let is_urgent = match problem {
                Some(ConsensusProblem::InProgress | ConsensusProblem::Grace) => false,
                Some(ConsensusProblem::TooFewVoters { .. } | ConsensusProblem::NoQuorum { .. }) => {
                    self.was_able
                }
                _ => true,
            };

            // `check_grace` logs a grace period whose length is known.
            let is_grace = problem == Some(&ConsensusProblem::Grace);
            if !is_grace || remaining_grace(status).is_none() {
                log::problem_changed(status.id, problem, is_urgent);
            }
            self.problem = problem.cloned();
        }

        self.was_able |= status.ready && problem.is_none();
    }

    /// Logs the start of a grace period.
    fn check_grace(&mut self, status: &Status) {
        let grace_left = remaining_grace(status);
        if let Some(left) = grace_left
            && !self.is_in_grace
        {
            log::grace_began(status.id, left);
        }
        self.is_in_grace = grace_left.is_some();
    }

    /// Warns if lock calls have been waiting for the group for a while.
    fn check_waiting_calls(&mut self, status: &Status, problem: Option<&ConsensusProblem>, now: Instant) {
        let locks = &status.consensus.locks;
        let calls = match problem {
            // The grace period is a normal wait, and has its own log line.
            Some(ConsensusProblem::Grace) => 0,
            Some(_) => locks.own_waiting,
            // An observer does not know about every problem of the group. It only notices that no answer
            // arrives.
            None => locks.own_unanswered,
        };
        if calls == 0 {
            self.warn_at = None;
            return;
        }

        let due = self.warn_at.get_or_insert(now + PATIENCE);
        if now >= *due {
            *due = now + REPEAT;
            log::calls_wait(
                status.id,
                calls,
                problem,
                status.eligible_present,
                status.quorum_size,
            );
        }
    }
}

/// Returns the rest of the grace period, if one is running and this node knows its length.
fn remaining_grace(status: &Status) -> Option<Duration> {
    status.consensus.grace_left.filter(|left| !left.is_zero())
}
