//! Logs why the group cannot decide, and that lock calls wait because of it. Also warns of unreachable seeds.

use super::Node;
use crate::health::obstacle_of;
use crate::log;
use quorate_core::{ConsensusProblem, Duration, Instant, Status};

/// Time between two checks. Most elections are shorter, and then the log has nothing about them.
const INTERVAL: Duration = Duration::from_secs(1);
/// Time that a problem lasts before the first warning, and between two warnings.
const PATIENCE: Duration = Duration::from_secs(5);
const REPEAT: Duration = Duration::from_secs(60);

/// Checks the state of the node once a second. It needs no timer of its own: a node wakes at least this often while a
/// lock request is open, or while it is alone and has seeds.
pub(super) struct ProblemLog {
    check_at: Instant,
    problem: Option<ConsensusProblem>,
    /// Whether the log has said how long the present grace lasts.
    is_in_grace: bool,
    /// Whether the group could decide before. Until then, a problem is part of a normal start.
    was_able: bool,
    /// When to warn about waiting calls. `None` while the group answers.
    warn_at: Option<Instant>,
    /// When to warn about unreachable seeds. `None` while there is nothing to warn about.
    seed_warning_at: Option<Instant>,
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

    pub(super) fn check(&mut self, node: &Node, now: Instant) {
        if now < self.check_at {
            return;
        }
        self.check_at = now + INTERVAL;
        let status = node.status(now);
        self.check_seeds(&status, now);

        let problem = obstacle_of(&status);
        if problem != self.problem {
            let is_urgent = match problem {
                Some(ConsensusProblem::InProgress | ConsensusProblem::Grace) => false,
                Some(ConsensusProblem::TooFewVoters { .. } | ConsensusProblem::NoQuorum { .. }) => {
                    self.was_able
                }
                _ => true,
            };
            log::problem_changed(status.id, problem.as_ref(), is_urgent);
            self.problem.clone_from(&problem);
        }
        let grace_left = status.consensus.grace_left.filter(|left| !left.is_zero());
        if let Some(left) = grace_left
            && !self.is_in_grace
        {
            log::grace_began(status.id, left);
        }
        self.is_in_grace = grace_left.is_some();
        self.was_able |= status.ready && problem.is_none();

        let locks = &status.consensus.locks;
        // An observer does not know each problem of the group. It only notices that no answer comes.
        let calls = match problem {
            // The grace is a normal wait, and has its own line.
            Some(ConsensusProblem::Grace) => 0,
            Some(_) => locks.own_waiting,
            None => locks.own_unanswered,
        };
        if calls == 0 {
            self.warn_at = None;
        } else if *self.warn_at.get_or_insert(now + PATIENCE) <= now {
            self.warn_at = Some(now + REPEAT);
            let (present, quorum) = (status.eligible_present, status.quorum_size);
            log::calls_wait(status.id, calls, problem.as_ref(), present, quorum);
        }
    }
}
