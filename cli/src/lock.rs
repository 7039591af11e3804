//! `quorate lock`: runs a command while an agent holds a lock for it.
//!
//! The command inherits the connection to the agent, as a child of flock(1) inherits the lock file. So the lock stays held
//! until the last process has ended that can still work under it, also if this one is killed.

mod command;
mod groups;
mod lease;
mod supervisor;
mod wait;

use crate::client::{self, Client, Lines, Problem};
use crate::output::note;
use anyhow::{Context as _, ensure};
use clap::Args;
use command::End;
use hyper::Method;
use lease::{Lease, Line, now_ms};
use quorate::ReleaseError;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::ffi::OsString;
use std::io::ErrorKind;
use std::os::fd::AsFd as _;
use std::process::ExitCode;
use std::time::Duration;
use supervisor::Supervisor;

// Exit codes, as in sysexits.h where it has one.
const HELD: u8 = 1;
const USAGE: u8 = 64;
const UNAVAILABLE: u8 = 69;
const LOST: u8 = 75;
const NOT_EXECUTABLE: u8 = 126;
const NOT_FOUND: u8 = 127;

/// Maximum time for an answer of the agent, besides the time in the queue. It may have to wait for a quorum.
const ANSWER: Duration = Duration::from_secs(15);
/// Maximum time for the answer to a release. Without a quorum, the agent answers after its `message_timeout` (5 s).
const RELEASE: Duration = Duration::from_secs(7);
/// Number of leases in a row that are too short for the command, after which the command is not started.
const MAX_SHORT_LEASES: u32 = 5;

#[derive(Debug, Args)]
#[command(
    after_help = "Exits with the code of the command (128 + n if signal n has ended it), or with:
  1    another holder kept the lock
  64   wrong arguments
  69   no agent, no quorum, or leases that are too short
  75   the lock was lost
  126  the command cannot be executed
  127  the command was not found"
)]
pub(crate) struct Lock {
    /// Take the lock only if it is free.
    #[arg(long = "try", conflicts_with = "wait")]
    try_once: bool,
    /// Wait at most this long for other holders. Default: no limit.
    #[arg(long, value_name = "TIME", value_parser = quorate::config::parse_duration)]
    wait: Option<Duration>,
    /// Length of the lease: others wait this long if this machine dies. At least three times --kill-after.
    #[arg(long, value_name = "TIME", default_value = "15s", value_parser = quorate::config::parse_duration)]
    ttl: Duration,
    /// Share the lock with other commands that use --shared.
    #[arg(long, conflicts_with = "units")]
    shared: bool,
    /// Take this number of the units of a semaphore.
    #[arg(long, value_name = "N", requires = "capacity")]
    units: Option<u32>,
    /// Number of units of the semaphore. The same for all commands.
    #[arg(long, value_name = "M", requires = "units")]
    capacity: Option<u32>,
    /// Reaction to the loss of the lock.
    #[arg(long, value_enum, default_value = "term")]
    on_lost: OnLost,
    /// Time between SIGTERM and SIGKILL.
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = quorate::config::parse_duration)]
    kill_after: Duration,
    /// Exit code if another holder kept the lock.
    #[arg(short = 'E', long, value_name = "CODE", default_value_t = HELD)]
    conflict_exit_code: u8,
    #[command(flatten)]
    client: Client,
    /// Name of the lock.
    key: String,
    /// The command and its arguments. No shell is involved.
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum OnLost {
    /// Send SIGTERM, and SIGKILL after --kill-after.
    Term,
    /// Send SIGKILL.
    Kill,
    /// Let it run. The exit code is its own.
    Ignore,
}

/// The request for a lock. The agent has the defaults.
#[derive(Debug, Serialize)]
struct Request {
    now_ms: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    wait_ms: Option<u64>,
    ttl_ms: u64,
    mode: serde_json::Value,
    metadata: serde_json::Value,
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Runs the command under the lock, and returns the exit code.
pub(crate) fn run(args: &Lock) -> ExitCode {
    if args.ttl < args.kill_after * 3 {
        let (ttl, least) = (args.ttl, args.kill_after * 3);
        note(format_args!(
            "quorate: --ttl is {ttl:?}; it must be at least three times --kill-after, {least:?}"
        ));
        return USAGE.into();
    }
    match client::block_on(hold(args)) {
        Ok(End::Code(code)) => code.into(),
        Ok(End::Signal(signal)) => command::die_of(signal),
        Err(error) => {
            note(format_args!("quorate: {error:#}"));
            exit_code(&error, args).into()
        }
    }
}

fn exit_code(error: &anyhow::Error, args: &Lock) -> u8 {
    if let Some(error) = error.downcast_ref::<std::io::Error>() {
        return match error.kind() {
            ErrorKind::NotFound => NOT_FOUND,
            _ => NOT_EXECUTABLE,
        };
    }
    match error.downcast_ref::<Problem>().map(Problem::kind) {
        Some("held") => args.conflict_exit_code,
        Some("bad-request" | "other-mode") => USAGE,
        _ => UNAVAILABLE,
    }
}

impl Lock {
    fn request(&self) -> Request {
        let mode = match (self.shared, self.units, self.capacity) {
            (true, ..) => "shared".into(),
            (_, Some(units), Some(capacity)) => json!({ "units": units, "capacity": capacity }),
            _ => "exclusive".into(),
        };
        // The arguments of a command can contain secrets.
        let command = self
            .command
            .first()
            .map(|name| name.to_string_lossy().chars().take(60).collect());
        let command: String = command.unwrap_or_default();
        Request {
            now_ms: now_ms(),
            wait_ms: if self.try_once {
                Some(0)
            } else {
                self.wait.map(millis)
            },
            ttl_ms: millis(self.ttl),
            mode,
            metadata: json!({ "command": command, "pid": std::process::id().to_string() }),
        }
    }
}

/// Waits for a lease that leaves enough time to stop the command. The first lease after a wait is short, and with a
/// witness no lease is longer than the `max_ttl` of the coordinator.
async fn await_long_lease(lease: &mut Lease, lines: &mut Lines) -> anyhow::Result<()> {
    let mut short_leases = 0;
    loop {
        let (left, needed) = lease.left_and_needed(now_ms());
        if left >= needed {
            return Ok(());
        }
        short_leases += 1;
        ensure!(
            short_leases < MAX_SHORT_LEASES,
            "the cluster gives leases of only {left} ms, and the command needs {needed} ms: lower --kill-after, or raise max_ttl on all replicas"
        );
        let line: Line = lines.next().await?.context("the agent has ended")?;
        ensure!(
            line.deadline_ms.is_some() && line.event != "stop",
            "the lock was lost before the command has started"
        );
        lease.update(&line);
    }
}

/// The answer of the agent to a release.
#[derive(Deserialize)]
struct Released {
    confirmed: bool,
}

async fn hold(args: &Lock) -> anyhow::Result<End> {
    let client = &args.client;
    let stream = client.connect()?;
    let connection = stream.as_fd().try_clone_to_owned()?;
    let path = format!("/v1/locks/{}", client::encode(&args.key));
    let request = args.request();
    let body = serde_json::to_vec(&request)?;
    let limit = request.wait_ms.map(|wait| Duration::from_millis(wait) + ANSWER);
    let response = tokio::select! {
        response = client::send(stream, Method::POST, &path, body.into()) => response?,
        never = wait::report(client, &path, &args.key) => match never {},
        () = tokio::time::sleep(limit.unwrap_or_default()), if limit.is_some() => {
            anyhow::bail!("the agent has not answered in time: check whether it is paused")
        }
    };
    let mut lines = Lines::new(response);
    let granted: Line = lines.next().await?.context("the agent has ended")?;
    if let Some(warning) = &granted.warning {
        note(format_args!("quorate: {warning}"));
    }
    let mut lease = Lease::new(&granted, args);
    let lease_path = format!("/v1/leases/{}", granted.token);
    let release = || tokio::time::timeout(RELEASE, client.read(Method::DELETE, &lease_path));
    if let Err(error) = await_long_lease(&mut lease, &mut lines).await {
        let _ = release().await;
        return Err(error);
    }
    // The connection stays open until the release, because its end would free the lock without a confirmation.
    let mut supervisor = Supervisor::start(args, client.clone(), lease, lines, connection)?;
    let end = supervisor.run().await?;

    // No process of the command is left. If the agent has ended, the lock is free when its lease ends.
    let lost = match release().await {
        Ok(Ok(answer)) => {
            if let Ok(Released { confirmed: false }) = client::parse(&answer) {
                note(format_args!("quorate: {}", ReleaseError::Unconfirmed));
            }
            false
        }
        Ok(Err(error)) if error.downcast_ref::<Problem>().map(Problem::kind) == Some("lost") => true,
        // The agent does not answer, or has forgotten the lease.
        _ => end.late,
    };
    Ok(match end {
        _ if args.on_lost == OnLost::Ignore => end.command,
        _ if end.lost || lost => End::Code(LOST),
        _ => end.command,
    })
}
