//! How `quorate lock` finds its agent and waits for a lock.

use crate::agent::{Agent, Folder, quorate, wait_until};
use crate::connection::hold;
use std::fs;
use std::io::{Read as _, Write as _};
use std::os::unix::fs::{chown, symlink};
use std::os::unix::net::UnixListener;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

const TTL: Duration = Duration::from_secs(15);

fn code_and_errors(output: std::io::Result<Output>) -> (Option<i32>, String) {
    let output = output.expect("a command");
    (
        output.status.code(),
        String::from_utf8_lossy(&output.stderr).into_owned(),
    )
}

/// Returns a command that takes the lock `k` at the socket `agent.sock` of a folder.
fn lock(folder: &Folder, flags: &[&str]) -> Command {
    let mut command = quorate();
    command.args(["lock", "--socket"]).arg(folder.path("agent.sock"));
    command
        .args(flags)
        .args(["k", "--", "true"])
        .stderr(Stdio::piped());
    command
}

#[test]
fn waiters_get_lock_when_agent_restarts() {
    let folder = Folder::new();
    let mut agent = Agent::dev(&folder);
    let (holder, _) = hold(&agent, "k", TTL);
    let start = |flags| lock(&folder, flags).spawn().expect("a waiter");
    let mut waiters = vec![start(&[]), start(&["--wait", "1m"])];
    wait_until("both wait", || agent.count("k", "waiters") == 2);
    agent.signal("TERM");
    drop(holder);
    agent.child.wait().expect("it ends");
    waiters.push(start(&["--wait", "1m"]));
    std::thread::sleep(Duration::from_millis(500));
    let _agent = Agent::dev(&folder);
    for waiter in waiters {
        let (code, errors) = code_and_errors(waiter.wait_with_output());
        assert_eq!(code, Some(0), "{errors}");
    }
}

#[test]
fn wait_ends_when_no_agent_starts() {
    let began = Instant::now();
    let (code, errors) = code_and_errors(lock(&Folder::new(), &["--quiet", "--wait", "1s"]).output());
    assert_eq!(code, Some(69));
    assert!(errors.contains("failed to connect to an agent"), "{errors}");
    assert!(began.elapsed() >= Duration::from_millis(990));
}

#[test]
fn refusal_names_key_holder_and_age_unless_quiet() {
    let folder = Folder::new();
    let agent = Agent::dev(&folder);
    let _holder = hold(&agent, "k", TTL);
    let (code, errors) = code_and_errors(lock(&folder, &["--try"]).output());
    assert_eq!(code, Some(1));
    let holder = format!(" at {} (token ", agent.addr_after("node at "));
    assert!(
        errors.starts_with("quorate: \"k\" has been held by ") && errors.contains(&holder),
        "{errors}"
    );
    assert!(errors.contains(") for ") && errors.ends_with(" s\n"), "{errors}");
    let quiet = lock(&folder, &["--quiet", "--wait", "1500ms"]).output();
    assert_eq!(code_and_errors(quiet), (Some(1), String::new()));
}

#[test]
fn command_runs_when_only_a_short_ttl_is_given() {
    let folder = Folder::new();
    let _agent = Agent::dev(&folder);
    let output = lock(&folder, &["--quiet", "--ttl", "8s"]).output();
    assert_eq!(code_and_errors(output), (Some(0), String::new()));
}

#[test]
fn agent_chooses_the_lease_when_no_ttl_is_given() {
    for (variable, value, ttl_ms) in [
        ("QUORATE_MAX_TTL", "6s", 6000),
        ("QUORATE_LOCK_TTL", "20s", 20_000),
    ] {
        let folder = Folder::new();
        fs::write(folder.path("witness"), quorate::witness::RELEASED).expect("a file");
        let witness = format!("file:{}", folder.path("witness").display());

        let mut command = quorate();
        command.env(variable, value).env("QUORATE_INSECURE", "true");
        let args = ["--witness", &witness, "--bind", "127.0.0.1:0"];
        let agent = Agent::start_with(command, folder.path("agent.sock"), &args);
        agent.wait_until_ready();

        for subcommand in [&["lock"][..], &["once", "--catch-up"]] {
            let mut command = quorate();
            command.env("QUORATE_SOCKET", &agent.socket).args(subcommand);
            command.args([
                "k",
                "--",
                env!("CARGO_BIN_EXE_quorate"),
                "locks",
                "show",
                "k",
                "--json",
            ]);

            let output = command.output().expect("a command");
            assert!(output.status.success(), "{output:?}");
            let lock: serde_json::Value = serde_json::from_slice(&output.stdout).expect("JSON");
            assert_eq!(lock["holders"][0]["ttl_ms"], ttl_ms);
        }
    }
}

#[test]
fn command_does_not_start_when_token_is_no_number() {
    let folder = Folder::new();
    let listener = UnixListener::bind(folder.path("agent.sock")).expect("a socket");
    let command = lock(&folder, &["--try"]).spawn().expect("a command");
    let (mut stream, _) = listener.accept().expect("a client");
    assert!(stream.read(&mut [0; 4096]).expect("a request") > 0);
    let line = r#"{"event":"granted","token":"1; DROP TABLE","secret":"0","deadline_ms":99999999999999}"#;
    writeln!(stream, "HTTP/1.1 200 OK\r\n\r\n{line}").expect("an answer");
    let (code, errors) = code_and_errors(command.wait_with_output());
    assert_eq!(code, Some(69));
    assert!(errors.contains("not a number"), "{errors}");
}

#[test]
fn default_socket_is_refused_when_another_user_owns_it() {
    let folder = Folder::new();
    let uid = nix::unistd::geteuid();
    let [own, link] = [folder.path(&format!("quorate-{uid}")), folder.path("link")];
    fs::create_dir(&own).expect("a folder");
    let agent = Agent::start(own.join("agent.sock"), &["--dev"]);
    agent.wait_until_ready();

    let run = || {
        let mut command = quorate();
        // The agent has used the folder for processes without `XDG_RUNTIME_DIR`.
        command
            .env_remove("QUORATE_SOCKET")
            .env("TMPDIR", &folder.0)
            .env("XDG_RUNTIME_DIR", &folder.0);
        code_and_errors(command.args(["lock", "--try", "k", "--", "true"]).output())
    };
    assert_eq!(run().0, Some(0));

    if !uid.is_root() {
        return eprintln!("skipped: only root can give a file to another user");
    }

    let assert_refused = || {
        let (code, errors) = run();
        assert!(
            code == Some(69) && errors.contains("another user (uid 4711)"),
            "{errors}"
        );
    };
    for file in [&own, &agent.socket] {
        chown(file, Some(4711), None).expect("root");
        assert_refused();
        chown(file, Some(0), None).expect("root");
    }

    fs::rename(&own, &link).expect("a folder");
    symlink(&link, &own).expect("a link");
    std::os::unix::fs::lchown(&own, Some(4711), None).expect("root");
    assert_refused();
}
