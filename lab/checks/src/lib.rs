//! What quorate's own tests add to the simulator: checkers, workloads and scenarios.
//!
//! - [`run()`] runs a whole schedule with a built-in workload, and then checks that the cluster recovers.
//! - [`checked`] and [`block_on`] give a scripted test a simulation that all checkers watch. [`Stage`] adds
//!   the helpers that such tests share.
//! - [`scenario`] has the handwritten schedules, and [`settings`] the names of all settings.
//!
//! `docs/design/testing.md` describes the random runs and their rules.
#![forbid(unsafe_code)]

// Declared first, because later modules use their macros.
#[macro_use]
mod checkers;
#[macro_use]
mod coverage;

mod run;
pub mod scenario;
pub mod settings;
mod stage;
mod workload;

pub use checkers::{HostNames, block_on, checked};
pub use run::{await_recovery, build_with_users, check_operations, run, run_observed, run_program};
pub use stage::{Grant, SOON, Stage, StepResult, takeover_bound};
pub use workload::Users;
