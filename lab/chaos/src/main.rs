//! Injects faults into a cluster of real processes, and checks its locks. See `lab/chaos/README.md`.
#![forbid(unsafe_code)]

use std::process::ExitCode;

#[cfg(target_os = "linux")]
mod linux;

/// The exit code when the test can't run on this machine, following Automake and Meson.
const SKIPPED: u8 = 77;

#[cfg(target_os = "linux")]
fn main() -> ExitCode {
    linux::main()
}

#[cfg(not(target_os = "linux"))]
fn main() -> ExitCode {
    eprintln!("chaos: skipped: network namespaces require Linux");
    ExitCode::from(SKIPPED)
}
