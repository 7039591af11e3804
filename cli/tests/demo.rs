//! Runs the demo as a command. Checks its output and its exit code.

use serde_json::Value;
use std::process::{Command, Output};

fn quorate(args: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_quorate"))
        .args(args)
        .output()
        .expect("the command was built and can be started")
}

#[test]
fn demo_completes_on_tokio() {
    check_demo("tokio", &["demo", "--json"]);
}

#[test]
fn demo_completes_on_smol() {
    check_demo("smol", &["demo", "--json", "--runtime", "smol"]);
}

fn check_demo(runtime: &str, args: &[&str]) {
    let output = quorate(args);
    let text = String::from_utf8_lossy(&output.stdout);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}\n{text}");
    let summary: Value = text
        .lines()
        .last()
        .and_then(|line| serde_json::from_str(line).ok())
        .expect("the last line is JSON");
    let number = |field: &str| summary[field].as_u64().expect(field);
    assert_eq!(
        (&summary["event"], &summary["runtime"]),
        (&"summary".into(), &runtime.into())
    );
    assert_eq!(number("members"), 3);
    assert_eq!(
        (number("messages_delivered"), number("requests_answered")),
        (5, 2)
    );
    // With the default settings, a member counts as failed after 3 s of silence, and a leave is reported at once.
    // Other tests on the same machine can delay both.
    let (crash, leave) = (number("crash_detected_ms"), number("leave_noticed_ms"));
    assert!((2_000..12_000).contains(&crash), "crash noticed after {crash} ms");
    // A voter that leaves may wait up to 10 s until its group no longer needs it.
    assert!(leave < 15_000, "goodbye noticed after {leave} ms");
    // Each of the three nodes has two turns. In each later step, two nodes have the lock one after the other.
    let handovers = number("handovers");
    assert!((4..=11).contains(&handovers), "{handovers} hand-overs");
    // Without the feature `testing`, the demo cannot cut a node off, and leaves this step out.
    let cut = usize::from(cfg!(feature = "testing"));
    let lost_before = summary["lost_before_next_ms"].as_u64();
    assert_eq!(lost_before.is_some(), cut == 1, "{summary}");
    assert!(lost_before.is_none_or(|ms| (1..5_000).contains(&ms)), "{summary}");
    // The lease of a dead holder lasts for up to 2 s. An election takes 1 to 2 s.
    assert!(number("next_holder_ms") < 20_000, "{summary}");
    assert!(number("failover_ms") < 20_000, "{summary}");
    assert!(number("elapsed_ms") < 120_000, "{summary}");
    let count = |end: &str| lines(&text).filter(|text| text.ends_with(end)).count();
    assert_eq!(
        (count("is killed"), count("is cut off from the others")),
        (3, cut),
        "{text}"
    );
}

/// Returns what the nodes said.
fn lines(text: &str) -> impl Iterator<Item = String> {
    let lines = text
        .lines()
        .map(|line| serde_json::from_str::<Value>(line).expect("each line is JSON"));
    lines.filter_map(|line| Some(line["text"].as_str()?.to_owned()))
}

#[test]
fn invalid_arguments_are_reported() {
    let output = quorate(&["bench", "messages", "--nodes", "99"]);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(64));
    assert!(
        errors.contains("--nodes") && errors.contains("from 2 to 15"),
        "{errors}"
    );
    assert!(output.stdout.is_empty());
    assert_eq!(quorate(&["bench"]).status.code(), Some(64));
    assert_eq!(quorate(&["frobnicate"]).status.code(), Some(64));
    assert!(String::from_utf8_lossy(&quorate(&["--version"]).stdout).starts_with("quorate "));
}
