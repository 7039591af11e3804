//! Runs a test for many seeds.

#[cfg(test)]
mod tests;

use crate::twice;
use std::env;
use std::fmt;
use std::io::{self, Write as _};
use std::ops::RangeInclusive;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::time::{Duration, Instant};

/// Number of seeds that [`check`] runs by default.
const SEEDS: u64 = 100;

/// The return type of a test or a program: a [`Result`], or `()` if it fails by panicking.
pub trait Outcome {
    /// Returns why the test failed, or `None` if it passed.
    fn failure(self) -> Option<String>;
}

impl Outcome for () {
    fn failure(self) -> Option<String> {
        None
    }
}

/// The type `!`, which a program with an endless loop returns.
impl Outcome for <fn() -> ! as never::Function>::Output {
    fn failure(self) -> Option<String> {
        self
    }
}

/// Stable Rust can name the type `!` only as the output of a function.
mod never {
    #[allow(unreachable_pub, reason = "a public implementation names it")]
    pub trait Function {
        type Output;
    }

    impl<T> Function for fn() -> T {
        type Output = T;
    }
}

impl<E: fmt::Display> Outcome for Result<(), E> {
    fn failure(self) -> Option<String> {
        self.err().map(|error| error.to_string())
    }
}

/// Runs a test for many seeds, and panics at the first failure with a command that reruns only that seed. Use
/// it for tests that control a [`Sim`](crate::Sim). [`simulate`](crate::simulate) runs its own seeds.
///
/// If the test runs programs ([`Sim::node`](crate::Sim::node)), each seed that is a multiple of 16 is run
/// twice. The test fails if the two runs differ.
///
/// By default, the seeds are 0 to 99. Environment variables override this: `SIM_SEEDS=500` runs 0 to 499,
/// `SIM_SEEDS=500-999` runs that range, and `SIM_SEED=0x2a` runs a single seed.
///
/// ```
/// use quorate_sim::{Draw, Duration, Schedule, Sim, check};
///
/// check(|seed| {
///     let chaos = Duration::from_secs(10);
///     let mut options = Draw::default();
///     options.chaos = chaos;
///
///     let schedule = Schedule::draw(seed, &options);
///     let mut sim = Sim::builder().schedule(schedule).build();
///     sim.run_for(chaos);
///     sim.heal();
///
///     let joined = |sim: &Sim| {
///         let count = sim.apps().count();
///         sim.apps().all(|(node, _)| sim.node_of(node).members().count() + 1 == count)
///     };
///     if sim.run_until(Duration::from_secs(90), joined) {
///         Ok(())
///     } else {
///         Err("they did not find each other again")
///     }
/// });
/// ```
///
/// # Panics
/// If the test fails for a seed, or an environment variable is invalid.
pub fn check<R: Outcome>(test: impl Fn(u64) -> R) {
    let seeds = seeds_from_env().unwrap_or_else(|error| panic!("{error}"));
    check_seeds(seeds, test);
}

/// Returns the seeds that the environment variables select.
pub(crate) fn seeds_from_env() -> Result<RangeInclusive<u64>, String> {
    seeds(
        env::var("SIM_SEED").ok().as_deref(),
        env::var("SIM_SEEDS").ok().as_deref(),
    )
}

/// Wraps `seeds` so that a progress line is printed between seeds, at most every ten seconds.
pub(crate) fn with_progress<T>(seeds: impl Iterator<Item = T>) -> impl Iterator<Item = T> {
    let began = Instant::now();
    let (_, total) = seeds.size_hint();
    let mut printed_at = began;

    seeds.enumerate().map(move |(passed, seed)| {
        if passed > 0 && printed_at.elapsed() >= Duration::from_secs(10) {
            printed_at = Instant::now();
            let of_total = total.map_or_else(String::new, |total| format!(" of {total}"));
            let seconds = began.elapsed().as_secs();
            announce(&format!("{passed}{of_total} seeds passed in {seconds} s"));
        }
        seed
    })
}

/// Prints a line immediately. Unlike `eprintln!`, this bypasses the test harness, which captures output and
/// discards it if the test passes.
pub(crate) fn announce(line: &str) {
    let name = test_name().unwrap_or_else(|| "simulation".into());
    let _ = writeln!(io::stderr(), "{name}: {line}");
}

fn check_seeds<R: Outcome>(seeds: RangeInclusive<u64>, test: impl Fn(u64) -> R) {
    for seed in with_progress(seeds) {
        let run = || match catch_unwind(AssertUnwindSafe(|| test(seed).failure())) {
            Ok(failure) => failure,
            Err(payload) => Some(crate::report::panic_message(&*payload)),
        };
        let (mut failure, difference) = twice::run(seed, run);

        // If the two runs differ, report that instead of a failure that may not be reproducible.
        if let Some(text) = difference {
            failure = Some(format!("determinism: {text}"));
        }
        if let Some(failure) = failure {
            panic!(
                "seed {seed:#x}: {failure}\nto run only this seed: SIM_SEED={seed:#x} {}",
                command()
            );
        }
    }
}

/// Returns the name of the current test. The test harness names its threads after the tests.
pub(crate) fn test_name() -> Option<String> {
    let thread = std::thread::current();
    thread.name().filter(|&name| name != "main").map(str::to_owned)
}

/// Returns the command that runs the current test, or else the current program.
pub(crate) fn command() -> String {
    let Some(test) = test_name() else {
        let words: Vec<_> = env::args_os()
            .map(|word| quote(&word.to_string_lossy()))
            .collect();
        return words.join(" ");
    };

    // A seed gives another run without these flags.
    let flags = match option_env!("RUSTFLAGS") {
        Some(flags) if cfg!(tokio_unstable) => format!("RUSTFLAGS={} ", quote(flags)),
        _ => String::new(),
    };
    let package = env::var("CARGO_PKG_NAME").map_or(String::new(), |name| format!(" -p {name}"));
    let program = env::current_exe().unwrap_or_default();
    let profile = profile_of(&program).map_or(String::new(), |name| format!(" --profile {name}"));

    format!("{flags}cargo test{profile}{package} {test} -- --exact")
}

/// Returns the cargo profile of a test binary, unless it is the default. Cargo reveals it only through the
/// path.
fn profile_of(program: &Path) -> Option<&str> {
    let artifacts = program
        .ancestors()
        .find(|path| path.ends_with("deps") || path.ends_with("build"))?;
    let name = artifacts.parent()?.file_name()?.to_str()?;
    if name == "debug" { None } else { Some(name) }
}

/// Quotes a word for the shell, if necessary.
pub(crate) fn quote(word: &str) -> String {
    if word.chars().all(|c| c.is_alphanumeric() || "/._-:=".contains(c)) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

/// Parses the values of `SIM_SEED` and `SIM_SEEDS`. The former takes precedence.
fn seeds(one: Option<&str>, many: Option<&str>) -> Result<RangeInclusive<u64>, String> {
    if let Some(one) = one {
        let Some(seed) = parse_number(one) else {
            return Err(format!(
                "SIM_SEED must be a number such as 42 or 0x2a, got '{one}'"
            ));
        };
        return Ok(seed..=seed);
    }

    let Some(many) = many else {
        return Ok(0..=SEEDS - 1);
    };
    match parse_range(many) {
        Some(range) if !range.is_empty() => Ok(range),
        _ => Err(format!(
            "SIM_SEEDS must be a count of at least 1 or a range such as 100-199, got '{many}'"
        )),
    }
}

/// Parses a range such as `100-199`, or a count of seeds that start at 0.
fn parse_range(text: &str) -> Option<RangeInclusive<u64>> {
    if let Some((first, last)) = text.split_once('-') {
        return Some(parse_number(first)?..=parse_number(last)?);
    }

    let last = parse_number(text)?.checked_sub(1)?;
    Some(0..=last)
}

fn parse_number(text: &str) -> Option<u64> {
    let text = text.trim();
    match text.strip_prefix("0x") {
        Some(hex) => u64::from_str_radix(hex, 16).ok(),
        None => text.parse().ok(),
    }
}
