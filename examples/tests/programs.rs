//! Runs example programs.
#![allow(dead_code, reason = "each test program uses a part of this module")]

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

/// How long a program may take, allowing for a busy machine.
pub(crate) const LIMIT: Duration = Duration::from_secs(180);

/// Runs a program to completion, and returns its output.
pub(crate) fn run(program: &Path) -> String {
    let mut child = Command::new(program)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap_or_else(|error| panic!("cannot start {}: {error}", program.display()));
    wait(&mut child);
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Waits for a process to exit, and kills it after [`LIMIT`].
pub(crate) fn wait(child: &mut Child) {
    let start = Instant::now();
    while child.try_wait().unwrap().is_none() {
        if start.elapsed() > LIMIT {
            child.kill().unwrap();
        }
        sleep(Duration::from_millis(10));
    }
}

/// Removes all digits, because tokens, times and the order of nodes vary from run to run.
pub(crate) fn mask(text: &str) -> String {
    text.replace(|c: char| c.is_ascii_digit(), "")
}

/// Checks that a program prints the `text` block at the top of its source.
pub(crate) fn assert_prints_documentation(program: &Path, source: &str) {
    assert_eq!(mask(&run(program)), mask(&documented_output(source)));
}

/// Returns the `text` block at the top of a program's source.
pub(crate) fn documented_output(source: &str) -> String {
    let lines = source.lines().skip_while(|line| *line != "//! ```text").skip(1);
    let shown = lines.take_while(|line| *line != "//! ```");
    shown
        .flat_map(|line| [line.get("//! ".len()..).unwrap_or(""), "\n"])
        .collect()
}
