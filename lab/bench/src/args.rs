//! Command-line arguments. Their doc comments are the help text.

use crate::against::Product;
use crate::features::{Case, Feature, Interface};
use crate::runtime::Runtime;
use clap::{Args, Parser, ValueEnum};
use core::fmt::Display;
use core::str::FromStr;
use std::ffi::OsString;

/// The number of slices per case. The things being compared alternate slices, because a machine's speed
/// varies.
pub(crate) const SLICES: u32 = 5;

/// Returns the length of a slice in milliseconds, for a case of this length.
pub(crate) fn slice_millis(seconds: u32) -> u64 {
    u64::from(seconds) * 1000 / u64::from(SLICES)
}

/// Returns the default number of worker threads: one per CPU, as with `#[tokio::main]`.
fn cpus() -> u8 {
    std::thread::available_parallelism().map_or(1, |count| count.get().min(64) as u8)
}

/// Returns the process's arguments, inserting `locks` if there is `--against` but no subcommand.
pub(crate) fn expanded() -> Vec<OsString> {
    let mut args: Vec<_> = std::env::args_os().collect();
    let begins = |arg: &OsString, prefix| arg.to_string_lossy().starts_with(prefix);
    let lacks_command = args.get(1).is_some_and(|first| begins(first, "--"));
    if lacks_command && args.iter().any(|arg| begins(arg, "--against")) {
        args.insert(1, "locks".into());
    }
    args
}

/// Benchmark quorate's messaging and locks on this machine.
#[derive(Debug, Parser)]
#[command(name = "quorate-bench", version, max_term_width = 100)]
pub(crate) enum Command {
    /// Measure requests and broadcasts over loopback. Compares requests with plain sockets (the baseline).
    Messages(Messages),
    /// Measure lock throughput and failover time over loopback. Compares throughput with plain sockets (the
    /// baseline), or with other systems: `quorate-bench --against etcd,postgres,redis,zookeeper`.
    Locks(Locks),
    /// Measure requests to entities, compared with a plain topic and, if Postgres is installed, with one
    /// `update` per request. Also measures the memory use of idle entities.
    Entities(EntityArgs),
    /// Measure entities with group commit, compared with plain Postgres with fsync.
    Live(EntityArgs),
    /// Measure how long a value takes to reach 10,000 and 100,000 subscribers of one key, compared with one
    /// subscription per replica that feeds a local channel. Also measures memory use per subscriber.
    Fanout(EntityArgs),
    /// Measure how long a change of metadata takes to reach all members, and their traffic, beside chitchat.
    Members(Members),
    /// Measure each feature through each interface, at a small and a large size. Prints round trips, CPU time
    /// and memory, beside Redlock, etcd and turmoil.
    Features(Features),
    /// Measure one feature of the library in this process.
    #[command(hide = true)]
    Feature(Case),
    /// Run a worker process, which takes orders on standard input.
    #[command(hide = true)]
    Worker(ProcessSettings),
}

/// Settings that all processes of a benchmark share.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct ProcessSettings {
    /// Run the nodes on this runtime. The baseline always uses tokio.
    #[arg(long, value_enum, default_value_t)]
    pub(crate) runtime: Runtime,
    /// Use this many worker threads per process. With 0, tokio uses its current-thread runtime (0 to 64).
    #[arg(long, value_name = "N", default_value_t = cpus(), value_parser = ranged::<u8>(0, 64))]
    pub(crate) workers: u8,
    /// Run each node on the application's runtime instead of its own thread.
    #[arg(long)]
    pub(crate) no_own_thread: bool,
}

// Without `allow_negative_numbers`, the error for `--seconds -1` would not contain the range.
#[derive(Clone, Debug, Args)]
#[command(allow_negative_numbers = true)]
pub(crate) struct Messages {
    /// Start this many nodes, each in its own process (2 to 15).
    #[arg(long, value_name = "N", default_value = "3", value_parser = ranged::<u8>(2, 15))]
    pub(crate) nodes: u8,
    /// Measure each case for this many seconds, plus the time for the baseline (1 to 600).
    #[arg(long, value_name = "S", default_value = "5", value_parser = ranged::<u32>(1, 600))]
    pub(crate) seconds: u32,
    #[command(flatten)]
    pub(crate) settings: ProcessSettings,
    /// Run only this case. Repeat the option for several cases. Default: all.
    #[arg(long = "case", value_enum, value_name = "CASE")]
    pub(crate) cases: Vec<MessageCase>,
    /// Print one line of JSON per case, followed by a summary line.
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Clone, Debug, Args)]
#[command(allow_negative_numbers = true)]
pub(crate) struct EntityArgs {
    /// Measure each case for this many seconds (1 to 600).
    #[arg(long, value_name = "S", default_value = "5", value_parser = ranged::<u32>(1, 600))]
    pub(crate) seconds: u32,
    /// Use this many worker threads per process. With 0, tokio uses its current-thread runtime (0 to 64).
    #[arg(long, value_name = "N", default_value_t = cpus(), value_parser = ranged::<u8>(0, 64))]
    pub(crate) workers: u8,
    /// Run each node on the application's runtime instead of its own thread.
    #[arg(long)]
    pub(crate) no_own_thread: bool,
}

#[derive(Clone, Debug, Args)]
#[command(allow_negative_numbers = true)]
pub(crate) struct Members {
    /// Start this many members of each system, all in this process (2 to 200).
    #[arg(long, value_name = "N", default_value = "100", value_parser = ranged::<usize>(2, 200))]
    pub(crate) nodes: usize,
    /// Time this many changes without loss, and as many with it (1 to 1000).
    #[arg(long, value_name = "N", default_value = "10", value_parser = ranged::<u16>(1, 1000))]
    pub(crate) repeats: u16,
}

#[derive(Clone, Debug, Args)]
#[command(allow_negative_numbers = true)]
pub(crate) struct Features {
    /// Use this as the large size. tokio is also measured at ten times this size (2 to 1000).
    #[arg(long, value_name = "N", default_value = "1000", value_parser = ranged::<usize>(2, 1000))]
    pub(crate) size: usize,
    /// Measure only these features (comma-separated). Default: all.
    #[arg(long = "feature", value_enum, value_name = "FEATURES", value_delimiter = ',')]
    pub(crate) features: Vec<Feature>,
    /// Use only these interfaces and peers (comma-separated). Default: all that are installed.
    #[arg(
        long = "interface",
        value_enum,
        value_name = "INTERFACES",
        value_delimiter = ','
    )]
    pub(crate) interfaces: Vec<Interface>,
}

impl EntityArgs {
    pub(crate) const fn settings(&self) -> ProcessSettings {
        ProcessSettings {
            runtime: Runtime::Tokio,
            workers: self.workers,
            no_own_thread: self.no_own_thread,
        }
    }
}

impl Messages {
    pub(crate) fn includes(&self, case: MessageCase) -> bool {
        self.cases.is_empty() || self.cases.contains(&case)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum MessageCase {
    Request,
    Broadcast,
}

// Without `allow_negative_numbers`, the error for `--seconds -1` would not contain the range.
#[derive(Clone, Debug, Args)]
#[command(allow_negative_numbers = true)]
pub(crate) struct Locks {
    /// Start this many nodes, each in its own process (3 to 15; smaller clusters can't survive a failure).
    #[arg(long, value_name = "N", default_value = "3", value_parser = ranged::<u8>(3, 15))]
    pub(crate) nodes: u8,
    /// Measure each rate for this many seconds, plus the time for the baseline (1 to 600).
    #[arg(long, value_name = "S", default_value = "5", value_parser = ranged::<u32>(1, 600))]
    pub(crate) seconds: u32,
    /// Kill or stop the leader this many times (1 to 1000).
    #[arg(long, value_name = "N", default_value = "20", value_parser = ranged::<u16>(1, 1000))]
    pub(crate) repeats: u16,
    #[command(flatten)]
    pub(crate) settings: ProcessSettings,
    /// Compare with these systems (comma-separated). Starts their locally installed servers, and prints
    /// Markdown.
    #[arg(long, value_enum, value_name = "SYSTEMS", value_delimiter = ',')]
    #[arg(conflicts_with = "runtime")]
    pub(crate) against: Vec<Product>,
    /// Run only this case. Repeat the option for several cases. Default: all.
    #[arg(long = "case", value_enum, value_name = "CASE")]
    pub(crate) cases: Vec<LockCase>,
    /// Print one line of JSON per case, followed by a summary line.
    #[arg(long)]
    pub(crate) json: bool,
}

impl Locks {
    pub(crate) fn includes(&self, case: LockCase) -> bool {
        self.cases.is_empty() || self.cases.contains(&case)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
#[value(rename_all = "snake_case")]
pub(crate) enum LockCase {
    PairLeader,
    PairFollower,
    #[value(name = "distinct_64")]
    Distinct64,
    #[value(name = "contended_8_leader")]
    Contended8Leader,
    #[value(name = "contended_8_spread")]
    Contended8Spread,
    LeaderKilled,
    LeaderStopped,
}

impl LockCase {
    /// Returns the name used on the command line and in reports.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::PairLeader => "pair_leader",
            Self::PairFollower => "pair_follower",
            Self::Distinct64 => "distinct_64",
            Self::Contended8Leader => "contended_8_leader",
            Self::Contended8Spread => "contended_8_spread",
            Self::LeaderKilled => "leader_killed",
            Self::LeaderStopped => "leader_stopped",
        }
    }
}

/// Parses an integer in a range. Unlike clap's parser, it reports the range even if the text is not a number.
fn ranged<T>(min: T, max: T) -> impl Fn(&str) -> Result<T, String> + Clone + Send + Sync + 'static
where
    T: FromStr + PartialOrd + Display + Copy + Send + Sync + 'static,
{
    move |text| match text.parse::<T>() {
        Ok(value) if value >= min && value <= max => Ok(value),
        _ => Err(format!("expected a whole number from {min} to {max}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    fn parse(line: &str) -> Result<Command, clap::Error> {
        Command::try_parse_from(core::iter::once("quorate-bench").chain(line.split_whitespace()))
    }

    #[test]
    fn command_definition_is_valid() {
        Command::command().debug_assert();
    }

    #[test]
    fn message_arguments_have_expected_defaults() {
        let Ok(Command::Messages(args)) = parse("messages") else {
            panic!("messages");
        };
        assert_eq!(
            (args.nodes, args.seconds, args.settings.runtime),
            (3, 5, Runtime::Tokio)
        );
        assert!(args.includes(MessageCase::Broadcast) && !args.json);
        let Ok(Command::Messages(args)) = parse("messages --case request --runtime smol --json") else {
            panic!("messages");
        };
        assert!(args.includes(MessageCase::Request) && !args.includes(MessageCase::Broadcast) && args.json);
        assert_eq!(args.settings.runtime, Runtime::Smol);
    }

    #[test]
    fn errors_name_argument_and_its_range() {
        for (line, flag, range) in [
            ("messages --nodes 1", "--nodes", "from 2 to 15"),
            ("messages --nodes three", "--nodes", "from 2 to 15"),
            ("messages --nodes 300", "--nodes", "from 2 to 15"),
            ("messages --seconds 0", "--seconds", "from 1 to 600"),
            ("messages --seconds -1", "--seconds", "from 1 to 600"),
            ("messages --workers 65", "--workers", "from 0 to 64"),
            ("locks --nodes 2", "--nodes", "from 3 to 15"),
            ("locks --seconds 0", "--seconds", "from 1 to 600"),
            ("locks --repeats 0", "--repeats", "from 1 to 1000"),
            (
                "locks --case pair-leader",
                "--case",
                "pair_leader, pair_follower, distinct_64",
            ),
            ("locks --seconds 1.5", "--seconds", "from 1 to 600"),
            ("messages --runtime glib", "--runtime", "tokio, smol"),
            ("messages --case lock", "--case", "request, broadcast"),
        ] {
            let error = parse(line).expect_err(line);
            let text = error.to_string();
            assert!(text.contains(flag) && text.contains(range), "{line}: {text}");
            assert_eq!(error.exit_code(), 2, "{line}");
        }
    }

    #[test]
    fn lock_cases_are_parsed_from_their_names() {
        let Ok(Command::Locks(args)) = parse("locks") else {
            panic!("locks");
        };
        assert_eq!((args.nodes, args.seconds, args.repeats), (3, 5, 20));
        assert!(!args.json);
        for &case in LockCase::value_variants() {
            assert!(args.includes(case));
            let Ok(Command::Locks(args)) = parse(&format!("locks --case {}", case.name())) else {
                panic!("{case:?}");
            };
            assert_eq!(args.cases, [case]);
        }
    }

    #[test]
    fn child_command_is_hidden_in_help() {
        let help = Command::command().render_long_help().to_string();
        assert!(!help.contains("worker") && help.contains("locks"), "{help}");
    }
}
