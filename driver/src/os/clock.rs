//! The operating system's clocks.

use crate::io::SteadyClock;
use quorate_core::{Duration, Instant, WallTime};
use std::time::SystemTime;

/// A monotonic clock that keeps running while the machine is suspended.
///
/// | system | clock |
/// |---|---|
/// | Linux, Android | `CLOCK_BOOTTIME` |
/// | macOS, iOS | `CLOCK_MONOTONIC`, which runs during sleep there |
/// | other Unix | `CLOCK_MONOTONIC`; **stops** during suspension on most of them |
/// | Windows | the performance counter (std's `Instant`), which runs during suspension |
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    #[cfg(not(unix))]
    origin: std::time::Instant,
}

impl Clock {
    /// Creates the clock.
    #[allow(
        clippy::new_without_default,
        reason = "on some platforms, creating a clock sets its origin"
    )]
    pub fn new() -> Self {
        Self {
            #[cfg(not(unix))]
            origin: std::time::Instant::now(),
        }
    }

    /// Returns the current time of this clock.
    pub fn now(&self) -> Instant {
        Instant::from_nanos(u64::try_from(self.since_origin().as_nanos()).unwrap_or(u64::MAX))
    }

    #[cfg(unix)]
    fn since_origin(&self) -> Duration {
        use rustix::time::{ClockId, clock_gettime};

        #[cfg(any(target_os = "linux", target_os = "android"))]
        const CLOCK: ClockId = ClockId::Boottime;
        #[cfg(not(any(target_os = "linux", target_os = "android")))]
        const CLOCK: ClockId = ClockId::Monotonic;

        let time = clock_gettime(CLOCK);
        // Neither value is negative, because this clock counts from boot.
        Duration::new(
            u64::try_from(time.tv_sec).unwrap_or(0),
            u32::try_from(time.tv_nsec).unwrap_or(0),
        )
    }

    #[cfg(not(unix))]
    fn since_origin(&self) -> Duration {
        self.origin.elapsed()
    }

    /// Returns the current wall-clock time.
    pub fn wall(&self) -> WallTime {
        let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        let micros = since.map_or(0, |since| u64::try_from(since.as_micros()).unwrap_or(u64::MAX));
        WallTime::from_unix_micros(micros)
    }
}

impl SteadyClock for Clock {
    fn now(&self) -> Instant {
        Self::now(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_runs_as_fast_as_system_clock() {
        let clock = Clock::new();
        let (std_start, start) = (std::time::Instant::now(), clock.now());
        std::thread::sleep(Duration::from_millis(20));
        let (elapsed, std_elapsed) = (clock.now().saturating_since(start), std_start.elapsed());
        assert!(elapsed >= Duration::from_millis(20) && elapsed <= std_elapsed + Duration::from_millis(20));
    }

    #[test]
    fn wall_clock_returns_plausible_time() {
        assert!(Clock::new().wall().as_unix_micros() > 1_700_000_000_000_000);
    }
}
