//! Results of the benchmarks, and their output as JSON or as tables.

use crate::locks;
use crate::output::{json_line, round, table};
use crate::protocol::Slice;
use crate::spread::Spread;
use serde::Serialize;
use std::io::{self, IsTerminal, Write};

/// The result of a case. The field names are part of the command's interface. `docs/guide/benchmarks.md` explains them.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(tag = "case", rename_all = "snake_case")]
pub(crate) enum Case {
    Request(Request),
    Broadcast(Broadcast),
    Join(Join),
    Skipped(Skipped),
    Idle(Idle),
    Changes(crate::members::Changes),
    Link(crate::links::Link),
    /// Contains the field `case` itself.
    #[serde(untagged)]
    Locks(locks::LockResult),
}

/// Requests to one member, compared with plain sockets.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Request {
    pub(crate) size: usize,
    pub(crate) in_flight: usize,
    /// Simulated loss of the outgoing datagrams of each node, in percent.
    pub(crate) loss: f64,
    pub(crate) median_us: f64,
    pub(crate) median_us_min: f64,
    pub(crate) median_us_max: f64,
    pub(crate) p99_us: f64,
    pub(crate) per_second: f64,
    pub(crate) per_second_min: f64,
    pub(crate) per_second_max: f64,
    pub(crate) errors: u64,
    pub(crate) baseline_median_us: f64,
    pub(crate) baseline_median_us_min: f64,
    pub(crate) baseline_median_us_max: f64,
    pub(crate) baseline_p99_us: f64,
    pub(crate) baseline_per_second: f64,
    pub(crate) baseline_per_second_min: f64,
    pub(crate) baseline_per_second_max: f64,
    /// `median_us / baseline_median_us`.
    pub(crate) ratio: f64,
    /// `baseline_per_second / per_second`.
    pub(crate) rate_ratio: f64,
    /// Rate of the same requests without loss, measured alternately.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) loss_free_per_second: Option<f64>,
    /// `per_second / loss_free_per_second`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) of_loss_free: Option<f64>,
    /// Rate of the same requests through a topic, divided by `per_second`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) topic_ratio: Option<f64>,
}

impl Request {
    /// Summarises the slices. `loss_free` is empty in a case without loss. `None` without slices.
    pub(crate) fn new(
        (size, in_flight, loss): (usize, usize, f64),
        slices: &[Slice],
        baseline: &[Slice],
        loss_free: &[Slice],
    ) -> Option<Self> {
        let spread =
            |slices: &[Slice], field: fn(&Slice) -> f64, digits| Spread::of(slices.iter().map(field), digits);
        let median = spread(slices, |slice| slice.median_us, 1)?;
        let rate = spread(slices, |slice| slice.per_second, 0)?;
        let baseline_median = spread(baseline, |slice| slice.median_us, 1)?;
        let baseline_rate = spread(baseline, |slice| slice.per_second, 0)?;
        let loss_free = spread(loss_free, |slice| slice.per_second, 0).map(|rate| rate.median);
        Some(Self {
            size,
            in_flight,
            loss,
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
            loss_free_per_second: loss_free,
            of_loss_free: loss_free.map(|free| round(rate.median / free, 2)),
            topic_ratio: None,
        })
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
    /// Number of retransmitted pieces of messages.
    pub(crate) retransmits: u64,
    /// Completed broadcasts per second.
    pub(crate) per_second: f64,
    pub(crate) per_second_min: f64,
    pub(crate) per_second_max: f64,
    /// Time from the call until the last acknowledgement.
    pub(crate) median_us: f64,
    pub(crate) p99_us: f64,
}

/// A new node that joins a cluster.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Join {
    pub(crate) nodes: u8,
    pub(crate) repeats: usize,
    /// Time from the start of the node until all nodes list each other.
    pub(crate) median_ms: f64,
    pub(crate) min_ms: f64,
    pub(crate) max_ms: f64,
}

/// A case that cannot be measured with these arguments.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Skipped {
    pub(crate) what: String,
    pub(crate) reason: &'static str,
}

/// Idle nodes with real sockets. Each value is the mean of all nodes, or with `_max` the highest.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Idle {
    pub(crate) nodes: u16,
    pub(crate) seconds: f64,
    #[serde(flatten)]
    pub(crate) memory: Option<Memory>,
    /// CPU time, in percent of one core.
    pub(crate) cpu_percent: Option<f64>,
    pub(crate) cpu_percent_max: Option<f64>,
    pub(crate) datagrams_per_second: f64,
    pub(crate) datagrams_per_second_max: f64,
    /// Bytes of UDP payload sent.
    pub(crate) bytes_per_second: f64,
    pub(crate) bytes_per_second_max: f64,
}

/// Memory of a whole process, and of the same process before it has started a node.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub(crate) struct Memory {
    pub(crate) rss_kib: u64,
    pub(crate) rss_kib_max: u64,
    pub(crate) pss_kib: Option<u64>,
    pub(crate) pss_kib_max: Option<u64>,
    pub(crate) rss_without_node_kib: u64,
}

/// Arguments and environment of a run.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Setup {
    pub(crate) bench: &'static str,
    pub(crate) version: &'static str,
    pub(crate) runtime: &'static str,
    pub(crate) nodes: u16,
    pub(crate) seconds: u32,
    /// Whether all nodes share one process.
    #[serde(skip_serializing_if = "core::ops::Not::not")]
    pub(crate) in_process: bool,
    pub(crate) cpus: usize,
}

impl Setup {
    pub(crate) fn new(bench: &'static str, runtime: &'static str, nodes: u16, seconds: u32) -> Self {
        Self {
            bench,
            version: env!("CARGO_PKG_VERSION"),
            runtime,
            nodes,
            seconds,
            in_process: false,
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

/// Collects the results of a run. Prints them as JSON at once, or as tables at the end.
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

    /// Shows on a terminal which case is measured. This is not part of the report.
    pub(crate) fn progress(&self, case: &str) {
        if !self.json && io::stderr().is_terminal() {
            eprintln!("measuring {case} ...");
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
            in_process,
            cpus,
        } = &self.setup;
        let location = if *in_process { " in one process" } else { "" };
        writeln!(
            self.out,
            "quorate {version}, bench {bench}: {nodes} nodes{location}, {runtime}, {seconds} s a case, {cpus} processors"
        )?;
        for family in Family::ALL {
            let rows: Vec<_> = self.cases.iter().filter_map(|case| family.row(case)).collect();
            if rows.is_empty() {
                continue;
            }
            writeln!(self.out)?;
            table(self.out, family.header(), &rows)?;
        }
        for case in &self.cases {
            if let Case::Skipped(Skipped { what, reason }) = case {
                writeln!(self.out, "\nnot measured: {what} ({reason})")?;
            }
        }
        Ok(self.out.flush()?)
    }
}

/// Cases that are shown in the same table.
#[derive(Clone, Copy)]
enum Family {
    Request,
    Broadcast,
    Join,
    Locks(locks::Family),
    Idle,
    Changes,
    Link,
}

impl Family {
    const ALL: [Self; 9] = [
        Self::Request,
        Self::Broadcast,
        Self::Join,
        Self::Locks(locks::Family::Rate),
        Self::Locks(locks::Family::Recovery),
        Self::Locks(locks::Family::Held),
        Self::Idle,
        Self::Changes,
        Self::Link,
    ];

    const fn header(self) -> &'static [&'static str] {
        match self {
            Self::Request => &[
                "request",
                "in flight",
                "loss %",
                "median µs",
                "p99 µs",
                "per second",
                "baseline µs",
                "baseline per second",
                "times baseline",
                "baseline rate / rate",
                "of loss-free",
                "topic rate / rate",
            ],
            Self::Broadcast => &[
                "broadcast",
                "paced",
                "sent",
                "delivered",
                "lost",
                "resent",
                "median µs",
                "p99 µs",
                "per second",
            ],
            Self::Join => &["join", "repeats", "median ms", "min ms", "max ms"],
            Self::Changes => &["known to all", "join ms", "failure ms"],
            Self::Link => &[
                "Mbit/s",
                "round trip ms",
                "queue ms",
                "loss %",
                "used %",
                "resent %",
                "errors",
            ],
            Self::Locks(family) => family.header(),
            Self::Idle => &[
                "idle",
                "RSS KiB",
                "PSS KiB",
                "RSS without node",
                "CPU %",
                "datagrams/s",
                "most",
                "bytes/s",
                "most",
            ],
        }
    }

    fn row(self, case: &Case) -> Option<Vec<String>> {
        let or_dash = |value: Option<f64>| value.map_or("-".into(), |value| value.to_string());
        let kib = |value: Option<u64>| value.map_or("-".into(), |value| value.to_string());
        Some(match (self, case) {
            (Self::Request, Case::Request(r)) => vec![
                format!("{} B", r.size),
                r.in_flight.to_string(),
                r.loss.to_string(),
                r.median_us.to_string(),
                r.p99_us.to_string(),
                r.per_second.to_string(),
                r.baseline_median_us.to_string(),
                r.baseline_per_second.to_string(),
                r.ratio.to_string(),
                r.rate_ratio.to_string(),
                or_dash(r.of_loss_free),
                or_dash(r.topic_ratio),
            ],
            (Self::Broadcast, Case::Broadcast(b)) => vec![
                format!("{} B", b.size),
                match b.paced {
                    0 => "no".into(),
                    rate => format!("{rate}/s"),
                },
                b.sent.to_string(),
                b.delivered.to_string(),
                b.lost.to_string(),
                b.retransmits.to_string(),
                b.median_us.to_string(),
                b.p99_us.to_string(),
                b.per_second.to_string(),
            ],
            (Self::Join, Case::Join(j)) => vec![
                format!("node {}", j.nodes),
                j.repeats.to_string(),
                j.median_ms.to_string(),
                j.min_ms.to_string(),
                j.max_ms.to_string(),
            ],
            (Self::Locks(family), Case::Locks(result)) => return family.row(result),
            (Self::Idle, Case::Idle(i)) => vec![
                format!("{} nodes", i.nodes),
                kib(i.memory.map(|memory| memory.rss_kib)),
                kib(i.memory.and_then(|memory| memory.pss_kib)),
                kib(i.memory.map(|memory| memory.rss_without_node_kib)),
                or_dash(i.cpu_percent),
                i.datagrams_per_second.to_string(),
                i.datagrams_per_second_max.to_string(),
                i.bytes_per_second.to_string(),
                i.bytes_per_second_max.to_string(),
            ],
            (Self::Changes, Case::Changes(c)) => vec![
                "1 observer".into(),
                c.join_ms.to_string(),
                c.failure_ms.to_string(),
            ],
            (Self::Link, Case::Link(l)) => vec![
                l.limits.mbit_per_second.to_string(),
                l.limits.round_trip_ms.to_string(),
                l.limits.queue_ms.to_string(),
                l.limits.loss_percent.to_string(),
                l.used_percent.to_string(),
                l.retransmitted_percent.to_string(),
                l.errors.to_string(),
            ],
            _ => return None,
        })
    }
}

#[cfg(test)]
mod tests;
