//! Round-trip time and retransmission timeout (RFC 6298), in integer nanoseconds.

use crate::base::Duration;

/// Maximum delay of an acknowledgement that could share a datagram with other frames.
pub(crate) const ACK_DELAY: Duration = Duration::from_micros(500);
/// Timeout before the first measurement, and maximum timeout.
const INITIAL: Duration = Duration::from_millis(250);
const MAX: Duration = Duration::from_secs(2);
/// Minimum margin above the smoothed round-trip time, in nanoseconds. The timers of runtimes are not more precise
/// (RFC 9002, section 6.1.2).
const MARGIN: u64 = 500_000;
/// Minimum time to wait for a transmission that was overtaken, in nanoseconds. A coarse clock measures round trips of 0.
const MIN_REORDERING: u64 = 50_000;
/// Minimum step by which the shortest round-trip time can rise, in nanoseconds. Timeouts can reduce that time to 0.
const MIN_RISE: u64 = 1_000;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Rtt {
    /// Smoothed round-trip time and its variation in nanoseconds, once measured.
    measured: Option<(u64, u64)>,
    /// Shortest round-trip time of about the last hundred samples, in nanoseconds.
    shortest: u64,
}

impl Rtt {
    /// Adds a measurement (RFC 6298, sections 2.2 and 2.3).
    pub(crate) fn sample(&mut self, rtt: Duration) {
        // A value above the maximum timeout has the same effect as the maximum. The limit also prevents an overflow
        // below.
        let rtt = u64::try_from(rtt.min(MAX).as_nanos()).unwrap_or(u64::MAX / 8);
        // Rises by 1/128 with each sample, so that it follows a path that has become slower.
        self.shortest = match self.measured {
            None => rtt,
            Some(_) => rtt.min(self.shortest + (self.shortest / 128).max(MIN_RISE)),
        };
        self.measured = Some(match self.measured {
            None => (rtt, rtt / 2),
            Some((smoothed, variation)) => (
                (smoothed * 7 + rtt) / 8,
                (variation * 3 + smoothed.abs_diff(rtt)) / 4,
            ),
        });
    }

    /// Handles a timeout. The last samples may all have waited in a queue that is empty now. If the shortest time
    /// stayed as long, each answer to a retransmission would be taken for an answer to the original.
    pub(crate) const fn on_timeout(&mut self) {
        self.shortest /= 2;
    }

    /// Returns the shortest time after which the acknowledgement of a transmission can be expected.
    pub(crate) const fn shortest(&self) -> Duration {
        Duration::from_nanos(self.shortest)
    }

    pub(crate) fn smoothed(&self) -> Duration {
        self.measured
            .map_or(INITIAL, |(smoothed, _)| Duration::from_nanos(smoothed))
    }

    pub(crate) const fn is_measured(&self) -> bool {
        self.measured.is_some()
    }

    /// Returns the age at which a transmission counts as lost if a later one was acknowledged (RFC 9002, section
    /// 6.1.2).
    pub(crate) fn loss_delay(&self) -> Duration {
        self.measured.map_or(INITIAL, |(smoothed, variation)| {
            Duration::from_nanos(smoothed + (smoothed / 8).max(variation * 4).max(MIN_REORDERING))
        })
    }

    /// Returns the timeout after `backoff` timeouts in a row. The peer may delay its acknowledgement, so this delay
    /// is added (RFC 9002, section 6.2.1).
    pub(crate) fn timeout(&self, backoff: u32) -> Duration {
        let base = match self.measured {
            None => INITIAL,
            Some((smoothed, variation)) => {
                Duration::from_nanos(smoothed + MARGIN.max(variation * 4)) + ACK_DELAY
            }
        };
        base.saturating_mul(1 << backoff.min(10)).min(MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeout_follows_measurements_and_doubles_up_to_maximum() {
        let mut rtt = Rtt::default();
        assert_eq!(rtt.timeout(0), INITIAL);
        assert_eq!(rtt.timeout(1), INITIAL * 2);
        for _ in 0..100 {
            rtt.sample(Duration::from_millis(1));
        }
        assert_eq!(rtt.timeout(0).as_micros(), 2000);
        assert_eq!(rtt.timeout(40), MAX);
        rtt.sample(Duration::MAX);
        assert!(rtt.timeout(0) > Duration::from_millis(500));
    }

    #[test]
    fn shortest_time_recovers_after_many_timeouts() {
        let (mut rtt, path) = (Rtt::default(), Duration::from_millis(1));
        rtt.sample(path);
        (0..64).for_each(|_| rtt.on_timeout());
        assert_eq!(rtt.shortest(), Duration::ZERO);
        (0..500).for_each(|_| rtt.sample(path));
        assert_eq!(rtt.shortest(), path);
    }
}
