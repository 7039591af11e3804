//! The command with a witness and with `voters`.

use crate::agent::{Agent, Folder, quorate, wait_until};
use crate::connection::hold;
use std::fs;
use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};
use std::time::Duration;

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
fn commands_wait_and_agent_stays_ready_when_witness_is_away() {
    let folder = Folder::new();
    let present = folder.path("witness");
    let away = folder.path("away");
    fs::create_dir(&present).expect("a directory");
    let witness = format!("file:{}", present.join("record").display());
    let agent = start(
        &folder,
        "a",
        &[("QUORATE_WITNESS", &witness), ("QUORATE_MAX_TTL", "4s")],
    );
    agent.wait_until_ready();

    fs::rename(&present, &away).expect("an outage");
    let lock = |wait| {
        agent.lock(&[
            "--ttl=4s",
            "--kill-after=500ms",
            wait,
            "k",
            "--",
            "echo",
            "has started",
        ])
    };

    // The leases get shorter while the mandate runs out. A command must not blame `max_ttl` for that.
    wait_until("leases are too short", || {
        let (code, text) = run(&mut lock("--wait=300ms"));
        assert!(
            !text.contains("--kill-after") && !text.contains("missing voters"),
            "{text}"
        );
        code != Some(0) && text.contains("parent directory does not exist")
    });

    let waiter = lock("--wait=60s")
        .stdout(Stdio::piped())
        .spawn()
        .expect("a waiter");
    let probe = agent.request("GET", "/readyz", "");
    assert!(probe.starts_with("HTTP/1.1 200"), "{probe}");

    fs::rename(&away, &present).expect("the end of the outage");
    let output = waiter.wait_with_output().expect("the waiter ends");
    assert_eq!(
        (output.status.code(), &output.stdout[..]),
        (Some(0), &b"has started\n"[..])
    );
}

#[test]
fn waiter_names_new_reason_when_witness_goes_away() {
    let folder = Folder::new();
    let present = folder.path("witness");
    let away = folder.path("away");
    fs::create_dir(&present).expect("a directory");
    let witness = format!("file:{}", present.join("record").display());
    let variables = [("QUORATE_WITNESS", &*witness), ("QUORATE_MAX_TTL", "4s")];
    let agent = start(&folder, "a", &variables);
    agent.wait_until_ready();
    let _holder = hold(&agent, "k", Duration::from_secs(4));
    let mut waiter = agent.lock(&["--ttl=4s", "--kill-after=500ms", "--wait=60s", "k", "--", "true"]);
    let mut waiter = waiter.stderr(Stdio::piped()).spawn().expect("a waiter");
    let errors = BufReader::new(waiter.stderr.take().expect("a pipe"));
    let mut lines = errors.lines().map_while(Result::ok);
    assert!(lines.any(|line| line.contains("held by")));
    fs::rename(&present, &away).expect("an outage");
    assert!(lines.any(|line| line.contains("parent directory does not exist")));
    waiter.kill().expect("it runs");
    waiter.wait().expect("it ends");
}

#[test]
fn record_has_address_of_flag_advertise() {
    let folder = Folder::new();
    let witness = format!("file:{}", folder.path("record").display());
    let flags = [
        "--witness",
        &witness,
        "--bind=127.0.0.1:0",
        "--advertise=192.0.2.7:5001",
    ];
    let mut command = quorate();
    command.env("QUORATE_INSECURE", "true");
    let _agent = Agent::start_with(command, folder.path("a"), &flags);
    wait_until("the record has the address", || {
        fs::read_to_string(folder.path("record")).is_ok_and(|record| record.contains("@192.0.2.7:5001"))
    });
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
                .any(|line| line.starts_with("error") && line.contains(expected)),
            "{text}"
        );
    }
}

#[test]
fn status_names_voters_that_are_not_members() {
    let folder = Folder::new();
    let agent = start(&folder, "b", &[("QUORATE_VOTERS", "a,b,c")]);
    let status = agent.request("GET", "/v1/status", "");
    assert!(status.contains("missing voters: a, c;"), "{status}");
}
