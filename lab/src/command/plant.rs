//! `plant`: measures how many seeds the checkers need to catch each mutant.

use super::Verdict;
use super::args::{self, DrawArgs, Seeds};
use super::batch::{in_order, interrupted, stop_on_interrupt};
use super::mutants::{self, Mutant, Suite};
use super::output::{Progress, json_line};
use super::simulate::simulate;
use super::violation::repro_of_seed;
use super::{hostile, scenario};
use crate::explore::{configs_for, explore};
use crate::mutant::plant;
use crate::panics::is_assertion;
use quorate_sim::{Schedule, Violation};
use serde::Serialize;
use std::io::Write;
use std::ops::ControlFlow;

/// Results for all mutants. The field names are part of the command's interface.
#[derive(Serialize)]
struct Summary {
    event: &'static str,
    planted: Vec<Row>,
}

/// Result for one mutant across all repetitions.
#[derive(Debug, Serialize)]
struct Row {
    name: &'static str,
    /// Whether it was caught, either in every repetition or by its targeted search.
    caught: bool,
    /// Median number of seeds needed to catch it, including the failing one. A repetition that missed it
    /// counts as the full budget.
    seeds: u64,
    /// The command that detected it: `run`, or else `explore`, `scenario`, `hostile` or `test`.
    by: Option<&'static str>,
    /// Whether a `debug_assert` reported the first violation, before any checker.
    assertion: bool,
    /// First violation found.
    what: Option<String>,
    repro: Option<String>,
}

/// A seed that exposes a mutant.
struct Catch {
    seed: u64,
    /// Number of seeds tried, including this one.
    tried: u64,
    violation: Violation,
}

/// A violation found by the targeted search for a hard-to-hit mutant.
struct AimedCatch {
    /// The kind of search.
    by: &'static str,
    /// The arguments that rerun the search.
    repro: String,
    /// The violation.
    what: String,
}

pub(crate) fn run(args: &args::Plant, out: &mut dyn Write) -> anyhow::Result<Verdict> {
    stop_on_interrupt()?;

    let mut progress = Progress::new("bugs", args.bugs.0.len() as u64);
    let mut rows: Vec<Row> = Vec::new();
    for &bug in &args.bugs.0 {
        let draw = DrawArgs {
            beyond: bug.beyond || args.draw.beyond,
            ..args.draw.clone()
        };

        let mut catches = Vec::new();
        let is_aimed = [
            &bug.scenario,
            &bug.hostile,
            &bug.test,
            &bug.driver_test,
            &bug.story,
        ]
        .iter()
        .any(|way| way.is_some())
            || configs_for(&bug.name).next().is_some();
        let repetitions = if args.quick && is_aimed {
            0
        } else {
            args.repetitions
        };

        for repetition in 0..repetitions {
            let note = format!(
                "{}, repetition {} of {}",
                bug.name,
                repetition + 1,
                args.repetitions
            );
            progress.note(&note);
            let first = u64::from(args.first) + u64::from(repetition) * u64::from(args.budget);
            catches.push(find_seed(args, &draw, bug, first)?);
        }
        if interrupted() {
            break;
        }

        let mut row = row(args, &draw, bug, &catches);
        if !row.caught
            && let Some(AimedCatch { by, repro, what }) = aimed_search(bug)?
        {
            row.caught = true;
            row.by = Some(by);
            row.what = Some(what);
            row.repro = Some(format!("quorate-sim {repro}"));
        }
        row.assertion = row.what.as_deref().is_some_and(is_assertion);

        if !args.json {
            progress.clear();
            print(&row, out)?;
        }
        rows.push(row);
        progress.step("");
    }
    progress.clear();

    let caught = rows.iter().filter(|row| row.caught).count();
    let verdict = Verdict::bad_if(caught < rows.len());
    if args.json {
        let event = "planted";
        json_line(out, &Summary { event, planted: rows })?;
        return Ok(verdict);
    }

    let by_assertion = rows.iter().filter(|row| row.caught && row.assertion).count();
    let budget = args.budget;
    let times = args.repetitions;
    writeln!(
        out,
        "{caught} of {} caught (at most {budget} seeds, {times} times each), {by_assertion} by an assertion",
        rows.len()
    )?;
    if let [
        Row {
            repro: Some(repro), ..
        },
    ] = &rows[..]
    {
        writeln!(out, "reproduce with: {repro}")?;
    }
    Ok(verdict)
}

/// Runs the targeted search for a hard-to-hit mutant.
fn aimed_search(bug: &'static Mutant) -> anyhow::Result<Option<AimedCatch>> {
    let name = &*bug.name;
    let (by, repro, what) = if let Some(scenario) = &bug.scenario {
        (
            "scenario",
            format!("scenario {scenario} --plant {name}"),
            scenario::detect(scenario, name)?,
        )
    } else if let Some(frame) = &bug.hostile {
        (
            "hostile",
            format!("hostile --frame {frame} --plant {name}"),
            hostile::detect(frame, name)?,
        )
    } else if let Some(test) = &bug.test {
        let what = mutants::test_failure(Suite::Core, test, name)?;
        ("test", format!("plant {name} --quick"), what)
    } else if let Some(test) = &bug.driver_test {
        let what = mutants::test_failure(Suite::Driver, test, name)?;
        ("test", format!("plant {name} --quick"), what)
    } else if let Some(story) = &bug.story {
        let what = mutants::test_failure(Suite::Simulator, story, name)?;
        ("test", format!("plant {name} --quick"), what)
    } else {
        let _planted = plant(Some(name));
        let report = configs_for(name)
            .next()
            .map(|config| explore(&config.with(name), interrupted));
        (
            "explore",
            format!("explore --break {name}"),
            report.and_then(|report| report.violation),
        )
    };

    Ok(what.map(|what| AimedCatch { by, repro, what }))
}

/// Searches for a seed that fails with the mutant and passes without it.
fn find_seed(
    args: &args::Plant,
    draw: &DrawArgs,
    bug: &'static Mutant,
    first: u64,
) -> anyhow::Result<Option<Catch>> {
    let draw = draw.draw();
    let seeds = Seeds::from(first, u64::from(args.budget));
    let work = |seed| {
        let schedule = Schedule::draw(seed, &draw);
        let violation = simulate(&schedule, Some(&bug.name)).violation?;
        // A seed that also fails without the mutant proves nothing.
        let is_clean = simulate(&schedule, None).violation.is_none();
        is_clean.then_some(violation)
    };

    let mut caught = None;
    in_order(seeds, args.jobs.count(), work, |seed, found| {
        let tried = seed - first + 1;
        caught = found.map(|violation| Catch {
            seed,
            tried,
            violation,
        });
        Ok(match caught {
            Some(_) => ControlFlow::Break(()),
            None => ControlFlow::Continue(()),
        })
    })?;
    Ok(caught)
}

fn row(args: &args::Plant, draw: &DrawArgs, bug: &'static Mutant, catches: &[Option<Catch>]) -> Row {
    let mut seeds: Vec<u64> = catches
        .iter()
        .map(|caught| {
            caught
                .as_ref()
                .map_or(u64::from(args.budget), |caught| caught.tried)
        })
        .collect();
    seeds.sort_unstable();

    let found = || catches.iter().flatten();
    let first = found().next();
    Row {
        name: &bug.name,
        by: first.map(|_| "run"),
        assertion: false,
        caught: first.is_some() && found().count() == catches.len(),
        seeds: seeds.get(seeds.len() / 2).copied().unwrap_or_default(),
        what: first.map(|caught| format!("{}: {}", caught.violation.source, caught.violation.message)),
        repro: first.map(|caught| repro_of_seed(caught.seed, draw, Some(&bug.name))),
    }
}

/// Prints the seed count, the name and the violation. Each row is printed as soon as it is known.
fn print(row: &Row, out: &mut dyn Write) -> anyhow::Result<()> {
    let (seeds, missed) = match (row.caught, row.by) {
        (true, Some("run")) => (row.seeds.to_string(), ""),
        (true, Some(by)) => (by.to_owned(), ""),
        (false, Some(_)) => ("-".to_owned(), "NOT ALWAYS CAUGHT: "),
        (_, None) => ("-".to_owned(), "NOT CAUGHT"),
    };
    let violation: String = row.what.iter().flat_map(|what| what.chars()).take(100).collect();
    let assertion = if row.assertion { "ASSERTION: " } else { "" };
    writeln!(
        out,
        "{seeds:>8}  {:<36}  {missed}{assertion}{violation}",
        row.name
    )?;
    Ok(out.flush()?)
}
