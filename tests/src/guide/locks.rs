//! The code of `src/locks.md`.

mod semaphores;

use quorate::{Cluster, Lease, LockError, WorkError};
use std::error::Error;
use std::io;
use std::process::Command;
use tokio::task::spawn_blocking;

async fn write_file(_lease: Lease) -> io::Result<()> {
    Ok(())
}

async fn write_row(_row: u32, _lease: &Lease) {}

async fn next_task(_lease: &Lease) -> io::Result<()> {
    Ok(())
}

async fn export(cluster: &Cluster) -> Result<(), Box<dyn Error>> {
    let guard = cluster.lock("orders/export").acquire().await?;
    write_file(guard.lease()).await?;
    guard.release().await?;

    Ok(())
}

async fn export_rows(cluster: &Cluster) -> Result<(), WorkError> {
    let export = cluster.lock("orders/export").run(|lease| async move {
        for row in 0..1000 {
            write_row(row, &lease).await;
        }
    });

    // Fails with `WorkError::Lost` if the export was stopped halfway.
    export.await?;

    Ok(())
}

async fn back_up(cluster: &Cluster) -> Result<(), Box<dyn Error>> {
    let backup = cluster.lock("backup").run(async |lease: Lease| {
        spawn_blocking(move || {
            // The lock stays taken until this closure returns.
            let _lease = lease;
            Command::new("backup").status()
        })
        .await?
    });
    let status = backup.await??;
    println!("the backup ended with {status}");

    Ok(())
}

async fn export_until_lost(cluster: &Cluster) -> Result<(), Box<dyn Error>> {
    let guard = cluster.lock("orders/export").acquire().await?;

    tokio::select! {
        reason = guard.lost() => eprintln!("lost the lock: {reason}"),
        result = write_file(guard.lease()) => result?,
    }

    Ok(())
}

async fn lead(cluster: &Cluster) -> Result<(), WorkError> {
    let election = cluster.elect("scheduler").value("10.0.0.7:8080");
    let schedule = |lease: Lease| async move {
        while !lease.should_finish() {
            next_task(&lease).await?;
        }
        Ok(())
    };
    election.lead(schedule).await?;

    Ok(())
}

async fn find_leader(cluster: &Cluster) -> Result<(), LockError> {
    let election = cluster.elect("scheduler");
    if let Some(leader) = election.leader().await? {
        println!("the scheduler is at {}", leader.value);
    }

    Ok(())
}
