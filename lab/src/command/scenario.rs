//! `scenario`: runs handwritten schedules and scripts.

use super::Verdict;
use super::args;
use super::batch::{in_order, stop_on_interrupt};
use super::output::{Progress, hash, json_line};
use super::simulate::{run_script, simulate};
use super::violation::{Finding, repro};
use anyhow::{anyhow, bail};
use quorate_sim::scenario::{self, Scenario};
use quorate_sim::script::{self, Script};
use quorate_sim::{Report, Table, Violation};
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

/// A schedule or script with a name.
enum Named {
    Schedule(Scenario),
    Script(Script),
}

impl Named {
    fn all() -> impl Iterator<Item = Self> {
        let schedules = scenario::all().map(Self::Schedule);
        schedules.chain(script::all().map(Self::Script))
    }

    fn find(name: &str) -> Option<Self> {
        let schedule = scenario::find(name).map(Self::Schedule);
        schedule.or_else(|| script::find(name).map(Self::Script))
    }

    const fn name(&self) -> &'static str {
        match self {
            Self::Schedule(scenario) => scenario.name,
            Self::Script(script) => script.name,
        }
    }

    fn about(&self) -> &str {
        match self {
            Self::Schedule(scenario) => &scenario.about,
            Self::Script(script) => script.about,
        }
    }

    fn run(&self, planted: Option<&'static str>) -> Report {
        match self {
            Self::Schedule(scenario) => simulate(&scenario.schedule, planted),
            Self::Script(script) => run_script(*script, planted),
        }
    }

    fn finding(&self, violation: &Violation, planted: Option<&'static str>) -> Finding {
        let name = self.name();
        match self {
            Self::Schedule(scenario) => Finding::new(violation, &scenario.schedule, repro(name, planted)),
            Self::Script(_) => Finding::of_script(violation, name),
        }
    }

    /// Writes the schedule. A script has none.
    fn print(&self, out: &mut dyn Write) -> std::io::Result<()> {
        let Self::Schedule(scenario) = self else {
            return Ok(());
        };
        for line in scenario.about.lines() {
            writeln!(out, "# {line}")?;
        }
        write!(out, "{}", scenario.schedule)
    }
}

pub(crate) fn run(args: &args::Scenario, out: &mut dyn Write) -> anyhow::Result<Verdict> {
    let selected: Vec<Named> = match args.name.as_deref() {
        None | Some("all") => Named::all().collect(),
        Some(name) => vec![Named::find(name).ok_or_else(|| unknown(name))?],
    };
    if args.name.is_none() {
        return list(args, &selected, out);
    }
    if args.text {
        if let [Named::Script(script)] = &selected[..] {
            bail!(
                "{} has steps that depend on what happens: it has no text",
                script.name
            );
        }
        selected.iter().try_for_each(|scenario| scenario.print(out))?;
        return Ok(Verdict::Clean);
    }
    stop_on_interrupt()?;
    let mut rows = Vec::new();
    let mut progress = Progress::new("scenarios", selected.len() as u64);
    let numbers = args::Seeds::from(0, selected.len() as u64);
    let jobs = args::Jobs::default().count();
    let work = |number: u64| selected[number as usize].run(args.plant);
    in_order(numbers, jobs, work, |number, report| {
        let scenario = &selected[number as usize];
        let violation = report.violation.as_ref();
        let finding = violation.map(|violation| scenario.finding(violation, args.plant));
        rows.push(Row {
            name: scenario.name(),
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
    let scenario = Named::find(name).ok_or_else(|| unknown(name))?;
    let violation = scenario.run(Some(bug)).violation;
    let violation = violation.filter(|_| scenario.run(None).violation.is_none());
    Ok(violation.map(|violation| format!("{}: {}", violation.source, violation.message)))
}

fn unknown(name: &str) -> anyhow::Error {
    let names: Vec<_> = Named::all().map(|scenario| scenario.name()).collect();
    anyhow!(
        "no scenario is called '{name}': there are all, {}",
        names.join(", ")
    )
}

fn list(args: &args::Scenario, scenarios: &[Named], out: &mut dyn Write) -> anyhow::Result<Verdict> {
    #[derive(Serialize)]
    struct Listed<'a> {
        event: &'static str,
        scenarios: Vec<(&'static str, &'a str)>,
    }
    if args.json {
        let scenarios = scenarios
            .iter()
            .map(|scenario| (scenario.name(), scenario.about()))
            .collect();
        let event = "scenarios";
        json_line(out, &Listed { event, scenarios })?;
        return Ok(Verdict::Clean);
    }
    let mut table = Table::with_text_from(1, &["scenario", "what it shows"]);
    for scenario in scenarios {
        let about = scenario.about().lines().next().unwrap_or_default();
        table.row(vec![scenario.name().into(), about.into()]);
    }
    table.print(out)?;
    Ok(Verdict::Clean)
}
