//! The `quorate-sim` command. It runs the simulator over many seeds, and reproduces, shrinks and draws single runs.
#![forbid(unsafe_code)]

mod command;
mod explore;

use std::process::ExitCode;

fn main() -> ExitCode {
    command::main()
}
