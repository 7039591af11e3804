//! Command-line options and the main loop.

mod agent;
mod check;
mod database;
mod dns;
mod faults;
mod history;
mod hosts;
mod network;
mod postgres;
mod replica;
mod sandbox;
mod staging;
mod summary;
mod workload;

use anyhow::Context as _;
use clap::{Parser, ValueEnum as _};
use history::History;
use hosts::Hosts;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};
use std::{fmt, fs, thread};
use summary::Summary;

const HOSTS: usize = 5;
/// The timeout for every wait on the cluster. It is generous so that a busy machine doesn't cause violations.
const PATIENCE: Duration = Duration::from_secs(90);
/// How long to run before the first fault.
const WARM_UP: Duration = Duration::from_secs(3);
const ERROR: u8 = 2;
const INTERRUPTED: u8 = 130;

/// Inject faults into a five-host cluster in network namespaces, and check its locks.
#[derive(Debug, Parser)]
#[command(
    name = "chaos",
    args_override_self = true,
    after_help = "Exit codes: 0 passed, 1 violation, 2 error, 77 skipped, 130 interrupted."
)]
struct Args {
    /// How many minutes to inject faults for (0.1 to 240).
    #[arg(long, default_value = "10", value_parser = minutes)]
    minutes: f64,
    /// Seed that determines the faults, their order and their durations. Default: random.
    #[arg(long, default_value_t = fastrand::u32(..).into(), hide_default_value = true)]
    seed: u64,
    /// Inject only these kinds of faults (comma-separated).
    #[arg(long, value_name = "KINDS", value_delimiter = ',', default_values_t = faults::Kind::value_variants().to_vec(), hide_default_value = true)]
    faults: Vec<faults::Kind>,
    /// Use a Postgres witness instead of `cluster_size`, and scale the service. The directory must contain
    /// `initdb`, `psql` and `postgres`. Both this program and `quorate` must be built with the `postgres`
    /// feature.
    #[arg(long, value_name = "FOLDER")]
    postgres: Option<PathBuf>,
    /// With --postgres: only hosts 0 and 1 vote, and faults hit them first. The other hosts are observers.
    #[arg(long, requires = "postgres")]
    two_voters: bool,
    /// With --postgres: at most this many replicas vote (2 to 13). With 3, followers take their locks from the log.
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u8).range(2..=13), requires = "postgres")]
    max_voters: u8,
    /// With --postgres: configure no seeds, so replicas find each other through the witness.
    #[arg(long, requires = "postgres")]
    no_seeds: bool,
    /// Print the summary as one line of JSON.
    #[arg(long)]
    json: bool,
    /// Self-test: holders keep working after losing their lock, so the run must fail.
    #[arg(long)]
    ignore_loss: bool,
    /// The `quorate` binary to run the agents with. Default: build it with cargo.
    #[arg(long, value_name = "FILE")]
    quorate: Option<PathBuf>,
    /// Another version of the `quorate` binary. Agents switch between the two on every restart.
    #[arg(long, value_name = "FILE")]
    other_quorate: Option<PathBuf>,
    /// Directory for the history, the database and the logs. Overwrites those of an earlier run.
    #[arg(long, value_name = "FOLDER", default_value = "target/chaos")]
    output: PathBuf,
    /// Run as the sandbox's init process.
    #[arg(long, hide = true)]
    inside: bool,
    /// Run as the library-based replica with this process number.
    #[arg(long, hide = true)]
    replica: Option<usize>,
}

fn minutes(text: &str) -> Result<f64, &'static str> {
    let minutes = text
        .parse()
        .ok()
        .filter(|minutes| (0.1..=240.0).contains(minutes));
    minutes.ok_or("expected a number from 0.1 to 240")
}

pub(crate) fn main() -> ExitCode {
    // A panic in any thread or task must abort the run.
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        print(panic);
        std::process::exit(ERROR.into());
    }));
    let args = Args::parse();
    let result = match args.replica {
        Some(process) => replica::run(process, &args).map(|()| 0),
        None if args.inside => run(&args),
        None => sandbox::launch(&args),
    };
    ExitCode::from(or_exit(result))
}

/// Runs the test inside the sandbox. Returns the exit code.
fn run(args: &Args) -> anyhow::Result<u8> {
    sandbox::prepare()?;
    network::create()?;
    let history = History::new();
    let database = database::Database::start()?;
    let mut hosts = Hosts::new(args, history.clone())?;

    inject_faults(args, &mut hosts, &history)?;
    let interrupted = sandbox::is_interrupted();
    let dns_queries = hosts.dns.queries();
    hosts.finish()?;

    let run = history.run();
    let rows = database.rows()?;
    let violations = check::check(&run, &rows);
    write(&args.output.join("history.jsonl"), run.to_json_lines()?)?;
    write(&args.output.join("database.sqlite"), database.contents()?)?;

    let (result, code) = match (violations.is_empty(), interrupted) {
        (false, _) => ("failed", 1),
        (true, true) => ("interrupted", INTERRUPTED),
        (true, false) => ("passed", 0),
    };
    let summary = Summary {
        result,
        seed: args.seed,
        dns_queries,
        output: args.output.display().to_string(),
        ..Summary::new(&run, &violations)
    };
    if args.json {
        writeln!(io::stdout(), "{}", serde_json::to_string(&summary)?)?;
    } else {
        write!(io::stdout(), "{summary}")?;
    }

    anyhow::ensure!(
        !args.ignore_loss || interrupted || check::has_overlap(&run),
        "the self-test found no overlap: either no holder lost a lock (choose other --faults), or the checker is broken"
    );
    Ok(code)
}

/// Starts the cluster, injects the faults, and waits for it to recover.
fn inject_faults(args: &Args, hosts: &mut Hosts<'_>, history: &History) -> anyhow::Result<()> {
    note(format_args!(
        "seed {}, faults for {} min",
        args.seed, args.minutes
    ));

    for host in 0..HOSTS {
        hosts.start(host, true)?;
    }
    for host in 0..HOSTS {
        hosts.wait_until_ready(host)?;
    }
    thread::sleep(WARM_UP);

    let end = Instant::now() + Duration::from_secs_f64(args.minutes * 60.0);
    // Not every fault takes a lock away, so the self-test may need more of them.
    let is_due = || match Instant::now().checked_duration_since(end) {
        None => true,
        Some(extra) => args.ignore_loss && extra < PATIENCE && !check::has_overlap(&history.run()),
    };

    let mut kinds = args.faults.clone();
    kinds.retain(|kind| args.postgres.is_some() || !kind.needs_witness());
    anyhow::ensure!(!kinds.is_empty(), "these --faults require --postgres");

    for mut fault in faults::draw(args.seed, &kinds) {
        if !is_due() || sandbox::is_interrupted() || hosts.has_failed()? {
            break;
        }

        if args.ignore_loss {
            fault.target = faults::Target::Holder;
        }
        if args.two_voters {
            fault.aim_at_two_voters();
            hosts.await_standby();
        }
        fault.inject(hosts, history)?;
    }

    // Give the cluster time to recover. If it does not, the final check reports that.
    let end = Instant::now() + PATIENCE;
    while Instant::now() < end && !hosts.has_failed()? && !check::recovery(&history.run()).is_empty() {
        thread::sleep(Duration::from_secs(1));
    }
    Ok(())
}

/// Exits the process if the test harness itself failed.
fn or_exit<T>(result: anyhow::Result<T>) -> T {
    result.unwrap_or_else(|error| {
        note(format_args!("{error:#}"));
        std::process::exit(ERROR.into())
    })
}

/// Runs part of the test on a new thread, and exits the process if it fails.
fn spawn(
    name: &'static str,
    part: impl FnOnce() -> anyhow::Result<()> + Send + 'static,
) -> thread::JoinHandle<()> {
    thread::spawn(move || or_exit(part().with_context(|| format!("{name} failed"))))
}

fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().expect("a panic ends the process")
}

fn note(text: impl fmt::Display) {
    let _ = writeln!(io::stderr(), "chaos: {text}");
}

fn write(path: &Path, contents: impl AsRef<[u8]>) -> anyhow::Result<()> {
    fs::write(path, contents).with_context(|| format!("failed to write {}", path.display()))
}
