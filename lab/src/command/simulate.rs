//! Runs one simulation on the current thread. A panic becomes a violation with its location.

use super::{mutants, program};
use crate::mutant::plant;
use crate::panics;
use quorate_sim::{Observer, Report, Schedule, run, run_observed};

/// Runs a schedule with all checkers, and with `planted` in the code.
pub(crate) fn simulate(schedule: &Schedule, planted: Option<&'static str>) -> Report {
    simulate_with(schedule, planted, needs_program(planted))
}

fn needs_program(planted: Option<&str>) -> bool {
    let bug = planted.and_then(|name| mutants::named(name).ok());
    bug.is_some_and(|bug| bug.program)
}

/// As [`simulate`]. If `with_program` is true, the hosts run the built-in program instead of the built-in users.
pub(crate) fn simulate_with(
    schedule: &Schedule,
    planted: Option<&'static str>,
    with_program: bool,
) -> Report {
    let run = || match with_program {
        true => program::run(schedule),
        false => run(schedule, true),
    };
    run_planted(planted, run, |report| report)
}

/// As [`simulate`], with an additional observer.
pub(crate) fn simulate_observed<O: Observer + 'static>(
    schedule: &Schedule,
    planted: Option<&'static str>,
    observer: O,
) -> (Report, O) {
    let run = || match needs_program(planted) {
        true => program::run_observed(schedule, observer),
        false => run_observed(schedule, true, observer),
    };
    run_planted(planted, run, |(report, _)| report)
}

fn run_planted<T>(
    planted: Option<&'static str>,
    run: impl FnOnce() -> T,
    report: impl FnOnce(&mut T) -> &mut Report,
) -> T {
    let _planted = plant(planted);
    let (mut result, location) = panics::locate(run);
    if let (Some(violation), Some(location)) = (&mut report(&mut result).violation, location) {
        violation.message.push_str(&format!(" ({location})"));
    }
    result
}
