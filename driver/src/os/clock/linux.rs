//! A clock that counts suspends and that no time daemon can slew. Linux has none that does both.
//!
//! `CLOCK_BOOTTIME` counts suspends, but follows the daemon. chrony corrects a large offset by changing its rate by
//! up to a twelfth (`maxslewrate`), more than the default `drift_permille` allows. `CLOCK_MONOTONIC_RAW` keeps its
//! rate, but stops during a suspend. So this adds the suspended time to it.

use crate::sync::{GlobalI64, Ordering};
use rustix::time::ClockId;

/// The reading at the boot: a year. In a time namespace, the raw clock can be negative by as much as it lags behind.
const AT_BOOT: i64 = 365 * 24 * 3600 * 1_000_000_000;

/// `CLOCK_MONOTONIC_RAW` plus the time for which the machine has been suspended.
pub(super) struct UnslewedClock {
    /// The best estimate of that time so far, in nanoseconds. It can be negative, because a time namespace shifts
    /// each clock separately.
    suspended: GlobalI64,
}

impl UnslewedClock {
    pub(super) const fn new() -> Self {
        Self {
            suspended: GlobalI64::new(i64::MIN),
        }
    }

    /// Returns the time in nanoseconds. `read` does the same for one of the system's clocks.
    pub(super) fn now(&self, mut read: impl FnMut(ClockId) -> i64) -> i64 {
        // These two clocks are slewed alike, and differ only by the suspended time. A pause between the readings
        // makes the estimate too low, never too high, so the highest one is the best.
        let estimate = read(ClockId::Boottime) - read(ClockId::Monotonic);

        // Every lease check comes here, so write to the shared value only if it changes.
        let known = self.suspended.load(Ordering::Relaxed);
        let suspended = if estimate > known {
            self.suspended
                .fetch_max(estimate, Ordering::Relaxed)
                .max(estimate)
        } else {
            known
        };

        // This reading comes last, so it includes any pause that the estimate lacks.
        AT_BOOT + read(ClockId::MonotonicRaw) + suspended
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: i64 = 1_000_000_000;

    /// The three clocks of a kernel.
    #[derive(Default)]
    struct Kernel {
        awake: i64,
        slewed: i64,
        suspended: i64,
    }

    impl Kernel {
        /// Reads the clock under test in a thread that is paused for this long after each system call.
        fn read(&mut self, clock: &UnslewedClock, pause: i64) -> i64 {
            clock.now(|id| {
                let time = match id {
                    ClockId::MonotonicRaw => self.awake,
                    ClockId::Monotonic => self.awake + self.slewed,
                    _ => self.awake + self.slewed + self.suspended,
                };
                self.awake += pause;
                time
            })
        }
    }

    #[test]
    fn slewing_does_not_change_the_rate() {
        for slewed in [SECOND, -SECOND] {
            let mut kernel = Kernel::default();
            let clock = UnslewedClock::new();
            let start = kernel.read(&clock, 0);
            kernel.awake += 12 * SECOND;
            kernel.slewed += slewed;
            assert_eq!(kernel.read(&clock, 0) - start, 12 * SECOND);
        }
    }

    #[test]
    fn reading_lies_within_the_call_despite_suspends_and_pauses() {
        let mut kernel = Kernel::default();
        let clock = UnslewedClock::new();
        for suspend in [0, 1, 0, 3600 * SECOND, 0] {
            kernel.suspended += suspend;
            for pause in [SECOND, 0, 30, 5 * SECOND] {
                let before = kernel.awake + kernel.suspended;
                let time = kernel.read(&clock, pause) - AT_BOOT;
                assert!((before..=kernel.awake + kernel.suspended).contains(&time));
            }
        }
    }
}
