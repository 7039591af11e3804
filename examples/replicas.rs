//! One of three replicas that take turns at a lock.
//!
//! Run it in three terminals, with the ports 5001, 5002 and 5003:
//!
//!     cargo run --example replicas 5001

use quorate::{ClusterEvent, Config};
use std::time::Duration;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let port = std::env::args().nth(1).unwrap_or("5001".into());
    // On several hosts: `Config::new("orders.svc.local:5000").key(key).cluster_size(3)`, the same for all replicas.
    let config = Config::new("127.0.0.1:5001")
        .seed("127.0.0.1:5002")
        .seed("127.0.0.1:5003")
        .bind(format!("127.0.0.1:{port}"))
        .insecure()
        .cluster_size(3);
    let cluster = quorate::start(config).await?;
    let mut events = cluster.events();
    tokio::spawn(async move {
        while let Some(event) = events.next().await {
            if let ClusterEvent::NotReady(reason) = event {
                println!("not ready: {reason}");
            }
        }
    });
    loop {
        let guard = cluster.lock("orders/export").acquire().await?;
        println!("{port} holds {} under token {}", guard.key(), guard.token());
        tokio::time::sleep(Duration::from_secs(1)).await;
        guard.release().await?;
    }
}
