//! Decides when a node reads the witness and writes to it.
//!
//! The lock service decides which writes are allowed. Nothing here has a part in the proof of safety.

mod call;
mod duties;
mod facts;
mod failures;
mod knowledge;
mod plan;
mod problems;
mod same_record;
#[cfg(test)]
mod tests;
mod transfer;

use super::leader::Leader;
use super::leaving::Leaving;
use super::view::View;
use crate::base::{Config, Duration, Instant, LockMode};
use crate::event::{WitnessCall, WitnessCallId};
use call::OpenCall;
use failures::Failures;
use knowledge::Knowledge;
use plan::{Planned, READ_INTERVAL, Step};
pub(super) use problems::{error, failure, has_outage, is_troubled, unreachable_leader};
use same_record::SameRecord;
pub(super) use transfer::{Transfer, could_lead, yields};

/// The calls of one node to the witness, and the facts from their answers.
#[derive(Debug, Default)]
pub(super) struct WitnessCalls {
    open: OpenCall,
    knowledge: Knowledge,
    failures: Failures,
    same_record: SameRecord,
    has_joined: bool,
}

impl WitnessCalls {
    pub(super) fn take_call(&mut self) -> Option<(WitnessCallId, WitnessCall)> {
        self.open.take_request()
    }

    /// Makes a read due, because this node has become the leader and needs the present record.
    pub(super) const fn on_elected(&mut self, now: Instant) {
        self.knowledge.on_elected(now);
        self.failures.on_elected();
    }

    pub(super) fn is_failing(&self) -> bool {
        self.failures.error().is_some()
    }

    pub(super) fn has_failed_since(&self, since: Instant) -> bool {
        self.failures.has_failed_since(since)
    }

    pub(super) const fn has_other_record(&self) -> bool {
        self.same_record.differs()
    }

    /// Returns whether this node is sure enough that it has the record of the leaders that it has heard of.
    pub(super) fn allows_takeover(&self, now: Instant, config: &Config) -> bool {
        self.same_record.allows_takeover(now, config.max_ttl)
    }

    /// Returns whether this voter has been ready for its application, see [`Node::is_settled`](crate::Node::is_settled).
    pub(super) const fn has_joined(&self) -> bool {
        self.has_joined
    }

    /// Records that the witness fails for all replicas, according to a leader. Returns whether that is news.
    pub(super) const fn hear_of_outage(&mut self) -> bool {
        let is_news = !self.failures.has_leader_failed();
        self.has_joined = true;
        self.failures.set_leader_failed(true);
        is_news
    }

    /// Records a call without success: it has failed with `error`, or the witness had another record.
    fn on_miss(&mut self, now: Instant, step: Step, error: Option<&str>) {
        self.knowledge.forget();
        self.failures.on_miss(now, step, error);
    }
}

/// Returns when the open call is overdue or given up, or when the next call is due.
pub(super) fn poll_timeout(
    view: &View<'_>,
    leader: Option<&Leader>,
    leaving: Option<&Leaving>,
) -> Option<Instant> {
    let next = || next_call(view, leader, leaving).map(|(at, _)| at.max(view.now));
    view.witness.open.poll_timeout(view.config).or_else(next)
}

/// Returns the next call and its time, unless a call is open.
fn next_call(view: &View<'_>, leader: Option<&Leader>, leaving: Option<&Leaving>) -> Option<Planned> {
    if view.witness.open.step().is_some() {
        return None;
    }
    plan::next_call(&facts::gather(view, leader, leaving)?)
}

/// Returns the rest of another node's mandate, if the witness fails for that leader.
fn leader_mandate_left(view: &View<'_>) -> Option<Duration> {
    let sighting = view.preferred(view.live_sightings())?;
    Some(sighting.confirmed + sighting.mandate_left? - view.now)
}

/// Returns the time within which a living leader rewrites a record with this `hold`, and this node reads it.
fn rewritten_within(hold: Duration) -> Duration {
    hold / 5 + READ_INTERVAL
}

/// Returns whether a voter is ready for its application, unless it was so before.
fn may_join(view: &View<'_>) -> bool {
    let (calls, witness) = (view.witness, view.locks.witness());
    let unchanged_for = calls
        .knowledge
        .known_at()
        .zip(witness.arrived())
        .map(|(read, arrived)| read - arrived);
    // A released record is taken over at once, so the node waits for that leader.
    let has_no_leader = witness.record().is_some_and(|record| {
        let is_abandoned = unchanged_for.is_some_and(|time| time >= rewritten_within(record.hold));
        !record.hold.is_zero() && (record.group.is_none() || is_abandoned)
    });
    let is_agreed = calls.same_record.awaited_since().is_none();
    calls.failures.may_write() && is_agreed && (view.is_served() || has_no_leader)
}

/// Returns whether this node could replace its leader through the witness, as far as it can tell.
pub(super) fn can_stand_by(view: &View<'_>) -> bool {
    let group = view.locks.witness().record().and_then(|record| record.group);
    view.witness.failures.may_write()
        && !view.witness.is_failing()
        && group.is_some()
        && group == view.raft.group()
}

/// Returns whether a leaving leader should finish a write before it hands over. Its successor then inherits a fresh
/// mandate, which lasts for a read and a write also at a slow witness.
pub(super) fn is_renewing(view: &View<'_>) -> bool {
    let calls = view.witness;
    let is_writing = matches!(calls.open.step(), Some(Step::Write(_)));
    view.mode() == LockMode::Witness
        && error(view).is_none()
        && (is_writing || calls.knowledge.written_at().is_none())
}

/// Returns whether a leader has nothing left to release.
pub(super) fn is_released(view: &View<'_>) -> bool {
    let is_held =
        view.locks.has_own_record() && view.locks.witness().record().is_some_and(|it| !it.hold.is_zero());
    let is_done = view.witness.knowledge.known_at().is_some() && !is_held && !view.locks.has_unwritten_runs();
    view.mode() != LockMode::Witness || is_done
}

/// Returns whether the last leader should write the records of runs before it closes. Its release would carry them, but
/// a holder that stays prevents the release.
pub(super) fn must_write_runs(view: &View<'_>) -> bool {
    view.locks.has_unwritten_runs() && !view.locks.may_release_witness() && error(view).is_none()
}
