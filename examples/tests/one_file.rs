//! Runs the example programs, and compares their output with their documentation.

#[cfg(unix)]
mod deploy;
mod links;

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::LazyLock;
use std::thread::sleep;
use std::time::{Duration, Instant};

const README: &str = include_str!("../../../README.md");

/// The longest time that a program may take, on a busy machine.
const LIMIT: Duration = Duration::from_secs(180);

/// Directory of the compiled programs. `cargo test` does not compile the programs of other packages, so this does. It
/// selects what `cargo test --workspace` selects. So the libraries have the same features, and are not compiled again.
static PROGRAMS: LazyLock<PathBuf> = LazyLock::new(|| {
    let test = std::env::current_exe().unwrap();
    let programs = test.ancestors().nth(2).unwrap();
    let profile = match programs.file_name().unwrap().to_str().unwrap() {
        "debug" => "dev",
        name => name,
    };
    let mut cargo = Command::new(env!("CARGO"));
    // Cargo sets variables about this package. Some build scripts depend on them, and would run again.
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            cargo.env_remove(&name);
        }
    }
    let built = cargo
        .args([
            "build",
            "--workspace",
            "--bins",
            "--examples",
            "--profile",
            profile,
        ])
        .current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap())
        .status();
    assert!(built.unwrap().success(), "the examples do not compile");
    programs.into()
});

/// Runs a program until it ends. Returns its output.
fn run(program: &str) -> String {
    let mut child = Command::new(PROGRAMS.join(program))
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    wait(&mut child);
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Waits until a process ends. Kills it after [`LIMIT`].
fn wait(child: &mut Child) {
    let start = Instant::now();
    while child.try_wait().unwrap().is_none() {
        if start.elapsed() > LIMIT {
            child.kill().unwrap();
        }
        sleep(Duration::from_millis(10));
    }
}

/// Removes all digits, because tokens, times and the order of nodes differ.
fn mask(text: &str) -> String {
    text.replace(|c: char| c.is_ascii_digit(), "")
}

macro_rules! outputs {
    ($($name:ident: $program:literal, $source:literal;)+) => {$(
        #[test]
        fn $name() {
            let source = include_str!(concat!("../../../examples/", $source));
            let lines = source.lines().skip_while(|line| *line != "//! ```text").skip(1);
            let shown = lines.take_while(|line| *line != "//! ```");
            let shown: String = shown.flat_map(|line| [line.get("//! ".len()..).unwrap_or(""), "\n"]).collect();
            assert_eq!(mask(&run($program)), mask(&shown));
        }
    )+};
}

// Each program documents its output in a block at its beginning.
outputs! {
    leader_prints_its_documentation: "examples/leader", "leader.rs";
    messages_prints_its_documentation: "examples/messages", "messages.rs";
    demo_prints_its_documentation: "demo", "demo/src/main.rs";
    cache_prints_its_documentation: "cache", "cache/src/main.rs";
    nightly_job_prints_its_documentation: "nightly_job", "nightly_job/src/main.rs";
    simulated_prints_its_documentation: "simulated", "simulated/src/main.rs";
}

#[test]
fn lock_prints_output_in_readme() {
    let (_, shown) = README.split_once("```text\nholds ").unwrap();
    let (shown, _) = shown.split_once("```").unwrap();
    assert_eq!(mask(&run("examples/lock")), mask(&format!("holds {shown}")));
}

#[test]
fn readme_quotes_output_of_demo() {
    let (_, shown) = README.split_once("```text\n5. ").unwrap();
    let (shown, _) = shown.split_once("```").unwrap();
    let documented = include_str!("../../../examples/demo/src/main.rs").replace("//! ", "");
    assert!(documented.contains(shown), "{shown}");
}

#[test]
fn readme_contains_first_example_unchanged() {
    let example = include_str!("../../../examples/lock.rs");
    let (_, program) = example.split_once("\n\n").unwrap();
    assert!(README.contains(&format!("\n{program}```\n")), "{program}");
}
