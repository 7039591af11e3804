//! The `quorate-sim` command. It runs the simulator over many seeds, and reproduces, shrinks and draws single runs.
#![forbid(unsafe_code)]

mod command;
mod explore;
mod forged;
mod mutant;
mod panics;

// `forged.rs` is also compiled as part of the core, so it needs this name at the root of both crates.
#[allow(unused_imports, reason = "unused in the copy")]
use quorate_core::NodeId;
use std::process::ExitCode;

fn main() -> ExitCode {
    command::main()
}
