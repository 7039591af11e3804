//! Command-line arguments. The doc comments on options and commands double as the `--help` text.

#[cfg(test)]
mod tests;

use super::mutants::{self, Mutant};
use clap::{Args, Parser, Subcommand};
use quorate_sim::{Draw, Duration, Kinds, MAX_HOSTS};
use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

/// Test quorate's core under fault injection, in virtual time.
///
/// Exits with 0 if no violation was found, 1 if one was, and 2 if the command could not run.
#[derive(Debug, Parser)]
#[command(name = "quorate-sim", version, max_term_width = 100)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
    /// Write the nodes' log to stderr: error, warn, info, debug or trace.
    #[arg(long, global = true, value_name = "LEVEL")]
    pub(crate) log: Option<tracing::Level>,
}

// Negative numbers are accepted as values, so that `--minutes -1` reports the range of `--minutes`.
#[derive(Debug, Subcommand)]
#[command(allow_negative_numbers = true)]
pub(crate) enum Command {
    /// Run many seeds, each with its own random faults, under all checkers.
    #[command(
        after_help = "Example:\n  quorate-sim run --seeds 1000 --nodes 3-7 --minutes 2",
        allow_negative_numbers = true
    )]
    Run(Run),
    /// Rerun one seed or schedule and print the result.
    #[command(
        after_help = "Examples:\n  quorate-sim repro 0x2a --nodes 3-7 --minutes 2\n  quorate-sim repro found.txt",
        allow_negative_numbers = true
    )]
    Repro(Repro),
    /// Find the shortest schedule that reproduces a violation.
    #[command(
        after_help = "Example:\n  quorate-sim shrink 0x2a -o found.txt",
        allow_negative_numbers = true
    )]
    Shrink(Shrink),
    /// Render one run as an HTML page.
    #[command(
        after_help = "Example:\n  quorate-sim show 0x2a -o run.html",
        allow_negative_numbers = true
    )]
    Show(Show),
    /// Count rare situations over many seeds. With 500 seeds or more, fail if any never occurred.
    #[command(
        after_help = "Example:\n  quorate-sim coverage --seeds 500",
        allow_negative_numbers = true
    )]
    Coverage(Batch),
    /// Run handwritten scenarios, or list them if no name is given.
    #[command(
        after_help = "Examples:\n  quorate-sim scenario all\n  quorate-sim scenario split-halves --text > mine.txt"
    )]
    Scenario(Scenario),
    /// Enable a mutant and count the seeds it takes for a checker to catch it.
    #[command(
        after_help = "Example:\n  quorate-sim plant all --budget 200 --repetitions 5",
        allow_negative_numbers = true
    )]
    Plant(Plant),
    /// Exhaustively check every state that a few replicas can reach within fixed bounds.
    #[command(
        after_help = "Examples:\n  quorate-sim explore\n  quorate-sim explore --config election\n  quorate-sim explore --break refill-without-round"
    )]
    Explore(Explore),
    /// Forge one number in one frame, and check that the cluster recovers completely.
    #[command(after_help = "Examples:\n  quorate-sim hostile\n  quorate-sim hostile --frame VOTE --every 1")]
    Hostile(Hostile),
}

impl Command {
    /// Returns whether the command must run in the mutated copy of the source, because it enables a mutant or
    /// forges frames.
    pub(crate) const fn needs_copy(&self) -> bool {
        match self {
            Self::Plant(_) | Self::Hostile(_) => true,
            Self::Run(args) => args.batch.plant.is_some(),
            Self::Coverage(args) => args.plant.is_some(),
            Self::Repro(args) => args.single.plant.is_some(),
            Self::Shrink(args) => args.single.plant.is_some(),
            Self::Show(args) => args.single.plant.is_some(),
            Self::Explore(args) => args.rules.is_some(),
            Self::Scenario(args) => args.plant.is_some(),
        }
    }
}

/// Options that control how a schedule is generated from a seed.
#[derive(Clone, Debug, PartialEq, Args)]
pub(crate) struct DrawArgs {
    /// Run N members, or a random number from A to B (1 to 64).
    #[arg(long, value_name = "N|A-B", default_value = "2-7", value_parser = Nodes::from_str)]
    pub(crate) nodes: Nodes,
    /// Inject faults and run the workload for M simulated minutes (0 to 1440, fractions allowed).
    #[arg(long, value_name = "M", default_value = "2", value_parser = Minutes::from_str)]
    pub(crate) minutes: Minutes,
    /// Allow these fault kinds: all, none, or a comma-separated list.
    #[arg(long, value_name = "KINDS", default_value = "all", value_parser = Kinds::from_str)]
    pub(crate) faults: Kinds,
    /// Drop P percent of all datagrams in addition to the other faults (0 to 100, in steps of 0.1).
    #[arg(long, value_name = "P", value_parser = Loss::from_str)]
    pub(crate) loss: Option<Loss>,
    /// Run more voters than the settings allow. Two groups may then coexist, with no guarantees between them.
    #[arg(long)]
    pub(crate) beyond: bool,
}

impl DrawArgs {
    pub(crate) fn draw(&self) -> Draw {
        let mut draw = Draw::default();
        draw.hosts = self.nodes.first..=self.nodes.last;
        draw.chaos = self.minutes.duration();
        draw.kinds = self.faults;
        draw.loss = self.loss.map(|loss| loss.permille);
        draw.beyond = self.beyond;
        draw
    }
}

impl Default for DrawArgs {
    fn default() -> Self {
        Self {
            nodes: Nodes { first: 2, last: 7 },
            minutes: Minutes(2.0),
            faults: Kinds::ALL,
            loss: None,
            beyond: false,
        }
    }
}

/// Formats the options as command-line arguments. Omits defaults, except for `--nodes` and `--minutes`.
impl fmt::Display for DrawArgs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "--nodes {} --minutes {}", self.nodes, self.minutes.0)?;
        if self.faults != Kinds::ALL {
            write!(f, " --faults {}", self.faults)?;
        }
        if let Some(loss) = self.loss {
            write!(f, " --loss {loss}")?;
        }
        if self.beyond {
            f.write_str(" --beyond")?;
        }
        Ok(())
    }
}

/// Arguments that select many runs.
#[derive(Debug, Args)]
pub(crate) struct Batch {
    /// Run the first N seeds, or seeds A to B inclusive, in decimal or 0x hex (1 to 10,000,000 seeds).
    #[arg(long, value_name = "N|A-B", default_value = "1000", value_parser = Seeds::from_str)]
    pub(crate) seeds: Seeds,
    #[command(flatten)]
    pub(crate) draw: DrawArgs,
    /// Enable this mutant. An unknown name lists all mutants.
    #[arg(long, value_name = "BUG", value_parser = mutants::parse_name)]
    pub(crate) plant: Option<&'static str>,
    #[command(flatten)]
    pub(crate) jobs: Jobs,
}

#[derive(Debug, Args)]
pub(crate) struct Run {
    #[command(flatten)]
    pub(crate) batch: Batch,
    /// Print only JSON: one line per violation, then a summary line.
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Clone, Copy, Debug, Default, Args)]
pub(crate) struct Jobs {
    /// Use J threads (1 to 256, default: one per core). Does not affect the results.
    #[arg(long, value_name = "J", value_parser = ranged::<u16>(1, 256))]
    jobs: Option<u16>,
}

impl Jobs {
    pub(crate) fn count(self) -> usize {
        let cores = || std::thread::available_parallelism().map_or(1, usize::from);
        self.jobs.map_or_else(cores, usize::from)
    }
}

/// Arguments that select one run.
#[derive(Clone, Debug, Args)]
pub(crate) struct Single {
    /// Run this seed (decimal or 0x hex), schedule file or scenario.
    #[arg(value_name = "SEED|FILE")]
    pub(crate) subject: Subject,
    #[command(flatten)]
    pub(crate) draw: DrawArgs,
    /// Enable this mutant. An unknown name lists all mutants.
    #[arg(long, value_name = "BUG", value_parser = mutants::parse_name)]
    pub(crate) plant: Option<&'static str>,
}

#[derive(Debug, Args)]
pub(crate) struct Repro {
    #[command(flatten)]
    pub(crate) single: Single,
    /// Print only a single line of JSON.
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Shrink {
    #[command(flatten)]
    pub(crate) single: Single,
    /// Write the schedule to this file instead of printing it.
    #[arg(short, long, value_name = "FILE")]
    pub(crate) output: Option<PathBuf>,
    /// Try at most this many schedules (1 to 1,000,000).
    #[arg(long, value_name = "RUNS", default_value = "2000", value_parser = ranged::<u32>(1, 1_000_000))]
    pub(crate) budget: u32,
}

#[derive(Debug, Args)]
pub(crate) struct Show {
    #[command(flatten)]
    pub(crate) single: Single,
    /// Write the page to this file.
    #[arg(short, long, value_name = "FILE", default_value = "run.html")]
    pub(crate) output: PathBuf,
    /// Keep N datagrams around faults and violations, plus the last N events (100 to 1,000,000).
    #[arg(long, value_name = "N", default_value = "20000", value_parser = ranged::<u32>(100, 1_000_000))]
    pub(crate) events: u32,
}

#[derive(Debug, Args)]
pub(crate) struct Scenario {
    /// Enable this mutant. An unknown name lists all mutants.
    #[arg(long, value_name = "BUG", value_parser = mutants::parse_name)]
    pub(crate) plant: Option<&'static str>,
    /// Run this scenario, or `all`.
    pub(crate) name: Option<String>,
    /// Print the schedule instead of running it.
    #[arg(long, requires = "name")]
    pub(crate) text: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Plant {
    /// Enable this mutant, or `all` to try each in turn. An unknown name lists all mutants.
    #[arg(value_name = "NAME|all", value_parser = Bugs::from_str)]
    pub(crate) bugs: Bugs,
    /// Give up on a mutant after this many seeds (1 to 1,000,000).
    #[arg(long, value_name = "SEEDS", default_value = "200", value_parser = ranged::<u32>(1, 1_000_000))]
    pub(crate) budget: u32,
    /// Skip the random runs for mutants that have a dedicated search, scenario or test.
    #[arg(long)]
    pub(crate) quick: bool,
    /// Start from this seed.
    #[arg(long, value_name = "SEED", default_value = "0")]
    pub(crate) first: u32,
    /// Search for each mutant R times with different seeds, and report the median (1 to 1000).
    #[arg(long, value_name = "R", default_value = "1", value_parser = ranged::<u32>(1, 1000))]
    pub(crate) repetitions: u32,
    #[command(flatten)]
    pub(crate) draw: DrawArgs,
    #[command(flatten)]
    pub(crate) jobs: Jobs,
    /// Print only a single line of JSON.
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Explore {
    /// Stop each search after about N states.
    #[arg(long, value_name = "N")]
    pub(crate) max_states: Option<usize>,
    /// Search the named config, `locks` (all lease configs), `ci` (all configs, the default) or `large` (all
    /// configs, with wider bounds). See lab/README.md.
    #[arg(long, value_name = "NAME")]
    pub(crate) config: Option<String>,
    /// Disable the rule that this mutant breaks, or `all` to try each in turn. The search must then find a
    /// violation.
    #[arg(long = "break", value_name = "RULE|all")]
    pub(crate) rules: Option<Bugs>,
    #[command(flatten)]
    pub(crate) jobs: Jobs,
    /// Print only JSON: the steps that lead to a violation, then a summary line.
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Hostile {
    /// Forge only frame types whose names contain TEXT.
    #[arg(long, value_name = "TEXT", default_value = "")]
    pub(crate) frame: String,
    /// Record the frames to forge from a run of this schedule file.
    #[arg(long, value_name = "FILE")]
    pub(crate) story: Option<PathBuf>,
    /// Try only every Nth forged frame (1 to 10,000).
    #[arg(long, value_name = "N", default_value = "1", value_parser = ranged::<u16>(1, 10_000))]
    pub(crate) every: u16,
    /// Enable this mutant. An unknown name lists all mutants.
    #[arg(long, value_name = "BUG", value_parser = mutants::parse_name)]
    pub(crate) plant: Option<&'static str>,
    #[command(flatten)]
    pub(crate) jobs: Jobs,
}

/// Seeds from `first` to `last`, inclusive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Seeds {
    pub(crate) first: u64,
    pub(crate) last: u64,
}

const MAX_SEEDS: u64 = 10_000_000;

impl Seeds {
    /// Returns `count` seeds starting at `first`. `count` must not be 0.
    pub(crate) const fn from(first: u64, count: u64) -> Self {
        let last = first.saturating_add(count - 1);
        Self { first, last }
    }

    pub(crate) const fn count(self) -> u64 {
        self.last - self.first + 1
    }

    pub(crate) fn iter(self) -> impl Iterator<Item = u64> {
        self.first..=self.last
    }
}

impl FromStr for Seeds {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let expected = || format!("expected a number from 1 to {MAX_SEEDS}, or a range A-B of that size");
        let (first, last) = match text.split_once('-') {
            Some((first, last)) => (parse_seed(first), parse_seed(last)),
            None => (Some(0), parse_seed(text).and_then(|count| count.checked_sub(1))),
        };
        match (first, last) {
            (Some(first), Some(last)) if first <= last && last - first < MAX_SEEDS => {
                Ok(Self { first, last })
            }
            _ => Err(expected()),
        }
    }
}

/// Parses a 64-bit number, in decimal or in hex with a `0x` prefix.
pub(crate) fn parse_seed(text: &str) -> Option<u64> {
    let (digits, radix) = match text.strip_prefix("0x").or_else(|| text.strip_prefix("0X")) {
        Some(digits) => (digits, 16),
        None => (text, 10),
    };
    // `from_str_radix` would also accept a sign.
    let plain = digits.chars().all(|c| c.is_digit(radix));
    plain.then(|| u64::from_str_radix(digits, radix).ok()).flatten()
}

/// Cluster sizes from `first` to `last`, inclusive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Nodes {
    pub(crate) first: usize,
    pub(crate) last: usize,
}

impl FromStr for Nodes {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        match (first.parse(), last.parse()) {
            (Ok(first), Ok(last)) if 1 <= first && first <= last && last <= MAX_HOSTS => {
                Ok(Self { first, last })
            }
            _ => Err(format!(
                "expected a number from 1 to {MAX_HOSTS}, or A-B within that range"
            )),
        }
    }
}

impl fmt::Display for Nodes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.first == self.last {
            write!(f, "{}", self.first)
        } else {
            write!(f, "{}-{}", self.first, self.last)
        }
    }
}

/// Simulated minutes.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Minutes(pub(crate) f64);

impl Minutes {
    fn duration(self) -> Duration {
        // Rounded to milliseconds, which removes floating-point errors: 0.1 is exactly 6 s.
        Duration::from_millis((self.0 * 60_000.0).round() as u64)
    }
}

impl FromStr for Minutes {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.parse::<f64>() {
            Ok(minutes) if (0.0..=1440.0).contains(&minutes) => Ok(Self(minutes)),
            _ => Err("expected a number from 0 to 1440".to_owned()),
        }
    }
}

/// The fraction of datagrams to drop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Loss {
    pub(crate) permille: u16,
}

impl FromStr for Loss {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let permille = text.parse::<f64>().map(|percent| percent * 10.0);
        match permille {
            Ok(permille)
                if (0.0..=1000.0).contains(&permille) && (permille - permille.round()).abs() < 1e-6 =>
            {
                Ok(Self {
                    permille: permille.round() as u16,
                })
            }
            _ => Err("expected a percentage from 0 to 100, in steps of 0.1".to_owned()),
        }
    }
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", f64::from(self.permille) / 10.0)
    }
}

/// Source of a single run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Subject {
    Seed(u64),
    /// A schedule file, or the name of a scenario if there is no such file.
    Named(PathBuf),
}

impl FromStr for Subject {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Ok(parse_seed(text).map_or_else(|| Self::Named(text.into()), Self::Seed))
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Bugs(pub(crate) Vec<&'static Mutant>);

impl FromStr for Bugs {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "all" => Ok(Self(mutants::all().iter().collect())),
            name => match mutants::named(name) {
                Ok(mutant) => Ok(Self(vec![mutant])),
                Err(error) => Err(format!("{error}, or `all`")),
            },
        }
    }
}

/// Returns a parser for integers from `min` to `max`. Unlike clap's range parser, it reports the bounds even
/// if the input is not a number.
fn ranged<T>(min: T, max: T) -> impl Fn(&str) -> Result<T, String> + Clone + Send + Sync + 'static
where
    T: FromStr + PartialOrd + fmt::Display + Copy + Send + Sync + 'static,
{
    move |text| match text.parse::<T>() {
        Ok(value) if value >= min && value <= max => Ok(value),
        _ => Err(format!("expected an integer from {min} to {max}")),
    }
}
