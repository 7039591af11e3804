//! Mutants: bugs that we inject to measure whether the simulator finds them. They are stored as data in
//! `lab/mutants/*.toml`, so they never ship. Commands that need them run in a copy of the workspace that has
//! the edits applied. The copy also has the hooks for forging frames.

mod source;

use anyhow::Context as _;
use serde::Deserialize;
use source::Source;
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::sync::LazyLock;
use std::{env, fs, io};

/// Whether this binary was built from the copy.
const IS_COPY: bool = false;
/// Path of the copy in a checkout.
const COPY: &str = "target/mutants";
/// Directories with code that edits may change.
const EDITED: &[&str] = &[
    "core/src",
    "driver/src",
    "runtime-smol/src",
    "runtime-tokio/src",
    "sim/src",
    "lab/checks/src",
    "lab/src",
];
/// Lab modules that the copy moves into the core.
const MOVED: &[&str] = &["forged", "mutant"];

const FILES: &[&str] = &[
    include_str!("../../mutants/build.toml"),
    include_str!("../../mutants/forged.toml"),
    include_str!("../../mutants/session.toml"),
    include_str!("../../mutants/membership.toml"),
    include_str!("../../mutants/messaging.toml"),
    include_str!("../../mutants/groups.toml"),
    include_str!("../../mutants/witness.toml"),
    include_str!("../../mutants/standby.toml"),
    include_str!("../../mutants/failover.toml"),
    include_str!("../../mutants/zones.toml"),
    include_str!("../../mutants/locks.toml"),
    include_str!("../../mutants/owners.toml"),
    include_str!("../../mutants/resume.toml"),
    include_str!("../../mutants/runs.toml"),
    include_str!("../../mutants/driver.toml"),
    include_str!("../../mutants/live.toml"),
    include_str!("../../mutants/sharing.toml"),
];

/// A bug that can be switched on at run time.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Mutant {
    pub(crate) name: String,
    /// A one-sentence description of the bug.
    pub(crate) about: String,
    /// Whether it only shows up with more voters than the settings allow.
    #[serde(default)]
    pub(crate) beyond: bool,
    /// The scenario that exposes it, if random runs rarely do.
    pub(crate) scenario: Option<String>,
    /// The frame type that `hostile` forges to expose it.
    pub(crate) hostile: Option<String>,
    /// The core unit test that catches it, if no simulation targets it.
    pub(crate) test: Option<String>,
    /// The same for a unit test of the driver.
    pub(crate) driver_test: Option<String>,
    /// The test in `lab/checks/tests/all` that catches it.
    pub(crate) story: Option<String>,
    #[serde(default, rename = "edit")]
    edits: Vec<Edit>,
}

/// A source edit.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Edit {
    /// The first words of the enclosing item, such as `fn poll_event`, or a file path.
    #[serde(rename = "in")]
    item: String,
    /// The code to replace. It must occur exactly once across all matching items.
    find: String,
    put: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    #[serde(default, rename = "mutant")]
    mutants: Vec<Mutant>,
    /// Edits that every mutant needs.
    #[serde(default, rename = "edit")]
    edits: Vec<Edit>,
}

static CATALOG: LazyLock<File> = LazyLock::new(|| {
    let mut all = File {
        mutants: Vec::new(),
        edits: Vec::new(),
    };
    for text in FILES {
        let file: File = toml::from_str(text).expect("the files are valid, a test reads them");
        all.mutants.extend(file.mutants);
        all.edits.extend(file.edits);
    }
    all
});

/// Returns all mutants.
pub(crate) fn all() -> &'static [Mutant] {
    &CATALOG.mutants
}

/// Looks up a mutant by name.
pub(crate) fn named(name: &str) -> Result<&'static Mutant, String> {
    all().iter().find(|mutant| mutant.name == name).ok_or_else(|| {
        let names: Vec<_> = all().iter().map(|mutant| &*mutant.name).collect();
        format!("unknown mutant {name:?}; expected one of {}", names.join(", "))
    })
}

/// Parses a mutant name given on the command line.
pub(crate) fn parse_name(name: &str) -> Result<&'static str, String> {
    named(name).map(|mutant| &*mutant.name)
}

/// Reruns this command in the copy with the same arguments. Returns `None` if this binary is already the
/// copy.
pub(crate) fn run_in_copy() -> anyhow::Result<Option<ExitCode>> {
    if IS_COPY {
        return Ok(None);
    }

    let copy = write_copy()?;
    eprintln!("quorate-sim: building the mutated copy in {}", copy.display());
    let built = cargo(&copy)
        .args(["build", "--quiet", "--profile=sim", "--package=quorate-lab"])
        .status()
        .context("failed to run cargo")?;
    anyhow::ensure!(built.success(), "failed to compile the mutated copy");

    let status = Command::new(copy.join("target/sim/quorate-sim"))
        .args(env::args_os().skip(1))
        .status()?;
    let code = status.code().and_then(|code| u8::try_from(code).ok());
    Ok(Some(code.map_or(ExitCode::FAILURE, ExitCode::from)))
}

/// A test binary.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Suite {
    /// The core's unit tests.
    Core,
    /// The driver's unit tests.
    Driver,
    /// The tests in `lab/checks/tests` and `sim/tests`.
    Simulator,
}

/// Runs a test with and without the mutant, and returns where the mutant makes it fail. Only works in the
/// copy.
pub(crate) fn test_failure(suite: Suite, test: &str, bug: &str) -> anyhow::Result<Option<String>> {
    let run = |bug| {
        let mut cargo = cargo(Path::new(env!("CARGO_MANIFEST_DIR")));
        cargo.args(["test", test]).env("QUORATE_MUTANT", bug);
        match suite {
            Suite::Core => cargo.args(["--package=quorate-core", "--lib", "--all-features"]),
            Suite::Driver => cargo.args(["--package=quorate-driver", "--lib"]),
            // Select the same packages as `cargo lab`, so that cargo can reuse that build.
            Suite::Simulator => cargo.args([
                "--profile=sim",
                "--package=quorate-sim",
                "--package=quorate-checks",
                "--package=quorate-lab",
                "--test=all",
            ]),
        };
        cargo.output().context("failed to run cargo")
    };

    let plain = run("")?;
    anyhow::ensure!(
        plain.status.success(),
        "test {test} failed even without the mutant:\n{}{}",
        String::from_utf8_lossy(&plain.stdout),
        String::from_utf8_lossy(&plain.stderr)
    );

    let planted = run(bug)?;
    if planted.status.success() {
        return Ok(None);
    }

    let output = String::from_utf8_lossy(&planted.stdout);
    let location = output.lines().find_map(|line| line.split_once(" panicked at "));
    let location = location.map_or("an unknown location", |(_, at)| at.trim_end_matches(':'));
    Ok(Some(format!("test {test} failed at {location}")))
}

fn cargo(dir: &Path) -> Command {
    let mut cargo = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo.current_dir(dir).env_remove("CARGO_TARGET_DIR");
    cargo
}

/// Writes the copy and returns its path. Leaves unchanged files alone, so that cargo doesn't rebuild them.
pub(crate) fn write_copy() -> anyhow::Result<PathBuf> {
    let current = env::current_dir()?;
    let root = current
        .ancestors()
        .find(|dir| dir.join("lab/mutants").is_dir())
        .context("mutants need quorate's source code; run this command in a checkout")?;
    let copy = root.join(COPY);

    let mut files = BTreeMap::new();
    read_dir(root, Path::new(""), &mut files)?;
    edit(&mut files)?;

    // Move each of these modules into the core, and leave a re-export in its place.
    for module in MOVED {
        let from = format!("lab/src/{module}.rs");
        let to = format!("core/src/{module}.rs");
        let export = format!("pub(crate) use quorate_core::{module}::*;\n");
        let code = files
            .insert(from.as_str().into(), export.into_bytes())
            .context(from)?;
        files.insert(to.into(), code);
    }

    let mut old = BTreeMap::new();
    if copy.is_dir() {
        read_dir(&copy, Path::new(""), &mut old)?;
    }
    for path in old.keys().filter(|path| !files.contains_key(*path)) {
        fs::remove_file(copy.join(path))?;
    }

    for (path, content) in &files {
        if old.get(path) != Some(content) {
            let path = copy.join(path);
            fs::create_dir_all(path.parent().unwrap_or(&copy))?;
            fs::write(&path, content).with_context(|| path.display().to_string())?;
        }
    }
    Ok(copy)
}

/// Reads all files under `root`, except hidden files and build output.
fn read_dir(root: &Path, dir: &Path, files: &mut BTreeMap<PathBuf, Vec<u8>>) -> io::Result<()> {
    for entry in fs::read_dir(root.join(dir))? {
        let name = entry?.file_name();
        if name == "target" || name.to_string_lossy().starts_with('.') {
            continue;
        }

        let path = dir.join(name);
        if root.join(&path).is_dir() {
            read_dir(root, &path, files)?;
        } else {
            let content = fs::read(root.join(&path))?;
            files.insert(path, content);
        }
    }
    Ok(())
}

/// Applies the mutants' edits to the source.
fn edit(files: &mut BTreeMap<PathBuf, Vec<u8>>) -> anyhow::Result<()> {
    let sources: Vec<_> = files
        .iter()
        .filter(|(path, _)| is_edited(path))
        .map(|(path, content)| (path.clone(), Source::new(&String::from_utf8_lossy(content))))
        .collect();

    let mut changes: BTreeMap<&Path, Vec<(Range<usize>, &str)>> = BTreeMap::new();
    let mut errors = Vec::new();
    let edits = all().iter().flat_map(|mutant| &mutant.edits);
    for Edit { item, find, put } in edits.chain(&CATALOG.edits) {
        let mut found = Vec::new();
        for (path, source) in &sources {
            let ranges = if !item.ends_with(".rs") {
                source.find_in(item, find)
            } else if path.ends_with(item) {
                source.find(find)
            } else {
                Vec::new()
            };
            found.extend(ranges.into_iter().map(|range| (&**path, range)));
        }

        match &found[..] {
            [(path, range)] => changes.entry(path).or_default().push((range.clone(), put)),
            _ => errors.push(format!("{} matches in `{item}`, expected 1: {find}", found.len())),
        }
    }

    for (path, mut changes) in changes {
        changes.sort_by_key(|(range, _)| range.start);
        if let Some(pair) = changes.windows(2).find(|pair| pair[0].0.end > pair[1].0.start) {
            errors.push(format!("overlapping edits in {}: {}", path.display(), pair[1].1));
            continue;
        }

        let switch = if path.starts_with("core") {
            "crate::mutant::mutant(\""
        } else {
            "quorate_core::mutant::mutant(\""
        };

        // Splice from back to front, so that the remaining ranges stay valid.
        let content = files.get_mut(path).context("a changed file exists")?;
        for (range, put) in changes.into_iter().rev() {
            content.splice(range, put.replace("mutant(\"", switch).into_bytes());
        }
    }

    anyhow::ensure!(
        errors.is_empty(),
        "edits in lab/mutants do not match the source:\n{}",
        errors.join("\n")
    );
    Ok(())
}

/// Returns whether edits may change this file.
fn is_edited(path: &Path) -> bool {
    let is_test = path.ends_with("tests.rs") || path.iter().any(|part| part == "tests");
    let is_source = EDITED.iter().any(|dir| path.starts_with(dir));
    is_source && !is_test && path.extension().is_some_and(|end| end == "rs")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads the live workspace, so this test fails when a source change breaks an edit.
    #[test]
    fn edits_match_the_source() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR"))
            .parent()
            .expect("a workspace");
        let mut files = BTreeMap::new();
        read_dir(root, Path::new(""), &mut files).expect("the source is readable");
        edit(&mut files).unwrap();
        let names: std::collections::BTreeSet<_> = all().iter().map(|mutant| &mutant.name).collect();
        assert_eq!(names.len(), all().len(), "duplicate mutant name");
        let is_used = |name: &str| {
            let call = format!("mutant(\"{name}\")");
            files
                .iter()
                .any(|(path, text)| is_edited(path) && String::from_utf8_lossy(text).contains(&call))
        };
        for name in names {
            assert!(is_used(name), "no edit enables {name}");
        }
    }
}
