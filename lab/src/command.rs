//! The commands of `quorate-sim`.

mod args;
mod batch;
mod explore;
mod hostile;
mod mutants;
mod output;
mod plant;
mod run;
mod scenario;
mod simulate;
mod single;
mod table;
mod violation;

use args::{Cli, Command};
use clap::Parser as _;
use std::fmt;
use std::io::{self, Write as _};
use std::process::ExitCode;
use tracing_subscriber::fmt::format::Writer;

/// The result of a command that ran to completion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Clean,
    /// A violation, or a mutant that no checker caught.
    Bad,
}

impl Verdict {
    const fn bad_if(bad: bool) -> Self {
        if bad { Self::Bad } else { Self::Clean }
    }
}

/// Exit code for a usage error, an unreadable file or a closed stdout.
const EXIT_ERROR: u8 = 2;

/// Runs the command. Exits with 0 if there was no violation, 1 if there was, and 2 if the command could not
/// run.
pub(crate) fn main() -> ExitCode {
    let cli = Cli::parse();
    if let Some(level) = cli.log {
        log_to_stderr(level);
    }

    run(&cli.command).unwrap_or_else(|error| {
        // Stay quiet if a reader such as `head` closed the pipe.
        if !is_broken_pipe(&error) {
            eprintln!("quorate-sim: {error:#}");
        }
        ExitCode::from(EXIT_ERROR)
    })
}

fn log_to_stderr(level: tracing::Level) {
    let timer: fn(&mut Writer<'_>) -> fmt::Result =
        |out| write!(out, "{:10.6}", quorate_sim::virtual_time().as_secs_f64());
    tracing_subscriber::fmt()
        .with_max_level(level)
        .with_timer(timer)
        .with_writer(io::stderr)
        // Reporting a closed pipe on that same pipe would panic.
        .log_internal_errors(false)
        .init();
}

fn run(command: &Command) -> anyhow::Result<ExitCode> {
    if command.needs_copy()
        && let Some(code) = mutants::run_in_copy()?
    {
        return Ok(code);
    }

    if !cfg!(debug_assertions) {
        eprintln!("quorate-sim: built without assertions, which finds fewer bugs; use `cargo sim` instead");
    }
    crate::panics::install_hook();

    let mut out = io::BufWriter::new(io::stdout().lock());
    let verdict = match command {
        Command::Run(args) => run::run(args, &mut out),
        Command::Coverage(args) => run::coverage(args, &mut out),
        Command::Repro(args) => single::reproduce(args, &mut out),
        Command::Shrink(args) => single::shrink(args, &mut out),
        Command::Show(args) => single::show(args, &mut out),
        Command::Scenario(args) => scenario::run(args, &mut out),
        Command::Plant(args) => plant::run(args, &mut out),
        Command::Explore(args) => explore::run(args, &mut out),
        Command::Hostile(args) => hostile::run(args, &mut out),
    }?;
    out.flush()?;

    Ok(match verdict {
        Verdict::Clean => ExitCode::SUCCESS,
        Verdict::Bad => ExitCode::from(1),
    })
}

fn is_broken_pipe(error: &anyhow::Error) -> bool {
    let mut causes = error
        .chain()
        .filter_map(|cause| cause.downcast_ref::<io::Error>());
    causes.any(|cause| cause.kind() == io::ErrorKind::BrokenPipe)
}
