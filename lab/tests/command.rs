//! Tests the `quorate-sim` command as users and scripts invoke it. All runs are short.

use serde_json::Value;
use std::fs;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};

const TINY: &str = "--nodes 3 --minutes 0.05";

fn quorate_sim(line: &str) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate-sim"));
    let output = command
        .args(line.split_whitespace())
        .stdin(Stdio::null())
        .output();
    output.expect("the command starts")
}

/// Runs a command, asserts its exit code, and returns its last line as JSON.
fn json(line: &str, code: i32) -> Value {
    let output = quorate_sim(line);
    let (out, err) = (text(&output.stdout), text(&output.stderr));
    assert_eq!(output.status.code(), Some(code), "{line}\n{out}\n{err}");
    assert_eq!(without_note(&err), "", "{line}");
    let values: Vec<Value> = out
        .lines()
        .map(|line| serde_json::from_str(line).expect("every line is JSON"))
        .collect();
    values
        .into_iter()
        .next_back()
        .expect("the output has a last line")
}

/// Removes the note that the command must print if, and only if, it was built without assertions.
fn without_note(stderr: &str) -> &str {
    if cfg!(debug_assertions) {
        return stderr;
    }
    let (note, rest) = stderr.split_once('\n').expect("there is a note");
    assert!(note.contains("without assertions"), "{note}");
    rest
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).expect("UTF-8")
}

/// Returns a file path for one test, removing any file left there by an earlier run.
fn temp_path(name: &str) -> PathBuf {
    let path = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join(name);
    if path.exists() {
        fs::remove_file(&path).expect("an old file can be removed");
    }
    path
}

#[test]
fn summary_has_documented_fields() {
    let summary = json(&format!("run --seeds 5-8 {TINY} --faults loss,crash --json"), 0);
    assert_eq!(summary["event"], "summary");
    assert_eq!(summary["seeds"], 4);
    assert_eq!(summary["violations"], Value::Array(Vec::new()));
    for number in ["events", "events_per_second", "simulated_seconds", "wall_seconds"] {
        assert!(
            summary[number].as_f64().is_some_and(|n| n > 0.0),
            "{number}: {summary}"
        );
    }

    let hash = summary["trace_hash"].as_str().expect("the hash is a string");
    assert!(
        hash.len() == 16 && u64::from_str_radix(hash, 16).is_ok(),
        "{hash}"
    );

    let faults = summary["faults"].as_object().expect("counts");
    assert!(
        faults.contains_key("loss") && faults.contains_key("crash"),
        "{faults:?}"
    );
    for (name, count) in faults {
        assert!(
            matches!(&name[..], "loss" | "crash") || count == 0,
            "{name}: {count}"
        );
    }

    assert!(summary["coverage"].is_object());
    assert_eq!(summary["interrupted"], false);
}

#[test]
fn trace_hash_depends_on_seeds_not_jobs() {
    let hash = |seeds: &str, jobs: u32| {
        let summary = json(&format!("run --seeds {seeds} {TINY} --jobs {jobs} --json"), 0);
        (
            summary["trace_hash"].clone(),
            summary["events"].clone(),
            summary["faults"].clone(),
        )
    };
    let one = hash("6", 1);
    assert_eq!(one, hash("6", 2));
    assert_eq!(one, hash("0-5", 5));
    assert_ne!(one.0, hash("1-6", 2).0);
}

#[test]
fn seed_is_reproduced() {
    let once = json(&format!("repro 0x2a {TINY} --json"), 0);
    assert_eq!(once, json(&format!("repro 42 {TINY} --json"), 0));
    assert_eq!((&once["event"], &once["seed"]), (&"repro".into(), &"42".into()));
    assert_eq!(once["violations"], Value::Array(Vec::new()));
    let large = json(&format!("repro 0xffffffffffffffff {TINY} --json"), 0);
    assert_eq!(large["seed"], u64::MAX.to_string());
    assert_ne!(once["trace_hash"], large["trace_hash"]);
}

#[test]
fn file_gives_same_run_as_seed() {
    let file = temp_path("schedule.txt");
    let output = quorate_sim(&format!("repro 7 {TINY}"));
    let stdout = text(&output.stdout);
    // The output begins with the schedule.
    let (schedule, _) = stdout.split_once("\n\n").expect("a schedule precedes the result");
    fs::write(&file, format!("# from seed 7\n{schedule}\n")).expect("a file is written");
    let file_report = json(&format!("repro {} --json", file.display()), 0);
    assert_eq!(file_report, json(&format!("repro 7 {TINY} --json"), 0));
}

#[test]
fn invalid_commands_exit_with_2_and_message() {
    let broken = temp_path("broken.txt");
    fs::write(&broken, "seed 1\nhosts 300\n").expect("a file is written");
    let broken = broken.display();
    for (line, needle) in [
        ("", "Usage"),
        ("nonsense", "nonsense"),
        ("run --seeds 9-1", "--seeds"),
        ("repro /does/not/exist", "/does/not/exist"),
        ("scenario no-such-thing", "no-such-thing"),
        ("repro calm --nodes 5", "--nodes"),
        (&format!("repro {broken}"), "line 2"),
        (
            "show calm -o /does/not/exist/run.html",
            "/does/not/exist/run.html",
        ),
    ] {
        let output = quorate_sim(line);
        let err = text(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{line}: {err}");
        assert!(err.contains(needle), "{line}: {err}");
        assert!(!err.contains("panicked"), "{line}: {err}");
    }
}

#[test]
fn closed_output_causes_no_error() {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate-sim"));
    let child = command
        .args(["scenario", "all", "--text"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn();
    let mut child = child.expect("the command starts");
    drop(child.stdout.take());
    let output = child.wait_with_output().expect("the command ends");
    assert_eq!(without_note(&text(&output.stderr)), "");
}

#[test]
fn scenarios_are_listed_printed_and_run() {
    let list = text(&quorate_sim("scenario").stdout);
    assert!(list.lines().any(|line| line.starts_with("calm ")), "{list}");
    let file = temp_path("calm.txt");
    fs::write(&file, quorate_sim("scenario calm --text").stdout).expect("a file is written");
    let file_report = json(&format!("repro {} --json", file.display()), 0);
    let run = text(&quorate_sim("scenario calm").stdout);
    let hash = file_report["trace_hash"].as_str().expect("the hash is a string");
    assert!(
        run.lines()
            .any(|line| line.starts_with("calm ") && line.contains(hash)),
        "{run}"
    );
}

#[test]
fn show_writes_page() {
    let page = temp_path("run.html");
    let output = quorate_sim(&format!("show 3 {TINY} --faults none -o {}", page.display()));
    assert_eq!(output.status.code(), Some(0), "{}", text(&output.stderr));
    let html = fs::read_to_string(&page).expect("the page exists");
    assert!(html.starts_with("<!doctype html>") && html.contains("seed 0x3"));
}

#[test]
fn coverage_lists_counters() {
    let output = quorate_sim(&format!("coverage --seeds 2 {TINY}"));
    let printed = text(&output.stdout);
    assert_eq!(output.status.code(), Some(0), "{printed}");
    let is_missing = |name: &str| {
        let row = printed.lines().find(|line| line.starts_with(name));
        row.expect("each counter has a row").contains("NEVER")
    };
    assert!(is_missing("promotion-repeated-after-lost-answer"), "{printed}");
    assert!(!is_missing("MembersFindEachOther"), "{printed}");
}

#[test]
#[ignore = "needs the mutated copy, see lab/README.md"]
fn bugs_are_reported_when_not_caught() {
    // A single node without faults cannot expose this mutant.
    let line = "plant suspicion-never-refuted --nodes 1 --minutes 0 --faults none --budget 1 --json";
    let report = json(line, 1);
    assert_eq!(report["event"], "planted");
    let rows = report["planted"].as_array().expect("rows");
    assert!(rows.iter().any(|row| row["caught"] == false), "{report}");
    for row in rows {
        assert!(
            row["name"].is_string() && row["seeds"].is_u64() && row["assertion"].is_boolean(),
            "{row}"
        );
    }
}

/// Arguments for a short run that exposes a mutant.
const BUGGY_RUN: &str = "--nodes 4 --minutes 0.5 --plant suspicion-never-refuted";

#[test]
#[ignore = "needs the mutated copy, see lab/README.md"]
fn violation_is_reported_and_reproduced() {
    let summary = json(&format!("run --seeds 1 {BUGGY_RUN} --json"), 1);
    assert_eq!(
        (&summary["event"], &summary["failed"]),
        (&"summary".into(), &1.into())
    );

    let finding = &summary["violations"][0];
    assert_eq!(finding["seed"], "0");
    assert!(finding["at_s"].as_f64().is_some_and(|at| at > 0.0), "{finding}");
    assert!(
        finding["faults"].as_u64().is_some_and(|faults| faults <= 12),
        "{finding}"
    );

    let repro = finding["repro"].as_str().expect("the command is a string");
    let line = repro
        .strip_prefix("cargo sim ")
        .expect("the command can be copied");
    let reproduced = json(&format!("{line} --json"), 1);
    assert_eq!(
        (&reproduced["event"], &reproduced["seed"]),
        (&"repro".into(), &"0".into())
    );
    assert_eq!(
        (
            &reproduced["violations"][0]["what"],
            &reproduced["violations"][0]["at_s"]
        ),
        (&finding["what"], &finding["at_s"])
    );

    // The human-readable output has the same command, plus a schedule to copy.
    let output = quorate_sim(&format!("run --seeds 1 {BUGGY_RUN}"));
    assert_eq!(output.status.code(), Some(1));
    let stdout = text(&output.stdout);
    assert!(
        stdout.contains(repro) && stdout.contains("shortest schedule found"),
        "{stdout}"
    );
}

#[test]
#[ignore = "needs the mutated copy, see lab/README.md"]
fn coverage_names_the_seed_of_a_violation() {
    let output = quorate_sim(&format!("coverage --seeds 1 {BUGGY_RUN}"));
    assert_eq!(output.status.code(), Some(1));
    let printed = text(&output.stdout);
    assert!(
        printed.contains("reproduce with: cargo sim repro 0x0 "),
        "{printed}"
    );
}

#[test]
#[ignore = "needs the mutated copy, see lab/README.md"]
fn shrunk_schedule_fails_only_with_bug() {
    let file = temp_path("shrunk.txt");
    let name = file.display();
    let output = quorate_sim(&format!("shrink 0 {BUGGY_RUN} --budget 60 -o {name}"));
    assert_eq!(output.status.code(), Some(1), "{}", text(&output.stderr));
    let violated = json(&format!("repro {name} --plant suspicion-never-refuted --json"), 1);
    assert_eq!(violated["violations"].as_array().map(Vec::len), Some(1));
    let clean = json(&format!("repro {name} --json"), 0);
    assert_eq!(clean["violations"], Value::Array(Vec::new()));
}

#[test]
fn explore_reports_documented_fields() {
    let clean = json("explore --config five --json", 0);
    assert_eq!(
        (&clean["event"], &clean["config"]),
        (&"explore".into(), &"five".into())
    );
    assert!(
        clean["states"].as_u64().is_some_and(|states| states > 1000),
        "{clean}"
    );
    assert!(clean["depth"].as_u64().is_some_and(|depth| depth > 10), "{clean}");
    assert_eq!(clean["exhausted"], true);
    assert!(clean["violation"].is_null() && clean["break"].is_null());

    expect_error(
        "explore --config no-such",
        "expected ci, large, locks, witness, failover, pair, resume, or one of",
    );
    expect_error("explore --break no-such", "unknown mutant");
}

/// Runs a command that must fail with exit code 2 and this text.
fn expect_error(line: &str, hint: &str) {
    let output = quorate_sim(line);
    let err = text(&output.stderr);
    assert!(
        output.status.code() == Some(2) && err.contains(hint),
        "{line}: {err}"
    );
}

/// With a rule disabled, the search is expected to find a violation, and fails if it doesn't.
#[test]
#[ignore = "needs the mutated copy, see lab/README.md"]
fn search_finds_violation_when_rule_is_left_out() {
    let rule = "majority-of-filled-seats";
    let broken = json(&format!("explore --break {rule} --json"), 0);
    assert_eq!(
        (&broken["config"], &broken["break"]),
        (&"five".into(), &rule.into())
    );
    assert!(
        broken["violation"].is_string() && broken["exhausted"] == false,
        "{broken}"
    );
    let missed = json("explore --config five --break grace-left-out --json", 1);
    assert!(missed["violation"].is_null(), "{missed}");

    let trace = text(&quorate_sim(&format!("explore --break {rule}")).stdout);
    assert!(
        trace.contains("creates a group") && trace.contains("VIOLATION"),
        "{trace}"
    );
    expect_error("explore --break lost-group-kept-for-ever", "no search covers");
    expect_error("explore --break all --config five", "each rule has its own");
}

#[test]
fn logging_does_not_change_trace_hash() {
    // These seeds cover both bare nodes and programs.
    let line = format!("run --seeds 4-5 {TINY} --json");
    let silent = json(&line, 0);

    let output = quorate_sim(&format!("{line} --log trace"));
    let logged: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert!(silent["trace_hash"].is_string());
    assert_eq!(logged["trace_hash"], silent["trace_hash"]);

    let log = text(&output.stderr);
    assert!(log.contains(" quorate::core") && log.contains(" quorate::cluster"));
    for line in log.lines().filter(|line| line.contains(" quorate::")) {
        assert!(line.contains(" host=") && line.contains(" time="), "{line}");
    }
}
