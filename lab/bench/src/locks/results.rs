//! Results of `quorate-bench locks`.

use crate::args::LockCase;
use crate::output::round;
use crate::protocol::Slice;
use crate::spread::Spread;
use core::time::Duration;
use serde::{Serialize, Serializer};

/// The result of a case. The field names are part of the command's interface. `docs/guide/benchmarks.md` explains them.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct LockResult {
    #[serde(serialize_with = "name")]
    pub(super) case: LockCase,
    #[serde(flatten)]
    pub(super) values: Values,
}

// serde calls this function with a reference.
#[allow(clippy::trivially_copy_pass_by_ref)]
fn name<S: Serializer>(case: &LockCase, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(case.name())
}

#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(untagged)]
pub(super) enum Values {
    Rate(Rate),
    Recovery(Recovery),
    Held(Held),
}

/// Clients that acquire and release locks, compared with plain sockets.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(super) struct Rate {
    clients: usize,
    /// Time from the request for a lock until its release.
    median_us: f64,
    median_us_min: f64,
    median_us_max: f64,
    p99_us: f64,
    /// Pairs of acquire and release. If all clients use one lock, these are hand-overs.
    per_second: f64,
    per_second_min: f64,
    per_second_max: f64,
    errors: u64,
    /// Grants of the busiest client, relative to an even share. Only if all clients use one lock.
    #[serde(skip_serializing_if = "Option::is_none")]
    max_share: Option<f64>,
    #[serde(flatten)]
    cost: Cost,
    baseline_median_us: f64,
    baseline_p99_us: f64,
    baseline_per_second: f64,
    /// `median_us / baseline_median_us`.
    ratio: f64,
    /// `baseline_per_second / per_second`.
    rate_ratio: f64,
}

/// Cost of a pair of acquire and release for all nodes together, including the clients.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub(super) struct Cost {
    pub(super) datagrams_per_pair: Option<f64>,
    /// CPU time. `None` if the nodes share a process.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) cpu_us_per_pair: Option<f64>,
}

impl Rate {
    /// Summarises the slices. `shares` is the number of grants of each client, if all use one lock.
    /// `None` without slices.
    pub(super) fn new(
        clients: usize,
        slices: &[Slice],
        baseline: &[Slice],
        shares: Option<&[u64]>,
        cost: Cost,
    ) -> Option<Self> {
        let spread =
            |slices: &[Slice], field: fn(&Slice) -> f64, digits| Spread::of(slices.iter().map(field), digits);
        let median = spread(slices, |slice| slice.median_us, 1)?;
        let rate = spread(slices, |slice| slice.per_second, 0)?;
        let baseline_median = spread(baseline, |slice| slice.median_us, 1)?.median;
        let baseline_rate = spread(baseline, |slice| slice.per_second, 0)?.median;
        Some(Self {
            clients,
            median_us: median.median,
            median_us_min: median.min,
            median_us_max: median.max,
            p99_us: spread(slices, |slice| slice.p99_us, 1)?.median,
            per_second: rate.median,
            per_second_min: rate.min,
            per_second_max: rate.max,
            errors: slices.iter().map(|slice| slice.errors).sum(),
            max_share: shares.and_then(max_share),
            cost,
            baseline_median_us: baseline_median,
            baseline_p99_us: spread(baseline, |slice| slice.p99_us, 1)?.median,
            baseline_per_second: baseline_rate,
            ratio: round(median.median / baseline_median, 2),
            rate_ratio: round(baseline_rate / rate.median, 2),
        })
    }
}

/// Returns the highest number of grants, relative to an even share: 1 is perfectly even. `None` without grants.
fn max_share(finished: &[u64]) -> Option<f64> {
    let (sum, max) = (finished.iter().sum::<u64>(), *finished.iter().max()?);
    (sum > 0).then(|| round((max * finished.len() as u64) as f64 / sum as f64, 2))
}

/// Time until a lock is granted after an event, such as a failure.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(super) struct Recovery {
    repeats: usize,
    median_us: f64,
    p99_us: f64,
    /// Median and range in milliseconds.
    median_ms: f64,
    min_ms: f64,
    max_ms: f64,
    /// Length of the holder's lease.
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl_ms: Option<u64>,
    /// `max_ms - ttl_ms`.
    #[serde(skip_serializing_if = "Option::is_none")]
    max_over_ttl_ms: Option<f64>,
}

impl Recovery {
    /// Returns `None` without times.
    pub(super) fn new(times: &[Duration], ttl: Option<Duration>) -> Option<Self> {
        let mut sorted: Vec<f64> = times.iter().map(|time| time.as_secs_f64() * 1e6).collect();
        sorted.sort_by(f64::total_cmp);
        // By nearest rank.
        let p99_us = *sorted.get((sorted.len() * 99).div_ceil(100).checked_sub(1)?)?;
        let spread = Spread::of(sorted, 0)?;
        let millis = |micros: f64| round(micros / 1000.0, 2);
        let ttl_ms = ttl.map(|ttl| ttl.as_millis() as u64);
        Some(Self {
            repeats: times.len(),
            median_us: spread.median,
            p99_us: round(p99_us, 0),
            median_ms: millis(spread.median),
            min_ms: millis(spread.min),
            max_ms: millis(spread.max),
            ttl_ms,
            max_over_ttl_ms: ttl_ms.map(|ttl| millis(spread.max - ttl as f64 * 1000.0)),
        })
    }
}

/// A node that holds many locks. Most values are the difference to the same nodes without locks.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(super) struct Held {
    pub(super) locks: usize,
    pub(super) seconds: f64,
    /// Rate of 64 concurrent clients of the node while they acquired the locks.
    pub(super) acquired_per_second: f64,
    /// Datagrams from the holder's node.
    pub(super) renewal_datagrams_per_second: f64,
    pub(super) leader_datagrams_per_second: f64,
    /// Total CPU time of the holder's node, in percent of one core.
    pub(super) cpu_percent: f64,
    pub(super) leader_cpu_percent: f64,
    /// Memory per lock: the mean of all nodes, and the maximum.
    pub(super) bytes_per_lock: f64,
    pub(super) bytes_per_lock_max: f64,
}

/// Cases that are shown in the same table.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Family {
    Rate,
    Recovery,
    Held,
}

impl Family {
    pub(crate) const fn header(self) -> &'static [&'static str] {
        match self {
            Self::Rate => &[
                "locks",
                "clients",
                "median µs",
                "p99 µs",
                "per second",
                "max share",
                "datagrams",
                "CPU µs",
                "errors",
                "baseline µs",
                "baseline per second",
                "times baseline",
                "baseline rate / rate",
            ],
            Self::Recovery => &["next grant", "repeats", "median ms", "min ms", "max ms", "ttl ms"],
            Self::Held => &[
                "locks held",
                "taken/s",
                "datagrams/s",
                "by leader",
                "CPU %",
                "of leader",
                "bytes a lock",
                "most",
            ],
        }
    }

    pub(crate) fn row(self, result: &LockResult) -> Option<Vec<String>> {
        let name = result.case.name().to_owned();
        let or_dash = |value: Option<f64>| value.map_or("-".into(), |value| value.to_string());
        Some(match (self, &result.values) {
            (Self::Rate, Values::Rate(r)) => vec![
                name,
                r.clients.to_string(),
                r.median_us.to_string(),
                r.p99_us.to_string(),
                r.per_second.to_string(),
                or_dash(r.max_share),
                or_dash(r.cost.datagrams_per_pair),
                or_dash(r.cost.cpu_us_per_pair),
                r.errors.to_string(),
                r.baseline_median_us.to_string(),
                r.baseline_per_second.to_string(),
                r.ratio.to_string(),
                r.rate_ratio.to_string(),
            ],
            (Self::Recovery, Values::Recovery(r)) => vec![
                name,
                r.repeats.to_string(),
                r.median_ms.to_string(),
                r.min_ms.to_string(),
                r.max_ms.to_string(),
                r.ttl_ms.map_or("-".into(), |ttl| ttl.to_string()),
            ],
            (Self::Held, Values::Held(h)) => vec![
                h.locks.to_string(),
                h.acquired_per_second.to_string(),
                h.renewal_datagrams_per_second.to_string(),
                h.leader_datagrams_per_second.to_string(),
                h.cpu_percent.to_string(),
                h.leader_cpu_percent.to_string(),
                h.bytes_per_lock.to_string(),
                h.bytes_per_lock_max.to_string(),
            ],
            _ => return None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn rate_contains_ratios_to_the_baseline() {
        let slice = |median_us: f64, per_second: f64| Slice {
            per_second,
            median_us,
            p99_us: 2.0 * median_us,
            errors: 1,
        };
        let slices = [
            slice(60.0, 15_000.0),
            slice(50.0, 20_000.0),
            slice(70.0, 10_000.0),
        ];
        let baseline = [slice(20.0, 45_000.0)];
        let cost = Cost {
            datagrams_per_pair: Some(4.5),
            cpu_us_per_pair: None,
        };
        let rate = Rate::new(2, &slices, &baseline, Some(&[30, 10]), cost).expect("there are slices");
        let case = LockCase::Contended8Spread;
        let values = Values::Rate(rate);
        assert_eq!(
            serde_json::to_value(LockResult { case, values }).expect("JSON"),
            json!({
                "case": "contended_8_spread", "clients": 2,
                "median_us": 60.0, "median_us_min": 50.0, "median_us_max": 70.0, "p99_us": 120.0,
                "per_second": 15_000.0, "per_second_min": 10_000.0, "per_second_max": 20_000.0,
                "errors": 3, "max_share": 1.5, "datagrams_per_pair": 4.5,
                "baseline_median_us": 20.0, "baseline_p99_us": 40.0, "baseline_per_second": 45_000.0,
                "ratio": 3.0, "rate_ratio": 3.0,
            })
        );
        assert_eq!(Rate::new(2, &[], &baseline, None, cost), None);
    }

    #[test]
    fn max_share_is_relative_to_even_share() {
        assert_eq!(max_share(&[5, 5, 5, 5]), Some(1.0));
        assert_eq!(max_share(&[0, 0, 0, 5]), Some(4.0));
        assert_eq!(max_share(&[0, 0]), None);
        assert_eq!(max_share(&[]), None);
    }

    #[test]
    fn recovery_contains_excess_over_the_lease() {
        let times: Vec<_> = [900, 1500, 1200].map(Duration::from_millis).into();
        let recovery = Recovery::new(&times, Some(Duration::from_secs(1))).expect("there are times");
        assert_eq!((recovery.median_us, recovery.p99_us), (1_200_000.0, 1_500_000.0));
        assert_eq!(
            (recovery.median_ms, recovery.min_ms, recovery.max_ms),
            (1200.0, 900.0, 1500.0)
        );
        assert_eq!(
            (recovery.ttl_ms, recovery.max_over_ttl_ms),
            (Some(1000), Some(500.0))
        );
        assert_eq!(Recovery::new(&[], None), None);
        let value = serde_json::to_value(Recovery::new(&times, None)).expect("JSON");
        assert!(value.get("ttl_ms").is_none() && value["repeats"] == 3, "{value}");
    }
}
