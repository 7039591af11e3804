//! One of several replicas that take turns at a lock. Run it in any number of terminals:
//!
//!     cargo run --example replicas

use quorate::{Config, Locks};
use std::time::Duration;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    // A file works as a witness on one machine. Across hosts, use Kubernetes or Postgres, and set a key.
    let witness = format!("file:{}", std::env::temp_dir().join("quorate-replicas").display());
    let config = Config::default()
        .locks(Locks::witness(witness))
        .bind("127.0.0.1:0")
        .insecure();

    // The first lock waits for `max_ttl`, because a lease from an earlier run may still be valid.
    let cluster = quorate::start(config.max_ttl(Duration::from_secs(3))).await?;

    loop {
        let guard = cluster.lock("orders/export").acquire().await?;
        println!("holding {} with token {}", guard.key(), guard.token());
        tokio::time::sleep(Duration::from_secs(1)).await;
        guard.release().await?;
    }
}
