//! `liveness`: measures how long a cluster takes to detect failures and to recover.

mod distribution;
mod trials;

use super::Verdict;
use super::args::{self, Seeds};
use super::batch::{in_order, interrupted, stop_on_interrupt};
use super::output::{Progress, grouped, json_line, significant};
use super::table::Table;
use crate::panics;
use distribution::Distribution;
use serde::Serialize;
use std::io::Write;
use std::ops::ControlFlow;
use trials::{Outcome, Trial};

/// One trial over many seeds. The field names are part of the command's interface.
#[derive(Debug, Serialize)]
struct Row {
    name: String,
    seeds: u64,
    /// `null` if no seed recovered, and for rates.
    median_ms: Option<f64>,
    p99_ms: Option<f64>,
    p999_ms: Option<f64>,
    /// Number of seeds that did not recover within `bound_ms`.
    never: u64,
    /// Number of seeds that recovered with a wrong result, see `trials::Outcome::wrong`.
    wrong: u64,
    /// Number of seeds with a panic, such as a failed assertion. They also count as `never`.
    violations: u64,
    bound_ms: f64,
    /// For rates: number of events per member and simulated hour.
    #[serde(skip_serializing_if = "Option::is_none")]
    per_node_hour: Option<f64>,
}

#[derive(Serialize)]
struct Summary {
    event: &'static str,
    rows: Vec<Row>,
}

pub(crate) fn run(args: &args::Liveness, out: &mut dyn Write) -> anyhow::Result<Verdict> {
    stop_on_interrupt()?;
    let all = trials::rows();
    let selected: Vec<_> = all.iter().filter(|row| args.selects(&row.name)).collect();
    anyhow::ensure!(
        !selected.is_empty(),
        "--row: no row has this in its name: there are {}",
        names(&all)
    );
    let mut progress = Progress::new("runs", selected.len() as u64 * u64::from(args.seeds));
    let mut rows = Vec::new();
    for row in selected {
        let measured = measure(row, args, &mut progress)?;
        // After Ctrl-C, a row may have no seeds.
        rows.extend((measured.seeds > 0).then_some(measured));
        if interrupted() {
            break;
        }
    }
    progress.clear();
    let verdict = Verdict::bad_if(rows.iter().any(|row| row.violations > 0));
    match args.json {
        true => json_line(
            out,
            &Summary {
                event: "liveness",
                rows,
            },
        )?,
        false => print(&rows, out)?,
    }
    Ok(verdict)
}

fn names(rows: &[Trial]) -> String {
    let names: Vec<_> = rows.iter().map(|row| row.name.as_str()).collect();
    names.join("; ")
}

fn measure(row: &Trial, args: &args::Liveness, progress: &mut Progress) -> anyhow::Result<Row> {
    let mut times = Distribution::default();
    let (mut seeds, mut never, mut wrong, mut count, mut node_hours) = (0, 0, 0, 0, 0.0);
    let mut violations = 0;
    let all = Seeds::from(0, u64::from(args.seeds));
    in_order(
        all,
        args.jobs.count(),
        |seed| panics::catch(|| (row.run)(seed)),
        |seed, outcome| {
            let outcome = outcome.unwrap_or_else(|panic| {
                progress.clear();
                eprintln!("VIOLATION with seed {seed:#x} of \"{}\": {panic}", row.name);
                violations += 1;
                Outcome::default()
            });
            seeds += 1;
            match outcome.recovered {
                Some(after) => times.add(after.as_secs_f64() * 1e3),
                None => never += 1,
            }
            wrong += u64::from(outcome.wrong);
            count += outcome.count;
            node_hours += outcome.node_hours;
            progress.step(&format!(", {}", row.name));
            Ok(ControlFlow::Continue(()))
        },
    )?;
    let is_rate = node_hours > 0.0;
    let quantile = |times: &mut Distribution, share: f64| match is_rate {
        true => None,
        false => times.quantile(share).map(|ms| significant(ms, 4)),
    };
    Ok(Row {
        name: row.name.clone(),
        seeds,
        median_ms: quantile(&mut times, 0.5),
        p99_ms: quantile(&mut times, 0.99),
        p999_ms: quantile(&mut times, 0.999),
        never,
        wrong,
        violations,
        bound_ms: row.bound.as_secs_f64() * 1e3,
        per_node_hour: is_rate.then(|| significant(count as f64 / node_hours, 3)),
    })
}

fn print(rows: &[Row], out: &mut dyn Write) -> anyhow::Result<()> {
    let header = [
        "what",
        "seeds",
        "median ms",
        "p99 ms",
        "p99.9 ms",
        "never",
        "wrong",
        "bound ms",
        "per node-hour",
    ];
    let mut table = Table::new(&header);
    let ms = |value: Option<f64>| value.map_or_else(|| "-".to_owned(), grouped);
    for row in rows {
        table.row(vec![
            row.name.clone(),
            row.seeds.to_string(),
            ms(row.median_ms),
            ms(row.p99_ms),
            ms(row.p999_ms),
            row.never.to_string(),
            row.wrong.to_string(),
            grouped(row.bound_ms),
            ms(row.per_node_hour),
        ]);
    }
    table.print(out)?;
    let config = quorate_sim::config();
    let timeout = config.tuning.heartbeat_timeout.as_millis();
    writeln!(
        out,
        "Default settings: heartbeat_timeout is {timeout} ms. 'never': not within the bound. 'wrong': a group with a \
         quorum was lost, tokens did not rise, a running member was reported as departed, or a lock was granted \
         before the local lease of its holder had ended."
    )?;
    Ok(())
}
