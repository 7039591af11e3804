//! Three replicas write the reports for three nights. The one that works on the second night is killed.
//!
//!     cargo run -p nightly_job
//!
//! ```text
//! night 1: replica 2 is computing the report
//! night 2: replica 1 is computing the report
//! killing replica 1
//! night 2: replica 3 is computing the report
//! night 3: replica 3 is computing the report
//! late write by replica 1 rejected: token 1797987331429044 is stale: the database has seen a newer one
//! nights with a report: [1, 2, 3]
//! ```
//!
//! To keep the example small, all replicas run in this process, each on its own runtime.

use nightly_job::{Database, Error, Outside, report};
use quorate::{Cluster, Config, Lease, Locks};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::mpsc;
use std::time::{Duration, SystemTime};
use std::{env, fs, process};
use tokio::runtime::Builder;
use tokio::task::block_in_place;
use tokio::time::sleep;

/// Tells the main thread that a replica has begun to calculate.
struct Begun {
    night: u32,
    replica: u32,
    token: u64,
}

/// The real database, and a calculation that takes a second.
struct Real {
    replica: u32,
    path: PathBuf,
    begun: mpsc::Sender<Begun>,
    start: SystemTime,
}

impl Outside for Real {
    /// To keep the example short, a night passes every second. Use `Job::every` to schedule real nights.
    fn due(&self, night: u32) -> SystemTime {
        self.start + Duration::from_secs(night.into())
    }

    async fn query<T: 'static>(
        &self,
        transaction: impl FnOnce(&mut Database) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        // The database call blocks, so let the runtime's other tasks continue on another thread.
        block_in_place(|| transaction(&mut Database::open(&self.path)?))
    }

    async fn calculate(&self, night: u32, lease: &Lease) -> i64 {
        // This cannot fail, because the main thread keeps receiving until all replicas have ended.
        let _ = self.begun.send(Begun {
            night,
            replica: self.replica,
            token: lease.token(),
        });

        sleep(Duration::from_secs(1)).await;
        42
    }
}

/// Runs one replica for three nights.
async fn replica(cluster: Cluster, outside: Real) {
    for night in 1..=3 {
        while let Err(error) = report(&cluster, &outside, night).await {
            eprintln!("replica {}, night {night}: {error}", outside.replica);
            sleep(Duration::from_secs(1)).await;
        }
    }
    cluster.shutdown().await;
}

fn main() -> ExitCode {
    match play() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("nightly_job: {error}");
            ExitCode::FAILURE
        }
    }
}

fn play() -> Result<(), Box<dyn std::error::Error>> {
    let directory = env::temp_dir().join(format!("nightly_job-{}", process::id()));
    fs::create_dir(&directory)?;
    let path = directory.join("database");
    let mut database = Database::open(&path)?;

    // A new witness has never allowed a lease, so it can start out as released.
    let witness = directory.join("witness");
    fs::write(&witness, quorate::witness::RELEASED)?;
    let locks = Locks::witness(format!("file:{}", witness.display()));

    // Running without a secret key is only for a first try. If the holder crashes, the others wait for up to
    // `lock_ttl`.
    let config = Config::default()
        .bind("127.0.0.1:0")
        .insecure()
        .locks(locks)
        .lock_ttl(Duration::from_secs(5));

    let mut runtimes = BTreeMap::new();
    let start = SystemTime::now();
    let (sender, begun) = mpsc::channel();
    for number in 1..=3 {
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()?;
        let cluster = runtime.block_on(quorate::start(config.clone()))?;
        let outside = Real {
            replica: number,
            path: path.clone(),
            begun: sender.clone(),
            start,
        };
        runtime.spawn(replica(cluster, outside));
        runtimes.insert(number, runtime);
    }
    drop(sender);

    // This loop ends when all replicas have ended, and so dropped their senders.
    let mut killed = None;
    for begun in begun {
        println!(
            "night {}: replica {} is computing the report",
            begun.night, begun.replica
        );
        if begun.night == 2 && killed.is_none() {
            // Dropping the runtime stops the replica in the middle of its work.
            drop(runtimes.remove(&begun.replica));
            println!("killing replica {}", begun.replica);
            killed = Some(begun);
        }
    }

    // Pretend that the killed replica's write was still in flight. The fence refuses it.
    if let Some(killed) = killed
        && let Err(refused) = database.insert_report(killed.token, killed.night, 42)
    {
        println!("late write by replica {} rejected: {refused}", killed.replica);
    }

    println!("nights with a report: {:?}", database.nights()?);
    fs::remove_dir_all(directory)?;
    Ok(())
}
