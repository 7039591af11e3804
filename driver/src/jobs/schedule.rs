//! The times for which a job's runs are planned.

#[cfg(feature = "cron")]
mod cron;

use super::step::Timetable;
use crate::time::{micros, system_time};
use quorate_core::{Duration, WallTime};
use std::time::SystemTime;

/// When a [`Job`](crate::Job) runs.
///
/// A [`Duration`] converts into a schedule whose runs are planned for the multiples of that period since
/// 1970-01-01 UTC, so all replicas agree on them. One hour means on the hour, and one day means midnight UTC.
/// A period must be at least 1 ms, and is rounded down to whole microseconds.
///
/// For local times and calendar days, enable the `cron` feature and use `Schedule::cron`.
#[derive(Clone, Debug)]
pub struct Schedule(Kind);

#[derive(Clone, Debug, PartialEq)]
enum Kind {
    Period(Duration),
    #[cfg(feature = "cron")]
    Cron(Box<cron::Cron>),
}

/// Why a schedule is invalid.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ScheduleError {
    /// A cron expression is invalid, or matches no date.
    #[error(
        "invalid cron expression {expression:?} ({reason}); the fields are second (optional), minute, hour, \
         day, month and weekday, as in \"30 2 * * MON-FRI\""
    )]
    #[non_exhaustive]
    Cron {
        /// The expression.
        expression: String,
        /// What is wrong with the expression.
        reason: String,
    },
    /// No time zone has this name.
    #[error("unknown time zone {0:?}; use an IANA name such as \"Europe/Berlin\" or \"UTC\"")]
    TimeZone(String),
}

/// Prints the same text as `Display`, because this is what users see when `main` returns the error.
impl std::fmt::Debug for ScheduleError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Display::fmt(self, f)
    }
}

impl From<Duration> for Schedule {
    fn from(period: Duration) -> Self {
        Self(Kind::Period(period))
    }
}

impl Schedule {
    /// Returns the time of the first run after `time`, or `None` if there is no such run or the period is
    /// zero.
    pub fn next_after(&self, time: SystemTime) -> Option<SystemTime> {
        self.after(time.into()).and_then(system_time)
    }

    pub(super) fn is_same(&self, other: &Self) -> bool {
        self.0 == other.0
    }

    /// Returns the period, or `None` for a cron schedule.
    pub(crate) const fn period(&self) -> Option<Duration> {
        match self.0 {
            Kind::Period(period) => Some(period),
            #[cfg(feature = "cron")]
            Kind::Cron(_) => None,
        }
    }
}

impl Timetable for Schedule {
    fn after(&self, time: WallTime) -> Option<WallTime> {
        match &self.0 {
            Kind::Period(period) => {
                let latest = self.latest(time)?.as_unix_micros();
                let next = latest.checked_add(micros(*period))?;
                Some(WallTime::from_unix_micros(next))
            }
            #[cfg(feature = "cron")]
            Kind::Cron(cron) => cron.after(time),
        }
    }

    fn latest(&self, time: WallTime) -> Option<WallTime> {
        match &self.0 {
            Kind::Period(period) => {
                let time = time.as_unix_micros();
                let into_period = time.checked_rem(micros(*period))?;
                Some(WallTime::from_unix_micros(time - into_period))
            }
            #[cfg(feature = "cron")]
            Kind::Cron(cron) => cron.latest(time),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_are_multiples_of_period() {
        let at = WallTime::from_unix_micros;
        let around = |period, time| {
            let schedule = Schedule::from(period);
            (schedule.latest(at(time)), schedule.after(at(time)))
        };
        let period = Duration::from_millis(1);
        assert_eq!(around(period, 2_999), (Some(at(2_000)), Some(at(3_000))));
        assert_eq!(around(period, 3_000), (Some(at(3_000)), Some(at(4_000))));
        assert_eq!(around(period, u64::MAX).1, None);
        assert_eq!(around(Duration::ZERO, 7), (None, None));
        assert_eq!(around(Duration::MAX, 7).0, Some(at(0)));
    }
}
