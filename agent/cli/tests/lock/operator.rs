//! The agent's reports about itself, its settings, and its manual.

use crate::agent::{Agent, Folder, quorate, send_signal, wait_until};
use serde_json::Value;
use std::process::Stdio;
use std::time::Duration;
use std::{fs, thread};

fn start(folder: &Folder, name: &str, flags: &[&str]) -> Agent {
    let mut command = quorate();
    command
        .env("QUORATE_KEY", "5a".repeat(32))
        .env("QUORATE_MAX_TTL", "3s");
    let args = [&["--bind", "127.0.0.1:0", "--name", name], flags].concat();
    let agent = Agent::start_with(command, folder.path(name), &args);
    agent.addr_after("node at ");
    agent
}

/// Returns the exit code and the output of a command that asks this agent.
fn ask(agent: &Agent, args: &[&str]) -> (Option<i32>, String) {
    let output = quorate().args(args).env("QUORATE_SOCKET", &agent.socket).output();
    let output = output.expect("a command");
    let text = [output.stdout, output.stderr].concat();
    (output.status.code(), String::from_utf8_lossy(&text).into_owned())
}

fn is_ready(agent: &Agent) -> bool {
    agent.request("GET", "/readyz", "").starts_with("HTTP/1.1 200")
}

#[test]
fn observer_follows_failure_and_recovery_of_voter() {
    let folder = Folder::new();
    let voter = start(&folder, "a", &["--voters=a"]);
    let observer = start(
        &folder,
        "b",
        &["--voters=a", "--seed", &voter.addr_after("node at ")],
    );

    let check = || ask(&observer, &["check"]).0;
    wait_until("locks work", || check() == Some(0));
    wait_until("the observer shows the coordinator as a voter", || {
        let status: Value = serde_json::from_str(&ask(&observer, &["status", "--json"]).1).expect("JSON");
        status["status"]["consensus"]["announced_voters"][0].is_string()
            && ask(&observer, &["members"]).1.contains("  coordinator\n")
    });

    let events = observer.request("GET", "/v1/events?recent", "");
    assert!(events.contains(" joined at "), "{events}");

    voter.signal("STOP");
    let waiter = observer
        .lock(&["--wait=200ms", "--ttl=3s", "k", "--", "true"])
        .spawn();
    // The agent uses an answer of the coordinator for a second. It misses the voter's heartbeats only later.
    thread::sleep(Duration::from_millis(1100));
    assert!(!is_ready(&observer));
    wait_until("the failure is critical", || check() == Some(2));
    let refused = waiter.expect("a waiter").wait().expect("it ends");
    assert_eq!(refused.code(), Some(69), "no other holder has kept the lock");

    voter.signal("CONT");
    wait_until("locks work again", || check() == Some(0) && is_ready(&observer));
}

#[test]
fn observer_names_cause_when_quorum_is_lost() {
    let folder = Folder::new();
    let first = start(&folder, "a", &["--voters=a,b"]);
    let flags = ["--voters=a,b", "--seed", &first.addr_after("node at ")];
    let second = start(&folder, "b", &flags);
    let observer = start(&folder, "c", &flags);
    wait_until("locks work", || is_ready(&observer));
    second.signal("KILL");
    wait_until("the observer counts the live voter", || {
        ask(&observer, &["check"]).1.contains("(have 1, need 2)")
    });
    let (_, text) = ask(&observer, &["jobs"]);
    assert!(text.contains("start the missing voters"), "{text}");
}

#[test]
fn observer_reports_no_election_when_witness_has_no_voters() {
    let folder = Folder::new();
    let config = folder.path("agent.toml");
    let witness = folder.path("witness");
    let settings = format!("role = 'observer'\nwitness = 'file:{}'", witness.display());
    fs::write(&config, settings).expect("a file");
    let observer = start(&folder, "a", &[&format!("--config={}", config.display())]);
    wait_until("the reason is shown", || {
        let (code, text) = ask(&observer, &["check"]);
        code == Some(2) && text.contains("has not found a coordinator")
    });
}

#[test]
fn doctor_reports_options_and_name_when_agent_has_not_started() {
    let folder = Folder::new();
    let file = "socket_group = 'no-such-group'\nhttp_host = ['a']\nvoters = ['a']\nname = 'a.example'";
    fs::write(folder.path("agent.toml"), file).expect("a file");
    let mut command = quorate();
    command.args(["doctor", "--config=agent.toml", "--socket=none"]);
    let output = command.current_dir(&folder.0).output().expect("a command");
    let text = String::from_utf8_lossy(&output.stdout);
    for part in ["no such group", "require --http", "does not vote"] {
        assert!(text.contains(part), "{part}: {text}");
    }
}

#[test]
fn doctor_accepts_host_name_and_number_of_group() {
    let folder = Folder::new();
    let file = format!(
        "socket_group = 0\nvoters = [{:?}]",
        quorate_driver::runtime::host_name()
    );
    fs::write(folder.path("agent.toml"), file).expect("a file");
    let mut command = quorate();
    command.args(["doctor", "--config=agent.toml", "--socket=none"]);
    let output = command.current_dir(&folder.0).output().expect("a command");
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(text.contains("the lock mode is voters"), "{text}");
}

#[test]
fn observer_takes_locks_only_when_it_has_setting_for_locks() {
    let folder = Folder::new();
    let voter = start(&folder, "a", &["--eligible", "--cluster-size=1"]);
    let seed = format!("--seed={}", voter.addr_after("node at "));
    let observer = start(&folder, "b", &[&seed]);
    wait_until("the reason is shown", || {
        let (code, text) = ask(&observer, &["check"]);
        code == Some(2) && text.contains("cannot take locks")
    });
    assert!(!is_ready(&observer));
    assert_eq!(ask(&observer, &["doctor", "--bind=127.0.0.1:0"]).0, Some(1));
    let (code, text) = ask(&observer, &["lock", "--try", "k", "--", "true"]);
    assert!(code == Some(69) && text.contains("--voters"), "{text}");

    let observer = start(&folder, "c", &[&seed, "--cluster-size=1"]);
    wait_until("locks work", || is_ready(&observer));
    let (code, text) = ask(
        &observer,
        &["lock", "--ttl=3s", "--kill-after=500ms", "k", "--", "true"],
    );
    assert_eq!(code, Some(0), "{text}");
}

#[test]
fn agent_is_not_ready_while_new_cluster_waits() {
    let folder = Folder::new();
    drop(Agent::dev(&folder));
    let agent = Agent::start(folder.path("agent.sock"), &["--dev"]);
    wait_until("the agent waits", || {
        agent.has_printed("waiting for earlier leases")
    });
    let answer = agent.request("GET", "/readyz", "");
    assert!(
        answer.starts_with("HTTP/1.1 503") && answer.contains("for another"),
        "{answer}"
    );
    assert_eq!(ask(&agent, &["check"]).0, Some(1));
}

#[test]
fn log_is_json_when_file_has_all_options() {
    let folder = Folder::new();
    let options = "dev = true\nsocket = 'agent.sock'\nlog_format = 'json'\nhttp = '127.0.0.1:0'";
    fs::write(folder.path("agent.toml"), options).expect("a file");
    let start = || {
        let mut command = quorate();
        command
            .args(["agent", "--config", "agent.toml"])
            .current_dir(&folder.0);
        command.stderr(Stdio::piped()).spawn().expect("an agent")
    };
    let agent = start();
    wait_until("the socket exists", || folder.path("agent.sock").exists());
    let refused = start().wait_with_output().expect("it ends");
    send_signal("TERM", agent.id().to_string());
    let stopped = agent.wait_with_output().expect("it ends");
    for (output, expected) in [
        (refused, "another agent is listening"),
        (stopped, "http://127.0.0.1:"),
    ] {
        let log = String::from_utf8(output.stderr).expect("UTF-8");
        let message = |line| serde_json::from_str::<Value>(line).expect(line)["message"].to_string();
        assert!(
            log.lines().map(message).collect::<String>().contains(expected),
            "{log}"
        );
    }
}

#[test]
fn errors_of_agent_name_flags() {
    let folder = Folder::new();
    fs::write(folder.path("key"), "5a".repeat(32)).expect("a file");
    fs::write(folder.path("dev.toml"), "dev = true").expect("a file");
    for (args, flag) in [
        ("--voters=a", "--key-file"),
        ("--key-file=none", "--key-file"),
        ("--key-file=key --cluster-size=16", "--cluster-size"),
        ("--key-file=key --seed=a:b", "--seed"),
        ("--key-file=key --bind=192.0.2.1:1", "--bind"),
        ("--dev --socket-group=no-such-group", "--socket-group"),
        ("--dev --http-host=a", "require --http"),
        ("--dev --http-public-metrics", "require --http"),
        ("--config=dev.toml --voters=a", "--dev"),
    ] {
        let mut command = quorate();
        command
            .args(["agent", "--socket=agent.sock"])
            .args(args.split(' '));
        let output = command.current_dir(&folder.0).output().expect("a command");
        let error = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{args}");
        assert!(error.contains(flag) && !error.contains("()"), "{args}: {error}");
    }
}

#[test]
fn dev_in_settings_file_is_refused_when_environment_describes_cluster() {
    let folder = Folder::new();
    fs::write(folder.path("dev.toml"), "dev = true").expect("a file");

    let mut command = quorate();
    command.args(["agent", "--socket=agent.sock", "--config=dev.toml"]);
    command.env("QUORATE_WITNESS", "file:record");
    let output = command.current_dir(&folder.0).output().expect("a command");

    let error = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{error}");
    assert!(error.contains("from the environment"), "{error}");
}

#[test]
fn insecure_variable_is_refused_when_agent_has_key_file() {
    let folder = Folder::new();
    fs::write(folder.path("key"), "5a".repeat(32)).expect("a file");
    fs::write(folder.path("agent.toml"), "key_file = 'key'").expect("a file");

    for flag in ["--key-file=key", "--config=agent.toml"] {
        let mut command = quorate();
        command.env("QUORATE_INSECURE", "true").current_dir(&folder.0);
        let mut agent = Agent::start_with(command, folder.path("agent.sock"), &["--bind=127.0.0.1:0", flag]);

        wait_until(flag, || {
            agent.has_printed("QUORATE_INSECURE = true: must be false")
        });
        assert_eq!(agent.child.wait().expect("it ends").code(), Some(1));
    }
}

#[test]
fn insecure_agent_warns_in_log_and_check() {
    let folder = Folder::new();
    let mut command = quorate();
    command
        .env("QUORATE_INSECURE", "true")
        .env("QUORATE_MAX_TTL", "3s");
    let flags = ["--bind=127.0.0.1:0", "--name=a", "--voters=a"];
    let agent = Agent::start_with(command, folder.path("agent.sock"), &flags);

    wait_until("the log warns", || agent.has_printed("in insecure mode"));
    wait_until("the check warns", || {
        let (code, text) = ask(&agent, &["check"]);
        code == Some(1) && text.starts_with("WARNING: this node is insecure")
    });
}

#[test]
fn man_page_has_commands_flags_and_exit_codes() {
    let output = quorate().arg("man").output().expect("a command");
    let page = String::from_utf8(output.stdout).expect("UTF-8");
    for part in [
        r#".TH QUORATE 1 "" "quorate "#,
        ".SS quorate locks revoke",
        r"<KEY> \-\- <COMMAND>",
        r"\fB\-\-drain\fR \fI<TIME>\fR",
        "\n  75   the lock was lost\n",
    ] {
        assert!(page.contains(part), "{part}: {page}");
    }
}
