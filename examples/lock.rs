//! Takes a lock in a single process. The README contains this program.
//!
//!     cargo run --example lock

use quorate::Config;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    // One process alone, without a secret key: for a first try only.
    let config = Config::default().bind("127.0.0.1:0").insecure().cluster_size(1);
    let cluster = quorate::start(config).await?;

    let guard = cluster.lock("orders/export").acquire().await?;
    println!("holds {} under token {}", guard.key(), guard.token());
    guard.release().await?;

    cluster.shutdown().await;
    Ok(())
}
