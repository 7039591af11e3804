//! `quorate check`: a plugin for monitoring systems (Nagios, Icinga, Checkmk).

use super::summary;
use crate::client::Client;
use crate::client::answers::{Problem, Status};
use anyhow::Context as _;
use std::io::{self, Write as _};
use std::process::ExitCode;
use std::time::Duration;

/// An agent that does not answer in this time counts as missing.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Exit codes of plugins, and their names.
const OK: (u8, &str) = (0, "OK");
const WARNING: (u8, &str) = (1, "WARNING");
const CRITICAL: (u8, &str) = (2, "CRITICAL");
const UNKNOWN: (u8, &str) = (3, "UNKNOWN");

pub(super) async fn run(client: &Client) -> anyhow::Result<ExitCode> {
    let ((code, name), text) = match status(client).await {
        Ok(status) => (severity(&status), describe(&status)),
        Err(error) => (UNKNOWN, format!("{error:#}")),
    };
    writeln!(io::stdout(), "{name}: {text}")?;
    Ok(code.into())
}

/// Reads the status of the agent, within a limited time.
pub(super) async fn status(client: &Client) -> anyhow::Result<Status> {
    let status = tokio::time::timeout(TIMEOUT, client.get("/v1/status")).await;
    status.context("the agent has not answered within 5 s")?
}

fn severity(status: &Status) -> (u8, &'static str) {
    match &status.health.problem {
        // The operator has asked for this.
        _ if status.draining || status.health.leaving => WARNING,
        _ if status.health.lock_mode.to_string() == "off" => CRITICAL,
        // With a witness, a cluster has no quorum while it waits for earlier leases.
        Some(Problem::Grace) if status.status.quorum_size == 0 => WARNING,
        _ if !status.health.has_quorum => CRITICAL,
        Some(Problem::Lasting(_)) => CRITICAL,
        Some(problem @ Problem::WitnessFails { .. }) if problem.blocks_locks() => CRITICAL,
        // The agent knows of no problem, but gets no answer from the coordinator.
        problem if !status.ready && !problem.as_ref().is_some_and(Problem::blocks_locks) => CRITICAL,
        None if status.warnings.is_empty() => OK,
        _ => WARNING,
    }
}

fn describe(status: &Status) -> String {
    if status.warnings.is_empty() {
        return summary(status);
    }
    let warnings: Vec<_> = status.warnings.iter().map(ToString::to_string).collect();
    warnings.join("; ")
}
