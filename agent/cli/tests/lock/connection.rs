//! The connection of a lock, the secret of its lease, and the log of revocations.

use crate::agent::{Agent, Folder, TIMEOUT, wait_until};
use crate::handover::revoke;
use serde_json::Value;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::thread;
use std::time::Duration;

const TTL: Duration = Duration::from_secs(6);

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

/// Takes a lock. Returns its connection, and the path of its lease with the secret.
pub(crate) fn hold(agent: &Agent, key: &str, ttl: Duration) -> (UnixStream, String) {
    let body = format!(r#"{{"ttl_ms":{}}}"#, ttl.as_millis());
    let stream = send(agent, "POST", &format!("/v1/locks/{key}"), &body);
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
    let (first, path) = hold(&agent, "k", TTL);
    let second = send(&agent, "POST", &path, "");
    assert_eq!(first_line(&second, "HTTP"), "HTTP/1.1 200 OK");
    drop(first);
    thread::sleep(Duration::from_millis(500));
    assert_eq!(agent.count("k", "holders"), 1);
    drop(second);
    wait_until("the lock is free", || agent.count("k", "holders") == 0);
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
fn log_names_caller_when_lock_is_revoked() {
    let folder = Folder::new();
    let agent = Agent::dev(&folder);
    let _holder = hold(&agent, "k", TTL);
    revoke(&agent);
    let caller = format!("uid {}, pid {}", nix::unistd::geteuid(), std::process::id());
    wait_until("the log names the caller", || agent.has_printed(&caller));
}
