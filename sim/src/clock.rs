//! A host's steady clock and wall clock, as functions of true time.

use quorate_core::{Duration, Instant, WallTime};

/// The default wall clock at true time 0: 2026-01-01 UTC.
pub(crate) const WALL_ORIGIN: WallTime = WallTime::from_unix_micros(1_767_225_600_000_000);
/// Rate of a correct clock, in billionths of true time.
const TRUE_RATE: u64 = 1_000_000_000;

/// A clock that is correct until its rate changes or it jumps. It never goes back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Clock {
    /// The true time at which the rate was last set.
    since: Instant,
    /// The clock's reading at `since`, plus all later jumps.
    reading: Instant,
    /// The rate from `since` on, in billionths of true time.
    rate: u64,
    /// What a correct wall clock shows at true time 0.
    wall_origin: WallTime,
    /// Error of the wall clock, in microseconds.
    wall_error: i64,
    /// Drift of the wall clock in parts per million, and the true time at which it began.
    slew_ppm: i32,
    slewed_since: Instant,
}

impl Default for Clock {
    fn default() -> Self {
        Self::new(WALL_ORIGIN)
    }
}

impl Clock {
    pub(crate) const fn new(wall_origin: WallTime) -> Self {
        Self {
            since: Instant::ZERO,
            reading: Instant::ZERO,
            rate: TRUE_RATE,
            wall_origin,
            wall_error: 0,
            slew_ppm: 0,
            slewed_since: Instant::ZERO,
        }
    }

    /// Returns the time on the clock at this true time.
    #[inline]
    pub fn read(&self, now: Instant) -> Instant {
        let elapsed = now.saturating_since(self.since);
        if self.rate == TRUE_RATE {
            return self.reading + elapsed;
        }

        let reading = elapsed.as_nanos() * u128::from(self.rate) / u128::from(TRUE_RATE);
        self.reading + Duration::from_nanos(u64::try_from(reading).unwrap_or(u64::MAX))
    }

    /// Returns the earliest true time at which the clock reads `at` or later, or `None` if the clock has
    /// stopped before `at`.
    #[inline]
    pub fn due(&self, at: Instant) -> Option<Instant> {
        let ahead = at.saturating_since(self.reading);
        if self.rate == TRUE_RATE || ahead.is_zero() {
            return Some(self.since + ahead);
        }
        if self.rate == 0 {
            return None;
        }

        // Round up, because `read` rounds down and a timer must not fire early.
        let elapsed = (ahead.as_nanos() * u128::from(TRUE_RATE)).div_ceil(u128::from(self.rate));
        Some(self.since + Duration::from_nanos(u64::try_from(elapsed).unwrap_or(u64::MAX)))
    }

    /// Makes the clock drift by `ppm` parts per million from now on. `None` stops the clock.
    pub(crate) fn set_rate(&mut self, now: Instant, ppm: Option<i32>) {
        let rate = match ppm {
            Some(ppm) => {
                // Clamp the rate to a thousandth of the correct one, so that only `None` stops the clock.
                let rate = TRUE_RATE as i64 + i64::from(ppm) * 1_000;
                rate.max(TRUE_RATE as i64 / 1_000) as u64
            }
            None => 0,
        };

        self.reading = self.read(now);
        self.since = now;
        self.rate = rate;
    }

    /// Returns the time on the wall clock at this true time.
    #[inline]
    pub const fn wall(&self, now: Instant) -> WallTime {
        let micros = self.wall_origin.as_unix_micros() + now.as_nanos() / 1_000;
        let slewed_millis = now.saturating_since(self.slewed_since).as_nanos() as u64 / 1_000_000;
        let slewed = slewed_millis.cast_signed() * self.slew_ppm as i64 / 1_000;
        WallTime::from_unix_micros(micros.saturating_add_signed(self.wall_error + slewed))
    }

    /// Makes the wall clock drift by `ppm` parts per million. A change discards the drift so far.
    pub(crate) const fn set_slew(&mut self, now: Instant, ppm: i32) {
        if ppm != self.slew_ppm {
            self.slew_ppm = ppm;
            self.slewed_since = now;
        }
    }

    pub(crate) const fn set_wall_error(&mut self, micros: i64) {
        self.wall_error = micros;
    }

    pub(crate) fn jump(&mut self, by: Duration) {
        self.reading += by;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(millis: u64) -> Instant {
        Instant::from_millis(millis)
    }

    #[test]
    fn clock_is_continuous_when_its_rate_changes() {
        let mut clock = Clock::default();
        assert_eq!(clock.read(ms(5)), ms(5));
        clock.set_rate(ms(1_000), Some(500_000));
        assert_eq!(clock.read(ms(1_000)), ms(1_000));
        assert_eq!(clock.read(ms(3_000)), ms(4_000));
        clock.jump(Duration::from_secs(1));
        assert_eq!(clock.read(ms(3_000)), ms(5_000));
        clock.set_rate(ms(3_000), None);
        assert_eq!(clock.read(ms(9_000)), ms(5_000));
        assert_eq!(clock.due(ms(5_001)), None);
        assert!(clock.due(ms(5_000)).is_some_and(|due| due <= ms(9_000)));
        clock.set_rate(ms(9_000), Some(0));
        assert_eq!(clock.read(ms(9_500)), ms(5_500));
    }

    #[test]
    fn due_time_is_exact_to_the_nanosecond() {
        for ppm in [-999_000, -10_000, -7, 0, 3, 10_000, 777_777] {
            let mut clock = Clock::default();
            clock.set_rate(ms(17), Some(ppm));
            for ahead in [1, 999, 1_000_003, 5_000_000_007] {
                let at = Instant::from_nanos(ms(17).as_nanos() + ahead);
                let due = clock.due(at).unwrap();
                assert!(clock.read(due) >= at, "{ppm} ppm, {ahead} ns ahead");
                let before = Instant::from_nanos(due.as_nanos() - 1);
                assert!(clock.read(before) < at, "{ppm} ppm, {ahead} ns ahead");
            }
        }
    }
}
