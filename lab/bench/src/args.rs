//! Arguments of the command. Their doc comments are the help texts.

use clap::{Args, Parser, ValueEnum};
use core::fmt::Display;
use core::str::FromStr;
use std::ffi::OsString;

/// Returns the arguments of this process. If they have `--against` but no subcommand, adds `locks`.
pub(crate) fn expanded() -> Vec<OsString> {
    let mut args: Vec<_> = std::env::args_os().collect();
    let begins = |arg: &OsString, prefix| arg.to_string_lossy().starts_with(prefix);
    let lacks_command = args.get(1).is_some_and(|first| begins(first, "--"));
    if lacks_command && args.iter().any(|arg| begins(arg, "--against")) {
        args.insert(1, "locks".into());
    }
    args
}

/// Measure the messages, locks and idle nodes of quorate on this machine.
#[derive(Debug, Parser)]
#[command(name = "quorate-bench", version, max_term_width = 100)]
pub(crate) enum Command {
    /// Measure requests, broadcasts and joins over loopback. Compares requests with plain sockets (the baseline).
    Messages(Messages),
    /// Measure locks over loopback: rates, recovery from failures, and costs. Compares rates with plain
    /// sockets (the baseline), or with other systems: `quorate-bench --against etcd,redis,zookeeper`.
    Locks(Locks),
    /// Measure memory, CPU time and traffic of idle nodes.
    Idle(Idle),
    /// Measure the load, a join and a failure in a cluster of 5 voters and many observers.
    Members(Members),
    /// Measure messages over links with a limited rate, a delay and losses.
    Links(Links),
    /// Run one process of a benchmark, which takes orders on standard input.
    #[command(hide = true)]
    Worker(Worker),
}

#[derive(Clone, Debug, Args)]
#[command(allow_negative_numbers = true)]
pub(crate) struct Members {
    /// Start this many nodes, each in its own process (5 to 1000).
    #[arg(long, value_name = "N", default_value = "100", value_parser = ranged::<u16>(5, 1000))]
    pub(crate) nodes: u16,
    /// Let the cluster settle for this many seconds, and measure its load for as long (1 to 3600).
    #[arg(long, value_name = "S", default_value = "20", value_parser = ranged::<u32>(1, 3600))]
    pub(crate) seconds: u32,
    /// Print JSON: one object per line for each case, and a summary as the last line.
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Clone, Debug, Args)]
#[command(allow_negative_numbers = true)]
pub(crate) struct Links {
    /// Measure each link for this many seconds (1 to 600).
    #[arg(long, value_name = "S", default_value = "10", value_parser = ranged::<u32>(1, 600))]
    pub(crate) seconds: u32,
    /// Print JSON: one object per line for each case, and a summary as the last line.
    #[arg(long)]
    pub(crate) json: bool,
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
    /// Run the nodes on this runtime. The baseline always uses tokio.
    #[arg(long, value_enum, default_value_t)]
    pub(crate) runtime: Runtime,
    /// Use this many worker threads per process. With 0, everything runs on one thread (0 to 64).
    #[arg(long, value_name = "N", default_value = "0", value_parser = ranged::<u8>(0, 64))]
    pub(crate) workers: u8,
    /// Run only this case. Repeat the option for several cases. Default: all.
    #[arg(long = "case", value_enum, value_name = "CASE")]
    pub(crate) cases: Vec<MessageCase>,
    /// Print JSON: one object per line for each case, and a summary as the last line.
    #[arg(long)]
    pub(crate) json: bool,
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
    Join,
}

// Without `allow_negative_numbers`, the error for `--seconds -1` would not contain the range.
#[derive(Clone, Debug, Args)]
#[command(allow_negative_numbers = true)]
pub(crate) struct Locks {
    /// Start this many nodes, each in its own process (3 to 15, because smaller groups do not survive a failure).
    #[arg(long, value_name = "N", default_value = "3", value_parser = ranged::<u8>(3, 15))]
    pub(crate) nodes: u8,
    /// Measure rates and costs for this many seconds per case, plus the time for the baseline (1 to 600).
    #[arg(long, value_name = "S", default_value = "5", value_parser = ranged::<u32>(1, 600))]
    pub(crate) seconds: u32,
    /// Kill the leader this many times (1 to 1000). Other recovery cases repeat a quarter as often.
    #[arg(long, value_name = "N", default_value = "20", value_parser = ranged::<u16>(1, 1000))]
    pub(crate) repeats: u16,
    /// Run the nodes on this runtime. The baseline always uses tokio.
    #[arg(long, value_enum, default_value_t)]
    pub(crate) runtime: Runtime,
    /// Use this many worker threads per process. With 0, everything runs on one thread (0 to 64).
    #[arg(long, value_name = "N", default_value = "0", value_parser = ranged::<u8>(0, 64))]
    pub(crate) workers: u8,
    /// Run all nodes in this process, each in its own thread. Skips the cases that need processes.
    #[arg(long)]
    pub(crate) in_process: bool,
    /// Measure the rates of nodes that have this witness instead of a fixed size, such as `file:/tmp/record`.
    #[arg(long, value_name = "URL")]
    pub(crate) witness: Option<String>,
    /// Compare with these systems, separated by commas. Starts their installed servers, and prints Markdown.
    #[cfg(unix)]
    #[arg(long, value_enum, value_name = "SYSTEMS", value_delimiter = ',')]
    #[arg(conflicts_with_all = ["runtime", "in_process", "witness"])]
    pub(crate) against: Vec<crate::against::Product>,
    /// Run only this case. Repeat the option for several cases. Default: all.
    #[arg(long = "case", value_enum, value_name = "CASE")]
    pub(crate) cases: Vec<LockCase>,
    /// Print JSON: one object per line for each case, and a summary as the last line.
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
    HolderKilled,
    HolderLeaves,
    #[value(name = "held_10000")]
    Held10000,
    ColdStart,
    Idle,
}

impl LockCase {
    /// Returns the name that the command line and the reports use.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::PairLeader => "pair_leader",
            Self::PairFollower => "pair_follower",
            Self::Distinct64 => "distinct_64",
            Self::Contended8Leader => "contended_8_leader",
            Self::Contended8Spread => "contended_8_spread",
            Self::LeaderKilled => "leader_killed",
            Self::LeaderStopped => "leader_stopped",
            Self::HolderKilled => "holder_killed",
            Self::HolderLeaves => "holder_leaves",
            Self::Held10000 => "held_10000",
            Self::ColdStart => "cold_start",
            Self::Idle => "idle",
        }
    }

    /// Returns whether each node needs its own process: to stop or kill it, or to measure its usage.
    pub(crate) const fn needs_processes(self) -> bool {
        matches!(
            self,
            Self::LeaderKilled | Self::LeaderStopped | Self::HolderKilled | Self::Held10000 | Self::Idle
        )
    }
}

// Without `allow_negative_numbers`, the error for `--seconds -1` would not contain the range.
#[derive(Clone, Debug, Args)]
#[command(allow_negative_numbers = true)]
pub(crate) struct Idle {
    /// Start this many nodes, each in its own process (2 to 15).
    #[arg(long, value_name = "N", default_value = "3", value_parser = ranged::<u8>(2, 15))]
    pub(crate) nodes: u8,
    /// Measure for this many seconds after the cluster has settled (1 to 3600).
    #[arg(long, value_name = "S", default_value = "10", value_parser = ranged::<u32>(1, 3600))]
    pub(crate) seconds: u32,
    /// Run the nodes on this runtime.
    #[arg(long, value_enum, default_value_t)]
    pub(crate) runtime: Runtime,
    /// Print JSON: one object per line for each case, and a summary as the last line.
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Worker {
    #[arg(long, value_enum, default_value_t)]
    pub(crate) runtime: Runtime,
    #[arg(long, default_value = "0", value_parser = ranged::<u8>(0, 64))]
    pub(crate) workers: u8,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Runtime {
    #[default]
    Tokio,
    Smol,
}

impl Runtime {
    /// Returns the name that the command line and the reports use.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Tokio => "tokio",
            Self::Smol => "smol",
        }
    }
}

/// Parses a whole number in a range. Unlike the parser of clap, it also names the range if the text is not a number.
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
        assert_eq!((args.nodes, args.seconds, args.runtime), (3, 5, Runtime::Tokio));
        assert!(args.includes(MessageCase::Join) && !args.json);
        let Ok(Command::Messages(args)) = parse("messages --case join --case request --runtime smol --json")
        else {
            panic!("messages");
        };
        assert!(args.includes(MessageCase::Join) && !args.includes(MessageCase::Broadcast) && args.json);
        assert_eq!(args.runtime, Runtime::Smol);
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
            ("idle --seconds 1.5", "--seconds", "from 1 to 3600"),
            ("messages --runtime glib", "--runtime", "tokio, smol"),
            ("messages --case lock", "--case", "request, broadcast, join"),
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
        assert!(!args.in_process && !args.json);
        for &case in LockCase::value_variants() {
            assert!(args.includes(case));
            let Ok(Command::Locks(args)) = parse(&format!("locks --in-process --case {}", case.name()))
            else {
                panic!("{case:?}");
            };
            assert_eq!(args.cases, [case]);
        }
    }

    #[test]
    fn child_command_is_hidden_in_help() {
        let help = Command::command().render_long_help().to_string();
        assert!(!help.contains("worker") && help.contains("links"), "{help}");
    }
}
