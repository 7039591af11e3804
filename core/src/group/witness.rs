//! Decides when a node reads the witness and writes to it.
//!
//! The lock service decides which writes are allowed. Nothing here has a part in the proof of safety.

mod call;
mod duties;
mod facts;
mod failures;
mod knowledge;
mod peers;
mod plan;
mod problems;
mod same_record;
mod seats;
#[cfg(test)]
mod tests;
mod transfer;
mod versions;
mod wait;

use super::leader::Leader;
use super::leaving::Leaving;
use super::view::View;
use crate::base::{Config, Duration, Instant, LockMode, NodeId, RecordVersion};
use crate::event::{WitnessCall, WitnessCallId};
use crate::locks::Purpose;
use call::OpenCall;
use core::net::SocketAddr;
use failures::Failures;
use knowledge::Knowledge;
use plan::{Planned, READ_INTERVAL, Step};
pub(super) use problems::{copy_elsewhere, error, failure, has_outage, is_troubled, unreachable_leader};
use same_record::SameRecord;
use seats::SeatDials;
pub(super) use transfer::{Transfer, could_lead, yields};
use versions::Versions;
use wait::TakeoverWait;

/// Time for which a node reports a copy of its record after it has last heard of that copy.
const COPY_REPORTED: Duration = Duration::from_secs(15);

/// The calls of one node to the witness, and the facts from their answers.
#[derive(Debug, Default)]
pub(super) struct WitnessCalls {
    open: OpenCall,
    knowledge: Knowledge,
    failures: Failures,
    same_record: SameRecord,
    versions: Versions,
    wait: TakeoverWait,
    seats: SeatDials,
    /// When this node last heard of a process whose record is a copy, and the address of that process.
    last_copy: Option<(Instant, SocketAddr)>,
    has_joined: bool,
    has_sent_shorter_wait: bool,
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

    pub(super) fn on_goodbye(&mut self, member: NodeId) {
        self.same_record.on_goodbye(member);
    }

    pub(super) const fn version(&self) -> RecordVersion {
        self.versions.newest()
    }

    pub(super) const fn is_behind(&self) -> bool {
        self.versions.is_behind()
    }

    pub(super) fn has_copy(&self) -> bool {
        self.versions.is_copy()
    }

    /// Returns the address of another process whose record is a copy.
    fn copy_at(&self, now: Instant) -> Option<SocketAddr> {
        let (heard_at, addr) = self.last_copy?;
        (now - heard_at < COPY_REPORTED).then_some(addr)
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

/// Returns when the wait for a takeover ends; `None` if this node has no record to replace.
pub(super) fn wait_ends_at(view: &View<'_>) -> Option<Instant> {
    view.witness.wait.end(view.locks)
}

/// Returns whether a leaving voter should write the rest of its wait for a first group into the record.
fn should_shorten_wait(view: &View<'_>) -> bool {
    let (calls, witness) = (view.witness, view.locks.witness());
    let Some((record, arrived)) = witness.record().zip(witness.arrived()) else {
        return false;
    };
    // Each new record makes the other nodes count again. So the write is left to the node that has waited longest, and
    // this node first needs some time to meet that node.
    let writer = record.seats.first().map(|&(id, _)| id);
    let is_left_to_writer = writer.is_some_and(|id| view.peers.voters().contains(&id));
    let has_waited = view.now - arrived >= READ_INTERVAL && !calls.wait.has_restarted();
    let can_write = calls.knowledge.known_at().is_some() && calls.failures.may_write() && !calls.is_failing();
    let waits = record.group.is_none() && !record.hold.is_zero();
    waits && has_waited && can_write && !is_left_to_writer && !calls.has_sent_shorter_wait
}

/// Returns whether a leaving voter has yet to send that write, or awaits its answer.
pub(super) fn is_shortening_wait(view: &View<'_>) -> bool {
    should_shorten_wait(view) || view.witness.open.step() == Some(Step::Write(Purpose::ShortenWait))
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
        let is_current = !calls.version().is_ahead_of(record.version());
        !record.hold.is_zero() && (record.group.is_none() || (is_abandoned && is_current))
    });
    let is_agreed = calls.same_record.awaited_since().is_none() && !calls.has_copy();
    calls.failures.may_write() && is_agreed && (view.is_served() || has_no_leader)
}

/// Returns whether this node could replace its leader through the witness, as far as it can tell.
pub(super) fn can_stand_by(view: &View<'_>) -> bool {
    let group = view.locks.witness().record().and_then(|record| record.group);
    let calls = view.witness;
    calls.failures.may_write()
        && !calls.is_failing()
        && !calls.is_behind()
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
