//! A client outlives its agent, and the next agent keeps the promise that the client got.

use crate::agent::{Agent, Folder, quorate, wait_until};
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

fn start(folder: &Folder, args: &[&str]) -> Agent {
    let mut command = quorate();
    command
        .env("QUORATE_MAX_TTL", "15s")
        .env("QUORATE_INSECURE", "true");
    let agent = Agent::start_with(command, folder.path("agent.sock"), args);
    agent.addr_after("node at ");
    agent
}

/// Takes the lock `k`. Returns the connection that holds it, and an instant before which the lease does not end.
fn hold(agent: &Agent) -> (UnixStream, Instant) {
    let asked_at = Instant::now();
    let mut stream = UnixStream::connect(&agent.socket).expect("the agent listens");
    let request = "POST /v1/locks/k HTTP/1.1\r\nhost: localhost\r\ncontent-length: 12\r\n\r\n{\"now_ms\":0}";
    stream.write_all(request.as_bytes()).expect("a request");
    let mut lines = BufReader::new(&stream).lines().map_while(Result::ok);
    let granted = lines.find(|line| line.starts_with('{')).expect("an answer");
    let granted: serde_json::Value = serde_json::from_str(&granted).expect("JSON");
    let deadline_ms = granted["deadline_ms"].as_u64().expect("a grant");
    (stream, asked_at + Duration::from_millis(deadline_ms))
}

fn next_holder_waits_for_deadline(args: &[&str]) {
    let folder = Folder::new();
    let first = start(&folder, args);
    first.wait_until_ready();
    let (_connection, deadline) = hold(&first);
    drop(first);

    let second = start(&folder, args);
    let next = second.lock(&["k", "--", "true"]).output().expect("a command");
    assert!(next.status.success(), "{next:?}");
    assert!(Instant::now() >= deadline, "the lock had two holders");
    let report = String::from_utf8_lossy(&next.stderr);
    assert!(report.contains("locks are unavailable for another"), "{report}");
    assert!(second.has_printed("waiting for earlier leases"));
}

#[test]
fn next_holder_waits_when_voter_was_killed() {
    next_holder_waits_for_deadline(&["--eligible", "--cluster-size", "1", "--bind", "127.0.0.1:0"]);
}

#[test]
fn next_holder_waits_when_dev_agent_was_killed() {
    next_holder_waits_for_deadline(&["--dev"]);
}

#[test]
fn socket_stays_only_when_agent_ends_before_its_group_opens() {
    let folder = Folder::new();
    let terminate = |mut agent: Agent| {
        agent.signal("TERM");
        assert!(agent.child.wait().expect("an exit code").success());
        agent.socket.exists()
    };
    assert!(!terminate(Agent::dev(&folder)));

    drop(Agent::dev(&folder));
    let waiting = Agent::start(folder.path("agent.sock"), &["--dev"]);
    wait_until("the grace", || waiting.has_printed("waiting for earlier leases"));
    assert!(terminate(waiting));
}

#[test]
fn agent_is_ready_only_while_it_can_take_locks() {
    let folder = Folder::new();
    let check = || {
        let mut command = quorate();
        command
            .args(["check", "--ready", "--socket"])
            .arg(folder.path("agent.sock"));
        command.output().expect("a command").status.code()
    };
    assert_eq!(check(), Some(3), "no agent");

    let agent = Agent::start(folder.path("agent.sock"), &["--dev", "--drain", "5m"]);
    agent.wait_until_ready();
    assert_eq!(check(), Some(0));

    let _held = hold(&agent);
    agent.signal("TERM");
    wait_until("the agent drains", || agent.has_printed("waiting up to"));
    assert_eq!(check(), Some(1), "a drain");
    drop(agent);

    let _lonely = start(
        &folder,
        &["--eligible", "--cluster-size", "3", "--bind", "127.0.0.1:0"],
    );
    assert_eq!(check(), Some(2), "no quorum");
}
