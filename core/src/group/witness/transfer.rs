//! Raft leadership transfer (Ongaro 2014, section 3.10) from a leader that cannot renew its mandate to a
//! replica that can reach the witness.
//!
//! The successor inherits the rest of the mandate, so a handover costs no locks even if the successor cannot
//! write either.
//!
//! See `docs/design/group.md#leadership-transfer`.

use super::{RECENT_READ, can_stand_by, error};
use crate::base::{Instant, RaftId};
use crate::group::leader::Leader;
use crate::group::leaving;
use crate::group::view::View;
use alloc::vec::Vec;

/// Number of election timeouts for which a leader serves calls between two handover attempts.
const REST_TIMEOUTS: u32 = 4;

/// Returns whether this node could keep a mandate if it led, as far as it can tell.
pub(in crate::group) fn could_lead(view: &View<'_>) -> bool {
    let calls = view.witness;
    let has_just_read = calls
        .knowledge
        .known_at()
        .is_some_and(|at| view.now - at < RECENT_READ);

    // If commits hang, every replica's checks succeed and its writes fail. Each replica then leads once per
    // `max_ttl`.
    let has_tried = calls
        .failures
        .write_failed_at()
        .is_some_and(|at| view.now - at < view.config.max_ttl);

    // A standby reads all the time, so its last read may predate an outage that affects both seats.
    let is_outdated = view.raft.other_seat().is_some() && !calls.knowledge.is_newer_than_renewal();

    can_stand_by(view) && has_just_read && !has_tried && !is_outdated
}

/// Returns whether this node leads with a witness, and has less than half of its mandate left.
pub(super) fn is_mandate_short(view: &View<'_>) -> bool {
    let left = view.locks.mandate_left(view.now);
    left.is_some_and(|left| left < view.config.max_ttl / 2)
}

/// Returns whether this node leads, cannot keep its mandate, and knows a replica that could.
pub(in crate::group) fn yields(view: &View<'_>) -> bool {
    view.raft.leadership().is_some()
        && error(view).is_some()
        && (view.witness.failures.has_many_misses() || is_mandate_short(view))
        && view
            .voters()
            .any(|voter| voter.reaches_witness && voter.stays() && voter.group() == view.raft.group())
}

/// One leader's attempts to hand over. It refuses calls during an attempt, so that the successor can catch up
/// with its whole log.
#[derive(Debug, Default)]
pub(in crate::group) struct Transfer {
    /// When the current attempt ends.
    until: Option<Instant>,
    /// The replica that was sent TIMEOUT_NOW in this attempt. Two successors would split the votes.
    successor: Option<RaftId>,
    /// The earliest time for the next attempt.
    next_at: Instant,
}

impl Transfer {
    pub(in crate::group) const fn is_under_way(&self) -> bool {
        self.until.is_some()
    }

    /// Starts or ends an attempt. Returns the replicas that may succeed this leader now.
    pub(super) fn update_attempt(&mut self, view: &View<'_>, leader: &Leader) -> Vec<RaftId> {
        // After a failed attempt, go back to serving calls for a while.
        let timeout = view.config.tuning.election_timeout;
        if self.until.is_some_and(|until| until <= view.now) {
            self.until = None;
            self.successor = None;
            self.next_at = view.now + timeout * REST_TIMEOUTS;
        }
        if view.now < self.next_at || !yields(view) {
            return Vec::new();
        }

        let mut successors = leaving::successors(view, leader);
        successors.retain(|&seat| {
            let last = view.announcement_of(seat.node);
            last.is_some_and(|last| last.reaches_witness)
                && self.successor.is_none_or(|chosen| chosen == seat)
        });

        if !successors.is_empty() && self.until.is_none() {
            self.until = Some(view.now + timeout);
        }
        successors
    }

    pub(super) fn on_sent(&mut self, successor: Option<RaftId>) {
        self.successor = self.successor.or(successor);
    }
}
