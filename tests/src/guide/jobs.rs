//! The code of `docs/guide/jobs.md`.
//!
//! The page's `scheduler` function is in `sim/tests/all/services.rs`, where it runs.

use quorate::{Cluster, Lease, Schedule};
use std::error::Error;
use std::io;
use std::process::Command;
use std::thread;
use std::time::{Duration, SystemTime};
use tokio::task::spawn_blocking;

async fn report(_due: SystemTime, _lease: Lease) -> io::Result<()> {
    Ok(())
}

fn backup() -> io::Result<()> {
    Ok(())
}

async fn on_a_thread(cluster: &Cluster) -> Result<(), Box<dyn Error>> {
    let hourly = cluster.job("jobs/backup").every(Duration::from_secs(3600));
    let work = async |_due, lease: Lease| {
        spawn_blocking(move || {
            let _lease = lease;
            backup()
        })
        .await?
    };
    hourly.timeout(Duration::from_secs(600)).run(work).await?;

    Ok(())
}

fn run_backup(lease: &Lease) -> io::Result<()> {
    let mut child = Command::new("backup").spawn()?;
    loop {
        match child.try_wait()? {
            Some(status) if status.success() => return Ok(()),
            Some(status) => return Err(io::Error::other(status.to_string())),
            None if lease.is_held() => thread::sleep(Duration::from_millis(100)),
            None => child.kill()?,
        }
    }
}

struct Pool;

impl Pool {
    async fn delete_old_rows(&self, _lease: &Lease) -> io::Result<()> {
        Ok(())
    }
}

fn with_a_pool(cluster: &Cluster, pool: Pool) {
    let job = cluster.job("jobs/cleanup").every(Duration::from_secs(3600));
    tokio::spawn(async move { job.run(async |_, lease| pool.delete_old_rows(&lease).await).await });
}

async fn in_local_time(cluster: &Cluster) -> Result<(), Box<dyn Error>> {
    let schedule = Schedule::cron("30 2 * * *", "Europe/Berlin")?;
    let nightly = cluster.job("jobs/nightly").every(schedule);
    nightly.run(report).await?;

    Ok(())
}

async fn single_run(cluster: &Cluster) -> Result<(), Box<dyn Error>> {
    let job = cluster.job("jobs/nightly");
    let midnight = job.due(Duration::from_secs(24 * 3600));

    let output = job.once(midnight, |lease| report(midnight, lease)).await?;
    if output.is_none() {
        println!("the report has already been written");
    }

    Ok(())
}
