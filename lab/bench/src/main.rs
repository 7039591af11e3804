//! `quorate-bench` measures the library on this machine, and the same exchange over plain sockets for comparison.
//!
//! Each node runs in its own process, as in production. The process is this executable with a hidden subcommand
//! ([`worker`]). Its parent controls it over standard input and output ([`child`], [`protocol`]).
#![forbid(unsafe_code)]

mod against;
mod args;
mod baseline;
mod child;
mod entities;
mod fanout;
mod features;
mod latencies;
mod live;
mod load;
mod locks;
mod members;
mod messages;
mod output;
mod protocol;
mod report;
mod runtime;
mod spread;
mod usage;
mod worker;

use args::Command;
use clap::Parser as _;
use std::io;
use std::process::ExitCode;

/// The exit code for invalid arguments, from sysexits.h.
const USAGE: i32 = 64;

fn main() -> ExitCode {
    let command = Command::try_parse_from(args::expanded()).unwrap_or_else(|error| {
        // If this fails, there is nowhere to report it.
        let _ = error.print();
        std::process::exit(if error.use_stderr() { USAGE } else { 0 })
    });

    let result = match command {
        Command::Messages(args) => messages::run(&args),
        Command::Locks(args) if !args.against.is_empty() => against::run(&args),
        Command::Locks(args) => locks::run(&args),
        Command::Entities(args) => entities::run(&args),
        Command::Live(args) => live::run(&args),
        Command::Fanout(args) => fanout::run(&args),
        Command::Members(args) => members::run(&args),
        Command::Features(args) => features::run(&args),
        Command::Feature(case) => features::run_child(case),
        Command::Worker(settings) => worker::run(settings),
    };

    match result {
        Ok(()) => ExitCode::SUCCESS,
        // The reader closed the pipe, as `head` does. That needs no error message.
        Err(error) if is_broken_pipe(&error) => ExitCode::FAILURE,
        Err(error) => {
            output::note(format_args!("quorate-bench: {error:#}"));
            ExitCode::FAILURE
        }
    }
}

fn is_broken_pipe(error: &anyhow::Error) -> bool {
    error
        .chain()
        .filter_map(|cause| cause.downcast_ref::<io::Error>())
        .any(|cause| cause.kind() == io::ErrorKind::BrokenPipe)
}
