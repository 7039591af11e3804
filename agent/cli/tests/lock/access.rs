//! Clients and hosts that try to exceed their rights at an agent, or to use up its resources.

use crate::agent::{Agent, Folder, TIMEOUT, quorate, wait_until};
use std::fs;
use std::io::{Read, Write};
use std::net::{TcpStream, UdpSocket};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixStream;
use std::process::Command;

const TOKEN: &str = "Authorization: Bearer s3cret\r\n";

/// Returns the command `quorate`, behind a command of the shell that changes its limits.
fn quorate_after(prelude: &str) -> Command {
    let mut command = Command::new("sh");
    command.args(["-c", &format!("{prelude}; exec \"$0\" \"$@\"")]);
    command.arg(env!("CARGO_BIN_EXE_quorate"));
    command
}

/// Starts an agent with a token, and returns it with its TCP address. It has room for 16 TCP connections, of which 12
/// can hold locks, and for 24 connections to its socket.
fn small_agent(folder: &Folder) -> (Agent, String) {
    let token = folder.path("token");
    fs::write(&token, "s3cret").expect("a token file");
    let token = token.to_str().expect("UTF-8");
    let args = ["--dev", "--http", "127.0.0.1:0", "--http-token-file", token];
    let agent = Agent::start_with(quorate_after("ulimit -n 128"), folder.path("agent.sock"), &args);
    agent.wait_until_ready();
    let addr = agent.addr_after("http://");
    (agent, addr)
}

fn tcp(addr: &str) -> TcpStream {
    let stream = TcpStream::connect(addr).expect("the agent listens");
    stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    stream
}

fn unix(agent: &Agent) -> UnixStream {
    let stream = UnixStream::connect(&agent.socket).expect("the agent listens");
    stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    stream
}

/// Sends a request, and returns the status of the answer.
fn status(mut stream: impl Read + Write, request: &str, host: &str, headers: &str) -> u16 {
    let request = format!("{request} HTTP/1.1\r\nHost: {host}\r\n{headers}\r\n");
    stream.write_all(request.as_bytes()).expect("a request");
    let mut start = [0; 12];
    stream.read_exact(&mut start).expect("an answer");
    String::from_utf8_lossy(&start[9..]).parse().expect("a status")
}

#[test]
fn probes_follow_rules_of_access() {
    let folder = Folder::new();
    let (_agent, addr) = small_agent(&folder);
    let from_page = format!("{TOKEN}Origin: http://evil.example\r\n");
    for (path, without_token) in [("/livez", 200), ("/readyz", 200), ("/metrics", 401), ("/", 200)] {
        let get = |host, headers| status(tcp(&addr), &format!("GET {path}"), host, headers);
        let answers = [
            get("localhost", TOKEN),
            get("localhost", ""),
            get("evil.example", TOKEN),
            get("localhost", &from_page),
        ];
        assert_eq!(answers, [200, without_token, 403, 403], "{path}");
    }
}

#[test]
fn public_address_without_token_serves_only_status_of_probes() {
    let folder = Folder::new();
    let group = format!("--socket-group={}", nix::unistd::getegid());

    // It finds no other voter, so it has a reason to hide.
    let mut command = quorate();
    command.env("QUORATE_INSECURE", "true");
    let args = [
        "--eligible",
        "--cluster-size=3",
        "--bind=127.0.0.1:0",
        "--http=0.0.0.0:0",
        &group,
    ];
    let agent = Agent::start_with(command, folder.path("agent.sock"), &args);
    let addr = agent.addr_after("http://").replace("0.0.0.0", "127.0.0.1");

    for (path, expected) in [
        ("/livez", "200"),
        ("/readyz", "503"),
        ("/metrics", "401"),
        ("/v1/status", "401"),
    ] {
        let mut stream = tcp(&addr);
        let mut answer = String::new();
        write!(stream, "GET {path} HTTP/1.0\r\nHost: 10.0.0.1\r\n\r\n").expect("a request");
        stream.read_to_string(&mut answer).expect("an answer");

        assert_eq!(&answer[9..12], expected, "{path}");
        assert_eq!(answer.ends_with("\r\n\r\n"), expected != "401", "{answer}");
    }
}

/// Starts an agent with a token and public metrics, and returns it with its TCP address.
fn agent_with_public_metrics(folder: &Folder) -> (Agent, String) {
    let token = folder.path("token");
    fs::write(&token, "s3cret").expect("a token file");
    let token = format!("--http-token-file={}", token.display());

    let args = ["--dev", "--http=127.0.0.1:0", &token, "--http-public-metrics"];
    let agent = Agent::start(folder.path("agent.sock"), &args);
    agent.wait_until_ready();
    let addr = agent.addr_after("http://");
    (agent, addr)
}

#[test]
fn public_metrics_open_nothing_else() {
    let folder = Folder::new();
    let (_agent, addr) = agent_with_public_metrics(&folder);
    let ask = |request| status(tcp(&addr), request, "localhost", "");

    for request in ["GET /metrics", "HEAD /metrics", "GET /metrics?a=/v1/status"] {
        assert_eq!(ask(request), 200, "{request}");
    }

    for request in [
        "POST /metrics",
        "DELETE /metrics",
        "GET /metrics/",
        "GET /metricsx",
        "GET /Metrics",
        "GET //metrics",
        "GET /%6detrics",
        "GET /metrics/../v1",
        "GET /metrics/../v1/status",
        "GET /metrics/%2e%2e/v1/status",
        "GET /metrics%2f..%2fv1/status",
        "GET /metrics;/../v1/status",
        "GET http://localhost/v1/status",
        "GET /v1/status?/metrics",
        "GET /v1/status#/metrics",
        "GET /v1/locks/metrics",
        "GET /v1/locks/../../metrics",
        "POST /v1/locks/metrics",
        "DELETE /v1/locks/metrics",
        "GET /v1/leases/1",
        "DELETE /v1/jobs/metrics",
        "GET /v1/status",
        "GET /v1/members",
        "GET /v1/locks",
        "GET /v1/jobs",
        "GET /v1/shards",
        "GET /v1/entities",
        "GET /v1/events",
    ] {
        assert_eq!(ask(request), 401, "{request}");
    }

    // An absolute target names the host, and this is not one of the agent's names.
    assert_eq!(ask("GET http://metrics/v1/status"), 403);

    // A scrape earns its connection no rights.
    let mut stream = tcp(&addr);
    let mut answers = String::new();
    let scrape = "GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n";
    let second = "GET /v1/status HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
    write!(stream, "{scrape}{second}").expect("two requests");
    stream.read_to_string(&mut answers).expect("two answers");
    assert!(answers.starts_with("HTTP/1.1 200"), "{answers}");
    assert_eq!(answers.matches("HTTP/1.1 200").count(), 1, "{answers}");

    // Web pages are still refused.
    let origin = "Origin: http://evil.example\r\n";
    assert_eq!(status(tcp(&addr), "GET /metrics", "localhost", origin), 403);
    assert_eq!(status(tcp(&addr), "GET /metrics", "evil.example", ""), 403);
}

#[test]
fn public_metrics_name_jobs_only_with_token() {
    let folder = Folder::new();
    let (agent, addr) = agent_with_public_metrics(&folder);
    let mut job = quorate();
    job.args(["once", "payroll", "--", "true"]);
    job.env("QUORATE_SOCKET", &agent.socket);
    assert!(job.status().expect("a command").success());

    let scrape = |headers| {
        let mut stream = tcp(&addr);
        let mut answer = String::new();
        write!(
            stream,
            "GET /metrics HTTP/1.0\r\nHost: localhost\r\n{headers}\r\n"
        )
        .expect("a request");
        stream.read_to_string(&mut answer).expect("an answer");
        answer
    };
    wait_until("the metrics name the job", || scrape(TOKEN).contains("payroll"));

    for headers in ["", "Authorization: Bearer wrong\r\n"] {
        let answer = scrape(headers);
        assert!(answer.contains("quorate_can_lock 1"), "{answer}");
        assert!(!answer.contains("payroll"), "{answer}");
    }
}

#[test]
fn locks_work_when_idle_connections_exceed_limit_for_files() {
    let folder = Folder::new();
    let (agent, addr) = small_agent(&folder);
    let over_tcp = tcp(&addr);
    let over_socket = unix(&agent);
    assert_eq!(status(&over_tcp, "POST /v1/locks/tcp", "localhost", TOKEN), 200);
    assert_eq!(status(&over_socket, "POST /v1/locks/unix", "localhost", ""), 200);

    let _idle: Vec<_> = (0..100).map(|_| (tcp(&addr), unix(&agent))).collect();
    assert_eq!(status(unix(&agent), "POST /v1/locks/a", "localhost", ""), 200);
    assert_eq!(status(tcp(&addr), "POST /v1/locks/b", "localhost", TOKEN), 200);
    wait_until("a warning", || agent.has_printed("connection limit reached"));
    assert!(
        !agent.has_printed("failed to accept"),
        "the agent has run out of files"
    );
    // The oldest connections were not evicted, because they hold locks.
    assert_eq!(agent.count("unix", "holders"), 1);
    over_tcp.set_nonblocking(true).expect("a socket");
    assert!((&over_tcp).read_to_end(&mut Vec::new()).is_err(), "it was closed");
}

#[test]
fn probes_and_socket_work_when_tcp_has_too_many_streams() {
    let folder = Folder::new();
    let (agent, addr) = small_agent(&folder);
    let streams: Vec<_> = (0..12).map(|_| tcp(&addr)).collect();
    for stream in &streams {
        assert_eq!(status(stream, "GET /v1/events", "localhost", TOKEN), 200);
    }
    let ask = |request| status(tcp(&addr), request, "localhost", TOKEN);
    assert_eq!(
        ["GET /v1/events", "POST /v1/locks/a", "GET /livez"].map(ask),
        [429, 429, 200]
    );
    assert_eq!(status(unix(&agent), "POST /v1/locks/b", "localhost", ""), 200);
    drop(streams);
    wait_until("there is room again", || ask("GET /v1/events") == 200);
}

#[test]
fn holder_gets_second_connection_when_streams_have_reached_limit() {
    let folder = Folder::new();
    let (agent, _) = small_agent(&folder);
    let streams: Vec<_> = (0..17).map(|_| unix(&agent)).collect();
    for stream in &streams {
        assert_eq!(status(stream, "GET /v1/events", "localhost", ""), 200);
    }
    // The request of the command takes the last of 18 places.
    let command = agent.lock(&["k", "--", "true"]).status();
    assert!(command.expect("it runs").success());
}

#[test]
fn connection_is_closed_when_request_is_late_or_large() {
    let folder = Folder::new();
    let (agent, addr) = small_agent(&folder);

    let holder = unix(&agent);
    assert_eq!(status(&holder, "POST /v1/locks/held", "localhost", ""), 200);

    let large = format!("X: {}\r\n", "a".repeat(17 << 10));
    assert_eq!(status(unix(&agent), "GET /", "localhost", &large), 431);

    let head = format!("HTTP/1.1\r\nHost: localhost\r\n{TOKEN}");
    let mut clients = Vec::new();
    for (sent, expected) in [
        (String::new(), ""),
        (format!("GET /livez {head}"), ""),
        (format!("GET /livez {head}\r\n"), "\r\n\r\nalive\n"),
        (
            format!("POST /v1/locks/a {head}Content-Length: 2\r\n\r\n{{"),
            "within 10 s",
        ),
    ] {
        let mut over_tcp = tcp(&addr);
        let mut over_socket = unix(&agent);
        over_tcp.write_all(sent.as_bytes()).expect("a request");
        over_socket.write_all(sent.as_bytes()).expect("a request");
        clients.push((over_tcp.chain(over_socket), sent, expected));
    }

    for (mut both, sent, expected) in clients {
        let mut answers = String::new();
        both.read_to_string(&mut answers).expect(&sent);
        assert!(
            answers.matches(expected).count() >= 2 || expected.is_empty(),
            "{answers}"
        );
    }

    assert_eq!(agent.count("held", "holders"), 1);
}

#[test]
fn check_stays_ok_when_datagram_has_unknown_key() {
    let folder = Folder::new();
    let agent = Agent::dev(&folder);
    let check = || {
        let output = quorate().args(["check", "--socket"]).arg(&agent.socket).output();
        output.expect("it runs")
    };
    wait_until("the check passes", || check().status.success());
    let hello = [&[0x71, 1][..], &[0; 44]].concat();
    let outsider = UdpSocket::bind("127.0.0.1:0").expect("a socket");
    outsider
        .send_to(&hello, agent.addr_after("node at "))
        .expect("a datagram");
    wait_until("it has arrived", || agent.has_printed("unknown key"));
    let output = check();
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn errors_hide_key_when_settings_contain_it() {
    let folder = Folder::new();
    let file = folder.path("agent.toml");

    for key in [
        "5f0c1b7e9a3d4c6b8e2f1a0d7c9b5e3f4a6d8c0b2e1f3a5c7d9b0e2f4a6c8d1b",
        "Xwwbfpo9TGuOLxoNfJteP0ptjAsuHzpcfZsOL0psjRs=",
        "Xww+fpo9TGuOLxoNfJteP0pt/AsuHzpcfZsOL0psjRs=",
    ] {
        for text in [
            "key = 'KEY'",
            "key = KEY",
            "keys = [\n'KEY',\n]",
            "security = 'KEY'",
            "max_ttl = 'KEY'",
            "max_ttl = 3 # KEY",
            "key_file = 'KEY'",
            "KEY",
        ] {
            fs::write(&file, text.replace("KEY", key)).expect("a file");

            for command in ["agent", "doctor"] {
                let mut run = quorate();
                run.args([command, "--config"]).arg(&file);
                let output = run.arg("--socket").arg(folder.path("agent.sock")).output();
                let output = output.expect("it runs");

                let printed = String::from_utf8([output.stdout, output.stderr].concat()).expect("UTF-8");
                assert!(
                    !output.status.success() && !printed.contains(&key[5..20]),
                    "{printed}"
                );
            }
        }
    }
}

#[test]
fn socket_is_never_open_to_others_when_umask_is_0() {
    let folder = Folder::new();
    for _ in 0..10 {
        let agent = Agent::start_with(quorate_after("umask 0"), folder.path("agent.sock"), &["--dev"]);
        let start = std::time::Instant::now();
        while !agent.has_printed("node at ") {
            assert!(start.elapsed() < TIMEOUT, "the agent has not started");
            let files = fs::read_dir(&folder.0).expect("a folder");
            for file in files.filter_map(|file| file.ok()?.metadata().ok()) {
                assert_eq!(file.permissions().mode() & 0o077, 0);
            }
        }
    }
}
