//! Results of the benchmarks, and their output as JSON or as tables.

use crate::output::{json_line, round, table};
use crate::protocol::Slice;
use crate::runtime::Runtime;
use crate::spread::Spread;
use core::mem::discriminant;
use core::time::Duration;
use serde::Serialize;
use std::io::Write;

/// The result of a case. The field names are part of the command's interface. `README.md` explains them.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(tag = "case", rename_all = "snake_case")]
pub(crate) enum Case {
    Request(Request),
    Broadcast(Broadcast),
    #[serde(untagged)]
    Pairs(Pairs),
    #[serde(untagged)]
    Failover(Failover),
}

/// The medians over the slices of a case, and those of its baseline.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Rate {
    median_us: f64,
    median_us_min: f64,
    median_us_max: f64,
    p99_us: f64,
    per_second: f64,
    per_second_min: f64,
    per_second_max: f64,
    pub(crate) errors: u64,
    baseline_median_us: f64,
    baseline_median_us_min: f64,
    baseline_median_us_max: f64,
    baseline_p99_us: f64,
    baseline_per_second: f64,
    baseline_per_second_min: f64,
    baseline_per_second_max: f64,
    /// `median_us / baseline_median_us`.
    ratio: f64,
    /// `baseline_per_second / per_second`.
    rate_ratio: f64,
}

impl Rate {
    /// Summarises the slices, or returns `None` if there are none.
    pub(crate) fn new(slices: &[Slice], baseline: &[Slice]) -> Option<Self> {
        let spread =
            |slices: &[Slice], field: fn(&Slice) -> f64, digits| Spread::of(slices.iter().map(field), digits);
        let median = spread(slices, |slice| slice.median_us, 1)?;
        let rate = spread(slices, |slice| slice.per_second, 0)?;
        let baseline_median = spread(baseline, |slice| slice.median_us, 1)?;
        let baseline_rate = spread(baseline, |slice| slice.per_second, 0)?;

        Some(Self {
            median_us: median.median,
            median_us_min: median.min,
            median_us_max: median.max,
            p99_us: spread(slices, |slice| slice.p99_us, 1)?.median,
            per_second: rate.median,
            per_second_min: rate.min,
            per_second_max: rate.max,
            errors: slices.iter().map(|slice| slice.errors).sum(),
            baseline_median_us: baseline_median.median,
            baseline_median_us_min: baseline_median.min,
            baseline_median_us_max: baseline_median.max,
            baseline_p99_us: spread(baseline, |slice| slice.p99_us, 1)?.median,
            baseline_per_second: baseline_rate.median,
            baseline_per_second_min: baseline_rate.min,
            baseline_per_second_max: baseline_rate.max,
            ratio: round(median.median / baseline_median.median, 2),
            rate_ratio: round(baseline_rate.median / rate.median, 2),
        })
    }

    fn columns(&self) -> Vec<Column> {
        vec![
            ("median µs", self.median_us.to_string()),
            ("p99 µs", self.p99_us.to_string()),
            ("per second", self.per_second.to_string()),
            ("errors", self.errors.to_string()),
            ("baseline µs", self.baseline_median_us.to_string()),
            ("baseline per second", self.baseline_per_second.to_string()),
            ("times baseline", self.ratio.to_string()),
            ("baseline rate / rate", self.rate_ratio.to_string()),
        ]
    }
}

/// Requests to one member.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Request {
    size: usize,
    in_flight: usize,
    /// Simulated loss of each node's outgoing datagrams, in percent.
    loss: f64,
    #[serde(flatten)]
    rate: Rate,
    /// The rate of the same requests without loss, measured in alternating slices.
    #[serde(skip_serializing_if = "Option::is_none")]
    loss_free_per_second: Option<f64>,
    /// `per_second / loss_free_per_second`.
    #[serde(skip_serializing_if = "Option::is_none")]
    of_loss_free: Option<f64>,
}

impl Request {
    /// Compares the rate with the slices in `loss_free`, which is empty in a case without loss.
    pub(crate) fn new(size: usize, in_flight: usize, loss: f64, rate: Rate, loss_free: &[Slice]) -> Self {
        let loss_free = Spread::of(loss_free.iter().map(|slice| slice.per_second), 0).map(|rate| rate.median);
        Self {
            size,
            in_flight,
            loss,
            loss_free_per_second: loss_free,
            of_loss_free: loss_free.map(|free| round(rate.per_second / free, 2)),
            rate,
        }
    }
}

/// Broadcasts from one member to all others.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Broadcast {
    pub(crate) size: usize,
    /// Requested broadcasts per second. 0 is full speed.
    pub(crate) paced: u32,
    /// Number of messages, one for each broadcast and receiver.
    pub(crate) sent: u64,
    /// Number of acknowledged messages.
    pub(crate) delivered: u64,
    /// `sent - delivered`.
    pub(crate) lost: u64,
    /// Number of messages that the receiving applications have read.
    pub(crate) received: u64,
    /// Number of retransmitted fragments.
    pub(crate) retransmits: u64,
    /// Completed broadcasts per second.
    pub(crate) per_second: f64,
    pub(crate) per_second_min: f64,
    pub(crate) per_second_max: f64,
    /// Time from the call until the last acknowledgement.
    pub(crate) median_us: f64,
    pub(crate) p99_us: f64,
}

/// Clients that acquire and release locks.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Pairs {
    pub(crate) case: &'static str,
    pub(crate) clients: usize,
    #[serde(flatten)]
    pub(crate) rate: Rate,
    /// The busiest client's pairs relative to an even share. Only set if all clients use one lock.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) max_share: Option<f64>,
}

/// The time from a leader failure until the next grant.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Failover {
    case: &'static str,
    repeats: usize,
    median_us: f64,
    p99_us: f64,
    median_ms: f64,
    min_ms: f64,
    max_ms: f64,
}

impl Failover {
    /// Summarises the times, or returns `None` if there are none.
    pub(crate) fn new(case: &'static str, times: &[Duration]) -> Option<Self> {
        let mut sorted: Vec<f64> = times.iter().map(|time| time.as_secs_f64() * 1e6).collect();
        sorted.sort_by(f64::total_cmp);
        // Use the nearest-rank method.
        let p99_us = *sorted.get((sorted.len() * 99).div_ceil(100).checked_sub(1)?)?;
        let spread = Spread::of(sorted, 0)?;
        let millis = |micros: f64| round(micros / 1000.0, 2);
        Some(Self {
            case,
            repeats: times.len(),
            median_us: spread.median,
            p99_us: round(p99_us, 0),
            median_ms: millis(spread.median),
            min_ms: millis(spread.min),
            max_ms: millis(spread.max),
        })
    }
}

/// The header of a column, and its cell in one row.
type Column = (&'static str, String);

impl Case {
    fn columns(&self) -> Vec<Column> {
        let or_dash = |value: Option<f64>| value.map_or("-".into(), |value| value.to_string());
        match self {
            Self::Request(request) => {
                let case = vec![
                    ("request", format!("{} B", request.size)),
                    ("in flight", request.in_flight.to_string()),
                    ("loss %", request.loss.to_string()),
                    ("of loss-free", or_dash(request.of_loss_free)),
                ];
                [case, request.rate.columns()].concat()
            }
            Self::Broadcast(broadcast) => vec![
                ("broadcast", format!("{} B", broadcast.size)),
                (
                    "paced",
                    match broadcast.paced {
                        0 => "no".into(),
                        rate => format!("{rate}/s"),
                    },
                ),
                ("sent", broadcast.sent.to_string()),
                ("delivered", broadcast.delivered.to_string()),
                ("lost", broadcast.lost.to_string()),
                ("resent", broadcast.retransmits.to_string()),
                ("median µs", broadcast.median_us.to_string()),
                ("p99 µs", broadcast.p99_us.to_string()),
                ("per second", broadcast.per_second.to_string()),
            ],
            Self::Pairs(pairs) => {
                let case = vec![
                    ("locks", pairs.case.into()),
                    ("clients", pairs.clients.to_string()),
                    ("max share", or_dash(pairs.max_share)),
                ];
                [case, pairs.rate.columns()].concat()
            }
            Self::Failover(failover) => vec![
                ("next grant", failover.case.into()),
                ("repeats", failover.repeats.to_string()),
                ("median ms", failover.median_ms.to_string()),
                ("min ms", failover.min_ms.to_string()),
                ("max ms", failover.max_ms.to_string()),
            ],
        }
    }
}

/// Arguments and environment of a run.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Setup {
    pub(crate) bench: &'static str,
    pub(crate) version: &'static str,
    pub(crate) runtime: &'static str,
    pub(crate) nodes: u8,
    pub(crate) seconds: u32,
    pub(crate) cpus: usize,
}

impl Setup {
    pub(crate) fn new(bench: &'static str, runtime: Runtime, nodes: u8, seconds: u32) -> Self {
        Self {
            bench,
            version: env!("CARGO_PKG_VERSION"),
            runtime: runtime.name(),
            nodes,
            seconds,
            cpus: std::thread::available_parallelism().map_or(1, Into::into),
        }
    }
}

#[derive(Serialize)]
struct CaseLine<'a> {
    bench: &'static str,
    #[serde(flatten)]
    case: &'a Case,
}

#[derive(Serialize)]
struct Summary<'a> {
    event: &'static str,
    #[serde(flatten)]
    setup: &'a Setup,
    cases: &'a [CaseLine<'a>],
}

/// Collects a run's results, and prints them either as JSON as they arrive or as tables at the end.
pub(crate) struct Reporter<'a> {
    setup: Setup,
    json: bool,
    cases: Vec<Case>,
    out: &'a mut dyn Write,
}

impl<'a> Reporter<'a> {
    pub(crate) fn new(setup: Setup, json: bool, out: &'a mut dyn Write) -> Self {
        Self {
            setup,
            json,
            cases: Vec::new(),
            out,
        }
    }

    pub(crate) fn add(&mut self, case: Case) -> anyhow::Result<()> {
        if self.json {
            let line = CaseLine {
                bench: self.setup.bench,
                case: &case,
            };
            json_line(self.out, &line)?;
        }
        self.cases.push(case);
        Ok(())
    }

    pub(crate) fn finish(self) -> anyhow::Result<()> {
        if !self.json {
            return self.tables();
        }
        let bench = self.setup.bench;
        let cases: Vec<_> = self.cases.iter().map(|case| CaseLine { bench, case }).collect();
        let summary = Summary {
            event: "summary",
            setup: &self.setup,
            cases: &cases,
        };
        json_line(self.out, &summary)
    }

    fn tables(self) -> anyhow::Result<()> {
        let Setup {
            bench,
            version,
            runtime,
            nodes,
            seconds,
            cpus,
        } = &self.setup;

        writeln!(
            self.out,
            "quorate {version}, bench {bench}: {nodes} nodes, {runtime}, {seconds} s per case, {cpus} CPUs"
        )?;

        for cases in self.cases.chunk_by(|a, b| discriminant(a) == discriminant(b)) {
            let header: Vec<_> = cases[0].columns().into_iter().map(|(name, _)| name).collect();
            let row = |case: &Case| case.columns().into_iter().map(|(_, cell)| cell).collect();
            writeln!(self.out)?;
            table(self.out, &header, &cases.iter().map(row).collect::<Vec<_>>())?;
        }
        Ok(self.out.flush()?)
    }
}

#[cfg(test)]
mod tests;
