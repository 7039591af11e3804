//! Settings as people type them, and odd text in the command's output.

use super::agent::{Agent, Folder, quorate, wait_until};
use std::fs;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::process::Command;

/// Text that colours the terminal, forges a line and reverses what follows.
const ODD: &str = "\u{1b}[31m\nFORGED\r\u{202e}";

/// Runs a command that must fail, and returns its errors.
fn failure(command: &mut Command) -> String {
    let output = command.output().expect("it runs");
    assert!(!output.status.success(), "{output:?}");
    String::from_utf8(output.stderr).expect("UTF-8")
}

/// Starts an agent that must refuse its settings, and returns its error.
fn refusal(folder: &Folder, mut command: Command, args: &[&str]) -> String {
    command.env("QUORATE_BIND", "127.0.0.1:0");
    let mut agent = Agent::start_with(command, folder.path("refused.sock"), args);

    let error = agent.addr_after("ERROR");
    assert!(!agent.child.wait().expect("it exits").success());
    error
}

#[test]
fn agent_reads_variables_with_line_ends_and_ignores_empty_ones() {
    let folder = Folder::new();
    let key = folder.path("key");
    fs::write(&key, format!("\u{feff}{}\r\n", "ab".repeat(32))).expect("a key file");

    let mut command = quorate();
    command.env("QUORATE_KEY_FILE", format!("{}\n", key.display()));
    command.env("QUORATE_BIND", "127.0.0.1:0\n");
    command.env("QUORATE_CLUSTER_SIZE", "3\n");
    command.env("QUORATE_ROLE", "");
    let agent = Agent::start_with(command, folder.path("agent.sock"), &[]);
    agent.addr_after("node at ");

    // If the empty variable counted as a choice of role, the agent would be one voter too many.
    assert!(agent.has_printed("role=observer"));

    let mut status = quorate();
    status.arg("status");
    status.env("QUORATE_SOCKET", format!("{}\n", agent.socket.display()));
    let output = status.output().expect("it runs");
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn empty_socket_variable_leaves_the_choice_to_the_file() {
    let folder = Folder::new();
    let agent = Agent::dev(&folder);
    let file = folder.path("agent.toml");
    fs::write(&file, format!("socket = {:?}", agent.socket)).expect("a file");

    let mut doctor = quorate();
    doctor
        .args(["doctor", "--bind=127.0.0.1:0", "--config"])
        .arg(&file);
    let output = doctor.env("QUORATE_SOCKET", "").output().expect("it runs");
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(text.contains("the cluster can grant locks"), "{output:?}");
}

#[test]
fn agent_names_the_newline_in_its_witness_url() {
    let folder = Folder::new();
    let mut command = quorate();
    command.env("QUORATE_INSECURE", "true");
    command.env(
        "QUORATE_WITNESS",
        format!("file:{}\n", folder.path("witness").display()),
    );

    let error = refusal(&folder, command, &[]);
    assert!(error.contains("a newline at its end"), "{error}");
}

#[test]
fn misspelt_variable_does_not_leave_the_agent_in_the_dev_mode_of_its_file() {
    let folder = Folder::new();
    let file = folder.path("agent.toml");
    fs::write(&file, "dev = true").expect("a file");

    let mut command = quorate();
    command.env("QUORATE_CLUSTERSIZE", "3");
    let error = refusal(&folder, command, &["--config", file.to_str().expect("UTF-8")]);
    assert!(error.contains("--dev cannot be combined"), "{error}");
}

#[test]
fn http_port_without_an_address_accepts_ipv4() {
    let folder = Folder::new();
    let agent = Agent::start(folder.path("agent.sock"), &["--dev", "--http=:0"]);
    let addr: SocketAddr = agent.addr_after("http://").parse().expect("an address");

    assert!(addr.ip().is_unspecified(), "{addr}");
    TcpStream::connect((Ipv4Addr::LOCALHOST, addr.port())).expect("the agent listens");
}

#[test]
fn errors_and_log_have_no_control_characters() {
    let folder = Folder::new();
    let shown = "\u{fffd}FORGED\u{fffd}\u{fffd}";
    let socket = folder.path(ODD);

    let error = failure(quorate().arg("status").arg("--socket").arg(&socket));
    assert!(error.contains(shown), "{error:?}");

    let agent = Agent::start(socket, &["--dev"]);
    wait_until("the agent has logged its socket", || agent.has_printed("FORGED"));
    assert!(agent.has_printed(shown));
}
