//! Three replicas find each other by a DNS name, and grant a lock once they have a quorum.
//!
//!     cargo run --example dns
//!
//! ```text
//! quorum with one of three replicas: false
//! quorum with all three replicas: true
//! holding orders/export with token 1795348630889966
//! ```
//!
//! In production, each replica is a process with the same settings, and the name resolves to all of them:
//! `Config::from_env()?.seed("orders.svc.local").locks(Locks::cluster_size(3))`.

use quorate::{Config, Locks, SecretKey};
use std::time::Duration;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let config = Config::default()
        .key(SecretKey::generate()?)
        // A promise that at most three replicas are ever alive, which makes any two a majority.
        .locks(Locks::cluster_size(3))
        // A new cluster waits this long for leases from an earlier run to expire. The default is 30 s.
        .max_ttl(Duration::from_secs(3))
        .bind("127.0.0.1:0");

    let a = quorate::start(config.clone().name("a")).await?;
    println!("quorum with one of three replicas: {}", a.has_quorum());

    // These replicas share a host, so the name leads to just one of them. It introduces the others.
    let config = config.seed(format!("localhost:{}", a.local_addr().port()));
    let b = quorate::start(config.clone().name("b")).await?;
    let c = quorate::start(config.name("c")).await?;

    a.wait_for_quorum().await?;
    println!("quorum with all three replicas: {}", a.has_quorum());

    let guard = c.lock("orders/export").acquire().await?;
    println!("holding {} with token {}", guard.key(), guard.token());
    guard.release().await?;

    tokio::join!(a.shutdown(), b.shutdown(), c.shutdown());
    Ok(())
}
