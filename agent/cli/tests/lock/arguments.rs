//! The arguments that need no agent.

use super::agent::quorate;

#[test]
fn unknown_command_is_a_usage_error() {
    let output = quorate()
        .arg("frobnicate")
        .output()
        .expect("the command was built");
    assert_eq!(output.status.code(), Some(64));
    assert!(output.stdout.is_empty() && !output.stderr.is_empty());
}

#[test]
fn version_names_the_command() {
    let output = quorate()
        .arg("--version")
        .output()
        .expect("the command was built");
    assert!(output.stdout.starts_with(b"quorate "), "{output:?}");
}
