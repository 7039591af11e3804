//! Takes and releases a given number of locks, so that `lab/bench/cost` can count the work of one pair.
//!
//! Three nodes and their clients share one thread. So the batches do not depend on the speed or the load of the machine.

use anyhow::Context as _;
use quorate::{Cluster, Config, Key};
use tokio::task::JoinSet;

const NODES: usize = 3;
const CLIENTS: usize = 64;

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let pairs = std::env::args().nth(1).context("usage: pairs COUNT")?;
    let pairs: usize = pairs.parse().context("COUNT is not a number")?;
    anyhow::ensure!(
        pairs.is_multiple_of(CLIENTS),
        "COUNT must be a multiple of {CLIENTS}, not {pairs}"
    );
    let nodes = start().await?;
    let mut clients = JoinSet::new();
    for client in 0..CLIENTS {
        let lock = nodes[client % NODES].lock(format!("pairs/{client}"));
        clients.spawn(async move {
            for _ in 0..pairs / CLIENTS {
                lock.clone().acquire().await?.check()?;
            }
            anyhow::Ok(())
        });
    }
    clients.join_all().await.into_iter().collect()
}

/// Starts the nodes, and waits until each has taken a lock. The coordinator comes first.
async fn start() -> anyhow::Result<Vec<Cluster>> {
    let config = Config::default()
        .bind("127.0.0.1:0")
        .key(Key::generate()?)
        .cluster_size(NODES as u8);
    let mut nodes = vec![quorate::start(config.clone()).await?];
    let seed = nodes[0].local_addr().to_string();
    while nodes.len() < NODES {
        nodes.push(quorate::start(config.clone().seed(&seed)).await?);
    }
    for node in &nodes {
        node.ready().await?;
        drop(node.lock("start").acquire().await?);
    }
    let coordinator = nodes[0].status().await?.consensus.coordinator;
    nodes.sort_by_key(|node| Some(node.id()) != coordinator);
    Ok(nodes)
}
