//! The durations of many operations, in a form that a process can send to its parent.

use core::time::Duration;
use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

/// With this precision, the middle of a bucket differs from each of its values by at most 0.4 %.
const SIGNIFICANT_DIGITS: u8 = 2;

/// The value in nanoseconds and the count of each non-empty bucket.
type Buckets = Vec<(u64, u64)>;

/// A histogram of nanoseconds.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(from = "Buckets", into = "Buckets")]
pub(crate) struct Latencies(Histogram<u64>);

impl Default for Latencies {
    fn default() -> Self {
        Self(Histogram::new_with_max(u64::MAX, SIGNIFICANT_DIGITS).expect("the constant bounds are valid"))
    }
}

impl Latencies {
    pub(crate) fn record(&mut self, duration: Duration) {
        self.0
            .saturating_record(duration.as_nanos().try_into().unwrap_or(u64::MAX));
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        self.0
            .add(&other.0)
            .expect("both histograms have the same bounds");
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the given quantile (0 to 1) in microseconds, or `None` if nothing was recorded.
    pub(crate) fn micros_at(&self, quantile: f64) -> Option<f64> {
        if self.is_empty() {
            return None;
        }
        let nanos = self.0.median_equivalent(self.0.value_at_quantile(quantile));
        Some(nanos as f64 / 1000.0)
    }
}

impl From<Buckets> for Latencies {
    fn from(buckets: Buckets) -> Self {
        let mut latencies = Self::default();
        for (nanos, count) in buckets {
            latencies.0.saturating_record_n(nanos, count);
        }
        latencies
    }
}

impl From<Latencies> for Buckets {
    fn from(latencies: Latencies) -> Self {
        let buckets = latencies.0.iter_recorded();
        buckets
            .map(|bucket| (bucket.value_iterated_to(), bucket.count_at_value()))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(nanos: impl IntoIterator<Item = u64>) -> Latencies {
        let mut latencies = Latencies::default();
        nanos
            .into_iter()
            .for_each(|nanos| latencies.record(Duration::from_nanos(nanos)));
        latencies
    }

    #[test]
    fn quantile_is_the_nearest_rank() {
        assert_eq!(of([]).micros_at(0.5), None);
        let latencies = of(1..=100);
        for (quantile, micros) in [
            (0.0, 0.001),
            (0.5, 0.05),
            (0.505, 0.051),
            (0.99, 0.099),
            (1.0, 0.1),
        ] {
            assert_eq!(latencies.micros_at(quantile), Some(micros));
        }
    }

    #[test]
    fn error_is_within_the_documented_bound() {
        for nanos in [256, 257, 65_536, 99_999, 1 << 40, (1 << 40) + 12_345] {
            let measured = of([nanos]).micros_at(0.5).expect("one value") * 1000.0;
            assert!(
                (measured / nanos as f64 - 1.0).abs() <= 0.004,
                "{nanos} became {measured}"
            );
        }
    }

    #[test]
    fn merge_equals_recording_all_values() {
        let mut merged = of([10]);
        merged.merge(&of([20, 30]));
        assert_eq!(Buckets::from(merged), [(10, 1), (20, 1), (30, 1)]);
    }

    #[test]
    fn json_restores_the_histogram() -> serde_json::Result<()> {
        let latencies = of([3, 3, 1 << 20, 1 << 60]);
        let json = serde_json::to_string(&latencies)?;
        let restored: Latencies = serde_json::from_str(&json)?;
        assert_eq!(Buckets::from(restored), Buckets::from(latencies));
        Ok(())
    }
}
