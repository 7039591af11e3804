//! Decides how much drift a node allows for, by comparing its monotonic clock with its wall clock.
//!
//! Leases use the monotonic clock, which no time daemon corrects. A daemon does correct the wall clock, so if
//! the two run apart, either the first is faulty or the second is being slewed. The node cannot tell which.
//!
//! See `docs/design/safety.md#two-clocks`.

use crate::base::{Duration, Instant, WallTime};
use crate::status::ConsensusProblem;

/// Minimum length of a sample, which makes the error of a reading negligible.
const SAMPLE: Duration = Duration::from_millis(500);
/// Number of consecutive samples that must agree. A step of the wall clock spoils one, and a pause between the
/// readings of the two clocks spoils two, in opposite directions.
const SAMPLES: usize = 3;
/// The error of a sample, in parts per million. The wall clock counts whole microseconds.
const NOISE: u64 = 10;
/// A sample that differs by more than this, in parts per million, contains a step of the wall clock. It is
/// three times the rate at which chrony slews by default.
const MAX_DIFFERENCE: u64 = 250_000;
/// How long a wider margin outlasts its cause: longer than any wait that the fault may have shortened.
const AFTERMATH: Duration = Duration::from_mins(10);

/// The drift that a node allows for.
#[derive(Debug)]
pub(crate) struct Drift {
    /// The node's `drift_permille`.
    configured: u16,
    /// The highest drift that the clocks have suggested since they last agreed for [`AFTERMATH`].
    allowed: u16,
    /// When the clocks last ran apart.
    apart_at: Instant,
    /// The clocks at the start of the current sample.
    began: Instant,
    wall_began: WallTime,
    /// How much faster the monotonic clock was in each of the last samples, in parts per million.
    samples: [i64; SAMPLES],
}

impl Drift {
    pub(crate) const fn new(drift_permille: u16, now: Instant, wall: WallTime) -> Self {
        Self {
            configured: drift_permille,
            allowed: drift_permille,
            apart_at: now,
            began: now,
            wall_began: wall,
            samples: [0; SAMPLES],
        }
    }

    /// Returns the drift to allow for, in thousandths.
    pub(crate) const fn permille(&self) -> u16 {
        self.allowed
    }

    /// Returns the problem to report while the clocks run apart.
    pub(crate) fn problem(&self) -> Option<ConsensusProblem> {
        self.excess().map(|_| ConsensusProblem::ClockDrifts {
            drift_permille: self.allowed,
        })
    }

    /// **SAFETY (two clocks)** Takes a reading of both clocks.
    pub(crate) fn compare(&mut self, now: Instant, wall: WallTime) {
        if now - self.began < SAMPLE {
            return;
        }

        let sample = difference(now - self.began, wall.saturating_since(self.wall_began));
        self.began = now;
        self.wall_began = wall;
        self.samples.rotate_left(1);
        self.samples[SAMPLES - 1] = sample.unwrap_or(0);

        if let Some(excess) = self.excess() {
            // Either clock may be the one that is within the configured drift, so the two errors multiply.
            let added = (excess * (1000 + u64::from(self.configured))).div_ceil(1_000_000);
            self.allowed = self.allowed.max(self.configured + added as u16);
            self.apart_at = now;
        } else if now - self.apart_at >= AFTERMATH {
            self.allowed = self.configured;
        }
    }

    /// Returns by how many parts per million the clocks run apart, if all samples show more than the configured
    /// drift in one direction.
    fn excess(&self) -> Option<u64> {
        let mut samples = self.samples;
        samples.sort_unstable();
        let [lowest, middle, highest] = samples;

        let limit = i64::from(self.configured) * 1000 + NOISE as i64;
        (lowest > limit || highest < -limit).then_some(middle.unsigned_abs())
    }
}

/// Returns how much longer `steady` is than `wall`, in parts per million. `None` if the wall clock was stepped.
fn difference(steady: Duration, wall: Duration) -> Option<i64> {
    let apart = steady.abs_diff(wall).as_nanos() * 1_000_000;
    let ppm = u64::try_from(apart.checked_div(wall.as_nanos())?).ok()?;
    if ppm > MAX_DIFFERENCE {
        return None;
    }

    let ppm = ppm.cast_signed();
    Some(if steady > wall { ppm } else { -ppm })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node's two clocks, and what it makes of them.
    struct Clocks {
        drift: Drift,
        now: Instant,
        wall_micros: u64,
    }

    impl Clocks {
        fn new() -> Self {
            let wall_micros = 1_800_000_000_000_000;
            Self {
                drift: Drift::new(10, Instant::ZERO, WallTime::from_unix_micros(wall_micros)),
                now: Instant::ZERO,
                wall_micros,
            }
        }

        /// Lets seconds pass on the wall clock, with a monotonic clock that is this much faster. Returns the
        /// drift that the node then allows for.
        fn run(&mut self, seconds: u32, ppm: i64) -> u16 {
            for _ in 0..seconds {
                self.now += Duration::from_micros(1_000_000_u64.strict_add_signed(ppm));
                self.wall_micros += 1_000_000;
                self.drift
                    .compare(self.now, WallTime::from_unix_micros(self.wall_micros));
            }
            self.drift.permille()
        }
    }

    #[test]
    fn margin_widens_by_the_difference_in_either_direction() {
        for (ppm, expected) in [(0, 10), (10_000, 10), (10_100, 21), (40_000, 51), (83_333, 95)] {
            for ppm in [ppm, -ppm] {
                let mut clocks = Clocks::new();
                assert_eq!(clocks.run(3, ppm), expected, "{ppm}");
                assert_eq!(clocks.drift.problem().is_some(), expected > 10, "{ppm}");
            }
        }
    }

    #[test]
    fn steps_of_the_wall_clock_widen_nothing() {
        let mut clocks = Clocks::new();
        for step in [100_000, -100_000, 3_600_000_000, -3_600_000_000] {
            for _ in 0..2 {
                clocks.wall_micros = clocks.wall_micros.strict_add_signed(step);
                assert_eq!(clocks.run(1, 0), 10, "{step}");
            }
            assert_eq!(clocks.run(1, 0), 10, "{step}");
        }

        // A test may stop the wall clock, or fast-forward it.
        for step in [-1_000_000, 86_400_000_000] {
            for _ in 0..10 {
                clocks.wall_micros = clocks.wall_micros.strict_add_signed(step);
                assert_eq!(clocks.run(1, 0), 10, "{step}");
            }
        }
    }

    #[test]
    fn widest_margin_outlasts_the_problem_by_ten_minutes() {
        let mut clocks = Clocks::new();
        clocks.run(3, 40_000);
        assert_eq!(clocks.run(1000, 20_000), 51);

        assert_eq!(clocks.run(599, 0), 51);
        assert_eq!(clocks.drift.problem(), None);
        assert_eq!(clocks.run(1, 0), 10);
    }
}
