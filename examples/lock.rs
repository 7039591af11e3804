//! Takes a lock in a single process.
//!
//!     cargo run --example lock
//!
//! ```text
//! holds orders/export under token 1795348630889966
//! ```

use quorate::{Config, Locks};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    // With `Locks::alone`, locks hold only within this process. Use it for a first try, and in tests.
    let cluster = quorate::start(Config::default().locks(Locks::alone())).await?;

    let guard = cluster.lock("orders/export").acquire().await?;
    println!("holds {} under token {}", guard.key(), guard.token());
    guard.release().await?;

    cluster.shutdown().await;
    Ok(())
}
