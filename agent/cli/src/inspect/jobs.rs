//! `quorate jobs`.

use super::View;
use super::table::Table;
use crate::client::answers::{Text, describe_duration};
use crate::client::{encode, parse};
use clap::{Args, Subcommand};
use hyper::Method;
use serde::Deserialize;
use std::io::{self, Write as _};

#[derive(Debug, Args)]
pub(crate) struct Jobs {
    #[command(flatten)]
    view: View,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List each job's last run and its outcome (default).
    Ls {
        /// Only list keys with this prefix.
        #[arg(default_value = "")]
        prefix: String,
    },
    /// Remove a job's record, so that its last run can be repeated. Fails if the job is running.
    Rm {
        /// Name of the job.
        key: String,
    },
}

/// The last attempt at a run of a job.
#[derive(Debug, Deserialize)]
struct Record {
    key: Text,
    due: Text,
    outcome: Text,
    host: Option<Text>,
    took_ms: Option<u64>,
}

pub(super) async fn run(args: &Jobs) -> anyhow::Result<()> {
    let view = &args.view;
    match &args.command {
        None => list(view, "").await,
        Some(Command::Ls { prefix }) => list(view, prefix).await,
        Some(Command::Rm { key }) => remove(view, key).await,
    }
}

async fn list(view: &View, prefix: &str) -> anyhow::Result<()> {
    let path = format!("/v1/jobs?prefix={}", encode(prefix));
    if view.json {
        return view.print_json(Method::GET, &path).await;
    }

    let lines = view.client.read(Method::GET, &path).await?;
    if lines.is_empty() {
        return Ok(writeln!(io::stdout(), "no runs recorded")?);
    }

    let mut table = Table::with_header(&["key", "last run", "outcome", "host", "took"]);
    for line in lines.split_inclusive(|&byte| byte == b'\n') {
        let record: Record = parse(line)?;
        table.row(vec![
            record.key.to_string(),
            record.due.to_string(),
            record.outcome.to_string(),
            record.host.map_or("-".to_owned(), |host| host.to_string()),
            record.took_ms.map_or("-".to_owned(), describe_duration),
        ]);
    }

    Ok(table.print(&mut io::stdout())?)
}

async fn remove(view: &View, key: &str) -> anyhow::Result<()> {
    let path = format!("/v1/jobs/{}", encode(key));
    if view.json {
        return view.print_json(Method::DELETE, &path).await;
    }

    let body = view.client.read(Method::DELETE, &path).await?;
    let Record { due, .. } = parse(&body)?;
    writeln!(
        io::stdout(),
        "removed the record for {key:?} (last run was due at {due})"
    )?;
    Ok(())
}
