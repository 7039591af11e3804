//! Runs the single-file examples, and checks the demo output that the README quotes.

mod programs;

use programs::assert_prints_documentation;
use std::path::PathBuf;

const README: &str = include_str!("../../README.md");

/// Returns the path of a compiled example. `cargo test` builds the examples unless an option selects other
/// targets.
fn example(name: &str) -> PathBuf {
    let test = std::env::current_exe().unwrap();
    test.ancestors().nth(2).unwrap().join("examples").join(name)
}

#[test]
fn leader_prints_its_documentation() {
    assert_prints_documentation(&example("leader"), include_str!("../leader.rs"));
}

#[test]
fn messages_prints_its_documentation() {
    assert_prints_documentation(&example("messages"), include_str!("../messages.rs"));
}

#[test]
fn lock_prints_its_documentation() {
    assert_prints_documentation(&example("lock"), include_str!("../lock.rs"));
}

#[test]
fn dns_prints_its_documentation() {
    assert_prints_documentation(&example("dns"), include_str!("../dns.rs"));
}

#[cfg(feature = "smol")]
#[test]
fn smol_prints_its_documentation() {
    assert_prints_documentation(&example("smol"), include_str!("../smol.rs"));
}

#[test]
fn sans_io_prints_its_documentation() {
    assert_prints_documentation(&example("sans_io"), include_str!("../sans_io.rs"));
}

#[test]
fn readme_quotes_output_of_demo() {
    let (_, shown) = README.split_once("```text\n5. ").unwrap();
    let (shown, _) = shown.split_once("```").unwrap();
    let documented = include_str!("../demo/src/main.rs").replace("//! ", "");
    assert!(documented.contains(shown), "{shown}");
}
