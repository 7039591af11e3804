//! Runs a whole schedule: first the chaos, then a calm phase in which everything must work again.

mod content;
mod groups;
mod single;
#[cfg(test)]
mod tests;

use crate::checkers::{rules, with_checkers};
use crate::coverage::Coverage;
use crate::settings;
use crate::workload::deployments::Service;
use crate::workload::program::{Phase, Program, SHARD_CHECKS};
use crate::workload::{MAX_USERS, TRIAL_SIZE, Users};
use quorate_core::{Config, Duration};
use quorate_driver::Cluster;
use quorate_sim::lab::{
    self, CHECK_INTERVAL, Observer, START, Workload, current_group, group_bound, list_errors, lock_bound,
    observed, recovery_bound, run_twice, unmet_requirement,
};
use quorate_sim::{App, Builder, Env, Host, Idle, NodeIndex, Report, Schedule, Sim, Violation};
use std::rc::Rc;

/// Minimum length of the final period, in which nothing may change.
const QUIET: Duration = Duration::from_secs(60);

/// Runs a schedule with the built-in users or the built-in [program](Schedule::program), and with all
/// checkers if `checkers` is true. A panic counts as a violation.
///
/// # Panics
/// If the schedule is not valid ([`Schedule::validate`]).
pub fn run(schedule: &Schedule, checkers: bool) -> Report {
    drive_built_in(schedule, checkers, Vec::new()).0
}

/// Like [`run`], but with an additional observer, which is returned at the end.
///
/// # Panics
/// If the schedule is not valid ([`Schedule::validate`]).
pub fn run_observed<O: Observer>(schedule: &Schedule, checkers: bool, observer: O) -> (Report, O) {
    observed(drive_built_in(schedule, checkers, vec![Box::new(observer)]))
}

fn drive_built_in(
    schedule: &Schedule,
    checkers: bool,
    observers: Vec<Box<dyn Observer>>,
) -> (Report, Vec<Box<dyn Observer>>) {
    // Only the checkers notice when a run becomes exotic.
    rules::set_exotic(!checkers);
    let watch = |builder: Builder| if checkers { with_checkers(builder) } else { builder };

    if !schedule.program {
        let build = |builder: Builder| build_with_users(schedule, watch(builder));
        return drive(schedule, observers, build, |sim| {
            run_phases(sim, schedule, |sim, config| check_users(sim, config, schedule))
        });
    }

    if schedule.deployments {
        let service = Service::new(schedule);
        let build = |builder: Builder| {
            let service = Rc::clone(&service);
            let program = move |cluster, env| Rc::clone(&service).run(cluster, env);
            watch(builder).program(program).build_with(|_| Idle)
        };
        return drive(schedule, observers, build, |sim| {
            run_phases(sim, schedule, |_, _| {})
        });
    }

    let program = Program::new(schedule);
    let build = |builder: Builder| {
        let program = Rc::clone(&program);
        watch(builder)
            .program(move |cluster, env| Rc::clone(&program).run(cluster, env))
            .build_with(|_| Idle)
    };
    drive(schedule, observers, build, |sim| {
        run_phases(sim, schedule, |sim, config| check_program(sim, config, &program))
    })
}

/// Like [`run`], but with a program on every host instead of the built-in users. This tests quorate itself,
/// with all faults and checkers, and without tokio. `make` is called once per run to create the program.
///
/// If the seed is a multiple of 16, the schedule is run twice. Any difference between the two runs is
/// reported as a `determinism` violation.
///
/// # Panics
/// If the schedule is not valid ([`Schedule::validate`]).
pub fn run_program<P, F>(schedule: &Schedule, make: impl Fn() -> P) -> Report
where
    P: Fn(Cluster, Env) -> F + 'static,
    F: Future<Output = ()> + 'static,
{
    let run = || {
        let program = make();
        let build = |builder: Builder| with_checkers(builder).program(program).build_with(|_| Idle);
        let (report, _) = drive(schedule, Vec::new(), build, |sim| {
            run_phases(sim, schedule, |_, _| {})
        });
        report
    };

    let (mut report, difference) = run_twice(schedule.seed, run);
    if let Some(message) = difference {
        let at = report.violation.map_or(report.simulated, |first| first.at);
        let source = "determinism";
        report.violation = Some(Violation { message, source, at });
    }
    report
}

/// Like [`lab::drive`], but tunes the settings, and adds the counts of rules and rare situations to the report.
fn drive<A: App>(
    schedule: &Schedule,
    observers: Vec<Box<dyn Observer>>,
    build: impl FnOnce(Builder) -> Sim<A>,
    phases: impl FnOnce(&mut Sim<A>) -> Option<Duration>,
) -> (Report, Vec<Box<dyn Observer>>) {
    // Discard the rule counts that earlier runs have left on this thread.
    rules::take_counts();

    let tuned = schedule.clone();
    let build =
        |builder: Builder| build(builder.config(move |host, config| settings::tune(&tuned, host, config)));
    let (mut report, sim) = lab::drive(schedule, observers, build, phases);

    if let Some(coverage) = sim.observer::<Coverage>() {
        report.coverage.extend(coverage.counts());
    }
    report.rules = rules::take_counts();
    (report, sim.into_observers())
}

/// Builds a simulation with the built-in users.
pub fn build_with_users(schedule: &Schedule, builder: Builder) -> Sim<Users> {
    let workload = schedule.workload;
    let until = START + schedule.chaos;
    let load = move |host: Host| {
        if host.0 < MAX_USERS {
            workload
        } else {
            Workload::default()
        }
    };
    builder.build_with(move |host| Users::new(load(host), until))
}

/// Lets the calm phase report the results of its rules.
trait Expect {
    /// Reports the violation of a rule for the calm phase, if there is one.
    fn expect(&mut self, result: Result<(), String>);
}

impl<A: App> Expect for Sim<A> {
    fn expect(&mut self, result: Result<(), String>) {
        if let Err(message) = result {
            self.violate("calm", message);
        }
    }
}

/// Runs the chaos and the calm phase. Returns the duration of the recovery.
fn run_phases<A: App>(
    sim: &mut Sim<A>,
    schedule: &Schedule,
    check_operations: impl FnOnce(&mut Sim<A>, &Config),
) -> Option<Duration> {
    sim.run_for(schedule.chaos);
    sim.heal();
    if schedule.program {
        // The built-in program shuts some nodes down.
        sim.refresh_hosts();
    }

    let config = sim
        .world()
        .processes()
        .next()
        .map(|(_, process)| process.config.clone())?;
    let recovered = await_recovery(sim, &config)?;

    // A fault that delays datagrams lasts until the last one has arrived.
    sim.run_for(sim.longest_flight());
    // A fault may have given later processes another `max_ttl`.
    let configs = sim.world().processes().map(|(_, process)| &process.config);
    sim.run_for(configs.map(detection_bound).max()?);
    await_recovery(sim, &config)?;

    check_operations(sim, &config);
    check_recovery_lasts(sim, &config);

    if sim.violations().is_empty() {
        sim.finish();
    }
    Some(recovered)
}

/// Checks that the recovered state lasts. Meanwhile, the nodes also clean up what the chaos left behind.
fn check_recovery_lasts<A: App>(sim: &mut Sim<A>, config: &Config) {
    let group = current_group(sim);
    let commit = groups::leader_commit(sim);
    let quiet = QUIET
        .max(3 * config.tuning.heartbeat_timeout)
        .max(lock_bound(config));
    let end = sim.world().now() + quiet;

    while sim.violations().is_empty() && sim.world().now() < end {
        sim.run_for(CHECK_INTERVAL);

        let mut wrong = list_errors(sim)
            .into_iter()
            .next()
            .or_else(|| unmet_requirement(sim));
        if wrong.is_none() && current_group(sim) != group {
            wrong = Some("the group or its leader changed".to_owned());
        }
        sim.expect(check!(
            RecoveryLasts,
            wrong.is_none(),
            "after the cluster had recovered, {}",
            wrong.unwrap_or_default()
        ));
    }

    // By now, every seated voter must know of the entries that were committed before the quiet period.
    let lagging = groups::lagging_voter(sim, commit);
    sim.expect(check!(
        VotersLearnCommits,
        lagging.is_none(),
        "{}",
        lagging.unwrap_or_default()
    ));
}

/// Returns the maximum time from the end of a fault until the nodes notice that fault. Until then, earlier
/// silence can still remove a member, and an earlier call to the witness can still time out.
fn detection_bound(config: &Config) -> Duration {
    let silence = config.tuning.heartbeat_timeout;
    if config.locks.witness_url().is_none() {
        return silence;
    }

    // docs/design/safety.md gives this timeout. The slowest allowed clock needs a ninth more.
    let call = (config.max_ttl / 3).max(Duration::from_secs(1));
    silence.max(call + call / 9)
}

/// Runs until every member lists all others, and until a group is open. Returns the time until the lists were
/// correct.
pub fn await_recovery<A: App>(sim: &mut Sim<A>, config: &Config) -> Option<Duration> {
    // Without seeds, replicas whose record names no live process only meet at the takeover.
    let bound = if config.locks.witness_url().is_some() && config.seeds.is_empty() {
        group_bound(config)
    } else {
        recovery_bound(config)
    };

    let recovered = await_member_lists(sim, bound)?;
    groups::recover(sim, config);
    Some(recovered)
}

/// Runs until every member lists all others, and returns how long that took. Exceeding `bound` is a
/// violation.
fn await_member_lists<A: App>(sim: &mut Sim<A>, bound: Duration) -> Option<Duration> {
    let healed = sim.world().now();
    while sim.violations().is_empty() {
        let missing = list_errors(sim);
        let elapsed = sim.world().now().saturating_since(healed);
        sim.expect(check!(
            MembersFindEachOther,
            missing.is_empty() || elapsed <= bound,
            "{elapsed:?} after the last fault, {}",
            missing.join("; ")
        ));

        if missing.is_empty() {
            return Some(elapsed);
        }
        sim.run_for(CHECK_INTERVAL);
    }
    None
}

fn check_users(sim: &mut Sim<Users>, config: &Config, schedule: &Schedule) {
    // A process that has died with a batch of locks can leave a small table full until their leases expire.
    sim.run_until(lock_bound(config), |sim| !is_table_crowded(sim));

    check_operations(sim, config);
    content::check(sim);
    for number in 0..schedule.single_faults {
        single::run(sim, schedule, number);
    }
}

/// Returns whether the leader's table has more than half of `max_locks`.
fn is_table_crowded(sim: &Sim<Users>) -> bool {
    let leader = current_group(sim).ok().and_then(|(id, _)| sim.world().find(id));
    leader.is_some_and(|leader| {
        let locks = sim.node_of(leader).locks().table().lock_count();
        locks > sim.config_of(leader).max_locks as usize / 2
    })
}

/// Waits until the built-in program's operations have completed, then lets it check the API.
fn check_program(sim: &mut Sim<Idle>, config: &Config, program: &Program) {
    let mut members = Vec::new();
    if groups::must_grant(sim) {
        members.extend(sim.apps().map(|(index, _)| index));
    }

    // Each operation in flight may hold its lock for a few seconds, and a planned run waits for the records
    // of all members. The other checks wait for a few runs of the schedule.
    let limit = lock_bound(config)
        + Duration::from_secs(10) * members.len() as u32
        + 10 * config.tuning.heartbeat_timeout
        + SHARD_CHECKS
        + Duration::from_secs(30);

    for phase in [Phase::Load, Phase::Checks, Phase::End] {
        program.begin(phase);
        let late = || members.iter().find(|&&index| !program.has_finished(index, phase));
        sim.run_until(limit, |_| late().is_none());
        sim.expect(check!(
            ProgramEndsInCalm,
            late().is_none(),
            "{:?} does not finish the phase {phase:?}",
            late()
        ));

        if phase == Phase::Load {
            // Let the leases of departed processes expire, and let all watches be repeated.
            sim.run_for(lock_bound(config));
        }

        for &index in &members {
            let error = program.error(index);
            sim.expect(check!(
                OperationsWorkInCalm,
                error.is_none(),
                "{index} fails: {}",
                error.unwrap_or_default()
            ));
        }
    }

    // Requests from the chaos may still be waiting for their handlers.
    let busy = |sim: &Sim<Idle>| {
        members
            .iter()
            .find(|&&index| sim.world().process(index).pending() > 0)
    };
    sim.run_until(2 * config.message_timeout, |sim| busy(sim).is_none());
    let busy = busy(sim);
    sim.expect(check!(
        DriverReturnsToIdle,
        busy.is_none(),
        "the driver of {busy:?} keeps state for tasks that have ended"
    ));
}

/// Makes every member request locks and send a message and a request to every other member. All of this must
/// succeed.
pub fn check_operations(sim: &mut Sim<Users>, config: &Config) {
    let members: Vec<_> = sim.apps().map(|(index, _)| index).collect();
    let lock_time = lock_bound(config);

    for (number, &from) in members.iter().enumerate() {
        // Each member receives one message of the maximum size, which needs the whole receive window.
        let next = members[(number + 1) % members.len()];
        for &to in members.iter().filter(|&&to| to != from) {
            let peer = sim.id(to);
            let size = if to == next {
                let max_size = |node| sim.world().process(node).config.max_message_size;
                max_size(from).min(max_size(to))
            } else {
                TRIAL_SIZE
            };
            sim.with_app(from, |users, cx| users.start_trial(cx, peer, size));
        }

        if groups::must_grant(sim) {
            sim.with_app(from, |users, cx| {
                users.lock(cx, config.message_timeout, lock_time);
                users.read_run(cx, config.message_timeout);
            });
        } else {
            sim.with_app(from, Users::cancel_locks);
        }
    }

    await_trials(sim, config, &members);
}

/// Waits for the outcomes of the trials of these members. All must succeed.
fn await_trials(sim: &mut Sim<Users>, config: &Config, members: &[NodeIndex]) {
    // Time for two attempts.
    let messages = 2 * config.message_timeout + Duration::from_secs(1);
    let end = sim.world().now() + messages.max(lock_bound(config) + Duration::from_secs(1));

    let mut pending = members.to_vec();
    while sim.violations().is_empty() && !pending.is_empty() {
        sim.run_for(CHECK_INTERVAL);
        pending.retain(|&index| {
            let (in_flight, _) = sim.app(index).trials();
            in_flight > 0
        });

        let failed = members.iter().find_map(|&index| {
            let (_, failure) = sim.app(index).trials();
            Some(format!("{index} failed: {}", failure?))
        });
        sim.expect(check!(
            OperationsWorkInCalm,
            failed.is_none(),
            "{}",
            failed.unwrap_or_default()
        ));
        sim.expect(check!(
            OperationsWorkInCalm,
            pending.is_empty() || sim.now() <= end,
            "a message, request or lock of {pending:?} has no outcome"
        ));
    }
}
