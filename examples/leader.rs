//! Three nodes elect a leader. When it stops, another one takes over.
//!
//!     cargo run --example leader
//!
//! ```text
//! node 2 is the leader
//! node 2 stopped
//! node 3 is the leader
//! ```

use quorate::Config;
use tokio::task::JoinSet;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let nodes = quorate::start_test_nodes(Config::default(), 3).await?;

    // Every node campaigns. A campaign completes when its node is elected.
    let mut campaigns = JoinSet::new();
    for (number, node) in (1..).zip(nodes.clone()) {
        campaigns.spawn(async move {
            let leadership = node.elect("scheduler").campaign().await;
            (number, leadership, node)
        });
    }

    if let Some(elected) = campaigns.join_next().await {
        let (number, leadership, node) = elected?;
        println!("node {number} is the leader");

        // A node leads until it drops its `Leadership`.
        drop(leadership?);
        node.shutdown().await;
        println!("node {number} stopped");
    }

    // One of the other two is elected next.
    if let Some(elected) = campaigns.join_next().await {
        let (number, leadership, _) = elected?;
        println!("node {number} is the leader");
        drop(leadership?);
    }

    // End the last campaign. If it has won, its node's shutdown would wait for its `Leadership`.
    campaigns.shutdown().await;

    for node in nodes {
        node.shutdown().await;
    }
    Ok(())
}
