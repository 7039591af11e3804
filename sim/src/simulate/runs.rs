//! Runs a service for each seed, and shrinks the first schedule that fails.

use super::failure::{Failure, SEED_TOKIO};
use super::{Settings, Summary, real_timers};
use crate::app::Idle;
use crate::check::{announce, with_progress};
use crate::dns::CLUSTER;
use crate::fault::Fault;
use crate::job_runs::JobRuns;
use crate::observe::{Observer, Violation};
use crate::program::{Env, Program, quietly};
use crate::recording::Recording;
use crate::recovery::{CHECK_INTERVAL, can_grant, lock_bound, run_until_recovered};
use crate::report::{Report, drive, observed};
use crate::schedule::{Schedule, min_hosts, shrink};
use crate::sim::{Builder, Sim};
use crate::twice;
use quorate_core::{Config, Duration, LockMode, Security, WallTime};
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

/// Maximum number of runs in the search for a short schedule.
const SHRINK_RUNS: usize = 80;
/// Real time between two progress lines of that search.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);
/// Number of datagrams on a failure's HTML page.
const RECORDED: usize = 20_000;
/// The part of the default calm that is left for the service, after all locks of dead holders are free.
const SETTLING: Duration = Duration::from_secs(30);

/// Returns the config of the replica on a host.
pub(super) fn replica_config(config: &Config, host: usize, zone: String) -> Config {
    let mut config = config.clone();
    config.seeds = vec![CLUSTER.to_owned()];
    config.advertise = None;
    config.zone = zone;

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
    pub(super) settings: &'a Settings,
    pub(super) program: &'a Program,
    /// The final check, which returns why it failed.
    pub(super) check: &'a dyn Fn(Env) -> Option<String>,
}

/// The results of one seed. Unlike a [`Run`], they can be sent to another thread.
pub(super) struct Trial {
    schedule: Schedule,
    report: Report,
    faults: Vec<Fault>,
    granting: Duration,
    jobs: BTreeMap<String, u64>,
    /// How a second run of the seed differed.
    difference: Option<String>,
}

/// The results of one run.
struct Run {
    report: Report,
    observers: Vec<Box<dyn Observer>>,
    /// See [`Failure::faults`].
    faults: Vec<Fault>,
    /// See [`Summary::granting`].
    granting: Duration,
    /// See [`Summary::jobs`].
    jobs: BTreeMap<String, u64>,
}

impl Service<'_> {
    pub(super) fn run_seed(&self, seed: u64) -> Trial {
        let schedule = self.schedule(seed);
        let (run, difference) = twice::run(seed, || self.run(&schedule, Vec::new()));
        Trial {
            schedule,
            report: run.report,
            faults: run.faults,
            granting: run.granting,
            jobs: run.jobs,
            difference,
        }
    }

    /// Sums up the trials, or explains the first one that has failed.
    pub(super) fn judge(
        &self,
        trials: impl Iterator<Item = Trial>,
        shrinks: bool,
    ) -> Result<Summary, Box<Failure>> {
        let mut summary = Summary::default();
        let mut has_warned_of_timers = false;

        for trial in with_progress(trials) {
            let Trial {
                schedule,
                report,
                faults,
                granting,
                jobs,
                difference,
            } = trial;
            let seed = schedule.seed;

            // This comes first, because a real timer may be the cause of a failure.
            if !has_warned_of_timers && let Some(warning) = real_timers::warning() {
                announce(&format!("warning: {warning}"));
                has_warned_of_timers = true;
            }

            if let Some(violation) = report.violation {
                let failure = Failure::new(violation, schedule, faults);
                if failure.is_about_threads() {
                    return Err(failure);
                }
                return Err(self.explain(failure, report.trace_hash, shrinks));
            }

            if let Some(message) = difference {
                if self.settings.requires_determinism {
                    let violation = Violation {
                        message,
                        source: "determinism",
                        at: report.simulated,
                    };
                    return Err(Failure::new(violation, schedule, faults));
                }
                if summary.differing_seeds.is_empty() {
                    announce(&format!("warning: seed {seed:#x}: {message}. {SEED_TOKIO}"));
                }
                summary.differing_seeds.push(seed);
            }

            summary.runs += 1;
            if self.settings.config.locks.mode() != LockMode::Off {
                summary.chaos += schedule.chaos - first_fault_at(&schedule);
                summary.granting += granting;
            }
            summary.simulated += report.simulated;
            for (name, count) in report.faults {
                *summary.faults.entry(name).or_default() += count;
            }
            for (name, count) in report.coverage {
                *summary.coverage.entry(name).or_default() += count;
            }
            for (key, runs) in jobs {
                *summary.jobs.entry(key).or_default() += runs;
            }
        }
        Ok(summary)
    }

    /// Returns the test's own schedule with this seed, or else draws one.
    fn schedule(&self, seed: u64) -> Schedule {
        let Settings {
            config,
            replicas,
            zones,
            chaos,
            ..
        } = self.settings;
        match self.settings.schedule.clone() {
            Some(schedule) => Schedule { seed, ..schedule }.with_settings_of(config),
            None => Schedule::draw_for_service(seed, config, replicas, *zones, *chaos),
        }
    }

    fn run(&self, schedule: &Schedule, observers: Vec<Box<dyn Observer>>) -> Run {
        let config = self.settings.config.clone();
        let program = Rc::clone(self.program);
        let origin = WallTime::from_unix_micros(self.settings.since_epoch().as_micros() as u64);
        let build = |builder: Builder| {
            builder
                .wall_origin(origin)
                .process_config(Arc::clone(&self.settings.adjust_process))
                .config(move |host, scheduled| replica_config(&config, host.0, scheduled.zone))
                .program(move |cluster, env| program(cluster, env))
                .tokio(true)
                .platform(self.settings.stop_timeout)
                .build_with(|_| Idle)
        };

        let mut faults = Vec::new();
        let mut granting = Duration::ZERO;
        let (report, sim) = drive(schedule, observers, build, |sim| {
            sim.jobs = Some(JobRuns::default());

            // A panic in a node must not lose the list of faults.
            let chaos = catch_unwind(AssertUnwindSafe(|| run_chaos(sim, schedule)));
            faults = sim.begun_faults().to_vec();
            granting = chaos.unwrap_or_else(|panic| resume_unwind(panic));

            self.recover_and_check(sim);
            None
        });
        let jobs = sim.jobs.as_ref().map(JobRuns::counts).unwrap_or_default();
        let observers = sim.into_observers();

        // The end of the chaos cuts short any fault that struck late.
        for fault in &mut faults {
            fault.duration = fault.duration.min(schedule.chaos.saturating_sub(fault.at));
        }
        Run {
            report,
            observers,
            faults,
            granting,
            jobs,
        }
    }

    /// Heals the cluster, runs the recovery and the calm, and then calls the final check.
    fn recover_and_check(&self, sim: &mut Sim<Idle>) {
        let Settings {
            config,
            calm,
            stop_timeout,
            ..
        } = self.settings;
        if !sim.violations().is_empty() {
            return;
        }

        sim.heal();
        run_until_recovered(sim, config, *stop_timeout);
        sim.run_for(calm.unwrap_or_else(|| lock_bound(config) + SETTLING));
        self.settings.real_timers.await_first(sim);

        if sim.violations().is_empty()
            && let Some(message) = sim.check_outside(self.check)
        {
            sim.violate("finally", message);
        }
    }

    /// Searches for a short schedule with the same violation, and writes its files.
    fn explain(&self, mut failure: Box<Failure>, trace_hash: u64, shrinks: bool) -> Box<Failure> {
        // Record every attempt, because a run that is not reproducible could not be recorded afterwards.
        let attempt = |schedule: &Schedule| {
            let run = quietly(|| self.run(schedule, vec![Box::new(Recording::new(RECORDED))]));
            let violation = run.report.violation.as_ref()?;
            if is_alike(violation, &failure.violation) {
                Some(run)
            } else {
                None
            }
        };

        let mut shortest = attempt(&failure.schedule);
        failure.repeats = shortest
            .as_ref()
            .is_some_and(|run| run.report.trace_hash == trace_hash);

        let Settings { config, replicas, .. } = self.settings;
        let min_hosts = min_hosts(config, replicas).min(failure.schedule.hosts);
        let mut runs = 0;
        let mut faults_left = failure.schedule.faults.len();
        let mut announced_at = Instant::now();
        let mut unannounced_violation = Some(&failure.violation);
        let shrunk = shrink(failure.schedule.clone(), usize::MAX, |smaller| {
            // With other settings or too few replicas, correct code could fail.
            let is_allowed = smaller.hosts >= min_hosts
                && smaller.zones == failure.schedule.zones
                && smaller.clone().with_settings_of(config) == *smaller;
            if !shrinks || !is_allowed || runs == SHRINK_RUNS {
                return false;
            }

            runs += 1;
            if announced_at.elapsed() >= PROGRESS_INTERVAL {
                announced_at = Instant::now();

                // Shrinking can take minutes, and the reason alone is often enough to find the bug.
                if let Some(violation) = unannounced_violation.take() {
                    announce(&format!("seed {:#x} failed: {violation}", smaller.seed));
                }
                announce(&format!(
                    "seed {:#x} failed, shrinking: run {runs} of at most {SHRINK_RUNS}, \
                     {faults_left} faults left",
                    smaller.seed
                ));
            }

            let Some(run) = attempt(smaller) else {
                return false;
            };
            faults_left = smaller.faults.len();
            shortest = Some(run);
            true
        });

        if let Some(run) = shortest {
            let (report, recording) = observed::<Recording>((run.report, run.observers));
            failure.violation = report.violation.expect("only failed runs are kept");
            failure.schedule = shrunk.schedule;
            failure.faults = run.faults;
            failure.write_files(&recording, report.trace_hash);
        }
        failure
    }
}

/// Runs until the chaos ends. Returns for how long locks were available from the first fault on.
fn run_chaos(sim: &mut Sim<Idle>, schedule: &Schedule) -> Duration {
    let end = sim.now() + schedule.chaos;
    sim.aim_at_writes(Duration::ZERO, schedule.chaos);
    sim.run_for(first_fault_at(schedule));

    let mut granting = Duration::ZERO;
    while sim.violations().is_empty() && sim.now() < end {
        let step = CHECK_INTERVAL.min(end - sim.now());
        sim.run_for(step);
        if can_grant(sim.world()) {
            granting += step;
        }
    }
    granting
}

fn first_fault_at(schedule: &Schedule) -> Duration {
    schedule
        .faults
        .iter()
        .map(|fault| fault.at)
        .min()
        .unwrap_or(schedule.chaos)
}

/// Returns whether two violations differ only in words with digits, such as times, hosts and tokens.
fn is_alike(left: &Violation, right: &Violation) -> bool {
    fn words(message: &str) -> impl Iterator<Item = &str> {
        message
            .split_whitespace()
            .filter(|word| !word.contains(|c: char| c.is_ascii_digit()))
    }

    left.source == right.source && words(&left.message).eq(words(&right.message))
}
