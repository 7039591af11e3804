//! The code of `docs/guide/jobs.md`.
//!
//! The page's `scheduler` function is in `sim/tests/all/services.rs`, where it runs.

use quorate::{Cluster, Schedule};
use std::error::Error;
use std::io;
use std::time::{Duration, SystemTime};

async fn report(_due: SystemTime, _token: u64) -> io::Result<()> {
    Ok(())
}

async fn in_local_time(cluster: &Cluster) -> Result<(), Box<dyn Error>> {
    let schedule = Schedule::cron("30 2 * * *", "Europe/Berlin")?;
    let nightly = cluster.job("jobs/nightly").every(schedule);
    nightly.run(|due, lease| report(due, lease.token())).await?;

    Ok(())
}

async fn single_run(cluster: &Cluster) -> Result<(), Box<dyn Error>> {
    let job = cluster.job("jobs/nightly");
    let midnight = job.due(Duration::from_secs(24 * 3600));

    let output = job
        .once(midnight, |lease| report(midnight, lease.token()))
        .await?;
    if output.is_none() {
        println!("the report has already been written");
    }

    Ok(())
}
