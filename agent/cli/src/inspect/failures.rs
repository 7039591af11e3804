//! `quorate failures`, and the failures that other commands show.

use super::table::Table;
use super::{View, unix_ms};
use crate::client::Client;
use crate::client::answers::{Status, Text, Unanswered, describe_duration};
use hyper::Method;
use serde::Deserialize;
use std::io::{self, Write};
use std::time::Duration;

pub(super) const PATH: &str = "/v1/failures";
/// How long [`warnings`] waits for the agent. Together with the wait for the status, this stays below the
/// 10 s after which monitoring systems usually give up.
const TIMEOUT: Duration = Duration::from_secs(4);

/// `GET /v1/failures`.
#[derive(Debug, Deserialize)]
pub(super) struct Report {
    warnings: Vec<Text>,
    jobs: FailingList,
    missed: Vec<Missed>,
    shards: Vec<ShardSet>,
    pub(super) elections: FailingList,
    leases: FailingList,
    unanswered: Vec<Unanswered>,
}

#[derive(Debug, Deserialize)]
struct ShardSet {
    name: Text,
    #[serde(flatten)]
    shards: FailingList,
}

/// The failing work of one kind.
#[derive(Debug, Default, Deserialize)]
pub(super) struct FailingList {
    /// The total, of which `failures` may list only the first ones.
    pub(super) failing: usize,
    failures: Vec<Failing>,
}

#[derive(Debug, Deserialize)]
struct Failing {
    name: Text,
    #[serde(flatten)]
    attempts: Attempts,
}

/// The failed attempts at a piece of work.
#[derive(Debug, Deserialize)]
pub(super) struct Attempts {
    attempts: u32,
    error: Text,
    at_ms: u64,
    host: Option<Text>,
    next_attempt_ms: Option<u64>,
}

/// A job that has not succeeded since it missed a run.
#[derive(Debug, Deserialize)]
pub(super) struct Missed {
    pub(super) key: Text,
    pub(super) due: Text,
}

impl FailingList {
    pub(super) fn push(&mut self, name: Text, attempts: Attempts) {
        self.failing += 1;
        self.failures.push(Failing { name, attempts });
    }

    /// Returns a table whose first column is headed `what`. It has no rows if nothing is failing.
    pub(super) fn table(&self, what: &str, now_ms: u64) -> Table {
        if self.failing == 0 {
            return Table::default();
        }

        let mut table = Table::with_header(&[what, "attempts", "last", "host", "next", "error"]);
        for Failing { name, attempts } in &self.failures {
            let next = attempts.next_attempt_ms.map_or("-".to_owned(), |next_ms| {
                format!("in {}", describe_duration(next_ms.saturating_sub(now_ms)))
            });
            table.row(vec![
                name.to_string(),
                attempts.attempts.to_string(),
                format!("{} ago", describe_duration(now_ms.saturating_sub(attempts.at_ms))),
                attempts.host.as_ref().map_or("-".to_owned(), ToString::to_string),
                next,
                attempts.error.to_string(),
            ]);
        }

        if self.failures.len() < self.failing {
            table.row(vec![format!("and {} more", self.failing - self.failures.len())]);
        }
        table
    }
}

/// Returns a table of missed runs. It has no rows if there are none.
pub(super) fn missed_table(missed: &[Missed]) -> Table {
    if missed.is_empty() {
        return Table::default();
    }

    let mut table = Table::with_header(&["job", "missed run"]);
    for Missed { key, due } in missed {
        table.row(vec![key.to_string(), due.to_string()]);
    }
    table
}

/// Returns the warnings about failing work. There are none while locks don't work, because `status` then has
/// the cause, and the jobs can't be listed.
pub(super) async fn warnings(client: &Client, status: &Status) -> Vec<Text> {
    if !status.ready {
        return Vec::new();
    }

    let reason = match tokio::time::timeout(TIMEOUT, client.get::<Report>(PATH)).await {
        Ok(Ok(report)) => return report.warnings,
        Ok(Err(error)) => format!("{error:#}"),
        Err(_) => format!("no response within {TIMEOUT:?}"),
    };
    vec![format!("failed to check the jobs, shards and elections: {reason}").into()]
}

pub(super) async fn run(view: &View) -> anyhow::Result<()> {
    if view.json {
        return view.print_json(Method::GET, PATH).await;
    }

    let report = view.client.get(PATH).await?;
    Ok(print(&report, unix_ms(), &mut io::stdout())?)
}

fn print(report: &Report, now_ms: u64, out: &mut dyn Write) -> io::Result<()> {
    let mut tables = vec![
        report.jobs.table("failing job", now_ms),
        missed_table(&report.missed),
    ];
    for ShardSet { name, shards } in &report.shards {
        tables.push(shards.table(&format!("failing shard of {name}"), now_ms));
    }
    tables.push(report.elections.table("failing election", now_ms));
    tables.push(report.leases.table("lock kept by a lease", now_ms));
    tables.retain(|table| !table.is_empty());

    match tables.split_first() {
        None => writeln!(out, "no failures")?,
        Some((first, rest)) => {
            first.print(out)?;
            rest.iter().try_for_each(|table| table.print_below(out))?;
        }
    }
    report
        .unanswered
        .iter()
        .try_for_each(|line| writeln!(out, "{line}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::parse;

    #[test]
    fn text_has_each_kind_and_says_what_it_leaves_out() {
        let json = br#"{
            "warnings": [],
            "jobs": {"failing": 0, "failures": []},
            "missed": [{"key": "report", "due": "noon"}],
            "shards": [{"name": "t", "failing": 3, "failures": [
                {"name": "acme", "attempts": 4, "error": "a\n\u001b[2J", "at_ms": 7000, "host": "a", "next_attempt_ms": 15000}
            ]}],
            "elections": {"failing": 1, "failures": [
                {"name": "e", "attempts": 1, "error": "b", "at_ms": 11000, "host": null, "next_attempt_ms": null}
            ]},
            "leases": {"failing": 1, "failures": [
                {"name": "k", "attempts": 1, "error": "c", "at_ms": 9000, "host": "a", "next_attempt_ms": null}
            ]},
            "unanswered": [{"node": "02", "name": "b", "error": "late"}]
        }"#;
        let mut out = Vec::new();
        print(&parse(json).expect("JSON"), 10_000, &mut out).expect("writing to a vector succeeds");

        let text = "\
job     missed run
report  noon

failing shard of t  attempts  last     host  next    error
acme                4         3 s ago  a     in 5 s  a\u{fffd}\u{fffd}[2J
and 2 more

failing election  attempts  last     host  next  error
e                 1         0 s ago  -     -     b

lock kept by a lease  attempts  last     host  next  error
k                     1         1 s ago  a     -     c
warning: b did not respond: late
";
        assert_eq!(str::from_utf8(&out), Ok(text));
    }
}
