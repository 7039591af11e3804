//! Runs the test as the init process of new PID, mount and network namespaces.
//!
//! When that process exits, the kernel kills all the others and removes their networks and mounts. It also
//! exits when its stdin, a pipe from the launcher, is closed, so even SIGKILL leaves nothing behind.

use super::{Args, ERROR, INTERRUPTED, network, note, write};
use anyhow::{Context as _, bail, ensure};
use serde_json::{Value, json};
use signal_hook::consts::{SIGINT, SIGTERM};
use std::io::{self, Read as _, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{env, fs, thread};

const MOUNT_RUN: [&str; 4] = ["-t", "tmpfs", "chaos", "/run"];
static IS_INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// Re-executes this program inside the sandbox, and returns its exit code.
pub(super) fn launch(args: &Args) -> anyhow::Result<u8> {
    require("unshare", "util-linux")?;
    let probe = |as_user| execute(unshare(as_user).arg("mount").args(MOUNT_RUN)).map(|()| as_user);
    let as_user = match probe(false).or_else(|_| probe(true)) {
        Ok(as_user) => as_user,
        Err(error) => {
            let reason = format!(
                "namespaces are not permitted here; run as root, or allow user namespaces ({error:#})"
            );
            note(format_args!("skipped: {reason}"));
            if args.json {
                writeln!(io::stdout(), "{}", json!({"result": "skipped", "reason": reason}))?;
            }
            return Ok(crate::SKIPPED);
        }
    };

    require("nsenter", "util-linux")?;
    require("ip", "iproute2")?;
    require("nft", "nftables")?;
    fs::create_dir_all(&args.output).with_context(|| format!("--output {}", args.output.display()))?;
    let quorate = args.quorate.clone().map_or_else(build_quorate, Ok)?;
    execute(Command::new(&quorate).args(["agent", "--help"]))
        .with_context(|| format!("--quorate {} must be the `quorate` command", quorate.display()))?;

    let signalled = Arc::new(AtomicBool::new(false));
    for signal in [SIGINT, SIGTERM] {
        signal_hook::flag::register_conditional_shutdown(signal, INTERRUPTED.into(), signalled.clone())?;
        signal_hook::flag::register(signal, signalled.clone())?;
    }

    let mut child = unshare(as_user)
        .arg(env::current_exe()?)
        .args(["--inside", "--seed", &args.seed.to_string(), "--quorate"])
        .arg(quorate)
        .args(env::args_os().skip(1))
        .stdin(Stdio::piped())
        // Ctrl-C must not reach the nodes.
        .process_group(0)
        .spawn()?;

    let mut pipe = child.stdin.take().context("the sandbox has no stdin")?;
    while child.try_wait()?.is_none() {
        if signalled.load(Ordering::Relaxed) {
            note("finishing this fault and checking the run; signal again to exit immediately");
            // This fails only if the run has just ended.
            let _ = pipe.write_all(b"\n");
            break;
        }
        thread::sleep(Duration::from_millis(100));
    }

    let status = child.wait()?;
    let code = status
        .code()
        .with_context(|| format!("the sandbox exited with {status}"))?;
    Ok(code.try_into().unwrap_or(ERROR))
}

/// Gives the sandbox its own `/run` and DNS server, and makes it exit when the launcher does.
pub(super) fn prepare() -> anyhow::Result<()> {
    ensure!(std::process::id() == 1, "--inside is only for internal use");

    // The launcher writes a byte to interrupt the run. The pipe closes when the launcher exits.
    thread::spawn(|| {
        while io::stdin().read_exact(&mut [0]).is_ok() {
            IS_INTERRUPTED.store(true, Ordering::Relaxed);
        }
        std::process::exit(INTERRUPTED.into())
    });

    let resolver = fs::canonicalize("/etc/resolv.conf").context("cannot find /etc/resolv.conf")?;
    execute(tool("mount").args(MOUNT_RUN))?;
    let settings = format!(
        "nameserver {}\noptions timeout:2 attempts:1\n",
        network::NAME_SERVER
    );

    // With systemd, the file is a link into `/run`.
    if let Some(folder) = resolver.parent().filter(|folder| folder.starts_with("/run")) {
        fs::create_dir_all(folder)?;
        return write(&resolver, settings);
    }

    let own = Path::new("/run/resolv.conf");
    write(own, settings)?;
    execute(tool("mount").arg("--bind").arg(own).arg(resolver))
}

pub(super) fn is_interrupted() -> bool {
    IS_INTERRUPTED.load(Ordering::Relaxed)
}

/// Returns a command that is also looked up in the `sbin` directories.
pub(super) fn tool(name: &str) -> Command {
    let mut path = env::var_os("PATH").unwrap_or_else(|| "/usr/bin:/bin".into());
    path.push(":/usr/sbin:/sbin");
    let mut command = Command::new(name);
    command.env("PATH", path);
    command
}

/// Runs a command to completion, and fails unless it succeeds.
pub(super) fn execute(command: &mut Command) -> anyhow::Result<()> {
    let name = command.get_program().display().to_string();
    let output = command
        .output()
        .with_context(|| format!("failed to run `{name}`"))?;
    let message = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "`{name}` failed: {}", message.trim());
    Ok(())
}

fn require(name: &str, package: &str) -> anyhow::Result<()> {
    execute(tool(name).arg("-V")).with_context(|| format!("the {package} package must be installed"))
}

fn unshare(as_user: bool) -> Command {
    let mut command = tool("unshare");
    command.args(as_user.then_some("--map-root-user"));
    command.args(["--net", "--mount", "--pid", "--fork", "--kill-child"]);
    command
}

/// Builds the `quorate` binary from the same source tree and with the same profile as this program.
fn build_quorate() -> anyhow::Result<PathBuf> {
    const FAILED: &str = "failed to build `quorate`; pass an existing binary with --quorate";
    let mut cargo = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo.args([
        "build",
        "--message-format=json-render-diagnostics",
        "--manifest-path",
    ]);
    cargo.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/../../agent/cli/Cargo.toml"));
    cargo.args((!cfg!(debug_assertions)).then_some("--release"));

    // `cargo run` sets these, and build scripts that watch them would rerun every time.
    remove_variables(&mut cargo, "CARGO_PKG_");
    remove_variables(&mut cargo, "CARGO_MANIFEST_");

    let output = cargo.stderr(Stdio::inherit()).output().context(FAILED)?;
    ensure!(output.status.success(), FAILED);

    for message in serde_json::Deserializer::from_slice(&output.stdout).into_iter::<Value>() {
        let message = message.context(FAILED)?;
        if let Some(path) = message["executable"]
            .as_str()
            .filter(|path| path.ends_with("/quorate"))
        {
            return Ok(path.into());
        }
    }
    bail!(FAILED)
}

/// Keeps a command from inheriting the environment variables that begin with `prefix`.
pub(super) fn remove_variables(command: &mut Command, prefix: &str) {
    for (name, _) in env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with(prefix)) {
        command.env_remove(name);
    }
}
