//! Decides when a node reads the witness and writes to it, and reports its failures.
//!
//! The lock service decides which writes are allowed. Nothing here has a part in safety.

mod duties;
#[cfg(test)]
mod tests;

use super::sightings::max_age;
use super::view::View;
use crate::base::{Config, ConsensusProblem, Duration, Instant, LockMode};
use crate::event::{WitnessCall, WitnessCallId};
use crate::locks::Purpose;
use alloc::string::String;

/// Interval between the reads of a node that knows no leader with a mandate.
const READ_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum time that a call waits for its answer.
const MIN_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause after the first call without success. It doubles with each further one, up to [`READ_INTERVAL`].
const FIRST_PAUSE: Duration = Duration::from_millis(50);
/// Number of calls in a row without success after which a leader hands over, or counts refused swaps as a failure.
const MAX_MISSES: u32 = 3;
/// Maximum length of an error of the witness that is kept, in characters.
const MAX_ERROR_LEN: usize = 300;

/// Returns the interval between the writes of a leader.
fn write_interval(config: &Config) -> Duration {
    config.max_ttl / 10
}

/// The next call of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Read,
    Write(Purpose),
}

/// A call that waits for its answer.
#[derive(Clone, Copy, Debug)]
struct OpenCall {
    id: WitnessCallId,
    step: Step,
    sent_at: Instant,
}

#[derive(Debug)]
struct Failure {
    error: String,
    /// Whether a write has failed. A successful read then proves nothing, because the node may lack rights.
    is_of_write: bool,
}

/// The calls of one node to the witness. At most one call is open.
#[derive(Debug, Default)]
pub(super) struct WitnessCalls {
    count: u64,
    open: Option<OpenCall>,
    /// The open call, until the driver has taken it.
    unsent: Option<WitnessCall>,
    /// When this node last learned the content of the witness. `None` if it has to read before it writes.
    known_at: Option<Instant>,
    /// When a read last found another record than the read just before it.
    changed_at: Option<Instant>,
    /// When the last confirmed write was sent.
    written_at: Instant,
    /// Number of calls without success since this node last had nothing to write.
    misses: u32,
    /// End of the pause after a call without success.
    paused_until: Instant,
    failure: Option<Failure>,
    has_last_read_failed: bool,
}

impl WitnessCalls {
    pub(super) fn take_call(&mut self) -> Option<(WitnessCallId, WitnessCall)> {
        let call = self.unsent.take()?;
        Some((self.open?.id, call))
    }

    /// Makes a read due, because this node has become the leader and needs the present record.
    pub(super) const fn read_at_once(&mut self) {
        self.known_at = None;
        self.misses = 0;
        self.paused_until = Instant::ZERO;
    }

    pub(super) const fn is_failing(&self) -> bool {
        self.failure.is_some()
    }

    /// Returns whether this node has not reached the witness for several calls. Failed writes alone do not count: a
    /// witness that is read-only or full refuses the writes of all nodes.
    fn is_unreachable(&self) -> bool {
        self.has_last_read_failed && self.misses >= MAX_MISSES
    }

    /// Returns whether this node could write to the witness if it led, as far as it can tell.
    pub(super) fn has_just_read(&self, now: Instant) -> bool {
        !self.is_failing() && self.known_at.is_some_and(|at| now - at < READ_INTERVAL * 2)
    }

    /// Returns when the open call is given up, or the next call is due. `closes` is [`Leaving::closes`](super::Leaving).
    pub(super) fn poll_timeout(&self, view: &View<'_>, closes: bool) -> Option<Instant> {
        if let Some(open) = self.open {
            return Some(open.sent_at + timeout(view.config));
        }
        self.plan(view, closes).map(|(at, _)| at.max(view.now))
    }

    /// Returns the next call and its time.
    fn plan(&self, view: &View<'_>, closes: bool) -> Option<(Instant, Step)> {
        if view.mode() != LockMode::Witness || !view.raft.is_eligible() {
            return None;
        }
        let (now, interval) = (view.now, write_interval(view.config));
        let watches = needs_record(view);
        let (at, step) = match self.known_at {
            // Hundreds of nodes may have the same failure, so those that do not need the record try less often.
            None if !watches && self.is_failing() => (self.paused_until + interval, Step::Read),
            None => (now, Step::Read),
            Some(_) if closes => {
                let can_release = !is_released(view) && view.locks.may_release_witness();
                can_release.then_some((now, Step::Write(Purpose::Release)))?
            }
            Some(_) if view.locks.witness().is_empty() => (now, Step::Write(Purpose::Fill)),
            Some(_) if view.locks.has_own_record() => {
                let has_mandate = view.locks.has_mandate(now);
                let at = if has_mandate {
                    self.written_at + interval
                } else {
                    now
                };
                (at, Step::Write(Purpose::Renew))
            }
            Some(known_at) if watches => {
                let may_take_over = view.monitor.replace_at().is_some_and(|at| at <= now);
                match known_at + READ_INTERVAL {
                    read_at if may_take_over && now < read_at => (now, Step::Write(Purpose::TakeOver)),
                    read_at => (read_at, Step::Read),
                }
            }
            Some(known_at) => error(view).map(|_| (known_at + interval, Step::Read))?,
        };
        Some((at.max(self.paused_until), step))
    }

    fn begin(&mut self, now: Instant, step: Step, call: WitnessCall) {
        debug_assert!(self.open.is_none(), "one call is open at a time");
        self.count += 1;
        self.open = Some(OpenCall {
            id: WitnessCallId(self.count),
            step,
            sent_at: now,
        });
        self.unsent = Some(call);
    }

    /// Ends the open call if it has this id.
    fn finish(&mut self, id: WitnessCallId) -> Option<OpenCall> {
        self.open.take_if(|open| open.id == id)
    }

    /// Records a successful read. `will_write` is whether this node now has a reason to write.
    fn on_read(&mut self, now: Instant, has_changed: bool, will_write: bool) {
        if has_changed && self.known_at.is_some_and(|at| now - at < READ_INTERVAL * 2) {
            self.changed_at = Some(now);
        }
        self.known_at = Some(now);
        self.has_last_read_failed = false;
        self.failure
            .take_if(|failure| !(failure.is_of_write && will_write));
        if !will_write {
            self.misses = 0;
        }
    }

    fn on_written(&mut self, now: Instant, sent_at: Instant) {
        self.known_at = Some(now);
        self.written_at = sent_at;
        self.misses = 0;
        self.failure = None;
    }

    /// Records a call without success: it has failed with `error`, or the witness had another record.
    fn on_miss(&mut self, now: Instant, config: &Config, step: Step, error: Option<&str>) {
        let pause = FIRST_PAUSE * (1 << self.misses.min(5));
        self.paused_until = now + pause.min(READ_INTERVAL).min(write_interval(config));
        self.misses = self.misses.saturating_add(1);
        self.known_at = None;
        self.has_last_read_failed |= step == Step::Read;
        let is_lasting = self.misses >= MAX_MISSES;
        let refused = is_lasting
            .then_some("each write finds another record: reads are stale, or another program writes");
        let was_of_write = self.failure.as_ref().is_some_and(|failure| failure.is_of_write);
        let replace = |char: char| if char.is_control() { ' ' } else { char };
        self.failure = error.or(refused).map(|error| Failure {
            error: error.chars().take(MAX_ERROR_LEN).map(replace).collect(),
            is_of_write: was_of_write || step != Step::Read,
        });
    }
}

fn timeout(config: &Config) -> Duration {
    write_interval(config).max(MIN_TIMEOUT)
}

/// Returns whether this node needs the present record: it leads, it may have to take over, or it has a seat and the
/// witness fails for its leader.
fn needs_record(view: &View<'_>) -> bool {
    if view.raft.leadership().is_some() {
        return true;
    }
    // The wait for a takeover counts from the first read, so the reads begin before the last sighting has expired.
    let is_silent = view.monitor.time_without_sighting(view.now) >= max_age(view.config) / 2;
    let may_lead = view.raft.is_seated() && leader_mandate_left(view).is_some();
    !view.is_leaving && view.takes_part() && (is_silent || !view.is_served() || may_lead)
}

/// Returns the rest of another node's mandate, if the witness fails for that leader.
fn leader_mandate_left(view: &View<'_>) -> Option<Duration> {
    let sighting = view.preferred(view.live_sightings())?;
    Some(sighting.confirmed + sighting.mandate_left? - view.now)
}

/// Returns whether a leader has nothing left to release.
pub(super) fn is_released(view: &View<'_>) -> bool {
    let is_held =
        view.locks.has_own_record() && view.locks.witness().record().is_some_and(|it| !it.hold.is_zero());
    view.mode() != LockMode::Witness || (view.witness.known_at.is_some() && !is_held)
}

/// Returns why this node cannot use the witness.
fn error<'a>(view: &View<'a>) -> Option<&'a str> {
    let leads = view.raft.leadership().is_some();
    if let Some(failure) = &view.witness.failure {
        Some(&failure.error)
    } else if view.locks.witness().is_invalid() {
        Some("its record is not valid: delete the record, unless a later version of quorate has written it")
    } else if leads && view.witness.known_at.is_some() && !view.locks.has_own_record() {
        Some("the record of this group was deleted or replaced, or reads are stale")
    } else {
        None
    }
}

/// Returns the failure of the witness, for this node or for its leader.
pub(super) fn failure(view: &View<'_>) -> Option<ConsensusProblem> {
    if view.mode() != LockMode::Witness {
        return None;
    }
    let (error, locks_lost_in) = match (view.locks.mandate_left(view.now), leader_mandate_left(view)) {
        (Some(own), _) => (error(view)?, Some(own)),
        (None, Some(left)) => (error(view).unwrap_or("the leader cannot write to it"), Some(left)),
        (None, None) => (error(view)?, (!view.is_served()).then_some(Duration::ZERO)),
    };
    let error = error.into();
    Some(ConsensusProblem::WitnessFails { error, locks_lost_in })
}

/// Returns the problem of a node that hears of no leader, if a leader keeps rewriting the record.
pub(super) fn unreachable_leader(view: &View<'_>) -> Option<ConsensusProblem> {
    let record = view.locks.witness().record()?;
    let is_rewritten = view.now - view.witness.changed_at? < record.hold / 5 + READ_INTERVAL;
    let leader = record.leader.clone();
    (is_rewritten && record.group.is_some())
        .then_some(ConsensusProblem::CoordinatorUnreachable { coordinator: leader })
}
