//! The result of a run, as text and as JSON.

use super::check::Violation;
use super::history::{Event, Run, Step};
use super::hosts::has_agent;
use super::workload::SHORT_KEYS;
use serde::Serialize;
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

/// The most violations to print in the text summary.
const MAX_PRINTED: usize = 20;

#[derive(Default, Serialize)]
pub(super) struct Summary {
    pub(super) result: &'static str,
    pub(super) seed: u64,
    pub(super) seconds: u64,
    pub(super) operations: Operations,
    pub(super) dns_queries: usize,
    pub(super) faults: BTreeMap<String, Faults>,
    pub(super) longest_without_grant_ms: Gaps,
    pub(super) violations: Vec<Finding>,
    pub(super) output: String,
}

#[derive(Default, Serialize)]
pub(super) struct Operations {
    requests: usize,
    /// Requests that failed, mostly because their node was stopped.
    failed: usize,
    grants_by_library: usize,
    grants_by_agent: usize,
    lost: usize,
    writes: usize,
    fenced: usize,
}

#[derive(Default, Serialize)]
pub(super) struct Faults {
    count: usize,
    longest_without_grant_ms: Gaps,
}

/// Longest times without a grant of the short locks, in milliseconds.
#[derive(Default, Serialize)]
pub(super) struct Gaps {
    all_locks: u128,
    one_lock: u128,
}

#[derive(Serialize)]
pub(super) struct Finding {
    rule: &'static str,
    at_ms: u128,
    message: String,
}

impl Gaps {
    fn add(&mut self, keys: &[&str], length: Duration) {
        let longest = match keys {
            [_] => &mut self.one_lock,
            _ => &mut self.all_locks,
        };
        *longest = length.as_millis().max(*longest);
    }
}

impl Summary {
    pub(super) fn new(run: &Run, violations: &[Violation]) -> Self {
        let finding = |violation: &Violation| Finding {
            rule: violation.rule,
            at_ms: violation.at.as_millis(),
            message: violation.message.clone(),
        };
        let mut summary = Self {
            seconds: run.end.as_secs(),
            violations: violations.iter().map(finding).collect(),
            ..Self::default()
        };

        let counts = &mut summary.operations;
        for operation in &run.operations {
            counts.requests += 1;
            let grants = usize::from(operation.hold.is_some());
            if has_agent(operation.host) {
                counts.grants_by_agent += grants;
            } else {
                counts.grants_by_library += grants;
            }
            counts.lost += usize::from(operation.lost.is_some());
            counts.writes += usize::from(operation.written.is_some());
            counts.fenced += usize::from(operation.fenced.is_some());
        }

        let mut starts = BTreeMap::new();
        for record in &run.records {
            if let Event::Fault { kind, .. } = &record.event {
                summary.faults.entry(kind.clone()).or_default().count += 1;
                starts.insert(record.at, kind);
            }
            summary.operations.failed +=
                usize::from(matches!(record.event, Event::Lock(.., Step::Failed(_))));
        }

        for keys in SHORT_KEYS.chunks(1).chain([SHORT_KEYS]) {
            for (from, length) in run.gaps(keys) {
                summary.longest_without_grant_ms.add(keys, length);

                // The last grant may have come a moment before the fault that caused the gap.
                let cause = starts
                    .range(..from + length.min(Duration::from_secs(1)))
                    .next_back();
                if let Some(faults) = cause.and_then(|(_, &kind)| summary.faults.get_mut(kind)) {
                    faults.longest_without_grant_ms.add(keys, length);
                }
            }
        }
        summary
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            result,
            seed,
            seconds,
            dns_queries,
            output,
            ..
        } = self;
        let Operations {
            requests,
            failed,
            grants_by_library: library,
            grants_by_agent: agent,
            lost,
            writes,
            fenced,
        } = self.operations;

        writeln!(f, "seed {seed}: {seconds} s, {dns_queries} DNS queries")?;
        writeln!(
            f,
            "locks: {requests} requests, {failed} failed, {library} grants by the library, {agent} by agents, {lost} lost"
        )?;
        writeln!(f, "database: {writes} writes, {fenced} refused by fencing\n")?;

        writeln!(f, "                     longest without a grant")?;
        writeln!(f, "fault         count    all locks    one lock")?;
        let mut row = |kind: &str, count: usize, Gaps { all_locks, one_lock }: &Gaps| {
            writeln!(f, "{kind:13} {count:5} {all_locks:9} ms {one_lock:8} ms")
        };
        for (kind, faults) in &self.faults {
            row(kind, faults.count, &faults.longest_without_grant_ms)?;
        }
        let count = self.faults.values().map(|faults| faults.count).sum();
        row("whole run", count, &self.longest_without_grant_ms)?;

        writeln!(f)?;
        for Finding { rule, at_ms, message } in self.violations.iter().take(MAX_PRINTED) {
            writeln!(f, "{rule} at {:.3} s: {message}", *at_ms as f64 / 1e3)?;
        }
        writeln!(f, "{result}: {} violations, see {output}", self.violations.len())
    }
}
