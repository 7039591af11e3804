//! Runs the code of `nightly_job` in the simulator, in virtual time. Replicas crash, are paused, replaced and lose their
//! connections, differently for each seed.
//!
//!     cargo run --release -p simulated
//!
//! ```text
//! 40 runs: 371 nights have a report, and none has two
//! 5 late calls of former holders were refused
//! ```
//!
//! With `-- --forget`, the database accepts late calls. The simulator finds a night that was done twice, searches for a
//! short schedule with the same result, and draws it.

use nightly_job::{self as job, Database, Outside};
use quorate_sim::quorate::{Cluster, Config, Lease};
use quorate_sim::{Duration, Env, Failure, Locks, Summary, simulate};
use std::process::ExitCode;
use std::sync::Mutex;
use std::time::SystemTime;
use tokio::time::sleep;

/// Names of the counted situations.
const REPORTS: &str = "reports written";
const REFUSED: &str = "late calls refused";

/// A call reaches the database after one of these delays. The slow call outlasts a lease, so the calls of the next
/// holder can overtake it.
const DELAYS_MS: [u64; 4] = [10, 20, 50, 8_000];

/// Changes the database, so that it accepts all tokens.
const FORGET: &str =
    "create trigger if not exists forget after update on fence begin update fence set token = 0; end";

/// The database of all replicas. Each run begins with an empty database.
struct Shared(Mutex<Database>);

impl Default for Shared {
    fn default() -> Self {
        Self(Mutex::new(
            Database::open(":memory:").expect("a database in memory"),
        ))
    }
}

fn with_database<T>(env: &Env, act: impl FnOnce(&mut Database) -> T) -> T {
    act(&mut env.shared::<Shared>().0.lock().expect("no call has panicked"))
}

/// A database behind a slow network.
struct Simulated(Env);

impl Outside for Simulated {
    /// The clocks of the simulator begin with the year 2026.
    fn due(&self, night: u32) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(1_767_225_600 + u64::from(night))
    }

    async fn query<T: 'static>(
        &self,
        transaction: impl FnOnce(&mut Database) -> Result<T, job::Error> + Send + 'static,
    ) -> Result<T, job::Error> {
        let env = self.0.clone();
        let call = async move {
            let delay = DELAYS_MS[env.random() as usize % DELAYS_MS.len()];
            sleep(Duration::from_millis(delay)).await;
            let result = with_database(&env, transaction);
            if matches!(result, Err(job::Error::Stale(_))) {
                env.cover(REFUSED);
            }
            result
        };
        // A task of its own, because a call that was sent arrives even if its caller is stopped.
        self.0.spawn(call).await
    }

    async fn calculate(&self, _: u32, _: &Lease) -> i64 {
        sleep(Duration::from_secs(1)).await;
        42
    }
}

/// Runs one replica. After a crash, the next process begins with the first night, and finds its report.
async fn replica(cluster: Cluster, env: Env, forget: bool) {
    if forget {
        with_database(&env, |database| database.0.execute_batch(FORGET)).expect("a valid trigger");
    }
    let outside = Simulated(env);
    for night in 1.. {
        while job::report(&cluster, &outside, night).await.is_err() {
            sleep(Duration::from_secs(1)).await;
        }
    }
}

/// Checks that the nights have one report each, without a gap.
fn check_reports(env: Env) -> Result<(), String> {
    let nights = with_database(&env, |database| database.nights()).map_err(|error| error.to_string())?;
    for (expected, &night) in (1..).zip(&nights) {
        if night < expected {
            return Err(format!("night {night} has two reports"));
        }
        if night > expected {
            return Err(format!("night {expected} has no report"));
        }
        env.cover(REPORTS);
    }
    if nights.is_empty() {
        return Err("no night has a report".to_owned());
    }
    Ok(())
}

fn run(forget: bool) -> Result<Summary, Box<Failure>> {
    // A lease is shorter than many faults, so a holder can lose the lock.
    let config = Config::new("reports.svc.local")
        .locks(Locks::cluster_size(3))
        .max_ttl(Duration::from_secs(2));
    // Few runs have a late call at the wrong moment. The search ends with the first of them.
    let runs = if forget { 400 } else { 40 };
    simulate(config)
        .seeds(0..runs)
        .calm(Duration::from_secs(15))
        .run(move |cluster, env| replica(cluster, env, forget))
        .try_finally(check_reports)
}

fn main() -> ExitCode {
    match run(std::env::args().any(|arg| arg == "--forget")) {
        Ok(summary) => {
            let count = |name| summary.coverage.get(name).copied().unwrap_or_default();
            let (runs, reports) = (summary.runs, count(REPORTS));
            println!("{runs} runs: {reports} nights have a report, and none has two");
            println!("{} late calls of former holders were refused", count(REFUSED));
            ExitCode::SUCCESS
        }
        Err(failure) => {
            eprintln!("{failure}");
            ExitCode::FAILURE
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_night_is_done_twice() {
        let summary = run(false).unwrap_or_else(|failure| panic!("{failure}"));
        assert!(summary.coverage.contains_key(REFUSED));
    }

    #[test]
    fn simulator_finds_and_draws_database_that_forgets() {
        let failure = run(true).expect_err("a night that was done twice");
        assert!(failure.schedule.faults.len() <= 6, "{failure}");
        let page = std::fs::read_to_string(failure.page.unwrap()).unwrap();
        assert!(page.contains("has two reports"));
    }
}
