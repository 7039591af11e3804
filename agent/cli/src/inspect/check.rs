//! `quorate check`: a plugin for monitoring systems (Nagios, Icinga, Checkmk).

use super::{failures, summary};
use crate::client::Client;
use crate::client::answers::{ConsensusProblem, Status};
use anyhow::Context as _;
use clap::Args;
use std::io::{self, Write as _};
use std::process::ExitCode;
use std::time::Duration;

/// An agent that does not answer within this time counts as missing.
const TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Args)]
pub(crate) struct Check {
    /// Check only whether this agent can take locks, and ignore all warnings, such as a failing job. Use this
    /// to wait for an agent after starting it.
    #[arg(long)]
    ready: bool,
    #[command(flatten)]
    client: Client,
}

/// The result of a check. The discriminants are the exit codes that monitoring systems expect.
#[derive(Clone, Copy, Debug)]
enum Severity {
    Ok = 0,
    Warning = 1,
    Critical = 2,
    Unknown = 3,
}

impl Severity {
    const fn name(self) -> &'static str {
        match self {
            Self::Ok => "OK",
            Self::Warning => "WARNING",
            Self::Critical => "CRITICAL",
            Self::Unknown => "UNKNOWN",
        }
    }
}

pub(super) async fn run(args: &Check) -> anyhow::Result<ExitCode> {
    let (severity, text) = match status(&args.client).await {
        Ok(status) if args.ready && status.ready => (Severity::Ok, summary(&status)),
        Ok(mut status) => {
            let failing = failures::warnings(&args.client, &status).await;
            status.warnings.extend(failing);
            (severity(&status), describe(&status))
        }
        Err(error) => (Severity::Unknown, format!("{error:#}")),
    };

    // Monitoring systems read everything after a vertical bar as performance data.
    let text = text.replace('|', "\u{a6}");
    writeln!(io::stdout(), "{}: {text}", severity.name())?;
    Ok(ExitCode::from(severity as u8))
}

/// Reads the agent's status, with a timeout.
pub(super) async fn status(client: &Client) -> anyhow::Result<Status> {
    let status = tokio::time::timeout(TIMEOUT, client.get("/v1/status")).await;
    status.context("the agent did not respond within 5 s")?
}

fn severity(status: &Status) -> Severity {
    // A shutdown is not critical, because the operator asked for it.
    if status.draining || status.health.leaving {
        return Severity::Warning;
    }
    if status.health.lock_mode.to_string() == "off" {
        return Severity::Critical;
    }

    // With a witness, a cluster has no quorum while it waits for earlier leases to expire.
    let problem = status.health.problem.as_ref();
    if matches!(problem, Some(ConsensusProblem::Grace)) && status.status.quorum_size == 0 {
        return Severity::Warning;
    }
    if !status.health.has_quorum {
        return Severity::Critical;
    }

    let blocks_locks = problem.is_some_and(ConsensusProblem::blocks_locks);
    match problem {
        Some(ConsensusProblem::Lasting(_)) => Severity::Critical,
        Some(ConsensusProblem::WitnessFails { .. }) if blocks_locks => Severity::Critical,
        // The agent knows of nothing that blocks locks, but gets no answer from the coordinator.
        _ if !status.ready && !blocks_locks => Severity::Critical,
        None if status.warnings.is_empty() => Severity::Ok,
        _ => Severity::Warning,
    }
}

fn describe(status: &Status) -> String {
    if status.warnings.is_empty() {
        return summary(status);
    }
    let warnings: Vec<_> = status.warnings.iter().map(ToString::to_string).collect();
    warnings.join("; ")
}
