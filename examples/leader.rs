//! Three nodes elect a leader. It stops, and another one leads.
//!
//!     cargo run --example leader
//!
//! ```text
//! node 2 leads
//! node 2 has stopped
//! node 3 leads
//! ```

use quorate::Config;
use tokio::task::JoinSet;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let nodes = quorate::start_test_nodes(Config::default(), 3).await?;
    let mut campaigns = JoinSet::new();
    for (number, node) in (1..).zip(nodes.clone()) {
        campaigns.spawn(async move { (number, node.elect("scheduler").campaign().await, node) });
    }

    if let Some(elected) = campaigns.join_next().await {
        let (number, leadership, node) = elected?;
        println!("node {number} leads");
        drop(leadership?);
        node.shutdown().await;
        println!("node {number} has stopped");
    }
    if let Some(elected) = campaigns.join_next().await {
        let (number, leadership, _) = elected?;
        println!("node {number} leads");
        drop(leadership?);
    }

    for node in nodes {
        node.shutdown().await;
    }
    Ok(())
}
