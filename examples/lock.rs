//! Takes a lock in a single process. The README contains this program.
//!
//!     cargo run --example lock

use quorate::{Config, Locks};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    // The locks of this setting hold in one process only: it is for a first try, and for tests.
    let cluster = quorate::start(Config::default().locks(Locks::alone())).await?;

    let guard = cluster.lock("orders/export").acquire().await?;
    println!("holds {} under token {}", guard.key(), guard.token());
    guard.release().await?;

    cluster.shutdown().await;
    Ok(())
}
