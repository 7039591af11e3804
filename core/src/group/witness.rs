//! Schedules a node's calls to the witness: an external compare-and-swap register, in which the leader holds
//! a lease (its *mandate*) on the right to grant locks. It reads a [`View`], the node's [`Situation`] and the
//! witness's answers, and returns the next call, the seats to dial, and what is wrong with the witness.
//!
//! The lock service decides which writes are allowed. Nothing here is part of the safety proof.
//!
//! See `docs/design/group.md#witness-calls`.

mod answers;
mod call;
mod facts;
mod failures;
mod knowledge;
mod leaders;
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

use super::failover::standby::Watch;
use super::view::View;
use crate::base::{Duration, GroupId, Instant, NodeId, RaftId, RecordVersion};
use crate::config::LockMode;
use crate::event::{WitnessCall, WitnessCallId};
use crate::locks::{Purpose, Service};
use alloc::vec::Vec;
pub(super) use call::Call;
use call::OpenCall;
use core::net::SocketAddr;
use failures::Failures;
use knowledge::Knowledge;
pub(super) use plan::Step;
use plan::{Planned, READ_INTERVAL, WRITES_PER_MANDATE};
use same_record::SameRecord;
use seats::SeatDials;
use versions::Versions;
use wait::TakeoverWait;

/// How long a node keeps reporting a copy of its record after it last heard of that copy.
const COPY_REPORTED: Duration = Duration::from_secs(15);

/// News of another process whose record is a copy of this node's.
#[derive(Clone, Copy, Debug)]
struct CopyReport {
    heard_at: Instant,
    addr: SocketAddr,
}

/// What the node's other parts are doing, as far as its witness calls depend on that.
#[derive(Clone, Copy, Debug)]
pub(super) struct Situation {
    /// Whether the node is in its leading phase.
    pub(super) leads: bool,
    /// The replica that a leader wants the record to name as its standby.
    pub(super) standby: Option<RaftId>,
    /// When the node may take over the record, unless something forbids that in the meantime.
    pub(super) takeover_at: Option<Instant>,
    pub(super) leaving: Option<LeaveProgress>,
}

/// How far a leaving node has got.
#[derive(Clone, Copy, Debug)]
pub(super) struct LeaveProgress {
    /// Whether the node is handing its leadership over.
    pub(super) hands_over: bool,
    /// Whether the node is its group's last leader.
    pub(super) closes: bool,
    /// Whether the node may depart.
    pub(super) is_done: bool,
}

/// One node's calls to the witness, and what it has learned from the answers.
#[derive(Debug, Default)]
pub(super) struct WitnessCalls {
    open: OpenCall,
    knowledge: Knowledge,
    failures: Failures,
    same_record: SameRecord,
    versions: Versions,
    wait: TakeoverWait,
    seats: SeatDials,
    /// The addresses to list in the record, unless `advertise` is set.
    local_addrs: Vec<SocketAddr>,
    last_copy: Option<CopyReport>,
    has_joined: bool,
    has_sent_shorter_wait: bool,
}

impl WitnessCalls {
    pub(super) fn take_call(&mut self) -> Option<(WitnessCallId, WitnessCall)> {
        self.open.take_request()
    }

    /// Makes a read due, because this node has become the leader and needs the current record.
    pub(super) const fn on_elected(&mut self, now: Instant) {
        self.knowledge.on_elected(now);
        self.failures.on_elected();
    }

    pub(super) fn is_failing(&self) -> bool {
        self.failures.error().is_some()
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
        let copy = self.last_copy?;
        let is_recent = now - copy.heard_at < COPY_REPORTED;
        is_recent.then_some(copy.addr)
    }

    /// Returns whether this voter has ever been ready for its application. See
    /// [`Node::is_settled`](crate::Node::is_settled).
    pub(super) const fn has_joined(&self) -> bool {
        self.has_joined
    }

    /// Records a leader's report that the witness is failing for all replicas. Returns whether that is news.
    pub(super) const fn hear_of_outage(&mut self) -> bool {
        let is_news = !self.failures.has_leader_failed();
        self.has_joined = true;
        self.failures.set_leader_failed(true);
        is_news
    }

    /// Records an unsuccessful call, which either failed with `error` or found a different record.
    fn on_miss(&mut self, now: Instant, step: Step, error: Option<&str>) {
        self.knowledge.forget();
        self.failures.on_miss(now, step, error);
    }

    /// Returns when the call in flight becomes overdue or times out or, if there is none, when the next is
    /// due.
    pub(super) fn poll_timeout(&self, view: &View<'_>, situation: Situation) -> Option<Instant> {
        if let Some(at) = self.open.poll_timeout(view.config) {
            return Some(at);
        }

        let next = self.next_call(view, situation)?;
        Some(next.at.max(view.now))
    }

    /// Returns the call that is due now, if there is one.
    pub(super) fn due_call(&self, view: &View<'_>, situation: Situation) -> Option<Step> {
        let next = self.next_call(view, situation)?;
        (next.at <= view.now).then_some(next.step)
    }

    /// Plans the next call, unless one is in flight.
    fn next_call(&self, view: &View<'_>, situation: Situation) -> Option<Planned> {
        if self.open.step().is_some() {
            return None;
        }

        let facts = facts::gather(self, view, situation)?;
        plan::next_call(&facts)
    }

    /// Returns this node's timers, if it is the non-leading seat in a group of two.
    pub(super) fn watch(&self, view: &View<'_>) -> Option<Watch> {
        let mut watch = Watch::of(view)?;

        // A record that is behind may still show a name that the leader has removed.
        if self.is_behind() {
            watch.promotes_at = None;
        }
        Some(watch)
    }

    /// Returns when this node may take over its record. It may not until it is sure enough that it shares
    /// that record with the leaders it has heard of.
    pub(super) fn takeover_allowed_at(&self, view: &View<'_>) -> Option<Instant> {
        if self.same_record.allows_takeover(view.now, view.config.max_ttl) {
            self.wait_ends_at(view)
        } else {
            None
        }
    }

    /// Returns when the wait for a takeover ends, or `None` if this node has no record to replace.
    pub(super) fn wait_ends_at(&self, view: &View<'_>) -> Option<Instant> {
        self.wait.end(view.locks)
    }

    /// Returns whether a leaving voter should write the rest of its wait for a first group into the record.
    fn should_shorten_wait(&self, view: &View<'_>) -> bool {
        let witness = view.locks.witness();
        let Some((record, arrived)) = witness.record().zip(witness.arrived()) else {
            return false;
        };

        // A leader may yet adopt a moved record, but a write would remove the mark.
        let is_first_wait = witness.is_vacant() && !record.hold.is_zero() && !view.has_sighting();
        if !is_first_wait || self.has_sent_shorter_wait {
            return false;
        }

        // Each new record restarts the other nodes' count. So leave the write to the node that has waited
        // longest, and allow some time to meet that node first.
        let writer = record.seats.first().map(|&(id, _)| id);
        let is_left_to_writer = writer.is_some_and(|id| view.peers.voters().contains(&id));
        let has_waited = view.now - arrived >= READ_INTERVAL && !self.wait.has_restarted();

        let can_write =
            self.knowledge.known_at().is_some() && self.failures.may_write() && !self.is_failing();
        has_waited && can_write && !is_left_to_writer
    }

    /// Returns whether a leaving voter has yet to shorten the wait, or that write is still in flight.
    pub(super) fn is_shortening_wait(&self, view: &View<'_>) -> bool {
        self.should_shorten_wait(view) || self.open.step() == Some(Step::Write(Purpose::ShortenWait))
    }

    /// Records that this voter is ready for its application, once it is.
    pub(super) fn update_joined(&mut self, view: &View<'_>) {
        self.has_joined |= self.may_join(view);
    }

    /// Returns whether a voter can become ready for its application now.
    fn may_join(&self, view: &View<'_>) -> bool {
        let shares_record = self.same_record.awaited_since().is_none() && !self.has_copy();
        self.failures.may_write() && shares_record && (view.is_served() || self.record_shows_no_leader(view))
    }

    /// Returns whether the record shows that there is no leader to wait for.
    fn record_shows_no_leader(&self, view: &View<'_>) -> bool {
        let witness = view.locks.witness();
        let Some(record) = witness.record() else {
            return false;
        };

        // A released record is taken over immediately, so wait for that leader.
        if record.hold.is_zero() {
            return false;
        }
        if record.group.is_none() {
            return true;
        }

        // A live leader would have rewritten the record by now.
        let Some((read_at, arrived)) = self.knowledge.known_at().zip(witness.arrived()) else {
            return false;
        };
        let is_abandoned = read_at - arrived >= rewritten_within(record.hold);
        let is_current = !self.version().is_ahead_of(record.version());
        is_abandoned && is_current
    }

    /// Returns whether this node could replace its leader through the witness, as far as it can tell.
    pub(super) fn can_stand_by(&self, view: &View<'_>) -> bool {
        let group = group_in_record(view.locks);
        self.failures.may_write()
            && !self.is_failing()
            && !self.is_behind()
            && group.is_some()
            && group == view.raft.group()
    }

    /// Returns whether a leaving leader should finish a write before it hands over.
    ///
    /// Its successor then inherits a fresh mandate, which lasts for a read and a write even at a slow
    /// witness.
    pub(super) fn is_renewing(&self, view: &View<'_>) -> bool {
        let is_writing = matches!(self.open.step(), Some(Step::Write(_)));
        view.mode() == LockMode::Witness
            && self.error(view).is_none()
            && (is_writing || self.knowledge.written_at().is_none())
    }

    /// Returns whether a leader has nothing left to release.
    pub(super) fn is_released(&self, view: &View<'_>) -> bool {
        if view.mode() != LockMode::Witness {
            return true;
        }

        let record = view.locks.witness().record();
        let is_held = view.locks.has_own_record() && record.is_some_and(|record| !record.hold.is_zero());
        self.knowledge.known_at().is_some() && !is_held && !view.locks.has_unwritten_runs()
    }

    /// Returns whether the last leader should write the run records before it closes.
    ///
    /// Its release would carry them, but a remaining holder prevents the release.
    pub(super) fn must_write_runs(&self, view: &View<'_>) -> bool {
        view.locks.has_unwritten_runs() && !view.locks.may_release_witness() && self.error(view).is_none()
    }
}

/// Returns whether a write continues the record of this node's group, rather than starting one for a new
/// group or for none.
const fn is_for_own_group(purpose: Purpose) -> bool {
    !matches!(purpose, Purpose::Fill | Purpose::ShortenWait | Purpose::TakeOver)
}

/// Returns the group that the witness record names, as far as this node knows.
fn group_in_record(locks: &Service) -> Option<GroupId> {
    locks.witness().record()?.group
}

/// Returns what is left of another node's mandate, if the witness is failing for that leader.
fn leader_mandate_left(view: &View<'_>) -> Option<Duration> {
    let sighting = view.preferred(view.live_sightings())?;
    Some(sighting.confirmed + sighting.mandate_left? - view.now)
}

/// Returns how long it takes a live leader to rewrite a record with this `hold`, and this node to read it.
fn rewritten_within(hold: Duration) -> Duration {
    // Allow for two write intervals, in case one write is late.
    hold / (WRITES_PER_MANDATE / 2) + READ_INTERVAL
}
