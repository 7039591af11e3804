//! Runs the scenarios in the simulator.

use quorate_tests::{Simulated, run, scenarios, scenarios_timed};
use std::process::ExitCode;

fn main() -> ExitCode {
    run([scenarios_timed::<Simulated>(), scenarios::<Simulated>()].concat())
}
