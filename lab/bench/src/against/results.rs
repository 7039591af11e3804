//! Results of a comparison, as JSON or Markdown. `README.md` explains the fields.

use super::{Product, System};
use crate::args::LockCase;
use crate::locks::rates::Sum;
use crate::output::{json_line, note};
use crate::report::Setup;
use crate::spread::Spread;
use core::time::Duration;
use serde::Serialize;
use std::collections::BTreeMap;
use std::io::{self, Write};

/// The cases of a comparison, with the titles of their rows.
pub(super) const CASES: [(LockCase, &str); 6] = [
    (LockCase::PairLeader, "1 client on the leader, pairs per second"),
    (
        LockCase::PairFollower,
        "1 client on another node, pairs per second",
    ),
    (LockCase::Distinct64, "64 clients, one key each, pairs per second"),
    (
        LockCase::Contended8Leader,
        "8 clients on the leader, one key, pairs per second",
    ),
    (
        LockCase::Contended8Spread,
        "8 clients on all nodes, one key, pairs per second",
    ),
    (LockCase::LeaderKilled, "leader killed, ms until the next grant"),
];

#[derive(Serialize)]
#[serde(untagged)]
pub(super) enum Figures {
    Rate {
        per_second: Spread,
        median_us: Spread,
        p99_us: Spread,
        #[serde(skip_serializing_if = "Option::is_none")]
        max_share: Option<Spread>,
        #[serde(skip_serializing_if = "Option::is_none")]
        checked_holds: Option<usize>,
    },
    Failover {
        repeats: usize,
        grant_ms: Spread,
    },
}

impl Figures {
    pub(super) fn rate(Sum { slices, max_shares }: Sum, checked_holds: Option<usize>) -> Option<Self> {
        Some(Self::Rate {
            per_second: Spread::of(slices.iter().map(|slice| slice.per_second), 0)?,
            median_us: Spread::of(slices.iter().map(|slice| slice.median_us), 1)?,
            p99_us: Spread::of(slices.iter().map(|slice| slice.p99_us), 1)?,
            max_share: Spread::of(max_shares, 2),
            checked_holds,
        })
    }

    pub(super) fn failover(times: &[Duration]) -> Option<Self> {
        Some(Self::Failover {
            repeats: times.len(),
            grant_ms: Spread::of(times.iter().map(|time| time.as_secs_f64() * 1000.0), 0)?,
        })
    }

    fn cell(&self) -> String {
        let (Self::Rate {
            per_second: spread, ..
        }
        | Self::Failover { grant_ms: spread, .. }) = self;
        let [median, min, max] = [spread.median, spread.min, spread.max].map(with_commas);
        format!("{median} ({min} to {max})")
    }
}

fn with_commas(value: f64) -> String {
    let mut text = format!("{value:.0}");
    for index in (1..text.len().saturating_sub(2)).rev().step_by(3) {
        text.insert(index, ',');
    }
    text
}

#[derive(Serialize)]
struct Line {
    bench: &'static str,
    case: &'static str,
    #[serde(flatten)]
    outcome: Outcome,
}

#[derive(Serialize)]
#[serde(untagged)]
enum Outcome {
    Measured {
        system: System,
        #[serde(flatten)]
        figures: Figures,
        retries: u32,
    },
    Skipped {
        what: Product,
        reason: String,
    },
}

/// Collects results, and prints them either as JSON as they arrive or as a table at the end.
#[derive(Serialize)]
#[serde(tag = "event", rename = "summary")]
pub(super) struct Results {
    #[serde(flatten)]
    setup: Setup,
    data_in_memory: bool,
    pub(super) versions: BTreeMap<System, String>,
    cases: Vec<Line>,
    #[serde(skip)]
    json: bool,
}

impl Results {
    pub(super) const fn new(setup: Setup, data_in_memory: bool, json: bool) -> Self {
        Self {
            setup,
            data_in_memory,
            versions: BTreeMap::new(),
            cases: Vec::new(),
            json,
        }
    }

    pub(super) fn skip(&mut self, what: Product, reason: String) -> anyhow::Result<()> {
        let name = format!("{what:?}").to_lowercase();
        note(format_args!("quorate-bench: skipping {name}, because {reason}"));
        self.push("skipped", Outcome::Skipped { what, reason })
    }

    pub(super) fn add(
        &mut self,
        case: LockCase,
        system: System,
        figures: Figures,
        retries: u32,
    ) -> anyhow::Result<()> {
        self.push(
            case.name(),
            Outcome::Measured {
                system,
                figures,
                retries,
            },
        )
    }

    fn push(&mut self, case: &'static str, outcome: Outcome) -> anyhow::Result<()> {
        let bench = self.setup.bench;
        let line = Line { bench, case, outcome };
        if self.json {
            json_line(&mut io::stdout(), &line)?;
        }
        self.cases.push(line);
        Ok(())
    }

    pub(super) fn finish(self) -> anyhow::Result<()> {
        if self.json {
            json_line(&mut io::stdout(), &self)
        } else {
            Ok(self.markdown(&mut io::stdout())?)
        }
    }

    fn markdown(&self, out: &mut dyn Write) -> io::Result<()> {
        write!(out, "| case |")?;
        for (system, version) in &self.versions {
            write!(out, " {} {version} |", system.name())?;
        }
        writeln!(out, "\n|---|{}", "---|".repeat(self.versions.len()))?;

        for (case, title) in CASES {
            let cells: Vec<_> = self
                .versions
                .keys()
                .map(|&system| self.cell(case, system).unwrap_or_default())
                .collect();
            if cells.iter().any(|cell| !cell.is_empty()) {
                writeln!(out, "| {title} | {} |", cells.join(" | "))?;
            }
        }

        self.footnotes(out)
    }

    /// Writes the notes that follow the table.
    fn footnotes(&self, out: &mut dyn Write) -> io::Result<()> {
        let Setup {
            nodes, seconds, cpus, ..
        } = self.setup;
        let data = if self.data_in_memory {
            "in memory"
        } else {
            "in the temporary directory, where disk I/O slows etcd and ZooKeeper"
        };

        writeln!(
            out,
            "\nMedian (minimum to maximum). {nodes} nodes, {cpus} CPUs, {seconds} s per case, data {data}."
        )?;
        writeln!(
            out,
            "A pair is an acquire and a release. Releases wait for confirmation, except with a dropped guard."
        )?;

        if self.versions.contains_key(&System::Redis) {
            writeln!(
                out,
                "Redis has no leader and no queue: with one key, the last holder often gets the lock again."
            )?;
        }
        if cfg!(debug_assertions) {
            writeln!(
                out,
                "This is a debug build. Build with `--release` to compare the figures."
            )?;
        }
        Ok(())
    }

    fn cell(&self, case: LockCase, column: System) -> Option<String> {
        let mut lines = self.cases.iter().filter(|line| line.case == case.name());
        lines.find_map(|line| match &line.outcome {
            Outcome::Measured {
                system,
                figures,
                retries,
            } if *system == column => Some(match retries {
                0 => figures.cell(),
                _ => format!("{}, {retries} failed and retried", figures.cell()),
            }),
            _ => None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::Runtime;

    #[test]
    fn table_shows_versions_ranges_and_retries() -> anyhow::Result<()> {
        let mut results = Results::new(Setup::new("against", Runtime::Tokio, 3, 5), true, false);
        results.versions = [(System::Redis, "7".into()), (System::Etcd, "3".into())].into();
        let figures = Figures::failover(&[1_234_567, 999, 1000].map(Duration::from_millis));
        results.add(
            LockCase::LeaderKilled,
            System::Etcd,
            figures.expect("three times"),
            1,
        )?;

        let mut out = Vec::new();
        results.markdown(&mut out)?;
        let expected = [
            "| case | etcd 3 | one Redis 7 |",
            "|---|---|---|",
            "| leader killed, ms until the next grant | 1,000 (999 to 1,234,567), 1 failed and retried |  |",
            "",
        ];
        assert_eq!(
            str::from_utf8(&out)?.lines().take(4).collect::<Vec<_>>(),
            expected
        );
        Ok(())
    }
}
