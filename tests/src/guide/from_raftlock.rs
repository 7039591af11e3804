//! The code of `docs/guide/from-raftlock.md`.

use std::time::Duration;

async fn export(cluster: &quorate::Cluster) -> Result<(), Box<dyn std::error::Error>> {
    // `Acquire`, with `TTL` and `WaitTimeout`
    let guard = cluster
        .lock("orders/export")
        .ttl(Duration::from_secs(10))
        .wait(Duration::from_secs(45))
        .acquire()
        .await?;

    // The lease is renewed in the background. Its token is raftlock's `Version`.
    write_file(guard.lease()).await?;

    guard.release().await?;
    Ok(())
}

async fn write_file(_lease: quorate::Lease) -> std::io::Result<()> {
    std::future::ready(Ok(())).await
}
