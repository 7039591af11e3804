//! `quorate lock` with one agent.

use crate::agent::{Agent, Folder, quorate, send_signal, wait_until};
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Command, Stdio};

/// Runs a command and returns its exit code, or minus the signal that ended it.
fn code(command: &mut Command) -> i32 {
    let output = command.output().expect("it runs");
    let status = output.status;
    status
        .code()
        .or(status.signal().map(|signal| -signal))
        .expect("it has ended")
}

#[test]
fn each_exit_code_has_its_cause() {
    let folder = Folder::new();
    let agent = Agent::dev(&folder);

    // One of three voters, so it never has a quorum.
    let key = folder.path("key");
    std::fs::write(&key, "11".repeat(32)).expect("a key file");
    let key = key.to_str().expect("UTF-8");
    let options = [
        "--eligible",
        "--cluster-size",
        "3",
        "--bind",
        "127.0.0.1:0",
        "--key-file",
        key,
    ];
    let lonely = Agent::start(folder.path("lonely.sock"), &options);
    lonely.addr_after("node at ");

    let mut holder = agent
        .lock(&["held", "--", "sleep", "1000"])
        .spawn()
        .expect("a holder");
    wait_until("the lock is held", || agent.count("held", "holders") == 1);

    let mut nobody = quorate();
    nobody
        .arg("lock")
        .arg("--socket")
        .arg(folder.path("none"))
        .args(["k", "--", "true"]);

    let revoked = || {
        let run = agent
            .lock(&["revoked", "--", "sh", "-c", "touch started; exec sleep 1000"])
            .current_dir(&folder.0)
            .stderr(Stdio::null())
            .spawn();
        let mut run = run.expect("a holder");
        wait_until("the command runs", || folder.path("started").exists());

        let info = agent.request("GET", "/v1/locks/revoked", "");
        let token = info
            .split("\"token\":\"")
            .nth(1)
            .and_then(|rest| rest.split('"').next());
        let path = format!("/v1/locks/revoked?token={}", token.expect("a holder has a token"));
        assert!(agent.request("DELETE", &path, "").starts_with("HTTP/1.1 200"));
        run.wait().expect("it ends").code().expect("no signal")
    };

    for (found, expected, cause) in [
        (
            code(&mut agent.lock(&["k", "--", "true"])),
            0,
            "the code of the command",
        ),
        (
            code(&mut agent.lock(&["k", "--", "sh", "-c", "exit 7"])),
            7,
            "the code of the command",
        ),
        (
            code(&mut agent.lock(&["k", "--", "sh", "-c", "kill -TERM $$"])),
            143,
            "128 + the signal of the command",
        ),
        (
            code(&mut agent.lock(&["k", "--", "sh", "-c", "kill -INT $$"])),
            -2,
            "the command has died of Ctrl-C",
        ),
        (
            code(&mut agent.lock(&["--try", "held", "--", "true"])),
            1,
            "another holder, --try",
        ),
        (
            code(&mut agent.lock(&["--wait", "100ms", "held", "--", "true"])),
            1,
            "another holder, --wait",
        ),
        (
            code(&mut agent.lock(&["--try", "-E", "9", "held", "--", "true"])),
            9,
            "another holder, -E 9",
        ),
        (code(&mut agent.lock(&["k"])), 64, "no command"),
        (
            code(&mut agent.lock(&["--ttl", "5s", "--kill-after", "2s", "k", "--", "true"])),
            64,
            "a ttl that is too short for --kill-after",
        ),
        (code(&mut agent.lock(&["", "--", "true"])), 64, "an empty key"),
        (code(&mut nobody), 69, "no agent"),
        (
            code(&mut lonely.lock(&["--try", "k", "--", "true"])),
            69,
            "no quorum",
        ),
        (revoked(), 75, "the lock was revoked"),
        (
            code(&mut agent.lock(&["k", "--", "/etc/passwd"])),
            126,
            "not executable",
        ),
        (code(&mut agent.lock(&["k", "--", "/nowhere"])), 127, "not found"),
    ] {
        println!("{found:>4}  {cause}");
        assert_eq!(found, expected, "{cause}");
    }

    send_signal("TERM", holder.id().to_string());
    holder.wait().expect("it ends");
}

#[test]
fn signals_are_forwarded_and_environment_names_lock() {
    let folder = Folder::new();
    let agent = Agent::dev(&folder);
    let ready = folder.path("ready");
    let script = format!(
        "trap 'exit 42' USR1; test \"$QUORATE_LOCK_KEY\" = a/b && test -n \"$QUORATE_LOCK_TOKEN\" && touch {}; \
         while :; do sleep 0.05; done",
        ready.display()
    );
    let mut run = agent
        .lock(&["a/b", "--", "sh", "-c", &script])
        .spawn()
        .expect("a holder");
    wait_until("the command runs", || ready.exists());
    send_signal("USR1", run.id().to_string());
    assert_eq!(run.wait().expect("it ends").code(), Some(42));
}

#[test]
fn command_does_not_get_secrets_of_agent() {
    let folder = Folder::new();
    let agent = Agent::dev(&folder);
    let script = r#"echo "${QUORATE_KEY-unset} ${QUORATE_WITNESS-unset} $PGPASSWORD""#;

    for subcommand in ["lock", "once"] {
        let mut command = quorate();
        command.args([subcommand, subcommand, "--", "sh", "-c", script]);
        command.env("QUORATE_SOCKET", &agent.socket);
        command.env("QUORATE_KEY", "ab".repeat(32));
        command.env("QUORATE_WITNESS", "postgres://me:secret@db/shop?row=a");
        // This one may be meant for the command, as with `pg_dump`.
        command.env("PGPASSWORD", "kept");

        let output = command.output().expect("it ends");
        assert_eq!(String::from_utf8_lossy(&output.stdout), "unset unset kept\n");
    }
}

#[test]
fn interactive_shell_can_stop_and_continue_command() {
    let folder = Folder::new();
    let agent = Agent::dev(&folder);
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/lock/terminal.py");
    let mut python = Command::new("python3");
    python
        .arg(script)
        .arg(env!("CARGO_BIN_EXE_quorate"))
        .arg(&agent.socket);
    assert!(python.status().expect("python3").success());
}
