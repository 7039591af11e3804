//! Takes a lock. This is the README's first program, and the variable runs it as a cluster of one.
//!
//!     QUORATE_ALONE=true cargo run --example lock
//!
//! ```text
//! exporting with fencing token 1795348630889966
//! ```

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let cluster = quorate::start(quorate::Config::from_env()?).await?;

    // One replica at a time holds the lock. If it dies, the next in line takes over.
    let guard = cluster.lock("orders/export").acquire().await?;
    println!("exporting with fencing token {}", guard.token());
    guard.release().await?;

    cluster.shutdown().await;
    Ok(())
}
