//! `scenario`: runs handwritten schedules.

use super::Verdict;
use super::args;
use super::batch::{in_order, stop_on_interrupt};
use super::output::{Progress, hash, json_line};
use super::simulate::simulate;
use super::table::Table;
use super::violation::{Finding, repro};
use anyhow::anyhow;
use quorate_sim::scenario::{self, Scenario};
use serde::Serialize;
use std::io::Write;
use std::ops::ControlFlow;

/// Results of all scenarios. The field names are part of the command's interface.
#[derive(Serialize)]
struct Summary {
    event: &'static str,
    scenarios: Vec<Row>,
}

#[derive(Serialize)]
struct Row {
    name: &'static str,
    trace_hash: String,
    recovered_ms: Option<f64>,
    violations: Vec<Finding>,
}

/// Writes the schedule, with the description as a comment.
fn print(scenario: &Scenario, out: &mut dyn Write) -> std::io::Result<()> {
    for line in scenario.about.lines() {
        writeln!(out, "# {line}")?;
    }
    write!(out, "{}", scenario.schedule)
}

pub(crate) fn run(args: &args::Scenario, out: &mut dyn Write) -> anyhow::Result<Verdict> {
    let selected: Vec<Scenario> = match args.name.as_deref() {
        None | Some("all") => scenario::all().collect(),
        Some(name) => vec![scenario::find(name).ok_or_else(|| unknown(name))?],
    };
    if args.name.is_none() {
        return list(args, &selected, out);
    }
    if args.text {
        selected.iter().try_for_each(|scenario| print(scenario, out))?;
        return Ok(Verdict::Clean);
    }
    stop_on_interrupt()?;
    let mut rows = Vec::new();
    let mut progress = Progress::new("scenarios", selected.len() as u64);
    let numbers = args::Seeds::from(0, selected.len() as u64);
    let jobs = args::Jobs::default().count();
    let work = |number: u64| simulate(&selected[number as usize].schedule, args.plant);
    in_order(numbers, jobs, work, |number, report| {
        let scenario = &selected[number as usize];
        let violation = report.violation.as_ref();
        let finding = violation
            .map(|violation| Finding::new(violation, &scenario.schedule, repro(scenario.name, args.plant)));
        rows.push(Row {
            name: scenario.name,
            trace_hash: hash(report.trace_hash),
            recovered_ms: report.recovered_after.map(|after| after.as_secs_f64() * 1e3),
            violations: finding.into_iter().collect(),
        });
        progress.step("");
        Ok(ControlFlow::Continue(()))
    })?;
    drop(progress);
    let bad = rows.iter().any(|row| !row.violations.is_empty());
    if args.json {
        let summary = Summary {
            event: "scenario",
            scenarios: rows,
        };
        json_line(out, &summary)?;
        return Ok(Verdict::bad_if(bad));
    }
    let mut table = Table::with_text_from(2, &["scenario", "recovered ms", "trace hash", ""]);
    for row in &rows {
        let recovered = row
            .recovered_ms
            .map_or_else(|| "-".to_owned(), |ms| format!("{ms:.0}"));
        let verdict = if row.violations.is_empty() {
            ""
        } else {
            "VIOLATION"
        };
        table.row(vec![
            row.name.into(),
            recovered,
            row.trace_hash.clone(),
            verdict.into(),
        ]);
    }
    table.print(out)?;
    for finding in rows.iter().flat_map(|row| &row.violations) {
        finding.print(out)?;
    }
    Ok(Verdict::bad_if(bad))
}

/// Returns the violation that a scenario has only with the bug.
pub(super) fn detect(name: &str, bug: &'static str) -> anyhow::Result<Option<String>> {
    let scenario = scenario::find(name).ok_or_else(|| unknown(name))?;
    let violation = simulate(&scenario.schedule, Some(bug)).violation;
    if simulate(&scenario.schedule, None).violation.is_some() {
        return Ok(None);
    }
    Ok(violation.map(|violation| format!("{}: {}", violation.source, violation.message)))
}

fn unknown(name: &str) -> anyhow::Error {
    let names: Vec<_> = scenario::all().map(|scenario| scenario.name).collect();
    anyhow!(
        "no scenario is called '{name}': there are all, {}",
        names.join(", ")
    )
}

fn list(args: &args::Scenario, scenarios: &[Scenario], out: &mut dyn Write) -> anyhow::Result<Verdict> {
    #[derive(Serialize)]
    struct Listed<'a> {
        event: &'static str,
        scenarios: Vec<(&'static str, &'a str)>,
    }
    if args.json {
        let scenarios = scenarios
            .iter()
            .map(|scenario| (scenario.name, &*scenario.about))
            .collect();
        let event = "scenarios";
        json_line(out, &Listed { event, scenarios })?;
        return Ok(Verdict::Clean);
    }
    let mut table = Table::with_text_from(1, &["scenario", "what it shows"]);
    for scenario in scenarios {
        let about = scenario.about.lines().next().unwrap_or_default();
        table.row(vec![scenario.name.into(), about.into()]);
    }
    table.print(out)?;
    Ok(Verdict::Clean)
}
