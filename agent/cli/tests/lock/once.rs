//! `quorate once` and `quorate jobs`.

use crate::agent::{Agent, Folder, quorate, send_signal, wait_until};
use std::fs;
use std::process::{Child, Command, Output, Stdio};
use std::thread::sleep;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

fn unix_seconds() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.expect("after 1970").as_secs()
}

/// Returns `quorate once` for the job `k`. Its script runs in the folder of the agent's socket.
fn once(agent: &Agent, flags: &[&str], script: &str) -> Command {
    let mut command = quorate();
    command.arg("once").arg("--socket").arg(&agent.socket);
    command.args(flags).args(["k", "--", "sh", "-c", script]);
    command.current_dir(agent.socket.parent().expect("a folder"));
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

fn code_and_text(output: Output) -> (Option<i32>, String) {
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    (output.status.code(), text)
}

fn run(agent: &Agent, flags: &[&str], script: &str) -> (Option<i32>, String) {
    code_and_text(once(agent, flags, script).output().expect("a command"))
}

fn jobs(agent: &Agent, args: &[&str]) -> (Option<i32>, String) {
    let mut command = quorate();
    command.arg("jobs").args(args).arg("--socket").arg(&agent.socket);
    code_and_text(command.output().expect("a command"))
}

fn ran(code: i32) -> (Option<i32>, String) {
    (Some(code), "ran\n".to_owned())
}

const SKIPPED: (Option<i32>, String) = (Some(0), String::new());
const FAILED_BEFORE: (Option<i32>, String) = (Some(70), String::new());

#[test]
fn run_is_planned_for_present_minute_when_no_time_is_given() {
    let folder = Folder::new();
    let agent = Agent::dev(&folder);
    let before = unix_seconds() / 60 * 60;
    let (_, due) = run(&agent, &[], "printf %s $QUORATE_RUN_DUE");
    let seconds: u64 = due.parse().expect("a number");
    assert!(seconds.is_multiple_of(60) && (before..=unix_seconds()).contains(&seconds));
    assert_eq!(run(&agent, &["--due", &due], "echo ran"), SKIPPED);
}

#[test]
fn failed_run_is_repeated_only_when_retry_is_given_or_command_is_missing() {
    let folder = Folder::new();
    let agent = Agent::dev(&folder);
    assert_eq!(run(&agent, &["--due=60", "--retry"], "echo ran; exit 3"), ran(3));
    assert_eq!(run(&agent, &["--due=60"], "echo ran; exit 4"), ran(4));
    assert_eq!(run(&agent, &["--due=60", "--retry"], "echo ran"), FAILED_BEFORE);
    assert_eq!(run(&agent, &["--due=120"], "echo ran; kill -9 $$"), ran(137));
    assert_eq!(run(&agent, &["--due=120"], "echo ran"), FAILED_BEFORE);

    let mut missing = quorate();
    missing.env("QUORATE_SOCKET", &agent.socket);
    let missing = missing.args(["once", "--due=180", "k", "--", "/none"]).output();
    assert_eq!(missing.expect("a command").status.code(), Some(127));
    assert_eq!(run(&agent, &["--due=180"], "echo ran"), ran(0));
}

#[test]
fn job_is_skipped_only_when_run_began_within_span() {
    let folder = Folder::new();
    let agent = Agent::dev(&folder);
    let due = (unix_seconds() - 3600).to_string();
    assert_eq!(run(&agent, &["--due", &due], "echo ran"), ran(0));
    assert_eq!(run(&agent, &["--within=2h"], "echo ran"), SKIPPED);
    assert_eq!(run(&agent, &["--within=30m"], "echo ran"), ran(0));
    assert_eq!(run(&agent, &["--within=30m"], "echo ran"), SKIPPED);
}

#[test]
fn host_waits_when_its_clock_is_ahead() {
    let folder = Folder::new();
    let agent = Agent::dev(&folder);
    let far = (unix_seconds() + 3600).to_string();
    let refused = run(&agent, &["--due", &far, "--wait=1s"], "echo ran");
    assert_eq!(refused, (Some(69), String::new()));
    let due = unix_seconds() + 8;
    assert_eq!(run(&agent, &["--due", &due.to_string()], "echo ran"), ran(0));
    assert!(unix_seconds() + 5 >= due);
}

#[test]
fn run_can_be_repeated_when_its_record_was_removed() {
    let folder = Folder::new();
    let agent = Agent::dev(&folder);
    assert_eq!(run(&agent, &["--due=86460"], "echo ran"), ran(0));
    let (_, table) = jobs(&agent, &[]);
    let start = "k    1970-01-02 00:01:00 UTC  succeeded  ";
    assert!(
        table.starts_with("key  last run ") && table.contains(start) && table.ends_with(" s\n"),
        "{table}"
    );
    assert_eq!(jobs(&agent, &["ls", "other"]).1, "no runs recorded\n");
    assert_eq!(jobs(&agent, &["rm", "k"]).0, Some(0));
    assert_eq!(jobs(&agent, &["rm", "k"]).0, Some(1));
    assert_eq!(run(&agent, &["--due=86460"], "echo ran"), ran(0));
}

#[test]
fn failure_of_command_is_listed_until_the_job_succeeds() {
    let folder = Folder::new();
    let agent = Agent::dev(&folder);

    run(&agent, &["--due=60"], "exit 3");
    assert!(
        jobs(&agent, &[])
            .1
            .contains("  the command ended with exit code 3\n")
    );
    run(&agent, &["--due=120", "--retry", "--timeout=100ms"], "sleep 100");
    assert!(jobs(&agent, &[]).1.contains("  the command exceeded --timeout\n"));
    assert_eq!(jobs(&agent, &["run", "k"]).0, Some(66));

    run(&agent, &["--due=120"], "true");
    assert!(!jobs(&agent, &[]).1.contains("failing"));
}

#[test]
fn run_from_before_the_start_of_the_cluster_is_missed_unless_it_is_allowed() {
    let folder = Folder::new();
    let mut command = quorate();
    command
        .env("QUORATE_INSECURE", "true")
        .env("QUORATE_MAX_TTL", "10s");
    let args = ["--eligible", "--cluster-size", "1", "--bind", "127.0.0.1:0"];
    let agent = Agent::start_with(command, folder.path("agent.sock"), &args);
    agent.wait_until_ready();

    let skipped = once(&agent, &["--due=60", "--ttl=10s"], "echo ran")
        .output()
        .expect("a command");
    assert!(String::from_utf8_lossy(&skipped.stderr).contains("--catch-up"));
    assert_eq!(code_and_text(skipped), (Some(71), String::new()));

    wait_until("the run is listed as missed", || {
        jobs(&agent, &[]).1.contains("missed run\nk ")
    });
    let check = quorate()
        .arg("check")
        .env("QUORATE_SOCKET", &agent.socket)
        .output();
    let (_, text) = code_and_text(check.expect("a command"));
    assert!(text.contains(r#"1 job(s) missed a run: "k""#), "{text}");

    assert_eq!(
        run(&agent, &["--due=60", "--ttl=10s", "--catch-up"], "echo ran"),
        ran(0)
    );
    assert!(!jobs(&agent, &[]).1.contains("missed"));
    assert_eq!(jobs(&agent, &["rm", "k"]).0, Some(0));
    assert_eq!(run(&agent, &["--due=60", "--ttl=10s"], "echo ran"), ran(0));
}

#[test]
fn request_is_refused_when_its_run_is_invalid() {
    let folder = Folder::new();
    let agent = Agent::dev(&folder);
    for body in [
        r#"{"due_ms": 1, "within_ms": 1}"#,
        r#"{"due_ms": 1, "mode": "shared"}"#,
        r#"{"due_ms": 18446744073709551615}"#,
    ] {
        let response = agent.request("POST", "/v1/locks/k", body);
        assert!(response.starts_with("HTTP/1.1 400"), "{body}: {response}");
    }
}

/// Starts a run, and other commands that wait for it. The job finishes when the file `end` exists.
fn begin_with_waiters(agent: &Agent, folder: &Folder, ttl: &str, waiters: usize) -> Vec<Child> {
    let start = |script| {
        let mut command = once(agent, &["--due=60", "--catch-up", "--ttl", ttl], script);
        command.spawn().expect("a command")
    };
    let mut children = vec![start(
        "touch began; until [ -e end ]; do sleep 0.05; done; echo ran",
    )];
    wait_until("the job runs", || folder.path("began").exists());
    children.extend((0..waiters).map(|_| start("echo ran again")));
    wait_until("the others wait", || agent.count("k", "waiters") == waiters);
    children
}

fn assert_only_first_ran(children: Vec<Child>) {
    for (index, child) in children.into_iter().enumerate() {
        let result = code_and_text(child.wait_with_output().expect("an exit code"));
        assert_eq!(result, if index == 0 { ran(0) } else { SKIPPED });
    }
}

fn metric(agent: &Agent, name: &str) -> u64 {
    let metrics = agent.request("GET", "/metrics", "");
    let value = metrics
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    value.and_then(|value| value.parse().ok()).expect(name)
}

#[test]
fn run_is_repeated_when_wrapper_is_asked_to_stop_whatever_the_job_returns() {
    for (script, code) in [
        ("", 143),
        ("trap 'exit 3' TERM;", 3),
        ("trap 'exit 0' TERM;", 143),
    ] {
        let folder = Folder::new();
        let agent = Agent::dev(&folder);
        let script = format!("{script} touch began; while :; do sleep 0.05; done");
        let mut first = once(&agent, &["--due=60"], &script).spawn().expect("a command");
        wait_until("the job runs", || folder.path("began").exists());
        send_signal("TERM", first.id().to_string());
        assert_eq!(first.wait().expect("an exit code").code(), Some(code), "{script}");
        assert!(jobs(&agent, &[]).1.contains("interrupted"), "{script}");
        assert_eq!(run(&agent, &["--due=60"], "echo ran"), ran(0), "{script}");
    }
}

#[test]
#[cfg(target_os = "linux")]
fn stop_signal_ends_all_work_and_is_no_success_when_work_runs_beside_command() {
    for script in [
        "sh work &",
        "setsid --wait sh work; true",
        "trap 'exit 0' TERM; setsid sh work & wait",
    ] {
        let folder = Folder::new();
        let agent = Agent::dev(&folder);
        let work = "sleep 1; echo $$ > tmp; mv tmp pid; exec sleep 100";
        fs::write(folder.path("work"), work).expect("a file");
        let mut first = once(&agent, &["--due=60"], script).spawn().expect("a command");
        wait_until("the job runs", || folder.path("pid").exists());
        send_signal("TERM", first.id().to_string());
        assert_eq!(first.wait().expect("an exit code").code(), Some(143), "{script}");
        let next = "kill -0 $(cat pid) || echo ran";
        assert_eq!(run(&agent, &["--due=60"], next), ran(0), "{script}");
    }
}

#[test]
fn run_is_interrupted_when_job_fails_while_agent_drains() {
    let folder = Folder::new();
    let agent = Agent::start(folder.path("agent.sock"), &["--dev", "--drain=5m"]);
    agent.wait_until_ready();
    let script = "touch began; until [ -e end ]; do sleep 0.05; done; exit 3";
    let mut job = once(&agent, &[], script).spawn().expect("a command");
    wait_until("the job runs", || folder.path("began").exists());
    agent.signal("TERM");
    wait_until("the agent drains", || agent.has_printed("waiting up to"));
    fs::write(folder.path("end"), "").expect("a file");
    assert_eq!(job.wait().expect("an exit code").code(), Some(3));
    wait_until("the log has the outcome", || {
        agent.has_printed("job run interrupted")
    });
}

#[test]
fn run_fails_when_it_exceeds_its_time_limit() {
    let folder = Folder::new();
    let agent = Agent::dev(&folder);
    for (due, script) in [("--due=60", "trap 'exit 0' TERM"), ("--due=120", "trap '' TERM")] {
        let script = format!("{script}; while :; do sleep 0.05; done");
        let flags = [due, "--timeout=500ms", "--kill-after=500ms"];
        assert_eq!(run(&agent, &flags, &script).0, Some(124));
        assert_eq!(run(&agent, &flags, "echo ran"), FAILED_BEFORE);
    }
}

#[test]
fn each_outcome_leaves_a_trace() {
    let folder = Folder::new();
    let agent = Agent::dev(&folder);
    let before = unix_seconds();
    let gauge = r#"quorate_job_last_success_timestamp_seconds{key="k"}"#;

    run(&agent, &["--due=60"], "exit 3");
    assert_eq!(metric(&agent, gauge), 0);
    run(&agent, &["--due=120"], "true");
    run(&agent, &["--due=180"], "kill -9 $PPID; sleep 100");

    for (counter, logged, event) in [
        ("runs_failed", "job attempt failed", "failed on attempt"),
        ("runs_finished", "job run succeeded", "succeeded in"),
        ("runs_interrupted", "job run interrupted", "was interrupted"),
        ("locks_lost", "lock lost", "was lost"),
    ] {
        wait_until(logged, || agent.has_printed(logged));
        assert!(
            agent.request("GET", "/v1/events?recent", "").contains(event),
            "{event}"
        );
        assert_eq!(
            metric(&agent, &format!("quorate_{counter}_total")),
            1,
            "{counter}"
        );
    }

    assert!((before - 1..=unix_seconds()).contains(&metric(&agent, gauge)));
}

#[test]
fn later_run_replaces_waiting_run_while_job_hangs() {
    let folder = Folder::new();
    let agent = Agent::dev(&folder);
    let mut children = begin_with_waiters(&agent, &folder, "15s", 1);
    let [middle, last] = ["--due=120", "--due=180"].map(|due| once(&agent, &[due], "echo ran").spawn());
    for replaced in [children.remove(1), middle.expect("a command")] {
        let output = replaced.wait_with_output().expect("an exit code");
        assert_eq!(code_and_text(output), (Some(1), String::new()));
    }
    let is_reported = || {
        agent
            .request("GET", "/v1/status", "")
            .contains("a later run is due")
    };
    assert!(is_reported());
    assert_eq!(metric(&agent, "quorate_runs_overdue_total"), 3);
    fs::write(folder.path("end"), "").expect("a file");
    for child in [children.remove(0), last.expect("a command")] {
        assert_eq!(
            code_and_text(child.wait_with_output().expect("an exit code")),
            ran(0)
        );
    }
    assert!(!is_reported());
}

/// Pauses a process, lets the job finish, and continues the process after this time.
fn finish_during_pause(folder: &Folder, process: &Child, seconds: u64) {
    send_signal("STOP", process.id().to_string());
    fs::write(folder.path("end"), "").expect("a file");
    sleep(Duration::from_secs(seconds));
    send_signal("CONT", process.id().to_string());
}

#[test]
#[cfg(target_os = "linux")]
fn run_is_recorded_when_it_finishes_while_wrapper_is_paused() {
    let folder = Folder::new();
    let agent = Agent::dev(&folder);
    let children = begin_with_waiters(&agent, &folder, "10s", 1);
    finish_during_pause(&folder, &children[0], 8);
    assert_only_first_ran(children);
}

#[test]
fn run_is_recorded_when_it_finishes_while_agent_is_paused() {
    let folder = Folder::new();
    let agent = Agent::dev(&folder);
    let children = begin_with_waiters(&agent, &folder, "30s", 1);
    finish_during_pause(&folder, &agent.child, 9);
    assert_only_first_ran(children);
}

#[test]
fn run_is_recorded_when_waiters_reach_new_group_first() {
    let folder = Folder::new();
    let start = || {
        let mut command = quorate();
        command.env("QUORATE_INSECURE", "true");
        command.env("QUORATE_MAX_TTL", "10s");
        let args = ["--eligible", "--cluster-size", "1", "--bind", "127.0.0.1:0"];
        Agent::start_with(command, folder.path("agent.sock"), &args)
    };
    let agent = start();
    agent.wait_until_ready();
    let children = begin_with_waiters(&agent, &folder, "10s", 8);
    drop(agent);
    let _agent = start();
    // The waiters ask the next agent before the record does.
    sleep(Duration::from_millis(400));
    fs::write(folder.path("end"), "").expect("a file");
    assert_only_first_ran(children);
}

/// Three hosts with an agent each.
struct Hosts {
    agents: Vec<Agent>,
    folder: Folder,
}

impl Hosts {
    fn start() -> Self {
        let mut hosts = Self {
            agents: Vec::new(),
            folder: Folder::new(),
        };
        for host in 0..3 {
            let agent = hosts.start_agent(host, (host > 0).then_some(0));
            hosts.agents.push(agent);
        }
        hosts.agents.iter().for_each(Agent::wait_until_ready);
        hosts
    }

    fn start_agent(&self, host: usize, seed: Option<usize>) -> Agent {
        let seed = seed.map(|seed| self.agents[seed].addr_after("node at "));
        let mut args = vec!["--eligible", "--cluster-size", "3", "--bind", "127.0.0.1:0"];
        args.extend(seed.iter().flat_map(|seed| ["--seed", seed]));
        let mut command = quorate();
        command.env("QUORATE_INSECURE", "true");
        command.env("QUORATE_MAX_TTL", "15s");
        Agent::start_with(command, self.folder.path(&format!("{host}.sock")), &args)
    }

    /// Starts a run on all hosts. The first host gets the lock, and its job ends with `code` after [`Hosts::finish`].
    fn begin(&self, due: u64, code: u8) -> [Child; 3] {
        let due = due.to_string();
        let start = |host: usize, first: &str| {
            let script = format!("{first} echo $QUORATE_RUN_DUE:{host} >>runs");
            let mut command = once(
                &self.agents[host],
                &["--retry", "--catch-up", "--due", &due],
                &script,
            );
            command.spawn().expect("a command")
        };
        let pause = format!("touch began{due}; until [ -e end{due} ]; do sleep 0.05; done;");
        let first = start(0, &format!("{pause} [ {code} = 0 ] || exit {code};"));
        wait_until("the job runs", || {
            self.folder.path(&format!("began{due}")).exists()
        });
        let others = [1, 2].map(|host| {
            let child = start(host, "");
            wait_until("the host waits", || self.agents[1].count("k", "waiters") == host);
            child
        });
        let [second, third] = others;
        [first, second, third]
    }

    fn finish(&self, due: u64) {
        fs::write(self.folder.path(&format!("end{due}")), "").expect("a file");
    }
}

/// Returns the exit code of the first host. The other hosts must succeed, and print nothing.
fn wait_for(children: [Child; 3]) -> Option<i32> {
    let [first, others @ ..] = children.map(|child| child.wait_with_output().expect("an exit code"));
    for output in others {
        assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
    }
    first.status.code()
}

#[test]
fn each_run_finishes_once_when_jobs_fail_and_processes_are_killed() {
    let mut hosts = Hosts::start();
    for (due, code) in [(1, 0), (2, 3)] {
        let children = hosts.begin(due, code);
        hosts.finish(due);
        assert_eq!(wait_for(children), Some(code.into()));
    }

    let children = hosts.begin(3, 0);
    send_signal("KILL", children[0].id().to_string());
    assert_eq!(wait_for(children), None);

    let children = hosts.begin(4, 0);
    let mut revoke = quorate();
    revoke.env("QUORATE_SOCKET", &hosts.agents[1].socket);
    let revoked = revoke.args(["locks", "revoke", "k"]).output();
    assert!(revoked.expect("a command").status.success());
    assert_eq!(wait_for(children), Some(75));

    // The job finishes while its host has no agent, so the next agent has to record the run.
    let children = hosts.begin(5, 0);
    hosts.agents[0].signal("KILL");
    hosts.agents[0].child.wait().expect("an exit code");
    hosts.finish(5);
    hosts.agents[0] = hosts.start_agent(0, Some(1));
    assert_eq!(wait_for(children), Some(0));

    let runs = fs::read_to_string(hosts.folder.path("runs")).expect("a file");
    assert_eq!(runs, "1:0\n2:1\n3:1\n4:1\n5:0\n");
}
