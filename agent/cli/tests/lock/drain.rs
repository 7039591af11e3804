//! An agent lets its jobs finish before it ends.

use crate::agent::{Agent, Folder, quorate, request, send_signal, wait_until};
use std::cell::RefCell;
use std::io::Write as _;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::{Child, Stdio};
use std::time::Duration;
use std::{fs, thread};

fn start(folder: &Folder, drain: &str) -> Agent {
    let agent = Agent::start(folder.path("agent.sock"), &["--dev", "--drain", drain]);
    agent.wait_until_ready();
    agent
}

/// Starts a job with the lock `k`. It runs `end` when the file `go` exists.
fn start_job(agent: &Agent, folder: &Folder, end: &str) -> Child {
    let script = format!("touch started; until [ -e go ]; do sleep 0.05; done; {end}");
    let mut job = agent.lock(&["--ttl=6s", "--kill-after=1s", "k", "--", "sh", "-c", &script]);
    job.current_dir(&folder.0).env("QUORATE_SOCKET", &agent.socket);
    let job = job.spawn().expect("a job");
    wait_until("the job runs", || folder.path("started").exists());
    job
}

fn exit_code(child: &mut Child) -> Option<i32> {
    let child = RefCell::new(child);
    let status = || child.borrow_mut().try_wait().expect("a child");
    wait_until("the process ends", || status().is_some());
    status()?.code()
}

fn is_sent_away(response: &str) -> bool {
    response.starts_with("HTTP/1.1 503") && response.contains("urn:quorate:leaving")
}

#[test]
fn job_finishes_and_takes_another_lock_when_agent_drains() {
    let folder = Folder::new();
    let mut agent = start(&folder, "5m");
    let second_lock = format!("{} lock --try other -- true", env!("CARGO_BIN_EXE_quorate"));
    let mut job = start_job(&agent, &folder, &second_lock);
    let socket = agent.socket.clone();
    let waiter = thread::spawn(move || request(&socket, "POST", "/v1/locks/k", ""));
    wait_until("the request waits", || agent.count("k", "waiters") == 1);

    agent.signal("TERM");
    assert!(is_sent_away(&waiter.join().expect("an answer")));
    wait_until("the queue is empty", || agent.count("k", "waiters") == 0);
    for path in ["/v1/locks/free", "/v1/locks/free?holding=1,2"] {
        assert!(is_sent_away(&agent.request("POST", path, "")), "{path}");
    }
    assert!(agent.request("GET", "/readyz", "").starts_with("HTTP/1.1 503"));
    // Without renewals, the job would be stopped within its ttl.
    thread::sleep(Duration::from_secs(7));
    fs::write(folder.path("go"), "").expect("a file");
    assert_eq!(exit_code(&mut job), Some(0));
    assert_eq!(exit_code(&mut agent.child), Some(0));
}

#[test]
fn job_is_stopped_when_drain_ends_or_signal_cuts_it_short() {
    for (drain, signals) in [
        ("300ms", &["TERM"][..]),
        ("5m", &["TERM", "TERM"]),
        ("5m", &["TERM", "INT"]),
        ("5m", &["INT"]),
    ] {
        let folder = Folder::new();
        let mut agent = start(&folder, drain);
        let mut job = start_job(&agent, &folder, "");
        agent.signal(signals[0]);
        if let Some(second) = signals.get(1) {
            wait_until("the agent drains", || agent.has_printed("waiting up to"));
            agent.signal(second);
        }
        assert_eq!(exit_code(&mut job), Some(75), "{signals:?}");
        assert_eq!(exit_code(&mut agent.child), Some(0), "{signals:?}");
    }
}

#[test]
fn agent_serves_and_ends_when_its_output_is_blocked() {
    let (mut output, _unread) = UnixStream::pair().expect("a pair of sockets");
    output.set_nonblocking(true).expect("a socket");
    while output.write(b"x").is_ok() {}
    output.set_nonblocking(false).expect("a socket");

    let folder = Folder::new();
    let socket = folder.path("agent.sock");
    let start = |args: &[&str]| {
        let output = OwnedFd::from(output.try_clone().expect("a socket"));
        let mut command = quorate();
        command.arg("agent").args(args).arg("--socket").arg(&socket);
        command
            .stdout(Stdio::null())
            .stderr(output)
            .spawn()
            .expect("an agent")
    };
    assert_eq!(exit_code(&mut start(&["--config", "/nowhere"])), Some(1));

    let mut agent = start(&["--dev", "--log", "trace"]);
    wait_until("the agent is ready", || {
        UnixStream::connect(&socket).is_ok()
            && request(&socket, "GET", "/readyz", "").starts_with("HTTP/1.1 200")
    });

    for signal in ["HUP", "TERM"] {
        send_signal(signal, agent.id().to_string());
    }
    assert_eq!(exit_code(&mut agent), Some(0));
}
