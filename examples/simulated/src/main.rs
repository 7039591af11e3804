//! Runs the code of `nightly_job` in the simulator, in virtual time. Replicas crash, are paused and lose their
//! connections, differently for each seed.
//!
//!     cargo run --release -p simulated
//!
//! ```text
//! 20 runs: 295 nights have a report, and none has two
//! 6 late calls of former holders were refused
//! ```
//!
//! With `-- --forget`, the database accepts late calls. The simulator finds a night that was done twice, searches for a
//! short schedule with the same result, and draws it.

use nightly_job::{self as job, Database, Outside};
use quorate_sim::quorate::{Cluster, Lease};
use quorate_sim::{Duration, Env, Fault, FaultKind, Host, HostSet, Recording, Schedule, html};
use quorate_sim::{run_program, run_program_observed, shrink};
use std::cell::RefCell;
use std::error::Error;
use std::pin::Pin;
use std::rc::Rc;
use std::time::SystemTime;
use std::{env, fs};

const SEEDS: u64 = 20;

/// Names of the counted situations.
const REPORTS: &str = "reports written";
const REFUSED: &str = "late calls refused";

/// Calls reach the database after up to this time.
const DELAY_MS: u64 = 2_000;

/// Changes the database, so that it accepts all tokens.
const FORGET: &str = "create trigger forget after update on fence begin update fence set token = 0; end";

/// A database behind a slow network.
struct Simulated {
    env: Env,
    database: Rc<RefCell<Database>>,
}

impl Outside for Simulated {
    /// The clocks of the simulator begin with the year 2026.
    fn due(&self, night: u32) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(1_767_225_600 + u64::from(night))
    }

    async fn query<T: 'static>(
        &self,
        transaction: impl FnOnce(&mut Database) -> Result<T, job::Error> + Send + 'static,
    ) -> Result<T, job::Error> {
        let (env, database) = (self.env.clone(), Rc::clone(&self.database));
        let call = async move {
            env.sleep(Duration::from_millis(env.random() % DELAY_MS)).await;
            let mut database = database.borrow_mut();
            let before = database.nights()?;
            let result = transaction(&mut database);
            let after = database.nights()?;
            if after.len() > before.len() {
                env.cover(REPORTS);
            }
            if after.windows(2).any(|pair| pair[0] == pair[1]) {
                env.fail("a night has two reports");
            }
            if matches!(result, Err(job::Error::Stale(_))) {
                env.cover(REFUSED);
            }
            result
        };
        // A task of its own, because a call that was sent arrives even if its caller is stopped.
        self.env.spawn(call).await
    }

    async fn calculate(&self, _: u32, _: &Lease) -> i64 {
        self.env.sleep(Duration::from_secs(3)).await;
        42
    }
}

/// Runs one replica. After a crash, the next process begins with the first night, and finds its report.
async fn replica(cluster: Cluster, env: Env, database: Rc<RefCell<Database>>) {
    let outside = Simulated {
        env: env.clone(),
        database,
    };
    for night in 1.. {
        while job::report(&cluster, &outside, night).await.is_err() {
            if cluster.refresh().await.is_err() {
                return; // it has left the cluster
            }
        }
        env.sleep(Duration::from_secs(1)).await;
    }
}

/// Returns a minute in which a replica crashes, is paused or is disconnected, every 12 s for 8 s.
fn schedule(seed: u64) -> Schedule {
    let fault = |number: u64| {
        let host = ((seed + number) % 3) as usize;
        let kind = match (seed / 3 + number) % 3 {
            0 => FaultKind::Crash { host: Host(host) },
            1 => FaultKind::Pause { host: Host(host) },
            _ => FaultKind::Split {
                left: HostSet::of([host]),
            },
        };
        Fault::new(Duration::from_secs(5 + 12 * number), Duration::from_secs(8), kind)
    };
    Schedule {
        seed,
        cluster_size: 3,
        // A lease is shorter than a fault, so a holder can lose the lock.
        max_ttl: Duration::from_secs(5),
        faults: (0..4).map(fault).collect(),
        ..Schedule::default()
    }
}

/// Returns the program of all replicas, with an empty database.
fn service(forget: bool) -> impl Fn(Cluster, Env) -> Pin<Box<dyn Future<Output = ()>>> + 'static {
    let database = Database::open(":memory:").expect("a database in memory");
    if forget {
        database.0.execute_batch(FORGET).expect("a valid trigger");
    }
    let database = Rc::new(RefCell::new(database));
    move |cluster, env| Box::pin(replica(cluster, env, Rc::clone(&database)))
}

/// Searches for a short schedule with the same violation, and draws its run as a page.
fn explain(schedule: Schedule, forget: bool) -> (Schedule, String) {
    let fails = |candidate: &Schedule| {
        let violation = run_program(candidate, || service(forget)).violation;
        // With a smaller cluster, the locks would follow other rules.
        candidate.cluster_size == 3 && violation.is_some_and(|violation| violation.source == "program")
    };
    let small = shrink(schedule, 100, fails).schedule;
    let (report, recording) = run_program_observed(&small, || service(forget), Recording::new(20_000));
    let about = html::About {
        title: "Nightly job",
        seed: small.seed,
        trace_hash: report.trace_hash,
        schedule: &small.to_string(),
        violations: report.violation.as_slice(),
    };
    let page = html::page(&recording, &about);
    (small, page)
}

fn main() -> Result<(), Box<dyn Error>> {
    let forget = env::args().any(|arg| arg == "--forget");
    let (mut reports, mut refused) = (0, 0);
    for seed in 0..SEEDS {
        let report = run_program(&schedule(seed), || service(forget));
        if let Some(violation) = report.violation {
            let (small, page) = explain(schedule(seed), forget);
            let path = env::temp_dir().join("run.html");
            fs::write(&path, page)?;
            println!("seed {seed}: {violation}\n\nA short schedule with the same violation:\n\n{small}");
            return Err(format!("a night was done twice, see {}", path.display()).into());
        }
        let count = |name| report.coverage.get(name).copied().unwrap_or_default();
        reports += count(REPORTS);
        refused += count(REFUSED);
    }
    println!("{SEEDS} runs: {reports} nights have a report, and none has two");
    println!("{refused} late calls of former holders were refused");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_night_is_done_twice() {
        quorate_sim::check(|seed| {
            let report = run_program(&schedule(seed), || service(false));
            report.violation.map_or(Ok(()), Err)
        });
    }

    #[test]
    fn simulator_finds_and_draws_database_that_forgets() {
        let fails = |seed: &u64| {
            run_program(&schedule(*seed), || service(true))
                .violation
                .is_some()
        };
        let seed = (0..SEEDS).find(fails).expect("a night that was done twice");
        let (small, page) = explain(schedule(seed), true);
        assert!(small.faults.len() <= 3, "{small}");
        assert!(page.contains("a night has two reports"));
    }
}
