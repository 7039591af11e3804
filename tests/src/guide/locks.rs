//! The code of `src/locks.md`.

use quorate::{Cluster, LockError, WorkError};
use std::error::Error;
use std::io;

async fn write_file(_token: u64) -> io::Result<()> {
    Ok(())
}

async fn write_row(_row: u32, _token: u64) {}

async fn schedule(_token: u64) {}

async fn export(cluster: &Cluster) -> Result<(), Box<dyn Error>> {
    let guard = cluster.lock("orders/export").acquire().await?;
    write_file(guard.token()).await?;
    guard.release().await?;

    Ok(())
}

async fn export_rows(cluster: &Cluster) -> Result<(), WorkError> {
    let export = cluster.lock("orders/export").run(|lease| async move {
        for row in 0..1000 {
            write_row(row, lease.token()).await;
        }
    });

    // Fails with `WorkError::Lost` if the export was stopped halfway.
    export.await?;

    Ok(())
}

async fn export_until_lost(cluster: &Cluster) -> Result<(), Box<dyn Error>> {
    let guard = cluster.lock("orders/export").acquire().await?;

    tokio::select! {
        reason = guard.lost() => eprintln!("lost the lock: {reason}"),
        result = write_file(guard.token()) => result?,
    }

    Ok(())
}

async fn lead(cluster: &Cluster) -> Result<(), WorkError> {
    let election = cluster.elect("scheduler").value("10.0.0.7:8080");
    election.lead(|lease| schedule(lease.token())).await?;

    Ok(())
}

async fn find_leader(cluster: &Cluster) -> Result<(), LockError> {
    let election = cluster.elect("scheduler");
    if let Some(leader) = election.leader().await? {
        println!("the scheduler is at {}", leader.value);
    }

    Ok(())
}
