//! How long a request may wait in a queue, at its sender or at its receiver.
//!
//! Under overload, a plain queue grows until each request times out shortly after its handler has taken it. Then all work
//! is wasted. So a request is refused while its caller can still learn that it has not run. The limit is long at first,
//! which lets a burst through, and short while the overload lasts (Maurer, "Fail at Scale", ACM Queue 13(8), 2015).

use crate::base::{Duration, Instant};
use crate::log::debug;

/// Minimum time for which a queue counts as overloaded after a request has failed in it.
const MEMORY: Duration = Duration::from_secs(5);
/// A slow handler causes few refusals. So the overload also lasts for this many times the duration of the latest request.
const MEMORY_STEPS: u32 = 10;

/// The recent history of one queue.
#[derive(Clone, Copy, Debug, Default)]
pub struct Shedding {
    failed_at: Option<Instant>,
    /// The most time that a request had which has failed in the present overload.
    failed_time: Duration,
    /// The time that the handler has needed for its latest request.
    step: Duration,
}

impl Shedding {
    /// Returns when to check a waiting request again, or `None` if it has to be refused now.
    ///
    /// The request may wait for four fifths of the time that it had left when it `entered` the queue, or for a quarter
    /// while the queue is overloaded. An overload counts only for requests with at most twice the time of a failed request,
    /// so that an impatient caller harms no other.
    pub fn next_check(&self, now: Instant, entered: Instant, deadline: Instant) -> Option<Instant> {
        let time = (deadline - entered).as_nanos() as u64; // an `Instant` has 64 bits
        let short_limit = entered + Duration::from_nanos(time / 4);
        let long_limit = deadline - Duration::from_nanos(time / 5);
        if now < short_limit {
            return Some(short_limit);
        }
        let is_strict = self.is_overloaded(now) && (deadline - entered) / 2 <= self.failed_time;
        (now < long_limit && !is_strict).then_some(long_limit)
    }

    fn is_overloaded(&self, now: Instant) -> bool {
        let memory = MEMORY.max(self.step.saturating_mul(MEMORY_STEPS));
        self.failed_at.is_some_and(|at| now < at + memory)
    }

    /// Records that a request was refused for its age, or has timed out. It had this `time` left when it entered the queue.
    pub fn on_failure(&mut self, now: Instant, time: Duration) {
        if !self.is_overloaded(now) {
            debug!("messaging", timeout = ?time, "starting to shed requests");
            self.failed_time = time;
        }
        if self.failed_time / 2 <= time {
            self.failed_at = Some(now);
            self.failed_time = self.failed_time.max(time);
        }
    }

    /// Records the time that the handler has needed for a request.
    pub fn on_step(&mut self, now: Instant, step: Duration) {
        // A slow step must not revive an overload that has ended.
        if !self.is_overloaded(now - step) {
            self.failed_at = None;
        }
        self.step = step;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(seconds: u64) -> Instant {
        Instant::from_millis(seconds * 1000)
    }

    /// Returns whether a request with a timeout of 20 s is refused after a wait of 6 s.
    fn is_strict(shedding: &Shedding, now: u64) -> bool {
        shedding.next_check(at(now), at(now - 6), at(now + 14)).is_none()
    }

    #[test]
    fn request_waits_for_four_fifths_of_its_time() {
        let check = |now| Shedding::default().next_check(at(now), at(100), at(120));
        assert_eq!(
            [100, 105, 115, 116].map(check),
            [Some(at(105)), Some(at(116)), Some(at(116)), None]
        );
    }

    #[test]
    fn limit_is_short_for_five_seconds_or_ten_steps_after_a_failure() {
        let mut shedding = Shedding::default();
        shedding.on_failure(at(100), Duration::from_secs(20));
        assert_eq!([104, 105].map(|now| is_strict(&shedding, now)), [true, false]);
        shedding.on_step(at(102), Duration::from_secs(2));
        assert_eq!([119, 120].map(|now| is_strict(&shedding, now)), [true, false]);
        shedding.on_step(at(200), Duration::from_secs(60));
        assert!(!is_strict(&shedding, 200));
    }

    #[test]
    fn impatient_request_neither_starts_nor_prolongs_an_overload() {
        let mut shedding = Shedding::default();
        shedding.on_failure(at(100), Duration::from_secs(9));
        assert!(!is_strict(&shedding, 100));
        shedding.on_failure(at(101), Duration::from_secs(20));
        shedding.on_failure(at(104), Duration::from_secs(9));
        assert_eq!([105, 106].map(|now| is_strict(&shedding, now)), [true, false]);
    }
}
