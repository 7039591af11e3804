//! A violation, with the command and the schedule that reproduce it.

use super::args::DrawArgs;
use super::batch::interrupted;
use super::output::as_string;
use super::simulate::simulate;
use quorate_sim::{Report, Schedule, Shrunk, Violation};
use serde::Serialize;
use std::io::{self, Write};

/// A violation in JSON. The field names are part of the command's interface.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Finding {
    #[serde(serialize_with = "as_string")]
    pub(crate) seed: u64,
    /// The checker's name and message.
    pub(crate) what: String,
    /// Simulated time of the violation, in seconds.
    pub(crate) at_s: f64,
    /// Number of faults in the shortest schedule found.
    pub(crate) faults: usize,
    /// Command that reproduces the violation.
    pub(crate) repro: String,
}

impl Finding {
    pub(crate) fn new(violation: &Violation, schedule: &Schedule, repro: String) -> Self {
        Self {
            seed: schedule.seed,
            what: format!("{}: {}", violation.source, violation.message),
            at_s: violation.at.as_secs_f64(),
            faults: schedule.faults.len(),
            repro,
        }
    }

    pub(crate) fn print(&self, out: &mut dyn Write) -> io::Result<()> {
        writeln!(
            out,
            "VIOLATION with seed {:#x}, after {:.3} s",
            self.seed, self.at_s
        )?;
        writeln!(out, "  {}", self.what)?;
        writeln!(out, "  reproduce with: {}", self.repro)
    }
}

/// Returns the command that reproduces a seed.
pub(crate) fn repro_of_seed(seed: u64, draw: &DrawArgs, planted: Option<&str>) -> String {
    repro(&format!("{seed:#x} {draw}"), planted)
}

/// Returns the command that reproduces `subject`: a seed with its options, a file or a scenario.
pub(crate) fn repro(subject: &str, planted: Option<&str>) -> String {
    let mut command = format!("cargo sim repro {subject}");
    if let Some(bug) = planted {
        command.push_str(&format!(" --plant {bug}"));
    }
    command
}

/// Searches for the shortest schedule that fails the same checker. Ctrl-C stops the search and returns the
/// best one so far.
pub(crate) fn shrink(
    schedule: Schedule,
    violation: &Violation,
    planted: Option<&'static str>,
    budget: usize,
    mut step: impl FnMut(&Schedule),
) -> Shrunk {
    quorate_sim::shrink(schedule, budget, |candidate| {
        if interrupted() {
            return false;
        }
        step(candidate);
        same_checker(&simulate(candidate, planted), violation)
    })
}

/// Returns whether another run failed the same checker.
pub(crate) fn same_checker(report: &Report, violation: &Violation) -> bool {
    report
        .violation
        .as_ref()
        .is_some_and(|found| found.source == violation.source)
}

/// Writes the shortest schedule, ready to be copied.
pub(crate) fn print_shrunk(out: &mut dyn Write, shrunk: &Shrunk) -> io::Result<()> {
    let faults = shrunk.schedule.faults.len();
    writeln!(
        out,
        "  shortest schedule found ({faults} faults, {} tried):",
        shrunk.tried
    )?;
    shrunk
        .schedule
        .to_string()
        .lines()
        .try_for_each(|line| writeln!(out, "    {line}"))
}
