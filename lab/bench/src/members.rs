//! `quorate-bench members`: a cluster of five voters and many observers, each in its own process.

use crate::args;
use crate::child::{ORDER_TIMEOUT, Peer, Peers, ProcessSettings};
use crate::idle::{summarize, usage};
use crate::protocol::Usage;
use crate::report::{Case, Reporter, Setup};
use anyhow::Context as _;
use core::time::Duration;
use serde::Serialize;
use std::time::Instant;

const VOTERS: u8 = 5;
/// Number of nodes that start together. All handshakes share the processors of one machine.
const BATCH: usize = 25;
/// Maximum time until all nodes know the members. A node that has missed gossip needs a full exchange.
const TIMEOUT: Duration = ORDER_TIMEOUT.saturating_mul(10);

/// Times until a change is known to all nodes.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Changes {
    pub(crate) join_ms: u64,
    pub(crate) failure_ms: u64,
}

pub(crate) fn run(args: &args::Members) -> anyhow::Result<()> {
    raise_file_limit();
    let mut out = std::io::stdout();
    let setup = Setup::new("members", "tokio", args.nodes, args.seconds);
    let mut reporter = Reporter::new(setup, args.json, &mut out);
    let mut peers = Peers::start(0, VOTERS, ProcessSettings::default())?;
    let mut without_node = Vec::new();
    for count in 1..=usize::from(args.nodes) {
        without_node.push(add_node(&mut peers)?);
        if count % BATCH == 0 || count == usize::from(args.nodes) {
            reporter.progress(&format!("{count} of {} nodes", args.nodes));
            peers.await_members_for(TIMEOUT)?;
        }
    }
    let period = Duration::from_secs(args.seconds.into());
    std::thread::sleep(period);
    let (began, before) = (Instant::now(), usage(&mut peers)?);
    std::thread::sleep(period);
    let (seconds, after) = (began.elapsed().as_secs_f64(), usage(&mut peers)?);
    let idle =
        summarize(args.nodes, seconds, &without_node, &before, &after).context("nothing was measured")?;
    reporter.add(Case::Idle(idle))?;

    let join_ms = crate::join::time_join(&mut peers, TIMEOUT)?.as_millis() as u64;
    std::thread::sleep(period / 4);
    // Dropping a process kills it.
    peers.peers.pop();
    let began = Instant::now();
    peers.await_members_for(TIMEOUT)?;
    let failure_ms = began.elapsed().as_millis() as u64;
    reporter.add(Case::Changes(Changes { join_ms, failure_ms }))?;
    reporter.finish()
}

/// Starts another node. Returns the usage of its process before that.
fn add_node(peers: &mut Peers) -> anyhow::Result<Usage> {
    let mut child = peers.spawn()?;
    let usage = child.usage()?;
    peers.peers.push(Peer::start(child, &peers.start_order())?);
    Ok(usage)
}

/// Each process needs two pipes, and the usual soft limit is 1,024 files.
fn raise_file_limit() {
    #[cfg(unix)]
    {
        use rustix::process::{Resource, getrlimit, setrlimit};
        let mut limit = getrlimit(Resource::Nofile);
        limit.current = limit.maximum;
        // If the limit stays too low, the start of a process reports it.
        let _ = setrlimit(Resource::Nofile, limit);
    }
}
