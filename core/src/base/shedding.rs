//! Load shedding: how long a request may wait in a queue, at its sender or its receiver.
//!
//! Under overload, a plain queue grows until every request times out shortly after its handler takes it, and
//! all the work is wasted. We therefore refuse a request while its caller can still be told that it has not
//! run. The limit starts out long, to let bursts through, and is short while the overload lasts (Maurer,
//! "Fail at Scale", ACM Queue 13(8), 2015).

use crate::base::{Duration, Instant};
use crate::log::debug;

/// Minimum time for which a queue counts as overloaded after a request has failed in it.
const MEMORY: Duration = Duration::from_secs(5);
/// An overload also lasts this many times as long as the latest request took, because a slow handler causes
/// few refusals.
const MEMORY_STEPS: u32 = 10;

/// The load shedding state of one queue.
#[derive(Clone, Copy, Debug, Default)]
pub struct Shedding {
    /// When a failure last started or prolonged an overload.
    failed_at: Option<Instant>,
    /// The largest time budget among the requests that have failed in the current overload.
    failed_budget: Duration,
    /// How long the handler took for its latest request.
    step: Duration,
}

impl Shedding {
    /// Returns when to check a waiting request again, or `None` if it has to be refused now.
    ///
    /// A request's budget is the time that it had left when it `entered` the queue. It may wait for four
    /// fifths of its budget, or for a quarter while the queue is overloaded. So that an impatient caller
    /// cannot harm the others, an overload only affects requests whose budget is at most twice that of a
    /// request that failed.
    pub fn next_check(&self, now: Instant, entered: Instant, deadline: Instant) -> Option<Instant> {
        let budget = deadline - entered;
        // The cast is lossless, because an `Instant` has 64 bits.
        let budget_nanos = budget.as_nanos() as u64;

        let short_limit = entered + Duration::from_nanos(budget_nanos / 4);
        if now < short_limit {
            return Some(short_limit);
        }

        if self.is_overloaded(now) && budget / 2 <= self.failed_budget {
            return None;
        }

        let long_limit = deadline - Duration::from_nanos(budget_nanos / 5);
        (now < long_limit).then_some(long_limit)
    }

    fn is_overloaded(&self, now: Instant) -> bool {
        let memory = MEMORY.max(self.step.saturating_mul(MEMORY_STEPS));
        self.failed_at.is_some_and(|at| now < at + memory)
    }

    /// Records that a request timed out, or was refused for waiting too long. `time` is what it had left when
    /// it entered the queue.
    pub fn on_failure(&mut self, now: Instant, time: Duration) {
        if !self.is_overloaded(now) {
            debug!("messaging", timeout = ?time, "starting to shed requests");
            self.failed_budget = time;
        }

        // A much more impatient request does not prolong the overload.
        if self.failed_budget / 2 <= time {
            self.failed_at = Some(now);
            self.failed_budget = self.failed_budget.max(time);
        }
    }

    /// Records how long the handler took for a request.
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
