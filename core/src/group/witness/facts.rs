//! Gathers the inputs to the [plan](super::plan): a node's role towards the witness, and the other facts.
//!
//! See `docs/design/group.md#witness-calls`.

use super::plan::{Departure, Facts, Pace, Recheck, Renewal, Runs, WitnessRole};
use super::{LeaveProgress, Situation, WitnessCalls, leader_mandate_left};
use crate::base::RaftId;
use crate::config::LockMode;
use crate::group::failover::standby;
use crate::group::gossip::max_age;
use crate::group::view::View;
use crate::locks::Purpose;

/// Returns the facts, or `None` if this node has no use for the witness.
pub(super) fn gather(witness: &WitnessCalls, view: &View<'_>, situation: Situation) -> Option<Facts> {
    if view.mode() != LockMode::Witness {
        return None;
    }

    // A promotion just before departing would depose a leader that may be alive.
    let watch = if situation.leaving.is_some_and(|leaving| leaving.is_done) {
        None
    } else {
        witness.watch(view)
    };

    let offset = view.raft.id().node.to_bytes()[0];
    Some(Facts {
        now: view.now,
        pace: Pace::new(view.config, view.peers.members().len(), offset),
        role: role(witness, view, situation.standby)?,
        known_at: witness.knowledge.known_at(),
        is_empty: view.locks.witness().is_empty(),
        may_write: witness.failures.may_write(),
        may_take_over: situation.takeover_at.is_some_and(|at| at <= view.now),
        misses: witness.failures.misses(),
        departure: situation
            .leaving
            .and_then(|leaving| departure(witness, view, leaving)),
        watch,
    })
}

fn role(witness: &WitnessCalls, view: &View<'_>, standby: Option<RaftId>) -> Option<WitnessRole> {
    if view.raft.leadership().is_some() {
        let renewal = renewal(witness, view, standby);
        return Some(WitnessRole::Leader { renewal });
    }

    // An observer only needs the record to find the cluster.
    if !view.raft.is_eligible() {
        if view.is_leaving || !view.config.seeds.is_empty() || view.is_served() {
            return None;
        }
        let unchanged_since = view.locks.witness().arrived().unwrap_or(view.started);
        return Some(WitnessRole::Observer { unchanged_since });
    }

    if may_have_to_lead(view) {
        let is_seated = view.raft.is_seated();
        Some(WitnessRole::Seeker { is_seated })
    } else {
        Some(WitnessRole::Follower {
            recheck: recheck(witness, view),
        })
    }
}

fn renewal(witness: &WitnessCalls, view: &View<'_>, standby: Option<RaftId>) -> Option<Renewal> {
    if !view.locks.has_own_record() || standby::needs_own_name(view) {
        return None;
    }

    let purpose = match standby {
        Some(_) => Purpose::NameStandby,
        None => Purpose::Renew,
    };

    // The write is due immediately if the leader lacks a mandate or is running out of tokens, or if the
    // record has the wrong standby.
    let can_wait = view.locks.has_mandate(view.now)
        && !view.locks.is_low_on_tokens()
        && view.locks.has_confirmed_standby(standby);
    let written_at = if can_wait {
        witness.knowledge.written_at()
    } else {
        None
    };

    let runs = if view.locks.has_awaited_runs() {
        Runs::Awaited
    } else if view.locks.has_unwritten_runs() {
        Runs::Unwritten
    } else {
        Runs::Written
    };

    Some(Renewal {
        purpose,
        written_at,
        runs,
    })
}

/// Returns whether a voter may have to take over, or has a log while the witness is failing for its leader.
fn may_have_to_lead(view: &View<'_>) -> bool {
    // The wait for a takeover counts from the first read, so start reading when the last sighting is halfway
    // to its expiry.
    let is_silent = view.monitor.time_without_sighting(view.now) >= max_age(view.config) / 2;
    let may_succeed = view.raft.group().is_some() && leader_mandate_left(view).is_some();
    !view.is_leaving && view.takes_part() && (is_silent || !view.is_served() || may_succeed)
}

/// Returns whether a follower has a reason to read the record again, and how soon.
fn recheck(witness: &WitnessCalls, view: &View<'_>) -> Option<Recheck> {
    let has_log = view.raft.group().is_some();

    // A read that was sent before this node heard of the leader may have missed that leader's write. The next
    // one cannot wait its turn if readiness depends on it, or if this node may become the standby.
    if let Some(since) = witness.same_record.awaited_since() {
        let is_urgent = witness.knowledge.read_sent_at() < since && (!witness.has_joined || has_log);
        return Some(Recheck { since, is_urgent });
    }

    // After a stale read, a learner has to read again before it can become the standby.
    let is_outdated = has_log && !witness.can_stand_by(view);
    let record = view.locks.witness().record();
    let may_be_copy = record.is_some_and(|record| witness.versions.needs_read(record));
    if is_outdated || may_be_copy || witness.error(view).is_some() {
        Some(Recheck::default())
    } else {
        None
    }
}

fn departure(witness: &WitnessCalls, view: &View<'_>, leaving: LeaveProgress) -> Option<Departure> {
    if leaving.closes && !witness.is_released(view) && view.locks.may_release_witness() {
        Some(Departure::LastWrite(Purpose::Release))
    } else if leaving.closes || leaving.hands_over {
        Some(Departure::Silent)
    } else if !leaving.is_done && witness.should_shorten_wait(view) {
        Some(Departure::LastWrite(Purpose::ShortenWait))
    } else {
        None
    }
}
