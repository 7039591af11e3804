//! The description of a failed run, and its files.

use crate::check;
use crate::fault::Fault;
use crate::html;
use crate::observe::{THREADS, Violation};
use crate::recording::Recording;
use crate::schedule::Schedule;
use std::path::{Path, PathBuf};
use std::{env, fmt, fs, io};

/// Advice for when two runs of a seed differ.
pub(super) const SEED_TOKIO: &str = if cfg!(tokio_unstable) {
    "See \"Determinism\" in docs/guide/simulator.md for possible causes"
} else {
    "tokio's `select!` and `watch` are random too, unless you build with RUSTFLAGS=\"--cfg tokio_unstable\""
};

/// A failed run of [`simulate`](crate::simulate). Its `Display` output shows all fields, and the commands
/// that reproduce the run.
#[derive(Debug)]
#[non_exhaustive]
pub struct Failure {
    /// What went wrong when `schedule` ran. The source is `program`, `finally`, `determinism`, `threads` or
    /// `panic`.
    pub violation: Violation,
    /// The shortest schedule found that fails in the same way. It has the run's seed.
    pub schedule: Schedule,
    /// The faults as they actually happened in that run. Unlike in `schedule`, [aimed](Fault::on) faults have
    /// their real times and hosts, and the pauses of [`Env::may_pause_before`](crate::Env::may_pause_before)
    /// are included.
    pub faults: Vec<Fault>,
    /// The path of an HTML page in `target/quorate-sim` that visualises the run. The schedule is next to it,
    /// with the extension `txt`. This is an error if the run did not fail again, or if the files could not be
    /// written.
    pub page: io::Result<PathBuf>,
    /// Whether a second run of the seed was identical to the first.
    pub repeats: bool,
    /// The command that runs the test, without environment variables.
    command: String,
}

impl Failure {
    pub(super) fn new(violation: Violation, schedule: Schedule, faults: Vec<Fault>) -> Box<Self> {
        Box::new(Self {
            violation,
            schedule,
            faults,
            page: Err(io::Error::other("the failure did not reproduce")),
            repeats: false,
            command: check::command(),
        })
    }

    /// Returns whether the service has left the simulation. The faults have no part in that, and no run would repeat it.
    pub(super) fn is_about_threads(&self) -> bool {
        self.violation.source == THREADS
    }

    /// Writes the HTML page and the schedule, and stores the result in `page`.
    pub(super) fn write_files(&mut self, recording: &Recording, trace_hash: u64) {
        let seed = self.schedule.seed;
        let title = test_name();
        let schedule = self.schedule.to_string();
        let about = html::About {
            title: &title,
            seed,
            trace_hash,
            schedule: &schedule,
            violations: std::slice::from_ref(&self.violation),
        };

        let directory = directory();
        let page = directory.join(format!("{title}-{seed:#x}.html"));
        let written = fs::create_dir_all(&directory)
            .and_then(|()| fs::write(&page, html::page(recording, &about)))
            .and_then(|()| fs::write(page.with_extension("txt"), &schedule));

        self.page = match written {
            Ok(()) => Ok(page),
            Err(error) => Err(io::Error::new(
                error.kind(),
                format!("{}: {error}", page.display()),
            )),
        };
    }
}

/// Returns the names of the package and the test, for use in a file name.
fn test_name() -> String {
    let package = env::var("CARGO_PKG_NAME").unwrap_or_else(|_| "run".to_owned());
    let name = match check::test_name() {
        Some(test) => format!("{package}-{test}"),
        None => package,
    };
    name.replace(|c: char| !c.is_alphanumeric() && c != '_', "-")
}

/// Returns a directory in cargo's target directory, or in the system's temporary directory if the program is
/// elsewhere.
fn directory() -> PathBuf {
    let program = env::current_exe().unwrap_or_default();
    let target = program
        .ancestors()
        .find(|parent| parent.join(".rustc_info.json").exists());
    target
        .map_or_else(env::temp_dir, Path::to_path_buf)
        .join("quorate-sim")
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Schedule { seed, hosts, .. } = &self.schedule;
        write!(f, "seed {seed:#x}: {}", self.violation)?;
        if self.is_about_threads() {
            return Ok(());
        }

        writeln!(f, "\n")?;
        writeln!(f, "initial replicas: {hosts}")?;
        writeln!(f, "faults: {}", self.faults.len())?;
        for fault in &self.faults {
            writeln!(f, "    {fault}")?;
        }

        if !self.repeats {
            writeln!(
                f,
                "\nTwo runs of this seed diverged, so the failure may not reproduce. {SEED_TOKIO}."
            )?;
        }

        let command = &self.command;
        match &self.page {
            Ok(page) => {
                writeln!(f, "\npage: {}", page.display())?;
                let file = check::quote(&page.with_extension("txt").to_string_lossy());
                writeln!(f, "to run only these faults: SIM_SCHEDULE={file} {command}")?;
            }
            Err(error) => writeln!(f, "\nno page was written: {error}")?,
        }
        write!(f, "to run only this seed: SIM_SEED={seed:#x} {command}")
    }
}

impl std::error::Error for Failure {}
