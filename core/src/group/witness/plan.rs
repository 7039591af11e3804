//! Plans a node's next witness call, including retries and backoff, as a pure function of its role and a few
//! other facts.
//!
//! See `docs/design/group.md#witness-calls`.

#[cfg(test)]
mod tests;

use super::call::timeout;
use crate::base::{Backoff, Duration, Instant};
use crate::config::Config;
use crate::group::failover::standby::Watch;
use crate::locks::Purpose;

/// Interval between the reads of a node that knows no leader with a mandate.
pub(super) const READ_INTERVAL: Duration = Duration::from_secs(1);
/// How long a read counts as recent. A node that reads every [`READ_INTERVAL`] stays well within this time.
pub(super) const RECENT_READ: Duration = READ_INTERVAL.saturating_mul(2);
/// Number of routine writes per `max_ttl`. Most of the mandate is then left when an outage begins.
pub(super) const WRITES_PER_MANDATE: u32 = 10;
/// Maximum interval between a standby's reads. Witness clients close a connection after 3 s without a call.
const STANDBY_INTERVAL: Duration = Duration::from_secs(2);
/// Minimum time between a write and an extra write for run records.
const RUNS_INTERVAL: Duration = Duration::from_secs(1);
/// A witness only gets extra writes for run records if the last write took at most this long.
const FAST_WRITE: Duration = Duration::from_millis(250);
/// A leader's pause after its first unsuccessful call. It doubles with each further one, up to
/// [`READ_INTERVAL`].
const FIRST_PAUSE: Duration = Duration::from_millis(50);
/// How much each member adds to the interval between routine calls, so that all members together make at most
/// ten such calls a second.
const PAUSE_PER_MEMBER: Duration = Duration::from_millis(100);
/// A node that backs off pauses for the time that it has waited so far, divided by this number. It then
/// notices a recovery with a delay that is small next to the outage itself.
const BACKOFF_DIVISOR: u32 = 4;

/// The kind of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::group) enum Step {
    Read,
    Check,
    Write(Purpose),
}

/// A call, and when it is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Planned {
    pub(super) at: Instant,
    pub(super) step: Step,
}

impl Planned {
    const fn read(at: Instant) -> Self {
        Self { at, step: Step::Read }
    }

    const fn check(at: Instant) -> Self {
        Self {
            at,
            step: Step::Check,
        }
    }

    const fn write(at: Instant, purpose: Purpose) -> Self {
        Self {
            at,
            step: Step::Write(purpose),
        }
    }
}

/// What a node needs the witness for.
#[derive(Clone, Copy, Debug)]
pub(super) enum WitnessRole {
    /// The node leads. It has no renewal while the record is not its own.
    Leader { renewal: Option<Renewal> },
    /// The voter may soon have to lead or take over, so it needs the current record.
    Seeker { is_seated: bool },
    /// The voter has a leader that is keeping its mandate. It only reads while it doubts its record.
    Follower { recheck: Option<Recheck> },
    /// The observer has no seeds and hears no leader. Its record has not changed since this instant.
    Observer { unchanged_since: Instant },
}

/// A leader's next write.
#[derive(Clone, Copy, Debug)]
pub(super) struct Renewal {
    pub(super) purpose: Purpose,
    /// When the last write was sent. `None` if the next one is due immediately.
    pub(super) written_at: Option<Instant>,
    pub(super) runs: Runs,
}

/// The state of a leader's job records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Runs {
    Written,
    Unwritten,
    /// An attempt does not start until they are written.
    Awaited,
}

/// A follower's need to read the record again.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Recheck {
    pub(super) since: Instant,
    /// Whether the read cannot wait its turn.
    pub(super) is_urgent: bool,
}

/// How a node's departure affects its calls.
#[derive(Clone, Copy, Debug)]
pub(super) enum Departure {
    /// The node makes no calls. A write that landed after its successor's read would cost the successor a
    /// second read and write.
    Silent,
    /// The node makes only this write.
    LastWrite(Purpose),
}

/// A run of consecutive unsuccessful calls.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Misses {
    pub(super) count: u32,
    pub(super) last_at: Instant,
    /// `None` if the node has only lost races.
    pub(super) failing_since: Option<Instant>,
}

/// The intervals between one node's calls.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pace {
    /// Interval between a leader's writes.
    write: Duration,
    /// Interval that keeps the combined call rate of all members low.
    crowd: Duration,
    /// The longest interval for a node that needs the record.
    slowest: Duration,
    offset: u8,
}

impl Pace {
    /// Computes the intervals. `offset` should differ between nodes, so that their calls are spread out.
    pub(super) fn new(config: &Config, members: usize, offset: u8) -> Self {
        Self {
            write: config.max_ttl / WRITES_PER_MANDATE,
            crowd: PAUSE_PER_MEMBER * u32::try_from(members).unwrap_or(u32::MAX),
            slowest: timeout(config),
            offset,
        }
    }

    /// Returns the interval between the calls of a node that does not need the record right now.
    fn routine(self) -> Duration {
        self.spread(self.write.max(self.crowd))
    }

    /// Adds up to a quarter to `time`, so that nodes hit by the same failure call at different times.
    fn spread(self, time: Duration) -> Duration {
        // `offset` has 256 values.
        time + time * u32::from(self.offset) / (4 * 256)
    }
}

/// Everything that the next call depends on.
#[derive(Clone, Copy, Debug)]
pub(super) struct Facts {
    pub(super) now: Instant,
    pub(super) pace: Pace,
    pub(super) role: WitnessRole,
    /// When the node last learned what the witness holds. `None` if it has to read first.
    pub(super) known_at: Option<Instant>,
    pub(super) is_empty: bool,
    /// Whether the node has checked that it has write permission.
    pub(super) may_write: bool,
    pub(super) may_take_over: bool,
    pub(super) misses: Misses,
    pub(super) departure: Option<Departure>,
    /// The node's timers, if it is the non-leading seat in a group of two.
    pub(super) watch: Option<Watch>,
}

/// Plans the next call. A call whose time has passed is due immediately.
pub(super) fn next_call(facts: &Facts) -> Option<Planned> {
    let Some(known_at) = facts.known_at else {
        return Some(Planned::read(facts.misses.last_at + retry_delay(facts)));
    };

    // Take whichever call is due first. The standby's call wins a tie.
    let standby_call = facts.watch.map(|watch| as_standby(facts.pace, known_at, watch));
    let role_call = in_role(facts, known_at);
    [standby_call, role_call]
        .into_iter()
        .flatten()
        .min_by_key(|call| call.at.max(facts.now))
}

/// Plans the next call of the non-leading seat in a group of two.
fn as_standby(pace: Pace, known_at: Instant, watch: Watch) -> Planned {
    let next_read = known_at + pace.write.min(STANDBY_INTERVAL);

    // The leader may have rewritten the record since the last read, so read again before any promotion.
    if known_at < watch.heard_at {
        return Planned::read(next_read.min(watch.suspects_at));
    }

    match watch.promotes_at {
        Some(at) if at <= next_read => Planned::write(at, Purpose::Promote),
        _ => Planned::read(next_read),
    }
}

/// Plans the next call that the node's role requires.
fn in_role(facts: &Facts, known_at: Instant) -> Option<Planned> {
    let Facts { now, pace, .. } = *facts;

    match (facts.role, facts.departure) {
        (WitnessRole::Observer { unchanged_since }, _) => {
            // All observers may be looking for a leader at once, and for a long time, so they back off.
            let interval =
                ((known_at - unchanged_since) / BACKOFF_DIVISOR).clamp(READ_INTERVAL, pace.slowest);
            Some(Planned::read(known_at + pace.spread(interval.max(pace.crowd))))
        }
        (_, Some(Departure::Silent)) => None,
        (_, Some(Departure::LastWrite(purpose))) => Some(Planned::write(now, purpose)),
        _ if facts.is_empty => Some(Planned::write(now, Purpose::Fill)),
        (WitnessRole::Leader { renewal: Some(next) }, None) => Some(renew(facts, known_at, next)),
        (WitnessRole::Leader { renewal: None } | WitnessRole::Seeker { .. }, None) => {
            Some(seek(facts, known_at))
        }
        (WitnessRole::Follower { .. }, None) if !facts.may_write => Some(Planned::check(now)),
        (WitnessRole::Follower { recheck }, None) => {
            let Recheck { since, is_urgent } = recheck?;
            let interval = if is_urgent { Duration::ZERO } else { pace.routine() };
            Some(Planned::read(known_at.max(since) + interval))
        }
    }
}

/// Plans a leader's next write.
fn renew(facts: &Facts, known_at: Instant, renewal: Renewal) -> Planned {
    let Some(written_at) = renewal.written_at else {
        return Planned::write(facts.now, renewal.purpose);
    };

    // Run records only bring the routine write forward. A slow witness gets no extra write, because an urgent
    // write would have to wait for it.
    let is_fast = known_at - written_at <= FAST_WRITE;
    let interval = match renewal.runs {
        Runs::Awaited if is_fast => Duration::ZERO,
        Runs::Unwritten if is_fast => facts.pace.write.min(RUNS_INTERVAL),
        _ => facts.pace.write,
    };
    Planned::write(written_at + interval, renewal.purpose)
}

/// Plans the next call of a node that is watching a record that it may have to take over.
fn seek(facts: &Facts, known_at: Instant) -> Planned {
    let next_read = known_at + READ_INTERVAL;
    if facts.may_take_over && facts.now < next_read {
        Planned::write(facts.now, Purpose::TakeOver)
    } else if facts.may_write {
        Planned::read(next_read)
    } else {
        Planned::check(facts.now)
    }
}

/// Returns how long to pause after the last unsuccessful call.
fn retry_delay(facts: &Facts) -> Duration {
    let Facts { pace, misses, .. } = *facts;
    if misses.count == 0 {
        return Duration::ZERO;
    }

    // A node that has only lost a race retries soon.
    let short_interval = READ_INTERVAL.min(pace.write);
    let soon = Backoff::new(FIRST_PAUSE, short_interval).delay_after(misses.count - 1);
    let Some(failing_since) = misses.failing_since else {
        return soon;
    };

    // So does a standby that has to promote itself.
    if facts
        .watch
        .is_some_and(|watch| watch.promotes_at == Some(facts.now))
    {
        return short_interval;
    }

    // Apart from the leader, nodes call less and less often the longer the witness fails.
    let failing_for = misses.last_at - failing_since;
    let at_most = |longest| pace.spread((failing_for / BACKOFF_DIVISOR).clamp(short_interval, longest));
    match facts.role {
        WitnessRole::Leader { .. } => soon,
        WitnessRole::Seeker { is_seated: true } => at_most(pace.write),
        WitnessRole::Seeker { is_seated: false } | WitnessRole::Observer { .. } => at_most(pace.slowest),
        WitnessRole::Follower { .. } => pace.routine(),
    }
}
