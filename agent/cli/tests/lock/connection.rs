//! The connection of a lock, the secret of its lease, and the log of revocations.

use crate::agent::{Agent, Folder, TIMEOUT, quorate, send_signal, wait_until};
use crate::handover::revoke;
use serde_json::Value;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

const TTL: Duration = Duration::from_secs(6);
const LONG_TTL: Duration = Duration::from_secs(30);

/// Sends a request on a new connection, which it does not ask to close.
fn send(agent: &Agent, method: &str, path: &str, body: &str) -> UnixStream {
    let mut stream = UnixStream::connect(&agent.socket).expect("the agent listens");
    stream.set_read_timeout(Some(TIMEOUT)).expect("a socket");
    let length = body.len();
    let request =
        format!("{method} {path} HTTP/1.1\r\nhost: localhost\r\ncontent-length: {length}\r\n\r\n{body}");
    stream.write_all(request.as_bytes()).expect("a request");
    stream
}

fn first_line(stream: &UnixStream, start: &str) -> String {
    let mut lines = BufReader::new(stream).lines().map_while(Result::ok);
    lines.find(|line| line.starts_with(start)).expect("an answer")
}

/// Takes a lock that ends with its connection. Returns that connection, and the path of the lease with the secret.
pub(crate) fn hold(agent: &Agent, key: &str, ttl: Duration) -> (UnixStream, String) {
    hold_with(agent, key, ttl, "release_on_close=true")
}

fn hold_with(agent: &Agent, key: &str, ttl: Duration, query: &str) -> (UnixStream, String) {
    let body = format!(r#"{{"ttl_ms":{}}}"#, ttl.as_millis());
    let stream = send(agent, "POST", &format!("/v1/locks/{key}?{query}"), &body);
    let granted: Value = serde_json::from_str(&first_line(&stream, "{")).expect("JSON");
    let [token, secret] = ["token", "secret"].map(|name| granted[name].as_str().expect("a grant"));
    (stream, format!("/v1/leases/{token}?secret={secret}"))
}

fn status(agent: &Agent, method: &str, path: &str) -> String {
    agent.request(method, path, "")[9..12].to_owned()
}

#[test]
fn lease_is_neither_released_nor_shared_when_secret_is_wrong() {
    let folder = Folder::new();
    let agent = Agent::dev(&folder);
    let (_first, path) = hold(&agent, "k", TTL);
    let (_second, other_path) = hold(&agent, "other", TTL);
    let (lease, secret) = path.split_once('?').expect("a query");
    let (_, other_secret) = other_path.split_once('?').expect("a query");

    for query in ["", "secret=", other_secret, &secret[..secret.len() - 1]] {
        for method in ["DELETE", "POST"] {
            assert_eq!(
                status(&agent, method, &format!("{lease}?{query}")),
                "403",
                "{method} {query}"
            );
        }
    }

    for public in [lease, "/v1/locks", "/v1/locks/k"] {
        assert!(
            !agent
                .request("GET", public, "")
                .contains(&secret["secret=".len()..])
        );
    }

    assert_eq!(agent.count("k", "holders"), 1);
    assert_eq!(status(&agent, "DELETE", &path), "200");
    assert_eq!(agent.count("k", "holders"), 0);
}

#[test]
fn lock_is_held_until_close_when_one_direction_is_shut_down() {
    let folder = Folder::new();
    let agent = Agent::dev(&folder);
    let holders = [("read", Shutdown::Read), ("write", Shutdown::Write)].map(|(key, direction)| {
        let (stream, _) = hold(&agent, key, TTL);
        stream.shutdown(direction).expect("a socket");
        (key, stream)
    });
    // The agent writes a line after each third of the lease.
    thread::sleep(TTL / 2);
    for (key, stream) in holders {
        assert_eq!(agent.count(key, "holders"), 1, "{key}");
        drop(stream);
        wait_until("the lock is free", || agent.count(key, "holders") == 0);
    }
}

#[test]
fn waiter_stays_until_close_when_its_socket_is_half_closed() {
    let folder = Folder::new();
    let agent = Agent::dev(&folder);
    let (holder, _) = hold(&agent, "k", TTL);
    let [gone, patient] = [(); 2].map(|()| send(&agent, "POST", "/v1/locks/k", ""));
    for waiter in [&gone, &patient] {
        waiter.shutdown(Shutdown::Write).expect("a socket");
    }
    wait_until("both wait", || agent.count("k", "waiters") == 2);
    drop(gone);
    wait_until("one waits", || agent.count("k", "waiters") == 1);
    drop(holder);
    assert!(first_line(&patient, "{").contains("granted"));
}

#[test]
fn lock_is_held_until_last_close_when_it_is_shared() {
    let folder = Folder::new();
    let agent = Agent::dev(&folder);
    let (first, path) = hold(&agent, "k", LONG_TTL);
    let second = send(&agent, "POST", &format!("{path}&release_on_close=true"), "");
    assert_eq!(first_line(&second, "HTTP"), "HTTP/1.1 200 OK");
    drop(first);
    thread::sleep(Duration::from_millis(500));
    assert_eq!(agent.count("k", "holders"), 1);
    drop(second);
    assert!(time_until_free(&agent) < LONG_TTL / 2);
}

fn time_until_free(agent: &Agent) -> Duration {
    let began = Instant::now();
    wait_until("the lock is free", || agent.count("k", "holders") == 0);
    began.elapsed()
}

#[test]
fn lock_is_held_until_deadline_when_close_is_no_certain_release() {
    let folder = Folder::new();
    let agent = Agent::dev(&folder);
    for query in ["", "release_on_close=@another-socket"] {
        let began = Instant::now();
        drop(hold_with(&agent, "k", Duration::from_secs(3), query));
        time_until_free(&agent);
        assert!(began.elapsed() > Duration::from_millis(2_800), "{query}");
    }
    assert_eq!(status(&agent, "POST", "/v1/locks/k?release_on_close=yes"), "400");
}

#[test]
fn lock_without_connection_is_forgotten_only_when_its_lease_has_ended() {
    let folder = Folder::new();
    let agent = Agent::dev(&folder);
    let (_, long) = hold_with(&agent, "long", LONG_TTL, "");
    let (_, short) = hold_with(&agent, "short", Duration::from_secs(2), "");
    wait_until("a grant has removed the ended lock", || {
        drop(hold(&agent, "other", LONG_TTL));
        status(&agent, "GET", &short) == "404"
    });
    assert_eq!(status(&agent, "DELETE", &long), "200");
}

#[test]
fn lock_is_kept_beyond_first_deadline_only_when_grant_is_confirmed() {
    let folder = Folder::new();
    let agent = Agent::dev(&folder);

    let ask = |confirm_ms: u64| {
        let body = format!(r#"{{"ttl_ms":30000,"now_ms":0,"confirm_ms":{confirm_ms}}}"#);
        let stream = send(&agent, "POST", "/v1/locks/k", &body);
        let granted: Value = serde_json::from_str(&first_line(&stream, "{")).expect("JSON");
        assert!(granted["left_ms"].as_u64() <= Some(confirm_ms), "{granted}");
        let [token, secret] = ["token", "secret"].map(|name| granted[name].as_str().expect("a grant"));
        (stream, format!("/v1/leases/{token}?secret={secret}"))
    };
    let left_ms = |method, path: &str| {
        let state: Value =
            serde_json::from_str(&first_line(&send(&agent, method, path, ""), "{")).expect("JSON");
        state["left_ms"].as_u64()
    };

    let began = Instant::now();
    let (_stream, path) = ask(2000);
    assert!(left_ms("GET", &path) <= Some(2000));
    assert!(time_until_free(&agent) < LONG_TTL / 2 && began.elapsed() >= Duration::from_secs(2));
    assert_eq!(status(&agent, "PUT", &path), "404");

    let (_stream, path) = ask(4000);
    assert_eq!(status(&agent, "PUT", &format!("{path}0")), "403");
    assert!(left_ms("PUT", &path) > Some(4000));
    thread::sleep(Duration::from_millis(4500));
    assert_eq!(agent.count("k", "holders"), 1);
}

#[test]
fn only_a_prompt_grant_of_a_plain_lock_skips_its_confirmation() {
    let folder = Folder::new();
    let agent = Agent::dev(&folder);

    let ask = |key: &str, more: &str| {
        let body = format!(r#"{{"ttl_ms":30000,"confirm_ms":4000,"skip_confirm":true{more}}}"#);
        send(&agent, "POST", &format!("/v1/locks/{key}"), &body)
    };
    let grant = |stream: &_| serde_json::from_str::<Value>(&first_line(stream, "{")).expect("JSON");
    let is_confirmed = |granted: &Value| {
        let is_confirmed = granted["confirmed"] == true;
        assert_eq!(
            granted["left_ms"].as_u64() > Some(4000),
            is_confirmed,
            "{granted}"
        );
        is_confirmed
    };

    // On a busy machine, a free lock can take too long as well.
    let attempts = (0..100).map(|number| {
        let stream = ask(&format!("k{number}"), "");
        (grant(&stream), stream)
    });
    let prompt = { attempts }.find(|(granted, _)| is_confirmed(granted));
    let (held, _stream) = prompt.expect("a prompt grant");
    let [key, token, secret] = ["key", "token", "secret"].map(|name| held[name].as_str().expect("a grant"));

    let waiter = ask(key, "");
    thread::sleep(Duration::from_millis(4500));
    let release = format!("/v1/leases/{token}?secret={secret}");
    assert_eq!(status(&agent, "DELETE", &release), "200");
    assert!(!is_confirmed(&grant(&waiter)));

    assert!(!is_confirmed(&grant(&ask(
        "job",
        r#","within_ms":1,"catch_up":true"#
    ))));
}

#[test]
fn failure_counts_as_interruption_when_lock_was_lost() {
    let folder = Folder::new();
    let agent = Agent::dev(&folder);
    let stream = send(&agent, "POST", "/v1/locks/k", r#"{"due_ms":1}"#);
    let granted: Value = serde_json::from_str(&first_line(&stream, "{")).expect("JSON");
    let [token, secret] = ["token", "secret"].map(|name| granted[name].as_str().expect("a grant"));
    let release = format!("/v1/leases/{token}?secret={secret}&outcome=failed&finished=true&lost=true");
    assert_eq!(status(&agent, "DELETE", &release), "200");
    assert!(agent.request("GET", "/v1/jobs", "").contains("interrupted"));
}

#[test]
fn paused_waiter_passes_lock_on_and_asks_again() {
    let folder = Folder::new();
    let agent = Agent::dev(&folder);
    let holder = hold(&agent, "k", LONG_TTL);
    let mut waiter = agent.lock(&["-q", "k", "--", "true"]).spawn().expect("a waiter");
    wait_until("the command waits", || agent.count("k", "waiters") == 1);
    send_signal("STOP", waiter.id().to_string());
    drop(holder);
    let third = agent.lock(&["-q", "--wait=50s", "k", "--", "true"]).status();
    send_signal("CONT", waiter.id().to_string());
    assert!(third.expect("a command").success() && waiter.wait().expect("an exit code").success());
}

/// Passes each connection to `path` on to the agent, as `ssh -L` does. Returns the connections to the agent.
fn forward(agent: &Agent, path: &Path) -> mpsc::Receiver<UnixStream> {
    let (listener, socket) = (UnixListener::bind(path).expect("a socket"), agent.socket.clone());
    let (sender, receiver) = mpsc::sync_channel(16);
    thread::spawn(move || {
        for client in listener.incoming().map_while(Result::ok) {
            let server = UnixStream::connect(&socket).expect("the agent listens");
            for ends in [[&client, &server], [&server, &client]] {
                let [mut from, mut to] = ends.map(|end| end.try_clone().expect("a socket"));
                thread::spawn(move || std::io::copy(&mut from, &mut to));
            }
            let _ = sender.try_send(server);
        }
    });
    receiver
}

#[test]
fn command_has_ended_before_lock_is_free_when_forwarder_breaks() {
    let folder = Folder::new();
    let agent = Agent::dev(&folder);
    let connections = forward(&agent, &folder.path("far.sock"));

    let script = "echo $$ > tmp; mv tmp pid; exec sleep 100";
    let mut command = quorate();
    command.args([
        "lock",
        "--socket=far.sock",
        "--ttl=6s",
        "--kill-after=1s",
        "k",
        "--",
        "sh",
        "-c",
        script,
    ]);
    let mut wrapper = command.current_dir(&folder.0).spawn().expect("a holder");
    wait_until("the work runs", || folder.path("pid").exists());

    for connection in connections.try_iter() {
        connection.shutdown(Shutdown::Both).expect("a socket");
    }
    time_until_free(&agent);

    let pid = std::fs::read_to_string(folder.path("pid")).expect("written");
    let pid = nix::unistd::Pid::from_raw(pid.trim().parse().expect("a number"));
    assert!(nix::sys::signal::kill(pid, None).is_err(), "the work still runs");
    assert_eq!(wrapper.wait().expect("a child").code(), Some(75));
}

#[test]
#[cfg(target_os = "linux")]
fn lock_is_free_at_once_when_all_processes_of_direct_client_are_killed() {
    let folder = Folder::new();
    let agent = Agent::dev(&folder);
    // With this option there is no watchdog, which would send a release.
    let options = [
        "--ttl=30s",
        "--on-lost=ignore",
        "k",
        "--",
        "sh",
        "-c",
        "kill -9 $PPID",
    ];
    assert_eq!(agent.lock(&options).status().expect("a holder").code(), None);
    assert!(time_until_free(&agent) < LONG_TTL / 2);
}

#[test]
fn further_request_never_runs_when_connection_has_held_a_lock() {
    let folder = Folder::new();
    let agent = Agent::dev(&folder);
    let (_victim, victim_path) = hold(&agent, "victim", TTL);
    let (first, path) = hold(&agent, "k", TTL);
    let second = send(&agent, "POST", &path, "");
    first_line(&second, "HTTP");
    for mut stream in [&first, &second] {
        write!(stream, "DELETE {victim_path} HTTP/1.1\r\nhost: localhost\r\n\r\n").expect("a request");
    }
    assert_eq!(status(&agent, "DELETE", &path), "200");
    for mut stream in [first, second] {
        // The connection ends with a reset, because the agent has not read the request.
        let _ = stream.read_to_end(&mut Vec::new());
    }
    assert_eq!(agent.count("victim", "holders"), 1);
}

#[test]
fn connection_holds_one_lock_after_another_when_it_is_reused() {
    let folder = Folder::new();
    let agent = Agent::dev(&folder);
    let path = "/v1/locks/k?release_on_close=true";
    let body = r#"{"ttl_ms":30000,"reuse":true}"#;

    let mut stream = send(&agent, "POST", path, body);
    let granted: Value = serde_json::from_str(&first_line(&stream, "{")).expect("JSON");
    let [token, secret] = ["token", "secret"].map(|name| granted[name].as_str().expect("a grant"));

    assert_eq!(
        status(&agent, "DELETE", &format!("/v1/leases/{token}?secret={secret}")),
        "200"
    );
    // The last chunk of the answer has the length 0.
    assert_eq!(first_line(&stream, "0"), "0");

    let length = body.len();
    write!(
        stream,
        "POST {path} HTTP/1.1\r\nhost: localhost\r\ncontent-length: {length}\r\n\r\n{body}"
    )
    .expect("a request");
    assert!(!first_line(&stream, "{").contains(token));
    assert_eq!(agent.count("k", "holders"), 1);

    drop(stream);
    assert!(time_until_free(&agent) < LONG_TTL / 2);
}

#[test]
fn log_names_caller_when_lock_is_revoked() {
    let folder = Folder::new();
    let agent = Agent::dev(&folder);
    let _holder = hold(&agent, "k", TTL);
    revoke(&agent);
    let caller = format!("uid {}, pid {}", nix::unistd::geteuid(), std::process::id());
    wait_until("the log names the caller", || agent.has_printed(&caller));
}
