//! The next call of a node to the witness, as a pure function of its role and of the facts beside that role.

#[cfg(test)]
mod tests;

use super::call::timeout;
use crate::base::{Backoff, Config, Duration, Instant};
use crate::group::standby::Watch;
use crate::locks::Purpose;

/// Interval between the reads of a node that knows no leader with a mandate.
pub(super) const READ_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum interval between the reads of a standby. The clients of witnesses close a connection after 3 s without a call.
const STANDBY_INTERVAL: Duration = Duration::from_secs(2);
/// Minimum time from a write to a further write for the records of runs.
const RUNS_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum duration of a write after which the witness gets further writes for the records of runs.
const FAST_WRITE: Duration = Duration::from_millis(250);
/// Pause of a leader after its first call without success. It doubles with each further one, up to [`READ_INTERVAL`].
const FIRST_PAUSE: Duration = Duration::from_millis(50);
/// Each member adds this time to the interval between routine calls. So all members together make at most ten such
/// calls a second.
const PAUSE_PER_MEMBER: Duration = Duration::from_millis(100);

/// The kind of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Read,
    Check,
    Write(Purpose),
}

/// A call, and when it is due.
pub(super) type Planned = (Instant, Step);

/// The purpose for which a node needs the witness.
#[derive(Clone, Copy, Debug)]
pub(super) enum Role {
    /// The node leads. It has no renewal while the record is not its own.
    Leader { renewal: Option<Renewal> },
    /// The voter may soon have to lead or to take over, so it needs the present record.
    Seeker { is_seated: bool },
    /// The voter has a leader that keeps its mandate. It reads only while it has a doubt about its record.
    Follower { doubt: Option<Doubt> },
    /// The observer has no seeds and hears no leader. It has known its record since this instant.
    Observer { unchanged_since: Instant },
}

/// The next write of a leader.
#[derive(Clone, Copy, Debug)]
pub(super) struct Renewal {
    pub(super) purpose: Purpose,
    /// When the last write was sent. `None` if the leader lacks a mandate, or has to change the standby.
    pub(super) written_at: Option<Instant>,
    pub(super) has_unwritten_runs: bool,
}

/// The reason of a follower to read.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Doubt {
    pub(super) since: Instant,
    /// Whether the read cannot wait for its turn.
    pub(super) is_urgent: bool,
}

/// The effect of a node's departure on its calls.
#[derive(Clone, Copy, Debug)]
pub(super) enum Departure {
    /// The node makes no call. A write that lands after the read of its successor would cost that successor a second
    /// read and write.
    Silent,
    /// The node makes only this write.
    LastWrite(Purpose),
}

/// The calls in a row that had no success.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Misses {
    pub(super) count: u32,
    pub(super) last_at: Instant,
    /// `None` if the node has only lost races.
    pub(super) failing_since: Option<Instant>,
}

/// The intervals between the calls of one node.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pace {
    /// Interval between the writes of a leader.
    write: Duration,
    /// Interval at which all members together make few calls.
    crowd: Duration,
    /// The longest interval of a node that needs the record.
    slowest: Duration,
    offset: u8,
}

impl Pace {
    /// `offset` is a number that differs between nodes.
    pub(super) fn new(config: &Config, members: usize, offset: u8) -> Self {
        Self {
            write: config.max_ttl / 10,
            crowd: PAUSE_PER_MEMBER * u32::try_from(members).unwrap_or(u32::MAX),
            slowest: timeout(config),
            offset,
        }
    }

    /// Returns the interval between the calls of a node that does not need the record now.
    fn routine(self) -> Duration {
        self.spread(self.write.max(self.crowd))
    }

    /// Adds up to a quarter to a time. Nodes with the same failure then call at different times.
    fn spread(self, time: Duration) -> Duration {
        time + time * u32::from(self.offset) / 1024
    }
}

/// All that the next call depends on.
#[derive(Clone, Copy, Debug)]
pub(super) struct Facts {
    pub(super) now: Instant,
    pub(super) pace: Pace,
    pub(super) role: Role,
    /// When the node last learned the content of the witness. `None` if it has to read first.
    pub(super) known_at: Option<Instant>,
    pub(super) is_empty: bool,
    /// Whether the node has checked its right to write.
    pub(super) may_write: bool,
    pub(super) may_take_over: bool,
    pub(super) misses: Misses,
    pub(super) departure: Option<Departure>,
    /// The timers of the node, if it is the seat that does not lead a group of two.
    pub(super) watch: Option<Watch>,
}

/// Returns the next call. A call whose time has passed is due at once.
pub(super) fn next_call(facts: &Facts) -> Option<Planned> {
    let Some(known_at) = facts.known_at else {
        return Some((facts.misses.last_at + pause(facts), Step::Read));
    };
    let as_standby = facts.watch.map(|watch| as_standby(facts.pace, known_at, watch));
    let calls = as_standby.into_iter().chain(in_role(facts, known_at));
    calls.min_by_key(|&(at, _)| at.max(facts.now))
}

fn as_standby(pace: Pace, known_at: Instant, watch: Watch) -> Planned {
    let next_read = known_at + pace.write.min(STANDBY_INTERVAL);
    match watch.promotes_at {
        _ if known_at < watch.heard_at => (next_read.min(watch.suspects_at), Step::Read),
        Some(at) if at <= next_read => (at, Step::Write(Purpose::Promote)),
        _ => (next_read, Step::Read),
    }
}

fn in_role(facts: &Facts, known_at: Instant) -> Option<Planned> {
    let Facts { now, pace, .. } = *facts;
    match (facts.role, facts.departure) {
        (Role::Observer { unchanged_since }, _) => {
            // All observers may look for a leader at once, and for a long time.
            let interval = ((known_at - unchanged_since) / 4).clamp(READ_INTERVAL, pace.slowest);
            Some((known_at + pace.spread(interval.max(pace.crowd)), Step::Read))
        }
        (_, Some(Departure::Silent)) => None,
        (_, Some(Departure::LastWrite(purpose))) => Some((now, Step::Write(purpose))),
        _ if facts.is_empty => Some((now, Step::Write(Purpose::Fill))),
        (Role::Leader { renewal: Some(next) }, None) => Some(renew(facts, known_at, next)),
        (Role::Leader { renewal: None } | Role::Seeker { .. }, None) => Some(seek(facts, known_at)),
        (Role::Follower { .. }, None) if !facts.may_write => Some((now, Step::Check)),
        (Role::Follower { doubt }, None) => {
            let Doubt { since, is_urgent } = doubt?;
            let interval = if is_urgent { Duration::ZERO } else { pace.routine() };
            Some((known_at.max(since) + interval, Step::Read))
        }
    }
}

/// The records of runs only bring the routine write forward. A slow witness gets no further write, because an urgent
/// write would have to wait for it.
fn renew(facts: &Facts, known_at: Instant, renewal: Renewal) -> Planned {
    let at = match renewal.written_at {
        Some(at) if renewal.has_unwritten_runs && known_at - at <= FAST_WRITE => {
            at + facts.pace.write.min(RUNS_INTERVAL)
        }
        Some(at) => at + facts.pace.write,
        None => facts.now,
    };
    (at, Step::Write(renewal.purpose))
}

fn seek(facts: &Facts, known_at: Instant) -> Planned {
    let next_read = known_at + READ_INTERVAL;
    if facts.may_take_over && facts.now < next_read {
        (facts.now, Step::Write(Purpose::TakeOver))
    } else if facts.may_write {
        (next_read, Step::Read)
    } else {
        (facts.now, Step::Check)
    }
}

/// Returns the pause after the last call without success. A leader tries again soon. So do a standby that has to
/// promote itself, and a node that has only lost a race. The longer the witness fails, the less often the other nodes
/// call it.
fn pause(facts: &Facts) -> Duration {
    let Facts { pace, misses, .. } = *facts;
    if misses.count == 0 {
        return Duration::ZERO;
    }
    let second = READ_INTERVAL.min(pace.write);
    let soon = Backoff::new(FIRST_PAUSE, second).delay_after(misses.count - 1);
    let Some(failing_since) = misses.failing_since else {
        return soon;
    };
    let at_most = |longest| pace.spread(((misses.last_at - failing_since) / 4).clamp(second, longest));
    let must_promote = facts.watch.and_then(|watch| watch.promotes_at) == Some(facts.now);
    match facts.role {
        _ if must_promote => second,
        Role::Leader { .. } => soon,
        Role::Seeker { is_seated: true } => at_most(pace.write),
        Role::Seeker { is_seated: false } | Role::Observer { .. } => at_most(pace.slowest),
        Role::Follower { .. } => pace.routine(),
    }
}
