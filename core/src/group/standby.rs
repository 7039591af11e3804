//! Decides when the two seats of a group with a witness give each other up.
//!
//! Neither of two seats is a quorum. So the record names the follower as the *standby*. If the leader fails, the standby
//! promotes itself with a write. If the standby fails, the leader removes the name and empties that seat. The witness
//! confirms only one of these writes. Nothing here has a part in the proof of safety.

use super::view::View;
use crate::base::{Backoff, Config, Duration, Instant, LockMode, RaftId};
use crate::event::CoordinatorLostReason;

/// Maximum length of the [`Probation`].
const MAX_PROBATION: Duration = Duration::from_secs(60);
/// Time without a failure after which the [`Probation`] has its first length again.
const QUIET: Duration = Duration::from_secs(600);

/// The time for which a learner has to keep up before it gets the second seat.
///
/// Each failure of that seat pauses all locks, and a failure just before the seat's first reply ends the group. So the
/// time doubles with each failure. It applies to all learners, because a process that keeps crashing has a new id each
/// time.
#[derive(Debug, Default)]
pub(super) struct Probation {
    failures: u32,
    failed_at: Instant,
}

impl Probation {
    pub(super) fn length(&self, now: Instant, config: &Config) -> Duration {
        let backoff = Backoff::new(config.tuning.election_timeout * 2, MAX_PROBATION);
        backoff.delay_after(self.recent_failures(now))
    }

    /// Records that this node has given up the other one of two seats.
    pub(super) fn record_failure(&mut self, now: Instant) {
        self.failures = self.recent_failures(now).saturating_add(1);
        self.failed_at = now;
    }

    fn recent_failures(&self, now: Instant) -> u32 {
        if now - self.failed_at < QUIET {
            self.failures
        } else {
            0
        }
    }
}

/// Returns the other seat, if this replica has one of the two seats of a group with a witness.
pub(super) fn other_seat(view: &View<'_>) -> Option<RaftId> {
    match view.mode() {
        LockMode::Witness => view.raft.other_seat(),
        _ => None,
    }
}

/// Returns whether a replica has ended, or has answered no probe after a hint.
pub(super) fn is_down(view: &View<'_>, replica: RaftId) -> bool {
    view.has_ended(replica) || view.silent == Some(replica.node)
}

/// Returns whether this replica has been elected while the record names it, and has not committed an entry yet. It has
/// to keep the name until then, because it could not empty the other seat.
pub(super) fn needs_own_name(view: &View<'_>) -> bool {
    view.locks.leases().is_none() && view.locks.promotion_term().is_some()
}

/// The timers of the seat that does not lead a group of two.
#[derive(Clone, Copy, Debug)]
pub(super) struct Watch {
    /// When the last message of the leader arrived. A record from before that time may be outdated.
    pub(super) heard_at: Instant,
    /// When the seat reads the record because the leader is silent. The leader gives a silent standby up at this time.
    pub(super) suspects_at: Instant,
    /// When the seat promotes itself. `None` if it may not.
    pub(super) promotes_at: Option<Instant>,
    pub(super) reason: CoordinatorLostReason,
}

impl Watch {
    /// Returns the timers, if this replica is such a seat.
    pub(super) fn of(view: &View<'_>) -> Option<Self> {
        let other = other_seat(view).filter(|_| view.locks.leases().is_none())?;
        let (now, timeout) = (view.now, view.config.tuning.election_timeout);
        let heard_at = view.monitor.leader_contact()?;
        let silent_at = heard_at + timeout * 2;
        let (due_at, reason) = if view.has_ended(other) {
            (now, CoordinatorLostReason::Left)
        } else if is_down(view, other) {
            (now, CoordinatorLostReason::Silent)
        } else if now < silent_at && !view.is_served() {
            // A leader of two seats keeps sending heartbeats without a quorum.
            (now, CoordinatorLostReason::Stalled)
        } else {
            (silent_at.max(now), CoordinatorLostReason::Silent)
        };
        // A database can forget the removal of the name when it fails over, which mostly takes longer than a third of
        // `max_ttl`. A witness that has answered each call has only been slow.
        let limit = match view.witness.has_failed_since(heard_at) {
            true => view.config.max_ttl / 3,
            false => view.config.max_ttl,
        };
        let is_recent = due_at - heard_at <= limit.max(timeout * 4);
        let record = view.locks.witness().record();
        let is_repeated = record.is_some_and(|record| record.term > view.raft.term());
        // A record that is behind may still have a name that the leader has removed.
        let is_named = view.locks.promotion_term().is_some() && !view.witness.is_behind();
        let may_promote = is_named && (is_recent || is_repeated);
        Some(Self {
            heard_at,
            suspects_at: if is_down(view, other) {
                now
            } else {
                heard_at + timeout
            },
            promotes_at: may_promote.then_some(due_at),
            reason,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probation_doubles_up_to_a_minute_and_is_reset_after_quiet_time() {
        let (config, mut probation) = (Config::default(), Probation::default());
        let now = Instant::from_millis(5_000);
        for seconds in [1, 2, 4, 8, 16, 32].into_iter().chain([60; 40]) {
            assert_eq!(probation.length(now, &config).as_secs(), seconds);
            probation.record_failure(now);
        }
        assert_eq!(probation.length(now + QUIET, &config).as_secs(), 1);
        probation.record_failure(now + QUIET);
        assert_eq!(probation.length(now + QUIET, &config).as_secs(), 2);
    }
}
