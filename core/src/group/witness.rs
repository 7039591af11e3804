//! Decides when a node reads the witness and writes to it.
//!
//! The lock service decides which writes are allowed. Nothing here has a part in the proof of safety.

mod duties;
mod problems;
mod same_record;
#[cfg(test)]
mod tests;
mod transfer;

use super::leader::Leader;
use super::leaving::Leaving;
use super::sightings::max_age;
use super::standby::{self, Watch};
use super::view::View;
use crate::base::{Config, Duration, Instant, LockMode};
use crate::event::{WitnessCall, WitnessCallId};
use crate::locks::Purpose;
use alloc::string::String;
pub(super) use problems::{error, failure, has_outage, is_troubled, unreachable_leader};
use same_record::SameRecord;
pub(super) use transfer::{Transfer, could_lead, yields};

/// Interval between the reads of a node that knows no leader with a mandate.
const READ_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum interval between the reads of a standby. The clients of witnesses close a connection after 3 s without a call.
const STANDBY_INTERVAL: Duration = Duration::from_secs(2);
/// Minimum time from a write to a further write for the records of runs.
const RUNS_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum duration of a write after which the witness gets further writes for the records of runs.
const FAST_WRITE: Duration = Duration::from_millis(250);
/// Minimum time that a call waits for its answer.
const MIN_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause of a leader after its first call without success. It doubles with each further one, up to [`READ_INTERVAL`].
const FIRST_PAUSE: Duration = Duration::from_millis(50);
/// Each member adds this time to the interval between routine calls. So all members together make at most ten such
/// calls a second.
const PAUSE_PER_MEMBER: Duration = Duration::from_millis(100);
/// Number of calls in a row without success after which a leader hands over, or counts refused swaps as a failure.
const MAX_MISSES: u32 = 3;
/// Maximum length of an error of the witness that is kept, in characters.
const MAX_ERROR_LEN: usize = 300;

/// Returns the interval between the writes of a leader.
fn write_interval(config: &Config) -> Duration {
    config.max_ttl / 10
}

/// Returns the time from the last write of a leader to its next write. The last write has taken the time `took`.
///
/// The records of runs only bring the routine write forward. A slow witness gets no further write, because an urgent
/// write would have to wait for it.
fn interval_after(view: &View<'_>, took: Duration) -> Duration {
    let routine = write_interval(view.config);
    if view.locks.has_unwritten_runs() && took <= FAST_WRITE {
        routine.min(RUNS_INTERVAL)
    } else {
        routine
    }
}

/// Returns the time after which a call is given up. A mandate lasts for that call, and for a read and a write after it.
fn timeout(config: &Config) -> Duration {
    (config.max_ttl / 3).max(MIN_TIMEOUT)
}

/// Returns the time after which a call is reported as a failure, although it goes on.
fn patience(config: &Config) -> Duration {
    (config.max_ttl / 5).max(MIN_TIMEOUT * 3 / 5)
}

/// Returns the interval between the calls of a node that does not need the record now.
fn routine_interval(view: &View<'_>) -> Duration {
    spread(view, write_interval(view.config).max(crowd_interval(view)))
}

/// Returns the interval at which all members together make few calls.
fn crowd_interval(view: &View<'_>) -> Duration {
    PAUSE_PER_MEMBER * u32::try_from(view.peers.members().len()).unwrap_or(u32::MAX)
}

/// Adds up to a quarter to a time, by the id of this node. Nodes with the same failure then call at different times.
fn spread(view: &View<'_>, time: Duration) -> Duration {
    time + time * u32::from(view.raft.id().node.to_bytes()[0]) / 1024
}

/// The next call of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Read,
    Check,
    Write(Purpose),
}

/// A call that waits for its answer.
#[derive(Clone, Copy, Debug)]
struct OpenCall {
    id: WitnessCallId,
    step: Step,
    sent_at: Instant,
    /// Whether the call has taken longer than [`patience`].
    is_overdue: bool,
}

#[derive(Debug)]
struct Failure {
    error: String,
    since: Instant,
    /// Whether a write or a check has failed. A successful read then proves nothing, because the node may lack rights.
    is_of_write: bool,
}

/// The calls of one node to the witness, and the facts from their answers. At most one call is open.
#[derive(Debug, Default)]
pub(super) struct WitnessCalls {
    count: u64,
    open: Option<OpenCall>,
    /// The open call, until the driver has taken it.
    unsent: Option<WitnessCall>,
    /// When this node last learned the content of the witness. `None` if it has to read before it writes.
    known_at: Option<Instant>,
    /// When this node sent its last successful read.
    read_sent_at: Instant,
    /// When a read last found another record than the read just before it.
    changed_at: Option<Instant>,
    /// When this node was last elected, and when it sent its last confirmed write since then.
    elected_at: Instant,
    written_at: Option<Instant>,
    /// Whether a check or a write has succeeded since the last failure of a check or a write.
    may_write: bool,
    /// When a write last failed, unless a later write has succeeded or a later read has failed.
    write_failed_at: Option<Instant>,
    /// Number of calls in a row without success, and the end of the last such call.
    misses: u32,
    missed_at: Instant,
    failure: Option<Failure>,
    /// When a call last ended with an error, or was given up.
    failed_at: Option<Instant>,
    /// Whether the witness has failed for a leader, and there was no sign of a successful write since.
    has_leader_failed: bool,
    /// The last instant at which the newest sighting showed a leader that renews its mandate.
    leader_renewed_at: Instant,
    same_record: SameRecord,
    has_joined: bool,
}

impl WitnessCalls {
    pub(super) fn take_call(&mut self) -> Option<(WitnessCallId, WitnessCall)> {
        let call = self.unsent.take()?;
        Some((self.open?.id, call))
    }

    /// Makes a read due, because this node has become the leader and needs the present record.
    pub(super) const fn on_elected(&mut self, now: Instant) {
        self.known_at = None;
        self.elected_at = now;
        self.written_at = None;
        self.misses = 0;
    }

    pub(super) const fn is_failing(&self) -> bool {
        self.failure.is_some()
    }

    pub(super) fn has_failed_since(&self, since: Instant) -> bool {
        self.failed_at >= Some(since)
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
        self.has_joined = true;
        !core::mem::replace(&mut self.has_leader_failed, true)
    }

    /// Returns when the open call is overdue or given up, or when the next call is due.
    pub(super) fn poll_timeout(
        &self,
        view: &View<'_>,
        leader: Option<&Leader>,
        leaving: Option<&Leaving>,
    ) -> Option<Instant> {
        match self.open {
            Some(open) if open.is_overdue => Some(open.sent_at + timeout(view.config)),
            Some(open) => Some(open.sent_at + patience(view.config)),
            None => self.plan(view, leader, leaving).map(|(at, _)| at.max(view.now)),
        }
    }

    /// Returns the next call and its time.
    fn plan(
        &self,
        view: &View<'_>,
        leader: Option<&Leader>,
        leaving: Option<&Leaving>,
    ) -> Option<(Instant, Step)> {
        // A promotion just before the departure would depose a leader that may be alive.
        let as_standby = match leaving.is_some_and(Leaving::is_done) {
            true => None,
            false => self.plan_as_standby(view),
        };
        let calls = as_standby
            .into_iter()
            .chain(self.plan_routine(view, leader, leaving));
        calls.min_by_key(|&(at, _)| at.max(view.now))
    }

    /// Returns the next call of the seat that does not lead a group of two.
    fn plan_as_standby(&self, view: &View<'_>) -> Option<(Instant, Step)> {
        let (watch, known_at) = (Watch::of(view)?, self.known_at?);
        let next_read = known_at + write_interval(view.config).min(STANDBY_INTERVAL);
        Some(match watch.promotes_at {
            _ if known_at < watch.heard_at => (next_read.min(watch.suspects_at), Step::Read),
            Some(at) if at <= next_read => (at, Step::Write(Purpose::Promote)),
            _ => (next_read, Step::Read),
        })
    }

    /// Returns the next call that this node makes for any other reason.
    fn plan_routine(
        &self,
        view: &View<'_>,
        leader: Option<&Leader>,
        leaving: Option<&Leaving>,
    ) -> Option<(Instant, Step)> {
        let (now, watches) = (view.now, needs_record(view));
        if view.mode() != LockMode::Witness || !(view.raft.is_eligible() || watches) {
            return None;
        }
        let Some(known_at) = self.known_at else {
            return Some((self.missed_at + self.pause(view, watches), Step::Read));
        };
        let next_read = known_at + READ_INTERVAL;
        let may_take_over = watches && view.takeover_at.is_some_and(|at| at <= now);
        Some(if !view.raft.is_eligible() {
            // All observers may look for a leader at once, and for a long time.
            let unchanged_for = known_at - view.locks.witness().arrived().unwrap_or(view.started);
            let interval = (unchanged_for / 4).clamp(READ_INTERVAL, timeout(view.config));
            (
                known_at + spread(view, interval.max(crowd_interval(view))),
                Step::Read,
            )
        } else if leaving.is_some_and(Leaving::hands_over) {
            // A write that lands after the read of the successor would cost it a second read and write.
            return None;
        } else if leaving.is_some_and(Leaving::closes) {
            let can_release = !is_released(view) && view.locks.may_release_witness();
            can_release.then_some((now, Step::Write(Purpose::Release)))?
        } else if view.locks.witness().is_empty() {
            (now, Step::Write(Purpose::Fill))
        } else if view.locks.has_own_record() && !standby::needs_own_name(view) {
            let standby = leader.and_then(Leader::standby);
            let can_wait = view.locks.has_mandate(now) && view.locks.has_confirmed_standby(standby);
            let at = match self.written_at {
                Some(at) if can_wait => at + interval_after(view, known_at - at),
                _ => now,
            };
            (
                at,
                Step::Write(standby.map_or(Purpose::Renew, |_| Purpose::NameStandby)),
            )
        } else if may_take_over && now < next_read {
            (now, Step::Write(Purpose::TakeOver))
        } else if !self.may_write {
            (now, Step::Check)
        } else if watches {
            (next_read, Step::Read)
        } else if let Some(since) = self.same_record.awaited_since() {
            // The first read cannot wait for its turn if readiness depends on it, or if this node may become the standby.
            // A read that was sent before this node heard of the leader may have missed the write of that leader.
            let is_first = self.read_sent_at < since && (!self.has_joined || view.raft.group().is_some());
            let interval = if is_first {
                Duration::ZERO
            } else {
                routine_interval(view)
            };
            (known_at.max(since) + interval, Step::Read)
        } else {
            // After a stale read, only a further read lets a learner become the standby.
            let is_outdated = view.raft.group().is_some() && !can_stand_by(view);
            (is_outdated || error(view).is_some()).then(|| (known_at + routine_interval(view), Step::Read))?
        })
    }

    /// Returns the pause after the last call without success. A leader tries again soon. So do a standby that has to
    /// promote itself, and a node that has only lost a race. The longer the witness fails, the less often the other nodes
    /// call it.
    fn pause(&self, view: &View<'_>, watches: bool) -> Duration {
        let second = READ_INTERVAL.min(write_interval(view.config));
        match &self.failure {
            _ if self.misses == 0 => Duration::ZERO,
            Some(_) if Watch::of(view).is_some_and(|watch| watch.promotes_at == Some(view.now)) => second,
            Some(_) if !watches => routine_interval(view),
            Some(failure) if view.raft.leadership().is_none() => {
                let longest = match view.raft.is_seated() {
                    true => write_interval(view.config),
                    false => timeout(view.config),
                };
                spread(
                    view,
                    ((self.missed_at - failure.since) / 4).clamp(second, longest),
                )
            }
            _ => (FIRST_PAUSE * (1 << (self.misses - 1).min(5))).min(second),
        }
    }

    fn begin(&mut self, now: Instant, step: Step, call: WitnessCall) {
        debug_assert!(self.open.is_none(), "one call is open at a time");
        self.count += 1;
        self.open = Some(OpenCall {
            id: WitnessCallId(self.count),
            step,
            sent_at: now,
            is_overdue: false,
        });
        self.unsent = Some(call);
    }

    /// Ends the open call if it has this id.
    fn finish(&mut self, id: WitnessCallId) -> Option<OpenCall> {
        self.open.take_if(|open| open.id == id)
    }

    /// Records a successful call. A call that was overdue leaves its failure, because the next call may be as slow.
    fn on_success(&mut self, now: Instant, call: OpenCall) {
        match call.step {
            Step::Read => {
                self.known_at = Some(now);
                self.read_sent_at = call.sent_at;
            }
            Step::Check => self.may_write = true,
            Step::Write(_) => {
                self.known_at = Some(now);
                self.written_at = Some(call.sent_at);
                self.has_leader_failed = false;
                self.may_write = true;
                self.write_failed_at = None;
            }
        }
        if call.step != Step::Read {
            self.misses = 0;
        }
        let is_mended = |failure: &mut Failure| call.step != Step::Read || !failure.is_of_write;
        if !call.is_overdue {
            self.failure.take_if(is_mended);
        } else if let Some(failure) = &mut self.failure {
            failure.is_of_write &= call.step == Step::Read;
        }
    }

    /// Records a successful read. `will_write` is whether this node now has a reason to write.
    fn on_read(&mut self, now: Instant, call: OpenCall, has_changed: bool, will_write: bool) {
        if has_changed
            && self
                .known_at
                .is_some_and(|at| call.sent_at - at < READ_INTERVAL * 2)
        {
            self.changed_at = Some(now);
            self.has_leader_failed = false;
        }
        if !will_write && self.may_write {
            self.misses = 0;
            if let Some(failure) = &mut self.failure {
                failure.is_of_write = false;
            }
        }
        self.on_success(now, call);
    }

    /// Records a call without success: it has failed with `error`, or the witness had another record.
    fn on_miss(&mut self, now: Instant, step: Step, error: Option<&str>) {
        self.misses = self.misses.saturating_add(1);
        self.missed_at = now;
        self.known_at = None;
        if error.is_some() {
            self.failed_at = Some(now);
            self.may_write &= step == Step::Read;
            match step {
                Step::Read => self.write_failed_at = None,
                Step::Check => {}
                Step::Write(_) => self.write_failed_at = Some(now),
            }
        }
        let refused = (self.misses >= MAX_MISSES)
            .then_some("each write finds another record: reads are stale, or another program writes");
        match error.or(refused) {
            Some(error) => self.fail(now, error, step != Step::Read),
            None => self.failure = None,
        }
    }

    fn fail(&mut self, now: Instant, error: &str, is_of_write: bool) {
        let replace = |char: char| if char.is_control() { ' ' } else { char };
        let before = self.failure.take();
        self.failure = Some(Failure {
            error: error.chars().take(MAX_ERROR_LEN).map(replace).collect(),
            since: before.as_ref().map_or(now, |before| before.since),
            is_of_write: is_of_write || before.is_some_and(|before| before.is_of_write),
        });
    }
}

/// Returns whether this node needs the present record: it leads, it may have to take over, or it has a log and the
/// witness fails for its leader. An observer needs the record only to find the cluster without seeds.
fn needs_record(view: &View<'_>) -> bool {
    if view.raft.leadership().is_some() {
        return true;
    }
    if !view.raft.is_eligible() {
        return !view.is_leaving && view.config.seeds.is_empty() && !view.is_served();
    }
    // The wait for a takeover counts from the first read, so the reads begin before the last sighting has expired.
    let is_silent = view.monitor.time_without_sighting(view.now) >= max_age(view.config) / 2;
    let may_lead = view.raft.group().is_some() && leader_mandate_left(view).is_some();
    !view.is_leaving && view.takes_part() && (is_silent || !view.is_served() || may_lead)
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
        .known_at
        .zip(witness.arrived())
        .map(|(read, arrived)| read - arrived);
    // A released record is taken over at once, so the node waits for that leader.
    let has_no_leader = witness.record().is_some_and(|record| {
        let is_abandoned = unchanged_for.is_some_and(|time| time >= rewritten_within(record.hold));
        !record.hold.is_zero() && (record.group.is_none() || is_abandoned)
    });
    let is_agreed = calls.same_record.awaited_since().is_none();
    calls.may_write && is_agreed && (view.is_served() || has_no_leader)
}

/// Returns whether this node could replace its leader through the witness, as far as it can tell.
pub(super) fn can_stand_by(view: &View<'_>) -> bool {
    let group = view.locks.witness().record().and_then(|record| record.group);
    view.witness.may_write && !view.witness.is_failing() && group.is_some() && group == view.raft.group()
}

/// Returns whether a leaving leader should finish a write before it hands over. Its successor then inherits a fresh
/// mandate, which lasts for a read and a write also at a slow witness.
pub(super) fn is_renewing(view: &View<'_>) -> bool {
    let calls = view.witness;
    let is_writing = calls.open.is_some_and(|open| matches!(open.step, Step::Write(_)));
    view.mode() == LockMode::Witness && error(view).is_none() && (is_writing || calls.written_at.is_none())
}

/// Returns whether a leader has nothing left to release.
pub(super) fn is_released(view: &View<'_>) -> bool {
    let is_held =
        view.locks.has_own_record() && view.locks.witness().record().is_some_and(|it| !it.hold.is_zero());
    let is_done = view.witness.known_at.is_some() && !is_held && !view.locks.has_unwritten_runs();
    view.mode() != LockMode::Witness || is_done
}

/// Returns whether the last leader should write the records of runs before it closes. Its release would carry them, but
/// a holder that stays prevents the release.
pub(super) fn must_write_runs(view: &View<'_>) -> bool {
    view.locks.has_unwritten_runs() && !view.locks.may_release_witness() && error(view).is_none()
}
