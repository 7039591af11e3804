//! The entry point for tests of a service.

mod failure;
mod parallel;
mod real_timers;
mod runs;

use crate::check::{self, Outcome};
use crate::clock::WALL_ORIGIN;
use crate::fault::Host;
use crate::program::{self, Env, Program};
use crate::schedule::{Draw, Invalid, MAX_HOSTS, MAX_ZONES, Schedule};
use crate::sim::{AdjustProcess, STOP_TIMEOUT};
pub use failure::Failure;
pub use parallel::ParallelTest;
use quorate_core::{Config, Duration, LockMode};
use quorate_driver::Cluster;
use real_timers::RealTimers;
use runs::Service;
use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};
use std::{env, fmt, fs};

/// The upper limit for `calm` and `stop_timeout`.
const MAX_WAIT: Duration = Duration::from_secs(86_400);
/// The number of jobs that a summary names.
const SHOWN_JOBS: usize = 10;
/// The valid values of `start_time`, in seconds since 1970: the years 2000 to 2199.
const START_TIMES: Range<u64> = 946_684_800..7_258_118_400;

/// Sets up a test that runs a service's replicas under faults, in virtual time, for many seeds.
///
/// Most runs begin with a fault-free warm-up, which lasts until the cluster grants locks. Then comes the
/// *chaos*, in which the simulator injects faults, and scales and replaces the replicas. Once the faults end,
/// the cluster recovers and runs undisturbed (the *calm*) until the final check. The simulator injects only
/// [faults under which quorate keeps its guarantees][faults].
///
/// All replicas use `config`, except that the simulator sets their `seeds`, `name` and `zone`, and
/// removes `advertise`. If `config` has no key, the simulator supplies one. A witness URL is never opened: a
/// simulated witness takes its place. If `config` lists voters by name, the first replicas get those names.
///
/// Seven runs in eight begin with the warm-up, which takes about `max_ttl` plus 5 s. Three in four let the
/// cluster recover between faults, and the others pile faults on top of each other. Shrinking a failure takes
/// at most 80 runs, which log nothing.
///
/// ```
/// use quorate_sim::{Config, Duration, quorate::Locks, simulate};
/// use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
///
/// /// The token of the latest write.
/// #[derive(Default)]
/// struct Store(AtomicU64);
///
/// simulate(Config::default().seed("orders.svc.local").locks(Locks::witness("kubernetes:orders")))
///     .replicas(2..=4)
///     .run(|cluster, env| async move {
///         let store = &*env.shared::<Store>();
///         loop {
///             let work = cluster.lock("import").run(|lease| async move {
///                 tokio::time::sleep(Duration::from_secs(1)).await;
///                 assert!(store.0.swap(lease.token(), Relaxed) < lease.token());
///             });
///             if work.await.is_err() {
///                 tokio::time::sleep(Duration::from_secs(1)).await;
///             }
///         }
///     })
///     .finally(|env| assert!(env.shared::<Store>().0.load(Relaxed) > 0));
/// ```
///
/// [faults]: https://github.com/quorate/quorate/blob/main/docs/guide/simulator.md#faults-and-processes
pub fn simulate(config: Config) -> Simulation {
    let seats = config.locks.fixed_voters();
    let settings = Settings {
        replicas: if seats > 0 { seats..=seats } else { 2..=5 },
        zones: 0,
        chaos: config
            .max_ttl
            .saturating_mul(2)
            .saturating_add(Duration::from_secs(30)),
        calm: None,
        stop_timeout: STOP_TIMEOUT,
        schedule: None,
        requires_determinism: cfg!(tokio_unstable),
        start_time: UNIX_EPOCH + Duration::from_micros(WALL_ORIGIN.as_unix_micros()),
        adjust_process: Arc::new(|_, _, config| config),
        real_timers: RealTimers::before_test(),
        config,
    };
    Simulation {
        settings,
        seeds: None,
    }
}

/// The settings of a test, created by [`simulate`]. [`Test::finally`] validates them.
#[must_use = "a simulation does nothing until you call `run` and `finally`"]
pub struct Simulation {
    settings: Settings,
    seeds: Option<Box<dyn Iterator<Item = u64>>>,
}

/// What all runs of a test share.
struct Settings {
    config: Config,
    replicas: RangeInclusive<usize>,
    zones: u8,
    chaos: Duration,
    calm: Option<Duration>,
    stop_timeout: Duration,
    schedule: Option<Schedule>,
    requires_determinism: bool,
    start_time: SystemTime,
    adjust_process: AdjustProcess,
    real_timers: RealTimers,
}

impl Simulation {
    /// Sets the range in which the number of replicas is scaled, within 0 to 64. Each run begins and ends
    /// with the same number of replicas, and with at least one. Faults can leave fewer replicas than the
    /// minimum for a while, and replicas that are shutting down don't count towards the maximum.
    ///
    /// With `cluster_size` or `voters`, the maximum must be at least a majority of the voters. With
    /// `cluster_size`, it must not exceed that size. Defaults to the number of voters with either of these
    /// settings, and to `2..=5` otherwise.
    pub const fn replicas(mut self, replicas: RangeInclusive<usize>) -> Self {
        self.settings.replicas = replicas;
        self
    }

    /// Spreads the replicas round-robin over this many zones, at most 64. Faults can then crash or partition
    /// a whole zone. Defaults to 0, which means no zones.
    pub const fn zones(mut self, zones: u8) -> Self {
        self.settings.zones = zones;
        self
    }

    /// Sets the seeds, one for each run. Defaults to those in the `SIM_SEEDS` environment variable (`500`, or
    /// `100-199`), or else to `0..100`. `SIM_SEED` overrides both with a single seed.
    pub fn seeds(mut self, seeds: impl IntoIterator<Item = u64, IntoIter: 'static>) -> Self {
        self.seeds = Some(Box::new(seeds.into_iter()));
        self
    }

    /// Sets how long faults are injected after the warm-up, at most 24 h.
    ///
    /// Defaults to twice `max_ttl` plus 30 s.
    pub const fn chaos(mut self, chaos: Duration) -> Self {
        self.settings.chaos = chaos;
        self
    }

    /// Sets the time from the cluster's recovery until the final check, at most 24 h.
    ///
    /// Defaults to about `max_ttl` plus 41 s, which leaves your service 30 s after a dead holder's lock has
    /// been freed. Increase it if your service backs off for longer before it retries.
    pub const fn calm(mut self, calm: Duration) -> Self {
        self.settings.calm = Some(calm);
        self
    }

    /// Sets the time from [SIGTERM](Env::stop_requested) until the process is killed, at most 24 h. Defaults
    /// to 30 s.
    pub const fn stop_timeout(mut self, timeout: Duration) -> Self {
        self.settings.stop_timeout = timeout;
        self
    }

    /// Sets what the wall clocks show when a run begins, in the years 2000 to 2199. Defaults to the start of 2026, in UTC.
    ///
    /// A run lasts only a few minutes. So to test a nightly job, start a minute or so before it is due.
    /// [`Summary::jobs`] shows whether it ran.
    pub const fn start_time(mut self, time: SystemTime) -> Self {
        self.settings.start_time = time;
        self
    }

    /// Lets each process have its own config, for example another port in its metadata, or a setting that a rolling
    /// update changes.
    ///
    /// `adjust` receives the process's host, its [`attempt`](Env::attempt), and the config that it would otherwise get.
    pub fn process_config(
        mut self,
        adjust: impl Fn(Host, u32, Config) -> Config + Send + Sync + 'static,
    ) -> Self {
        self.settings.adjust_process = Arc::new(adjust);
        self
    }

    /// Runs the `hosts`, `zones`, `chaos` and `faults` of this schedule with each seed, instead of random
    /// faults. Its other fields have no effect. Its faults may go beyond quorate's guarantees.
    ///
    /// If the `SIM_SCHEDULE` environment variable names a schedule file, that schedule overrides both this
    /// one and the seeds. It runs with its own seed, and is not shrunk.
    pub fn schedule(mut self, schedule: Schedule) -> Self {
        self.settings.schedule = Some(schedule);
        self
    }

    /// Sets whether the test fails if two runs of one seed differ. If not, it only prints a warning. To find
    /// such differences, every seed that is a multiple of 16 runs twice.
    ///
    /// Defaults to `true` only in a build with `--cfg tokio_unstable`, because tokio cannot be seeded without
    /// that flag.
    pub const fn require_determinism(mut self, required: bool) -> Self {
        self.settings.requires_determinism = required;
        self
    }

    /// Sets the program, which is a replica's `main`. Each process calls it once, inside its own tokio
    /// runtime.
    ///
    /// The test fails if the program returns an error, if it calls [`Env::fail`], or if any of its tasks
    /// panics.
    ///
    /// The simulator uses a panic hook to report panics, even those that your code or a quorate loop catches. To
    /// test how your service survives one, use [`resume_unwind`](std::panic::resume_unwind), which skips the hook.
    /// If your test installs its own hook later, that hook must call the previous one.
    ///
    /// # What can happen to a process
    /// - **It crashes.** quorate's own task is dropped first and then all the others, so their `Drop` code
    ///   can't send anything.
    /// - **It is paused.** All its tasks stop, but its clock keeps running. Up to 1,024 incoming datagrams
    ///   are buffered.
    /// - **It gets SIGTERM**, as [`Env::stop_requested`] describes. The next process on that host starts only
    ///   when this one has ended.
    /// - **Its program returns without a SIGTERM.** Its other tasks keep running, and the node leaves the
    ///   cluster when the last handle is dropped. A new process starts on that host when the next fault
    ///   begins or ends.
    pub fn run<F>(self, program: impl Fn(Cluster, Env) -> F + 'static) -> Test
    where
        F: Future<Output: Outcome> + 'static,
    {
        Test {
            simulation: self,
            program: checked(program),
        }
    }

    /// Like [`run`](Self::run), but runs several seeds at once, on all cores. Each run still stays on one thread,
    /// and the result is the same.
    ///
    /// Runs must not share any state, so keep it in [`Env::shared`] instead of a `static`.
    pub fn run_parallel<F>(self, program: impl Fn(Cluster, Env) -> F + Send + Sync + 'static) -> ParallelTest
    where
        F: Future<Output: Outcome> + 'static,
    {
        ParallelTest::new(self, program)
    }

    /// Applies the environment variables, and validates all settings.
    fn prepare(&mut self) -> Result<Plan, String> {
        let file = env::var("SIM_SCHEDULE").ok();
        let seeds: Box<dyn Iterator<Item = u64>> = match (&file, self.seeds.take()) {
            (Some(path), _) => {
                let schedule = read_schedule(path)?;
                let seed = schedule.seed;
                self.settings.schedule = Some(schedule);
                Box::new(std::iter::once(seed))
            }
            (None, Some(seeds)) if env::var_os("SIM_SEED").is_none() => seeds,
            (None, _) => Box::new(check::seeds_from_env()?),
        };
        self.settings.validate()?;

        let mut seeds = seeds.peekable();
        if seeds.peek().is_none() {
            return Err("seeds must not be empty".into());
        }
        Ok(Plan {
            seeds: Box::new(seeds),
            shrinks: file.is_none(),
        })
    }

    #[track_caller]
    fn plan(&mut self) -> Plan {
        match self.prepare() {
            Ok(plan) => plan,
            Err(error) => panic!("failed to start the simulation: {error}"),
        }
    }
}

/// Returns a program that fails the test if `main` returns an error.
fn checked<F>(main: impl Fn(Cluster, Env) -> F + 'static) -> Program
where
    F: Future<Output: Outcome> + 'static,
{
    program::program(move |cluster, env: Env| {
        let main = main(cluster, env.clone());
        async move {
            if let Some(error) = main.await.failure() {
                env.fail(format!("the program returned an error: {error}"));
            }
        }
    })
}

impl Settings {
    /// Validates the settings. The error describes the first invalid one.
    fn validate(&self) -> Result<(), String> {
        if tokio::runtime::Handle::try_current().is_ok() {
            let remedy = "it creates its own runtimes, so use #[test] instead of #[tokio::test]";
            return Err(format!("called from within a tokio runtime; {remedy}"));
        }

        let first = runs::replica_config(&self.config, 0, String::new());
        first.validate().map_err(|error| error.to_string())?;
        self.validate_ranges().map_err(|error| error.to_string())
    }

    fn since_epoch(&self) -> Duration {
        self.start_time.duration_since(UNIX_EPOCH).unwrap_or_default()
    }

    fn validate_ranges(&self) -> Result<(), Invalid> {
        let min = *self.replicas.start();
        let max = *self.replicas.end();
        let size = self.config.locks.fixed_voters();
        let quorum = self.config.locks.quorum_size();
        let invalid = |field, value: &dyn fmt::Debug, allowed: String| {
            Err(Invalid {
                fault: None,
                field,
                value: format!("{value:?}"),
                allowed,
            })
        };

        if min > max || !(1..=MAX_HOSTS).contains(&max) {
            let allowed = format!("a non-empty range with a maximum of 1 to {MAX_HOSTS}");
            return invalid("replicas", &self.replicas, allowed);
        }
        if max < quorum {
            let allowed = format!("a range that reaches {quorum} (a majority of the voters)");
            return invalid("replicas", &self.replicas, allowed);
        }
        if self.config.locks.mode() == LockMode::ClusterSize && max > size {
            let allowed = format!("at most {size} (the cluster_size; use `witness` or `voters` for more)");
            return invalid("replicas", &self.replicas, allowed);
        }

        if self.zones > MAX_ZONES {
            return invalid("zones", &self.zones, format!("0 to {MAX_ZONES}"));
        }
        if let Some(calm) = self.calm
            && calm > MAX_WAIT
        {
            return invalid("calm", &calm, "at most 24h".to_owned());
        }
        if self.stop_timeout > MAX_WAIT {
            return invalid("stop_timeout", &self.stop_timeout, "at most 24h".to_owned());
        }

        if !START_TIMES.contains(&self.since_epoch().as_secs()) {
            return invalid(
                "start_time",
                &self.start_time,
                "in the years 2000 to 2199".to_owned(),
            );
        }

        if let Some(schedule) = &self.schedule {
            schedule.clone().with_settings_of(&self.config).validate()?;
        }
        let draw = Draw {
            chaos: self.chaos,
            ..Draw::default()
        };
        draw.validate()
    }
}

/// What a test runs, once the environment variables have been applied.
struct Plan {
    seeds: Box<dyn Iterator<Item = u64>>,
    /// Whether a failing schedule is shrunk.
    shrinks: bool,
}

/// Reads the file that `SIM_SCHEDULE` names.
fn read_schedule(path: &str) -> Result<Schedule, String> {
    let error = |cause: &dyn fmt::Display| format!("failed to load SIM_SCHEDULE '{path}': {cause}");
    let text = fs::read_to_string(path).map_err(|cause| error(&cause))?;
    text.parse::<Schedule>().map_err(|cause| error(&cause))
}

/// A test that is ready to run, created by [`Simulation::run`]. Start it with [`Test::finally`].
#[must_use = "a simulation does nothing until you call `finally`"]
pub struct Test {
    simulation: Simulation,
    program: Program,
}

impl Test {
    /// Runs the test for every seed, and prints a [`Summary`].
    ///
    /// `check` is called at the end of each run, while the replicas are still running. It can read what they
    /// have recorded through [`Env::shared`], and fails the test by panicking or returning an error.
    ///
    /// # Panics
    /// Panics with the [`Failure`] of the first run that fails, and in the same cases as
    /// [`Test::try_finally`].
    #[track_caller]
    pub fn finally<R: Outcome>(self, check: impl Fn(Env) -> R) -> Summary {
        conclude(self.try_finally(check))
    }

    /// Like [`Test::finally`], but returns a failure instead of panicking. Use it to show that the test finds
    /// a planted bug.
    ///
    /// # Errors
    /// The first run that fails, after its schedule has been shrunk and its HTML page written.
    ///
    /// # Panics
    /// If the config, a setting or an environment variable is invalid, if there are no seeds, or if called
    /// inside a tokio runtime.
    #[track_caller]
    pub fn try_finally<R: Outcome>(mut self, check: impl Fn(Env) -> R) -> Result<Summary, Box<Failure>> {
        let Plan { seeds, shrinks } = self.simulation.plan();
        let service = Service {
            settings: &self.simulation.settings,
            program: &self.program,
            check: &|env| check(env).failure(),
        };
        service.judge(seeds.map(|seed| service.run_seed(seed)), shrinks)
    }
}

/// Prints the summary, or panics with the failure.
#[track_caller]
fn conclude(result: Result<Summary, Box<Failure>>) -> Summary {
    match result {
        Ok(summary) => {
            eprintln!("{summary}");
            summary
        }
        Err(failure) => panic!("{failure}"),
    }
}

/// Totals for a test in which all runs have passed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Summary {
    /// Number of seeds.
    pub runs: u64,
    /// Total virtual time of all runs.
    pub simulated: Duration,
    /// The part of `simulated` from each run's first scheduled fault to the end of its chaos. Zero for a
    /// service without locks.
    pub chaos: Duration,
    /// The part of `chaos` in which a coordinator was ready to grant locks. If it is small, the faults have
    /// mostly hit an idle service.
    pub granting: Duration,
    /// Number of faults that have begun, by kind name.
    pub faults: BTreeMap<&'static str, u64>,
    /// Number of calls to [`Env::cover`], by name. Names that were never covered are absent.
    pub coverage: BTreeMap<&'static str, u64>,
    /// For each job that the service has used, how many of its runs were attempted, in all seeds together. Retries of
    /// one run count once.
    pub jobs: BTreeMap<String, u64>,
    /// The seeds whose two runs differed. See [`Simulation::require_determinism`].
    pub differing_seeds: Vec<u64>,
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let faults: u64 = self.faults.values().sum();
        let seconds = self.simulated.as_secs();
        write!(
            f,
            "{} runs passed, with {faults} faults in {seconds} s of virtual time",
            self.runs
        )?;

        if !self.chaos.is_zero() {
            let percent = 100.0 * self.granting.div_duration_f64(self.chaos);
            write!(f, "; locks were available for {percent:.0}% of the chaos")?;
        }

        // Jobs without runs come first, because the test says nothing about them.
        let mut jobs: Vec<_> = self.jobs.iter().collect();
        jobs.sort_by_key(|&(_, runs)| runs);
        for (key, runs) in jobs.iter().take(SHOWN_JOBS) {
            write!(f, "\njob {key:?}: {runs} runs")?;
        }
        if jobs.len() > SHOWN_JOBS {
            write!(f, "\nand {} more jobs", jobs.len() - SHOWN_JOBS)?;
        }
        Ok(())
    }
}

impl fmt::Debug for Simulation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Simulation")
            .field("replicas", &self.settings.replicas)
            .field("chaos", &self.settings.chaos)
            .finish_non_exhaustive()
    }
}

impl fmt::Debug for Test {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Test")
            .field("settings", &self.simulation)
            .finish_non_exhaustive()
    }
}
