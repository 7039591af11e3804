//! Runs a whole schedule: first the chaos, then a calm phase in which everything must work again.

mod content;
mod groups;
mod single;
#[cfg(test)]
mod tests;

use crate::app::{App, Idle};
use crate::checkers::Coverage;
use crate::fault::Host;
use crate::observe::{Observer, Violation};
use crate::program::Env;
use crate::schedule::{Schedule, Workload};
use crate::sim::{Builder, Sim};
use crate::twice;
use crate::workload::program::Program;
use crate::workload::{MAX_USERS, TRIAL_SIZE, Users};
use crate::world::{NodeIndex, Process, START};
use quorate_core::{Config, Duration, LockMode};
use quorate_driver::Cluster;
use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;

pub use groups::group_bound;
pub(crate) use groups::lock_bound;

/// Interval between two checks in the calm phase.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Minimum time at the end in which nothing may change.
const QUIET: Duration = Duration::from_secs(60);

/// Result of a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// The seed of the schedule.
    pub seed: u64,
    /// The first violation.
    pub violation: Option<Violation>,
    /// Hash of everything that was sent, delivered and reported. Equal runs have equal hashes.
    pub trace_hash: u64,
    /// Number of datagrams that were delivered and of timers that fired.
    pub events: u64,
    /// Duration of the run, in true time.
    pub simulated: Duration,
    /// Number of faults that have begun, by the name of their kind.
    pub faults: BTreeMap<&'static str, u64>,
    /// Number of occurrences of each rare situation, by name. With checkers, situations that never occurred are
    /// included, with 0.
    pub coverage: BTreeMap<&'static str, u64>,
    /// Time from the end of all faults until every member listed all others. `None` if this did not happen.
    pub recovered_after: Option<Duration>,
}

/// Runs a schedule with the built-in users or the built-in [program](Schedule::program), and with all checkers if
/// `checkers` is true. A panic counts as a violation.
///
/// # Panics
/// If the schedule is not valid ([`Schedule::validate`]).
pub fn run(schedule: &Schedule, checkers: bool) -> Report {
    drive_built_in(schedule, checkers, Vec::new()).0
}

/// As [`run`], with an additional observer, which is returned at the end.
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
    if !schedule.program {
        let build = |builder: Builder| build_with_users(schedule, builder);
        return drive(schedule, checkers, observers, build, |sim| {
            run_phases(sim, schedule, |sim, config| check_users(sim, config, schedule))
        });
    }
    let program = Program::new(schedule);
    let build = |builder: Builder| {
        let program = Rc::clone(&program);
        builder
            .program(move |cluster, env| Rc::clone(&program).run(cluster, env))
            .build_with(|_| Idle)
    };
    drive(schedule, checkers, observers, build, |sim| {
        run_phases(sim, schedule, |sim, config| check_program(sim, config, &program))
    })
}

/// As [`run`], with a program on every host instead of the built-in users. It tests quorate itself, with all faults and
/// checkers, and without tokio. `make` is called once for each run, and creates the program.
///
/// If the seed is a multiple of 16, the schedule is run twice. A difference between the two runs is a violation by
/// `determinism`.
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
        let build = |builder: Builder| builder.program(program).build_with(|_| Idle);
        drive(schedule, true, Vec::new(), build, |sim| {
            run_phases(sim, schedule, |_, _| {})
        })
        .0
    };
    let (mut report, difference) = twice::run(schedule.seed, run);
    if let Some(message) = difference {
        let at = report.violation.map_or(report.simulated, |first| first.at);
        let source = "determinism";
        report.violation = Some(Violation { message, source, at });
    }
    report
}

/// Returns the report and the additional observer.
pub(crate) fn observed<O: Observer>((report, observers): (Report, Vec<Box<dyn Observer>>)) -> (Report, O) {
    let found = observers
        .into_iter()
        .find_map(|observer| (observer as Box<dyn Any>).downcast().ok());
    (report, *found.expect("the observer is in the list"))
}

/// Builds a simulation with the built-in users.
pub fn build_with_users(schedule: &Schedule, builder: Builder) -> Sim<Users> {
    let (workload, until) = (schedule.workload, START + schedule.chaos);
    let load = move |host: Host| {
        if host.0 < MAX_USERS {
            workload
        } else {
            Workload::default()
        }
    };
    builder.build_with(move |host| Users::new(load(host), until))
}

/// Builds a simulation and calls `phases`, which returns the duration of the recovery. A panic counts as a violation.
pub(crate) fn drive<A: App>(
    schedule: &Schedule,
    checkers: bool,
    observers: Vec<Box<dyn Observer>>,
    build: impl FnOnce(Builder) -> Sim<A>,
    phases: impl FnOnce(&mut Sim<A>) -> Option<Duration>,
) -> (Report, Vec<Box<dyn Observer>>) {
    schedule.expect_valid();
    let mut builder = Sim::builder()
        .schedule(schedule.clone())
        .checkers(checkers)
        .collect_violations();
    for observer in observers {
        builder = builder.boxed_observer(observer);
    }
    let mut sim = build(builder);
    let mut recovered_after = None;
    let result = catch_unwind(AssertUnwindSafe(|| {
        recovered_after = phases(&mut sim);
    }));
    let panicked = result.err().map(|payload| Violation {
        message: panic_message(&*payload),
        source: "panic",
        at: sim.world().elapsed(),
    });
    let violation = panicked.or_else(|| sim.violations().first().cloned());
    let report = Report {
        recovered_after,
        ..report(&sim, schedule.seed, violation)
    };
    (report, sim.into_observers())
}

/// Returns the report of a run.
fn report<A: App>(sim: &Sim<A>, seed: u64, violation: Option<Violation>) -> Report {
    let mut coverage = sim.coverage().clone();
    if let Some(counter) = sim.observer::<Coverage>() {
        coverage.extend(counter.counts());
    }
    Report {
        seed,
        violation,
        trace_hash: sim.trace_hash(),
        events: sim.handled(),
        simulated: sim.world().elapsed(),
        faults: sim.faults().clone(),
        coverage,
        recovered_after: None,
    }
}

/// Returns the message of a panic.
pub(crate) fn panic_message(payload: &(dyn Any + Send)) -> String {
    let text = payload.downcast_ref::<String>().map(String::as_str);
    let text = text.or_else(|| payload.downcast_ref::<&str>().copied());
    text.unwrap_or("something panicked").to_owned()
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
        sim.refresh_all();
    }
    let config = sim
        .world()
        .processes()
        .next()
        .map(|(_, process)| process.config.clone())?;
    let recovered = await_recovery(sim, &config)?;
    // A fault may have given later processes another `max_ttl`.
    let configs = sim.world().processes().map(|(_, process)| &process.config);
    sim.run_for(configs.map(detection_bound).max()?);
    await_recovery(sim, &config)?;
    check_operations(sim, &config);
    let group = groups::current_group(sim);
    let commit = groups::leader_commit(sim);
    // The recovered state must last. In this time, the nodes also remove the remains of the chaos.
    let end = sim.world().now()
        + QUIET
            .max(3 * config.tuning.heartbeat_timeout)
            .max(lock_bound(&config));
    while sim.violations().is_empty() && sim.world().now() < end {
        sim.run_for(CHECK_INTERVAL);
        let wrong = list_errors(sim)
            .into_iter()
            .next()
            .or_else(|| groups::unmet_requirement(sim));
        let changed =
            || (groups::current_group(sim) != group).then(|| "the group or its leader changed".to_owned());
        if let Some(message) = wrong.or_else(changed) {
            sim.violate("calm", format!("after the cluster had recovered, {message}"));
        }
    }
    if let Some(message) = groups::lagging_voter(sim, commit) {
        sim.violate("calm", message);
    }
    if sim.violations().is_empty() {
        sim.finish();
    }
    Some(recovered)
}

/// Returns the maximum time from the end of a fault until the nodes notice that fault. Until then, earlier silence can
/// still remove a member, and an earlier call to the witness can still time out.
fn detection_bound(config: &Config) -> Duration {
    let silence = config.tuning.heartbeat_timeout;
    if !config.witness.is_set() {
        return silence;
    }
    // docs/design/safety.md gives this timeout. The slowest allowed clock needs a ninth more.
    let call = (config.max_ttl / 10).max(Duration::from_secs(1));
    silence.max(call + call / 9)
}

/// Returns the maximum time from the end of the last fault until every member lists all others.
///
/// Failed addresses are dialled again every `heal_interval`, and names are resolved again every `refresh_interval`.
/// Each attempt can reach a host that has not noticed the failure itself yet (`heartbeat_timeout`). Up to four hosts in
/// a row must find their missing members.
pub fn recovery_bound(config: &Config) -> Duration {
    let refresh = config.tuning.refresh_interval.unwrap_or(Duration::ZERO);
    refresh + 4 * config.tuning.heal_interval + 4 * config.tuning.heartbeat_timeout
}

/// Runs until every member lists all others, and until a group is open. Returns the time until the lists were correct.
pub fn await_recovery<A: App>(sim: &mut Sim<A>, config: &Config) -> Option<Duration> {
    let recovered = recover(sim, recovery_bound(config))?;
    groups::recover(sim, config);
    Some(recovered)
}

/// Runs until no process is being replaced, every member lists all others, and a group is open if there are locks.
/// Unlike [`await_recovery`], it only gives up after its bound, because a program can prevent the recovery.
pub(crate) fn run_until_recovered<A: App>(sim: &mut Sim<A>, config: &Config, stop_timeout: Duration) {
    let end = sim.now() + stop_timeout + group_bound(config);
    while sim.violations().is_empty() && sim.now() < end {
        let has_group = config.lock_mode() == LockMode::Off || groups::unmet_requirement(sim).is_none();
        if has_group && !sim.is_replacing() && list_errors(sim).is_empty() {
            return;
        }
        sim.run_for(CHECK_INTERVAL);
    }
}

fn recover<A: App>(sim: &mut Sim<A>, bound: Duration) -> Option<Duration> {
    let healed = sim.world().now();
    while sim.violations().is_empty() {
        let missing = list_errors(sim);
        let elapsed = sim.world().now().saturating_since(healed);
        if missing.is_empty() {
            return Some(elapsed);
        }
        if elapsed > bound {
            let list = missing.join("; ");
            sim.violate("calm", format!("{elapsed:?} after the last fault, {list}"));
        }
        sim.run_for(CHECK_INTERVAL);
    }
    None
}

/// Returns all differences between the member lists and the running members.
fn list_errors<A: App>(sim: &Sim<A>) -> Vec<String> {
    let world = sim.world();
    let is_live = |process: &Process| process.is_live() && process.member;
    let members: Vec<_> = world
        .processes()
        .filter(|(_, process)| is_live(process))
        .collect();
    let mut errors = Vec::new();
    for &(index, process) in &members {
        let Some(node) = process.node() else {
            continue;
        };
        let mut missing: BTreeSet<_> = members.iter().map(|&(other, _)| other).collect();
        missing.remove(&index);
        for member in node.members() {
            match world.find(member.id) {
                Some(other) if missing.remove(&other) => {
                    // After a change of its address, a member stays listed until the others send to the old address.
                    let addr = world.process(other).addr;
                    if member.addr != addr {
                        errors.push(format!("{index} lists {other} at {}, not at {addr}", member.addr));
                    }
                }
                Some(other) => errors.push(format!("{index} lists {other}, which is not a live member")),
                None => errors.push(format!("{index} lists {}, which never existed", member.id)),
            }
        }
        errors.extend(
            missing
                .into_iter()
                .map(|other| format!("{index} does not list {other}")),
        );
    }
    errors
}

fn check_users(sim: &mut Sim<Users>, config: &Config, schedule: &Schedule) {
    check_operations(sim, config);
    content::check(sim);
    for number in 0..schedule.single_faults {
        single::run(sim, schedule, number);
    }
}

/// Waits until the operations of the built-in program have ended, and lets it check the API.
fn check_program(sim: &mut Sim<Idle>, config: &Config, program: &Program) {
    let members: Vec<_> = sim.apps().map(|(index, _)| index).collect();
    let members: Vec<_> = members
        .into_iter()
        .filter(|&index| groups::must_grant_to(sim, index))
        .collect();
    // Each open operation may hold its lock for some seconds, and a planned run waits for the records of all members.
    let limit = lock_bound(config)
        + Duration::from_secs(10) * members.len() as u32
        + 10 * config.tuning.heartbeat_timeout;
    let mut wait = |is_done: fn(&Program, NodeIndex) -> bool, pause| {
        let late = || members.iter().find(|&&index| !is_done(program, index));
        if !sim.run_until(limit, |_| late().is_none())
            && let Some(index) = late()
        {
            sim.violate(
                "calm",
                format!("in the calm phase, an operation of the program in {index} does not end"),
            );
        }
        sim.run_for(pause);
    };
    // The leases of departed processes end in the pause, and all watches are repeated.
    wait(Program::has_stopped, lock_bound(config));
    program.begin_checks();
    wait(Program::has_checked, Duration::ZERO);
    for index in members {
        if let Some(error) = program.error(index) {
            sim.violate(
                "calm",
                format!("in the calm phase, a call of the program in {index} fails: {error}"),
            );
        }
    }
}

/// Every member sends a message and a request to every other one, and requests locks. All of this must succeed.
pub fn check_operations(sim: &mut Sim<Users>, config: &Config) {
    let members: Vec<_> = sim.apps().map(|(index, _)| index).collect();
    let lock_time = lock_bound(config);
    for (number, &from) in members.iter().enumerate() {
        // One message to each member has the maximum size. It needs the whole receive window.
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
        if groups::must_grant_to(sim, from) {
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
        pending.retain(|&index| sim.app(index).trials().0 > 0);
        let failed = members.iter().find_map(|&index| {
            let failure = sim.app(index).trials().1?;
            Some(format!("in the calm phase, {index} failed: {failure}"))
        });
        if let Some(message) = failed {
            sim.violate("calm", message);
        } else if sim.world().now() > end {
            let overdue = pending.first().copied().unwrap_or(NodeIndex(0));
            sim.violate(
                "calm",
                format!("in the calm phase, a message, request or lock of {overdue} has no outcome"),
            );
        }
    }
}
