//! The command with a witness and with `voters`.

use crate::agent::{Agent, Folder, quorate, wait_until};
use std::fs;
use std::process::Command;

fn start(folder: &Folder, name: &str, variables: &[(&str, &str)]) -> Agent {
    let mut command = quorate();
    command
        .env("QUORATE_INSECURE", "true")
        .envs(variables.iter().copied());
    let agent = Agent::start_with(
        command,
        folder.path(name),
        &["--bind", "127.0.0.1:0", "--name", name],
    );
    agent.addr_after("node at ");
    agent
}

/// Returns the exit code and all output.
fn run(command: &mut Command) -> (Option<i32>, String) {
    let output = command.output().expect("a command");
    let text = [output.stdout, output.stderr].concat();
    (output.status.code(), String::from_utf8_lossy(&text).into_owned())
}

#[test]
fn lock_is_refused_when_leader_gives_short_leases() {
    let folder = Folder::new();
    let witness = format!("file:{}", folder.path("record").display());
    let witness = ("QUORATE_WITNESS", &*witness);
    let leader = start(&folder, "leader", &[witness, ("QUORATE_MAX_TTL", "4s")]);
    let seed = leader.addr_after("node at ");
    let agent = start(
        &folder,
        "client",
        &[witness, ("QUORATE_SEEDS", &seed), ("QUORATE_ROLE", "observer")],
    );
    let (code, text) = run(&mut agent.lock(&["k", "--", "echo", "has started"]));
    assert_eq!(code, Some(69), "{text}");
    assert!(
        text.contains("lower --kill-after") && !text.contains("has started"),
        "{text}"
    );
    wait_until("the lock is free", || agent.count("k", "holders") == 0);
}

#[test]
fn doctor_reports_witness_when_record_or_directory_is_wrong() {
    let folder = Folder::new();
    fs::write(folder.path("record"), "other text").expect("a file");
    for (path, expected) in [
        ("record", "invalid record"),
        ("missing/record", "directory does not exist"),
    ] {
        let witness = format!("file:{}", folder.path(path).display());
        let (_, text) = run(quorate().args(["doctor", "--witness", &witness]));
        assert!(
            text.lines()
                .any(|line| line.starts_with("wrong") && line.contains(expected)),
            "{text}"
        );
    }
}

#[test]
fn status_names_voters_that_are_not_members() {
    let folder = Folder::new();
    let agent = start(&folder, "b", &[("QUORATE_VOTERS", "a,b,c")]);
    let status = agent.request("GET", "/v1/status", "");
    assert!(status.contains("names of `voters`: a, c."), "{status}");
}
