//! Runs a service for each seed, and shrinks the first schedule that fails.

use super::failure::{Failure, SEED_TOKIO};
use super::{Simulation, Summary};
use crate::app::Idle;
use crate::dns::CLUSTER;
use crate::observe::{Observer, Violation};
use crate::program::{Env, Program, quietly};
use crate::recording::Recording;
use crate::recovery::{lock_bound, run_until_recovered};
use crate::report::{Report, drive, observed};
use crate::schedule::{Schedule, min_hosts, shrink};
use crate::sim::{Builder, Sim};
use crate::twice;
use quorate_core::{Config, Duration, Security};
use std::io::{self, Write as _};
use std::rc::Rc;

/// Maximum number of runs in the search for a short schedule.
const SHRINK_RUNS: usize = 80;
/// Number of datagrams on the page of a failure.
const RECORDED: usize = 20_000;
/// Part of the default calm that the service has for itself, after all locks of dead holders are free.
const SETTLING: Duration = Duration::from_secs(30);

/// Returns the config of the replica on a host.
pub(super) fn replica_config(config: &Config, host: usize) -> Config {
    let mut config = config.clone();
    config.seeds = vec![CLUSTER.to_owned()];
    config.advertise = None;
    config.name = match config.locks.voter_names().get(host) {
        Some(voter) => voter.clone(),
        None => format!("simulated-{host}"),
    };
    if matches!(config.security, Security::Unset) {
        config.security = crate::config().security;
    }
    config
}

/// A test whose settings are valid.
pub(super) struct Service<'a> {
    pub(super) settings: &'a Simulation,
    pub(super) program: &'a Program,
    /// The final check, which returns why it failed.
    pub(super) check: &'a dyn Fn(Env) -> Option<String>,
    pub(super) shrinks: bool,
}

impl Service<'_> {
    pub(super) fn run_seeds(&self, seeds: Box<dyn Iterator<Item = u64>>) -> Result<Summary, Box<Failure>> {
        let mut summary = Summary::default();
        for seed in crate::check::with_progress(seeds) {
            let schedule = self.schedule(seed);
            let (report, difference) = twice::run(seed, || self.run(&schedule, Vec::new()).0);
            if let Some(violation) = report.violation {
                return Err(self.explain(schedule, violation, report.trace_hash));
            }
            if let Some(message) = difference {
                if self.settings.requires_determinism {
                    let (source, at) = ("determinism", report.simulated);
                    return Err(Failure::new(Violation { message, source, at }, schedule, false));
                }
                if summary.differing_seeds.is_empty() {
                    // The test harness would hide the output of `eprintln!`, because the test passes.
                    let _ = writeln!(io::stderr(), "warning: seed {seed:#x}: {message}. {SEED_TOKIO}");
                }
                summary.differing_seeds.push(seed);
            }
            summary.runs += 1;
            summary.simulated += report.simulated;
            for (name, count) in report.faults {
                *summary.faults.entry(name).or_default() += count;
            }
            for (name, count) in report.coverage {
                *summary.coverage.entry(name).or_default() += count;
            }
        }
        Ok(summary)
    }

    fn schedule(&self, seed: u64) -> Schedule {
        let Simulation { config, replicas, .. } = self.settings;
        match self.settings.schedule.clone() {
            Some(schedule) => Schedule { seed, ..schedule }.with_settings_of(config),
            None => Schedule::draw_for_service(seed, config, replicas, self.settings.chaos),
        }
    }

    fn run(
        &self,
        schedule: &Schedule,
        observers: Vec<Box<dyn Observer>>,
    ) -> (Report, Vec<Box<dyn Observer>>) {
        let (config, program) = (self.settings.config.clone(), Rc::clone(self.program));
        let build = |builder: Builder| {
            builder
                .config(move |host, _| replica_config(&config, host.0))
                .program(move |cluster, env| program(cluster, env))
                .tokio(true)
                .platform(self.settings.stop_timeout)
                .build_with(|_| Idle)
        };
        // The checkers stay off: they test quorate itself, and their bounds are made for the configs of drawn schedules.
        drive(schedule, observers, build, |sim| {
            self.run_phases(sim, schedule);
            None
        })
    }

    fn run_phases(&self, sim: &mut Sim<Idle>, schedule: &Schedule) {
        let Simulation {
            config,
            calm,
            stop_timeout,
            ..
        } = self.settings;
        sim.aim_at_writes(Duration::ZERO, schedule.chaos);
        sim.run_for(schedule.chaos);
        if !sim.violations().is_empty() {
            return;
        }
        sim.heal();
        run_until_recovered(sim, config, *stop_timeout);
        sim.run_for(calm.unwrap_or_else(|| lock_bound(config) + SETTLING));
        if sim.violations().is_empty()
            && let Some(message) = sim.check_outside(self.check)
        {
            sim.violate("finally", message);
        }
    }

    /// Searches for a short schedule with the same violation, and writes its files.
    fn explain(&self, schedule: Schedule, violation: Violation, trace_hash: u64) -> Box<Failure> {
        // Each attempt is recorded, because a run that does not repeat could not be recorded afterwards.
        let mut last_failed = None;
        let mut fails = |schedule: &Schedule| {
            let observers: Vec<Box<dyn Observer>> = vec![Box::new(Recording::new(RECORDED))];
            let (report, recording) = observed::<Recording>(quietly(|| self.run(schedule, observers)));
            let found = report.violation.filter(|found| is_alike(found, &violation));
            let is_failure = found.is_some();
            if let Some(found) = found {
                last_failed = Some((found, report.trace_hash, recording));
            }
            (is_failure, report.trace_hash)
        };
        let repeats = fails(&schedule) == (true, trace_hash);
        let Simulation { config, replicas, .. } = self.settings;
        let min_hosts = min_hosts(config, replicas).min(schedule.hosts);
        let mut runs_left = if self.shrinks { SHRINK_RUNS } else { 0 };
        let shrunk = shrink(schedule, usize::MAX, |smaller| {
            // With other settings or too few replicas, correct code could fail.
            let is_allowed =
                smaller.hosts >= min_hosts && smaller.clone().with_settings_of(config) == *smaller;
            if !is_allowed || runs_left == 0 {
                return false;
            }
            runs_left -= 1;
            fails(smaller).0
        });
        let Some((violation, trace_hash, recording)) = last_failed else {
            return Failure::new(violation, shrunk.schedule, false);
        };
        let mut failure = Failure::new(violation, shrunk.schedule, repeats);
        failure.write_files(&recording, trace_hash);
        failure
    }
}

/// Returns whether two violations differ only in words with digits, such as times, hosts and tokens.
fn is_alike(a: &Violation, b: &Violation) -> bool {
    fn words(message: &str) -> impl Iterator<Item = &str> {
        let words = message.split_whitespace();
        words.filter(|word| !word.contains(|c: char| c.is_ascii_digit()))
    }
    a.source == b.source && words(&a.message).eq(words(&b.message))
}
