//! A command that runs under a lock, and its flags.

use super::lease::now_ms;
use super::millis;
use crate::client::{self, Client};
use clap::Args;
use serde_json::Value;
use std::ffi::{OsStr, OsString};
use std::time::Duration;

/// The lease that an agent chooses if its settings are the defaults.
pub(super) const USUAL_TTL: Duration = Duration::from_secs(15);
/// The default of `--kill-after`, if the lease is long enough.
const KILL_AFTER: Duration = Duration::from_secs(5);
/// How long this process has to confirm a grant, in milliseconds. A paused waiter blocks the lock for this
/// long.
const CONFIRM_MS: u64 = 4000;

/// A command, the name of its lock, and how it is stopped.
#[derive(Clone, Debug, Args)]
pub(crate) struct Job {
    /// Lease duration, which is how long others have to wait if this machine dies. Default: the agent's
    /// lock_ttl, which is 15s, or max_ttl if that is less.
    #[arg(long, value_name = "TIME", value_parser = quorate_core::internal::parse_duration)]
    ttl: Option<Duration>,
    /// What to do with the command if the lock is lost.
    #[arg(long, value_enum, default_value = "term", ignore_case = true)]
    pub(super) on_lost: OnLost,
    /// Time between SIGTERM and SIGKILL when the lock is lost, at most a third of --ttl. Default: 5s, or a
    /// third of --ttl if that is less.
    #[arg(long, value_name = "TIME", value_parser = quorate_core::internal::parse_duration)]
    kill_after: Option<Duration>,
    /// Stop the command if it runs for longer than this (SIGTERM, then SIGKILL after --kill-after), and exit
    /// with 124. Default: no limit.
    #[arg(long, value_name = "TIME", value_parser = quorate_core::internal::parse_duration)]
    pub(super) timeout: Option<Duration>,
    /// Print only errors, and nothing about waiting or other holders.
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Whether the reasons for a wait are left out, even without `quiet`.
    #[arg(skip)]
    pub(super) waits_silently: bool,
    /// Whether the command is a job's run, which another host repeats if this one is asked to stop.
    #[arg(skip)]
    pub(super) is_run: bool,
    /// Whether the lock is passed on to a waiter that only records a finished run.
    #[arg(skip)]
    pub(super) gives_way: bool,
    #[command(flatten)]
    pub(crate) client: Client,
    /// Name of the lock.
    pub(crate) key: String,
    /// Command to run, and its arguments. It is not passed to a shell.
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum OnLost {
    /// Send SIGTERM, then SIGKILL after --kill-after.
    Term,
    /// Send SIGKILL.
    Kill,
    /// Let the command keep running, and exit with its exit code.
    Ignore,
}

impl Job {
    /// Returns the time between SIGTERM and SIGKILL for a lease of this length.
    pub(super) fn kill_after(&self, ttl: Duration) -> Duration {
        self.kill_after.unwrap_or(KILL_AFTER.min(ttl / 3))
    }

    pub(super) const fn reports_wait(&self) -> bool {
        !self.quiet && !self.waits_silently
    }

    /// Checks that the flags are consistent.
    pub(super) fn check(&self) -> Result<(), String> {
        // If the agent chooses a lease that is too short, that shows once the lock is granted.
        let ttl = self.ttl.unwrap_or(USUAL_TTL);
        let kill_after = self.kill_after(ttl);
        if kill_after <= ttl / 3 {
            return Ok(());
        }

        Err(format!(
            "--kill-after must be at most a third of --ttl ({ttl:?}), got {kill_after:?}"
        ))
    }

    pub(super) fn program_and_arguments(&self) -> (&OsStr, &[OsString]) {
        match self.command.split_first() {
            Some((program, arguments)) => (program, arguments),
            None => (OsStr::new(""), &[]),
        }
    }

    /// Returns the lock's URL path.
    pub(super) fn path(&self) -> String {
        format!("/v1/locks/{}", client::encode(&self.key))
    }

    /// Returns the body of the lock request: the `fields` object, plus the fields that all requests have.
    pub(super) fn request(&self, mut fields: Value, wait_ms: Option<u64>) -> Value {
        // Publish only the program's name, because its arguments can contain secrets.
        let (program, _) = self.program_and_arguments();
        let program: String = program.to_string_lossy().chars().take(60).collect();
        fields["metadata"]["command"] = program.into();
        fields["metadata"]["pid"] = std::process::id().to_string().into();

        fields["ttl_ms"] = self.ttl.map(millis).into();
        fields["confirm_ms"] = CONFIRM_MS.into();
        fields["wait_ms"] = wait_ms.into();
        fields["now_ms"] = now_ms().into();
        fields
    }
}
