//! Runs a cluster on real hosts under faults, and checks its locks. See `lab/chaos/README.md`.
#![forbid(unsafe_code)]

use std::process::ExitCode;

#[cfg(target_os = "linux")]
mod linux;

/// Exit code if the test cannot run on this machine, as in Automake and Meson.
const SKIPPED: u8 = 77;

#[cfg(target_os = "linux")]
fn main() -> ExitCode {
    linux::main()
}

#[cfg(not(target_os = "linux"))]
fn main() -> ExitCode {
    eprintln!("chaos: skipped: network namespaces exist only on Linux");
    ExitCode::from(SKIPPED)
}
