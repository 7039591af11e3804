//! Exponential backoff.

use super::Duration;

/// The delay before a retry, which doubles with each retry up to a maximum.
///
/// To start over, assign the initial value again. The default has no delay.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Backoff {
    delay: Duration,
    max: Duration,
}

impl Backoff {
    /// Creates a backoff that starts at `first` and doubles up to `max`.
    pub const fn new(first: Duration, max: Duration) -> Self {
        Self { delay: first, max }
    }

    /// Returns the delay before the next retry.
    pub const fn delay(&self) -> Duration {
        self.delay
    }

    /// Returns the delay before the next retry, and doubles it for the one after that.
    pub fn advance(&mut self) -> Duration {
        let delay = self.delay;
        self.delay = self.delay_after(1);
        delay
    }

    /// Returns the delay after this many doublings, for callers that count their retries anyway.
    pub fn delay_after(&self, doublings: u32) -> Duration {
        let factor = 2_u32.saturating_pow(doublings);
        self.delay.saturating_mul(factor).min(self.max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(1));

    #[test]
    fn delay_doubles_up_to_the_maximum() {
        let mut backoff = BACKOFF;
        for (doublings, millis) in (0..).zip([200, 400, 800, 1000, 1000]) {
            let expected = Duration::from_millis(millis);
            assert_eq!(backoff.delay(), expected);
            assert_eq!(backoff.advance(), expected);
            assert_eq!(BACKOFF.delay_after(doublings), expected);
        }
    }

    #[test]
    fn many_doublings_do_not_overflow() {
        assert_eq!(BACKOFF.delay_after(u32::MAX), Duration::from_secs(1));

        let unbounded = Backoff::new(Duration::MAX, Duration::MAX);
        assert_eq!(unbounded.delay_after(u32::MAX), Duration::MAX);
    }
}
