//! Runs the benchmark binary, and checks the shape of its reports but not the measured values.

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

fn number(case: &Value, field: &str) -> f64 {
    case[field]
        .as_f64()
        .unwrap_or_else(|| panic!("no {field}: {case}"))
}

/// Checks the shape of a report and returns its cases.
fn cases<'a>(lines: &'a [Value], bench: &str) -> &'a [Value] {
    let (summary, cases) = lines.split_last().expect("a summary");
    assert_eq!(
        (&summary["event"], &summary["bench"]),
        (&"summary".into(), &bench.into())
    );
    assert_eq!(summary["cases"], Value::from(cases.to_vec()));
    assert!(cases.iter().all(|case| case["bench"] == bench), "{cases:?}");
    cases
}

#[test]
fn messages_are_measured_on_both_runtimes() {
    for (runtime, name, count) in [("tokio", "request", 6), ("smol", "broadcast", 2)] {
        let lines = lines(&[
            "messages",
            "--seconds",
            "1",
            "--json",
            "--runtime",
            runtime,
            "--case",
            name,
        ]);
        let cases = cases(&lines, "messages");
        assert_eq!(cases.len(), count, "{cases:?}");
        for case in cases {
            assert!(case["case"] == name && number(case, "median_us") > 0.0, "{case}");
        }
    }
}

#[test]
fn locks_are_measured_on_both_runtimes() {
    let all = ["pair_follower", "distinct_64", "contended_8_spread"];
    // The cases are the same code on both runtimes, so a single one is enough for smol.
    for (runtime, names) in [("tokio", &all[..]), ("smol", &all[..1])] {
        // Long enough to get some replies in every slice, even on a busy machine.
        let mut args = vec!["locks", "--seconds", "4", "--json", "--runtime", runtime];
        args.extend(names.iter().flat_map(|&name| ["--case", name]));
        let lines = lines(&args);
        let cases = cases(&lines, "locks");

        let found: Vec<_> = cases.iter().map(|case| &case["case"]).collect();
        assert_eq!(found, names, "{runtime}");

        for case in cases {
            assert!(number(case, "p99_us") >= number(case, "median_us"), "{case}");
            for field in [
                "median_us",
                "per_second",
                "baseline_median_us",
                "ratio",
                "rate_ratio",
            ] {
                assert!(number(case, field) > 0.0, "{field}: {case}");
            }
        }

        if let Some(contended) = cases.get(2) {
            let share = number(contended, "max_share");
            assert!((1.0..=8.0).contains(&share), "{contended}");
        }
    }
}

#[test]
fn recovery_is_measured_on_both_runtimes() {
    let names = ["leader_killed", "leader_stopped"];
    let measure = |runtime: &str| {
        let mut args = vec!["locks", "--repeats", "2", "--json", "--runtime", runtime];
        args.extend(names.iter().flat_map(|&name| ["--case", name]));
        let lines = lines(&args);
        assert_eq!(lines.last().expect("a summary")["runtime"], runtime);
        let cases = cases(&lines, "locks");
        let found: Vec<_> = cases.iter().map(|case| &case["case"]).collect();
        assert_eq!(found, names, "{runtime}");
        for case in cases {
            assert_eq!(number(case, "repeats"), 2.0, "{case}");
            assert!(
                number(case, "min_ms") > 0.0 && number(case, "max_ms") >= number(case, "min_ms"),
                "{case}"
            );
        }
    };
    // Both mostly wait.
    std::thread::scope(|scope| {
        scope.spawn(|| measure("tokio"));
        measure("smol");
    });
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

/// This holds even for a stopped process, which can't notice its stdin closing.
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

    // The processes have been reparented, so look them up by PID. PIDs are not reused immediately.
    let is_running = |pid: &str| {
        let text = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
        text.contains("Name:\tquorate") && !text.contains("State:\tZ")
    };

    // Wait much longer than necessary, but fail rather than hang.
    for _ in 0..6000 {
        seen.retain(|(pid, _)| is_running(pid));
        if seen.is_empty() {
            return;
        }
        std::thread::sleep(core::time::Duration::from_millis(5));
    }
    let pids: Vec<_> = seen.iter().map(|(pid, _)| pid).collect();
    panic!("still running: {pids:?}");
}

#[test]
fn features_are_measured_through_each_embedded_interface() {
    let output = Command::new(env!("CARGO_BIN_EXE_quorate-bench"))
        .args(["features", "--size", "20", "--feature", "list,election"])
        .args(["--interface", "simulator,tokio,smol"])
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );

    let table = String::from_utf8(output.stdout).unwrap();
    let rows: Vec<Vec<_>> = table
        .lines()
        .map(|line| line.split_whitespace().collect())
        .collect();
    assert_eq!(rows.len(), 1 + 2 * 7, "{table}");
    assert_eq!(rows[1][..4], ["list", "simulator", "1", "2.0"]);
    assert_eq!(rows[12][..3], ["election", "tokio", "200"]);
}

#[test]
fn members_are_measured_beside_chitchat() {
    let output = Command::new(env!("CARGO_BIN_EXE_quorate-bench"))
        .args(["members", "--nodes", "3", "--repeats", "1"])
        .output()
        .unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}");

    let table = String::from_utf8(output.stdout).unwrap();
    let mut systems = Vec::new();
    for row in table.lines().skip(1) {
        let cells: Vec<_> = row.split_whitespace().collect();
        assert!(cells[5].parse::<f64>().unwrap() > 0.0, "no traffic: {table}");
        systems.push(cells[0]);
    }
    assert_eq!(systems, ["quorate", "quorate", "chitchat", "chitchat"]);
}
