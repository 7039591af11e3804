//! Commands that show and examine a cluster, through the agent on this machine.

mod check;
mod doctor;
mod entities;
mod failures;
mod jobs;
mod locks;
mod shards;
mod table;

use crate::client::answers::{Event, Member, Status};
use crate::client::{Client, block_on, parse};
use crate::output::{json_line, print_json};
use clap::{Args, Subcommand};
use hyper::Method;
use serde_json::json;
use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::process::ExitCode;
use std::time::{SystemTime, UNIX_EPOCH};
use table::Table;

#[derive(Debug, Subcommand)]
pub(crate) enum Inspect {
    /// Show the status of the agent and its cluster.
    Status(View),
    /// List the cluster's members.
    Members(View),
    /// List, watch and revoke locks.
    Locks(locks::LocksArgs),
    /// List jobs and their failures, run a job now, or remove its record.
    Jobs(jobs::Jobs),
    /// Show the number of shards on each replica, unowned shards, and failing shards and elections.
    Shards(View),
    /// List the jobs, shards and elections that are failing, with their errors, missed runs, and the locks that
    /// a forgotten lease blocks.
    Failures(View),
    /// List stuck entity instances, and the busiest ones, across all replicas.
    Entities(entities::Entities),
    /// Print cluster events as they happen.
    Events(View),
    /// Show the keys that the agent accepts, and how many peers use each.
    Keys(View),
    /// Print a one-line health check for a monitoring system. Exits with 0 (OK), 1 (warning), 2 (critical) or
    /// 3 (unknown).
    Check(check::Check),
    /// Diagnose common problems with DNS, the port, key, clock, network, witness and quorum. Exits with 1 if
    /// it finds any.
    Doctor(doctor::Doctor),
}

/// The options of all commands that print an answer of the agent.
#[derive(Debug, Args)]
pub(crate) struct View {
    #[command(flatten)]
    client: Client,
    /// Print the agent's response as JSON.
    #[arg(long, global = true)]
    json: bool,
}

impl View {
    /// Prints the agent's response as JSON.
    async fn print_json(&self, method: Method, path: &str) -> anyhow::Result<()> {
        let body = self.client.read(method, path).await?;
        Ok(print_json(&body)?)
    }
}

/// Runs the command and returns its exit code.
pub(crate) fn run(command: &Inspect) -> anyhow::Result<ExitCode> {
    block_on(async {
        match command {
            Inspect::Status(view) => status(view).await?,
            Inspect::Members(view) => members(view).await?,
            Inspect::Locks(args) => locks::run(args).await?,
            Inspect::Jobs(args) => return jobs::run(args).await,
            Inspect::Shards(view) => shards::run(view).await?,
            Inspect::Failures(view) => failures::run(view).await?,
            Inspect::Entities(args) => entities::run(args).await?,
            Inspect::Events(view) => events(view).await?,
            Inspect::Keys(view) => keys(view).await?,
            Inspect::Check(args) => return check::run(args).await,
            Inspect::Doctor(args) => return doctor::run(args).await,
        }
        Ok(ExitCode::SUCCESS)
    })
}

async fn status(view: &View) -> anyhow::Result<()> {
    if view.json {
        return view.print_json(Method::GET, "/v1/status").await;
    }

    let status: Status = view.client.get("/v1/status").await?;
    let members: Vec<Member> = view.client.get("/v1/members").await?;
    let node = &status.status;

    let mut table = Table::default();
    let mut row = |name: &str, text: String| table.row(vec![name.into(), text]);
    if let Some(this) = members.iter().find(|member| member.this) {
        let state = if status.ready { "ready" } else { "not ready" };
        row("node", format!("{this}, {}, {state}", this.role));
    }

    row("version", status.version.to_string());
    row("cluster", node.cluster_name.to_string());
    row("members", members.len().to_string());
    if let Some(zones) = zones(&members) {
        row("zones", zones);
    }
    row("lock mode", status.health.lock_mode.to_string());
    if let Some(witness) = &status.witness {
        row("witness", witness.to_string());
    }
    row("voters", voters(&status));

    let coordinator = members
        .iter()
        .find(|member| member.leader)
        .map_or("unknown".to_owned(), ToString::to_string);
    // Only nodes with a copy of the lock table belong to a group.
    if node.consensus.group.is_some() {
        row(
            "coordinator",
            format!("{coordinator}, term {}", node.consensus.term),
        );
        let locks = &node.consensus.locks;
        row("locks", format!("{} held, {} waiting", locks.held, locks.waiting));
    } else {
        row("coordinator", coordinator);
    }

    if status.witness.is_some()
        && let Some(standby) = standby(&status, &members)
    {
        row("standby", standby);
    }
    let failing = failures::warnings(&view.client, &status).await;
    for warning in status.warnings.iter().chain(&failing) {
        row("warning", warning.to_string());
    }

    Ok(table.print(&mut io::stdout())?)
}

/// Describes how many members each zone has. Returns `None` if no member has a zone.
fn zones(members: &[Member]) -> Option<String> {
    let mut sizes: BTreeMap<String, usize> = BTreeMap::new();
    for member in members {
        let zone = member.zone.to_string();

        // An observer needs no zone, so it must not look like a mistake.
        if zone.is_empty() && member.role == "observer" {
            continue;
        }
        *sizes.entry(zone).or_default() += 1;
    }

    let unlabelled = sizes.remove("");
    if sizes.is_empty() {
        return None;
    }

    let mut parts: Vec<_> = sizes
        .iter()
        .map(|(zone, size)| format!("{size} in {zone}"))
        .collect();
    parts.extend(unlabelled.map(|count| format!("{count} without a zone")));
    Some(parts.join(", "))
}

/// Describes whether a standby covers a crash of the coordinator. Returns `None` if there are more than two
/// voters, which makes a standby unnecessary.
fn standby(status: &Status, members: &[Member]) -> Option<String> {
    let followers: Vec<_> = members
        .iter()
        .filter(|member| member.voter && !member.leader)
        .collect();

    if status.health.has_standby {
        return match followers.as_slice() {
            [standby] => Some(standby.to_string()),
            _ => Some("assigned".to_owned()),
        };
    }

    // A node in a large cluster may not know the voters.
    let node = &status.status;
    let has_unknown_voters =
        followers.is_empty() && node.eligible_present > 2 && node.consensus.group.is_none();
    if followers.len() > 1 || has_unknown_voters {
        return None;
    }

    Some("none (a coordinator crash would lose all locks)".to_owned())
}

/// Describes how many voters there are, and how many a quorum needs.
fn voters(status: &Status) -> String {
    let node = &status.status;
    let present = node.eligible_present;

    let size = node.settings.cluster_size;
    if size > 0 {
        return format!("{present} of {size} ({} needed for a quorum)", node.quorum_size);
    }

    // Without a fixed size, only some of the eligible replicas vote.
    let consensus = &node.consensus;
    match consensus.voters.len().max(consensus.announced_voters.len()) {
        0 => format!("unknown (eligible replicas: {present})"),
        voters if voters == present => voters.to_string(),
        voters => format!("{voters} (eligible replicas: {present})"),
    }
}

/// Describes a cluster without warnings.
fn summary(status: &Status) -> String {
    let mode = &status.health.lock_mode;
    format!(
        "the cluster can grant locks; lock mode: {mode}; voters: {}",
        voters(status)
    )
}

async fn members(view: &View) -> anyhow::Result<()> {
    if view.json {
        return view.print_json(Method::GET, "/v1/members").await;
    }

    let members: Vec<Member> = view.client.get("/v1/members").await?;

    let mut table = Table::with_header(&[
        "node", "name", "zone", "address", "role", "state", "version", "voting", "metadata",
    ]);
    for member in members {
        let addr = member.addr.map(|addr| addr.to_string());
        let group = if member.leader {
            "coordinator"
        } else if member.voter {
            "voter"
        } else {
            "-"
        };
        let is_leaving = member.leaving && member.state == "alive";
        table.row(vec![
            member.id,
            member.name.to_string(),
            member.zone.to_string(),
            addr.unwrap_or_default(),
            member.role,
            if is_leaving {
                "leaving".into()
            } else {
                member.state
            },
            member.version.to_string(),
            group.into(),
            member.metadata.to_string(),
        ]);
    }

    Ok(table.print(&mut io::stdout())?)
}

async fn events(view: &View) -> anyhow::Result<()> {
    let mut lines = view.client.lines("/v1/events").await?;
    crate::output::note(format_args!("quorate: waiting for events"));

    while let Some(line) = lines.next_line().await? {
        if view.json {
            print_json(&line)?;
            continue;
        }

        let event: Event = parse(&line)?;
        writeln!(io::stdout(), "{}  {}", time_of_day(event.time_ms), event.text)?;
    }

    anyhow::bail!("the agent left the cluster")
}

async fn keys(view: &View) -> anyhow::Result<()> {
    let Status { status, .. } = view.client.get("/v1/status").await?;
    if view.json {
        let keys = json!({ "key_usage": status.key_usage, "unknown_keys": status.unknown_keys });
        return json_line(&mut io::stdout(), &keys);
    }

    let mut table = Table::with_header(&["key", "use", "peers"]);
    for usage in status.key_usage {
        let name = if usage.sealing { "encrypts" } else { "accepted" };
        table.row(vec![usage.key, name.into(), usage.peers.to_string()]);
    }
    for (addr, key) in status.unknown_keys {
        table.row(vec![key, format!("unknown, used by {addr}")]);
    }

    Ok(table.print(&mut io::stdout())?)
}

/// Returns the time of day in UTC.
fn time_of_day(unix_ms: u64) -> String {
    let seconds = unix_ms / 1000;
    let hours = seconds / 3600 % 24;
    let minutes = seconds / 60 % 60;
    format!("{hours:02}:{minutes:02}:{:02}Z", seconds % 60)
}

/// Returns the wall-clock time, in milliseconds since 1970.
fn unix_ms() -> u64 {
    let time = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
