//! Runs the benchmarks as a command. Checks the form of their reports, not the measured values.

use serde_json::Value;
use std::process::Command;

fn lines(args: &[&str]) -> Vec<Value> {
    let output = Command::new(env!("CARGO_BIN_EXE_quorate-bench"))
        .args(args)
        .output()
        .expect("the command was built and can be started");
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success(),
        "{}\n{text}",
        String::from_utf8_lossy(&output.stderr)
    );
    text.lines()
        .map(|line| serde_json::from_str(line).expect("each line is JSON"))
        .collect()
}

/// Checks the form of a report and returns its only case.
fn only_case(lines: &[Value]) -> &Value {
    let [case, summary] = lines else {
        panic!("{lines:?}");
    };
    assert_eq!(summary["event"], "summary");
    assert_eq!(summary["cases"], Value::from(vec![case.clone()]));
    case
}

#[test]
fn joins_are_measured_on_both_runtimes() {
    for runtime in ["tokio", "smol"] {
        let args = [
            "messages",
            "--seconds",
            "1",
            "--case",
            "join",
            "--runtime",
            runtime,
            "--json",
        ];
        let lines = lines(&args);
        let case = only_case(&lines);
        assert_eq!(
            (&case["bench"], &case["case"]),
            (&"messages".into(), &"join".into())
        );
        let number = |field: &str| case[field].as_f64().expect(field);
        assert!(number("repeats") >= 5.0, "{case}");
        assert!(
            0.0 < number("min_ms") && number("min_ms") <= number("median_ms"),
            "{case}"
        );
        assert!(number("median_ms") <= number("max_ms"), "{case}");
    }
}

fn number(case: &Value, field: &str) -> f64 {
    case[field]
        .as_f64()
        .unwrap_or_else(|| panic!("no {field}: {case}"))
}

/// Checks the form of a report on locks and returns its cases.
fn lock_cases(lines: &[Value]) -> &[Value] {
    let (summary, cases) = lines.split_last().expect("a summary");
    assert_eq!(
        (&summary["event"], &summary["bench"]),
        (&"summary".into(), &"locks".into())
    );
    assert_eq!(summary["cases"], Value::from(cases.to_vec()));
    assert!(cases.iter().all(|case| case["bench"] == "locks"), "{cases:?}");
    cases
}

#[test]
fn locks_are_measured_within_one_process() {
    let all = [
        "pair_follower",
        "distinct_64",
        "contended_8_spread",
        "holder_leaves",
        "cold_start",
    ];
    // The cases are the same code on both runtimes, so a single one is enough for smol.
    for (runtime, names) in [("tokio", &all[..]), ("smol", &all[..1])] {
        let mut args = vec!["locks", "--in-process", "--json", "--runtime", runtime];
        // Long enough for some answers in each slice, also on a busy machine.
        args.extend(["--seconds", "4", "--repeats", "1", "--case", "leader_killed"]);
        args.extend(names.iter().flat_map(|&name| ["--case", name]));
        let lines = lines(&args);
        assert_eq!(lines.last().expect("a summary")["in_process"], true);
        let cases = lock_cases(&lines);
        let (skipped, measured): (Vec<_>, Vec<_>) = cases.iter().partition(|case| case["case"] == "skipped");
        assert_eq!(skipped.len(), 1, "{runtime}: {cases:?}");
        assert_eq!(skipped[0]["what"], "leader_killed");
        let found: Vec<_> = measured.iter().map(|case| &case["case"]).collect();
        assert_eq!(found, names, "{runtime}");
        for case in &measured {
            assert!(number(case, "p99_us") >= number(case, "median_us"), "{case}");
            assert!(number(case, "median_us") > 0.0, "{case}");
        }
        for case in measured.iter().take(3) {
            assert!(
                number(case, "per_second") > 0.0 && number(case, "baseline_median_us") > 0.0,
                "{case}"
            );
            assert!(
                number(case, "ratio") > 0.0 && number(case, "rate_ratio") > 0.0,
                "{case}"
            );
        }
        if let Some(contended) = measured.get(2) {
            let share = number(contended, "max_share");
            assert!((1.0..=8.0).contains(&share), "{contended}");
        }
    }
}

#[test]
fn recovery_is_measured_on_both_runtimes() {
    let names = ["leader_killed", "leader_stopped", "holder_killed"];
    let measure = |runtime: &str| {
        let mut args = vec!["locks", "--repeats", "2", "--json", "--runtime", runtime];
        args.extend(names.iter().flat_map(|&name| ["--case", name]));
        let lines = lines(&args);
        assert_eq!(lines.last().expect("a summary")["runtime"], runtime);
        let cases = lock_cases(&lines);
        let found: Vec<_> = cases.iter().map(|case| &case["case"]).collect();
        assert_eq!(found, names, "{runtime}");
        for (case, repeats) in cases.iter().zip([2.0, 1.0, 1.0]) {
            assert_eq!(number(case, "repeats"), repeats, "{case}");
            assert!(
                number(case, "min_ms") > 0.0 && number(case, "max_ms") >= number(case, "min_ms"),
                "{case}"
            );
        }
        assert_eq!(number(&cases[2], "ttl_ms"), 1000.0);
    };
    // Both mostly wait.
    std::thread::scope(|scope| {
        scope.spawn(|| measure("tokio"));
        measure("smol");
    });
}

#[test]
fn idle_nodes_report_their_traffic() {
    let lines = lines(&["idle", "--seconds", "2", "--json"]);
    let case = only_case(&lines);
    assert_eq!((&case["case"], &case["nodes"]), (&"idle".into(), &3.into()));
    assert!(number(case, "datagrams_per_second") > 0.0, "{case}");
    assert!(
        number(case, "bytes_per_second_max") >= number(case, "bytes_per_second"),
        "{case}"
    );
}

#[test]
fn invalid_arguments_are_reported() {
    let run = |args: &[&str]| {
        let output = Command::new(env!("CARGO_BIN_EXE_quorate-bench"))
            .args(args)
            .output();
        output.expect("the command was built and can be started")
    };
    let output = run(&["messages", "--nodes", "99"]);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(64));
    assert!(
        errors.contains("--nodes") && errors.contains("from 2 to 15"),
        "{errors}"
    );
    assert!(output.stdout.is_empty());
    assert_eq!(run(&[]).status.code(), Some(64));
}

/// This also holds for a stopped process, which cannot notice the end of its standard input.
#[test]
#[cfg(target_os = "linux")]
fn no_process_outlives_killed_command() {
    use std::io::{BufRead as _, BufReader};
    use std::process::Stdio;

    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate-bench"))
        .args(["locks", "--repeats", "1000", "--json"])
        .args([
            "--case",
            "pair_leader",
            "--case",
            "leader_stopped",
            "--seconds",
            "1",
        ])
        .stdout(Stdio::piped())
        .spawn()
        .expect("the command was built and can be started");
    let output = command.stdout.take().expect("piped");
    let mut first = String::new();
    BufReader::new(output).read_line(&mut first).expect("a line");
    let parent = format!("PPid:\t{}\n", command.id());
    let children = || -> Vec<(String, String)> {
        let all = std::fs::read_dir("/proc").expect("Linux has it").flatten();
        let status = |entry: std::fs::DirEntry| {
            let text = std::fs::read_to_string(entry.path().join("status")).ok()?;
            text.contains(&parent)
                .then(|| (entry.file_name().to_string_lossy().into_owned(), text))
        };
        all.filter_map(status).collect()
    };
    let stopped = |children: &[(String, String)]| children.iter().any(|(_, text)| text.contains("State:\tT"));
    let mut seen = children();
    while !stopped(&seen) {
        std::thread::sleep(core::time::Duration::from_millis(5));
        seen = children();
        assert!(command.try_wait().expect("a child").is_none(), "it ended");
    }
    command.kill().expect("it runs");
    command.wait().expect("a child");
    // The processes have a new parent now, so this finds them by their ids. The system does not reuse an id at once.
    let is_running = |pid: &str| {
        let text = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
        text.contains("Name:\tquorate") && !text.contains("State:\tZ")
    };
    // Much longer than necessary, so that the test fails instead of hanging.
    for _ in 0..6000 {
        seen.retain(|(pid, _)| is_running(pid));
        if seen.is_empty() {
            return;
        }
        std::thread::sleep(core::time::Duration::from_millis(5));
    }
    let pids: Vec<_> = seen.iter().map(|(pid, _)| pid).collect();
    panic!("these live on: {pids:?}");
}

#[test]
fn links_stay_within_their_rates() {
    let lines = lines(&["links", "--seconds", "1", "--json"]);
    assert_eq!(lines.len(), 5, "{lines:?}");
    for link in &lines[..4] {
        // Without the limit of the relay, loopback would carry many times as much.
        assert!(
            link["used_percent"].as_f64().is_some_and(|used| used < 200.0),
            "{link}"
        );
    }
}

#[test]
fn members_report_load_join_and_failure() {
    let lines = lines(&["members", "--nodes", "7", "--seconds", "1", "--json"]);
    let [idle, changes, _] = &lines[..] else {
        panic!("{lines:?}")
    };
    assert_eq!(idle["nodes"], 7);
    assert!(
        changes["join_ms"].is_u64() && changes["failure_ms"].as_u64() > Some(0),
        "{changes}"
    );
}
