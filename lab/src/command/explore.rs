//! `explore`: searches every state that a few replicas can reach.

use super::Verdict;
use super::args::{self, Seeds};
use super::batch::{in_order, interrupted, stop_on_interrupt};
use super::mutants::Mutant;
use super::output::{Progress, grouped, json_line};
use super::table::Table;
use crate::explore::{Config, Report, configs, configs_for, explore};
use crate::mutant::plant;
use anyhow::Context as _;
use serde::Serialize;
use std::io::Write;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, Ordering};

/// Result of one or several searches. The field names are part of the command's interface.
#[derive(Serialize)]
struct Summary {
    event: &'static str,
    config: String,
    #[serde(rename = "break")]
    broken: Option<&'static str>,
    /// Number of distinct states, summed over all searches.
    states: u64,
    /// Number of steps to the deepest state, not counting the config's script.
    depth: u64,
    /// Whether every state within the bounds was visited.
    exhausted: bool,
    violation: Option<String>,
}

/// Steps that lead to a violation, for JSON.
#[derive(Serialize)]
struct Trace<'a> {
    event: &'static str,
    config: &'static str,
    steps: &'a [String],
}

pub(crate) fn run(args: &args::Explore, out: &mut dyn Write) -> anyhow::Result<Verdict> {
    stop_on_interrupt()?;

    let Some(rules) = &args.rules else {
        let name = args.config.as_deref().unwrap_or("ci");
        return search(args, name, &select_configs(name)?, None, out);
    };
    if let [rule] = rules.0[..] {
        return search_without(args, rule, out);
    }

    anyhow::ensure!(
        args.config.is_none(),
        "--config cannot be used with --break all, because each rule has its own config"
    );

    let mut verdict = Verdict::Clean;
    for rule in rules
        .0
        .iter()
        .filter(|rule| configs_for(&rule.name).next().is_some())
    {
        if search_without(args, rule, out)? != Verdict::Clean {
            verdict = Verdict::Bad;
        }
        if interrupted() {
            break;
        }
    }
    Ok(verdict)
}

fn search_without(
    args: &args::Explore,
    rule: &'static Mutant,
    out: &mut dyn Write,
) -> anyhow::Result<Verdict> {
    let mut search_in = |name: &str, configs: Vec<Config>| {
        let configs: Vec<_> = configs
            .into_iter()
            .map(|config| config.with(&rule.name))
            .collect();
        search(args, name, &configs, Some(rule), out)
    };
    if let Some(name) = args.config.as_deref() {
        return search_in(name, select_configs(name)?);
    }

    // Each of the rule's configs has to catch it.
    let mut verdict = None;
    for config in configs_for(&rule.name) {
        verdict = Some(search_in(config.name, vec![config])?);
        if verdict != Some(Verdict::Clean) {
            break;
        }
    }
    verdict.with_context(|| format!("--break: no search covers {}, see lab/README.md", rule.name))
}

/// Returns the configs that `--config` selects.
fn select_configs(name: &str) -> anyhow::Result<Vec<Config>> {
    match name {
        "ci" => Ok(configs().cloned().collect()),
        "large" => Ok(configs().cloned().map(Config::larger).collect()),
        // Each of these topics is split into several configs that share its name as a prefix.
        "locks" | "witness" | "failover" | "pair" | "resume" => Ok(configs()
            .filter(|config| config.name.starts_with(name))
            .cloned()
            .collect()),
        _ => {
            let names: Vec<_> = configs().map(|config| config.name).collect();
            let config = configs().find(|config| config.name == name).with_context(|| {
                format!(
                    "unknown config {name:?}; expected ci, large, locks, witness, failover, pair, resume, \
                     or one of {}",
                    names.join(", ")
                )
            })?;
            Ok(vec![config.clone()])
        }
    }
}

/// Searches the configs in parallel, and prints the results in order up to the first violation.
fn search(
    args: &args::Explore,
    name: &str,
    configs: &[Config],
    rule: Option<&'static Mutant>,
    out: &mut dyn Write,
) -> anyhow::Result<Verdict> {
    let mut summary = Summary {
        event: "explore",
        config: name.to_owned(),
        broken: rule.map(|rule| &*rule.name),
        states: 0,
        depth: 0,
        exhausted: true,
        violation: None,
    };
    let mut table = Table::with_text_from(4, &["config", "states", "depth", "seconds", ""]);
    let mut progress = Progress::new("searches", configs.len() as u64);

    let violated = AtomicBool::new(false);
    let work = |index: u64| {
        let _planted = plant(rule.map(|rule| &*rule.name));
        let started = std::time::Instant::now();
        let stop = || interrupted() || violated.load(Ordering::Relaxed);
        let mut config = configs[index as usize].clone();
        config.limit = args.max_states.unwrap_or(config.limit);
        (explore(&config, stop), started.elapsed())
    };

    let all = Seeds::from(0, configs.len() as u64);
    in_order(all, args.jobs.count(), work, |index, (report, elapsed)| {
        let config = &configs[index as usize];
        summary.states += report.states as u64;
        summary.depth = summary.depth.max(report.depth as u64);
        summary.exhausted &= report.exhausted;

        table.row(vec![
            config.name.to_owned(),
            grouped(report.states as f64),
            report.depth.to_string(),
            format!("{:.1}", elapsed.as_secs_f64()),
            outcome(&report),
        ]);

        if report.violation.is_some() {
            violated.store(true, Ordering::Relaxed);
            progress.clear();
            print_trace(args, config, &report, out)?;
            summary.violation = report.violation;
            return Ok(ControlFlow::Break(()));
        }

        progress.step(config.name);
        Ok(ControlFlow::Continue(()))
    })?;
    progress.clear();

    if args.json {
        json_line(out, &summary)?;
    } else {
        if let Some(rule) = rule {
            writeln!(out, "with mutant {}: {}", rule.name, rule.about)?;
        }
        table.print(out)?;
        writeln!(out, "{} states in total", grouped(summary.states as f64))?;
    }

    let is_expected = match rule {
        Some(_) => summary.violation.is_some(),
        // `large` is allowed to hit its state limit.
        None => summary.violation.is_none() && (summary.exhausted || name == "large") && !interrupted(),
    };
    Ok(Verdict::bad_if(!is_expected))
}

fn outcome(report: &Report) -> String {
    match (&report.violation, report.exhausted) {
        (Some(violation), _) => format!("VIOLATION: {violation}"),
        (None, true) => "exhausted".to_owned(),
        (None, false) => "stopped at the state limit".to_owned(),
    }
}

fn print_trace(
    args: &args::Explore,
    config: &Config,
    report: &Report,
    out: &mut dyn Write,
) -> anyhow::Result<()> {
    if args.json {
        let trace = Trace {
            event: "trace",
            config: config.name,
            steps: &report.trace,
        };
        return json_line(out, &trace);
    }

    for (number, step) in (1..).zip(&report.trace) {
        writeln!(out, "{number:>4}  {step}")?;
    }
    Ok(())
}
